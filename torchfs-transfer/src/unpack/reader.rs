//! Reads one archive on a blocking thread: opens it, recognizes its format by its first bytes, and words its errors.

use super::archive_file::{ArchiveCursor, ArchiveFile, cause_of};
use super::format::ArchiveFormat;
use super::group::MemberSender;
use super::options::ArchiveSource;
use super::tar_format::{self, TarInput};
use super::windows::DecoderTurn;
use super::zip_index::{ZipIndex, split_archive};
use super::{streams, zip_format};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::runtime::Handle;
use torchfs_core::{Client, Error, ErrorKind, IoContext, Progress, Result};
use torchfs_protocol::text::printable;

/// The buffer behind a pipe or a decompressor.
const BUFFER_BYTES: usize = 128 << 10;

/// Sends the members of an archive. Those before a failure are sent too, unless they may be damaged.
/// Fails if the archive cannot be read to its end.
pub fn read(client: &Client, archive: &ArchiveSource, mut sender: MemberSender, mut turn: DecoderTurn) -> Result<()> {
    let progress = sender.progress().clone();
    let (format, result) = match open(client, archive, &progress)? {
        OpenArchive::File(file) => read_file(Arc::new(file), &mut sender, &mut turn),
        OpenArchive::Pipe(pipe) => read_pipe(CountedPipe { pipe, progress }, &mut sender, &mut turn),
    }
    .map_err(|error| explained(error, &sender))?;
    let Err(error) = result else { return sender.send().map_err(|error| explained(error, &sender)) };
    // A compressed stream has its checksums behind the members that they cover.
    let is_suspect =
        format.is_compressed_stream() && error.kind() != io::ErrorKind::UnexpectedEof && cause_of(&error).is_none();
    let sent = if is_suspect || sender.is_empty() { sender.check_file() } else { sender.send() };
    let error = explained(sent.err().unwrap_or(error), &sender);
    match is_suspect && sender.has_sent {
        true => Err(Error::new(error.kind(), format!("{error}; files that were unpacked from it may be damaged too"))),
        false => Err(error),
    }
}

enum OpenArchive {
    File(ArchiveFile),
    Pipe(File),
}

fn open(client: &Client, archive: &ArchiveSource, progress: &Progress) -> Result<OpenArchive> {
    let mut file = match archive {
        ArchiveSource::Stored(path) => {
            let content =
                Handle::current().block_on(async { client.content().open(client.stat(path).await?.ino).await });
            return Ok(OpenArchive::File(ArchiveFile::Stored(client.clone(), Box::new(content?))));
        }
        ArchiveSource::Local(path) => File::open(path).io(|| "open it")?,
        ArchiveSource::Stdin => File::from(io::stdin().as_fd().try_clone_to_owned().io(|| "open it")?),
    };
    let found = file.metadata().io(|| "stat it")?;
    if !found.is_file() || file.stream_position().io(|| "stat it")? > 0 {
        return Ok(OpenArchive::Pipe(file));
    }
    if *archive == ArchiveSource::Stdin {
        progress.bytes_total.fetch_add(found.len(), Relaxed);
    }
    Ok(OpenArchive::File(ArchiveFile::Local(file, Box::new(found))))
}

/// Returns the format, and the result of reading the members.
fn read_file(
    file: Arc<ArchiveFile>,
    sender: &mut MemberSender,
    turn: &mut DecoderTurn,
) -> io::Result<(ArchiveFormat, io::Result<()>)> {
    sender.file = Some(file.clone());
    let mut cursor = ArchiveCursor::new(file.clone(), sender.progress().clone());
    let start = tar_format::read_block(&mut cursor)?;
    let format = ArchiveFormat::of(&start);
    turn.reserve(&start);
    cursor.rewind()?;
    // A self-extracting zip archive begins with a program, and a later volume with any bytes.
    if matches!(format, ArchiveFormat::Zip | ArchiveFormat::Unknown) {
        let mut entries = ArchiveCursor::new(file.clone(), Arc::default());
        match ZipIndex::find(&mut entries) {
            Ok(Some(index)) => return Ok((ArchiveFormat::Zip, zip_format::read(&index, entries, cursor, sender))),
            _ if start.starts_with(b"PK\x07\x08") => return Err(split_archive("first")),
            Err(error) => return Err(error),
            Ok(None) if format == ArchiveFormat::Zip => {
                let message = "is truncated or damaged: the index at the end of the zip archive is missing";
                return Err(io::Error::other(Error::new(ErrorKind::Corrupt, message)));
            }
            Ok(None) => {}
        }
    }
    let result = match (format, &*file) {
        // The stripes of another erasure code would not give the files the redundancy of their directory.
        (ArchiveFormat::Tar, ArchiveFile::Stored(_, content))
            if content
                .stripe_extents()
                .is_ok_and(|all| all.iter().all(|(_, stripe)| stripe.shape.profile == sender.profile))
                && content.range(0..file.size()).map_err(io::Error::other)?.shared_extents(0).is_some() =>
        {
            tar_format::read(TarInput::Shared(cursor, content), sender)
        }
        _ => read_stream(format, cursor, sender),
    };
    Ok((format, result))
}

/// As [`read_file`].
fn read_pipe(
    mut pipe: CountedPipe,
    sender: &mut MemberSender,
    turn: &mut DecoderTurn,
) -> io::Result<(ArchiveFormat, io::Result<()>)> {
    let start = tar_format::read_block(&mut pipe)?;
    let format = ArchiveFormat::of(&start);
    turn.reserve(&start);
    Ok((format, read_stream(format, BufReader::with_capacity(BUFFER_BYTES, start.as_slice().chain(pipe)), sender)))
}

fn read_stream(format: ArchiveFormat, input: impl BufRead, sender: &mut MemberSender) -> io::Result<()> {
    if format == ArchiveFormat::Zip {
        let message = "a zip archive cannot be read from a pipe, because its index is at its end; save it first";
        return Err(io::Error::other(Error::new(ErrorKind::InvalidInput, message)));
    }
    let plain = streams::decompressed(format, input)?;
    tar_format::read(TarInput::Streamed(&mut BufReader::with_capacity(BUFFER_BYTES, plain)), sender)
}

/// Errors of formats and decoders mean damage.
fn explained(error: io::Error, sender: &MemberSender) -> Error {
    if let Some(cause) = cause_of(&error) {
        return cause.clone();
    }
    let place = sender.latest_name.as_ref().map(|name| format!(" in or after the member '{}'", printable(name)));
    let place = place.unwrap_or_default();
    match error.kind() {
        io::ErrorKind::UnexpectedEof => Error::new(ErrorKind::Corrupt, format!("is truncated{place}")),
        _ => Error::new(ErrorKind::Corrupt, format!("is damaged{place}: {error}")),
    }
}

/// A pipe whose bytes count as progress.
struct CountedPipe {
    pipe: File,
    progress: Arc<Progress>,
}

impl Read for CountedPipe {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let bytes = rustix::io::retry_on_intr(|| rustix::io::read(&self.pipe, &mut *room));
        let bytes = bytes.io(|| "read it").map_err(io::Error::other)?;
        self.progress.bytes_total.fetch_add(bytes as u64, Relaxed);
        self.progress.bytes.fetch_add(bytes as u64, Relaxed);
        Ok(bytes)
    }
}
