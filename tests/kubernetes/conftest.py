"""All tests share one Kubernetes and one release. Each leaves the release healthy; its pods are deleted for it."""

import contextlib
import sys

import pytest
from kubernetes import running_kubernetes
from programs import LOGS, REPOSITORY, CommandFailed, wait_until
from release import Release
from volumes import STATE
from workloads import delete_pods


@pytest.fixture(scope="session")
def running():
    # The training job takes Python and our package from the node.
    with running_kubernetes([sys.prefix, REPOSITORY / "torchfs-py/src"]) as kube:
        yield kube


@pytest.fixture(scope="session")
def installed(running):
    release = Release(running)
    try:
        release.install()
    finally:
        save_state(running, "install")
    return release


@pytest.fixture
def kube(running, request):
    """The `Kubernetes`."""
    yield running
    save_state(running, request.node.name)
    delete_pods(running)


@pytest.fixture
def release(kube, installed):
    """The `Release`, with a healthy cluster and the driver."""
    installed.wait_until_healthy()
    return installed


@pytest.fixture
def nothing_remains(kube, release):
    yield
    delete_pods(kube)
    wait_until("the end of all mounts", lambda: not release.pods("mount") and not kube.fuse_mounts())
    wait_until("the removal of all caches", lambda: not kube.on_node("find", STATE, "-regex", f"{STATE}/\\(mounts\\|trash\\)/.*"))


def save_state(kube, name):
    """Kubernetes deletes the logs of a pod with the pod."""
    directory = LOGS / "tests" / name.replace("/", "_")
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "objects.txt").write_text(kube.kubectl("get", "pods,pvc,events", "--all-namespaces", "--output=wide"))
    # A pod may end meanwhile.
    with contextlib.suppress(CommandFailed):
        kube.run("cp", "--recursive", LOGS / "pods", directory)
