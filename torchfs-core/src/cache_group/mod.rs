//! Cache groups: the caches of many machines act as one peer-to-peer cache. Rendezvous hashing gives each data shard one
//! *owner* among the cache nodes, which fetches it once for all readers. A group never makes a read fail, and never
//! makes it return other bytes.
//!
//! - `reader` reads ranges from their owners, and what they lack from storage.
//! - `owner` answers these reads. `shard_files` has its shards on the disk.
//! - `nodes` sends requests to cache nodes, verifies their answers, and avoids those that fail.
//!
//! [`crate::policy::group`] decides which node is an owner, and what it keeps.

mod nodes;
mod owner;
mod reader;
mod shard_files;

pub(crate) use reader::{GroupReader, ReadIntent};
pub(crate) use shard_files::remove_group_shards;

use crate::cache::Cache;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::memory::MemoryBudget;
use crate::messages::size_text;
use crate::stripe::StripeIo;
use nodes::GroupNodes;
use owner::{Requester, ShardOwner};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tokio::time::Instant;
use torchfs_protocol::group::{GroupLink, check_group_name};
use torchfs_protocol::metrics::GROUP_HELD_BYTES;

/// How a client takes part in a cache group.
///
/// ```no_run
/// use torchfs_core::cache::Cache;
/// use torchfs_core::{CacheGroupOptions, Client};
/// # async fn example() -> torchfs_core::Result<()> {
/// let mut group = CacheGroupOptions::new("job7");
/// group.size_bytes = Some(80 << 30);
/// let cache = Cache::builder("/nvme/cache").max_bytes(100 << 30);
/// let client = Client::builder().metadata_addrs(["meta1:7100"]).cache(cache).cache_group(group).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CacheGroupOptions {
    /// The name of the group: 1 to 64 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The capacity that this client gives to the group. It is taken from the size of its cache. Default: half of that.
    pub size_bytes: Option<u64>,
    /// Where this client listens: `HOST:PORT`. Default: any free port, at the address that reaches metadata.
    pub listen: Option<String>,
    /// Whether this client also serves shards. Default: true. A client without a cache only reads.
    pub serves: bool,
}

/// What a client has read from its cache group, and has done for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CacheGroupStats {
    /// The name of the group.
    pub name: String,
    /// Its cache nodes, this client included if it serves.
    pub nodes: u64,
    /// Nodes that this client does not ask now, because they have failed.
    pub avoided_nodes: u64,
    /// The capacity that this client gives to the group. 0 if it only reads.
    pub size_bytes: u64,
    /// The part of that capacity that is in use.
    pub held_bytes: u64,
    /// Verified bytes that the readers of this client got from cache nodes, its own included.
    pub read_bytes: u64,
    /// Bytes that connections to other cache nodes delivered.
    pub received_bytes: u64,
    /// Bytes of shards and Merkle proofs that this client gave to other clients.
    pub served_bytes: u64,
    /// Bytes of shards that this client fetched from storage for the group.
    pub fetched_bytes: u64,
    /// Requests to cache nodes that failed, were late, or brought wrong bytes.
    pub failures: u64,
    /// The length of the files of the latest [warming](crate::Client::warm) that has ended.
    pub warm_bytes: u64,
    /// The part of them that it found in the group, or brought there.
    pub warm_held_bytes: u64,
}

/// The part of one client in its group. Its [`ShardOwner`] ends when this is dropped.
#[derive(Debug)]
pub(crate) struct CacheGroup {
    name: String,
    nodes: Arc<GroupNodes>,
    reader: Arc<GroupReader>,
    owner: Option<Arc<ShardOwner>>,
}

impl CacheGroupOptions {
    /// The defaults for the group with this name.
    pub fn new(name: impl Into<String>) -> Self {
        CacheGroupOptions { name: name.into(), size_bytes: None, listen: None, serves: true }
    }

    /// Checks the options, and returns the capacity for the group. `cache_bytes` is the size of the cache, if there is one.
    pub(crate) fn owner_bytes(&self, cache_bytes: Option<u64>) -> Result<u64> {
        check_group_name(&self.name)?;
        let Some(cache_bytes) = cache_bytes.filter(|_| self.serves) else { return Ok(0) };
        let bytes = self.size_bytes.unwrap_or(cache_bytes / 2);
        if bytes > cache_bytes {
            let (wanted, all) = (size_text(bytes), size_text(cache_bytes));
            let message = format!("the cache group cannot take {wanted} of a cache of {all}: enlarge the cache");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(bytes)
    }
}

impl CacheGroup {
    /// Begins to read from the group and, with `owner_bytes` above 0, to serve it. A client that cannot serve warns and
    /// only reads, unless it cannot open the address that it was given.
    pub async fn join(
        options: CacheGroupOptions,
        link: Arc<dyn GroupLink>,
        owner_bytes: u64,
        cache: Option<&Cache>,
        stripes: &StripeIo,
        memory: MemoryBudget,
    ) -> Result<CacheGroup> {
        let nodes = Arc::new(GroupNodes::new(link.clone()));
        let reader = Arc::new(GroupReader::new(nodes.clone(), stripes.clone(), cache.cloned(), memory));
        let mut group = CacheGroup { name: options.name, nodes: nodes.clone(), reader, owner: None };
        let Some(cache) = cache.filter(|_| owner_bytes > 0) else { return Ok(group) };
        let mut needs_new_id = false;
        let error = loop {
            let opening = ShardOwner::open(cache.clone(), owner_bytes, needs_new_id, nodes.clone(), stripes, memory);
            let owner = match opening.await {
                Ok(owner) => owner,
                Err(error) => break error,
            };
            let service = owner.service(Requester::OtherClient);
            let served = link.serve(owner.id(), owner_bytes, options.listen.clone(), service).await;
            let Err(error) = served else {
                nodes.set_own(owner.id(), owner.service(Requester::OwnReader));
                group.owner = Some(owner);
                return Ok(group);
            };
            owner.close();
            match error.kind() {
                // Another machine has a copy of this directory.
                ErrorKind::Exists if !needs_new_id => needs_new_id = true,
                ErrorKind::Exists | ErrorKind::NoSpace => break error,
                _ if options.listen.is_none() => break error,
                _ => return Err(error).context(|| format!("join the cache group {}", group.name)),
            }
        };
        GROUP_HELD_BYTES.set(0.0);
        tracing::warn!("this client cannot serve the cache group {}, and only reads from it: {error}", group.name);
        Ok(group)
    }

    pub fn reader(&self) -> Arc<GroupReader> {
        self.reader.clone()
    }

    /// When another client last asked this one for a shard.
    pub fn last_served(&self) -> Option<Instant> {
        self.owner.as_ref()?.last_served()
    }

    pub fn stats(&self) -> CacheGroupStats {
        let list = self.nodes.list();
        let of_owner = self.owner.as_ref().map(|owner| owner.stats()).unwrap_or_default();
        let (warm_bytes, warm_held_bytes) = *self.reader.last_warming.lock();
        CacheGroupStats {
            name: self.name.clone(),
            warm_bytes,
            warm_held_bytes,
            nodes: list.nodes.len() as u64,
            avoided_nodes: list.nodes.iter().filter(|node| node.is_avoided()).count() as u64,
            read_bytes: self.reader.read_bytes(),
            received_bytes: self.nodes.received_bytes(),
            failures: self.nodes.failures(),
            ..of_owner
        }
    }
}

impl Drop for CacheGroup {
    fn drop(&mut self) {
        if let Some(owner) = &self.owner {
            owner.close();
        }
    }
}
