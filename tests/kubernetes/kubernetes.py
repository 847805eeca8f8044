"""Starts and ends the nodes of `node.py`, and runs clients in their network."""

import contextlib
import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import node
from images import build_archives
from programs import ENVIRONMENT, IPV6, LOGS, STATE, TOOLS, run, wait_until

# One directory for each line, so that a later run can remove those of a killed one.
CGROUP_LIST = STATE / "cgroups"
LOCAL_VOLUMES = 24


class Kubernetes:
    """As seen from one of its nodes."""

    def __init__(self, first_pid, place=node.FIRST):
        self.node = place
        self.first_pid = first_pid
        self.in_network = ["nsenter", f"--target={first_pid}", "--net"]

    def run(self, *command, **options):
        """Runs a program of the machine in the node's network."""
        return run(*self.in_network, *command, **options)

    def on_node(self, *command):
        """Runs a program with the node's mounts and processes."""
        return self.run("--mount", "--pid", "--uts", "--ipc", *command)

    def kubectl(self, *arguments, **options):
        return self.run("kubectl", *arguments, **options)

    def ctr(self, *arguments):
        return run("ctr", "--address", self.node.containerd_socket, "--namespace=k8s.io", *arguments)

    def apply(self, *objects):
        self.kubectl("apply", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def get(self, *arguments):
        """An object, or a list of them."""
        found = json.loads(self.kubectl("get", "--output=json", *arguments))
        return found.get("items", found)

    def shell(self, pod, script, namespace="default", **options):
        return self.kubectl("exec", "--namespace", namespace, pod, "--", "sh", "-ec", script, **options)

    def events(self, name, namespace="default"):
        """The messages of all events of an object, one on each line."""
        events = self.get("events", "--namespace", namespace, f"--field-selector=involvedObject.name={name}")
        return "\n".join(event.get("message", "") for event in events)

    def containers(self, pod, namespace):
        """The ids of the containers of a pod, by their names."""
        statuses = self.get("pod", pod, "--namespace", namespace)["status"]["containerStatuses"]
        return {status["name"]: status["containerID"].removeprefix("containerd://") for status in statuses}

    def kill(self, pod, namespace, containers=None):
        """Sends SIGKILL to containers of a pod, by default to all."""
        for name, container in self.containers(pod, namespace).items():
            if containers is None or name in containers:
                self.ctr("tasks", "kill", "--all", "--signal=SIGKILL", container)

    def kill_grandchild(self, pod, namespace, container):
        """Sends SIGKILL to the last of the three processes of a container."""
        pids = re.findall(r"^\d+", self.ctr("tasks", "ps", self.containers(pod, namespace)[container]), re.MULTILINE)
        parents = {re.search(r"PPid:\s*(\d+)", self.on_node("cat", f"/proc/{pid}/status"))[1] for pid in pids}
        (pid,) = set(pids) - parents
        self.on_node("sh", "-c", f"kill -KILL {pid}")

    def http_get(self, url):
        program = "import sys, urllib.request; sys.stdout.buffer.write(urllib.request.urlopen(sys.argv[1], timeout=30).read())"
        return self.run(sys.executable, "-c", program, url)

    def fuse_mounts(self):
        mounts = Path(f"/proc/{self.first_pid}/mounts").read_text().splitlines()
        return [line for line in mounts if re.match(r"\S+ \S+ fuse[ .]", line)]

    def accepts_pods(self):
        found = self.get("node", self.node.name)
        is_ready = any(each["type"] == "Ready" and each["status"] == "True" for each in found["status"]["conditions"])
        has_services = self.run("nft", "list", "table", "ip6" if IPV6 else "ip", "kube-proxy")
        return is_ready and not found["spec"].get("taints") and has_services and self.get("serviceaccount", "default")


def create_cgroups(place):
    groups = []
    memberships = Path("/proc/self/cgroup").read_text()
    for controller in node.CGROUP_CONTROLLERS:
        own = re.search(rf"^\d+:(?:name=)?{controller}:/(.*)$", memberships, re.MULTILINE)
        assert own, f"the node needs cgroup v1, with a hierarchy for `{controller}` alone"
        group = Path("/sys/fs/cgroup", controller, own[1], f"torchfs-kubernetes-{place.state.stat().st_ino}")
        with CGROUP_LIST.open("a") as listed:
            print(group, file=listed)
        group.mkdir()
        if controller == "cpuset":
            for name in ["cpuset.cpus", "cpuset.mems"]:
                (group / name).write_text((group.parent / name).read_text())
        groups.append(group)
    return groups


def remove_state():
    for group in CGROUP_LIST.read_text().splitlines() if CGROUP_LIST.exists() else []:
        if os.path.isdir(group):
            wait_until(f"the end of {group}", lambda group=group: run("find", group, "-type", "d", "-delete") == "")
    run("rm", "-rf", "--one-file-system", STATE)


def local_volumes():
    """The default storage class, with directories of the node as its volumes."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    yield {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": default},
        "provisioner": "kubernetes.io/no-provisioner",
    }
    for number in range(LOCAL_VOLUMES):
        yield local_volume(node.FIRST, f"local-{number}")


def local_volume(place, name, **fields):
    (place.state / "lib/volumes" / name).mkdir(parents=True)
    this_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [place.name]}]}
    spec = {
        "storageClassName": "local",
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "100Gi"},
        "local": {"path": f"/var/lib/volumes/{name}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [this_node]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": {**spec, **fields}}


@contextlib.contextmanager
def running_node(place, shared_directories):
    """Yields its `Kubernetes`. With the end of its first process, the kernel removes all processes, mounts and devices."""
    place.state.mkdir()
    place.logs.mkdir(parents=True)
    groups = create_cgroups(place)

    def join_cgroups():
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    namespaces = ["--cgroup", "--ipc", "--mount", "--net", "--pid", "--uts"]
    command = ["setpriv", "--pdeathsig=KILL", "unshare", *namespaces, "--fork", "--kill-child"]
    command += ["catatonit", "--", sys.executable, node.__file__, str(place.number), *shared_directories]
    with open(place.logs / "node.log", "w") as log:
        unshare = subprocess.Popen(
            command, env=ENVIRONMENT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, preexec_fn=join_cgroups, process_group=0
        )

    def first_pid():
        assert unshare.poll() is None, f"the node has ended: {(place.logs / 'node.log').read_text()}"
        return place.containerd_socket.exists() and int(Path(f"/proc/{unshare.pid}/task/{unshare.pid}/children").read_text())

    try:
        yield Kubernetes(wait_until("containerd", first_pid), place)
    finally:
        unshare.send_signal(signal.SIGKILL)
        unshare.wait()


@contextlib.contextmanager
def running_second_node(first, images):
    """Yields the `Kubernetes` of a further kubelet, which has a link to the first one."""
    with running_node(node.SECOND, []) as second:
        first.run("ip", "link", "add", "nodes", "type", "veth", "peer", "nodes", "netns", second.first_pid)
        for this, other in [(first, second), (second, first)]:
            commands = f"""
                address add {this.node.link_address}{node.ADDRESS_SUFFIX} dev nodes
                link set nodes up
                route add {other.node.pod_network} via {other.node.link_address}
            """
            this.run("ip", "-batch", "-", input=commands)
        archive = STATE / "images.tar"
        first.ctr("images", "export", archive, node.SANDBOX_IMAGE, *images)
        second.ctr("images", "import", archive)
        archive.unlink()
        wait_until(f"the second node, whose logs are in {node.SECOND.logs}", second.accepts_pods)
        yield second
    first.kubectl("delete", "node", node.SECOND.name)
    first.kubectl("delete", "pods", "--all-namespaces", "--force", f"--field-selector=spec.nodeName={node.SECOND.name}")


@contextlib.contextmanager
def running_kubernetes(shared_directories):
    assert os.geteuid() == 0, "the node needs root"
    with contextlib.ExitStack() as stack:
        lock = stack.enter_context(open(TOOLS / "state.lock", "w"))
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AssertionError(f"another run uses {STATE}") from None
        remove_state()
        STATE.mkdir(mode=0o700)
        stack.callback(remove_state)
        shutil.rmtree(LOGS, ignore_errors=True)
        kube = stack.enter_context(running_node(node.FIRST, shared_directories))
        for archive in build_archives():
            kube.ctr("images", "import", archive)
        wait_until(f"the node, whose logs are in {LOGS}", kube.accepts_pods)
        kube.apply(*local_volumes())
        yield kube
