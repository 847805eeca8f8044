"""Volumes of the CSI driver, as pods see them."""

import json
import re

import pytest
from programs import CommandFailed, wait_until, with_port
from volumes import (
    DRIVER,
    STATE,
    announces,
    dataset,
    free_memory,
    inline,
    mount_pod,
    refuses,
    secret,
    storage_class,
    volume_name,
    wait_for_event,
)
from workloads import claim, claimed, delete_pods, phase, pod, start, start_pod

pytestmark = pytest.mark.usefixtures("nothing_remains")


def test_pods_of_any_user_share_a_claim_and_its_mount(kube, release):
    kube.apply(claim("shared", "1Gi"), claim("neighbour", "1Gi"))
    start_pod(kube, "writer", {"/data": claimed("shared")})
    reader = pod("reader", {"/data": {"persistentVolumeClaim": {"claimName": "shared", "readOnly": True}}})
    reader["spec"]["securityContext"]["runAsUser"] = 2000
    kube.apply(reader)
    wait_until("the reader", lambda: phase(kube, "reader") == "Running")
    kube.shell("writer", "echo first > /data/a")
    assert kube.shell("reader", "cat /data/a") == "first\n"
    refuses(kube, "reader", "touch /data/b", "Read-only file system")
    assert announces(kube, "writer") and announces(kube, "reader")
    name = mount_pod(release)["name"]
    with pytest.raises(CommandFailed, match="no such file"):
        release.kubectl("exec", name, "--", "torchfs", "ls", f"//volumes/{volume_name(kube, 'neighbour')}")

    kube.kubectl("delete", "pod", "writer")
    assert announces(kube, "reader")


def leave_unsaved(kube, release, name, path, mebibytes):
    """Writes the file `name` in the pod of that name. Its commit fails, because the quota shrinks after the writes."""
    release.torchfs("quota", "set", "--bytes=1G", path)
    content = f"head -c {mebibytes}M /dev/urandom; until [ -e /dev/shm/close ]; do sleep 0.1; done"
    kube.shell(name, f"(({content}) | dd of=/data/{name} bs=1M conv=fsync) > /dev/shm/log 2>&1 &")
    wait_until("the writes", lambda: kube.shell(name, f"stat --format=%s /data/{name}") == f"{mebibytes << 20}\n")
    release.torchfs("quota", "set", "--bytes=1", path)
    kube.shell(name, "touch /dev/shm/close")
    wait_until("the refusal", lambda: "quota exceeded" in kube.shell(name, "cat /dev/shm/log"))


def test_a_claim_has_a_quota_that_grows_and_refused_writes_are_kept(kube, release):
    kube.apply(storage_class("late-commits", allowVolumeExpansion=True, mountOptions=["commit=0"]))
    kube.apply(claim("small", "1Mi", "late-commits"))
    start_pod(kube, "writer", {"/data": claimed("small")})
    write = "dd if=/dev/zero of=/data/{} bs=1M count={} conv=fsync"
    refuses(kube, "writer", write.format("refused", 2), "quota exceeded")
    kube.apply(claim("small", "8Mi", "late-commits"))
    wait_until("the growth", lambda: kube.get("pvc", "small")["status"]["capacity"]["storage"] == "8Mi")
    kube.shell("writer", write.format("accepted", 2))
    assert kube.shell("writer", "stat --file-system --format=%c /data") == "100000\n"

    path = f"/volumes/{volume_name(kube, 'small')}"
    leave_unsaved(kube, release, "writer", path, 2)
    delete_pods(kube)
    # The node also has the events of earlier tests, in any order.
    event = rf"writes to {path} were not stored.* ({STATE}/unsaved/\S+)"
    wait_for_event(kube, "node", event)
    wait_for_event(kube, "small", event)
    wait_for_event(kube, "writer", event)
    kept = re.search(event, kube.events("node"))[1]
    recover = ["exec", f"daemonset/{release.name}-driver", "--", "env", f"TORCHFS_CREDENTIALS={kept}/credentials"]
    recover += ["torchfs", "recover", f"--cache-dir={kept}/cache"]
    (unsaved,) = json.loads(release.kubectl(*recover, "list", "--json"))
    release.torchfs("quota", "set", "--bytes=8M", path)
    release.kubectl(*recover, "put", unsaved["id"])
    assert release.torchfs_json("stat", f"{path}/writer")[0]["size"] == 2 << 20


def test_unsaved_writes_do_not_fill_the_node(kube, release):
    tiny = storage_class("tiny-cache", parameters={"cacheSize": "4Mi"}, mountOptions=["commit=0"])
    kube.apply(tiny, claim("overrun", "1Mi", "tiny-cache"))
    volumes = {"/data": claimed("overrun")}
    for name in ["first", "second"]:
        start_pod(kube, name, volumes)
        leave_unsaved(kube, release, name, f"/volumes/{volume_name(kube, 'overrun')}", 3)
        delete_pods(kube)
    # The reader comes first: the kubelet has one backoff for a volume, and a refused pod can take every retry.
    start_pod(kube, "onlooker", {"/data": {"persistentVolumeClaim": {"claimName": "overrun", "readOnly": True}}})
    kube.apply(pod("third", volumes))
    wait_for_event(kube, "third", "more than its cacheSize")
    kept = re.findall(rf"{STATE}/unsaved/\S+", kube.events("third"))[-1]
    release.kubectl("exec", f"daemonset/{release.name}-driver", "--", "sh", "-c", f"rm -r {kept}")
    wait_until("the third pod", lambda: phase(kube, "third") == "Running")


def test_a_volume_that_is_deleted_before_its_claim_leaves_nothing(kube, release):
    kube.apply(claim("reversed", "1Gi"), claim("spared", "1Gi"))
    name, spared = volume_name(kube, "reversed"), volume_name(kube, "spared")
    kube.kubectl("patch", "pv", spared, "--patch", json.dumps({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}))
    kube.kubectl("delete", "pv", name, spared, "--wait=false")
    kube.kubectl("delete", "pvc", "reversed", "spared")
    wait_until("the removal of both volumes", lambda: not re.search(f"{name}|{spared}", kube.kubectl("get", "pv")))
    directories = release.torchfs("ls", "/volumes")
    assert spared in directories and name not in directories + release.kubectl("get", "secrets")


def test_a_node_has_a_limited_number_of_mounts(kube, release):
    kube.apply(claim("one", "1Gi"), claim("two", "1Gi"))
    with release.changed({"driver.mount.maxPerNode": 1}):
        start_pod(kube, "early", {"/data": claimed("one")})
        # The scheduler counts only claims.
        kube.apply(
            pod("late", {"/data": claimed("two")}), secret("any", "a@b"), pod("inline", {"/data": inline("any", path="/")})
        )
        wait_for_event(kube, "late", "exceed max volume count")
        wait_for_event(kube, "inline", "maxPerNode permits no more")
        kube.kubectl("delete", "pod", "inline", "early")
        wait_until("the waiting pod", lambda: phase(kube, "late") == "Running")


def test_reclaim_policies_and_late_binding(kube, release):
    kube.apply(storage_class("late", reclaimPolicy="Retain", volumeBindingMode="WaitForFirstConsumer"))
    kube.apply(claim("retained", "1Gi", "late"))
    deleted = dataset(kube, release, "deleted").split("/")[-1]
    assert kube.get("pvc", "retained")["status"]["phase"] == "Pending"
    start_pod(kube, "consumer", {"/data": claimed("retained")})
    kube.shell("consumer", "echo kept > /data/a")
    retained = volume_name(kube, "retained")
    delete_pods(kube)

    kube.kubectl("delete", "pvc", "retained", "deleted")
    wait_until("the removal of the volume", lambda: deleted not in kube.kubectl("get", "pv"))
    assert deleted not in release.torchfs("ls", "/volumes") + release.kubectl("get", "secrets")
    tokens = release.torchfs_json("token", "ls")
    assert deleted not in [token["name"] for token in tokens["tokens"] if token["id"] not in tokens["revoked"]]
    assert release.torchfs("cat", f"/volumes/{retained}/a") == "kept\n"


def test_inline_and_static_volumes_of_a_snapshot(kube, release):
    path = dataset(kube, release, "versioned")
    release.torchfs("snapshot", path, "v1")
    release.torchfs("rm", f"{path}/a")
    kube.apply(secret("versioned", release.torchfs("token", "create", "client", "--write", path)))
    source = inline("versioned", path=path, snapshot="v1")["csi"]
    source.update(volumeHandle="static", nodePublishSecretRef={"name": "versioned", "namespace": "default"})
    spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadOnlyMany"], "storageClassName": "static", "csi": source}
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "static"}}
    claims = [claim("static", "1Gi", "static"), claim("published", "1Gi", "published")]
    for each in claims:
        each["spec"]["accessModes"] = ["ReadOnlyMany"]
    published = storage_class("published", parameters={"path": path, "snapshot": "v1"})
    kube.apply({**volume, "spec": {**spec, "mountOptions": ["ro", "noexec"]}}, published, *claims)

    volumes = {"/data": inline("versioned", path=path, snapshot="v1"), "/live": inline("versioned", path=path)}
    start_pod(kube, "reader", {**volumes, "/static": claimed("static"), "/published": claimed("published")})
    assert kube.shell("reader", "cat /data/a /static/a /published/a; ls /live") == "first\n" * 3
    assert "noexec" in kube.shell("reader", "grep ' /static ' /proc/mounts")
    refuses(kube, "reader", "touch /data/b", "Read-only file system")
    assert announces(kube, "reader")

    delete_pods(kube)
    name = volume_name(kube, "published")
    kube.kubectl("delete", "pvc", "published")
    wait_until("the removal of the volume", lambda: name not in kube.kubectl("get", "pv"))
    assert release.torchfs("cat", f"{path}@v1/a") == "first\n"


def test_a_read_only_token_can_announce(kube, release):
    path = dataset(kube, release, "public")
    kube.apply(secret("public", release.torchfs("token", "create", "client", "--read", path)))
    start_pod(kube, "reader", {"/data": inline("public", path=path)})
    assert kube.shell("reader", "cat /data/a") == "first\n"
    refuses(kube, "reader", "echo second >> /data/a", "Read-only file system")
    assert announces(kube, "reader")


def test_a_volume_joins_a_cache_group(kube, release):
    kube.apply(storage_class("grouped", parameters={"cacheGroup": "job7"}), claim("grouped", "1Gi", "grouped"))
    start_pod(kube, "member", {"/data": claimed("grouped")})
    wait_until("the cache node", lambda: "job7" in json.dumps(release.torchfs_json("status")["cache_groups"]))


def test_mistakes_are_events_that_name_the_cause(kube, release):
    path = dataset(kube, release, "mistakes")
    token = release.torchfs("token", "create", "client", "--write", path)
    revoked = release.torchfs("token", "create", "client", "--name=revoked")
    release.torchfs("token", "revoke", "revoked")
    kube.apply(secret("right", token), secret("garbage", "hello"), secret("revoked", revoked))
    mistakes = {
        "garbage": (inline("garbage", path=path), "Secret: this is not a complete token"),
        "revoked": (inline("revoked", path=path), "Secret: .*revoked"),
        "no-secret": ({"csi": {"driver": DRIVER, "volumeAttributes": {"path": path}}}, "needs a nodePublishSecretRef"),
        "missing": (inline("right", path=f"{path}/missing"), "missing with the volume's token: .*no such"),
        "foreign": (inline("right", path="/foreign"), "/foreign with the volume's token: .*no such"),
        "file": (inline("right", path=f"{path}/a"), "a is a file"),
        "attribute": (inline("right", path=path, cachesize="1Gi"), "unknown attribute"),
        "option": (inline("right", path=path, mountOptions="cache_dir=/tmp/cache"), "is not permitted"),
        "value": (inline("right", path=path, mountOptions="eviction=best"), "mount options are wrong: .*best"),
        "greedy": (inline("right", path=path, memory="1Ti"), "memory 1Ti is not between"),
    }
    kube.apply(*(pod(name, {"/data": source}) for name, (source, _) in mistakes.items()))
    kube.apply(storage_class("typo", parameters={"memroy": "1Gi"}), claim("typo", "1Gi", "typo"))
    for name, (_, cause) in mistakes.items():
        wait_for_event(kube, name, cause)
    wait_for_event(kube, "typo", 'StorageClass typo: unknown attribute "memroy"')
    kube.kubectl("delete", "pvc", "typo")
    assert not release.pods("mount")
    logs = release.kubectl("logs", f"daemonset/{release.name}-driver") + kube.kubectl("get", "events")
    assert token.split("@")[0].lower() not in logs.lower()

    kube.apply(secret("garbage", token))
    wait_until("the pod with the corrected Secret", lambda: phase(kube, "garbage") == "Running")


def test_a_claim_that_is_deleted_halfway_leaves_nothing(kube, release):
    kube.apply(storage_class("absent", parameters={"path": "/absent", "snapshot": "v1"}))
    waiting = claim("absent", "1Gi", "absent")
    waiting["spec"]["accessModes"] = ["ReadOnlyMany"]
    kube.apply(waiting)
    wait_for_event(kube, "absent", "cannot create a token for /absent@v1")
    uid = kube.get("pvc", "absent")["metadata"]["uid"]
    assert uid in release.kubectl("get", "secrets")
    kube.kubectl("delete", "pvc", "absent")
    wait_until("the removal of its Secret", lambda: uid not in release.kubectl("get", "secrets"))


def test_a_restart_of_the_driver_breaks_no_pod(kube, release):
    kube.apply(claim("steady", "1Gi"))
    loop = "exec 3>> /data/log; while [ ! -e /data/stop ]; do echo line >&3; cat /data/log > /dev/null; sleep 0.1; done"
    start_pod(kube, "worker", {"/data": claimed("steady")}, command=["sh", "-ec", loop])
    before = mount_pod(release)["uid"]
    for part in [f"daemonset/{release.name}-driver", f"deployment/{release.name}-controller"]:
        release.kubectl("rollout", "restart", part)
        release.kubectl("rollout", "status", part)
    kube.apply(claim("later", "1Gi"))
    volume_name(kube, "later")
    start_pod(kube, "stopper", {"/data": claimed("steady")})
    assert mount_pod(release)["uid"] == before
    kube.shell("stopper", "touch /data/stop")
    wait_until("the end of the worker", lambda: phase(kube, "worker") != "Running")
    assert phase(kube, "worker") == "Succeeded"


@pytest.mark.parametrize("options", ["rw", "ro"])
def test_pods_go_on_after_a_kill_of_the_server_or_of_either_container(kube, release, options):
    path = dataset(kube, release, f"surviving-{options}")
    kube.apply(secret("surviving", release.torchfs("token", "create", "client", "--write", path)))
    start_pod(kube, "filler", {"/data": inline("surviving", path=path)})
    kube.shell("filler", "mkdir /data/part; seq 100000 > /data/part/numbers")
    delete_pods(kube)
    # It has a working directory, a file for reading and, if it may, one for writing. Any error ends it.
    script = f"""
        cd /part; exec 3< numbers 4> {"log" if options == "rw" else "/dev/null"}
        while read -r number <&3; do
            echo $number >&4; [ "$(cat /data/a)" = first ]; ls > /dev/null; echo $number; sleep 0.1
        done
    """
    job = pod("job", {"/data": inline("surviving", path=path, mountOptions=options)}, command=["sh", "-ec", script])
    job["spec"]["containers"][0]["volumeMounts"].append({"name": "volume-0", "mountPath": "/part", "subPath": "part"})
    kube.apply(job)
    wait_until("the job", lambda: phase(kube, "job") != "Pending")
    name = mount_pod(release)["name"]

    def steps():
        log = kube.kubectl("logs", "job")
        assert phase(kube, "job") == "Running", log
        return len(log.splitlines())

    def wait_for_progress():
        before = steps()
        wait_until("the progress of the job", lambda: steps() > before + 5)

    def restarts():
        statuses = kube.get("pod", name, "--namespace", release.namespace)["status"]["containerStatuses"]
        return {status["name"]: status["restartCount"] for status in statuses if "running" in status["state"]}

    wait_for_progress()
    kube.kill_grandchild(name, release.namespace, "mount")
    wait_for_progress()
    assert restarts() == {"keeper": 0, "mount": 0}
    wait_for_event(kube, "job", f"{name}: its server was killed")
    kube.kill(name, release.namespace, ["keeper"])
    wait_until("the next keeper", lambda: restarts() == {"keeper": 1, "mount": 0})
    start_pod(kube, "next", {"/data": inline("surviving", path=path, mountOptions=options)})
    kube.kill(name, release.namespace, ["mount"])
    wait_until("the next server", lambda: restarts() == {"keeper": 1, "mount": 1})
    wait_for_progress()
    wait_for_event(kube, "job", f"{name}: its server has ended with its container")
    if options == "rw":
        assert announces(kube, "job") and announces(kube, "next")
        written = kube.shell("next", "cat /data/part/log").split()
        assert len(written) > 15 and written == [str(number + 1) for number in range(len(written))]


def test_a_mount_that_is_killed_with_its_keeper_returns(kube, release):
    kube.apply(claim("killed", "1Gi"))
    start_pod(kube, "plain", {"/data": claimed("killed")})
    following = pod("following", {"/data": claimed("killed")})
    following["spec"]["containers"][0]["volumeMounts"][0]["mountPropagation"] = "HostToContainer"
    kube.apply(following)
    wait_until("the second pod", lambda: phase(kube, "following") == "Running")
    kube.shell("plain", "echo first > /data/a")

    def kill():
        kube.kill(mount_pod(release)["name"], release.namespace)

    def delete():
        release.kubectl("delete", "pod", mount_pod(release)["name"], "--grace-period=1", "--wait=false")

    def mounts():
        return kube.shell("following", "grep -c ' /data ' /proc/mounts")

    # The kubelet delays the second restart.
    for end in [kill, kill, delete]:
        before = mounts()
        end()
        wait_until("the next mount", lambda before=before: mounts() != before)
        assert kube.shell("following", "echo more >> /data/b; cat /data/a") == "first\n"
        assert announces(kube, "following")
        refuses(kube, "plain", "cat /data/a", "not connected")
    start_pod(kube, "next", {"/data": claimed("killed")})
    assert kube.shell("next", "cat /data/b") == "more\n" * 3
    wait_for_event(kube, "plain", "the mount pod .* is not ready")


def test_a_new_mount_adds_no_rights_and_reaches_a_subpath(kube, release):
    dataset(kube, release, "replaced")
    volumes = {"/data": claimed("replaced")}
    guarded, writer = pod("guarded", volumes), pod("writer", volumes)
    guarded["spec"]["containers"][0]["volumeMounts"][0].update(readOnly=True, mountPropagation="HostToContainer")
    writer["spec"]["containers"][0]["volumeMounts"][0].update(mountPropagation="HostToContainer")
    partial = pod("partial", volumes, command=["sh", "-ec", "while :; do ls /data; sleep 0.5; done"])
    partial["spec"]["restartPolicy"] = "Always"
    partial["spec"]["containers"][0]["volumeMounts"][0].update(subPath="part")
    start(kube, guarded, writer, partial)
    kube.shell("writer", "echo second > /data/part/b")
    refuses(kube, "guarded", "rm /data/a", "Read-only file system")

    kube.kill(mount_pod(release)["name"], release.namespace)
    wait_for_event(kube, "guarded", "has lost its mount.*now read-only")
    wait_for_event(kube, "writer", "has lost its mount")
    refuses(kube, "guarded", "rm /data/a", "Read-only file system")
    assert kube.shell("guarded", "cat /data/a") == "first\n"
    kube.shell("writer", "rm /data/a")
    wait_until("the restart of the container", lambda: kube.shell("partial", "cat /data/b") == "second\n")


def test_a_cancelled_drain_spares_the_mount_and_no_pod_joins_a_deleted_one(kube, release):
    dataset(kube, release, "held")
    job = pod("held-job", {"/data": claimed("held")})
    job["metadata"]["labels"] = {**job["metadata"]["labels"], "app.kubernetes.io/component": "held"}
    spec = {"minAvailable": 1, "selector": {"matchLabels": job["metadata"]["labels"]}}
    kube.apply({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "held"}, "spec": spec})
    start(kube, job)
    name = mount_pod(release)["name"]
    release.kubectl("wait", f"pod/{name}", "--for=condition=Ready")
    try:
        with pytest.raises(CommandFailed, match=f"{name}.*disruption budget"):
            kube.kubectl(
                "drain", "node", "--force", "--timeout=7s", "--pod-selector=app.kubernetes.io/component in (mount, held)"
            )
    finally:
        kube.kubectl("uncordon", "node")
    assert "deletionTimestamp" not in mount_pod(release)

    release.kubectl("delete", "pod", name, "--wait=false")
    wait_for_event(kube, "held-job", f"{name}: the mount pod was deleted")
    start_pod(kube, "newcomer", {"/data": claimed("held")})
    assert len(release.pods("mount")) == 2
    kube.shell("held-job", "echo second > /data/b")
    kube.kubectl("delete", "pod", "held-job")
    wait_until("the end of the first mount", lambda: len(release.pods("mount")) == 1)
    assert mount_pod(release)["name"] != name
    assert kube.shell("newcomer", "cat /data/b") == "second\n"


def test_a_mount_has_a_weight_and_metrics_and_the_kubelet_knows_its_use(kube, release):
    kube.apply(claim("watched", "8Mi"))
    start_pod(kube, "user", {"/data": claimed("watched")})
    (mount,) = release.pods("mount")
    shares = f"/sys/fs/cgroup/cpu/kubepods/burstable/pod{mount['metadata']['uid']}/cpu.shares"
    assert kube.on_node("cat", shares) == "1024\n"
    address = wait_until("the address of the mount", lambda: release.pods("mount")[0]["status"].get("podIP"))
    assert "\ntorchfs_mount_opens_total " in kube.http_get(f"http://{with_port(address, 9100)}/metrics")
    kube.shell("user", "head -c 2M /dev/urandom > /data/a")

    def usage():
        text = kube.kubectl("get", "--raw=/api/v1/nodes/node/proxy/metrics")
        found = dict(re.findall(r'^kubelet_volume_stats_(\w+){.*"watched"} (.*)', text, re.MULTILINE))
        return [float(found.get(name, 0)) for name in ["used_bytes", "capacity_bytes", "inodes"]]

    wait_until("the use of the claim", lambda: usage() == [2 << 20, 8 << 20, 100_000])


def test_a_mount_outlives_its_pods_in_a_drain(kube, release):
    kube.apply(claim("drained", "1Gi"))
    script = "trap 'sleep 5; echo saved > /data/checkpoint; exit' TERM; touch /data/started; while :; do sleep 1; done"
    job = pod("job", {"/data": claimed("drained")}, command=["sh", "-ec", script])
    job["spec"]["terminationGracePeriodSeconds"] = 60
    job["metadata"]["labels"] = {**job["metadata"]["labels"], "app.kubernetes.io/component": "job"}
    kube.apply(job)
    wait_until("the job", lambda: kube.shell("job", "ls /data/started"))
    release.kubectl("wait", f"pod/{mount_pod(release)['name']}", "--for=condition=Ready")
    try:
        # Without --force, it must accept the mount pod.
        kube.kubectl("drain", "node", "--dry-run=client", "--pod-selector=app.kubernetes.io/component=mount")
        kube.kubectl("drain", "node", "--force", "--pod-selector=app.kubernetes.io/component in (mount, job)")
    finally:
        kube.kubectl("uncordon", "node")
    assert release.torchfs("cat", f"/volumes/{volume_name(kube, 'drained')}/checkpoint") == "saved\n"


def test_a_mount_starts_on_a_full_node(kube, release):
    kube.apply(claim("crowded", "1Gi"))
    large = pod("large", {"/data": claimed("crowded")})
    large["spec"]["containers"][0]["resources"] = {"requests": {"memory": str(free_memory(kube))}}
    kube.apply(large)
    wait_until("the pod", lambda: phase(kube, "large") == "Running")


def test_uninstalling_is_refused_while_a_pod_uses_a_volume(kube, release):
    path = dataset(kube, release, "busy")
    start_pod(kube, "user", {"/data": claimed("busy")})
    try:
        with pytest.raises(CommandFailed, match=f"pods still use TorchFS volumes .*{path} on node"):
            release.uninstall()
        assert kube.shell("user", "cat /data/a") == "first\n"
    finally:
        # Helm has marked the release as `uninstalling`.
        release.rollback(release.status()["version"], "--no-hooks")
