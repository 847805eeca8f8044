//! `torchfs-csi keep`: the second container of a mount pod. It runs `torchfs mount-keeper`, which holds the mount while
//! the first container restarts.

use crate::error::{FileContext, Result};
use crate::mount_directory::{MountDirectory, MountPhase};
use crate::mount_table::MountInfoText;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Status;

#[derive(clap::Args)]
pub struct KeeperArgs {
    /// The directory that the driver has prepared
    directory: PathBuf,
}

pub async fn run(args: KeeperArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let directory = MountDirectory(args.directory);
    let mut command = Command::new("torchfs");
    command.arg("mount-keeper").arg(directory.keeper_socket()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut keeper = command.spawn().on("run", "torchfs".as_ref())?;
    let mut output = BufReader::new(keeper.stdout.take().expect("is piped")).lines();
    let pid = keeper.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("was not waited for");

    let serve = async {
        let mut ready = None;
        while let Some(line) = output.next_line().await? {
            if line == "holding" && ready.is_none() {
                ready = Some(announce(&directory).await?);
            }
        }
        drop(ready);
        std::future::pending().await
    };
    tokio::pin!(serve);
    loop {
        tokio::select! {
            ended = keeper.wait() => return match ended? {
                ended if ended.success() => Ok(()),
                ended => Err(Status::aborted(format!("torchfs mount-keeper has ended with {ended}"))),
            },
            failed = &mut serve => return failed,
            _ = terminate.recv() => kill_process(pid, Signal::TERM).on("stop", "torchfs".as_ref())?,
        }
    }
}

/// Tells the driver that the mount can be bound.
async fn announce(directory: &MountDirectory) -> Result<File> {
    // As a mount of its own, `.torchfs` takes orders also where the volume is bound read-only.
    let control = directory.mountpoint().join(".torchfs");
    // An earlier keeper may have bound it.
    let table = MountInfoText::read()?;
    if table.device(&control) != table.device(&directory.mountpoint()) {
        let bind = move || match control.symlink_metadata().on("find", &control)?.is_dir() {
            true => rustix::mount::mount_bind(&control, &control).on("bind", &control),
            false => Ok(()),
        };
        tokio::task::spawn_blocking(bind).await.map_err(|error| Status::internal(error.to_string()))??;
    }
    directory.enter(MountPhase::Ready)
}
