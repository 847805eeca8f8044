//! [`Workloads`]: the pods that use the volumes of a node. The path of a target names its pod and its volume.

use crate::api::{KubernetesApi, elements, text};
use crate::error::Result;
use crate::mount_directory::BindTarget;
use crate::mount_table::BindAccess;
use serde_json::Value;
use std::path::Path;

/// The parts of `KUBELET_DIR/pods/UID/volumes/kubernetes.io~csi/VOLUME/mount`.
pub struct KubeletPath<'a> {
    pub kubelet_dir: &'a Path,
    pub pod_dir: &'a Path,
    pod_uid: &'a str,
    /// The name of the PersistentVolume, or of an inline volume in its pod.
    volume: &'a str,
}

impl<'a> KubeletPath<'a> {
    pub fn parse(target: &'a Path) -> Option<Self> {
        let above = |levels| target.ancestors().nth(levels);
        let name = |levels| above(levels)?.file_name()?.to_str();
        let parts = KubeletPath { kubelet_dir: above(6)?, pod_dir: above(4)?, pod_uid: name(4)?, volume: name(1)? };
        (name(5)? == "pods").then_some(parts)
    }
}

pub struct Workloads {
    pub api: KubernetesApi,
    pub node: String,
}

impl Workloads {
    /// The rights of a mount on top of a dead one. It propagates with these, whatever the container has asked for.
    pub async fn access_after_recovery(&self, target: &BindTarget) -> Result<BindAccess> {
        if target.access == BindAccess::ReadWrite
            && let Some(path) = KubeletPath::parse(&target.path)
            && let Some(pod) = self.pods(std::slice::from_ref(&path)).await?.first()
            && !propagates_into_read_only(pod, path.volume, &self.claim(pod, &path).await?)
        {
            return Ok(BindAccess::ReadWrite);
        }
        Ok(BindAccess::ReadOnly)
    }

    /// Shows a warning in `kubectl describe` of the pods.
    pub async fn warn(&self, targets: &[BindTarget], reason: &str, message: &str) {
        let paths: Vec<_> = targets.iter().filter_map(|target| KubeletPath::parse(&target.path)).collect();
        for pod in &logged(self.pods(&paths).await) {
            self.api.warn("Pod", &pod["metadata"], reason, message).await;
        }
    }

    /// Warns a pod that ends, and its claim, which outlasts it.
    pub async fn warn_with_claim(&self, target: &Path, reason: &str, message: &str) {
        let Some(path) = KubeletPath::parse(target) else { return };
        let pod = logged(self.pods(std::slice::from_ref(&path)).await).pop().unwrap_or_default();
        let claim = logged(self.claim(&pod, &path).await);
        for (kind, metadata) in [("Pod", &pod["metadata"]), ("PersistentVolumeClaim", &claim)] {
            if !metadata.is_null() {
                self.api.warn(kind, metadata, reason, message).await;
            }
        }
    }

    async fn pods(&self, targets: &[KubeletPath<'_>]) -> Result<Vec<Value>> {
        let is_user = |pod: &Value| targets.iter().any(|target| pod["metadata"]["uid"] == target.pod_uid);
        Ok(self.api.list(&format!("/api/v1/pods?fieldSelector=spec.nodeName={}", self.node), is_user).await?.items)
    }

    /// The name, namespace and uid of the volume's claim, or null.
    async fn claim(&self, pod: &Value, target: &KubeletPath<'_>) -> Result<Value> {
        if elements(&pod["spec"]["volumes"]).iter().any(|volume| is_inline(volume, target.volume)) {
            return Ok(Value::Null);
        }
        let volume = self.api.find(&format!("/api/v1/persistentvolumes/{}", target.volume)).await?;
        Ok(volume.unwrap_or_default()["spec"]["claimRef"].clone())
    }
}

fn logged<T: Default>(found: Result<T>) -> T {
    found.inspect_err(|error| tracing::warn!("cannot create an event: {}", error.message())).unwrap_or_default()
}

fn is_inline(volume: &Value, name: &str) -> bool {
    volume["name"] == name && volume["csi"].is_object()
}

/// Whether a container has the volume read-only, and gets new mounts on it. Also true if the pod lacks the volume.
fn propagates_into_read_only(pod: &Value, volume_name: &str, claim: &Value) -> bool {
    let (spec, claim) = (&pod["spec"], text(&claim["name"]));
    let is_target = |volume: &&Value| {
        let generated_claim = format!("{}-{}", text(&pod["metadata"]["name"]), text(&volume["name"]));
        is_inline(volume, volume_name)
            || volume["persistentVolumeClaim"]["claimName"] == claim
            || (volume["ephemeral"].is_object() && generated_claim == claim)
    };
    let names: Vec<&Value> =
        elements(&spec["volumes"]).iter().filter(is_target).map(|volume| &volume["name"]).collect();
    let containers = ["containers", "initContainers", "ephemeralContainers"].map(|kind| elements(&spec[kind]));
    let mut mounts = containers.into_iter().flatten().flat_map(|container| elements(&container["volumeMounts"]));
    let propagates = |mount: &Value| !["", "None"].contains(&text(&mount["mountPropagation"]));
    names.is_empty()
        || mounts.any(|mount| names.contains(&&mount["name"]) && mount["readOnly"] == true && propagates(mount))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_read_only_mount_of_this_volume_with_propagation_forbids_writes() {
        let pod = json!({"metadata": {"name": "job"}, "spec": {
            "volumes": [
                {"name": "a", "persistentVolumeClaim": {"claimName": "images"}},
                {"name": "b", "persistentVolumeClaim": {"claimName": "runs"}},
                {"name": "c", "ephemeral": {}},
                {"name": "d", "csi": {}},
            ],
            "initContainers": [{"volumeMounts": [{"name": "c", "readOnly": true, "mountPropagation": "Bidirectional"}]}],
            "containers": [{"volumeMounts": [
                {"name": "a", "readOnly": true, "mountPropagation": "HostToContainer"},
                {"name": "b", "mountPropagation": "HostToContainer"},
                {"name": "d", "readOnly": true},
            ]}],
        }});
        let forbids = |claim| propagates_into_read_only(&pod, "pvc-1", &json!({"name": claim}));
        assert_eq!(["images", "runs", "job-c", "unknown"].map(forbids), [true, false, true, true]);
        assert!(!propagates_into_read_only(&pod, "d", &Value::Null));
    }
}
