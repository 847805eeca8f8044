"""The release in a cluster that it shares with others, and under changes by Helm."""

import json

import pytest
import yaml
from programs import CHART, CommandFailed, set_flags, wait_until
from volumes import dataset, free_memory, storage_class, volume_name, wait_for_event
from workloads import claim, claimed, delete_pods, phase, pod, start_pod

pytestmark = pytest.mark.usefixtures("nothing_remains")
EXTERNAL_CLUSTER = {"cluster.enabled": False, "external.meta": "other:7100", "external.secretName": "other"}


def test_with_a_wrong_kubelet_directory_no_pod_starts(kube, release):
    kube.on_node("ln", "--symbolic", "kubelet", "/var/lib/kubelet-link")
    names = ["misplaced", "abandoned"]
    kube.apply(*(claim(name, "1Gi") for name in names))
    with release.changed({"driver.kubeletDir": "/var/lib/kubelet-link"}):
        kube.apply(*(pod(name, {"/data": claimed(name)}) for name in names))
        for name in names:
            wait_for_event(kube, name, "upgrade the release with driver.kubeletDir=/var/lib/kubelet($|\n)")
            assert phase(kube, name) == "Pending"
        kube.kubectl("delete", "pod", "abandoned")
    wait_until("the pod", lambda: phase(kube, "misplaced") == "Running")
    kube.shell("misplaced", "echo saved > /data/checkpoint")
    assert release.torchfs("cat", f"/volumes/{volume_name(kube, 'misplaced')}/checkpoint") == "saved\n"


def test_an_urgent_job_displaces_no_node(kube, release):
    before = [each["metadata"]["uid"] for each in release.pods()]
    kube.apply({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "urgent"}, "value": 1000})
    urgent = pod("urgent", {})
    urgent["spec"]["priorityClassName"] = "urgent"
    urgent["spec"]["containers"][0]["resources"] = {"requests": {"memory": str(free_memory(kube) + (1 << 30))}}
    kube.apply(urgent)
    wait_for_event(kube, "urgent", "Insufficient memory.*preemption: 0/1 nodes")
    assert [each["metadata"]["uid"] for each in release.pods() if "deletionTimestamp" not in each["metadata"]] == before


def test_caches_leave_a_fifth_of_their_disk_free(kube, release):
    disk = "/var/lib/small-disk"
    kube.on_node("sh", "-ec", f"mkdir -p {disk}; mount -t tmpfs -o size=50M tmpfs {disk}")
    kube.apply(claim("large", "1Gi"))
    path = f"/volumes/{volume_name(kube, 'large')}"
    fill = f"mkdir /tmp/large; head -c 60M /dev/urandom | split -b 1M - /tmp/large/; torchfs put -r /tmp/large/. {path}"
    kube.shell(f"deployment/{release.name}-web", f"{fill}; rm -r /tmp/large", release.namespace)
    with release.changed({"driver.stateDir": disk}):
        start_pod(kube, "reader", {"/data": claimed("large")})
        assert kube.shell("reader", "cat /data/* /data/* | wc -c") == f"{120 << 20}\n"
        # Prefetched content stays in memory for five seconds.
        kube.shell("reader", "sleep 10")
        used = int(kube.on_node("df", "--output=used", "--block-size=1M", disk).split()[1])
        delete_pods(kube)
    assert 20 <= used <= 41


def test_only_one_controller_acts_and_it_looks_beyond_foreign_claims(kube, release):
    def holder():
        return kube.get("lease", "torchfs-controller", "--namespace", release.namespace)["spec"]["holderIdentity"]

    (first,) = release.pods("controller")
    name = first["metadata"]["name"]
    wait_until("the lease", lambda: holder() == name)
    metadata = {"name": "rival", "namespace": release.namespace}
    kube.apply({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": first["spec"]})
    try:
        wait_until("the rival", lambda: f"waiting for the controller {name}" in release.kubectl("logs", "rival"))
        # They fill the first page of the list.
        foreign = [claim(f"a-{number}", "1Gi", "manual") for number in range(201)]
        for each in foreign:
            each["metadata"]["labels"] = {"test": "foreign"}
        manual = storage_class("manual", provisioner="kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer")
        kube.kubectl("create", "--filename=-", input="".join(json.dumps(each) for each in [manual, *foreign]))
        kube.apply(*(claim(f"own-{number}", "1Gi") for number in range(6)))
        for number in range(6):
            volume_name(kube, f"own-{number}")
        assert "claim default/" not in release.kubectl("logs", "rival")
        kube.kubectl("delete", "--raw=/api/v1/namespaces/default/persistentvolumeclaims?labelSelector=test=foreign")

        # A controller that hangs loses the lease, and ends when it continues.
        container = kube.containers(name, release.namespace)["controller"]
        kube.ctr("tasks", "pause", container)
        try:
            kube.apply(claim("own-last", "1Gi"))
            volume_name(kube, "own-last")
        finally:
            kube.ctr("tasks", "resume", container)
        assert "claim default/own-last" in release.kubectl("logs", "rival")
        wait_until("the end of the first one", lambda: "cannot renew the lease" in release.kubectl("logs", name, "--previous"))
    finally:
        release.kubectl("delete", "pod", "rival")
    wait_until("the lease", lambda: holder() == name)


def test_a_change_that_would_stop_halfway_is_refused_first(kube, release):
    with release.changed({"driver.enabled": False}):
        without_driver = release.status()["version"]
    path = dataset(kube, release, "used")
    start_pod(kube, "user", {"/data": claimed("used")})
    revision = release.status()["version"]
    for values, cause in [
        ({"driver.storageClass.parameters.cacheSize": "1Gi"}, "parameters cannot go from null to .*kubectl delete storageclass"),
        ({"driver.storageClass.reclaimPolicy": "Retain"}, 'reclaimPolicy cannot go from "Delete" to "Retain"'),
        ({"driver.inlineVolumes": False}, "inlineVolumes cannot go"),
        ({"driver.enabled": False}, f"{path} on node. Delete these pods before you change driver.enabled"),
        ({"driver.stateDir": "/var/lib/other"}, "before you change driver.stateDir"),
        (EXTERNAL_CLUSTER, "you change cluster.enabled"),
    ]:
        with pytest.raises(CommandFailed, match=cause):
            release.upgrade(values)
    assert release.status()["version"] == revision

    with pytest.raises(CommandFailed, match=f"pods still use TorchFS volumes .*{path} on node"):
        release.rollback(without_driver)
    assert release.pods("driver") and kube.shell("user", "cat /data/a") == "first\n"
    release.rollback(revision)
    assert release.status()["info"]["status"] == "deployed"


def test_the_gateway_serves_behind_its_service_and_a_drain_leaves_one(kube, release):
    release.torchfs("mkdir", "-p", "/buckets/runs")
    token = release.torchfs("token", "create", "client", "--write", "/buckets")
    release.kubectl("create", "secret", "generic", "s3", f"--from-literal=token={token}", f"--from-literal=keys=id {'s' * 20}")
    values = {"enabled": True, "directory": "/buckets", "tokenSecret": "s3", "keysSecret": "s3", "insecure": True}
    with release.changed({f"s3.{name}": value for name, value in values.items()}):
        export = f"AWS_ACCESS_KEY_ID=id AWS_SECRET_ACCESS_KEY={'s' * 20} torchfs get --endpoint http://{release.name}-s3:9000"
        script = f"echo text | torchfs put - /source && {export} /source s3://runs/object && torchfs cat /buckets/runs/object"
        assert kube.shell(f"deployment/{release.name}-web", script, release.namespace) == "text\n"
        allowed = ["get", "pdb", f"{release.name}-s3", "--output=jsonpath={.status.disruptionsAllowed}"]
        wait_until("a budget of one gateway", lambda: release.kubectl(*allowed) == "1")


def test_the_hooks_of_a_rendering_refuse_what_it_cannot_see(kube, release):
    def check(values):
        """Runs the first hooks of an upgrade as Argo CD would, and returns their log."""
        own = {f"secrets.{role}": f"torchfs-{role}" for role in ["admin", "store", "web"]}
        flags = [*set_flags({**release.values, **own, **values}), f"--set-string=image.tag={release.values['image.tag']}"]
        flags += ["--namespace", release.namespace, "--show-only=templates/check-change.yaml"]
        hooks = kube.run("helm", "template", release.name, CHART, *flags)
        assert all("pre-upgrade" in each["metadata"]["annotations"]["helm.sh/hook"] for each in yaml.safe_load_all(hooks))
        kube.kubectl("create", "--filename=-", input=hooks)
        try:
            ends = "--output=jsonpath={.status.succeeded}{.status.failed}"
            wait_until("the check", lambda: release.kubectl("get", "job/torchfs-check", ends))
            return release.kubectl("logs", "job/torchfs-check", "--all-containers")
        finally:
            kube.kubectl("delete", "--filename=-", input=hooks)

    path = dataset(kube, release, "rendered")
    start_pod(kube, "user", {"/data": claimed("rendered")})
    assert check({"store.size": "2048Mi"}) == ""
    assert 'meta.replicas cannot go from "3" to "5"' in check({"meta.replicas": 5})
    for values in [{"driver.stateDir": "/var/lib/other"}, EXTERNAL_CLUSTER]:
        log = check(values)
        assert f"{path} on node" in log and f"before you change {next(iter(values))}" in log


def test_a_rollback_to_fewer_storage_pods_moves_their_shards(kube, release):
    revision, values = release.status()["version"], release.values
    release.upgrade({"store.replicas": 9})
    kube.apply(claim("spread", "1Gi"))
    start_pod(kube, "writer", {"/data": claimed("spread")})
    kube.shell("writer", "for number in $(seq 12); do head -c 4M /dev/urandom > /data/$number; done")
    added = [f"torchfs-store-{number}" for number in range(6, 9)]
    wait_until("shards on the new nodes", lambda: all(release.stores()[name]["shards"] for name in added))

    release.rollback(revision)
    release.values = values
    assert sorted(release.stores()) == [f"torchfs-store-{number}" for number in range(6)]
    release.kubectl("delete", "pvc", *(f"data-{name}" for name in added))
    release.wait_until_healthy()
    release.torchfs("fsck", "--read-data", "/")
