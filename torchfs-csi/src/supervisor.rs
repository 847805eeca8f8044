//! `torchfs-csi mount`: the first container of a mount pod. After SIGTERM, it keeps its mount until no pod uses it.
//!
//! It ends when `torchfs mount` does. The kubelet then starts it again, and the pod's status shows the cause. Nothing here
//! touches the mount: while the keeper holds it without a server, that would hang.

use crate::cpu_weight::CpuWeight;
use crate::error::{FileContext, Result};
use crate::mount_directory::{MountDirectory, MountPhase};
use crate::mount_table::{MountInfoText, detach, remove_mountpoint};
use std::io::{ErrorKind, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStderr};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{sleep, timeout};
use tonic::Status;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the last lines of the log may take.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);
/// What `torchfs mount` logs before and after the cause of a restart.
const RESTART_LINE: [&str; 2] = ["the server of the mount ", ": programs wait for the next one"];

#[derive(clap::Args)]
pub struct SupervisorArgs {
    /// Metadata nodes of the cluster
    #[arg(long, env = "TORCHFS_META")]
    meta: String,
    /// Where the mount serves its metrics and probes
    #[arg(long, env = "MOUNT_METRICS")]
    metrics: Option<String>,
    #[command(flatten)]
    weight: CpuWeight,
    /// Another container runs `keep`. It is required, so that a pod without one fails at its start
    #[arg(long = "has-keeper", required = true)]
    _has_keeper: bool,
    /// The directory that the driver has prepared
    directory: PathBuf,
}

/// The grace period of the pod is the deadline of all waits.
pub async fn run(args: SupervisorArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let directory = MountDirectory(args.directory.clone());
    let _running = directory.enter(MountPhase::Running)?;
    let mountpoint = directory.mountpoint();
    match std::fs::create_dir(&mountpoint) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        created => created.on("create", &mountpoint)?,
    }

    // It resumes the mount that the keeper holds, or else replaces a dead one.
    let mut command = directory.program(&args.meta).command();
    command.arg("mount").arg("--keeper").arg(directory.keeper_socket());
    command.args(directory.settings()?.flags()).arg("--cache-dir").arg(directory.cache());
    command.args(args.metrics.iter().map(|address| format!("--metrics={address}")));
    // A read-only token would get a read-only mount, whose `.torchfs` is a link that leads nowhere in other pods.
    command.env("TORCHFS_MOUNT_FOR_BINDS", "1");
    let mut server = command.arg(&mountpoint).stderr(Stdio::piped()).spawn().on("run", "torchfs".as_ref())?;
    let log = tokio::spawn(relay_log(server.stderr.take().expect("is piped"), directory.clone()));
    let outcome = tokio::select! {
        outcome = supervise(&directory, server, &mut terminate) => outcome,
        never = args.weight.apply_forever(|message| directory.add_notice("MountWithoutWeight", message)) => match never {},
    };
    let _ = timeout(LOG_TIMEOUT, log).await;
    outcome
}

async fn supervise(directory: &MountDirectory, mut server: Child, terminate: &mut Signal) -> Result<()> {
    let mountpoint = directory.mountpoint();
    tokio::select! {
        ended = server.wait() => return Err(Status::aborted(format!("torchfs mount has ended with {}", ended?))),
        released = until_released(directory, terminate) => released?,
    }
    if MountInfoText::read()?.device(&mountpoint).is_none() {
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

/// Copies the log of the mount, and tells the pods of its restarts.
async fn relay_log(log: ChildStderr, directory: MountDirectory) {
    let (mut lines, [before, after]) = (BufReader::new(log).split(b'\n'), RESTART_LINE);
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        let _ = writeln!(std::io::stderr(), "{line}");
        if let Some((cause, _)) = line.split_once(before).and_then(|(_, rest)| rest.split_once(after)) {
            directory
                .add_notice("MountRestarted", &format!("its server {cause}, and programs paused until the next one"));
        }
    }
}

async fn until_released(directory: &MountDirectory, terminate: &mut Signal) -> Result<()> {
    terminate.recv().await;
    if directory.is_used()? {
        let message = "the mount pod was deleted: it serves its present pods until the end of its grace period";
        directory.add_notice("MountEnding", message);
    }
    while directory.is_used()? {
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
