//! Reads and decompresses one file on a blocking thread.

use super::source::{InputLocation, TreeInput};
use crate::local_tree::open_source;
use crate::unpack::archive_file::{ArchiveCursor, ArchiveFile, cause_of};
use crate::unpack::format::{ArchiveFormat, refusal};
use crate::unpack::streams::decompressed;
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

/// Returns the plain bytes, and the task that reports whether they are complete. Dropping the receiver ends it.
pub fn start(
    client: Client,
    input: &TreeInput,
    progress: Arc<Progress>,
) -> (mpsc::Receiver<Bytes>, JoinHandle<Result<()>>) {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    let decoder = InputDecoder { sender, is_compressed: input.is_compressed() };
    let location = input.location.clone();
    (chunks, tokio::task::spawn_blocking(move || decoder.run(client, location, progress)))
}

struct InputDecoder {
    sender: mpsc::Sender<Bytes>,
    is_compressed: bool,
}

impl InputDecoder {
    fn run(&self, client: Client, location: InputLocation, progress: Arc<Progress>) -> Result<()> {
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

    fn send(&self, input: &mut dyn BufRead) -> io::Result<()> {
        let mut start = Vec::new();
        input.take(START_BYTES).read_to_end(&mut start)?;
        let format = if self.is_compressed { compression_of(&start)? } else { ArchiveFormat::Unknown };
        let mut plain = decompressed(format, Read::chain(start.as_slice(), input))?;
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
