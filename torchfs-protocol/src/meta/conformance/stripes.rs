//! Accounting of stripes, and registration of storage nodes.

use super::{Case, ROOT, lay, name, register};
use crate::error::ErrorKind;
use crate::ids::{NodeId, NodeUuid, ShardId, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe};
use crate::meta::{
    Allocate, ContentChange, Heartbeat, MetaOp, MetaQuery, NodeLoad, NodeShard, Status, StripeCondition,
};
use std::collections::BTreeSet;
use std::time::Duration;

async fn status(case: &Case) -> Status {
    case.meta.status().await.expect("answers")
}

pub(super) async fn accounting(case: Case) {
    // Otherwise replaced content would stay as an earlier version.
    let keep_nothing = MetaOp::SetRetention { ino: ROOT, retention: Some(Duration::ZERO) };
    case.meta.apply_for_done(keep_nothing).await.expect("sets the retention");
    let (a, b) = (case.file(ROOT, "a").await, case.file(ROOT, "b").await);
    let packed = case.stripe(1000).await;
    case.meta.commit(a, lay(&packed, 0, 400)).await.expect("commits");
    case.meta.commit(b, lay(&packed, 0, 600)).await.expect("commits the same stripe again");
    let now = status(&case).await;
    assert_eq!((now.files, now.bytes, now.stripes, now.stored_bytes), (2, 1000, 1, 3000));
    assert_eq!((now.degraded_stripes, now.bad_shards), (0, 0));
    // Damage is counted once per shard. Unknown shards are ignored.
    let shard = |stripe, index| ShardId { stripe, index };
    let reported = vec![shard(packed.id, 4), shard(packed.id, 4), shard(packed.id, 2), shard(packed.id, 200)];
    case.meta.report_shards(reported).await.expect("reports");
    case.meta.report_shards(vec![shard(StripeId(77_777), 0)]).await.expect("reports");
    let now = status(&case).await;
    assert_eq!((now.degraded_stripes, now.bad_shards), (1, 1));
    // One file no longer uses the stripe, but the other does.
    let nothing = ContentChange { keep_bytes: Some(0), ..ContentChange::nothing() };
    case.meta.commit(a, nothing.clone()).await.expect("commits");
    assert_eq!(status(&case).await.stripes, 1);
    case.meta.commit(b, nothing).await.expect("commits");
    let now = status(&case).await;
    assert_eq!((now.bytes, now.stripes, now.stored_bytes, now.bad_shards, now.degraded_stripes), (0, 0, 0, 0, 0));
    assert_eq!(now.deleted_bytes, 3000, "it is not used any more, and still there for those who have it open");
    // A garbage stripe cannot be committed again.
    super::refused(case.meta.commit(a, lay(&packed, 0, 400)).await, ErrorKind::Stale);
    let mut degraded = case.stripe(1000).await;
    degraded.nodes[5] = None;
    case.meta.commit(a, lay(&degraded, 0, 400)).await.expect("commits a degraded stripe");
    assert_eq!(status(&case).await.degraded_stripes, 1);
    case.meta.unlink(ROOT, name("b")).await.expect("unlinks");
    assert_eq!(status(&case).await.files, 1);
    let asked = MetaQuery::Abandoned(vec![packed.id, degraded.id]);
    let answer = case.store().query(asked).await.expect("answers");
    assert_eq!(answer, crate::meta::QueryReply::Stripes(Vec::new()));
    let asked = [packed.id, degraded.id, StripeId(u64::MAX)];
    let conditions = case.meta.stripe_conditions(&asked).await.expect("answers");
    assert_eq!(conditions, [StripeCondition::Deleted, StripeCondition::Degraded, StripeCondition::Uncommitted]);
    let health = case.meta.health().await.expect("answers");
    assert_eq!((health.storage.failures_tolerated, health.storage.lost_stripes), (1, 0));
    assert_eq!(health.status, status(&case).await);
    // A deleted file does not count although it can still be read. A stripe that another file uses does.
    let shared = case.stripe(1000).await;
    let c = case.file(ROOT, "c").await;
    case.meta.commit(c, lay(&shared, 0, 400)).await.expect("commits");
    let whole = case.stripe(1000).await;
    let both = ContentChange {
        extents: [lay(&shared, 0, 600).extents, lay(&whole, 600, 100).extents].concat(),
        stripes: vec![shared, whole],
        ..ContentChange::nothing()
    };
    let d = case.file(ROOT, "d").await;
    case.meta.commit(d, both).await.expect("commits");
    for gone in ["a", "d"] {
        case.meta.unlink(ROOT, name(gone)).await.expect("unlinks");
    }
    let now = status(&case).await;
    assert_eq!((now.files, now.stripes, now.stored_bytes, now.degraded_stripes), (1, 1, 3000, 0));
    assert_eq!(now.deleted_bytes, 3000 + 2000 + 3000);
}

/// The hashes of shards are those of the first commit, and every query for content returns them.
pub(super) async fn hashes(case: Case) {
    let (file, other) = (case.file(ROOT, "a").await, case.file(ROOT, "b").await);
    let stripe = case.stripe(1000).await;
    case.meta.commit(file, lay(&stripe, 0, 500)).await.expect("commits");
    let without = Stripe { hashes: Vec::new(), ..stripe.clone() };
    case.meta.commit(other, lay(&without, 0, 500)).await.expect("the same stripe without hashes");
    for file in [file, other] {
        assert_eq!(case.meta.open(file).await.expect("opens").1.stripes, std::slice::from_ref(&stripe));
    }
    assert_eq!(
        case.meta.list_with_extents(ROOT, None, 10).await.expect("lists").stripes,
        std::slice::from_ref(&stripe)
    );
    // A client sends them with one of several commits, which may not be the first.
    let late = case.stripe(1000).await;
    let without = Stripe { hashes: Vec::new(), ..late.clone() };
    let (first, second) = (case.file(ROOT, "c").await, case.file(ROOT, "d").await);
    case.meta.commit(first, lay(&without, 0, 500)).await.expect("commits");
    assert_eq!(case.meta.open(first).await.expect("opens").1.stripes, [without]);
    case.meta.commit(second, lay(&late, 0, 500)).await.expect("commits");
    assert_eq!(case.meta.open(first).await.expect("opens").1.stripes, [late]);
    let unknown = ShardId { stripe: StripeId(u64::MAX), index: 0 };
    let hashes = case.meta.shard_hashes(vec![stripe.shard(4), stripe.shard(1), unknown]).await.expect("answers");
    assert_eq!(hashes, [stripe.hashes[4], None, None]);
}

pub(super) async fn losses(case: Case) {
    let file = case.file(ROOT, "a").await;
    let stripe = case.stripe(1000).await;
    case.meta.commit(file, lay(&stripe, 0, 1000)).await.expect("commits");
    for (index, condition, lost_stripes) in
        [(0, StripeCondition::Degraded, 0), (4, StripeCondition::Degraded, 0), (5, StripeCondition::Lost, 1)]
    {
        case.meta.report_shards(vec![ShardId { stripe: stripe.id, index }]).await.expect("reports");
        assert_eq!(case.meta.stripe_conditions(&[stripe.id]).await.expect("answers"), [condition]);
        assert_eq!(case.meta.health().await.expect("answers").storage.lost_stripes, lost_stripes);
    }
    let bad = [0, 4, 5].map(|index| (stripe.nodes[index].expect("has a place"), 1));
    assert_eq!(case.meta.bad_shards().await.expect("answers"), bad);
    are_found_again(&case, &stripe).await;
    case.meta.unlink(ROOT, name("a")).await.expect("unlinks");
    assert_eq!(case.meta.health().await.expect("answers").storage.lost_stripes, 0, "no file has lost anything");
}

/// Regression: shards that were missing for a while counted as lost for good.
async fn are_found_again(case: &Case, stripe: &Stripe) {
    let shards = async |node| case.meta.node_shards(node, None).await.expect("answers");
    let node = stripe.nodes[4].expect("has a place");
    let (shard, other) = (stripe.shard(4), stripe.shard(0));
    assert_eq!(shards(node).await, [NodeShard { shard, is_bad: true }]);
    assert_eq!(case.meta.node_shards(node, Some(stripe.id)).await.expect("answers"), []);
    let (hash, wrong) = (stripe.hashes[4].expect("has a hash"), ShardHash::of(b"other bytes"));
    let reports = vec![(shard, wrong), (ShardId { index: 200, ..shard }, hash), (other, hash)];
    case.meta.report_hashes(node, reports).await.expect("reports");
    assert_eq!(shards(node).await, [NodeShard { shard, is_bad: true }], "it has other bytes");
    case.meta.report_hashes(node, vec![(shard, hash), (shard, hash)]).await.expect("reports");
    assert_eq!(shards(node).await, [NodeShard { shard, is_bad: false }]);
    assert_eq!(case.meta.stripe_conditions(&[stripe.id]).await.expect("answers"), [StripeCondition::Degraded]);
    assert_eq!(status(case).await.bad_shards, 2);
    for index in [0, 5] {
        let (node, hash) = (stripe.nodes[index].expect("has a place"), stripe.hashes[index].expect("has a hash"));
        case.meta.report_hashes(node, vec![(stripe.shard(index), hash)]).await.expect("reports");
    }
    assert_eq!(case.meta.stripe_conditions(&[stripe.id]).await.expect("answers"), [StripeCondition::Whole]);
    let now = status(case).await;
    assert_eq!((now.bad_shards, now.degraded_stripes), (0, 0));
    case.meta.report_shards(vec![other, shard, stripe.shard(5)]).await.expect("reports");
    assert_eq!(case.meta.health().await.expect("answers").storage.lost_stripes, 1);
}

pub(super) async fn nodes(case: Case) {
    let request = Allocate { profile: Profile::DEFAULT, stripes: 5, shard_bytes: 1 << 16, avoid: Vec::new() };
    super::refused(case.meta.allocate(request.clone()).await, ErrorKind::Unavailable);
    let nodes = case.register().await;
    let map = case.meta.map().await.expect("answers");
    assert_eq!(map.nodes.iter().map(|record| record.id).collect::<Vec<_>>(), nodes);
    // Repeating it changes nothing.
    case.register().await;
    assert_eq!(case.meta.map().await.expect("answers").version, map.version);
    super::refused(case.meta.apply(register(9, "")).await, ErrorKind::InvalidInput);
    let mut stripes = BTreeSet::new();
    for _ in 0..3 {
        case.register().await;
        for allocation in case.meta.allocate(request.clone()).await.expect("allocates") {
            assert!(stripes.insert(allocation.stripe), "a stripe id is handed out once");
            assert_eq!(allocation.nodes.iter().copied().collect::<BTreeSet<_>>().len(), 6);
        }
    }
    assert_eq!(stripes.len(), 15);
    heartbeats(&case, nodes[0]).await;
}

async fn heartbeats(case: &Case, node: NodeId) {
    let before = case.meta.fs_stat().await.expect("answers");
    // Other programs use an eighth of its disk.
    let load = NodeLoad { capacity_bytes: 7 << 37, used_bytes: 12_345, ..NodeLoad::default() };
    let map = case.meta.map().await.expect("answers");
    let beat = Heartbeat {
        node,
        uuid: NodeUuid(1),
        addr: map.node(node).expect("is registered").addr.clone(),
        load,
        deleted: Vec::new(),
        damaged: Vec::new(),
    };
    let reply = case.store().heartbeat(beat.clone()).await.expect("answers");
    assert_eq!(reply.delete, []);
    assert_eq!(reply.map, case.meta.map().await.expect("answers").version);
    let after = case.meta.fs_stat().await.expect("answers");
    assert!(after.used_bytes >= 12_345);
    assert_eq!(before.capacity_bytes - after.capacity_bytes, 1 << 37, "what the node says now counts");
    // A copy of its data directory runs at another address.
    let map = case.meta.map().await.expect("answers");
    let copy = Heartbeat { addr: "127.0.0.1:99".to_owned(), ..beat.clone() };
    super::refused(case.store().heartbeat(copy).await, ErrorKind::Exists);
    assert_eq!(case.meta.map().await.expect("answers"), map, "it changes nothing");
    let unknown = Heartbeat { node: NodeId(99), uuid: NodeUuid(99), ..beat };
    super::refused(case.store().heartbeat(unknown).await, ErrorKind::NotFound);
}
