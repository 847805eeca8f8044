//! The content file of a [`CacheEntry`](super::entry::CacheEntry): reads, writes and removes parts of it.
//!
//! A removed part reads as zeros. So a reader or writer holds the entry's `content` lock for reading, from its look at
//! the chunks to the end of its access. Parts are removed only with that lock held for writing.

use super::chunks::{ChunkMap, cut};
use super::entry::EntryHold;
use super::index_file::IndexRecord;
use super::inflight::FetchedRange;
use super::{CHUNK_BYTES, Shared, disk};
use crate::error::{Error, ErrorKind, Result};
use bytes::{Bytes, BytesMut};
use std::fs::File;
use std::ops::Range;
use std::sync::Arc;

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
        let mut out = BytesMut::zeroed((range.end - range.start) as usize);
        // Waking another thread takes longer than this.
        let read = if self.read_nonblocking(&mut out, range.start) {
            DiskRead::Bytes(out.freeze())
        } else {
            drop(out);
            let hold = self.clone();
            tokio::task::spawn_blocking(move || hold.read_blocking(range)).await.unwrap_or(DiskRead::Unavailable)
        };
        if let DiskRead::Bytes(bytes) = &read {
            self.shared.counters.cache_bytes.add(bytes.len() as u64);
        }
        read
    }

    /// Reads the file if all of it is stored. Blocks on the disk.
    pub fn read_whole(&self) -> Option<Bytes> {
        let len = self.entry.len;
        self.entry.state().chunks.touch(&(0..len), self.shared.buffers.tick());
        let DiskRead::Bytes(bytes) = self.read_blocking(0..len) else { return None };
        self.shared.counters.cache_bytes.add(len);
        Some(bytes)
    }

    /// Fills `out` with the bytes at `offset`, if they are stored and verified, and the kernel has them in memory.
    pub fn read_nonblocking(&self, out: &mut [u8], offset: u64) -> bool {
        let (EntryHold { shared, entry }, range) = (self, offset..offset + out.len() as u64);
        let Some(_content) = entry.content.try_read() else { return false };
        let place = {
            let state = entry.state();
            if !state.chunks.contains(&range) || state.chunks.unverified(&range).is_some() {
                return false;
            }
            state.place
        };
        let open = || Some(shared.descriptors.insert(entry.name, shared.disk.open_nonblocking(entry.name, entry.len)?));
        let (file, start) = match place {
            Some(place) => (shared.descriptors.get(place.segment), place.offset.into()),
            None => (shared.descriptors.get(entry.name).or_else(open), 0),
        };
        file.is_some_and(|file| disk::read_nonblocking(&file, out, start + offset))
    }

    fn read_blocking(&self, range: Range<u64>) -> DiskRead {
        let content = self.entry.content.read();
        let place = {
            let state = self.entry.state();
            if !state.chunks.contains(&range) {
                return DiskRead::Missing;
            }
            state.place
        };
        let (file, start) = match place {
            Some(place) => (self.shared.open_segment(place.segment), place.offset.into()),
            None => (self.open(), 0),
        };
        let read = file.and_then(|file| {
            let damaged = self.verify(&file, start, &range)?;
            Ok((disk::read_range(&file, start + range.start..start + range.end)?, damaged))
        });
        drop(content);
        match read {
            Ok((bytes, damaged)) if damaged.is_empty() => return DiskRead::Bytes(bytes),
            Ok((_, damaged)) => damaged.into_iter().for_each(|chunk| _ = self.remove(Removal::Chunk(chunk))),
            Err(error) if is_damage(&error) => self.discard(&error),
            Err(_) => return DiskRead::Unavailable,
        }
        DiskRead::Missing
    }

    /// Verifies the chunks of a range that need it. The content begins at `start` of the file. Returns the damaged ones.
    fn verify(&self, file: &File, start: u64, range: &Range<u64>) -> Result<Vec<u32>> {
        let (mut damaged, mut at) = (Vec::new(), range.start);
        while at < range.end {
            let Some((chunk, checksum)) = self.entry.state().chunks.unverified(&(at..range.end)) else { break };
            let bytes = self.entry.state().chunks.bytes_of(chunk);
            at = bytes.end;
            if disk::checksum(file, start + bytes.start..start + bytes.end)? == checksum {
                self.entry.state().chunks.confirm(chunk, checksum);
            } else {
                damaged.push(chunk);
            }
        }
        Ok(damaged)
    }

    /// Writes whole pages. With `is_direct`, whole chunks pass the page cache. Returns how many bytes were not stored
    /// before. Blocks on the disk.
    ///
    /// # Errors
    /// What the operating system reports. None of the bytes is stored then.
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
        let direct = match self.write_pages(&file, fetched, is_direct) {
            Ok(direct) => direct,
            Err(error) => {
                drop(content);
                let _content = self.entry.content.write();
                let gaps = self.entry.state().chunks.gaps(fetched.range.clone());
                gaps.into_iter().for_each(|gap| _ = disk::punch(&file, gap));
                return Err(error);
            }
        };
        let new_bytes = {
            let chunks = &mut self.entry.state().chunks;
            let new_bytes = chunks.add(fetched.range.clone(), self.shared.buffers.tick());
            // Linux may keep the zeros that it has read ahead in the hole, if other writes are pending beside them.
            direct.into_iter().for_each(|(chunk, checksum)| chunks.distrust(chunk, checksum));
            new_bytes
        };
        self.confirm(&file, fetched, new_bytes > 0);
        Ok(new_bytes)
    }

    /// Returns the chunks that have passed the page cache, with their checksums.
    fn write_pages(&self, file: &File, fetched: &FetchedRange, is_direct: bool) -> Result<Vec<(u32, u32)>> {
        let Range { start, end } = fetched.range;
        let whole = start.next_multiple_of(CHUNK_BYTES)..end / CHUNK_BYTES * CHUNK_BYTES;
        let direct = (is_direct && !whole.is_empty()).then(|| self.shared.disk.open_direct(self.entry.name, file));
        let (mut checksums, mut buffered) = (Vec::new(), [start..end, end..end]);
        if let Some(direct) = direct.flatten() {
            for chunk in cut(whole.clone(), CHUNK_BYTES) {
                let checksum = disk::write_direct(&direct, fetched.slices(chunk.clone()), chunk.start)?;
                checksums.push(((chunk.start / CHUNK_BYTES) as u32, checksum));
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
        Ok(checksums)
    }

    /// Computes the checksums of the chunks that a write has completed, and records the file if it is complete.
    fn confirm(&self, file: &File, written: &FetchedRange, has_new_bytes: bool) {
        let chunks = self.entry.state().chunks.unconfirmed(&written.range);
        for &chunk in &chunks {
            let bytes = self.entry.state().chunks.bytes_of(chunk);
            let checksum = if written.range.start <= bytes.start && bytes.end <= written.range.end {
                Ok(written.slices(bytes).fold(0, |checksum, piece| crc32c::crc32c_append(checksum, &piece)))
            } else {
                disk::checksum(file, bytes)
            };
            // Without its checksum, the file is only fetched again after a restart.
            if let Ok(checksum) = checksum {
                self.entry.state().chunks.confirm(chunk, checksum);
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
        let cause = match error.kind() {
            ErrorKind::NotFound | ErrorKind::Corrupt => "another program changes the cache directory",
            _ => "a file of the cache cannot be read",
        };
        tracing::warn!(%error, "{cause}: the file is fetched again");
        self.remove(Removal::All);
    }

    /// Removes chunks from the disk, and frees their space. Returns their bytes. Blocks on the disk.
    pub fn remove(&self, removal: Removal) -> u64 {
        let EntryHold { shared, entry } = self;
        let _content = entry.content.write();
        let is_member = entry.state().place.is_some();
        if is_member {
            return self.remove_member(removal);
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
        if was_complete && left < before {
            // A record without checksums withdraws the earlier one.
            self.record(Vec::new());
        }
        shared.release(entry.key, before - left);
        before - left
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
