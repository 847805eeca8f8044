//! A writer refuses parity that does not fit its data, and accepts all other parity.

use super::encode::{encode_shards, encode_stripe, hash_and_check};
use crate::erasure::conformance::bytes;
use crate::erasure::{ChosenCodes, ErasureCode, code};
use crate::error::{ErrorKind, Result};
use crate::layout::{Codec, Profile, StripeShape};
use bytes::Bytes;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use torchfs_protocol::settings::{BLOCK_BYTES, SHARD_BYTES_MAX};
use torchfs_protocol::shard::FOLD_BYTES;

/// Distances at which errors could cancel.
const PERIODS: [usize; 8] = [1, 2, 16, 1024, FOLD_BYTES, 2048, 4096, 8192];

#[derive(Clone, Copy, Debug)]
enum ParityDefect {
    /// The same bit is flipped this often, a period apart.
    FlippedBits(usize),
    /// This many periods are zero.
    Zeroed(usize),
    ZeroedToTheEnd,
    /// Two neighbouring periods are exchanged.
    Swapped,
}

impl ParityDefect {
    fn apply(self, shard: &mut [u8], start: usize, period: usize) {
        let rest = &mut shard[start..];
        match self {
            ParityDefect::FlippedBits(count) => rest.iter_mut().step_by(period).take(count).for_each(|byte| *byte ^= 4),
            ParityDefect::Zeroed(count) => rest.iter_mut().take(count * period).for_each(|byte| *byte = 0),
            ParityDefect::ZeroedToTheEnd => rest.fill(0),
            ParityDefect::Swapped if rest.len() >= 2 * period => rest[..2 * period].rotate_left(period),
            ParityDefect::Swapped => {}
        }
    }
}

fn defects() -> impl Strategy<Value = ParityDefect> {
    prop_oneof![
        (1_usize..5).prop_map(ParityDefect::FlippedBits),
        (1_usize..5).prop_map(ParityDefect::Zeroed),
        Just(ParityDefect::ZeroedToTheEnd),
        Just(ParityDefect::Swapped),
    ]
}

/// Stripes with odd lengths, and with short and empty data shards.
fn shapes() -> impl Strategy<Value = StripeShape> {
    let codec = prop_oneof![4 => Just(Codec::Gf8), 1 => Just(Codec::Novelpoly)];
    let counts = prop::sample::select(vec![(4_u8, 2_u8), (2, 1), (3, 3), (1, 2), (2, 5)]);
    let shard_bytes = prop_oneof![1_u32..20_000, Just(4 * FOLD_BYTES as u32), Just(16_384)];
    (codec, counts, shard_bytes, prop::option::of(any::<u32>())).prop_map(
        |(codec, (data, parity), shard_bytes, cut)| {
            let full_bytes = shard_bytes * u32::from(data);
            let data_bytes = full_bytes - cut.unwrap_or(0) % full_bytes;
            StripeShape { profile: Profile { codec, data, parity }, data_bytes, shard_bytes }
        },
    )
}

/// Each data shard repeats its own first `period` bytes.
fn periodic_content(shape: StripeShape, period: usize, seed: u64) -> Bytes {
    let shard = |index: u8| {
        let len = shape.shard_len(index.into());
        let mut shard = bytes(period.min(len), seed + u64::from(index)).repeat(len.div_ceil(period));
        shard.truncate(len);
        shard
    };
    (0..shape.profile.data).map(shard).collect::<Vec<_>>().concat().into()
}

fn is_accepted(shape: StripeShape, shards: &[Bytes]) -> bool {
    match hash_and_check(&ChosenCodes::default(), shape, shards) {
        Ok(_) => true,
        Err(error) => {
            assert!(error.kind() == ErrorKind::Corrupt && error.to_string().contains("parity"), "{error}");
            false
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn shards_are_accepted_exactly_if_they_are_unchanged(
        shape in shapes(),
        content_period in prop_oneof![Just(1), Just(usize::MAX), prop::sample::select(PERIODS.to_vec())],
        seed in 0_u64..1000,
        (defect, period) in (defects(), prop::sample::select(PERIODS.to_vec())),
        start in prop_oneof![Just(0_usize), 0_usize..20_000],
        changed in prop::collection::vec(0_usize..30, 1..4),
        changes_data in prop::bool::weighted(0.1),
    ) {
        let content = periodic_content(shape, content_period, seed);
        let right = encode_shards(&ChosenCodes::default(), shape, &[content]).expect("encodes");
        prop_assert!(is_accepted(shape, &right));

        let parity = |number: &usize| usize::from(shape.profile.data) + number % usize::from(shape.profile.parity);
        let changed: BTreeSet<usize> = if changes_data { [0].into() } else { changed.iter().map(parity).collect() };
        let mut shards = right.clone();
        for index in changed {
            let mut shard = shards[index].to_vec();
            defect.apply(&mut shard, start % shards[index].len(), period);
            shards[index] = shard.into();
        }
        prop_assert_eq!(is_accepted(shape, &shards), shards == right);
    }
}

#[test]
fn zeroed_parity_of_a_full_stripe_of_constant_data_is_refused() {
    let profile = Profile::new(2, 1).expect("is valid");
    let shape = StripeShape::for_content(profile, profile.stripe_bytes_max());
    let shard = |byte: u8| Bytes::from(vec![byte; SHARD_BYTES_MAX]);
    assert!(is_accepted(shape, &[shard(1), shard(2), shard(3)]));
    assert!(!is_accepted(shape, &[shard(1), shard(2), shard(0)]));
}

/// Zeroes one block of its last parity shard, if that is longer than those of the trial.
#[derive(Debug)]
struct ZeroingCode {
    inner: Arc<dyn ErasureCode>,
    block: usize,
}

impl ErasureCode for ZeroingCode {
    fn profile(&self) -> Profile {
        self.inner.profile()
    }

    fn encode(&self, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<()> {
        self.inner.encode(data, parity)?;
        if let Some(shard) = parity.last_mut().filter(|shard| shard.len() > 2 * BLOCK_BYTES) {
            shard.chunks_mut(BLOCK_BYTES).nth(self.block).unwrap_or_default().fill(0);
        }
        Ok(())
    }

    fn reconstruct(&self, shards: &[Option<&[u8]>], len: usize, wanted: &[usize]) -> Result<Vec<Vec<u8>>> {
        self.inner.reconstruct(shards, len, wanted)
    }
}

#[test]
fn the_code_of_a_program_is_checked_in_its_last_block_and_in_changing_others() {
    let shape = StripeShape::for_content(Profile::new(1, 2).expect("is valid"), 3 * BLOCK_BYTES as u64);
    let refusals = |block| {
        let codes = ChosenCodes::new(move |profile| Ok(Arc::new(ZeroingCode { inner: code(profile)?, block })));
        let content = |byte: u8| Bytes::from(vec![byte; shape.data_bytes as usize]);
        let errors = (1..=12).filter_map(|byte| encode_stripe(&codes, shape, &[content(byte)]).err());
        errors.inspect(|error| assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}")).count()
    };
    assert!((1..12).contains(&refusals(0)) && (1..12).contains(&refusals(1)));
    assert_eq!(refusals(2), 12);
    assert_eq!(refusals(3), 0);
}

#[test]
fn a_valid_code_of_a_program_is_never_refused() {
    let codes = ChosenCodes::new(|profile| Ok(Arc::new(ZeroingCode { inner: code(profile)?, block: usize::MAX })));
    for codec in [Codec::Gf8, Codec::Novelpoly] {
        for (shard_bytes, data_bytes) in [(1, 1), (101, 150), (65_536, 65_537), (65_539, 9), (131_073, 200_000)] {
            let shape = StripeShape { profile: Profile { codec, data: 2, parity: 1 }, data_bytes, shard_bytes };
            encode_stripe(&codes, shape, &[bytes(data_bytes as usize, 1).into()]).expect("is accepted");
        }
    }
}
