//! [`CountedCase`]: with dead nodes, a read receives at most k+1 times the bytes that it receives from a healthy cluster.

use crate::case::{Frontend, ReadCase, ReadUnit, Reader, ReaderState, draw_reads};
use crate::check::count_received_bytes;
use crate::files::{Layout, ModelFile};
use crate::site::{DATA_SHARDS_MAX, Site};
use crate::sizes::Sizes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// Readers that do not read ahead, so that their traffic does not depend on timing. All frontends end in their calls.
const COUNTED_READERS: [&str; 7] = [
    "File::read_at",
    "FileSnapshot::read_ranges",
    "read_batch of records",
    "RangeReader::read_many",
    "RangeReader::read_pieces",
    "Source::ranges",
    "Source::files",
];

/// From so many bytes on, `File::read_at` may read ahead.
const STREAM_BYTES_MIN: u64 = 128 << 10;

/// Reads of a reader that are also counted alone, because a large read would hide the cost of a small one.
const SINGLE_READS: usize = 15;

/// What each read may add for handshakes with further nodes, and for whole chunks in place of a short range.
const ALLOWANCE_BYTES: u64 = 8 << 10;

pub struct CountedCase<'a> {
    case: ReadCase<'a>,
    healthy_bytes: u64,
}

impl<'a> CountedCase<'a> {
    pub fn on_healthy_cluster(site: &Site, case: ReadCase<'a>) -> Self {
        let healthy_bytes = count_received_bytes(site, &case).unwrap_or_else(|failure| panic!("{failure}: {case:?}"));
        CountedCase { case, healthy_bytes }
    }

    pub fn check_degraded(&self, site: &Site) -> Result<(), String> {
        let CountedCase { case, healthy_bytes } = self;
        let received_bytes = count_received_bytes(site, case).map_err(|failure| format!("{failure}: {case:?}"))?;
        if received_bytes > (DATA_SHARDS_MAX + 1) * healthy_bytes + ALLOWANCE_BYTES * case.reads.len() as u64 {
            return Err(format!("{received_bytes} bytes were received instead of {healthy_bytes}: {case:?}"));
        }
        Ok(())
    }
}

pub fn draw_cases<'a>(
    readers: &[(Frontend, &'static str, ReadUnit)],
    files: &'a [ModelFile],
    sizes: &Sizes,
    random: &mut StdRng,
) -> Vec<ReadCase<'a>> {
    use Layout::*;
    let mut cases = Vec::new();
    for &(frontend, name, unit) in readers.iter().filter(|(_, name, _)| COUNTED_READERS.contains(name)) {
        let stored = [Packed, Large, Multipart, Appended, Overwritten, Sparse, Cloned, Unpacked, Recoded];
        let layouts: Vec<Layout> = stored.sample(random, 3).copied().collect();
        let reads = draw_reads(unit, &layouts, files, sizes, random);
        let case = |reads| ReadCase { reader: Reader { frontend, name, unit }, state: ReaderState::default(), reads };
        cases.extend(reads.iter().take(SINGLE_READS).map(|read| case(vec![read.clone()])));
        cases.push(case(reads));
    }
    let bytes_of = |case: &ReadCase| case.reads.iter().map(|read| read.range.end - read.range.start).sum::<u64>();
    cases.retain(|case| case.reader.name != "File::read_at" || bytes_of(case) < STREAM_BYTES_MIN);
    cases
}
