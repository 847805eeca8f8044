//! Finds the paths that match a pattern. The alternatives of braces share the listing of each directory.

use super::Namespace;
use super::braces::{EXPANDED_BYTES_MAX, expand_braces, has_braces};
use super::pattern::{NamePattern, has_wildcards, may_be_pattern};
use super::pattern_set::PatternSet;
use super::walk::TreeRoot;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::{count_text, hinted, size_text};
use crate::remote_path::RemotePath;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use torchfs_protocol::meta::{Attr, FileKind, Name};

/// Maximum number of matches, for bounded memory. A shell accepts fewer.
const MATCHES_MAX: usize = 100_000;

/// Concurrent requests: enough to hide the round trip.
const REQUESTS: usize = 16;

/// After so many names that no pattern can match, a listing begins again at the next one that can. It is about a page.
const SKIPPED_NAMES_MAX: usize = 1024;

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

/// The search for the alternatives of one pattern.
struct PatternSearch {
    only_directories: bool,
    purpose: PatternUse,
    matches: AtomicUsize,
}

/// The number of an alternative, and its components that are not matched yet.
type PatternRest<'a> = (usize, &'a [u8]);

/// The number of an alternative, and its matches.
type AlternativeMatches = (usize, Vec<RemotePath>);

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
        let mut components = Vec::from_iter(components_of(pattern));
        let last = components.pop().unwrap_or_default();
        let mut directories = vec![base];
        for component in components {
            directories = self.match_names(&directories, &[component], true, PatternUse::Change).await?.concat();
        }
        let paths = self.match_names(&directories, &[last], path.has_trailing_slash(), PatternUse::Change).await?;
        Ok(Some(PatternMatches { paths: paths.concat(), directories, last: NamePattern::parse(last) }))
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
            let only_directories = path.has_trailing_slash();
            let paths = self.match_each(&base, &[pattern.to_vec()], only_directories, purpose).await?.concat();
            if !paths.is_empty() || !has_braces(pattern) {
                return Ok(Some(SourceMatches { paths, missing: None }));
            }

            let alternatives = expand_braces(pattern, MATCHES_MAX).ok_or_else(too_many_alternatives)?;
            let matches = self.match_each(&base, &alternatives, only_directories, purpose).await?;
            let missing = matches.iter().position(Vec::is_empty);
            let missing = missing.map(|at| RemotePath::new(&[base.bytes(), &alternatives[at]].concat()));
            let found = SourceMatches { paths: matches.concat(), missing };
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

    /// The matches of each alternative.
    async fn match_each(
        &self,
        base: &RemotePath,
        alternatives: &[Vec<u8>],
        only_directories: bool,
        purpose: PatternUse,
    ) -> Result<Vec<Vec<RemotePath>>> {
        let search = PatternSearch { only_directories, purpose, matches: AtomicUsize::new(0) };
        let rests = Vec::from_iter(alternatives.iter().map(Vec::as_slice).enumerate());
        let mut matches = vec![Vec::new(); alternatives.len()];
        for (number, mut paths) in self.match_rests(vec![base.clone()], rests, &search).await? {
            if purpose == PatternUse::Samples || components_of(&alternatives[number]).any(|name| name == b"**") {
                paths.sort();
            }
            matches[number] = paths;
        }
        Ok(matches)
    }

    /// Continues the alternatives that have led to the same directories.
    fn match_rests<'a>(
        &'a self,
        mut directories: Vec<RemotePath>,
        mut rests: Vec<PatternRest<'a>>,
        search: &'a PatternSearch,
    ) -> BoxFuture<'a, Result<Vec<AlternativeMatches>>> {
        Box::pin(async move {
            let mut found = Vec::new();
            // A loop follows a single branch, so that the depth of a pattern takes no stack.
            while !directories.is_empty() && !rests.is_empty() {
                let mut last = BTreeMap::<&[u8], Vec<usize>>::new();
                let mut inner = BTreeMap::<&[u8], Vec<PatternRest<'_>>>::new();
                for (number, rest) in std::mem::take(&mut rests) {
                    match split_component(rest) {
                        (b"**", None) if search.purpose == PatternUse::Samples => {
                            inner.entry(b"**").or_default().push((number, b"*"));
                        }
                        (component, None) => last.entry(component).or_default().push(number),
                        (component, Some(rest)) => inner.entry(component).or_default().push((number, rest)),
                    }
                }

                let components = Vec::from_iter(last.keys().copied());
                let matches =
                    self.match_names(&directories, &components, search.only_directories, search.purpose).await?;
                for (numbers, paths) in last.into_values().zip(matches) {
                    let count = numbers.len() * paths.len();
                    check_matches(search.matches.fetch_add(count, Relaxed) + count)?;
                    found.extend(numbers.into_iter().map(|number| (number, paths.clone())));
                }

                let deep = inner.remove(&b"**"[..]);
                let components = Vec::from_iter(inner.keys().copied());
                let matches = self.match_names(&directories, &components, true, search.purpose).await?;
                let mut branches = Vec::from_iter(matches.into_iter().zip(inner.into_values()));
                if let Some(deep) = deep {
                    branches.push((self.directories_below(std::mem::take(&mut directories)).await?, deep));
                }
                if branches.len() == 1 {
                    (directories, rests) = branches.remove(0);
                    continue;
                }
                let branches = branches.into_iter().map(|(below, rests)| self.match_rests(below, rests, search));
                let mut searches = stream::iter(Vec::from_iter(branches)).buffered(REQUESTS);
                while let Some(matches) = searches.try_next().await? {
                    found.extend(matches);
                }
            }
            Ok(found)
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

    /// For each component, the matching entries of all directories.
    fn match_names<'a>(
        &'a self,
        directories: &'a [RemotePath],
        components: &'a [&'a [u8]],
        only_directories: bool,
        purpose: PatternUse,
    ) -> BoxFuture<'a, Result<Vec<Vec<RemotePath>>>> {
        Box::pin(async move {
            let mut literals = Vec::new();
            let mut listed = Vec::new();
            for (number, &component) in components.iter().enumerate() {
                match NamePattern::parse(component).literal() {
                    Some(name) => literals.push((number, name)),
                    None => listed.push((number, component)),
                }
            }
            // One listing is cheaper than many lookups. A single directory is not listed, which a scope may forbid.
            if literals.len() > REQUESTS && directories.len() > 1 {
                listed.extend(literals.drain(..).map(|(number, _)| (number, components[number])));
            }

            let patterns = PatternSet::new(&listed);
            let searches_each = literals.len() + usize::from(!listed.is_empty());
            let search = |at: usize| {
                let directory = &directories[at / searches_each];
                match literals.get(at % searches_each) {
                    Some((number, name)) => self.match_literal(*number, directory.join(name)).boxed(),
                    None => self.match_in(directory, &patterns, only_directories, purpose).boxed(),
                }
            };
            let mut searches = stream::iter(0..directories.len() * searches_each).map(search).buffered(REQUESTS);
            let mut found = vec![Vec::new(); components.len()];
            let mut count = 0;
            while let Some(matching) = searches.try_next().await? {
                count += matching.len();
                check_matches(count)?;
                for (number, path) in matching {
                    found[number].push(path);
                }
            }
            Ok(found)
        })
    }

    async fn match_literal(&self, number: usize, path: RemotePath) -> Result<Vec<(usize, RemotePath)>> {
        Ok(Vec::from_iter(self.exists(&path).await?.then_some((number, path))))
    }

    /// The matching entries of a directory, with the numbers of their patterns. Requests only names near their prefixes.
    async fn match_in(
        &self,
        directory: &RemotePath,
        patterns: &PatternSet<'_>,
        only_directories: bool,
        purpose: PatternUse,
    ) -> Result<Vec<(usize, RemotePath)>> {
        let mut found = Vec::new();
        let Some(parent) = self.directory_attr(directory).await? else { return Ok(found) };
        let mut prefixes = &patterns.prefixes[..];
        let mut entries = self.list(parent.ino).after(name_before(&prefixes[0])).entries();
        let mut skipped = 0;
        while let Some(entry) = entries.try_next().await? {
            let name = entry.name.as_bytes();
            prefixes = &prefixes[prefixes.partition_point(|prefix| name > &prefix[..] && !name.starts_with(prefix))..];
            let Some(prefix) = prefixes.first() else { break };
            if !name.starts_with(prefix) {
                skipped += 1;
                if skipped > SKIPPED_NAMES_MAX && name_before(prefix).is_some_and(|before| before > entry.name) {
                    entries = self.list(parent.ino).after(name_before(prefix)).entries();
                    skipped = 0;
                }
                continue;
            }
            skipped = 0;

            let may_lead_on = matches!(entry.attr.kind, FileKind::Directory | FileKind::Symlink);
            for (number, pattern) in patterns.matching(name) {
                let path = directory.join(name);
                let is_wildcard = pattern.literal().is_none();
                if is_wildcard && only_directories && !may_lead_on {
                    continue;
                }
                if is_wildcard && purpose == PatternUse::Samples {
                    let tree = TreeRoot::from(&parent);
                    let tree = if pattern.names_snapshots() { tree.with_snapshots() } else { tree };
                    let is_last = may_lead_on && !only_directories;
                    if !tree.includes(&entry) || (is_last && self.directory_attr(&path).await?.is_some()) {
                        continue;
                    }
                }
                found.push((number, path));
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
        Ok(self.directory_attr(path).await?.map(|attr| attr.ino))
    }

    async fn directory_attr(&self, path: &RemotePath) -> Result<Option<Attr>> {
        let attr: Option<Attr> = unless_missing(self.resolve(path.bytes()).await)?.and_then(|found| found.attr);
        Ok(attr.filter(|attr| attr.kind == FileKind::Directory))
    }
}

fn components_of(pattern: &[u8]) -> impl Iterator<Item = &[u8]> {
    pattern.split(|&byte| byte == b'/').filter(|name| !name.is_empty())
}

/// The first component, and the others if there are any.
fn split_component(pattern: &[u8]) -> (&[u8], Option<&[u8]>) {
    let start = pattern.iter().take_while(|&&byte| byte == b'/').count();
    let first = components_of(pattern).next().unwrap_or_default();
    let rest = &pattern[start + first.len()..];
    (first, components_of(rest).next().map(|_| rest))
}

/// A name that is smaller than all that begin with `prefix`, and close to them.
fn name_before(prefix: &[u8]) -> Option<Name> {
    let (last, before) = prefix.split_last()?;
    Name::new([before, &[last.saturating_sub(1), u8::MAX]].concat()).or_else(|_| Name::new(before)).ok()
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

fn too_many_alternatives() -> Error {
    let message = format!(
        "the braces of this pattern stand for more than {} paths or {} of text",
        count_text(MATCHES_MAX as u64),
        size_text(EXPANDED_BYTES_MAX as u64)
    );
    hinted(Error::new(ErrorKind::InvalidInput, message), "use * instead")
}

fn too_many_matches() -> Error {
    let message = format!("more than {} files match this pattern", count_text(MATCHES_MAX as u64));
    hinted(Error::new(ErrorKind::InvalidInput, message), "use a narrower pattern, or the directory itself")
}
