//! [`FetchedPart`]: what a prefetch delivers to the entry of a file.

use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

/// Bytes on their way to the disk of the cache.
#[derive(Debug)]
pub(super) struct FetchedPart {
    pub data: Bytes,
    /// Bounds the bytes that are not written yet. `None` while the disk hangs.
    pub permit: Option<OwnedSemaphorePermit>,
}

/// The result of a part, or `Cancelled` if it was never delivered.
pub(super) fn part_result(
    received: std::result::Result<Result<FetchedPart>, oneshot::error::RecvError>,
) -> Result<FetchedPart> {
    received.unwrap_or_else(|_| Err(Error::new(ErrorKind::Cancelled, "the prefetch was cancelled")))
}
