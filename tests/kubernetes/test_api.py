"""What needs Kubernetes, but no running TorchFS."""

import pytest
from programs import CHART, CommandFailed, set_flags
from workloads import pod, start_pod


def test_the_image_runs_its_programs_without_root(kube):
    kube.kubectl("run", "image", "--image=localhost/torchfs:1", "--labels=test=workload", "--restart=Never", "--", "--version")
    kube.kubectl("wait", "pod/image", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=100s")
    assert kube.kubectl("logs", "image").startswith("torchfs ")
    start_pod(kube, "shell", {})
    assert kube.shell("shell", "torchfs-csi --help")


def test_the_pods_of_the_cluster_meet_the_restricted_standard(kube):
    kube.kubectl("create", "namespace", "restricted")
    kube.kubectl("label", "namespace", "restricted", "pod-security.kubernetes.io/warn=restricted")
    values = {"driver.enabled": False, "secrets.admin": "a", "secrets.store": "s", "secrets.web": "w"}
    objects = kube.run("helm", "template", "torchfs", CHART, "--namespace=restricted", *set_flags(values))
    kube.kubectl("create", "--dry-run=server", "--warnings-as-errors", "--filename=-", input=objects)
    kube.kubectl("label", "namespace", "restricted", "pod-security.kubernetes.io/enforce=restricted")
    with pytest.raises(CommandFailed, match="kubectl label --overwrite namespace restricted"):
        kube.run("helm", "install", "torchfs", CHART, "--namespace=restricted")


def test_this_kubernetes_refuses_critical_pods_without_a_quota(kube):
    """So every install of the driver tests its quota."""
    critical = pod("critical", {})
    critical["spec"]["priorityClassName"] = "system-node-critical"
    with pytest.raises(CommandFailed, match="insufficient quota"):
        kube.apply(critical)


def test_upgrades_and_new_installs_refuse_values_that_do_not_fit_the_data(kube):
    def helm(action, values):
        # These pods find neither a volume nor a node.
        idle = {"driver.enabled": False, "web.enabled": False, "meta.storageClass": "none", "store.storageClass": "none"}
        flags = set_flags({**idle, "store.replicas": 7, **values})
        return kube.run("helm", action, "idle", CHART, "--namespace=idle", "--no-hooks", *flags)

    def refuses(action, values, reason):
        with pytest.raises(CommandFailed, match=reason):
            helm(action, values)

    def secrets():
        found = kube.get("secrets", "--namespace=idle", "--selector=app.kubernetes.io/name=torchfs")
        return {secret["metadata"]["name"]: secret["data"] for secret in found}

    kube.kubectl("create", "namespace", "idle")
    helm("install", {})
    generated = secrets()
    assert len(generated) == 3
    refuses("upgrade", {"meta.replicas": 5}, "has 3 metadata nodes")
    refuses("upgrade", {"cluster.erasureCode": "2+1"}, r"was created with 4\+2")
    refuses("upgrade", {"store.size": "1Ti"}, "--cascade=orphan")
    refuses("upgrade", {"store.storageClass": "other"}, 'store.storageClass cannot go from "none" to "other"')
    helm("upgrade", {})
    # This upgrade records eight storage pods, and fails before it adds one.
    kube.kubectl("scale", "statefulset/idle-torchfs-store", "--namespace=idle", "--replicas=6")
    refuses("upgrade", {"store.replicas": 8}, "conflict")

    kube.run("helm", "uninstall", "idle", "--namespace=idle", "--wait")
    refuses("install", {"store.replicas": 6}, "install with store.replicas=7")
    refuses("install", {"store.size": "1Ti"}, "install with that size")
    helm("install", {})
    assert secrets() == generated

    assert "delete pvc data-idle-torchfs-store-6\n" in helm("upgrade", {"store.replicas": 6})
    refuses("upgrade", {}, "data-idle-torchfs-store-6 is left from an earlier storage node")
    kube.kubectl("delete", "namespace", "idle", "--wait=false")
