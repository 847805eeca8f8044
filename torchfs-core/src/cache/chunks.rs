//! [`ChunkMap`]: which bytes of a file are on the disk of the cache, and when they were last used. It does no I/O.
//!
//! Presence is known by page, so that a random reader stores only what it has read. Eviction works by chunk.
//! Each stored byte has a [checksum](super::checksums).

use super::CHUNK_BYTES;
use super::checksums::{CheckedSpan, ReadCheck, SECTION_BYTES, SectionChecksums};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Unit of presence: a page of the kernel, and a block of most file systems.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// If a range has more gaps than this, stored bytes between close gaps are fetched again. That saves requests.
const GAPS_MAX: usize = 16;

/// One bit for each page of a chunk.
type PageBits = [u64; (CHUNK_BYTES / PAGE_BYTES / 64) as usize];

/// What the index has of a chunk of an incomplete file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChunkRecord {
    number: u32,
    /// `None` if the chunk is complete.
    pages: Option<PageBits>,
    /// The CRC32C of each of these pages, or of the chunk.
    checksums: Vec<u32>,
}

/// The pages of a partial chunk.
#[derive(Clone, Debug, Default)]
struct StoredPages {
    bits: PageBits,
    /// The CRC32C of each stored page, in order.
    checksums: Vec<u32>,
}

impl StoredPages {
    /// How many stored pages are before the one at an offset.
    fn rank(&self, offset: u64) -> usize {
        let (word, bit) = page_bit(offset);
        let before: u32 = self.bits[..word].iter().map(|bits| bits.count_ones()).sum();
        (before + (self.bits[word] & (bit - 1)).count_ones()) as usize
    }
}

#[derive(Clone, Debug)]
enum Chunk {
    Missing,
    /// Some pages are stored, or all of them and the checksum of the chunk is not known yet.
    Partial(Box<StoredPages>),
    /// Its CRC32C. A small file and a chunk that was found at start get sections at their first partial read.
    Complete(u32, Option<Box<SectionChecksums>>),
}

impl Chunk {
    fn is_missing(&self) -> bool {
        matches!(self, Chunk::Missing)
    }
}

/// The checksums of bytes to store: of a whole chunk, or of each page of a part of one.
#[derive(Debug)]
pub(super) enum PartChecksums {
    Chunk(Box<SectionChecksums>),
    Pages(Vec<u32>),
}

impl PartChecksums {
    /// For whole pages within one chunk of a file of `len` bytes. `pieces` gives the bytes of a range.
    pub fn of<P: Iterator<Item: AsRef<[u8]>>>(part: Range<u64>, len: u64, pieces: impl Fn(Range<u64>) -> P) -> Self {
        if part == widen(&part, CHUNK_BYTES, len) {
            return PartChecksums::Chunk(Box::new(SectionChecksums::of(pieces(part))));
        }
        let checksum = |page| pieces(page).fold(0, |checksum, piece| crc32c::crc32c_append(checksum, piece.as_ref()));
        PartChecksums::Pages(cut(part, PAGE_BYTES).map(checksum).collect())
    }
}

/// The stored parts of one file. Times are ticks of [`ReadBuffers::tick`](super::ReadBuffers::tick).
#[derive(Debug)]
pub(super) struct ChunkMap {
    len: u64,
    /// Each chunk, and its last use.
    chunks: Vec<(Chunk, u64)>,
    stored_bytes: u64,
    last_use: u64,
    /// Chunks by their last use when this list was made, the oldest last. Chunks that were used since are skipped.
    by_use: Vec<(u64, u32)>,
}

/// Widens a range of a file of `len` bytes to multiples of `unit`.
pub(super) fn widen(range: &Range<u64>, unit: u64, len: u64) -> Range<u64> {
    range.start / unit * unit..range.end.next_multiple_of(unit).min(len)
}

/// Cuts a range at the multiples of `unit`.
pub(super) fn cut(range: Range<u64>, unit: u64) -> impl Iterator<Item = Range<u64>> {
    let units = if range.is_empty() { 0..0 } else { range.start / unit..range.end.div_ceil(unit) };
    units.map(move |number| range.start.max(number * unit)..range.end.min((number + 1) * unit))
}

/// The parts of `range` that none of `covered` has. `covered` is sorted by start.
pub(super) fn uncovered(range: Range<u64>, covered: impl IntoIterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let (mut gaps, mut at) = (Vec::new(), range.start);
    for part in covered.into_iter().take_while(|part| part.start < range.end) {
        gaps.extend((at < part.start).then_some(at..part.start));
        at = at.max(part.end);
    }
    gaps.extend((at < range.end).then_some(at..range.end));
    gaps
}

pub(super) fn chunk_at(offset: u64) -> u32 {
    (offset / CHUNK_BYTES) as u32
}

/// The word and the bit of the page at an offset.
fn page_bit(offset: u64) -> (usize, u64) {
    let page = offset % CHUNK_BYTES / PAGE_BYTES;
    ((page / 64) as usize, 1 << (page % 64))
}

impl ChunkMap {
    /// Nothing of a file of `len` bytes is stored.
    pub fn empty(len: u64) -> Self {
        let chunks = vec![(Chunk::Missing, 0); len.div_ceil(CHUNK_BYTES) as usize];
        ChunkMap { len, chunks, stored_bytes: 0, last_use: 0, by_use: Vec::new() }
    }

    /// A complete file that was found at start.
    pub fn found(len: u64, checksums: &[u32]) -> Self {
        let chunks = checksums.iter().map(|&checksum| (Chunk::Complete(checksum, None), 0)).collect();
        ChunkMap { len, chunks, stored_bytes: len, ..ChunkMap::empty(0) }
    }

    /// A file of one chunk that was just written.
    pub fn whole(len: u64, checksum: u32, now: u64) -> Self {
        let chunks = vec![(Chunk::Complete(checksum, None), now)];
        ChunkMap { len, chunks, stored_bytes: len, last_use: now, ..ChunkMap::empty(0) }
    }

    pub fn stored_bytes(&self) -> u64 {
        self.stored_bytes
    }

    pub fn is_complete(&self) -> bool {
        self.stored_bytes == self.len
    }

    /// Whether each chunk is complete, and has its checksum.
    pub fn is_confirmed(&self) -> bool {
        self.is_complete() && self.chunks.iter().all(|(chunk, _)| matches!(chunk, Chunk::Complete(..)))
    }

    /// When any part was last used.
    pub fn last_use(&self) -> u64 {
        self.last_use
    }

    /// The byte range of a chunk.
    pub fn bytes_of(&self, chunk: u32) -> Range<u64> {
        u64::from(chunk) * CHUNK_BYTES..((u64::from(chunk) + 1) * CHUNK_BYTES).min(self.len)
    }

    /// Whether the byte at `at` is stored, and the end of its chunk or page.
    fn step(&self, at: u64) -> (bool, u64) {
        let end_of = |unit| (at / unit + 1) * unit;
        match &self.chunks[chunk_at(at) as usize].0 {
            Chunk::Partial(pages) => {
                let (word, bit) = page_bit(at);
                (pages.bits[word] & bit != 0, end_of(PAGE_BYTES))
            }
            chunk => (!chunk.is_missing(), end_of(CHUNK_BYTES)),
        }
    }

    /// Whether the first byte of a range is stored, and up to where the following ones are the same.
    pub fn first_run(&self, range: &Range<u64>) -> (bool, u64) {
        let (is_stored, mut end) = self.step(range.start);
        while end < range.end {
            match self.step(end) {
                (next, next_end) if next == is_stored => end = next_end,
                _ => break,
            }
        }
        (is_stored, end.min(range.end))
    }

    pub fn contains(&self, range: &Range<u64>) -> bool {
        self.first_run(range) == (true, range.end)
    }

    /// The parts of a range that are not stored.
    pub fn gaps(&self, mut range: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = Vec::new();
        while !range.is_empty() && !self.is_complete() {
            let (is_stored, end) = self.first_run(&range);
            gaps.extend((!is_stored).then_some(range.start..end));
            range.start = end;
        }
        gaps
    }

    /// What to fetch so that a range is complete: its gaps, joined if they are many.
    pub fn to_fetch(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let mut gaps = self.gaps(range);
        if gaps.len() > GAPS_MAX {
            gaps.dedup_by(|next, gap| {
                let is_close = next.start - gap.end < CHUNK_BYTES;
                gap.end = if is_close { next.end } else { gap.end };
                is_close
            });
        }
        gaps
    }

    /// Records that whole pages within one chunk are stored. Returns how many of their bytes are new.
    pub fn add(&mut self, part: Range<u64>, checksums: PartChecksums, now: u64) -> u64 {
        let gaps = self.gaps(part.clone());
        let new_bytes = gaps.iter().map(|gap| gap.end - gap.start).sum();
        let chunk = &mut self.chunks[chunk_at(part.start) as usize].0;
        *chunk = match (std::mem::replace(chunk, Chunk::Missing), checksums) {
            (complete @ Chunk::Complete(..), _) => complete,
            (_, PartChecksums::Chunk(sections)) => {
                Chunk::Complete(sections.whole(), (self.len > CHUNK_BYTES).then_some(sections))
            }
            (before, PartChecksums::Pages(checksums)) => {
                let mut pages = if let Chunk::Partial(pages) = before { pages } else { Box::default() };
                for page in gaps.into_iter().flat_map(|gap| gap.step_by(PAGE_BYTES as usize)) {
                    let ((word, bit), rank) = (page_bit(page), pages.rank(page));
                    pages.bits[word] |= bit;
                    pages.checksums.insert(rank, checksums[((page - part.start) / PAGE_BYTES) as usize]);
                }
                Chunk::Partial(pages)
            }
        };
        self.stored_bytes += new_bytes;
        self.touch(&part, now);
        new_bytes
    }

    /// The chunks of a range that have all their pages, and need [`ChunkMap::confirm`].
    pub fn unconfirmed(&self, range: &Range<u64>) -> Vec<u32> {
        let is_due = |&chunk: &u32| {
            matches!(self.chunks[chunk as usize].0, Chunk::Partial(_)) && self.contains(&self.bytes_of(chunk))
        };
        (chunk_at(range.start)..=chunk_at(range.end - 1)).filter(is_due).collect()
    }

    /// Sets the checksums of a chunk that has all its pages.
    pub fn confirm(&mut self, chunk: u32, sections: SectionChecksums) {
        self.chunks[chunk as usize].0 = Chunk::Complete(sections.whole(), Some(Box::new(sections)));
    }

    /// What a read of a range must pass. `None` unless all of it is stored.
    pub fn check(&self, range: &Range<u64>) -> Option<ReadCheck> {
        let mut spans = self.contains(range).then(Vec::new)?;
        self.add_spans(range, &mut spans);
        Some(ReadCheck(spans))
    }

    /// Appends the spans that cover a stored range.
    pub fn add_spans(&self, range: &Range<u64>, spans: &mut Vec<CheckedSpan>) {
        for part in cut(range.clone(), CHUNK_BYTES) {
            let units = |unit| cut(widen(&part, unit, self.len), unit);
            let span = |(range, &checksum): (_, &u32)| CheckedSpan { range, seed: 0, checksum };
            match &self.chunks[chunk_at(part.start) as usize].0 {
                Chunk::Missing => {}
                Chunk::Partial(pages) => {
                    spans.extend(units(PAGE_BYTES).zip(&pages.checksums[pages.rank(part.start)..]).map(span));
                }
                Chunk::Complete(_, Some(sections)) => spans.extend(units(SECTION_BYTES).map(|it| sections.span(it))),
                Chunk::Complete(checksum, None) => spans.extend(units(CHUNK_BYTES).zip([checksum]).map(span)),
            }
        }
    }

    /// The chunks that have any bytes, for the index.
    pub fn records(&self) -> Vec<ChunkRecord> {
        let record = |(number, (chunk, _)): (u32, &(Chunk, u64))| match chunk {
            Chunk::Missing => None,
            Chunk::Partial(it) => Some(ChunkRecord { number, pages: Some(it.bits), checksums: it.checksums.clone() }),
            Chunk::Complete(checksum, _) => Some(ChunkRecord { number, pages: None, checksums: vec![*checksum] }),
        };
        (0..).zip(&self.chunks).filter_map(record).collect()
    }

    /// Adds a chunk that was found at start, unless its record is impossible.
    pub fn add_found(&mut self, ChunkRecord { number, pages, checksums }: ChunkRecord) {
        if !self.chunks.get(number as usize).is_some_and(|(chunk, _)| chunk.is_missing()) {
            return;
        }
        let range = self.bytes_of(number);
        let (chunk, bytes) = match (pages, &checksums[..]) {
            (None, &[checksum]) => (Chunk::Complete(checksum, None), range.end - range.start),
            (Some(bits), [_, ..]) => {
                let is_stored = |page: &Range<u64>| bits[page_bit(page.start).0] & page_bit(page.start).1 != 0;
                let stored = || cut(range.clone(), PAGE_BYTES).filter(is_stored);
                if stored().count() != checksums.len() {
                    return;
                }
                let bytes = stored().map(|page| page.end - page.start).sum();
                (Chunk::Partial(Box::new(StoredPages { bits, checksums })), bytes)
            }
            _ => return,
        };
        self.chunks[number as usize].0 = chunk;
        self.stored_bytes += bytes;
    }

    /// The checksums of all chunks, if all are stored.
    pub fn checksums(&self) -> Option<Vec<u32>> {
        let checksum = |(chunk, _): &(Chunk, u64)| match chunk {
            Chunk::Missing | Chunk::Partial(_) => None,
            Chunk::Complete(checksum, _) => Some(*checksum),
        };
        self.is_complete().then(|| self.chunks.iter().map(checksum).collect())?
    }

    /// Records a use.
    pub fn touch(&mut self, range: &Range<u64>, now: u64) {
        self.last_use = self.last_use.max(now);
        let chunks = &mut self.chunks[chunk_at(range.start) as usize..=chunk_at(range.end - 1) as usize];
        chunks.iter_mut().for_each(|(_, used)| *used = now.max(*used));
    }

    /// The last use of the least recently used chunk, and its number.
    pub fn oldest(&mut self) -> Option<(u64, u32)> {
        while self.stored_bytes > 0 {
            let Some(&(listed, chunk)) = self.by_use.last() else {
                let stored = (0..).zip(&self.chunks).filter(|(_, (chunk, _))| !chunk.is_missing());
                self.by_use = stored.map(|(chunk, (_, used))| (*used, chunk)).collect();
                self.by_use.sort_unstable_by(|one, other| other.cmp(one));
                continue;
            };
            match self.chunks[chunk as usize] {
                (ref state, used) if !state.is_missing() && used == listed => return Some((used, chunk)),
                _ => self.by_use.pop(),
            };
        }
        None
    }

    /// Marks a chunk as missing. Returns how many bytes it had.
    pub fn remove(&mut self, chunk: u32) -> u64 {
        let range = self.bytes_of(chunk);
        let missing: u64 = self.gaps(range.clone()).iter().map(|gap| gap.end - gap.start).sum();
        let bytes = range.end - range.start - missing;
        self.chunks[chunk as usize].0 = Chunk::Missing;
        self.stored_bytes -= bytes;
        bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const LEN: u64 = 3 * CHUNK_BYTES + 5000;

    fn content(range: Range<u64>) -> &'static [u8] {
        static CONTENT: std::sync::LazyLock<Vec<u8>> =
            std::sync::LazyLock::new(|| (0..LEN).map(|at| (at % 251 + at / 4096) as u8).collect());
        &CONTENT[range.start as usize..range.end as usize]
    }

    fn store(map: &mut ChunkMap, range: Range<u64>, now: u64) -> u64 {
        let checksums = |part| PartChecksums::of(part, LEN, |range| content(range).chunks(50_000));
        let new_bytes = cut(range.clone(), CHUNK_BYTES).map(|part| map.add(part.clone(), checksums(part), now)).sum();
        for chunk in map.unconfirmed(&range) {
            map.confirm(chunk, SectionChecksums::of([content(map.bytes_of(chunk))]));
        }
        new_bytes
    }

    proptest! {
        #[test]
        fn the_map_agrees_with_a_list_of_pages(steps in prop::collection::vec((0..LEN, 1..CHUNK_BYTES, 0..4), 1..30)) {
            let (mut map, mut pages) = (ChunkMap::empty(LEN), vec![false; LEN.div_ceil(PAGE_BYTES) as usize]);
            let mut set = |range: Range<u64>, is_stored| {
                pages[(range.start / PAGE_BYTES) as usize..range.end.div_ceil(PAGE_BYTES) as usize].fill(is_stored);
                let stored = cut(0..LEN, PAGE_BYTES).zip(&pages).filter(|(_, is_stored)| **is_stored);
                uncovered(0..LEN, stored.map(|(page, _)| page))
            };
            for (now, (start, len, kind)) in (1..).zip(steps) {
                let gaps = if kind == 0 && let Some((used, chunk)) = map.oldest() {
                    prop_assert!(map.chunks.iter().all(|other| other.0.is_missing() || other.1 >= used));
                    map.remove(chunk);
                    set(map.bytes_of(chunk), false)
                } else {
                    let range = widen(&(start..start + len), PAGE_BYTES, LEN);
                    store(&mut map, range.clone(), now);
                    let check = map.check(&(start..range.end)).expect("it is stored");
                    let mut bytes = content(check.range()).to_vec();
                    prop_assert!(check.passes(&bytes) && bytes.len() as u64 <= len + 2 * SECTION_BYTES);
                    bytes[check.place_of(&(start..range.end)).start] ^= 1;
                    prop_assert!(!check.passes(&bytes));
                    set(range, true)
                };
                prop_assert_eq!(map.stored_bytes(), LEN - gaps.iter().map(|gap| gap.end - gap.start).sum::<u64>());
                prop_assert_eq!(map.checksums().is_some(), gaps.is_empty());
                prop_assert_eq!(map.gaps(0..LEN), gaps);
            }
        }
    }

    #[test]
    fn many_gaps_are_fetched_together() {
        let mut map = ChunkMap::empty(LEN);
        (0..100)
            .for_each(|page| assert_eq!(store(&mut map, 2 * page * PAGE_BYTES..(2 * page + 1) * PAGE_BYTES, 1), 4096));
        assert_eq!(map.to_fetch(0..8 * PAGE_BYTES).len(), 4);
        assert_eq!(map.to_fetch(0..LEN), std::slice::from_ref(&(PAGE_BYTES..LEN)));
    }
}
