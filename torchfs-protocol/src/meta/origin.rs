//! Content that lies outside the cluster: an *origin*, such as a bucket, and its objects.
//!
//! A lazy file has ordinary extents, whose stripe id names an [`OriginObject`]. Metadata sends no stripe for such an id,
//! so a client that does not know objects reports an error. A byte has the same offset in the file and in the object.

use super::types::{ContentChange, SetTime, Timestamp};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::StripeId;
use crate::layout::Extent;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum size of the texts of an [`OriginRecord`] together, and of those of an [`OriginObject`].
const TEXT_BYTES_MAX: usize = 8192;

/// Maximum size of an object, which then has 32,768 extents.
const OBJECT_BYTES_MAX: u64 = 64 << 40;

/// Length of the extents of a new lazy file.
const EXTENT_BYTES: u64 = 1 << 31;

/// Set in the stripe ids that name objects. The ids of stripes never get so high.
const OBJECT_BIT: u64 = 1 << 63;

/// An origin. The id is a hash of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OriginId(pub u64);

impl fmt::Display for OriginId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Where the objects of a lazy import are. The record never changes. Every client can read it, so it has no secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OriginRecord {
    /// The URL to which the keys of objects are relative.
    pub url: String,
    /// How to reach it, such as an endpoint and a region. Metadata does not interpret the text.
    pub options: String,
}

impl OriginRecord {
    /// Creates a record.
    pub fn new(url: impl Into<String>, options: impl Into<String>) -> Self {
        OriginRecord { url: url.into(), options: options.into() }
    }

    /// Its id, which is the same for equal records.
    pub fn id(&self) -> OriginId {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&(self.url.len() as u64).to_le_bytes());
        hasher.update(self.url.as_bytes()).update(self.options.as_bytes());
        let mut id = [0; 8];
        hasher.finalize_xof().fill(&mut id);
        OriginId(u64::from_be_bytes(id))
    }

    /// Checks that metadata can store the record.
    /// Fails with `InvalidInput` without a URL, and `TooLarge` for more than 8 KiB of text.
    pub fn check(&self) -> Result<()> {
        if self.url.is_empty() {
            return Err(Error::new(ErrorKind::InvalidInput, "an origin needs a URL"));
        }
        check_text("the URL and the options of an origin", self.url.len() + self.options.len())
    }
}

/// The record of an object. Each lazy file gets a new id, and ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct OriginObjectId(pub u64);

impl OriginObjectId {
    /// The object that the [stripe id of an extent](Extent::stripe) names; `None` for a stripe.
    pub fn of(stripe: StripeId) -> Option<Self> {
        (stripe.0 & OBJECT_BIT != 0).then_some(OriginObjectId(stripe.0 & !OBJECT_BIT))
    }

    /// The stripe id in the extents of this object.
    pub fn stripe(self) -> StripeId {
        StripeId(self.0 | OBJECT_BIT)
    }
}

/// One version of an object at an origin. The record never changes, and is deleted with the last extent that names it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OriginObject {
    /// Its origin.
    pub origin: OriginId,
    /// Its key, relative to the URL of the origin. Metadata does not interpret the text.
    pub key: String,
    /// Its size in bytes. The file may have been truncated or extended since.
    pub size: u64,
    /// Its entity tag, if the origin has them.
    pub etag: Option<String>,
    /// Its version id, if the origin has them.
    pub version: Option<String>,
    /// The time of its last change, if the origin tells it.
    pub modified: Option<Timestamp>,
}

impl OriginObject {
    /// A larger object is stored in parts, and its checksum is verified only with the last one.
    pub const PART_BYTES: u64 = 16 << 20;

    /// Creates a record without entity tag, version and time.
    pub fn new(origin: OriginId, key: impl Into<String>, size: u64) -> Self {
        OriginObject { origin, key: key.into(), size, etag: None, version: None, modified: None }
    }

    /// Checks that metadata can store the record.
    /// Fails with `FileTooLarge` above 64 TiB, `TooLarge` for more than 8 KiB of text, and `InvalidInput` for an
    /// impossible time.
    pub fn check(&self) -> Result<()> {
        if self.size > OBJECT_BYTES_MAX {
            let message = format!("an object of {} bytes; at most {OBJECT_BYTES_MAX} are possible", self.size);
            return Err(Error::new(ErrorKind::FileTooLarge, message));
        }
        self.modified.map(Timestamp::checked).transpose()?;
        let tags: usize = self.etag.iter().chain(&self.version).map(String::len).sum();
        check_text("the key, the ETag and the version of an object", self.key.len() + tags)
    }

    /// The content of a new file that consists of this [checked](OriginObject::check) object.
    pub fn content(&self, id: OriginObjectId) -> ContentChange {
        let extent = |number| {
            let offset = number * EXTENT_BYTES;
            Extent { offset, len: (self.size - offset).min(EXTENT_BYTES) as u32, stripe: id.stripe(), stripe_offset: 0 }
        };
        ContentChange { extents: (0..self.extent_count()).map(extent).collect(), ..ContentChange::nothing() }
    }

    /// The change that replaces all bytes of a file with this time by those of the object.
    pub fn replacing_content(&self, id: OriginObjectId, mtime: Timestamp) -> ContentChange {
        ContentChange { mtime: SetTime::At(mtime), size_min: self.size, ..self.content(id) }
    }

    pub(super) fn extent_count(&self) -> u64 {
        self.size.div_ceil(EXTENT_BYTES)
    }
}

/// What exists only at origins. Files without a name do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OriginTotals {
    /// Number of files of which some or all bytes are only at an origin.
    pub files: u64,
    /// Total of these bytes.
    pub bytes: u128,
}

fn check_text(what: &str, bytes: usize) -> Result<()> {
    if bytes <= TEXT_BYTES_MAX {
        return Ok(());
    }
    Err(Error::new(ErrorKind::TooLarge, format!("{what} have {bytes} bytes; at most {TEXT_BYTES_MAX} are possible")))
}
