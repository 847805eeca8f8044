//! [`MetaCluster`]: metadata nodes in this process, on loopback and one disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use tokio::net::TcpListener;
use torchfs_core::MetaId;
use torchfs_core::layout::Profile;
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::meta::{MetaSession, MetaStore, Name, NewInode, NewKind};
use torchfs_protocol::rpc::{Endpoint, MetaClient};
use torchfs_protocol::security::Encryption;

const NODES: u64 = 3;

/// The nodes of a benchmark. Every failure panics.
#[derive(Debug)]
pub struct MetaCluster {
    nodes: BTreeMap<MetaId, MetaNode>,
    peers: BTreeMap<MetaId, String>,
    directory: PathBuf,
    settings: MetaSettings,
}

/// A temporary directory in `TORCHFS_BENCH_DIR`, or in the current one.
pub fn bench_directory() -> TempDir {
    let directory = tempfile::tempdir_in(std::env::var("TORCHFS_BENCH_DIR").unwrap_or_else(|_| ".".into()));
    directory.expect("a directory on the disk to measure; set TORCHFS_BENCH_DIR")
}

impl MetaCluster {
    /// Starts three new nodes with their data in `directory`.
    pub async fn start(directory: &Path) -> Self {
        Self::start_with(directory, NODES, MetaSettings::default()).await
    }

    /// Starts any number of them.
    pub async fn start_with(directory: &Path, count: u64, settings: MetaSettings) -> Self {
        let mut listeners = BTreeMap::new();
        for id in 1..=count {
            listeners.insert(MetaId(id), TcpListener::bind("127.0.0.1:0").await.expect("binds"));
        }
        let addr = |listener: &TcpListener| listener.local_addr().expect("an address").to_string();
        let peers = listeners.iter().map(|(&id, listener)| (id, addr(listener))).collect();
        let mut cluster = MetaCluster { nodes: BTreeMap::new(), peers, directory: directory.to_owned(), settings };
        for (id, listener) in listeners {
            cluster.start_on(id, listener).await;
        }
        cluster
    }

    async fn start_on(&mut self, id: MetaId, listener: TcpListener) {
        let config = MetaConfig {
            id,
            peers: self.peers.clone(),
            data: self.directory.join(format!("meta-{id}")),
            profile: Profile::DEFAULT,
            accept_damage: false,
            authority: None,
            is_insecure: true,
            encryption: Encryption::default(),
        };
        self.nodes.insert(id, MetaNode::start_with(config, self.settings, listener).await.expect("starts"));
    }

    /// Connects a new client.
    pub async fn session(&self) -> MetaSession {
        let client = MetaClient::connect(self.peers.values().cloned().collect(), Endpoint::default()).await;
        MetaSession::new(Arc::new(client.expect("connects")) as Arc<dyn MetaStore>)
    }

    /// Stops all nodes.
    pub async fn shutdown(self) {
        for node in self.nodes.into_values() {
            node.shutdown().await;
        }
    }
}

/// A new inode of root.
pub fn inode(kind: NewKind) -> NewInode {
    NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None }
}

/// A valid name.
pub fn name(text: String) -> Name {
    Name::new(text).expect("a name")
}
