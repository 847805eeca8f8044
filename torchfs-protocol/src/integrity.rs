//! BLAKE3 hashes of shards. They detect a storage node that alters data and sends matching checksums.
//!
//! The [`ShardHash`] of a shard is the BLAKE3 hash of its bytes, as `b3sum` prints it. BLAKE3 is a tree, and the
//! *block hashes* are the chaining values of its 64 KiB subtrees. The hash of a shard follows from them. So a reader
//! that has them can verify each block by itself. A shard of one block has no block hashes.
//!
//! The leaves of the tree are *chunks* of 1 KiB. A node computes the *Merkle proof* of any range of chunks from the
//! blocks around it and the block hashes. So a reader verifies a small range without receiving the rest of its blocks.

#[cfg(feature = "network")]
mod file_hashes;
#[cfg(feature = "network")]
pub mod pages;
mod proof;
mod read_key;

#[cfg(feature = "network")]
pub use file_hashes::{FileHash, FileHashes};
#[cfg(feature = "network")]
pub(crate) use proof::prove;
pub use read_key::ReadKey;

use crate::error::{Error, ErrorKind, Result};
use crate::settings::BLOCK_BYTES;
use blake3::hazmat::{ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// Bytes of a hash.
pub const HASH_BYTES: usize = 32;

/// The BLAKE3 hash of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct ShardHash([u8; HASH_BYTES]);

// As bytes, because an array is encoded element by element. A commit of small files has thousands of hashes.
impl Serialize for ShardHash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for ShardHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_bytes(HashVisitor)
    }
}

struct HashVisitor;

impl Visitor<'_> for HashVisitor {
    type Value = ShardHash;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a hash of {HASH_BYTES} bytes")
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<ShardHash, E> {
        bytes.try_into().map(ShardHash).map_err(|_| E::invalid_length(bytes.len(), &self))
    }
}

impl fmt::Debug for ShardHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShardHash({})", blake3::Hash::from_bytes(self.0))
    }
}

impl ShardHash {
    /// Computes the hash of a whole shard.
    pub fn of(shard: &[u8]) -> Self {
        ShardHash(blake3::hash(shard).into())
    }

    /// The bytes of the hash.
    pub fn to_bytes(self) -> [u8; HASH_BYTES] {
        self.0
    }

    /// Computes the hash of a shard from its [`block_hashes`]. `None` for a shard of one block, which has none.
    pub fn of_block_hashes(block_hashes: &[u8]) -> Option<Self> {
        let (hashes, _) = block_hashes.as_chunks::<HASH_BYTES>();
        // The length of the last block shapes the tree only inside that block.
        (hashes.len() > 1).then(|| root(hashes, hashes.len() * BLOCK_BYTES))
    }

    /// Verifies whole blocks of a shard of `shard_bytes` bytes. They begin at `offset`, a multiple of 64 KiB.
    /// `block_hashes` is the result of [`block_hashes`]. It is not needed for a whole shard.
    /// Fails with [`ErrorKind::Corrupt`] if the blocks or the block hashes do not belong to the shard with this hash.
    pub fn verify(&self, shard_bytes: usize, offset: usize, blocks: &[u8], block_hashes: &[u8]) -> Result<()> {
        if offset == 0 && blocks.len() == shard_bytes {
            let is_same = ShardHash::of(blocks) == *self;
            return if is_same { Ok(()) } else { Err(altered("the bytes")) };
        }
        let (hashes, rest) = block_hashes.as_chunks::<HASH_BYTES>();
        let is_complete = rest.is_empty() && hashes.len() > 1 && hashes.len() == shard_bytes.div_ceil(BLOCK_BYTES);
        if !is_complete || root(hashes, shard_bytes) != *self {
            return Err(altered("the block hashes"));
        }
        let expected = hashes.iter().skip(offset / BLOCK_BYTES);
        let actual = chaining_values(offset, blocks);
        let is_same = offset + blocks.len() <= shard_bytes && actual.zip(expected).all(|(one, other)| one == *other);
        if is_same { Ok(()) } else { Err(altered("the bytes")) }
    }
}

fn altered(what: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("{what} do not match the hash in the metadata: the node altered them"))
}

/// Returns the hash of each block of a shard, one after the other. Empty for a shard of one block.
pub fn block_hashes(shard: &[u8]) -> Vec<u8> {
    if shard.len() <= BLOCK_BYTES { Vec::new() } else { chaining_values(0, shard).flatten().collect() }
}

/// Length of the block hashes of a shard in bytes.
pub fn block_hashes_len(shard_bytes: usize) -> usize {
    if shard_bytes <= BLOCK_BYTES { 0 } else { shard_bytes.div_ceil(BLOCK_BYTES) * HASH_BYTES }
}

/// The chaining values of blocks that begin at `offset` of their shard.
fn chaining_values(offset: usize, blocks: &[u8]) -> impl Iterator<Item = ChainingValue> + '_ {
    blocks
        .chunks(BLOCK_BYTES)
        .enumerate()
        .map(move |(number, block)| chaining_value(offset + number * BLOCK_BYTES, block))
}

/// The chaining value of the subtree with these bytes, which begin at `offset` of their shard.
fn chaining_value(offset: usize, bytes: &[u8]) -> ChainingValue {
    blake3::Hasher::new().set_input_offset(offset as u64).update(bytes).finalize_non_root()
}

/// Computes the hash of a shard from its block hashes, at least two.
fn root(hashes: &[ChainingValue], shard_bytes: usize) -> ShardHash {
    let (left, right) = children(hashes, shard_bytes);
    ShardHash(merge_subtrees_root(&left, &right, Mode::Hash).into())
}

/// The chaining values of the two halves of a subtree with these blocks.
fn children(hashes: &[ChainingValue], bytes: usize) -> (ChainingValue, ChainingValue) {
    let left_bytes = left_subtree_len(bytes as u64) as usize;
    let (left, right) = hashes.split_at(left_bytes / BLOCK_BYTES);
    (subtree(left, left_bytes), subtree(right, bytes - left_bytes))
}

fn subtree(hashes: &[ChainingValue], bytes: usize) -> ChainingValue {
    if let [block] = hashes {
        return *block;
    }
    let (left, right) = children(hashes, bytes);
    merge_subtrees_non_root(&left, &right, Mode::Hash)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::SHARD_BYTES_MAX;
    use proptest::prelude::*;

    pub(super) fn bytes(len: usize) -> Vec<u8> {
        (0..len as u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 23) as u8).collect()
    }

    fn len() -> impl Strategy<Value = usize> {
        let blocks = (1..=SHARD_BYTES_MAX / BLOCK_BYTES).prop_map(|blocks| blocks * BLOCK_BYTES);
        prop_oneof![1..=SHARD_BYTES_MAX, blocks.clone(), blocks.prop_map(|bytes| bytes - BLOCK_BYTES + 1)]
    }

    #[test]
    fn the_hash_is_that_of_b3sum() {
        // b3sum /dev/null
        let expected = "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262";
        assert_eq!(format!("{:?}", ShardHash::of(b"")), format!("ShardHash({expected})"));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        #[ignore = "long tier"]
        fn the_hash_follows_from_the_block_hashes(len in len()) {
            let (shard, hashes) = (bytes(len), block_hashes(&bytes(len)));
            prop_assert_eq!(hashes.len(), block_hashes_len(len));
            if len > BLOCK_BYTES {
                prop_assert_eq!(root(hashes.as_chunks().0, len), ShardHash::of(&shard));
            }
            prop_assert_eq!(ShardHash::of_block_hashes(&hashes), (len > BLOCK_BYTES).then(|| ShardHash::of(&shard)));
        }

        #[test]
        #[ignore = "long tier"]
        fn good_blocks_pass_and_altered_ones_do_not(
            len in len(),
            first: prop::sample::Index,
            count in 1..9usize,
            at: prop::sample::Index,
        ) {
            let (mut shard, mut hashes) = (bytes(len), block_hashes(&bytes(len)));
            let hash = ShardHash::of(&shard);
            let start = first.index(len.div_ceil(BLOCK_BYTES)) * BLOCK_BYTES;
            let range = start..len.min(start + count * BLOCK_BYTES);
            prop_assert!(hash.verify(len, start, &shard[range.clone()], &hashes).is_ok());
            let kind = |result: Result<()>| result.map_err(|error| error.kind());
            let other = if start == 0 { BLOCK_BYTES } else { 0 };
            prop_assert_eq!(kind(hash.verify(len, other, &shard[range.clone()], &hashes)), Err(ErrorKind::Corrupt));
            shard[range.start + at.index(range.len())] ^= 1;
            prop_assert_eq!(kind(hash.verify(len, start, &shard[range.clone()], &hashes)), Err(ErrorKind::Corrupt));
            // The node also sends the hashes of the altered bytes.
            let forged = block_hashes(&shard);
            prop_assert_eq!(kind(hash.verify(len, start, &shard[range.clone()], &forged)), Err(ErrorKind::Corrupt));
            hashes.truncate(hashes.len().saturating_sub(HASH_BYTES));
            prop_assert_eq!(kind(hash.verify(len, start, &shard[range], &hashes)), Err(ErrorKind::Corrupt));
        }
    }
}
