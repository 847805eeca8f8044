//! `torchfs-csi check-unused`: the hook that keeps Helm from removing the driver while mounts exist. Only it can end them.

use crate::api::{KubernetesApi, text};
use crate::error::Result;
use crate::settings::PATH_ANNOTATION;
use serde_json::Value;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;

const SHOWN_MAX: usize = 10;

#[derive(clap::Args)]
pub struct CheckUnusedArgs {
    /// The labels of the mount pods, as KEY=VALUE,...
    #[arg(long)]
    selector: String,
    /// How long to wait for mounts that are ending
    #[arg(long, default_value_t = 20)]
    wait_seconds: u32,
}

pub async fn run(args: CheckUnusedArgs) -> Result<()> {
    let api = KubernetesApi::in_cluster()?;
    let deadline = Instant::now() + Duration::from_secs(args.wait_seconds.into());
    loop {
        let pods = api.list(&api.own(&format!("pods?labelSelector={}", args.selector)), |_| true).await?.items;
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
                 Delete these pods, and try again. To keep the release instead, run `helm rollback` to its last deployed revision",
                pods.len(),
                shown.join(", ")
            )));
        }
        sleep(Duration::from_secs(1)).await;
    }
}
