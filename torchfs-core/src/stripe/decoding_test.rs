//! A degraded read fetches at most k+1 times the bytes of a healthy one. Parity that was wrong before it was hashed gives no
//! wrong bytes where a hash or an extra shard can tell, and right parity beside it is still used.

use super::links_test::LinkedStores;
use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::erasure::conformance::bytes;
use crate::layout::{Codec, Profile, Stripe, StripeShape};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::integrity::{FileHash, ShardHash};
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::shard::fault::Fault;
use torchfs_protocol::shard::{ShardRead, ShardStore};

/// Changes a shard as a faulty writer would have: with matching checksums and hash.
async fn miswrite(rig: &StripeRig, stripe: &mut Stripe, index: usize, defect: impl Fn(&mut [u8])) {
    let store = rig.memory(stripe.nodes[index].expect("is stored"));
    let shard = stripe.shard(index);
    let mut bytes =
        store.get(ShardRead { shard, range: 0..stripe.shape.shard_bytes }).await.expect("reads").data.to_vec();
    defect(&mut bytes);
    stripe.hashes[index] = Some(ShardHash::of(&bytes));
    assert!(store.lose(shard));
    let checksums = block_checksums(&bytes);
    store.put(shard, Bytes::from(bytes).into(), checksums).await.expect("stores");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn wrong_parity_gives_the_content_or_an_error(
        (data, parity) in prop::sample::select(vec![(4_u8, 2_u8), (2, 1), (3, 3), (1, 2)]),
        len in prop_oneof![2000_u32..60_000, 60_000_u32..600_000],
        wrong in prop::collection::vec(0_usize..6, 1..4),
        is_zeroed in any::<bool>(),
        away in prop::collection::vec(0_usize..12, 0..3),
        trouble in prop::sample::select(vec![Trouble::Down, Trouble::Hangs, Trouble::Lost, Trouble::Slow]),
        (start, range_bytes) in (any::<u32>(), 1_u32..90_000),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let rig = StripeRig::new(6);
            let (stripe, content) = rig.write(Profile { codec: Codec::Gf8, data, parity }, len as usize, 1).await;
            let mut stripe = Stripe::clone(&stripe);
            let start = start % len;
            let at = (start % stripe.shape.shard_bytes) as usize;
            let wrong: BTreeSet<usize> = wrong.iter().map(|it| usize::from(data) + it % usize::from(parity)).collect();
            for &index in &wrong {
                miswrite(&rig, &mut stripe, index, |shard| match is_zeroed {
                    true => shard[at / 1024 * 1024..].fill(0),
                    false => shard[at] ^= 37 * index as u8,
                })
                .await;
            }
            let stripe = Arc::new(stripe);
            let stored: Vec<usize> = stripe.shape.stored_shards().collect();
            let first = (start / stripe.shape.shard_bytes) as usize;
            let others = away.iter().take(usize::from(parity) - 1).map(|it| stored[it % stored.len()]);
            let away: BTreeSet<usize> = others.chain([first]).collect();
            away.iter().for_each(|&index| rig.make(trouble, &stripe, index));
            let is_restorable = matches!(trouble, Trouble::Slow) || away.union(&wrong).count() <= parity.into();
            // Parity shards that are all zeroed can agree with each other.
            let has_extra_shard = away.len() < parity.into() && !(is_zeroed && wrong.difference(&away).count() > 1);

            // Each reader is new, and has audited nothing.
            let reader = || StripeIo::new(MetaSession::new(rig.meta.clone()), rig.stores.clone());
            let part = start..(start + range_bytes).min(len);
            let expected = content.slice(start as usize..part.end as usize);
            let reads = vec![StripeRead { stripe: stripe.clone(), range: part.clone() }];
            let hashes = vec![Some(FileHash::of(&expected))];
            let shard = stripe.shape.data_range(first);
            let mut results = vec![
                (reader().read(&stripe, 0..len).await, content.clone()),
                (reader().read_shard(&stripe, first as u8).await, content.slice(shard.start as usize..shard.end as usize)),
            ];
            if has_extra_shard || part.end <= shard.end {
                let mut hashed: Vec<_> = reader().read_each_hashed(reads.clone(), hashes).collect().await;
                results.push((hashed.remove(0).1, expected.clone()));
            }
            if has_extra_shard {
                results.push((reader().read(&stripe, part).await, expected.clone()));
                results.push((reader().read_many(reads).await.remove(0), expected));
            }
            for (number, (result, expected)) in results.into_iter().enumerate() {
                match result {
                    Ok(bytes) => assert!(bytes == expected, "read {number} has wrong bytes"),
                    Err(error) => {
                        assert!(!is_restorable, "read {number}: {error}");
                        assert!(!error.kind().is_transient() && error.to_string().contains("parity"), "{error}");
                    }
                }
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn parity_that_agrees_on_other_data_is_never_replaced() {
    for (data, parity, len) in [(1, 2, 50_000), (4, 2, 600_000), (4, 2, 2000), (3, 3, 300_001)] {
        let rig = StripeRig::new(6);
        let (written, _) = rig.write(Profile { codec: Codec::Gf8, data, parity }, len, 1).await;
        let (data, io) = (usize::from(data), StripeIo::new(MetaSession::new(rig.meta.clone()), rig.stores.clone()));
        let mut stripe = Stripe::clone(&written);

        miswrite(&rig, &mut stripe, 0, |shard| shard[88] ^= 1).await;
        assert_eq!(io.right_parity(&stripe).await.expect("reads"), None);
        assert_eq!(io.check_parity(&stripe).await.expect("reads"), [(stripe.shard(data), None)]);
        miswrite(&rig, &mut stripe, 0, |shard| shard[88] ^= 1).await;

        let mut right = Vec::new();
        for index in data..stripe.nodes.len() {
            miswrite(&rig, &mut stripe, index, |shard| shard[index] ^= 1).await;
            right.push((stripe.shard(index), written.hash(index)));
            assert_eq!(io.check_parity(&stripe).await.expect("reads"), right);
        }
    }
}

/// The bytes that a new reader receives for these ranges: for the first alone, and for all as a batch.
async fn received_bytes(rig: &StripeRig, stripe: &Arc<Stripe>, content: &Bytes, ranges: &[Range<u32>]) -> [u64; 2] {
    let links = LinkedStores::new(rig, 1e9, Duration::from_millis(1));
    let reader = || StripeIo::new(MetaSession::new(rig.meta.clone()), links.clone());
    let expected = |range: &Range<u32>| content.slice(range.start as usize..range.end as usize);
    assert!(reader().read(stripe, ranges[0].clone()).await.expect("reads") == expected(&ranges[0]));
    let single_bytes = links.carried_bytes();

    let reads = ranges.iter().map(|range| StripeRead { stripe: stripe.clone(), range: range.clone() }).collect();
    for (read, range) in reader().read_many(reads).await.into_iter().zip(ranges) {
        assert!(read.expect("reads") == expected(range));
    }
    [single_bytes, links.carried_bytes() - single_bytes]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]
    #[test]
    fn a_degraded_read_fetches_at_most_k_plus_one_times_the_healthy_one(
        (data, parity) in prop::sample::select(vec![(4_u8, 2_u8), (2, 1), (3, 3), (1, 2)]),
        is_padded in any::<bool>(),
        (shard, before_end) in (0_u32..4, prop_oneof![1_u32..300, 1_u32..12_000, 1_u32..131_072]),
        (record_bytes, gap_bytes) in (prop_oneof![1_u32..300, 300_u32..30_000], prop_oneof![Just(0_u32), 0_u32..9000]),
        records in 1_usize..30,
        away in prop::collection::vec(0_u32..3, 0..3),
        trouble in prop::sample::select(vec![Some(Trouble::Down), Some(Trouble::Hangs), Some(Trouble::Lost), None]),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let rig = StripeRig::new(6);
            let len = 131_072 * u32::from(data);
            let shape = StripeShape::for_content(Profile { codec: Codec::Gf8, data, parity }, len.into());
            let mut row = bytes(8192, 1);
            row[if is_padded { 1000 } else { 8192 }..].fill(0);
            let content = Bytes::from(row.repeat(len as usize / row.len()));
            let stripe = Arc::new(rig.io.write(shape, content.clone()).await.expect("writes"));

            let shard = shard % u32::from(data);
            let starts = ((shard + 1) * shape.shard_bytes - before_end..len).step_by((record_bytes + gap_bytes) as usize);
            let ranges: Vec<_> = starts.take(records).map(|start| start..len.min(start + record_bytes)).collect();
            let healthy = received_bytes(&rig, &stripe, &content, &ranges).await;

            let away = [0].iter().chain(&away).take(parity.into());
            let away: BTreeSet<usize> = away.map(|step| (shard + step) as usize % shape.profile.shards()).collect();
            let mut stripe = Stripe::clone(&stripe);
            for index in away {
                match trouble {
                    Some(trouble) => rig.make(trouble, &stripe, index),
                    None => stripe.nodes[index] = None,
                }
            }
            let degraded = received_bytes(&rig, &Arc::new(stripe), &content, &ranges).await;
            for (degraded, healthy) in degraded.into_iter().zip(healthy) {
                assert!(degraded <= u64::from(data + 1) * healthy, "{degraded} bytes instead of {healthy}");
            }
        });
    }
}

#[tokio::test(start_paused = true)]
async fn a_mismatch_costs_one_audit() {
    let rig = StripeRig::new(6);
    let (stripe, content) = rig.write(Profile::DEFAULT, 4 << 20, 1).await;
    let mut stripe = Stripe::clone(&stripe);
    miswrite(&rig, &mut stripe, 5, |shard| shard[5000] ^= 1).await;
    let stripe = Arc::new(stripe);
    rig.make(Trouble::Down, &stripe, 0);
    let links = LinkedStores::new(&rig, 1e9, Duration::from_millis(1));
    let io = StripeIo::new(MetaSession::new(rig.meta.clone()), links.clone());

    assert!(io.read(&stripe, 0..1000).await.expect("reads") == content[..1000]);
    assert_eq!(links.carried_bytes() >> 20, 0);
    for _ in 0..2 {
        for read in join_all((0..8).map(|_| io.read(&stripe, 5000..6000))).await {
            assert!(read.expect("reads") == content[5000..6000]);
        }
        assert_eq!(links.carried_bytes() >> 20, 4);
    }
}

#[tokio::test(start_paused = true)]
async fn without_an_extra_shard_a_slow_node_is_awaited_and_one_that_hangs_is_not() {
    for is_batch in [false, true] {
        let rig = StripeRig::new(3);
        let (stripe, content) = rig.write(Profile::new(2, 1).expect("is valid"), 500_000, 1).await;
        let mut stripe = Stripe::clone(&stripe);
        miswrite(&rig, &mut stripe, 2, |shard| shard[0] ^= 1).await;
        let stripe = Arc::new(stripe);
        let assert_reads = async |range: Range<u32>| {
            let read = match is_batch {
                true => {
                    rig.io.read_many(vec![StripeRead { stripe: stripe.clone(), range: range.clone() }]).await.remove(0)
                }
                false => rig.io.read(&stripe, range.clone()).await,
            };
            assert!(read.expect("reads") == content[range.start as usize..range.end as usize]);
        };
        for _ in 0..20 {
            assert_reads(0..10).await;
        }
        rig.faulty(stripe.nodes[0].expect("is stored")).set(Some(Fault::Delay(Duration::from_millis(400))));
        assert_reads(0..10).await;

        rig.make(Trouble::Hangs, &stripe, 0);
        for _ in 0..5 {
            assert_reads(5000..6000).await;
        }
        let began = Instant::now();
        assert_reads(5000..6000).await;
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn right_parity_is_used_beside_a_lost_block_and_with_any_hashes_missing() {
    let rig = StripeRig::new(6);
    let (stripe, content) = rig.write(Profile::DEFAULT, 500_000, 1).await;
    [0, 5].into_iter().for_each(|index| rig.make(Trouble::Down, &stripe, index));
    for unhashed in 0..6 {
        let mut old = Stripe::clone(&stripe);
        old.hashes[unhashed] = None;
        let io = StripeIo::new(MetaSession::new(rig.meta.clone()), rig.stores.clone());
        assert!(io.read(&Arc::new(old), 70_000..80_000).await.expect("reads") == content[70_000..80_000]);
    }
    rig.make(Trouble::Flipped, &stripe, 1);
    rig.assert_reads(&stripe, 70_000..80_000, &content).await;
    rig.io.read(&stripe, 0..10).await.expect_err("is in the lost block");
}
