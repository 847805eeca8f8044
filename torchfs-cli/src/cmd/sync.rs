//! `torchfs sync`: copies what has changed in a directory or bucket, into, out of or inside TorchFS.

mod snapshots;

use super::get::{below, note_left_out};
use super::objects::{
    abridge_failed_urls, check_flags, copy_failure, key_url, not_in_torchfs, note_skipped, parse_url,
};
use super::paths::{RemotePaths, mark_mounted, marked_or_mounted, refuse_mounted_bucket};
use super::snapshot_paths::note_snapshots_left_out;
use super::summary::{Summary, sync_arguments, warn_of_dangling};
use super::{CLEANUP_DEADLINE, connect};
use crate::args::{GlobalArgs, RemotePath, SyncArgs, SyncPaths};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, count_text, json, printable};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use serde::Serialize;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use tokio::sync::OnceCell;
use torchfs_core::config::url_path;
use torchfs_core::{Client, Error, ErrorKind};
use torchfs_objects::{Access, ObjectSource, ObjectTarget, ObjectUrl};
use torchfs_transfer::{
    CopyOutcome, Exclusions, LinkCount, ObjectReport, PlannedAction, SnapshotSender, SnapshotSyncReport, SourceLinks,
    SyncOptions, SyncReport, TreeOptions, export_snapshot, sync_from_cluster, sync_from_objects,
    sync_to_cluster_outcome, sync_to_objects, sync_within_cluster_outcome,
};

/// Copies until done or interrupted, then deletes uncommitted data in the cluster and incomplete uploads.
pub async fn run(global: &GlobalArgs, args: SyncArgs, stop: &mut StopSignals) -> CommandResult {
    let mut state = SyncState::default();
    let (global, paths) = if args.to_meta.is_empty() {
        find_paths(global, &args).await?
    } else {
        let (global, paths, sender) = Box::pin(snapshots::between_clusters(global, &args)).await?;
        state.other_cluster = Some(sender);
        (global, paths)
    };
    if args.dereference && !matches!(paths, SyncPaths::Up { .. }) {
        let failure = CommandError::usage("-L needs a SRC on this machine, outside of mounts, and a DST in TorchFS");
        return Err(failure.hint("without -L, the links of a directory in TorchFS are copied as links"));
    }
    let global = &global;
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
    let progress = options.copy.progress.clone();
    let outcome = stop.before(Box::pin(sync(global, &args, &paths, options, &state))).await;
    if let Some(client) = state.client.get() {
        client.release_uncommitted(CLEANUP_DEADLINE).await;
        if outcome.is_none() {
            // Otherwise the lock of a receive lasts until it expires.
            tokio::time::timeout(CLEANUP_DEADLINE, client.namespace().locks().finish_requests()).await.ok();
        }
    }
    if let Some(bucket) = state.bucket.get() {
        bucket.finish_aborts().await;
    }
    let Some(synced) = outcome else {
        let next_step = "the same command continues; it skips what is complete";
        return summary.interrupted(&progress, target_text(&paths), next_step);
    };
    let style = ReportStyle { command: "sync", is_json: args.json, is_dry_run: args.dry_run, is_quiet: global.quiet };
    match synced? {
        SyncResult::Files(report, dangling) => {
            let shown = show_report(report, &paths, summary, style);
            warn_of_dangling(&dangling);
            shown
        }
        SyncResult::Snapshot(report) => show_snapshot_report(*report, &paths, summary, style),
    }
}

fn show_snapshot_report(
    mut report: SnapshotSyncReport,
    paths: &SyncPaths,
    summary: Summary,
    style: ReportStyle,
) -> CommandResult {
    let mut files = ObjectReport::default();
    files.sync = std::mem::take(&mut report.sync);
    if style.is_json {
        json::print(&json::object! {
            #[serde(flatten)]
            files: report_json(&files, style.is_dry_run),
            #[serde(flatten)]
            snapshot: snapshots::snapshot_json(&report),
        })?;
        return report_failures(style.command, files.sync, paths);
    }

    let shown = show_report(files, paths, summary, style);
    if report.shared_files > 0 && !style.is_quiet {
        note!("{} shared with the latest snapshot", output::counted(report.shared_files, "file", "files"));
    }
    match report.digest {
        Some(digest) if !style.is_quiet => note!("{} is complete; digest {digest}", target_text(paths)),
        None if !style.is_dry_run => {
            note!("{} was not completed; the same command retries the failed files", target_text(paths))
        }
        _ => {}
    }
    shown
}

/// Finds out what is on which side, and the flags that lead to the cluster.
async fn find_paths(global: &GlobalArgs, args: &SyncArgs) -> CommandResult<(GlobalArgs, SyncPaths)> {
    let urls = (parse_url(&args.source)?, parse_url(&args.target)?);
    check_flags(urls != (None, None), &args.bucket, &[])?;
    let (source, target) = (marked_url(&args.source), marked_url(&args.target));
    match urls {
        (Some(_), Some(_)) => Err(not_in_torchfs("copy into TorchFS first, and then out of it")),
        (Some(source), None) => {
            let (global, target) = beside_url(global, &target).await?;
            Ok((global, SyncPaths::FromObjects { source, target }))
        }
        (None, Some(target)) => {
            let (global, source) = beside_url(global, &source).await?;
            Ok((global, SyncPaths::ToObjects { source, target }))
        }
        (None, None) => {
            if let (Some(source), Some(target)) = (marked_or_mounted(&source).await?, marked_or_mounted(&target).await?)
            {
                // Found together, because both must be in one cluster.
                let found = RemotePaths::find(global, &[source, target]).await;
                let RemotePaths { global, paths, .. } = found.map_err(snapshots::suggest_to_meta)?;
                return Ok((global, SyncPaths::Within { source: paths[0].clone(), target: paths[1].clone() }));
            }
            let (global, source) = mark_mounted(global, &source).await?;
            let (global, target) = mark_mounted(&global, &target).await?;
            let paths = SyncPaths::parse(&source, &target);
            let paths = paths.map_err(|(message, hint)| CommandError::usage(message).hint(hint))?;
            refuse_double_slash(args, &paths)?;
            refuse_mounted_bucket(if paths.remote_target().is_some() { &target } else { &source }).await?;
            Ok((global, paths))
        }
    }
}

/// A script with `$PREFIX/$DIR` makes `//` by accident. Only a URL or a mount makes an absolute target local.
fn refuse_double_slash(args: &SyncArgs, paths: &SyncPaths) -> CommandResult {
    let SyncPaths::Down { source, target } = paths else { return Ok(()) };
    if !args.source.as_bytes().starts_with(b"//") || target.is_relative() {
        return Ok(());
    }
    let (target, source) = sync_arguments(target, source);
    let hint = format!("write it as a URL: `{} sync {source} {target}` changes this machine", super::program());
    Err(CommandError::usage("it is unclear which of the two directories is in TorchFS").hint(hint))
}

/// Writes `torchfs:///PATH` as `//PATH`, unless this machine has a directory with that name.
fn marked_url(argument: &OsStr) -> OsString {
    match url_path(argument) {
        Some(path) if !Path::new(argument).exists() => OsString::from_vec([b"/", path.bytes()].concat()),
        _ => argument.to_owned(),
    }
}

/// The path in TorchFS that an argument beside a URL means.
pub async fn beside_url(global: &GlobalArgs, argument: &OsStr) -> CommandResult<(GlobalArgs, RemotePath)> {
    let (global, path) = mark_mounted(global, argument).await?;
    refuse_mounted_bucket(&path).await?;
    if !path.as_bytes().starts_with(b"/") {
        return Err(not_in_torchfs("a path in TorchFS begins with '/', or is below a mountpoint"));
    }
    Ok((global, RemotePath::parse(&path)?))
}

/// What a running `sync` has opened, for the cleanup at its end.
#[derive(Default)]
struct SyncState {
    client: OnceCell<Client>,
    bucket: OnceCell<ObjectTarget>,
    /// The source, with `--to-meta`.
    other_cluster: Option<SnapshotSender>,
}

#[expect(clippy::large_enum_variant, reason = "a command has one")]
enum SyncResult {
    /// With the copied links that dangle in the cluster.
    Files(ObjectReport, LinkCount),
    Snapshot(Box<SnapshotSyncReport>),
}

async fn sync(
    global: &GlobalArgs,
    args: &SyncArgs,
    paths: &SyncPaths,
    options: SyncOptions,
    state: &SyncState,
) -> CommandResult<SyncResult> {
    let client = state.client.get_or_try_init(|| connect(global)).await?;
    let sender = match &state.other_cluster {
        Some(sender) => Some(sender.clone()),
        None => snapshots::find_export(client, args, paths).await?,
    };
    let bar = ProgressDisplay::start("sync", options.copy.progress.clone(), global);
    if let (Some(sender), Some(target)) = (sender, paths.remote_target()) {
        let report = snapshots::receive(client, &sender, target, args, &options).await?;
        return Ok(SyncResult::Snapshot(Box::new(report)));
    }
    if args.force {
        return Err(CommandError::usage("--force applies only when DST is DIR@LABEL and receives a snapshot"));
    }

    let (mut report, mut dangling, access) = (ObjectReport::default(), LinkCount::default(), args.bucket.access());
    match paths {
        SyncPaths::Up { source, target } => {
            let links = if args.dereference { SourceLinks::followed() } else { SourceLinks::default() };
            let outcome = sync_to_cluster_outcome(client, source, target.bytes(), &options, &links).await?;
            if outcome.stop.is_none() && !args.dry_run {
                links.count_dangling(client, target, &mut dangling).await?;
            }
            report.sync = report_with_stop(outcome)?;
        }
        SyncPaths::Down { source, target } => {
            report.sync = sync_from_cluster(client, source.bytes(), target, options).await?;
        }
        SyncPaths::Within { source, target } => {
            let outcome = sync_within_cluster_outcome(client, source.bytes(), target.bytes(), &options).await?;
            report.sync = report_with_stop(outcome)?;
        }
        SyncPaths::FromObjects { source, target } => {
            check_attribute_flags(
                args,
                "to restore an export with its permissions and special files, write DST as DIR@LABEL",
            )?;
            let objects = ObjectSource::open(source, &access)?;
            report = match sync_from_objects(client, &objects, target.bytes(), options).await {
                Err(error) if error.kind() == ErrorKind::NotFound && is_one_object(source, &access).await => {
                    let failure = CommandError::new(Exit::WrongType, "is one object, not a directory");
                    return Err(failure.hint(format!("`{} put` copies it", super::program())).context(source));
                }
                done => done.map_err(copy_failure)?,
            };
        }
        SyncPaths::ToObjects { source, target } => {
            let bucket = state.bucket.get_or_try_init(|| async { ObjectTarget::open(target, &access) }).await?;
            if snapshots::is_export(global, client, args, source).await? {
                let report = export_snapshot(client, source.bytes(), bucket, options).await.map_err(copy_failure)?;
                return Ok(SyncResult::Snapshot(Box::new(report)));
            }
            check_attribute_flags(args, "the export of a whole snapshot keeps permissions and special files")?;
            report = sync_to_objects(client, source.bytes(), bucket, options).await.map_err(copy_failure)?;
        }
    }
    drop(bar);
    if let SyncPaths::Down { source, .. } | SyncPaths::Within { source, .. } | SyncPaths::ToObjects { source, .. } =
        paths
        && !global.quiet
        && !args.json
    {
        note_snapshots_left_out(client, std::slice::from_ref(source)).await;
    }
    Ok(SyncResult::Files(report, dangling))
}

/// Refuses `-p` and `--devices` for a plain copy from or to a URL. Exports and receives imply both.
fn check_attribute_flags(args: &SyncArgs, hint: &str) -> CommandResult {
    let flags = [("-p", args.preserve_permissions), ("--devices", args.devices)];
    let Some((flag, _)) = flags.into_iter().find(|(_, is_given)| *is_given) else { return Ok(()) };
    let message = format!("{flag} does not apply to a plain copy with a URL: objects have only content and a time");
    Err(CommandError::usage(message).hint(hint))
}

/// The report of a sync. A quota or a full cluster becomes its first failure, because the counts are exact then.
pub fn report_with_stop(CopyOutcome { mut report, stop }: CopyOutcome<SyncReport>) -> Result<SyncReport, Error> {
    match stop {
        Some(error) if error.kind() == ErrorKind::NoSpace => report.copied.failed.insert(0, (PathBuf::new(), error)),
        Some(error) => return Err(error),
        None => {}
    }
    Ok(report)
}

async fn is_one_object(url: &ObjectUrl, access: &Access) -> bool {
    matches!(ObjectSource::locate(url, access).await, Ok((_, Some(_))))
}

/// How a report is printed.
#[derive(Clone, Copy, Debug)]
pub struct ReportStyle {
    /// The command, for messages.
    pub command: &'static str,
    pub is_json: bool,
    pub is_dry_run: bool,
    pub is_quiet: bool,
}

/// Prints planned changes, skipped entries, the summary and failures. The error is the exit code of the first failure.
pub fn show_report(mut report: ObjectReport, paths: &SyncPaths, summary: Summary, style: ReportStyle) -> CommandResult {
    let mut out = output::stdout();
    if style.is_json {
        json::write(&mut out, &report_json(&report, style.is_dry_run))?;
    } else {
        for (action, path) in &report.sync.planned {
            let path = if path == Path::new("") { Path::new(".") } else { path };
            write!(out, "{} ", action_text(*action))?;
            out.write_all(&NameStyle::for_stdout().bytes(path.as_os_str().as_bytes()))?;
            writeln!(out)?;
        }
    }
    out.flush()?;
    let (copied, target) = (&report.sync.copied, target_text(paths));
    if !style.is_quiet && !style.is_json {
        if let SyncPaths::Down { source, .. } | SyncPaths::Within { source, .. } = paths {
            note_left_out(source, copied);
        }
        note_skipped(&report.skipped, |path| in_source(paths, path));
    }
    let prefix = if style.is_dry_run { "would copy " } else { "" };
    let text = summary.text(copied.files, copied.bytes);
    summary.show(format_args!("{prefix}{text} to {target}{}", other_counts(&report.sync)));
    if report.is_deletion_skipped {
        note!("nothing was deleted: the list is part of another one, or has lines that are no URLs");
    }
    let failed_urls = abridge_failed_urls(&mut report);
    let outcome = report_failures(style.command, report.sync, paths);
    if let Some(line) = failed_urls {
        note!("{line}");
    }
    outcome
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
        SyncPaths::Up { target, .. } | SyncPaths::Within { target, .. } | SyncPaths::FromObjects { target, .. } => {
            target.to_string()
        }
        SyncPaths::ToObjects { target, .. } => target.to_string(),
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
pub fn report_failures(command: &'static str, report: SyncReport, paths: &SyncPaths) -> CommandResult {
    let mut results = BatchResult::new(command);
    let mut note = |path: PathBuf, error: Error| {
        let is_in_the_way = error.kind() == ErrorKind::IsDirectory;
        let failure = copy_failure(error).context(printable(path.as_os_str().as_bytes()));
        results.note(Err(if is_in_the_way {
            failure.hint("--delete replaces it, unless it has excluded files")
        } else {
            failure
        }))
    };
    for (path, error) in report.copied.failed {
        note(in_source(paths, &path), error)?;
    }
    for (path, error) in report.not_deleted {
        let path = match paths {
            SyncPaths::Up { target, .. } | SyncPaths::Within { target, .. } | SyncPaths::FromObjects { target, .. } => {
                below(target, &path)
            }
            SyncPaths::Down { target, .. } => target.join(path),
            SyncPaths::ToObjects { target, .. } => key_url(target, &path),
        };
        note(path, error)?;
    }
    results.finish()
}

/// The whole path or URL of an entry of the source.
fn in_source(paths: &SyncPaths, path: &Path) -> PathBuf {
    match paths {
        SyncPaths::Up { source, .. } => source.join(path),
        SyncPaths::Down { source, .. } | SyncPaths::Within { source, .. } | SyncPaths::ToObjects { source, .. } => {
            below(source, path)
        }
        SyncPaths::FromObjects { source, .. } => key_url(source, path),
    }
}

/// `sync --json`.
pub fn report_json(
    ObjectReport { sync: report, skipped, failed_urls_file, .. }: &ObjectReport,
    dry_run: bool,
) -> impl Serialize {
    let changes = report
        .planned
        .iter()
        .map(|(action, path)| json::object! { action: action_text(*action), path: path.to_string_lossy() });
    let reasons =
        skipped.iter().map(|(path, reason)| json::object! { path: path.to_string_lossy(), reason: reason.to_string() });
    json::object! {
        dry_run: dry_run,
        copied_files: report.copied.files,
        copied_directories: report.copied.directories,
        copied_others: report.copied.others,
        copied_bytes: report.copied.bytes,
        unchanged: report.unchanged,
        new_attributes: report.updated,
        deleted: report.deleted,
        /// Without --delete. A directory counts once.
        only_in_dst: report.only_in_target,
        failed: report.copied.failed.len() + report.not_deleted.len(),
        /// Only for a dry run.
        changes: changes.collect::<Vec<_>>(),
        /// Only with a URL: entries that the other side cannot have.
        #[serde(flatten)]
        skipped: (!skipped.is_empty()).then(|| json::object! { skipped: reasons.collect::<Vec<_>>() }),
        /// Only if URLs of a list have failed.
        #[serde(flatten)]
        failed_urls: failed_urls_file.as_ref().map(|path| json::object! { failed_urls_file: path.to_string_lossy() }),
    }
}
