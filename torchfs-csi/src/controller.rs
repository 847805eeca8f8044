//! `torchfs-csi controller`: compares claims with volumes whenever one changes, and does what is missing.

mod admin_access;
mod claim;
mod lease;
mod provisioner;

use crate::api::{KubernetesApi, text};
use crate::error::Result;
use crate::program::TorchfsProgram;
use crate::settings::MountLimits;
use admin_access::AdminAccess;
use claim::{CLAIMS, VOLUMES, VolumeTask, is_own_claim, is_own_volume, name};
use futures::StreamExt;
use lease::ControllerLease;
use provisioner::{Provisioner, REMOVAL_CONTINUES, UNFINISHED_LABEL};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

const ROUND_PAUSE: Duration = Duration::from_secs(1);
const RETRY_PAUSE_MIN: Duration = Duration::from_secs(2);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);
/// Each task runs one `torchfs` at a time.
const CONCURRENT_TASKS: usize = 4;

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
    /// The Secret in which renewed credentials survive this pod. The Lease has the same name
    #[arg(long)]
    saved_credentials: String,
    /// The name of this pod
    #[arg(long, env = "HOSTNAME")]
    pod: String,
    #[command(flatten)]
    limits: MountLimits,
}

pub async fn run(args: ControllerArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let api = KubernetesApi::in_cluster()?;
    let torchfs = TorchfsProgram { meta: args.meta, credentials: args.credentials };
    let mut controller = ClaimController {
        api: &api,
        access: AdminAccess::new(&api, &torchfs, args.admin_dir, args.saved_credentials.clone()),
        provisioner: Provisioner { api: &api, torchfs: &torchfs, limits: args.limits },
        retries: BTreeMap::new(),
    };
    let lease = ControllerLease { api: &api, name: &args.saved_credentials, holder: &args.pod };
    let since = tokio::select! {
        since = lease.acquire() => since,
        _ = terminate.recv() => return Ok(()),
    };
    tracing::info!("this controller has the lease");
    tokio::select! {
        // After a pause of the process, the lease may have expired.
        biased;
        lost = lease.hold(since) => return Err(lost),
        _ = terminate.recv() => {}
        never = Box::pin(controller.run_forever()) => match never {},
    }
    lease.release().await;
    Ok(())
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
    async fn run_forever(&mut self) -> ! {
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
        let unfinished = self.api.own(&format!("secrets?labelSelector={UNFINISHED_LABEL}"));
        let secrets = self.api.list(&unfinished, |_| true).await?;
        let volumes = self.api.list(VOLUMES, is_own_volume).await?;
        let volume_names: BTreeSet<&str> = volumes.items.iter().map(name).collect();
        let is_own_claim = |claim: &Value| is_own_claim(claim, &volume_names);
        let claims = self.api.list(CLAIMS, is_own_claim).await?;
        let (mut earlier, mut due) = (std::mem::take(&mut self.retries), Vec::new());
        for task in VolumeTask::find(&claims.items, &volumes.items, &secrets.items) {
            let uid = text(&task.subject().1["metadata"]["uid"]).to_owned();
            match earlier.remove(&uid) {
                Some(retry) if retry.at > Instant::now() => drop(self.retries.insert(uid, retry)),
                Some(retry) => due.push((task, uid, RETRY_PAUSE_MAX.min(retry.pause * 2))),
                None => due.push((task, uid, RETRY_PAUSE_MIN)),
            }
        }
        let attempts = due.into_iter().map(async |(task, uid, pause)| {
            let error = match &access {
                Ok(()) => self.provisioner.execute(&task).await.err()?,
                Err(error) => error.clone(),
            };
            let (kind, object, reason) = task.subject();
            self.api.warn(kind, &object["metadata"], reason, error.message()).await;
            let pause = if error.code() == REMOVAL_CONTINUES { RETRY_PAUSE_MIN } else { pause };
            Some((uid, TaskRetry { at: Instant::now() + pause, pause }))
        });
        let failures: Vec<_> = futures::stream::iter(attempts).buffer_unordered(CONCURRENT_TASKS).collect().await;
        self.retries.extend(failures.into_iter().flatten());
        access?;
        let next_retry = self.retries.values().map(|retry| retry.at.saturating_duration_since(Instant::now())).min();
        let wait_max = next_retry.unwrap_or(RETRY_PAUSE_MAX);
        tokio::select! {
            changed = self.api.wait_for_change(CLAIMS, &claims.version, is_own_claim, wait_max) => changed,
            changed = self.api.wait_for_change(VOLUMES, &volumes.version, is_own_volume, wait_max) => changed,
        }
    }
}
