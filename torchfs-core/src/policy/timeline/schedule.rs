//! [`Schedule`]: the order in which one client will read files in an epoch. [`Dataset`]: the files of such orders.
//!
//! Both support millions of entries: an order takes four bytes per entry, and all epochs share one dataset.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, Version};
use std::sync::Arc;

/// Most entries of all announced orders together, and most files of a dataset: 16 Mi.
pub const ENTRIES_MAX: usize = 16 << 20;

/// How far opens may be out of order, unless the announced order says otherwise. Enough for four workers of a data loader that
/// hold two batches of 128 files each.
pub const REORDER_DEFAULT: u32 = 1024;

/// The files of one block of a [`FileList`].
const BLOCK_FILES: usize = 64;

/// A file to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataFile {
    /// Its content.
    pub key: FileKey,
    /// Its length.
    pub bytes: u64,
}

/// Files that are found by index and by key. A key may occur repeatedly. Takes 28 bytes per file.
#[derive(Debug, Default)]
pub(crate) struct FileList {
    pub files: Vec<DataFile>,
    /// Their indices, sorted by key and then by index.
    by_key: Vec<u32>,
    /// The first key of each block of `by_key`. They fit into the CPU's cache, where a search in all files misses it at
    /// each step.
    block_keys: Vec<FileKey>,
}

impl FileList {
    pub fn new(files: Vec<DataFile>) -> FileList {
        let mut by_key: Vec<u32> = (0..files.len() as u32).collect();
        // Long runs are sorted already, of which only the stable sort makes use.
        by_key.sort_by_key(|&at| files[at as usize].key);
        let block_keys = by_key.iter().step_by(BLOCK_FILES).map(|&at| files[at as usize].key).collect();
        FileList { files, by_key, block_keys }
    }

    /// The first index of a key.
    pub fn index_of(&self, key: FileKey) -> Option<u32> {
        self.first_from(key).filter(|&at| self.key(at) == key)
    }

    /// An index of an inode, with any version.
    pub fn index_of_inode(&self, ino: InodeId) -> Option<u32> {
        self.first_from(FileKey { ino, version: Version(0) }).filter(|&at| self.key(at).ino == ino)
    }

    /// The first index of the lowest key that is not below this one.
    fn first_from(&self, key: FileKey) -> Option<u32> {
        let start = self.block_keys.partition_point(|&first| first < key).saturating_sub(1) * BLOCK_FILES;
        let block = &self.by_key[start..self.by_key.len().min(start + BLOCK_FILES)];
        self.by_key.get(start + block.partition_point(|&at| self.key(at) < key)).copied()
    }

    /// A number on which all clients with these files agree: the lowest inode.
    pub fn id(&self) -> u64 {
        self.by_key.first().map_or(0, |&at| self.key(at).ino.0)
    }

    /// A key that occurs twice.
    pub fn repeated_key(&self) -> Option<FileKey> {
        self.by_key.windows(2).find(|pair| self.key(pair[0]) == self.key(pair[1])).map(|pair| self.key(pair[0]))
    }

    fn key(&self, at: u32) -> FileKey {
        self.files[at as usize].key
    }
}

/// Files in the order of their listing, identified by index. Takes 28 bytes per file.
#[derive(Debug)]
pub struct Dataset {
    list: Arc<FileList>,
}

impl Dataset {
    /// Creates a dataset from files in the order of their listing. Takes a second for some millions.
    ///
    /// # Errors
    /// `InvalidInput` if a file occurs twice, or if there are more than [`ENTRIES_MAX`].
    pub fn new(files: Vec<DataFile>) -> Result<Arc<Dataset>> {
        Dataset::sharing(Arc::new(FileList::new(files)))
    }

    /// As [`Dataset::new`], without memory of its own.
    pub(crate) fn sharing(list: Arc<FileList>) -> Result<Arc<Dataset>> {
        check_entries("a dataset", list.files.len(), 0)?;
        if let Some(FileKey { ino, .. }) = list.repeated_key() {
            return Err(Error::new(ErrorKind::InvalidInput, format!("the dataset contains inode {ino} twice")));
        }
        Ok(Arc::new(Dataset { list }))
    }

    /// Its files, as listed.
    pub fn files(&self) -> &[DataFile] {
        &self.list.files
    }

    /// The index of a file.
    pub fn index_of(&self, key: FileKey) -> Option<u32> {
        self.list.index_of(key)
    }

    /// The file as it was listed: with that key or, if it has changed since, with another version.
    pub fn as_listed(&self, key: FileKey) -> Option<DataFile> {
        let at = self.index_of(key).or_else(|| self.list.index_of_inode(key.ino))?;
        Some(self.files()[at as usize])
    }

    /// As [`FileList::id`].
    pub(crate) fn id(&self) -> u64 {
        self.list.id()
    }

    /// The total length of all files, at most `u64::MAX`. Sparse files can exceed that.
    pub fn bytes(&self) -> u64 {
        self.files().iter().map(|file| file.bytes).fold(0, u64::saturating_add)
    }
}

/// The announced order of one epoch. A file can occur repeatedly, as in sampling with replacement, or not at all.
#[derive(Clone, Debug)]
pub struct Schedule {
    epoch: u64,
    dataset: Arc<Dataset>,
    order: Vec<u32>,
    reorder: u32,
    /// Entries that its data loader opens at once: two batches of each worker. 0 if that is unknown.
    loader_entries: u32,
    bytes: u64,
    /// Whether it is a further part of the epoch that was announced last.
    pub(crate) continues: bool,
}

impl Schedule {
    /// The order of an epoch, as indices into the dataset.
    ///
    /// # Errors
    /// `InvalidInput` if it is empty, longer than [`ENTRIES_MAX`], or contains an index that the dataset does not have.
    pub fn new(epoch: u64, dataset: Arc<Dataset>, order: Vec<u32>) -> Result<Schedule> {
        check_entries(&format!("epoch {epoch}"), order.len(), 0)?;
        let (files, mut bytes) = (dataset.files(), 0u64);
        for &file in &order {
            let known = files.get(file as usize).ok_or_else(|| {
                let message = format!("epoch {epoch} names file {file} of a dataset of {} files", files.len());
                Error::new(ErrorKind::InvalidInput, message)
            })?;
            bytes = bytes.saturating_add(known.bytes);
        }
        if order.is_empty() {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                format!("epoch {epoch} names no file: announce what is read"),
            ));
        }
        Ok(Schedule { epoch, dataset, order, reorder: REORDER_DEFAULT, loader_entries: 0, bytes, continues: false })
    }

    /// Sets how far opens may be out of order: workers × batches that each holds × files per batch. An entry counts as
    /// read when later entries at least this far ahead were opened.
    #[must_use]
    pub fn with_reorder(mut self, entries: u32) -> Schedule {
        self.reorder = entries.max(1);
        self
    }

    /// Arranges the order for the workers of a data loader, which read whole batches in turn and all at the same time.
    /// Without this, the workers are detected, but not which batch each reads next.
    #[must_use]
    pub fn with_workers(mut self, workers: usize, batch: usize) -> Schedule {
        let held = workers.saturating_mul(batch).saturating_mul(2).try_into().unwrap_or(u32::MAX);
        self.order = interleave(&self.order, workers, batch);
        (self.reorder, self.loader_entries) = (self.reorder.max(held), held);
        self
    }

    /// The number of its epoch.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The files that it refers to.
    pub fn dataset(&self) -> &Arc<Dataset> {
        &self.dataset
    }

    /// The order, as indices into the dataset.
    pub fn order(&self) -> &[u32] {
        &self.order
    }

    /// How far opens may be out of order.
    pub fn reorder(&self) -> u32 {
        self.reorder
    }

    pub(super) fn loader_entries(&self) -> u32 {
        self.loader_entries
    }

    /// The total length of all entries.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

/// Returns the order in which the workers of a data loader open the files of `order`. They get batches in turn and are
/// equally fast.
pub fn interleave(order: &[u32], workers: usize, batch: usize) -> Vec<u32> {
    let (workers, batch) = (workers.max(1), batch.max(1));
    let mut opened = Vec::with_capacity(order.len());
    for round in order.chunks(workers.saturating_mul(batch)) {
        let at = |entry: usize| round.chunks(batch).filter_map(move |batch| batch.get(entry).copied());
        (0..batch.min(round.len())).for_each(|entry| opened.extend(at(entry)));
    }
    opened
}

/// Refuses more entries than may be in memory.
pub(super) fn check_entries(what: &str, entries: usize, announced: usize) -> Result<()> {
    if entries.saturating_add(announced) <= ENTRIES_MAX {
        return Ok(());
    }
    let besides = if announced > 0 { format!(" in addition to {announced} announced ones") } else { String::new() };
    let message =
        format!("{what} has {entries} entries{besides}, and the maximum is {ENTRIES_MAX}: announce it in parts");
    Err(Error::new(ErrorKind::TooLarge, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_list_finds_the_files_that_a_scan_finds(keys in prop::collection::vec((0_u64..90, 0_u64..3), 0..300)) {
            let file = |(ino, version)| DataFile { key: FileKey::new(ino, version), bytes: 1 };
            let list = FileList::new(keys.iter().copied().map(file).collect());
            for ino in 0..91 {
                let found = list.index_of_inode(InodeId(ino)).map(|at| keys[at as usize].0);
                prop_assert_eq!(found, keys.iter().map(|&(other, _)| other).find(|&other| other == ino));
                for version in 0..4 {
                    let found = list.index_of(FileKey::new(ino, version)).map(|at| at as usize);
                    prop_assert_eq!(found, keys.iter().position(|&key| key == (ino, version)));
                }
            }
        }
    }
}
