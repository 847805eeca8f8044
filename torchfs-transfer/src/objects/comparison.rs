//! [`ListingComparison`]: merges a listing of objects with a tree of the cluster, and returns each name with what both
//! sides have. It holds one page of each open directory, whatever the size of the tree.

use super::cluster_entry::{ClusterEntry, PrefixDirectory, below};
use super::key_tree::{KeyStep, KeyTree};
use super::report::PREVIOUS_PREFIX;
use crate::exclusions::Exclusions;
use crate::sync::options::SyncOptions;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use torchfs_core::namespace::Namespace;
use torchfs_core::{Context, Error, ErrorKind, InodeId, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::meta::Name;

/// A step of the comparison. `there` is the entry of the cluster with the same name, of any kind.
#[derive(Debug)]
pub enum ComparedName {
    /// A directory of the keys becomes the current one.
    Enter { path: PathBuf, name: Name, there: Option<ClusterEntry> },
    /// The current directory has no further entries.
    Leave,
    /// An object in the current directory.
    Object { name: Name, object: ObjectInfo, there: Option<ClusterEntry> },
    /// An entry of the current directory that no key names. A directory is not entered.
    OnlyInCluster(ClusterEntry),
    /// An object with the name of a directory, which is empty or has a placeholder.
    Marker(ObjectInfo),
    /// An object that cannot be a file.
    Refused(ObjectInfo, Error),
}

/// A directory that the keys have entered.
#[derive(Debug)]
struct OpenDirectory {
    entries: PrefixDirectory,
    /// Entries that were read, and that a later key may name: `a/b` follows `a.txt`.
    passed: Vec<ClusterEntry>,
}

/// Compares objects with a tree of the cluster. Leaves out what is excluded on both sides.
pub struct ListingComparison<'a> {
    namespace: &'a Namespace,
    exclusions: &'a Exclusions,
    /// `None` after its end.
    listing: Option<BoxStream<'static, Result<ObjectInfo>>>,
    /// Why the listing has ended early. It is returned after the objects that were listed.
    failure: Option<Error>,
    keys: KeyTree,
    directories: Vec<OpenDirectory>,
    ready: VecDeque<ComparedName>,
}

/// Lists the objects of a source in the order of their keys. An error is the last item.
pub async fn sorted_listing(source: &ObjectSource) -> BoxStream<'static, Result<ObjectInfo>> {
    // Only buckets are writable, and only they sort their keys.
    if source.url().is_writable() {
        return imported_objects(source);
    }
    sorted_in_memory(source).await
}

/// Lists all objects of a source, and sorts them. An error is the last item.
pub async fn sorted_in_memory(source: &ObjectSource) -> BoxStream<'static, Result<ObjectInfo>> {
    let mut objects: Vec<Result<ObjectInfo>> = imported_objects(source).collect().await;
    objects.sort_by_cached_key(|object| object.as_ref().map(|object| object.key.clone()).map_err(drop));
    stream::iter(objects).boxed()
}

/// Without the copies that an unfinished export has saved.
fn imported_objects(source: &ObjectSource) -> BoxStream<'static, Result<ObjectInfo>> {
    source.list().try_filter(|object| std::future::ready(!object.key.starts_with(PREVIOUS_PREFIX))).boxed()
}

/// Refuses options that objects cannot have.
pub fn check_options(options: &SyncOptions) -> Result<()> {
    if options.is_checksum {
        let message = "content is not compared with objects, because that would transfer all of them; \
                       size, time and ETag show their changes";
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

impl<'a> ListingComparison<'a> {
    /// `directory` is `None` if the cluster does not have it.
    pub fn new(
        namespace: &'a Namespace,
        directory: Option<InodeId>,
        listing: BoxStream<'static, Result<ObjectInfo>>,
        exclusions: &'a Exclusions,
    ) -> Self {
        let top =
            OpenDirectory { entries: PrefixDirectory::new(namespace, directory, PathBuf::new()), passed: Vec::new() };
        let (keys, directories, ready) = (KeyTree::default(), vec![top], VecDeque::new());
        ListingComparison { namespace, exclusions, listing: Some(listing), failure: None, keys, directories, ready }
    }

    /// Whether `next` has failed because the listing is not sorted.
    pub fn is_unsorted(&self) -> bool {
        self.keys.is_unsorted()
    }

    /// Returns the next step. `None` says that both sides were listed completely.
    pub async fn next(&mut self) -> Result<Option<ComparedName>> {
        while self.ready.is_empty() {
            if !self.keys.steps.is_empty() {
                self.advance().await?;
                continue;
            }
            let Some(listing) = &mut self.listing else { return self.failure.take().map_or(Ok(None), Err) };
            match listing.next().await {
                Some(Ok(object)) if is_excluded(self.exclusions, &object.key) => {}
                Some(Ok(object)) => self.keys.push(object)?,
                end => {
                    (self.listing, self.failure) = (None, end.and_then(Result::err));
                    self.keys.finish();
                }
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Reads an entry of the cluster that precedes the next step of the keys. Takes that step if there is none.
    async fn advance(&mut self) -> Result<()> {
        let Some(directory) = self.directories.last_mut() else { unreachable!("the last step leaves the top") };
        let (name, is_ordered) = match self.keys.steps.front() {
            Some(KeyStep::Enter(name) | KeyStep::File(name, _)) => (Some(name), true),
            step => (None, matches!(step, Some(KeyStep::Leave)) && self.failure.is_none()),
        };
        let mut there = None;
        if is_ordered {
            let read = directory.entries.next_through(name, self.exclusions).await;
            let read = read.context(|| format!("list '{}' in the cluster", directory.entries.path.display()))?;
            let has_more = read.is_some();
            directory.passed.extend(read);
            let is_extra = |passed: &mut ClusterEntry| {
                name.is_none_or(|name| !name.as_bytes().starts_with(passed.entry.name.as_bytes()))
            };
            self.ready.extend(directory.passed.extract_if(.., is_extra).map(ComparedName::OnlyInCluster));
            if has_more {
                return Ok(());
            }
            there = directory.passed.pop_if(|passed| Some(&passed.entry.name) == name);
        }
        let compared = match self.keys.steps.pop_front() {
            Some(KeyStep::Enter(name)) => {
                let path = below(&directory.entries.path, &name);
                let ino = there.as_ref().filter(|there| there.is_directory()).map(|there| there.entry.attr.ino);
                let entries = PrefixDirectory::new(self.namespace, ino, path.clone());
                self.directories.push(OpenDirectory { entries, passed: Vec::new() });
                ComparedName::Enter { path, name, there }
            }
            Some(KeyStep::Leave) => {
                self.directories.pop();
                ComparedName::Leave
            }
            Some(KeyStep::File(name, object)) => ComparedName::Object { name, object, there },
            Some(KeyStep::Marker(object)) => ComparedName::Marker(object),
            Some(KeyStep::Refused(object, error)) => ComparedName::Refused(object, error),
            None => return Ok(()),
        };
        self.ready.push_back(compared);
        Ok(())
    }
}

/// Whether a key or one of its directories is excluded.
pub fn is_excluded(exclusions: &Exclusions, key: &str) -> bool {
    key.match_indices('/').any(|(at, _)| exclusions.contains(Path::new(&key[..at]), true))
        || (!key.ends_with('/') && exclusions.contains(Path::new(key), false))
}
