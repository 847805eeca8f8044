//! [`PageSearch`]: finds pages in the tables of a machine cache, without a lock.

use super::DiskWait;
use super::ledger::Ledger;
use super::page_table::{PageLookup, PagePresence, PageTable, SlotBucket};
use crate::cache::CHUNK_BYTES;
use crate::cache::chunks::{PAGE_BYTES, cut, widen};
use crate::policy::DataFile;
use std::ops::Range;

pub(in crate::cache) struct PageSearch<'a> {
    tables: &'a [PageTable],
    /// It tells the slots of evicted regions. Without it, their checksums do.
    ledger: Option<Ledger>,
    wait: DiskWait,
    /// The latest bucket of each table. Neighbours share it.
    buckets: Vec<Option<SlotBucket>>,
    pages: Vec<PageLookup>,
}

impl<'a> PageSearch<'a> {
    pub(super) fn new(tables: &'a [PageTable], ledger: Option<Ledger>, wait: DiskWait) -> Self {
        PageSearch { tables, ledger, wait, buckets: tables.iter().map(|_| None).collect(), pages: Vec::new() }
    }

    /// The pages of a range. Those of an unreadable bucket are missing, and their claim reports the error.
    pub fn find(&mut self, file: DataFile, range: &Range<u64>) -> &[PageLookup] {
        self.pages.clear();
        for mut page in self.tables[0].identify(file, widen(range, PAGE_BYTES, file.bytes)) {
            for (table, bucket) in self.tables.iter().zip(&mut self.buckets) {
                if bucket.as_ref().is_none_or(|bucket| !table.has_in(bucket, &page)) {
                    *bucket = table.bucket(&page, self.wait).ok();
                }
                let slot = bucket.as_ref().and_then(|bucket| bucket.find(&page));
                page.slot = slot.filter(|slot| self.ledger.as_ref().is_none_or(|ledger| ledger.has(slot.place)));
                if page.slot.is_some() {
                    break;
                }
            }
            self.pages.push(page);
        }
        &self.pages
    }

    /// Calls `visit` with each run of stored pages of a file.
    pub fn visit_stored(&mut self, file: DataFile, mut visit: impl FnMut(&[PageLookup])) {
        for chunk in cut(0..file.bytes, CHUNK_BYTES) {
            let runs = self.find(file, &chunk).chunk_by(PageLookup::is_continued_by);
            runs.filter(|run| matches!(run[0].presence(), PagePresence::Stored(_))).for_each(&mut visit);
        }
    }
}
