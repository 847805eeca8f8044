//! `torchfs undelete`: restores deleted files and directories, and the content before a file was replaced.

use super::TargetPath;
use super::paths::{PatternScope, RemotePaths, check_distinct_names, check_parent, expand_all};
use super::versions::{end_word, exact_time_text, no_versions};
use crate::args::{GlobalArgs, RemotePath, UndeleteArgs};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::{counted, shell_quoted, size_text};
use std::ffi::OsString;
use torchfs_core::Client;
use torchfs_core::ErrorKind::{Exists, IsDirectory, NotDirectory, NotEmpty};
use torchfs_core::client::{RestoredFiles, UndeleteReport};
use torchfs_protocol::meta::{FileKind, FileVersion};

pub async fn run(global: &GlobalArgs, args: UndeleteArgs) -> CommandResult {
    let given: Vec<OsString> = args.paths.into_iter().chain(args.to.clone()).collect();
    let RemotePaths { client, mut paths, .. } = RemotePaths::find(global, &given).await?;
    let to = if args.to.is_some() { paths.pop() } else { None };
    let mut results = BatchResult::new("undelete");
    let scope = if args.recursive { PatternScope::Existing } else { PatternScope::Deleted };
    let paths = expand_all(&client, &paths, scope, &mut results).await?;
    let target = match to.filter(|_| !paths.is_empty()) {
        Some(to) => {
            let mut files = Vec::new();
            for path in &paths {
                // Failures are reported when the path has its turn.
                files.extend(find(&client, path).await.ok().map(|found| found.path));
            }
            check_distinct_names(files.iter().filter_map(RemotePath::file_name))?;
            Some(TargetPath::find(&client, to, paths.len()).await?)
        }
        None => None,
    };
    for path in &paths {
        let restored = match args.recursive {
            true => restore_contents(global, &client, path).await,
            false => restore(global, &client, path, target.as_ref()).await,
        };
        results.check(path, restored)?;
    }
    results.finish()
}

async fn restore_contents(global: &GlobalArgs, client: &Client, path: &RemotePath) -> CommandResult {
    let report = Box::pin(client.undelete_contents(path.bytes())).await?;
    let restored = report.files.restored;
    remark!(global, "restored {} in {path}", counted(restored, "file or directory", "files and directories"));
    report_missing(report, path)
}

/// Prints what has not come back below a directory. The first failure sets the exit code.
fn report_missing(report: UndeleteReport, directory: &RemotePath) -> CommandResult {
    let (mut results, torchfs, mut hinted) = (BatchResult::new("undelete"), super::program(), Vec::new());
    for (path, error) in report.failed {
        let (kind, is_over_quota) = (error.kind(), error.is_over_quota());
        let failure = CommandError::from(error).context(&path);
        results.note(Err(match kind {
            _ if hinted.contains(&kind) => failure.without_hint(),
            Exists => failure.hint(format!("`{torchfs} versions {}` names it for `undelete --to`", quoted(&path))),
            _ if is_over_quota => failure.hint(format!(
                "free space or raise the quota; `{torchfs} undelete -r {}` then restores the rest",
                quoted(directory)
            )),
            _ => failure,
        }))?;
        hinted.push(kind);
    }
    if report.unlisted > 0 {
        note!("  and {}", counted(report.unlisted, "further failure", "further failures"));
    }
    if let Some((path, reason)) = report.first_doubt {
        let others = match report.doubtful - 1 {
            0 => String::new(),
            others => format!(" (and {})", counted(others, "other directory", "other directories")),
        };
        note!("warning: files may be missing in {path}{others}: {reason}");
    }
    results.finish()
}

async fn restore(
    global: &GlobalArgs,
    client: &Client,
    path: &RemotePath,
    target: Option<&TargetPath>,
) -> CommandResult {
    let FoundVersion { path, version, others } = find(client, path).await?;
    let target = target.map_or_else(|| Ok(path.clone()), |target| target.path(path.file_name()))?;
    check_parent(client, &target).await?;
    let torchfs = super::program();
    let report = match Box::pin(client.undelete(&version, target.bytes())).await {
        Err(error) if matches!(error.kind(), NotEmpty | Exists | IsDirectory | NotDirectory) => {
            let hint = format!("restore it under another name: `{torchfs} undelete --to NEWPATH {}`", quoted(&path));
            return Err(CommandError::from(error).hint(hint));
        }
        restored => restored?,
    };
    if global.quiet {
        return report_missing(report, &target);
    }
    let RestoredFiles { restored, left } = report.files;
    let content = match version.attr.kind {
        FileKind::Directory => counted(restored, "file or directory", "files and directories"),
        _ => size_text(version.attr.size),
    };
    let (written, ended) = (exact_time_text(version.attr.mtime), exact_time_text(version.ended));
    note!("restored {target}: {content}, written {written}, {} {ended}", end_word(version.end));
    if left > 0 {
        let files = counted(left, "file or directory", "files and directories");
        note!("  {files} deleted earlier: `{torchfs} undelete -r {}` restores them too", quoted(&target));
    }
    let outcome = report_missing(report, &target);
    if others.is_empty() {
        return outcome;
    }
    // The file that was replaced is one of them now.
    let remaining = client.versions(path.bytes()).await?;
    // A program that is killed twice while it saves leaves two short versions.
    let is_short = version.attr.kind == FileKind::File && others.iter().any(|other| is_shorter(&version, other));
    let whole = remaining.iter().filter(|whole| !remaining.iter().any(|other| is_shorter(whole, other)));
    if let Some(latest) = whole.max_by_key(|whole| whole.attr.mtime).filter(|_| is_short) {
        let (size, name) = (size_text(latest.attr.size), format!("{}@{}", quoted(&path), latest.id()));
        note!("  warning: it may be incomplete. The latest long version has {size}: `{torchfs} undelete {name}`");
    }
    let remaining = counted(remaining.len() as u64, "other version", "other versions");
    note!("  {remaining} of {path} can be restored: `{torchfs} versions {}` lists them", quoted(&path));
    outcome
}

/// Whether a version is clearly shorter than another one. Whole checkpoints vary little in size.
fn is_shorter(version: &FileVersion, other: &FileVersion) -> bool {
    version.attr.size + version.attr.size / 100 < other.attr.size
}

fn quoted(path: &RemotePath) -> String {
    shell_quoted(path.bytes())
}

/// A version to restore.
struct FoundVersion {
    /// Its path, without the name of the version.
    path: RemotePath,
    version: FileVersion,
    /// The other versions of the path, if the user chose none.
    others: Vec<FileVersion>,
}

/// The version that `PATH@VERSION` names, or the latest one of `PATH`.
async fn find(client: &Client, path: &RemotePath) -> CommandResult<FoundVersion> {
    if let Some(version) = client.named_version(path.bytes()).await? {
        let end = path.bytes().iter().rposition(|&byte| byte == b'@').unwrap_or(path.bytes().len());
        return Ok(FoundVersion {
            path: RemotePath::from_bytes(path.bytes()[..end].to_vec()),
            version,
            others: Vec::new(),
        });
    }
    let mut versions = client.versions(path.bytes()).await?;
    let version = versions.pop().ok_or_else(no_versions)?;
    Ok(FoundVersion { path: path.clone(), version, others: versions })
}
