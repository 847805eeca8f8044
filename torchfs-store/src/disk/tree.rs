//! The BLAKE3 tree of a shard: Merkle proofs from stored chaining values.
//!
//! The proofs are those of [`torchfs_protocol::integrity`]. With page hashes, a proof needs only the pages around its range.

use blake3::hazmat::{ChainingValue, HasherExt, left_subtree_len};
use std::ops::Range;
use torchfs_protocol::integrity::pages::{PAGE_BYTES, merge};
use torchfs_protocol::settings::BLOCK_BYTES;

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
