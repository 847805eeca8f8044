//! [`GroupPlan`]: where each byte of a group comes from, and which bytes the cache admits. One turn of the index decides it.

use super::kept::{AdmittedPages, KeptRanges};
use crate::cache::chunks::{PAGE_BYTES, widen};
use crate::cache::entry::{CacheEntry, EntryHold};
use crate::cache::inflight::SharedFetch;
use crate::cache::{CACHED_FILE_BYTES_MAX, Index, Shared};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::{DataFile, InsertCause};
use rustc_hash::{FxHashMap, FxHashSet};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

/// The search for a file to evict ends after this many in a row that must stay, and one more for four ranges of the group.
const STAYING_FILES_MIN: usize = 16;

/// An entry takes memory for its whole length. So ranges get no further entries once all are this many times the limit.
const SPARSENESS_MAX: u64 = 256;

/// At most this part of a group is fetched although it is cached, so that records need no proofs.
const REFETCHED_PART: u64 = 20;

/// What a place in the cache is worth to a file. A file replaces only files with a lower priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AdmissionPriority {
    /// It is in no dataset that is being read, or in a part of one that the readers leave out.
    Foreign,
    /// It is in such a dataset, but no order is known to name it again.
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

/// A file or a part of one. It is not empty.
#[derive(Debug)]
pub(crate) struct WantedRange {
    pub file: DataFile,
    pub range: Range<u64>,
    /// Whether it is a record that needs no proof if exactly its bytes are fetched.
    pub has_hash: bool,
    pub priority: AdmissionPriority,
}

/// Bytes of a wanted range that have one source.
#[derive(Clone)]
pub(super) struct WantedPiece {
    /// The index of the wanted range.
    pub number: usize,
    pub range: Range<u64>,
}

pub(super) struct PlannedFetch {
    pub piece: WantedPiece,
    /// The pages of the piece if the cache admits them, and otherwise exactly its bytes.
    pub range: Range<u64>,
    pub admission: Option<AdmittedPages>,
}

#[derive(Default)]
pub(super) struct GroupPlan {
    pub stored: Vec<(WantedPiece, Arc<EntryHold>)>,
    /// Pieces that are on their way into the cache.
    pub awaited: Vec<(WantedPiece, SharedFetch)>,
    pub fetches: Vec<PlannedFetch>,
    pub kept: KeptRanges,
}

struct GroupPlanner<'a> {
    shared: &'a Arc<Shared>,
    index: &'a mut Index,
    demand: &'a dyn DatasetDemand,
    plan: &'a mut GroupPlan,
    holds: &'a mut FxHashMap<FileKey, Arc<EntryHold>>,
    evicted: Vec<Arc<CacheEntry>>,
    /// No range with this priority or a lower one finds space any more.
    refused: AdmissionPriority,
    staying_max: usize,
    /// Whether the disk is likely to take pages, so that they are worth fetching for a shorter piece.
    widens: bool,
    now: u64,
}

impl GroupPlan {
    pub fn new(
        shared: &Arc<Shared>,
        wanted: &[WantedRange],
        pieces: Vec<WantedPiece>,
        demand: &dyn DatasetDemand,
    ) -> GroupPlan {
        if shared.disk.health.hangs() {
            return GroupPlan::unkept(wanted, pieces, 0);
        }
        let mut plan = GroupPlan::default();
        let group_bytes: u64 = pieces.iter().map(|piece| piece.range.end - piece.range.start).sum();
        let keeps_up = shared.disk_keeps_up(group_bytes);

        // Dropping a hold locks the index, so the holds outlast the lock.
        let mut holds = FxHashMap::default();
        let mut index = shared.index();
        let mut planner = GroupPlanner {
            shared,
            index: &mut index,
            demand,
            plan: &mut plan,
            holds: &mut holds,
            evicted: Vec::new(),
            refused: AdmissionPriority::Foreign,
            staying_max: STAYING_FILES_MIN + pieces.len() / 4,
            widens: keeps_up && !shared.disk.health.is_set_aside(),
            now: shared.buffers.tick(),
        };
        for piece in &pieces {
            planner.hold_cached(wanted[piece.number].file);
        }
        for piece in pieces {
            planner.locate(&wanted[piece.number], piece);
        }
        let evicted = planner.evicted;
        let is_whole = |fetch: &&PlannedFetch| fetch.piece.range == (0..wanted[fetch.piece.number].file.bytes);
        index.prefetched_files.add(plan.fetches.iter().filter(is_whole).count() as u64);
        drop(index);
        shared.remove_later(evicted);
        plan.complete_records(wanted, group_bytes / REFETCHED_PART);
        plan
    }

    /// Fetches pieces of a group of `group_bytes`, and keeps none.
    pub fn unkept(wanted: &[WantedRange], pieces: Vec<WantedPiece>, group_bytes: u64) -> GroupPlan {
        let exact = |piece: WantedPiece| PlannedFetch { range: piece.range.clone(), piece, admission: None };
        let mut plan = GroupPlan { fetches: pieces.into_iter().map(exact).collect(), ..GroupPlan::default() };
        plan.complete_records(wanted, group_bytes / REFETCHED_PART);
        plan
    }

    /// The pages of a cached record hold the ends of its neighbours, whose remainders would need proofs. This fetches such
    /// neighbours whole, the cheapest first, for up to `spare_bytes` more.
    fn complete_records(&mut self, wanted: &[WantedRange], mut spare_bytes: u64) {
        let mut remainders = Vec::new();
        for fetch in self.fetches.iter_mut().filter(|fetch| fetch.admission.is_none()) {
            let WantedRange { range, has_hash, .. } = &wanted[fetch.piece.number];
            if *has_hash && fetch.range != *range {
                remainders.push(((range.end - range.start) - (fetch.range.end - fetch.range.start), fetch));
            }
        }
        remainders.sort_by_key(|(added_bytes, _)| *added_bytes);

        let mut completed = FxHashSet::default();
        for (added_bytes, fetch) in remainders {
            if added_bytes <= spare_bytes && completed.insert(fetch.piece.number) {
                spare_bytes -= added_bytes;
                fetch.range = wanted[fetch.piece.number].range.clone();
                fetch.piece.range = fetch.range.clone();
            }
        }
        self.stored.retain(|(piece, _)| !completed.contains(&piece.number));
    }
}

impl GroupPlanner<'_> {
    fn hold_cached(&mut self, file: DataFile) {
        if !self.holds.contains_key(&file.key)
            && let Some(entry) = self.index.entry(file.key).filter(|entry| entry.len == file.bytes)
        {
            self.index.residency.used(file.key);
            self.hold(entry);
        }
    }

    fn hold(&mut self, entry: Arc<CacheEntry>) -> Arc<EntryHold> {
        self.index.hold(&entry);
        let hold = Arc::new(EntryHold::new(self.shared.clone(), entry));
        self.holds.insert(hold.entry.key, hold.clone());
        hold
    }

    /// Cuts a piece where its source changes.
    fn locate(&mut self, wanted: &WantedRange, piece: WantedPiece) {
        let Some(hold) = self.holds.get(&wanted.file.key).filter(|it| it.entry.len == wanted.file.bytes).cloned()
        else {
            return self.fetch(wanted, piece, None);
        };
        let mut rest = piece.range;
        while !rest.is_empty() {
            let mut state = hold.entry.state();
            state.chunks.touch(&rest, self.now);
            let (is_stored, mut end) = state.chunks.first_run(&rest);
            let up_to = |end| WantedPiece { number: piece.number, range: rest.start..end };
            if is_stored {
                self.plan.stored.push((up_to(end), hold.clone()));
            } else if let Some(fetch) = state.fetches.get(rest.start) {
                end = end.min(fetch.range.end);
                self.plan.awaited.push((up_to(end), fetch.clone()));
            } else {
                end = state.fetches.idle(rest.start..end).first().map_or(end, |idle| idle.end);
                drop(state);
                self.fetch(wanted, up_to(end), Some(&hold));
            }
            rest.start = end;
        }
    }

    fn fetch(&mut self, wanted: &WantedRange, piece: WantedPiece, hold: Option<&Arc<EntryHold>>) {
        let pages = widen(&piece.range, PAGE_BYTES, wanted.file.bytes);
        let admission = if self.widens || pages == piece.range { self.admit(wanted, &pages, hold) } else { None };
        let range = if admission.is_some() { pages } else { piece.range.clone() };
        self.plan.fetches.push(PlannedFetch { piece, range, admission });
    }

    fn admit(
        &mut self,
        wanted: &WantedRange,
        pages: &Range<u64>,
        hold: Option<&Arc<EntryHold>>,
    ) -> Option<AdmittedPages> {
        let file = wanted.file;
        let bytes = pages.end - pages.start;
        let is_sparse = hold.is_none() && bytes < file.bytes;
        let is_possible = bytes <= self.shared.limit_bytes && file.bytes <= CACHED_FILE_BYTES_MAX;
        if !is_possible || wanted.priority <= self.refused || !self.evict_lesser(bytes, wanted.priority) {
            if let Some(hold) = hold {
                self.plan.kept.replace_unused(hold, bytes, self.demand.used_since());
            }
            return None;
        }
        let hold = match hold {
            Some(hold) => hold.clone(),
            None if self.index.entry(file.key).is_some() => return None,
            None if is_sparse && !self.evict_for_entry() => return None,
            None => {
                let entry = Arc::new(CacheEntry::empty(file.key, file.bytes, self.shared.disk.new_name()));
                self.index.residency.insert(file, InsertCause::Read, entry.clone());
                self.hold(entry)
            }
        };
        let older = self.index.residency.reserve(file.key, bytes)?;
        self.evicted.extend(self.index.evicted(older));
        Some(AdmittedPages::new(hold, pages.clone()))
    }

    /// Evicts files with a priority below `own` until `bytes` fit. Returns whether they do.
    fn evict_lesser(&mut self, bytes: u64, own: AdmissionPriority) -> bool {
        while self.index.residency.usage().bytes + bytes > self.shared.limit_bytes {
            if !self.evict_one(own, self.staying_max) {
                self.refused = own;
                return false;
            }
        }
        true
    }

    /// Returns whether there is memory for another entry with only some pages.
    fn evict_for_entry(&mut self) -> bool {
        self.index.residency.file_bytes() / SPARSENESS_MAX <= self.shared.limit_bytes
            || self.evict_one(AdmissionPriority::Idle, 1)
    }

    /// Evicts the first victim of the eviction policy with a priority below `own`. Those before it move to the end of the line.
    fn evict_one(&mut self, own: AdmissionPriority, victims_max: usize) -> bool {
        for _ in 0..victims_max {
            let residency = &mut self.index.residency;
            let Some(victim) = residency.next_victim() else { break };
            let used = residency.get(victim).map_or(0, |it| it.content.state().chunks.last_use());
            if residency.next_use(victim) == NextUse::Unknown && self.demand.priority(victim, used) < own {
                let removed = residency.remove(victim);
                self.evicted.extend(self.index.evicted(removed));
                return true;
            }
            residency.touch(victim);
        }
        false
    }
}
