//! [`AddedQuery`]: the queries that are newer than [`MetaQuery`], which programs match without a wildcard.
//!
//! Such a query reads an extended attribute of inode 0, which does not exist. So no file has the attribute, and a
//! metadata node of an earlier release answers `NotFound`. The encoding depends on the order of the variants.

use super::delegation::DelegationId;
use super::name::XattrName;
use super::origin::{OriginId, OriginObjectId};
use super::query::{MetaQuery, QueryReply};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The inode whose attributes are queries.
const QUERY_INODE: InodeId = InodeId(0);

/// A query that has no variant in [`MetaQuery`]. Its encoding has at most 127 bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AddedQuery {
    /// The record of an origin. Answers [`OriginRecord`](super::OriginRecord), or fails with `NotFound`.
    Origin(OriginId),
    /// The objects with these ids that exist. Answers `Vec<(OriginObjectId, OriginObject)>`, in the same order. Any twelve
    /// ids fit into a query.
    OriginObjects(Vec<OriginObjectId>),
    /// What exists only at origins. Answers [`OriginTotals`](super::OriginTotals).
    OriginTotals,
    /// The write-back setting of a directory, or of the directory of a file. Answers
    /// [`WriteBackSetting`](super::WriteBackSetting).
    WriteBack(InodeId),
    /// The clients that hold a delegation. Answers a `Vec` of [`DelegationHolder`](super::DelegationHolder).
    Holders,
    /// Whether a delegation exists. Answers `bool`.
    IsDelegated(DelegationId),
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
        answer.ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata gave an answer of the wrong kind"))
    }
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_allocvec(value).map_err(|error| Error::new(ErrorKind::Protocol, format!("encode a query: {error}")))
}
