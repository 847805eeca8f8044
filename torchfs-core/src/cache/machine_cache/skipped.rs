//! [`SkippedPages`]: how much of each region the readers of this process have fetched and skipped.

use super::ledger::PagePlace;
use super::page_table::{PageLookup, PagePresence};
use crate::cache::backoff::SkippedRange;
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct SkippedPages {
    /// Each group takes them, so there are at most those of one prefetch depth.
    pub unlocated: Vec<SkippedRange>,
    /// The start of each region in its latest known generation, and the skipped bytes there.
    regions: BTreeMap<u8, (PagePlace, u64)>,
}

impl SkippedPages {
    /// Adds the bytes of a range in its stored pages.
    pub fn add(&mut self, pages: &[PageLookup], range: &Range<u64>) {
        for page in pages {
            let PagePresence::Stored(place) = page.presence() else { continue };
            let start = PagePlace { offset: 0, ..place };
            let known = self.regions.entry(place.region).or_insert((start, 0));
            if known.0 != start {
                *known = (start, 0);
            }
            known.1 += page.range.end.min(range.end) - page.range.start.max(range.start);
        }
    }

    pub fn regions(&self) -> impl Iterator<Item = (PagePlace, u64)> {
        self.regions.values().copied()
    }
}
