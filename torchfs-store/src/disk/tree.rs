//! The BLAKE3 tree of a shard: the chaining values of its pages, and Merkle proofs from stored values.
//!
//! The proofs are those of [`torchfs_core::integrity`]. With page hashes, a proof needs only the pages around its range.

use blake3::IncrementCounter;
use blake3::hazmat::{ChainingValue, HasherExt, Mode, left_subtree_len, merge_subtrees_non_root};
use blake3::platform::Platform;
use std::ops::Range;
use torchfs_core::settings::{BLOCK_BYTES, HASH_CHUNK_BYTES};

/// Bytes of a shard that a page hash covers.
pub const PAGE_BYTES: usize = 4096;

/// The key of unkeyed hashes, and the flags of the compression function (BLAKE3 specification, section 2.2).
const IV: [u32; 8] =
    [0x6A09_E667, 0xBB67_AE85, 0x3C6E_F372, 0xA54F_F53A, 0x510E_527F, 0x9B05_688C, 0x1F83_D9AB, 0x5BE0_CD19];
const CHUNK_START: u8 = 1;
const CHUNK_END: u8 = 2;
const PARENT: u8 = 4;

const _: () = assert!(PAGE_BYTES == 4 * HASH_CHUNK_BYTES);

/// Returns the chaining value of each page of `bytes`, which begin at `offset` of their shard. The last may be short.
///
/// A `Hasher` for each page would fill only four lanes of the vector registers, so this hashes all chunks at once.
pub fn page_hashes(offset: usize, bytes: &[u8]) -> Vec<ChainingValue> {
    let (pages, short) = bytes.split_at(bytes.len() / PAGE_BYTES * PAGE_BYTES);
    let chunks: Vec<&[u8; HASH_CHUNK_BYTES]> = pages.as_chunks().0.iter().collect();
    let mut leaves = vec![ChainingValue::default(); chunks.len()];
    let (first, out) = ((offset / HASH_CHUNK_BYTES) as u64, leaves.as_flattened_mut());
    Platform::detect().hash_many(&chunks, &IV, first, IncrementCounter::Yes, 0, CHUNK_START, CHUNK_END, out);
    let mut hashes = parents(&parents(&leaves));
    hashes.extend((!short.is_empty()).then(|| chaining_value(offset + pages.len(), short)));
    hashes
}

/// Returns the parent of each pair.
fn parents(children: &[ChainingValue]) -> Vec<ChainingValue> {
    let pairs: Vec<&[u8; 64]> = children.as_flattened().as_chunks().0.iter().collect();
    let mut parents = vec![ChainingValue::default(); pairs.len()];
    Platform::detect().hash_many(&pairs, &IV, 0, IncrementCounter::No, PARENT, 0, 0, parents.as_flattened_mut());
    parents
}

/// Returns the chaining value of a subtree from those of all its pages, or of all its blocks.
pub fn merge(values: &[ChainingValue]) -> ChainingValue {
    if let [value] = values {
        return *value;
    }
    let (left, right) = values.split_at(values.len().next_power_of_two() / 2);
    merge_subtrees_non_root(&merge(left), &merge(right), Mode::Hash)
}

fn chaining_value(offset: usize, bytes: &[u8]) -> ChainingValue {
    blake3::Hasher::new().set_input_offset(offset as u64).update(bytes).finalize_non_root()
}

/// What a node has read of a shard to prove a range of chunks.
pub struct PartialTree<'a> {
    /// The length of the shard.
    pub shard_bytes: usize,
    /// All block hashes. Empty for a shard of one block.
    pub block_hashes: &'a [ChainingValue],
    /// The page hashes of the blocks that cover the range, or none.
    pub page_hashes: &'a [ChainingValue],
    /// The offset of `data` in the shard.
    pub offset: usize,
    /// The pages that cover the range. Without page hashes, the blocks.
    pub data: &'a [u8],
}

impl PartialTree<'_> {
    /// Returns the chaining values of the largest subtrees outside `chunks`, from left to right.
    pub fn prove(&self, chunks: &Range<usize>) -> Vec<u8> {
        let mut proof = Vec::new();
        self.collect(0..self.shard_bytes, chunks, &mut proof);
        proof.into_flattened()
    }

    fn collect(&self, tree: Range<usize>, chunks: &Range<usize>, proof: &mut Vec<ChainingValue>) {
        if tree.end <= chunks.start || chunks.end <= tree.start {
            proof.push(self.value(&tree));
        } else if tree.start < chunks.start || chunks.end < tree.end {
            let middle = tree.start + left_subtree_len(tree.len() as u64) as usize;
            self.collect(tree.start..middle, chunks, proof);
            self.collect(middle..tree.end, chunks, proof);
        }
    }

    fn value(&self, tree: &Range<usize>) -> ChainingValue {
        let consists_of = |unit: usize| {
            tree.start.is_multiple_of(unit) && (tree.end.is_multiple_of(unit) || tree.end == self.shard_bytes)
        };
        if consists_of(BLOCK_BYTES) {
            merge(&self.block_hashes[tree.start / BLOCK_BYTES..tree.end.div_ceil(BLOCK_BYTES)])
        } else if consists_of(PAGE_BYTES) && !self.page_hashes.is_empty() {
            let base = self.offset / BLOCK_BYTES * BLOCK_BYTES;
            merge(&self.page_hashes[(tree.start - base) / PAGE_BYTES..(tree.end - base).div_ceil(PAGE_BYTES)])
        } else {
            chaining_value(tree.start, &self.data[tree.start - self.offset..tree.end - self.offset])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `Platform` is not among the stable interfaces of its crate.
    #[test]
    fn page_hashes_are_those_of_the_stable_interface() {
        let bytes: Vec<u8> = (0..BLOCK_BYTES as u32).map(|at| (at.wrapping_mul(2_654_435_761) >> 23) as u8).collect();
        let offset = 5 * BLOCK_BYTES;
        for len in (0..16).flat_map(|pages| [1, 1025, PAGE_BYTES].map(|rest| pages * PAGE_BYTES + rest)) {
            let pages = bytes[..len].chunks(PAGE_BYTES).zip((offset..).step_by(PAGE_BYTES));
            let expected: Vec<_> = pages.map(|(page, at)| chaining_value(at, page)).collect();
            assert_eq!(page_hashes(offset, &bytes[..len]), expected, "{len} bytes");
            assert_eq!(merge(&expected), chaining_value(offset, &bytes[..len]), "{len} bytes");
        }
    }
}
