//! [`KeptRanges`]: what a group changes on the disk, after its readers have their bytes.

use crate::cache::entry::{EntryHold, FetchGuard};
use crate::cache::entry_file::Removal;
use crate::cache::index_file::MEMBER_BYTES_MAX;
use crate::cache::inflight::{FetchSender, FetchedRange};
use crate::cache::{RoomFor, Shared};
use crate::waits::ReadPriority;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Pages that have their space. Other readers wait for their fetch, and get them from memory until this is dropped.
pub(super) struct AdmittedPages {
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
        let (_, number, sender) = hold.entry.state().fetches.add(pages, ReadPriority::current());
        let fetch = FetchGuard { entry: hold.entry.clone(), number };
        AdmittedPages { unused_bytes, _fetch: fetch, sender: Some(sender), hold }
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

#[derive(Default)]
pub(super) struct KeptRanges {
    ranges: Vec<(AdmittedPages, FetchedRange)>,
    /// By the names of their entries.
    unused: FxHashMap<u64, UnusedParts>,
}

impl KeptRanges {
    pub fn add(&mut self, mut pages: AdmittedPages, fetched: FetchedRange) {
        if let Some(sender) = pages.sender.take() {
            drop(sender.send(Ok(fetched.clone())));
        }
        self.ranges.push((pages, fetched));
    }

    /// `bytes` of a file have found no space. As many of its parts that the readers leave out make room for later groups.
    pub fn replace_unused(&mut self, hold: &Arc<EntryHold>, bytes: u64, before: u64) {
        if hold.entry.state().chunks.oldest().is_some_and(|(used, _)| used < before) {
            let new = || UnusedParts { hold: hold.clone(), bytes: 0, before };
            self.unused.entry(hold.entry.name).or_insert_with(new).bytes += bytes;
        }
    }

    /// Leaves the changes to another thread. If too much waits for the disk already, returns the wait for their turn.
    pub fn write(self, shared: &Arc<Shared>) -> Option<BoxFuture<'static, ()>> {
        let mut holds = self.ranges.iter().map(|(pages, _)| &pages.hold).chain(self.unused.values().map(|it| &it.hold));
        let owner = holds.next()?.entry.clone();
        let bytes: u64 = self.ranges.iter().map(|(_, fetched)| fetched.bytes()).sum();
        let shared = shared.clone();
        if let Some(permit) = shared.try_write_permit(bytes) {
            self.start(shared, bytes, permit);
            return None;
        }

        let backlog = if bytes > 0 { shared.buffers.take_for_backlog(bytes) } else { None };
        // A returned write is polled only after the other waits of its group, and must hold no permit until then.
        let queued = backlog.is_some().then(|| shared.queue_for_disk(bytes));
        let write = async move {
            if let Some(permit) = queued.unwrap_or_else(|| shared.queue_for_disk(bytes)).await {
                self.start(shared, bytes, permit);
            }
        };
        let Some(backlog) = backlog else { return Some(write.boxed()) };
        // Dropping the write locks the entry, and a runtime that has ended drops a task at once. So the write is sent later.
        let (sender, receiver) = oneshot::channel::<BoxFuture<'static, ()>>();
        owner.state().fetches.spawn(async move {
            if let Ok(write) = receiver.await {
                write.await;
            }
            drop(backlog);
        });
        drop(sender.send(write.boxed()));
        None
    }

    fn start(self, shared: Arc<Shared>, bytes: u64, permit: OwnedSemaphorePermit) {
        shared.writers.clone().run(bytes.max(1), move || {
            let call = shared.disk.health.begin_call();
            let evicted = std::mem::take(&mut *shared.evicted.lock());
            shared.remove(&evicted);
            for UnusedParts { hold, bytes, before } in self.unused.into_values() {
                if !shared.index().residency.is_pinned(hold.entry.key.ino) {
                    hold.remove(Removal::Oldest { bytes, before });
                }
            }
            let others = shared.write_small_files(self.ranges);
            drop(call);
            shared.write_runs(others);
            drop((shared, permit));
        });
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

    /// Writes each run of neighbours into the content file of its entry. Blocks on the disk.
    fn write_runs(&self, mut ranges: Vec<(AdmittedPages, FetchedRange)>) {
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
    }
}
