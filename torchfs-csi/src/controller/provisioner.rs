//! [`Provisioner`]: executes the tasks of the controller. Every step can be repeated.
//!
//! The Secret of a volume is created first, and has a label until the volume exists. So nothing is left unnoticed if a
//! claim is deleted halfway.

use super::claim::{
    FINALIZER, PROVISIONED_BY, VOLUMES, VolumePlan, VolumeTask, files_max, name, own_directory, requested_bytes,
};
use crate::api::{KubernetesApi, elements, text};
use crate::error::{Result, StatusContext};
use crate::program::{TorchfsProgram, cluster_path};
use crate::settings::{DRIVER_NAME, MountLimits, PATH_ANNOTATION};
use serde_json::{Value, json};
use tonic::{Code, Status};

pub const UNFINISHED_LABEL: &str = "csi.torchfs.io/unfinished";
/// The code of a removal that has run out of time, and is no failure.
pub const REMOVAL_CONTINUES: Code = Code::Aborted;

pub struct Provisioner<'a> {
    pub api: &'a KubernetesApi,
    pub torchfs: &'a TorchfsProgram,
    pub limits: MountLimits,
}

impl Provisioner<'_> {
    pub async fn execute(&self, task: &VolumeTask<'_>) -> Result<()> {
        match *task {
            VolumeTask::Provision { claim } => self.provision(claim).await,
            VolumeTask::Grow { claim, volume } => self.grow(claim, volume).await,
            VolumeTask::Delete { volume } => {
                self.destroy(name(volume), volume_path(volume)).await?;
                self.set_finalizer(volume, false).await?;
                self.api.delete(&format!("{VOLUMES}/{}", name(volume))).await.map(drop)
            }
            VolumeTask::SetFinalizer { volume, is_needed } => self.set_finalizer(volume, is_needed).await,
            VolumeTask::Finish { secret } => self.finish(name(secret)).await,
            VolumeTask::Abandon { secret } => {
                let path = text(&secret["metadata"]["annotations"][PATH_ANNOTATION]);
                // A volume may have existed while the label remained. Its files are not ours to remove.
                let is_empty = match own_directory(name(secret), path) {
                    Some(path) => {
                        self.torchfs.run(&["ls", &cluster_path(path)]).await.is_ok_and(|names| names.is_empty())
                    }
                    None => false,
                };
                self.destroy(name(secret), if is_empty { path } else { "" }).await
            }
        }
    }

    async fn provision(&self, claim: &Value) -> Result<()> {
        let class_name = text(&claim["spec"]["storageClassName"]);
        let class = self.api.get(&format!("/apis/storage.k8s.io/v1/storageclasses/{class_name}")).await?;
        // The author of a claim can write its annotations.
        if class["provisioner"] != DRIVER_NAME {
            return Err(Status::invalid_argument(format!("StorageClass {class_name:?} is not one of {DRIVER_NAME}")));
        }
        let VolumePlan { name, attributes, path } = VolumePlan::new(claim, &class, &self.limits)?;
        let bytes = requested_bytes(claim)?;
        if self.api.find(&self.secret(&name)).await?.is_none() {
            let metadata =
                json!({"name": name, "labels": {UNFINISHED_LABEL: ""}, "annotations": {PATH_ANNOTATION: path}});
            self.api.create(&self.api.own("secrets"), &json!({"metadata": metadata})).await?;
        }
        let right = if own_directory(&name, &path).is_some() {
            self.create_directory(&path).await.context(format!("cannot create {path}"))?;
            self.set_quota(&path, bytes).await?;
            "write"
        } else {
            "read"
        };
        self.revoke_tokens(&name).await?;
        // Each mount exchanges the token for credentials of its own, so the token gets the longest life.
        let scope = format!("--{right}={}", cluster_path(&path));
        let create = ["token", "create", "client", "--days=3650", "--name", &name, &scope];
        let token = self.torchfs.run(&create).await.context(format!("cannot create a token for {path}"))?;
        self.api.patch(&self.secret(&name), &json!({"stringData": {"token": token}})).await?;

        let (metadata, spec) = (&claim["metadata"], &claim["spec"]);
        // The kubelet passes only the first mode, and ReadOnlyMany there would forbid all writes.
        let mut modes = elements(&spec["accessModes"]).to_vec();
        modes.sort_by_key(|mode| mode == "ReadOnlyMany");
        let finalizers = (class["reclaimPolicy"] == "Delete").then_some([FINALIZER]);
        let volume = json!({
            "metadata": {"name": name, "annotations": {PROVISIONED_BY: DRIVER_NAME}, "finalizers": finalizers},
            "spec": {
                "capacity": {"storage": spec["resources"]["requests"]["storage"]},
                "accessModes": modes,
                "claimRef": {
                    "apiVersion": "v1", "kind": "PersistentVolumeClaim",
                    "namespace": metadata["namespace"], "name": metadata["name"], "uid": metadata["uid"],
                },
                "storageClassName": class_name,
                "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
                "mountOptions": class["mountOptions"],
                "csi": {
                    "driver": DRIVER_NAME,
                    "volumeHandle": name,
                    "volumeAttributes": attributes,
                    "nodePublishSecretRef": {"namespace": self.api.namespace(), "name": name},
                },
            },
        });
        self.api.create(VOLUMES, &volume).await?;
        tracing::info!("claim {}/{} has {path}", text(&metadata["namespace"]), text(&metadata["name"]));
        self.finish(&name).await
    }

    async fn finish(&self, name: &str) -> Result<()> {
        self.api.patch(&self.secret(name), &json!({"metadata": {"labels": {UNFINISHED_LABEL: null}}})).await
    }

    async fn set_finalizer(&self, volume: &Value, is_needed: bool) -> Result<()> {
        let change = if is_needed { "finalizers" } else { "$deleteFromPrimitiveList/finalizers" };
        self.api.patch(&format!("{VOLUMES}/{}", name(volume)), &json!({"metadata": {change: [FINALIZER]}})).await
    }

    /// Pods of every user can write to the directory, but not to its parents.
    async fn create_directory(&self, path: &str) -> Result<()> {
        self.torchfs.run(&["mkdir", "--parents", "--mode=777", &cluster_path(path)]).await.map(drop)
    }

    async fn set_quota(&self, path: &str, bytes: u64) -> Result<()> {
        let (bytes, files) = (format!("--bytes={bytes}"), format!("--files={}", files_max(bytes)));
        let set = self.torchfs.run(&["quota", "set", &bytes, &files, &cluster_path(path)]).await;
        set.map(drop).context(format!("cannot set the quota of {path}"))
    }

    async fn grow(&self, claim: &Value, volume: &Value) -> Result<()> {
        if let Some(path) = own_directory(name(volume), volume_path(volume)) {
            self.set_quota(path, requested_bytes(claim)?).await?;
        }
        let capacity = json!({"capacity": {"storage": claim["spec"]["resources"]["requests"]["storage"]}});
        self.api.patch(&format!("{VOLUMES}/{}", name(volume)), &json!({"spec": capacity})).await?;
        let namespace = text(&claim["metadata"]["namespace"]);
        let status = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{}/status", name(claim));
        self.api.patch(&status, &json!({"status": capacity})).await
    }

    /// Ends the access to a volume, and removes `path` if it is the volume's own directory.
    async fn destroy(&self, name: &str, path: &str) -> Result<()> {
        self.revoke_tokens(name).await?;
        if let Some(path) = own_directory(name, path) {
            match self.torchfs.run(&["rm", "--recursive", "--force", &cluster_path(path)]).await {
                Err(error) if error.code() == Code::DeadlineExceeded => {
                    return Err(Status::new(
                        REMOVAL_CONTINUES,
                        format!("{path} is not removed yet; the removal continues"),
                    ));
                }
                removed => removed.context(format!("cannot remove {path}"))?,
            };
            tracing::info!("removed {path}");
        }
        self.api.delete(&self.secret(name)).await.map(drop)
    }

    async fn revoke_tokens(&self, name: &str) -> Result<()> {
        let list = self.torchfs.json(&["token", "ls"]).await.context("cannot list the tokens")?;
        let is_valid = |token: &&Value| token["name"] == name && !elements(&list["revoked"]).contains(&token["id"]);
        for token in elements(&list["tokens"]).iter().filter(is_valid) {
            self.torchfs.run(&["token", "revoke", text(&token["id"])]).await.context("cannot revoke the token")?;
        }
        Ok(())
    }

    fn secret(&self, name: &str) -> String {
        self.api.own(&format!("secrets/{name}"))
    }
}

fn volume_path(volume: &Value) -> &str {
    text(&volume["spec"]["csi"]["volumeAttributes"]["path"])
}
