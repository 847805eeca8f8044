//! `torchfs rm`: removes files and directories.

use super::paths::{PatternScope, RemotePaths, expand_all};
use super::summary::Summary;
use crate::args::{GlobalArgs, RemotePath, RmArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{counted, printable};
use crate::signal::StopSignals;
use futures::{StreamExt, stream};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use torchfs_core::{Client, ErrorKind};
use torchfs_protocol::meta::{FileKind, FileVersion};

/// Files removed concurrently. The metadata stores their removals together.
const REMOVALS: usize = 32;

const RECURSIVE_HINT: &str = "add -r to remove it with all its content";

/// Removes until done or interrupted.
pub async fn run(global: &GlobalArgs, args: RmArgs, stop: &mut StopSignals) -> CommandResult {
    let summary = Summary::start(global);
    stop.before(remove(global, args, summary)).await.unwrap_or_else(|| {
        let hint = "the same command removes the rest; `torchfs versions -r DIR` lists what can be restored";
        summary.show(format_args!("interrupted after {}; some entries may be removed\n  hint: {hint}", summary.time()));
        Err(CommandError::silent(Exit::Interrupted))
    })
}

async fn remove(global: &GlobalArgs, args: RmArgs, summary: Summary) -> CommandResult {
    let mut results = if args.force { BatchResult::ignoring("rm", Exit::NotFound) } else { BatchResult::new("rm") };
    let mut entries = 0;
    args.paths.iter().try_for_each(|path| check_name(path))?;
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &args.paths).await?;
    let scope = if args.now { PatternScope::ExistingAndDeleted } else { PatternScope::Existing };
    let paths = expand_all(&client, &paths, scope, &mut results).await?;
    let removals = stream::iter(&paths)
        .map(async |path| remove_path(&client, path, &args).await.map_err(|failure| failure.context(path)));
    let mut removals = removals.buffered(REMOVALS);
    while let Some(removed) = removals.next().await {
        results.note(removed.map(|removed| entries += removed))?;
    }
    if entries > 0 {
        summary.show(format_args!("{} removed in {}", counted(entries, "entry", "entries"), summary.time()));
    }
    results.finish()
}

/// Refuses `.` and `..`, as rm(1) does: in a mount, they are the current directory and the one above.
fn check_name(path: &OsStr) -> CommandResult {
    let mut names = path.as_bytes().split(|&byte| byte == b'/').filter(|name| !name.is_empty());
    match names.next_back() {
        Some(b"." | b"..") => {
            Err(CommandError::usage("'.' and '..' are not removed").context(printable(path.as_bytes())))
        }
        _ => Ok(()),
    }
}

/// Returns the number of removed entries.
async fn remove_path(client: &Client, path: &RemotePath, args: &RmArgs) -> CommandResult<u64> {
    if let Some(version) = client.named_version(path.bytes()).await? {
        if !args.now {
            return Err(CommandError::usage("is an earlier version").hint("add --now to delete it permanently"));
        }
        check_no_earlier_content(client, &version).await?;
        return drop_versions(client, vec![version], args).await;
    }
    let removed = remove_existing(client, path, args).await;
    // With --now, the path may have been removed before.
    if !args.now || removed.as_ref().is_err_and(|failure| failure.exit != Exit::NotFound) {
        return removed;
    }
    let mut versions = client.versions(path.bytes()).await?;
    if removed.is_ok() && !args.recursive {
        // A directory that had the name of this file stays.
        versions.retain(|version| version.attr.kind != FileKind::Directory);
    }
    match drop_versions(client, versions, args).await? {
        0 => removed,
        dropped => Ok(removed.unwrap_or(dropped)),
    }
}

async fn remove_existing(client: &Client, path: &RemotePath, args: &RmArgs) -> CommandResult<u64> {
    let is_directory = || CommandError::new(Exit::WrongType, "is a directory").hint(RECURSIVE_HINT);
    match (args.recursive, args.now) {
        (true, false) => Ok(client.remove_all(path.bytes()).await?),
        (false, true) if client.lstat(path.bytes()).await?.kind == FileKind::Directory => Err(is_directory()),
        (_, true) => Ok(client.purge(path.bytes()).await?),
        (false, false) => match client.unlink(path.bytes()).await {
            Err(error) if matches!(error.kind(), ErrorKind::IsDirectory | ErrorKind::NotPermitted) => {
                Err(is_directory())
            }
            outcome => Ok(outcome.map(|()| 1)?),
        },
    }
}

/// Deletes what `torchfs undelete` could restore.
async fn drop_versions(client: &Client, versions: Vec<FileVersion>, args: &RmArgs) -> CommandResult<u64> {
    if !args.recursive && versions.iter().any(|version| version.attr.kind == FileKind::Directory) {
        return Err(CommandError::new(Exit::WrongType, "is a deleted directory").hint(RECURSIVE_HINT));
    }
    Ok(client.drop_versions(versions).await?)
}

/// The earlier contents of a file are found only through that file, and are dropped with it.
async fn check_no_earlier_content(client: &Client, version: &FileVersion) -> CommandResult {
    if version.attr.kind != FileKind::File {
        return Ok(());
    }
    let contents = client.namespace().versions(version.attr.ino, None, None).await?.versions;
    let names: Vec<String> = contents.iter().map(|content| format!("@{}", content.id())).collect();
    if names.is_empty() {
        return Ok(());
    }
    let failure = CommandError::new(Exit::Failed, "its earlier contents would be lost with it");
    Err(failure.hint(format!("delete them first: {}", names.join(", "))))
}
