//! The content file of a [`CacheEntry`](super::entry::CacheEntry): reads, writes and removes parts of it. Each read
//! is verified.
//!
//! A removed part reads as zeros. So a reader or writer holds the entry's `content` lock for reading, from its look at
//! the chunks to the end of its access. Parts are removed only with that lock held for writing.

use super::checksums::{ReadCheck, SECTION_BYTES, SectionChecksums};
use super::chunks::{ChunkMap, PartChecksums, chunk_at, cut};
use super::disk_health::forget_pages;
use super::entry::EntryHold;
use super::index_file::{IndexRecord, SegmentPlace};
use super::inflight::FetchedRange;
use super::machine_cache::DiskWait;
use super::{CHUNK_BYTES, Shared, disk};
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::buffer_pool;

/// The result of a read from the disk of the cache.
pub(super) enum DiskRead {
    Bytes(Bytes),
    /// Some of the bytes were evicted or damaged, and count as missing now.
    Missing,
    /// The bytes cannot be read at the moment, and stay in the cache.
    Unavailable,
}

/// The chunks to remove from a file.
#[derive(Clone, Copy, Debug)]
pub(super) enum Removal {
    All,
    Chunk(u32),
    /// The least recently used ones, up to these bytes, and only those that were last used before a tick.
    Oldest {
        bytes: u64,
        before: u64,
    },
}

/// Whether an error shows that a content file was changed or lost. A lack of descriptors or memory does not.
fn is_damage(error: &Error) -> bool {
    !error.is_out_of_descriptors() && error.os_error() != Some(rustix::io::Errno::NOMEM.raw_os_error())
}

impl EntryHold {
    /// Reads a range that was stored a moment ago.
    pub async fn read(&self, range: Range<u64>) -> DiskRead {
        let len = (range.end - range.start) as usize;
        // Waking another thread takes longer than this.
        let ready = buffer_pool::fill(len, |out| self.read_nonblocking(out, range.start).then_some(()).ok_or(()));
        let read = if let Ok(bytes) = ready {
            DiskRead::Bytes(bytes)
        } else {
            let hold = self.clone();
            self.shared.disk.health.run(move || Ok(hold.read_blocking(range))).await.unwrap_or(DiskRead::Unavailable)
        };
        if let DiskRead::Bytes(bytes) = &read {
            self.shared.counters.cache_bytes.add(bytes.len() as u64);
        }
        read
    }

    /// Fills `out` with the bytes at `offset`, if they are stored and intact, and the kernel has them in memory.
    pub fn read_nonblocking(&self, out: &mut [u8], offset: u64) -> bool {
        let (EntryHold { shared, entry }, range) = (self, offset..offset + out.len() as u64);
        let Some(_content) = entry.content.try_read() else { return false };
        let Some((check, place)) = self.check(&range) else { return false };
        if !self.has_file() {
            let stored = shared.store.read(shared, entry.file(), &range, DiskWait::Never);
            return stored.map(|bytes| out.copy_from_slice(&bytes)).is_some();
        }
        let open = || Some(shared.descriptors.insert(entry.name, shared.disk.open_nonblocking(entry.name, entry.len)?));
        let (file, start) = match place {
            Some(place) => (shared.descriptors.get(place.segment), place.offset.into()),
            None => (shared.descriptors.get(entry.name).or_else(open), 0),
        };
        let (Some(file), wide) = (file, check.range()) else { return false };
        let read = |bytes: &mut [u8]| disk::read_nonblocking(&file, bytes, start + wide.start) && check.passes(bytes);
        if wide == range {
            return read(out);
        }
        let bytes = buffer_pool::fill((wide.end - wide.start) as usize, |bytes| read(bytes).then_some(()).ok_or(()));
        bytes.map(|bytes| out.copy_from_slice(self.wanted_part(&check, &bytes, &range))).is_ok()
    }

    /// Without a file, its chunks are what this process has seen in a store with other writers.
    fn has_file(&self) -> bool {
        self.entry.state().has_file
    }

    /// Copies its own file into the free space of such a store. Blocks on the disk.
    pub fn copy_to_store(&self) {
        let EntryHold { shared, entry } = self;
        for chunk in cut(0..entry.len, CHUNK_BYTES) {
            if shared.store.used_bytes(shared) + (chunk.end - chunk.start) <= shared.limit_bytes
                && let DiskRead::Bytes(bytes) = self.read_blocking(chunk.clone())
                && let Ok(fetched) = FetchedRange::new(chunk, vec![bytes])
            {
                shared.offer_pages(entry.file(), &fetched);
            }
        }
    }

    /// As [`EntryHold::write`], into such a store.
    pub fn offer(&self, fetched: &FetchedRange) -> Result<u64> {
        if !self.shared.offer_pages(self.entry.file(), fetched) {
            return Err(Error::new(ErrorKind::NoSpace, "the shared cache is full of pages that are in use"));
        }
        let _content = self.entry.content.read();
        let now = self.shared.buffers.tick();
        let chunks = &mut self.entry.state().chunks;
        // The store has checksums of its own.
        let unused = |part| PartChecksums::of(part, self.entry.len, |_| std::iter::empty::<Bytes>());
        Ok(cut(fetched.range.clone(), CHUNK_BYTES).map(|part| chunks.add(part.clone(), unused(part), now)).sum())
    }

    /// What a read must pass, and the segment of the file. `None` unless the range is stored.
    fn check(&self, range: &Range<u64>) -> Option<(ReadCheck, Option<SegmentPlace>)> {
        let state = self.entry.state();
        Some((state.chunks.check(range)?, state.place))
    }

    /// Cuts a range out of verified bytes. A chunk that had to be read whole gets its sections.
    fn wanted_part<'a>(&self, check: &ReadCheck, bytes: &'a [u8], wanted: &Range<u64>) -> &'a [u8] {
        for read in check.0.iter().map(|span| &span.range) {
            if read.start + SECTION_BYTES <= wanted.start || wanted.end + SECTION_BYTES <= read.end {
                let sections = SectionChecksums::of([&bytes[check.place_of(read)]]);
                self.entry.state().chunks.confirm(chunk_at(read.start), sections);
            }
        }
        &bytes[check.place_of(wanted)]
    }

    pub fn read_blocking(&self, range: Range<u64>) -> DiskRead {
        let content = self.entry.content.read();
        let Some((check, place)) = self.check(&range) else { return DiskRead::Missing };
        if !self.has_file() {
            drop(content);
            let Some(bytes) = self.shared.store.read(&self.shared, self.entry.file(), &range, DiskWait::Blocking)
            else {
                self.remove(Removal::All);
                return DiskRead::Missing;
            };
            return DiskRead::Bytes(bytes);
        }
        let (file, start) = match place {
            Some(place) => (self.shared.open_segment(place.segment), place.offset.into()),
            None => (self.open(), 0),
        };
        let damage = match file.and_then(|file| read_verified(&file, start, &check)) {
            Ok(Ok(bytes)) if check.range() == range => return DiskRead::Bytes(bytes),
            Ok(Ok(bytes)) => return DiskRead::Bytes(buffer_pool::concat(&[self.wanted_part(&check, &bytes, &range)])),
            Ok(Err(chunks)) => Ok(chunks),
            Err(error) if is_damage(&error) => Err(error),
            Err(_) => return DiskRead::Unavailable,
        };
        drop(content);
        match damage {
            Ok(chunks) => self.discard_chunks(chunks),
            Err(error) => self.discard(&error),
        }
        DiskRead::Missing
    }

    /// Writes whole pages. With `is_direct`, whole chunks pass the page cache. Returns how many bytes were not stored
    /// before. Blocks on the disk. After a failure, none of the bytes is stored.
    pub fn write(&self, fetched: &FetchedRange, is_direct: bool) -> Result<u64> {
        let content = self.entry.content.read();
        let had_file = match &*self.entry.state() {
            state if state.place.is_some() => return Ok(0),
            state => state.has_file,
        };
        let file = match self.open() {
            Ok(file) => file,
            Err(error) if had_file && is_damage(&error) => {
                drop(content);
                self.discard(&error);
                return self.write(fetched, is_direct);
            }
            Err(error) => return Err(error),
        };
        let checksums = |part| PartChecksums::of(part, self.entry.len, |range| fetched.slices(range));
        let parts: Vec<_> =
            cut(fetched.range.clone(), CHUNK_BYTES).map(|part| (part.clone(), checksums(part))).collect();
        if let Err(error) = self.write_pages(&file, fetched, is_direct) {
            drop(content);
            let _content = self.entry.content.write();
            let gaps = self.entry.state().chunks.gaps(fetched.range.clone());
            gaps.into_iter().for_each(|gap| _ = disk::punch(&file, gap));
            return Err(error);
        }
        let new_bytes = {
            let (chunks, now) = (&mut self.entry.state().chunks, self.shared.buffers.tick());
            parts.into_iter().map(|(part, checksums)| chunks.add(part, checksums, now)).sum()
        };
        self.confirm(&file, &fetched.range, new_bytes > 0);
        Ok(new_bytes)
    }

    fn write_pages(&self, file: &File, fetched: &FetchedRange, is_direct: bool) -> Result<()> {
        let Range { start, end } = fetched.range;
        let whole = start.next_multiple_of(CHUNK_BYTES)..end / CHUNK_BYTES * CHUNK_BYTES;
        let direct = (is_direct && !whole.is_empty()).then(|| self.shared.disk.open_direct(self.entry.name, file));
        let mut buffered = [start..end, end..end];
        if let Some(direct) = direct.flatten() {
            for chunk in cut(whole.clone(), CHUNK_BYTES) {
                disk::write_direct(&direct, fetched.slices(chunk.clone()), chunk.start)?;
            }
            buffered = [start..whole.start, whole.end..end];
        }
        for range in buffered {
            let mut at = range.start;
            for piece in fetched.slices(range) {
                disk::write_at(file, &piece, at)?;
                at += piece.len() as u64;
            }
        }
        Ok(())
    }

    /// Computes the checksums of the chunks that a write has completed, and records the file if it is complete.
    fn confirm(&self, file: &File, written: &Range<u64>, has_new_bytes: bool) {
        let chunks = self.entry.state().chunks.unconfirmed(written);
        for &chunk in &chunks {
            let range = self.entry.state().chunks.bytes_of(chunk);
            // Otherwise its pages keep their checksums, and their next reader finds the damage.
            if let Some(Ok(Ok(bytes))) = self.check(&range).map(|(check, _)| read_verified(file, 0, &check)) {
                let sections = SectionChecksums::of([bytes]);
                self.entry.state().chunks.confirm(chunk, sections);
            }
        }
        let checksums = self.entry.state().chunks.checksums();
        if let Some(checksums) = checksums.filter(|_| has_new_bytes || !chunks.is_empty()) {
            self.record(checksums);
        }
    }

    fn record(&self, checksums: Vec<u32>) {
        self.shared.complete(&[IndexRecord::new(self.entry.key, self.entry.len, self.entry.name, checksums)]);
    }

    /// Its own file on the disk, if it has one.
    pub fn open_stored(&self) -> Option<Arc<File>> {
        let _content = self.entry.content.read();
        self.has_file().then(|| self.open().ok())?
    }

    /// Its own file on the disk. Opens or creates it if necessary.
    fn open(&self) -> Result<Arc<File>> {
        let EntryHold { shared, entry } = self;
        if let Some(file) = shared.descriptors.get(entry.name) {
            return Ok(file);
        }
        let has_file = entry.state().has_file;
        let file = shared.with_descriptor(|| match has_file {
            true => shared.disk.open_file(entry.name, entry.len),
            false => shared.disk.make_file(entry.name, entry.len),
        })?;
        entry.state().has_file = true;
        Ok(shared.descriptors.insert(entry.name, file))
    }

    fn discard(&self, error: &Error) {
        if self.remove(Removal::All) == 0 {
            return;
        }
        if error.kind() == ErrorKind::Corrupt || !self.shared.disk.health.note(error) {
            tracing::warn!(%error, "another program changes the cache directory: the file is fetched again");
        }
    }

    /// Of concurrent readers, only the one that removes the chunks counts the damage.
    fn discard_chunks(&self, chunks: Vec<u32>) {
        let (health, is_inherited) = (&self.shared.disk.health, self.entry.state().is_inherited);
        if chunks.into_iter().map(|chunk| self.remove(Removal::Chunk(chunk))).sum::<u64>() > 0 {
            let message = format!("cached bytes of file {} do not match their checksum", self.entry.key.ino);
            let error = Error::new(ErrorKind::Corrupt, message);
            // Content is not synced, so a power cut damages it on a good disk too.
            if is_inherited { health.count(&error) } else { _ = health.note(&error) }
        }
    }

    /// Removes chunks from the disk, and frees their space. Returns their bytes. Blocks on the disk.
    pub fn remove(&self, removal: Removal) -> u64 {
        let EntryHold { shared, entry } = self;
        let _content = entry.content.write();
        let is_member = entry.state().place.is_some();
        if is_member {
            return self.remove_member(removal);
        }
        if !self.has_file() {
            return self.forget(removal);
        }
        let file = (entry.stored_bytes() > 0 && !matches!(removal, Removal::All)).then(|| self.open());
        if file.as_ref().is_some_and(|file| file.as_ref().is_err_and(|error| !is_damage(error))) {
            return 0;
        }
        let (before, was_complete, holes) = {
            let chunks = &mut entry.state().chunks;
            (chunks.stored_bytes(), chunks.is_complete(), take_chunks(chunks, removal))
        };
        let mut left = entry.state().chunks.stored_bytes();
        let punch = |file: Arc<File>| holes.iter().all(|hole| disk::punch(&file, hole.clone()));
        // Some file systems cannot free a part of a file.
        if left == 0 || !file.is_some_and(|file| file.is_ok_and(punch)) {
            shared.descriptors.close(entry.name);
            shared.disk.remove(entry.name);
            entry.state().clear(entry.len);
            left = 0;
        }
        if left < before && (std::mem::take(&mut entry.state().recorded_bytes) > 0 || was_complete) {
            // A record without checksums withdraws the earlier one.
            self.record(Vec::new());
        }
        shared.release(entry.key, before - left);
        before - left
    }

    /// The store itself evicts these bytes.
    fn forget(&self, removal: Removal) -> u64 {
        let mut state = self.entry.state();
        let before = state.chunks.stored_bytes();
        match removal {
            Removal::All => state.clear(self.entry.len),
            _ => drop(take_chunks(&mut state.chunks, removal)),
        }
        let bytes = before - state.chunks.stored_bytes();
        drop(state);
        self.shared.release(self.entry.key, bytes);
        bytes
    }

    fn remove_member(&self, removal: Removal) -> u64 {
        let EntryHold { shared, entry } = self;
        let place = {
            let mut state = entry.state();
            let leaves = matches!(removal, Removal::All) || !take_chunks(&mut state.chunks, removal).is_empty();
            let Some(place) = state.place.filter(|_| leaves) else { return 0 };
            state.clear(entry.len);
            place
        };
        self.record(Vec::new());
        shared.free_places(vec![(place, entry.len)]);
        shared.release(entry.key, entry.len);
        entry.len
    }
}

impl Shared {
    /// Opens a file. If the process has no descriptor left, the cache closes its other files for it.
    pub(super) fn with_descriptor(&self, open: impl Fn() -> Result<File>) -> Result<File> {
        match open() {
            Err(error) if error.is_out_of_descriptors() && self.descriptors.close_all() => open(),
            opened => opened,
        }
    }
}

/// Reads the range of a check, of content that begins at `start` of a file. The inner error names the damaged chunks.
fn read_verified(file: &File, start: u64, check: &ReadCheck) -> Result<Result<Bytes, Vec<u32>>> {
    let range = start + check.range().start..start + check.range().end;
    let bytes = disk::read_range(file, range.clone())?;
    if check.passes(&bytes) {
        return Ok(Ok(bytes));
    }
    // After a direct write, Linux may keep the zeros that it has read ahead in the hole. That is no fault of the disk.
    forget_pages(file);
    let bytes = disk::read_range(file, range)?;
    let mut damaged: Vec<u32> = check.mismatches(&bytes).map(|span| chunk_at(span.range.start)).collect();
    damaged.dedup();
    Ok(if damaged.is_empty() { Ok(bytes) } else { Err(damaged) })
}

/// Marks some chunks as missing, and returns their ranges.
fn take_chunks(chunks: &mut ChunkMap, removal: Removal) -> Vec<Range<u64>> {
    let (mut taken, mut freed) = (Vec::new(), 0);
    loop {
        let next = match removal {
            Removal::Chunk(chunk) if taken.is_empty() => Some(chunk),
            Removal::Oldest { bytes, before } if freed < bytes => {
                chunks.oldest().filter(|(used, _)| *used < before).map(|(_, chunk)| chunk)
            }
            _ => None,
        };
        let Some(chunk) = next else { return taken };
        freed += chunks.remove(chunk);
        taken.push(chunks.bytes_of(chunk));
    }
}
