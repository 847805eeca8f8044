//! Finds the paths that match a pattern.

use super::Namespace;
use super::pattern::{NamePattern, has_wildcards};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::{count_text, hinted};
use crate::meta::{Attr, FileKind, Name};
use crate::remote_path::RemotePath;
use futures::{StreamExt, TryStreamExt, stream};

/// Maximum number of matches, for bounded memory. A shell accepts fewer.
const MATCHES_MAX: usize = 100_000;

/// Concurrent requests: enough to hide the round trip.
const REQUESTS: usize = 16;

/// What a pattern matches.
#[derive(Debug)]
pub(crate) struct PatternMatches {
    /// The matches of all components, sorted.
    pub paths: Vec<RemotePath>,
    /// The matches of all components but the last one. They need not exist.
    pub directories: Vec<RemotePath>,
    pub last: NamePattern,
}

impl Namespace {
    /// `None` if the path is no pattern: it has no wildcards, or only in names that exist. Otherwise `rm 'a[1]'` could
    /// remove `a1`, and so could a relative path in such a directory.
    pub(crate) async fn match_pattern(&self, path: &RemotePath) -> Result<Option<PatternMatches>> {
        if !has_wildcards(path.bytes()) || self.exists(path).await? {
            return Ok(None);
        }
        let mut base = path.parent();
        while base.bytes() != b"/" && self.directory_inode(&base).await?.is_none() {
            base = base.parent();
        }
        let pattern = &path.bytes()[base.bytes().len()..];
        let components = pattern.split(|&byte| byte == b'/').filter(|component| !component.is_empty());
        let mut components: Vec<NamePattern> = components.map(NamePattern::parse).collect();
        let Some(last) = components.pop().filter(|_| has_wildcards(pattern)) else { return Ok(None) };
        let mut directories = vec![base];
        for component in &components {
            directories = self.match_names(&directories, component, true).await?;
        }
        let paths = self.match_names(&directories, &last, path.has_trailing_slash()).await?;
        Ok(Some(PatternMatches { paths, directories, last }))
    }

    /// The matching entries of all directories.
    async fn match_names(
        &self,
        directories: &[RemotePath],
        pattern: &NamePattern,
        only_directories: bool,
    ) -> Result<Vec<RemotePath>> {
        let listings =
            stream::iter(0..directories.len()).map(|at| self.match_in(&directories[at], pattern, only_directories));
        let (mut listings, mut found) = (listings.buffered(REQUESTS), Vec::new());
        while let Some(matching) = listings.try_next().await? {
            found.extend(matching);
            check_matches(found.len())?;
        }
        Ok(found)
    }

    /// The matching entries of a directory. Requests only names that begin like the pattern.
    async fn match_in(
        &self,
        directory: &RemotePath,
        pattern: &NamePattern,
        only_directories: bool,
    ) -> Result<Vec<RemotePath>> {
        let (prefix, mut found) = (pattern.prefix(), Vec::new());
        if let Some(name) = pattern.literal() {
            let path = directory.join(&name);
            return Ok(self.exists(&path).await?.then_some(path).into_iter().collect());
        }
        let Some(ino) = self.directory_inode(directory).await? else { return Ok(found) };
        // The listing begins behind this name, which is smaller than every match.
        let after = prefix.split_last().and_then(|(_, before)| Name::new(before).ok());
        let mut entries = self.list(ino).after(after).entries();
        while let Some(entry) = entries.try_next().await? {
            let name = entry.name.as_bytes();
            if name > &prefix[..] && !name.starts_with(&prefix) {
                break;
            }
            let may_lead_on = matches!(entry.attr.kind, FileKind::Directory | FileKind::Symlink);
            if pattern.matches(name) && (may_lead_on || !only_directories) {
                found.push(directory.join(name));
                check_matches(found.len())?;
            }
        }
        Ok(found)
    }

    /// Whether a path exists. It may be a link that leads nowhere.
    pub(crate) async fn exists(&self, path: &RemotePath) -> Result<bool> {
        Ok(unless_missing(self.resolve_no_follow(path.bytes()).await)?.is_some_and(|found| found.attr.is_some()))
    }

    /// The inode of a directory; `None` if there is none.
    pub(crate) async fn directory_inode(&self, path: &RemotePath) -> Result<Option<InodeId>> {
        let attr: Option<Attr> = unless_missing(self.resolve(path.bytes()).await)?.and_then(|found| found.attr);
        Ok(attr.filter(|attr| attr.kind == FileKind::Directory).map(|attr| attr.ino))
    }
}

/// A link in a pattern may lead nowhere, or to a file. A pattern may be longer than a name.
pub(crate) fn unless_missing<T>(found: Result<T>) -> Result<Option<T>> {
    use ErrorKind::{NameTooLong, NotDirectory, NotFound, SymlinkLoop};
    match found {
        Err(error) if matches!(error.kind(), NotFound | NotDirectory | SymlinkLoop | NameTooLong) => Ok(None),
        found => found.map(Some),
    }
}

/// Refuses too many matches.
pub(crate) fn check_matches(matches: usize) -> Result<()> {
    if matches <= MATCHES_MAX {
        return Ok(());
    }
    let message = format!("more than {} files match this pattern", count_text(MATCHES_MAX as u64));
    Err(hinted(Error::new(ErrorKind::InvalidInput, message), "use a narrower pattern, or the directory itself"))
}
