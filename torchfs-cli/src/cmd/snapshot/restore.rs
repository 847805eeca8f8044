//! `torchfs snapshot restore`: makes a directory equal to a snapshot. Without `--force`, only the source loses entries.

use crate::args::{GlobalArgs, RemotePath, SnapshotRestoreArgs, SyncPaths};
use crate::cmd::paths::RemotePaths;
use crate::cmd::program;
use crate::cmd::summary::Summary;
use crate::cmd::sync::{ReportStyle, report_with_stop, show_report};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use std::ffi::OsString;
use torchfs_core::Client;
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::{ObjectReport, RestoreOptions, RestoreTarget, choose_restore_target, restore_snapshot_outcome};

pub async fn run(
    global: &GlobalArgs,
    args: &SnapshotRestoreArgs,
    is_json: bool,
    stop: &mut StopSignals,
) -> CommandResult {
    let summary = Summary::start(global).unless_json(is_json);
    let found = stop.before(Box::pin(find_paths(global, args))).await;
    let (client, source, target) = found.ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
    let RestoreTarget { path: target, refusal, is_source } = target;
    let refusal = refusal.filter(|_| !args.force);
    if let Some(refusal) = refusal.as_ref().filter(|_| !args.dry_run) {
        let hint = "--to DIR chooses another target; --force deletes or replaces its entries; --dry-run lists them";
        return Err(CommandError::new(Exit::WrongType, refusal).hint(hint).context(&target));
    }
    let needs_force_again = !is_source && !args.force && !args.dry_run;
    let next_step = format!("the same command{} continues", if needs_force_again { " with --force" } else { "" });
    let mut options = RestoreOptions::default();
    options.is_dry_run = args.dry_run;
    let progress = options.progress.clone();
    let bar = ProgressDisplay::start("restore", progress.clone(), global);
    let outcome = stop.before(restore_snapshot_outcome(&client, source.bytes(), target.bytes(), options)).await;
    drop(bar);
    let Some(restored) = outcome else { return summary.interrupted(&progress, &target, next_step) };
    let mut report = ObjectReport::default();
    report.sync = report_with_stop(restored?)?;
    let style = ReportStyle { command: "snapshot", is_json, is_dry_run: args.dry_run, is_quiet: global.quiet };
    let shown = show_report(report, &SyncPaths::Within { source, target: target.clone() }, summary, style);
    if let Some(refusal) = refusal {
        note!("warning: without --force, the restore would be refused: {target} {refusal}");
    } else if shown.is_err() && needs_force_again {
        remark!(global, "  hint: {next_step}");
    }
    shown
}

/// Returns the snapshot and the target.
async fn find_paths(
    global: &GlobalArgs,
    args: &SnapshotRestoreArgs,
) -> CommandResult<(Client, RemotePath, RestoreTarget)> {
    let given: Vec<&OsString> = std::iter::once(&args.path).chain(&args.to).collect();
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &given).await?;
    let snapshot = paths[0].clone();
    if client.snapshot_info(snapshot.bytes()).await?.is_none() {
        let hint = format!("`{} snapshot ls` lists the snapshots", program());
        return Err(CommandError::usage("is in no snapshot").hint(hint).context(&snapshot));
    }
    if client.stat(snapshot.bytes()).await?.kind != FileKind::Directory {
        let hint = format!("`{} cp -p` restores single files", program());
        return Err(CommandError::new(Exit::WrongType, "is not a directory").hint(hint).context(&snapshot));
    }
    let target = choose_restore_target(&client, &snapshot, paths.get(1)).await?;
    Ok((client, snapshot, target))
}
