//! Finds the paths that match a pattern.

use super::Namespace;
use super::braces::{expand_braces, has_braces};
use super::pattern::{NamePattern, has_wildcards, may_be_pattern};
use super::walk::TreeRoot;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::{count_text, hinted};
use crate::meta::{Attr, FileKind, Name};
use crate::remote_path::RemotePath;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::BTreeSet;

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

/// What the matches of a pattern are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatternUse {
    /// `**` is `*`, so that no script begins to remove more than it did.
    Change,
    /// `**/` is any number of directories.
    Read,
    /// Also, a final `**` is all files below. Wildcards match only files, and a snapshot only with an `@`.
    Samples,
}

/// What a pattern with braces matches.
#[derive(Debug, Default)]
pub(crate) struct SourceMatches {
    /// In the order of the braces, and sorted within each alternative.
    pub paths: Vec<RemotePath>,
    /// The first alternative without a match.
    missing: Option<RemotePath>,
}

impl SourceMatches {
    /// Refuses a pattern without a match, and braces with a missing shard.
    pub fn complete(self) -> Result<Vec<RemotePath>> {
        match self.missing {
            Some(path) => Err(Error::new(ErrorKind::NotFound, format!("no file matches {path}"))),
            None if self.paths.is_empty() => Err(Error::new(ErrorKind::NotFound, "no file matches this pattern")),
            None => Ok(self.paths),
        }
    }
}

/// A directory that `**` matches.
struct ReachedDirectory {
    path: RemotePath,
    attr: Attr,
    /// Its inode and those above it. A link to one of these loops.
    chain: Vec<InodeId>,
}

impl Namespace {
    /// `None` if the path is no pattern: it has no wildcards, or only in names that exist. Otherwise `rm 'a[1]'` could
    /// remove `a1`, and so could a relative path in such a directory.
    pub(crate) async fn match_pattern(&self, path: &RemotePath) -> Result<Option<PatternMatches>> {
        if !has_wildcards(path.bytes()) || self.exists(path).await? {
            return Ok(None);
        }
        let base = self.existing_base(path).await?;
        let pattern = &path.bytes()[base.bytes().len()..];
        if !has_wildcards(pattern) {
            return Ok(None);
        }
        self.match_below(&base, pattern, path.has_trailing_slash(), PatternUse::Change).await.map(Some)
    }

    /// As [`Namespace::match_pattern`], for paths that are read. Braces are expanded, unless matches have them in their names.
    pub(crate) fn match_sources<'a>(
        &'a self,
        path: &'a RemotePath,
        purpose: PatternUse,
    ) -> BoxFuture<'a, Result<Option<SourceMatches>>> {
        Box::pin(async move {
            if !may_be_pattern(path.bytes()) || self.exists(path).await? {
                return Ok(None);
            }
            let base = self.existing_base(path).await?;
            let pattern = &path.bytes()[base.bytes().len()..];
            if !may_be_pattern(pattern) {
                return Ok(None);
            }
            let paths = self.match_below(&base, pattern, path.has_trailing_slash(), purpose).await?.paths;
            if !paths.is_empty() || !has_braces(pattern) {
                return Ok(Some(SourceMatches { paths, missing: None }));
            }

            let alternatives = expand_braces(pattern, MATCHES_MAX).ok_or_else(too_many_matches)?;
            let search = |at: usize| self.match_below(&base, &alternatives[at], path.has_trailing_slash(), purpose);
            let mut searches = stream::iter(0..alternatives.len()).map(search).buffered(REQUESTS).enumerate();
            let mut found = SourceMatches::default();
            while let Some((at, matches)) = searches.next().await {
                let paths = matches?.paths;
                if paths.is_empty() && found.missing.is_none() {
                    found.missing = Some(RemotePath::new(&[base.bytes(), &alternatives[at]].concat()));
                }
                found.paths.extend(paths);
                check_matches(found.paths.len())?;
            }
            Ok(Some(found))
        })
    }

    /// The lowest directory above a path that exists.
    async fn existing_base(&self, path: &RemotePath) -> Result<RemotePath> {
        let mut base = path.parent();
        while base.bytes() != b"/" && self.directory_inode(&base).await?.is_none() {
            base = base.parent();
        }
        Ok(base)
    }

    fn match_below<'a>(
        &'a self,
        base: &'a RemotePath,
        pattern: &'a [u8],
        only_directories: bool,
        purpose: PatternUse,
    ) -> BoxFuture<'a, Result<PatternMatches>> {
        let mut components: Vec<&[u8]> = pattern.split(|&byte| byte == b'/').filter(|name| !name.is_empty()).collect();
        if purpose == PatternUse::Samples && components.ends_with(&[b"**"]) {
            components.push(b"*");
        }
        let last = NamePattern::parse(components.pop().unwrap_or_default());
        let is_deep = purpose != PatternUse::Change && components.contains(&&b"**"[..]);

        Box::pin(async move {
            let mut directories = vec![base.clone()];
            for component in components {
                directories = if is_deep && component == b"**" {
                    self.directories_below(directories).await?
                } else {
                    self.match_names(&directories, &NamePattern::parse(component), true, purpose).await?
                };
            }
            let mut paths = self.match_names(&directories, &last, only_directories, purpose).await?;
            if is_deep || purpose == PatternUse::Samples {
                paths.sort();
            }
            Ok(PatternMatches { paths, directories, last })
        })
    }

    /// These directories and all below them, except hidden ones and snapshots. Links are followed, unless they loop.
    async fn directories_below(&self, tops: Vec<RemotePath>) -> Result<Vec<RemotePath>> {
        let mut level = Vec::new();
        for path in tops {
            let Some(attr) = self.directory_attr(&path).await? else { continue };
            let mut chain = vec![attr.ino];
            let mut above = path.clone();
            while above.bytes() != b"/" {
                above = above.parent();
                chain.extend(self.directory_inode(&above).await?);
            }
            level.push(ReachedDirectory { path, attr, chain });
        }

        let mut found = BTreeSet::new();
        while !level.is_empty() {
            level.retain(|directory| found.insert(directory.path.clone()));
            let parents = std::mem::take(&mut level);
            let listings = stream::iter(0..parents.len()).map(|at| self.subdirectories(&parents[at]).boxed());
            let mut listings = listings.buffered(REQUESTS);
            while let Some(children) = listings.try_next().await? {
                level.extend(children);
                check_matches(found.len() + level.len())?;
            }
        }
        Ok(found.into_iter().collect())
    }

    async fn subdirectories(&self, parent: &ReachedDirectory) -> Result<Vec<ReachedDirectory>> {
        let mut found = Vec::new();
        let mut entries = self.list(parent.attr.ino).entries();
        while let Some(entry) = entries.try_next().await? {
            if entry.name.as_bytes().starts_with(b".") || !TreeRoot::from(&parent.attr).includes(&entry) {
                continue;
            }
            let path = parent.path.join(entry.name.as_bytes());
            let attr = match entry.attr.kind {
                FileKind::Directory => Some(entry.attr),
                FileKind::Symlink => self.directory_attr(&path).await?,
                _ => None,
            };
            if let Some(attr) = attr.filter(|attr| !parent.chain.contains(&attr.ino)) {
                found.push(ReachedDirectory { path, chain: [&parent.chain[..], &[attr.ino]].concat(), attr });
                check_matches(found.len())?;
            }
        }
        Ok(found)
    }

    /// The matching entries of all directories.
    async fn match_names(
        &self,
        directories: &[RemotePath],
        pattern: &NamePattern,
        only_directories: bool,
        purpose: PatternUse,
    ) -> Result<Vec<RemotePath>> {
        let listings = stream::iter(0..directories.len())
            .map(|at| self.match_in(&directories[at], pattern, only_directories, purpose));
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
        purpose: PatternUse,
    ) -> Result<Vec<RemotePath>> {
        let (prefix, mut found) = (pattern.prefix(), Vec::new());
        if let Some(name) = pattern.literal() {
            let path = directory.join(&name);
            return Ok(self.exists(&path).await?.then_some(path).into_iter().collect());
        }
        let Some(parent) = self.directory_attr(directory).await? else { return Ok(found) };
        let tree = TreeRoot::from(&parent);
        let tree = if pattern.names_snapshots() { tree.with_snapshots() } else { tree };
        // The listing begins behind this name, which is smaller than every match.
        let after = prefix.split_last().and_then(|(_, before)| Name::new(before).ok());
        let mut entries = self.list(parent.ino).after(after).entries();
        while let Some(entry) = entries.try_next().await? {
            let name = entry.name.as_bytes();
            if name > &prefix[..] && !name.starts_with(&prefix) {
                break;
            }
            let may_lead_on = matches!(entry.attr.kind, FileKind::Directory | FileKind::Symlink);
            if !pattern.matches(name) || (only_directories && !may_lead_on) {
                continue;
            }
            let path = directory.join(name);
            if purpose == PatternUse::Samples {
                let ends_at_directory = may_lead_on && !only_directories && self.directory_attr(&path).await?.is_some();
                if ends_at_directory || !tree.includes(&entry) {
                    continue;
                }
            }
            found.push(path);
            check_matches(found.len())?;
        }
        Ok(found)
    }

    /// Whether a path exists. It may be a link that leads nowhere.
    pub(crate) async fn exists(&self, path: &RemotePath) -> Result<bool> {
        Ok(unless_missing(self.resolve_no_follow(path.bytes()).await)?.is_some_and(|found| found.attr.is_some()))
    }

    /// The inode of a directory; `None` if there is none.
    pub(crate) async fn directory_inode(&self, path: &RemotePath) -> Result<Option<InodeId>> {
        Ok(self.directory_attr(path).await?.map(|attr| attr.ino))
    }

    async fn directory_attr(&self, path: &RemotePath) -> Result<Option<Attr>> {
        let attr: Option<Attr> = unless_missing(self.resolve(path.bytes()).await)?.and_then(|found| found.attr);
        Ok(attr.filter(|attr| attr.kind == FileKind::Directory))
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
    if matches <= MATCHES_MAX { Ok(()) } else { Err(too_many_matches()) }
}

fn too_many_matches() -> Error {
    let message = format!("more than {} files match this pattern", count_text(MATCHES_MAX as u64));
    hinted(Error::new(ErrorKind::InvalidInput, message), "use a narrower pattern, or the directory itself")
}
