//! [`TestCluster`]: the nodes of one test.

use crate::network::{MemoryListener, new_addr, sent_bytes};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::Instant;
use torchfs_core::{Client, ClientBuilder};
use torchfs_meta::kv::{FjallEngine, KvEngine};
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings, backup};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{IfExists, MetaOp, MetaSession, MetaStore, Name, NewInode, NewKind, NodeState};
use torchfs_protocol::rpc::{Endpoint, MetaClient};
use torchfs_protocol::security::{CertificateAuthority, Encryption, Keyring};
use torchfs_protocol::{InodeId, MetaId};
use torchfs_simulation::disk::SimulatedDisk;
use torchfs_simulation::kv::SimulatedKvEngine;
use torchfs_store::{BACKGROUND_BYTES_PER_SECOND, Capacity, StoreConfig, StoreNode};

/// Maximum simulated time of every wait. An election may need several rounds.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The time of a restore. The new cluster takes its first numbers from the wall clock.
const RESTORE_TIME: Duration = Duration::from_secs(2);

/// Metadata nodes, some of which may be stopped, and storage nodes.
pub struct TestCluster {
    pub peers: BTreeMap<MetaId, String>,
    pub settings: MetaSettings,
    pub nodes: BTreeMap<MetaId, MetaNode>,
    /// Whether nodes that start from now on accept damage.
    pub accept_damage: bool,
    /// The authority of nodes that start from now on.
    pub authority: Option<Arc<CertificateAuthority>>,
    /// Whether nodes that start from now on refuse certificates.
    pub is_insecure: bool,
    pub profile: Profile,
    /// The capacity of storage nodes that start from now on.
    pub store_bytes: u64,
    pub stores: Vec<StoreNode>,
    /// Has the logs and the states of the metadata nodes.
    pub engine: Arc<dyn KvEngine>,
    /// The disks of storage nodes, by their data directories.
    pub disks: Mutex<BTreeMap<PathBuf, Arc<SimulatedDisk>>>,
    // Declared last, so that it is removed after the nodes have stopped.
    pub directory: TempDir,
}

impl TestCluster {
    /// Starts `count` metadata nodes without certificates.
    pub async fn start(count: u64, settings: MetaSettings) -> TestCluster {
        TestCluster { is_insecure: true, ..TestCluster::new(count, settings) }.started().await
    }

    /// As [`TestCluster::start`], with real files that a test can copy or damage.
    pub async fn start_on_fjall(count: u64, settings: MetaSettings) -> TestCluster {
        let engine = Arc::new(FjallEngine);
        TestCluster { is_insecure: true, engine, ..TestCluster::new(count, settings) }.started().await
    }

    /// Prepares `count` metadata nodes with certificates.
    pub fn new(count: u64, settings: MetaSettings) -> TestCluster {
        TestCluster {
            peers: (1..=count).map(|id| (MetaId(id), new_addr().to_string())).collect(),
            settings,
            nodes: BTreeMap::new(),
            accept_damage: false,
            authority: None,
            is_insecure: false,
            profile: Profile::DEFAULT,
            store_bytes: 1 << 30,
            stores: Vec::new(),
            engine: Arc::new(SimulatedKvEngine::default()),
            disks: Mutex::default(),
            directory: tempfile::tempdir().expect("directory"),
        }
    }

    /// Starts all metadata nodes.
    pub async fn started(mut self) -> TestCluster {
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            self.restart(id).await;
        }
        self
    }

    /// Starts metadata nodes without certificates, and as many storage nodes as `profile` needs. Returns when the
    /// cluster has its format level.
    pub async fn with_storage(metas: u64, profile: Profile, settings: MetaSettings) -> TestCluster {
        let mut cluster =
            TestCluster { is_insecure: true, profile, ..TestCluster::new(metas, settings) }.started().await;
        cluster.wait_for_format_level(settings.format_level).await;
        cluster.add_stores(usize::from(profile.data + profile.parity)).await;
        cluster
    }

    /// Starts and registers storage nodes.
    pub async fn add_stores(&mut self, count: usize) {
        for _ in 0..count {
            let config = self.store_config(&format!("store-{}", self.stores.len() + 1));
            self.stores.push(self.start_store(config, new_addr()).await);
        }
    }

    /// Starts a storage node with the disk that its data directory has had, or with an empty one.
    pub async fn start_store(&self, config: StoreConfig, addr: SocketAddr) -> StoreNode {
        let Capacity::Bytes(capacity_bytes) = config.capacity else { panic!("a simulated disk needs a size") };
        std::fs::create_dir_all(&config.data).expect("creates");
        let empty = || Arc::new(SimulatedDisk::new(&config.data));
        let disk = self.disks.lock().entry(config.data.clone()).or_insert_with(empty).clone();
        disk.resize(capacity_bytes);
        StoreNode::start_with_disk(disk, config, MemoryListener::bind(addr)).await.expect("starts")
    }

    pub fn store_config(&self, name: &str) -> StoreConfig {
        StoreConfig {
            metas: self.addrs(),
            data: self.directory.path().join(name),
            capacity: Capacity::Bytes(self.store_bytes),
            domain: format!("host={name}").parse().expect("a domain"),
            advertise: None,
            replaces_node: false,
            token: None,
            keyring: self.keyring(),
            encryption: Encryption::default(),
            background_bytes_per_second: BACKGROUND_BYTES_PER_SECOND,
        }
    }

    /// The bytes that the running storage nodes have sent.
    pub fn stores_sent_bytes(&self) -> u64 {
        self.stores.iter().map(|store| sent_bytes(store.addr().parse().expect("an address"))).sum()
    }

    pub fn addrs(&self) -> Vec<String> {
        self.peers.values().cloned().collect()
    }

    pub fn keyring(&self) -> Keyring {
        Keyring::at(self.directory.path().join("credentials"))
    }

    pub fn data(&self, id: MetaId) -> PathBuf {
        self.directory.path().join(format!("meta-{id}"))
    }

    pub fn config(&self, id: MetaId) -> MetaConfig {
        let (peers, data) = (self.peers.clone(), self.data(id));
        MetaConfig {
            id,
            peers,
            data,
            profile: self.profile,
            accept_damage: self.accept_damage,
            authority: self.authority.clone(),
            is_insecure: self.is_insecure,
            encryption: Encryption::default(),
        }
    }

    /// Starts a node at its address in `peers`, with the data that its directory has.
    pub async fn restart(&mut self, id: MetaId) {
        // The tasks of a killed node end meanwhile, and release its address and its stores.
        tokio::time::sleep(Duration::from_millis(10)).await;
        let listener = MemoryListener::bind(self.peers[&id].parse().expect("an address"));
        let node =
            MetaNode::start_on(self.engine.clone(), self.config(id), self.settings, listener).await.expect("starts");
        self.nodes.insert(id, node);
    }

    /// Starts a stopped node from a backup, in a directory that does not exist.
    pub async fn start_from_backup(&mut self, id: MetaId, file: &Path) -> backup::RestoredNode {
        tokio::time::sleep(RESTORE_TIME).await;
        let restored = backup::restore_on(&*self.engine, file, &self.data(id)).expect("restores");
        self.restart(id).await;
        restored
    }

    /// Stops a node cleanly.
    pub async fn stop(&mut self, id: MetaId) {
        self.nodes.remove(&id).expect("runs").shutdown().await;
    }

    /// Stops a node without a shutdown, like a crash.
    pub fn kill(&mut self, id: MetaId) {
        drop(self.nodes.remove(&id).expect("runs"));
    }

    pub async fn stop_all(&mut self) {
        for (_, node) in std::mem::take(&mut self.nodes) {
            node.shutdown().await;
        }
    }

    /// Connects a client that knows all nodes, running or not.
    pub async fn client(&self) -> Arc<MetaClient> {
        self.client_with(Endpoint::default()).await
    }

    /// Connects a client with these settings.
    pub async fn client_with(&self, endpoint: Endpoint) -> Arc<MetaClient> {
        let begin = Instant::now();
        loop {
            match MetaClient::connect(self.addrs(), endpoint.clone()).await {
                Ok(client) => return Arc::new(client),
                Err(error) => assert!(begin.elapsed() < TIMEOUT, "no client can connect: {error}"),
            }
        }
    }

    pub async fn session(&self) -> MetaSession {
        MetaSession::new(self.client().await as Arc<dyn MetaStore>)
    }

    pub fn client_builder(&self) -> ClientBuilder {
        Client::builder().memory(Default::default()).metadata_addrs(self.addrs()).keyring(self.keyring()).unlisted()
    }

    /// Connects a client for files.
    pub async fn file_client(&self) -> Client {
        self.client_builder().connect().await.expect("connects")
    }

    /// Waits until every node knows its cluster and applies entries at this format level. Either may come first.
    pub async fn wait_for_format_level(&self, level: u32) {
        let is_ready = |node: &MetaNode| node.state().format_level() == level && node.cluster().borrow().is_some();
        until("the format level is raised", async || self.nodes.values().all(is_ready)).await;
    }

    /// Waits until all storage nodes are up.
    pub async fn wait_for_stores(&self) {
        let session = self.session().await;
        until("the storage nodes are up", async || {
            let nodes = session.map().await.expect("answers").nodes;
            nodes.iter().filter(|node| node.state == NodeState::Up).count() == self.stores.len()
        })
        .await;
    }

    /// Waits until all running nodes agree on a leader, and returns it.
    pub async fn leader(&self) -> MetaId {
        let begin = Instant::now();
        loop {
            let leaders: Vec<_> = self.nodes.values().map(MetaNode::leader).collect();
            if let Some(Some(leader)) = leaders.first()
                && self.nodes.contains_key(leader)
                && leaders.iter().all(|other| other == &Some(*leader))
            {
                return *leader;
            }
            assert!(begin.elapsed() < TIMEOUT, "no leader: {leaders:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all running nodes have applied the same entries.
    pub async fn settle(&self) {
        let begin = Instant::now();
        loop {
            let applied: Vec<_> = self.nodes.values().map(|node| node.consensus().applied()).collect();
            if applied.iter().all(|index| index == &applied[0]) {
                return;
            }
            assert!(begin.elapsed() < TIMEOUT, "the nodes stay apart: {applied:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Waits until a condition holds.
pub async fn until(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let begin = Instant::now();
    while !holds().await {
        assert!(begin.elapsed() < TIMEOUT, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Makes deleted and replaced content garbage at once.
pub async fn keep_no_versions(session: &MetaSession) {
    let keep_nothing = MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(Duration::ZERO) };
    session.apply_for_done(keep_nothing).await.expect("sets the retention");
}

/// Content that differs by `seed`, and whose period divides no size of a shard.
pub fn content(seed: usize, len: usize) -> Bytes {
    let period: Vec<u8> = (0..len.min(100_003)).map(|at| (at * 31 + at / 997 + seed) as u8).collect();
    Bytes::from(period.repeat(len.div_ceil(100_003))).slice(..len)
}

/// Creates a directory in the root.
pub async fn mkdir(session: &MetaSession, text: &str) {
    let made = session.create(InodeId::ROOT, name(text), directory(), IfExists::Fail);
    tokio::time::timeout(TIMEOUT, made).await.expect("in time").expect("creates");
}

/// The names in the root directory.
pub async fn names(session: &MetaSession) -> BTreeSet<String> {
    let listing = session.list(InodeId::ROOT, None, 4096).await.expect("lists");
    assert!(!listing.more);
    listing.entries.iter().map(|entry| entry.name.to_string()).collect()
}

pub fn name(text: &str) -> Name {
    Name::new(text).expect("name")
}

pub fn directory() -> NewInode {
    NewInode { kind: NewKind::Directory, mode: 0o755, uid: 0, gid: 0, mtime: None }
}
