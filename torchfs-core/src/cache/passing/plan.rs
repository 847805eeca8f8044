//! [`GroupPlan`]: where each byte of a group comes from, and which bytes the cache admits. It holds for either store.
//!
//! A range takes free space, or that of content with a lower priority. Otherwise exactly its bytes are fetched.

use crate::cache::Shared;
use crate::cache::chunks::{PAGE_BYTES, widen};
use crate::cache::store::{
    AdmissionPriority, AwaitedPiece, ContentStore, FoundPieces, SpaceGrant, StoreSpace, StoreWrite, StoredPieces,
    WantedGroup, WantedPiece,
};
use rustc_hash::FxHashSet;
use std::ops::Range;
use std::sync::Arc;

/// The search for content to evict ends after so much in a row that must stay, and one more for four ranges of the group.
const STAYING_MIN: usize = 16;

/// At most this part of a group is fetched although it is cached, so that records need no proofs.
const REFETCHED_PART: u64 = 20;

#[derive(Default)]
pub(in crate::cache) struct GroupPlan {
    pub stored: StoredPieces,
    pub awaited: Vec<AwaitedPiece>,
    pub fetches: Vec<PlannedFetch>,
    /// The pages of each reservation.
    pub reserved: Vec<Range<u64>>,
    pub write: Option<Box<dyn StoreWrite>>,
}

pub(in crate::cache) struct PlannedFetch {
    pub piece: WantedPiece,
    /// The pages of the piece if the cache admits them, and otherwise exactly its bytes.
    pub range: Range<u64>,
    /// The numbers of its reservations.
    pub reservations: Range<usize>,
}

struct GroupPlanner<'a> {
    group: &'a WantedGroup,
    space: Box<dyn StoreSpace + 'a>,
    plan: GroupPlan,
    /// No range with this priority or a lower one evicts anything any more.
    refused: AdmissionPriority,
    staying_max: usize,
    /// Whether the disk is likely to take pages, so that they are worth fetching for a shorter piece.
    widens: bool,
}

impl GroupPlan {
    /// Blocks on the disk.
    pub fn new(
        shared: &Arc<Shared>,
        store: &dyn ContentStore,
        group: &WantedGroup,
        pieces: Vec<WantedPiece>,
    ) -> GroupPlan {
        let group_bytes: u64 = pieces.iter().map(WantedPiece::bytes).sum();
        let staying_max = STAYING_MIN + pieces.len() / 4;
        let widens = shared.disk_keeps_up(group_bytes) && !shared.disk.health.is_disabled();

        let (FoundPieces { stored, awaited, missing }, space) = store.look_up(shared, group, pieces);
        let plan = GroupPlan { stored, awaited, fetches: Vec::with_capacity(missing.len()), ..GroupPlan::default() };
        let mut planner = GroupPlanner { group, space, plan, refused: AdmissionPriority::Foreign, staying_max, widens };
        for piece in missing {
            planner.admit(piece);
        }
        let write = planner.space.finish();
        let mut plan = GroupPlan { write: Some(write), ..planner.plan };
        plan.complete_records(group, group_bytes / REFETCHED_PART);
        plan
    }

    /// Fetches exactly the bytes of a piece, and does not keep them.
    pub fn pass(&mut self, piece: WantedPiece) {
        let range = piece.range.clone();
        self.add_fetch(PlannedFetch { piece, range, reservations: 0..0 });
    }

    fn keep(&mut self, piece: WantedPiece, pages: Range<u64>) {
        self.reserved.push(pages.clone());
        let reservations = self.reserved.len() - 1..self.reserved.len();
        self.add_fetch(PlannedFetch { piece, range: pages, reservations });
    }

    /// A record that is fetched whole needs no proof, so its parts are joined.
    fn add_fetch(&mut self, next: PlannedFetch) {
        let precedes = |last: &&mut PlannedFetch| last.piece.precedes(&next.piece) && last.is_kept() == next.is_kept();
        let Some(last) = self.fetches.last_mut().filter(precedes) else { return self.fetches.push(next) };
        last.piece.range.end = next.piece.range.end;
        last.range.end = next.range.end;
        last.reservations.end = next.reservations.end;
    }

    /// The pages of a cached record hold the ends of its neighbours, whose remainders would need proofs. This fetches such
    /// neighbours whole, the cheapest first, for up to `spare_bytes` more.
    fn complete_records(&mut self, group: &WantedGroup, mut spare_bytes: u64) {
        let mut remainders = Vec::new();
        for fetch in self.fetches.iter_mut().filter(|fetch| !fetch.is_kept()) {
            let wanted = &group.ranges[fetch.piece.number];
            if wanted.has_hash && fetch.range != wanted.range {
                remainders.push((wanted.range.end - wanted.range.start - fetch.piece.bytes(), fetch));
            }
        }
        remainders.sort_by_key(|(added_bytes, _)| *added_bytes);

        let mut completed = FxHashSet::default();
        for (added_bytes, fetch) in remainders {
            if added_bytes <= spare_bytes && completed.insert(fetch.piece.number) {
                spare_bytes -= added_bytes;
                fetch.range = group.ranges[fetch.piece.number].range.clone();
                fetch.piece.range = fetch.range.clone();
            }
        }
        self.stored.retain(|piece| !completed.contains(&piece.number));
    }
}

impl PlannedFetch {
    pub fn is_kept(&self) -> bool {
        !self.reservations.is_empty()
    }
}

impl GroupPlanner<'_> {
    fn admit(&mut self, mut rest: WantedPiece) {
        let file = self.group.file(&rest);
        let priority = self.group.ranges[rest.number].priority;
        while !rest.range.is_empty() {
            let pages = widen(&rest.range, PAGE_BYTES, file.bytes);
            if priority == AdmissionPriority::Foreign || !(self.widens || pages == rest.range) {
                return self.plan.pass(rest);
            }
            rest.range.start = match self.space.reserve(file, pages.clone()) {
                SpaceGrant::Reserved { end } => {
                    self.plan.keep(rest.within(0..end), pages.start..end);
                    end
                }
                SpaceGrant::Awaited { end, fetch } => {
                    self.plan.awaited.push(AwaitedPiece { piece: rest.within(0..end), fetch });
                    end
                }
                SpaceGrant::Refused { end } => {
                    self.plan.pass(rest.within(0..end));
                    end
                }
                SpaceGrant::Full if self.evict_lesser(priority) => continue,
                SpaceGrant::Full => {
                    self.space.note_refused(file, pages.end - pages.start, priority);
                    return self.plan.pass(rest);
                }
            };
        }
    }

    /// Evicts the first victim of the store with a priority below `own`. Returns whether there was one.
    fn evict_lesser(&mut self, own: AdmissionPriority) -> bool {
        if own <= self.refused {
            return false;
        }
        for _ in 0..self.staying_max {
            match self.space.next_victim() {
                Some(priority) if priority < own => {
                    self.space.evict_victim();
                    return true;
                }
                Some(_) => self.space.spare_victim(),
                None => break,
            }
        }
        self.refused = own;
        false
    }
}
