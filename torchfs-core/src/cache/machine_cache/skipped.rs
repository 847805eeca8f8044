//! [`SkippedPages`]: how much of each region the readers of this process have fetched and skipped.

use super::ledger::PagePlace;
use super::page_table::{PageLookup, PagePresence};
use crate::policy::DataFile;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(super) struct SkippedPages {
    /// Each group takes them, so there are at most those of one prefetch depth.
    pub unlocated: Vec<DataFile>,
    /// The start of each region in its latest known generation, and the skipped bytes there.
    regions: BTreeMap<u8, (PagePlace, u64)>,
}

impl SkippedPages {
    /// Adds stored pages that follow each other.
    pub fn add(&mut self, run: &[PageLookup]) {
        let PagePresence::Stored(place) = run[0].presence() else { return };
        let start = PagePlace { offset: 0, ..place };
        let known = self.regions.entry(place.region).or_insert((start, 0));
        if known.0 != start {
            *known = (start, 0);
        }
        known.1 += run.iter().map(PageLookup::bytes).sum::<u64>();
    }

    pub fn regions(&self) -> impl Iterator<Item = (PagePlace, u64)> {
        self.regions.values().copied()
    }
}
