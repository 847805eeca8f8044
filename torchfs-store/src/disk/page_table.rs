//! The bytes of a page table: for each block of a shard, a record with the hash and the checksum of each 4 KiB.
//!
//! The checksum of a record includes the hash of its block. So a record is valid only for the bytes that it was computed
//! from. `docs/internals/on-disk-format.md` has the layout.

use super::format::{array_at, u32_at};
use blake3::hazmat::ChainingValue;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::integrity::pages::{PAGE_BYTES, PAGE_ENTRY_BYTES, PAGED_SHARD_BYTES_MIN, PageDigests};
use torchfs_protocol::integrity::{HASH_BYTES, block_hashes};
use torchfs_protocol::settings::BLOCK_BYTES;

/// The magic, and the format version 1.
const RECORD_START: &[u8; 12] = b"TFSPAGES\x01\0\0\0";

const PAGES_PER_BLOCK: usize = BLOCK_BYTES / PAGE_BYTES;
const CHECKSUM_AT: usize = RECORD_START.len() + PAGES_PER_BLOCK * PAGE_ENTRY_BYTES;

/// Size of the record of one block.
pub const RECORD_BYTES: usize = CHECKSUM_AT + 4;

/// Returns the size of the page table of a shard: 0 if it has none.
pub fn table_bytes(shard_bytes: usize) -> usize {
    if shard_bytes < PAGED_SHARD_BYTES_MIN { 0 } else { shard_bytes.div_ceil(BLOCK_BYTES) * RECORD_BYTES }
}

/// All that follows from the data of a shard.
pub struct ShardDigests {
    /// The block hashes. Empty for a shard of one block.
    pub block_hashes: Vec<u8>,
    /// The encoded page table. Empty for a small shard.
    pub page_table: Vec<u8>,
}

impl ShardDigests {
    /// Hashes each byte once: the block hashes follow from the page hashes.
    pub fn of(shard: &[u8]) -> Self {
        match PageDigests::of(shard) {
            Some(pages) => ShardDigests::of_pages(&pages),
            None => ShardDigests { block_hashes: block_hashes(shard), page_table: Vec::new() },
        }
    }

    pub fn of_pages(pages: &PageDigests) -> Self {
        let block_hashes = pages.block_hashes();
        let (hashes, _) = block_hashes.as_chunks();
        let mut page_table = vec![0; hashes.len() * RECORD_BYTES];
        for ((record, entries), block_hash) in page_table.chunks_mut(RECORD_BYTES).zip(pages.blocks()).zip(hashes) {
            let (start, rest) = record.split_at_mut(RECORD_START.len());
            start.copy_from_slice(RECORD_START);
            rest[..size_of_val(entries)].copy_from_slice(entries.as_flattened());
            let checksum = record_checksum(record, block_hash);
            record[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
        }
        ShardDigests { block_hashes, page_table }
    }
}

/// The entries of all pages of successive blocks.
#[derive(Debug, PartialEq, Eq)]
pub struct PageEntries {
    /// The page hashes.
    pub hashes: Vec<ChainingValue>,
    checksums: Vec<u32>,
}

impl PageEntries {
    /// Decodes the records of the blocks with these hashes.
    /// Fails with `Corrupt` for a record that is damaged, belongs to other bytes, or has another format version.
    pub fn decode(records: &[u8], block_hashes: &[ChainingValue]) -> Result<Self> {
        assert_eq!(records.len(), block_hashes.len() * RECORD_BYTES, "one record per block");
        let pages = block_hashes.len() * PAGES_PER_BLOCK;
        let (mut hashes, mut checksums) = (Vec::with_capacity(pages), Vec::with_capacity(pages));
        for (record, block_hash) in records.chunks(RECORD_BYTES).zip(block_hashes) {
            if !record.starts_with(RECORD_START) || u32_at(record, CHECKSUM_AT) != record_checksum(record, block_hash) {
                return Err(Error::new(ErrorKind::Corrupt, "a record does not fit its block"));
            }
            for entry in record[RECORD_START.len()..CHECKSUM_AT].chunks(PAGE_ENTRY_BYTES) {
                hashes.push(array_at(entry, 0));
                checksums.push(u32_at(entry, HASH_BYTES));
            }
        }
        Ok(PageEntries { hashes, checksums })
    }

    /// Checks whole pages that begin at `offset` of the shard, which is in the first of the blocks.
    /// Fails with `Corrupt`, naming the first page that does not match.
    pub fn verify(&self, offset: usize, pages: &[u8]) -> Result<()> {
        for (number, page) in pages.chunks(PAGE_BYTES).enumerate() {
            let (expected, actual) = (self.checksums[offset % BLOCK_BYTES / PAGE_BYTES + number], crc32c::crc32c(page));
            if actual != expected {
                let at = offset + number * PAGE_BYTES;
                let message = format!("the page at byte {at} has checksum {actual:08x}, expected {expected:08x}");
                return Err(Error::new(ErrorKind::Corrupt, message));
            }
        }
        Ok(())
    }
}

fn record_checksum(record: &[u8], block_hash: &ChainingValue) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&record[..CHECKSUM_AT]), block_hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn shard() -> Vec<u8> {
        (0..PAGED_SHARD_BYTES_MIN as u32 + 5000).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn the_format_is_that_of_the_corpus() {
        let digests = ShardDigests::of(&shard());
        assert_eq!(digests.block_hashes, block_hashes(&shard()));
        assert!(Corpus::read("shard_page_table").contents().eq([&digests.page_table[..]]));
    }

    #[test]
    fn no_bytes_in_a_page_table_crash_a_node_or_give_other_entries() {
        let hashes = block_hashes(&shard());
        let (hashes, _) = hashes.as_chunks();
        Corpus::read("shard_page_table")
            .fuzz_checksummed(|bytes| PageEntries::decode(bytes.get(..hashes.len() * RECORD_BYTES)?, hashes).ok());
    }
}
