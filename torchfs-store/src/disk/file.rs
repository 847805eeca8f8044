//! One shard file: written once, read in whole blocks or pages, verified on every read.
//!
//! All functions block, unless their mode is [`DiskAccess::NoWait`].

use super::direct;
use super::format::{HEADER_BYTES, ShardHeader, array_at};
use super::page_table::{PageEntries, ShardDigests, table_bytes};
use super::page_table_file::PageTableFile;
use super::pread::{self, DiskAccess};
use super::tree::PartialTree;
use rustix::io::Errno;
use std::fs::File;
use std::io::IoSlice;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use torchfs_core::{ClusterId, Context, Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::checksum::verify_blocks;
use torchfs_protocol::direct_io::AlignedBuffer;
use torchfs_protocol::integrity::pages::PAGE_BYTES;
use torchfs_protocol::integrity::{HASH_BYTES, ReadKey, ShardHash, block_hashes};
use torchfs_protocol::settings::{BLOCK_BYTES, HASH_CHUNK_BYTES, SHARD_BYTES_MAX};
use torchfs_protocol::shard::ShardBlocks;

/// The most that precedes the data: the header and the block hashes.
const HEAD_BYTES_MAX: usize = HEADER_BYTES + SHARD_BYTES_MAX / BLOCK_BYTES * HASH_BYTES;

/// The identity that a shard file must have in its header.
#[derive(Clone, Copy, Debug)]
pub struct ShardIdentity {
    /// The cluster of this node.
    pub cluster: ClusterId,
    /// The shard id in the file's name.
    pub shard: ShardId,
}

/// Writes a new file without making it durable. After a failure, the file may exist in part.
pub fn write(path: &Path, head: &[u8], data: &[u8]) -> Result<File> {
    let file = File::create_new(path).io(|| format!("make {}", path.display()))?;
    let mut written = direct::write(&file, [head, data]).io(|| format!("write {}", path.display()))?;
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
pub fn read_header(path: &Path, expected: ShardIdentity) -> Result<ShardHeader> {
    Ok(ShardFile::open(path.to_owned(), expected)?.header)
}

/// The part of a shard that a read returns.
#[derive(Clone, Debug)]
pub enum ShardPart {
    /// The blocks that cover this range.
    Data(Range<u32>),
    /// The chunks that cover this range, with their Merkle proof.
    ProvenChunks(Range<u32>),
}

/// A read of a part of a shard.
#[derive(Clone, Debug)]
pub struct ShardPartRead {
    /// What it returns.
    pub part: ShardPart,
    /// The key of a client with a scope. It is checked against the same open file that the part comes from.
    pub key: Option<ReadKey>,
}

/// Reads and hashes the whole shard. Its stored block hashes may come from its writer, so they must be those of its bytes.
pub fn read_all(path: &Path, expected: ShardIdentity) -> Result<(ShardBlocks, ShardDigests)> {
    let file = ShardFile::open(path.to_owned(), expected)?;
    let read = || {
        file.check_stored_hashes()?;
        let whole = file.blocks(&file.whole(), DiskAccess::Buffered)?;
        let digests = ShardDigests::of(&whole.data);
        if file.header.hashes_checksum.is_some() && digests.block_hashes != file.stored_hashes {
            return Err(corrupt("its block hashes are not those of its bytes".to_owned()));
        }
        Ok((whole, digests))
    };
    read().context(|| path.display())
}

/// An open file with a verified header.
#[derive(Debug)]
pub struct ShardFile {
    file: File,
    path: PathBuf,
    status: FileStatus,
    header: ShardHeader,
    /// The block hashes in the file, not verified: damage in them leaves the blocks readable.
    stored_hashes: Vec<u8>,
    /// The block hashes of a file of format 1.
    computed_hashes: OnceLock<Vec<u8>>,
    hash: OnceLock<ShardHash>,
    page_table: Option<PageTableFile>,
}

/// What a write, a deletion or a replacement changes in an open file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStatus {
    pub bytes: u64,
    inode: u64,
    links: u64,
    changed: (i64, i64),
}

impl FileStatus {
    pub fn of(file: &File) -> Result<Self> {
        let found = file.metadata().io(|| "stat")?;
        Ok(FileStatus {
            bytes: found.len(),
            inode: found.ino(),
            links: found.nlink(),
            changed: (found.ctime(), found.ctime_nsec()),
        })
    }
}

impl ShardFile {
    /// Opens a shard for reads of whole blocks.
    pub fn open(path: PathBuf, expected: ShardIdentity) -> Result<Self> {
        let open = || {
            let file = pread::open(&path, DiskAccess::Buffered)?;
            Self::read_head(FileStatus::of(&file)?, file, &path, expected, DiskAccess::Buffered)
        };
        open().context(|| path.display())
    }

    /// Opens a shard for small reads: with the page table at `table`, and without the kernel's readahead.
    pub fn open_for_small_reads(
        path: &Path,
        table: PathBuf,
        expected: ShardIdentity,
        mode: DiskAccess,
    ) -> Result<Self> {
        let open = || -> Result<Self> {
            let file = pread::open(path, mode)?;
            let status = FileStatus::of(&file)?;
            // Every read of a shard of one block needs all of it.
            if status.bytes > (HEADER_BYTES + BLOCK_BYTES) as u64 {
                pread::disable_readahead(&file);
            }
            let mut shard = Self::read_head(status, file, path, expected, mode)?;
            if table_bytes(shard.whole().len()) > 0 {
                shard.page_table = PageTableFile::open(table, mode)?;
            }
            Ok(shard)
        };
        open().context(|| path.display())
    }

    /// Returns an open file again, with the hash of its shard.
    pub fn hash_of(status: FileStatus, file: File, path: &Path, expected: ShardIdentity) -> Result<(File, ShardHash)> {
        pread::disable_readahead(&file);
        let shard = Self::read_head(status, file, path, expected, DiskAccess::Buffered)?;
        shard.hash(DiskAccess::Buffered).map(|hash| (shard.file, hash))
    }

    fn read_head(
        status: FileStatus,
        file: File,
        path: &Path,
        expected: ShardIdentity,
        mode: DiskAccess,
    ) -> Result<Self> {
        if status.bytes < HEADER_BYTES as u64 {
            return Err(corrupt(format!("it has {} bytes, less than a header", status.bytes)));
        }
        let head = pread::read_vec(&file, 0, status.bytes.min(HEAD_BYTES_MAX as u64) as usize, mode)?;
        let header = ShardHeader::decode(&array_at(&head, 0))?;
        check_header(&header, expected, status.bytes)?;
        Ok(ShardFile {
            file,
            path: path.to_owned(),
            status,
            stored_hashes: head[HEADER_BYTES..header.data_offset()].to_vec(),
            header,
            computed_hashes: OnceLock::new(),
            hash: OnceLock::new(),
            page_table: None,
        })
    }

    /// Returns whether the file has its name and its content from the time of the open.
    pub fn is_unchanged(&self) -> bool {
        FileStatus::of(&self.file).is_ok_and(|now| now == self.status && now.links > 0)
    }

    /// Returns the bytes of the shard that a part asks for.
    fn range_of(&self, part: &ShardPart) -> Range<usize> {
        let (ShardPart::Data(range) | ShardPart::ProvenChunks(range)) = part;
        range.start as usize..range.end.min(self.header.bytes) as usize
    }

    /// How to read a part, if no other thread uses this file. See [`pread::access_for`].
    pub fn access_for(&self, part: &ShardPart) -> DiskAccess {
        let (range, start) = (self.range_of(part), self.header.data_offset());
        pread::access_for(&self.file, start + range.start..start + range.end)
    }

    /// Makes the kernel begin to read what a part needs.
    pub fn prefetch(&self, part: &ShardPart) {
        let (range, start) = (self.range_of(part), self.header.data_offset());
        if range.is_empty() {
            return;
        }
        let table = self.page_table.as_ref().filter(|_| matches!(part, ShardPart::ProvenChunks(_)));
        let data = self.widen(&range, if table.is_some() { PAGE_BYTES } else { BLOCK_BYTES });
        pread::prefetch(&self.file, start + data.start..start + data.end);
        table.inspect(|table| table.prefetch(block_numbers(&data)));
    }

    /// Reads a part of the shard.
    /// Fails with `InvalidInput` for a range outside the shard, and `PermissionDenied` for a wrong key, `Corrupt`.
    pub fn read(&self, read: &ShardPartRead, mode: DiskAccess) -> Result<ShardBlocks> {
        let checked = || {
            if let Some(key) = &read.key {
                key.check(self.header.shard, &self.hash(mode)?)?;
            }
            let range = self.range_of(&read.part);
            match &read.part {
                ShardPart::Data(asked) | ShardPart::ProvenChunks(asked) if range.is_empty() => {
                    let ShardHeader { shard, bytes, .. } = self.header;
                    Err(Error::new(
                        ErrorKind::InvalidInput,
                        format!("range {asked:?} of shard {shard} of {bytes} bytes"),
                    ))
                }
                ShardPart::Data(_) => self.blocks(&range, mode),
                ShardPart::ProvenChunks(_) => self.proven_chunks(&range, mode),
            }
        };
        checked().context(|| self.path.display())
    }

    fn whole(&self) -> Range<usize> {
        0..self.header.bytes as usize
    }

    /// Widens a range to multiples of `unit`, but not past the end of the shard.
    fn widen(&self, range: &Range<usize>, unit: usize) -> Range<usize> {
        range.start / unit * unit..range.end.next_multiple_of(unit).min(self.whole().end)
    }

    fn checksums(&self, blocks: &Range<usize>) -> &[u32] {
        &self.header.checksums[block_numbers(blocks)]
    }

    /// Reads and verifies whole blocks.
    fn read_blocks(&self, blocks: &Range<usize>, mode: DiskAccess) -> Result<AlignedBuffer> {
        let data = pread::read_data(&self.file, self.header.data_offset() + blocks.start, blocks.len(), mode)?;
        verify_blocks(&data, self.checksums(blocks)).context(|| format!("from byte {}", blocks.start))?;
        Ok(data)
    }

    /// Reads and verifies whole pages. `None` without a valid page table.
    fn read_pages(&self, pages: &Range<usize>, mode: DiskAccess) -> Result<Option<(AlignedBuffer, PageEntries)>> {
        let Some(table) = self.page_table.as_ref().filter(|table| !table.is_damaged()) else { return Ok(None) };
        let (blocks, (hashes, _)) = (block_numbers(pages), self.hashes(mode)?.as_chunks());
        // The data comes first: a read that must not wait is more likely to fail there.
        let data = pread::read_data(&self.file, self.header.data_offset() + pages.start, pages.len(), mode)?;
        let Some(entries) = table.read(blocks.start, &hashes[blocks], mode)? else { return Ok(None) };
        entries.verify(pages.start, &data)?;
        Ok(Some((data, entries)))
    }

    /// Returns the blocks that cover `range`.
    fn blocks(&self, range: &Range<usize>, mode: DiskAccess) -> Result<ShardBlocks> {
        let blocks = self.widen(range, BLOCK_BYTES);
        let data = self.read_blocks(&blocks, mode)?.into_bytes().into();
        Ok(ShardBlocks { offset: blocks.start as u32, data, checksums: self.checksums(&blocks).to_vec() })
    }

    /// Returns the chunks that cover `range`, followed by their proof.
    fn proven_chunks(&self, range: &Range<usize>, mode: DiskAccess) -> Result<ShardBlocks> {
        let (block_hashes, _) = self.hashes(mode)?.as_chunks();
        let [chunks, pages, blocks] = [HASH_CHUNK_BYTES, PAGE_BYTES, BLOCK_BYTES].map(|unit| self.widen(range, unit));
        let paged = if chunks == blocks { None } else { self.read_pages(&pages, mode)? };
        let (offset, mut data, page_hashes) = match paged {
            Some((data, entries)) => (pages.start, data, entries.hashes),
            None => (blocks.start, self.read_blocks(&blocks, mode)?, Vec::new()),
        };
        let shard_bytes = self.whole().len();
        let proof =
            PartialTree { shard_bytes, block_hashes, page_hashes: &page_hashes, offset, data: &data }.prove(&chunks);
        data.narrow(chunks.start - offset..chunks.end - offset);
        data.append(&proof);
        Ok(ShardBlocks { offset: chunks.start as u32, data: data.into_bytes().into(), checksums: Vec::new() })
    }

    fn check_stored_hashes(&self) -> Result<()> {
        verify_blocks(&self.stored_hashes, self.header.hashes_checksum.as_slice()).context(|| "block hashes")
    }

    /// Returns the block hashes: none for a shard of one block. For a file of format 1, they are computed from the data.
    fn hashes(&self, mode: DiskAccess) -> Result<&[u8]> {
        if self.header.hashes_checksum.is_some() || self.header.checksums.len() == 1 {
            return self.check_stored_hashes().map(|()| &self.stored_hashes[..]);
        }
        if let Some(hashes) = self.computed_hashes.get() {
            return Ok(hashes);
        }
        if mode == DiskAccess::NoWait {
            // This takes too long for a thread that must not wait.
            return Err(Error::io("compute the block hashes", Errno::AGAIN.into()));
        }
        let hashes = block_hashes(&self.read_blocks(&self.whole(), DiskAccess::Buffered)?);
        Ok(self.computed_hashes.get_or_init(|| hashes))
    }

    /// Returns the hash of the shard, from its block hashes or from its only block.
    fn hash(&self, mode: DiskAccess) -> Result<ShardHash> {
        if let Some(hash) = self.hash.get() {
            return Ok(*hash);
        }
        let computed = self.hashes(mode).and_then(|hashes| match ShardHash::of_block_hashes(hashes) {
            Some(hash) => Ok(hash),
            None => self.read_blocks(&self.whole(), mode).map(|whole| ShardHash::of(&whole)),
        });
        match computed {
            Ok(hash) => Ok(*self.hash.get_or_init(|| hash)),
            // The message would show checksums of the content to a client that may have no key.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                Err(corrupt("the bytes from which its hash follows are damaged".to_owned()))
            }
            Err(error) => Err(error),
        }
    }
}

/// Returns the numbers of the blocks that cover a range.
fn block_numbers(range: &Range<usize>) -> Range<usize> {
    range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)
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
            let blocks = read_all(&path, ShardIdentity { cluster, shard }).map(|(blocks, _)| blocks).map_err(|error| {
                assert!(error.to_string().contains(&path.display().to_string()), "{error}");
            });
            blocks.ok().map(|blocks| blocks.data)
        });
    }
}
