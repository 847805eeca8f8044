//! Lines and tar members of an indexed snapshot come as bare ranges, and their hashes show damage.

use super::pattern;
use crate::archive::tar_rows::archive_rows;
use crate::cache::Cache;
use crate::data::{SampleSet, Sampler, Source};
use crate::ids::{NodeId, ShardId};
use crate::{Client, ClientBuilder, RemotePath, Result};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::sync::Arc;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::shard::fault::{Fault, FaultyStore};
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore};

const RECORDS: usize = 200;

/// What all nodes were asked for.
#[derive(Debug, Default)]
struct RangeCounts {
    bare_ranges: usize,
    bare_bytes: usize,
    proven_bytes: usize,
}

#[derive(Debug)]
struct RangeCountingStore {
    inner: MemoryStore,
    counts: Arc<Mutex<RangeCounts>>,
}

#[async_trait]
impl ShardStore for RangeCountingStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.inner.put(shard, data, checksums).await
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        self.get_many(vec![read]).await?.remove(0)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        for read in &reads {
            let mut counts = self.counts.lock();
            if read.shard.bare_shard().is_some() {
                counts.bare_ranges += 1;
                counts.bare_bytes += read.range.len();
            } else {
                counts.proven_bytes += read.range.len();
            }
        }
        self.inner.get_many(reads).await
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

/// The snapshot `/d@v1` has the same records in a text file and in an archive.
struct IndexedRecordRig {
    meta: Arc<StandaloneMetaStore>,
    stores: Arc<MemoryStores>,
    nodes: Vec<Arc<FaultyStore>>,
    counts: Arc<Mutex<RangeCounts>>,
    records: Vec<Bytes>,
}

fn sources() -> [Source; 3] {
    [Source::lines("/d@v1/a.jsonl"), Source::tar_members("/d@v1/a.tar"), Source::webdataset("/d@v1/a.tar")]
}

fn archive_of(records: &[Bytes]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (number, record) in records.iter().enumerate() {
        let mut header = tar::Header::new_ustar();
        header.set_size(record.len() as u64);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, format!("{number}.txt"), &record[..]).unwrap();
    }
    archive.into_inner().unwrap()
}

/// Makes the snapshot `/d@v1`, with an index of all its records.
async fn index_records(client: &Client) {
    let path = RemotePath::new(&client.create_snapshot("/d", "v1").await.unwrap().path);
    let mut index = client.begin_index(&path).await.unwrap().unwrap();
    for (number, (_, ino, _)) in (0..).zip(index.add_tree(&|| {}).await.unwrap()) {
        let content = client.content().open(ino).await.unwrap();
        let client = client.clone();
        let (rows, _) = blocking(move || archive_rows(client, content, Arc::default())).await.unwrap();
        index.add_archive(number, rows).await.unwrap();
    }
    index.add_texts(&|_| {}).await.unwrap();
    index.commit().await.unwrap();
}

impl IndexedRecordRig {
    async fn new(count: usize, bytes_max: usize) -> IndexedRecordRig {
        let counts = Arc::<Mutex<RangeCounts>>::default();
        let stores = Arc::new(MemoryStores::default());
        let mut nodes = Vec::new();
        for number in 1..=6 {
            let store = RangeCountingStore { inner: MemoryStore::default(), counts: counts.clone() };
            let node = Arc::new(FaultyStore::new(Arc::new(store)));
            stores.insert(NodeId(number), node.clone());
            nodes.push(node);
        }
        let mut random = StdRng::seed_from_u64(1);
        let letters = |seed| pattern(seed, random.random_range(1..bytes_max)).iter().map(|it| b'a' + it % 26).collect();
        let records = (0..count as u64).map(letters).collect();
        let rig =
            IndexedRecordRig { meta: Arc::new(StandaloneMetaStore::with_nodes(6)), stores, nodes, counts, records };

        let client = rig.client(Client::builder()).await;
        client.mkdir("/d").await.unwrap();
        client.write_file("/d/a.jsonl", rig.records.join(&b"\r\n"[..])).await.unwrap();
        client.write_file("/d/a.tar", archive_of(&rig.records)).await.unwrap();
        index_records(&client).await;
        rig
    }

    async fn client(&self, builder: ClientBuilder) -> Client {
        builder.read_buffer_bytes(4 << 20).build_with(self.meta.clone(), self.stores.clone()).await.unwrap()
    }

    async fn read_unannounced(&self, data: &SampleSet, indices: Vec<usize>) -> RangeCounts {
        *self.counts.lock() = RangeCounts::default();
        for sample in data.get_many(&indices).await.unwrap() {
            assert!(sample.parts()[0] == self.records[sample.index()]);
        }
        std::mem::take(&mut self.counts.lock())
    }

    async fn read_epoch(&self, data: &SampleSet, seed: u64) -> RangeCounts {
        *self.counts.lock() = RangeCounts::default();
        let order: Vec<usize> = Sampler::shuffled(data, seed).indices().collect();
        assert_eq!(order.len(), self.records.len());
        for sample in super::datasets::read(data, order, 50).await.iter().flatten() {
            assert!(sample.parts()[0] == self.records[sample.index()]);
        }
        std::mem::take(&mut self.counts.lock())
    }
}

#[tokio::test(start_paused = true)]
async fn records_need_no_proofs_and_neighbours_share_a_range() {
    let rig = IndexedRecordRig::new(RECORDS, 8000).await;
    for source in sources() {
        let data = rig.client(Client::builder()).await.dataset(source).await.unwrap();
        // The index and the records across two shards have proofs.
        let epoch = rig.read_epoch(&data, 0).await;
        assert!(epoch.bare_bytes > 5 * epoch.proven_bytes, "{epoch:?}");
        let batch = rig.read_unannounced(&data, (0..RECORDS).collect()).await;
        assert!(batch.bare_bytes > 5 * batch.proven_bytes && batch.bare_ranges <= 4, "{batch:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_damaged_or_altered_record_is_returned() {
    let rig = IndexedRecordRig::new(24, 20_000).await;
    for (source, faulty) in sources().into_iter().zip(rig.nodes.chunks(2)) {
        for fault in [Fault::CorruptReply, Fault::AlterReply, Fault::ShortenReply] {
            let data = rig.client(Client::builder()).await.dataset(source.clone()).await.unwrap();
            faulty.iter().for_each(|node| node.set(Some(fault)));
            rig.read_unannounced(&data, (0..24).step_by(3).collect()).await;
            rig.read_epoch(&data, 0).await;
            faulty.iter().for_each(|node| node.set(None));
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn short_lines_and_large_records_are_read_without_hashes() {
    let short = IndexedRecordRig::new(RECORDS, 500).await;
    let [lines, ..] = sources();
    let data = short.client(Client::builder()).await.dataset(lines).await.unwrap();
    assert_eq!(short.read_epoch(&data, 0).await.bare_ranges, 0);

    // Some lie across shards and stripes.
    let large = IndexedRecordRig::new(30, 1_300_000).await;
    for source in sources() {
        let data = large.client(Client::builder()).await.dataset(source).await.unwrap();
        large.read_epoch(&data, 0).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn a_later_epoch_fetches_what_the_cache_lacks_mostly_without_proofs() {
    let rig = IndexedRecordRig::new(2000, 8000).await;
    for (source, path) in sources().into_iter().zip(["/d/a.jsonl", "/d/a.tar", "/d/a.tar"]) {
        let total = rig.client(Client::builder()).await.stat(path).await.unwrap().size;
        for percent in [25, 90] {
            let dir = tempfile::tempdir().unwrap();
            let cache = Cache::builder(dir.path()).max_bytes(total * percent / 100);
            let client = rig.client(Client::builder().cache(cache)).await;
            let data = client.dataset(source.clone()).await.unwrap();
            rig.read_epoch(&data, 0).await;
            client.inner.cache.as_ref().unwrap().settle().await;

            let before = client.cache_stats().unwrap().storage_bytes;
            let counts = rig.read_epoch(&data, 1).await;
            let fetched = (client.cache_stats().unwrap().storage_bytes - before) * 100 / total;
            let case = format!("{path}, {percent} % cached: {fetched} %, {counts:?}");
            assert!(fetched < 110 - percent, "{case}");
            assert!(percent > 25 || counts.bare_bytes > 12 * counts.proven_bytes, "{case}");
        }
    }
}
