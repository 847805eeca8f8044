"""The program that runs a Kubernetes node inside new namespaces. `kubernetes.py` starts it.

The node's network has no way out, and its addresses exist only inside. Its cgroups are below those of the caller. Global
settings of the kernel are read-only. That protects the machine from the kubelet, but not from a privileged pod.

Arguments are the number of the node, and further directories of the machine, which pods can mount read-only. Node 0 also runs the
control plane.
"""

import json
import os
import resource
import secrets
import socket
import subprocess
import sys
from pathlib import Path

from programs import ENVIRONMENT, IPV6, LOGS, STATE, TOOLS, run, wait_until, with_port


class Node:
    def __init__(self, number):
        self.number = number
        self.name = ["node", "second"][number]
        self.address = f"fd00:244:{number}::1" if IPV6 else f"10.244.{number}.1"
        self.pod_network = f"fd00:244:{number}::/64" if IPV6 else f"10.244.{number}.0/24"
        # Its end of the link between the nodes.
        self.link_address = f"fd00:245::{number + 1}" if IPV6 else f"10.245.0.{number + 1}"
        self.state = STATE / self.name
        self.logs = LOGS / self.name if number else LOGS
        self.containerd_socket = self.state / "containerd.sock"


FIRST, SECOND = Node(0), Node(1)
ADDRESS = FIRST.address
ALL_POD_NETWORKS = "fd00:244::/32" if IPV6 else "10.244.0.0/16"
SERVICE_NETWORK = "fd00:96::/112" if IPV6 else "10.96.0.0/24"
API_SERVICE_ADDRESS = "fd00:96::1" if IPV6 else "10.96.0.1"
# Follows an address in `ip address add`. IPv6 would first look for a duplicate.
ADDRESS_SUFFIX = "/64 nodad" if IPV6 else "/24"
CGROUP_CONTROLLERS = ["blkio", "cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids", "systemd"]
SANDBOX_IMAGE = "localhost/sandbox:1"
KUBECONFIG = ENVIRONMENT["KUBECONFIG"]
CERTIFICATE, KEY = STATE / "certificate.pem", STATE / "key.pem"

# The kubelet insists on these values. It finds them in ordinary files, so the kernel's own stay as they are.
KUBELET_SYSCTLS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}

# As on GKE, critical pods need a quota. As on Talos, privileged pods need a label on their namespace.
CRITICAL = {"scopeName": "PriorityClass", "operator": "In", "values": ["system-node-critical", "system-cluster-critical"]}
ADMISSION = {
    "ResourceQuota": {
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "ResourceQuotaConfiguration",
        "limitedResources": [{"resource": "pods", "matchScopes": [CRITICAL]}],
    },
    "PodSecurity": {
        "apiVersion": "pod-security.admission.config.k8s.io/v1",
        "kind": "PodSecurityConfiguration",
        "defaults": {"enforce": "baseline"},
        "exemptions": {"namespaces": ["default"]},
    },
}


def mount(source, target, *options):
    if not target.exists():
        target.mkdir(parents=True)
    run("mount", "--no-mtab", *options, source, target)


def enter_own_root(node, shared_directories):
    """The new root has none of the machine's other mounts, which copies would keep busy."""
    root = node.state / "root"
    mount("/", root, "--bind")
    for directory in ["run", "dev"]:
        mount("tmpfs", root / directory, "-t", "tmpfs", "-o", "mode=755")
    (node.state / "lib").mkdir()
    mount(node.state / "lib", root / "var/lib", "--bind")
    mount(node.logs, root / "var/log", "--bind")
    mount(TOOLS, root / TOOLS.relative_to("/"), "--bind")
    for directory in shared_directories:
        mount(directory, root / Path(directory).relative_to("/"), "--bind", "-o", "ro")
    (node.state / "resolv.conf").write_text(f"nameserver {ADDRESS}\n")
    mount(node.state / "resolv.conf", root / "etc/resolv.conf", "--bind")

    devices = ["fd", "full", "fuse", "null", "random", "stderr", "stdin", "stdout", "tty", "urandom", "zero"]
    run("cp", "--archive", *(f"/dev/{name}" for name in devices), root / "dev")
    (root / "dev/kmsg").symlink_to("null")
    (root / "dev/ptmx").symlink_to("pts/ptmx")
    (root / "dev/shm").mkdir()
    mount("devpts", root / "dev/pts", "-t", "devpts", "-o", "newinstance,ptmxmode=666")

    mount("sysfs", root / "sys", "-t", "sysfs", "-o", "ro")
    mount("tmpfs", root / "sys/fs/cgroup", "-t", "tmpfs", "-o", "mode=755")
    for controller in CGROUP_CONTROLLERS:
        options = "none,name=systemd" if controller == "systemd" else controller
        mount("cgroup", root / "sys/fs/cgroup" / controller, "-t", "cgroup", "-o", options)

    sysctls = root / "proc/sys"
    mount("proc", root / "proc", "-t", "proc")
    mount(sysctls, sysctls, "--bind", "-o", "ro")
    mount("/proc/sys/net", sysctls / "net", "--bind")
    for name, value in KUBELET_SYSCTLS.items():
        substitute = root / "run" / name.replace("/", ".")
        substitute.write_text(f"{value}\n")
        mount(substitute, sysctls / name, "--bind", "-o", "ro")

    os.chdir(root)
    run("pivot_root", ".", "mnt")
    os.chdir("/")
    run("umount", "--no-mtab", "--lazy", "/mnt")
    run("mount", "--no-mtab", "--make-rshared", "/")


def create_network(node):
    socket.sethostname(node.name)
    # A bridge without a fixed address would change it with its ports.
    commands = f"""
        link set lo up
        link add pods address 02:00:00:00:00:01 type bridge
        address add {node.address}{ADDRESS_SUFFIX} dev pods
        link set pods up
        route add {SERVICE_NETWORK} dev pods
    """
    run("ip", "-batch", "-", input=commands)
    Path(f"/proc/sys/net/bridge/bridge-nf-call-{'ip6' if IPV6 else 'ip'}tables").write_text("1")


def write(name, content):
    path = STATE / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(content if isinstance(content, str) else json.dumps(content))
    return path


def start(program, *arguments, **flags):
    command = [program, *arguments, *(f"--{name.replace('_', '-')}={value}" for name, value in flags.items())]
    with open(f"/var/log/{program}.log", "w") as log:
        subprocess.Popen(command, stdout=log, stderr=log)


def start_control_plane():
    """One certificate serves as authority, server, client of the kubelet, and signer of service accounts."""
    names = f"subjectAltName=IP:{ADDRESS},IP:{API_SERVICE_ADDRESS},DNS:kubernetes.default.svc"
    request = ["req", "-x509", "-noenc", "-newkey", "rsa:2048", "-subj", "/CN=api-server/O=system:masters", "-addext", names]
    run("openssl", *request, "-keyout", KEY, "-out", CERTIFICATE)
    token = secrets.token_hex()
    cluster = {"server": f"https://{with_port(ADDRESS, 6443)}", "certificate-authority": str(CERTIFICATE)}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    write("kubeconfig", kubeconfig).chmod(0o600)
    start("etcd", data_dir="/run/etcd")
    plugins = [{"name": name, "configuration": configuration} for name, configuration in ADMISSION.items()]
    admission = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AdmissionConfiguration", "plugins": plugins}
    start(
        "kube-apiserver",
        admission_control_config_file=write("admission.json", admission),
        advertise_address=ADDRESS,
        allow_privileged="true",
        authorization_mode="RBAC",
        etcd_servers="http://127.0.0.1:2379",
        kubelet_client_certificate=CERTIFICATE,
        kubelet_client_key=KEY,
        kubelet_preferred_address_types="InternalIP",
        service_account_issuer="https://kubernetes.default.svc",
        service_account_key_file=CERTIFICATE,
        service_account_signing_key_file=KEY,
        service_cluster_ip_range=SERVICE_NETWORK,
        tls_cert_file=CERTIFICATE,
        tls_private_key_file=KEY,
        token_auth_file=write("tokens.csv", f"{token},test,test,system:masters\n"),
    )
    wait_until("the API server", lambda: run("kubectl", "get", "--raw", "/readyz"))
    alone = {"kubeconfig": KUBECONFIG, "leader_elect": "false", "secure_port": 0}
    start("kube-scheduler", **alone)
    start(
        "kube-controller-manager",
        flex_volume_plugin_dir="/var/lib/volume-plugins",
        root_ca_file=CERTIFICATE,
        service_account_private_key_file=KEY,
        **alone,
    )
    zone = f"kubernetes cluster.local in-addr.arpa {{\n kubeconfig {KUBECONFIG} test\n}}"
    start("coredns", conf=write("Corefile", f".:53 {{\n bind {ADDRESS}\n errors\n {zone}\n}}\n"))


def start_containerd(node):
    addresses = {"type": "host-local", "subnet": node.pod_network, "gateway": node.address}
    bridge = {"type": "bridge", "bridge": "pods", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    network = write(node.state / "cni/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    configuration = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
        [grpc]
        address = "{node.containerd_socket}"
        [plugins."io.containerd.grpc.v1.cri"]
        disable_apparmor = true
        restrict_oom_score_adj = true
        sandbox_image = "{SANDBOX_IMAGE}"
        [plugins."io.containerd.grpc.v1.cri".cni]
        bin_dir = "{TOOLS}/runtime/usr/lib/cni"
        conf_dir = "{network.parent}"
    """
    start("containerd", config=write(node.state / "containerd.toml", configuration))


def start_kubelet(node):
    # The present limits need no CAP_SYS_RESOURCE.
    oom_score = int(Path("/proc/self/oom_score_adj").read_text())
    configuration = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "authentication": {"x509": {"clientCAFile": str(CERTIFICATE)}},
        "cgroupDriver": "cgroupfs",
        "clusterDNS": [ADDRESS],
        "clusterDomain": "cluster.local",
        "containerRuntimeEndpoint": f"unix://{node.containerd_socket}",
        # A full machine must cost neither pods nor images, which cannot be pulled again.
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "failSwapOn": False,
        "makeIPTablesUtilChains": False,
        "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        "oomScoreAdj": oom_score,
        "protectKernelDefaults": True,
        "resolvConf": "",
        "volumePluginDir": "/var/lib/volume-plugins",
        "volumeStatsAggPeriod": "10s",
    }
    start("kubelet", config=write(node.state / "kubelet.json", configuration), kubeconfig=KUBECONFIG, node_ip=node.address)
    wait_until("the kubelet", lambda: run("kubectl", "get", "node", node.name))
    start(
        "kube-proxy",
        cluster_cidr=ALL_POD_NETWORKS,
        conntrack_max_per_core=0,
        kubeconfig=KUBECONFIG,
        oom_score_adj=oom_score,
        proxy_mode="nftables",
    )


def main():
    if os.getppid() != 1 or run("ip", "link", "show", "up"):
        sys.exit("node.py runs only in new namespaces")
    node = [FIRST, SECOND][int(sys.argv[1])]
    enter_own_root(node, sys.argv[2:])
    create_network(node)
    start_containerd(node)
    if node is FIRST:
        start_control_plane()
    start_kubelet(node)
    os.wait()
    sys.exit("a program of the node has ended")


if __name__ == "__main__":
    main()
