//! Merkle proofs of chunks: the chaining values of the largest subtrees outside a range of chunks, from left to right.
//!
//! The hash of the shard follows from the chunks and their proof. The reader knows the length of the shard and the range,
//! and so the shape of the tree: a node chooses nothing but the values.

use super::{ShardHash, altered, chaining_value};
use crate::error::Result;
use crate::settings::HASH_CHUNK_BYTES;
use blake3::hazmat::{ChainingValue, Mode, left_subtree_len, merge_subtrees_non_root, merge_subtrees_root};
use std::ops::Range;
#[cfg(any(test, feature = "network"))]
use {super::HASH_BYTES, super::subtree, crate::settings::BLOCK_BYTES};

impl ShardHash {
    /// Verifies whole chunks of a shard of `shard_bytes` bytes. They begin at `offset`.
    /// Fails with [`Corrupt`](crate::ErrorKind::Corrupt) if the chunks or the proof do not belong to the shard with
    /// this hash.
    pub fn verify_chunks(&self, shard_bytes: usize, offset: usize, chunks: &[u8], proof: &[u8]) -> Result<()> {
        match root_of_chunks(shard_bytes, offset, chunks, proof) {
            Some(hash) if hash == *self => Ok(()),
            _ => Err(altered("the bytes")),
        }
    }
}

/// The hash of the shard that chunks and a proof describe. `None` if they describe no shard of this length.
fn root_of_chunks(shard_bytes: usize, offset: usize, chunks: &[u8], proof: &[u8]) -> Option<ShardHash> {
    let range = offset..offset.checked_add(chunks.len())?;
    if !is_whole(&range, HASH_CHUNK_BYTES, shard_bytes) {
        return None;
    }
    if chunks.len() == shard_bytes {
        return proof.is_empty().then(|| ShardHash::of(chunks));
    }
    let mut proof = proof;
    let (left, right) = halves(&(0..shard_bytes));
    let left = fold(left, &range, chunks, &mut proof)?;
    let right = fold(right, &range, chunks, &mut proof)?;
    proof.is_empty().then(|| ShardHash(merge_subtrees_root(&left, &right, Mode::Hash).into()))
}

/// The chaining value of a subtree. Takes the values of its parts outside `range` from the front of `proof`.
fn fold(tree: Range<usize>, range: &Range<usize>, chunks: &[u8], proof: &mut &[u8]) -> Option<ChainingValue> {
    if is_outside(&tree, range) {
        let (value, rest) = proof.split_first_chunk()?;
        *proof = rest;
        return Some(*value);
    }
    if is_inside(&tree, range) {
        return Some(chaining_value(tree.start, &chunks[tree.start - range.start..tree.end - range.start]));
    }
    let (left, right) = halves(&tree);
    let (left, right) = (fold(left, range, chunks, proof)?, fold(right, range, chunks, proof)?);
    Some(merge_subtrees_non_root(&left, &right, Mode::Hash))
}

/// Returns the proof of the chunks in `range`. `blocks` cover them and begin at `offset`. `block_hashes` is empty for a
/// shard of one block. `None` if the arguments cannot be parts of one shard.
#[cfg(any(test, feature = "network"))]
pub(crate) fn prove(range: &Range<usize>, offset: usize, blocks: &[u8], block_hashes: &[u8]) -> Option<Vec<u8>> {
    let (hashes, []) = block_hashes.as_chunks::<HASH_BYTES>() else { return None };
    let held = offset..offset + blocks.len();
    let count = hashes.len().max(1);
    // The length of the last block shapes the tree only inside that block.
    let shard_bytes = if held.end.div_ceil(BLOCK_BYTES) == count { held.end } else { count * BLOCK_BYTES };
    if !(is_whole(&held, BLOCK_BYTES, shard_bytes)
        && is_whole(range, HASH_CHUNK_BYTES, shard_bytes)
        && is_inside(range, &held))
    {
        return None;
    }
    let mut proof = Vec::new();
    let mut trees = Vec::new();
    trees.push(0..shard_bytes);
    while let Some(tree) = trees.pop() {
        if is_outside(&tree, range) {
            proof.extend(match is_whole(&tree, BLOCK_BYTES, shard_bytes) {
                true => subtree(&hashes[tree.start / BLOCK_BYTES..tree.end.div_ceil(BLOCK_BYTES)], tree.len()),
                false => chaining_value(tree.start, &blocks[tree.start - offset..tree.end - offset]),
            });
        } else if !is_inside(&tree, range) {
            let (left, right) = halves(&tree);
            trees.extend([right, left]);
        }
    }
    Some(proof)
}

/// Whether a range consists of one or more units of a shard. The last unit of a shard may be short.
fn is_whole(range: &Range<usize>, unit: usize, shard_bytes: usize) -> bool {
    let ends_with_unit = range.end == shard_bytes || (range.end < shard_bytes && range.end.is_multiple_of(unit));
    !range.is_empty() && range.start.is_multiple_of(unit) && ends_with_unit
}

fn is_outside(tree: &Range<usize>, range: &Range<usize>) -> bool {
    tree.end <= range.start || range.end <= tree.start
}

fn is_inside(inner: &Range<usize>, outer: &Range<usize>) -> bool {
    outer.start <= inner.start && inner.end <= outer.end
}

/// The children of a subtree of more than one chunk.
fn halves(tree: &Range<usize>) -> (Range<usize>, Range<usize>) {
    let middle = tree.start + left_subtree_len(tree.len() as u64) as usize;
    (tree.start..middle, middle..tree.end)
}

#[cfg(test)]
mod tests {
    use super::super::block_hashes;
    use super::super::tests::bytes;
    use super::*;
    use crate::settings::SHARD_BYTES_MAX;
    use proptest::prelude::*;
    use proptest::sample::Index;
    use proptest::test_runner::RngSeed;

    fn proof_of(shard: &[u8], range: &Range<usize>) -> Vec<u8> {
        let offset = range.start / BLOCK_BYTES * BLOCK_BYTES;
        let blocks = &shard[offset..range.end.next_multiple_of(BLOCK_BYTES).min(shard.len())];
        prove(range, offset, blocks, &block_hashes(shard)).expect("parts of one shard")
    }

    /// Short lengths, and those around the ends of chunks and blocks.
    fn len() -> impl Strategy<Value = usize> {
        let around = |unit: usize, most: usize| (1..most, 0..3usize).prop_map(move |(units, by)| units * unit + by - 1);
        prop_oneof![
            1..5 * HASH_CHUNK_BYTES,
            around(HASH_CHUNK_BYTES, 200),
            around(BLOCK_BYTES, 12),
            1..12 * BLOCK_BYTES
        ]
    }

    #[test]
    fn a_proof_has_one_value_per_level_and_side() {
        let shard = bytes(SHARD_BYTES_MAX);
        let middle = SHARD_BYTES_MAX / 2;
        for (range, values) in [
            (0..HASH_CHUNK_BYTES, 12),
            (4096..8192, 10),
            (middle - HASH_CHUNK_BYTES..middle + HASH_CHUNK_BYTES, 22),
            (middle..SHARD_BYTES_MAX, 1),
            (0..SHARD_BYTES_MAX, 0),
        ] {
            let proof = proof_of(&shard, &range);
            assert_eq!(proof.len(), values * HASH_BYTES, "{range:?}");
            ShardHash::of(&shard).verify_chunks(shard.len(), range.start, &shard[range], &proof).expect("good");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(200) })]

        #[test]
        fn good_chunks_pass_and_altered_ones_do_not(
            len in len(),
            first: Index,
            is_from_end: bool,
            count in prop_oneof![1..4usize, 1..200usize],
            at: Index,
        ) {
            let (mut shard, chunks) = (bytes(len), len.div_ceil(HASH_CHUNK_BYTES));
            let hash = ShardHash::of(&shard);
            let start = HASH_CHUNK_BYTES * if is_from_end { chunks - 1 - first.index(chunks.min(4)) } else { first.index(chunks) };
            let range = start..len.min(start + count * HASH_CHUNK_BYTES);
            let (good, proof) = (shard[range.clone()].to_vec(), proof_of(&shard, &range));
            let passes = |offset, chunks: &[u8], proof: &[u8]| hash.verify_chunks(len, offset, chunks, proof).is_ok();
            prop_assert!(passes(start, &good, &proof));

            prop_assert!(!passes(start ^ HASH_CHUNK_BYTES, &good, &proof), "from another place");
            prop_assert!(!passes(start, &good[..good.len() - 1], &proof), "too short");
            prop_assert!(!passes(start, &good, &[&proof[..], &[0; HASH_BYTES]].concat()), "a further value");
            if !proof.is_empty() {
                prop_assert!(!passes(start, &good, &proof[HASH_BYTES..]), "a missing value");
                let mut other = proof.clone();
                other[at.index(proof.len())] ^= 1;
                prop_assert!(!passes(start, &good, &other), "another value");
            }
            shard[start + at.index(range.len())] ^= 1;
            prop_assert!(!passes(start, &shard[range.clone()], &proof_of(&shard, &range)), "altered");
        }

        #[test]
        fn parts_that_do_not_fit_cause_no_panic(
            offset in prop_oneof![(0..4usize).prop_map(|blocks| blocks * BLOCK_BYTES), 0..4 * BLOCK_BYTES],
            len in prop_oneof![(0..3usize).prop_map(|blocks| blocks * BLOCK_BYTES), 0..3 * BLOCK_BYTES],
            hashes_len in prop_oneof![(0..8usize).prop_map(|hashes| hashes * HASH_BYTES), 0..200usize],
            first in 0..100usize,
            count in 0..100usize,
        ) {
            let start = offset / HASH_CHUNK_BYTES * HASH_CHUNK_BYTES + first * HASH_CHUNK_BYTES;
            let range = start..(start + count * HASH_CHUNK_BYTES).min(offset + len);
            let (blocks, hashes) = (vec![7; len], vec![7; hashes_len]);
            let proof = prove(&range, offset, &blocks, &hashes).unwrap_or(hashes);
            prop_assert!(ShardHash::of(b"").verify_chunks(offset + len, start, &blocks[..range.len().min(len)], &proof).is_err());
        }
    }
}
