//! [`KeyedRead`]: a read of a client with a scope. Also how any store serves such clients with its other methods.

use super::{ShardBlocks, ShardRead, ShardStore, error_of_proven_read};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::integrity::{ReadKey, ShardHash};
use serde::{Deserialize, Serialize};

/// A read that a store answers only if the key fits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyedRead {
    /// Blocks, proven chunks or block hashes.
    pub read: ShardRead,
    /// The key of the shard that they belong to.
    pub key: ReadKey,
}

/// The error of [`ShardStore::put_without_replacing`] for a shard that is damaged.
pub fn damaged_shard_exists(shard: ShardId) -> Error {
    Error::new(ErrorKind::Exists, format!("shard {shard} is here and damaged; only repair replaces it"))
}

/// Checks the key against the whole shard, and then reads.
pub(super) async fn get_with_key<S: ShardStore + ?Sized>(store: &S, keyed: KeyedRead) -> Result<ShardBlocks> {
    let KeyedRead { read, key } = keyed;
    let shard = read.shard.stored_shard();
    match store.get(whole(shard)).await {
        Ok(blocks) => key.check(shard, &ShardHash::of(&blocks.data))?,
        Err(error) if read.shard.proven_shard().or(read.shard.bare_shard()).is_some() => {
            return Err(error_of_proven_read(error));
        }
        Err(error) => return Err(error),
    }
    store.get(read).await
}

/// Checks that a shard is good or missing.
pub(super) async fn check_undamaged<S: ShardStore + ?Sized>(store: &S, shard: ShardId) -> Result<()> {
    match store.get(whole(shard.stored_shard())).await {
        Err(error) if error.kind() == ErrorKind::Corrupt => Err(damaged_shard_exists(shard)),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn whole(shard: ShardId) -> ShardRead {
    ShardRead { shard, range: 0..u32::MAX }
}
