//! [`ReadStream`]: a run of adjacent reads of a file, and how far to fetch ahead of it. It does no I/O.
//!
//! Readahead is a bet on the bytes that the stream has read so far. So a reader that stops wastes at most about as much
//! as it has used. Only a reader that waits for a slow network gets more: the nodes would be idle otherwise.

use std::ops::Range;
use std::time::Duration;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// The longest fetch: a stripe of four full shards. A read of a whole stripe can choose among all of its nodes.
pub(super) const RUN_BYTES_MAX: u64 = 16 * MIB;

/// Up to this window, one fetch has all of it. Larger windows have several fetches in flight.
const SINGLE_RUN_BYTES_MAX: u64 = 4 * MIB;

/// Reads of one stream arrive at most this far out of order. The kernel sends its readahead in parallel.
pub(super) const REORDER_BYTES_MAX: u64 = 4 * MIB;

/// A stream from the start of a file is taken for a reader of the whole file after this many bytes.
const FROM_START_BYTES: u64 = 128 * KIB;

/// Any other stream is taken for one after this many bytes. Until then it may be a large sample.
const LONG_RUN_BYTES: u64 = 8 * MIB;

/// A shorter run is not inherited.
const INHERITED_BYTES_MIN: u64 = 32 * MIB;

/// A run counts up to this length, so that the window closes soon when the reader begins to skip.
const COUNTED_BYTES_MAX: u64 = 256 * MIB;

/// The window is the run times the square of the number of these steps that the reader has waited.
const WAIT_STEP: Duration = Duration::from_millis(16);

/// Adjacent reads.
#[derive(Debug)]
pub(super) struct ReadStream {
    /// Where the reader continues.
    pub position: u64,
    is_from_start: bool,
    /// Whether the start of a file gets no readahead until the stream is a scan.
    pub may_be_header: bool,
    /// The run of an earlier stream that has read a large file to its end. A loader reads its next shard in the same way.
    pub inherited_bytes: u64,
    /// Bytes that it has read, less those that it has skipped.
    run_bytes: u64,
    /// Skipped bytes that may still be read out of order.
    skipped_bytes: u64,
    reads: u32,
    /// How long its reads have waited for storage.
    pub waited: Duration,
}

impl ReadStream {
    /// A stream that begins with this read.
    pub fn new(read: &Range<u64>) -> Self {
        let (is_from_start, run_bytes) = (read.start == 0, read.end - read.start);
        ReadStream {
            position: read.end,
            is_from_start,
            may_be_header: false,
            inherited_bytes: 0,
            run_bytes,
            skipped_bytes: 0,
            reads: 1,
            waited: Duration::ZERO,
        }
    }

    /// How well a read continues this stream, the best highest. `None` if it does not.
    pub fn fit(&self, read: &Range<u64>) -> Option<u64> {
        let slack = (self.run_bytes / 2).clamp(if self.is_from_start { MIB } else { 0 }, REORDER_BYTES_MAX);
        let is_late = self.skipped_bytes > 0 && read.end + slack >= self.position;
        let fits = read.start <= self.position + slack && (read.end > self.position || is_late);
        fits.then_some(self.run_bytes + u64::from(self.is_from_start) * MIB)
    }

    /// Adds a read that [fits](ReadStream::fit).
    pub fn advance(&mut self, read: &Range<u64>) {
        if read.end > self.position {
            let skipped = read.start.saturating_sub(self.position);
            let new_bytes = read.end - read.start.max(self.position);
            self.run_bytes = (self.run_bytes + new_bytes).saturating_sub(skipped).min(COUNTED_BYTES_MAX);
            self.skipped_bytes = (self.skipped_bytes + skipped).min(REORDER_BYTES_MAX);
            self.position = read.end;
        } else {
            let late = self.skipped_bytes.min(read.end - read.start);
            self.skipped_bytes -= late;
            self.run_bytes += late;
        }
        self.reads = if self.run_bytes == 0 { 1 } else { self.reads.saturating_add(1) };
        self.is_from_start &= self.position <= 2 * self.run_bytes + 2 * MIB;
    }

    /// Whether it has read so much that it is no single sample.
    pub fn is_scan(&self) -> bool {
        self.run_bytes >= MIB
    }

    /// What the next stream inherits if this one has reached the end of its file.
    pub fn inheritable_bytes(&self) -> Option<u64> {
        (self.is_from_start && self.run_bytes >= INHERITED_BYTES_MIN).then_some(self.run_bytes)
    }

    /// Whether it has read only the start of its file.
    pub fn is_header(&self) -> bool {
        self.is_from_start && !self.is_scan()
    }

    /// How many bytes to have fetched ahead of the reader, if there is no limit.
    pub fn window_bytes(&self) -> u64 {
        let run = self.run_bytes;
        if self.may_be_header && self.is_header() {
            return 0;
        }
        if (self.is_from_start && run >= FROM_START_BYTES) || (self.reads > 2 && run >= LONG_RUN_BYTES) {
            let is_growing = self.reads > 1 && run >= 2 * FROM_START_BYTES;
            let steps = if is_growing { (self.waited.as_millis() / WAIT_STEP.as_millis()) as u64 } else { 0 };
            let inherited = if self.is_from_start && is_growing { self.inherited_bytes } else { 0 };
            return run.saturating_mul(steps.saturating_pow(2).max(1)).max(MIB).max(inherited);
        }
        match self.reads {
            // A header and a body.
            0..=2 => 0,
            3..=7 => run / 4,
            _ => (run / 4).max(run.min(32 * KIB)),
        }
    }

    /// The range to have fetched ahead in a window of at most `bytes_max`, and the length of its fetches. The range ends
    /// at a multiple of that length, so that a long run is fetched in whole shards and stripes.
    pub fn ahead(&self, bytes_max: u64) -> Option<(Range<u64>, u64)> {
        let window = self.window_bytes().min(bytes_max);
        let unit = (window / 2).max(window.min(SINGLE_RUN_BYTES_MAX)).min(bytes_max / 2).min(RUN_BYTES_MAX);
        let unit = 1 << (unit >= 4 * KIB).then(|| unit.ilog2())?;
        Some((self.position..(self.position + window) / unit * unit, unit))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(reads: impl IntoIterator<Item = (u64, u64)>) -> ReadStream {
        let mut reads = reads.into_iter().map(|(start, len)| start..start + len);
        let mut stream = ReadStream::new(&reads.next().expect("a read"));
        for read in reads {
            assert!(stream.fit(&read).is_some(), "{read:?} after {stream:?}");
            stream.advance(&read);
        }
        stream
    }

    #[test]
    fn a_header_and_a_body_cause_no_readahead() {
        assert_eq!(after([(9 * MIB, 16), (9 * MIB + 16, 20 * MIB)]).window_bytes(), 0);
        assert_eq!(after([(0, 16), (16, 4096)]).window_bytes(), 0);
    }

    #[test]
    fn the_window_follows_the_run_and_opens_at_once_on_a_slow_network() {
        let mut stream = after((0..16).map(|read| (read * 128 * KIB, 128 * KIB)));
        assert_eq!(stream.ahead(192 * MIB), Some((2 * MIB..4 * MIB, 2 * MIB)));
        stream.waited = Duration::from_millis(200);
        assert_eq!(stream.ahead(192 * MIB), Some((2 * MIB..192 * MIB, RUN_BYTES_MAX)));
    }

    #[test]
    fn reads_out_of_order_continue_a_stream() {
        let stream = after([0, 2, 1, 3, 5, 4, 6, 7].map(|read| (read * 256 * KIB, 256 * KIB)));
        assert!(stream.position == 2 * MIB && stream.window_bytes() >= MIB, "{stream:?}");
    }

    #[test]
    fn a_reader_that_skips_most_bytes_loses_its_window() {
        let dense = (0..8).map(|read| (read * MIB, MIB));
        let mut stream = after(dense);
        for read in (0..20).map(|read| 8 * MIB + read * MIB..8 * MIB + read * MIB + 4096) {
            match stream.fit(&read) {
                Some(_) => stream.advance(&read),
                None => stream = ReadStream::new(&read),
            }
        }
        assert_eq!(stream.window_bytes(), 0);
    }
}
