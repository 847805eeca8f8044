//! [`PageTransaction`]: changes of the ledger and the tables of a machine cache, under the lock of all processes.

use super::DiskWait;
use super::MachineCache;
use super::ledger::{Ledger, LedgerGuard, RegionReader};
use super::page_table::{PageLookup, PageSlot, SlotBucket};
use crate::cache::chunks::PAGE_BYTES;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::policy::DataFile;
use std::ops::Range;
use std::sync::atomic::Ordering;

pub(in crate::cache) struct PageTransaction<'a> {
    cache: &'a MachineCache,
    guard: LedgerGuard<'a>,
    pub(super) ledger: Ledger,
    missed_bytes: u64,
    /// What empty regions may still take of the disk.
    free_bytes: u64,
    idle_before: u64,
}

/// A page that has its space. Other readers wait for it until [`CLAIM_DEADLINE`](super::CLAIM_DEADLINE).
#[derive(Debug)]
pub(in crate::cache) struct PageClaim {
    pub(super) page: PageLookup,
    pub(super) slot: PageSlot,
}

/// Why the page that ends at `end` gets no claim.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cache) enum PageRefusal {
    /// Another reader was faster.
    Taken {
        end: u64,
    },
    /// Its bucket is full, or the disk fails.
    NoSlot {
        end: u64,
    },
    Full,
}

impl PageClaim {
    pub fn range(&self) -> &Range<u64> {
        &self.page.range
    }
}

impl<'a> PageTransaction<'a> {
    /// Reports the hits of this process. `None` if the disk fails, or if a stopped process holds the lock.
    pub(super) fn begin(cache: &'a MachineCache) -> Option<Self> {
        let locked = cache.ledger.lock().and_then(|guard| {
            let ledger = guard.read()?.unwrap_or_else(|| Ledger::new(cache.layout));
            if ledger.layout != cache.layout {
                return Err(Error::new(ErrorKind::Conflict, "another process has replaced the shared cache"));
            }
            Ok((guard, ledger))
        });
        let (guard, mut ledger) = locked.inspect_err(|error| cache.note_failure(error)).ok()?;

        ledger.advance(1);
        let mut recency = cache.recency.lock();
        for (place, (bytes, reader)) in recency.take_hits(ledger.clock()) {
            ledger.note_hits(place, bytes, reader);
        }
        let idle_before = recency.idle_before();
        Some(PageTransaction { cache, guard, ledger, missed_bytes: 0, free_bytes: 0, idle_before })
    }

    pub(super) fn for_claims(self, missed_bytes: u64, free_bytes: u64) -> Self {
        PageTransaction { missed_bytes, free_bytes, ..self }
    }

    /// Whether the first of these pages fits without an eviction.
    pub fn has_room(&self, pages: &Range<u64>) -> bool {
        self.ledger.has_room((pages.end - pages.start).min(PAGE_BYTES), self.free_bytes)
    }

    /// The oldest region for which no order has a use.
    pub fn unneeded_region(&self, is_needed: impl Fn(FileKey) -> bool) -> Option<u8> {
        self.ledger.unneeded_region(self.idle_before, is_needed)
    }

    /// A region of which the readers of this process have skipped more than half.
    pub fn skipped_region(&self) -> Option<u8> {
        let skipped = self.cache.skipped.lock();
        let found = skipped.regions().find(|&(start, bytes)| self.ledger.is_most_of_region(start, bytes));
        found.map(|(start, _)| start.region)
    }

    /// The next pages take its space.
    pub fn evict(&mut self, region: u8) {
        self.ledger.refill(region);
    }

    /// Claims the first of some whole pages, and as many further ones as it can.
    pub fn claim(
        &mut self,
        file: DataFile,
        pages: Range<u64>,
        reader: RegionReader,
    ) -> Result<Vec<PageClaim>, PageRefusal> {
        let end = pages.end;
        let table = &self.cache.tables[0];
        let pages: Vec<PageLookup> = table.identify(file, pages).collect();
        let mut claims = Vec::with_capacity(pages.len());
        let mut outcome = Ok(());
        for span in pages.chunk_by(PageLookup::shares_bucket) {
            let earlier = claims.len();
            let written = table.bucket(&span[0], DiskWait::Blocking).and_then(|mut bucket| {
                outcome = span.iter().try_for_each(|page| self.claim_page(&mut bucket, page).map(|it| claims.push(it)));
                table.write_bucket(&bucket)
            });
            if let Err(error) = written {
                self.cache.note_failure(&error);
                claims.truncate(earlier);
                outcome = Err(PageRefusal::NoSlot { end });
            }
            if outcome.is_err() {
                break;
            }
        }
        claims.iter().for_each(|claim| self.ledger.note_written(claim.slot.place, reader));
        if claims.is_empty() { outcome.map(|()| claims) } else { Ok(claims) }
    }

    fn claim_page(&mut self, bucket: &mut SlotBucket, page: &PageLookup) -> Result<PageClaim, PageRefusal> {
        let end = page.range.end;
        let current = bucket.find(page);
        let own_place = match current.filter(|slot| self.ledger.has(slot.place)) {
            Some(slot) if slot.is_abandoned() => Some(slot.place),
            Some(_) => return Err(PageRefusal::Taken { end }),
            None => None,
        };
        if let Some(slot) = &current {
            bucket.clear(slot);
        }
        let number = bucket.free_number(|place| self.ledger.has(place)).ok_or(PageRefusal::NoSlot { end })?;
        let place = own_place.or_else(|| self.ledger.allocate(page.bytes(), &mut self.free_bytes));
        let place = place.ok_or(PageRefusal::Full)?;
        Ok(PageClaim { slot: bucket.claim(number, page, place), page: page.clone() })
    }

    /// Clears the slots of damaged pages. They get new places: after a crash, another page may have the same one.
    pub(super) fn forget(&mut self, pages: &[PageLookup]) {
        let forget = |page: &PageLookup| -> Result<()> {
            for table in &self.cache.tables {
                let mut bucket = table.bucket(page, DiskWait::Blocking)?;
                if let Some(slot) = bucket.find(page).filter(|&slot| Some(slot) == page.slot) {
                    bucket.clear(&slot);
                    table.write_bucket(&bucket)?;
                }
            }
            Ok(())
        };
        if let Err(error) = pages.iter().try_for_each(forget) {
            self.cache.note_failure(&error);
        }
    }

    pub fn commit(mut self) {
        self.ledger.advance(self.missed_bytes);
        match self.guard.write(&self.ledger) {
            Ok(()) => self.cache.used_bytes.store(self.ledger.used_bytes(), Ordering::Relaxed),
            Err(error) => self.cache.note_failure(&error),
        }
    }
}
