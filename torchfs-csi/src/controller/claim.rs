//! Decides from the objects of Kubernetes what the controller has to do. Nothing here does I/O.

use crate::api::{elements, text};
use crate::error::{Result, StatusContext};
use crate::quantity::parse_bytes;
use crate::settings::{DRIVER_NAME, MountLimits, MountSettings};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

pub const CLAIMS: &str = "/api/v1/persistentvolumeclaims";
pub const VOLUMES: &str = "/api/v1/persistentvolumes";
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Keeps a volume that was deleted before its claim, until its files are removed.
pub const FINALIZER: &str = "csi.torchfs.io/delete-files";
/// Kubernetes sets this on a claim when its volume is due. With WaitForFirstConsumer, that is when a pod needs it.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
const DEFAULT_PARENT: &str = "/volumes";
const BYTES_PER_FILE: u64 = 4 << 10;
const FILES_OF_SMALL_CLAIMS: u64 = 100_000;

#[derive(Debug, PartialEq)]
pub enum VolumeTask<'a> {
    Provision {
        claim: &'a Value,
    },
    Grow {
        claim: &'a Value,
        volume: &'a Value,
    },
    Delete {
        volume: &'a Value,
    },
    /// The policy has changed, or a volume without a claim was deleted.
    SetFinalizer {
        volume: &'a Value,
        is_needed: bool,
    },
    /// The controller was interrupted after it had created the volume.
    Finish {
        secret: &'a Value,
    },
    /// The claim was deleted before it had a volume.
    Abandon {
        secret: &'a Value,
    },
}

impl<'a> VolumeTask<'a> {
    pub fn find(claims: &'a [Value], volumes: &'a [Value], unfinished_secrets: &'a [Value]) -> Vec<Self> {
        let by_name: BTreeMap<&str, &Value> = volumes.iter().map(|volume| (name(volume), volume)).collect();
        let is_ours = |volume: &&Value| volume["metadata"]["annotations"][PROVISIONED_BY] == DRIVER_NAME;
        let (mut tasks, mut waiting) = (Vec::new(), BTreeSet::new());
        for claim in claims.iter().filter(|claim| claim["metadata"]["deletionTimestamp"].is_null()) {
            let bound = text(&claim["spec"]["volumeName"]);
            if bound.is_empty() && claim["metadata"]["annotations"][PROVISIONER] == DRIVER_NAME {
                if !by_name.contains_key(volume_name(claim).as_str()) {
                    waiting.insert(volume_name(claim));
                    tasks.push(VolumeTask::Provision { claim });
                }
            } else if let Some(volume) = by_name.get(bound).copied().filter(is_ours)
                && claim["status"]["phase"] == "Bound"
                && volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]
                && requested_bytes(claim).ok() > parse_bytes(text(&claim["status"]["capacity"]["storage"])).ok()
            {
                tasks.push(VolumeTask::Grow { claim, volume });
            }
        }
        for secret in unfinished_secrets.iter().filter(|secret| !waiting.contains(name(secret))) {
            tasks.push(match by_name.contains_key(name(secret)) {
                true => VolumeTask::Finish { secret },
                false => VolumeTask::Abandon { secret },
            });
        }
        tasks.extend(volumes.iter().filter(is_ours).filter_map(Self::reclaim));
        tasks
    }

    /// A volume has the finalizer for as long as its files may still have to be deleted.
    fn reclaim(volume: &'a Value) -> Option<Self> {
        let (metadata, phase) = (&volume["metadata"], &volume["status"]["phase"]);
        let deletes = volume["spec"]["persistentVolumeReclaimPolicy"] == "Delete";
        if deletes && phase == "Released" {
            return Some(VolumeTask::Delete { volume });
        }
        let has_finalizer = elements(&metadata["finalizers"]).iter().any(|finalizer| finalizer == FINALIZER);
        // Kubernetes accepts no new finalizer after a deletion.
        let is_needed = deletes && (metadata["deletionTimestamp"].is_null() || (has_finalizer && phase == "Bound"));
        (is_needed != has_finalizer).then_some(VolumeTask::SetFinalizer { volume, is_needed })
    }

    /// The kind and the object that get an event if the task fails, and the reason of that event.
    pub fn subject(&self) -> (&'static str, &'a Value, &'static str) {
        match *self {
            VolumeTask::Provision { claim } => ("PersistentVolumeClaim", claim, "ProvisioningFailed"),
            VolumeTask::Grow { claim, .. } => ("PersistentVolumeClaim", claim, "VolumeResizeFailed"),
            VolumeTask::Delete { volume } => ("PersistentVolume", volume, "VolumeFailedDelete"),
            VolumeTask::SetFinalizer { volume, .. } => ("PersistentVolume", volume, "FinalizerFailed"),
            VolumeTask::Finish { secret } | VolumeTask::Abandon { secret } => ("Secret", secret, "CleanupFailed"),
        }
    }
}

/// The volume that a claim gets.
#[derive(Debug)]
pub struct VolumePlan {
    /// Of the volume, its Secret, its token and its directory.
    pub name: String,
    pub attributes: BTreeMap<String, String>,
    /// What the token gives access to: a new directory, or the snapshot that the class names.
    pub path: String,
}

impl VolumePlan {
    pub fn new(claim: &Value, class: &Value, limits: &MountLimits) -> Result<Self> {
        let spec = &claim["spec"];
        if spec["volumeMode"] == "Block" {
            return Err(Status::invalid_argument("TorchFS has no block volumes: remove volumeMode"));
        }
        if let Some(field) = ["selector", "dataSource", "dataSourceRef"].iter().find(|field| !spec[**field].is_null()) {
            return Err(Status::invalid_argument(format!("TorchFS cannot create a volume for a claim with a {field}")));
        }
        let parameters = class["parameters"].as_object().into_iter().flatten();
        let mut attributes: BTreeMap<_, _> = parameters.map(|(key, value)| (key.clone(), text(value).into())).collect();
        attributes.entry("path".to_owned()).or_insert_with(|| DEFAULT_PARENT.to_owned());
        let options: Vec<String> = elements(&class["mountOptions"]).iter().map(|option| text(option).into()).collect();
        let settings = MountSettings::parse(&attributes, &options, limits);
        let mut path = settings.context(format!("StorageClass {}", name(class)))?.path;
        let name = volume_name(claim);
        if !attributes.contains_key("snapshot") {
            path = format!("{}/{name}", path.trim_end_matches('/'));
            attributes.insert("path".to_owned(), path.clone());
        } else if elements(&spec["accessModes"]) != ["ReadOnlyMany"] {
            return Err(Status::invalid_argument("the class names a snapshot, so accessModes must be [ReadOnlyMany]"));
        }
        Ok(VolumePlan { name, attributes, path })
    }
}

/// Returns `path` if it is the directory that the controller has created for the volume `name`.
pub fn own_directory<'a>(name: &str, path: &'a str) -> Option<&'a str> {
    let is_own = path.starts_with('/') && name.starts_with("pvc-") && path.ends_with(&format!("/{name}"));
    (is_own && !path.contains(['*', '?', '['])).then_some(path)
}

pub fn is_own_volume(volume: &Value) -> bool {
    volume["spec"]["csi"]["driver"] == DRIVER_NAME
}

/// Whether a claim waits for a volume of the driver, or has one.
pub fn is_own_claim(claim: &Value, own_volumes: &BTreeSet<&str>) -> bool {
    claim["metadata"]["annotations"][PROVISIONER] == DRIVER_NAME
        || own_volumes.contains(text(&claim["spec"]["volumeName"]))
}

pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub fn requested_bytes(claim: &Value) -> Result<u64> {
    parse_bytes(text(&claim["spec"]["resources"]["requests"]["storage"])).map_err(Status::invalid_argument)
}

/// Empty files count no bytes, and would fill the metadata nodes.
pub fn files_max(claim_bytes: u64) -> u64 {
    FILES_OF_SMALL_CLAIMS.max(claim_bytes / BYTES_PER_FILE)
}

fn volume_name(claim: &Value) -> String {
    format!("pvc-{}", text(&claim["metadata"]["uid"]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::LIMITS;
    use serde_json::json;
    use std::slice::from_ref;

    fn claim() -> Value {
        json!({
            "metadata": {"uid": "1", "annotations": {PROVISIONER: DRIVER_NAME}},
            "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "2Gi"}}},
        })
    }

    fn volume(phase: &str, policy: &str) -> Value {
        let finalizers = (policy == "Delete").then_some([FINALIZER]);
        json!({
            "metadata": {"name": "pvc-1", "annotations": {PROVISIONED_BY: DRIVER_NAME}, "finalizers": finalizers},
            "spec": {"persistentVolumeReclaimPolicy": policy, "claimRef": {"uid": "1"}},
            "status": {"phase": phase},
        })
    }

    #[test]
    fn provisioning_continues_after_an_interruption_at_any_step() {
        let (claim, volume, secret) = (&claim(), &volume("Pending", "Delete"), &json!({"metadata": {"name": "pvc-1"}}));
        let (claims, volumes, secrets) = (from_ref(claim), from_ref(volume), from_ref(secret));
        assert_eq!(VolumeTask::find(claims, &[], &[]), [VolumeTask::Provision { claim }]);
        assert_eq!(VolumeTask::find(claims, &[], secrets), [VolumeTask::Provision { claim }]);
        assert_eq!(VolumeTask::find(claims, volumes, secrets), [VolumeTask::Finish { secret }]);
        assert_eq!(VolumeTask::find(claims, volumes, &[]), []);
        assert_eq!(VolumeTask::find(&[], &[], secrets), [VolumeTask::Abandon { secret }]);
    }

    #[test]
    fn only_released_volumes_of_the_controller_are_deleted() {
        let mut by_hand = volume("Released", "Delete");
        by_hand["metadata"]["annotations"] = json!({});
        let volumes = [volume("Released", "Delete"), volume("Released", "Retain"), volume("Bound", "Delete"), by_hand];
        assert_eq!(VolumeTask::find(&[], &volumes, &[]), [VolumeTask::Delete { volume: &volumes[0] }]);
        assert_eq!(own_directory("pvc-1", "/volumes/pvc-1"), Some("/volumes/pvc-1"));
        for path in ["/volumes", "/volumes/pvc-12", "/*/pvc-1", ""] {
            assert_eq!(own_directory("pvc-1", path), None);
        }
    }

    #[test]
    fn the_finalizer_stays_only_while_files_may_have_to_be_deleted() {
        for (phase, earlier_policy, policy, is_deleted, change) in [
            ("Bound", "Delete", "Delete", true, None),
            ("Bound", "Retain", "Delete", false, Some(true)),
            ("Bound", "Retain", "Delete", true, None),
            ("Bound", "Delete", "Retain", false, Some(false)),
            ("Released", "Delete", "Retain", true, Some(false)),
            ("Available", "Delete", "Delete", true, Some(false)),
        ] {
            let mut volume = volume(phase, earlier_policy);
            volume["spec"]["persistentVolumeReclaimPolicy"] = json!(policy);
            volume["metadata"]["deletionTimestamp"] = json!(is_deleted.then_some("2026-01-01T00:00:00Z"));
            let expected = change.map(|is_needed| VolumeTask::SetFinalizer { volume: &volume, is_needed });
            assert_eq!(VolumeTask::reclaim(&volume), expected, "{volume}");
        }
    }

    #[test]
    fn a_claim_grows_until_it_has_what_it_requests() {
        let (mut claim, volumes) = (claim(), [volume("Bound", "Delete")]);
        claim["spec"]["volumeName"] = json!("pvc-1");
        for (capacity, tasks) in [("1Gi", 1), ("2048Mi", 0)] {
            claim["status"] = json!({"phase": "Bound", "capacity": {"storage": capacity}});
            assert_eq!(VolumeTask::find(from_ref(&claim), &volumes, &[]).len(), tasks);
        }
    }

    #[test]
    fn the_class_decides_the_directory() {
        let plan = |parameters| VolumePlan::new(&claim(), &json!({"parameters": parameters}), &LIMITS);
        assert_eq!(plan(json!(null)).unwrap().path, "/volumes/pvc-1");
        assert_eq!(plan(json!({"path": "/"})).unwrap().attributes["path"], "/pvc-1");
        assert!(plan(json!({"size": "1"})).unwrap_err().message().contains("unknown attribute"));
        assert!(plan(json!({"snapshot": "v3"})).unwrap_err().message().contains("ReadOnlyMany"));
    }
}
