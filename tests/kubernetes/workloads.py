"""Claims and pods of users, in the namespace `default`. Pods have no privileges."""

from images import IMAGE
from programs import wait_until

LABELS = {"test": "workload"}


def claim(name, size, storage_class="torchfs"):
    spec = {"storageClassName": storage_class, "accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": size}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


def claimed(name):
    """A volume for `pod`."""
    return {"persistentVolumeClaim": {"claimName": name}}


def pod(name, volumes, command=("sleep", "infinity"), environment=None):
    """`volumes` maps paths to the sources of volumes, like {"/data": claimed("data")}."""
    container = {
        "name": "main",
        "image": IMAGE,
        "command": list(command),
        "env": [{"name": variable, "value": value} for variable, value in (environment or {}).items()],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": f"volume-{number}", "mountPath": path} for number, path in enumerate(volumes)],
    }
    spec = {
        "containers": [container],
        "restartPolicy": "Never",
        "securityContext": {"runAsNonRoot": True, "runAsUser": 1000, "runAsGroup": 1000},
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": f"volume-{number}", **source} for number, source in enumerate(volumes.values())],
    }
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": LABELS}, "spec": spec}


def phase(kube, name):
    return kube.get("pod", name)["status"]["phase"]


def start_pod(kube, name, volumes, **options):
    """Returns when the pod has started."""
    start(kube, pod(name, volumes, **options))


def start(kube, *pods):
    kube.apply(*pods)
    for name in [each["metadata"]["name"] for each in pods]:
        wait_until(f"the pod {name}", lambda name=name: phase(kube, name) != "Pending")


def delete_pods(kube):
    kube.kubectl("delete", "pods", f"--selector=test={LABELS['test']}", timeout=180)
