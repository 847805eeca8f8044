//! [`ArchiveFile`]: an archive in the cluster or on this machine. [`ArchiveCursor`] reads it on a blocking thread.
//!
//! A cursor reads ahead as far as it has recently read without long jumps. So small members cost no round trip each,
//! and the content of large ones is not fetched.

use crate::content::FileContent;
use crate::{Client, Error, ErrorKind, IoContext, Progress, Result};
use bytes::Bytes;
use std::collections::VecDeque;
use std::fs::{File, Metadata};
use std::io::{self, BufRead, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// A jump of this length costs about as much as reading its bytes.
const LONG_JUMP_BYTES: u64 = 256 << 10;

/// The same at the origin of a lazy file, where a round trip takes tens of milliseconds.
const ORIGIN_JUMP_BYTES: u64 = 1 << 20;

/// Readahead grows so many times faster there.
const ORIGIN_GROWTH: u64 = 8;

/// Bounds of the bytes that are read ahead. The minimum holds the headers and the small members beside a large one.
const AHEAD_BYTES_MIN: u64 = 8 << 10;
const AHEAD_BYTES_MAX: u64 = 16 << 20;

/// Concurrent reads that share the bytes ahead.
const READS_AHEAD: u64 = 4;

/// One version of an archive.
#[derive(Debug)]
pub enum ArchiveFile {
    Stored(Client, Box<FileContent>),
    Local(File, Box<Metadata>),
}

impl ArchiveFile {
    pub fn size(&self) -> u64 {
        match self {
            ArchiveFile::Stored(_, content) => content.attr().size,
            ArchiveFile::Local(_, found) => found.len(),
        }
    }

    /// Checks that the archive still has this version. Fails with `Conflict` if it has another one.
    pub fn check_unchanged(&self) -> Result<()> {
        let is_unchanged = match self {
            ArchiveFile::Stored(client, content) => {
                match Handle::current().block_on(client.namespace().attr(content.attr().ino)) {
                    Ok(now) => now.version == content.attr().version && now.nlink > 0,
                    Err(error) if error.kind() == ErrorKind::NotFound => false,
                    Err(error) => return Err(error),
                }
            }
            ArchiveFile::Local(file, found) => {
                let now = file.metadata().io(|| "stat it")?;
                now.len() == found.len() && now.modified().ok() == found.modified().ok()
            }
        };
        if is_unchanged { Ok(()) } else { Err(changed()) }
    }
}

/// The error for an archive that another program has changed.
pub fn changed() -> Error {
    Error::new(ErrorKind::Conflict, "was changed or removed while it was unpacked; unpack it again")
}

/// The error of this crate that has passed through a decoder.
pub fn cause_of(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// The position after a seek in `size` bytes. Fails if it is negative.
pub fn sought(to: SeekFrom, position: u64, size: u64) -> io::Result<u64> {
    let position = match to {
        SeekFrom::Start(position) => Some(position),
        SeekFrom::End(by) => size.checked_add_signed(by),
        SeekFrom::Current(by) => position.checked_add_signed(by),
    };
    position.ok_or_else(|| io::Error::other("an offset is outside of the archive"))
}

/// A position in an archive. Its errors contain an [`Error`].
#[derive(Debug)]
pub struct ArchiveCursor {
    file: Arc<ArchiveFile>,
    position: u64,
    buffer: Bytes,
    buffer_start: u64,
    /// Grows with each byte that is read or passed, and shrinks with long jumps.
    ahead_bytes: u64,
    long_jump_bytes: u64,
    is_lazy: bool,
    fetches: VecDeque<(Range<u64>, AbortOnDropHandle<Result<Bytes>>)>,
    progress: Arc<Progress>,
    /// The position up to which `progress` has counted.
    counted: u64,
}

impl ArchiveCursor {
    pub fn new(file: Arc<ArchiveFile>, progress: Arc<Progress>) -> Self {
        ArchiveCursor {
            is_lazy: matches!(&*file, ArchiveFile::Stored(_, content) if content.origin_bytes() > 0),
            file,
            position: 0,
            buffer: Bytes::new(),
            buffer_start: 0,
            ahead_bytes: 0,
            long_jump_bytes: LONG_JUMP_BYTES,
            fetches: VecDeque::new(),
            progress,
            counted: 0,
        }
    }

    /// Saves traffic, at the cost of a round trip for each member of this size. Lazy files ignore it.
    pub(crate) fn jump_from(&mut self, bytes: u64) {
        self.long_jump_bytes = bytes;
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub(super) fn size(&self) -> u64 {
        self.file.size()
    }

    fn count_up_to(&mut self, position: u64) {
        self.progress.bytes.fetch_add(position.saturating_sub(self.counted), Relaxed);
        self.counted = self.counted.max(position);
    }

    /// Fills the buffer with bytes that include the position.
    fn refill(&mut self) -> Result<()> {
        if self.position < self.buffer_start {
            self.ahead_bytes = 0;
            self.fetches.clear();
        }
        self.count_up_to(self.position);
        let (size, read_bytes) = (self.file.size(), (self.ahead_bytes / READS_AHEAD).max(AHEAD_BYTES_MIN));
        let (client, content) = match &*self.file {
            ArchiveFile::Stored(client, content) => (client, content),
            ArchiveFile::Local(file, _) => {
                let mut data = vec![0; read_bytes.min(size - self.position) as usize];
                file.read_exact_at(&mut data, self.position).io(|| "read it")?;
                (self.buffer, self.buffer_start) = (data.into(), self.position);
                return Ok(());
            }
        };
        self.fetches.retain(|(range, _)| range.end > self.position);
        let mut start = self.fetches.back().map_or(self.position, |(range, _)| range.end);
        while start < size.min(self.position + self.ahead_bytes.max(AHEAD_BYTES_MIN)) {
            let offsets = start..size.min(start + read_bytes);
            let (reader, range) = (client.content().without_group(), content.range(offsets.clone())?);
            let fetch = tokio::spawn(async move { reader.read_many(vec![range]).await.remove(0) });
            start = offsets.end;
            self.fetches.push_back((offsets, AbortOnDropHandle::new(fetch)));
        }
        let (range, fetch) = self.fetches.pop_front().expect("the position is inside the file");
        let fetched = Handle::current()
            .block_on(fetch)
            .unwrap_or_else(|error| Err(Error::caused(ErrorKind::Cancelled, "read it", error)));
        (self.buffer, self.buffer_start) = (fetched.inspect_err(|_| self.fetches.clear())?, range.start);
        Ok(())
    }
}

impl BufRead for ArchiveCursor {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.position >= self.file.size() {
            return Ok(&[]);
        }
        if !(self.buffer_start..self.buffer_start + self.buffer.len() as u64).contains(&self.position) {
            self.refill().map_err(io::Error::other)?;
        }
        Ok(&self.buffer[(self.position - self.buffer_start) as usize..])
    }

    fn consume(&mut self, bytes: usize) {
        self.position += bytes as u64;
        let growth = if self.is_lazy { ORIGIN_GROWTH } else { 1 };
        self.ahead_bytes = (self.ahead_bytes + growth * bytes as u64).min(AHEAD_BYTES_MAX);
    }
}

impl Read for ArchiveCursor {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(room)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

impl Seek for ArchiveCursor {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = sought(to, self.position, self.file.size())?;
        let long_jump_bytes = if self.is_lazy { ORIGIN_JUMP_BYTES } else { self.long_jump_bytes };
        match position.saturating_sub(self.position) {
            jump if jump < long_jump_bytes => self.consume(jump as usize),
            jump => self.ahead_bytes = self.ahead_bytes.saturating_sub(jump.saturating_mul(2)),
        }
        self.position = position;
        Ok(position)
    }
}

impl Drop for ArchiveCursor {
    fn drop(&mut self) {
        self.count_up_to(self.file.size());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[tokio::test]
    #[ignore = "long tier"]
    async fn the_content_of_large_members_is_not_fetched() {
        let client = Client::in_memory().await.unwrap();
        let data: Vec<u8> = (0..5u32 << 20).flat_map(u32::to_le_bytes).collect();
        let ino = client.write_file("/a", data.clone()).await.unwrap().ino;
        let file = Arc::new(ArchiveFile::Stored(client.clone(), Box::new(client.content().open(ino).await.unwrap())));
        let read_headers = move || {
            let (mut cursor, mut fetched, mut header) =
                (ArchiveCursor::new(file, Arc::default()), BTreeSet::new(), [0; 512]);
            // Small members up to 1 MiB, then large ones.
            for offset in (0..1 << 20).step_by(4096).chain((1..20).map(|member| member << 20)) {
                cursor.seek(SeekFrom::Start(offset as u64)).unwrap();
                cursor.read_exact(&mut header).unwrap();
                assert_eq!(header, data[offset..offset + 512]);
                fetched.insert((cursor.buffer_start, cursor.buffer_start + cursor.buffer.len() as u64));
                fetched.extend(cursor.fetches.iter().map(|(range, _)| (range.start, range.end)));
            }
            fetched
        };
        let fetched = tokio::task::spawn_blocking(read_headers).await.unwrap();
        let fetched_bytes: u64 = fetched.iter().map(|(start, end)| end - start).sum();
        assert!(fetched.len() < 80 && fetched_bytes < 3 << 20, "{} reads, {fetched_bytes} bytes", fetched.len());
    }
}
