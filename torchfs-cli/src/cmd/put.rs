//! `torchfs put`: copies files, directories, objects and the output of pipes and devices into TorchFS.

use super::objects::{
    abridge_failed_urls, check_flags, copy_failure, key_url, not_in_torchfs, note_failed, note_skipped, parse_url,
};
use super::paths::{check_distinct_names, find_path};
use super::summary::{REPEAT_HINT, Summary, sync_arguments, sync_hint, warn_of_dangling};
use super::{ArgumentLinks, CLEANUP_DEADLINE, TargetPath, check_stdin, needs_recursive, sources_and_target};
use crate::args::{GlobalArgs, PutArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{count_text, printable, shell_quoted};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use futures::TryStreamExt;
use futures::future::join_all;
use parking_lot::Mutex;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{self, Poll};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::OnceCell;
use torchfs_core::config::url_path;
use torchfs_core::{Client, IoContext};
use torchfs_objects::{Access, ObjectSource, ObjectUrl};
use torchfs_protocol::meta::Name;
use torchfs_transfer::{CopyOutcome, LinkCount, Progress, SourceLinks, TreeOptions, TreeReport};
use torchfs_transfer::{put_object, put_objects, put_stream, put_tree_outcome};

/// Permissions of a file from stdin or another stream, before the umask.
const STREAM_MODE: u32 = 0o666;

/// Names in a source that are looked up to recognize an earlier copy.
const COMPARED_NAMES_MAX: usize = 16;

/// A running `put`, for the messages at its end.
#[derive(Default)]
struct PutState {
    client: OnceCell<Client>,
    progress: Arc<Progress>,
    /// The source that is being copied, its copy, and the number of sources after it.
    current: Mutex<Option<(PathBuf, RemotePath, usize)>>,
    /// The same for a prefix of objects.
    current_prefix: Mutex<Option<(ObjectUrl, RemotePath, usize)>>,
    /// The links of each local source, and its copy. One may lead into the copy of a later source.
    links: Mutex<Vec<(SourceLinks, RemotePath)>>,
}

impl PutState {
    /// How to continue after an interruption.
    fn next_step(&self, flags: &str) -> String {
        if let Some((url, target, left)) = &*self.current_prefix.lock() {
            let (source, target) = (shell_quoted(url.to_string().as_bytes()), shell_quoted(target.bytes()));
            return sync_hint(flags, &source, &target, *left);
        }
        match &*self.current.lock() {
            Some((source, target, left)) if source.is_dir() => {
                let (source, target) = sync_arguments(source, target);
                sync_hint(flags, &source, &target, *left)
            }
            _ => REPEAT_HINT.to_owned(),
        }
    }
}

/// Copies until done or interrupted, then deletes uncommitted data in the cluster.
pub async fn run(global: &GlobalArgs, args: PutArgs, stop: &mut StopSignals) -> CommandResult {
    let (state, summary) = (PutState::default(), Summary::start(global));
    let target = printable(args.paths.last().map(|path| path.as_bytes()).unwrap_or_default());
    let flags = if args.preserve_permissions { "-p ".to_owned() } else { args.bucket.flags_text() };
    let flags = if args.dereference { format!("-L {flags}") } else { flags };
    let outcome = stop.before(Box::pin(put(global, args, &state, summary))).await;
    if let Some(client) = state.client.get() {
        client.release_uncommitted(CLEANUP_DEADLINE).await;
    }
    outcome.unwrap_or_else(|| summary.interrupted(&state.progress, target, state.next_step(&flags)))
}

async fn put(global: &GlobalArgs, args: PutArgs, state: &PutState, summary: Summary) -> CommandResult {
    let (sources, target) = sources_and_target(&args.paths)?;
    if ObjectUrl::is_url(&target) {
        return Err(not_in_torchfs("`torchfs get PATH URL` copies files of TorchFS into a bucket"));
    }
    if let Some(source) = sources.iter().find(|source| url_path(source).is_some() && !Path::new(source).exists()) {
        let failure = CommandError::usage("is in TorchFS, but `put` copies from this machine or from a bucket");
        let hint = "`torchfs cp` copies inside TorchFS, and shares the stored data";
        return Err(failure.hint(hint).context(printable(source.as_bytes())));
    }
    let urls = sources.iter().map(|source| parse_url(source)).collect::<CommandResult<Vec<_>>>()?;
    let local_flags = [("-p", args.preserve_permissions), ("-L", args.dereference)];
    check_flags(urls.iter().any(Option::is_some), &args.bucket, &local_flags)?;
    let (client, target) = find_path(global, &target).await?;
    // Never set before.
    drop(state.client.set(client.clone()));
    let options = TreeOptions {
        preserve_permissions: args.preserve_permissions,
        progress: state.progress.clone(),
        ..TreeOptions::default()
    };
    let mut shown = target.clone();
    let target = TargetPath::find(&client, target, sources.len()).await?;
    // cp(1) merges directories.
    check_distinct_names(sources.iter().zip(&urls).filter_map(|(source, url)| match url {
        Some(url) => url.name().map(OsStr::new),
        None => Path::new(source).file_name().filter(|_| !Path::new(source).is_dir()),
    }))?;
    let links = ArgumentLinks::for_recursive(args.recursive);
    let (access, is_quiet, is_dereferenced) = (args.bucket.access(), global.quiet, args.dereference);
    let copy = PutCommand { client, target, links, options, state, access, is_quiet, is_dereferenced };
    let bar = ProgressDisplay::start("put", copy.options.progress.clone(), global);
    let (mut results, mut hints) = (BatchResult::new("put"), Vec::new());
    for (number, source) in sources.iter().enumerate() {
        let left = sources.len() - number - 1;
        results.note(match &urls[number] {
            Some(url) => copy.objects(url, left).await,
            None if source == "-" => copy.stdin().await,
            None => copy.local(source, left).await,
        })?;
        if let Some((_, target, _)) = state.current_prefix.lock().take().filter(|_| sources.len() == 1) {
            shown = target;
        }
        let copied = state.current.lock().take().filter(|_| sources.len() == 1);
        if let Some((source, target, _)) = copied {
            hints.extend(copy.nested_hint(&source, &target).await);
            shown = target;
        }
    }
    drop(bar);
    summary.show_copied(&state.progress, shown, &results);
    hints.iter().for_each(|hint| summary.show(format_args!("  hint: {hint}")));
    let (copies, mut dangling) = (std::mem::take(&mut *state.links.lock()), LinkCount::default());
    for (links, target) in copies {
        results.check(&target, links.count_dangling(&copy.client, &target, &mut dangling).await)?;
    }
    warn_of_dangling(&dangling);
    results.finish()
}

/// Settings for all sources.
struct PutCommand<'a> {
    client: Client,
    target: TargetPath,
    links: ArgumentLinks,
    options: TreeOptions,
    state: &'a PutState,
    access: Access,
    is_quiet: bool,
    is_dereferenced: bool,
}

impl PutCommand<'_> {
    async fn stdin(&self) -> CommandResult {
        let path = match &self.target {
            TargetPath::As(path) => path,
            TargetPath::Into(directory) => {
                return Err(
                    CommandError::new(Exit::WrongType, "is a directory: stdin needs a file name").context(directory)
                );
            }
        };
        check_stdin()?;
        self.stream(tokio::io::stdin(), path).await
    }

    /// Stores a stream as a file.
    async fn stream(&self, reader: impl AsyncRead + Unpin + Send, path: &RemotePath) -> CommandResult {
        let reader = CountingReader { reader, progress: self.options.progress.clone() };
        let stored = put_stream(&self.client, reader, path.bytes(), STREAM_MODE).await;
        stored.map_err(|error| CommandError::from(error).context(path))?;
        self.options.progress.files.fetch_add(1, Relaxed);
        Ok(())
    }

    /// A hint if a directory was copied into one that looks like an earlier copy of it. For cp(1) that is right, but a
    /// loader of images finds a further class.
    async fn nested_hint(&self, source: &Path, target: &RemotePath) -> Option<String> {
        let TargetPath::Into(directory) = &self.target else { return None };
        if directory == target || !source.symlink_metadata().is_ok_and(|found| found.is_dir()) {
            return None;
        }
        let names = source.read_dir().ok()?.take(COMPARED_NAMES_MAX).flatten().map(|entry| entry.file_name());
        let copies: Vec<RemotePath> = names.map(|name| directory.join(name.as_bytes())).collect();
        let found = join_all(copies.iter().map(|copy| self.client.lstat(copy.bytes()))).await;
        let is_copy = !found.is_empty() && found.iter().all(Result::is_ok);
        if directory.file_name() != target.file_name() && !is_copy {
            return None;
        }
        let (source, directory_text) = sync_arguments(source, directory);
        let command = format!("{} sync {source} {directory_text}", super::program());
        Some(format!("{directory} existed, so {target} is a directory in it; `{command}` updates {directory} itself"))
    }

    /// Copies an object, or all below a prefix.
    async fn objects(&self, url: &ObjectUrl, left: usize) -> CommandResult {
        let (source, object) = ObjectSource::locate(url, &self.access).await.map_err(copy_failure)?;
        let target = match (&self.target, url.name()) {
            (TargetPath::Into(directory), None) if object.is_none() => directory.clone(),
            (_, Some(name)) if Name::new(name).is_err() => self.target.path(None)?,
            (_, name) => self.target.path(name.map(OsStr::new))?,
        };
        self.target.check_unnamed(&self.client, &target).await?;
        let (client, options) = (&self.client, self.options.clone());
        let copied = match object {
            Some(object) => put_object(client, &source, object, target.bytes(), options).await,
            None if self.links == ArgumentLinks::Copy => {
                *self.state.current_prefix.lock() = Some((url.clone(), target.clone(), left));
                put_objects(client, &source, target.bytes(), options).await
            }
            None if url.list_path().is_some() || has_objects(&source).await? => {
                return Err(needs_recursive().context(url));
            }
            None => return Err(CommandError::new(Exit::NotFound, "no such object").context(url)),
        };
        let (mut report, name) = (copied.map_err(copy_failure)?, |key: &Path| key_url(source.url(), key));
        if !self.is_quiet {
            note_skipped(&report.skipped, name);
            if report.sync.unchanged > 0 {
                note!("{url}: {} unchanged", count_text(report.sync.unchanged));
            }
        }
        let mut results = BatchResult::new("put");
        let failed_urls = abridge_failed_urls(&mut report);
        note_failed(&mut results, report.sync.copied.failed, name)?;
        if let Some(line) = failed_urls {
            note!("{line}");
        }
        results.finish()
    }

    async fn local(&self, source: &OsStr, left: usize) -> CommandResult {
        let shown = printable(source.as_bytes());
        let source = local_source(source, self.links).map_err(|failure| failure.context(&shown))?;
        let target = match (&self.target, name_of(&source.named)) {
            // `DIR/.` means the content of DIR.
            (TargetPath::Into(directory), None) => directory.clone(),
            (target, name) => target.path(name)?,
        };
        // A link replaces a link.
        if self.is_dereferenced || source.kind == SourceKind::Stream || !source.content.is_symlink() {
            self.target.check_unnamed(&self.client, &target).await?;
        }
        *self.state.current.lock() = Some((source.named.clone(), target.clone(), left));
        if source.kind == SourceKind::Stream {
            let opened = tokio::fs::File::open(&source.named).await.io(|| "on this machine");
            return self.stream(opened.map_err(|error| CommandError::from(error).context(&shown))?, &target).await;
        }
        let links = if self.is_dereferenced { SourceLinks::followed() } else { SourceLinks::default() };
        let copied =
            put_tree_outcome(&self.client, &source.content, target.bytes(), self.options.clone(), links.clone());
        let failure = |error| CommandError::from(error).context(format!("{shown} to {target}"));
        let CopyOutcome { report, stop } = copied.await.map_err(failure)?;
        let reported = report_tree("put", report, Path::to_path_buf);
        if let Some(error) = stop {
            return Err(failure(error));
        }
        self.state.links.lock().push((links, target));
        reported
    }
}

async fn has_objects(source: &ObjectSource) -> CommandResult<bool> {
    Ok(source.list().try_next().await.map_err(copy_failure)?.is_some())
}

/// A source on this machine.
struct LocalSource {
    /// The path as given, which determines the name of the copy.
    named: PathBuf,
    /// The path that is copied.
    content: PathBuf,
    kind: SourceKind,
}

/// How a source is copied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SourceKind {
    /// As a file, directory or special file.
    Tree,
    /// As a file with the bytes read from a pipe or device, without `-r`.
    Stream,
}

fn local_source(source: &OsStr, links: ArgumentLinks) -> CommandResult<LocalSource> {
    let named = PathBuf::from(source);
    let is_link = std::fs::symlink_metadata(&named).io(|| "on this machine")?.is_symlink();
    if links == ArgumentLinks::Copy {
        // As in POSIX, `link/` and `link/.` mean the directory.
        let is_behind_link = !is_link && named.components().as_path().is_symlink();
        let content = if is_behind_link { named.canonicalize().io(|| "on this machine")? } else { named.clone() };
        return Ok(LocalSource { named, content, kind: SourceKind::Tree });
    }
    // The link is not resolved to a path: the link of a pipe in /dev/fd leads to no path.
    let found = std::fs::metadata(&named).io(|| "on this machine")?;
    if found.is_dir() {
        return Err(needs_recursive());
    }
    if !found.is_file() {
        return Ok(LocalSource { content: named.clone(), named, kind: SourceKind::Stream });
    }
    let content = if is_link { named.canonicalize().io(|| "on this machine")? } else { named.clone() };
    Ok(LocalSource { named, content, kind: SourceKind::Tree })
}

/// The name of the copy: the last component, unless that is `.` or `..`. [`Path::file_name`] would skip a `.`.
fn name_of(path: &Path) -> Option<&OsStr> {
    let last = path.as_os_str().as_bytes().rsplit(|&byte| byte == b'/').find(|name| !name.is_empty());
    last.filter(|name| !matches!(*name, b"." | b"..")).map(OsStr::from_bytes)
}

/// Counts the bytes that pass through.
struct CountingReader<R> {
    reader: R,
    progress: Arc<Progress>,
}

impl<R: AsyncRead + Unpin> AsyncRead for CountingReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.reader).poll_read(cx, buffer);
        let read = (buffer.filled().len() - before) as u64;
        self.progress.bytes_total.fetch_add(read, Relaxed);
        self.progress.bytes.fetch_add(read, Relaxed);
        polled
    }
}

/// Reports the files that could not be copied, by their source path. The first one sets the exit code.
pub fn report_tree(command: &'static str, report: TreeReport, source: impl Fn(&Path) -> PathBuf) -> CommandResult {
    let mut results = BatchResult::new(command);
    for (path, error) in report.failed {
        results.note(Err(CommandError::from(error).context(printable(source(&path).as_os_str().as_bytes()))))?;
    }
    results.finish()
}
