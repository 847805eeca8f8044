//! The payload of [`MetaOp::NestedBatch`](super::MetaOp::NestedBatch): an extended operation, or a batch inside a batch.

use super::extended_op::ExtendedOp;

/// An operation that is newer than [`MetaOp`](super::MetaOp), such as an [added one](super::MetaOp::added), or a batch
/// inside a batch, which is refused. Earlier releases accepted and logged such batches from any client, so they must
/// remain readable. Their operations are dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NestedBatch(pub(super) NestedContent);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NestedContent {
    /// The number of operations that follow in the encoding; 0 once they are dropped.
    Batch(u64),
    Extended(Box<ExtendedOp>),
}

/// A batch inside the answers to a batch, which cannot exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoBatch {}
