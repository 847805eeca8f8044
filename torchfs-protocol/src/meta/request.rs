//! The content of a [`Command`](super::Command) and its answer: one operation or a batch.
//!
//! The types rule out a batch inside a batch, so input cannot nest deeply. The encoding is that of earlier releases, in
//! which a batch was a variant of [`MetaOp`] and of [`OpReply`].

use super::added_op::AddedOp;
use super::feed::ChangedObject;
use super::nested_batch::{ADDED_OP_MARK, NestedBatch, NestedContent, next};
use super::op::{MetaOp, OpReply};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, RequestId};
use serde::de::value::EnumAccessDeserializer;
use serde::de::{DeserializeSeed, EnumAccess, IntoDeserializer, SeqAccess, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;

/// The variant number of a batch in the encoding of [`MetaOp`].
const BATCH_OP: u32 = 10;

/// The variant number of a batch in the encoding of [`OpReply`].
const BATCH_REPLY: u32 = 2;

/// A mutation as a client sends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// The request id, which is the same for every retry.
    pub request: RequestId,
    /// The client has received the answers to all requests with a lower sequence, so they may be forgotten.
    pub answered_below: u64,
    /// The operations.
    pub op: MetaRequest,
}

/// The operations of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaRequest {
    /// One operation.
    Single(MetaOp),
    /// Several operations in order. Each of them succeeds or fails by itself.
    Batch(Vec<MetaOp>),
}

/// The answer to a [`MetaRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetaResponse {
    /// The answer to one operation.
    Single(OpReply),
    /// The answers to a batch, one per operation.
    Batch(Vec<Result<OpReply>>),
}

impl MetaRequest {
    /// The operations in order.
    #[must_use]
    pub fn ops(&self) -> &[MetaOp] {
        match self {
            MetaRequest::Single(op) => std::slice::from_ref(op),
            MetaRequest::Batch(ops) => ops,
        }
    }

    pub(crate) fn ops_mut(&mut self) -> &mut [MetaOp] {
        match self {
            MetaRequest::Single(op) => std::slice::from_mut(op),
            MetaRequest::Batch(ops) => ops,
        }
    }

    /// Whether clients may propose it.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.ops().iter().all(MetaOp::is_public)
    }

    /// The format level that the cluster must have for it; see [`MetaOp::format_level`].
    #[must_use]
    pub fn format_level(&self) -> u32 {
        self.ops().iter().map(MetaOp::format_level).max().unwrap_or(1)
    }

    /// The names and inodes that it mentions; see [`MetaOp::touches`].
    #[must_use]
    pub fn touches(&self) -> Vec<ChangedObject> {
        self.ops().iter().flat_map(MetaOp::touches).collect()
    }
}

impl MetaResponse {
    /// Removes the ids of other clients from conflicting locks; see
    /// [`FileLock::for_client`](super::FileLock::for_client).
    #[must_use]
    pub fn for_client(mut self, client: ClientId) -> Self {
        let replies = match &mut self {
            MetaResponse::Single(reply) => vec![reply],
            MetaResponse::Batch(replies) => replies.iter_mut().filter_map(|reply| reply.as_mut().ok()).collect(),
        };
        for reply in replies {
            if let OpReply::Lock { conflict: Some(conflict), .. } = reply {
                *conflict = conflict.for_client(client);
            }
        }
        self
    }

    /// The outcomes in the order of the operations.
    pub fn outcomes(&self) -> impl Iterator<Item = Result<&OpReply, &Error>> {
        let (single, batch) = match self {
            MetaResponse::Single(reply) => (Some(Ok(reply)), &[][..]),
            MetaResponse::Batch(replies) => (None, replies.as_slice()),
        };
        single.into_iter().chain(batch.iter().map(Result::as_ref))
    }

    /// The inodes in the answer that the operations do not mention.
    #[must_use]
    pub fn touches(&self) -> Vec<ChangedObject> {
        self.outcomes().flatten().flat_map(OpReply::touches).collect()
    }

    /// Returns the answer to a single operation.
    ///
    /// # Errors
    /// `Protocol` if it is the answer to a batch.
    pub fn into_single(self) -> Result<OpReply> {
        match self {
            MetaResponse::Single(reply) => Ok(reply),
            batch => Err(mismatch("one operation", &batch)),
        }
    }

    /// Returns the answers to a batch of `count` operations.
    ///
    /// # Errors
    /// `Protocol` if it is anything else.
    pub fn into_batch(self, count: usize) -> Result<Vec<Result<OpReply>>> {
        match self {
            MetaResponse::Batch(replies) if replies.len() == count => Ok(replies),
            other => Err(mismatch(&format!("a batch of {count} operations"), &other)),
        }
    }
}

fn mismatch(asked: &str, response: &MetaResponse) -> Error {
    Error::new(ErrorKind::Protocol, format!("metadata answered {asked} with {response:?}"))
}

impl From<MetaOp> for MetaRequest {
    fn from(op: MetaOp) -> Self {
        MetaRequest::Single(op)
    }
}

impl From<OpReply> for MetaResponse {
    fn from(reply: OpReply) -> Self {
        MetaResponse::Single(reply)
    }
}

impl Serialize for MetaRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            MetaRequest::Single(op) => op.serialize(serializer),
            MetaRequest::Batch(ops) => serializer.serialize_newtype_variant("MetaOp", BATCH_OP, "Batch", ops),
        }
    }
}

impl Serialize for MetaResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            MetaResponse::Single(reply) => reply.serialize(serializer),
            MetaResponse::Batch(replies) => {
                serializer.serialize_newtype_variant("OpReply", BATCH_REPLY, "Batch", replies)
            }
        }
    }
}

impl<'de> Deserialize<'de> for MetaRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let batch = |BatchOps(request)| request;
        let visitor = SingleOrBatch { batch_variant: BATCH_OP, single: MetaRequest::Single, batch };
        deserializer.deserialize_enum("MetaOp", &[], visitor)
    }
}

impl<'de> Deserialize<'de> for MetaResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let visitor =
            SingleOrBatch { batch_variant: BATCH_REPLY, single: MetaResponse::Single, batch: MetaResponse::Batch };
        deserializer.deserialize_enum("OpReply", &[], visitor)
    }
}

/// Decodes an enum with one variant for a batch. All other variants are those of a single item.
struct SingleOrBatch<T, Single, Batch> {
    batch_variant: u32,
    single: fn(Single) -> T,
    batch: fn(Batch) -> T,
}

impl<'de, T, Single: Deserialize<'de>, Batch: Deserialize<'de>> Visitor<'de> for SingleOrBatch<T, Single, Batch> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("one item or a batch")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<T, A::Error> {
        let (variant, content) = access.variant::<u32>()?;
        if variant == self.batch_variant {
            return content.newtype_variant().map(self.batch);
        }
        Single::deserialize(EnumAccessDeserializer::new(KnownVariant(variant, content))).map(self.single)
    }
}

/// An enum whose variant number has already been read.
struct KnownVariant<A>(u32, A);

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for KnownVariant<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, A), A::Error> {
        Ok((seed.deserialize(self.0.into_deserializer())?, self.1))
    }
}

/// The operations of a batch, or a single [`AddedOp`], which has the same variant number. Nested batches are read and
/// dropped without recursion, whatever their depth.
struct BatchOps(MetaRequest);

impl<'de> Deserialize<'de> for BatchOps {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A sequence is its length followed by its items. Read as a tuple, it ends where the visitor stops.
        deserializer.deserialize_tuple(usize::MAX, BatchOpsVisitor)
    }
}

struct BatchOpsVisitor;

impl<'de> Visitor<'de> for BatchOpsVisitor {
    type Value = BatchOps;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a batch of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<BatchOps, A::Error> {
        let count: u64 = next(&mut items)?;
        if count == ADDED_OP_MARK {
            return Ok(BatchOps(MetaRequest::Single(next::<AddedOp, A>(&mut items)?.into())));
        }
        let mut ops = Vec::new();
        for _ in 0..count {
            let mut op: MetaOp = next(&mut items)?;
            if let MetaOp::NestedBatch(NestedBatch(NestedContent::Batch(nested))) = &mut op {
                let mut dropped = std::mem::take(nested);
                while dropped > 0 {
                    dropped -= 1;
                    if let MetaOp::NestedBatch(NestedBatch(NestedContent::Batch(nested))) = next(&mut items)? {
                        dropped = dropped.saturating_add(nested);
                    }
                }
            }
            ops.push(op);
        }
        Ok(BatchOps(MetaRequest::Batch(ops)))
    }
}

#[cfg(test)]
#[path = "request_test.rs"]
mod request_test;
