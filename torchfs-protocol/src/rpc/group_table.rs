//! [`CacheGroups`]: the cache nodes that poll a metadata leader. They are in memory only, so a new leader learns them from
//! their next polls.
//!
//! A node is listed until it leaves, its connection ends, or it has been silent for [`NODE_EXPIRY`].

use super::authorization::Peer;
use super::group_message::{
    GroupPoll, GroupPollReply, GroupsReply, GroupsRequest, NODE_EXPIRY, NodeAnnouncement, NodeListVersion,
};
use crate::error::{Error, ErrorKind, Result};
use crate::group::{CACHE_NODES_MAX, CacheGroupInfo, CacheNode, CacheNodeId, check_group_name};
use crate::security::TokenId;
use crate::share::{ShareOwner, fits_share};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// Minimum time between two searches for expired nodes.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// The cache groups of a cluster. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct CacheGroups(Arc<Mutex<GroupTable>>);

#[derive(Debug, Default)]
struct GroupTable {
    /// Drawn with the first poll.
    leader: Option<u64>,
    connections: u64,
    changes: u64,
    swept: Option<Instant>,
    groups: BTreeMap<GroupKey, ListedGroup>,
}

/// The identity of a group. Clients that would refuse each other are in different groups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    name: String,
    scoped_token: Option<TokenId>,
    is_plain: bool,
}

#[derive(Debug, Default)]
struct ListedGroup {
    entries: BTreeMap<CacheNodeId, ListedCacheNode>,
    /// The nodes of the entries in the order of joining, which all answers share.
    nodes: Arc<[CacheNode]>,
    change: u64,
}

#[derive(Debug)]
struct ListedCacheNode {
    node: CacheNode,
    connection: u64,
    polled: Instant,
}

/// Answers the requests of one connection. Dropping it removes the nodes that it has announced.
#[derive(Debug)]
pub(super) struct GroupConnection {
    groups: CacheGroups,
    number: u64,
    ip: Option<IpAddr>,
    peer: Peer,
    has_announced: AtomicBool,
}

impl CacheGroups {
    /// For a new connection from this address.
    pub(super) fn of_connection(&self, ip: Option<IpAddr>, peer: Peer) -> GroupConnection {
        let mut table = self.0.lock();
        table.connections += 1;
        let has_announced = AtomicBool::new(false);
        GroupConnection { groups: self.clone(), number: table.connections, ip, peer, has_announced }
    }
}

impl GroupConnection {
    /// Answers a request at the leader. Fails with `InvalidInput` for an invalid name.
    pub(super) fn answer(&self, request: GroupsRequest) -> Result<GroupsReply> {
        let mut table = self.groups.0.lock();
        if table.swept.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            let now = Instant::now();
            table.swept = Some(now);
            table.remove(|_, entry| now.duration_since(entry.polled) >= NODE_EXPIRY);
        }
        Ok(match request {
            GroupsRequest::Poll(poll) => GroupsReply::Poll(self.poll(&mut table, poll)?),
            GroupsRequest::Leave { name, id } => {
                table.remove(|key, entry| entry.connection == self.number && entry.node.id == id && key.name == name);
                GroupsReply::Leave
            }
            GroupsRequest::List => GroupsReply::List(table.list(self.peer.scoped_token())),
        })
    }

    fn poll(&self, table: &mut GroupTable, poll: GroupPoll) -> Result<GroupPollReply> {
        check_group_name(&poll.name)?;
        let (scoped_token, is_plain) = (self.peer.scoped_token(), self.peer == Peer::Plain);
        let key = GroupKey { name: poll.name, scoped_token, is_plain };
        let joined = poll.node.map(|mut node| {
            if let Some(ip) = self.ip.filter(|_| node.addr.ip().is_unspecified()) {
                node.addr.set_ip(ip);
            }
            self.has_announced.store(true, Ordering::Relaxed);
            table.announce(&key, node, self.number)
        });
        let leader = *table.leader.get_or_insert_with(rand::random);
        let group = table.groups.get(&key);
        let version = NodeListVersion { leader, change: group.map_or(0, |group| group.change) };
        let nodes = (poll.known != Some(version)).then(|| group.map(|group| group.nodes.clone()).unwrap_or_default());
        Ok(GroupPollReply { version, nodes, joined })
    }
}

impl Drop for GroupConnection {
    fn drop(&mut self) {
        if *self.has_announced.get_mut() {
            let number = self.number;
            self.groups.0.lock().remove(|_, entry| entry.connection == number);
        }
    }
}

impl GroupTable {
    /// Lists a node, or keeps it listed. Returns when it has joined.
    fn announce(&mut self, key: &GroupKey, announced: NodeAnnouncement, connection: u64) -> Result<u64> {
        let (id, addr) = (announced.id, announced.addr.to_string());
        let listed = self.groups.get(key).and_then(|group| group.entries.get(&id)).map(|entry| &entry.node);
        // With the same address, it is the same node over a new connection, or its successor.
        if let Some(other) = listed.filter(|other| other.addr != addr) {
            let message = format!(
                "cache node {id} of group '{}' runs at {}; if this cache directory is a copy, start with an empty one",
                key.name, other.addr
            );
            return Err(Error::new(ErrorKind::Exists, message));
        }
        let known = announced.joined.or(listed.map(|node| node.joined));
        if listed.is_none() {
            self.check_share(key.scoped_token)?;
        }
        let group = self.groups.entry(key.clone()).or_default();
        let joined = known.unwrap_or_else(|| group.next_joined());
        let node = CacheNode { id, addr, size_bytes: announced.size_bytes, joined };
        let is_changed = group.entries.get(&id).is_none_or(|entry| entry.node != node);
        group.entries.insert(id, ListedCacheNode { node, connection, polled: Instant::now() });
        if is_changed {
            self.changes += 1;
            group.publish(self.changes);
        }
        Ok(joined)
    }

    /// Checks that an owner may have another node.
    fn check_share(&self, owner: ShareOwner) -> Result<()> {
        let of_owner = self.groups.iter().filter(|(key, _)| key.scoped_token == owner);
        let own: usize = of_owner.map(|(_, group)| group.entries.len()).sum();
        let all: usize = self.groups.values().map(|group| group.entries.len()).sum();
        if fits_share(CACHE_NODES_MAX, own + 1, all + 1) {
            return Ok(());
        }
        let message = format!("the cluster has {all} cache nodes, and this client's share of {own} is used up");
        Err(Error::new(ErrorKind::NoSpace, message))
    }

    fn remove(&mut self, is_gone: impl Fn(&GroupKey, &ListedCacheNode) -> bool) {
        for (key, group) in &mut self.groups {
            group.entries.retain(|_, entry| !is_gone(key, entry));
            if group.entries.len() < group.nodes.len() {
                self.changes += 1;
                group.publish(self.changes);
            }
        }
        self.groups.retain(|_, group| !group.entries.is_empty());
    }

    /// All groups, or `only` those of a token with a scope.
    fn list(&self, only: Option<TokenId>) -> Vec<CacheGroupInfo> {
        let visible = self.groups.iter().filter(|(key, _)| only.is_none() || key.scoped_token == only);
        let info = |(key, group): (&GroupKey, &ListedGroup)| CacheGroupInfo {
            name: key.name.clone(),
            token: key.scoped_token,
            nodes: group.nodes.to_vec(),
        };
        visible.map(info).collect()
    }
}

impl ListedGroup {
    fn publish(&mut self, change: u64) {
        let mut nodes: Vec<CacheNode> = self.entries.values().map(|entry| entry.node.clone()).collect();
        nodes.sort_by_key(|node| node.joined);
        (self.nodes, self.change) = (nodes.into(), change);
    }

    /// Milliseconds of the wall clock, so that the node also follows those that a new leader does not know yet.
    fn next_joined(&self) -> u64 {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        self.nodes.last().map_or(now_ms, |last| now_ms.max(last.joined.saturating_add(1)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;

    fn connect(groups: &CacheGroups) -> GroupConnection {
        groups.of_connection(Some(IpAddr::from([10, 0, 0, 1])), Peer::Plain)
    }

    fn node(id: u64, port: u16) -> NodeAnnouncement {
        let addr = SocketAddr::from(([0, 0, 0, 0], port));
        NodeAnnouncement { id: CacheNodeId(id), addr, size_bytes: 1, joined: None }
    }

    fn poll(
        from: &GroupConnection,
        name: &str,
        known: Option<NodeListVersion>,
        node: Option<NodeAnnouncement>,
    ) -> GroupPollReply {
        match from.answer(GroupsRequest::Poll(GroupPoll { name: name.to_owned(), token: None, known, node })) {
            Ok(GroupsReply::Poll(reply)) => reply,
            other => panic!("{other:?}"),
        }
    }

    fn join(from: &GroupConnection, name: &str, node: NodeAnnouncement) -> Result<u64> {
        poll(from, name, None, Some(node)).joined.expect("a node was announced")
    }

    fn addrs(from: &GroupConnection) -> Vec<String> {
        poll(from, "job", None, None).nodes.expect("none is known").iter().map(|node| node.addr.clone()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_is_listed_until_it_is_silent_or_its_connection_ends() {
        let groups = CacheGroups::default();
        let [frozen, alive, reader] = std::array::from_fn(|_| connect(&groups));
        let first = join(&frozen, "job", node(9, 1)).expect("joins");
        assert!(join(&alive, "job", node(3, 2)).expect("joins") > first);
        assert_eq!(addrs(&reader), ["10.0.0.1:1", "10.0.0.1:2"]);
        let known = Some(poll(&reader, "job", None, None).version);
        tokio::time::advance(NODE_EXPIRY / 2).await;
        join(&alive, "job", node(3, 2)).expect("stays");
        join(&reader, "other", node(4, 3)).expect("joins");
        assert_eq!(poll(&reader, "job", known, None).nodes, None, "the group has not changed");
        tokio::time::advance(NODE_EXPIRY / 2).await;
        assert_eq!(poll(&reader, "job", known, None).nodes.expect("has changed").len(), 1);
        assert_eq!(join(&frozen, "job", NodeAnnouncement { joined: Some(first), ..node(9, 1) }), Ok(first));
        drop(alive);
        assert_eq!(addrs(&reader), ["10.0.0.1:1"]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_id_belongs_to_one_running_node() {
        let groups = CacheGroups::default();
        let [old, new, copy] = std::array::from_fn(|_| connect(&groups));
        let joined = join(&old, "job", node(1, 1));
        assert_eq!(join(&new, "job", node(1, 1)), joined, "the node has connected again");
        drop(old);
        copy.answer(GroupsRequest::Leave { name: "job".to_owned(), id: CacheNodeId(1) }).expect("answers");
        let error = join(&copy, "job", node(1, 2)).expect_err("the node runs");
        assert!(error.kind() == ErrorKind::Exists && error.to_string().contains("10.0.0.1:1"), "{error}");
        tokio::time::advance(NODE_EXPIRY).await;
        join(&copy, "job", node(1, 2)).expect("replaces a silent node");
        assert_eq!(addrs(&new), ["10.0.0.1:2"]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_nodes_is_limited() {
        let connection = connect(&CacheGroups::default());
        for id in 0..CACHE_NODES_MAX as u64 {
            join(&connection, &format!("job{}", id % 64), node(id, 1)).expect("joins");
        }
        let error = join(&connection, "job", node(1, 1)).expect_err("too many");
        assert!(error.to_string().contains("4096 cache nodes"), "{error}");
        join(&connection, "job1", node(1, 1)).expect("a listed node stays");
        let team = GroupKey { name: "job".to_owned(), scoped_token: Some(TokenId(1)), is_plain: false };
        connection.groups.0.lock().announce(&team, node(1, 1), 0).expect("another token has its share");
    }
}
