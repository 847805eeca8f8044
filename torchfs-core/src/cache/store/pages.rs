//! [`PageStore`]: content in the pages of a [`MachineCache`]. Of each region, it knows only the latest uses and one file.
//!
//! A reader claims the pages that it fetches, and waits for the claims of others. So a machine fetches each page once.

use super::{
    AdmissionPriority, AwaitedPiece, ContentStore, FoundPieces, GroupPurpose, SpaceGrant, StoreSpace, StoreWrite,
    WantedGroup, WantedPiece,
};
use crate::cache::backoff::SkippedRange;
use crate::cache::entry::EntryHold;
use crate::cache::entry_file::Removal;
use crate::cache::machine_cache::{
    DiskWait, MachineCache, PageClaim, PageLookup, PagePresence, PageRefusal, PageTransaction, RegionReader,
};
use crate::cache::{RoomFor, Shared};
use crate::ids::FileKey;
use crate::policy::DataFile;
use crate::policy::eviction::NextUse;
use bytes::Bytes;
use rustc_hash::FxHashSet;
use std::ops::Range;
use std::sync::Arc;

#[derive(Debug)]
pub(in crate::cache) struct PageStore(pub Arc<MachineCache>);

struct PageSpace<'a> {
    group: &'a WantedGroup,
    /// `None` if no page is missing, and if the ledger cannot be locked.
    transaction: Option<PageTransaction<'a>>,
    /// The pages of these files may have space in a full cache.
    with_abandoned_claims: FxHashSet<FileKey>,
    victim: Option<u8>,
    claims: GroupClaims,
}

/// The claims of each reservation, with their content.
struct GroupClaims {
    shared: Arc<Shared>,
    machine: Arc<MachineCache>,
    runs: Vec<(Vec<PageClaim>, Option<Bytes>)>,
}

/// Whether a timeline or a warming has a use for a file.
fn reader_of(shared: &Shared, key: FileKey) -> RegionReader {
    let index = shared.index();
    let is_planned = index.residency.next_use(key) != NextUse::Unknown || index.warmings.is_selected(key);
    if is_planned { RegionReader::Order(key) } else { RegionReader::Other }
}

/// A doubted order protects no region.
fn group_reader(shared: &Shared, group: &WantedGroup, key: FileKey) -> RegionReader {
    if group.demand().is_some() && !group.is_doubted() { RegionReader::Order(key) } else { reader_of(shared, key) }
}

impl ContentStore for PageStore {
    fn has_other_writers(&self) -> bool {
        true
    }

    fn used_bytes(&self, shared: &Shared) -> u64 {
        self.0.used_bytes() + shared.index().residency.usage().pinned_bytes
    }

    fn look_up<'a>(
        &'a self,
        shared: &'a Arc<Shared>,
        group: &'a WantedGroup,
        pieces: Vec<WantedPiece>,
    ) -> (FoundPieces, Box<dyn StoreSpace + 'a>) {
        let PageStore(machine) = self;
        let mut found = FoundPieces::default();
        let mut with_abandoned_claims = FxHashSet::default();
        let mut search = machine.search(DiskWait::Blocking);
        machine.locate_skipped(&mut search);
        for piece in &pieces {
            let file = group.file(piece);
            for run in search.find(file, &piece.range).chunk_by(PageLookup::is_continued_by) {
                let piece = piece.within(run[0].range.start..run[run.len() - 1].range.end);
                match run[0].presence() {
                    PagePresence::Stored(place) => {
                        let first_span = found.stored.spans.len();
                        found.stored.spans.extend(run.iter().filter_map(PageLookup::span));
                        found.stored.push(piece, first_span, 0, machine.position(place));
                        machine.note_hit(run, group_reader(shared, group, file.key));
                    }
                    PagePresence::Claimed => found.awaited.push(AwaitedPiece { piece, fetch: None }),
                    PagePresence::Abandoned => {
                        with_abandoned_claims.insert(file.key);
                        found.missing.push(piece);
                    }
                    PagePresence::Missing => found.missing.push(piece),
                }
            }
        }
        let pages = machine.pages().clone();
        found.stored.open = Some(Box::new(move |_| Some(pages.clone())));

        let is_admissible = |piece: &&WantedPiece| group.ranges[piece.number].priority > AdmissionPriority::Foreign;
        let missed_bytes: u64 = found.missing.iter().filter(is_admissible).map(WantedPiece::bytes).sum();
        // Claims that wait for a slow disk would delay other processes.
        let transaction = if missed_bytes > 0 && shared.disk_keeps_up(missed_bytes) {
            let counted_bytes = if matches!(group.purpose, GroupPurpose::Write) { 0 } else { missed_bytes };
            machine.begin_claims(counted_bytes, &shared.disk)
        } else {
            machine.report_hits_when_due();
            None
        };
        let claims = GroupClaims { shared: shared.clone(), machine: machine.clone(), runs: Vec::new() };
        (found, Box::new(PageSpace { group, transaction, with_abandoned_claims, victim: None, claims }))
    }

    fn stored_bytes(&self, shared: &Arc<Shared>, files: &[DataFile]) -> Vec<u64> {
        let mut search = self.0.search(DiskWait::Blocking);
        let count = |&file: &DataFile| {
            let mut bytes = 0;
            search.visit_stored(file, |run| bytes += run.iter().map(PageLookup::bytes).sum::<u64>());
            // Another process has evicted what this one has seen.
            let entry = shared.index().entry_of(file).cloned();
            let outdated = entry.filter(|entry| !entry.state().has_file && entry.stored_bytes() > bytes);
            if let Some(hold) = outdated.and_then(|entry| EntryHold::again(shared, &entry)) {
                hold.remove(Removal::All);
            }
            bytes
        };
        files.iter().map(count).collect()
    }

    fn touch(&self, _: &Shared, files: &[DataFile]) {
        let mut search = self.0.search(DiskWait::Blocking);
        for &file in files {
            search.visit_stored(file, |run| self.0.note_hit(run, RegionReader::Order(file.key)));
        }
    }

    fn read(&self, shared: &Arc<Shared>, file: DataFile, range: &Range<u64>, wait: DiskWait) -> Option<Bytes> {
        self.0.read(file, range, reader_of(shared, file.key), wait)
    }

    fn free_disk(&self, _: &Arc<Shared>, bytes: u64, _: RoomFor) -> u64 {
        self.0.free_disk(bytes)
    }

    fn note_orders(&self, now: u64, used_since: u64) {
        self.0.note_orders(now, used_since);
    }

    fn note_skipped(&self, skipped: Vec<SkippedRange>) {
        self.0.note_skipped(skipped);
    }
}

impl StoreSpace for PageSpace<'_> {
    fn reserve(&mut self, file: DataFile, pages: Range<u64>) -> SpaceGrant {
        let Some(transaction) = &mut self.transaction else { return SpaceGrant::Refused { end: pages.end } };
        if !transaction.has_room(&pages) && !self.with_abandoned_claims.contains(&file.key) {
            return SpaceGrant::Full;
        }
        match transaction.claim(file, pages, group_reader(&self.claims.shared, self.group, file.key)) {
            Ok(claims) => {
                let end = claims[claims.len() - 1].range().end;
                self.claims.runs.push((claims, None));
                SpaceGrant::Reserved { end }
            }
            Err(PageRefusal::Taken { end }) => SpaceGrant::Awaited { end, fetch: None },
            Err(PageRefusal::NoSlot { end }) => SpaceGrant::Refused { end },
            Err(PageRefusal::Full) => SpaceGrant::Full,
        }
    }

    fn next_victim(&mut self) -> Option<AdmissionPriority> {
        let transaction = self.transaction.as_ref()?;
        // Until an epoch has ended, the time of a region does not show whether the job will read it.
        let demand = self.group.demand().filter(|demand| demand.used_since() == 0);
        let is_needed = |file| {
            demand.is_some_and(|demand| demand.priority(file, 0) > AdmissionPriority::Foreign)
                || matches!(self.claims.shared.index().residency.next_use(file), NextUse::At(_))
        };
        self.victim = transaction.skipped_region();
        // The regions of a doubted order look unneeded too.
        if self.victim.is_none() && !self.group.is_doubted() {
            self.victim = transaction.unneeded_region(is_needed);
        }
        self.victim.map(|_| AdmissionPriority::Foreign)
    }

    fn evict_victim(&mut self) {
        if let Some((transaction, region)) = self.transaction.as_mut().zip(self.victim.take()) {
            transaction.evict(region);
        }
    }

    fn spare_victim(&mut self) {}

    fn finish(self: Box<Self>) -> Box<dyn StoreWrite> {
        if let Some(transaction) = self.transaction {
            transaction.commit();
        }
        Box::new(self.claims)
    }
}

impl StoreWrite for GroupClaims {
    fn fill(&mut self, reservation: usize, content: Option<Bytes>) {
        self.runs[reservation].1 = content;
    }

    fn bytes(&self) -> Option<u64> {
        let contents = self.runs.iter().flat_map(|(_, content)| content);
        (!self.runs.is_empty()).then(|| contents.map(|content| content.len() as u64).sum())
    }

    fn write(mut self: Box<Self>) -> bool {
        let mut has_all = true;
        for (claims, content) in std::mem::take(&mut self.runs) {
            let _call = self.shared.disk.health.begin_call();
            match content {
                Some(content) if self.machine.fill(&claims, &content) => {}
                Some(content) => {
                    self.shared.counters.unkept_bytes.add(content.len() as u64);
                    has_all = false;
                }
                None => self.machine.release(&claims),
            }
        }
        has_all
    }
}

impl Drop for GroupClaims {
    fn drop(&mut self) {
        let Some(bytes) = self.bytes() else { return };
        self.shared.counters.unkept_bytes.add(bytes);
        // Claims that nothing releases expire.
        if self.shared.disk.health.hangs() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let runs = self.runs.drain(..).map(|(claims, _)| (claims, None)).collect();
        let empty = Box::new(GroupClaims { shared: self.shared.clone(), machine: self.machine.clone(), runs });
        let unsettled = self.shared.group_writes.token();
        self.shared.writers.run(1, move || {
            empty.write();
            drop(unsettled);
        });
    }
}
