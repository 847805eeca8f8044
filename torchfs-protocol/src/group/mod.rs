//! Cache groups: clients that read shards from each other's caches. This is the boundary between the client and the
//! network, and no API.
//!
//! A request tells the hashes of shards to its node, and whoever knows a hash may read the shard. So clients with a scope
//! share a group only with clients of the same token.

#[cfg(any(test, feature = "test-util"))]
pub mod memory;

use crate::error::{Error, ErrorKind, Result};
use crate::layout::Stripe;
use crate::security::TokenId;
use crate::settings::SHARD_BYTES_MAX;
use crate::shard::{ShardBlocks, ShardRead};
use async_trait::async_trait;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Debug};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of reads in one request, and of its stripes.
pub const GROUP_READS_MAX: usize = 1024;

/// Maximum sum of the ranges of one request. A single read always fits.
pub const GROUP_ANSWER_BYTES_MAX: usize = 16 << 20;

/// Maximum number of cache nodes in all groups of a cluster.
pub const CACHE_NODES_MAX: usize = 4096;

/// Maximum length of a group's name.
const NAME_BYTES_MAX: usize = 64;

/// Identifies a cache node. It is stored in the cache directory, so a node keeps its shards when it starts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CacheNodeId(pub u64);

impl fmt::Display for CacheNodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// A mount or agent that serves shards to its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheNode {
    /// Its id.
    pub id: CacheNodeId,
    /// `host:port`.
    pub addr: String,
    /// The capacity that it gives to the group.
    pub size_bytes: u64,
    /// Orders the nodes by their time of joining: lower is earlier. A node keeps it when the leader changes.
    pub joined: u64,
}

/// A group, as `torchfs status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheGroupInfo {
    /// Its name.
    pub name: String,
    /// The token of its nodes, if that has a scope.
    pub token: Option<TokenId>,
    /// Its nodes, in the order of joining.
    pub nodes: Vec<CacheNode>,
}

/// Why a client reads. It decides which space a missing shard may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ReadPurpose {
    /// An announced order, with an id of its dataset.
    Order(u64),
    /// Readahead, `get` or `warm`.
    Stream,
    /// Any other read.
    Other,
}

/// One read of a [`GroupRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRead {
    /// The index of its stripe in [`GroupRequest::stripes`].
    pub stripe: u32,
    /// As for a storage node. It may ask for proven chunks.
    pub read: ShardRead,
}

/// Reads from one cache node. It brings the records of the stripes, so the node asks metadata nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRequest {
    /// Why the client reads.
    pub purpose: ReadPurpose,
    /// If false, the node answers only with shards that it has or is fetching.
    pub may_fetch: bool,
    /// The stripes of the reads.
    pub stripes: Vec<Stripe>,
    /// At most [`GROUP_READS_MAX`].
    pub reads: Vec<GroupRead>,
}

/// The answer to one [`GroupRead`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GroupAnswer {
    /// As from a storage node. The reader verifies them.
    Blocks(ShardBlocks),
    /// The node lacks the shard, and does not fetch it.
    Absent,
    /// The node waits for the shard. The reader asks again.
    Fetching,
    /// The node cannot answer this read.
    Failed(Error),
}

/// The shards of one cache node.
#[async_trait]
pub trait CacheNodeService: Debug + Send + Sync + 'static {
    /// Returns one answer for each read, in order.
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>>;
}

/// One group as one client sees it. Dropping it leaves the group and closes the port.
#[async_trait]
pub trait GroupLink: Debug + Send + Sync + 'static {
    /// The present nodes in the order of joining, this one included. It is the same `Arc` while nothing has changed.
    fn nodes(&self) -> Arc<[CacheNode]>;

    /// The client of a node. It connects with its first request.
    fn node(&self, node: &CacheNode) -> Arc<dyn CacheNodeService>;

    /// When bytes last moved from this node.
    fn last_progress(&self, node: CacheNodeId) -> Option<Instant>;

    /// The bytes that have arrived from all nodes.
    fn received_bytes(&self) -> u64;

    /// Opens the port and joins. Returns when the leader lists the node. If no leader answers soon, it returns too, and
    /// the node joins later. It may be called again only after a failure.
    async fn serve(
        &self,
        id: CacheNodeId,
        size_bytes: u64,
        listen: Option<String>,
        service: Arc<dyn CacheNodeService>,
    ) -> Result<()>;
}

impl GroupRequest {
    /// Checks the limits of a request, and that each read has its stripe. No service gets a request that fails here.
    pub fn check(&self) -> Result<()> {
        let count = self.reads.len().max(self.stripes.len());
        if count > GROUP_READS_MAX {
            let message = format!("{count} reads or stripes in one request; at most {GROUP_READS_MAX} are possible");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let bytes: usize = self.reads.iter().map(|each| each.read.range.len().min(SHARD_BYTES_MAX)).sum();
        if bytes > GROUP_ANSWER_BYTES_MAX {
            let message = format!("{bytes} bytes in one request; at most {GROUP_ANSWER_BYTES_MAX} are possible");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let lacks_stripe = |each: &&GroupRead| {
            self.stripes.get(each.stripe as usize).is_none_or(|stripe| stripe.id != each.read.shard.stripe)
        };
        match self.reads.iter().find(lacks_stripe) {
            Some(each) => {
                let message = format!("the request lacks the record of stripe {}", each.read.shard.stripe);
                Err(Error::new(ErrorKind::InvalidInput, message))
            }
            None => Ok(()),
        }
    }
}

/// Checks the name of a group: 1 to 64 letters, digits, `.`, `_` and `-`. The error describes the valid form.
pub fn check_group_name(name: &str) -> Result<()> {
    let is_permitted = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_permitted) {
        return Ok(());
    }
    let shown: String = name.chars().take(2 * NAME_BYTES_MAX).collect();
    let message = format!(
        "'{}' is not a name for a cache group; use 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'",
        shown.escape_debug()
    );
    Err(Error::new(ErrorKind::InvalidInput, message))
}
