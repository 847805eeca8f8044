//! The storage boundary: [`ShardStore`] is one storage node's shards, [`ShardStores`] are all nodes by number.
//!
//! The disk engine, the RPC client and the memory store implement [`ShardStore`]. Faults and limits are wrappers over
//! the same trait, not flags inside.

#[cfg(any(test, feature = "test-util"))]
pub mod conformance;
#[cfg(any(test, feature = "test-util"))]
pub mod fault;
mod fold;
mod full;
mod keyed;
#[cfg(any(test, feature = "test-util"))]
pub mod memory;
mod proven;
mod scrub;

pub use fold::{FOLD_BYTES, fold_shard};
pub use full::{no_space, node_is_full, space_is_being_freed};
pub use keyed::{KeyedRead, damaged_shard_exists};
pub use proven::error_of_proven_read;
pub use scrub::{ScrubControl, ScrubRequest, ScrubStatus};

use crate::error::Result;
use crate::ids::{NodeId, ShardId};
use crate::integrity::pages::PageDigests;
use crate::payload::Payload;
use async_trait::async_trait;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt::Debug;
use std::ops::Range;
use std::sync::Arc;

/// A request for bytes of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardRead {
    /// The shard.
    pub shard: ShardId,
    /// The requested bytes. The answer is widened to whole 64 KiB blocks, or to proven chunks of 1 KiB.
    pub range: Range<u32>,
}

/// Whole blocks of a shard with their checksums, which the receiver checks. The last block of a shard may be short.
///
/// The answer to a read of [proven chunks](ShardId::proven_chunks) has chunks instead of blocks. Their Merkle proof
/// follows them in `data`, and there are no checksums.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardBlocks {
    /// Offset of the first byte in the shard: a multiple of 64 KiB.
    pub offset: u32,
    /// The bytes.
    pub data: Payload,
    /// CRC32C of each block in `data`.
    pub checksums: Vec<u32>,
}

/// The properties of a stored shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardStat {
    /// The shard.
    pub shard: ShardId,
    /// Its data bytes. [`ShardStore::list`] may name up to 2 KiB less.
    pub bytes: u32,
    /// Seconds since it was written.
    pub age_seconds: u64,
}

/// The shards of one storage node.
///
/// # Contract for implementors
/// - `put` is durable when it returns `Ok`: it survives SIGKILL and power loss. It first checks every block against its
///   checksum, and stores nothing if one differs (`Corrupt`). Shards are immutable: the same bytes under the same id
///   are `Ok`, other bytes under an existing id are `Exists`. A full disk is `NoSpace`, before anything is stored. No
///   bytes, or more than [`SHARD_BYTES_MAX`](crate::settings::SHARD_BYTES_MAX), are `InvalidInput`.
/// - `get` returns the blocks that cover the range, clipped to the shard's end, checked against the stored checksums. A
///   range that is empty or starts at or past the end is `InvalidInput`. A damaged shard is `Corrupt`, a missing one
///   `NotFound`. More than [`GET_MANY_MAX`](crate::settings::GET_MANY_MAX) reads at once are `InvalidInput`.
/// - `get` of the [proven chunks](ShardId::proven_chunks) of a shard returns [`ShardBlocks::into_proven_chunks`] of the
///   blocks that cover the range, and errors as [`error_of_proven_read`].
/// - `delete` of a missing shard is `Ok`.
/// - No call blocks its caller longer than [`SHARD_DEADLINE`](crate::settings::SHARD_DEADLINE) without progress.
///
/// The suite in `conformance` runs against every implementation.
#[async_trait]
pub trait ShardStore: Debug + Send + Sync + 'static {
    /// Stores a shard.
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()>;

    /// Reads bytes of a shard.
    async fn get(&self, read: ShardRead) -> Result<ShardBlocks>;

    /// Reads bytes of several shards in one request, at most [`GET_MANY_MAX`](crate::settings::GET_MANY_MAX). The
    /// answers are in the order of `reads`.
    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>>;

    /// Deletes shards.
    async fn delete(&self, shards: Vec<ShardId>) -> Result<()>;

    /// Returns the properties of a shard.
    async fn stat(&self, shard: ShardId) -> Result<ShardStat>;

    /// Lists the stored shards in ascending order, starting after `after`.
    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>>;

    /// [`ShardStore::get_many`] for clients with a scope. A read whose key does not fit is `PermissionDenied`. A shard
    /// that is missing, or too damaged to tell its hash, gives its usual error with any key.
    ///
    /// The default reads each shard whole, so a wrapper should pass the call on.
    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let mut answers = Vec::with_capacity(reads.len());
        for read in reads {
            answers.push(keyed::get_with_key(self, read).await);
        }
        Ok(answers)
    }

    /// [`ShardStore::put`] for clients with a scope. A damaged shard is `Exists`, where `put` may replace it.
    async fn put_without_replacing(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        keyed::check_undamaged(self, shard).await?;
        self.put(shard, data, checksums).await
    }

    /// [`ShardStore::put`] of a shard whose writer has hashed its pages. The store checks the bytes, and may leave the
    /// hashes to its scrub.
    ///
    /// The default drops the hashes, so a wrapper should pass the call on.
    async fn put_hashed(&self, shard: ShardId, data: Payload, pages: PageDigests) -> Result<()> {
        let checksums = pages.block_checksums(data.len());
        self.put(shard, data, checksums).await
    }

    /// Returns [`fold_shard`] of a whole shard.
    ///
    /// The default reads the shard with `get`, so a wrapper should pass the call on.
    async fn get_fold(&self, shard: ShardId, shard_bytes: u32) -> Result<Bytes> {
        fold::read_and_fold(self, shard, shard_bytes).await
    }
}

/// The storage nodes of a cluster by number.
///
/// The RPC pool implements it with the cluster map, `memory::MemoryStores` with stores in this process.
#[async_trait]
pub trait ShardStores: Debug + Send + Sync + 'static {
    /// Returns the node's store.
    /// Fails with [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable), naming the node, if it is down,
    /// unreachable or unknown. A node that is down may be silent for
    /// [`CONNECT_DEADLINE`](crate::settings::CONNECT_DEADLINE), another one for
    /// [`SHARD_DEADLINE`](crate::settings::SHARD_DEADLINE).
    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>>;

    /// The bytes that have arrived from all nodes, also in answers to abandoned requests. 0 without a network.
    fn received_bytes(&self) -> u64 {
        0
    }

    /// When bytes last moved to or from the node. A request to a node that makes progress does not fail for its duration.
    /// `None` if that is unknown: then only answers count.
    fn last_progress(&self, _node: NodeId) -> Option<tokio::time::Instant> {
        None
    }

    /// Whether the present credentials have a scope. Nodes then answer only reads with keys, and delete nothing.
    fn is_scoped(&self) -> bool {
        false
    }
}
