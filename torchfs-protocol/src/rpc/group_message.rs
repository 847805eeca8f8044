//! The messages of the extended service about cache groups. Their encodings depend on the order of the variants.

use crate::error::Result;
use crate::group::{CacheGroupInfo, CacheNode, CacheNodeId};
use crate::security::TokenId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// Time between two polls of a client.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node that has not polled for this long leaves the list. The connection of a frozen machine stays open.
pub(super) const NODE_EXPIRY: Duration = Duration::from_secs(5);

/// Only the leader answers. The certificate of the connection decides which group a name means.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum GroupsRequest {
    Poll(GroupPoll),
    /// Removes a node that this connection has announced.
    Leave {
        name: String,
        id: CacheNodeId,
    },
    /// All groups that the client may see.
    List,
}

/// The answer to the [`GroupsRequest`] of the same name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum GroupsReply {
    Poll(GroupPollReply),
    Leave,
    List(Vec<CacheGroupInfo>),
}

/// Asks for the nodes of a group, and keeps the sender among them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct GroupPoll {
    pub(super) name: String,
    /// The token of the sender's present credentials, if it has a scope. The connection may be older than they are.
    pub(super) token: Option<TokenId>,
    /// The list that the sender has.
    pub(super) known: Option<NodeListVersion>,
    /// `None` if the sender only reads.
    pub(super) node: Option<NodeAnnouncement>,
}

/// What a cache node says about itself.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct NodeAnnouncement {
    pub(super) id: CacheNodeId,
    /// The leader replaces an unspecified IP address by that of the connection.
    pub(super) addr: SocketAddr,
    pub(super) size_bytes: u64,
    /// What the first leader has answered.
    pub(super) joined: Option<u64>,
}

/// Identifies the nodes of a group at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeListVersion {
    /// A random number of the leader's process.
    pub(super) leader: u64,
    /// The number of the group's last change there. 0 for a group without nodes.
    pub(super) change: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct GroupPollReply {
    pub(super) version: NodeListVersion,
    /// In the order of joining. `None` if the sender has this version.
    pub(super) nodes: Option<Arc<[CacheNode]>>,
    /// For an announced node: when it has joined, or why it is not listed.
    pub(super) joined: Option<Result<u64>>,
}
