"""Makes volumes of the driver, and looks at their mounts."""

import re

import pytest
from programs import CommandFailed, wait_until
from workloads import claim, claimed, delete_pods, start_pod

DRIVER = "csi.torchfs.io"
STATE = "/var/lib/torchfs-csi"


def storage_class(name, **fields):
    metadata = {"name": name}
    return {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": metadata, "provisioner": DRIVER, **fields}


def secret(name, token):
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {"token": token}}


def inline(secret_name, read_only=False, **attributes):
    source = {"driver": DRIVER, "readOnly": read_only, "volumeAttributes": attributes}
    return {"csi": {**source, "nodePublishSecretRef": {"name": secret_name}}}


def volume_name(kube, name):
    return wait_until(f"the volume of {name}", lambda: kube.get("pvc", name)["spec"].get("volumeName"))


def dataset(kube, release, name):
    """Makes a claim with the file `a`, and returns its directory."""
    kube.apply(claim(name, "1Gi"))
    start_pod(kube, "filler", {"/data": claimed(name)})
    kube.shell("filler", "echo first > /data/a")
    delete_pods(kube)
    return f"/volumes/{volume_name(kube, name)}"


def wait_for_event(kube, name, cause):
    wait_until(f"an event of {name} with `{cause}`", lambda: re.search(cause, kube.events(name)))


def refuses(kube, name, script, cause):
    with pytest.raises(CommandFailed, match=cause):
        kube.shell(name, script)


def announces(kube, name):
    """Announces an order, and returns whether the mount has accepted it."""
    order = """printf '{"epoch": 7}\\na\\n' > /data/.torchfs/schedule; grep epoch /data/.torchfs/schedule"""
    return re.search(r'"epoch": ?7', kube.shell(name, order))


def mount_pod(release):
    (only,) = release.pods("mount")
    return only["metadata"]


def free_memory(kube):
    """The bytes of the node that no pod requests."""
    allocatable = int(kube.get("node", "node")["status"]["allocatable"]["memory"].removesuffix("Ki")) << 10
    requested, unit = re.search(r"\n +memory +(\d+)(\w*) ", kube.kubectl("describe", "node", "node")).groups()
    return allocatable - (int(requested) << {"": 0, "Ki": 10, "Mi": 20, "Gi": 30}[unit])
