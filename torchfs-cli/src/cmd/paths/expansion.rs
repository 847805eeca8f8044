//! Replaces a path with wildcards by the paths that match.

use super::pattern::{NamePattern, has_wildcards};
use crate::args::RemotePath;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::count_text;
use futures::{StreamExt, stream};
use std::collections::BTreeSet;
use torchfs_core::meta::{DirEntry, FileKind, Name};
use torchfs_core::settings::LIST_ENTRIES_MAX;
use torchfs_core::{Client, ErrorKind, InodeId};

/// Maximum number of matches, for bounded memory. A shell accepts fewer.
const MATCHES_MAX: usize = 100_000;

/// Concurrent requests: enough to hide the round trip.
const REQUESTS: usize = 16;

/// Which files a pattern matches. Its directories always have to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternScope {
    Existing,
    /// Names that do not exist and can be restored.
    Deleted,
    ExistingAndDeleted,
}

/// The paths that match, sorted. A path without wildcards, or with a name that contains them, is returned unchanged.
/// Likewise, a directory that exists is no pattern. It may be the current directory, which the user has not written.
///
/// # Errors
/// `NotFound` if nothing matches.
pub async fn expand(client: &Client, path: &RemotePath, scope: PatternScope) -> CommandResult<Vec<RemotePath>> {
    if !has_wildcards(path.bytes()) || is_name(client, path, scope).await? {
        return Ok(vec![path.clone()]);
    }
    let mut base = path.parent();
    while base.bytes() != b"/" && directory_inode(client, &base).await?.is_none() {
        base = base.parent();
    }
    let pattern = &path.bytes()[base.bytes().len()..];
    if !has_wildcards(pattern) {
        return Ok(vec![path.clone()]);
    }
    let components = pattern.split(|&byte| byte == b'/').filter(|component| !component.is_empty());
    let components: Vec<NamePattern> = components.map(NamePattern::parse).collect();
    let (mut found, mut deleted) = (vec![base], BTreeSet::new());
    for (at, component) in components.iter().enumerate() {
        if at + 1 == components.len() && scope != PatternScope::Existing {
            deleted = deleted_matches(client, &found, component, path.has_trailing_slash()).await?;
        }
        found = match component.literal() {
            Some(name) => found.iter().map(|directory| directory.join(&name)).collect(),
            None => matches(client, found, component, at + 1 < components.len() || path.has_trailing_slash()).await?,
        };
    }
    if components.last().is_some_and(|last| last.literal().is_some()) {
        found = existing(client, found).await?;
    }
    let found: Vec<RemotePath> = match scope {
        PatternScope::Existing => found,
        PatternScope::Deleted => deleted.difference(&found.into_iter().collect()).cloned().collect(),
        PatternScope::ExistingAndDeleted => deleted.union(&found.into_iter().collect()).cloned().collect(),
    };
    if found.is_empty() {
        let message =
            format!("no {} matches this pattern", if scope == PatternScope::Deleted { "deleted file" } else { "file" });
        return Err(CommandError::new(Exit::NotFound, message));
    }
    Ok(found.into_iter().map(|found| found.with_trailing_slash(path.has_trailing_slash())).collect())
}

/// Whether a file or an earlier version has exactly this path. Otherwise `rm --now 'a[1]'` could remove `a1`.
async fn is_name(client: &Client, path: &RemotePath, scope: PatternScope) -> CommandResult<bool> {
    let or_missing = |found: torchfs_core::Result<bool>| match found {
        Err(error) if is_missing(error.kind()) => Ok(false),
        found => found,
    };
    Ok(or_missing(client.lstat(path.bytes()).await.map(|_| true))?
        || scope != PatternScope::Existing
            && or_missing(client.versions(path.bytes()).await.map(|versions| !versions.is_empty()))?
        || or_missing(client.named_version(path.bytes()).await.map(|version| version.is_some()))?)
}

/// The matching names in all directories that have earlier versions.
async fn deleted_matches(
    client: &Client,
    directories: &[RemotePath],
    pattern: &NamePattern,
    only_directories: bool,
) -> CommandResult<BTreeSet<RemotePath>> {
    let mut found = BTreeSet::new();
    for directory in directories {
        let Some(ino) = directory_inode(client, directory).await? else { continue };
        let versions = client.versions_in(ino).await?.into_iter();
        let versions = versions.filter(|version| version.attr.kind == FileKind::Directory || !only_directories);
        let names = versions.filter_map(|version| version.name).filter(|name| pattern.matches(name.as_bytes()));
        found.extend(names.map(|name| directory.join(name.as_bytes())));
        check_count(found.len())?;
    }
    Ok(found)
}

/// The matching entries of all directories.
async fn matches(
    client: &Client,
    directories: Vec<RemotePath>,
    pattern: &NamePattern,
    only_directories: bool,
) -> CommandResult<Vec<RemotePath>> {
    let mut found = Vec::new();
    let listings = directories.into_iter().map(|directory| list(client, directory, pattern, only_directories));
    let mut listings = stream::iter(listings).buffered(REQUESTS);
    while let Some(matching) = listings.next().await {
        found.extend(matching?);
        check_count(found.len())?;
    }
    Ok(found)
}

fn check_count(matches: usize) -> CommandResult {
    if matches <= MATCHES_MAX {
        return Ok(());
    }
    let message = format!("more than {} files match this pattern", count_text(MATCHES_MAX as u64));
    Err(CommandError::usage(message).hint("use a narrower pattern, or the directory itself"))
}

/// The matching entries of a directory. Requests only names that begin like the pattern.
async fn list(
    client: &Client,
    directory: RemotePath,
    pattern: &NamePattern,
    only_directories: bool,
) -> CommandResult<Vec<RemotePath>> {
    let (prefix, mut found) = (pattern.prefix(), Vec::new());
    let Some(ino) = directory_inode(client, &directory).await? else { return Ok(found) };
    // The listing begins behind this name, which is smaller than every match.
    let mut after = prefix.split_last().and_then(|(_, before)| Name::new(before).ok());
    loop {
        let page = client.meta().list(ino, after, LIST_ENTRIES_MAX as u32).await?;
        let may_match = |entry: &&DirEntry| entry.name.as_bytes() <= &prefix[..] || has_prefix(entry, &prefix);
        let is_wanted = |entry: &&DirEntry| {
            let may_lead_on = matches!(entry.attr.kind, FileKind::Directory | FileKind::Symlink);
            pattern.matches(entry.name.as_bytes()) && (may_lead_on || !only_directories)
        };
        let candidates = page.entries.iter().take_while(may_match);
        found.extend(candidates.filter(is_wanted).map(|entry| directory.join(entry.name.as_bytes())));
        check_count(found.len())?;
        match page.entries.last().filter(|last| page.more && may_match(last)) {
            Some(last) => after = Some(last.name.clone()),
            None => return Ok(found),
        }
    }
}

fn has_prefix(entry: &DirEntry, prefix: &[u8]) -> bool {
    entry.name.as_bytes().starts_with(prefix)
}

/// The inode of a directory; `None` if there is none.
async fn directory_inode(client: &Client, path: &RemotePath) -> CommandResult<Option<InodeId>> {
    match client.stat(path.bytes()).await {
        Ok(attr) => Ok((attr.kind == FileKind::Directory).then_some(attr.ino)),
        Err(error) if is_missing(error.kind()) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// A link in a pattern may lead nowhere, or to a file. A pattern may be longer than a name.
fn is_missing(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::NotFound | ErrorKind::NotDirectory | ErrorKind::SymlinkLoop | ErrorKind::NameTooLong)
}

/// The paths that exist.
async fn existing(client: &Client, paths: Vec<RemotePath>) -> CommandResult<Vec<RemotePath>> {
    let checks = paths.into_iter().map(async |path| (client.lstat(path.bytes()).await, path));
    let mut checks = stream::iter(checks).buffered(REQUESTS);
    let mut found = Vec::new();
    while let Some((attr, path)) = checks.next().await {
        match attr {
            Ok(_) => found.push(path),
            Err(error) if is_missing(error.kind()) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(found)
}
