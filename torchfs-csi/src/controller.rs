//! `torchfs-csi controller`: compares claims with volumes whenever one changes, and does what is missing.

mod admin_access;
mod claim;
mod provisioner;

use crate::api::{KubernetesApi, elements, text};
use crate::error::Result;
use crate::program::TorchfsProgram;
use crate::settings::MountLimits;
use admin_access::AdminAccess;
use claim::{CLAIMS, VOLUMES, VolumeTask};
use provisioner::{Provisioner, REMOVAL_CONTINUES, UNFINISHED_LABEL};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

const ROUND_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub struct ControllerArgs {
    /// Metadata nodes of the cluster
    #[arg(long, env = "TORCHFS_META")]
    meta: String,
    /// A writable directory for the administrator's credentials
    #[arg(long, env = "TORCHFS_CREDENTIALS")]
    credentials: PathBuf,
    /// The mounted Secret with an administrator's access: admin-secret, token, or files of credentials
    #[arg(long)]
    admin_dir: PathBuf,
    /// The Secret in which renewed credentials survive this pod
    #[arg(long)]
    saved_credentials: String,
    #[command(flatten)]
    limits: MountLimits,
}

pub async fn run(args: ControllerArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let api = KubernetesApi::in_cluster()?;
    let torchfs = TorchfsProgram { meta: args.meta, credentials: args.credentials };
    let mut controller = ClaimController {
        api: &api,
        access: AdminAccess::new(&api, &torchfs, args.admin_dir, args.saved_credentials),
        provisioner: Provisioner { api: &api, torchfs: &torchfs, limits: args.limits },
        retries: BTreeMap::new(),
    };
    tokio::select! {
        never = Box::pin(controller.run_forever()) => match never {},
        _ = terminate.recv() => Ok(()),
    }
}

struct ClaimController<'a> {
    api: &'a KubernetesApi,
    access: AdminAccess<'a>,
    provisioner: Provisioner<'a>,
    /// The tasks that have failed, by the uid of their object.
    retries: BTreeMap<String, TaskRetry>,
}

struct TaskRetry {
    at: Instant,
    pause: Duration,
}

impl ClaimController<'_> {
    async fn run_forever(&mut self) -> Infallible {
        loop {
            if let Err(error) = self.round().await {
                tracing::warn!("{}", error.message());
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Does all tasks that are due, and waits until there may be more.
    async fn round(&mut self) -> Result<()> {
        let access = self.access.refresh().await;
        let unfinished = self.api.get(&self.api.own(&format!("secrets?labelSelector={UNFINISHED_LABEL}"))).await?;
        let (claims, volumes) = (self.api.get(CLAIMS).await?, self.api.get(VOLUMES).await?);
        let [claim_items, volume_items, secrets] =
            [&claims, &volumes, &unfinished].map(|list| elements(&list["items"]));
        let mut earlier = std::mem::take(&mut self.retries);
        for task in VolumeTask::find(claim_items, volume_items, secrets) {
            let (kind, object, reason) = task.subject();
            let uid = text(&object["metadata"]["uid"]).to_owned();
            let pause = match earlier.remove(&uid) {
                Some(retry) if retry.at > Instant::now() => {
                    self.retries.insert(uid, retry);
                    continue;
                }
                Some(retry) => RETRY_PAUSE_MAX.min(retry.pause * 2),
                None => RETRY_PAUSE_MIN,
            };
            let done = match &access {
                Ok(()) => self.provisioner.execute(&task).await,
                Err(error) => Err(error.clone()),
            };
            if let Err(error) = done {
                self.api.warn(kind, &object["metadata"], reason, error.message()).await;
                let pause = if error.code() == REMOVAL_CONTINUES { RETRY_PAUSE_MIN } else { pause };
                self.retries.insert(uid, TaskRetry { at: Instant::now() + pause, pause });
            }
        }
        access?;
        let next_retry = self.retries.values().map(|retry| retry.at.saturating_duration_since(Instant::now())).min();
        let patience = next_retry.unwrap_or(RETRY_PAUSE_MAX);
        tokio::select! {
            changed = self.api.wait_for_change(CLAIMS, &claims, patience) => changed,
            changed = self.api.wait_for_change(VOLUMES, &volumes, patience) => changed,
        }
    }
}
