//! `torchfs sync`: copies what has changed in a directory, into or out of TorchFS.

use super::get::{below, note_left_out};
use super::paths::mark_mounted;
use super::summary::Summary;
use super::{CLEANUP_DEADLINE, connect};
use crate::args::{GlobalArgs, SyncArgs, SyncPaths};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::{self, NameStyle, count_text, json, printable};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use serde::Serialize;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::sync::OnceCell;
use torchfs_core::{Client, Error, ErrorKind};
use torchfs_transfer::{Exclusions, PlannedAction, SyncOptions, SyncReport, TreeOptions};
use torchfs_transfer::{sync_from_cluster, sync_to_cluster};

/// Copies until done or interrupted, then deletes uncommitted data in the cluster.
pub async fn run(global: &GlobalArgs, args: SyncArgs, stop: &mut StopSignals) -> CommandResult {
    let (global, source) = mark_mounted(global, &args.source).await?;
    let (global, target) = mark_mounted(&global, &args.target).await?;
    let global = &global;
    let paths = SyncPaths::parse(&source, &target);
    let paths = paths.map_err(|(message, hint)| CommandError::usage(message).hint(hint))?;
    let copy = TreeOptions {
        preserve_permissions: args.preserve_permissions,
        devices: args.devices,
        ..TreeOptions::default()
    };
    let options = SyncOptions {
        copy,
        is_delete: args.delete,
        is_checksum: args.checksum,
        is_dry_run: args.dry_run,
        exclusions: Exclusions::new(&args.exclude)?,
    };
    let summary = Summary::start(global).unless_json(args.json);
    let (connected, progress) = (OnceCell::new(), options.copy.progress.clone());
    let outcome = stop.before(Box::pin(sync(global, &args, &paths, options, summary, &connected))).await;
    if let Some(client) = connected.get() {
        client.release_uncommitted(CLEANUP_DEADLINE).await;
    }
    let next_step = "the same command continues; it skips what is complete";
    outcome.unwrap_or_else(|| summary.interrupted(&progress, target_text(&paths), next_step))
}

async fn sync(
    global: &GlobalArgs,
    args: &SyncArgs,
    paths: &SyncPaths,
    options: SyncOptions,
    summary: Summary,
    connected: &OnceCell<Client>,
) -> CommandResult {
    let client = connected.get_or_try_init(|| connect(global)).await?;
    let bar = ProgressDisplay::start("sync", options.copy.progress.clone(), global);
    let done = match paths {
        SyncPaths::Up { source, target } => sync_to_cluster(client, source, target.bytes(), options).await,
        SyncPaths::Down { source, target } => sync_from_cluster(client, source.bytes(), target, options).await,
    };
    drop(bar);
    let report = done?;
    let mut out = output::stdout();
    if args.json {
        json::write(&mut out, &SyncJson::new(&report, args.dry_run))?;
    } else {
        for (action, path) in &report.planned {
            let path = if path == Path::new("") { Path::new(".") } else { path };
            write!(out, "{} ", action_text(*action))?;
            out.write_all(&NameStyle::for_stdout().bytes(path.as_os_str().as_bytes()))?;
            writeln!(out)?;
        }
    }
    out.flush()?;
    let (copied, target) = (&report.copied, target_text(paths));
    if let (SyncPaths::Down { source, .. }, false) = (paths, global.quiet || args.json) {
        note_left_out(source, copied);
    }
    let prefix = if args.dry_run { "would copy " } else { "" };
    let text = summary.text(copied.files, copied.bytes);
    summary.show(format_args!("{prefix}{text} to {target}{}", other_counts(&report)));
    report_failures(report, paths)
}

fn action_text(action: PlannedAction) -> &'static str {
    match action {
        PlannedAction::Copy => "copy",
        PlannedAction::SetAttributes => "attributes",
        PlannedAction::Delete => "delete",
    }
}

fn target_text(paths: &SyncPaths) -> String {
    match paths {
        SyncPaths::Up { target, .. } => target.to_string(),
        SyncPaths::Down { target, .. } => printable(target.as_os_str().as_bytes()),
    }
}

/// `; 99,997 unchanged, 2 deleted; 12 only in DST (--delete removes them)`.
fn other_counts(report: &SyncReport) -> String {
    let counts =
        [(report.unchanged, "unchanged"), (report.updated, "with new attributes"), (report.deleted, "deleted")];
    let counts = counts.into_iter().filter(|(count, _)| *count > 0);
    let texts: Vec<String> = counts.map(|(count, what)| format!("{} {what}", count_text(count))).collect();
    let mut text = if texts.is_empty() { String::new() } else { format!("; {}", texts.join(", ")) };
    if report.only_in_target > 0 {
        text += &format!("; {} only in DST (--delete removes them)", count_text(report.only_in_target));
    }
    text
}

/// Reports what could not be copied or deleted, by its path in the source or target.
fn report_failures(report: SyncReport, paths: &SyncPaths) -> CommandResult {
    let mut results = BatchResult::new("sync");
    let mut note = |path: PathBuf, error: Error| {
        let is_in_the_way = error.kind() == ErrorKind::IsDirectory;
        let failure = CommandError::from(error).context(printable(path.as_os_str().as_bytes()));
        results.note(Err(if is_in_the_way {
            failure.hint("--delete replaces it, unless it has excluded files")
        } else {
            failure
        }))
    };
    for (path, error) in report.copied.failed {
        let path = match paths {
            SyncPaths::Up { source, .. } => source.join(path),
            SyncPaths::Down { source, .. } => below(source, &path),
        };
        note(path, error)?;
    }
    for (path, error) in report.not_deleted {
        let path = match paths {
            SyncPaths::Up { target, .. } => below(target, &path),
            SyncPaths::Down { target, .. } => target.join(path),
        };
        note(path, error)?;
    }
    results.finish()
}

/// The output of `sync --json`.
#[derive(Debug, Serialize)]
struct SyncJson {
    dry_run: bool,
    copied_files: u64,
    copied_directories: u64,
    copied_others: u64,
    copied_bytes: u64,
    unchanged: u64,
    new_attributes: u64,
    deleted: u64,
    /// Without --delete. A directory counts once.
    only_in_dst: u64,
    failed: usize,
    /// Only for a dry run.
    changes: Vec<ChangeJson>,
}

#[derive(Debug, Serialize)]
struct ChangeJson {
    action: &'static str,
    path: String,
}

impl SyncJson {
    fn new(report: &SyncReport, dry_run: bool) -> Self {
        let change = |(action, path): &(PlannedAction, PathBuf)| ChangeJson {
            action: action_text(*action),
            path: path.to_string_lossy().into_owned(),
        };
        SyncJson {
            dry_run,
            copied_files: report.copied.files,
            copied_directories: report.copied.directories,
            copied_others: report.copied.others,
            copied_bytes: report.copied.bytes,
            unchanged: report.unchanged,
            new_attributes: report.updated,
            deleted: report.deleted,
            only_in_dst: report.only_in_target,
            failed: report.copied.failed.len() + report.not_deleted.len(),
            changes: report.planned.iter().map(change).collect(),
        }
    }
}
