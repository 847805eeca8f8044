//! The extended attribute that says which version of an object a file is a copy of.
//!
//! Its value is the modification time of the copy, a space, and the ETag. So a write to the file invalidates it.

use std::time::SystemTime;
use torchfs_core::namespace::Namespace;
use torchfs_core::{ErrorKind, Result};
use torchfs_objects::ObjectInfo;
use torchfs_protocol::meta::{Attr, FileKind, Timestamp, XattrName};

const ETAG_XATTR: &str = "user.torchfs.etag";

/// The modification time of a new copy of an object. It has whole seconds, because only listings have fractions.
pub fn mtime_of(object: &ObjectInfo) -> Timestamp {
    Timestamp { nanos: 0, ..object.modified.unwrap_or_else(SystemTime::now).into() }
}

/// A modification time as text.
pub fn time_label(time: Timestamp) -> String {
    format!("{}.{:09}", time.seconds, time.nanos)
}

/// The attribute of a copy with this modification time.
pub fn etag_xattr(object: &ObjectInfo, mtime: Timestamp) -> Result<(XattrName, Vec<u8>)> {
    Ok((XattrName::new(ETAG_XATTR)?, format!("{} {}", time_label(mtime), object.etag).into_bytes()))
}

/// Size and time count beside the ETag, because some servers give different content the same one.
pub fn has_size_and_time_of(file: &Attr, object: &ObjectInfo) -> bool {
    let has_time = object.modified.is_none() || mtime_of(object) == file.mtime;
    has_time && file.kind == FileKind::File && file.size == object.size
}

/// Whether a file is an unchanged copy of this version of an object.
pub async fn is_copy_of(namespace: &Namespace, file: &Attr, object: &ObjectInfo) -> Result<bool> {
    if !has_size_and_time_of(file, object) || file.xattr_bytes == 0 || object.etag.is_empty() {
        return Ok(false);
    }
    let (name, expected) = etag_xattr(object, file.mtime)?;
    match namespace.xattr(file.ino, name).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute) => Ok(false),
        value => Ok(value? == expected),
    }
}

/// Whether a file is a copy of an object whose server now sends less, without a sign that the object has changed.
pub async fn is_better_copy(namespace: &Namespace, file: &Attr, object: &ObjectInfo) -> Result<bool> {
    let is_blank = object.size == 0 && object.etag.is_empty();
    if !(is_blank || object.is_size_unconfirmed) || file.kind != FileKind::File || file.size <= object.size {
        return Ok(false);
    }
    let (name, of_same_version) = etag_xattr(object, file.mtime)?;
    match namespace.xattr(file.ino, name).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute) => Ok(false),
        value => Ok(value? == of_same_version || object.etag.is_empty()),
    }
}
