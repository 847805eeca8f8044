//! Frees space in the cache and on its disk: evicts closed files in the order of the eviction policy, and the least
//! recently used parts of open files.

use super::backoff::SkippedRange;
use super::disk::DiskReservation;
use super::entry::{CacheEntry, EntryHold};
use super::entry_file::Removal;
use super::{Cache, Index, RoomFor, RoomSearch, SMALL_FILE_BYTES_MAX, Shared};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::EpochProgress;
use crate::policy::eviction::NextUse;
use crate::policy::prefetch::AHEAD_PART;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often content is evicted to free disk space, before the disk is considered full of other data.
const ROOM_ROUNDS_MAX: u32 = 4;

/// A closed file that has more than this part of the cache is evicted in parts, too.
const LARGE_PART: u64 = 8;

/// At least this part of the cache is evicted from an open file at a time, up to the size of a small file. Then few
/// writes have to look for the oldest part.
const STEP_PART: u64 = 256;

/// So many files that orders in memory need are passed over for one victim.
const SPARED_FILES_MAX: usize = 16;

/// After a writer has found the disk full, readers store nothing for this long.
const WRITER_PRIORITY: Duration = Duration::from_secs(2);

/// What leaves the cache next.
enum Victim {
    File(FileKey),
    /// Those parts of a file that were last used before a tick.
    Parts(Arc<CacheEntry>, u64),
}

impl Cache {
    /// Evicts content that is not pinned until `bytes` of the disk are free, or none is left. Returns whether anything
    /// was freed. Called when a writer finds the disk full. Blocks on the disk.
    pub(crate) fn free_disk(&self, bytes: u64) -> bool {
        *self.shared.writer_starved.lock() = Some(Instant::now());
        self.shared.free_disk(bytes, RoomFor::Writer) > 0
    }

    /// As [`Cache::free_disk`], but evicts pinned content. It is fetched again when there is space.
    pub(crate) fn free_disk_of_pins(&self, bytes: u64) -> bool {
        let shared = &self.shared;
        let keys: Vec<FileKey> = shared.index().residency.keys().collect();
        let mut freed = 0;
        for key in keys.into_iter().rev() {
            let Some(entry) = shared.index().entry(key).filter(|entry| entry.state().has_file) else { continue };
            freed += shared.evict_parts(&entry, bytes - freed, u64::MAX);
            if freed >= bytes {
                break;
            }
        }
        freed > 0
    }

    /// Evicts whole files that were skipped, unless they have another use. The next write frees their space on the disk.
    /// The store learns of ranges too.
    pub(crate) fn evict_skipped(&self, mut skipped: Vec<SkippedRange>) {
        if skipped.is_empty() {
            return;
        }
        let mut index = self.shared.index();
        skipped.retain(|SkippedRange { file, .. }| {
            index.residency.next_use(file.key) == NextUse::Unknown && !index.warmings.is_selected(file.key)
        });
        let mut removed = Vec::new();
        for SkippedRange { file, range } in &skipped {
            if *range == (0..file.bytes) && !index.residency.is_unevictable(file.key) {
                removed.extend(index.residency.remove(file.key));
            }
        }
        let evicted = index.evicted(removed);
        drop(index);
        self.shared.remove_later(evicted);
        self.shared.store.note_skipped(skipped);
    }

    /// Closes the content files. Returns whether any was open. Called when the process is out of descriptors.
    pub(crate) fn free_descriptors(&self) -> bool {
        self.shared.descriptors.close_all()
    }

    /// Evicts parts of open files that no order names, if they leave announced orders no space to prefetch. Returns whether
    /// it did.
    pub(super) async fn make_room_for_orders(&self) -> bool {
        let shared = self.shared.clone();
        let (entry, bytes) = {
            let index = shared.index();
            let kept_bytes = shared.limit_bytes - shared.limit_bytes / AHEAD_PART;
            let bytes = index.residency.usage().unevictable_bytes.saturating_sub(kept_bytes);
            let is_unread = |epoch: EpochProgress| epoch.read < epoch.entries;
            let has_orders = || index.residency.timelines().any(|(_, timeline)| timeline.progress().any(is_unread));
            let may_leave = |entry: &CacheEntry| entry.len > SMALL_FILE_BYTES_MAX && index.is_unplanned(entry);
            if bytes == 0 || !has_orders() {
                return false;
            }
            let Some(entry) = index.oldest_open(u64::MAX, may_leave) else { return false };
            (entry, bytes)
        };
        let evict = move || Ok(shared.evict_parts(&entry, bytes, u64::MAX) > 0);
        self.disk_health().run(evict).await.unwrap_or(false)
    }
}

impl Shared {
    /// Reserves space for bytes that a reader has fetched, as far as that needs no disk. Also returns the entries to
    /// remove: evicted files and older versions of this one.
    pub(super) fn reserve(&self, key: FileKey, bytes: u64, purpose: RoomFor) -> (RoomSearch, Vec<Arc<CacheEntry>>) {
        let is_starved = self.writer_starved.lock().is_some_and(|since| since.elapsed() < WRITER_PRIORITY);
        if is_starved || bytes > self.limit_bytes {
            return (RoomSearch::Refused, Vec::new());
        }
        let mut index = self.index();
        let mut evicted = index.residency.reserve(key, 0).unwrap_or_default();
        let search = loop {
            let usage = index.residency.usage();
            let missing = (usage.bytes + bytes).saturating_sub(self.limit_bytes);
            if missing == 0 {
                index.residency.add_bytes(key, bytes);
                break RoomSearch::Reserved;
            }
            match (usage.pinned_bytes + bytes <= self.limit_bytes).then(|| index.victim(purpose)).flatten() {
                Some(Victim::File(victim)) => evicted.extend(index.residency.remove(victim)),
                Some(Victim::Parts(entry, before)) => break RoomSearch::NeedsParts { entry, bytes: missing, before },
                None => break RoomSearch::Refused,
            }
        };
        (search, index.evicted(evicted))
    }

    /// Continues [`Shared::reserve`] on the disk. Returns whether the bytes have their space.
    pub(super) fn finish_reserve(
        self: &Arc<Self>,
        (mut search, mut evicted): (RoomSearch, Vec<Arc<CacheEntry>>),
        reserve: impl Fn() -> (RoomSearch, Vec<Arc<CacheEntry>>),
    ) -> bool {
        // Another thread may have removed the same parts.
        let mut idle_rounds = 0;
        loop {
            self.remove(&evicted);
            match search {
                RoomSearch::NeedsParts { entry, bytes, before } if idle_rounds < ROOM_ROUNDS_MAX => {
                    idle_rounds += u32::from(self.evict_parts(&entry, bytes.max(self.step_bytes()), before) == 0);
                }
                ended => return matches!(ended, RoomSearch::Reserved),
            }
            (search, evicted) = reserve();
        }
    }

    /// Beside a store with other writers, only pinned entries have files. This empties those that have none. Other entries with
    /// a file move their content to the store: they were pinned, or are from before the cache was shared. Blocks on the disk.
    pub(super) fn remove_misplaced(self: &Arc<Self>) {
        if !self.store.has_other_writers() {
            return;
        }
        let keys: Vec<FileKey> = self.index().residency.keys().collect();
        for key in keys {
            let is_private = self.index().is_private(key);
            let misplaced = self.index().entry(key).filter(|entry| entry.state().has_file != is_private);
            if let Some(hold) = misplaced.and_then(|entry| EntryHold::again(self, &entry)) {
                if !is_private {
                    hold.copy_to_store();
                }
                hold.remove(Removal::All);
            }
        }
    }

    fn step_bytes(&self) -> u64 {
        (self.limit_bytes / STEP_PART).min(SMALL_FILE_BYTES_MAX)
    }

    /// Reserves disk space for a write, and evicts content if necessary. Fails if the write would fill up the disk,
    /// or if that is disabled. Blocks on the disk.
    pub(super) fn reserve_disk(self: &Arc<Self>, bytes: u64, purpose: RoomFor) -> Result<DiskReservation<'_>> {
        self.disk.health.probe_when_due();
        self.disk.health.require_in_use()?;
        // One thread at a time. Otherwise each thread would take the same space, or evict files for the same bytes.
        let _turn = self.making_room.lock();
        for _ in 0..ROOM_ROUNDS_MAX {
            match self.disk.missing_bytes(bytes) {
                0 => return Ok(self.disk.reserve(bytes)),
                missing if self.free_disk(missing, purpose) == 0 => break,
                _ => {}
            }
        }
        Err(Error::new(ErrorKind::NoSpace, "other data fills the cache disk"))
    }

    /// Evicts content until `bytes` of the disk are free, or none is left. Returns how many were freed.
    pub(super) fn free_disk(self: &Arc<Self>, bytes: u64, purpose: RoomFor) -> u64 {
        let freed = self.disk.remove_spares();
        freed + self.store.free_disk(self, bytes.saturating_sub(freed), purpose)
    }

    /// Evicts what exceeds the limit. A large file keeps the parts that fit. Blocks on the disk.
    pub(super) fn shrink_to_limit(self: &Arc<Self>) {
        loop {
            let excess = self.index().residency.usage().bytes.saturating_sub(self.limit_bytes);
            if excess == 0 || self.evict_next(excess, RoomFor::Prefetch).is_none() {
                return;
            }
        }
    }

    /// Evicts one file, or about `bytes` of one. Returns how many bytes of the disk that frees, or `None` if nothing may be
    /// evicted.
    pub(super) fn evict_next(self: &Arc<Self>, bytes: u64, purpose: RoomFor) -> Option<u64> {
        let mut index = self.index();
        match index.victim(purpose)? {
            Victim::File(key) => {
                let removed = index.residency.remove(key);
                let evicted = index.evicted(removed);
                drop(index);
                let freed = evicted.iter().map(|entry| entry.stored_bytes()).sum();
                self.remove(&evicted);
                Some(freed)
            }
            Victim::Parts(entry, before) => {
                drop(index);
                Some(self.evict_parts(&entry, bytes.max(self.step_bytes()), before)).filter(|&freed| freed > 0)
            }
        }
    }

    fn evict_parts(self: &Arc<Self>, entry: &Arc<CacheEntry>, bytes: u64, before: u64) -> u64 {
        EntryHold::again(self, entry).map_or(0, |hold| hold.remove(Removal::Oldest { bytes, before }))
    }
}

impl Index {
    /// In this order:
    ///
    /// 1. The next closed file that no order needs, or an older part of a large open file.
    /// 2. A part of any open file that no order names.
    /// 3. A closed file that an order needs.
    /// 4. For a writer, a part of any open file.
    fn victim(&mut self, purpose: RoomFor) -> Option<Victim> {
        let since = match purpose {
            RoomFor::Prefetch => 0,
            RoomFor::Reader { since, .. } => since,
            RoomFor::Writer => u64::MAX,
        };
        for _ in 0..SPARED_FILES_MAX {
            let Some(needed) = self.residency.next_victim().filter(|&key| self.is_demanded(key)) else { break };
            self.residency.touch(needed);
        }
        let closed = self.residency.next_victim().and_then(|key| self.entry(key));
        let unneeded = closed.as_ref().filter(|entry| !matches!(self.residency.next_use(entry.key), NextUse::At(_)));
        let unneeded = unneeded.filter(|entry| !self.is_demanded(entry.key));
        let before = unneeded.map_or(since, |entry| since.min(entry.state().chunks.last_use()));
        let may_leave = |entry: &CacheEntry| {
            let is_older = || entry.len > SMALL_FILE_BYTES_MAX && entry.state().opened < before;
            (unneeded.is_none() || is_older()) && self.is_unplanned(entry)
        };
        if let Some(entry) = self.oldest_open(before, may_leave) {
            return Some(Victim::Parts(entry, before));
        }
        let spares_orders = matches!(purpose, RoomFor::Reader { is_oversize: true, .. });
        let large_bytes = (self.residency.limit_bytes() / LARGE_PART).max(SMALL_FILE_BYTES_MAX);
        match if spares_orders { unneeded } else { closed.as_ref() } {
            Some(entry) if entry.stored_bytes() > large_bytes => Some(Victim::Parts(entry.clone(), u64::MAX)),
            Some(entry) => Some(Victim::File(entry.key)),
            None if purpose == RoomFor::Writer => Some(Victim::Parts(self.oldest_open(since, |_| true)?, since)),
            None => None,
        }
    }

    /// Whether a file stays in the directory of this process, where no other one can evict it or has damaged it.
    pub(super) fn is_private(&self, key: FileKey) -> bool {
        self.marks.is_inherited(key)
            || self.residency.is_pinned(key.ino)
            || self.residency.get(key).is_some_and(|resident| resident.is_pinned())
    }

    pub(super) fn is_demanded(&self, key: FileKey) -> bool {
        self.demand.as_ref().is_some_and(|demand| demand.needs(key))
    }

    /// Whether the file was not prefetched for its reader: no order names it, or it is too large for that.
    fn is_unplanned(&self, entry: &CacheEntry) -> bool {
        entry.len > self.residency.limit_bytes() || self.residency.next_use(entry.key) == NextUse::Unknown
    }

    /// The open file with the least recently used part, if that was last used before a tick. It is not pinned.
    pub(super) fn oldest_open(&self, before: u64, may_leave: impl Fn(&CacheEntry) -> bool) -> Option<Arc<CacheEntry>> {
        let open = self.open.values().filter(|entry| before > 0 && may_leave(entry));
        let unpinned = open.filter(|entry| self.residency.get(entry.key).is_some_and(|resident| !resident.is_pinned()));
        let used = unpinned.filter_map(|entry| Some((entry.state().chunks.oldest()?.0, entry)));
        used.filter(|(used, _)| *used < before).min_by_key(|(used, _)| *used).map(|(_, entry)| entry.clone())
    }
}
