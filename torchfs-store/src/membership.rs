//! [`NodeRegistrar`]: the registration of a storage node with the metadata cluster.

use crate::engine::{Registration, StorageEngine};
use crate::inventory;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use torchfs_core::placement::FailureDomain;
use torchfs_core::{Context, Error, ErrorKind, NodeId, Result};
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{MetaOp, MetaSession, OpReply};
use torchfs_protocol::settings::NODE_DOWN_AFTER;
use tracing::{info, warn};

/// Pause between attempts to register while another process is registered as this node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Maximum pause between attempts to reach the metadata cluster, so that the node is up soon after it.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// How long registration is retried while another process is registered as this node. That process may have ended just
/// now, and the leader's replies may be delayed.
const REGISTRATION_TIMEOUT: Duration = NODE_DOWN_AFTER.saturating_add(Duration::from_secs(1));

/// How long a node without shards waits to learn whether files need some from it.
const SHARD_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between log messages while the node waits for metadata.
const WAITING_LOG_EVERY: Duration = Duration::from_secs(5);

/// Everything needed to register, at the start and after the metadata cluster has forgotten the node.
#[derive(Clone, Debug)]
pub(crate) struct NodeRegistrar {
    pub(crate) meta: MetaSession,
    pub(crate) store: Arc<dyn StorageEngine>,
    pub(crate) addr: String,
    pub(crate) domain: FailureDomain,
    /// The node's number in the cluster.
    pub(crate) number: watch::Sender<NodeId>,
}

impl NodeRegistrar {
    /// Refuses an empty data directory at the address of a known node: most likely its disk is not mounted.
    pub(crate) async fn refuse_empty_directory_of_known_node(&self) -> Result<()> {
        let map = retry_transient("ask metadata for the cluster map", || self.meta.map()).await?;
        let uuid = self.store.identity().uuid;
        if map.nodes.iter().any(|node| node.uuid == uuid) {
            // An earlier start ended after the cluster had registered it and before it saved the registration.
            return Ok(());
        }
        let Some(known) = map.nodes.iter().find(|node| node.addr == self.addr) else { return Ok(()) };
        let message = format!(
            "the cluster knows storage node {} at {}, but data directory {} is empty: mount its disk if that is missing; if \
             its shards are lost, start with --new to add a new node in its place",
            known.id,
            self.addr,
            self.store.root().display()
        );
        Err(Error::new(ErrorKind::Exists, message))
    }

    /// Refuses to start without shards that files need: most likely the disk of shards is not mounted.
    pub(crate) async fn refuse_lost_shards(&self, node: NodeId) -> Result<()> {
        let store = self.store.clone();
        if blocking(move || store.load()).await?.shards > 0 {
            return Ok(());
        }
        let map = retry_transient("ask metadata for the cluster map", || self.meta.map()).await?;
        if map.node(node).is_none_or(|known| known.uuid != self.store.identity().uuid) {
            return Ok(());
        }
        let is_needed = tokio::time::timeout(SHARD_QUERY_TIMEOUT, inventory::has_good_shards(&self.meta, node)).await;
        // Without an answer the node starts. Its inventory reports the missing shards.
        if !matches!(is_needed, Ok(Ok(true))) {
            return Ok(());
        }
        let message = format!(
            "files have shards on storage node {node}, but data directory {} holds none: mount its disk if that is \
             missing; if the shards are lost, start with --new to continue without them",
            self.store.root().display()
        );
        Err(Error::new(ErrorKind::NotFound, message))
    }

    /// Registers for the first time since the start. If the previous process used another address and has just ended,
    /// the cluster may still count it as alive. After [`REGISTRATION_TIMEOUT`], another process does run there.
    pub(crate) async fn register_at_start(&self) -> Result<Registration> {
        let mut refused_since: Option<Instant> = None;
        loop {
            let attempt = Instant::now();
            match retry_transient("register", || self.register()).await {
                Err(error) if error.kind() == ErrorKind::Exists => {
                    let since = *refused_since.get_or_insert_with(|| {
                        info!(%error, "waiting to register: another process is registered as this node");
                        attempt
                    });
                    if attempt.duration_since(since) > REGISTRATION_TIMEOUT {
                        return Err(error);
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                other => return other,
            }
        }
    }

    /// Registers the node with the metadata cluster, or registers it again, and saves its registration.
    pub(crate) async fn register(&self) -> Result<Registration> {
        let store = self.store.clone();
        let load = blocking(move || store.load()).await?;
        let op = MetaOp::Register {
            uuid: self.store.identity().uuid,
            addr: self.addr.clone(),
            domain: self.domain.clone(),
            capacity_bytes: load.capacity_bytes,
        };
        let registration = match self.meta.apply(op).await? {
            OpReply::Registered { node, cluster } => Registration { cluster, node },
            other => {
                return Err(Error::new(
                    ErrorKind::Protocol,
                    format!("unexpected response of metadata to a registration: {other:?}"),
                ));
            }
        };
        let store = self.store.clone();
        blocking(move || store.register(registration)).await?;
        self.number.send_if_modified(|number| std::mem::replace(number, registration.node) != registration.node);
        Ok(registration)
    }
}

/// Repeats an attempt until it succeeds or fails permanently.
pub(crate) async fn retry_transient<T, F: Future<Output = Result<T>>>(
    what: &str,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let (mut logged, mut pauses) = (None, Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX));
    loop {
        match attempt().await {
            Err(error) if error.kind().is_transient() => {
                if logged.is_none_or(|last: Instant| last.elapsed() >= WAITING_LOG_EVERY) {
                    // A cluster that is starting answers before the second message.
                    let advice = "if it runs, check its address in --meta or --join, and the network";
                    match logged {
                        Some(_) => warn!(%error, "waiting for the metadata cluster: {what}; {advice}"),
                        None => info!("waiting for the metadata cluster: {what} ({error})"),
                    }
                    logged = Some(Instant::now());
                }
                tokio::time::sleep(pauses.next_pause()).await;
            }
            other => return other.context(|| what),
        }
    }
}
