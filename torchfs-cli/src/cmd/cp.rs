//! `torchfs cp`: copies files and directories inside TorchFS, like cp(1). The copies share the stored data.

use super::get::{check_sources, note_left_out};
use super::paths::{RemotePaths, expand_sources, marked_or_mounted};
use super::put::report_tree;
use super::snapshot_paths::note_snapshots_left_out;
use super::summary::{REPEAT_HINT, Summary, sync_hint};
use super::{TargetPath, needs_recursive, program, sources_and_target};
use crate::args::{CpArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{json, printable, shell_quoted};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use parking_lot::Mutex;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use torchfs_core::Client;
use torchfs_core::config::url_path;
use torchfs_objects::ObjectUrl;
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::{CopyOutcome, Progress, SourceLink, TreeOptions, TreeReport, copy_tree_outcome};

/// A running `cp`, for the message after an interruption.
#[derive(Default)]
struct CpState {
    progress: Arc<Progress>,
    /// The directory that is being copied, its copy, and the number of sources after it.
    current: Mutex<Option<(RemotePath, RemotePath, usize)>>,
}

/// Copies until done or interrupted.
pub async fn run(global: &GlobalArgs, args: CpArgs, stop: &mut StopSignals) -> CommandResult {
    if args.paths.iter().any(ObjectUrl::is_url) {
        let hint = "`torchfs put URL PATH` copies from a bucket, and `torchfs get PATH URL` into one";
        return Err(CommandError::usage("both sides of `cp` must be in TorchFS").hint(hint));
    }
    let (state, summary) = (CpState::default(), Summary::start(global).unless_json(args.json));
    let outcome = stop.before(Box::pin(copy(global, &args, &state, summary))).await;
    outcome.unwrap_or_else(|| {
        let marked = |path: &RemotePath| shell_quoted(&[b"/", path.bytes()].concat());
        let flags = if args.preserve_permissions { "-p " } else { "" };
        let next_step = match &*state.current.lock() {
            Some((source, target, left)) => sync_hint(flags, &marked(source), &marked(target), *left),
            None => REPEAT_HINT.to_owned(),
        };
        let target = printable(args.paths.last().map(|path| path.as_bytes()).unwrap_or_default());
        summary.interrupted(&state.progress, target, next_step)
    })
}

async fn copy(global: &GlobalArgs, args: &CpArgs, state: &CpState, summary: Summary) -> CommandResult {
    let mut results = BatchResult::new("cp");
    let RemotePaths { client, paths, .. } = match RemotePaths::find(global, &args.paths).await {
        Err(failure) if failure.exit == Exit::Usage => return Err(with_other_command(failure, args).await),
        found => found?,
    };
    let (sources, mut shown) = sources_and_target(&paths)?;
    let sources: Vec<RemotePath> = sources.iter().zip(&args.paths).map(with_final_dot).collect();
    let sources = expand_sources(&client, &sources, &mut results).await?;
    if sources.is_empty() {
        return results.finish();
    }
    let targets = TargetPath::find(&client, shown.clone(), sources.len()).await?;
    check_sources(&client, &sources).await?;
    let options = TreeOptions {
        progress: state.progress.clone(),
        source_link: if args.recursive { SourceLink::Copy } else { SourceLink::Follow },
        preserve_permissions: args.preserve_permissions,
        ..TreeOptions::default()
    };
    let bar = ProgressDisplay::start("cp", state.progress.clone(), global);
    let (mut total, mut failed, mut trees) = (TreeReport::default(), 0, Vec::new());
    for (number, source) in sources.iter().enumerate() {
        let target = match (&targets, source.file_name()) {
            // `DIR/.` means the content of DIR.
            (TargetPath::Into(directory), None) => directory.clone(),
            (target, name) => target.path(name)?,
        };
        let stop_failure = |error| CommandError::from(error).context(format!("{source} to {target}"));
        let copied = async {
            let kind = source_kind(&client, source, options.source_link).await?;
            let is_tree = kind == Some(FileKind::Directory);
            if is_tree && !args.recursive {
                return Err(needs_recursive());
            }
            // A link replaces a link.
            if kind != Some(FileKind::Symlink) {
                targets.check_unnamed(&client, &target).await?;
            }
            *state.current.lock() = is_tree.then(|| (source.clone(), target.clone(), sources.len() - number - 1));
            copy_tree_outcome(&client, &with_slash(source), target.bytes(), options.clone()).await.map_err(stop_failure)
        };
        let copied = copied.await;
        if sources.len() == 1 {
            shown = target.clone();
        }
        let Some(CopyOutcome { report, stop }) = results.check(source, copied)? else {
            failed += 1;
            continue;
        };
        if !global.quiet && !args.json {
            note_left_out(source, &report);
            trees.extend((report.directories > 0).then(|| source.clone()));
        }
        total.add_counts(&report);
        failed += report.failed.len() + usize::from(stop.is_some());
        results.note(stop.map_or(Ok(()), |error| Err(stop_failure(error))))?;
        results.note(report_tree("cp", report, Path::to_path_buf))?;
    }
    drop(bar);
    note_snapshots_left_out(&client, &trees).await;
    if args.json {
        json::print(&json::object! {
            copied_files: total.files,
            copied_directories: total.directories,
            copied_others: total.others,
            copied_bytes: total.bytes,
            /// Sources and entries below them. Their errors are on stderr.
            failed: failed,
        })?;
    }
    summary.show_copied(&state.progress, shown, &results);
    results.finish()
}

/// Proposes `put` if all sources are on this machine, and `get` if only the target is.
async fn with_other_command(failure: CommandError, args: &CpArgs) -> CommandError {
    let mut is_local = Vec::new();
    for (number, path) in args.paths.iter().enumerate() {
        let (local, is_target) = (Path::new(path), number + 1 == args.paths.len());
        let may_be_local = local.is_relative() && url_path(path).is_none() && (is_target || local.exists());
        is_local.push(may_be_local && matches!(marked_or_mounted(path).await, Ok(None)));
    }
    let (command, direction) = match is_local.split_last() {
        Some((false, sources)) if !sources.contains(&false) => ("put", "from"),
        Some((true, sources)) if !sources.contains(&true) => ("get", "to"),
        _ => return failure,
    };
    let flags = [(args.recursive, "-r"), (args.preserve_permissions, "-p")];
    let flags = flags.into_iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| flag.to_owned());
    let words: Vec<String> = flags.chain(args.paths.iter().map(|path| shell_quoted(path.as_bytes()))).collect();
    let command = format!("{} {command} {}", program(), words.join(" "));
    failure.hint(format!("`{command}` copies {direction} this machine; a path in TorchFS begins with '/'"))
}

/// Restores the `.` at the end of an argument, which the path of a directory in a mount has lost.
fn with_final_dot((path, argument): (&RemotePath, &OsString)) -> RemotePath {
    let last = argument.as_bytes().rsplit(|&byte| byte == b'/').find(|name| !name.is_empty());
    if matches!(last, Some(b"." | b"..")) && path.file_name().is_some() { path.join(b".") } else { path.clone() }
}

/// The path as it was given. With a `/` at its end, a link means its directory.
fn with_slash(path: &RemotePath) -> Vec<u8> {
    let slash: &[u8] = if path.has_trailing_slash() { b"/" } else { b"" };
    [path.bytes(), slash].concat()
}

/// What a source is copied as. The copy reports one that does not exist.
async fn source_kind(client: &Client, source: &RemotePath, link: SourceLink) -> CommandResult<Option<FileKind>> {
    let is_followed = link == SourceLink::Follow || source.has_trailing_slash();
    let found = if is_followed { client.stat(source.bytes()).await } else { client.lstat(source.bytes()).await };
    Ok(found.if_found()?.map(|attr| attr.kind))
}
