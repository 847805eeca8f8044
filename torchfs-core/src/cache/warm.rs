//! [`Warming`]: fetches listed files into the cache before they are read, and counts what is cached.
//!
//! Missing files are fetched by the prefetcher, in batches, when no announced order needs anything. Warming never
//! evicts files that an announced order still needs, nor files of the same request. The selection is made before the
//! first fetch: in the given order, each file for which there is still space. The space that is left then goes to the
//! beginning of the first large file that does not fit.

use super::ahead::{PART_BYTES, ReservedFetch};
use super::chunks::{PAGE_BYTES, cut};
use super::entry::CacheEntry;
use super::{CACHED_FILE_BYTES_MAX, CHUNK_BYTES, Cache, DataFile, FILES_PER_LOCK, Index, SMALL_FILE_BYTES_MAX, Shared};
use crate::error::Error;
use crate::ids::FileKey;
use crate::policy::{Dataset, InsertCause, ResidencyEngine};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Files that can be in flight before their state is checked. More than all batches have.
const IN_FLIGHT_MAX: usize = 2048;

/// How often a waiting caller checks which files have arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Most attempts for one file. If another fetch of it does not succeed, it is fetched once more.
const TRIES_MAX: u8 = 2;

/// After this many failures without a success in between, the remaining files are not tried.
const FAILURES_MAX: u32 = 256;

/// How much of some files is in the cache.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheCoverage {
    /// Number of files, each counted once.
    pub files: u64,
    /// Their total length.
    pub bytes: u64,
    /// Files that are completely cached. Empty ones always are.
    pub cached_files: u64,
    /// Their total length, and what is cached of a file for which only a part has space.
    pub cached_bytes: u64,
    /// Files for which there is no space.
    pub left_out_files: u64,
    /// Their total length, without that part.
    pub left_out_bytes: u64,
    /// Files that could not be fetched.
    pub failed_files: u64,
    /// The error of the first one.
    pub first_failure: Option<String>,
    /// Space for these files: the cache's limit or what its disk holds, without other pinned files.
    pub room_bytes: u64,
    /// The cache's limit.
    pub limit_bytes: u64,
    /// Entries of the order that name no file.
    pub unknown: u64,
    /// The first of them.
    pub first_unknown: Option<String>,
}

impl CacheCoverage {
    /// Whether every file is completely cached.
    pub fn is_complete(&self) -> bool {
        self.cached_files == self.files
    }

    fn note_cached(&mut self, file: DataFile) {
        self.cached_files += 1;
        self.cached_bytes += file.bytes;
    }

    fn note_left_out(&mut self, file: DataFile) {
        self.left_out_files += 1;
        self.left_out_bytes += file.bytes;
    }
}

/// Files that are being fetched into a cache. Dropping it ends that; fetched files stay.
#[derive(Debug)]
pub struct Warming {
    shared: Arc<Shared>,
    number: u64,
}

impl Warming {
    /// The progress so far.
    pub fn warmth(&self) -> CacheCoverage {
        self.look(|list| list.map(WarmList::coverage).unwrap_or_default())
    }

    /// Returns when nothing is left to fetch. Then [`Warming::warmth`] describes what is cached now.
    pub async fn ended(&self) {
        let is_over =
            |list: Option<&WarmList>| list.is_none_or(|list| list.pending.is_empty() && list.in_flight.is_empty());
        while !self.look(is_over) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.shared.settle_groups().await;
        loop {
            let Some((first, files)) = self.look(|list| list?.uncounted()) else { return };
            let shared = self.shared.clone();
            let asked = files.clone();
            let stored = self.shared.disk.health.run(move || Ok(shared.store.stored_bytes(&shared, &asked))).await;
            let stored = stored.unwrap_or_else(|_| vec![0; files.len()]);
            let mut index = self.shared.index();
            let whole: Vec<bool> = files.iter().zip(stored).map(|(file, bytes)| index.has_whole(file, bytes)).collect();
            if let Some(list) = index.warmings.lists.get_mut(&self.number) {
                list.count(first, &whole);
            }
        }
    }

    fn look<T>(&self, at: impl FnOnce(Option<&WarmList>) -> T) -> T {
        let mut index = self.shared.index();
        index.update_pending(self.number);
        if index.warmings.has_pending() {
            // Files that another fetch did not bring may have to be fetched again.
            self.shared.work.notify_one();
        }
        at(index.warmings.lists.get(&self.number))
    }
}

impl Drop for Warming {
    fn drop(&mut self) {
        self.shared.index().warmings.lists.remove(&self.number);
    }
}

/// All current requests to warm files, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Warmings {
    lists: BTreeMap<u64, WarmList>,
    last: u64,
}

#[derive(Debug)]
struct WarmList {
    files: Arc<Dataset>,
    /// By index of the file.
    selections: Vec<WarmChoice>,
    /// Indices of the files that are not examined yet, the next one last.
    pending: Vec<u32>,
    in_flight: HashMap<u32, PendingFile>,
    failures: u32,
    /// While files are fetched: what was cached at the beginning, and what has arrived since.
    warmth: CacheCoverage,
    final_count: FinalCount,
    part: Option<PartSelection>,
}

/// A file of which only a part has space.
#[derive(Clone, Copy, Debug)]
struct PartSelection {
    /// Its index.
    at: u32,
    /// The space for it.
    bytes: u64,
    /// How much of that is cached.
    cached_bytes: u64,
}

/// Whether a file is to be cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WarmChoice {
    /// The request does not name it.
    NotRequested,
    /// It fits.
    Selected,
    /// A part of it fits.
    Part,
    /// It does not fit. It may be cached anyway, until its space is needed.
    NoRoom,
}

/// Counts what is cached after the last fetch. Files that were cached at the beginning may have been evicted for
/// others, and fetched files may have been evicted for readers.
#[derive(Debug, Default)]
struct FinalCount {
    /// Index of the next file to examine.
    next: usize,
    warmth: CacheCoverage,
}

/// A file that was examined and is not cached yet.
#[derive(Clone, Copy, Debug)]
struct PendingFile {
    tries: u8,
    step: FetchStep,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FetchStep {
    /// It will be examined again.
    Queued,
    /// It is being fetched, for this request or for another one.
    InFlight,
}

/// The state of a file when the request begins.
#[derive(Clone, Copy, Debug)]
struct Lookup {
    is_cached: bool,
    fits: bool,
}

/// What the cache has of a file that is in flight.
enum FetchStatus {
    Cached,
    InFlight,
    Missing,
}

impl Cache {
    /// Starts to fetch files into the cache: those of `order`, by index, or all as listed. Examines each of them first,
    /// which may block on the disk.
    pub fn warm(&self, files: &Arc<Dataset>, order: Option<Vec<u32>>) -> Warming {
        let (list, cached) = self.shared.select(files, order);
        // The user needs these files, so they are evicted later than others.
        for cached in cached.chunks(FILES_PER_LOCK) {
            let cached: Vec<DataFile> = cached.iter().map(|&at| files.files()[at as usize]).collect();
            self.shared.store.touch(&self.shared, &cached);
        }
        let number = self.shared.index().warmings.add(list);
        self.shared.work.notify_one();
        Warming { shared: self.shared.clone(), number }
    }

    /// How much of some files is cached. Fetches nothing, and may block on the disk.
    pub fn warmth(&self, files: &Arc<Dataset>, order: Option<Vec<u32>>) -> CacheCoverage {
        self.shared.select(files, order).0.coverage()
    }

    /// Whether anything is left to fetch for a [`Warming`].
    pub fn is_warming(&self) -> bool {
        self.shared.index().warmings.has_pending()
    }
}

impl Shared {
    /// Selects the files that fit. Also returns the indices of those that are already cached.
    fn select(self: &Arc<Self>, files: &Arc<Dataset>, order: Option<Vec<u32>>) -> (WarmList, Vec<u32>) {
        let order = order.unwrap_or_else(|| (0..files.files().len() as u32).collect());
        // Pinned files have their space already.
        let mut room = self.room_bytes().saturating_sub(self.index().residency.pins_bytes());
        let mut list = WarmList {
            files: files.clone(),
            selections: vec![WarmChoice::NotRequested; files.files().len()],
            pending: Vec::new(),
            in_flight: HashMap::new(),
            failures: 0,
            warmth: CacheCoverage { room_bytes: room, limit_bytes: self.limit_bytes, ..CacheCoverage::default() },
            final_count: FinalCount::default(),
            part: None,
        };
        let mut cached = Vec::new();
        for part in order.chunks(FILES_PER_LOCK) {
            let listed: Vec<DataFile> = part.iter().map(|&at| files.files()[at as usize]).collect();
            let stored = Vec::from_iter(part.iter().copied().zip(self.store.stored_bytes(self, &listed)));
            self.in_steps(&stored, |index, stored| {
                for &(at, stored_bytes) in stored {
                    if list.selections[at as usize] != WarmChoice::NotRequested {
                        continue;
                    }
                    let file = files.files()[at as usize];
                    let is_cached = index.has_whole(&file, stored_bytes);
                    let stays = index.residency.is_pinned(file.key.ino);
                    let fits = stays || file.bytes <= room;
                    room -= if fits && !stays { file.bytes } else { 0 };
                    list.warmth.room_bytes += if stays { file.bytes } else { 0 };
                    list.add(at, file, Lookup { is_cached, fits });
                    cached.extend(is_cached.then_some(at));
                }
            });
        }
        list.select_part(&order, room, |file| self.store.stored_bytes(self, &[file])[0]);
        list.pending.reverse();
        (list, cached)
    }

    /// How much the cache can store, given its limit and the free space of its disk.
    pub(super) fn room_bytes(&self) -> u64 {
        let used_bytes = self.store.used_bytes(self);
        self.limit_bytes.min(used_bytes.saturating_add(self.disk.free_bytes()))
    }
}

impl WarmList {
    fn add(&mut self, at: u32, file: DataFile, look: Lookup) {
        self.warmth.files += 1;
        self.warmth.bytes += file.bytes;
        self.selections[at as usize] = if look.fits { WarmChoice::Selected } else { WarmChoice::NoRoom };
        match look {
            Lookup { is_cached: true, .. } => self.warmth.note_cached(file),
            Lookup { fits: true, .. } => self.pending.push(at),
            Lookup { fits: false, .. } => self.warmth.note_left_out(file),
        }
    }

    /// Gives the space that whole files leave to the first large file that does not fit.
    fn select_part(&mut self, order: &[u32], room: u64, stored_bytes: impl Fn(DataFile) -> u64) {
        let (files, bytes) = (self.files.files(), room / CHUNK_BYTES * CHUNK_BYTES);
        let is_large = |at: u32| (SMALL_FILE_BYTES_MAX + 1..=CACHED_FILE_BYTES_MAX).contains(&files[at as usize].bytes);
        let is_left_out = |at: u32| self.selections[at as usize] == WarmChoice::NoRoom;
        let Some(at) = order.iter().copied().find(|&at| bytes > 0 && is_left_out(at) && is_large(at)) else { return };
        let file = files[at as usize];
        let stored_bytes = stored_bytes(file);
        if stored_bytes < file.bytes {
            self.part = Some(PartSelection { at, bytes, cached_bytes: stored_bytes.min(bytes) });
            self.selections[at as usize] = WarmChoice::Part;
            self.pending.push(at);
        }
    }

    fn coverage(&self) -> CacheCoverage {
        let mut coverage = self.warmth.clone();
        if let Some(part) = self.part {
            let is_over = self.pending.is_empty() && self.in_flight.is_empty();
            coverage.cached_bytes += part.cached_bytes;
            let has_room = if is_over { part.cached_bytes } else { part.bytes };
            coverage.left_out_bytes = coverage.left_out_bytes.saturating_sub(has_room);
        }
        coverage
    }

    /// Excludes a selected file for which there is no space after all.
    fn leave_out(&mut self, at: u32) {
        self.in_flight.remove(&at);
        if self.selections[at as usize] == WarmChoice::Selected {
            self.selections[at as usize] = WarmChoice::NoRoom;
            self.warmth.note_left_out(self.files.files()[at as usize]);
        }
    }

    /// The next files of the final count, with the index of the first.
    fn uncounted(&self) -> Option<(usize, Vec<DataFile>)> {
        let first = self.final_count.next;
        let requested = |(&file, selection): (&DataFile, &WarmChoice)| match selection {
            // An empty file costs no look-up.
            WarmChoice::NotRequested => DataFile { bytes: 0, ..file },
            _ => file,
        };
        let rest = self.files.files().iter().zip(&self.selections).skip(first);
        (first < self.selections.len()).then(|| (first, rest.take(FILES_PER_LOCK).map(requested).collect()))
    }

    /// Counts these files, unless another caller was faster.
    fn count(&mut self, first: usize, are_whole: &[bool]) {
        let files = self.files.files();
        let FinalCount { next, warmth } = &mut self.final_count;
        if *next != first {
            return;
        }
        let end = first + are_whole.len();
        for ((file, selection), &is_whole) in files[first..end].iter().zip(&self.selections[first..end]).zip(are_whole)
        {
            match selection {
                WarmChoice::NotRequested => {}
                WarmChoice::Part => warmth.note_left_out(*file),
                _ if is_whole => warmth.note_cached(*file),
                WarmChoice::NoRoom => warmth.note_left_out(*file),
                WarmChoice::Selected => {}
            }
        }
        *next = end;
        if end < files.len() {
            return;
        }
        let FinalCount {
            warmth: CacheCoverage { cached_files, cached_bytes, left_out_files, left_out_bytes, .. }, ..
        } = self.final_count;
        self.warmth = CacheCoverage {
            cached_files,
            cached_bytes,
            left_out_files,
            left_out_bytes,
            ..std::mem::take(&mut self.warmth)
        };
    }

    /// Records whether a file has arrived.
    fn arrived(&mut self, at: u32, status: &FetchStatus) {
        let file = self.files.files()[at as usize];
        match status {
            FetchStatus::InFlight => return,
            FetchStatus::Cached if self.selections[at as usize] == WarmChoice::Part => {}
            FetchStatus::Cached => {
                self.warmth.note_cached(file);
                self.failures = 0;
            }
            FetchStatus::Missing if self.try_again(at) => return,
            // Less than its part is cached, which the coverage shows.
            FetchStatus::Missing
                if self.part.is_some_and(|part| part.at == at) && self.warmth.first_failure.is_none() => {}
            FetchStatus::Missing => {
                self.warmth.failed_files += 1;
                self.failures += 1;
                if self.failures >= FAILURES_MAX {
                    self.pending.clear();
                }
            }
        }
        self.in_flight.remove(&at);
    }

    fn try_again(&mut self, at: u32) -> bool {
        let Some(in_flight) = self.in_flight.get_mut(&at).filter(|in_flight| in_flight.tries < TRIES_MAX) else {
            return false;
        };
        in_flight.step = FetchStep::Queued;
        self.pending.push(at);
        true
    }

    fn selected_index(&self, key: FileKey) -> Option<u32> {
        self.files
            .index_of(key)
            .filter(|&at| matches!(self.selections[at as usize], WarmChoice::Selected | WarmChoice::Part))
    }
}

impl Warmings {
    fn add(&mut self, list: WarmList) -> u64 {
        self.last += 1;
        self.lists.insert(self.last, list);
        self.last
    }

    pub fn has_pending(&self) -> bool {
        self.lists.values().any(|list| !list.pending.is_empty())
    }

    /// The next file to examine, with the number of its request. It counts as in flight from now on.
    fn next(&mut self) -> Option<(u64, u32, DataFile)> {
        let (&number, list) = self.lists.iter_mut().find(|(_, list)| !list.pending.is_empty())?;
        let at = list.pending.pop()?;
        let in_flight = list.in_flight.entry(at).or_insert(PendingFile { tries: 0, step: FetchStep::InFlight });
        *in_flight = PendingFile { tries: in_flight.tries + 1, step: FetchStep::InFlight };
        Some((number, at, list.files.files()[at as usize]))
    }

    /// Whether any request has selected this file. Such a file is not evicted for another one.
    pub fn is_selected(&self, key: FileKey) -> bool {
        self.lists.values().any(|list| list.selected_index(key).is_some())
    }

    /// Records that a fetch failed.
    pub fn fetch_failed(&mut self, key: FileKey, error: &Error) {
        for list in self.lists.values_mut() {
            if let Some(in_flight) = list.selected_index(key).and_then(|at| list.in_flight.get_mut(&at)) {
                // It was tried for this request, and the reason is known.
                in_flight.tries = TRIES_MAX;
                list.warmth.first_failure.get_or_insert_with(|| error.to_string());
            }
        }
    }
}

fn stored_bytes(residency: &ResidencyEngine<Arc<CacheEntry>>, file: &DataFile) -> u64 {
    residency.get(file.key).map_or(0, |resident| resident.content.stored_bytes())
}

impl Index {
    /// Whether a file is cached, of which the store has so many bytes. Its entry may have them in memory, or as a pinned copy.
    fn has_whole(&self, file: &DataFile, stored_bytes: u64) -> bool {
        file.bytes == 0
            || (stored_bytes == file.bytes && !self.is_private(file.key))
            || self.entry_of(*file).is_some_and(|entry| entry.is_whole())
    }

    /// Counts the files of a request that have arrived.
    fn update_pending(&mut self, number: u64) {
        let Some(list) = self.warmings.lists.get_mut(&number) else { return };
        let residency = &self.residency;
        let mut complete_part = None;
        if let Some(part) = &mut list.part {
            let file = list.files.files()[part.at as usize];
            part.cached_bytes = stored_bytes(residency, &file).min(part.bytes);
            complete_part = (part.cached_bytes + PAGE_BYTES > part.bytes).then_some(file.key);
        }
        let status = |file: DataFile| match residency.get(file.key) {
            _ if complete_part == Some(file.key) => FetchStatus::Cached,
            Some(resident) if resident.content.is_whole() => FetchStatus::Cached,
            Some(resident) if resident.content.is_being_fetched() => FetchStatus::InFlight,
            _ => FetchStatus::Missing,
        };
        let begun = list.in_flight.iter().filter(|(_, in_flight)| in_flight.step == FetchStep::InFlight);
        let statuses: Vec<(u32, FetchStatus)> =
            begun.map(|(&at, _)| (at, status(list.files.files()[at as usize]))).collect();
        statuses.iter().for_each(|(at, status)| list.arrived(*at, status));
    }

    /// Chooses and reserves the next file to fetch.
    pub(super) fn next_warm_fetch(&mut self, shared: &Shared) -> Option<ReservedFetch> {
        let full = self.warmings.lists.iter().filter(|(_, list)| list.in_flight.len() > IN_FLIGHT_MAX);
        let full: Vec<u64> = full.map(|(&number, _)| number).collect();
        full.into_iter().for_each(|number| self.update_pending(number));
        for _ in 0..FILES_PER_LOCK {
            let (number, at, file) = self.warmings.next()?;
            if let Some(begun) = self.reserve_warm_fetch(shared, (number, at), file) {
                return Some(begun);
            }
        }
        None
    }

    /// Reserves one file, unless it is cached, in flight, or has no space.
    fn reserve_warm_fetch(
        &mut self,
        shared: &Shared,
        (number, at): (u64, u32),
        file: DataFile,
    ) -> Option<ReservedFetch> {
        let known = self.entry(file.key);
        let is_new = known.is_none();
        let entry = known.unwrap_or_else(|| Arc::new(CacheEntry::empty(file.key, file.bytes, shared.disk.new_name())));
        let Index { residency, warmings, demand, .. } = self;
        let spared = demand.as_ref().filter(|_| !residency.is_pinned(file.key.ino));
        let is_protected = |key| warmings.is_selected(key) || spared.is_some_and(|demand| demand.needs(key));
        let mut part = warmings.lists.get(&number)?.part.filter(|part| part.at == at);
        let (runs, bytes, evicted) = loop {
            let runs = runs_to_fetch(&entry, part.map(|part| part.bytes));
            // The cache may have a newer version than the listing.
            if runs.is_empty() || residency.is_replaced(file.key) {
                break (Vec::new(), 0, Some(Vec::new()));
            }
            let bytes = runs.iter().map(|run| run.end - run.start).sum();
            match (residency.make_room_for_warmed(file, bytes, is_protected), &mut part) {
                // Open files and announced orders may have some of the space.
                (None, Some(part)) => part.bytes = part.bytes / 4 * 3 / CHUNK_BYTES * CHUNK_BYTES,
                (evicted, _) => break (runs, bytes, evicted),
            }
        };
        let list = self.warmings.lists.get_mut(&number)?;
        list.part = part.or(list.part);
        let Some(evicted) = evicted else {
            list.leave_out(at);
            return None;
        };
        if runs.is_empty() {
            return None;
        }
        if is_new {
            self.residency.insert(file, InsertCause::Warmed, entry.clone());
        }
        self.hold(&entry);
        self.residency.add_bytes(file.key, bytes);
        let evicted = self.evicted(evicted);
        Some(ReservedFetch::new(entry, runs, evicted))
    }
}

/// The ranges to fetch for a whole file, or the first ones with which the cache has `part_bytes` of it.
fn runs_to_fetch(entry: &CacheEntry, part_bytes: Option<u64>) -> Vec<Range<u64>> {
    let state = entry.state();
    let mut missing = state.missing(0..part_bytes.unwrap_or(entry.len));
    if let Some(part_bytes) = part_bytes {
        let mut room = part_bytes.saturating_sub(state.chunks.stored_bytes() + state.fetches.bytes());
        for gap in &mut missing {
            gap.end = gap.end.min(gap.start + room / PAGE_BYTES * PAGE_BYTES);
            room -= gap.end - gap.start;
        }
    }
    missing.into_iter().flat_map(|gap| cut(gap, PART_BYTES)).collect()
}
