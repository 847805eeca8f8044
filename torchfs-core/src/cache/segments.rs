//! [`Segments`]: content files with several small files, which were fetched together. A hit then needs no open, and
//! neighbours share one read.
//!
//! A segment is written once. Each *member* begins at a page, so that its eviction frees its space by a hole. The last
//! eviction deletes the file. A place is never used again.

use super::chunks::{ChunkMap, PAGE_BYTES};
use super::entry::CacheEntry;
use super::index_file::{IndexRecord, SegmentPlace};
use super::{RoomFor, Shared, disk};
use crate::error::{Error, ErrorKind, IoContext, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::fs::File;
use std::io::{IoSlice, Write};
use std::sync::Arc;

static PADDING: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];

/// The number of members of each segment.
#[derive(Debug, Default)]
pub(super) struct Segments(Mutex<FxHashMap<u64, usize>>);

impl Segments {
    pub fn of(records: &[IndexRecord]) -> Segments {
        let segments = Segments::default();
        records.iter().filter_map(|record| record.place).for_each(|place| segments.add(place.segment, 1));
        segments
    }

    fn add(&self, segment: u64, members: usize) {
        *self.0.lock().entry(segment).or_default() += members;
    }

    /// Returns whether the segment still has members.
    fn subtract(&self, segment: u64, members: usize) -> bool {
        let mut segments = self.0.lock();
        let left = segments.remove(&segment).unwrap_or(0).saturating_sub(members);
        segments.extend((left > 0).then_some((segment, left)));
        left > 0
    }
}

/// Whether two members, each with its length, follow each other in one segment.
fn are_adjacent((place, len): (SegmentPlace, u64), next: SegmentPlace) -> bool {
    place.segment == next.segment && place.pages(len).end == u64::from(next.offset)
}

impl Shared {
    /// Stores the contents of entries in a new segment. Returns for each whether it is a member. Blocks on the disk.
    /// After a failure, none is stored.
    pub(super) fn write_segment(self: &Arc<Self>, files: &[(&CacheEntry, &Bytes)]) -> Result<Vec<bool>> {
        let (segment, mut slices, mut places, mut end) = (self.disk.new_name(), Vec::new(), Vec::new(), 0);
        for (entry, content) in files {
            let offset = u32::try_from(end).map_err(|_| Error::new(ErrorKind::TooLarge, "a segment has 4 GiB"))?;
            let place = SegmentPlace { segment, offset };
            let padding = (entry.len.next_multiple_of(PAGE_BYTES) - entry.len) as usize;
            slices.extend([&content[..], &PADDING[..padding]].map(IoSlice::new));
            places.push(place);
            end = place.pages(entry.len).end;
        }
        let _reservation = self.reserve_disk(end, RoomFor::Prefetch)?;
        let file = self.with_descriptor(|| self.disk.make_segment(segment))?;
        write_all(&file, &mut slices).io(|| "write to the cache").inspect_err(|_| self.disk.remove(segment))?;
        self.descriptors.insert(segment, file);
        self.segments.add(segment, files.len());

        let (mut records, mut unused, mut are_members) = (Vec::new(), Vec::new(), Vec::new());
        for ((entry, content), place) in files.iter().zip(places) {
            let checksum = crc32c::crc32c(content);
            let _content = entry.content.write();
            let mut state = entry.state();
            // A reader may have stored it in a file of its own.
            are_members.push(!state.has_file);
            if state.has_file {
                unused.push((place, entry.len));
                continue;
            }
            (state.has_file, state.place) = (true, Some(place));
            state.chunks = ChunkMap::whole(entry.len, checksum, self.buffers.tick());
            records.push(IndexRecord::new(entry.key, entry.len, entry.name, vec![checksum]).in_segment(place));
        }
        self.complete(&records);
        self.free_places(unused);
        Ok(are_members)
    }

    /// Removes evicted entries from their segments, and returns the other entries. Blocks on the disk.
    pub(super) fn remove_members<'a>(&self, evicted: &'a [Arc<CacheEntry>]) -> Vec<&'a CacheEntry> {
        let (mut others, mut withdrawn, mut places) = (Vec::new(), Vec::new(), Vec::new());
        for entry in evicted {
            let _content = entry.content.write();
            let mut state = entry.state();
            let Some(place) = state.place else {
                others.push(&**entry);
                continue;
            };
            state.clear(entry.len);
            withdrawn.push(IndexRecord::new(entry.key, entry.len, entry.name, Vec::new()));
            places.push((place, entry.len));
        }
        // The next start would otherwise take the holes for cached files, until it reads them.
        self.complete(&withdrawn);
        self.free_places(places);
        others
    }

    /// Frees the space of former members, each with its length. No entry may have these places any more.
    pub(super) fn free_places(&self, mut places: Vec<(SegmentPlace, u64)>) {
        places.sort_unstable();
        for members in places.chunk_by(|one, next| one.0.segment == next.0.segment) {
            let segment = members[0].0.segment;
            if !self.segments.subtract(segment, members.len()) {
                self.descriptors.close(segment);
                self.disk.remove(segment);
            } else if let Ok(file) = self.open_segment(segment) {
                for run in members.chunk_by(|one, next| are_adjacent(*one, next.0)) {
                    let ((first, _), (last, len)) = (run[0], run[run.len() - 1]);
                    disk::punch(&file, first.offset.into()..last.pages(len).end);
                }
            }
        }
    }

    pub(super) fn open_segment(&self, segment: u64) -> Result<Arc<File>> {
        if let Some(file) = self.descriptors.get(segment) {
            return Ok(file);
        }
        let file = self.descriptors.insert(segment, self.with_descriptor(|| self.disk.open_segment(segment))?);
        // If it was deleted meanwhile, the descriptor would keep its space.
        if !self.segments.0.lock().contains_key(&segment) {
            self.descriptors.close(segment);
        }
        Ok(file)
    }
}

fn write_all(mut file: &File, mut slices: &mut [IoSlice<'_>]) -> std::io::Result<()> {
    while !slices.is_empty() {
        match file.write_vectored(slices) {
            Ok(0) => return Err(std::io::ErrorKind::WriteZero.into()),
            Ok(written) => IoSlice::advance_slices(&mut slices, written),
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "segments_test.rs"]
mod tests;
