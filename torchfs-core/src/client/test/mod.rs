//! Tests of the client over the state machine of metadata and shards in memory, with injected faults.

mod arrays;
mod async_io;
mod batch;
mod cache_group;
mod cached;
mod cancellation;
mod content;
mod copy;
mod datasets;
mod discarded;
mod indexed_records;
mod indices;
mod integrity;
mod large;
mod lazy;
mod losses;
mod machine_cache;
mod model;
mod mounted_ranges;
mod moved_shards;
mod namespace;
mod object_store;
mod open;
mod own_policies;
mod paths;
mod periodic;
mod publishing;
mod quotas;
mod range_orders;
mod ranks;
mod recover;
mod runtimes;
mod samplers;
mod sequential;
mod short_storage;
mod snapshots;
mod sync;
mod uncommitted;
mod versions;
mod write_back;
mod writes;

use super::{Client, ClientBuilder, File, OpenOptions};
use crate::cache::Cache;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::layout::{Extent, Profile};
use crate::stripe::{PackedFile, PackedStripe, StripePacker};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{
    Command, ContentChange, DeferredOp, DelegationId, IfExists, LeaseRequest, MetaOp, MetaQuery, MetaRequest,
    MetaResponse, MetaStore, Name, NewKind, QueryReply, Watch, WatchAnswer,
};
use torchfs_protocol::shard::ShardStores;
use torchfs_protocol::shard::fault::{Fault, FaultyStore};
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};

/// A cluster in memory.
pub(super) struct ClientRig {
    pub meta: Arc<FaultyMeta>,
    pub nodes: Vec<Arc<FaultyStore>>,
    stores: Arc<dyn ShardStores>,
}

/// Metadata with injected commit failures.
#[derive(Debug)]
pub(super) struct FaultyMeta {
    inner: StandaloneMetaStore,
    /// The latest delegation that a client has asked for.
    delegation: Mutex<Option<DelegationId>>,
    /// Error kinds of the next commits, in reverse order.
    pub commit_faults: Mutex<Vec<ErrorKind>>,
    /// The time that each request and each answer is under way.
    pub latency: Mutex<Option<Duration>>,
    /// Number of changes and queries so far.
    changes: AtomicUsize,
    questions: AtomicUsize,
    watches: Mutex<Vec<LeaseRequest>>,
    /// Answers to watches are held back while this is locked for writing.
    pub watch_stall: tokio::sync::RwLock<()>,
}

impl FaultyMeta {
    async fn delayed<T>(&self, request: impl Future<Output = T>) -> T {
        let Some(latency) = *self.latency.lock() else { return request.await };
        tokio::time::sleep(latency).await;
        let answer = request.await;
        tokio::time::sleep(latency).await;
        answer
    }
}

#[async_trait]
impl MetaHooks for FaultyMeta {
    fn inner(&self) -> &dyn MetaStore {
        &self.inner
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        if matches!(command.op, MetaRequest::Single(MetaOp::Commit { .. } | MetaOp::CommitIfVersion { .. }))
            && let Some(kind) = self.commit_faults.lock().pop()
        {
            return Err(Error::new(kind, "fault injected"));
        }
        if let Some(DeferredOp::Delegate { delegation, .. }) = command.op.ops().first().and_then(MetaOp::deferred) {
            *self.delegation.lock() = Some(*delegation);
        }
        self.changes.fetch_add(1, Ordering::Relaxed);
        self.delayed(self.inner.apply(command)).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.questions.fetch_add(1, Ordering::Relaxed);
        self.delayed(self.inner.query(query)).await
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.watches.lock().push(watch.wish);
        let answer = self.inner.watch(watch).await;
        drop(self.watch_stall.read().await);
        answer
    }
}

impl ClientRig {
    /// Six storage nodes and the erasure code 4+2.
    pub async fn new() -> ClientRig {
        let nodes: Vec<_> = (0..6).map(|_| Arc::new(FaultyStore::new(Arc::new(MemoryStore::default())))).collect();
        let stores = MemoryStores::default();
        for (number, node) in (1..).zip(&nodes) {
            stores.insert(NodeId(number), node.clone());
        }
        ClientRig { nodes, ..ClientRig::over(Arc::new(stores)).await }
    }

    /// Six storage nodes whose shards are in `stores`.
    pub async fn over(stores: Arc<dyn ShardStores>) -> ClientRig {
        let meta = Arc::new(FaultyMeta {
            inner: StandaloneMetaStore::with_nodes(6),
            delegation: Mutex::default(),
            commit_faults: Mutex::default(),
            latency: Mutex::default(),
            changes: AtomicUsize::new(0),
            questions: AtomicUsize::new(0),
            watches: Mutex::default(),
            watch_stall: tokio::sync::RwLock::default(),
        });
        ClientRig { meta, nodes: Vec::new(), stores }
    }

    pub fn store(&self) -> Arc<dyn MetaStore> {
        HookedMeta::new(self.meta.clone())
    }

    pub async fn client(&self) -> Client {
        self.client_with(Client::builder()).await
    }

    pub async fn client_with(&self, builder: ClientBuilder) -> Client {
        builder.build_with(self.store(), self.stores.clone()).await.expect("client")
    }

    /// Connects a client that is the only user of the cache directory. Tasks of an earlier client may hold the
    /// directory for a moment.
    pub async fn only_client_of(&self, dir: &Path) -> Client {
        let own = async {
            loop {
                let client = self.client_with(Client::builder().cache(Cache::builder(dir).max_bytes(8 << 20))).await;
                if client.cache_dir() == Some(dir) {
                    return client;
                }
                drop(client);
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), own).await.expect("the directory is free")
    }

    /// Moves the time of metadata, which otherwise stands still, to the present.
    pub fn advance_time(&self) {
        self.meta.inner.set_time(SystemTime::now().into());
    }

    /// Injects a fault into all requests to nodes from index `from` on, or removes it.
    pub fn set_faults(&self, from: usize, fault: Option<Fault>) {
        self.nodes[from..].iter().for_each(|node| node.set(fault));
    }

    /// Number of changes and queries since the last call.
    pub fn take_meta_requests(&self) -> (usize, usize) {
        let take = |count: &AtomicUsize| count.swap(0, Ordering::Relaxed);
        (take(&self.meta.changes), take(&self.meta.questions))
    }

    /// What the watches since the last call have requested.
    pub fn take_watches(&self) -> Vec<LeaseRequest> {
        std::mem::take(&mut self.meta.watches.lock())
    }

    pub fn requests(&self) -> usize {
        let requests = self.nodes.iter().map(|node| node.take_requests());
        requests.map(|requests| requests.put + requests.get + requests.get_many).sum()
    }
}

/// Opens a file for writing, and creates it if it does not exist.
pub(super) async fn open_or_create(client: &Client, path: impl AsRef<[u8]>) -> File {
    OpenOptions::new().write(true).create(true).open(client, path).await.expect("opened")
}

/// Replaces the content within the file, as a program on a mount does.
pub(super) async fn overwrite(client: &Client, path: &str, content: impl Into<Bytes>) {
    let file = open_or_create(client, path).await;
    file.truncate(0).await.expect("emptied");
    file.write_at(0, content.into()).await.expect("written");
    file.commit().await.expect("committed");
}

/// Stores small files in shared stripes, as `torchfs put -r` does. Each has an absolute path.
pub(super) async fn write_packed(client: &Client, files: impl IntoIterator<Item = (String, Bytes)>) {
    let mut packer = StripePacker::new(Profile::DEFAULT);
    let push = |(path, data): (String, Bytes)| {
        let len = data.len() as u32;
        packer.push((path, data), len)
    };
    let mut packed: Vec<_> = files.into_iter().filter_map(push).collect();
    packed.extend(packer.finish());
    for PackedStripe { shape, places } in packed {
        let mut data = vec![0; shape.data_bytes as usize];
        for PackedFile { file: (_, content), offset, .. } in &places {
            data[*offset as usize..][..content.len()].copy_from_slice(content);
        }
        let stripe = client.stripes().write(shape, data.into()).await.expect("stored");
        for PackedFile { file: (path, _), offset, len } in places {
            let (directory, name) = path.rsplit_once('/').expect("an absolute path");
            let parent = client.mkdir_all(directory).await.expect("made").ino;
            let name = Name::new(name).expect("a name");
            let extents = vec![Extent { offset: 0, len, stripe: stripe.id, stripe_offset: offset }];
            let content = ContentChange { extents, stripes: vec![stripe.clone()], ..ContentChange::nothing() };
            let (inode, if_exists) = (client.new_inode(NewKind::File), IfExists::Fail);
            let create = MetaOp::Create { parent, name, inode, if_exists, content: Some(content) };
            client.meta().apply(create).await.expect("created");
        }
    }
}

/// Bytes that depend on position and seed.
pub(super) fn pattern(seed: u64, len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}
