//! [`fold_shard`]: reduces a shard to one page. The folds of a stripe's shards are a stripe of the same built-in code, so
//! they show whether its parity fits its data.
//!
//! A fold is the remainder of the shard modulo x^127 + x + 1, with words of 16 bytes as coefficients: a CRC for each bit of
//! a word. That takes only XOR of whole symbols, which commutes with a linear code. In a plain XOR of pages, equal errors
//! would cancel, such as those of zeroed parity over constant data. The polynomial is primitive, so here they do not.

use super::{ShardRead, ShardStore};
use crate::blocking::blocking;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::settings::SHARD_BYTES_MAX;
use bytes::Bytes;

/// The length of a fold.
pub const FOLD_BYTES: usize = 127 * 16;

/// Words are computed in halves, for which the compiler uses vector instructions.
const HALVES: usize = FOLD_BYTES / 8;

/// Folds a shard, which counts as padded with zeros to the `shard_bytes` of its stripe.
pub fn fold_shard(shard: &[u8], shard_bytes: usize) -> Vec<u8> {
    let (pages, rest) = shard.as_chunks();
    let mut remainder = [0; HALVES + 2];
    for page in pages {
        append_page(&mut remainder, page);
    }

    let mut last = [0; FOLD_BYTES];
    last[..rest.len()].copy_from_slice(rest);
    if shard.len() == shard_bytes && shard_bytes % 2 == 1 {
        // In GF(2^16), an odd last byte is the second byte of its symbol.
        last.swap(rest.len() - 1, rest.len());
    }
    for _ in pages.len()..shard_bytes.div_ceil(FOLD_BYTES) {
        append_page(&mut remainder, &last);
        last = [0; FOLD_BYTES];
    }

    let mut fold = vec![0; FOLD_BYTES];
    for (bytes, half) in fold.as_chunks_mut().0.iter_mut().zip(remainder) {
        *bytes = half.to_ne_bytes();
    }
    fold
}

/// Multiplies the remainder by x^127, which is x + 1, and adds a page. The first word has the highest degree.
fn append_page(remainder: &mut [u64; HALVES + 2], page: &[u8; FOLD_BYTES]) {
    let (input, _) = page.as_chunks();
    let overflow = [remainder[0], remainder[1]];
    remainder[HALVES..].copy_from_slice(&overflow);
    // A range would take twice as long without optimisation.
    let mut at = 0;
    while at < HALVES {
        remainder[at] ^= remainder[at + 2] ^ u64::from_ne_bytes(input[at]);
        at += 1;
    }
    remainder[HALVES - 4] ^= overflow[0];
    remainder[HALVES - 3] ^= overflow[1];
}

/// Reads a whole shard, and folds it.
pub(super) async fn read_and_fold<S: ShardStore + ?Sized>(
    store: &S,
    shard: ShardId,
    shard_bytes: u32,
) -> Result<Bytes> {
    let data = store.get(ShardRead { shard, range: 0..SHARD_BYTES_MAX as u32 }).await?.data;
    if !(data.len()..=SHARD_BYTES_MAX).contains(&(shard_bytes as usize)) {
        let message = format!("shard {shard} of {} bytes cannot be padded to {shard_bytes}", data.len());
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    blocking(move || Ok(fold_shard(&data, shard_bytes as usize).into())).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Long division, one byte at a time. Nodes of different releases must agree on the result.
    fn remainder(shard: &[u8], shard_bytes: usize) -> Vec<u8> {
        let mut bytes = shard.to_vec();
        bytes.resize(shard_bytes, 0);
        if shard_bytes % 2 == 1 {
            bytes.insert(shard_bytes - 1, 0);
        }
        bytes.resize(bytes.len().next_multiple_of(127 * 16), 0);
        let quotient_bytes = bytes.len() - 127 * 16;
        for at in 0..quotient_bytes {
            bytes[at + 126 * 16] ^= bytes[at];
            bytes[at + 127 * 16] ^= bytes[at];
        }
        bytes.split_off(quotient_bytes)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn a_fold_is_the_remainder_of_a_long_division(
            noise in prop::collection::vec(any::<u8>(), 251),
            len in prop_oneof![1_usize..10_000, (1_usize..5, 0_usize..3).prop_map(|(pages, more)| pages * FOLD_BYTES + more - 1)],
            padding in prop_oneof![Just(0_usize), 1_usize..3, 1_usize..5000],
        ) {
            let shard: Vec<u8> = noise.into_iter().cycle().take(len).collect();
            prop_assert!(fold_shard(&shard, len + padding) == remainder(&shard, len + padding));
        }
    }
}
