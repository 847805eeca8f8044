//! [`Catalog`]: adapts a [`FileTable`] to the `Dataset` on which the disk cache plans its prefetches and evictions.
//!
//! The dataset has each file once, and only the files that one user may read. The catalog translates between its
//! indices and the table, and gives the prefetcher the locations of small files without a request. [`Catalogs`] keeps
//! them for later epochs.
//!
//! A catalog needs no lease, because an outdated one only wastes a prefetch: content is cached by version, and opening
//! a live file always checks its version.

pub(in crate::client) mod source;

use super::file_table::{FileTable, check_files};
use super::kept::{TableUse, trim};
use crate::content::FileRange;
use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::ids::FileKey;
use crate::namespace::Namespace;
use crate::policy::Dataset;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use source::{CatalogSource, Scope};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::security::TokenId;

/// In place of the index of a file that the reader may not read.
const UNREADABLE: u32 = u32::MAX;

/// A table of files, and its dataset.
#[derive(Debug)]
pub(in crate::client) struct Catalog {
    pub(in crate::client) table: Arc<FileTable>,
    /// `None` for the table of a [`DatasetListing`](super::file_listing::DatasetListing), which knows its own changes.
    source: Option<CatalogSource>,
    /// Another token may see other files in the same directories.
    token: Option<TokenId>,
    dataset: Arc<Dataset>,
    /// By this a cache group knows the dataset.
    dataset_id: AtomicU64,
    /// The index in the dataset for each file of the table. `None` if both are equal, and share their memory: no file
    /// has several names or is unreadable.
    indices: Option<Vec<u32>>,
    is_outdated: AtomicBool,
}

/// The result of looking up an entry of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum Named {
    /// The file with this index in the dataset.
    File(u32),
    /// Not a regular file, or one that the reader may not read.
    NotAFile,
    Unknown,
}

impl Catalog {
    pub fn new(table: Arc<FileTable>, source: Option<CatalogSource>, token: Option<TokenId>) -> Result<Arc<Catalog>> {
        let (list, numbers) = (table.list(), 0..table.sorted().len() as u32);
        check_files(numbers.len())?;
        let (dataset, indices) = if list.repeated_key().is_none() && numbers.clone().all(|it| table.is_readable(it)) {
            (Dataset::sharing(list.clone())?, None)
        } else {
            let (mut files, mut indices) = (Vec::new(), Vec::with_capacity(numbers.len()));
            for number in numbers {
                let file = table.file(number);
                indices.push(match list.index_of(file.key) {
                    Some(first) if first < number => indices[first as usize],
                    _ if table.is_readable(number) => {
                        files.push(file);
                        files.len() as u32 - 1
                    }
                    _ => UNREADABLE,
                });
            }
            (Dataset::new(files)?, Some(indices))
        };
        let dataset_id = if source.is_some() { dataset.id() } else { table.dataset_id() }.into();
        Ok(Arc::new(Catalog { table, source, token, dataset, dataset_id, indices, is_outdated: false.into() }))
    }

    pub fn dataset(&self) -> &Arc<Dataset> {
        &self.dataset
    }

    /// Gives the dataset the id of an order. A whole tree keeps its own, on which all ranks and epochs agree.
    pub fn adopt_dataset_id(&self, id: u64) {
        if self.source.as_ref().is_some_and(|source| matches!(source.scope, Scope::Folders(_))) {
            self.dataset_id.store(id, Ordering::Relaxed);
        }
    }

    /// Number of listed files. A file with several names is counted once per name.
    pub fn len(&self) -> usize {
        self.table.sorted().len()
    }

    /// The file at a position in the order of paths.
    pub fn at(&self, position: u32) -> Named {
        self.table.sorted().get(position as usize).map_or(Named::Unknown, |&number| self.numbered(number))
    }

    /// The indices of the dataset in the order of paths.
    pub fn in_path_order(&self) -> Vec<u32> {
        self.table.sorted().iter().filter_map(|&number| self.index(number)).collect()
    }

    /// The file at a [`plain`](crate::namespace::plain) path, in [`Scope::Folders`].
    pub fn named(&self, path: &[u8]) -> Named {
        match self.table.find_path(path) {
            Some(number) => self.numbered(number),
            None if self.source.as_ref().is_some_and(|source| source.other_entries.contains(path)) => Named::NotAFile,
            None => Named::Unknown,
        }
    }

    fn numbered(&self, number: u32) -> Named {
        self.index(number).map_or(Named::NotAFile, Named::File)
    }

    /// The number in the table of the file with an index in the dataset.
    pub fn number(&self, index: u32) -> u32 {
        let find = |_| self.table.list().index_of(self.dataset.files()[index as usize].key);
        self.indices.as_ref().and_then(find).unwrap_or(index)
    }

    /// The reverse of [`Catalog::number`]. `None` for a file that the reader may not read.
    pub fn index(&self, number: u32) -> Option<u32> {
        Some(self.indices.as_ref().map_or(number, |indices| indices[number as usize])).filter(|&at| at != UNREADABLE)
    }

    /// The location of this version of a small file.
    fn read(&self, key: FileKey) -> Option<FileRange> {
        let number = self.table.list().index_of(key)?;
        self.table.locate(number, &(0..self.table.file(number).bytes))
    }

    /// Whether the directories and a sample of the files are unchanged. Changes of other files are noticed when they
    /// are opened.
    pub fn is_current<'a>(&'a self, namespace: &'a Namespace) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(source) = &self.source else { return false };
            !self.is_outdated.load(Ordering::Relaxed)
                && !self.table.has_moved()
                && self.token == namespace.token()
                && source.is_unchanged(namespace, self.dataset.files()).await
        })
    }

    fn covers(&self, scope: &Scope, reader: &UserCredentials) -> bool {
        self.source.as_ref().is_some_and(|source| source.covers(scope, reader))
    }

    /// Whether only [`Catalogs`] holds it, its table and its dataset.
    fn is_unused(self: &Arc<Self>) -> bool {
        let trees = self.source.as_ref().map_or(0, |source| source.trees.len());
        [Arc::strong_count(self), Arc::strong_count(&self.table) - trees, Arc::strong_count(&self.dataset)] == [1; 3]
    }
}

/// The catalogs of a client, the latest last.
#[derive(Debug, Default)]
pub(in crate::client) struct Catalogs {
    known: Mutex<VecDeque<Arc<Catalog>>>,
}

impl Catalogs {
    /// The latest catalog that covers a scope, if nothing has changed since its listing.
    pub async fn current(
        &self,
        namespace: &Namespace,
        scope: &Scope,
        reader: &UserCredentials,
    ) -> Option<Arc<Catalog>> {
        let latest = self.known.lock().iter().rfind(|catalog| catalog.covers(scope, reader)).cloned()?;
        let is_current = latest.is_current(namespace).await;
        is_current.then_some(latest)
    }

    /// The catalog of a table that is already there. Sends no request. It stays while an order needs it.
    /// Fails with `TooLarge` for too many files.
    pub async fn of_table(&self, namespace: &Namespace, table: Arc<FileTable>) -> Result<Arc<Catalog>> {
        let token = namespace.token();
        let before = self.known.lock().iter().rfind(|catalog| Arc::ptr_eq(&catalog.table, &table)).cloned();
        match before.filter(|before| before.token == token) {
            Some(before) => Ok(before),
            None => Ok(self.add(blocking(move || Catalog::new(table, None, token)).await?)),
        }
    }

    /// Adds a catalog, and drops those that it covers, the unused ones of tables, and the oldest unused ones of scopes.
    pub fn add(&self, catalog: Arc<Catalog>) -> Arc<Catalog> {
        let mut known = self.known.lock();
        known.retain(|before| match &before.source {
            None => {
                (Arc::strong_count(before) > 1 || Arc::strong_count(&before.dataset) > 1)
                    && !Arc::ptr_eq(&before.table, &catalog.table)
            }
            Some(source) => !catalog.covers(&source.scope, &source.reader),
        });
        known.push_back(catalog.clone());
        trim(&mut known, |it| (it.len(), if it.is_unused() { TableUse::Idle } else { TableUse::Held }));
        catalog
    }

    /// The location of this version of a small file, if a catalog of the present token contains it.
    pub fn read(&self, namespace: &Namespace, key: FileKey) -> Option<FileRange> {
        let token = namespace.token();
        self.known.lock().iter().rev().filter(|catalog| catalog.token == token).find_map(|catalog| catalog.read(key))
    }

    /// The id of the latest dataset with this version of a file.
    pub fn dataset_id(&self, key: FileKey) -> Option<u64> {
        let known = self.known.lock();
        let latest = known.iter().rfind(|catalog| catalog.dataset.index_of(key).is_some())?;
        Some(latest.dataset_id.load(Ordering::Relaxed))
    }

    /// Marks catalogs as outdated that contain another version of the file. Called when a file is opened or found
    /// changed.
    pub fn note_version(&self, key: FileKey) {
        self.outdate(|dataset| dataset.as_listed(key).is_some_and(|file| file.key != key));
    }

    /// Marks catalogs as outdated that contain this version. Called when it is deleted or has moved.
    pub fn note_moved(&self, key: FileKey) {
        self.outdate(|dataset| dataset.index_of(key).is_some());
    }

    fn outdate(&self, is_outdated: impl Fn(&Dataset) -> bool) {
        let known = self.known.lock();
        let outdated = known.iter().filter(|catalog| catalog.source.is_some() && is_outdated(&catalog.dataset));
        outdated.for_each(|catalog| catalog.is_outdated.store(true, Ordering::Relaxed));
    }
}
