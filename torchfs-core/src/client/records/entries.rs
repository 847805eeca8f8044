//! The types that all kinds of orders share: a compact [`PathList`], the reader and epoch of an announcement
//! ([`OrderPlace`]), and its result ([`AnnouncedOrder`]).
//!
//! It also divides an order among ranks, round-robin and with padding, as PyTorch's `DistributedSampler` does.

use crate::AsPath;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::plain;
use crate::policy::OrderName;
use crate::policy::prefetch::PREDICTED_EPOCHS;
use rustc_hash::FxHashSet;
use std::borrow::Cow;
use std::collections::BTreeSet;

/// A list of paths, stored contiguously in memory.
#[derive(Clone, Debug, Default)]
pub struct PathList {
    bytes: Vec<u8>,
    ends: Vec<usize>,
}

impl PathList {
    /// Appends a path.
    pub fn push<F>(&mut self, path: impl AsPath<F>) {
        self.bytes.extend_from_slice(path.path_bytes());
        self.ends.push(self.bytes.len());
    }

    /// Number of paths.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether the list is empty.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The path at an index.
    pub fn get(&self, at: usize) -> Option<&[u8]> {
        let start = if at == 0 { 0 } else { *self.ends.get(at - 1)? };
        Some(&self.bytes[start..*self.ends.get(at)?])
    }

    /// The [`plain`] directories of the paths at these indices.
    pub(crate) fn directories(&self, indices: impl Iterator<Item = usize>) -> BTreeSet<Vec<u8>> {
        // A hash set is fast here, because most directories are already in it.
        let mut directories = FxHashSet::default();
        for directory in indices.filter_map(|at| directory_of(self.get(at)?)) {
            if !directories.contains(&*directory) {
                directories.insert(directory.into_owned());
            }
        }
        directories.into_iter().collect()
    }
}

impl<P: AsRef<[u8]>> FromIterator<P> for PathList {
    fn from_iter<I: IntoIterator<Item = P>>(paths: I) -> Self {
        let mut list = PathList::default();
        paths.into_iter().for_each(|path| list.push(path));
        list
    }
}

impl From<Vec<String>> for PathList {
    fn from(paths: Vec<String>) -> Self {
        paths.into_iter().collect()
    }
}

/// The reader and the epoch that a part of an order belongs to.
#[derive(Clone, Debug)]
pub struct OrderPlace {
    /// The name that the reader's epochs share.
    pub name: OrderName,
    /// The number of the epoch.
    pub epoch: u64,
    /// How many workers take batches in turn.
    pub workers: usize,
    /// The samples in one batch.
    pub batch_size: usize,
    /// Whether it is a further part of the name's last epoch.
    pub continues: bool,
}

impl OrderPlace {
    /// Entries that all workers read in one turn.
    pub(in crate::client) fn turn_entries(&self) -> u64 {
        (self.workers.max(1) as u64).saturating_mul(self.batch_size.max(1) as u64)
    }
}

/// The result of announcing an order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncedOrder {
    /// Number of the epoch.
    pub epoch: u64,
    /// Number of valid entries that this client will read.
    pub entries: u64,
    /// Total size of these entries in bytes.
    pub bytes: u64,
    /// Number of skipped entries whose path or index does not exist.
    pub unknown: u64,
    /// The first such entry.
    pub first_unknown: Option<String>,
    /// Number of skipped entries that are directories, links or special files.
    pub not_files: u64,
    /// The first such entry.
    pub first_not_file: Option<String>,
    /// Number of entries whose file occurs earlier in the order. They are not skipped.
    pub repeated: u64,
    /// The first such entry.
    pub first_repeated: Option<String>,
}

impl AnnouncedOrder {
    pub(in crate::client) fn add_unknown(&mut self, shown: impl FnOnce() -> String) {
        self.unknown += 1;
        self.first_unknown.get_or_insert_with(shown);
    }

    /// Adds the result of a further part of the epoch.
    pub(crate) fn add(&mut self, part: AnnouncedOrder) {
        self.entries += part.entries;
        self.bytes = self.bytes.saturating_add(part.bytes);
        self.unknown += part.unknown;
        self.not_files += part.not_files;
        self.repeated += part.repeated;
        self.first_unknown = self.first_unknown.take().or(part.first_unknown);
        self.first_not_file = self.first_not_file.take().or(part.first_not_file);
        self.first_repeated = self.first_repeated.take().or(part.first_repeated);
    }

    /// Returns the result without example entries.
    #[must_use]
    pub fn without_names(self) -> AnnouncedOrder {
        AnnouncedOrder { first_unknown: None, first_not_file: None, first_repeated: None, ..self }
    }
}

/// Refuses the numbers that are reserved for predicted epochs.
pub(in crate::client) fn check_epoch(epoch: u64) -> Result<()> {
    let message = || format!("epoch {epoch}: the highest number is {}", PREDICTED_EPOCHS - 1);
    if epoch < PREDICTED_EPOCHS { Ok(()) } else { Err(Error::new(ErrorKind::InvalidInput, message())) }
}

pub(in crate::client) fn check_rank(rank: u32, world_size: u32) -> Result<()> {
    let message = || format!("rank {rank} of {world_size}: ranks are counted from 0");
    if rank < world_size { Ok(()) } else { Err(Error::new(ErrorKind::InvalidInput, message())) }
}

/// The indices of the entries that a rank reads, of `all`.
pub(in crate::client) fn rank_share(
    all: usize,
    rank: u32,
    world_size: u32,
) -> impl ExactSizeIterator<Item = usize> + use<> {
    let (rank, world) = (rank as usize, world_size as usize);
    (0..all.div_ceil(world)).map(move |entry| (entry * world + rank) % all)
}

/// The directory of a path. `None` if it has no name.
pub(in crate::client) fn directory_of(path: &[u8]) -> Option<Cow<'_, [u8]>> {
    let end = path.iter().rposition(|&byte| byte != b'/')? + 1;
    let start = path[..end].iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
    Some(plain(&path[..start]))
}
