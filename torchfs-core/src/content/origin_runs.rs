//! [`OriginRun`]: reads of one object that share a GET, with bounded read amplification.

use super::coalescing::ORIGIN_GAP_BYTES_MAX;
use super::location::OriginPart;
use bytes::Bytes;
use std::ops::Range;

/// Reads are coalesced up to this length. The first of them waits for the last, and all gaps take memory until then.
const RUN_BYTES_MAX: u64 = 4 << 20;

/// A run is at most this many times as long as the bytes that its reads need.
const AMPLIFICATION_MAX: u64 = 8;

/// A range inside one part of a lazy file, and the reads that it serves. `T` identifies a read.
#[derive(Debug)]
pub(super) struct OriginRun<T> {
    pub part: OriginPart,
    pub range: Range<u64>,
    pub reads: Vec<(T, Range<u64>)>,
    gap_bytes: u64,
}

impl<T> OriginRun<T> {
    /// The run of one read.
    pub fn new(part: OriginPart, range: Range<u64>, target: T) -> Self {
        OriginRun { part, reads: vec![(target, range.clone())], range, gap_bytes: 0 }
    }

    /// Coalesces neighbours. The result is ordered by the lowest target of each run, which is needed first.
    pub fn coalesce(mut runs: Vec<Self>) -> Vec<Self>
    where
        T: Ord + Copy,
    {
        runs.sort_unstable_by_key(|run| (run.part.file.key, run.range.start));
        runs.dedup_by(|next, run| run.absorb(next));
        runs.sort_by_cached_key(|run| run.reads.iter().map(|(target, _)| *target).min());
        runs
    }

    /// Takes the reads of a run that begins no earlier, if one GET should serve both.
    fn absorb(&mut self, next: &mut Self) -> bool {
        if self.part.file.key != next.part.file.key || self.part.range != next.part.range {
            return false;
        }
        let gap = next.range.start.saturating_sub(self.range.end);
        let end = self.range.end.max(next.range.end);
        let bytes = end - self.range.start;
        let needed_bytes = bytes - self.gap_bytes - gap;
        if gap > ORIGIN_GAP_BYTES_MAX || bytes > RUN_BYTES_MAX || bytes > needed_bytes * AMPLIFICATION_MAX {
            return false;
        }
        self.range.end = end;
        self.gap_bytes += gap;
        self.reads.append(&mut next.reads);
        true
    }

    /// Cuts the bytes of a read out of those of the run. It copies, because a slice would keep all of them in memory.
    pub fn cut(&self, bytes: &Bytes, read: &Range<u64>) -> Bytes {
        if *read == self.range {
            return bytes.clone();
        }
        Bytes::copy_from_slice(&bytes[(read.start - self.range.start) as usize..(read.end - self.range.start) as usize])
    }
}
