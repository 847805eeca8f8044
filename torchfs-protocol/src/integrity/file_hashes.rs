//! [`FileHash`]: verifies a small file by itself, so that its node sends a [bare range](crate::ids::ShardId::bare_ranges).
//!
//! The hashes belong to the stripe that the files share. So copies, links and snapshots of a file have its hash too.

use crate::settings::{HASH_CHUNK_BYTES, PACK_BYTES_MAX};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::{Range, RangeInclusive};

/// BLAKE3 hashes 4, 8 or 16 whole chunks at once, and any others one by one.
const LANES_BYTES: RangeInclusive<usize> = 4 * HASH_CHUNK_BYTES..=16 * HASH_CHUNK_BYTES;

/// The start and the end of a file in its stripe, big-endian, and its hash.
const ROW_BYTES: usize = 24;

/// The first 16 bytes of BLAKE3 of a file with zeros after it. It is valid only together with the file's length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileHash(pub [u8; 16]);

impl FileHash {
    /// Only files of these sizes have one.
    pub const FILE_BYTES: RangeInclusive<u64> = 1024..=PACK_BYTES_MAX;

    /// The hash of a whole file.
    pub fn of(content: &[u8]) -> FileHash {
        let (whole, rest) = content.split_at(content.len() - content.len() % LANES_BYTES.end());
        let (mut hasher, mut padded) = (blake3::Hasher::new(), [0; *LANES_BYTES.end()]);
        hasher.update(whole);
        if !rest.is_empty() {
            padded[..rest.len()].copy_from_slice(rest);
            hasher.update(&padded[..rest.len().next_power_of_two().max(*LANES_BYTES.start())]);
        }
        FileHash(hasher.finalize().as_bytes().as_chunks().0[0])
    }

    /// Tables have the default for a file without a hash.
    pub fn if_known(self) -> Option<FileHash> {
        (self != FileHash::default()).then_some(self)
    }
}

/// The hashes of the small files in one stripe, sorted by their offsets. Any bytes are a table, which may find nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileHashes(Bytes);

impl FileHashes {
    /// Most files of a table.
    pub const FILES_MAX: usize = 1 << 15;

    /// Smaller stripes have none: it would delay the commits of single files.
    pub const STRIPE_BYTES_MIN: u32 = 1 << 20;

    /// Hashes contents, which are sorted by their offsets.
    pub fn of(contents: &[(u32, Bytes)]) -> FileHashes {
        let suited = contents.iter().filter(|(_, content)| FileHash::FILE_BYTES.contains(&(content.len() as u64)));
        let mut rows = Vec::new();
        for (at, content) in suited.take(Self::FILES_MAX) {
            rows.extend(key_of(*at..at + content.len() as u32));
            rows.extend(FileHash::of(content).0);
        }
        FileHashes(rows.into())
    }

    /// The number of files in the table.
    pub fn files(&self) -> usize {
        self.0.len().div_ceil(ROW_BYTES)
    }

    /// The hash of exactly this range of the stripe.
    pub fn find(&self, range: Range<u32>) -> Option<FileHash> {
        let (rows, key) = (self.0.as_chunks::<ROW_BYTES>().0, key_of(range));
        let row = &rows[rows.binary_search_by(|row| row[..key.len()].cmp(&key)).ok()?];
        row.last_chunk().copied().map(FileHash)
    }
}

fn key_of(range: Range<u32>) -> [u8; 8] {
    (u64::from(range.start) << 32 | u64::from(range.end)).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hash_is_that_of_the_content_with_its_padding() {
        for (len, padded) in [(1024, 4096), (4097, 8192), (12_000, 16_384), (16_384, 16_384), (16_385, 20_480)] {
            let mut content = vec![7; len];
            let hash = FileHash::of(&content);
            content.resize(padded, 0);
            assert_eq!(hash.0, blake3::hash(&content).as_bytes()[..16], "{len}");
        }
    }

    #[test]
    fn a_table_has_only_whole_files() {
        let table = FileHashes::of(&[(0, vec![1; 2000].into()), (2000, "tiny".into()), (4096, vec![2; 3000].into())]);
        assert_eq!(table.find(4096..7096), Some(FileHash::of(&[2; 3000])));
        assert_eq!([0..1999, 1..2000, 2000..2004].map(|range| table.find(range)), [None; 3]);
    }
}
