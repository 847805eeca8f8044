//! [`ReadKey`]: a capability. It shows a storage node that a client knows the hash of a shard.
//!
//! Metadata tells a client with a scope only the hashes of its own files. So nodes need no list of tokens.

use super::{HASH_BYTES, ShardHash};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Separates keys from all other uses of a hash.
const PURPOSE: &[u8] = b"torchfs read key";

/// A capability that permits reads of one shard. The hash does not follow from it, so a key that is overheard permits
/// no commit.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ReadKey([u8; HASH_BYTES]);

impl ReadKey {
    /// Derives the key of the shard with this hash.
    pub fn of(shard: ShardId, hash: &ShardHash) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(&hash.0);
        ReadKey(hasher.update(PURPOSE).update(&shard.stripe.0.to_le_bytes()).update(&[shard.index]).finalize().into())
    }

    /// Checks that this is the key of the shard with this hash. Fails with `PermissionDenied` for any other key.
    pub fn check(&self, shard: ShardId, hash: &ShardHash) -> Result<()> {
        // `blake3::Hash` is compared in constant time.
        if blake3::Hash::from_bytes(self.0) == blake3::Hash::from_bytes(ReadKey::of(shard, hash).0) {
            return Ok(());
        }
        let message = format!("the key does not fit shard {shard}: it is outside the scope of the token, or altered");
        Err(Error::new(ErrorKind::PermissionDenied, message))
    }
}

impl fmt::Debug for ReadKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReadKey(..)")
    }
}
