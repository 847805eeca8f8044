//! [`AllocationOp`]: the changes of the table of stripes that tokens with a scope have allocated and not committed.
//!
//! Their clients cannot delete shards, so metadata does that for them. It also limits what each token holds.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::types::Allocation;
use crate::ids::{NodeId, StripeId};
use crate::layout::Profile;
use crate::security::TokenId;
use serde::{Deserialize, Serialize};

/// Maximum number of stripes in an [`AllocationOp`].
pub const ALLOCATION_OP_STRIPES_MAX: usize = 256;

/// Each answers `Done`. The encoding depends on the order of the variants, so append new ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocationOp {
    /// The leader hands out stripes, each with all nodes that may get its shards. Fails as a quota does if the token
    /// would hold too much, or as busy if deletions will free space.
    Record { token: TokenId, profile: Profile, shard_bytes: u32, stripes: Vec<Allocation> },
    /// A client has ended its work on these stripes. Those that are committed, or belong to another token, stay as they
    /// are.
    Release(Vec<(StripeId, ReleaseCause)>),
    /// The leader gives up stripes, unless they are committed.
    Expire(Vec<StripeId>),
    /// The leader has learned that a node has no shards of these stripes, which were given up.
    Deleted { node: NodeId, stripes: Vec<StripeId> },
}

/// Why a client releases a stripe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReleaseCause {
    /// No shard was sent.
    Unused,
    /// Its shards are to be deleted. A later commit is `Stale`.
    GivenUp,
    /// A saved write needs it. It stays for a day without reports, unless its token needs the space.
    Saved,
}
