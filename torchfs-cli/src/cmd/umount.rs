//! `torchfs umount`: unmounts and waits for uncommitted writes.

use super::unsaved::{check_entries, recover_command};
use crate::args::UmountArgs;
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::printable;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use torchfs_fuse::{BusyPolicy, MountHolder, UnmountReport, unmount_with_report};

/// Maximum number of other mounts that are named.
const HOLDERS_MAX: usize = 10;

pub async fn run(args: UmountArgs) -> CommandResult {
    let in_use = if args.lazy { BusyPolicy::Detach } else { BusyPolicy::Refuse };
    let mut results = BatchResult::new("umount");
    for mountpoint in args.mountpoints {
        results.note(one(mountpoint, in_use).await)?;
    }
    results.finish()
}

async fn one(mountpoint: PathBuf, in_use: BusyPolicy) -> CommandResult {
    let shown = printable(mountpoint.as_os_str().as_bytes());
    // The message already contains the mountpoint and the next step.
    let report = unmount_with_report(mountpoint, in_use).await;
    let UnmountReport { unmounted, holders, may_have_open_writes, unsettled, inherited, .. } =
        report.map_err(|error| CommandError::from(error).without_hint())?;
    if let Some(holders) = holders {
        note!("unmounted {shown}; its process continues until the file system is unmounted everywhere:");
        for holder in holders.iter().take(HOLDERS_MAX) {
            note!("  {}", holder_text(holder));
        }
        match holders.len() {
            0 => note!("  in a mount namespace that this user cannot see; `sudo lsns -t mnt` lists namespaces"),
            count if count > HOLDERS_MAX => note!("  and in {} more places", count - HOLDERS_MAX),
            _ => {}
        }
        if may_have_open_writes {
            note!("files that are still open there are committed when they are closed");
        }
    }
    let Some(cache_dir) = unmounted.cache_dir else { return Ok(()) };
    if !inherited.is_empty() {
        note!("an earlier mount has not stored its queued changes: see `{}`", recover_command(&cache_dir));
    }
    let checked = check_entries(&cache_dir, |aside| match unmounted.pid {
        Some(_) if inherited.iter().any(|id| id == aside.id()) => false,
        Some(pid) => aside.pid() == pid || unsettled.iter().any(|id| id == aside.id()),
        // A mount that was killed cannot say which queues were its own.
        None => aside.is_queue(),
    });
    checked.map_err(|failure| failure.context(shown))
}

fn holder_text(holder: &MountHolder) -> String {
    let point = printable(holder.point.as_os_str().as_bytes());
    match &holder.process {
        Some((pid, name)) => {
            format!("on {point} in the mount namespace of process {pid} ({})", printable(name.as_bytes()))
        }
        None => format!("on {point}"),
    }
}
