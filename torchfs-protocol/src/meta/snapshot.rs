//! Snapshots: trees of frozen inodes that share the stripes of their source. The leader builds and removes them in steps.
//!
//! The encodings depend on the order of the variants, so append new ones.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::feed::ChangedObject;
use super::name::{Name, XattrName};
use super::types::{Attr, Content, ContentChange, Timestamp};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId, Version};
use crate::layout::Extent;
use crate::security::TokenId;
use serde::{Deserialize, Serialize};
use std::mem::take;

/// The version of all inodes in snapshots. No other file reaches it.
pub const FROZEN_VERSION: Version = Version(i64::MAX as u64);

/// Maximum number of files in one request that stores or reads their hashes.
pub const FROZEN_HASHES_MAX: usize = 1024;

/// Maximum number of snapshots in [`SnapshotQuery::Details`].
pub const SNAPSHOT_DETAILS_MAX: usize = 512;

/// Maximum length of the message of a snapshot.
const MESSAGE_BYTES_MAX: usize = 1024;

/// A BLAKE3 hash: of the bytes of a file, or of the manifest of a snapshot.
pub type ContentHash = [u8; 32];

impl Attr {
    /// Whether the inode belongs to a snapshot. Then it never changes.
    pub fn is_frozen(&self) -> bool {
        self.version == FROZEN_VERSION
    }
}

/// The name of a snapshot: that of its source, `@`, and its label.
/// Fails with `InvalidInput` for a label that is empty or has `@`, `/` or a control character.
pub fn snapshot_name(source: Option<&Name>, label: &str) -> Result<Name> {
    let name = [source.map_or(&[][..], Name::as_bytes), b"@", label.as_bytes()].concat();
    let (bytes_max, label_bytes) = (crate::settings::NAME_BYTES_MAX, label.len());
    if name.len() > bytes_max {
        let room = bytes_max.saturating_sub(name.len() - label_bytes);
        let message = format!(
            "the label has {label_bytes} bytes, and at most {room} are possible here: the directory's name, '@' and \
             the label form one name of up to {bytes_max} bytes"
        );
        return Err(Error::new(ErrorKind::NameTooLong, message));
    }
    if label.is_empty() || label.contains(|letter: char| matches!(letter, '@' | '/') || letter.is_control()) {
        let message = format!(
            "'{}' cannot be the label of a snapshot: it must not be empty, or have '@', '/' or control characters",
            label.escape_debug()
        );
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Name::new(name)
}

/// What a snapshot has from format level 10 on. [`SnapshotInfo`] describes the fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotDetails {
    pub message: String,
    pub is_protected: bool,
    pub token: Option<TokenId>,
    pub token_name: Option<String>,
}

/// Checks the message of a snapshot. Fails with `InvalidInput` if it is too long.
pub fn check_snapshot_message(message: &str) -> Result<()> {
    if message.len() > MESSAGE_BYTES_MAX {
        let text = format!("the message has {} bytes, and at most {MESSAGE_BYTES_MAX} are possible", message.len());
        return Err(Error::new(ErrorKind::InvalidInput, text));
    }
    Ok(())
}

/// Where a snapshot is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum SnapshotState {
    /// It waits for another one to be built.
    Queued,
    /// It is being built, and its path does not exist yet.
    Building,
    /// It can be read.
    Ready,
    /// Its path no longer exists, and its files are being removed.
    Removing,
}

/// A snapshot of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The cluster that has it.
    pub cluster: ClusterId,
    /// Its number, which the cluster never uses again. Later snapshots have higher ones.
    pub number: u64,
    /// Its present path from the root of the cluster, like `/data@v3`.
    pub path: Vec<u8>,
    /// Whether it can be read.
    pub state: SnapshotState,
    /// Its point in time. Until its build has begun, the time of the request.
    pub created: Timestamp,
    /// The names of files and links in it, so far.
    pub files: u64,
    /// The names that it will have, approximately.
    pub expected_files: u64,
    /// The sizes of its files, without holes.
    pub bytes: u64,
    /// The part of [`SnapshotInfo::bytes`] that no other snapshot had when it was built.
    pub added_bytes: u64,
    /// The BLAKE3 hash of its manifest, once a client has computed it.
    pub digest: Option<[u8; 32]>,
    // The encoding is fixed and has no further fields, so `SnapshotQuery::Details` asks for them.
    /// The text that its maker gave it, or an empty one. It may have control characters.
    #[serde(skip)]
    pub message: String,
    /// Whether it cannot be removed until an administrator lifts its protection.
    #[serde(skip)]
    pub is_protected: bool,
    /// The token of its maker. The first administrator and clients without TLS have none.
    #[serde(skip)]
    pub token: Option<TokenId>,
    /// The name that this token had then.
    #[serde(skip)]
    pub token_name: Option<String>,
}

impl SnapshotInfo {
    /// Describes a snapshot without files.
    pub fn new(cluster: ClusterId, number: u64, path: Vec<u8>, state: SnapshotState, created: Timestamp) -> Self {
        let (files, expected_files, bytes, added_bytes, digest) = Default::default();
        let SnapshotDetails { message, is_protected, token, token_name } = SnapshotDetails::default();
        SnapshotInfo {
            cluster,
            number,
            path,
            state,
            created,
            files,
            expected_files,
            bytes,
            added_bytes,
            digest,
            message,
            is_protected,
            token,
            token_name,
        }
    }

    pub(super) fn set_details(&mut self, details: SnapshotDetails) {
        let SnapshotDetails { message, is_protected, token, token_name } = details;
        (self.message, self.is_protected, self.token, self.token_name) = (message, is_protected, token, token_name);
    }

    /// A text that no other snapshot of any cluster has, also not a later one with the same path.
    pub fn id(&self) -> String {
        format!("{}-{:x}", self.cluster, self.number)
    }
}

/// All snapshots of a cluster together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotTotals {
    /// Their number, in all states.
    pub snapshots: u64,
    /// The size on disks, with parity, of the stripes that nothing but snapshots uses.
    pub kept_bytes: u64,
}

/// A change of snapshots. It answers `Done`, unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotOp {
    /// Queues a snapshot, which gets its [name](snapshot_name) in `parent`. Answers `SnapshotBegun`.
    Begin {
        parent: InodeId,
        /// The name of the source in `parent`. Without one, the source is `parent` itself.
        source: Option<Name>,
        label: String,
        /// The path of `parent`. It saves a search when snapshots are listed.
        parent_path: String,
    },
    /// Removes the name of a snapshot. Its files follow in steps. From format level 10 on, it cancels the build that
    /// would get a free name, and fails with `NotPermitted` for a protected snapshot.
    Remove { parent: InodeId, name: Name },
    /// Stores the hashes of frozen files. Fails with `Conflict` if one of them has another hash.
    SetHashes(Vec<(InodeId, ContentHash)>),
    /// Stores the digest of the snapshot with this root. Fails with `Conflict` if it has another one.
    SetDigest { root: InodeId, digest: ContentHash },
    /// Only the leader proposes it. It fails with `Stale` unless the step is due, with this attempt.
    Build { number: u64, attempt: u32, step: BuildStep },
    /// Does a part of the work that builds and removals have left. Only the leader proposes it.
    Clean,
    /// [`SnapshotOp::Begin`] with details. The node that receives it sets their token, and the state its name.
    BeginWith { parent: InodeId, source: Option<Name>, label: String, parent_path: String, details: SnapshotDetails },
    /// Gives up the build with this number, unless it has failed. Fails with `InvalidInput` if it is complete.
    Cancel(u64),
    /// Protects the snapshot with this root against removal. Only an administrator may lift that.
    SetProtection { root: InodeId, is_protected: bool },
    /// Removes a part of the tree of the snapshot with this number. Only the leader proposes it.
    Clear(u64),
    /// Gives the snapshot with this root an index: a frozen file without a name. That of a token with a scope is for this
    /// token alone. Fails with `Exists` if the sender has one already.
    AddIndex { root: InodeId, content: ContentChange },
    /// Removes the indexes of the snapshot with this root. A token with a scope removes only its own.
    RemoveIndex { root: InodeId },
    /// Replaces the index that is for all tokens. The old one stays readable for a week. Fails with `Exists` if the
    /// snapshot has another one by now.
    RenewIndex { root: InodeId, outdated: InodeId, content: ContentChange },
}

/// A step of the build of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildStep {
    /// Recalls the delegations in the source. Until the build ends, no stripe becomes garbage.
    Start,
    Copy(Vec<FrozenPart>),
    /// Gives the tree its name in `parent`.
    Finish {
        parent: InodeId,
    },
    /// Gives the tree up. Without an error, the next attempt follows.
    Abort(Option<(ErrorKind, String)>),
}

/// A part of the tree of a snapshot. It names the inodes of the source, each of which stands for its latest frozen copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FrozenPart {
    /// A new copy with its first extents and its first name. The root has no name.
    Inode {
        location: Option<(InodeId, Name)>,
        attr: Attr,
        target: Vec<u8>,
        extents: Vec<Extent>,
    },
    /// A further name of a copy.
    Name {
        directory: InodeId,
        name: Name,
        source: InodeId,
    },
    /// Further extents of a copy that has one name, in `directory`.
    Extents {
        directory: InodeId,
        source: InodeId,
        extents: Vec<Extent>,
    },
    Xattr {
        source: InodeId,
        name: XattrName,
        value: Vec<u8>,
    },
}

impl SnapshotOp {
    /// Makes the token of the connection the maker of a new snapshot, whatever the client has sent.
    pub(super) fn set_maker(&mut self, token: Option<TokenId>) {
        match self {
            SnapshotOp::BeginWith { details, .. } => details.token = token,
            SnapshotOp::Begin { parent, source, label, parent_path } => {
                let (source, label, parent_path) = (source.take(), take(label), take(parent_path));
                let details = SnapshotDetails { token, ..SnapshotDetails::default() };
                *self = SnapshotOp::BeginWith { parent: *parent, source, label, parent_path, details };
            }
            _ => {}
        }
    }

    pub(super) fn touches(&self) -> Vec<ChangedObject> {
        match self {
            SnapshotOp::Remove { parent, name } => {
                vec![ChangedObject::Inode(*parent), ChangedObject::Name(*parent, name.clone())]
            }
            SnapshotOp::Begin { parent, .. }
            | SnapshotOp::BeginWith { parent, .. }
            | SnapshotOp::Build { step: BuildStep::Finish { parent }, .. } => {
                vec![ChangedObject::Inode(*parent)]
            }
            SnapshotOp::SetHashes(_) | SnapshotOp::SetDigest { .. } | SnapshotOp::Build { .. } | SnapshotOp::Clean => {
                Vec::new()
            }
            SnapshotOp::Cancel(_) | SnapshotOp::SetProtection { .. } | SnapshotOp::Clear(_) => Vec::new(),
            SnapshotOp::AddIndex { .. } | SnapshotOp::RemoveIndex { .. } | SnapshotOp::RenewIndex { .. } => Vec::new(),
        }
    }

    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            SnapshotOp::Begin { parent: ino, .. }
            | SnapshotOp::Remove { parent: ino, .. }
            | SnapshotOp::BeginWith { parent: ino, .. }
            | SnapshotOp::SetProtection { root: ino, .. }
            | SnapshotOp::AddIndex { root: ino, .. }
            | SnapshotOp::RenewIndex { root: ino, .. }
            | SnapshotOp::RemoveIndex { root: ino }
            | SnapshotOp::SetDigest { root: ino, .. } => vec![ino],
            SnapshotOp::Cancel(_) | SnapshotOp::Clear(_) => Vec::new(),
            SnapshotOp::SetHashes(_) | SnapshotOp::Build { .. } | SnapshotOp::Clean => Vec::new(),
        }
    }
}

/// A query about snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotQuery {
    /// A page of all snapshots, by their numbers. It is empty after the last one. Answers `Snapshots`.
    List {
        after: Option<u64>,
    },
    /// One snapshot, or the error with which its build has failed. If it is ready, no client's cache lacks its name.
    /// Answers `Snapshots`.
    Progress(u64),
    /// The snapshot whose root this is, or none. Answers `Snapshots`.
    OfRoot(InodeId),
    /// The snapshot that a directory is in, or none. Answers `Snapshots`.
    OfDirectory(InodeId),
    Totals,
    /// The stored hashes of frozen files, in the same order.
    Hashes(Vec<InodeId>),
    /// The details of the snapshots with these numbers, in the same order. `None` for those that the sender cannot see.
    Details(Vec<u64>),
    /// The snapshot that a directory is in, and its index. Fails with `InvalidInput` for a live directory.
    Index(InodeId),
}

/// The answer to a [`SnapshotQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotAnswer {
    Snapshots(Vec<SnapshotInfo>),
    Totals(SnapshotTotals),
    Hashes(Vec<Option<ContentHash>>),
    Details(Vec<Option<SnapshotDetails>>),
    Index(Box<SnapshotIndex>),
}

/// The answer to [`SnapshotQuery::Index`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotIndex {
    /// [`SnapshotInfo::id`].
    pub id: String,
    /// Whether the snapshot has an index for any token.
    pub is_indexed: bool,
    /// The one that the sender can trust, if it may read the whole snapshot.
    pub file: Option<(Attr, Content)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusal_of_a_long_label_counts_the_name_of_the_directory() {
        let source = Name::new("d".repeat(250)).expect("a name");
        snapshot_name(Some(&source), "four").expect("fits");
        let error = snapshot_name(Some(&source), "fives").expect_err("is too long").to_string();
        assert!(error.contains("has 5 bytes, and at most 4") && error.contains("directory's name"), "{error}");
    }
}
