//! [`MountPods`]: creates and deletes the mount pods of one node.
//!
//! No text of a volume enters their commands, in which Kubernetes would expand variables.

use crate::api::{KubernetesApi, elements, text};
use crate::error::{Result, StatusContext};
use crate::mount_directory::MountDirectory;
use crate::settings::PATH_ANNOTATION;
use serde_json::{Value, json};
use tonic::Status;

const TEMPLATE_ANNOTATION: &str = "csi.torchfs.io/template";

pub struct MountPods {
    api: KubernetesApi,
    node: String,
    template: Value,
}

impl MountPods {
    pub fn new(api: KubernetesApi, node: &str, template: &str) -> Result<Self> {
        let template: Value = serde_json::from_str(template).unwrap_or_default();
        if !template["spec"]["containers"][0].is_object() || !template["metadata"]["generateName"].is_string() {
            return Err(Status::invalid_argument("--mount-pod is no pod in JSON, with a generateName and a container"));
        }
        Ok(MountPods { api, node: node.to_owned(), template })
    }

    /// Creates the pod of a mount unless it exists. Returns its state as a sentence.
    pub async fn ensure(&self, directory: &MountDirectory) -> Result<String> {
        let state = match self.api.find(&self.path(directory)).await? {
            None => {
                let pod = self.manifest(directory).await?;
                self.api.create(&self.api.own("pods"), &pod).await.context("cannot create the mount pod")?;
                tracing::info!("created {}", self.title(directory));
                "it was just created".to_owned()
            }
            Some(pod) => {
                // The kubelet never restarts a pod that it has refused, or has ended at a shutdown.
                let has_ended = ["Failed", "Succeeded"].contains(&text(&pod["status"]["phase"]));
                // An upgrade may correct what keeps it from starting, such as the name of the image.
                let is_outdated = pod["metadata"]["annotations"][TEMPLATE_ANNOTATION] != self.template_hash();
                if has_ended || (is_outdated && pod["status"]["phase"] == "Pending") {
                    self.delete(directory).await?;
                }
                describe(&pod["status"])
            }
        };
        Ok(format!("{} is not ready: {state}", self.title(directory)))
    }

    /// Whether the pod of a mount was deleted, and ends at the latest with its grace period.
    pub async fn is_ending(&self, directory: &MountDirectory) -> Result<bool> {
        Ok(self
            .api
            .find(&self.path(directory))
            .await?
            .is_some_and(|pod| !pod["metadata"]["deletionTimestamp"].is_null()))
    }

    /// Names the pod of a mount in a message.
    pub fn title(&self, directory: &MountDirectory) -> String {
        format!("the mount pod {}/{}", self.api.namespace(), self.name(directory))
    }

    /// Tells the pod of a mount to end. Returns whether it still existed.
    pub async fn delete(&self, directory: &MountDirectory) -> Result<bool> {
        self.api.delete(&self.path(directory)).await.context("cannot delete the mount pod")
    }

    /// Shows a warning in `kubectl describe node`.
    pub async fn warn(&self, reason: &str, message: &str) {
        // The kubelet also gives the name as the uid, and kubectl searches for that.
        self.api.warn("Node", &json!({"name": self.node, "uid": self.node}), reason, message).await;
    }

    fn name(&self, directory: &MountDirectory) -> String {
        let hash = blake3::hash(format!("{}/{}", self.node, directory.key()).as_bytes());
        format!("{}{}", text(&self.template["metadata"]["generateName"]), &hash.to_hex()[..16])
    }

    fn template_hash(&self) -> String {
        blake3::hash(self.template.to_string().as_bytes()).to_hex()[..16].to_owned()
    }

    fn path(&self, directory: &MountDirectory) -> String {
        self.api.own(&format!("pods/{}", self.name(directory)))
    }

    async fn manifest(&self, directory: &MountDirectory) -> Result<Value> {
        let settings = directory.settings()?;
        let node = self.api.get(&format!("/api/v1/nodes/{}", self.node)).await?;
        let mut pod = self.template.clone();
        pod["metadata"]["name"] = json!(self.name(directory));
        pod["metadata"]["annotations"][PATH_ANNOTATION] = json!(settings.path);
        pod["metadata"]["annotations"][TEMPLATE_ANNOTATION] = json!(self.template_hash());
        // `kubectl drain` refuses pods without a controller.
        pod["metadata"]["ownerReferences"] = json!([
            {"apiVersion": "v1", "kind": "Node", "name": self.node, "uid": node["metadata"]["uid"], "controller": true}
        ]);
        pod["spec"]["nodeName"] = json!(self.node);
        append(
            &mut pod["spec"]["volumes"],
            json!({"name": "state", "hostPath": {"path": directory.0, "type": "Directory"}}),
        );
        let mut container = pod["spec"]["containers"][0].take();
        container["command"] = json!(["torchfs-csi", "mount", "--has-keeper", directory.0]);
        let state = json!({"name": "state", "mountPath": directory.0, "mountPropagation": "Bidirectional"});
        append(&mut container["volumeMounts"], state.clone());
        // The keeper has no memory limit: a kill for memory can take a whole container, and must spare this one.
        let mut keeper =
            json!({"name": "keeper", "command": ["torchfs-csi", "keep", directory.0], "volumeMounts": [state]});
        for field in ["image", "imagePullPolicy", "terminationMessagePolicy", "securityContext"] {
            keeper[field] = container[field].clone();
        }
        // For `kubectl exec POD -- torchfs recover`.
        let credentials = json!({"name": "TORCHFS_CREDENTIALS", "value": directory.credentials()});
        append(&mut container["env"], credentials);
        // Without a request, the limit would be one, and a full node would have to end other pods.
        container["resources"]["requests"]["memory"] = json!("0");
        container["resources"]["limits"]["memory"] = json!(settings.memory_bytes.to_string());
        pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] = container["name"].clone();
        pod["spec"]["containers"] = json!([container, keeper]);
        Ok(pod)
    }
}

fn append(list: &mut Value, element: Value) {
    *list = elements(list).iter().cloned().chain([element]).collect();
}

fn describe(status: &Value) -> String {
    let containers = elements(&status["containerStatuses"]).iter().flat_map(|container| {
        [&container["state"]["waiting"], &container["state"]["terminated"], &container["lastState"]["terminated"]]
    });
    let states = std::iter::once(status).chain(containers);
    let causes = states.flat_map(|state| [text(&state["reason"]), text(&state["message"]).trim()]);
    let mut causes: Vec<&str> = causes.filter(|cause| !cause.is_empty()).collect();
    causes.dedup();
    if causes.is_empty() { format!("it is {}", text(&status["phase"])) } else { causes.join(": ") }
}
