//! [`ObjectInfo`]: one version of one object.

use std::time::SystemTime;

/// One version of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ObjectInfo {
    /// The key below the prefix of the source, exactly as the provider has it. It may be empty, end with a slash, or
    /// contain `//`, `.`, `..` and control characters. So check it before it becomes a path.
    pub key: String,
    /// The length in bytes.
    pub size: u64,
    /// The time of the last change. Listings of the Hub and some web servers have none.
    pub modified: Option<SystemTime>,
    /// Names the version, and is the same from listings, heads and uploads. It is empty only if a web server sends
    /// neither an ETag nor a time.
    pub etag: String,
    /// The id by which a bucket keeps this version. Only a [`LazySource`](crate::LazySource) uses it.
    #[doc(hidden)]
    pub version: Option<String>,
    /// Whether it was listed in a storage class from which it must be restored.
    pub(crate) is_archived: bool,
    /// Whether its storage class may have archived it, which only its headers tell.
    pub(crate) may_be_archived: bool,
    /// Whether its time is that of the answer. It was changed a moment ago, or its server has no better time.
    pub(crate) has_present_time: bool,
    /// Whether its size is that of an answer whose end looks like a cut connection.
    #[doc(hidden)]
    pub is_size_unconfirmed: bool,
}

impl ObjectInfo {
    /// Describes an object with all that a read needs.
    pub fn new(key: impl Into<String>, size: u64, etag: impl Into<String>) -> Self {
        ObjectInfo {
            key: key.into(),
            size,
            modified: None,
            etag: etag.into(),
            version: None,
            is_archived: false,
            may_be_archived: false,
            has_present_time: false,
            is_size_unconfirmed: false,
        }
    }
}
