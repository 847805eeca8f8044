//! The encodings of releases up to 0.2, for their clients, nodes, logs and `MetaStore` wrappers. They get nothing new.
//!
//! | what | old encoding |
//! |---|---|
//! | a batch, and its answers | a variant of [`MetaOp`], and of [`OpReply`] |
//! | an [`AddedOp`] | a batch of 2^64 - 1 operations |
//! | reserved inode numbers | [`OpReply::Stripes`] |
//! | an [`AddedQuery`] | an extended attribute of inode 0, named in hexadecimal digits |
//! | a holder's query for names | a path below inode 0 |
//!
//! Inode 0 does not exist, so a node that does not know a query answers `NotFound`. Log entries and stored answers have
//! the old encoding whenever it can hold them. So all replicas store the same bytes, whatever their release.

use super::added_op::AddedOp;
use super::added_query::AddedQuery;
use super::appended::Appended;
use super::extended_op::ExtendedOp;
use super::extended_query::{ExtendedAnswer, ExtendedQuery};
use super::extended_request::ExtendedRequest;
use super::extended_response::{DetailedError, ExtendedResponse};
use super::name::XattrName;
use super::nested_batch::{NestedBatch, NestedContent, NoBatch};
use super::op::{MetaOp, OpReply};
use super::query::{MetaQuery, QueryReply};
use super::request::{MetaRequest, MetaResponse};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, InodeId, StripeId};
use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer, ser};
use std::fmt;

/// The variant number of a batch in the encoding of [`MetaOp`].
const BATCH_OP: u32 = 10;

/// The variant number of a batch in the encoding of [`OpReply`].
const BATCH_REPLY: u32 = 2;

/// In place of the number of operations in a batch, this announces an [`AddedOp`]. No log can contain so many.
const ADDED_OP_MARK: u64 = u64::MAX;

/// The inode whose attributes and paths are queries.
const QUERY_INODE: InodeId = InodeId(0);

impl ExtendedQuery {
    /// The query that an old encoding stands for; `None` for an ordinary query.
    #[must_use]
    pub fn of_base(query: &MetaQuery) -> Option<Self> {
        if let Some((holder, query)) = query.holder() {
            return Some(ExtendedQuery::Names { holder, query });
        }
        Some(match AddedQuery::of(query)? {
            AddedQuery::Origin(id) => ExtendedQuery::Origin(id),
            AddedQuery::OriginObjects(ids) => ExtendedQuery::OriginObjects(ids),
            AddedQuery::OriginTotals => ExtendedQuery::OriginTotals,
            AddedQuery::WriteBack(ino) => ExtendedQuery::WriteBack(ino),
            AddedQuery::Holders => ExtendedQuery::Holders,
            AddedQuery::IsDelegated(id) => ExtendedQuery::IsDelegated(id),
        })
    }

    /// The old encoding. A query that has none fails with `Unsupported`.
    pub(crate) fn to_base(&self) -> Result<MetaQuery> {
        match self {
            ExtendedQuery::Origin(id) => AddedQuery::Origin(*id).to_query(),
            ExtendedQuery::OriginObjects(ids) => AddedQuery::OriginObjects(ids.clone()).to_query(),
            ExtendedQuery::OriginTotals => AddedQuery::OriginTotals.to_query(),
            ExtendedQuery::WriteBack(ino) => AddedQuery::WriteBack(*ino).to_query(),
            ExtendedQuery::Holders => AddedQuery::Holders.to_query(),
            ExtendedQuery::IsDelegated(id) => AddedQuery::IsDelegated(*id).to_query(),
            ExtendedQuery::Names { holder, query } => {
                Ok(MetaQuery::Resolve { from: QUERY_INODE, path: encode(&(holder, query))?, follow: false })
            }
            ExtendedQuery::TreeTotals(_)
            | ExtendedQuery::QuotaRoom(_)
            | ExtendedQuery::Quotas { .. }
            | ExtendedQuery::Changes { .. }
            | ExtendedQuery::Machines
            | ExtendedQuery::UnhashedStripes
            | ExtendedQuery::Snapshots(_)
            | ExtendedQuery::WriteRoom { .. }
            | ExtendedQuery::SnapshotSource(_)
            | ExtendedQuery::FileDirectory(_)
            | ExtendedQuery::FormatLevel
            | ExtendedQuery::FailedSave(_)
            | ExtendedQuery::Successor(_)
            | ExtendedQuery::Maintenance(_)
            | ExtendedQuery::Xattrs { .. }
            | ExtendedQuery::FileHashes(_)
            | ExtendedQuery::SnapshotUsage(_)
            | ExtendedQuery::ScopeDirectories
            | ExtendedQuery::TokenDescriptions => no_old_encoding(),
        }
    }
}

impl ExtendedAnswer {
    /// The answer in the reply to the old encoding of `query`.
    pub(crate) fn of_base(query: &ExtendedQuery, reply: QueryReply) -> Result<Self> {
        match query {
            ExtendedQuery::Origin(_) => AddedQuery::answer(&reply).map(ExtendedAnswer::Origin),
            ExtendedQuery::OriginObjects(_) => AddedQuery::answer(&reply).map(ExtendedAnswer::OriginObjects),
            ExtendedQuery::OriginTotals => AddedQuery::answer(&reply).map(ExtendedAnswer::OriginTotals),
            ExtendedQuery::WriteBack(_) => AddedQuery::answer(&reply).map(ExtendedAnswer::WriteBack),
            ExtendedQuery::Holders => AddedQuery::answer(&reply).map(ExtendedAnswer::Holders),
            ExtendedQuery::IsDelegated(_) => AddedQuery::answer(&reply).map(ExtendedAnswer::IsDelegated),
            ExtendedQuery::Names { .. } => Ok(ExtendedAnswer::Names(reply)),
            ExtendedQuery::TreeTotals(_)
            | ExtendedQuery::QuotaRoom(_)
            | ExtendedQuery::Quotas { .. }
            | ExtendedQuery::Changes { .. }
            | ExtendedQuery::Machines
            | ExtendedQuery::UnhashedStripes
            | ExtendedQuery::Snapshots(_)
            | ExtendedQuery::WriteRoom { .. }
            | ExtendedQuery::SnapshotSource(_)
            | ExtendedQuery::FileDirectory(_)
            | ExtendedQuery::FormatLevel
            | ExtendedQuery::FailedSave(_)
            | ExtendedQuery::Successor(_)
            | ExtendedQuery::Maintenance(_)
            | ExtendedQuery::Xattrs { .. }
            | ExtendedQuery::FileHashes(_)
            | ExtendedQuery::SnapshotUsage(_)
            | ExtendedQuery::ScopeDirectories
            | ExtendedQuery::TokenDescriptions => no_old_encoding(),
        }
    }

    /// The reply to a query in its old encoding.
    ///
    /// # Errors
    /// `Unsupported` if the answer has no old encoding.
    pub fn into_base(self) -> Result<QueryReply> {
        match self {
            ExtendedAnswer::Origin(record) => AddedQuery::reply(&record),
            ExtendedAnswer::OriginObjects(objects) => AddedQuery::reply(&objects),
            ExtendedAnswer::OriginTotals(totals) => AddedQuery::reply(&totals),
            ExtendedAnswer::WriteBack(setting) => AddedQuery::reply(&setting),
            ExtendedAnswer::Holders(holders) => AddedQuery::reply(&holders),
            ExtendedAnswer::IsDelegated(exists) => AddedQuery::reply(&exists),
            ExtendedAnswer::Names(reply) => Ok(reply),
            ExtendedAnswer::TreeTotals(_)
            | ExtendedAnswer::QuotaRoom(_)
            | ExtendedAnswer::Quotas(_)
            | ExtendedAnswer::Changes { .. }
            | ExtendedAnswer::Machines(_)
            | ExtendedAnswer::UnhashedStripes(_)
            | ExtendedAnswer::Snapshots(_)
            | ExtendedAnswer::WriteRoom(_)
            | ExtendedAnswer::SnapshotSource(_)
            | ExtendedAnswer::FileDirectory(_)
            | ExtendedAnswer::FormatLevel(_)
            | ExtendedAnswer::FailedSave(_)
            | ExtendedAnswer::Successor(_)
            | ExtendedAnswer::Maintenance(_)
            | ExtendedAnswer::Xattrs(_)
            | ExtendedAnswer::FileHashes(_)
            | ExtendedAnswer::SnapshotUsage(_)
            | ExtendedAnswer::ScopeDirectories(_)
            | ExtendedAnswer::TokenDescriptions(_) => no_old_encoding(),
        }
    }
}

impl AddedQuery {
    /// The query that carries this one.
    ///
    /// # Errors
    /// `NameTooLong` if the encoding is too long.
    pub fn to_query(&self) -> Result<MetaQuery> {
        let digits = |byte: u8| [byte >> 4, byte & 0xf].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
        let name: Vec<u8> = encode(self)?.into_iter().flat_map(digits).collect();
        Ok(MetaQuery::Xattr { ino: QUERY_INODE, name: XattrName::new(name)? })
    }

    /// The query that `query` carries; `None` if it carries none that this release knows.
    #[must_use]
    pub fn of(query: &MetaQuery) -> Option<Self> {
        let MetaQuery::Xattr { ino: QUERY_INODE, name } = query else { return None };
        let byte = |digits: &[u8]| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
        let bytes: Vec<u8> = name.as_bytes().chunks(2).map(byte).collect::<Option<_>>()?;
        postcard::from_bytes(&bytes).ok()
    }

    /// The reply that carries an answer.
    ///
    /// # Errors
    /// `Protocol` if the answer has no encoding.
    pub fn reply(answer: &impl Serialize) -> Result<QueryReply> {
        encode(answer).map(QueryReply::Bytes)
    }

    /// The answer that a reply carries.
    ///
    /// # Errors
    /// `Protocol` for another reply.
    pub fn answer<T: DeserializeOwned>(reply: &QueryReply) -> Result<T> {
        let answer = if let QueryReply::Bytes(bytes) = reply { postcard::from_bytes(bytes).ok() } else { None };
        answer.ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind"))
    }
}

impl MetaQuery {
    /// The client and its query, if a holder of delegations has sent this one.
    #[must_use]
    pub fn holder(&self) -> Option<(ClientId, MetaQuery)> {
        let MetaQuery::Resolve { from: QUERY_INODE, path, .. } = self else { return None };
        postcard::from_bytes(path).ok().filter(|(_, query): &(ClientId, MetaQuery)| {
            query.reads_names() && !matches!(query, MetaQuery::Resolve { from: QUERY_INODE, .. })
        })
    }
}

fn no_old_encoding<T>() -> Result<T> {
    Err(Error::new(ErrorKind::Unsupported, "this metadata store knows only the queries of release 0.2"))
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_vec(value).map_err(|error| Error::new(ErrorKind::Protocol, format!("encode a query: {error}")))
}

impl ExtendedResponse {
    /// Returns the function that reads the old answer to `request`.
    pub(crate) fn of_base(request: &MetaRequest) -> fn(MetaResponse) -> Self {
        match request {
            MetaRequest::Single(op) if matches!(op.added(), Some(AddedOp::ReserveInodes(_))) => |base| match base {
                MetaResponse::Single(OpReply::Stripes(first)) => ExtendedResponse::ReservedInodes(InodeId(first.0)),
                other => ExtendedResponse::Base(other),
            },
            _ => ExtendedResponse::Base,
        }
    }

    /// The answer for callers that know only [`OpReply`]. An answer without an old encoding becomes `Done`.
    #[must_use]
    pub fn into_base(self) -> MetaResponse {
        match self {
            ExtendedResponse::Base(response) => response,
            ExtendedResponse::ReservedInodes(first) => OpReply::Stripes(StripeId(first.0)).into(),
            ExtendedResponse::SnapshotBegun(_) => OpReply::Done.into(),
        }
    }

    /// Whether [`ExtendedResponse::into_base`] and the old encoding lose nothing.
    fn has_old_encoding(&self) -> bool {
        match self {
            ExtendedResponse::Base(base) => {
                base.outcomes().filter_map(Result::err).all(|error| error.detail().is_none())
            }
            ExtendedResponse::ReservedInodes(_) => true,
            ExtendedResponse::SnapshotBegun(_) => false,
        }
    }
}

/// The outcome of a command, as the state keeps it for repeats.
#[doc(hidden)]
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredOutcome(Appended<Result<MetaResponse>, Result<ExtendedResponse, DetailedError>>);

impl StoredOutcome {
    /// Chooses the encoding.
    #[must_use]
    pub fn new(outcome: Result<ExtendedResponse>) -> Self {
        StoredOutcome(match outcome {
            Ok(response) if response.has_old_encoding() => Appended::Base(Ok(response.into_base())),
            Err(error) if error.detail().is_none() => Appended::Base(Err(error)),
            outcome => Appended::New(outcome.map_err(DetailedError)),
        })
    }

    /// The outcome for a repeat of `request`.
    ///
    /// # Errors
    /// The error that the command had.
    pub fn into_outcome(self, request: &MetaRequest) -> Result<ExtendedResponse> {
        match self.0 {
            Appended::Base(outcome) => outcome.map(ExtendedResponse::of_base(request)),
            Appended::New(outcome) => outcome.map_err(|error| error.0),
        }
    }
}

impl Serialize for MetaResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoding: Appended<_, _, BATCH_REPLY> = match self {
            MetaResponse::Single(reply) => Appended::Base(reply),
            MetaResponse::Batch(replies) => Appended::New(replies),
        };
        encoding.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MetaResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match Appended::<_, _, BATCH_REPLY>::deserialize(deserializer)? {
            Appended::Base(reply) => MetaResponse::Single(reply),
            Appended::New(replies) => MetaResponse::Batch(replies),
        })
    }
}

impl Serialize for NoBatch {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        match *self {}
    }
}

impl<'de> Deserialize<'de> for NoBatch {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
        Err(D::Error::custom("a batch inside the responses to a batch"))
    }
}

/// The operations in a log entry: the old encoding, or that of the extended service if one of them has no old one.
type LoggedRequest<Op, Ops, Request> = Appended<Appended<Op, Ops, BATCH_OP>, ExtendedRequest<Request>>;

impl Serialize for MetaRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_old_encoding = |op: &MetaOp| op.extended().is_none() || op.added().is_some();
        let encoding: LoggedRequest<_, _, _> = match self {
            _ if !self.ops().iter().all(has_old_encoding) => Appended::New(ExtendedRequest(self)),
            MetaRequest::Single(op) => Appended::Base(Appended::Base(op)),
            MetaRequest::Batch(ops) => Appended::Base(Appended::New(ops)),
        };
        encoding.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MetaRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match LoggedRequest::<MetaOp, BatchOps, MetaRequest>::deserialize(deserializer)? {
            Appended::Base(Appended::Base(op)) => MetaRequest::Single(op),
            Appended::Base(Appended::New(BatchOps(request))) | Appended::New(ExtendedRequest(request)) => request,
        })
    }
}

impl Serialize for NestedBatch {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            NestedContent::Batch(ops) => (ops,).serialize(serializer),
            NestedContent::Extended(op) => {
                let missing = || ser::Error::custom("this operation can be encoded only in a request");
                (ADDED_OP_MARK, op.added().ok_or_else(missing)?).serialize(serializer)
            }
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
            ADDED_OP_MARK => NestedContent::Extended(Box::new(ExtendedOp::Added(next(&mut items)?))),
            ops => NestedContent::Batch(ops),
        }))
    }
}

fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(items: &mut A) -> Result<T, A::Error> {
    items.next_element()?.ok_or_else(|| A::Error::custom("the batch is cut short"))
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
#[path = "old_encodings_test.rs"]
mod old_encodings_test;
