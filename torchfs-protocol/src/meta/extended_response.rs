//! [`ExtendedResponse`]: the answer to a command in the extended service, whose errors keep their details. It is no API,
//! so it can grow.
//!
//! The encoding depends on the order of the variants, so append new ones.

use super::op::OpReply;
use super::request::MetaResponse;
use crate::error::{Error, ErrorDetail};
use crate::ids::InodeId;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The answer to a command. An operation gets a variant of its own only when it is sent alone. In a batch, it gets what
/// `into_base` makes of that.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "nearly all answers are the large one")]
pub enum ExtendedResponse {
    /// The answer to a batch, or to an operation that answers with an [`OpReply`].
    Base(
        #[serde(serialize_with = "ResponseEncoding::encode", deserialize_with = "ResponseEncoding::decode")]
        MetaResponse,
    ),
    /// The first of the reserved inode numbers.
    ReservedInodes(InodeId),
    /// The number of the new snapshot.
    SnapshotBegun(u64),
}

impl ExtendedResponse {
    /// The outcomes that are an [`OpReply`] or an error.
    pub fn outcomes(&self) -> impl Iterator<Item = Result<&OpReply, &Error>> {
        let base = if let ExtendedResponse::Base(response) = self { Some(response) } else { None };
        base.into_iter().flat_map(MetaResponse::outcomes)
    }
}

impl From<OpReply> for ExtendedResponse {
    fn from(reply: OpReply) -> Self {
        ExtendedResponse::Base(reply.into())
    }
}

#[derive(Serialize, Deserialize)]
enum ResponseEncoding<Reply> {
    Single(Reply),
    Batch(Vec<Result<Reply, DetailedError>>),
}

impl ResponseEncoding<OpReply> {
    fn encode<S: Serializer>(response: &MetaResponse, serializer: S) -> Result<S::Ok, S::Error> {
        let encoding = match response {
            MetaResponse::Single(reply) => ResponseEncoding::Single(reply),
            MetaResponse::Batch(replies) => ResponseEncoding::Batch(
                replies.iter().map(|reply| reply.as_ref().map_err(|error| DetailedError(error.clone()))).collect(),
            ),
        };
        encoding.serialize(serializer)
    }

    fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MetaResponse, D::Error> {
        Ok(match Self::deserialize(deserializer)? {
            ResponseEncoding::Single(reply) => MetaResponse::Single(reply),
            ResponseEncoding::Batch(replies) => {
                MetaResponse::Batch(replies.into_iter().map(|reply| reply.map_err(|error| error.0)).collect())
            }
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
