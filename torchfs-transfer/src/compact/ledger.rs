//! [`StripeLedger`]: which stripes a compaction can empty, and what each move gains.
//!
//! A stripe is deleted as a whole. Moving some of its users would only store their bytes a second time.

use super::source_file::{SourceFile, SourceStripe, stored_bytes};
use std::collections::HashMap;
use std::ops::Range;
use torchfs_core::StripeId;
use torchfs_core::layout::Extent;

/// Maximum number of extents that a survey remembers. The stripes of further ones wait for the next compaction.
const EXTENTS_MAX: usize = 1 << 20;

/// It has only wasteful stripes with several extents. One with a single extent is emptied by its move.
#[derive(Debug, Default)]
pub struct StripeLedger {
    stripes: HashMap<StripeId, StripeUsers>,
    extents: usize,
}

/// The extents in one stripe that the compaction may move.
#[derive(Debug, Default)]
struct StripeUsers {
    /// Their places in the stripe, in order.
    ranges: Vec<Range<u32>>,
    /// The length of those that have not moved yet.
    remaining_bytes: u64,
    /// Whether some have moved. Since then, the live bytes in earlier listings are outdated.
    has_begun: bool,
    /// Whether one of them will not move, or two share bytes, which a move would part.
    stays: bool,
}

impl StripeLedger {
    /// Notes a file that may move. All of them come before the first move.
    pub fn survey(&mut self, file: &SourceFile) {
        for (extent, source) in file.extents().iter().filter(|(extent, source)| !is_alone(extent, source)) {
            if !source.is_wasteful() || self.is_full() {
                continue;
            }
            self.extents += 1;
            let users = self.stripes.entry(extent.stripe).or_default();
            let range = extent.stripe_offset..extent.stripe_offset + extent.len;
            let at = users.ranges.partition_point(|other| other.end <= range.start);
            users.stays |= users.ranges.get(at).is_some_and(|next| next.start < range.end);
            users.ranges.insert(at, range);
            users.remaining_bytes += u64::from(extent.len);
        }
    }

    pub fn is_full(&self) -> bool {
        self.extents == EXTENTS_MAX
    }

    /// Whether the stripe of an extent is wasteful, and the compaction is about to move all that it has.
    pub fn can_empty(&self, extent: &Extent, source: &SourceStripe) -> bool {
        self.remaining_bytes(extent, source).is_some()
    }

    /// The bytes that must still leave the stripe of an extent. `None` if it stays.
    fn remaining_bytes(&self, extent: &Extent, source: &SourceStripe) -> Option<u64> {
        match self.stripes.get(&extent.stripe) {
            Some(users) => {
                let has_all = users.has_begun || users.remaining_bytes == source.live_bytes;
                (has_all && !users.stays && users.remaining_bytes > 0).then_some(users.remaining_bytes)
            }
            None => (source.is_wasteful() && is_alone(extent, source)).then_some(source.live_bytes),
        }
    }

    /// The stored bytes that moving these files is worth. The extents that remain in a stripe share its whole size, so
    /// the last ones follow the first.
    pub fn gain<'a>(&self, files: impl IntoIterator<Item = &'a SourceFile>) -> u64 {
        let share = |(extent, source): &(Extent, SourceStripe)| {
            Some(stored_bytes(&source.shape) * u64::from(extent.len) / self.remaining_bytes(extent, source)?)
        };
        files.into_iter().flat_map(SourceFile::extents).filter_map(share).sum()
    }

    /// Notes a move, and returns the size of the stripes that it has emptied.
    pub fn moved(&mut self, file: &SourceFile) -> u64 {
        let mut freed_bytes = 0;
        for (extent, source) in file.extents() {
            let Some(before) = self.remaining_bytes(extent, source) else { continue };
            let remaining_bytes = before.saturating_sub(extent.len.into());
            if let Some(users) = self.stripes.get_mut(&extent.stripe) {
                (users.remaining_bytes, users.has_begun) = (remaining_bytes, true);
            }
            freed_bytes += if remaining_bytes == 0 { stored_bytes(&source.shape) } else { 0 };
        }
        freed_bytes
    }

    /// Notes that a file does not move. The other users of its stripes then gain nothing.
    pub fn stays(&mut self, file: &SourceFile) {
        for (extent, _) in file.extents() {
            self.stripes.entry(extent.stripe).and_modify(|users| users.stays = true);
        }
    }
}

fn is_alone(extent: &Extent, source: &SourceStripe) -> bool {
    u64::from(extent.len) == source.live_bytes
}
