//! Checksums of cached bytes, and the [`ReadCheck`] that each read from the disk must pass. It does no I/O.
//!
//! The rule: a checksum is computed from fetched bytes, or from bytes that have just passed a check.

use super::CHUNK_BYTES;
use crc32c::crc32c_append;
use std::ops::Range;

/// A read of a complete chunk is widened to multiples of this. Each takes four bytes of memory.
pub(super) const SECTION_BYTES: u64 = 32 * 1024;

const SECTIONS: usize = (CHUNK_BYTES / SECTION_BYTES) as usize;

/// The CRC32C of a chunk up to the end of each section. So one pass verifies any run of sections.
#[derive(Clone, Debug)]
pub(super) struct SectionChecksums([u32; SECTIONS]);

impl SectionChecksums {
    /// For a whole chunk, in consecutive pieces.
    pub fn of(pieces: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let (mut ends, mut checksum, mut at) = ([0; SECTIONS], 0, 0);
        for piece in pieces {
            let mut rest = piece.as_ref();
            while !rest.is_empty() {
                let (part, after) = rest.split_at(rest.len().min((SECTION_BYTES - at % SECTION_BYTES) as usize));
                checksum = crc32c_append(checksum, part);
                ends[(at / SECTION_BYTES) as usize..].fill(checksum);
                (rest, at) = (after, at + part.len() as u64);
            }
        }
        SectionChecksums(ends)
    }

    /// The CRC32C of the chunk.
    pub fn whole(&self) -> u32 {
        self.0[SECTIONS - 1]
    }

    /// The check for whole sections of this chunk, by their offsets in the file.
    pub fn span(&self, range: Range<u64>) -> CheckedSpan {
        let section = |offset: u64| (offset % CHUNK_BYTES / SECTION_BYTES) as usize;
        let seed = section(range.start).checked_sub(1).map_or(0, |before| self.0[before]);
        CheckedSpan { seed, checksum: self.0[section(range.end - 1)], range }
    }
}

/// Bytes whose CRC32C, continued from `seed`, must be `checksum`.
#[derive(Clone, Debug)]
pub(crate) struct CheckedSpan {
    pub range: Range<u64>,
    pub seed: u32,
    pub checksum: u32,
}

impl CheckedSpan {
    pub fn matches(&self, bytes: &[u8]) -> bool {
        crc32c_append(self.seed, bytes) == self.checksum
    }
}

/// Consecutive spans that cover a read.
#[derive(Debug)]
pub(crate) struct ReadCheck(pub Vec<CheckedSpan>);

impl ReadCheck {
    /// The bytes to read.
    pub fn range(&self) -> Range<u64> {
        self.0.first().zip(self.0.last()).map_or(0..0, |(first, last)| first.range.start..last.range.end)
    }

    /// Where a part is among the bytes that were read.
    pub fn place_of(&self, part: &Range<u64>) -> Range<usize> {
        let start = self.range().start;
        (part.start - start) as usize..(part.end - start) as usize
    }

    /// The spans that do not match the bytes that were read.
    pub fn mismatches(&self, bytes: &[u8]) -> impl Iterator<Item = &CheckedSpan> {
        self.0.iter().filter(|span| !span.matches(&bytes[self.place_of(&span.range)]))
    }

    pub fn passes(&self, bytes: &[u8]) -> bool {
        self.mismatches(bytes).next().is_none()
    }
}
