//! Decides which file a path on the command line means, for all commands. `torchfs --help` explains the rules.

mod mounted;

pub use mounted::{MountPath, cluster_mounts, mount_error, only_mount};
pub use torchfs_core::client::PatternScope;

use super::clusters::{given_metas, metas, note_cluster, program};
use super::{blocking, connect, stat_if_exists};
use crate::args::{GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{printable, shell_quoted};
use mounted::explain_mount_error;
use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::time::Duration;
use torchfs_core::config::local_path::{path_without_links, real_path};
use torchfs_core::config::mount_table::{bucket_url_of, require_cluster};
use torchfs_core::config::{self, LocatedPath, mount_of};
use torchfs_core::namespace::has_source_syntax;
use torchfs_core::{Client, ErrorKind};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::FileKind;

/// Deadline for finding a path in a mount. The mount waits for the cluster for longer.
const DEADLINE: Duration = Duration::from_secs(20);

/// The paths in TorchFS that arguments mean, and their cluster.
pub struct RemotePaths {
    pub client: Client,
    /// The flags that lead to the cluster.
    pub global: GlobalArgs,
    /// In the order of the arguments.
    pub paths: Vec<RemotePath>,
}

impl RemotePaths {
    /// Finds out what the arguments mean, and connects to their cluster.
    /// Fails with `Usage` if a path is in no TorchFS, may mean two files, or is in another cluster than the others.
    pub async fn find<S: AsRef<OsStr>>(global: &GlobalArgs, args: &[S]) -> CommandResult<RemotePaths> {
        let given: Vec<OsString> = args.iter().map(|arg| arg.as_ref().to_owned()).collect();
        let locating = blocking(move || given.iter().map(|arg| locate(arg)).collect::<CommandResult<Vec<_>>>());
        let located = within_deadline(locating).await?;
        let is_mounted = located.iter().any(|located| located.mount.is_some());
        let meta = if is_mounted { cluster_of(global, &located)? } else { global.meta.clone() };
        let global = GlobalArgs { meta, ..global.clone() };
        note_cluster(&global);
        let client = connect(&global).await?;
        for (arg, located) in args.iter().zip(&located) {
            check_meaning(&client, arg.as_ref(), located).await?;
        }
        Ok(RemotePaths { client, global, paths: located.into_iter().map(|located| located.path).collect() })
    }

    /// Like [`RemotePaths::find`], and replaces patterns by the paths that match. Reports patterns without a match.
    pub async fn expand<S: AsRef<OsStr>>(
        global: &GlobalArgs,
        args: &[S],
        results: &mut BatchResult,
    ) -> CommandResult<RemotePaths> {
        let found = RemotePaths::find(global, args).await?;
        let paths = expand_sources(&found.client, &found.paths, results).await?;
        Ok(RemotePaths { paths, ..found })
    }

    /// Like [`RemotePaths::expand`], for a command that changes its paths.
    pub async fn expand_to_change<S: AsRef<OsStr>>(
        global: &GlobalArgs,
        args: &[S],
        results: &mut BatchResult,
    ) -> CommandResult<RemotePaths> {
        let found = RemotePaths::find(global, args).await?;
        let paths = expand_all(&found.client, &found.paths, PatternScope::Existing, results).await?;
        Ok(RemotePaths { paths, ..found })
    }
}

/// Replaces patterns by the paths that match. Reports patterns without a match.
pub async fn expand_sources(
    client: &Client,
    paths: &[RemotePath],
    results: &mut BatchResult,
) -> CommandResult<Vec<RemotePath>> {
    let mut found = Vec::with_capacity(paths.len());
    for path in paths {
        found.extend(results.check(path, client.expand_sources(path).await)?.unwrap_or_default());
    }
    Ok(found)
}

/// Refuses a pattern that matches less for this command than for those that read.
/// The error has the pattern to write instead.
pub async fn check_narrow_pattern(client: &Client, path: &RemotePath, scope: PatternScope) -> CommandResult {
    if !has_source_syntax(path.bytes()) || client.lstat(path.bytes()).await.is_ok() {
        return Ok(());
    }
    let narrow: HashSet<_> = client.expand_pattern(path, PatternScope::Existing).await.into_iter().flatten().collect();
    let wide = client.expand_sources(path).await.unwrap_or_default();
    // No wide pattern lists deleted files, so what it would find among them is unknown.
    let may_miss_deleted = scope == PatternScope::Deleted && path.bytes().windows(4).any(|part| part == b"/**/");
    if !may_miss_deleted && wide.iter().all(|found| narrow.contains(found)) {
        return Ok(());
    }
    let failure =
        CommandError::usage("for this command, ** is exactly one directory, and braces are a part of the name");
    Err(failure.hint("write * for each level of directories, and a path for each alternative").context(path))
}

/// Like [`expand_sources`], for commands that remove, restore or change files.
pub async fn expand_all(
    client: &Client,
    paths: &[RemotePath],
    scope: PatternScope,
    results: &mut BatchResult,
) -> CommandResult<Vec<RemotePath>> {
    let mut found = Vec::with_capacity(paths.len());
    for path in paths {
        check_narrow_pattern(client, path, scope).await?;
        found.extend(results.check(path, client.expand_pattern(path, scope).await)?.unwrap_or_default());
    }
    Ok(found)
}

/// The paths of a command that lists the current directory by default, or the root directory outside of mounts.
pub fn or_current_directory(paths: Vec<OsString>) -> Vec<OsString> {
    if !paths.is_empty() {
        return paths;
    }
    // A directory that was removed is in no mount.
    let is_in_mount = std::env::current_dir().is_ok_and(|path| mount_of(&path).is_ok_and(|mount| mount.is_some()));
    vec![if is_in_mount { "." } else { "/" }.into()]
}

/// Finds the only path of a command.
pub async fn find_path(global: &GlobalArgs, arg: &OsStr) -> CommandResult<(Client, RemotePath)> {
    let RemotePaths { client, mut paths, .. } = RemotePaths::find(global, &[arg]).await?;
    let path = paths.pop().ok_or_else(|| CommandError::usage("a path is needed"))?;
    Ok((client, path))
}

/// Writes a path below a mountpoint as a path in TorchFS that begins with `//`. Returns other paths unchanged, and the
/// flags that lead to the cluster of the mount.
pub async fn mark_mounted(global: &GlobalArgs, arg: &OsStr) -> CommandResult<(GlobalArgs, OsString)> {
    let mounted = if arg.as_bytes().starts_with(b"//") { None } else { marked_or_mounted(arg).await? };
    let Some(mounted) = mounted else { return Ok((global.clone(), arg.to_owned())) };
    let found = RemotePaths::find(global, &[mounted]).await?;
    let marked = found.paths.iter().map(|path| [b"/", path.bytes()].concat()).next().unwrap_or_default();
    Ok((found.global, OsString::from_vec(marked)))
}

/// The argument for [`RemotePaths::find`], if a path begins with `//` or is on the mount of a cluster. Others may be
/// local. Fails if a mount fails or does not answer.
pub async fn marked_or_mounted(arg: &OsStr) -> CommandResult<Option<OsString>> {
    if arg.as_bytes().starts_with(b"//") {
        return Ok(Some(arg.to_owned()));
    }
    let given = arg.to_owned();
    let finding = blocking(move || {
        let path = Path::new(&given);
        let find_error = |error| mount_error(path, "find it", error);
        // A link to the directory is followed, unless its name may be a path in TorchFS.
        if path.is_symlink() && (path.is_relative() || mount_of(path)?.is_some()) {
            let real = real_path(path).map_err(find_error)?;
            if is_in_cluster(&real)? {
                return Ok(Some(real.into_os_string()));
            }
        }
        Ok(is_in_cluster(&path_without_links(path).map_err(find_error)?)?.then_some(given))
    });
    within_deadline(finding).await
}

/// Refuses an argument that would be taken for a path in TorchFS, although it is on a mounted bucket.
/// Fails with `Usage` if it is.
pub async fn refuse_mounted_bucket(arg: &OsStr) -> CommandResult {
    if arg.as_bytes().starts_with(b"//") {
        return Ok(());
    }
    let given = arg.to_owned();
    // A path in TorchFS need not be accessible on this machine.
    let real = move || path_without_links(given.as_ref()).unwrap_or_else(|_| given.into());
    within_deadline(blocking(move || Ok(require_cluster(&real())?))).await
}

fn is_in_cluster(path: &Path) -> CommandResult<bool> {
    Ok(mount_of(path)?.is_some() && bucket_url_of(path)?.is_none())
}

async fn within_deadline<T>(finding: impl Future<Output = CommandResult<T>>) -> CommandResult<T> {
    let hangs = |_| Err(CommandError::new(Exit::Unavailable, "the mount with this path does not respond"));
    tokio::time::timeout(DEADLINE, finding).await.unwrap_or_else(hangs)
}

/// [`config::locate`], with hints for errors of the mount.
fn locate(arg: &OsStr) -> CommandResult<LocatedPath> {
    let is_on_bucket = || bucket_url_of(arg.as_ref()).is_ok_and(|url| url.is_some());
    config::locate(arg).map_err(|error| match error.kind() {
        // The message has the path as its subject.
        ErrorKind::InvalidInput if Path::new(arg).is_relative() || is_on_bucket() => error.into(),
        _ => explain_mount_error(Path::new(arg), error).context(printable(arg.as_bytes())),
    })
}

/// The metadata nodes of the cluster with all paths. Each path names one: that of its mount, or the default.
fn cluster_of(global: &GlobalArgs, located: &[LocatedPath]) -> CommandResult<Vec<String>> {
    let mut chosen = given_metas(global);
    for LocatedPath { path, mount, .. } in located {
        let mounted = mount.as_ref().map(|mount| &mount.metadata_addrs).filter(|addrs| !addrs.is_empty());
        let addrs = match mounted {
            Some(addrs) => addrs.clone(),
            None if given_metas(global).is_empty() => metas(global)?,
            None => continue,
        };
        if chosen.is_empty() {
            chosen = addrs;
        } else if !addrs.iter().any(|addr| chosen.contains(addr)) {
            let (addrs, others) = (addrs.join(","), chosen.join(","));
            let message = format!("is in the cluster of {addrs}, but the command uses that of {others}");
            let hint = format!("choose the cluster with --meta {addrs}; torchfs:///PATH is always a path in TorchFS");
            return Err(CommandError::usage(message).hint(hint).context(path));
        }
    }
    if chosen.is_empty() { metas(global) } else { Ok(chosen) }
}

/// Refuses a path below a mountpoint if TorchFS has a directory with the path of the mountpoint.
async fn check_meaning(client: &Client, arg: &OsStr, located: &LocatedPath) -> CommandResult {
    let (LocatedPath { path, mount: Some(mount), .. }, Ok(other)) = (located, RemotePath::parse(arg)) else {
        return Ok(());
    };
    let mountpoint = RemotePath::from_bytes(mount.point.as_os_str().as_bytes().to_vec());
    if path.bytes() == other.bytes() || stat_if_exists(client, &mountpoint).await?.is_none() {
        return Ok(());
    }
    let message = format!("may mean two files, because {mountpoint} is a mountpoint here and also a path in TorchFS");
    let hint = format!(
        "write torchfs://{path} for the file that programs find there, or torchfs://{other} for the path in TorchFS"
    );
    Err(CommandError::usage(message).hint(hint).context(other))
}

/// The failure if the parent directory of a new file does not exist.
/// The error has the command that creates the directory.
pub async fn check_parent(client: &Client, path: &RemotePath) -> CommandResult {
    let parent = path.parent();
    match stat_if_exists(client, &parent).await? {
        Some(_) => Ok(()),
        None => Err(no_directory(&parent)),
    }
}

/// Refuses a symbolic link at the path that a source gets in a target directory. The user has not named that path, so a
/// copy must not change what the link leads to. The error has the text of the link.
pub async fn check_no_link(client: &Client, path: &RemotePath) -> CommandResult {
    let Some(link) = client.lstat(path.bytes()).await.if_found()?.filter(|attr| attr.kind == FileKind::Symlink) else {
        return Ok(());
    };
    let text = printable(&client.namespace().read_link(link.ino).await?);
    let failure = CommandError::new(Exit::Exists, format!("is a symbolic link to {text}, which is not followed"));
    Err(failure.hint("remove the link, or give the path that it leads to as the target").context(path))
}

/// Checks the names of sources that go into one directory. Fails with `Usage` if one of them would replace another.
pub fn check_distinct_names<'a>(mut names: impl Iterator<Item = &'a OsStr>) -> CommandResult {
    let mut seen = HashSet::new();
    let Some(name) = names.find(|name| !seen.insert(*name)) else { return Ok(()) };
    let message =
        format!("several sources have the name '{}', and would replace each other", printable(name.as_bytes()));
    Err(CommandError::usage(message).hint("give each of them a target of its own"))
}

/// The failure for a missing directory, with the command that creates it.
pub fn no_directory(path: &RemotePath) -> CommandError {
    let hint = format!("create it first: {} mkdir -p {}", program(), shell_quoted(path.bytes()));
    CommandError::new(Exit::NotFound, format!("no directory {path}")).hint(hint)
}
