//! `torchfs-csi check-unused`: the hook that keeps Helm from taking away what mounts need: the driver that can end them,
//! and the cluster that answers them.

use crate::api::{KubernetesApi, text};
use crate::error::Result;
use crate::settings::PATH_ANNOTATION;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;

const SHOWN_MAX: usize = 10;

#[derive(clap::Args)]
pub struct CheckUnusedArgs {
    /// The labels of the mount pods, as KEY=VALUE,...
    #[arg(long)]
    selector: String,
    /// The driver stays, with this state directory: only mounts outside it count
    #[arg(long)]
    state_dir: Option<PathBuf>,
    /// The labels of metadata pods that go. If one exists, all mounts count
    #[arg(long, requires = "state_dir")]
    removed_nodes: Option<String>,
    /// How long to wait for mounts that are ending
    #[arg(long, default_value_t = 20)]
    wait_seconds: u32,
}

pub async fn run(args: CheckUnusedArgs) -> Result<()> {
    let api = KubernetesApi::in_cluster()?;
    let deadline = Instant::now() + Duration::from_secs(args.wait_seconds.into());
    let list = async |selector: &str| api.list(&api.own(&format!("pods?labelSelector={selector}")), |_| true).await;
    let (kept_dir, remedy) = match (&args.state_dir, &args.removed_nodes) {
        (None, _) => (None, ", and try again"),
        (_, Some(nodes)) if !list(nodes).await?.items.is_empty() => (None, " before you change cluster.enabled"),
        (Some(dir), _) => (Some(dir.join("mounts")), " before you change driver.stateDir"),
    };
    loop {
        let mut pods = list(&args.selector).await?.items;
        pods.retain(|pod| kept_dir.as_ref().is_none_or(|dir| !mount_directory(pod).starts_with(dir)));
        if pods.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            let describe = |pod: &Value| {
                let path = text(&pod["metadata"]["annotations"][PATH_ANNOTATION]);
                format!("{path} on {}", text(&pod["spec"]["nodeName"]))
            };
            let shown: Vec<String> = pods.iter().take(SHOWN_MAX).map(describe).collect();
            return Err(Status::failed_precondition(format!(
                "nothing was changed, because pods still use TorchFS volumes (mounts: {}): {}. \
                 Delete these pods{remedy}. To keep the release instead, run `helm rollback` to its last deployed revision",
                pods.len(),
                shown.join(", ")
            )));
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Every release passes it as the last argument.
fn mount_directory(pod: &Value) -> &Path {
    let command = pod["spec"]["containers"][0]["command"].as_array();
    Path::new(command.and_then(|words| words.last()).map_or("", text))
}
