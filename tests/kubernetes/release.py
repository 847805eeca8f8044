"""An installation of the chart."""

import contextlib
import json

from images import IMAGE_REPOSITORY
from programs import CHART, set_flags, wait_until


class Release:
    name = "torchfs"
    namespace = "torchfs"

    def __init__(self, kube):
        self.kube = kube
        self.values = {"image.repository": IMAGE_REPOSITORY, "image.tag": "1", "store.size": "2Gi"}
        # There are fewer Kubernetes nodes than metadata pods.
        self.values["meta.spread"] = "preferred"

    def helm(self, *arguments, values=None):
        """The values remain for later calls if helm succeeds."""
        merged = {**self.values, **(values or {})}
        tag = f"--set-string=image.tag={merged['image.tag']}"
        flags = ["--namespace", self.namespace, "--wait", "--timeout=6m", *set_flags(merged), tag]
        output = self.kube.run("helm", *arguments, self.name, CHART, *flags, timeout=1200)
        self.values = merged
        return output

    def install(self, values=None):
        labels = {"pod-security.kubernetes.io/enforce": "privileged"}
        self.kube.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace, "labels": labels}})
        return self.helm("install", values=values)

    def upgrade(self, values=None, flags=()):
        return self.helm("upgrade", *flags, values=values)

    @contextlib.contextmanager
    def changed(self, values):
        """Upgrades to these values, and back."""
        earlier = self.values
        self.upgrade(values)
        try:
            yield
        finally:
            self.values = earlier
            self.upgrade()

    def status(self):
        return json.loads(self.kube.run("helm", "status", self.name, "--namespace", self.namespace, "--output=json"))

    def rollback(self, revision, *flags):
        self.kube.run("helm", "rollback", self.name, revision, "--namespace", self.namespace, "--wait", *flags, timeout=1200)

    def uninstall(self):
        self.kube.run("helm", "uninstall", self.name, "--namespace", self.namespace, "--wait", timeout=400)

    def kubectl(self, *arguments, **options):
        return self.kube.kubectl("--namespace", self.namespace, *arguments, **options)

    def pods(self, component=None):
        selector = [f"--selector=app.kubernetes.io/component={component}"] if component else []
        return self.kube.get("pods", "--namespace", self.namespace, *selector)

    def torchfs(self, *arguments, **options):
        """Runs a command as an administrator."""
        return self.kubectl("exec", f"deployment/{self.name}-web", "--", "torchfs", *arguments, **options)

    def torchfs_json(self, *arguments):
        return json.loads(self.torchfs(*arguments, "--json"))

    def stores(self):
        """The storage nodes, by their pods."""
        return {store["addr"].split(".")[0]: store for store in self.torchfs_json("node", "ls")}

    def wait_until_healthy(self):
        wait_until("a healthy cluster", lambda: self.torchfs("status").startswith("HEALTHY"), timeout=300)
