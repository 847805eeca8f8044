//! Metadata clusters in this process, with real TCP, Raft and disks.

pub mod addresses;
mod copied;
mod damaged;
mod elections;
mod members;
mod security;
mod wiped;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpListener;
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{IfExists, MetaSession, MetaStore, Name, NewInode, NewKind};
use torchfs_protocol::rpc::{Endpoint, MetaClient};
use torchfs_protocol::security::{CertificateAuthority, Encryption};
use torchfs_protocol::{InodeId, MetaId};

/// Maximum duration of every wait. On a busy machine an election may need several rounds.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Several metadata nodes, some of which may be stopped.
pub struct MetadataCluster {
    pub directory: TempDir,
    pub peers: BTreeMap<MetaId, String>,
    pub settings: MetaSettings,
    pub nodes: BTreeMap<MetaId, MetaNode>,
    /// Whether nodes that start from now on accept damage.
    pub accept_damage: bool,
    /// The authority of nodes that start from now on.
    pub authority: Option<Arc<CertificateAuthority>>,
    /// Whether nodes that start from now on refuse certificates.
    pub is_insecure: bool,
}

impl MetadataCluster {
    /// Starts `count` nodes without certificates.
    pub async fn start(count: u64, settings: MetaSettings) -> MetadataCluster {
        let (mut cluster, listeners) = MetadataCluster::listen(count, settings).await;
        cluster.is_insecure = true;
        for (id, listener) in listeners {
            cluster.start_on(id, listener).await;
        }
        cluster
    }

    /// Prepares `count` nodes with certificates, and the listeners to start them on.
    pub async fn listen(count: u64, settings: MetaSettings) -> (MetadataCluster, Vec<(MetaId, TcpListener)>) {
        let directory = tempfile::tempdir().expect("directory");
        let mut listeners = Vec::new();
        let mut peers = BTreeMap::new();
        for id in 1..=count {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
            peers.insert(MetaId(id), listener.local_addr().expect("addr").to_string());
            listeners.push((MetaId(id), listener));
        }
        let cluster = MetadataCluster {
            directory,
            peers,
            settings,
            nodes: BTreeMap::new(),
            accept_damage: false,
            authority: None,
            is_insecure: false,
        };
        (cluster, listeners)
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
            profile: Profile::DEFAULT,
            accept_damage: self.accept_damage,
            authority: self.authority.clone(),
            is_insecure: self.is_insecure,
            encryption: Encryption::default(),
        }
    }

    /// Starts a node for the first time.
    pub async fn start_on(&mut self, id: MetaId, listener: TcpListener) {
        let node = MetaNode::start_with(self.config(id), self.settings, listener).await.expect("starts");
        self.nodes.insert(id, node);
    }

    /// Restarts a stopped node at the same address and with the same data.
    pub async fn restart(&mut self, id: MetaId) {
        let begin = Instant::now();
        let listener = loop {
            match TcpListener::bind(&self.peers[&id]).await {
                Ok(listener) => break listener,
                Err(error) => assert!(begin.elapsed() < PATIENCE, "the port is not free again: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        // A dropped node unlocks its directory a moment later.
        let node = loop {
            let listener = TcpListener::from_std(clone(&listener)).expect("listener");
            match MetaNode::start_with(self.config(id), self.settings, listener).await {
                Ok(node) => break node,
                Err(error) => assert!(begin.elapsed() < PATIENCE, "the node does not start again: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        };
        self.nodes.insert(id, node);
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
        let addrs: Vec<String> = self.peers.values().cloned().collect();
        let begin = Instant::now();
        loop {
            match MetaClient::connect(addrs.clone(), endpoint.clone()).await {
                Ok(client) => return Arc::new(client),
                Err(error) => assert!(begin.elapsed() < PATIENCE, "no client can connect: {error}"),
            }
        }
    }

    pub async fn session(&self) -> MetaSession {
        MetaSession::new(self.client().await as Arc<dyn MetaStore>)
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
            assert!(begin.elapsed() < PATIENCE, "no leader: {leaders:?}");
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
            assert!(begin.elapsed() < PATIENCE, "the nodes stay apart: {applied:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

fn clone(listener: &TcpListener) -> std::net::TcpListener {
    use std::os::fd::AsFd;
    listener.as_fd().try_clone_to_owned().expect("clones").into()
}

/// Creates a directory in the root.
pub async fn mkdir(session: &MetaSession, text: &str) {
    let made = session.create(InodeId::ROOT, name(text), directory(), IfExists::Fail);
    tokio::time::timeout(PATIENCE, made).await.expect("in time").expect("creates");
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
