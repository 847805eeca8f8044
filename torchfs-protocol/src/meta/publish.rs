//! The operations that publish staged work, and that keep failed saves from being published. It is no API.
//!
//! The encoding depends on the order of variants and fields.

#![expect(missing_docs, reason = "messages of the wire: a comment would repeat the name")]

use super::feed::ChangedObject;
use super::name::{Name, XattrName};
use super::origin::OriginObject;
use super::types::{Attr, ContentChange, NewInode, Timestamp};
use crate::error::{Error, ErrorDetail, ErrorKind, Result};
use crate::ids::{FileKey, InodeId, Version};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum number of operations in a transaction, besides its first one.
pub const TRANSACTION_OPS_MAX: usize = 4096;

/// The beginning of each staging name that this release makes.
pub const STAGING_PREFIX: &str = ".torchfs-upload-";

/// The staging name of a directory that holds the multipart uploads of a bucket.
pub const MULTIPART_NAME: &str = ".torchfs-uploads";

/// The beginning of the extended attributes that describe the content of a file.
pub const CONTENT_ATTRIBUTE_PREFIX: &str = "user.torchfs.content.";

/// The beginning of the content attributes that hold digests. The names of a file's attributes leave them out, so no
/// program takes one along to a copy that it may change.
pub const DIGEST_ATTRIBUTE_PREFIX: &str = "user.torchfs.content.digest.";

/// The content attribute of a large lazy file that was reverted to its origin, or has replaced other content. Like the
/// version 1, it shows that the file must have the checksum of its object.
pub const REVERTED_ATTRIBUTE: &str = "user.torchfs.content.digest.origin";

/// The extended attribute that holds a [`PublicationReceipt`].
pub const RECEIPT_ATTRIBUTE: &str = "user.torchfs.published";

/// How long a file that has kept its old content cannot be renamed. The failed save may have reused a temporary name.
/// After this time, a rename is no longer part of that save, and moves the old content.
pub const OLD_CONTENT_TIME: Duration = Duration::from_secs(60);

/// Whether a name has a form that TorchFS generates for unfinished work, or that an earlier release did.
pub fn is_staging_name(name: &[u8]) -> bool {
    let is_hex =
        |text: &[u8], digits| text.len() == digits && text.iter().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'));
    let is_random =
        |(prefix, digits): (&str, usize)| name.strip_prefix(prefix.as_bytes()).is_some_and(|it| is_hex(it, digits));
    let is_labelled =
        |rest: &[u8]| rest.iter().rposition(|&it| it == b'-').is_some_and(|at| is_hex(&rest[at + 1..], 16));
    let earlier = [(STAGING_PREFIX, 32), (".checkpoint-", 32), (".torchfs-unnamed-", 32), (".torchfs-", 16)];
    name.starts_with(b".")
        && (name.strip_prefix(STAGING_PREFIX.as_bytes()).is_some_and(is_labelled)
            || name == MULTIPART_NAME.as_bytes()
            || earlier.into_iter().any(is_random))
}

/// Whether an extended attribute ends with the content of its file. `user.s3` is older than the prefix.
pub fn is_content_attribute(name: &XattrName) -> bool {
    name.as_bytes().starts_with(CONTENT_ATTRIBUTE_PREFIX.as_bytes()) || name.as_bytes() == b"user.s3"
}

/// See [`DIGEST_ATTRIBUTE_PREFIX`].
pub fn is_digest_attribute(name: &XattrName) -> bool {
    name.as_bytes().starts_with(DIGEST_ATTRIBUTE_PREFIX.as_bytes())
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishOp {
    /// Gives a name new content in a new inode, so that readers of the old one keep their version. Answers `Renamed`
    /// if an inode has lost the name, and otherwise `Named`.
    File(Box<FilePublication>),
    /// As the first operation of a batch, makes the batch a *transaction*: all its operations are applied, or none.
    /// Quotas count their sum. Answers `Done`.
    Transaction {
        /// A directory that must have no setting, quota or scope before. The error is `NotEmpty`.
        without_settings: Option<InodeId>,
        /// What must hold afterwards. The error is `Stale`.
        expected: Vec<ExpectedDirectory>,
    },
    /// Keeps a file and the directories above it from getting another name, until its next commit. Does nothing if it
    /// has another version than the given one. Answers `Done`.
    MarkFailedSave { ino: InodeId, version: Option<Version>, save: FailedSave },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePublication {
    pub parent: InodeId,
    pub name: Name,
    pub inode: NewInode,
    pub content: PublishedContent,
    /// They join those of the replaced file that are no [content attributes](is_content_attribute).
    pub attributes: Vec<(XattrName, Vec<u8>)>,
    pub expected: ExpectedEntry,
    /// Whether the other names of a replaced file keep the old content, and links and special files are replaced too.
    pub breaks_links: bool,
    pub receipt: Option<PublicationReceipt>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PublishedContent {
    Stored(ContentChange),
    Lazy(OriginObject),
}

/// What must have a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExpectedEntry {
    Anything,
    Nothing,
    Version(InodeId, Version),
}

/// Records a publication in a directory, which takes only one. A second one fails with `Exists`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicationReceipt {
    pub directory: InodeId,
    pub label: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedDirectory {
    pub parent: InodeId,
    pub name: Name,
    pub ino: InodeId,
    pub entries: u64,
}

/// Why a file lacks bytes that a program has written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedSave {
    cause: FailureCause,
    pub message: String,
    /// Only if the file has its content from before the save: the wall time at which the mark ends.
    pub until: Option<Timestamp>,
}

/// No client repeats a request after these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum FailureCause {
    Quota,
    NoSpace,
    PermissionDenied,
    Other,
}

impl PublishOp {
    pub(super) fn touches(&self) -> Vec<ChangedObject> {
        match self {
            PublishOp::File(file) => {
                let inodes = file.receipt.iter().map(|receipt| receipt.directory).chain([file.parent]);
                inodes.map(ChangedObject::Inode).chain([ChangedObject::Name(file.parent, file.name.clone())]).collect()
            }
            // Another client may have queued further entries.
            PublishOp::Transaction { expected, .. } => expected.iter().map(|it| ChangedObject::Inode(it.ino)).collect(),
            PublishOp::MarkFailedSave { ino, .. } => vec![ChangedObject::Inode(*ino)],
        }
    }

    pub(super) fn inodes_mut(&mut self) -> Vec<&mut InodeId> {
        match self {
            PublishOp::File(file) => {
                file.receipt.iter_mut().map(|it| &mut it.directory).chain([&mut file.parent]).collect()
            }
            PublishOp::Transaction { without_settings, expected } => {
                expected.iter_mut().flat_map(|it| [&mut it.parent, &mut it.ino]).chain(without_settings).collect()
            }
            PublishOp::MarkFailedSave { ino, .. } => vec![ino],
        }
    }
}

impl ExpectedEntry {
    /// Fails with `Exists` if something else has the name, and `NotFound` if nothing has it.
    pub fn check(self, found: Option<&Attr>) -> Result<()> {
        match (self, found) {
            (ExpectedEntry::Nothing, Some(_)) => Err(Error::new(ErrorKind::Exists, "the name is taken")),
            (ExpectedEntry::Version(..), None) => Err(Error::new(ErrorKind::NotFound, "no such file")),
            (ExpectedEntry::Version(ino, version), Some(found)) if (found.ino, found.version) != (ino, version) => {
                Err(Error::new(ErrorKind::Exists, "the file has another version now"))
            }
            _ => Ok(()),
        }
    }
}

impl PublicationReceipt {
    /// The value of its attribute.
    pub fn encode(&self, published: &Attr) -> Vec<u8> {
        format!("1 {} {} {}", published.ino.0, published.version.0, self.label).into()
    }

    /// The published version and the label in a value.
    pub fn decode(value: &[u8]) -> Option<(FileKey, &str)> {
        let mut fields = std::str::from_utf8(value).ok()?.strip_prefix("1 ")?.splitn(3, ' ');
        Some((FileKey::new(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?), fields.next()?))
    }
}

impl FailedSave {
    pub fn new(error: &Error, until: Option<Timestamp>) -> Self {
        let cause = match error.kind() {
            ErrorKind::NoSpace if error.is_over_quota() => FailureCause::Quota,
            ErrorKind::NoSpace => FailureCause::NoSpace,
            ErrorKind::PermissionDenied => FailureCause::PermissionDenied,
            _ => FailureCause::Other,
        };
        FailedSave { cause, message: error.to_string(), until }
    }

    pub fn counts_at(&self, now: Timestamp) -> bool {
        self.until.is_none_or(|until| now < until)
    }

    /// The error for another name of `file`. It has the errno of the save.
    pub fn refusal(&self, file: &str) -> Error {
        let text =
            format!("what was last written to {file} is not stored; write it again, or remove it: {}", self.message);
        match self.cause {
            FailureCause::Quota => Error::new(ErrorKind::NoSpace, text).with_detail(Some(ErrorDetail::Quota)),
            FailureCause::NoSpace => Error::new(ErrorKind::NoSpace, text),
            FailureCause::PermissionDenied => Error::new(ErrorKind::PermissionDenied, text),
            FailureCause::Other => Error::new(ErrorKind::Io, text),
        }
    }
}
