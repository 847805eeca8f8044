//! [`QueuedChange`]: one acknowledged operation in the write-back queue, with its content and its predicted attributes.

use crate::ids::{InodeId, Version};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use torchfs_protocol::meta::{Attr, MetaOp, Name, Timestamp};

/// An accepted operation. `torchfs recover` decodes it, so a change needs a new version in `saved.rs`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct QueuedChange {
    /// It names no stripes yet.
    pub op: MetaOp,
    pub time: Timestamp,
    /// The inode that it creates, changes, moves or removes, with the later changes that are folded into it.
    pub attr: Attr,
    /// Whether the inode must get exactly these attributes: see [`SequenceStep::shown`](torchfs_protocol::meta::SequenceStep).
    pub is_shown: bool,
    /// The first content of the file; empty for none.
    pub content: Bytes,
    /// The inode that a rename replaces, with its version.
    pub replaced: Option<(InodeId, Version)>,
    /// For content: the directory and name with which the file was created.
    pub name: Option<(InodeId, Name)>,
}
