//! [`connect_group`]: the [`GroupLink`] over the network. It polls the metadata leader for the nodes of its group.
//!
//! Without a leader, the link keeps its nodes and continues serving. When the leader refuses its credentials, it does neither.

mod access;
mod node_list;
mod port;

use super::cache_node::CacheNodeClient;
use super::group_message::{GroupPoll, GroupsReply, GroupsRequest, NODE_EXPIRY, NodeAnnouncement, POLL_INTERVAL};
use super::{MetaClient, Server, mismatch};
use crate::error::{Error, ErrorKind, Result};
use crate::group::{CacheGroupInfo, CacheNode, CacheNodeId, CacheNodeService, GroupLink, check_group_name};
use crate::metrics::{GROUP_RECEIVED_BYTES, InstanceCounter};
use access::CacheNodeAccess;
use async_trait::async_trait;
use futures::future::BoxFuture;
use node_list::CacheNodeList;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::AbortOnDropHandle;

/// How long the start of a client waits for a leader.
const START_DEADLINE: Duration = Duration::from_secs(3);

/// How long a node tries to tell the leader that it leaves. Otherwise its entry expires.
const LEAVE_DEADLINE: Duration = Duration::from_secs(1);

/// How long a node waits for the entry of its predecessor to expire.
const TAKEOVER_DEADLINE: Duration = NODE_EXPIRY.saturating_add(POLL_INTERVAL);

/// Follows a cache group. Returns after the first list of nodes, or after some seconds without a leader.
/// Fails with `InvalidInput` for an invalid name.
pub fn connect_group(meta: Arc<MetaClient>, name: &str) -> BoxFuture<'_, Result<Arc<dyn GroupLink>>> {
    Box::pin(async move {
        check_group_name(name)?;
        let (list, clients, own, wake) = Default::default();
        let follower = Arc::new(GroupFollower { meta, name: name.to_owned(), list, clients, own, wake });
        let (stop, (first_poll, polled)) = (CancellationToken::new(), oneshot::channel());
        let link = NetworkGroupLink {
            follower: follower.clone(),
            received_bytes: Arc::new(InstanceCounter::new(&GROUP_RECEIVED_BYTES)),
            server: Mutex::default(),
            _stop_on_drop: stop.clone().drop_guard(),
        };
        // It outlives the link by `LEAVE_DEADLINE` at most.
        tokio::spawn(async move {
            stop.run_until_cancelled(follower.keep_polling(first_poll)).await;
            follower.leave().await;
        });
        timeout(START_DEADLINE, polled).await.ok();
        Ok(Arc::new(link) as Arc<dyn GroupLink>)
    })
}

/// Returns all cache groups that this client may see.
pub fn cache_groups(meta: &MetaClient) -> BoxFuture<'_, Result<Vec<CacheGroupInfo>>> {
    Box::pin(async move {
        match meta.ask_groups(&|| GroupsRequest::List).await? {
            GroupsReply::List(groups) => Ok(groups),
            _ => Err(mismatch("the metadata leader")),
        }
    })
}

#[derive(Debug)]
struct NetworkGroupLink {
    follower: Arc<GroupFollower>,
    received_bytes: Arc<InstanceCounter>,
    server: Mutex<Option<AbortOnDropHandle<()>>>,
    _stop_on_drop: DropGuard,
}

/// What a link shares with the task that polls for it.
#[derive(Debug)]
struct GroupFollower {
    meta: Arc<MetaClient>,
    name: String,
    list: Mutex<CacheNodeList>,
    clients: Mutex<BTreeMap<CacheNodeId, Arc<CacheNodeClient>>>,
    own: Mutex<Option<Arc<OwnCacheNode>>>,
    /// Starts the next poll now.
    wake: Notify,
}

/// This client as a cache node.
#[derive(Debug)]
struct OwnCacheNode {
    announcement: NodeAnnouncement,
    joined: OnceLock<u64>,
    access: CacheNodeAccess,
    /// The last answer of a leader: the node is listed, or why not.
    outcome: watch::Sender<Result<()>>,
}

#[async_trait]
impl GroupLink for NetworkGroupLink {
    fn nodes(&self) -> Arc<[CacheNode]> {
        self.follower.list.lock().nodes()
    }

    fn node(&self, node: &CacheNode) -> Arc<dyn CacheNodeService> {
        let mut clients = self.follower.clients.lock();
        if let Some(client) = clients.get(&node.id).filter(|client| client.addr() == node.addr) {
            return client.clone();
        }
        let endpoint = self.follower.meta.endpoint();
        let client = Arc::new(CacheNodeClient::new(node.addr.clone(), endpoint, self.received_bytes.clone()));
        clients.insert(node.id, client.clone());
        client
    }

    fn last_progress(&self, node: CacheNodeId) -> Option<Instant> {
        self.follower.clients.lock().get(&node)?.last_progress()
    }

    fn received_bytes(&self) -> u64 {
        self.received_bytes.get()
    }

    async fn serve(
        &self,
        id: CacheNodeId,
        size_bytes: u64,
        listen: Option<String>,
        service: Arc<dyn CacheNodeService>,
    ) -> Result<()> {
        let (follower, meta_addrs) = (&self.follower, self.follower.meta.addrs());
        let (listener, addr) = port::open(listen.as_deref(), &meta_addrs).await?;
        let (outcome, outcomes) = watch::channel(Ok(()));
        let (announcement, access) =
            (NodeAnnouncement { id, addr, size_bytes, joined: None }, CacheNodeAccess::closed());
        let server = Server::new(access.endpoint(&follower.meta)).cache_node(service);
        follower.begin_announcing(OwnCacheNode { announcement, joined: OnceLock::new(), access, outcome })?;
        let server = tokio::spawn(server.run(listener, CancellationToken::new()));
        *self.server.lock() = Some(AbortOnDropHandle::new(server));
        let listed = wait_until_listed(outcomes).await;
        if listed.is_err() {
            *follower.own.lock() = None;
            // The caller may try again at the same address.
            let server = self.server.lock().take();
            if let Some(server) = server {
                server.abort();
                server.await.ok();
            }
        }
        listed
    }
}

/// Fails if the leader refuses the node. Without a leader, the node joins later.
async fn wait_until_listed(mut outcomes: watch::Receiver<Result<()>>) -> Result<()> {
    let began = Instant::now();
    while let Ok(Ok(())) = timeout(START_DEADLINE, outcomes.changed()).await {
        let outcome = outcomes.borrow_and_update().clone();
        match outcome {
            Err(error) if error.kind() == ErrorKind::Exists && began.elapsed() < TAKEOVER_DEADLINE => {}
            outcome => return outcome,
        }
    }
    Ok(())
}

impl GroupFollower {
    fn begin_announcing(&self, node: OwnCacheNode) -> Result<()> {
        let mut own = self.own.lock();
        if own.is_some() {
            return Err(Error::new(ErrorKind::InvalidInput, "this client is a cache node already"));
        }
        *own = Some(Arc::new(node));
        self.wake.notify_one();
        Ok(())
    }

    /// Polls until it is dropped. Drops `first_poll` after the first poll.
    async fn keep_polling(&self, first_poll: oneshot::Sender<()>) {
        let (mut first_poll, mut warned) = (Some(first_poll), None);
        loop {
            let own = self.own.lock().clone();
            match self.poll(own.as_deref()).await {
                Ok(()) => warned = None,
                Err(error) if !is_refusal(&error) => tracing::debug!(%error, "cannot ask for the cache group"),
                // `serve` waits for this error, and returns it.
                Err(error) if own.as_ref().is_some_and(|own| own.outcome.send(Err(error.clone())).is_ok()) => {}
                Err(error) => {
                    if warned.replace(error.kind()) != Some(error.kind()) {
                        tracing::warn!("cannot join cache group '{}': {error}", self.name);
                    }
                }
            }
            drop(first_poll.take());
            timeout(POLL_INTERVAL, self.wake.notified()).await.ok();
        }
    }

    /// Asks for the nodes, and announces the own one.
    async fn poll(&self, own: Option<&OwnCacheNode>) -> Result<()> {
        if let Some(own) = own
            && let Err(error) = own.access.update(&self.meta).await
        {
            tracing::debug!(%error, "cannot ask for revoked tokens");
        }
        let open = own.filter(|own| own.access.is_open());
        let node = open.map(|own| NodeAnnouncement { joined: own.joined.get().copied(), ..own.announcement });
        let known = self.list.lock().version();
        let endpoint = self.meta.endpoint();
        let request =
            || GroupsRequest::Poll(GroupPoll { name: self.name.clone(), token: endpoint.scoped_token(), known, node });
        let reply = match self.meta.ask_groups(&request).await {
            Ok(GroupsReply::Poll(reply)) => reply,
            Ok(_) => return Err(mismatch("the metadata leader")),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                self.list.lock().clear();
                self.clients.lock().clear();
                if let Some(own) = own {
                    own.access.close();
                }
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let is_changed = self.list.lock().note(reply.version, reply.nodes, Instant::now());
        if is_changed {
            let ids: BTreeSet<CacheNodeId> = self.list.lock().nodes().iter().map(|node| node.id).collect();
            self.clients.lock().retain(|id, _| ids.contains(id));
        }
        if let (Some(own), Some(joined)) = (own, reply.joined.transpose()?) {
            own.joined.get_or_init(|| joined);
            own.outcome.send_modify(|outcome| *outcome = Ok(()));
        }
        Ok(())
    }

    /// The connection to the leader may outlive the link, so its end does not remove the node.
    async fn leave(&self) {
        let own = self.own.lock().take();
        let Some(own) = own else { return };
        let request = || GroupsRequest::Leave { name: self.name.clone(), id: own.announcement.id };
        timeout(LEAVE_DEADLINE, self.meta.ask_groups(&request)).await.ok();
    }
}

/// Whether a leader has answered a poll with this error. Others say that none was reached.
fn is_refusal(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Exists | ErrorKind::NoSpace | ErrorKind::PermissionDenied)
}
