//! Cache groups: what storage sends to many machines, and what readers get when cache nodes fail.

use super::*;
use crate::content::{FileRange, Location};
use crate::ids::ShardId;
use crate::layout::{Stripe, StripeShape};
use crate::policy::OrderName;
use crate::{
    BatchEntry, CacheGroupOptions, CacheGroupStats, EpochOrder, FileKey, MemoryBudget, RecordOrder, RecordRange,
    WarmOrder,
};
use futures::future::join_all;
use rand::seq::SliceRandom;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use torchfs_protocol::group::memory::MemoryGroup;
use torchfs_protocol::group::{
    CacheNode, CacheNodeId, CacheNodeService, GroupAnswer, GroupLink, GroupRead, GroupRequest, ReadPurpose,
};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore};

/// A model has so many files. Each has shards of its own.
const MODEL_FILES: u64 = 32;
const MODEL_FILE_BYTES: usize = 128 << 10;
const MODEL_BYTES: u64 = MODEL_FILES * MODEL_FILE_BYTES as u64;

/// A dataset has so many files. Four share a shard.
const SAMPLES: u32 = 512;
const SAMPLE_BYTES: usize = 4096;
const DATASET_BYTES: u64 = SAMPLES as u64 * SAMPLE_BYTES as u64;

/// The part of a machine's cache that is not for the group.
const OWN_BYTES: u64 = 128 << 10;

/// How long a machine keeps its list of nodes.
const LIST_AGE: Duration = Duration::from_secs(1);

/// A cluster whose storage nodes count what they send, and a group.
struct GroupRig {
    cluster: ClientRig,
    group: Arc<MemoryGroup>,
    sent_bytes: Arc<AtomicU64>,
    is_cut_off: Arc<AtomicBool>,
    faults: NodeFaults,
    directory: TempDir,
}

type NodeFaults = Arc<Mutex<BTreeMap<CacheNodeId, NodeFault>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeFault {
    Killed,
    Frozen,
    WrongBytes,
    EndlessFetch,
    /// It says that it fetches until then.
    FetchesUntil(Instant),
    /// It answers at once only if nothing is asked.
    Slow,
}

#[derive(Debug)]
struct CountingStore {
    inner: MemoryStore,
    delay: Duration,
    sent_bytes: Arc<AtomicU64>,
    is_cut_off: Arc<AtomicBool>,
}

/// A link whose list is outdated like a real one, and whose nodes have faults.
#[derive(Debug)]
struct LaggingLink {
    inner: Arc<dyn GroupLink>,
    list: Mutex<(Instant, Arc<[CacheNode]>)>,
    faults: NodeFaults,
}

#[derive(Debug)]
struct FaultyCacheNode {
    inner: Arc<dyn CacheNodeService>,
    id: CacheNodeId,
    faults: NodeFaults,
}

#[async_trait]
impl ShardStore for CountingStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.inner.put(shard, data, checksums).await
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        self.get_many(vec![read]).await?.remove(0)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        if self.is_cut_off.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
        let answers = self.inner.get_many(reads).await?;
        let bytes = answers.iter().flatten().map(|blocks| blocks.data.len() as u64).sum();
        self.sent_bytes.fetch_add(bytes, Ordering::Relaxed);
        if !self.delay.is_zero() {
            sleep(self.delay).await;
        }
        Ok(answers)
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        self.inner.delete(shards).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        self.inner.stat(shard).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.inner.list(after, limit).await
    }
}

#[async_trait]
impl GroupLink for LaggingLink {
    fn nodes(&self) -> Arc<[CacheNode]> {
        let mut list = self.list.lock();
        if list.0.elapsed() >= LIST_AGE {
            *list = (Instant::now(), self.inner.nodes());
        }
        list.1.clone()
    }

    fn node(&self, node: &CacheNode) -> Arc<dyn CacheNodeService> {
        Arc::new(FaultyCacheNode { inner: self.inner.node(node), id: node.id, faults: self.faults.clone() })
    }

    fn last_progress(&self, node: CacheNodeId) -> Option<Instant> {
        let is_slow = self.faults.lock().get(&node) == Some(&NodeFault::Slow);
        if is_slow { Some(Instant::now()) } else { self.inner.last_progress(node) }
    }

    fn received_bytes(&self) -> u64 {
        self.inner.received_bytes()
    }

    async fn serve(
        &self,
        id: CacheNodeId,
        size_bytes: u64,
        listen: Option<String>,
        service: Arc<dyn CacheNodeService>,
    ) -> Result<()> {
        self.inner.serve(id, size_bytes, listen, service).await?;
        *self.list.lock() = (Instant::now(), self.inner.nodes());
        Ok(())
    }
}

#[async_trait]
impl CacheNodeService for FaultyCacheNode {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        let fault = self.faults.lock().get(&self.id).copied();
        let alter = |answer: GroupAnswer| match answer {
            GroupAnswer::Blocks(blocks) => {
                let mut data = blocks.data.to_vec();
                data[0] ^= 1;
                GroupAnswer::Blocks(ShardBlocks { data: data.into(), ..blocks })
            }
            other => other,
        };
        match fault {
            None => self.inner.read(request).await,
            Some(NodeFault::Killed) => Err(Error::new(ErrorKind::Unavailable, "fault injected")),
            Some(NodeFault::Frozen) => std::future::pending().await,
            Some(NodeFault::WrongBytes) => Ok(self.inner.read(request).await?.into_iter().map(alter).collect()),
            Some(NodeFault::EndlessFetch) => Ok(vec![GroupAnswer::Fetching; request.reads.len()]),
            Some(NodeFault::FetchesUntil(end)) if Instant::now() < end => {
                Ok(vec![GroupAnswer::Fetching; request.reads.len()])
            }
            Some(NodeFault::Slow) if !request.reads.is_empty() => {
                sleep(Duration::from_secs(90)).await;
                self.inner.read(request).await
            }
            Some(NodeFault::FetchesUntil(_) | NodeFault::Slow) => self.inner.read(request).await,
        }
    }
}

impl GroupRig {
    /// Storage nodes take `delay` for each read.
    async fn new(delay: Duration) -> GroupRig {
        let (stores, sent_bytes) = (MemoryStores::default(), Arc::<AtomicU64>::default());
        let is_cut_off = Arc::<AtomicBool>::default();
        for node in 1..=6 {
            let (sent_bytes, is_cut_off) = (sent_bytes.clone(), is_cut_off.clone());
            let store = CountingStore { inner: MemoryStore::default(), delay, sent_bytes, is_cut_off };
            stores.insert(NodeId(node), Arc::new(store));
        }
        let (cluster, directory) = (ClientRig::over(Arc::new(stores)).await, tempfile::tempdir().unwrap());
        GroupRig { cluster, group: MemoryGroup::new(), sent_bytes, is_cut_off, faults: Arc::default(), directory }
    }

    async fn with_model(delay: Duration) -> GroupRig {
        let rig = GroupRig::new(delay).await;
        let writer = Box::pin(rig.cluster.client()).await;
        writer.mkdir_all("/model").await.unwrap();
        for file in 0..MODEL_FILES {
            Box::pin(writer.write_file(format!("/model/{file}"), pattern(file, MODEL_FILE_BYTES))).await.unwrap();
        }
        rig
    }

    async fn with_dataset() -> GroupRig {
        let rig = GroupRig::new(Duration::ZERO).await;
        let writer = Box::pin(rig.cluster.client()).await;
        for first in (0..SAMPLES).step_by(4) {
            let files = (first..first + 4).map(|file| (format!("/data/{file:03}"), pattern(file.into(), SAMPLE_BYTES)));
            Box::pin(write_packed(&writer, files)).await;
        }
        rig
    }

    async fn join(&self, builder: ClientBuilder, options: CacheGroupOptions) -> Client {
        let inner = self.group.link();
        let list = Mutex::new((Instant::now(), inner.nodes()));
        let link = Arc::new(LaggingLink { inner, list, faults: self.faults.clone() });
        Box::pin(self.cluster.client_with(builder.cache_group(options).group_link(link))).await
    }

    /// A client without a cache.
    async fn reader(&self) -> Client {
        self.join(Client::builder(), CacheGroupOptions::new("job")).await
    }

    fn shard_dir(&self, id: u64) -> PathBuf {
        self.directory.path().join(id.to_string()).join("cache-group")
    }

    /// A cache node with this id, so that each run has the same owners.
    async fn machine(&self, id: u64, group_bytes: u64) -> Client {
        let shard_dir = self.shard_dir(id);
        torchfs_protocol::private_dir::make_private(&shard_dir).unwrap();
        std::fs::write(shard_dir.join("id"), format!("torchfs-cache-node 1 {id:016x}\n")).unwrap();
        let cache = Cache::builder(shard_dir.parent().unwrap()).max_bytes(group_bytes + OWN_BYTES);
        let options = CacheGroupOptions { size_bytes: Some(group_bytes), ..CacheGroupOptions::new("job") };
        self.join(Client::builder().cache(cache), options).await
    }

    /// Returns when they know each other.
    async fn machines(&self, count: u64, group_bytes: u64) -> Vec<Client> {
        let mut machines = Vec::new();
        for id in 0..count {
            machines.push(self.machine(id, group_bytes).await);
        }
        sleep(LIST_AGE).await;
        machines
    }

    /// What storage has sent since the last call, as a multiple of so many bytes.
    fn take_share(&self, bytes: u64) -> f64 {
        self.sent_bytes.swap(0, Ordering::Relaxed) as f64 / bytes as f64
    }

    /// Each machine is a rank of a shuffled epoch. Returns the share of the dataset that storage has sent.
    async fn train(&self, machines: &[Client], epoch: u64) -> f64 {
        let mut order: Vec<u32> = (0..SAMPLES).collect();
        order.shuffle(&mut StdRng::seed_from_u64(epoch));
        let share = |rank: usize| order.iter().copied().skip(rank).step_by(machines.len()).collect();
        join_all(machines.iter().enumerate().map(|(rank, client)| read_epoch(client, epoch, share(rank)))).await;
        self.take_share(DATASET_BYTES)
    }
}

async fn read_epoch(client: &Client, epoch: u64, order: Vec<u32>) {
    Box::pin(client.announce(EpochOrder::indices(epoch, "/data", order.clone()))).await.unwrap();
    for file in order {
        let read = Box::pin(client.read_file(format!("/data/{file:03}"))).await.unwrap();
        assert!(read == pattern(file.into(), SAMPLE_BYTES), "file {file} has other bytes");
    }
}

async fn load_model(client: &Client) {
    for file in 0..MODEL_FILES {
        let read = Box::pin(client.read_file(format!("/model/{file}"))).await.unwrap();
        assert!(read == pattern(file, MODEL_FILE_BYTES), "file {file} has other bytes");
    }
}

fn stats(client: &Client) -> CacheGroupStats {
    client.cache_group_stats().unwrap()
}

/// Stores a stripe of four shards with several blocks each.
async fn store_stripe(client: &Client) -> (Stripe, Bytes) {
    let data = pattern(77, 700_001);
    let shape = StripeShape::for_content(Profile::DEFAULT, data.len() as u64);
    (Box::pin(client.stripes().write(shape, data.clone())).await.unwrap(), data)
}

fn range_in(stripe: &Stripe, start: u32, end: u32) -> FileRange {
    let location = Location::Stripe { stripe: Arc::new(stripe.clone()), at: start };
    FileRange::at(FileKey::new(99, 1), start.into()..end.into(), location)
}

#[tokio::test(start_paused = true)]
async fn storage_sends_a_model_once_whether_machines_start_together_or_in_turn() {
    for gap in [0, 130, 1000].map(Duration::from_millis) {
        let rig = &GroupRig::with_model(Duration::from_millis(700)).await;
        let run = async |id: u32| {
            sleep(gap * id).await;
            let machine = rig.machine(id.into(), 2 * MODEL_BYTES).await;
            load_model(&machine).await;
            machine
        };
        let machines = join_all((0..16).map(|id| Box::pin(run(id)))).await;
        let share = rig.take_share(MODEL_BYTES);
        assert!((1.0..=1.05).contains(&share), "{share} with a gap of {gap:?}");
        assert!(machines.iter().map(stats).all(|stats| stats.read_bytes >= MODEL_BYTES && stats.failures == 0));
    }
}

#[tokio::test(start_paused = true)]
async fn storage_is_idle_after_the_first_epoch_if_the_dataset_fits_into_all_caches() {
    let rig = GroupRig::with_dataset().await;
    let machines = rig.machines(8, DATASET_BYTES / 5).await;
    let shares = [rig.train(&machines, 0).await, rig.train(&machines, 1).await];
    assert!(shares[0] <= 1.2 && shares[1] < 0.05, "{shares:?}");
    let last = machines[0].epoch_rows().unwrap().pop().unwrap();
    assert!(last.group_bytes > 2 * last.stats.storage_bytes, "{last:?}");
}

#[tokio::test(start_paused = true)]
async fn storage_sends_only_what_does_not_fit_into_the_group() {
    let rig = GroupRig::with_dataset().await;
    let machines = rig.machines(8, DATASET_BYTES / 16).await;
    let shares = [rig.train(&machines, 0).await, rig.train(&machines, 1).await];
    assert!(shares[0] <= 1.2 && shares[1] <= 0.6, "{shares:?}");
    assert!(machines.iter().map(stats).all(|stats| stats.held_bytes <= stats.size_bytes));
}

#[tokio::test(start_paused = true)]
async fn an_owner_gives_up_the_room_of_shards_that_a_later_node_has_taken() {
    let (rig, mut machines, mut shares) = (GroupRig::with_dataset().await, Vec::new(), Vec::new());
    for epoch in 0..4 {
        if epoch < 2 {
            machines.push(rig.machine(epoch, DATASET_BYTES * 7 / 10).await);
        }
        sleep(LIST_AGE).await;
        shares.push(rig.train(&machines, epoch).await);
    }
    assert!(shares[3] < 0.05, "{shares:?}");
}

#[tokio::test(start_paused = true)]
async fn warming_fills_the_group() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let cache = Cache::builder(rig.directory.path().join("cache")).max_bytes(4 * MODEL_BYTES);
    let machine = rig.join(Client::builder().cache(cache), CacheGroupOptions::new("job")).await;
    assert_eq!((stats(&machine).size_bytes, machine.cache_stats().unwrap().limit_bytes), (8 << 20, 8 << 20));
    Box::pin(machine.warm(WarmOrder::below("/model"))).await.unwrap().ended().await;
    assert!(rig.take_share(MODEL_BYTES) >= 1.0 && machine.last_served().is_none());
    load_model(&rig.reader().await).await;
    assert!(rig.take_share(MODEL_BYTES) < 0.01 && machine.last_served().is_some());
    assert!(stats(&machine).served_bytes >= MODEL_BYTES);
}

#[tokio::test(start_paused = true)]
async fn a_failed_node_fails_no_read_and_is_avoided_until_it_answers() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let _machines = rig.machines(3, 2 * MODEL_BYTES).await;
    for fault in [NodeFault::Killed, NodeFault::Frozen, NodeFault::WrongBytes, NodeFault::EndlessFetch] {
        rig.faults.lock().insert(CacheNodeId(0), fault);
        let reader = rig.reader().await;
        load_model(&reader).await;
        let first = stats(&reader);
        assert!(first.failures > 0 && first.avoided_nodes == 1, "{fault:?}: {first:?}");
        if fault == NodeFault::Frozen {
            sleep(Duration::from_secs(100)).await;
            load_model(&reader).await;
            assert_eq!(stats(&reader).failures, first.failures, "readers pause once");
        }
        rig.faults.lock().clear();
        sleep(Duration::from_secs(40)).await;
        assert_eq!(stats(&reader).avoided_nodes, 0, "{fault:?}");
        assert!(reader.meta().bad_shards().await.unwrap().is_empty(), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_or_failing_disk_only_makes_shards_absent() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let (machines, reader) = (rig.machines(2, 2 * MODEL_BYTES).await, rig.reader().await);
    load_model(&reader).await;
    let damage = |shards| {
        for path in torchfs_protocol::private_dir::list(&rig.shard_dir(0)).unwrap().into_iter().take(shards) {
            let inverted: Vec<u8> = std::fs::read(&path).unwrap().iter().map(|byte| !byte).collect();
            std::fs::write(&path, inverted).unwrap();
        }
    };
    let held_bytes = stats(&machines[0]).held_bytes;
    damage(8);
    std::fs::remove_dir_all(rig.shard_dir(1)).unwrap();
    for _ in 0..2 {
        load_model(&reader).await;
    }
    assert_eq!((stats(&reader).failures, stats(&machines[1]).held_bytes), (0, 0));
    assert!(stats(&machines[0]).held_bytes >= held_bytes, "damaged shards are fetched again");
    damage(usize::MAX);
    load_model(&reader).await;
    assert!(machines[0].cache_disk_stats().unwrap().set_aside.is_some() && stats(&reader).failures == 0);
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_its_id_and_its_shards_until_it_starts_without_a_group() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let (dir, observer) = (rig.directory.path().join("cache"), rig.group.link());
    let mut runs = Vec::new();
    for _ in 0..2 {
        let cache = Cache::builder(&dir).max_bytes(4 * MODEL_BYTES);
        let machine = rig.join(Client::builder().cache(cache), CacheGroupOptions::new("job")).await;
        load_model(&rig.reader().await).await;
        runs.push((observer.nodes()[0].id, rig.take_share(MODEL_BYTES)));
        drop(machine);
        // A paused clock advances only when the tasks of the machine have ended.
        sleep(LIST_AGE).await;
        assert!(observer.nodes().is_empty());
    }
    assert!(runs[0].0 == runs[1].0 && runs[0].1 >= 1.0 && runs[1].1 < 0.01, "{runs:?}");
    let _alone = Box::pin(rig.cluster.only_client_of(&dir)).await;
    assert!(!dir.join("cache-group").exists());
}

#[tokio::test(start_paused = true)]
async fn any_range_comes_from_the_group_unless_its_stripe_has_no_hashes() {
    let rig = GroupRig::new(Duration::ZERO).await;
    let (_machines, reader) = (rig.machines(3, MODEL_BYTES).await, rig.reader().await);
    let (stripe, data) = store_stripe(&reader).await;
    let ranges = [(0, 1), (5, 2000), (1500, 70_000), (196_000, 400_000), (700_000, 700_001), (0, 700_001)];
    let read_all = async |stripe: &Stripe| {
        let answers = reader.content().read_many(ranges.map(|(start, end)| range_in(stripe, start, end)).into()).await;
        for ((start, end), answer) in ranges.into_iter().zip(answers) {
            let expected = data.slice(start as usize..end as usize);
            let pieces = Box::pin(reader.content().read_pieces(range_in(stripe, start, end))).await.unwrap();
            assert!(answer.unwrap() == expected && expected == pieces.concat(), "bytes {start} to {end}");
        }
    };
    Box::pin(read_all(&Stripe { hashes: Vec::new(), ..stripe.clone() })).await;
    assert!(reader.content().without_group().read_many(vec![range_in(&stripe, 0, 9)]).await[0].is_ok());
    assert!(stats(&reader).read_bytes == 0 && rig.take_share(700_001) > 1.0);
    Box::pin(read_all(&stripe)).await;
    assert!(stats(&reader).read_bytes > 0 && rig.take_share(700_001) < 1.01);
}

#[tokio::test(start_paused = true)]
async fn a_bogus_record_gets_no_bytes_and_causes_no_report() {
    let rig = GroupRig::new(Duration::ZERO).await;
    let (machine, link) = (rig.machine(0, MODEL_BYTES).await, rig.group.link());
    let (stripe, data) = store_stripe(&machine).await;
    let owner = link.node(&link.nodes()[0]);
    let ask = async |stripe: &Stripe, index: usize, start: u32| {
        let reads =
            vec![GroupRead { stripe: 0, read: ShardRead { shard: stripe.shard(index), range: start..start + 1 } }];
        let request =
            GroupRequest { purpose: ReadPurpose::Stream, may_fetch: true, stripes: vec![stripe.clone()], reads };
        owner.read(request).await.unwrap().remove(0)
    };
    let changes: [fn(&mut Stripe); 6] = [
        |stripe| stripe.hashes.clear(),
        |stripe| stripe.hashes[0] = Some(ShardHash::of(b"other")),
        |stripe| stripe.nodes.rotate_left(1),
        |stripe| stripe.nodes.truncate(2),
        |stripe| stripe.shape.shard_bytes += 1024,
        |stripe| stripe.shape.shard_bytes = u32::MAX,
    ];
    sleep(LIST_AGE).await;
    rig.cluster.take_meta_requests();
    for change in changes {
        let mut bogus = stripe.clone();
        change(&mut bogus);
        assert!(matches!(ask(&bogus, 0, 0).await, GroupAnswer::Failed(_)), "{bogus:?}");
    }
    for (index, start) in [(0, 1 << 20), (9, 0), (128, 0)] {
        assert!(matches!(ask(&stripe, index, start).await, GroupAnswer::Failed(_)), "{index}, {start}");
    }
    sleep(LIST_AGE).await;
    assert_eq!((rig.cluster.take_meta_requests().0, stats(&machine).held_bytes), (0, 0));
    assert!(matches!(ask(&stripe, 0, 0).await, GroupAnswer::Blocks(blocks) if data.starts_with(&blocks.data)));
}

#[tokio::test(start_paused = true)]
async fn readers_wait_for_an_owner_whose_storage_is_slow() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let (_machines, reader) = (rig.machines(1, 2 * MODEL_BYTES).await, rig.reader().await);
    rig.faults.lock().insert(CacheNodeId(0), NodeFault::FetchesUntil(Instant::now() + Duration::from_secs(150)));
    load_model(&reader).await;
    assert!(stats(&reader).failures == 0 && stats(&reader).read_bytes >= MODEL_BYTES, "{:?}", stats(&reader));
}

#[tokio::test(start_paused = true)]
async fn a_slow_node_is_avoided_longer_each_time_until_it_delivers() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let (_machines, reader) = (rig.machines(1, 2 * MODEL_BYTES).await, rig.reader().await);
    let mut avoided = Vec::new();
    for is_slow in [true, true, false, true] {
        rig.faults.lock().clear();
        rig.faults.lock().extend(is_slow.then_some((CacheNodeId(0), NodeFault::Slow)));
        load_model(&reader).await;
        sleep(Duration::from_secs(40)).await;
        avoided.push(stats(&reader).avoided_nodes);
        sleep(Duration::from_secs(40)).await;
    }
    assert_eq!(avoided, [0, 1, 0, 0]);
}

/// Asks the first node for the first byte of a shard.
async fn ask_owner(rig: &GroupRig, stripe: &Stripe, index: usize, purpose: ReadPurpose) -> GroupAnswer {
    let link = rig.group.link();
    let reads = vec![GroupRead { stripe: 0, read: ShardRead { shard: stripe.shard(index), range: 0..1 } }];
    let request = GroupRequest { purpose, may_fetch: true, stripes: vec![stripe.clone()], reads };
    let owner = link.node(&link.nodes()[0]);
    owner.read(request).await.unwrap().remove(0)
}

#[tokio::test(start_paused = true)]
async fn an_owner_that_cannot_reach_storage_sends_its_readers_there() {
    let rig = GroupRig::new(Duration::ZERO).await;
    let machine = rig.machine(0, MODEL_BYTES).await;
    let (stripe, _) = store_stripe(&machine).await;
    rig.is_cut_off.store(true, Ordering::Relaxed);
    let began = Instant::now();
    while ask_owner(&rig, &stripe, 0, ReadPurpose::Stream).await == GroupAnswer::Fetching {}
    assert!(began.elapsed() < Duration::from_secs(12), "{:?}", began.elapsed());
    rig.is_cut_off.store(false, Ordering::Relaxed);
    sleep(Duration::from_secs(100)).await;
    assert!(matches!(ask_owner(&rig, &stripe, 1, ReadPurpose::Stream).await, GroupAnswer::Blocks(_)));
}

#[tokio::test(start_paused = true)]
async fn a_small_read_does_not_queue_behind_the_fetches_of_an_owner() {
    let rig = GroupRig::new(Duration::from_secs(5)).await;
    let cache = Cache::builder(rig.directory.path().join("cache")).max_bytes(4 * MODEL_BYTES);
    let builder = Client::builder().cache(cache).memory(MemoryBudget::new(MemoryBudget::BYTES_MIN).unwrap());
    let machine = rig.join(builder, CacheGroupOptions::new("job")).await;
    let mut stripes = Vec::new();
    for seed in 0..21 {
        let shape = StripeShape::for_content(Profile::DEFAULT, 1000);
        stripes.push(Box::pin(machine.stripes().write(shape, pattern(seed, 1000))).await.unwrap());
    }
    join_all(stripes[1..].iter().map(|stripe| ask_owner(&rig, stripe, 0, ReadPurpose::Stream))).await;
    assert_eq!(ask_owner(&rig, &stripes[0], 0, ReadPurpose::Other).await, GroupAnswer::Absent);
    assert_eq!(ask_owner(&rig, &stripes[0], 0, ReadPurpose::Stream).await, GroupAnswer::Fetching);
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_copied_directory_gets_a_new_id_and_one_that_cannot_serve_only_reads() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let _first = rig.machine(0, MODEL_BYTES).await;
    torchfs_protocol::private_dir::make_private(&rig.shard_dir(1)).unwrap();
    std::fs::copy(rig.shard_dir(0).join("id"), rig.shard_dir(1).join("id")).unwrap();
    torchfs_protocol::private_dir::make_private(&rig.shard_dir(2)).unwrap();
    std::fs::create_dir_all(rig.shard_dir(2).join("id/in-the-way")).unwrap();
    let mut clients = Vec::new();
    for id in [1, 2] {
        let cache = Cache::builder(rig.shard_dir(id).parent().unwrap()).max_bytes(2 * MODEL_BYTES);
        clients.push(rig.join(Client::builder().cache(cache), CacheGroupOptions::new("job")).await);
    }
    load_model(&clients[1]).await;
    let (copy, reader) = (stats(&clients[0]), stats(&clients[1]));
    assert_eq!((copy.nodes, copy.size_bytes, reader.size_bytes), (2, MODEL_BYTES, 0));
    assert!(reader.read_bytes > 0);
}

#[tokio::test(start_paused = true)]
async fn an_order_of_records_keeps_its_shards_while_its_parts_name_other_files() {
    let rig = GroupRig::with_model(Duration::ZERO).await;
    let (machines, reader) = (rig.machines(1, MODEL_BYTES / 8).await, rig.reader().await);
    for file in 0..12 {
        let (path, records) = (format!("/model/{file}"), vec![RecordRange::new(0, 0, 100)]);
        let order = RecordOrder::new(OrderName::new("train").unwrap(), file / 6, vec![path.clone()], records);
        Box::pin(reader.announce_records(order.continuing(file % 6 > 0))).await.unwrap();
        Box::pin(reader.read_batch(&[BatchEntry::range(path.as_str(), 0, 100)])).await.remove(0).unwrap();
        sleep(Duration::from_secs(100)).await;
    }
    let owner = stats(&machines[0]);
    assert!(owner.fetched_bytes > 0 && owner.fetched_bytes <= owner.held_bytes, "nothing is evicted: {owner:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_keeps_the_shards_of_its_dataset_and_gives_up_others() {
    let rig = GroupRig::with_dataset().await;
    let mut machines = rig.machines(1, DATASET_BYTES / 2).await;
    let (stripe, _) = store_stripe(&machines[0]).await;
    rig.train(&machines, 0).await;
    for is_same_dataset in [true, false] {
        machines.clear();
        sleep(LIST_AGE).await;
        machines = rig.machines(1, DATASET_BYTES / 2).await;
        if is_same_dataset {
            rig.train(&machines, 1).await;
            assert!(stats(&machines[0]).fetched_bytes < DATASET_BYTES / 8, "{:?}", stats(&machines[0]));
        } else {
            assert!(matches!(ask_owner(&rig, &stripe, 0, ReadPurpose::Order(7)).await, GroupAnswer::Blocks(_)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn warming_fills_a_group_that_is_larger_than_the_own_cache_as_far_as_it_has_room() {
    for (count, is_enough) in [(4, true), (1, false)] {
        let rig = GroupRig::with_model(Duration::ZERO).await;
        let machines = rig.machines(count, MODEL_BYTES * 3 / 4).await;
        let warming = Box::pin(machines[0].warm(WarmOrder::below("/model"))).await.unwrap();
        warming.ended().await;
        let group = stats(&machines[0]);
        assert!(!warming.warmth().is_complete() && group.received_bytes < MODEL_BYTES / 4, "{group:?}");
        assert_eq!((group.warm_bytes, group.warm_held_bytes == MODEL_BYTES), (MODEL_BYTES, is_enough));
        assert!(group.warm_held_bytes > MODEL_BYTES / 2 && rig.take_share(MODEL_BYTES) <= 1.1, "{group:?}");
        if is_enough {
            load_model(&rig.reader().await).await;
            assert!(rig.take_share(MODEL_BYTES) < 0.01);
        }
    }
}

#[tokio::test]
async fn wrong_options_are_refused() {
    let rig = GroupRig::new(Duration::ZERO).await;
    let too_large = CacheGroupOptions { size_bytes: Some(2 << 20), ..CacheGroupOptions::new("job") };
    for (options, text) in [(CacheGroupOptions::new("a b"), "not a name"), (too_large, "enlarge the cache")] {
        let builder = Client::builder().cache(Cache::builder(rig.directory.path()).max_bytes(1 << 20));
        let builder = builder.cache_group(options).group_link(rig.group.link());
        let error = Box::pin(builder.build_with(rig.cluster.store(), rig.cluster.stores.clone())).await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains(text), "{error}");
    }
}
