//! [`AddedOp`]: the operations that are newer than [`MetaOp`](super::MetaOp), which programs match without a wildcard.
//!
//! Their encoding depends on the order of the variants, so append new ones, and give them their rules in `op.rs`. A
//! variant may contain other operations only if its decoder limits the depth.

use super::name::{Name, XattrName};
use super::origin::{OriginObject, OriginRecord};
use super::types::{IfExists, NewInode};
use crate::ids::InodeId;
use serde::{Deserialize, Serialize};

/// A mutation that has no variant in [`MetaOp`](super::MetaOp). `into` converts it to one, and
/// [`added`](super::MetaOp::added) back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "a `MetaOp` holds it in a box")]
pub enum AddedOp {
    /// Stores an origin under [its id](OriginRecord::id), unless it exists. Answers `Done`. Only for administrators,
    /// because clients contact origins with their own credentials.
    CreateOrigin(OriginRecord),
    /// [Creates](super::MetaOp::Create) a regular file whose content is an object at an origin. Answers `Named`. An
    /// empty object gives an ordinary empty file. [`MoveExtents`](super::MetaOp::MoveExtents) replaces bytes of the
    /// object by stored ones. No other operation may name the object in an extent.
    CreateLazy {
        /// The directory.
        parent: InodeId,
        /// The name in it.
        name: Name,
        /// The new inode.
        inode: NewInode,
        /// What to do if the name exists.
        if_exists: IfExists,
        /// The content. Its origin must exist.
        object: OriginObject,
        /// An extended attribute to set with the content. Unlike the object's record, it stays when the file is filled.
        xattr: Option<(XattrName, Vec<u8>)>,
    },
}
