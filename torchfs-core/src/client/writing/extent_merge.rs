//! Merges small extents. If a commit would leave too many extents in a part of a file, it rewrites that part. This
//! limits the number of requests per read and the size of metadata.
//!
//! Files grow by appends, so their end is merged like the carry of a binary counter: an extent is only rewritten
//! together with at least as many bytes behind it. Thus each byte is rewritten only a few times, however small the
//! appends are.

use super::overlay::{FilePiece, PieceSource};
use crate::content::FileContent;
use crate::ids::StripeId;
use crate::layout::{Extent, ExtentMap};
use std::collections::BTreeSet;
use std::ops::Range;

/// Maximum number of extents within one span of [`SPAN_BYTES`].
const SPAN_EXTENTS_MAX: usize = 16;

/// Spans start at multiples of this.
const SPAN_BYTES: u64 = 4 * 1024 * 1024;

/// Number of extents at the end of a file that triggers a merge, including the appended one.
const TAIL_EXTENTS: usize = 8;

/// Full stripes of committed data that may be rewritten with an append.
const TAIL_STRIPES_MAX: u64 = 2;

/// Stands for the new stripes of staged pieces.
const NEW_STRIPE: StripeId = StripeId(u64::MAX);

/// Data that a commit appends to a file.
#[derive(Clone, Copy, Debug)]
pub(in crate::client) struct Append {
    /// The size of the file before the append.
    pub offset: u64,
    pub bytes: u64,
    /// Data that periodic commits have stored from this offset on is merged as if it were appended now.
    pub replaces_from: u64,
}

/// The range at the end of a file that should be rewritten with an append, including the appended data.
pub(in crate::client) fn tail(file: &ExtentMap, append: &Append, stripe_bytes: u64) -> Option<Range<u64>> {
    let end = append.offset + append.bytes;
    let (mut start, mut extents) = (append.offset, usize::from(append.bytes > 0));
    for extent in file.extents().iter().rev() {
        let len = u64::from(extent.len);
        let is_merged = extent.offset >= append.replaces_from || len <= end - start;
        let is_too_much = append.offset - extent.offset > TAIL_STRIPES_MAX * stripe_bytes;
        if extent.end() != start || len >= stripe_bytes || !is_merged || is_too_much {
            break;
        }
        (start, extents) = (extent.offset, extents + 1);
    }
    let is_worth_it = extents >= TAIL_EXTENTS || end - start >= stripe_bytes || append.replaces_from < append.offset;
    (extents > 1 && is_worth_it).then_some(start..end)
}

/// The spans that a commit changes and that would have too many extents afterwards.
pub(in crate::client) fn crowded(base: &FileContent, keep: Option<u64>, pieces: &[FilePiece]) -> Vec<Range<u64>> {
    let extents = extents_after(base, keep, pieces);
    let mut touched: BTreeSet<u64> = BTreeSet::new();
    for piece in pieces {
        touched.extend(piece.range.start / SPAN_BYTES..piece.range.end.div_ceil(SPAN_BYTES));
    }
    let span = |number: u64| number * SPAN_BYTES..(number + 1) * SPAN_BYTES;
    touched.into_iter().map(span).filter(|span| extents.within(span.clone()).count() > SPAN_EXTENTS_MAX).collect()
}

/// The extents of the file after a commit. Staged pieces that are adjacent in the file will be adjacent in a stripe.
fn extents_after(base: &FileContent, keep: Option<u64>, pieces: &[FilePiece]) -> ExtentMap {
    let mut extents = base.extents().clone();
    if let Some(keep) = keep {
        extents.remove(keep..u64::MAX);
    }
    let mut new_at = 0u32;
    for piece in pieces {
        let len = piece.len() as u32;
        let (stripe, stripe_offset) = match &piece.source {
            PieceSource::Hole { .. } => {
                extents.remove(piece.range.clone());
                continue;
            }
            PieceSource::Sent { stripe, at, .. } => (stripe.id, *at),
            PieceSource::Staged { .. } | PieceSource::Sending { .. } => (NEW_STRIPE, new_at),
        };
        new_at = new_at.wrapping_add(len);
        extents.insert(Extent { offset: piece.range.start, len, stripe, stripe_offset });
    }
    extents
}

/// Describes how a commit stores its pieces.
pub(in crate::client) struct CommitPlan {
    /// Pieces that are already in stripes. The commit refers to them.
    pub reuse: Vec<FilePiece>,
    /// Pieces to write to new stripes, in file order.
    pub write: Vec<FilePiece>,
}

impl CommitPlan {
    /// Writes only pieces that are not in a stripe yet. The commit lists holes separately.
    pub(in crate::client) fn unsent(pieces: &[FilePiece]) -> CommitPlan {
        let pieces = pieces.iter().filter(|piece| !piece.is_hole()).cloned();
        let (reuse, write) = pieces.partition(|piece| matches!(piece.source, PieceSource::Sent { .. }));
        CommitPlan { reuse, write }
    }

    /// Writes all pieces.
    pub(in crate::client) fn all(pieces: &[FilePiece]) -> CommitPlan {
        CommitPlan { reuse: Vec::new(), write: pieces.iter().filter(|piece| !piece.is_hole()).cloned().collect() }
    }

    /// Writes the whole content of `spans`, including committed data. Outside of them, writes only pieces that are not
    /// in a stripe yet.
    pub(in crate::client) fn with_spans(
        base: &FileContent,
        keep: Option<u64>,
        pieces: &[FilePiece],
        spans: &[Range<u64>],
    ) -> CommitPlan {
        let mut plan = CommitPlan { reuse: Vec::new(), write: Vec::new() };
        let mut at = 0;
        for span in spans.iter().cloned().chain(std::iter::once(u64::MAX..u64::MAX)) {
            let between: Vec<FilePiece> = overlapping(pieces, at..span.start).collect();
            let mut rest = CommitPlan::unsent(&between);
            plan.reuse.append(&mut rest.reuse);
            plan.write.append(&mut rest.write);
            plan.write.extend(whole_span(base, keep, pieces, &span));
            at = span.end;
        }
        plan
    }
}

fn overlapping(pieces: &[FilePiece], range: Range<u64>) -> impl Iterator<Item = FilePiece> + '_ {
    let overlaps = {
        let range = range.clone();
        move |piece: &&FilePiece| piece.range.start < range.end && range.start < piece.range.end
    };
    pieces.iter().filter(overlaps).map(move |piece| piece.slice(&range))
}

/// The whole content of a span in order: new pieces over the committed version. Holes stay holes, and bytes at
/// an origin stay there.
fn whole_span(base: &FileContent, keep: Option<u64>, pieces: &[FilePiece], span: &Range<u64>) -> Vec<FilePiece> {
    let visible = span.start..span.end.min(keep.unwrap_or(u64::MAX)).max(span.start);
    let mut under = ExtentMap::new(base.extents().within(visible));
    let mut all: Vec<FilePiece> = overlapping(pieces, span.clone()).collect();
    all.iter().for_each(|piece| under.remove(piece.range.clone()));
    all.retain(|piece| !piece.is_hole());
    for extent in under.extents() {
        if let Ok(stripe) = base.stripe(extent) {
            let source =
                PieceSource::Sent { stripe: stripe.clone(), at: extent.stripe_offset, upload: None, owner: None };
            all.push(FilePiece { range: extent.offset..extent.end(), source });
        }
    }
    all.sort_by_key(|piece| piece.range.start);
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STRIPE_BYTES: u64 = 16 << 20;

    /// A file that grows by appends. Each append is committed.
    #[derive(Default)]
    struct AppendedFile {
        extents: ExtentMap,
        size: u64,
        stripes: u64,
        stored_bytes: u64,
        small_extents_max: usize,
    }

    impl AppendedFile {
        fn append(&mut self, bytes: u64, replaces_from: u64) {
            let end = self.size + bytes;
            let append = Append { offset: self.size, bytes, replaces_from };
            let mut at = match tail(&self.extents, &append, STRIPE_BYTES) {
                Some(range) => {
                    assert_eq!(range.end, end);
                    range.start
                }
                None => self.size,
            };
            self.stored_bytes += end - at;
            while at < end {
                let len = (end - at).min(STRIPE_BYTES);
                self.stripes += 1;
                let stripe = StripeId(self.stripes);
                self.extents.insert(Extent { offset: at, len: len as u32, stripe, stripe_offset: 0 });
                at += len;
            }
            self.size = end;
            let is_small = |extent: &&Extent| u64::from(extent.len) < STRIPE_BYTES;
            let small = self.extents.extents().iter().rev().take_while(is_small).count();
            self.small_extents_max = self.small_extents_max.max(small);
        }
    }

    /// Simulates a commit every five seconds.
    #[test]
    fn a_file_appended_for_a_day_has_as_many_extents_as_one_written_at_once() {
        for bytes in [7, 100, 3000, 100_000, 3 << 20, 9 << 20, 15 << 20] {
            let mut file = AppendedFile::default();
            (1..24 * 60 * 12).for_each(|_| file.append(bytes, file.size));
            assert!(file.small_extents_max <= 20, "{} extents of appends of {bytes} bytes", file.small_extents_max);
            file.append(bytes, 0);
            assert_eq!(file.extents.extents().len() as u64, file.size.div_ceil(STRIPE_BYTES));
            let times = file.stored_bytes / file.size;
            assert!(times < 10, "appends of {bytes} bytes are stored {times} times");
        }
    }

    proptest! {
        #[test]
        fn appends_of_any_size_leave_few_small_extents(
            appends in prop::collection::vec((0u32..25, 0.5..1.0), 1..600),
        ) {
            let mut file = AppendedFile::default();
            for (bits, part) in appends {
                let bytes = 1 + (f64::from(1u32 << bits) * part) as u64;
                file.append(bytes, file.size);
            }
            let at_once = file.size.div_ceil(STRIPE_BYTES) as usize;
            prop_assert!(file.extents.extents().len() <= 2 * at_once + 100, "{:?}", file.extents);
            prop_assert!(file.stored_bytes <= 25 * file.size);
        }
    }
}
