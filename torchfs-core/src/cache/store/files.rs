//! [`FileStore`]: content in files of this process. Its index is in memory, so it knows each file and when that was used.

use super::file_writes::{AdmittedPages, FileWrites};
use super::{
    AdmissionPriority, AwaitedPiece, ContentStore, FoundPieces, SpaceGrant, StoreSpace, StoreWrite, StoredPieces,
    WantedGroup, WantedPiece,
};
use crate::cache::checksums::SECTION_BYTES;
use crate::cache::entry::{CacheEntry, EntryHold, EntryState};
use crate::cache::entry_file::DiskRead;
use crate::cache::machine_cache::DiskWait;
use crate::cache::{CACHED_FILE_BYTES_MAX, Index, RoomFor, SMALL_FILE_BYTES_MAX, Shared};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::{DataFile, InsertCause};
use bytes::Bytes;
use rustc_hash::FxHashMap;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::serial::SerialGuard;

/// An entry takes memory for its whole length. So ranges get no further entries once all are this many times the limit.
const SPARSENESS_MAX: u64 = 256;

/// The victims of a group's first search. Each further one takes twice as many, because a policy may keep spared files in front.
const VICTIMS_FIRST: usize = 16;

#[derive(Debug)]
pub(in crate::cache) struct FileStore;

struct FileSpace<'a> {
    /// It is dropped first: dropping a hold locks the index.
    index: SerialGuard<'a, Index>,
    shared: &'a Arc<Shared>,
    group: &'a WantedGroup,
    /// The entries of the group, except the members of segments.
    holds: FxHashMap<FileKey, Arc<EntryHold>>,
    /// The first is the next.
    victims: VecDeque<FileKey>,
    /// How many the next search takes. Zero if the last one has found all.
    searched_victims: usize,
    /// The first large file of a doubted order that a search has met. It leaves in parts.
    doubted: Option<FileKey>,
    evicted: Vec<Arc<CacheEntry>>,
    writes: FileWrites,
}

impl ContentStore for FileStore {
    fn has_other_writers(&self) -> bool {
        false
    }

    fn used_bytes(&self, shared: &Shared) -> u64 {
        shared.index().residency.usage().bytes
    }

    fn look_up<'a>(
        &'a self,
        shared: &'a Arc<Shared>,
        group: &'a WantedGroup,
        pieces: Vec<WantedPiece>,
    ) -> (FoundPieces, Box<dyn StoreSpace + 'a>) {
        let mut space = FileSpace {
            index: shared.index(),
            shared,
            group,
            holds: FxHashMap::default(),
            victims: VecDeque::new(),
            searched_victims: VICTIMS_FIRST,
            doubted: None,
            evicted: Vec::new(),
            writes: FileWrites::new(shared.clone()),
        };
        let mut found = FoundPieces::default();
        let now = shared.buffers.tick();
        for piece in pieces {
            space.look_up(piece, now, &mut found);
        }

        let shared = shared.clone();
        let by_name: FxHashMap<u64, _> = space.holds.values().map(|hold| (hold.entry.name, hold.clone())).collect();
        found.stored.open = Some(Box::new(move |name| match by_name.get(&name) {
            Some(hold) => hold.open_stored(),
            None => shared.open_segment(name).ok(),
        }));
        (found, Box::new(space))
    }

    fn stored_bytes(&self, shared: &Arc<Shared>, files: &[DataFile]) -> Vec<u64> {
        let index = shared.index();
        files.iter().map(|&file| index.entry_of(file).map_or(0, |entry| entry.stored_bytes())).collect()
    }

    fn touch(&self, shared: &Shared, files: &[DataFile]) {
        shared.in_steps(files, |index, files| files.iter().for_each(|file| index.residency.touch(file.key)));
    }

    fn read(&self, shared: &Arc<Shared>, file: DataFile, range: &Range<u64>, wait: DiskWait) -> Option<Bytes> {
        let entry = shared.index().entry_of(file).filter(|entry| entry.state().has_file)?.clone();
        let hold = EntryHold::again(shared, &entry).filter(|_| wait == DiskWait::Blocking)?;
        if let DiskRead::Bytes(bytes) = hold.read_blocking(range.clone()) { Some(bytes) } else { None }
    }

    fn free_disk(&self, shared: &Arc<Shared>, bytes: u64, purpose: RoomFor) -> u64 {
        let mut freed = 0;
        while freed < bytes
            && let Some(more) = shared.evict_next(bytes - freed, purpose)
        {
            freed += more;
        }
        // The files of the entries just evicted.
        shared.disk.remove_spares();
        freed
    }
}

impl FileSpace<'_> {
    fn look_up(&mut self, piece: WantedPiece, now: u64, found: &mut FoundPieces) {
        let file = self.group.file(&piece);
        if let Some(hold) = self.holds.get(&file.key).filter(|hold| hold.entry.len == file.bytes) {
            return locate(&hold.entry, &mut hold.entry.state(), piece, now, found);
        }
        let Some(entry) = self.index.entry_of(file).cloned() else { return found.missing.push(piece) };
        self.index.residency.used(file.key);
        let is_member = {
            let mut state = entry.state();
            locate(&entry, &mut state, piece, now, found);
            state.place.is_some()
        };
        if !is_member {
            self.hold(entry);
        }
    }

    fn hold(&mut self, entry: Arc<CacheEntry>) -> Arc<EntryHold> {
        // Thousands of small files wait for their fetches. A search for parts of open files must not pass them all.
        if entry.len > SMALL_FILE_BYTES_MAX {
            self.index.hold(&entry);
        } else {
            self.index.residency.hold(entry.key);
        }
        let hold = Arc::new(EntryHold::new(self.shared.clone(), entry));
        self.holds.insert(hold.entry.key, hold.clone());
        hold
    }

    /// A large open file of a doubted order. The victims are all closed.
    fn open_doubted(&self) -> Option<FileKey> {
        let demand = self.group.demand()?;
        let is_doubted = |entry: &CacheEntry| {
            entry.len > SMALL_FILE_BYTES_MAX
                && self.index.residency.next_use(entry.key) == NextUse::Unknown
                && demand.priority(entry.key, entry.state().chunks.last_use()) == AdmissionPriority::Doubted
        };
        self.index.oldest_open(u64::MAX, is_doubted).map(|entry| entry.key)
    }

    /// Returns whether there is memory for another entry with only some pages.
    fn evict_for_entry(&mut self) -> bool {
        if self.index.residency.file_bytes() / SPARSENESS_MAX <= self.shared.limit_bytes {
            return true;
        }
        let is_foreign = self.next_victim() == Some(AdmissionPriority::Foreign);
        if is_foreign {
            self.evict_victim()
        } else {
            self.spare_victim()
        }
        is_foreign
    }
}

/// Cuts a piece where its source changes.
fn locate(entry: &CacheEntry, state: &mut EntryState, piece: WantedPiece, now: u64, found: &mut FoundPieces) {
    let mut rest = piece.range.clone();
    state.chunks.touch(&rest, now);
    while !rest.is_empty() {
        let (is_stored, mut end) = state.chunks.first_run(&rest);
        if is_stored {
            add_stored(entry, state, piece.within(rest.start..end), &mut found.stored);
        } else if let Some(fetch) = state.fetches.get(rest.start) {
            end = end.min(fetch.range.end);
            found.awaited.push(AwaitedPiece { piece: piece.within(rest.start..end), fetch: Some(fetch.clone()) });
        } else {
            end = state.fetches.idle_end(rest.start..end);
            found.missing.push(piece.within(rest.start..end));
        }
        rest.start = end;
    }
}

fn add_stored(entry: &CacheEntry, state: &EntryState, piece: WantedPiece, stored: &mut StoredPieces) {
    let first_span = stored.spans.len();
    state.chunks.add_spans(&piece.range, &mut stored.spans);
    let checked = stored.spans[first_span].range.start..stored.spans[stored.spans.len() - 1].range.end;
    // A chunk without sections gets them when it is read alone.
    if checked.start + SECTION_BYTES <= piece.range.start || piece.range.end + SECTION_BYTES <= checked.end {
        stored.spans.truncate(first_span);
        return stored.apart.push(piece);
    }
    let (name, start) = state.place.map_or((entry.name, 0), |place| (place.segment, place.offset.into()));
    stored.push(piece, first_span, name, start + checked.start);
}

impl StoreSpace for FileSpace<'_> {
    fn reserve(&mut self, file: DataFile, mut pages: Range<u64>) -> SpaceGrant {
        let hold = self.holds.get(&file.key).filter(|hold| hold.entry.len == file.bytes).cloned();
        if let Some(hold) = &hold {
            // An earlier piece of the group may have taken the first page.
            let fetches = &hold.entry.state().fetches;
            if let Some(fetch) = fetches.get(pages.start) {
                return SpaceGrant::Awaited { end: fetch.range.end, fetch: Some(fetch.clone()) };
            }
            pages.end = fetches.idle_end(pages.clone());
        }
        let bytes = pages.end - pages.start;
        let refused = SpaceGrant::Refused { end: pages.end };
        if bytes > self.shared.limit_bytes || file.bytes > CACHED_FILE_BYTES_MAX {
            return refused;
        }
        if self.index.residency.usage().bytes + bytes > self.shared.limit_bytes {
            return SpaceGrant::Full;
        }

        let hold = match hold {
            Some(hold) => hold,
            None if self.index.entry(file.key).is_some() => return refused,
            None if bytes < file.bytes && !self.evict_for_entry() => return refused,
            None => {
                let entry = Arc::new(CacheEntry::empty(file.key, file.bytes, self.shared.disk.new_name()));
                self.index.residency.insert(file, InsertCause::Read, entry.clone());
                self.hold(entry)
            }
        };
        let Some(older) = self.index.residency.reserve(file.key, bytes) else { return refused };
        self.evicted.extend(self.index.evicted(older));
        self.writes.add(AdmittedPages::new(hold, pages.clone()));
        SpaceGrant::Reserved { end: pages.end }
    }

    fn next_victim(&mut self) -> Option<AdmissionPriority> {
        if self.searched_victims == VICTIMS_FIRST {
            self.doubted = self.open_doubted();
        }
        let residency = &self.index.residency;
        if self.victims.is_empty() && self.searched_victims > 0 {
            self.victims = residency.next_victims(self.searched_victims).into();
            self.searched_victims =
                if self.victims.len() < self.searched_victims { 0 } else { 2 * self.searched_victims };
        }
        let victim = *self.victims.front()?;
        if residency.next_use(victim) != NextUse::Unknown {
            return Some(AdmissionPriority::Needed);
        }
        let resident = residency.get(victim);
        let used = resident.map_or(0, |it| it.content.state().chunks.last_use());
        let priority = self.group.demand()?.priority(victim, used);
        if priority == AdmissionPriority::Doubted && resident?.reserved_bytes() > SMALL_FILE_BYTES_MAX {
            self.doubted.get_or_insert(victim);
            return Some(AdmissionPriority::Needed);
        }
        Some(priority)
    }

    fn evict_victim(&mut self) {
        let removed = self.victims.pop_front().and_then(|victim| self.index.residency.remove(victim));
        self.evicted.extend(self.index.evicted(removed));
    }

    fn spare_victim(&mut self) {
        if let Some(victim) = self.victims.pop_front() {
            self.index.residency.touch(victim);
        }
    }

    fn note_refused(&mut self, file: DataFile, bytes: u64, priority: AdmissionPriority) {
        let doubted = self.doubted.filter(|_| priority > AdmissionPriority::Doubted);
        if let Some(doubted) = doubted.and_then(|key| self.index.entry(key)) {
            let hold = self.holds.get(&doubted.key).cloned().unwrap_or_else(|| self.hold(doubted));
            self.writes.replace_unused(&hold, bytes, u64::MAX);
        } else if let Some((hold, demand)) = self.holds.get(&file.key).zip(self.group.demand()) {
            self.writes.replace_unused(hold, bytes, demand.used_since());
        }
    }

    fn finish(self: Box<Self>) -> Box<dyn StoreWrite> {
        let FileSpace { index, shared, evicted, writes, .. } = *self;
        drop(index);
        shared.remove_later(evicted);
        Box::new(writes)
    }
}
