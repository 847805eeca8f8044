//! [`EpochSwitchDetector`]: detects that a reader has switched to a later announced epoch.
//!
//! A training job that ends leaves orders that are never read, and the next job announces its own after them. The files
//! that it opens are in the old orders, too, but far from each other there. In their own epoch they are near each
//! other.

use super::reader_cursors::ReaderCursors;
use std::collections::BTreeSet;

/// The reader has switched to an epoch when this many more of its opens are near each other there than not, and none is
/// as expected.
const CONFIRMING_OPENS: u32 = 32;

/// Most opens that are examined for one epoch. Then the detection starts over.
const OPENS_MAX: usize = 256;

/// The later epochs that may be the current one, with what was opened in them.
#[derive(Debug, Default)]
pub(super) struct EpochSwitchDetector {
    all: Vec<EpochCandidate>,
}

#[derive(Debug)]
pub(super) struct EpochCandidate {
    /// The place of its first entry.
    first: u64,
    pub cursors: ReaderCursors,
    pub opened: BTreeSet<u64>,
    score: u32,
}

impl EpochSwitchDetector {
    /// Records an unexpected open, with its place in the epoch that begins at `first`. Returns that epoch if the reader
    /// has switched to it.
    pub fn opened(&mut self, first: u64, place: u64) -> Option<EpochCandidate> {
        let known = self.all.iter().position(|candidate| candidate.first == first);
        let at = known.unwrap_or_else(|| {
            self.all.push(EpochCandidate {
                first,
                cursors: ReaderCursors::default(),
                opened: BTreeSet::new(),
                score: 0,
            });
            self.all.len() - 1
        });
        let candidate = &mut self.all[at];
        let is_near = candidate.cursors.opened(place, false) > 1;
        candidate.opened.insert(place);
        candidate.score = if is_near { candidate.score + 1 } else { candidate.score.saturating_sub(1) };
        if candidate.score >= CONFIRMING_OPENS {
            return Some(self.all.swap_remove(at));
        }
        if candidate.opened.len() > OPENS_MAX {
            self.all.swap_remove(at);
        }
        None
    }

    /// Records an expected open.
    pub fn expected(&mut self) {
        self.all.iter_mut().for_each(|candidate| candidate.score = candidate.score.saturating_sub(1));
        self.all.retain(|candidate| candidate.score > 0);
    }

    /// Starts over, because orders were announced or removed.
    pub fn clear(&mut self) {
        self.all.clear();
    }
}
