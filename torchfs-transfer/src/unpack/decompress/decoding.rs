//! Reads and decompresses one file on a blocking thread.

use super::source::{InputLocation, TreeInput};
use crate::local_tree::open_source;
use crate::unpack::archive_file::{ArchiveCursor, ArchiveFile, cause_of};
use crate::unpack::format::{ArchiveFormat, refusal};
use crate::unpack::streams::decompressed;
use crate::unpack::windows::DecoderTurn;
use bytes::{Buf, Bytes};
use futures::TryStreamExt;
use futures::stream::BoxStream;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use torchfs_core::{Client, Error, ErrorKind, IoContext, Progress, Result};

const CHUNK_BYTES: usize = 512 << 10;
const CHUNKS_AHEAD: usize = 8;

/// The first bytes of a file that tell its format.
const START_BYTES: u64 = 64;

/// The empty block that ends a file of bgzip. Each block has its bytes 10 to 15.
const BGZIP_END: [u8; 28] = *b"\x1f\x8b\x08\x04\0\0\0\0\0\xff\x06\0BC\x02\0\x1b\0\x03\0\0\0\0\0\0\0\0\0";

/// Returns the plain bytes, and the task that reports whether they are complete. Dropping the receiver ends it.
pub fn start(
    client: Client,
    input: &TreeInput,
    progress: Arc<Progress>,
    turn: DecoderTurn,
) -> (mpsc::Receiver<Bytes>, JoinHandle<Result<()>>) {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let mut decoder = InputDecoder { sender, is_compressed: input.is_compressed(), turn };
    let location = input.location.clone();
    (chunks, tokio::task::spawn_blocking(move || decoder.run(client, location, progress)))
}

struct InputDecoder {
    sender: mpsc::Sender<Bytes>,
    is_compressed: bool,
    turn: DecoderTurn,
}

impl InputDecoder {
    fn run(&mut self, client: Client, location: InputLocation, progress: Arc<Progress>) -> Result<()> {
        let file = Arc::new(match location {
            InputLocation::Stored(ino) => {
                let content = Handle::current().block_on(client.content().open(ino))?;
                ArchiveFile::Stored(client, Box::new(content))
            }
            InputLocation::Local(tree, path) => {
                let (directory, name) = tree.locate(&path)?;
                let file = open_source(directory, Path::new(name), &path)?;
                let found = file.metadata().io(|| "stat it")?;
                ArchiveFile::Local(file, Box::new(found))
            }
            InputLocation::Object(objects, object) => {
                let pieces = objects.stream(&object, 0..object.size);
                let reader = BlockingObjectReader { pieces, piece: Bytes::new(), progress };
                return self
                    .send(&mut BufReader::with_capacity(CHUNK_BYTES, reader))
                    .map_err(|error| explained(&error));
            }
        });
        let sent = self.send(&mut ArchiveCursor::new(file.clone(), progress));
        file.check_unchanged()?;
        sent.map_err(|error| explained(&error))
    }

    fn send(&mut self, input: &mut dyn BufRead) -> io::Result<()> {
        let mut start = Vec::new();
        input.take(START_BYTES).read_to_end(&mut start)?;
        let format = if self.is_compressed { compression_of(&start)? } else { ArchiveFormat::Unknown };
        self.turn.reserve(if self.is_compressed { &start } else { &[] });
        let mut input = TailReader { input: Read::chain(start.as_slice(), input), tail: Vec::new() };
        self.send_all(decompressed(format, BufReader::with_capacity(CHUNK_BYTES, &mut input))?)?;

        let is_bgzip = format == ArchiveFormat::Gzip && start.get(10..16) == BGZIP_END.get(10..16) && start[3] == 4;
        if is_bgzip && !input.tail.ends_with(&BGZIP_END) {
            let message = "is truncated: it lacks the end marker of bgzip. If its writer made none, use `gzip -dc`";
            return Err(io::Error::other(Error::new(ErrorKind::Corrupt, message)));
        }
        Ok(())
    }

    fn send_all(&self, mut plain: impl Read) -> io::Result<()> {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            if plain.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? == 0 {
                return Ok(());
            }
            self.sender.blocking_send(chunk.into()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
    }
}

fn compression_of(start: &[u8]) -> io::Result<ArchiveFormat> {
    match ArchiveFormat::of(start) {
        format if format.is_compressed_stream() => Ok(format),
        ArchiveFormat::Unsupported(_) => Err(refusal(start)),
        _ if start.is_empty() => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Err(io::Error::other(format!(
            "it is not gzip, zstd, bzip2 or xz, and begins with '{}'",
            start.escape_ascii()
        ))),
    }
}

fn explained(error: &io::Error) -> Error {
    match cause_of(error) {
        Some(cause) => cause.clone(),
        None if error.kind() == io::ErrorKind::UnexpectedEof => Error::new(ErrorKind::Corrupt, "is truncated"),
        None => Error::new(ErrorKind::Corrupt, format!("is damaged: {error}")),
    }
}

/// Remembers the last bytes of its input.
struct TailReader<R> {
    input: R,
    tail: Vec<u8>,
}

impl<R: Read> Read for TailReader<R> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        let bytes = self.input.read(room)?;
        self.tail.extend_from_slice(&room[bytes.saturating_sub(BGZIP_END.len())..bytes]);
        self.tail.drain(..self.tail.len().saturating_sub(BGZIP_END.len()));
        Ok(bytes)
    }
}

struct BlockingObjectReader {
    pieces: BoxStream<'static, Result<Bytes>>,
    piece: Bytes,
    progress: Arc<Progress>,
}

impl Read for BlockingObjectReader {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() {
            let next = Handle::current().block_on(self.pieces.try_next()).map_err(io::Error::other)?;
            let Some(piece) = next else { return Ok(0) };
            self.progress.bytes.fetch_add(piece.len() as u64, Relaxed);
            self.piece = piece;
        }
        (&mut self.piece).reader().read(room)
    }
}
