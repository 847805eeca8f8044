//! [`FileWrites`]: what a group changes in the files of a cache, after its readers have their bytes.

use super::StoreWrite;
use crate::cache::entry::{EntryHold, FetchGuard};
use crate::cache::entry_file::Removal;
use crate::cache::index_file::MEMBER_BYTES_MAX;
use crate::cache::inflight::{FetchSender, FetchedRange};
use crate::cache::{RoomFor, Shared};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::waits::ReadPriority;

/// Pages that have their space. Other readers wait for their fetch, and get them from memory until this is dropped.
pub(super) struct AdmittedPages {
    range: Range<u64>,
    /// The part of their space that they have not filled.
    unused_bytes: u64,
    _fetch: FetchGuard,
    /// `None` once they have arrived.
    sender: Option<FetchSender>,
    hold: Arc<EntryHold>,
}

impl AdmittedPages {
    pub fn new(hold: Arc<EntryHold>, pages: Range<u64>) -> AdmittedPages {
        let unused_bytes = pages.end - pages.start;
        let (_, number, sender) = hold.entry.state().fetches.add(pages.clone(), ReadPriority::current());
        let fetch = FetchGuard { entry: hold.entry.clone(), number };
        AdmittedPages { range: pages, unused_bytes, _fetch: fetch, sender: Some(sender), hold }
    }
}

impl Drop for AdmittedPages {
    fn drop(&mut self) {
        if self.unused_bytes == 0 {
            return;
        }
        self.hold.shared.release(self.hold.entry.key, self.unused_bytes);
        if self.sender.is_none() {
            self.hold.shared.counters.unkept_bytes.add(self.unused_bytes);
        }
    }
}

/// So many bytes of a file leave the cache, of those that were last used before a tick.
struct UnusedParts {
    hold: Arc<EntryHold>,
    bytes: u64,
    before: u64,
}

pub(super) struct FileWrites {
    shared: Arc<Shared>,
    /// By their numbers, until they arrive.
    reserved: Vec<Option<AdmittedPages>>,
    arrived: Vec<(AdmittedPages, FetchedRange)>,
    /// By the names of their entries.
    unused: FxHashMap<u64, UnusedParts>,
}

impl FileWrites {
    pub fn new(shared: Arc<Shared>) -> FileWrites {
        FileWrites { shared, reserved: Vec::new(), arrived: Vec::new(), unused: FxHashMap::default() }
    }

    pub fn add(&mut self, pages: AdmittedPages) {
        self.reserved.push(Some(pages));
    }

    /// `bytes` have found no space. As many of a file that were last used before a tick make room for later groups.
    pub fn replace_unused(&mut self, hold: &Arc<EntryHold>, bytes: u64, before: u64) {
        if before > 0 && hold.entry.state().chunks.oldest().is_some_and(|(used, _)| used < before) {
            let new = || UnusedParts { hold: hold.clone(), bytes: 0, before };
            self.unused.entry(hold.entry.name).or_insert_with(new).bytes += bytes;
        }
    }
}

impl StoreWrite for FileWrites {
    fn fill(&mut self, reservation: usize, content: Option<Bytes>) {
        let Some((mut pages, content)) = self.reserved[reservation].take().zip(content) else { return };
        let Ok(fetched) = FetchedRange::new(pages.range.clone(), vec![content]) else { return };
        if let Some(sender) = pages.sender.take() {
            drop(sender.send(Ok(fetched.clone())));
        }
        self.arrived.push((pages, fetched));
    }

    fn bytes(&self) -> Option<u64> {
        let is_idle = self.arrived.is_empty() && self.unused.is_empty();
        (!is_idle).then(|| self.arrived.iter().map(|(_, fetched)| fetched.bytes()).sum())
    }

    fn write(self: Box<Self>) -> bool {
        let FileWrites { shared, reserved, arrived, unused } = *self;
        drop(reserved);
        let call = shared.disk.health.begin_call();
        let evicted = std::mem::take(&mut *shared.evicted.lock());
        shared.remove(&evicted);
        for UnusedParts { hold, bytes, before } in unused.into_values() {
            if !shared.index().residency.is_pinned(hold.entry.key.ino) {
                hold.remove(Removal::Oldest { bytes, before });
            }
        }
        let others = shared.write_small_files(arrived);
        drop(call);
        shared.write_runs(others)
    }
}

impl Shared {
    /// Writes the small files as one segment, and returns the other ranges. It returns all if the segment fails: a disk that
    /// is nearly full may have space for some. Blocks on the disk.
    fn write_small_files(
        self: &Arc<Self>,
        ranges: Vec<(AdmittedPages, FetchedRange)>,
    ) -> Vec<(AdmittedPages, FetchedRange)> {
        let is_member = |(pages, fetched): &(AdmittedPages, FetchedRange)| {
            self.disk.has_holes && fetched.bytes() == pages.hold.entry.len && fetched.bytes() <= MEMBER_BYTES_MAX
        };
        let (mut members, mut others): (Vec<_>, Vec<_>) = ranges.into_iter().partition(is_member);
        if members.is_empty() {
            return others;
        }
        // Each has arrived in one piece.
        let contents: Vec<Bytes> = members.iter().flat_map(|(_, it)| it.slices(it.range.clone())).collect();
        let files: Vec<_> = members.iter().map(|(pages, _)| &*pages.hold.entry).zip(&contents).collect();
        match self.write_segment(&files) {
            Ok(stored) => {
                for (mut member, is_stored) in members.into_iter().zip(stored) {
                    let (pages, _) = &mut member;
                    if is_stored { pages.unused_bytes = 0 } else { others.push(member) }
                }
            }
            Err(error) => {
                tracing::debug!(%error, "small files are cached one by one");
                others.append(&mut members);
            }
        }
        others
    }

    /// Writes each run of neighbours into the content file of its entry. Returns whether all are kept. Blocks on the disk.
    fn write_runs(&self, mut ranges: Vec<(AdmittedPages, FetchedRange)>) -> bool {
        ranges.sort_unstable_by_key(|(pages, fetched)| (pages.hold.entry.name, fetched.range.start));
        let runs = ranges.chunk_by_mut(|(pages, fetched), (next_pages, next)| {
            pages.hold.entry.name == next_pages.hold.entry.name && fetched.range.end == next.range.start
        });
        for run in runs {
            let _call = self.disk.health.begin_call();
            let (pages, first) = &run[0];
            let bytes: u64 = run.iter().map(|(_, fetched)| fetched.bytes()).sum();
            let pieces = run.iter().flat_map(|(_, it)| it.slices(it.range.clone())).collect();
            let joined = FetchedRange::new(first.range.start..first.range.start + bytes, pieces);
            let written = joined.and_then(|joined| pages.hold.write_with_room(&joined, RoomFor::Prefetch, false));
            let mut new_bytes = written.unwrap_or_else(|error| {
                tracing::debug!(%error, "fetched bytes are not cached");
                0
            });
            for (pages, _) in run {
                let filled = pages.unused_bytes.min(new_bytes);
                pages.unused_bytes -= filled;
                new_bytes -= filled;
            }
        }
        ranges.iter().all(|(pages, _)| pages.unused_bytes == 0)
    }
}
