//! `torchfs get`: copies files and directories out of TorchFS.

use super::cat::to_stdout;
use super::objects::{check_flags, not_in_torchfs, parse_url};
use super::paths::{RemotePaths, check_distinct_names};
use super::put::report_tree;
use super::snapshot_paths::note_snapshots_left_out;
use super::summary::{REPEAT_HINT, Summary, sync_arguments, sync_hint};
use super::{ArgumentLinks, needs_recursive, sources_and_target, versions};
use crate::args::{GetArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::printable;
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use parking_lot::Mutex;
use rustix::fs::{OFlags, PROC_SUPER_MAGIC, statfs};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::{Client, IoContext};
use torchfs_objects::ObjectUrl;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::settings::LINKS_FOLLOWED_MAX;
use torchfs_transfer::{Progress, TreeOptions, TreeReport, get_stream, get_tree};

/// A running `get`, for the message after an interruption.
#[derive(Default)]
struct GetState {
    progress: Arc<Progress>,
    /// The source that is being copied, its copy, and the number of sources after it.
    current: Mutex<Option<(RemotePath, PathBuf, usize)>>,
}

/// The target, if it is a URL. Fails with `Usage` if a source is a URL, or a flag does not apply.
pub fn target_url(args: &GetArgs) -> CommandResult<Option<ObjectUrl>> {
    let (sources, target) = sources_and_target(&args.paths)?;
    if sources.iter().any(ObjectUrl::is_url) {
        return Err(not_in_torchfs("`torchfs put URL PATH` copies objects into TorchFS"));
    }
    let url = parse_url(&target)?;
    check_flags(url.is_some(), &args.bucket, &[("-p", args.preserve_permissions), ("--devices", args.devices)])?;
    Ok(url)
}

/// Copies until done or interrupted.
pub async fn run(global: &GlobalArgs, args: GetArgs, stop: &mut StopSignals) -> CommandResult {
    let (state, summary) = (GetState::default(), Summary::start(global));
    let target = printable(args.paths.last().map(|path| path.as_bytes()).unwrap_or_default());
    let flags = [(args.preserve_permissions, "-p "), (args.devices, "--devices ")];
    let flags: String = flags.into_iter().filter(|(is_given, _)| *is_given).map(|(_, flag)| flag).collect();
    let is_recursive = args.recursive;
    let outcome = stop.before(get(global, args, &state, summary)).await;
    outcome.unwrap_or_else(|| {
        let next_step = match &*state.current.lock() {
            Some((source, target, left)) if is_recursive => {
                let (target, source) = sync_arguments(target, source);
                sync_hint(&flags, &source, &target, *left)
            }
            _ => REPEAT_HINT.to_owned(),
        };
        summary.interrupted(&state.progress, target, next_step)
    })
}

async fn get(global: &GlobalArgs, args: GetArgs, state: &GetState, summary: Summary) -> CommandResult {
    let (sources, target) = sources_and_target(&args.paths)?;
    let mut results = BatchResult::new("get");
    let RemotePaths { client, paths: sources, .. } = RemotePaths::expand(global, sources, &mut results).await?;
    if sources.is_empty() {
        return results.finish();
    }
    if target == "-" {
        for source in &sources {
            results.note(to_stdout(&client, source).await.map_err(|failure| failure.context(source)))?;
        }
        return results.finish();
    }
    let local = GetTarget::find(&target, sources.len())?;
    check_sources(&client, &sources).await?;
    let (preserve_permissions, devices) = (args.preserve_permissions, args.devices);
    let options =
        TreeOptions { preserve_permissions, devices, progress: state.progress.clone(), ..TreeOptions::default() };
    let links = ArgumentLinks::for_recursive(args.recursive);
    let bar = ProgressDisplay::start("get", options.progress.clone(), global);
    let (mut shown, mut trees) = (PathBuf::from(target), Vec::new());
    for (number, source) in sources.iter().enumerate() {
        if let (Ok(target), false) = (local.path(source), matches!(local, GetTarget::Stream(_))) {
            *state.current.lock() = Some((source.clone(), target.clone(), sources.len() - number - 1));
            shown = if sources.len() == 1 { target } else { shown };
        }
        let copied = one(global, &client, source, &local, links, &options, &mut trees).await;
        results.note(copied.map_err(|failure| failure.context(source)))?;
    }
    drop(bar);
    note_snapshots_left_out(&client, &trees).await;
    if !matches!(local, GetTarget::Stream(_)) {
        let shown = printable(shown.as_os_str().as_bytes());
        summary.show_copied(&state.progress, shown, &results);
    }
    results.finish()
}

/// Refuses different files with the same name. Directories are merged, as by cp(1).
pub async fn check_sources(client: &Client, sources: &[RemotePath]) -> CommandResult {
    if check_distinct_names(sources.iter().filter_map(RemotePath::file_name)).is_ok() {
        return Ok(());
    }
    let mut files = BTreeSet::new();
    for source in sources {
        if !client.lstat(source.bytes()).await.is_ok_and(|attr| attr.kind == FileKind::Directory) {
            files.insert(source);
        }
    }
    check_distinct_names(files.into_iter().filter_map(RemotePath::file_name))
}

/// Copies a source. Adds it to `trees` if it is a directory whose snapshots are worth a remark.
async fn one(
    global: &GlobalArgs,
    client: &Client,
    source: &RemotePath,
    target: &GetTarget,
    links: ArgumentLinks,
    options: &TreeOptions,
    trees: &mut Vec<RemotePath>,
) -> CommandResult {
    if let GetTarget::Stream(path) = target {
        return to_stream(client, source, path).await;
    }
    let target = target.path(source)?;
    if let Some(version) = client.named_version(source.bytes()).await? {
        versions::copy_out(client, &version, &target).await?;
        options.progress.files.fetch_add(1, Relaxed);
        options.progress.bytes.fetch_add(version.attr.size, Relaxed);
        return Ok(());
    }
    let content = match links {
        ArgumentLinks::Copy => source.clone(),
        ArgumentLinks::Follow => followed_file(client, source).await?,
    };
    let report = get_tree(client, content.bytes(), &target, options.clone()).await?;
    if !global.quiet {
        note_left_out(source, &report);
        trees.extend((report.directories > 0).then(|| source.clone()));
    }
    report_tree("get", report, |path| below(source, path.strip_prefix(&target).unwrap_or(Path::new(""))))
}

/// Reports what was left out of the copy because it could grant rights to other users of this machine.
pub fn note_left_out(source: &RemotePath, report: &TreeReport) {
    let (setuid, devices) = (report.setuid_removed, report.devices_skipped);
    if setuid > 0 {
        note!("{source}: {setuid} copied without setuid or setgid bit; -p keeps it");
    }
    if devices > 0 {
        note!("{source}: {devices} device nodes skipped; --devices copies them");
    }
}

/// Writes the content of a file into an existing pipe, device or descriptor.
async fn to_stream(client: &Client, source: &RemotePath, target: &Path) -> CommandResult {
    let shown = || format!("write to {}", target.display());
    let found = tokio::fs::symlink_metadata(target).await.io(shown)?;
    let mut options = tokio::fs::OpenOptions::new();
    if !found.is_symlink() {
        // Prevents replacing it by a link in the meantime.
        options.custom_flags(OFlags::NOFOLLOW.bits() as i32);
    } else if found.uid() != 0 && found.uid() != rustix::process::geteuid().as_raw() {
        let message = format!("{} is a link of another user that leads to a device or pipe", target.display());
        return Err(
            CommandError::new(Exit::Permission, message).hint("use the path it leads to, or remove the link first")
        );
    }
    // The shell has truncated the file behind a descriptor, unless it is to be appended to.
    let is_file = tokio::fs::metadata(target).await.io(shown)?.is_file();
    let mut stream = options.write(true).append(is_file).open(target).await.io(shown)?;
    match client.named_version(source.bytes()).await? {
        Some(version) => versions::write_content(client, &version, &mut stream, target).await,
        None => Ok(get_stream(client, source.bytes(), &mut stream).await.map(drop)?),
    }
}

/// The path in TorchFS of a file below a directory, for messages.
pub fn below(directory: &RemotePath, path: &Path) -> PathBuf {
    let directory = Path::new(OsStr::from_bytes(directory.bytes()));
    if path == Path::new("") { directory.to_owned() } else { directory.join(path) }
}

/// Follows links to a file. A directory is an error.
async fn followed_file(client: &Client, path: &RemotePath) -> CommandResult<RemotePath> {
    let mut path = path.clone();
    for _ in 0..LINKS_FOLLOWED_MAX {
        let attr = client.lstat(path.bytes()).await?;
        match attr.kind {
            FileKind::Directory => return Err(needs_recursive()),
            FileKind::Symlink => {}
            _ => return Ok(path),
        }
        let target = client.namespace().read_link(attr.ino).await?;
        path = if target.starts_with(b"/") { RemotePath::from_bytes(target) } else { path.parent().join(&target) };
    }
    Err(CommandError::new(Exit::Failed, "too many symbolic links"))
}

/// Whether a path is a link to an open descriptor, like /dev/stdout. A copy must not replace it.
fn is_descriptor(path: &Path) -> bool {
    let mut link = path.to_owned();
    for _ in 0..LINKS_FOLLOWED_MAX {
        let Ok(target) = link.read_link() else { return false };
        link.set_file_name(".");
        if statfs(&link).is_ok_and(|found| found.f_type == PROC_SUPER_MAGIC) {
            return path.exists();
        }
        link.push(target);
    }
    false
}

/// The local target, interpreted as by cp(1).
#[derive(Debug)]
enum GetTarget {
    Into(PathBuf),
    As(PathBuf),
    /// An existing pipe, device or open descriptor, which receives the bytes.
    Stream(PathBuf),
}

impl GetTarget {
    fn find(target: &OsStr, sources: usize) -> CommandResult<GetTarget> {
        let path = PathBuf::from(target);
        let has_trailing_slash = target.as_bytes().ends_with(b"/");
        if path.is_dir() {
            return Ok(GetTarget::Into(path));
        }
        if sources == 1 && !has_trailing_slash {
            // With links followed: the link of a pipe in /dev/fd leads to no path.
            let is_stream = std::fs::metadata(&path).is_ok_and(|found| !found.is_file()) || is_descriptor(&path);
            return Ok(if is_stream { GetTarget::Stream(path) } else { GetTarget::As(path) });
        }
        let shown = path.display();
        if path.exists() {
            return Err(CommandError::new(Exit::WrongType, format!("{shown} is not a directory")));
        }
        let failure = CommandError::new(Exit::NotFound, format!("no directory {shown} on this machine"));
        Err(failure.hint(format!("create it first: mkdir -p {shown}")))
    }

    fn path(&self, source: &RemotePath) -> CommandResult<PathBuf> {
        match (self, source.file_name()) {
            (GetTarget::As(path) | GetTarget::Stream(path), _) => Ok(path.clone()),
            (GetTarget::Into(directory), Some(name)) => Ok(directory.join(name)),
            // `get -r / DIR` copies the content of the root into DIR.
            (GetTarget::Into(directory), None) => Ok(directory.clone()),
        }
    }
}
