//! [`StorePool`]: a client for each storage node of a cluster. It follows the cluster map.

use super::resolver::is_first_lookup_recent;
use super::{Endpoint, Security, StoreClient};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::meta::{ClusterMap, MetaQuery, MetaStore, NodeState, QueryReply};
use crate::metrics::{CLIENT_RECEIVED_BYTES, InstanceCounter};
use crate::settings::{CONNECT_DEADLINE, SHARD_DEADLINE};
use crate::shard::{ShardStore, ShardStores};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

/// Minimum time between two requests for the map.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Connects to storage nodes over the network. The cluster map is requested on first use, and again when a node is
/// unknown or unreachable, because its address may have changed. Nodes that the map calls down are contacted too,
/// because only their heartbeats may be late. The error for a node whose disk was replaced is `DataLoss`.
#[derive(Debug)]
pub struct StorePool {
    meta: Arc<dyn MetaStore>,
    endpoint: Endpoint,
    /// Allows one refresh at a time. Callers that wait for it use its result.
    refreshing: Semaphore,
    known: Mutex<KnownNodes>,
    received_bytes: Arc<InstanceCounter>,
    /// The latest settings of the endpoint, and whether they have a scope. Otherwise each read parses them.
    scope: Mutex<Option<(Arc<Security>, bool)>>,
}

#[derive(Debug, Default)]
struct KnownNodes {
    nodes: HashMap<NodeId, KnownNode>,
    asked: Option<Instant>,
}

#[derive(Debug)]
struct KnownNode {
    state: NodeState,
    is_replaced: bool,
    client: Arc<StoreClient>,
}

impl StorePool {
    /// Creates a pool for the nodes that `meta` knows.
    pub fn new(meta: Arc<dyn MetaStore>, endpoint: Endpoint) -> Self {
        let received_bytes = Arc::new(InstanceCounter::new(&CLIENT_RECEIVED_BYTES));
        let (known, scope) = Default::default();
        StorePool { meta, endpoint, refreshing: Semaphore::new(1), known, received_bytes, scope }
    }

    fn member(&self, node: NodeId) -> Option<(NodeState, Arc<StoreClient>)> {
        self.known.lock().nodes.get(&node).map(|member| (member.state, Arc::clone(&member.client)))
    }

    /// Requests the map, unless it was requested a moment ago.
    async fn refresh(&self) -> Result<()> {
        let _turn = self.refreshing.acquire().await;
        let is_fresh = self.known.lock().asked.is_some_and(|asked| asked.elapsed() < REFRESH_INTERVAL);
        if is_fresh {
            return Ok(());
        }
        match self.meta.query(MetaQuery::Map).await? {
            QueryReply::Map(map) => {
                self.follow(map);
                Ok(())
            }
            _ => Err(Error::new(ErrorKind::Protocol, "metadata sent no cluster map")),
        }
    }

    /// Returns when a node that is being connected to has been silent for too long. A node that is up gets more time,
    /// because its link may be full.
    async fn given_up(&self, node: NodeId) -> Error {
        let began = Instant::now();
        loop {
            sleep(CONNECT_DEADLINE).await;
            // Without an answer, the last known state counts.
            drop(timeout(REFRESH_INTERVAL, self.refresh()).await);
            let Some((state, client)) = self.member(node) else {
                // The node is not at fault, so writers try again.
                return Error::busy(format!("metadata is slow to send the address of storage node {node}"));
            };
            let deadline = if state == NodeState::Down { CONNECT_DEADLINE } else { SHARD_DEADLINE };
            let silence = client.last_progress().map_or(began, |last| last.max(began)).elapsed();
            // The lookup of a name has its own deadline.
            if silence < deadline || is_first_lookup_recent(client.addr()) {
                continue;
            }
            let message = format!("storage node {node} cannot be reached within {} s", began.elapsed().as_secs());
            return Error::new(ErrorKind::Unavailable, message);
        }
    }

    fn follow(&self, map: ClusterMap) {
        let mut known = self.known.lock();
        known.asked = Some(Instant::now());
        let mut before = std::mem::take(&mut known.nodes);
        for record in &map.nodes {
            let same = before.remove(&record.id).filter(|member| member.client.addr() == record.addr);
            let client = match same {
                Some(member) => member.client,
                None => {
                    let client = StoreClient::new(&record.addr, self.endpoint.clone());
                    Arc::new(client.of_node(record).counting(&self.received_bytes))
                }
            };
            known.nodes.insert(
                record.id,
                KnownNode { state: record.state, is_replaced: record.is_replaced(&map.nodes), client },
            );
        }
    }
}

/// To its caller, an unreachable node is unavailable, whatever the reason.
fn unreachable(node: NodeId, error: Error) -> Error {
    let kind = if error.kind() == ErrorKind::WrongCluster { ErrorKind::WrongCluster } else { ErrorKind::Unavailable };
    error.with_kind(kind).context(format!("storage node {node}"))
}

#[async_trait]
impl ShardStores for StorePool {
    fn received_bytes(&self) -> u64 {
        self.received_bytes.get()
    }

    fn last_progress(&self, node: NodeId) -> Option<Instant> {
        self.member(node)?.1.last_progress()
    }

    fn is_scoped(&self) -> bool {
        let security = Arc::clone(&self.endpoint.security().borrow());
        let mut scope = self.scope.lock();
        scope.take_if(|(known, _)| !Arc::ptr_eq(known, &security));
        scope.get_or_insert_with(|| (security, self.endpoint.is_scoped())).1
    }

    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        let connected = async {
            if let Some((_, client)) = self.member(node)
                && client.connect().await.is_ok()
            {
                return Ok(client as Arc<dyn ShardStore>);
            }
            self.refresh().await?;
            let (state, client) = self.member(node).ok_or_else(|| {
                Error::new(ErrorKind::Unavailable, format!("storage node {node} is not in the cluster map"))
            })?;
            match client.connect().await {
                Ok(()) => Ok(client as Arc<dyn ShardStore>),
                Err(_) if self.known.lock().nodes.get(&node).is_some_and(|known| known.is_replaced) => {
                    let message = format!("the disk of storage node {node} ({}) was replaced", client.addr());
                    Err(Error::new(ErrorKind::DataLoss, message))
                }
                Err(_) if state == NodeState::Down => {
                    let message = format!("storage node {node} ({}) is down", client.addr());
                    Err(Error::new(ErrorKind::Unavailable, message))
                }
                Err(error) => Err(unreachable(node, error)),
            }
        };
        tokio::select! {
            biased;
            connected = connected => connected,
            error = self.given_up(node) => Err(error),
        }
    }
}
