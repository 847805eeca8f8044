//! [`StagedChecksums`]: the checksums of a block in the staging file. They stay in memory, so older content fails too.

use crate::cache::{CheckedSpan, ReadCheck};
use crc32c::crc32c_append;
use std::ops::Range;

/// Most bytes with one checksum. A read is widened to whole spans.
const SPAN_BYTES_MAX: usize = 64 * 1024;

/// The written spans of a block, in order.
#[derive(Debug, Default)]
pub(super) struct StagedChecksums(Vec<CheckedSpan>);

impl StagedChecksums {
    /// Adds bytes that were not written before. Concurrent writes may arrive in any order.
    pub fn add(&mut self, mut at: u64, bytes: &[u8]) {
        for piece in bytes.chunks(SPAN_BYTES_MAX) {
            let (index, end) = (self.0.partition_point(|span| span.range.start < at), at + piece.len() as u64);
            match self.0[..index].last_mut() {
                Some(span) if span.range.end == at && end - span.range.start <= SPAN_BYTES_MAX as u64 => {
                    (span.range.end, span.checksum) = (end, crc32c_append(span.checksum, piece));
                }
                _ => self.0.insert(index, CheckedSpan { range: at..end, seed: 0, checksum: crc32c_append(0, piece) }),
            }
            at = end;
        }
    }

    /// What a read of written bytes must pass.
    pub fn check(&self, range: &Range<u64>) -> ReadCheck {
        let first = self.0.partition_point(|span| span.range.end <= range.start);
        ReadCheck(self.0[first..].iter().take_while(|span| span.range.start < range.end).cloned().collect())
    }
}
