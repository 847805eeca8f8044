//! [`MachineCache`]: pages that the processes of a machine store once, within one limit (docs/internals/cache.md).
//!
//! No process owns it, and none has its index in memory. Only allocation takes a lock. The checksum of a page covers its
//! file and offset too, so a race, a killed process or a power cut can only cause a miss. All calls block on the disk.

mod ledger;
mod page_search;
mod page_table;
mod recency;
mod resize;
mod skipped;
mod transaction;

pub(super) use ledger::RegionReader;
pub(super) use page_table::{CLAIM_DEADLINE, PageLookup, PagePresence};
pub(super) use transaction::{PageClaim, PageRefusal, PageTransaction};

use super::backoff::SkippedRange;
use super::chunks::{PAGE_BYTES, widen};
use super::disk::{self, Disk};
use super::disk_health::DiskHealth;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::ClusterId;
use crate::policy::DataFile;
use bytes::Bytes;
use ledger::{Ledger, LedgerFile, PagePlace, RegionLayout};
use page_search::PageSearch;
use page_table::{PageSlot, PageTable};
use parking_lot::Mutex;
use recency::LocalRecency;
use rustix::fs::Advice;
use skipped::SkippedPages;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use torchfs_protocol::buffer_pool;
use torchfs_protocol::private_dir::make_private;

/// The ledger learns of hits after at most so many bytes.
const UNREPORTED_BYTES_MAX: u64 = 4 << 20;

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskWait {
    Blocking,
    /// What the kernel does not have in memory counts as missing.
    Never,
}

#[derive(Debug)]
pub(super) struct MachineCache {
    layout: RegionLayout,
    ledger: LedgerFile,
    /// The first gets new pages. The others are those of earlier limits.
    tables: Vec<PageTable>,
    /// Each process holds a shared lock on it.
    pages: Arc<File>,
    recency: Mutex<LocalRecency>,
    skipped: Mutex<SkippedPages>,
    used_bytes: AtomicU64,
    health: Arc<DiskHealth>,
}

/// The bytes that a process asks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum SharedLimit {
    Chosen(u64),
    /// A cache that exists keeps its limit.
    IfNew(u64),
}

impl MachineCache {
    /// Joins the processes that use a directory, and takes their limit. Without any, it keeps what fits into a new limit.
    pub(super) fn open(
        dir: &Path,
        cluster: ClusterId,
        limit: SharedLimit,
        health: Arc<DiskHealth>,
    ) -> Result<MachineCache> {
        make_private(dir)?;
        let disk_bytes = disk::disk_bytes(dir).map(|bytes| if bytes == 0 { u64::MAX } else { bytes })?;
        let ledger = LedgerFile::new(open_file(dir, "ledger")?);
        let pages = open_file(dir, "pages")?;

        let guard = ledger.lock_to_join()?;
        let is_alone = pages.try_lock().is_ok();
        pages.try_lock_shared().map_err(std::io::Error::from).io(|| format!("lock {}", dir.display()))?;
        let found = guard.read()?;
        let is_other = |found: &Ledger| found.layout.cluster != cluster.0;
        if !is_alone && found.as_ref().is_some_and(is_other) {
            let message = format!("the cache {} is in use for another cluster: choose another one", dir.display());
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let found = found.filter(|found| !is_other(found));
        let limit_bytes = match (limit, &found) {
            (SharedLimit::IfNew(_), Some(found)) => found.layout.limit_bytes,
            (SharedLimit::IfNew(bytes) | SharedLimit::Chosen(bytes), _) => bytes,
        };
        let wanted = RegionLayout::new(cluster, limit_bytes.min(disk_bytes));
        let mut found = match found {
            Some(found) if found.layout == wanted || !is_alone => found,
            Some(found) => resize::resize(dir, &found, wanted, &pages)?,
            None => {
                let emptied = open_file(dir, "table")?.set_len(0).and_then(|()| pages.set_len(0));
                emptied.io(|| format!("empty {}", dir.display()))?;
                Ledger::new(wanted)
            }
        };
        found.advance(1);
        guard.write(&found)?;
        let tables = resize::open_tables(dir, &found)?;
        drop(guard);

        let layout = found.layout;
        if layout != wanted {
            let (wanted, used) = (wanted.limit_bytes, layout.limit_bytes);
            super::warn_user(&format!(
                "a cache size of {wanted} bytes does not apply: running processes share one of {used}"
            ));
        }
        Ok(MachineCache {
            layout,
            ledger,
            tables,
            pages: Arc::new(pages),
            recency: Mutex::new(LocalRecency::new(found.clock())),
            skipped: Mutex::default(),
            used_bytes: found.used_bytes().into(),
            health,
        })
    }

    pub fn limit_bytes(&self) -> u64 {
        self.layout.limit_bytes
    }

    /// What all processes had stored when this one last read the ledger.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// The file of all pages.
    pub fn pages(&self) -> &Arc<File> {
        &self.pages
    }

    /// The offset of a page in that file.
    pub fn position(&self, place: PagePlace) -> u64 {
        self.layout.position(place)
    }

    /// Orders have changed at the tick `now`. They have no use for what was last read before the tick `used_since`.
    pub fn note_orders(&self, now: u64, used_since: u64) {
        self.recency.lock().note_orders(now, used_since);
    }

    /// A region that has mostly such bytes may be evicted. It does not block.
    pub fn note_skipped(&self, skipped: Vec<SkippedRange>) {
        self.skipped.lock().unlocated.extend(skipped);
    }

    /// Finds the regions of what was skipped since the last call.
    pub fn locate_skipped(&self, search: &mut PageSearch<'_>) {
        let unlocated = std::mem::take(&mut self.skipped.lock().unlocated);
        for SkippedRange { file, range } in unlocated {
            let pages = search.find(file, &range);
            self.skipped.lock().add(pages, &range);
        }
    }

    /// Begins to look for pages.
    pub fn search(&self, wait: DiskWait) -> PageSearch<'_> {
        let ledger = self.ledger.peek(wait).filter(|ledger| ledger.layout == self.layout);
        if let Some(ledger) = &ledger {
            self.used_bytes.store(ledger.used_bytes(), Ordering::Relaxed);
        }
        PageSearch::new(&self.tables, ledger, wait)
    }

    /// Stored pages that follow each other are being read.
    pub fn note_hit(&self, run: &[PageLookup], reader: RegionReader) {
        if let PagePresence::Stored(place) = run[0].presence() {
            let bytes = run.iter().map(PageLookup::bytes).sum();
            self.recency.lock().note_hit(PagePlace { offset: 0, ..place }, bytes, reader);
        }
    }

    pub fn report_hits_when_due(&self) {
        let is_due = self.recency.lock().unreported_bytes() >= UNREPORTED_BYTES_MAX.min(self.layout.region_bytes());
        if is_due && let Some(transaction) = PageTransaction::begin(self) {
            transaction.commit();
        }
    }

    /// Reads a range if all of it is stored. Damaged pages leave the table.
    pub fn read(&self, file: DataFile, range: &Range<u64>, reader: RegionReader, wait: DiskWait) -> Option<Bytes> {
        let mut search = self.search(wait);
        let pages = search.find(file, range);
        if !pages.iter().all(|page| matches!(page.presence(), PagePresence::Stored(_))) {
            return None;
        }
        let mut pieces = Vec::new();
        let mut damaged = Vec::new();
        for run in pages.chunk_by(PageLookup::is_continued_by) {
            let Some(bytes) = self.read_verified(run, wait) else {
                damaged.extend_from_slice(run);
                continue;
            };
            self.note_hit(run, reader);
            let start = run[0].range.start;
            let end = range.end.min(run[run.len() - 1].range.end);
            pieces.push(bytes.slice(range.start.saturating_sub(start) as usize..(end - start) as usize));
        }

        if wait == DiskWait::Blocking && damaged.is_empty() {
            self.report_hits_when_due();
        } else if wait == DiskWait::Blocking
            && let Some(mut transaction) = PageTransaction::begin(self)
        {
            transaction.forget(&damaged);
            transaction.commit();
        }
        let is_exact = widen(range, PAGE_BYTES, file.bytes) == *range;
        damaged.is_empty().then(|| if is_exact { buffer_pool::join(pieces) } else { buffer_pool::concat(&pieces) })
    }

    /// Locks the space for a reader that has missed so many bytes. `None` if the disk is disabled or the lock is held.
    pub fn begin_claims(&self, missed_bytes: u64, disk: &Disk) -> Option<PageTransaction<'_>> {
        self.health.probe_when_due();
        if self.health.is_disabled() {
            return None;
        }
        let free_bytes = disk.free_bytes();
        Some(PageTransaction::begin(self)?.for_claims(missed_bytes, free_bytes))
    }

    /// Stores the content of consecutive pages. Returns whether the disk took it.
    pub fn fill(&self, claims: &[PageClaim], content: &[u8]) -> bool {
        let written = self.write_pages(claims, content);
        if let Err(error) = &written {
            self.note_failure(error);
            self.release(claims);
        }
        written.is_ok()
    }

    /// Lets the next reader fill these pages.
    pub fn release(&self, claims: &[PageClaim]) {
        let slots: Vec<PageSlot> = claims.iter().map(|claim| claim.slot.abandoned()).collect();
        if let Err(error) = self.tables[0].write_slots(&slots) {
            self.note_failure(&error);
        }
    }

    /// Gives `bytes` of the disk to a writer, or all that it has. Returns how many it has freed.
    pub fn free_disk(&self, bytes: u64) -> u64 {
        let Some(mut transaction) = PageTransaction::begin(self) else { return 0 };
        let mut freed = 0;
        while freed < bytes
            && let Some(range) = transaction.ledger.evict_oldest()
            && disk::punch(&self.pages, range.clone())
        {
            freed += range.end - range.start;
        }
        transaction.commit();
        freed
    }

    fn note_failure(&self, error: &Error) {
        if !self.health.note(error) {
            tracing::debug!(%error, "fetched bytes are not cached");
        }
    }

    fn read_verified(&self, run: &[PageLookup], wait: DiskWait) -> Option<Bytes> {
        let position = self.position(run[0].slot?.place);
        let bytes: u64 = run.iter().map(PageLookup::bytes).sum();
        let content = match wait {
            // A file that ends too early is what a power cut leaves, and no fault of the disk.
            DiskWait::Blocking => disk::read_range(&self.pages, position..position + bytes)
                .inspect_err(|error| _ = error.os_error().is_some() && self.health.note(error))
                .ok()?,
            DiskWait::Never => {
                let read = |content: &mut [u8]| disk::read_nonblocking(&self.pages, content, position);
                buffer_pool::fill(bytes as usize, |content| read(content).then_some(()).ok_or(())).ok()?
            }
        };
        let is_intact = |(page, content): (&PageLookup, &[u8])| page.span().is_some_and(|span| span.matches(content));
        run.iter().zip(content.chunks(PAGE_BYTES as usize)).all(is_intact).then_some(content)
    }

    fn write_pages(&self, claims: &[PageClaim], content: &[u8]) -> Result<()> {
        let mut rest = content;
        for run in claims.chunk_by(|claim, next| claim.slot.place.after(claim.page.bytes()) == next.slot.place) {
            let (bytes, after) = rest.split_at(run.iter().map(|claim| claim.page.bytes() as usize).sum());
            disk::write_at(&self.pages, bytes, self.position(run[0].slot.place))?;
            rest = after;
        }
        let stored = |(claim, page): (&PageClaim, _)| PageSlot { state: claim.page.stored_state(page), ..claim.slot };
        let slots: Vec<PageSlot> = claims.iter().zip(content.chunks(PAGE_BYTES as usize)).map(stored).collect();
        self.tables[0].write_slots(&slots)
    }
}

fn open_file(dir: &Path, name: &str) -> Result<File> {
    let path = dir.join(name);
    let file = File::options().read(true).write(true).create(true).truncate(false).open(&path);
    let file = file.io(|| format!("open {}", path.display()))?;
    // Advice changes no result, and a file system may refuse it.
    let _ = rustix::fs::fadvise(&file, 0, None, Advice::Random);
    Ok(file)
}

#[cfg(test)]
#[path = "machine_cache_test.rs"]
mod tests;
