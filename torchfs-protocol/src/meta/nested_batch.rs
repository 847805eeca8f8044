//! The payload of [`MetaOp::NestedBatch`](super::MetaOp::NestedBatch): an added operation, or a batch inside a batch.

use super::added_op::AddedOp;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// In place of the number of operations in a batch, this announces an [`AddedOp`]. No log can contain so many.
pub(super) const ADDED_OP_MARK: u64 = u64::MAX;

/// An [added operation](super::MetaOp::added), or a batch inside a batch, which is refused. Earlier releases accepted
/// and logged such batches from any client, so they must remain readable. Their operations are dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NestedBatch(pub(super) NestedContent);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NestedContent {
    /// The number of operations that follow in the encoding; 0 once they are dropped.
    Batch(u64),
    Added(Box<AddedOp>),
}

impl Serialize for NestedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            NestedContent::Batch(ops) => (ops,).serialize(serializer),
            NestedContent::Added(op) => (ADDED_OP_MARK, op).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for NestedBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_tuple(2, NestedBatchVisitor)
    }
}

struct NestedBatchVisitor;

impl<'de> Visitor<'de> for NestedBatchVisitor {
    type Value = NestedBatch;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of operations, or an added operation")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<NestedBatch, A::Error> {
        Ok(NestedBatch(match next(&mut items)? {
            ADDED_OP_MARK => NestedContent::Added(next(&mut items)?),
            ops => NestedContent::Batch(ops),
        }))
    }
}

pub(super) fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(items: &mut A) -> Result<T, A::Error> {
    items.next_element()?.ok_or_else(|| A::Error::custom("the batch is cut short"))
}

/// A batch inside the answers to a batch, which cannot exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoBatch {}

impl Serialize for NoBatch {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        match *self {}
    }
}

impl<'de> Deserialize<'de> for NoBatch {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(D::Error::custom("a batch inside the answers to a batch"))
    }
}
