//! Raft's core task sends the heartbeats, so it must continue while the disk of a store stalls.

use super::Proposal;
use crate::kv::{ClosedSignal, Durability, FjallEngine, Kv, KvEngine, KvRead, KvStore, StoreOptions, WriteBatch};
use crate::{MetaConfig, MetaNode, MetaSettings};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::RwLock;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{Command, InternalOp, MetaOp, Timestamp};
use torchfs_protocol::security::Encryption;
use torchfs_protocol::{ClientId, Error, MetaId, RequestId, Result};

/// More than openraft queues for its state machine by default.
const ENTRIES: u64 = 1100;

const DEADLINE: Duration = Duration::from_secs(60);

/// An engine, store or key space that waits for the lock before it changes the directory with this name.
#[derive(Debug)]
struct Stalling<T: ?Sized> {
    directory: &'static str,
    lock: Arc<RwLock<()>>,
    inner: Arc<T>,
}

impl<T: ?Sized> Stalling<T> {
    fn wrap<U: ?Sized>(&self, inner: Arc<U>) -> Arc<Stalling<U>> {
        Arc::new(Stalling { directory: self.directory, lock: self.lock.clone(), inner })
    }
}

impl KvEngine for Stalling<FjallEngine> {
    fn exists(&self, path: &Path) -> Result<bool> {
        self.inner.exists(path)
    }

    fn open(&self, path: &Path, options: &StoreOptions) -> Result<Arc<dyn KvStore>> {
        let store = self.inner.open(path, options)?;
        Ok(if path.ends_with(self.directory) { self.wrap(store) } else { store })
    }
}

impl KvStore for Stalling<dyn KvStore> {
    fn closing(&self) -> ClosedSignal {
        self.inner.closing()
    }

    fn path(&self) -> &Path {
        self.inner.path()
    }

    fn options(&self) -> &StoreOptions {
        self.inner.options()
    }

    fn damage(&self) -> watch::Receiver<Option<Error>> {
        self.inner.damage()
    }

    fn space(&self, name: &str) -> Result<Arc<dyn Kv>> {
        Ok(self.wrap(self.inner.space(name)?))
    }

    fn spaces(&self) -> Result<Vec<String>> {
        self.inner.spaces()
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.inner.remove(name)
    }

    fn sync(&self) -> Result<()> {
        drop(self.lock.read());
        self.inner.sync()
    }

    fn table_bytes(&self) -> Result<u64> {
        self.inner.table_bytes()
    }

    fn compact(&self) -> Result<()> {
        self.inner.compact()
    }

    fn drop_journals(&self) -> Result<bool> {
        self.inner.drop_journals()
    }
}

impl KvRead for Stalling<dyn Kv> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.inner.get(key)
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, visit: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        self.inner.visit(from, to, limit, visit)
    }
}

impl Kv for Stalling<dyn Kv> {
    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        drop(self.lock.read());
        self.inner.write(batch, durability)
    }

    fn view(&self) -> Result<Box<dyn KvRead>> {
        self.inner.view()
    }
}

#[expect(clippy::await_holding_lock, reason = "the lock is the stall")]
async fn purge_and_append_while_stalled(directory: &'static str) {
    let data = tempfile::tempdir().expect("directory");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let config = MetaConfig {
        id: MetaId(1),
        peers: [(MetaId(1), listener.local_addr().expect("has one").to_string())].into(),
        data: data.path().join("meta"),
        profile: Profile::DEFAULT,
        accept_damage: false,
        authority: None,
        is_insecure: true,
        encryption: Encryption::default(),
    };
    let engine = Arc::new(Stalling { directory, lock: Arc::default(), inner: Arc::new(FjallEngine) });
    let node = MetaNode::start_on(engine.clone(), config, MetaSettings::default(), listener).await.expect("starts");
    timeout(DEADLINE, node.cluster().wait_for(Option::is_some)).await.expect("in time").expect("is founded");
    let (consensus, raft) = (node.consensus(), &node.consensus().raft);
    consensus.compact().await.expect("runs");
    consensus.wait_for("a snapshot is made", |metrics| metrics.snapshot.is_some()).await.expect("in time");
    let metrics = raft.metrics().borrow_watched().clone();
    let (upto, first) = (metrics.snapshot.expect("is made").index, metrics.last_log_index.expect("has entries"));

    let stall = engine.lock.write();
    raft.trigger().purge_log(upto).await.expect("runs");
    consensus.wait_for("the log is purged", |metrics| metrics.purged.is_some()).await.expect("Raft goes on");
    for sequence in 1..=ENTRIES {
        let (request, op) = (RequestId { client: ClientId(1), sequence }, InternalOp::ExpireLocks(ClientId(2)));
        let command = Command { request, answered_below: sequence, op: MetaOp::Internal(op).into() };
        let proposal = Proposal::new(Timestamp::default(), None, &command).expect("encodes");
        raft.client_write_ff(proposal, None).await.expect("runs");
        // Each entry is appended and committed by itself.
        let is_taken = |metrics: &openraft::RaftMetrics<_>| match directory {
            "log" => metrics.last_log_index >= Some(first + sequence),
            _ => metrics.local_committed.is_some_and(|id: super::LogId| id.index >= first + sequence),
        };
        consensus.wait_for("an entry is taken", is_taken).await.expect("Raft goes on");
    }
    drop(stall);

    let is_last = |id: super::LogId| id.index >= first + ENTRIES;
    consensus.wait_for("all is applied", |metrics| metrics.last_applied.is_some_and(is_last)).await.expect("in time");
    consensus.purge_log().await.expect("purges");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn raft_continues_while_the_state_stalls() {
    purge_and_append_while_stalled("state").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_continues_while_the_log_stalls() {
    purge_and_append_while_stalled("log").await;
}
