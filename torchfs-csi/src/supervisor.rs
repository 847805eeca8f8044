//! `torchfs-csi mount`: the process of a mount pod. After SIGTERM, it keeps its mount until no pod uses it.
//!
//! It ends when `torchfs mount` does. The kubelet then starts it again, and the pod's status shows the cause.

use crate::error::{FileContext, Result};
use crate::mount_directory::{MountDirectory, MountPhase};
use crate::mount_table::{MountInfo, detach, remove_mountpoint};
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::sleep;
use tonic::Status;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub struct SupervisorArgs {
    /// Metadata nodes of the cluster
    #[arg(long, env = "TORCHFS_META")]
    meta: String,
    /// The directory that the driver has prepared
    directory: PathBuf,
}

/// The grace period of the pod is the deadline of all waits.
pub async fn run(args: SupervisorArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let directory = MountDirectory(args.directory);
    let _running = directory.enter(MountPhase::Running)?;
    let mountpoint = directory.mountpoint();
    detach(&mountpoint)?;
    std::fs::create_dir_all(&mountpoint).on("create", &mountpoint)?;

    let mut command = directory.program(&args.meta).command();
    command.arg("mount").args(directory.settings()?.flags()).arg("--cache-dir").arg(directory.cache());
    // A read-only token would get a read-only mount, whose `.torchfs` is a link that leads nowhere in other pods.
    command.env("TORCHFS_MOUNT_FOR_BINDS", "1");
    let mut child = command.arg(&mountpoint).spawn().on("run", "torchfs".as_ref())?;

    let mut ready = None;
    let serve = async {
        ready = Some(announce(&directory).await?);
        std::future::pending().await
    };
    let outcome = tokio::select! {
        ended = child.wait() => Err(Status::aborted(format!("torchfs mount has ended with {}", ended?))),
        failed = serve => failed,
        released = until_released(&directory, &mut terminate) => released,
    };
    let was_ready = ready.take().is_some();
    if outcome.is_err() || !was_ready {
        child.kill().await?;
        return outcome.and(detach(&mountpoint));
    }
    // The mount ends by itself after its last unmount, when it has stored all writes.
    remove_mountpoint(&mountpoint)?;
    match child.wait().await? {
        ended if ended.success() => Ok(()),
        ended => Err(Status::data_loss(format!("torchfs mount has ended with {ended}"))),
    }
}

/// Waits for the mount, and tells the driver that it can be bound.
async fn announce(directory: &MountDirectory) -> Result<File> {
    let mountpoint = directory.mountpoint();
    while MountInfo::read()?.device(&mountpoint).is_none() {
        sleep(POLL_INTERVAL).await;
    }
    // As a mount of its own, `.torchfs` takes orders also where the volume is bound read-only.
    let control = mountpoint.join(".torchfs");
    let bind = move || match control.symlink_metadata().on("find", &control)?.is_dir() {
        true => rustix::mount::mount_bind(&control, &control).on("bind", &control),
        false => Ok(()),
    };
    tokio::task::spawn_blocking(bind).await.map_err(|error| Status::internal(error.to_string()))??;
    directory.enter(MountPhase::Ready)
}

async fn until_released(directory: &MountDirectory, terminate: &mut Signal) -> Result<()> {
    terminate.recv().await;
    if directory.is_used()? {
        tracing::info!("the mount stays until the last pod that uses it has gone");
    }
    while directory.is_used()? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
