//! [`retry_if_moved`]: lets a download continue after compaction has moved the file and its old stripes were deleted.

use bytes::Bytes;
use torchfs_core::meta::Attr;
use torchfs_core::{Client, ErrorKind, Result};

/// Returns `read`, the result for `len` bytes at `offset` of a file. If their stripe was deleted and the file still has
/// the version of `attr`, reads them from their new stripe.
///
/// # Errors
/// The error of `read`, or of the second attempt.
pub async fn retry_if_moved(
    client: &Client,
    attr: &Attr,
    offset: u64,
    len: usize,
    read: Result<Bytes>,
) -> Result<Bytes> {
    if !read.as_ref().is_err_and(|error| error.kind() == ErrorKind::Stale) {
        return read;
    }
    let file = match client.open_inode(attr.ino).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return read,
        opened => opened?,
    };
    // An open file follows new versions, and shows uncommitted writes of this client.
    let is_same = || file.attr().version == attr.version && !file.is_dirty();
    if !is_same() {
        return read;
    }
    let moved = Box::pin(file.read_at(offset, len)).await;
    if is_same() { moved } else { read }
}
