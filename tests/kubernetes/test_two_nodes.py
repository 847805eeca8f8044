"""A second kubelet, with two storage pods on its local disks."""

import json

import pytest
from images import IMAGE, IMAGE_REPOSITORY
from kubernetes import local_volume, running_second_node
from programs import CommandFailed, wait_until
from volumes import storage_class
from workloads import claim, claimed, delete_pods, pod, start

STORES = ["torchfs-store-6", "torchfs-store-7"]
# The jobs of the tests have no controller, so they need --force.
DRAIN = ["drain", "second", "--ignore-daemonsets", "--delete-emptydir-data", "--force"]


@pytest.fixture(scope="module")
def second(running, installed):
    with running_second_node(running, {IMAGE, f"{IMAGE_REPOSITORY}:{installed.values['image.tag']}"}) as kube:
        for name in STORES:
            running.apply(local_volume(kube.node, name, claimRef={"namespace": installed.namespace, "name": f"data-{name}"}))
        with installed.changed({"store.replicas": 8}):
            yield kube
        installed.kubectl("delete", "pvc", *(f"data-{name}" for name in STORES))


@pytest.fixture(scope="module")
def samples(running, installed, second):
    """The volumes of a job: 24 MiB with their checksums, in a cache group."""
    running.apply(storage_class("two-nodes", parameters={"cacheGroup": "ranks"}), claim("samples", "1Gi", "two-nodes"))
    volumes = {"/data": claimed("samples")}
    start(running, placed(pod("filler", volumes), "node"))
    running.shell("filler", "cd /data; for n in $(seq 6); do head -c 4M /dev/urandom > $n.bin; done; md5sum *.bin > sums")
    delete_pods(running)
    return volumes


def placed(workload, name):
    workload["spec"]["nodeSelector"] = {"kubernetes.io/hostname": name}
    return workload


def pods_on_second(kube):
    return [each["metadata"]["name"] for each in kube.get("pods", "--all-namespaces", "--field-selector=spec.nodeName=second")]


def test_a_job_on_two_nodes_shares_its_caches(kube, release, samples):
    ranks = {"rank-0": "node", "rank-1": "second"}
    start(kube, *(placed(pod(name, samples), place) for name, place in ranks.items()))

    def group(rank):
        return json.loads(kube.shell(rank, "cat /data/.torchfs/stats"))["cache_group"]

    wait_until("both cache nodes", lambda: all(group(rank)["nodes"] == 2 for rank in ranks))
    for rank in ranks:
        kube.shell(rank, "cd /data; md5sum --check sums")
    assert all(group(rank)["received_bytes"] > 0 for rank in ranks)
    assert sum(group(rank)["fetched_bytes"] for rank in ranks) < 36 << 20


def test_a_node_with_two_storage_pods_is_drained_and_returns(kube, release, second, samples):
    script = "trap 'sleep 2; echo saved > /data/checkpoint; exit' TERM; touch /data/started; while :; do sleep 1; done"
    job = placed(pod("leaving", samples, command=["sh", "-ec", script]), "second")
    job["spec"]["terminationGracePeriodSeconds"] = 60
    start(kube, job)
    wait_until("the job", lambda: kube.shell("leaving", "ls /data/started"))

    def assert_only_the_driver_is_left_and_files_are_readable(name):
        assert [each.rsplit("-", 1)[0] for each in pods_on_second(kube)] == ["torchfs-driver"] and not second.fuse_mounts()
        start(kube, placed(pod(name, samples), "node"))
        assert kube.shell(name, "cd /data; md5sum --quiet --check sums; cat checkpoint") == "saved\n"
        kube.kubectl("delete", "pod", name)

    def uncordon():
        kube.kubectl("uncordon", "second")
        release.kubectl("wait", "--for=condition=Ready", "--timeout=100s", *(f"pod/{name}" for name in STORES))
        release.wait_until_healthy()

    # By hand: the jobs first, and then the storage pods past their budget.
    try:
        kube.kubectl(*DRAIN, "--pod-selector=app.kubernetes.io/component!=store")
        with pytest.raises(CommandFailed, match="torchfs-store-.*disruption budget"):
            kube.kubectl(*DRAIN, "--timeout=7s")
        kube.kubectl(*DRAIN, "--disable-eviction")
        assert_only_the_driver_is_left_and_files_are_readable("first-reader")
    finally:
        uncordon()

    # For tools that only evict.
    release.upgrade({"store.maxUnavailable": 2})
    try:
        kube.kubectl(*DRAIN)
        assert_only_the_driver_is_left_and_files_are_readable("second-reader")
    finally:
        uncordon()
