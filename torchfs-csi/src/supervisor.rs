//! `torchfs-csi mount`: the first container of a mount pod. After SIGTERM, it keeps its mount until no pod uses it.
//!
//! It ends when `torchfs mount` does. The kubelet then starts it again, and the pod's status shows the cause. Nothing here
//! touches the mount: while the keeper holds it without a server, that would hang.

use crate::error::{FileContext, Result};
use crate::keeper::announce;
use crate::mount_directory::{MountDirectory, MountPhase};
use crate::mount_table::{MountInfo, detach, remove_mountpoint};
use std::io::ErrorKind;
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
    /// Another container runs `keep`. A pod of release 0.3 has none, also if it restarts with this program
    #[arg(long)]
    has_keeper: bool,
    /// The directory that the driver has prepared
    directory: PathBuf,
}

/// The grace period of the pod is the deadline of all waits.
pub async fn run(args: SupervisorArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let directory = MountDirectory(args.directory);
    let _running = directory.enter(MountPhase::Running)?;
    let mountpoint = directory.mountpoint();
    if !args.has_keeper {
        detach(&mountpoint)?;
    }
    match std::fs::create_dir(&mountpoint) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => created.on("create", &mountpoint)?,
    }

    // It resumes the mount that the keeper holds, or else replaces a dead one.
    let mut command = directory.program(&args.meta).command();
    command.arg("mount");
    if args.has_keeper {
        command.arg("--keeper").arg(directory.keeper_socket());
    }
    command.args(directory.settings()?.flags()).arg("--cache-dir").arg(directory.cache());
    // A read-only token would get a read-only mount, whose `.torchfs` is a link that leads nowhere in other pods.
    command.env("TORCHFS_MOUNT_FOR_BINDS", "1");
    let mut server = command.arg(&mountpoint).spawn().on("run", "torchfs".as_ref())?;
    tokio::select! {
        ended = server.wait() => return Err(Status::aborted(format!("torchfs mount has ended with {}", ended?))),
        failed = announce_alone(&directory), if !args.has_keeper => failed?,
        released = until_released(&directory, &mut terminate) => released?,
    }
    if MountInfo::read()?.device(&mountpoint).is_none() {
        server.kill().await?;
        return detach(&mountpoint);
    }
    // The server ends by itself after its last unmount, when it has stored all writes.
    remove_mountpoint(&mountpoint)?;
    match server.wait().await? {
        ended if ended.success() => Ok(()),
        ended => Err(Status::data_loss(format!("torchfs mount has ended with {ended}"))),
    }
}

/// Does the keeper's part in a pod without one. Returns only if that fails.
async fn announce_alone(directory: &MountDirectory) -> Result<()> {
    while MountInfo::read()?.device(&directory.mountpoint()).is_none() {
        sleep(POLL_INTERVAL).await;
    }
    let _ready = announce(directory).await?;
    std::future::pending().await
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
