//! [`StripeLog`]: the latest changes of stripe records, until the census has followed them.

use crate::state::StripeChange;
use std::collections::VecDeque;

/// With more changes, the census counts again. It takes them ten times a second.
const CHANGES_MAX: usize = 128 * 1024;

#[derive(Debug, Default)]
pub(super) struct StripeLog {
    /// Each with the index of its entry.
    changes: VecDeque<(u64, StripeChange)>,
    /// Changes up to this entry may be missing.
    dropped_upto: u64,
}

impl StripeLog {
    /// Call this before a view can show the entry.
    pub(super) fn push(&mut self, index: u64, changes: Vec<StripeChange>) {
        self.changes.extend(changes.into_iter().map(|change| (index, change)));
        if self.changes.len() > CHANGES_MAX {
            self.skip_to(index);
        }
    }

    pub(super) fn skip_to(&mut self, index: u64) {
        *self = StripeLog { changes: VecDeque::new(), dropped_upto: index };
    }

    /// Takes the changes up to an entry. `None` if some after the entry `seen` are missing.
    pub(super) fn take(&mut self, seen: u64, upto: u64) -> Option<Vec<StripeChange>> {
        let count = self.changes.partition_point(|(index, _)| *index <= upto);
        let changes = self.changes.drain(..count).map(|(_, change)| change).collect();
        (self.dropped_upto <= seen).then_some(changes)
    }
}
