//! [`ExtendedOp`]: the operations that have no variant in [`MetaOp`](super::MetaOp). It is no API, so it can grow.
//!
//! The encoding depends on the order of the variants, so append new ones, and give them their rules in `op.rs`. A variant
//! may contain other operations only if its decoder limits the depth.

use super::added_op::AddedOp;
use serde::{Deserialize, Serialize};

/// An operation of the extended service. `into` wraps it in a `MetaOp`, so that it is batched, ordered and repeated
/// like any other. `MetaOp::extended` unwraps it.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExtendedOp {
    /// An operation of release 0.2.
    Added(AddedOp),
}

impl ExtendedOp {
    /// The operation, if release 0.2 has it.
    pub(super) fn added(&self) -> Option<&AddedOp> {
        match self {
            ExtendedOp::Added(op) => Some(op),
        }
    }
}
