//! [`ContentStore`]: where a cache keeps its content. [`FileStore`] has files of this process, and [`PageStore`] pages that
//! all processes of a machine share (docs/internals/cache.md).
//!
//! A store looks up, reads, writes and frees. The [planner](super::passing) decides what it gets, and what leaves for that.

mod file_writes;
mod files;
mod pages;
mod stored_pieces;

pub(super) use files::FileStore;
pub(super) use pages::PageStore;
pub(super) use stored_pieces::StoredPieces;

use super::inflight::SharedFetch;
use super::machine_cache::DiskWait;
use super::{RoomFor, Shared};
use crate::cache::backoff::SkippedRange;
use crate::ids::FileKey;
use crate::policy::DataFile;
use bytes::Bytes;
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

/// All calls but the first two may block on the disk. A failure of the disk is a miss, or a write that keeps nothing.
pub(super) trait ContentStore: Debug + Send + Sync {
    /// Whether other processes fill it and evict from it. The entries of this process then only say what it has seen there.
    fn has_other_writers(&self) -> bool;

    fn used_bytes(&self, shared: &Shared) -> u64;

    /// Sorts pieces by what it has of them, which counts as a use. Returns the space for the missing ones.
    fn look_up<'a>(
        &'a self,
        shared: &'a Arc<Shared>,
        group: &'a WantedGroup,
        pieces: Vec<WantedPiece>,
    ) -> (FoundPieces, Box<dyn StoreSpace + 'a>);

    /// How much it has of each file. This is no use.
    fn stored_bytes(&self, shared: &Arc<Shared>, files: &[DataFile]) -> Vec<u64>;

    /// Lets these files leave later than others.
    fn touch(&self, shared: &Shared, files: &[DataFile]);

    /// Reads and verifies a range, if it has all of it. Damaged bytes leave.
    fn read(&self, shared: &Arc<Shared>, file: DataFile, range: &Range<u64>, wait: DiskWait) -> Option<Bytes>;

    /// Evicts content until `bytes` of the disk are free, or none is left. Returns how many it has freed.
    fn free_disk(&self, shared: &Arc<Shared>, bytes: u64, purpose: RoomFor) -> u64;

    /// Orders have changed at the tick `now`. They have no use for what was last read before the tick `used_since`.
    fn note_orders(&self, _now: u64, _used_since: u64) {}

    /// These bytes may leave before all others. It does not block.
    fn note_skipped(&self, _skipped: Vec<SkippedRange>) {}
}

/// The space of a store while one group has locked it.
pub(super) trait StoreSpace {
    /// Takes free space for the first of some whole pages, or for all.
    fn reserve(&mut self, file: DataFile, pages: Range<u64>) -> SpaceGrant;

    /// The priority of the content that leaves next. `None` if nothing can.
    fn next_victim(&mut self) -> Option<AdmissionPriority>;

    fn evict_victim(&mut self);

    /// Moves that content to the end of the line.
    fn spare_victim(&mut self);

    /// So many bytes of a file have found no space.
    fn note_refused(&mut self, _file: DataFile, _bytes: u64, _priority: AdmissionPriority) {}

    /// Unlocks the space.
    fn finish(self: Box<Self>) -> Box<dyn StoreWrite>;
}

/// The result of [`StoreSpace::reserve`] for the pages up to `end`.
pub(super) enum SpaceGrant {
    /// Other readers wait for them from now on. Reservations are numbered from 0.
    Reserved { end: u64 },
    /// As [`AwaitedPiece`].
    Awaited { end: u64, fetch: Option<SharedFetch> },
    /// They cannot be kept, whatever is evicted.
    Refused { end: u64 },
    /// An eviction may help.
    Full,
}

/// The reservations of one group. Dropping it frees their space.
pub(super) trait StoreWrite: Send {
    /// Takes the content of a reservation. `None` if its fetch has failed.
    fn fill(&mut self, reservation: usize, content: Option<Bytes>);

    /// The bytes to write. `None` if there is nothing to do on the disk.
    fn bytes(&self) -> Option<u64>;

    /// Returns whether the store has kept all content. Blocks on the disk.
    fn write(self: Box<Self>) -> bool;
}

/// The result of [`ContentStore::look_up`].
#[derive(Default)]
pub(super) struct FoundPieces {
    pub stored: StoredPieces,
    pub awaited: Vec<AwaitedPiece>,
    pub missing: Vec<WantedPiece>,
}

/// A piece that another reader is fetching into the store.
pub(super) struct AwaitedPiece {
    pub piece: WantedPiece,
    /// Without it, only a further look-up shows the arrival.
    pub fetch: Option<SharedFetch>,
}

/// Ranges that are read together.
#[derive(Debug)]
pub(super) struct WantedGroup {
    pub ranges: Vec<WantedRange>,
    pub purpose: GroupPurpose,
}

#[derive(Debug)]
pub(super) enum GroupPurpose {
    /// The next entries of an order in memory.
    Order(Arc<dyn DatasetDemand>),
    /// Bytes that are missing in this process.
    Read,
    /// Bytes that it has fetched already.
    Write,
}

/// A file or a part of one. It is not empty.
#[derive(Debug)]
pub(crate) struct WantedRange {
    pub file: DataFile,
    pub range: Range<u64>,
    /// Whether it is a record that needs no proof if exactly its bytes are fetched.
    pub has_hash: bool,
    /// With the lowest one, it is not kept.
    pub priority: AdmissionPriority,
}

/// Bytes of a wanted range that have one source.
#[derive(Clone, Debug)]
pub(super) struct WantedPiece {
    /// The index of the wanted range.
    pub number: usize,
    pub range: Range<u64>,
}

/// What a place in the cache is worth to a file. A file replaces only files with a lower priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdmissionPriority {
    /// It is in no dataset that is being read, or in a part of one that the readers leave out.
    Foreign,
    /// Much of its dataset goes unread: its orders have backed off, or their epochs end early.
    Doubted,
    /// It is in a dataset that is being read, but no order is known to name it again.
    Idle,
    /// An order names it again.
    Needed,
}

/// What the orders of a client need of the cache's content. Times are ticks of the read buffers.
pub(crate) trait DatasetDemand: Debug + Send + Sync {
    /// The priority of a cached file that was last `used` at this time.
    fn priority(&self, file: FileKey, used: u64) -> AdmissionPriority;

    /// Whether an order names a file again.
    fn needs(&self, file: FileKey) -> bool {
        self.priority(file, 0) == AdmissionPriority::Needed
    }

    /// No reader has a use for parts of files that were last used before this time.
    fn used_since(&self) -> u64;
}

impl WantedGroup {
    /// A piece for each range.
    pub fn pieces(&self) -> Vec<WantedPiece> {
        self.ranges.iter().enumerate().map(|(number, it)| WantedPiece { number, range: it.range.clone() }).collect()
    }

    pub fn file(&self, piece: &WantedPiece) -> DataFile {
        self.ranges[piece.number].file
    }

    /// Whether much of its order goes unread.
    pub fn is_doubted(&self) -> bool {
        self.ranges.first().is_some_and(|first| first.priority == AdmissionPriority::Doubted)
    }

    pub fn demand(&self) -> Option<&dyn DatasetDemand> {
        if let GroupPurpose::Order(demand) = &self.purpose { Some(&**demand) } else { None }
    }
}

impl WantedPiece {
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Its bytes that lie in a range.
    pub fn within(&self, range: Range<u64>) -> WantedPiece {
        WantedPiece { number: self.number, range: self.range.start.max(range.start)..self.range.end.min(range.end) }
    }

    pub fn precedes(&self, next: &WantedPiece) -> bool {
        self.number == next.number && self.range.end == next.range.start
    }
}

#[cfg(test)]
mod conformance_test;
