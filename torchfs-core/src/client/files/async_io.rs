//! [`FileReader`] and [`FileWriter`]: open files with the I/O traits of tokio.

use super::bound::BoundVersion;
use crate::client::{File, OpenMode};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::Version;
use bytes::{Buf, Bytes, BytesMut};
use std::io::{self, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio_util::sync::ReusableBoxFuture;

/// Bytes that are read or written at a time, however small the caller's buffers are.
const BUFFER_BYTES: usize = 1024 * 1024;

/// Bytes that are read at least after a seek.
const SEEK_BYTES_MIN: usize = 4096;

type Operation<T> = ReusableBoxFuture<'static, Result<T>>;

/// Reads a file from its beginning. Buffered, so small reads are fast. After a seek, it fetches what is asked, and
/// then more with each read in sequence. A cancelled read loses no bytes.
///
/// If the file is open for reading only, the reader keeps the content that it began with, and follows only appends. Ten
/// minutes after that content was overwritten, reads may fail with `Stale`. It sees all changes if the file has been
/// [locked](File::lock), or if this client had uncommitted ones when the reader was made.
#[derive(Debug)]
pub struct FileReader {
    file: File,
    bound: Option<Arc<BoundVersion>>,
    /// Offset of the first byte in the buffer.
    position: u64,
    buffer: Bytes,
    read: Option<Operation<Bytes>>,
    /// The least length of the next read.
    read_bytes: usize,
    /// What the file had when the buffer was requested.
    seen: (Version, u64),
}

/// Writes to a file. `flush` shows the written bytes to other clones of the [`File`]; `shutdown` flushes and
/// [commits](File::commit).
///
/// After a drop without `shutdown`, the written bytes are uncommitted writes of the file, as after [`File::write_at`].
#[derive(Debug)]
pub struct FileWriter {
    file: File,
    /// Offset of the first byte in the buffer.
    position: u64,
    buffer: BytesMut,
    /// Tells the client that it has bytes that are not staged.
    unstaged: Option<Arc<()>>,
    write: Option<RunningWrite>,
    commit: Option<Operation<()>>,
}

#[derive(Debug)]
struct RunningWrite {
    offset: u64,
    data: Bytes,
    done: Operation<()>,
}

impl File {
    /// A reader that begins at offset 0.
    ///
    /// ```
    /// # async fn example(client: &torchfs_core::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut reader = client.open("/photo.jpg").await?.reader();
    /// let mut target = tokio::fs::File::create("photo.jpg").await?;
    /// tokio::io::copy_buf(&mut reader, &mut target).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reader(&self) -> FileReader {
        self.reader_of(BoundVersion::following(self).filter(|_| self.mode == OpenMode::Read))
    }

    pub(in crate::client) fn reader_of(&self, bound: Option<BoundVersion>) -> FileReader {
        FileReader {
            file: self.clone(),
            bound: bound.map(Arc::new),
            position: 0,
            buffer: Bytes::new(),
            read: None,
            read_bytes: BUFFER_BYTES,
            seen: self.revision(),
        }
    }

    /// A writer that begins at offset 0, or at the end of the file if it was opened with
    /// [`append`](crate::client::OpenOptions::append).
    ///
    /// ```
    /// use tokio::io::AsyncWriteExt;
    /// # async fn example(client: &torchfs_core::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut source = tokio::fs::File::open("photo.jpg").await?;
    /// let mut writer = client.create("/photo.jpg").await?.writer();
    /// tokio::io::copy(&mut source, &mut writer).await?;
    /// writer.shutdown().await?; // Commits.
    /// # Ok(())
    /// # }
    /// ```
    pub fn writer(&self) -> FileWriter {
        let position = if self.mode == OpenMode::Append { self.attr().size } else { 0 };
        FileWriter { file: self.clone(), position, buffer: BytesMut::new(), unstaged: None, write: None, commit: None }
    }

    /// Changes whenever the content does.
    fn revision(&self) -> (Version, u64) {
        let state = self.open.state();
        (state.latest.attr.version, state.changes)
    }
}

/// The offset to which a seek from `position` leads.
fn seek_target(position: u64, size: u64, to: SeekFrom) -> Result<u64> {
    let (base, distance) = match to {
        SeekFrom::Start(offset) => return Ok(offset),
        SeekFrom::Current(distance) => (position, distance),
        SeekFrom::End(distance) => (size, distance),
    };
    let outside = || Error::new(ErrorKind::InvalidInput, format!("no offset is {distance} bytes from {base}"));
    base.checked_add_signed(distance).ok_or_else(outside)
}

impl FileReader {
    pub(crate) fn buffered(&self) -> &[u8] {
        &self.buffer
    }

    pub(crate) fn seek_now(&mut self, to: SeekFrom) -> Result<u64> {
        let size = self.bound().map_or_else(|| self.file.attr().size, |bound| bound.size(&self.file));
        let (target, is_current) = (seek_target(self.position, size, to)?, self.seen == self.file.revision());
        match target.checked_sub(self.position).filter(|skipped| is_current && *skipped <= self.buffer.len() as u64) {
            Some(skipped) => self.buffer.advance(skipped as usize),
            None => (self.buffer, self.read, self.read_bytes) = (Bytes::new(), None, SEEK_BYTES_MIN),
        }
        self.position = target;
        Ok(target)
    }

    /// The holder of a lock reads what the previous one wrote.
    fn bound(&self) -> Option<&Arc<BoundVersion>> {
        self.bound.as_ref().filter(|_| self.file.reader.lock.get().is_none())
    }

    fn poll_fill(&mut self, context: &mut Context<'_>, wanted: usize) -> Poll<io::Result<&[u8]>> {
        if self.buffer.is_empty() {
            let bound = self.bound().cloned();
            let FileReader { file, position, buffer, read, read_bytes, seen, .. } = self;
            let read_next = || {
                let (file, offset) = (file.clone(), *position);
                // No read passes a multiple of the buffer's length, which the units of caches and readahead are.
                let len = wanted.max(*read_bytes).min(BUFFER_BYTES - offset as usize % BUFFER_BYTES);
                (*read_bytes, *seen) = ((2 * len).max(*read_bytes), file.revision());
                let home = file.client.home().clone();
                Operation::new(home.run(async move {
                    match bound {
                        Some(bound) => bound.read_at(&file, offset, len).await,
                        None => file.read_at(offset, len).await,
                    }
                }))
            };
            let done = ready!(read.get_or_insert_with(read_next).poll(context));
            *read = None;
            *buffer = done?;
        }
        Poll::Ready(Ok(&self.buffer))
    }
}

impl AsyncBufRead for FileReader {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        self.get_mut().poll_fill(context, 0)
    }

    fn consume(mut self: Pin<&mut Self>, bytes: usize) {
        self.buffer.advance(bytes);
        self.position += bytes as u64;
    }
}

impl AsyncRead for FileReader {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let available = ready!(self.poll_fill(context, out.remaining()))?;
        let len = available.len().min(out.remaining());
        out.put_slice(&available[..len]);
        self.consume(len);
        Poll::Ready(Ok(()))
    }
}

impl AsyncSeek for FileReader {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        Ok(self.seek_now(to).map(drop)?)
    }

    fn poll_complete(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<u64>> {
        Poll::Ready(Ok(self.position))
    }
}

impl FileWriter {
    /// Takes as many bytes as the buffer has room for.
    pub(crate) fn fill(&mut self, data: &[u8]) -> Result<usize> {
        let data = &data[..data.len().min(BUFFER_BYTES - self.buffer.len())];
        let begin = self.position + self.buffer.len() as u64;
        self.file.check_change(begin.checked_add(data.len() as u64))?;
        self.buffer.extend_from_slice(data);
        if !data.is_empty() {
            self.unstaged.get_or_insert_with(|| self.file.open.buffers.clone());
        }
        Ok(data.len())
    }

    /// Stages the buffer and waits until nothing is left to stage.
    pub(crate) fn poll_stage(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        loop {
            if let Some(write) = &mut self.write {
                let done = ready!(write.done.poll(context));
                self.write = None;
                done?;
            }
            if self.buffer.is_empty() {
                self.unstaged = None;
                return Poll::Ready(Ok(()));
            }
            let (file, offset, data) = (self.file.clone(), self.position, self.buffer.split().freeze());
            self.position += data.len() as u64;
            let staged = data.clone();
            let done = Operation::new(async move {
                // Without these bytes, a later commit would store a file with a gap.
                file.write_at(offset, staged).await.inspect_err(|error| file.write_lost(error.clone()))
            });
            self.write = Some(RunningWrite { offset, data, done });
        }
    }

    /// Stages everything at once, on this thread.
    fn stage_now(&mut self) -> Result<()> {
        if let Some(write) = self.write.take() {
            self.file.stage_now(write.offset, &write.data)?;
        }
        let data = self.buffer.split();
        self.file.stage_now(self.position, &data)?;
        self.position += data.len() as u64;
        Ok(())
    }
}

impl AsyncWrite for FileWriter {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.buffer.len() >= BUFFER_BYTES {
            ready!(self.poll_stage(context))?;
        }
        Poll::Ready(Ok(self.fill(data)?))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_stage(context).map_err(io::Error::from)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_stage(context))?;
        let FileWriter { file, commit, .. } = self.get_mut();
        let begin = || {
            let file = file.clone();
            Operation::new(async move { file.commit().await.map(drop) })
        };
        let committed = ready!(commit.get_or_insert_with(begin).poll(context));
        *commit = None;
        Poll::Ready(committed.map_err(io::Error::from))
    }
}

impl AsyncSeek for FileWriter {
    fn start_seek(mut self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        self.stage_now()?;
        self.position = seek_target(self.position, self.file.attr().size, to)?;
        Ok(())
    }

    /// Callers of `start_seek` call this before, so that nothing is left to stage.
    fn poll_complete(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<u64>> {
        ready!(self.poll_stage(context))?;
        Poll::Ready(Ok(self.position))
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let Err(error) = self.stage_now() {
            self.file.open.state().record_refusal(0..u64::MAX, error.clone());
            self.file.write_lost(error);
        } else if std::thread::panicking() && self.file.open.state().drops_content() {
            // A clone of the file may outlast the panic.
            self.file
                .write_lost(Error::new(ErrorKind::Io, "a writer has panicked before the new content was complete"));
        }
    }
}
