//! Identifiers. Each has its own type, so that two numbers with different meanings cannot be swapped.
//!
//! Ids are sent as numbers, never as text that could be joined into a path.

use crate::error::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty), $format:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, $format, self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "(", $format, ")"), self.0)
            }
        }
    };
}

id!(
    /// A cluster. The id is random, created with the cluster's metadata, and checked on every connection.
    ClusterId(u128),
    "{:032x}"
);
id!(
    /// A metadata node: its Raft id, set by the operator.
    MetaId(u64),
    "{}"
);
id!(
    /// A storage node, numbered from 1 by the metadata cluster when the node first registers.
    NodeId(u32),
    "{}"
);
id!(
    /// The id in a storage node's data directory. It identifies the node after a restart.
    NodeUuid(u128),
    "{:032x}"
);
id!(
    /// A file, directory or link. Never reused. The root directory is 1.
    InodeId(u64),
    "{}"
);
id!(
    /// A stripe. Ids rise and are never reused.
    StripeId(u64),
    "{:016x}"
);
id!(
    /// A running client. The id is random and drawn on connection.
    ClientId(u64),
    "{:016x}"
);
id!(
    /// The number of commits to a file's content. The cache key of content is (inode, version).
    Version(u64),
    "{}"
);
id!(
    /// The number of changes of the cluster map.
    MapVersion(u64),
    "{}"
);

impl InodeId {
    /// The root directory.
    pub const ROOT: InodeId = InodeId(1);
}

impl Version {
    /// The version of a file without commits, which is empty.
    pub const NEW: Version = Version(0);
}

macro_rules! random_id {
    ($name:ident) => {
        impl $name {
            /// Returns a random id. Duplicates are negligibly improbable.
            pub fn random() -> Self {
                Self(rand::random())
            }
        }
    };
}
random_id!(ClusterId);
random_id!(NodeUuid);
random_id!(ClientId);

/// One mutation by one client. A retry has the same id, so the mutation is applied once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// The client.
    pub client: ClientId,
    /// Counts up from 1 for each client.
    pub sequence: u64,
}

/// One of the k+m pieces of a stripe: indices 0..k are data, k..k+m parity.
///
/// Written `<16 hex digits>-<2 decimal digits>`, which is also the name of its file on a storage node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ShardId {
    /// The stripe.
    pub stripe: StripeId,
    /// Position in the stripe.
    pub index: u8,
}

/// Nodes store nothing from this index on. Stripes have at most 64 shards.
const RESERVED_INDEX: u8 = 128;

/// Added to the index of a shard, it names the proven chunks of that shard.
const PROVEN_CHUNKS_INDEX: u8 = 192;

/// Added to the index of a shard, it names bare ranges of that shard.
const BARE_RANGES_INDEX: u8 = 64;

impl ShardId {
    /// Names this shard in a read that returns exactly its range, unverified and without checksums or a proof. After any
    /// error, a read of proven chunks tells the reason.
    pub fn bare_ranges(self) -> ShardId {
        ShardId { index: self.index | BARE_RANGES_INDEX, ..self }
    }

    /// Returns the shard whose [bare ranges](ShardId::bare_ranges) this id names. `None` for any other id.
    pub fn bare_shard(self) -> Option<ShardId> {
        let index = self.index.checked_sub(BARE_RANGES_INDEX).filter(|_| !self.is_reserved())?;
        Some(ShardId { index, ..self })
    }

    /// Names this shard in a read that returns chunks with their [Merkle proof](crate::integrity).
    pub fn proven_chunks(self) -> ShardId {
        ShardId { index: self.index | PROVEN_CHUNKS_INDEX, ..self }
    }

    /// Returns the shard whose [proven chunks](ShardId::proven_chunks) this id names. `None` for any other id.
    pub fn proven_shard(self) -> Option<ShardId> {
        let index = self.index.checked_sub(PROVEN_CHUNKS_INDEX)?;
        Some(ShardId { index, ..self })
    }

    /// Whether nodes refuse to store a shard with this id.
    pub fn is_reserved(self) -> bool {
        self.index >= RESERVED_INDEX
    }

    /// Returns the shard from which a read of this id is answered.
    #[cfg(feature = "network")]
    pub(crate) fn stored_shard(self) -> ShardId {
        self.proven_shard().or(self.bare_shard()).unwrap_or(self)
    }
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:02}", self.stripe, self.index)
    }
}

impl fmt::Debug for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ShardId({self})")
    }
}

impl FromStr for ShardId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let parsed = text.split_once('-').and_then(|(stripe, index)| {
            let stripe = u64::from_str_radix(stripe, 16).ok()?;
            Some(ShardId { stripe: StripeId(stripe), index: index.parse().ok()? })
        });
        match parsed {
            Some(id) if id.to_string() == text => Ok(id),
            _ => Err(Error::new(ErrorKind::InvalidInput, format!("'{text}' is not a shard id"))),
        }
    }
}

/// Names content that never changes: one version of one file.
///
/// In a TorchFS cluster, these are the inode number and the number of commits. For another store, choose a number for
/// each object, such as its place in a manifest or a hash of its name. The version is anything that rises whenever the
/// object is replaced: its generation or modification time, or 1 if objects are never replaced. A cache evicts an older
/// version when it fetches a newer one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileKey {
    /// The file.
    pub ino: InodeId,
    /// Its version.
    pub version: Version,
}

impl FileKey {
    /// Names a version of the file with this number.
    pub const fn new(id: u64, version: u64) -> Self {
        FileKey { ino: InodeId(id), version: Version(version) }
    }

    /// The number of the file.
    pub const fn id(self) -> u64 {
        self.ino.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_id_text_is_exact_both_ways() {
        let id = ShardId { stripe: StripeId(0xabc), index: 5 };
        assert_eq!(id.to_string(), "0000000000000abc-05");
        assert_eq!(id.to_string().parse::<ShardId>().expect("parses"), id);
        for bad in ["", "abc-5", "../../etc/passwd", "0000000000000abc-5", "0000000000000ABC-05", "+000000000000abc-05"]
        {
            assert!(bad.parse::<ShardId>().is_err(), "{bad}");
        }
    }
}
