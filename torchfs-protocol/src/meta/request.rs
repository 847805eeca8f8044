//! The content of a [`Command`](super::Command) and its answer: one operation or a batch.
//!
//! The types rule out a batch inside a batch, so input cannot nest deeply. `request_encoding.rs` and
//! `response_encoding.rs` have their encodings.

use super::feed::ChangedObject;
use super::op::{MetaOp, OpReply};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, RequestId};
use serde::{Deserialize, Serialize};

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
    /// Gives all records of a stripe the hashes of its first one. Sessions send them once in a batch.
    pub fn restore_repeated_hashes(&mut self) {
        let mut first = std::collections::BTreeMap::new();
        for stripe in self.ops_mut().iter_mut().filter_map(MetaOp::content_mut).flat_map(|change| &mut change.stripes) {
            let hashes = first.entry(stripe.id).or_insert_with(|| stripe.hashes.clone());
            if stripe.hashes.is_empty() && hashes.len() == stripe.nodes.len() {
                stripe.hashes.clone_from(hashes);
            }
        }
    }

    /// The operations in order.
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
    pub fn is_public(&self) -> bool {
        self.ops().iter().all(MetaOp::is_public)
    }

    /// The format level that the cluster needs before its log may contain the request. `None` if every cluster that
    /// serves clients has it.
    pub fn format_level(&self) -> Option<u32> {
        self.ops().iter().filter_map(|op| op.rules().format_level).max()
    }

    /// The names and inodes that it mentions; see [`MetaOp::touches`].
    pub fn touches(&self) -> Vec<ChangedObject> {
        self.ops().iter().flat_map(MetaOp::touches).collect()
    }
}

impl MetaResponse {
    /// Removes the ids of other clients from conflicting locks; see
    /// [`FileLock::for_client`](super::FileLock::for_client).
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
    pub fn touches(&self) -> Vec<ChangedObject> {
        self.outcomes().flatten().flat_map(OpReply::touches).collect()
    }

    /// Returns the answer to a single operation. Fails with `Protocol` if it is the answer to a batch.
    pub fn into_single(self) -> Result<OpReply> {
        match self {
            MetaResponse::Single(reply) => Ok(reply),
            batch => Err(mismatch("one operation", &batch)),
        }
    }

    /// Returns the answers to a batch of `count` operations. Fails with `Protocol` if it is anything else.
    pub fn into_batch(self, count: usize) -> Result<Vec<Result<OpReply>>> {
        match self {
            MetaResponse::Batch(replies) if replies.len() == count => Ok(replies),
            other => Err(mismatch(&format!("a batch of {count} operations"), &other)),
        }
    }
}

fn mismatch(asked: &str, response: &MetaResponse) -> Error {
    Error::new(ErrorKind::Protocol, format!("metadata responded to {asked} with {response:?}"))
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
