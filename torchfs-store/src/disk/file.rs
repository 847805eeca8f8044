//! One shard file: written once, read in whole blocks, verified on every read.
//!
//! All functions block, except [`read_cached`], which never waits for the disk. No descriptor outlives a call.

use super::direct::DirectWriter;
use super::format::{HEADER_BYTES, ShardHeader};
use rustix::buffer::spare_capacity;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::{Errno, ReadWriteFlags};
use std::cell::OnceCell;
use std::fs::File;
use std::io::{IoSlice, IoSliceMut};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use torchfs_core::checksum::{block_checksums, verify_blocks};
use torchfs_core::integrity::{ReadKey, ShardHash, block_hashes};
use torchfs_core::layout::widen_to_blocks;
use torchfs_core::settings::BLOCK_BYTES;
use torchfs_core::shard::ShardBlocks;
use torchfs_core::{ClusterId, Context, Error, ErrorKind, IoContext, Result, ShardId};

/// The identity that a shard file must have in its header.
#[derive(Clone, Copy, Debug)]
pub struct ShardIdentity {
    /// The cluster of this node.
    pub cluster: ClusterId,
    /// The shard id in the file's name.
    pub shard: ShardId,
}

/// Whether a read waits for bytes that are not in the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    ForDisk,
    Never,
}

/// Writes a new file without making it durable.
///
/// # Errors
/// I/O errors. The file may then exist in part.
pub fn write(path: &Path, head: &[u8], data: &[u8], direct: &DirectWriter) -> Result<File> {
    let file = File::create_new(path).io(|| format!("make {}", path.display()))?;
    let mut written = direct.write(&file, [head, data]).io(|| format!("write {}", path.display()))?;
    while written < head.len() + data.len() {
        let slices =
            [IoSlice::new(&head[written.min(head.len())..]), IoSlice::new(&data[written.saturating_sub(head.len())..])];
        match rustix::io::pwritev(&file, &slices, written as u64) {
            Ok(0) => {
                return Err(Error::new(ErrorKind::Io, format!("write {}: no bytes were accepted", path.display())));
            }
            Ok(count) => written += count,
            Err(Errno::INTR) => {}
            Err(error) => return Err(Error::io(format!("write {}", path.display()), error.into())),
        }
    }
    Ok(file)
}

/// Reads and checks the header, and compares the file's length with it.
///
/// # Errors
/// `NotFound`, `Corrupt`, `Protocol`, or I/O errors.
pub fn read_header(path: &Path, expected: ShardIdentity) -> Result<ShardHeader> {
    match ShardFile::open(path, expected, Wait::ForDisk) {
        Ok(file) => Ok(file.header),
        Err(failure) => Err(failure.into_error(path)),
    }
}

/// The part of a shard that a read returns.
#[derive(Clone, Debug)]
pub enum ShardPart {
    /// The blocks that cover this range.
    Data(Range<u32>),
    /// The chunks that cover this range, with their proof.
    ProvenChunks(Range<u32>),
    /// The block hashes, as if they were one block.
    BlockHashes,
}

/// A read of a part of a shard.
#[derive(Clone, Debug)]
pub struct ShardPartRead {
    /// What it returns.
    pub part: ShardPart,
    /// The key of a client with a scope. It is checked against the same open file that the part comes from.
    pub key: Option<ReadKey>,
}

/// Reads parts of a shard with one open.
///
/// # Errors
/// `NotFound`, also for the block hashes of a shard of one block. `InvalidInput` for a range outside the shard,
/// `PermissionDenied` for a wrong key, `Corrupt`, `Protocol`, or I/O errors.
pub fn read(path: &Path, expected: ShardIdentity, parts: &[ShardPartRead]) -> Vec<Result<ShardBlocks>> {
    match ShardFile::open(path, expected, Wait::ForDisk).map_err(|failure| failure.into_error(path)) {
        Ok(file) => parts.iter().map(|part| file.part(part).map_err(|failure| failure.into_error(path))).collect(),
        Err(error) => vec![Err(error); parts.len()],
    }
}

/// Like [`read`], for the first parts whose bytes are all in the page cache. It ends at a read that would wait for the
/// disk, or fails.
pub fn read_cached(path: &Path, expected: ShardIdentity, parts: &[ShardPartRead]) -> Vec<Result<ShardBlocks>> {
    let certain = |failure| match failure {
        // EAGAIN: the read would wait. EINVAL, EOPNOTSUPP, ENOSYS and EPERM: the kernel, the file system or a seccomp
        // profile lacks such reads. `read` needs none of them, and reports all other errors.
        ReadError::Os(errno) if errno != Errno::NOENT => None,
        failure => Some(Err(failure.into_error(path))),
    };
    match ShardFile::open(path, expected, Wait::Never) {
        Ok(file) => parts.iter().map_while(|part| file.part(part).map_or_else(certain, |it| Some(Ok(it)))).collect(),
        Err(failure) => certain(failure).map_or_else(Vec::new, |error| vec![error; parts.len()]),
    }
}

/// Reads the whole shard. Verifies its stored block hashes too.
///
/// # Errors
/// See [`read`].
pub fn read_all(path: &Path, expected: ShardIdentity) -> Result<ShardBlocks> {
    let read = || {
        let file = ShardFile::open(path, expected, Wait::ForDisk)?;
        file.stored_hashes()?;
        file.blocks(&(0..u32::MAX))
    };
    read().map_err(|failure: ReadError| failure.into_error(path))
}

/// An error that keeps its errno.
enum ReadError {
    Os(Errno),
    Other(Error),
}

impl From<Errno> for ReadError {
    fn from(errno: Errno) -> Self {
        ReadError::Os(errno)
    }
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        ReadError::Other(error)
    }
}

impl ReadError {
    fn into_error(self, path: &Path) -> Error {
        match self {
            ReadError::Other(error) => error.context(path.display()),
            ReadError::Os(errno) => Error::io(format!("read {}", path.display()), errno.into()),
        }
    }
}

/// An open file with a verified header.
struct ShardFile {
    file: OwnedFd,
    header: ShardHeader,
    wait: Wait,
    hashes: OnceCell<Vec<u8>>,
    hash: OnceCell<ShardHash>,
}

impl ShardFile {
    fn open(path: &Path, expected: ShardIdentity, wait: Wait) -> Result<Self, ReadError> {
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW;
        let file = match wait {
            Wait::ForDisk => rustix::fs::openat(CWD, path, flags, Mode::empty())?,
            Wait::Never => rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::CACHED)?,
        };
        let file_bytes = rustix::fs::fstat(&file)?.st_size as u64;
        if file_bytes < HEADER_BYTES as u64 {
            return Err(corrupt(format!("it has {file_bytes} bytes, less than a header")).into());
        }
        let head = read_at(&file, 0, HEADER_BYTES, wait)?;
        let mut fixed = [0; HEADER_BYTES];
        fixed.copy_from_slice(&head);
        let header = ShardHeader::decode(&fixed)?;
        check_header(&header, expected, file_bytes)?;
        Ok(ShardFile { file, header, wait, hashes: OnceCell::new(), hash: OnceCell::new() })
    }

    fn part(&self, read: &ShardPartRead) -> Result<ShardBlocks, ReadError> {
        if let Some(key) = &read.key {
            key.check(self.header.shard, &self.hash()?)?;
        }
        match &read.part {
            ShardPart::Data(range) => self.blocks(range),
            ShardPart::ProvenChunks(range) => self.proven_chunks(range),
            ShardPart::BlockHashes => self.block_hashes(),
        }
    }

    /// Reads and verifies the blocks that cover `range`.
    fn blocks(&self, range: &Range<u32>) -> Result<ShardBlocks, ReadError> {
        let header = &self.header;
        if range.start >= header.bytes || range.is_empty() {
            let message = format!("range {range:?} of shard {} of {} bytes", header.shard, header.bytes);
            return Err(Error::new(ErrorKind::InvalidInput, message).into());
        }
        let blocks = widen_to_blocks(range, header.bytes);
        let offset = header.data_offset() as u64 + u64::from(blocks.start);
        let data = read_at(&self.file, offset, blocks.len(), self.wait)?;
        let first = blocks.start as usize / BLOCK_BYTES;
        let checksums = header.checksums[first..first + data.len().div_ceil(BLOCK_BYTES)].to_vec();
        verify_blocks(&data, &checksums).context(|| format!("from byte {}", blocks.start))?;
        Ok(ShardBlocks { offset: blocks.start, data: data.into(), checksums })
    }

    /// Reads and verifies the block hashes. `None` in a file of format 1.
    fn stored_hashes(&self) -> Result<Option<Vec<u8>>, ReadError> {
        let Some(checksum) = self.header.hashes_checksum else { return Ok(None) };
        let hashes = read_at(&self.file, HEADER_BYTES as u64, self.header.data_offset() - HEADER_BYTES, self.wait)?;
        verify_blocks(&hashes, &[checksum]).context(|| "block hashes")?;
        Ok(Some(hashes))
    }

    /// Returns the block hashes: none for a shard of one block. For a file of format 1, they are computed from the data.
    fn hashes(&self) -> Result<Vec<u8>, ReadError> {
        match self.stored_hashes()? {
            Some(hashes) => Ok(hashes),
            None if self.header.checksums.len() == 1 => Ok(Vec::new()),
            // This takes too long for a thread that must not wait.
            None if self.wait == Wait::Never => Err(Errno::AGAIN.into()),
            None => Ok(block_hashes(&self.blocks(&(0..u32::MAX))?.data)),
        }
    }

    /// [`ShardFile::hashes`], read once.
    fn known_hashes(&self) -> Result<&[u8], ReadError> {
        let hashes = match self.hashes.get() {
            Some(hashes) => hashes,
            None => self.hashes().map(|hashes| self.hashes.get_or_init(|| hashes))?,
        };
        Ok(hashes.as_slice())
    }

    /// Returns the hash of the shard, from its block hashes or from its only block.
    fn hash(&self) -> Result<ShardHash, ReadError> {
        if let Some(hash) = self.hash.get() {
            return Ok(*hash);
        }
        let computed = self.known_hashes().and_then(|hashes| match ShardHash::of_block_hashes(hashes) {
            Some(hash) => Ok(hash),
            None => self.blocks(&(0..u32::MAX)).map(|whole| ShardHash::of(&whole.data)),
        });
        match computed {
            Ok(hash) => Ok(*self.hash.get_or_init(|| hash)),
            // The message would show checksums of the content to a client that may have no key.
            Err(ReadError::Other(error)) if error.kind() == ErrorKind::Corrupt => {
                Err(corrupt("the bytes from which its hash follows are damaged".to_owned()).into())
            }
            Err(failure) => Err(failure),
        }
    }

    fn proven_chunks(&self, range: &Range<u32>) -> Result<ShardBlocks, ReadError> {
        let hashes = self.known_hashes()?;
        Ok(self.blocks(range)?.into_proven_chunks(range, hashes)?)
    }

    fn block_hashes(&self) -> Result<ShardBlocks, ReadError> {
        let hashes = self.hashes()?;
        if hashes.is_empty() {
            let message = format!("shard {} has one block and no block hashes", self.header.shard);
            return Err(Error::new(ErrorKind::NotFound, message).into());
        }
        Ok(ShardBlocks { offset: 0, checksums: block_checksums(&hashes), data: hashes.into() })
    }
}

fn check_header(header: &ShardHeader, expected: ShardIdentity, file_bytes: u64) -> Result<()> {
    if header.cluster != expected.cluster {
        return Err(corrupt(format!("it belongs to cluster {}, expected {}", header.cluster, expected.cluster)));
    }
    if header.shard != expected.shard {
        return Err(corrupt(format!("it holds shard {}", header.shard)));
    }
    let expected_bytes = header.data_offset() as u64 + u64::from(header.bytes);
    if file_bytes != expected_bytes {
        return Err(corrupt(format!("it has {file_bytes} bytes, expected {expected_bytes}")));
    }
    Ok(())
}

/// Reads exactly `len` bytes.
fn read_at(file: impl AsFd, offset: u64, len: usize, wait: Wait) -> Result<Vec<u8>, ReadError> {
    let mut bytes = Vec::with_capacity(len);
    while bytes.len() < len {
        let at = offset + bytes.len() as u64;
        let count = match wait {
            Wait::ForDisk => rustix::io::pread(&file, spare_capacity(&mut bytes), at),
            Wait::Never => read_nowait(&file, &mut bytes, len, at),
        };
        match count {
            // Linux 5.9 and 5.10 may answer so instead of EAGAIN (preadv2(2), BUGS).
            Ok(0) if wait == Wait::Never => return Err(Errno::AGAIN.into()),
            Ok(0) => return Err(corrupt(format!("it ends at byte {at}")).into()),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        bytes.truncate(len);
    }
    Ok(bytes)
}

fn read_nowait(file: impl AsFd, bytes: &mut Vec<u8>, len: usize, at: u64) -> Result<usize, Errno> {
    let have = bytes.len();
    bytes.resize(len, 0);
    let result = rustix::io::preadv2(file, &mut [IoSliceMut::new(&mut bytes[have..])], at, ReadWriteFlags::NOWAIT);
    bytes.truncate(have + result.unwrap_or(0));
    result
}

fn corrupt(message: String) -> Error {
    Error::new(ErrorKind::Corrupt, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    #[test]
    fn no_bytes_in_a_shard_file_crash_a_node_or_give_other_content() {
        let root = tempfile::tempdir().expect("temp directory");
        let path = root.path().join("shard");
        let corpus = Corpus::read("shard_file");
        let header = corpus.contents().next().and_then(|shard| shard.first_chunk()).expect("a header");
        let ShardHeader { cluster, shard, .. } = ShardHeader::decode(header).expect("whole");
        corpus.fuzz_checksummed(|bytes| {
            std::fs::write(&path, bytes).expect("writes");
            let blocks = read_all(&path, ShardIdentity { cluster, shard }).map_err(|error| {
                assert!(error.to_string().contains(&path.display().to_string()), "{error}");
            });
            blocks.ok().map(|blocks| blocks.data)
        });
    }
}
