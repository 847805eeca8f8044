//! [`OpRules`]: what nodes and clients need to know about an operation, besides its effect.

use super::types::ContentChange;
use crate::security::Permission;

/// Maximum number of extents and stripes of a commit that is batched with other operations.
pub(super) const SHORT_CHANGE_MAX: usize = 64;

/// Maximum size of an extended attribute's value in an operation that is batched with others.
pub(super) const SHORT_VALUE_BYTES_MAX: usize = 4096;

/// The row of an operation in [`MetaOp::rules`](super::MetaOp::rules).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpRules {
    /// What the sender must be permitted to do.
    pub(crate) permission: Permission,
    /// Whether clients may send it. Otherwise only the leader proposes it.
    pub(super) is_public: bool,
    /// The format level that the cluster needs before its log may contain the operation. `None` if every cluster that
    /// serves clients has it.
    pub(super) format_level: Option<u32>,
    /// Whether it is small and fast, so that clients batch it with others.
    pub(super) is_batched: bool,
    /// Whether it adds records to the state. Then it is refused while the disks of the metadata nodes are full.
    pub adds_records: bool,
}

/// The usual rules for a change of files.
pub(super) const FILE_RULES: OpRules = OpRules {
    permission: Permission::ChangeFiles,
    is_public: true,
    format_level: None,
    is_batched: true,
    adds_records: false,
};

/// The usual rules for a change of files that has a request of its own.
pub(super) const UNBATCHED_RULES: OpRules = OpRules { is_batched: false, ..FILE_RULES };

/// The usual rules for a change of the cluster.
pub(super) const CLUSTER_RULES: OpRules = OpRules { permission: Permission::Administer, ..UNBATCHED_RULES };

/// The rules for a change that only the leader proposes.
pub(super) const LEADER_RULES: OpRules = OpRules { is_public: false, ..CLUSTER_RULES };

/// Whether a change of content is small enough to be batched.
pub(super) fn is_short(change: &ContentChange) -> bool {
    change.extents.len() + change.stripes.len() <= SHORT_CHANGE_MAX
}
