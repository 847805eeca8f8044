//! Files with the I/O traits of `std`. Each has a buffer, so that small calls do not enter the runtime.

use super::host::{HostedValue, RuntimeHost};
use crate::client::{self, File, FileSnapshot, UploadWriter};
use crate::error::Result;
use bytes::Bytes;
use std::io::{self, BufRead, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, AsyncWriteExt};
use torchfs_protocol::meta::Attr;

/// Reads one version of a file, from [`Client::open`](super::Client::open). It is buffered.
#[derive(Debug)]
pub struct FileReader {
    attr: Attr,
    open: HostedValue<(client::FileReader, FileSnapshot)>,
}

/// New content of a file, from [`Client::upload`](super::Client::upload). It is buffered.
///
/// Dropping it [discards the content](client::Upload), which [`Client::sync`](super::Client::sync) or `shutdown` reports. So
/// give a serializer `&mut upload`, and then commit.
#[derive(Debug)]
#[must_use = "only a commit stores it"]
pub struct Upload(HostedValue<UploadWriter>);

/// Writes into a file, from [`Client::create`](super::Client::create). It is buffered.
///
/// Dropping it discards the writes, which [`Client::sync`](super::Client::sync) or `shutdown` reports. So give a serializer
/// `&mut writer`, and then close it.
#[derive(Debug)]
#[must_use = "only closing it stores the writes"]
pub struct FileWriter(HostedValue<(client::FileWriter, File)>);

impl FileReader {
    pub(super) fn new(host: &Arc<RuntimeHost>, file: FileSnapshot) -> Self {
        FileReader { attr: file.attr().clone(), open: host.hosted((file.reader(), file)) }
    }

    /// The attributes of its version.
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// As [`FileSnapshot::read_ranges`]. The position stays.
    pub fn read_ranges(&mut self, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.open.run(|(_, file)| file.read_ranges(ranges))
    }
}

impl Read for FileReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self.open.get().0.buffered() {
            [] => self.open.run(|(reader, _)| reader.read(out)),
            mut buffered => Read::read(&mut buffered, out).inspect(|&bytes| self.consume(bytes)),
        }
    }
}

impl BufRead for FileReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.open.get().0.buffered().is_empty() {
            self.open.run(|(reader, _)| reader.fill_buf())?;
        }
        Ok(self.open.get().0.buffered())
    }

    fn consume(&mut self, bytes: usize) {
        self.open.get().0.consume(bytes);
    }
}

impl Seek for FileReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        Ok(self.open.get().0.seek_now(to)?)
    }
}

impl Upload {
    pub(super) fn new(host: &Arc<RuntimeHost>, upload: client::Upload) -> Self {
        Upload(host.hosted(upload.writer()))
    }

    /// Makes the content durable and visible under its path, as [`Upload::commit`](client::Upload::commit) does.
    pub fn commit(mut self) -> Result<Attr> {
        self.0.run(UploadWriter::commit)
    }

    /// Discards the content on purpose, without a later error.
    pub fn abort(mut self) {
        self.0.end_writer(UploadWriter::abort);
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.0.end_writer(drop);
    }
}

impl Write for Upload {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self.0.get().fill(data)? {
            0 => self.0.run(|writer| writer.write(data)),
            bytes => Ok(bytes),
        }
    }

    /// Does not commit.
    fn flush(&mut self) -> io::Result<()> {
        self.0.run(AsyncWriteExt::flush)
    }
}

impl FileWriter {
    pub(super) fn new(host: &Arc<RuntimeHost>, file: File) -> Self {
        FileWriter(host.hosted((file.writer(), file)))
    }

    /// Stores the writes, as [`File::close`] does.
    pub fn close(mut self) -> Result<Attr> {
        self.0.run(async |(writer, file)| {
            let staged = std::future::poll_fn(|context| writer.poll_stage(context)).await;
            staged.inspect_err(|_| file.clone().abort())?;
            file.clone().close().await
        })
    }

    /// Discards the writes on purpose, as [`File::abort`] does.
    pub fn abort(mut self) {
        self.0.end_writer(|(_, file)| file.abort());
    }
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        self.0.end_writer(drop);
    }
}

impl Write for FileWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        match self.0.get().0.fill(data)? {
            0 => self.0.run(|(writer, _)| writer.write(data)),
            bytes => Ok(bytes),
        }
    }

    /// Does not commit.
    fn flush(&mut self) -> io::Result<()> {
        self.0.run(|(writer, _)| writer.flush())
    }
}

impl Seek for FileWriter {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.run(|(writer, _)| writer.seek(to))
    }
}
