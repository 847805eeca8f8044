//! [`RangeCrcs`]: the CRCs of the ranges of an object that have arrived, in any order. Neighbours are combined.

use crate::checksum::ChecksumAlgorithm::{self, Crc32, Crc32c, Crc64Nvme};
use crate::digest::hash_bytes;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use std::collections::BTreeMap;
use std::ops::Range;
use torchfs_protocol::Result;

const ALGORITHMS: [ChecksumAlgorithm; 3] = [Crc32, Crc32c, Crc64Nvme];

/// About the memory of one range.
const RANGE_BYTES: u64 = 64;

/// Those of [`ALGORITHMS`] that are computed.
type ComputedCrcs = [Option<CrcAlgorithm>; 3];

/// By the first offset of each range.
#[derive(Debug, Default)]
pub(super) struct RangeCrcs(BTreeMap<u64, RangeCrc>);

#[derive(Clone, Copy, Debug)]
struct RangeCrc {
    end: u64,
    values: [u64; 3],
}

impl RangeCrcs {
    /// Adds the bytes at `start` that it lacks, and returns their number. Without an algorithm, it computes all.
    pub(super) async fn add(&mut self, start: u64, bytes: &Bytes, only: Option<ChecksumAlgorithm>) -> Result<u64> {
        let computed = ALGORITHMS.map(|it| it.crc().filter(|_| only.is_none_or(|only| only == it)).map(|(crc, _)| crc));
        let mut added_bytes = 0;
        for gap in self.gaps(start..start + bytes.len() as u64) {
            let piece = bytes.slice((gap.start - start) as usize..(gap.end - start) as usize);
            let hash = move |piece: &[u8]| Ok(computed.map(|crc| crc.map_or(0, |crc| crc_fast::checksum(crc, piece))));
            let values = hash_bytes(piece, hash).await?;
            self.insert(gap.start, RangeCrc { end: gap.end, values }, computed);
            added_bytes += gap.end - gap.start;
        }
        Ok(added_bytes)
    }

    pub(super) fn is_complete(&self, size: u64) -> bool {
        self.0.get(&0).is_some_and(|first| first.end == size)
    }

    /// The digest of the range that begins the object.
    pub(super) fn digest(&self, algorithm: ChecksumAlgorithm) -> Option<Vec<u8>> {
        let value = self.0.get(&0)?.values[ALGORITHMS.iter().position(|it| *it == algorithm)?];
        let (_, bytes) = algorithm.crc()?;
        Some(value.to_be_bytes()[8 - bytes..].to_vec())
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.0.len() as u64 * RANGE_BYTES
    }

    fn gaps(&self, mut rest: Range<u64>) -> Vec<Range<u64>> {
        let first = self.0.range(..=rest.start).next_back().map_or(rest.start, |(start, _)| *start);
        let mut gaps = Vec::new();
        for (&start, known) in self.0.range(first..rest.end) {
            gaps.push(rest.start..start);
            rest.start = rest.start.max(known.end);
        }
        gaps.push(rest);
        gaps.retain(|gap| !gap.is_empty());
        gaps
    }

    fn insert(&mut self, start: u64, mut range: RangeCrc, computed: ComputedCrcs) {
        if let Some(next) = self.0.remove(&range.end) {
            range.append(next, computed);
        }
        match self.0.range_mut(..start).next_back() {
            Some((_, previous)) if previous.end == start => previous.append(range, computed),
            _ => drop(self.0.insert(start, range)),
        }
    }
}

impl RangeCrc {
    fn append(&mut self, next: RangeCrc, computed: ComputedCrcs) {
        for (index, crc) in computed.into_iter().enumerate() {
            let Some(crc) = crc else { continue };
            self.values[index] =
                crc_fast::checksum_combine(crc, self.values[index], next.values[index], next.end - self.end);
        }
        self.end = next.end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn overlapping_ranges_in_any_order_give_the_crcs_of_the_object() {
        let (content, mut crcs) = (Bytes::from_static(b"123456789"), RangeCrcs::default());
        for (range, new_bytes) in [(7..8, 1), (2..4, 2), (3..4, 0), (1..9, 5), (0..2, 1)] {
            assert!(!crcs.is_complete(9));
            assert_eq!(crcs.add(range.start as u64, &content.slice(range), None).await.unwrap(), new_bytes);
        }
        assert!(crcs.is_complete(9));
        assert_eq!(ALGORITHMS.map(|it| crcs.digest(it)), ALGORITHMS.map(|it| Some(it.digest(&content))));
    }
}
