//! Parity that was wrong before it was hashed never gives wrong bytes, and right parity beside it is still used.

use super::links_test::LinkedStores;
use super::rig_test::{StripeRig, Trouble};
use super::{StripeIo, StripeRead};
use crate::checksum::block_checksums;
use crate::integrity::{FileHash, ShardHash};
use crate::layout::{Codec, Profile, Stripe};
use crate::meta::MetaSession;
use crate::shard::{ShardRead, ShardStore};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use proptest::prelude::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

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

            // Each reader is new, and has audited nothing.
            let reader = || StripeIo::new(MetaSession::new(rig.meta.clone()), rig.stores.clone());
            let part = start..(start + range_bytes).min(len);
            let expected = content.slice(start as usize..part.end as usize);
            let reads = vec![StripeRead { stripe: stripe.clone(), range: part.clone() }];
            let hashes = vec![Some(FileHash::of(&expected))];
            let shard = stripe.shape.data_range(first);
            let results = [
                (reader().read(&stripe, 0..len).await, content.clone()),
                (reader().read(&stripe, part).await, expected.clone()),
                (reader().read_many(reads.clone()).await.remove(0), expected.clone()),
                (reader().read_each_hashed(reads, hashes).collect::<Vec<_>>().await.remove(0).1, expected),
                (reader().read_shard(&stripe, first as u8).await, content.slice(shard.start as usize..shard.end as usize)),
            ];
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
async fn without_a_spare_shard_a_stripe_is_audited_once_and_hashes_need_no_audit() {
    let rig = StripeRig::new(6);
    let (stripe, content) = rig.write(Profile::DEFAULT, 4 << 20, 1).await;
    [0, 5].into_iter().for_each(|index| rig.make(Trouble::Down, &stripe, index));
    let links = LinkedStores::new(&rig, 1e9, Duration::from_millis(1));
    let io = StripeIo::new(MetaSession::new(rig.meta.clone()), links.clone());
    let carried_mib = || links.carried_bytes() >> 20;

    let reads = vec![StripeRead { stripe: stripe.clone(), range: 0..4096 }];
    let hashed: Vec<_> = io.read_each_hashed(reads, vec![Some(FileHash::of(&content[..4096]))]).collect().await;
    assert!(hashed[0].1.as_ref().expect("reads") == &content[..4096]);
    assert!(io.read(&stripe, 0..4 << 20).await.expect("reads") == content);
    assert_eq!(carried_mib(), 4);

    for _ in 0..2 {
        for read in join_all((0..8).map(|_| io.read(&stripe, 5000..6000))).await {
            assert!(read.expect("reads") == content[5000..6000]);
        }
        assert_eq!(carried_mib(), 8);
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
