"""What a team does with the chart, from its install to its removal. Each step also runs alone, with `-k`."""

import base64
import json
import sys
from pathlib import Path

import pytest
import train
from images import IMAGE, IMAGE_REPOSITORY
from programs import REPOSITORY, CommandFailed, wait_until, with_port
from prometheus import running_prometheus
from workloads import claim, claimed, delete_pods, phase, pod, start_pod

PYTHON_VOLUMES = {
    "/data": claimed("data"),
    "/python": {"hostPath": {"path": sys.prefix}},
    "/package": {"hostPath": {"path": str(REPOSITORY / "torchfs-py/src")}},
}
TRAIN = ["/python/bin/python", "-c", Path(train.__file__).read_text()]
PYTHON_ENVIRONMENT = {"PYTHONPATH": "/package", "OMP_NUM_THREADS": "1", "HOME": "/tmp", "USER": "trainer"}


@pytest.fixture(scope="module")
def dataset(running, installed, tmp_path_factory):
    """The claim `data` with the samples. Its cache holds less than half of them, so every epoch needs the storage nodes."""
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "small-cache"},
        "provisioner": "csi.torchfs.io",
        "parameters": {"cacheSize": "8Mi"},
    }
    running.apply(storage_class, claim("data", "1Gi", "small-cache"))
    samples = tmp_path_factory.mktemp("samples")
    for number in range(train.SAMPLES):
        (samples / str(number)).write_bytes(train.content(number))
    start_pod(running, "import", {"/data": claimed("data")})
    running.kubectl("cp", samples, "import:/data/samples", timeout=300)
    delete_pods(running)


def secret(release, name, key):
    return base64.b64decode(release.kube.get("secret", name, "--namespace", release.namespace)["data"][key]).decode()


def assert_samples_are_right(kube):
    start_pod(kube, "verify", PYTHON_VOLUMES, command=[*TRAIN, "verify"], environment=PYTHON_ENVIRONMENT)
    wait_until("the end of the check", lambda: phase(kube, "verify") != "Running")
    assert kube.kubectl("logs", "verify") == f"verified {train.SAMPLES}\n"


def test_install_gives_a_healthy_and_closed_cluster_with_a_page(kube, release):
    status = release.torchfs_json("status")
    assert len(status["metas"]) == 3
    assert [store["domain"] for store in status["stores"]] == ["host=node"] * 6
    assert all(store["capacity_bytes"] <= 2 << 30 for store in status["stores"])
    assert release.kubectl("exec", "torchfs-meta-0", "--", "torchfs", "status").startswith("HEALTHY")

    start_pod(kube, "stranger", {})
    with pytest.raises(CommandFailed, match="exited with 5"):
        kube.shell("stranger", f"HOME=/tmp torchfs --meta {status['leader']['addr']} ls /")

    address = kube.get("service", "torchfs-web", "--namespace", release.namespace)["spec"]["clusterIP"]
    page = f"http://{with_port(address, 8080)}/"
    assert "HEALTHY" in kube.http_get(f"{page}?key={secret(release, 'torchfs-web', 'key')}").upper()
    with pytest.raises(CommandFailed, match="HTTP Error 40"):
        kube.http_get(page)


def test_training_survives_an_upgrade_deleted_storage_pods_and_a_killed_leader(kube, release, dataset):
    template = pod("train", PYTHON_VOLUMES, TRAIN, PYTHON_ENVIRONMENT)
    job = {
        "completionMode": "Indexed",
        "completions": train.RANKS,
        "parallelism": train.RANKS,
        "backoffLimit": 0,
        "template": {"metadata": {"labels": template["metadata"]["labels"]}, "spec": template["spec"]},
    }
    kube.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "train"}, "spec": job})

    def started_ranks():
        pods = kube.get("pods", "--selector=job-name=train")
        names = [each["metadata"]["name"] for each in pods if each["status"]["phase"] != "Pending"]
        return len(names) == train.RANKS and names

    ranks = wait_until("both ranks", started_ranks)

    def finished_epochs(rank):
        log = kube.kubectl("logs", rank)
        assert phase(kube, rank) == "Running", log
        return log.count("finished epoch")

    def wait_for_a_whole_epoch():
        goals = {rank: finished_epochs(rank) + 2 for rank in ranks}
        wait_until("two more checkpoints", lambda: all(finished_epochs(rank) >= goal for rank, goal in goals.items()))

    wait_for_a_whole_epoch()
    mounts = [each["metadata"]["uid"] for each in release.pods("mount")]
    assert len(mounts) == 1, "both ranks share a mount"

    # A new image replaces the driver and every node.
    upgraded = f"{IMAGE_REPOSITORY}:upgraded"
    kube.ctr("images", "tag", "--force", IMAGE, upgraded)
    release.upgrade({"image.tag": "upgraded"})
    wait_until(
        "only the mount with the old image",
        lambda: [each["metadata"]["uid"] for each in release.pods() if each["spec"]["containers"][0]["image"] == IMAGE] == mounts,
    )
    wait_for_a_whole_epoch()

    release.wait_until_healthy()
    release.kubectl("delete", "pods", "torchfs-store-1", "torchfs-store-4")
    wait_for_a_whole_epoch()

    release.wait_until_healthy()
    leader = release.torchfs_json("status")["leader"]["addr"].split(".")[0]
    kube.kill(leader, release.namespace)
    wait_for_a_whole_epoch()

    epochs = json.loads(kube.shell(ranks[0], "cat /data/.torchfs/stats"))["epochs"]
    for rank in range(train.RANKS):
        announced = [epoch for epoch in epochs if f"rank-{rank}" in (epoch["name"] or "")]
        assert len(announced) >= 8
        assert sum(epoch["hits"] + epoch["late"] for epoch in announced) > 0
    assert sum(epoch["storage_bytes"] for epoch in epochs) > 2 * train.SAMPLES * train.SAMPLE_BYTES

    kube.shell(ranks[0], "touch /data/stop")
    wait_until("the end of the job", lambda: all(phase(kube, rank) != "Running" for rank in ranks))
    for rank in ranks:
        log = kube.kubectl("logs", rank)
        assert phase(kube, rank) == "Succeeded", log
        assert all(line.startswith("finished epoch") for line in log.splitlines()), log
    kube.kubectl("delete", "job", "train")


def test_a_claim_has_a_quota_and_reaches_no_other_claim(kube, release, dataset):
    kube.apply(claim("team", "4Mi"))
    start_pod(kube, "neighbour", {"/data": claimed("team")})
    assert "samples" not in kube.shell("neighbour", "ls -a /data /data/..")

    def volume(name):
        return kube.get("pv", kube.get("pvc", name)["spec"]["volumeName"])["spec"]["csi"]

    token = secret(release, volume("team")["nodePublishSecretRef"]["name"], "token")
    kube.shell("neighbour", f"HOME=/tmp torchfs connect '{token}'")
    kube.shell("neighbour", f"HOME=/tmp torchfs ls /{volume('team')['volumeAttributes']['path']}")
    with pytest.raises(CommandFailed, match="exited with 3"):
        kube.shell("neighbour", f"HOME=/tmp torchfs cat /{volume('data')['volumeAttributes']['path']}/samples/0")

    kube.shell("neighbour", "dd if=/dev/urandom of=/data/fits bs=1M count=3 conv=fsync")
    with pytest.raises(CommandFailed, match="Disk quota exceeded"):
        kube.shell("neighbour", "dd if=/dev/urandom of=/data/too-much bs=1M count=2 conv=fsync")


def test_an_alert_fires_and_clears(kube, release):
    with running_prometheus(kube) as query:

        def is_firing():
            alerts = {(each["metric"]["alertname"], each["metric"]["alertstate"]) for each in query("ALERTS")}
            return ("TorchFSStorageNodeDown", "firing") in alerts

        wait_until("all metadata nodes in Prometheus", lambda: len(query("torchfs_meta_is_leader")) == 3)
        assert not is_firing()
        release.kubectl("scale", "statefulset/torchfs-store", "--replicas=5")
        try:
            wait_until("the alert", is_firing)
        finally:
            # Helm takes the number of replicas back from kubectl.
            release.upgrade(flags=["--force-conflicts"])
        wait_until("the end of the alert", lambda: not is_firing())


def test_scaling_adds_storage_and_drains_it_again(kube, release, dataset):
    release.upgrade({"store.replicas": 7})
    start_pod(kube, "writer", {"/data": claimed("data")})
    # Copies would share the shards of their originals.
    kube.shell("writer", "for number in $(seq 10); do head -c 1M /dev/urandom > /data/new-$number; done")
    wait_until("shards on the new node", lambda: release.stores()["torchfs-store-6"]["shards"])
    delete_pods(kube)

    with pytest.raises(CommandFailed, match="needs at least 6 storage nodes"):
        release.upgrade({"store.replicas": 5})
    assert "delete pvc data-torchfs-store-6" in release.upgrade({"store.replicas": 6})
    assert sorted(release.stores()) == [f"torchfs-store-{number}" for number in range(6)]
    release.kubectl("delete", "pvc", "data-torchfs-store-6")
    release.wait_until_healthy()
    release.torchfs("fsck", "--read-data", "/")


def test_uninstall_leaves_no_mount_and_a_new_install_finds_the_data(kube, release, dataset):
    start_pod(kube, "reader", {"/data": claimed("data")})
    assert kube.fuse_mounts()
    delete_pods(kube)
    release.uninstall()
    wait_until("the end of all pods", lambda: not release.pods())
    assert kube.fuse_mounts() == []

    release.install()
    release.wait_until_healthy()
    assert_samples_are_right(kube)
