//! [`Overlay`]: the ranges of an open file that this client has written since the last commit, and the location of
//! their bytes.
//!
//! It does no I/O. Ranges outside the overlay show the committed version.

use super::staging::Block;
use crate::ids::StripeId;
use crate::layout::Stripe;
use crate::stripe::StripeIo;
use rangemap::RangeSet;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// The location of the bytes of a written range.
#[derive(Clone, Debug)]
pub(in crate::client) enum PieceSource {
    /// In the staging area, starting at `at` in a block.
    Staged { block: Arc<Block>, at: u32 },
    /// In the staging area. The upload with this number is sending them.
    Sending { upload: u64, block: Arc<Block>, at: u32 },
    /// In a stripe that no commit of this file refers to yet. `upload` is the number of the running commit that
    /// includes it. `owner` frees a stripe that was written for such pieces, when the last one goes without a commit.
    Sent { stripe: Arc<Stripe>, at: u32, upload: Option<u64>, owner: Option<StripeIo> },
    /// Zeros, stored nowhere. They hide the committed version. `upload` has the same meaning.
    Hole { upload: Option<u64> },
}

impl PieceSource {
    /// The location of the same bytes without the first `skip` ones.
    pub fn skip(&self, skip: u64) -> PieceSource {
        let mut source = self.clone();
        match &mut source {
            PieceSource::Staged { at, .. } | PieceSource::Sending { at, .. } | PieceSource::Sent { at, .. } => {
                *at += skip as u32
            }
            PieceSource::Hole { .. } => {}
        }
        source
    }

    fn continues(&self, len: u64, next: &PieceSource) -> bool {
        match (self, next) {
            (PieceSource::Staged { block, at }, PieceSource::Staged { block: other, at: next }) => {
                Arc::ptr_eq(block, other) && u64::from(*at) + len == u64::from(*next)
            }
            (PieceSource::Hole { upload }, PieceSource::Hole { upload: other }) => upload == other,
            _ => false,
        }
    }
}

/// A written range and the location of its bytes.
#[derive(Clone, Debug)]
pub(in crate::client) struct FilePiece {
    pub range: Range<u64>,
    pub source: PieceSource,
}

impl FilePiece {
    pub fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    pub fn is_hole(&self) -> bool {
        matches!(self.source, PieceSource::Hole { .. })
    }

    /// The part inside `range`, which must overlap this piece.
    pub fn slice(&self, range: &Range<u64>) -> FilePiece {
        let start = self.range.start.max(range.start);
        let end = self.range.end.min(range.end);
        FilePiece { range: start..end, source: self.source.skip(start - self.range.start) }
    }
}

/// Written bytes that continue a file without a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) struct AppendedRange {
    pub end: u64,
    /// The bytes up to this offset are in stripes.
    pub sent_end: u64,
}

/// Written ranges without overlaps.
#[derive(Debug, Default)]
pub(in crate::client) struct Overlay {
    /// Start → (end, location).
    pieces: BTreeMap<u64, (u64, PieceSource)>,
    /// Staged ranges that no upload is sending, merged into runs.
    staged: RangeSet<u64>,
}

impl Overlay {
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    /// Inserts a piece and replaces older ones in its range.
    pub fn insert(&mut self, piece: FilePiece) {
        if piece.range.is_empty() {
            return;
        }
        self.remove(piece.range.clone());
        if matches!(piece.source, PieceSource::Staged { .. }) {
            self.staged.insert(piece.range.clone());
        }
        let Range { start, end } = piece.range;
        if let Some((&before, (before_end, source))) = self.pieces.range_mut(..start).next_back()
            && *before_end == start
            && source.continues(start - before, &piece.source)
        {
            *before_end = end;
            return;
        }
        self.pieces.insert(start, (end, piece.source));
    }

    /// Removes everything that was written in a range.
    pub fn remove(&mut self, range: Range<u64>) {
        if range.is_empty() {
            return;
        }
        self.staged.remove(range.clone());
        while let Some((&start, (end, _))) = self.pieces.range(..range.end).next_back() {
            if *end <= range.start {
                break;
            }
            let Some((end, source)) = self.pieces.remove(&start) else { break };
            if end > range.end {
                self.pieces.insert(range.end, (end, source.skip(range.end - start)));
            }
            if start < range.start {
                self.pieces.insert(start, (range.start, source));
            }
        }
    }

    /// The written pieces of a range, in order.
    pub fn within(&self, range: Range<u64>) -> Vec<FilePiece> {
        let first = self.pieces.range(..=range.start).next_back().map_or(range.start, |(&start, _)| start);
        self.pieces
            .range(first..range.end.max(first))
            .filter(|(_, (end, _))| *end > range.start)
            .map(|(&start, (end, source))| FilePiece { range: start..*end, source: source.clone() }.slice(&range))
            .collect()
    }

    /// All written pieces, in order.
    pub fn pieces(&self) -> Vec<FilePiece> {
        self.within(0..u64::MAX)
    }

    /// Returns the written data if it continues a file of `size` bytes without gaps and holes.
    pub fn appended(&self, size: u64) -> Option<AppendedRange> {
        let mut appended = AppendedRange { end: size, sent_end: size };
        for (&start, (end, source)) in &self.pieces {
            if start != appended.end || matches!(source, PieceSource::Hole { .. }) {
                return None;
            }
            if appended.sent_end == start && matches!(source, PieceSource::Sent { .. }) {
                appended.sent_end = *end;
            }
            appended.end = *end;
        }
        (appended.end > size).then_some(appended)
    }

    /// The oldest stripe that holds written bytes.
    pub fn oldest_stripe(&self) -> Option<StripeId> {
        let stripes = self.pieces.values().filter_map(|(_, source)| match source {
            PieceSource::Sent { stripe, .. } => Some(stripe.id),
            _ => None,
        });
        stripes.min()
    }

    /// Pieces in stripes that match `is_wanted`, up to `bytes_max` bytes.
    pub fn in_stripes(&self, is_wanted: impl Fn(StripeId) -> bool, bytes_max: u64) -> Vec<FilePiece> {
        let mut room = bytes_max;
        let mut found = Vec::new();
        for (&start, (end, source)) in &self.pieces {
            if matches!(source, PieceSource::Sent { stripe, .. } if is_wanted(stripe.id)) {
                let end = (*end).min(start.saturating_add(room));
                room -= end - start;
                found.push(FilePiece { range: start..end, source: source.clone() });
            }
            if room == 0 {
                break;
            }
        }
        found
    }

    /// Updates the location of pieces that were copied contiguously to the start of `stripe`. Parts that have changed
    /// in the meantime are not affected.
    pub fn relocate(&mut self, moved: &[FilePiece], stripe: &Arc<Stripe>, owner: Option<&StripeIo>) {
        let mut stripe_at = 0;
        for part in moved {
            for piece in self.within(part.range.clone()) {
                let skip = piece.range.start - part.range.start;
                let is_same = match (&piece.source, part.source.skip(skip)) {
                    (PieceSource::Sent { stripe, at, .. }, PieceSource::Sent { stripe: other, at: other_at, .. }) => {
                        (stripe.id, *at) == (other.id, other_at)
                    }
                    _ => false,
                };
                if is_same {
                    let source = PieceSource::Sent {
                        stripe: stripe.clone(),
                        at: stripe_at + skip as u32,
                        upload: None,
                        owner: owner.cloned(),
                    };
                    self.insert(FilePiece { range: piece.range, source });
                }
            }
            stripe_at += part.len() as u32;
        }
    }

    /// The run of staged bytes around `at` that no upload is sending.
    pub fn staged_run(&self, at: u64) -> Option<Range<u64>> {
        self.staged.get(&at).cloned()
    }

    /// Assigns a range to an upload. Returns its staged pieces, which the upload must send.
    pub fn start_sending(&mut self, range: Range<u64>, upload: u64) -> Vec<FilePiece> {
        let mut sending = Vec::new();
        for piece in self.within(range) {
            match piece.source {
                PieceSource::Staged { block, at } => {
                    let piece = FilePiece { range: piece.range, source: PieceSource::Sending { upload, block, at } };
                    self.insert(piece.clone());
                    sending.push(piece);
                }
                PieceSource::Sent { stripe, at, upload: None, owner } => {
                    let source = PieceSource::Sent { stripe, at, upload: Some(upload), owner };
                    self.insert(FilePiece { range: piece.range, source });
                }
                PieceSource::Hole { upload: None } => {
                    self.insert(FilePiece { range: piece.range, source: PieceSource::Hole { upload: Some(upload) } });
                }
                _ => {}
            }
        }
        sending
    }

    /// Marks the pieces of matching uploads as staged again, except those that were overwritten.
    pub fn stop_sending(&mut self, wanted: impl Fn(u64) -> bool) {
        for piece in self.pieces() {
            let source = match piece.source {
                PieceSource::Sending { upload, block, at } if wanted(upload) => PieceSource::Staged { block, at },
                PieceSource::Sent { stripe, at, upload: Some(upload), owner } if wanted(upload) => {
                    PieceSource::Sent { stripe, at, upload: None, owner }
                }
                PieceSource::Hole { upload: Some(upload) } if wanted(upload) => PieceSource::Hole { upload: None },
                _ => continue,
            };
            self.insert(FilePiece { range: piece.range, source });
        }
    }

    /// Completes an upload: the pieces in `sent` are now stored contiguously from the start of `stripe`. Parts that
    /// were overwritten in the meantime are not affected.
    pub fn finish_sending(&mut self, upload: u64, sent: &[FilePiece], stripe: &Arc<Stripe>, owner: Option<&StripeIo>) {
        let mut stripe_at = 0;
        for part in sent {
            for piece in self.within(part.range.clone()) {
                if matches!(piece.source, PieceSource::Sending { upload: current, .. } if current == upload) {
                    let at = stripe_at + (piece.range.start - part.range.start) as u32;
                    let source = PieceSource::Sent { stripe: stripe.clone(), at, upload: None, owner: owner.cloned() };
                    self.insert(FilePiece { range: piece.range, source });
                }
            }
            stripe_at += part.len() as u32;
        }
    }

    /// Removes everything that a commit has stored. Later writes and copies stay.
    pub fn remove_committed(&mut self, upload: u64) {
        for piece in self.pieces() {
            let stored = match &piece.source {
                PieceSource::Staged { .. } => false,
                PieceSource::Sending { upload: current, .. } => *current == upload,
                PieceSource::Sent { upload: current, .. } | PieceSource::Hole { upload: current } => {
                    *current == Some(upload)
                }
            };
            if stored {
                self.remove(piece.range);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::writing::staging::{PreferredStorage, Staging};
    use crate::ids::StripeId;
    use crate::layout::{Profile, StripeShape};
    use proptest::prelude::*;

    const LEN: usize = 96;

    /// Represents a byte of a hole in the model.
    const HOLE: u32 = u32::MAX;

    /// Each staged byte has a unique value, so the value identifies its origin.
    struct Harness {
        staging: Arc<Staging>,
        overlay: Overlay,
        model: Vec<Option<u32>>,
        origin: Vec<Vec<u32>>,
        blocks: Vec<Arc<Block>>,
        stripes: Vec<Vec<u32>>,
        next: u32,
    }

    impl Harness {
        fn write(&mut self, range: Range<u64>) {
            let len = (range.end - range.start) as usize;
            let block = self.staging.block(len.max(1), PreferredStorage::Memory).expect("block");
            let values: Vec<u32> = (self.next..self.next + len as u32).collect();
            self.next += len as u32;
            self.model[range.start as usize..range.end as usize]
                .iter_mut()
                .zip(&values)
                .for_each(|(slot, value)| *slot = Some(*value));
            self.origin.push(values);
            self.blocks.push(block.clone());
            self.overlay.insert(FilePiece { range, source: PieceSource::Staged { block, at: 0 } });
        }

        fn value(&self, source: &PieceSource) -> u32 {
            match source {
                PieceSource::Staged { block, at } | PieceSource::Sending { block, at, .. } => {
                    let index = self.blocks.iter().position(|other| Arc::ptr_eq(other, block)).expect("known");
                    self.origin[index][*at as usize]
                }
                PieceSource::Sent { stripe, at, .. } => self.stripes[stripe.id.0 as usize][*at as usize],
                PieceSource::Hole { .. } => HOLE,
            }
        }

        fn check(&self) {
            let mut seen = vec![None; LEN];
            for piece in self.overlay.pieces() {
                for at in piece.range.clone() {
                    assert!(seen[at as usize].is_none(), "no overlap");
                    seen[at as usize] = Some(self.value(&piece.source.skip(at - piece.range.start)));
                    let staged = matches!(piece.source, PieceSource::Staged { .. });
                    assert_eq!(self.overlay.staged_run(at).is_some(), staged);
                }
            }
            assert_eq!(seen, self.model);
        }
    }

    proptest! {
        #[test]
        fn every_byte_is_found_where_it_was_last_put(
            steps in prop::collection::vec((0u8..7, 0u64..64, 1u64..32), 1..40),
        ) {
            let mut harness = Harness {
                staging: Staging::new("unused", None),
                overlay: Overlay::default(),
                model: vec![None; LEN],
                origin: Vec::new(),
                blocks: Vec::new(),
                stripes: Vec::new(),
                next: 0,
            };
            let mut under_way: Vec<(u64, Vec<FilePiece>)> = Vec::new();
            for (number, (step, start, len)) in steps.into_iter().enumerate() {
                let range = start..start + len;
                match step {
                    0 | 1 => harness.write(range),
                    2 => {
                        harness.overlay.remove(range.clone());
                        harness.model[start as usize..(start + len) as usize].fill(None);
                    }
                    3 => {
                        let sending = harness.overlay.start_sending(range, number as u64);
                        under_way.push((number as u64, sending));
                    }
                    4 => if let Some((upload, sent)) = under_way.pop() {
                        let bytes = sent.iter()
                            .flat_map(|piece| (0..piece.len()).map(|skip| harness.value(&piece.source.skip(skip))))
                            .collect();
                        harness.stripes.push(bytes);
                        let stripe = Stripe {
                            id: StripeId(harness.stripes.len() as u64 - 1),
                            shape: StripeShape::for_content(Profile::DEFAULT, 1),
                            nodes: Vec::new(),
                            hashes: Vec::new(),
                        };
                        harness.overlay.finish_sending(upload, &sent, &Arc::new(stripe), None);
                    },
                    5 => {
                        harness.overlay.insert(FilePiece { range, source: PieceSource::Hole { upload: None } });
                        harness.model[start as usize..(start + len) as usize].fill(Some(HOLE));
                    }
                    _ => {
                        under_way.clear();
                        harness.overlay.stop_sending(|_| true);
                    }
                }
                harness.check();
            }
            harness.overlay.start_sending(0..u64::MAX, u64::MAX);
            under_way.clear();
            harness.overlay.stop_sending(|upload| upload != u64::MAX);
            harness.overlay.start_sending(0..u64::MAX, u64::MAX);
            harness.overlay.remove_committed(u64::MAX);
            prop_assert!(harness.overlay.is_empty());
        }
    }
}
