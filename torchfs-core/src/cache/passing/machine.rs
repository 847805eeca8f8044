//! Reads through a [`MachineCache`]. A reader claims the pages that it fetches, and waits for the claims of others. So the
//! processes of a machine fetch each page once.

use super::plan::{AdmissionPriority, GroupPlan, PlannedFetch, WantedPiece, WantedRange};
use super::{COUNTED_TOGETHER, PassingGroup, PassingSource, cut_out};
use crate::cache::inflight::FetchedRange;
use crate::cache::machine_cache::{CLAIM_DEADLINE, DiskWait, MachineCache, PageClaim, PageGrant, PageLookup, PageRun};
use crate::cache::{ByteSource, Cache, Index, Shared};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::DataFile;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pauses between two looks at claimed pages.
const POLL_PAUSE_MIN: Duration = Duration::from_millis(1);
const POLL_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Most concurrent fetches for the gaps of one range.
const GAPS_AT_A_TIME: usize = 16;

/// Where the bytes of some pieces come from.
#[derive(Default)]
struct MachinePlan {
    stored: Vec<(WantedPiece, Bytes)>,
    awaited: Vec<WantedPiece>,
    /// Their pages are fetched. They correspond to the runs of `claims`.
    claimed: Vec<PlannedFetch>,
    claims: Option<GroupClaims>,
    /// Exactly their bytes are fetched.
    refused: Vec<WantedPiece>,
}

/// The claims of one plan. When it is dropped, another thread stores those with content, and releases the others.
struct GroupClaims {
    shared: Arc<Shared>,
    machine: Arc<MachineCache>,
    runs: Vec<(Vec<PageClaim>, Option<Bytes>)>,
}

impl PassingGroup<'_> {
    /// Delivers pieces, and calls `count` with the bytes that it fetches.
    pub(super) async fn read_shared(
        &self,
        machine: &Arc<MachineCache>,
        mut pieces: Vec<WantedPiece>,
        count: &(dyn Fn(u64) + Sync),
    ) {
        let began = Instant::now();
        while !pieces.is_empty() {
            let is_overdue = began.elapsed() >= 2 * CLAIM_DEADLINE;
            let mut plan = self.plan_shared(machine, pieces).await;
            for (piece, content) in plan.stored.drain(..) {
                self.add(piece, Some(content));
            }
            if is_overdue {
                plan.refused.append(&mut plan.awaited);
            }
            pieces = std::mem::take(&mut plan.awaited);
            self.fetch_planned(plan, count).await;
            if !pieces.is_empty() {
                sleep((began.elapsed() / 4).clamp(POLL_PAUSE_MIN, POLL_PAUSE_MAX)).await;
            }
        }
    }

    async fn plan_shared(&self, machine: &Arc<MachineCache>, pieces: Vec<WantedPiece>) -> MachinePlan {
        let claims = GroupClaims { shared: self.shared.clone(), machine: machine.clone(), runs: Vec::new() };
        let wanted = self.wanted.clone();
        let without_disk = MachinePlan { refused: pieces.clone(), ..MachinePlan::default() };
        self.shared
            .disk
            .health
            .run(move || Ok(MachinePlan::new(claims, &wanted, &pieces)))
            .await
            .unwrap_or(without_disk)
    }

    async fn fetch_planned(&self, mut plan: MachinePlan, count: &(dyn Fn(u64) + Sync)) {
        let group_bytes = self.wanted.iter().map(|wanted| wanted.range.end - wanted.range.start).sum();
        let mut fetches = plan.claimed;
        fetches.extend(GroupPlan::unkept(self.wanted, plan.refused, group_bytes).fetches);
        if fetches.is_empty() {
            return;
        }
        let reads = fetches.iter().map(|fetch| (fetch.piece.number, fetch.range.clone())).collect();
        let mut arrivals = self.source.fetch_each(reads).take(fetches.len()).ready_chunks(COUNTED_TOGETHER);
        while let Some(arrived) = arrivals.next().await {
            count(arrived.iter().flat_map(|(_, bytes)| bytes).map(|bytes| bytes.len() as u64).sum());
            for (at, bytes) in arrived {
                let PlannedFetch { piece, range, .. } = &fetches[at];
                let Ok(fetched) = bytes.and_then(|bytes| FetchedRange::new(range.clone(), vec![bytes])) else {
                    self.source.deliver(piece.number, None);
                    continue;
                };
                match plan.claims.as_mut().and_then(|claims| claims.runs.get_mut(at)) {
                    Some((_, content)) => *content = Some(cut_out(&fetched, range)),
                    None => self.shared.counters.unkept_bytes.add(fetched.bytes()),
                }
                self.add(piece.clone(), Some(cut_out(&fetched, &piece.range)));
            }
        }
    }
}

impl MachinePlan {
    /// Reads what is stored, and claims what is missing. Blocks on the disk.
    fn new(mut claims: GroupClaims, wanted: &[WantedRange], pieces: &[WantedPiece]) -> MachinePlan {
        let GroupClaims { shared, machine, runs } = &mut claims;
        let look_up =
            |piece: &WantedPiece| machine.look_up(wanted[piece.number].file, &piece.range, DiskWait::Blocking);
        let found: Vec<Vec<PageLookup>> = pieces.iter().map(look_up).collect();
        found.iter().for_each(|pages| machine.request(pages));

        let mut plan = MachinePlan::default();
        let mut missing_pages = Vec::new();
        let mut missing = Vec::new();
        for (piece, pages) in pieces.iter().zip(found) {
            for (range, run) in machine.read_runs(&pages, DiskWait::Blocking) {
                match run {
                    PageRun::Stored(bytes) => plan.add_stored(within(piece, &range), range, bytes),
                    PageRun::Awaited => plan.awaited.push(within(piece, &range)),
                    PageRun::Missing(pages) => {
                        missing.extend(pages.iter().map(|page| within(piece, &page.range)));
                        missing_pages.extend(pages);
                    }
                }
            }
        }
        shared.counters.cache_bytes.add(plan.stored.iter().map(|(_, bytes)| bytes.len() as u64).sum());

        let missed_bytes = missing.iter().map(|piece| piece.range.end - piece.range.start).sum();
        let claimable = if shared.disk_keeps_up(missed_bytes) { &missing_pages[..] } else { &[] };
        let mut grants = machine.claim(claimable, missed_bytes, &shared.disk).into_iter();
        for (piece, page) in missing.into_iter().zip(missing_pages) {
            match grants.next().unwrap_or(PageGrant::Refused) {
                PageGrant::Awaited => push_joined(&mut plan.awaited, piece),
                PageGrant::Refused => push_joined(&mut plan.refused, piece),
                PageGrant::Claimed(claim) => match plan.claimed.last_mut().zip(runs.last_mut()) {
                    Some((fetch, (run, _))) if follows(&fetch.piece, &piece) => {
                        fetch.piece.range.end = piece.range.end;
                        fetch.range.end = page.range.end;
                        run.push(claim);
                    }
                    _ => {
                        plan.claimed.push(PlannedFetch { piece, range: page.range, admission: None });
                        runs.push((vec![claim], None));
                    }
                },
            }
        }
        MachinePlan { claims: Some(claims), ..plan }
    }

    fn add_stored(&mut self, piece: WantedPiece, pages: Range<u64>, bytes: Bytes) {
        let stored = FetchedRange::new(pages, vec![bytes]).expect("a run has the length of its pages");
        let content = cut_out(&stored, &piece.range);
        self.stored.push((piece, content));
    }
}

fn within(piece: &WantedPiece, pages: &Range<u64>) -> WantedPiece {
    WantedPiece { number: piece.number, range: piece.range.start.max(pages.start)..piece.range.end.min(pages.end) }
}

fn follows(piece: &WantedPiece, next: &WantedPiece) -> bool {
    piece.number == next.number && piece.range.end == next.range.start
}

fn push_joined(pieces: &mut Vec<WantedPiece>, piece: WantedPiece) {
    match pieces.last_mut() {
        Some(last) if follows(last, &piece) => last.range.end = piece.range.end,
        _ => pieces.push(piece),
    }
}

impl Drop for GroupClaims {
    fn drop(&mut self) {
        // Claims that nothing releases expire.
        if self.runs.is_empty() || self.shared.disk.health.hangs() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let shared = self.shared.clone();
        let machine = self.machine.clone();
        let mut runs = std::mem::take(&mut self.runs);
        let bytes: u64 = runs.iter().flat_map(|(_, content)| content).map(|content| content.len() as u64).sum();
        let permit = shared.try_write_permit(bytes);
        let backlog = if permit.is_none() { shared.buffers.take_for_backlog(bytes) } else { None };
        if permit.is_none() && backlog.is_none() {
            shared.counters.unkept_bytes.add(bytes);
            runs.iter_mut().for_each(|(_, content)| *content = None);
        }

        let unsettled = shared.machine_writes.token();
        self.shared.writers.run(bytes.max(1), move || {
            for (claims, content) in runs {
                let _call = shared.disk.health.begin_call();
                match content {
                    Some(content) if machine.fill(&claims, &content) => {}
                    Some(content) => shared.counters.unkept_bytes.add(content.len() as u64),
                    None => machine.release(&claims),
                }
            }
            drop((shared, machine, permit, backlog, unsettled));
        });
    }
}

/// One range of a [`ByteSource`] as a group.
struct SingleRange<'a> {
    source: &'a dyn ByteSource,
    result: OnceLock<Result<Bytes>>,
}

impl PassingSource for SingleRange<'_> {
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        let mut fetches = Vec::with_capacity(reads.len());
        for (at, (_, range)) in reads.into_iter().enumerate() {
            let fetch = async move {
                if let Some(Err(error)) = self.result.get() {
                    return (at, Err(error.clone()));
                }
                (at, self.source.fetch(range).await.inspect_err(|error| _ = self.result.set(Err(error.clone()))))
            };
            fetches.push(fetch.boxed());
        }
        stream::iter(fetches).buffer_unordered(GAPS_AT_A_TIME).boxed()
    }

    fn deliver(&self, _: usize, content: Option<Bytes>) {
        if let Some(content) = content {
            self.result.set(Ok(content)).ok();
        }
    }
}

impl Index {
    /// Whether a file belongs into the directory of this process even with a machine cache, where others could evict it.
    pub(in crate::cache) fn is_private(&self, key: FileKey) -> bool {
        self.residency.is_pinned(key.ino) || self.residency.get(key).is_some_and(|resident| resident.is_pinned())
    }
}

impl Shared {
    /// The machine cache, if it stores this file.
    pub(in crate::cache) fn machine_for(&self, key: FileKey) -> Option<&Arc<MachineCache>> {
        self.machine.as_ref().filter(|_| !self.index().is_private(key))
    }

    /// Fetches whole pages, through the machine cache if there is one. Also returns how many bytes `source` has sent.
    pub(in crate::cache) async fn fetch_pages(
        self: &Arc<Self>,
        file: DataFile,
        range: Range<u64>,
        source: &dyn ByteSource,
    ) -> Result<(Vec<Bytes>, u64)> {
        let Some(machine) = self.machine_for(file.key) else {
            return Ok((source.fetch_pieces(range.clone()).await?, range.end - range.start));
        };
        let piece = WantedPiece { number: 0, range: range.clone() };
        let wanted: Arc<[_]> = [WantedRange { file, range, has_hash: false, priority: AdmissionPriority::Idle }].into();
        let single = SingleRange { source, result: OnceLock::new() };
        let group = PassingGroup {
            shared: self,
            wanted: &wanted,
            source: &single,
            partial: Mutex::default(),
            lost: Mutex::default(),
        };
        let sent = AtomicU64::new(0);
        let count = |bytes| _ = sent.fetch_add(bytes, Ordering::Relaxed);
        group.read_shared(machine, vec![piece], &count).boxed().await;

        let wrong_length = || Err(Error::new(ErrorKind::Io, "received another number of bytes than requested"));
        Ok((vec![single.result.into_inner().unwrap_or_else(wrong_length)?], sent.into_inner()))
    }
}

impl Cache {
    /// Whether the processes of the machine share its content.
    pub(crate) fn is_shared(&self) -> bool {
        self.shared.machine.is_some()
    }

    /// The content of each range that the machine cache has whole. Empty without such a cache, and while its disk hangs.
    pub(crate) async fn read_shared_ranges(&self, ranges: Vec<(DataFile, Range<u64>)>) -> Vec<Option<Bytes>> {
        let Some(machine) = self.shared.machine.clone() else { return Vec::new() };
        let read = ranges.into_iter().map(move |(file, range)| machine.read(file, &range, DiskWait::Blocking));
        let contents: Vec<_> = self.disk_health().run(move || Ok(read.collect())).await.unwrap_or_default();
        self.shared.counters.cache_bytes.add(contents.iter().flatten().map(|bytes| bytes.len() as u64).sum());
        contents
    }
}
