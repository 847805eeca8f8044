//! The encodings of a [`MetaResponse`]: in a message, and as the [`StoredOutcome`] of a command.
//!
//! Both keep the details of errors. A stored outcome has a short form whenever that loses nothing. Its length decides
//! which outcomes a replica forgets, so all releases must choose the same form.

use super::appended::Appended;
use super::deferred_op::DeferredOp;
use super::op::OpReply;
use super::request::{MetaRequest, MetaResponse};
use crate::error::{Error, ErrorDetail, Result};
use crate::ids::InodeId;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The variant number of [`OpReply::Batch`].
const BATCH_VARIANT: u32 = 2;

#[derive(Serialize, Deserialize)]
enum ResponseEncoding<Reply> {
    Replies(RepliesEncoding<Reply>),
    ReservedInodes(InodeId),
    SnapshotBegun(u64),
}

#[derive(Serialize, Deserialize)]
enum RepliesEncoding<Reply> {
    Single(Reply),
    Batch(Vec<Result<Reply, DetailedError>>),
}

impl Serialize for MetaResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoding = match self {
            MetaResponse::Single(OpReply::ReservedInodes(first)) => ResponseEncoding::ReservedInodes(*first),
            MetaResponse::Single(OpReply::SnapshotBegun(number)) => ResponseEncoding::SnapshotBegun(*number),
            MetaResponse::Single(reply) => ResponseEncoding::Replies(RepliesEncoding::Single(reply)),
            MetaResponse::Batch(_) => {
                let replies = self.outcomes().map(|reply| reply.map_err(|error| DetailedError(error.clone())));
                ResponseEncoding::Replies(RepliesEncoding::Batch(replies.collect()))
            }
        };
        encoding.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MetaResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match ResponseEncoding::deserialize(deserializer)? {
            ResponseEncoding::ReservedInodes(first) => OpReply::ReservedInodes(first).into(),
            ResponseEncoding::SnapshotBegun(number) => OpReply::SnapshotBegun(number).into(),
            ResponseEncoding::Replies(RepliesEncoding::Single(reply)) => MetaResponse::Single(reply),
            ResponseEncoding::Replies(RepliesEncoding::Batch(replies)) => MetaResponse::Batch(
                replies.into_iter().map(|reply| reply.map_err(|DetailedError(error)| error)).collect(),
            ),
        })
    }
}

/// An error that is encoded with its [`ErrorDetail`]. The detail has a length, so a release that does not know it skips
/// it, and still has the kind and the text.
#[derive(Debug)]
pub(crate) struct DetailedError(pub(crate) Error);

impl Serialize for DetailedError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let detail = self.0.detail().as_ref().map(postcard::to_vec).transpose().map_err(S::Error::custom)?;
        (&self.0, detail.unwrap_or_default()).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for DetailedError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (error, detail) = <(Error, Vec<u8>)>::deserialize(deserializer)?;
        Ok(DetailedError(error.with_detail(postcard::from_bytes::<ErrorDetail>(&detail).ok())))
    }
}

/// One reply, or those of a batch. Its errors have no details.
type ShortResponse = Appended<OpReply, Vec<Result<OpReply>>, BATCH_VARIANT>;

/// The outcome of a command, as the state keeps it for repeats.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredOutcome(Appended<Result<ShortResponse>, Result<MetaResponse, DetailedError>>);

impl StoredOutcome {
    /// Chooses the form.
    pub fn new(outcome: Result<MetaResponse>) -> Self {
        let lacks_detail = |error: &Error| error.detail().is_none();
        StoredOutcome(match outcome {
            Ok(MetaResponse::Single(OpReply::SnapshotBegun(_))) => Appended::New(outcome.map_err(DetailedError)),
            Ok(MetaResponse::Single(reply)) => Appended::Base(Ok(Appended::Base(reply.into_short()))),
            Ok(MetaResponse::Batch(replies))
                if replies.iter().all(|reply| reply.as_ref().err().is_none_or(lacks_detail)) =>
            {
                Appended::Base(Ok(Appended::New(replies)))
            }
            Err(error) if lacks_detail(&error) => Appended::Base(Err(error)),
            outcome => Appended::New(outcome.map_err(DetailedError)),
        })
    }

    /// The outcome for a repeat of `request`.
    pub fn into_outcome(self, request: &MetaRequest) -> Result<MetaResponse> {
        let reserves_inodes =
            matches!(request, MetaRequest::Single(op) if matches!(op.deferred(), Some(DeferredOp::ReserveInodes(_))));
        match self.0 {
            Appended::Base(Ok(Appended::Base(OpReply::Stripes(first)))) if reserves_inodes => {
                Ok(OpReply::ReservedInodes(InodeId(first.0)).into())
            }
            Appended::Base(Ok(Appended::Base(reply))) => Ok(MetaResponse::Single(reply)),
            Appended::Base(Ok(Appended::New(replies))) => Ok(MetaResponse::Batch(replies)),
            Appended::Base(Err(error)) | Appended::New(Err(DetailedError(error))) => Err(error),
            Appended::New(Ok(response)) => Ok(response),
        }
    }
}
