"""Lints and renders the chart, without Kubernetes."""

import json
import re

import pytest
import yaml
from programs import CHART, REPOSITORY, CommandFailed, run, set_flags

DRIVER_ONLY = {"cluster.enabled": False, "external.meta": r"a:7100\,b:7100", "external.secretName": "access"}
OWN_SECRETS = {"secrets.admin": "a", "secrets.store": "s", "secrets.web": "w"}
MONITORING = {"monitoring.podMonitor": True, "monitoring.prometheusRule": True, "monitoring.labels.release": "prometheus"}
SMALL = {"cluster.erasureCode": "2+1", "meta.replicas": 1, "store.replicas": 3, "web.enabled": False, "driver.enabled": False}
PLACED = {
    "store.spread": "required",
    "store.holdUpgrade": True,
    "store.storageClass": "nvme",
    "store.extraArgs[0]": "--log=debug",
    "store.tolerations[0].operator": "Exists",
    "image.pullSecrets[0].name": "registry",
}
GATEWAY = {"s3.enabled": True, "s3.directory": "/teams/vision", "s3.keysSecret": "keys", "s3.tokenSecret": "vision"}


def render(values, release="torchfs"):
    text = run("helm", "template", release, CHART, *set_flags({**OWN_SECRETS, **values}))
    return {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(text) if each}


def kinds(objects):
    return {kind for kind, _ in objects}


@pytest.mark.parametrize("values", [{}, DRIVER_ONLY, SMALL, {**OWN_SECRETS, **MONITORING, **PLACED}])
def test_the_variants_pass_the_lints(values):
    run("helm", "lint", "--strict", CHART, *set_flags(values))


def test_the_chart_has_the_version_of_the_programs():
    version = re.search(r'^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.MULTILINE)[1]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == version


def test_the_driver_alone_has_no_nodes():
    objects = render(DRIVER_ONLY)
    assert "CSIDriver" in kinds(objects)
    assert "StatefulSet" not in kinds(objects)
    assert "a:7100,b:7100" in str(objects)


def test_with_own_secrets_each_rendering_is_the_same():
    assert render({}) == render({})


def pod_templates(objects):
    """By their components, with that of mount pods."""
    templates = [each["spec"]["template"] for each in objects.values() if "template" in each.get("spec", {})]
    variables = objects["DaemonSet", "torchfs-driver"]["spec"]["template"]["spec"]["containers"][0]["env"]
    templates += [json.loads(variable["value"]) for variable in variables if variable["name"] == "MOUNT_POD"]
    return {template["metadata"]["labels"]["app.kubernetes.io/component"]: template for template in templates}


def test_nodes_have_a_priority_above_all_jobs_unless_they_name_one():
    def classes(values):
        pods = pod_templates(render(values))
        return [pods[component]["spec"].get("priorityClassName") for component in ["meta", "store", "web", "drain"]]

    assert render({})["PriorityClass", "torchfs.default"]["value"] == 10**9
    assert classes({}) == ["torchfs.default", "torchfs.default", None, None]
    assert classes({"cluster.priorityClass": False, "meta.priorityClassName": "own"}) == ["own", None, None, None]
    assert "PriorityClass" not in kinds(render({"cluster.priorityClass": False}))


def test_two_metadata_pods_share_a_node_only_if_told_to():
    def pod_of(values):
        return pod_templates(render(values))["meta"]

    default = pod_of({})
    [rule] = default["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert rule == {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": default["metadata"]["labels"]}}
    assert "affinity" not in pod_of({"meta.spread": "preferred"})["spec"]


def test_only_critical_pods_get_a_quota():
    assert "ResourceQuota" in kinds(render({}))
    assert "ResourceQuota" not in kinds(render({"driver.priorityClassName": "own"}))


def test_no_temporary_directory_keeps_the_autoscaler_from_removing_a_node():
    for component, template in pod_templates(render({})).items():
        marks = template["metadata"].get("annotations", {})
        local = {volume["name"] for volume in template["spec"].get("volumes", []) if {"emptyDir", "hostPath"} & set(volume)}
        is_safe = marks.get("cluster-autoscaler.kubernetes.io/safe-to-evict") == "true"
        is_safe |= local <= {marks.get("cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes")}
        assert is_safe or component in ["driver", "drain", "remove"], component


def test_mounts_request_processors_only_if_told_to():
    def container(values):
        return pod_templates(render({"driver.mount.cpu": "500m", **values}))["mount"]["spec"]["containers"][0]

    assert "resources" not in container({}) and {"name": "MOUNT_CPU", "value": "500m"} in container({})["env"]
    assert container({"driver.mount.reserveCpu": True})["resources"] == {"requests": {"cpu": "500m"}}


def test_the_values_of_release_0_3_get_the_new_defaults():
    """`helm upgrade --reuse-values` leaves them out."""
    added = ["cluster.priorityClass", "store.maxUnavailable"]
    added += [f"driver.mount.{name}" for name in ["keepFree", "cpu", "reserveCpu", "disruptionBudget"]]
    assert render(dict.fromkeys(added, "null")) == render({})


def test_a_rendering_checks_and_drains_in_hooks():
    jobs = {name: each["metadata"]["annotations"]["helm.sh/hook"] for (kind, name), each in render({}).items() if kind == "Job"}
    assert jobs == {
        "torchfs-check": "pre-rollback,pre-upgrade",
        "torchfs-drain": "pre-rollback,pre-upgrade",
        "torchfs-remove": "post-rollback,post-upgrade",
        "torchfs-uninstall": "pre-delete",
    }


def test_the_rule_object_has_the_tested_rules():
    rule = render(MONITORING)["PrometheusRule", "torchfs"]
    assert rule["spec"] == yaml.safe_load((CHART / "files/alerts.yaml").read_text())
    assert rule["metadata"]["labels"]["release"] == "prometheus"


def test_the_longest_release_name_leaves_room_for_the_revisions_of_pods():
    assert all(len(name) <= 52 for kind, name in render({}, release="r" * 53) if kind == "StatefulSet")


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ({"store.replicas": 5}, r"4\+2 needs at least 6"),
        ({"store.maxUnavailable": 3}, "store.maxUnavailable is 3"),
        ({"secrets.store": ""}, "secrets.store is empty.*would replace them"),
        ({"driver.mount.keepFree": "20Gi"}, "/driver/mount/keepFree"),
        ({"driver.mount.cpu": "1Gi"}, "/driver/mount/cpu"),
        ({"meta.replicas": 2}, "/meta/replicas"),
        ({"store.size": "100GB"}, "/store/size"),
        ({"store.replica": 7}, "'replica' not allowed"),
        ({"cluster.enabled": False, "external.secretName": "access"}, "needs external.meta"),
        ({"cluster.enabled": False, "external.meta": "a:7100"}, "needs external.secretName"),
    ],
)
def test_a_bad_value_is_named(values, cause):
    with pytest.raises(CommandFailed, match=cause):
        render(values)


@pytest.mark.parametrize(
    ("values", "flag"),
    [({"s3.tlsSecret": "tls"}, "--tls-key=/secrets/tls/tls.key"), ({**DRIVER_ONLY, "s3.insecure": True}, "--insecure")],
)
def test_the_gateway_has_its_own_token_and_no_secret_of_an_administrator(values, flag):
    run("helm", "lint", "--strict", CHART, *set_flags({**GATEWAY, **values}))
    pod = render({**GATEWAY, **values})["Deployment", "torchfs-s3"]["spec"]["template"]["spec"]
    assert {"/teams/vision", flag} <= set(pod["containers"][0]["command"])
    assert {volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume} <= {"keys", "vision", "tls"}


@pytest.mark.parametrize("missing", ["s3.directory", "s3.keysSecret", "s3.tokenSecret", "s3.tlsSecret"])
def test_the_gateway_names_the_value_that_it_lacks(missing):
    with pytest.raises(CommandFailed, match=f"needs {missing}"):
        render({key: value for key, value in {**GATEWAY, "s3.tlsSecret": "tls"}.items() if key != missing})
