"""Where the repository and the installed programs are, and how tests run programs and wait."""

import os
import shlex
import subprocess
import time
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CHART = REPOSITORY / "deploy/chart"
TOOLS = Path(os.environ.get("TORCHFS_KUBERNETES_TOOLS") or Path.home() / ".cache/torchfs-kubernetes").resolve()
STATE = TOOLS / "state"
LOGS = REPOSITORY / "target/kubernetes"
# With 1, the nodes, pods and services have only IPv6 addresses.
IPV6 = os.environ.get("TORCHFS_KUBERNETES_IPV6") == "1"

# Nothing is inherited: no proxy, no credentials, and no other Kubernetes.
ENVIRONMENT = {
    "PATH": f"{TOOLS}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": str(STATE),
    "KUBECONFIG": str(STATE / "kubeconfig"),
    "TORCHFS_KUBERNETES_TOOLS": str(TOOLS),
    "TORCHFS_KUBERNETES_IPV6": str(int(IPV6)),
    "AWS_EC2_METADATA_DISABLED": "true",
}


class CommandFailed(AssertionError):
    """Its text has the command and all its output."""


def run(*command, input=None, timeout=120):
    """Returns the standard output."""
    command = [str(word) for word in command]
    result = subprocess.run(command, input=input or "", env=ENVIRONMENT, capture_output=True, text=True, timeout=timeout)
    if result.returncode != 0:
        raise CommandFailed(f"`{shlex.join(command)}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def wait_until(what, condition, timeout=180):
    """Returns the first true result of `condition`. A failed command counts as false."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            last = condition()
            if last:
                return last
        except CommandFailed as failure:
            last = failure
        assert time.monotonic() < deadline, f"waited {timeout} s for {what}; last result: {last}"
        time.sleep(1)


def with_port(address, port):
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def set_flags(values):
    """Helm's arguments for values like {"store.replicas": 7}."""
    return [f"--set={name}={str(value).lower() if isinstance(value, bool) else value}" for name, value in values.items()]
