//! [`MachineCache`]: pages that the processes of a machine store once, within one limit (docs/decisions/0136-machine-cache.md).
//!
//! No process owns it, and none has its index in memory. Only allocation takes a lock. The checksum of a page covers its
//! file and offset too, so a race, a killed process or a power cut can only cause a miss. All calls block on the disk.

mod ledger;
mod page_table;
mod recency;

use super::chunks::{PAGE_BYTES, widen};
use super::disk::{self, Disk};
use super::disk_health::DiskHealth;
use crate::buffer_pool;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::ClusterId;
use crate::policy::DataFile;
use crate::private_dir::make_private;
use bytes::Bytes;
use ledger::{AllocationRule, Ledger, LedgerFile, PagePlace, RegionLayout};
pub(super) use page_table::{CLAIM_DEADLINE, DiskWait, PageLookup};
use page_table::{PageSlot, PageState, PageTable};
use parking_lot::Mutex;
use recency::LocalRecency;
use rustix::fs::Advice;
use std::fs::File;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The ledger learns of hits after at most so many bytes.
const UNREPORTED_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug)]
pub(super) struct MachineCache {
    layout: RegionLayout,
    ledger: LedgerFile,
    table: PageTable,
    /// Each process holds a shared lock on it.
    pages: File,
    recency: Mutex<LocalRecency>,
    used_bytes: AtomicU64,
    health: Arc<DiskHealth>,
}

/// What the cache has of consecutive pages.
#[derive(Debug)]
pub(super) enum PageRun {
    Stored(Bytes),
    /// Another reader is fetching them.
    Awaited,
    Missing(Vec<PageLookup>),
}

/// The result of [`MachineCache::claim`] for one page.
#[derive(Debug)]
pub(super) enum PageGrant {
    /// The caller must fill or release it.
    Claimed(PageClaim),
    /// Another reader was faster.
    Awaited,
    Refused,
}

/// A page that has its space. Other readers wait for it until [`CLAIM_DEADLINE`].
#[derive(Debug)]
pub(super) struct PageClaim {
    page: PageLookup,
    slot: PageSlot,
}

impl MachineCache {
    /// Joins the processes that use a directory, and takes their limit. Without any, another limit or cluster empties it.
    pub fn open(dir: &Path, cluster: ClusterId, limit_bytes: u64, health: Arc<DiskHealth>) -> Result<MachineCache> {
        make_private(dir)?;
        let limit_bytes = limit_bytes.min(disk::disk_bytes(dir).map(|it| if it == 0 { u64::MAX } else { it })?);
        let wanted = RegionLayout::new(cluster, limit_bytes);
        let ledger = LedgerFile::new(open_file(dir, "ledger")?);
        let table = open_file(dir, "table")?;
        let pages = open_file(dir, "pages")?;

        let guard = ledger.lock_to_join()?;
        let is_alone = pages.try_lock().is_ok();
        pages.try_lock_shared().map_err(std::io::Error::from).io(|| format!("lock {}", dir.display()))?;
        let mut found = match guard.read()? {
            Some(found) if found.layout == wanted || !is_alone => found,
            _ => {
                table.set_len(0).and_then(|()| pages.set_len(0)).io(|| format!("empty {}", dir.display()))?;
                Ledger::new(wanted)
            }
        };
        let layout = found.layout;
        if layout.cluster != wanted.cluster {
            let message = format!("the cache {} is in use for another cluster: choose another one", dir.display());
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        found.advance(1);
        guard.write(&found)?;
        drop(guard);

        if layout != wanted {
            let used = layout.limit_bytes;
            tracing::warn!("a cache size of {limit_bytes} bytes does not apply: running processes share one of {used}");
        }
        Ok(MachineCache {
            layout,
            ledger,
            table: PageTable::new(table, layout),
            pages,
            recency: Mutex::new(LocalRecency::new(found.clock())),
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

    /// Orders have changed at the tick `now`. They have no use for what was last read before the tick `used_since`.
    pub fn note_orders(&self, now: u64, used_since: u64) {
        self.recency.lock().note_orders(now, used_since);
    }

    /// Finds the pages of a range.
    pub fn look_up(&self, file: DataFile, range: &Range<u64>, wait: DiskWait) -> Vec<PageLookup> {
        self.table.look_up(file, widen(range, PAGE_BYTES, file.bytes), wait)
    }

    /// Starts to read stored pages into the page cache.
    pub fn request(&self, pages: &[PageLookup]) {
        for run in pages.chunk_by(|page, next| self.continues(page, next)) {
            if let Some(position) = self.stored_position(&run[0]) {
                let bytes: u64 = run.iter().map(PageLookup::bytes).sum();
                // Advice changes no result, and a file system may refuse it.
                let _ = rustix::fs::fadvise(&self.pages, position, bytes.try_into().ok(), Advice::WillNeed);
            }
        }
    }

    /// Reads consecutive pages. Returns each run with its range in their file.
    pub fn read_runs(&self, pages: &[PageLookup], wait: DiskWait) -> Vec<(Range<u64>, PageRun)> {
        let read = |run: &[PageLookup]| {
            let range = run[0].range.start..run[run.len() - 1].range.end;
            match self.read_verified(run, wait) {
                Some(bytes) => (range, PageRun::Stored(bytes)),
                None if run[0].is_awaited() => (range, PageRun::Awaited),
                None => (range, PageRun::Missing(run.to_vec())),
            }
        };
        let runs = pages.chunk_by(|page, next| self.continues(page, next)).map(read).collect();
        let is_due = self.recency.lock().unreported_bytes() >= UNREPORTED_BYTES_MAX.min(self.layout.region_bytes());
        if is_due && wait == DiskWait::Blocking {
            self.transact(|_| Ok(()));
        }
        runs
    }

    /// Reads a range if all of it is stored.
    pub fn read(&self, file: DataFile, range: &Range<u64>, wait: DiskWait) -> Option<Bytes> {
        let pages = self.look_up(file, range, wait);
        if pages.iter().any(|page| self.stored_position(page).is_none()) {
            return None;
        }
        let mut pieces = Vec::new();
        for (pages, run) in self.read_runs(&pages, wait) {
            let PageRun::Stored(bytes) = run else { return None };
            let start = range.start.saturating_sub(pages.start) as usize;
            pieces.push(bytes.slice(start..(range.end.min(pages.end) - pages.start) as usize));
        }
        let is_exact = widen(range, PAGE_BYTES, file.bytes) == *range;
        if is_exact && pieces.len() == 1 { pieces.pop() } else { Some(buffer_pool::concat(&pieces)) }
    }

    /// Reserves space for pages that could not be read. Readers wanted `missed_bytes` of them.
    pub fn claim(&self, missing: &[PageLookup], missed_bytes: u64, disk: &Disk) -> Vec<PageGrant> {
        let refused = || missing.iter().map(|_| PageGrant::Refused).collect();
        self.health.probe_when_due();
        if missing.is_empty() || self.health.is_set_aside() {
            return refused();
        }
        let idle_before = self.recency.lock().idle_before();
        let mut rule = AllocationRule { idle_before, free_bytes: disk.free_bytes(), is_exhausted: false };
        let granted = self.transact(|ledger| {
            let mut grants = Vec::with_capacity(missing.len());
            for pages in missing.chunk_by(PageLookup::shares_bucket) {
                let mut bucket = self.table.bucket(&pages[0])?;
                for page in pages {
                    let current = bucket.find(page);
                    let place = match current.filter(|slot| ledger.has(slot.place)) {
                        Some(slot) if slot.is_abandoned() => Some(slot.place),
                        Some(slot) if slot.is_awaited() || current != page.slot => {
                            grants.push(PageGrant::Awaited);
                            continue;
                        }
                        // A damaged page gets a new place: after a crash, another page may have the same one.
                        _ => None,
                    };
                    current.inspect(|slot| bucket.clear(slot));
                    let number = bucket.free_number(|place| ledger.has(place));
                    let place = number.and_then(|_| place.or_else(|| ledger.allocate(page.bytes(), &mut rule)));
                    grants.push(number.zip(place).map_or(PageGrant::Refused, |(number, place)| {
                        PageGrant::Claimed(PageClaim { slot: bucket.claim(number, page, place), page: page.clone() })
                    }));
                }
                self.table.write_bucket(&bucket)?;
            }
            ledger.advance(missed_bytes);
            Ok(grants)
        });
        granted.unwrap_or_else(refused)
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
        if let Err(error) = self.table.write_slots(&slots) {
            self.note_failure(&error);
        }
    }

    /// Stores those of some whole pages that no reader has stored or claimed. Returns whether the cache has them all now.
    pub fn put(&self, file: DataFile, range: &Range<u64>, content: impl Fn(Range<u64>) -> Bytes, disk: &Disk) -> bool {
        let mut missing = self.look_up(file, range, DiskWait::Blocking);
        missing.retain(|page| page.slot.is_none_or(|slot| slot.is_abandoned()));
        let mut has_all = true;
        let mut claims = Vec::new();
        for grant in self.claim(&missing, 0, disk) {
            match grant {
                PageGrant::Claimed(claim) => claims.push(claim),
                PageGrant::Awaited => {}
                PageGrant::Refused => has_all = false,
            }
        }
        for run in claims.chunk_by(|claim, next| claim.page.range.end == next.page.range.start) {
            has_all &= self.fill(run, &content(run[0].page.range.start..run[run.len() - 1].page.range.end));
        }
        has_all
    }

    /// Gives `bytes` of the disk to a writer, or all that it has. Returns how many it has freed.
    pub fn free_disk(&self, bytes: u64) -> u64 {
        let mut freed = 0;
        self.transact(|ledger| {
            while freed < bytes
                && let Some(range) = ledger.evict_oldest()
                && disk::punch(&self.pages, range.clone())
            {
                freed += range.end - range.start;
            }
            Ok(())
        });
        freed
    }

    /// Changes the ledger under its lock. `None` if the disk fails, or if a stopped process holds the lock.
    fn transact<T>(&self, change: impl FnOnce(&mut Ledger) -> Result<T>) -> Option<T> {
        let changed = self.ledger.lock().and_then(|guard| {
            let mut ledger = guard.read()?.unwrap_or_else(|| Ledger::new(self.layout));
            if ledger.layout != self.layout {
                return Err(Error::new(ErrorKind::Conflict, "another process has replaced the shared cache"));
            }
            ledger.advance(1);
            for (place, bytes) in self.recency.lock().take_hits(ledger.clock()) {
                ledger.note_hits(place, bytes);
            }
            let changed = change(&mut ledger);
            guard.write(&ledger)?;
            self.used_bytes.store(ledger.used_bytes(), Ordering::Relaxed);
            changed
        });
        changed.inspect_err(|error| self.note_failure(error)).ok()
    }

    fn note_failure(&self, error: &Error) {
        if !self.health.note(error) {
            tracing::debug!(%error, "fetched bytes are not cached");
        }
    }

    fn stored_position(&self, page: &PageLookup) -> Option<u64> {
        let slot = page.slot.filter(|slot| matches!(slot.state, PageState::Stored { .. }))?;
        Some(self.layout.position(slot.place))
    }

    /// Whether two pages belong to one run.
    fn continues(&self, page: &PageLookup, next: &PageLookup) -> bool {
        match (self.stored_position(page), self.stored_position(next)) {
            (None, None) => page.is_awaited() == next.is_awaited(),
            (Some(_), Some(_)) => page.slot.map(|it| it.place.after(page.bytes())) == next.slot.map(|it| it.place),
            _ => false,
        }
    }

    fn read_verified(&self, run: &[PageLookup], wait: DiskWait) -> Option<Bytes> {
        let position = self.stored_position(&run[0])?;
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
        for (page, content) in run.iter().zip(content.chunks(PAGE_BYTES as usize)) {
            if page.slot?.state != page.stored_state(content) {
                return None;
            }
        }
        self.recency.lock().note_hit(PagePlace { offset: 0, ..run[0].slot?.place }, bytes);
        Some(content)
    }

    fn write_pages(&self, claims: &[PageClaim], content: &[u8]) -> Result<()> {
        let mut rest = content;
        for run in claims.chunk_by(|claim, next| claim.slot.place.after(claim.page.bytes()) == next.slot.place) {
            let (bytes, after) = rest.split_at(run.iter().map(|claim| claim.page.bytes() as usize).sum());
            disk::write_at(&self.pages, bytes, self.layout.position(run[0].slot.place))?;
            rest = after;
        }
        let stored = |(claim, page): (&PageClaim, _)| PageSlot { state: claim.page.stored_state(page), ..claim.slot };
        let slots: Vec<PageSlot> = claims.iter().zip(content.chunks(PAGE_BYTES as usize)).map(stored).collect();
        self.table.write_slots(&slots)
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
