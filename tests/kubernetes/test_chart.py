"""Lints and renders the chart, without Kubernetes."""

import re

import pytest
import yaml
from programs import CHART, REPOSITORY, CommandFailed, run, set_flags

DRIVER_ONLY = {"cluster.enabled": False, "external.meta": r"a:7100\,b:7100", "external.secretName": "access"}
OWN_SECRETS = {"secrets.admin": "a", "secrets.store": "s", "secrets.web": "w"}
MONITORING = {"monitoring.podMonitor": True, "monitoring.prometheusRule": True, "monitoring.labels.release": "prometheus"}
SMALL = {"cluster.erasureCode": "2+1", "meta.replicas": 1, "store.replicas": 3, "web.enabled": False, "driver.enabled": False}
PLACED = {
    "meta.spread": "required",
    "store.holdUpgrade": True,
    "store.storageClass": "nvme",
    "store.extraArgs[0]": "--log=debug",
    "store.tolerations[0].operator": "Exists",
    "image.pullSecrets[0].name": "registry",
}
GATEWAY = {"s3.enabled": True, "s3.directory": "/teams/vision", "s3.keysSecret": "keys", "s3.tokenSecret": "vision"}


def render(values, release="torchfs"):
    text = run("helm", "template", release, CHART, *set_flags(values))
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
    assert render(OWN_SECRETS) == render(OWN_SECRETS)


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
