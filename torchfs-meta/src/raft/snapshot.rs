//! Snapshots: the whole state as a sequence of blocks, for a follower or a backup.
//!
//! Layout (integers little-endian): magic `TFSMSNAP`, format version (u32), then blocks. A block is the length of its
//! body (u32), the CRC32C of the body (u32) and the body. The first body is the [`SnapshotMeta`]. Each further body is
//! a run of keys with their values. The last body is empty. Bodies are encoded with postcard.

use super::{TypeConfig, decode, encode};
use crate::kv::{KeyValue, KvRead};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use torchfs_protocol::{Context, Error, ErrorKind, IoContext, Result};

/// The last entry and the membership that a snapshot reflects.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

const MAGIC: &[u8; 8] = b"TFSMSNAP";
const VERSION: u32 = 1;
const HEADER_BYTES: u64 = 12;

/// Maximum number of keys in one block, and its approximate size in bytes.
const BLOCK_KEYS_MAX: usize = 1024;
const BLOCK_BYTES: usize = 1 << 20;

/// Maximum size of a block that a reader accepts: a run of the largest values.
const BLOCK_BYTES_MAX: u32 = 256 << 20;

/// A snapshot. One that Raft takes is only a view of the state, until a method needs its file.
#[derive(Clone, Debug)]
pub struct SnapshotFile {
    path: PathBuf,
    file: Arc<OnceLock<Result<OpenSnapshot>>>,
    view: Option<(Arc<dyn KvRead>, SnapshotMeta)>,
}

/// An open snapshot file. It stays readable after its name is removed.
#[derive(Debug)]
struct OpenSnapshot {
    file: File,
    path: PathBuf,
    /// Where the snapshot begins in the file.
    start: u64,
    bytes: u64,
}

// A view never changes, and the file is complete or missing. So a panic leaves nothing half done.
impl std::panic::UnwindSafe for SnapshotFile {}
impl std::panic::RefUnwindSafe for SnapshotFile {}

impl SnapshotFile {
    /// Opens a file and checks its header.
    /// Fails with [`ErrorKind::Corrupt`] if it is not a snapshot, and [`ErrorKind::Protocol`] if it is of another
    /// format version.
    pub fn open(path: &Path) -> Result<(SnapshotMeta, SnapshotFile)> {
        SnapshotFile::open_at(path, 0)
    }

    /// Opens a snapshot that begins at `start` of a file and ends with it.
    pub fn open_at(path: &Path, start: u64) -> Result<(SnapshotMeta, SnapshotFile)> {
        let (meta, file) = OpenSnapshot::open(path, start)?;
        Ok((meta, SnapshotFile { path: path.to_path_buf(), file: Arc::new(OnceLock::from(Ok(file))), view: None }))
    }

    /// The snapshot of a view. Nothing is written to `path` yet.
    pub(super) fn of_view(view: Arc<dyn KvRead>, meta: SnapshotMeta, path: PathBuf) -> Self {
        SnapshotFile { path, file: Arc::default(), view: Some((view, meta)) }
    }

    /// Produces the bytes of the snapshot of a view, without a file.
    pub(super) fn encoder(&self) -> Result<SnapshotEncoder> {
        let no_view = || Error::new(ErrorKind::InvalidInput, "only snapshots of the present state are encoded");
        let (view, meta) = self.view.as_ref().ok_or_else(no_view)?;
        SnapshotEncoder::new(view.clone(), meta)
    }

    /// Writes the file if it does not exist yet.
    fn file(&self) -> Result<&OpenSnapshot> {
        self.file.get_or_init(|| write(self.encoder()?, &self.path)).as_ref().map_err(Error::clone)
    }

    /// The path at which the file was opened or written.
    pub fn path(&self) -> &Path {
        self.file().map_or(&self.path, |file| &file.path)
    }

    /// Calls `take` with every run of keys in order. Verifies the whole file.
    pub fn for_each(&self, mut take: impl FnMut(Vec<KeyValue>) -> Result<()>) -> Result<()> {
        let file = self.file()?;
        let mut blocks = file.blocks();
        blocks.next_body()?;
        while let Some(body) = blocks.next_body()? {
            take(decode(&body, "a block").context(|| file.name())?)?;
        }
        Ok(())
    }
}

impl OpenSnapshot {
    fn open(path: &Path, start: u64) -> Result<(SnapshotMeta, OpenSnapshot)> {
        let file = File::open(path).io(|| format!("open snapshot {}", path.display()))?;
        let bytes = file.metadata().io(|| format!("open snapshot {}", path.display()))?.len().saturating_sub(start);
        let snapshot = OpenSnapshot { file, path: path.to_path_buf(), start, bytes };
        let mut header = [0; HEADER_BYTES as usize];
        snapshot.read_exact(&mut header, 0)?;
        if &header[..8] != MAGIC {
            return Err(snapshot.corrupt("it does not start like a snapshot"));
        }
        let version = u32::from_le_bytes([header[8], header[9], header[10], header[11]]);
        if version != VERSION {
            let message = format!(
                "snapshot {} has format version {version}, this program reads {VERSION}: use the version that wrote it",
                path.display()
            );
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        let mut blocks = snapshot.blocks();
        let meta = blocks.next_body()?.ok_or_else(|| snapshot.corrupt("it has no description"))?;
        let meta = decode(&meta, "its description").context(|| snapshot.name())?;
        Ok((meta, snapshot))
    }

    fn blocks(&self) -> BlockReader<'_> {
        BlockReader { snapshot: self, at: HEADER_BYTES }
    }

    fn read_exact(&self, bytes: &mut [u8], offset: u64) -> Result<()> {
        match self.file.read_exact_at(bytes, self.start + offset) {
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => Err(self.corrupt("it ends early")),
            other => other.io(|| format!("read snapshot {}", self.path.display())),
        }
    }

    fn corrupt(&self, why: &str) -> Error {
        Error::new(ErrorKind::Corrupt, why).context(self.name())
    }

    fn name(&self) -> String {
        format!("snapshot {}", self.path.display())
    }
}

struct BlockReader<'a> {
    snapshot: &'a OpenSnapshot,
    at: u64,
}

impl BlockReader<'_> {
    /// Returns `None` at the empty block, which must be the end of the file.
    fn next_body(&mut self) -> Result<Option<Vec<u8>>> {
        let mut head = [0; 8];
        self.snapshot.read_exact(&mut head, self.at)?;
        let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
        let checksum = u32::from_le_bytes([head[4], head[5], head[6], head[7]]);
        if len > BLOCK_BYTES_MAX || u64::from(len) > self.snapshot.bytes - self.at {
            return Err(self.snapshot.corrupt("a block has an impossible length"));
        }
        let mut body = vec![0; len as usize];
        self.snapshot.read_exact(&mut body, self.at + 8)?;
        if crc32c::crc32c(&body) != checksum {
            return Err(self.snapshot.corrupt("a block's checksum does not match"));
        }
        self.at += 8 + u64::from(len);
        if len > 0 {
            return Ok(Some(body));
        }
        if self.at == self.snapshot.bytes {
            Ok(None)
        } else {
            Err(self.snapshot.corrupt(
                "it continues after its last \
             block",
            ))
        }
    }
}

/// Produces the bytes of a snapshot in parts.
#[derive(Debug)]
pub(crate) struct SnapshotEncoder {
    /// The view and its next key; `None` after the last block.
    rest: Option<(Arc<dyn KvRead>, Vec<u8>)>,
    encoded: Vec<u8>,
}

impl SnapshotEncoder {
    fn new(view: Arc<dyn KvRead>, meta: &SnapshotMeta) -> Result<Self> {
        let mut encoded = [&MAGIC[..], &VERSION.to_le_bytes()].concat();
        append_block(&mut encoded, &encode(meta)?);
        Ok(SnapshotEncoder { rest: Some((view, Vec::new())), encoded })
    }

    /// Returns the next `bytes_max` bytes, or fewer at the end.
    pub(crate) fn next_part(&mut self, bytes_max: usize) -> Result<Vec<u8>> {
        while self.encoded.len() < bytes_max
            && let Some((view, from)) = &mut self.rest
        {
            let entries = run_of_keys(&**view, from)?;
            if let Some((last, _)) = entries.last() {
                *from = [last.as_slice(), &[0]].concat();
                append_block(&mut self.encoded, &encode(&entries)?);
            } else {
                self.rest = None;
                append_block(&mut self.encoded, &[]);
            }
        }
        let later = self.encoded.split_off(bytes_max.min(self.encoded.len()));
        Ok(std::mem::replace(&mut self.encoded, later))
    }

    /// Whether all bytes were returned.
    pub(crate) fn is_done(&self) -> bool {
        self.rest.is_none() && self.encoded.is_empty()
    }
}

/// Writes a snapshot to a file. It is not synchronised, because the next start of the node removes it.
fn write(mut encoder: SnapshotEncoder, path: &Path) -> Result<OpenSnapshot> {
    let what = || format!("write snapshot {}", path.display());
    let mut file = File::create(path).io(what)?;
    while !encoder.is_done() {
        if let Err(error) = encoder.next_part(BLOCK_BYTES).and_then(|part| file.write_all(&part).io(what)) {
            // The first error matters.
            std::fs::remove_file(path).ok();
            return Err(error);
        }
    }
    Ok(OpenSnapshot::open(path, 0)?.1)
}

fn run_of_keys(view: &dyn KvRead, from: &[u8]) -> Result<Vec<KeyValue>> {
    let mut entries = view.scan(from, &crate::kv::END, BLOCK_KEYS_MAX)?;
    let mut bytes = 0;
    let fits = entries.iter().take_while(|(key, value)| {
        let fits = bytes < BLOCK_BYTES;
        bytes += key.len() + value.len();
        fits
    });
    let count = fits.count();
    entries.truncate(count);
    Ok(entries)
}

fn append_block(encoded: &mut Vec<u8>, body: &[u8]) {
    encoded.extend((body.len() as u32).to_le_bytes());
    encoded.extend(crc32c::crc32c(body).to_le_bytes());
    encoded.extend(body);
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    /// Reads a snapshot file with these bytes.
    fn read(path: &Path, bytes: &[u8]) -> Result<(SnapshotMeta, Vec<KeyValue>)> {
        std::fs::write(path, bytes).expect("writes");
        let (meta, snapshot) = SnapshotFile::open(path)?;
        let mut entries = Vec::new();
        snapshot.for_each(|block| {
            entries.extend(block);
            Ok(())
        })?;
        Ok((meta, entries))
    }

    /// Corrects the checksums of all blocks.
    fn sealed(bytes: &[u8]) -> Vec<u8> {
        let mut sealed = bytes.to_vec();
        let mut at = HEADER_BYTES as usize;
        while let Some(len) = sealed.get(at..at + 8).and_then(|head| head.first_chunk()) {
            let end = at + 8 + u32::from_le_bytes(*len) as usize;
            let Some(checksum) = sealed.get(at + 8..end).map(crc32c::crc32c) else { break };
            sealed[at + 4..at + 8].copy_from_slice(&checksum.to_le_bytes());
            at = end;
        }
        sealed
    }

    #[test]
    #[ignore = "long tier"]
    fn no_bytes_in_a_snapshot_crash_a_node_or_give_another_state() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path().join("1-1.snapshot");
        let read = |bytes: &[u8]| {
            let read = read(&path, bytes);
            read.map_err(|error| assert!(error.to_string().contains(&path.display().to_string()), "{error}"))
        };
        let corpus = Corpus::read("raft_snapshot");
        corpus.fuzz_checksummed(|bytes| read(bytes).ok());
        corpus.fuzz(|bytes| drop(read(&sealed(bytes))));
    }
}
