//! [`StoredPieces`]: what a store has of a group, as flat arrays. All of it is read into one buffer, and verified there.
//!
//! Nothing locks these bytes. If they leave the store before they are read, they fail their checksums.

use super::{WantedGroup, WantedPiece};
use crate::cache::checksums::CheckedSpan;
use crate::cache::chunks::PAGE_BYTES;
use crate::ids::FileKey;
use bytes::Bytes;
use rustix::fs::Advice;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use torchfs_protocol::direct_io::AlignedBuffer;

/// A run stays in the buffer as it was read if at most this part of it is not wanted. Otherwise its pieces are copied there.
const SURPLUS_PART: u64 = 8;

/// A longer run takes no further piece.
const RUN_BYTES_MAX: u64 = 4 << 20;

/// Opens a file on the disk by its name.
type FileOpener = Box<dyn Fn(u64) -> Option<Arc<File>> + Send>;

#[derive(Default)]
pub(in crate::cache) struct StoredPieces {
    pieces: Vec<StoredPiece>,
    /// By their offsets in the cached files.
    pub(super) spans: Vec<CheckedSpan>,
    /// Pieces that the store wants to read itself.
    pub(super) apart: Vec<WantedPiece>,
    pub(super) open: Option<FileOpener>,
}

struct StoredPiece {
    piece: WantedPiece,
    /// The file on the disk, and the bytes of its spans there.
    name: u64,
    position: Range<u64>,
    spans: Range<usize>,
}

/// Neighbours that share one read.
struct DiskRun {
    pieces: Range<usize>,
    position: Range<u64>,
    wanted_bytes: u64,
}

impl DiskRun {
    fn bytes(&self) -> u64 {
        self.position.end - self.position.start
    }

    fn is_dense(&self) -> bool {
        self.bytes() <= self.wanted_bytes + self.wanted_bytes / SURPLUS_PART
    }

    /// What it takes of the buffer.
    fn kept_bytes(&self) -> usize {
        (if self.is_dense() { self.bytes() } else { self.wanted_bytes }) as usize
    }
}

impl StoredPieces {
    pub fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.apart.is_empty()
    }

    pub fn pieces(&self) -> impl Iterator<Item = &WantedPiece> {
        self.pieces.iter().map(|stored| &stored.piece).chain(&self.apart)
    }

    pub fn retain(&mut self, is_kept: impl Fn(&WantedPiece) -> bool) {
        self.pieces.retain(|stored| is_kept(&stored.piece));
        self.apart.retain(is_kept);
    }

    /// Adds a piece that the spans from `first_span` on cover. They begin at `start` of a file on the disk.
    pub(super) fn push(&mut self, piece: WantedPiece, first_span: usize, name: u64, start: u64) {
        let bytes = self.spans[self.spans.len() - 1].range.end - self.spans[first_span].range.start;
        let spans = first_span..self.spans.len();
        self.pieces.push(StoredPiece { piece, name, position: start..start + bytes, spans });
    }

    /// Returns each piece with its bytes, or with `None` if the store must look into it. Blocks on the disk.
    pub fn read(mut self, group: &WantedGroup) -> Vec<(WantedPiece, Option<Bytes>)> {
        self.pieces.sort_unstable_by_key(|stored| (stored.name, stored.position.start));
        let runs = self.runs();
        let open = |run: &DiskRun| self.open.as_ref()?(self.pieces[run.pieces.start].name);
        // The disk gets all runs at once. The kernel's own readahead would also fill the holes around them.
        for run in &runs {
            if let Some(file) = open(run) {
                // Advice changes no result, and a file system may refuse it.
                let _ = rustix::fs::fadvise(&file, run.position.start, run.bytes().try_into().ok(), Advice::WillNeed);
            }
        }

        let mut buffer = AlignedBuffer::take(runs.iter().map(DiskRun::kept_bytes).sum());
        let sparse_bytes = runs.iter().filter(|run| !run.is_dense()).map(DiskRun::bytes).max();
        let mut scratch = sparse_bytes.map(|bytes| AlignedBuffer::take(bytes as usize));
        let mut intact: Vec<Option<Range<usize>>> = vec![None; self.pieces.len()];
        let mut filled = 0;
        for run in &runs {
            let intact = &mut intact[run.pieces.clone()];
            let kept = &mut buffer[filled..filled + run.kept_bytes()];
            let read = |bytes: &mut [u8], intact: &mut [Option<Range<usize>>]| {
                if open(run).is_some_and(|file| file.read_exact_at(bytes, run.position.start).is_ok()) {
                    self.verify(group, run, bytes, intact);
                }
            };
            match scratch.as_mut().filter(|_| !run.is_dense()) {
                Some(scratch) => {
                    read(&mut scratch[..run.bytes() as usize], intact);
                    pack(scratch, intact, kept);
                }
                None => read(kept, intact),
            }
            intact.iter_mut().flatten().for_each(|range| *range = filled + range.start..filled + range.end);
            filled += run.kept_bytes();
        }

        let bytes = buffer.into_bytes();
        let contents = intact.into_iter().map(|range| range.map(|range| bytes.slice(range)));
        let read = self.pieces.into_iter().map(|stored| stored.piece).zip(contents);
        read.chain(self.apart.into_iter().map(|piece| (piece, None))).collect()
    }

    fn runs(&self) -> Vec<DiskRun> {
        let mut runs: Vec<DiskRun> = Vec::new();
        for (at, stored) in self.pieces.iter().enumerate() {
            let is_near = |run: &&mut DiskRun| {
                self.pieces[run.pieces.start].name == stored.name
                    && stored.position.start < run.position.end + PAGE_BYTES
                    && run.bytes() < RUN_BYTES_MAX
            };
            if let Some(run) = runs.last_mut().filter(is_near) {
                run.pieces.end += 1;
                run.position.end = run.position.end.max(stored.position.end);
                run.wanted_bytes += stored.piece.bytes();
            } else {
                let position = stored.position.clone();
                runs.push(DiskRun { pieces: at..at + 1, position, wanted_bytes: stored.piece.bytes() });
            }
        }
        runs
    }

    /// Finds the pieces of a run in its bytes, if their spans match. Neighbours may have the same spans.
    fn verify(&self, group: &WantedGroup, run: &DiskRun, bytes: &[u8], intact: &mut [Option<Range<usize>>]) {
        // A cached file, where its offset 0 would be in the bytes, and its offsets that have passed.
        let mut passed: Option<((FileKey, u64), Range<u64>)> = None;
        for (stored, intact) in self.pieces[run.pieces.clone()].iter().zip(intact) {
            let spans = &self.spans[stored.spans.clone()];
            let zero = (stored.position.start - run.position.start).wrapping_sub(spans[0].range.start);
            let place =
                |range: &Range<u64>| zero.wrapping_add(range.start) as usize..zero.wrapping_add(range.end) as usize;
            let origin = (group.file(&stored.piece).key, zero);
            let known = passed.take().filter(|(other, _)| *other == origin).map_or(0..0, |(_, known)| known);

            let is_known = |span: &CheckedSpan| known.start <= span.range.start && span.range.end <= known.end;
            if spans.iter().all(|span| is_known(span) || span.matches(&bytes[place(&span.range)])) {
                *intact = Some(place(&stored.piece.range));
                passed = Some((origin, spans[0].range.start..spans[spans.len() - 1].range.end));
            }
        }
    }
}

/// Copies some ranges one after the other, and replaces each by its copy.
fn pack(from: &[u8], ranges: &mut [Option<Range<usize>>], to: &mut [u8]) {
    let mut end = 0;
    for range in ranges.iter_mut().flatten() {
        let copy = end..end + range.len();
        to[copy.clone()].copy_from_slice(&from[range.clone()]);
        end = copy.end;
        *range = copy;
    }
}
