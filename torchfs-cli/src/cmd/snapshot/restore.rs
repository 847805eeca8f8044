//! `torchfs snapshot restore`: makes a directory equal to a snapshot. Without `--force`, only the source loses entries.

use crate::args::{GlobalArgs, RemotePath, SnapshotRestoreArgs, SyncPaths};
use crate::cmd::paths::RemotePaths;
use crate::cmd::snapshot_paths::live_path;
use crate::cmd::summary::Summary;
use crate::cmd::sync::{ReportStyle, show_report};
use crate::cmd::{program, stat_if_exists};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use std::ffi::OsString;
use torchfs_core::Client;
use torchfs_core::meta::FileKind;
use torchfs_transfer::{ObjectReport, RestoreOptions, restore_snapshot};

pub async fn run(
    global: &GlobalArgs,
    args: &SnapshotRestoreArgs,
    is_json: bool,
    stop: &mut StopSignals,
) -> CommandResult {
    let summary = Summary::start(global).unless_json(is_json);
    let found = stop.before(Box::pin(find_paths(global, args))).await;
    let (client, source, target) = found.ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
    let mut options = RestoreOptions::default();
    options.is_dry_run = args.dry_run;
    let progress = options.progress.clone();
    let bar = ProgressDisplay::start("restore", progress.clone(), global);
    let outcome = stop.before(Box::pin(restore_snapshot(&client, source.bytes(), target.bytes(), options))).await;
    drop(bar);
    let Some(restored) = outcome else {
        let flag = if args.to.is_some() && !args.force { " with --force" } else { "" };
        return summary.interrupted(&progress, &target, format!("the same command{flag} continues"));
    };
    let mut report = ObjectReport::default();
    report.sync = restored?;
    let style = ReportStyle { command: "snapshot", is_json, is_dry_run: args.dry_run, is_quiet: global.quiet };
    show_report(report, &SyncPaths::Within { source, target }, summary, style)
}

/// Returns the snapshot and the target.
async fn find_paths(
    global: &GlobalArgs,
    args: &SnapshotRestoreArgs,
) -> CommandResult<(Client, RemotePath, RemotePath)> {
    let given: Vec<&OsString> = std::iter::once(&args.path).chain(&args.to).collect();
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &given).await?;
    let snapshot = paths[0].clone();
    let Some(live) = live_path(&client, &snapshot).await? else {
        let hint = format!("`{} snapshot ls` lists the snapshots", program());
        return Err(CommandError::usage("is in no snapshot").hint(hint).context(&snapshot));
    };
    if client.stat(snapshot.bytes()).await?.kind != FileKind::Directory {
        let hint = format!("`{} cp -p` restores single files", program());
        return Err(CommandError::new(Exit::WrongType, "is not a directory").hint(hint).context(&snapshot));
    }
    let Some(target) = paths.get(1).cloned() else { return Ok((client, snapshot, live)) };
    // The size of a directory is the number of its entries.
    if !args.force
        && !args.dry_run
        && let Some(there) = stat_if_exists(&client, &target).await?
        && there.kind == FileKind::Directory
        && there.size > 0
        && stat_if_exists(&client, &live).await?.is_none_or(|live| live.ino != there.ino)
    {
        let failure = CommandError::new(Exit::WrongType, "is not empty, and is not the source of the snapshot");
        return Err(failure.hint("--force deletes or replaces its entries; --dry-run lists them").context(&target));
    }
    Ok((client, snapshot, target))
}
