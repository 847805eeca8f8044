//! The chaining values of pages, through an interface of BLAKE3 that is not stable.

use super::PAGE_BYTES;
use crate::integrity::chaining_value;
use crate::settings::HASH_CHUNK_BYTES;
use blake3::IncrementCounter;
use blake3::hazmat::ChainingValue;
use blake3::platform::Platform;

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
pub(super) fn page_hashes(offset: usize, bytes: &[u8]) -> Vec<ChainingValue> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::integrity::pages::merge;
    use crate::settings::BLOCK_BYTES;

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
