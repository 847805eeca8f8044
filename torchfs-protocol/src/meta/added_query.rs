//! [`AddedQuery`]: the queries that release 0.2 added to [`MetaQuery`](super::MetaQuery). New ones belong to
//! `ExtendedQuery`. `old_encodings.rs` has their encoding.

use super::delegation::DelegationId;
use super::origin::{OriginId, OriginObjectId};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// A query that has no variant in [`MetaQuery`](super::MetaQuery). Its encoding has at most 127 bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
