//! Garbage collection, repair and scrub of one node in a small cluster. The other nodes are in memory.

use crate::background::{BackgroundWork, MoveLock};
use crate::background_rate::BackgroundRate;
use crate::disk::{Capacity, DiskStore, Registration};
use crate::engine::StorageEngine;
use crate::scrub::{ALWAYS, ScrubResult};
use bytes::Bytes;
use std::sync::Arc;
use tempfile::TempDir;
use tokio::sync::watch;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::stripe::StripeIo;
use torchfs_core::{ClusterId, InodeId, NodeId, StripeId};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::memory::MemoryMeta;
use torchfs_protocol::meta::{ContentChange, IfExists, MetaSession, Name, NewInode, NewKind, NodeShard};
use torchfs_protocol::shard::memory::MemoryStores;
use torchfs_protocol::shard::{ScrubControl, ScrubRequest, ScrubStatus, ShardRead, ShardStores};

/// The node on a disk. The others are 2 to 7.
pub(crate) const OWN: NodeId = NodeId(1);

pub(crate) struct SmallCluster {
    _data: TempDir,
    pub(crate) disk: Arc<dyn StorageEngine>,
    pub(crate) stores: Arc<MemoryStores>,
    pub(crate) meta: MetaSession,
    pub(crate) stripes: StripeIo,
}

impl SmallCluster {
    pub(crate) fn new() -> Self {
        let data = tempfile::tempdir().expect("temp directory");
        let disk = DiskStore::open(data.path(), Capacity::Bytes(1 << 30)).expect("opens");
        let disk: Arc<dyn StorageEngine> = Arc::new(disk);
        disk.register(Registration { cluster: ClusterId(7), node: OWN }).expect("registers");
        let stores = Arc::new(MemoryStores::with_nodes(7));
        stores.insert(OWN, disk.clone());
        let meta = MetaSession::new(Arc::new(MemoryMeta::with_nodes(7)));
        let stripes = StripeIo::new(meta.clone(), stores.clone());
        SmallCluster { _data: data, disk, stores, meta, stripes }
    }

    /// Writes a file of one stripe that has a shard on this node, and returns the stripe with the index of that shard.
    pub(crate) async fn write(&self, name: &str, with_hashes: bool) -> (Stripe, u8) {
        let bytes: Bytes = (0..600_000u32).map(|at| (at / 7) as u8).collect();
        loop {
            let shape = StripeShape::for_content(Profile::DEFAULT, bytes.len() as u64);
            let mut stripe = self.stripes.write(shape, bytes.clone()).await.expect("writes");
            let Some(index) = stripe.nodes.iter().position(|node| *node == Some(OWN)) else { continue };
            if !with_hashes {
                stripe.hashes.clear();
            }
            self.commit(name, &stripe).await;
            return (stripe, index as u8);
        }
    }

    async fn commit(&self, name: &str, stripe: &Stripe) {
        let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None };
        let name = Name::new(name).expect("a name");
        let file = self.meta.create(InodeId::ROOT, name, inode, IfExists::Fail).await.expect("creates");
        let extent = Extent { offset: 0, len: stripe.shape.data_bytes, stripe: stripe.id, stripe_offset: 0 };
        let change = ContentChange { extents: vec![extent], stripes: vec![stripe.clone()], ..ContentChange::nothing() };
        self.meta.commit(file.ino, change).await.expect("commits");
    }

    /// Writes constant data with the first shard on this node. `defect` changes both parity shards before they are hashed.
    async fn miswrite(&self, data_bytes: usize, defect: impl Fn(usize, &mut [u8])) -> Stripe {
        let shape = StripeShape::for_content(Profile::DEFAULT, data_bytes as u64);
        let mut stripe = self.stripes.write(shape, vec![7; data_bytes].into()).await.expect("writes");
        let mut others = (2..).map(NodeId);
        for index in shape.stored_shards() {
            let shard = stripe.shard(index);
            let store = self.stores.store(stripe.nodes[index].expect("is stored")).await.expect("is up");
            let mut bytes = store.get(ShardRead { shard, range: 0..u32::MAX }).await.expect("reads").data.to_vec();
            store.delete(vec![shard]).await.expect("deletes");
            if index >= 4 {
                defect(index, &mut bytes);
            }

            let node = if index == 0 { OWN } else { others.next().expect("has no end") };
            stripe.nodes[index] = Some(node);
            stripe.set_hash(index, ShardHash::of(&bytes));
            let checksums = block_checksums(&bytes);
            self.stores.store(node).await.expect("is up").put(shard, bytes.into(), checksums).await.expect("puts");
        }
        self.commit("miswritten", &stripe).await;
        stripe
    }

    async fn record(&self, stripe: &Stripe) -> Stripe {
        self.meta.stripe_records(vec![stripe.id]).await.expect("answers").remove(0).expect("is in use")
    }

    fn number(&self) -> watch::Receiver<NodeId> {
        watch::Sender::new(OWN).subscribe()
    }

    pub(crate) fn background(&self) -> BackgroundWork {
        BackgroundWork {
            low_watermark: watch::Sender::new(Some(StripeId(1))).subscribe(),
            store: self.disk.clone(),
            meta: self.meta.clone(),
            stripes: self.stripes.clone(),
            lock: MoveLock::default(),
            number: self.number(),
            rate: Arc::new(BackgroundRate::new(self.disk.clone(), u64::MAX)),
            control: ScrubControl::default(),
        }
    }

    async fn scrub(&self, window: std::ops::Range<u64>) -> ScrubResult {
        self.background().pass(window, |_| {}).await
    }
}

#[tokio::test]
async fn the_copy_of_a_moved_shard_is_deleted_when_the_other_node_has_the_shard() {
    let cluster = SmallCluster::new();
    let (stripe, index) = cluster.write("a", true).await;
    let (shard, collector) = (stripe.shard(index.into()), cluster.background());
    let target = (2..8).map(NodeId).find(|node| !stripe.nodes.contains(&Some(*node))).expect("a spare node");
    cluster.meta.move_shard(shard, Some(OWN), target).await.expect("moves");
    assert_eq!(collector.collect().await.expect("collects"), 0, "the other node does not have it");
    let bytes = cluster.disk.get(ShardRead { shard, range: 0..u32::MAX }).await.expect("is still here").data;
    let other = cluster.stores.store(target).await.expect("is up");
    other.put(shard, bytes.clone(), block_checksums(&bytes.0)).await.expect("puts");
    assert_eq!(collector.collect().await.expect("collects"), 1);
    assert!(cluster.disk.list(None, 10).await.expect("lists").is_empty());
}

#[tokio::test]
async fn a_scrub_gives_shards_of_earlier_releases_their_hashes() {
    let cluster = SmallCluster::new();
    let (stripe, index) = cluster.write("old", false).await;
    cluster.write("new", true).await;
    let none_is_due = 0..0;
    assert_eq!(cluster.scrub(none_is_due.clone()).await, ScrubResult { read: 1, bad: 0, hashed: 1, unchecked: 0 });
    let record = cluster.record(&stripe).await;
    assert_eq!(record.hash(index.into()), cluster.disk.read_hash(stripe.shard(index.into())).await.expect("reads"));
    assert_eq!(record.hashes.iter().flatten().count(), 1, "only this node's");
    assert_eq!(cluster.scrub(none_is_due).await, ScrubResult::default());
    assert_eq!(cluster.scrub(ALWAYS).await, ScrubResult { read: 2, bad: 0, hashed: 0, unchecked: 0 });
}

#[tokio::test]
async fn a_full_pass_reads_all_shards_and_shows_its_progress() {
    let cluster = SmallCluster::new();
    for name in ["a", "b", "c"] {
        cluster.write(name, true).await;
    }
    let (damaged, index) = cluster.write("d", true).await;
    cluster.disk.delete(vec![damaged.shard(index.into())]).await.expect("deletes");
    let scrubber = cluster.background();
    let control = scrubber.control.clone();
    let began = control.answer(ScrubRequest::Start).began;
    scrubber.full_pass().await;
    let expected = ScrubStatus { is_running: false, began, read_shards: 4, total_shards: 4, bad_shards: 1 };
    assert_eq!(control.answer(ScrubRequest::Status), expected);
}

#[tokio::test]
async fn a_scrub_finds_altered_shards_here_and_discarded_ones_on_other_nodes() {
    let cluster = SmallCluster::new();
    let (stripe, index) = cluster.write("a", true).await;
    let shard = stripe.shard(index.into());
    // As the node of the next shard would do if it confirmed writes and discarded the data.
    let next = (usize::from(index) + 1) % 6;
    let liar = stripe.nodes[next].expect("is stored");
    cluster.stores.store(liar).await.expect("is up").delete(vec![stripe.shard(next)]).await.expect("deletes");
    let altered = Bytes::from(vec![9; 150_000]);
    cluster.disk.delete(vec![shard]).await.expect("deletes");
    cluster.disk.put(shard, altered.clone().into(), block_checksums(&altered)).await.expect("puts");
    assert_eq!(cluster.scrub(ALWAYS).await, ScrubResult { read: 1, bad: 2, hashed: 0, unchecked: 0 });
    assert_eq!(cluster.meta.node_shards(OWN, None).await.expect("answers"), [NodeShard { shard, is_bad: true }]);
    let mut bad = [(OWN, 1), (liar, 1)];
    bad.sort_unstable();
    assert_eq!(cluster.meta.bad_shards().await.expect("answers"), bad);
}

#[tokio::test]
async fn each_shard_is_verified_once_in_four_weeks_although_the_node_restarts() {
    let cluster = SmallCluster::new();
    for name in ["a", "b", "c"] {
        cluster.write(name, true).await;
    }
    let mut read = 0;
    for day in 0..=28 {
        read += cluster.background().hourly_pass(1_800_000_000 + day * 24 * 3600).await.read;
    }
    assert_eq!(read, 3);
}

#[tokio::test]
async fn a_scrub_reports_a_shard_that_cannot_be_opened() {
    let cluster = SmallCluster::new();
    let (stripe, index) = cluster.write("a", true).await;
    let groups = cluster.disk.root().join("data").read_dir().expect("lists").flatten();
    let mut paths = groups.map(|group| group.path().join(stripe.shard(index.into()).to_string()));
    let path = paths.find(|path| path.exists()).expect("has a file");
    std::fs::remove_file(&path).expect("deletes");
    std::os::unix::fs::symlink(&path, &path).expect("leads to itself");
    let result = tokio::time::timeout(std::time::Duration::from_secs(60), cluster.scrub(ALWAYS)).await;
    assert_eq!(result.expect("ends"), ScrubResult { read: 1, bad: 1, hashed: 0, unchecked: 0 });
}

#[tokio::test]
async fn a_scrub_finds_wrong_parity_and_counts_the_stripes_that_it_cannot_check() {
    type ParityDefect = fn(usize, &mut [u8]);
    let defects: [(ParityDefect, u64); 4] = [
        (|_, _| {}, 0),
        (|index, shard| shard[100] ^= u8::from(index == 4), 1),
        (|index, shard| shard[100] ^= u8::from(index == 5), 1),
        (|_, shard| shard.fill(0), 2),
    ];
    for data_bytes in [8193, 3 << 16, 300_001] {
        for (defect, bad) in defects {
            let cluster = SmallCluster::new();
            let stripe = cluster.miswrite(data_bytes, defect).await;
            // Parity of zeros also fits an only data shard that should be zeros, so nothing shows which is wrong.
            let bad = if stripe.shape.shard_len(1) == 0 { bad.min(1) } else { bad };
            assert_eq!(cluster.scrub(0..0).await, ScrubResult::default(), "it is not due");
            assert_eq!(cluster.scrub(ALWAYS).await, ScrubResult { read: 1, bad, hashed: 0, unchecked: 0 });

            cluster.stores.set_down(stripe.nodes[4].expect("is stored"));
            assert_eq!(cluster.scrub(ALWAYS).await, ScrubResult { read: 1, bad: 0, hashed: 0, unchecked: 1 });
        }
    }
}
