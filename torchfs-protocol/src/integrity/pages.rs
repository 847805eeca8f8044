//! [`PageDigests`]: a hash and a checksum for each 4 KiB of a shard. The hash of the shard, its block hashes and the
//! checksums of its blocks follow from them, so each byte is hashed once.

#[cfg(feature = "page-hashes")]
mod page_hashes;

use super::{HASH_BYTES, ShardHash};
use crate::error::{Error, ErrorKind, Result};
use crate::payload::Payload;
use crate::settings::BLOCK_BYTES;
use blake3::hazmat::{ChainingValue, Mode, merge_subtrees_non_root};
use serde::{Deserialize, Serialize};
use std::sync::LazyLock;

/// Bytes of a shard that a page hash covers.
pub const PAGE_BYTES: usize = 4096;

/// The smallest shard with page digests. Their table on a node takes at least one block of the file system.
pub const PAGED_SHARD_BYTES_MIN: usize = 256 << 10;

/// The chaining value of a page, and its CRC32C in little-endian order.
pub const PAGE_ENTRY_BYTES: usize = HASH_BYTES + 4;

const PAGES_PER_BLOCK: usize = BLOCK_BYTES / PAGE_BYTES;

type PageEntry = [u8; PAGE_ENTRY_BYTES];

/// Those of a shard of at least [`PAGED_SHARD_BYTES_MIN`]. The last page may be short.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageDigests {
    entries: Payload,
    /// CRC32C of the entries.
    checksum: u32,
}

impl PageDigests {
    /// `None` for a small shard.
    #[cfg(feature = "page-hashes")]
    pub fn of(shard: &[u8]) -> Option<PageDigests> {
        if shard.len() < PAGED_SHARD_BYTES_MIN {
            return None;
        }
        let mut entries = Vec::with_capacity(shard.len().div_ceil(PAGE_BYTES) * PAGE_ENTRY_BYTES);
        for (number, block) in shard.chunks(BLOCK_BYTES).enumerate() {
            let hashes = page_hashes::page_hashes(number * BLOCK_BYTES, block);
            for (hash, page) in hashes.iter().zip(block.chunks(PAGE_BYTES)) {
                entries.extend_from_slice(hash);
                entries.extend_from_slice(&crc32c::crc32c(page).to_le_bytes());
            }
        }
        Some(PageDigests::from_entries(entries))
    }

    /// The stable interface of BLAKE3 takes three times as long for pages as for a shard. So the node hashes them.
    #[cfg(not(feature = "page-hashes"))]
    pub fn of(_shard: &[u8]) -> Option<PageDigests> {
        None
    }

    /// Takes the encoded entries of all pages, and computes their checksum.
    pub fn from_entries(entries: Vec<u8>) -> PageDigests {
        PageDigests { checksum: crc32c::crc32c(&entries), entries: entries.into() }
    }

    /// The entries of each block.
    pub fn blocks(&self) -> impl Iterator<Item = &[PageEntry]> {
        self.entries.as_chunks().0.chunks(PAGES_PER_BLOCK)
    }

    /// As [`block_hashes`](super::block_hashes).
    pub fn block_hashes(&self) -> Vec<u8> {
        self.blocks().flat_map(|block| merge(&Vec::from_iter(block.iter().map(hash_in)))).collect()
    }

    /// As [`ShardHash::of`].
    pub fn shard_hash(&self) -> Option<ShardHash> {
        ShardHash::of_block_hashes(&self.block_hashes())
    }

    /// As [`block_checksums`](crate::checksum::block_checksums), for the shard of this length.
    pub fn block_checksums(&self, shard_bytes: usize) -> Vec<u32> {
        let mut rest = shard_bytes;
        let mut append = |before: u32, entry: &PageEntry| {
            let page_bytes = rest.min(PAGE_BYTES);
            rest -= page_bytes;
            match page_bytes {
                PAGE_BYTES => shifted_by_page(before) ^ checksum_in(entry),
                _ => crc32c::crc32c_combine(before, checksum_in(entry), page_bytes),
            }
        };
        self.blocks().map(|block| block.iter().fold(0, &mut append)).collect()
    }

    /// Checks each page against its checksum. Nothing shows that the hashes are those of the pages.
    /// Fails with `Corrupt`, naming the first page that does not match.
    pub fn verify(&self, shard: &[u8]) -> Result<()> {
        let corrupt = |message: String| Err(Error::new(ErrorKind::Corrupt, message));
        if shard.len() < PAGED_SHARD_BYTES_MIN
            || self.entries.len() != shard.len().div_ceil(PAGE_BYTES) * PAGE_ENTRY_BYTES
        {
            return corrupt(format!("{} bytes of page digests for {} bytes", self.entries.len(), shard.len()));
        }
        if crc32c::crc32c(&self.entries) != self.checksum {
            return corrupt("the page digests do not match their checksum".to_owned());
        }
        for (number, (page, entry)) in shard.chunks(PAGE_BYTES).zip(self.blocks().flatten()).enumerate() {
            let (actual, expected) = (crc32c::crc32c(page), checksum_in(entry));
            if actual != expected {
                return corrupt(format!("page {number} has checksum {actual:08x}, expected {expected:08x}"));
            }
        }
        Ok(())
    }
}

fn hash_in(entry: &PageEntry) -> ChainingValue {
    *entry.first_chunk().expect("begins with the hash")
}

fn checksum_in(entry: &PageEntry) -> u32 {
    u32::from_le_bytes(*entry.last_chunk().expect("ends with the checksum"))
}

/// What the checksum of some bytes contributes to that of the bytes and a further page. This is linear in its bits, and
/// `crc32c_combine` would derive the matrix for each call.
fn shifted_by_page(checksum: u32) -> u32 {
    static OF_BIT: LazyLock<[u32; 32]> =
        LazyLock::new(|| std::array::from_fn(|bit| crc32c::crc32c_combine(1 << bit, 0, PAGE_BYTES)));
    OF_BIT.iter().enumerate().fold(0, |sum, (bit, column)| sum ^ (column * (checksum >> bit & 1)))
}

/// Returns the chaining value of a subtree from those of all its pages, or of all its blocks.
pub fn merge(values: &[ChainingValue]) -> ChainingValue {
    if let [value] = values {
        return *value;
    }
    let (left, right) = values.split_at(values.len().next_power_of_two() / 2);
    merge_subtrees_non_root(&merge(left), &merge(right), Mode::Hash)
}

#[cfg(all(test, feature = "page-hashes"))]
mod tests {
    use super::*;
    use crate::checksum::block_checksums;
    use crate::integrity::block_hashes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    #[test]
    fn they_give_the_digests_of_blocks_and_shard_and_show_any_flipped_bit() {
        let mut random = StdRng::seed_from_u64(1);
        for more in [0, 1, 1024, PAGE_BYTES, PAGE_BYTES + 1, BLOCK_BYTES - 1, BLOCK_BYTES, 300_001] {
            let mut shard = vec![0; PAGED_SHARD_BYTES_MIN + more];
            random.fill(&mut shard[..]);
            let digests = PageDigests::of(&shard).unwrap();
            assert_eq!(digests.block_checksums(shard.len()), block_checksums(&shard), "{more}");
            assert_eq!(digests.block_hashes(), block_hashes(&shard), "{more}");
            assert_eq!(digests.shard_hash(), Some(ShardHash::of(&shard)), "{more}");
            digests.verify(&shard).unwrap();

            let mut entries = digests.entries.to_vec();
            let at = random.random_range(0..entries.len());
            entries[at] ^= 1;
            PageDigests { entries: entries.into(), ..digests }.verify(&shard).unwrap_err();
            digests.verify(&shard[..shard.len() - PAGE_BYTES]).unwrap_err();
            for at in [random.random_range(0..shard.len()), shard.len() - 1] {
                shard[at] ^= 1;
                digests.verify(&shard).unwrap_err();
                shard[at] ^= 1;
            }
        }
    }
}
