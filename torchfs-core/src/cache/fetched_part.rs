//! [`FetchedPart`]: what a prefetch delivers to the entry of a file.

use super::budget::MemoryPermit;
use super::inflight::FetchedRange;
use crate::error::{Error, ErrorKind, Result};
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, oneshot};

/// Bytes on their way to the disk of the cache.
#[derive(Debug)]
pub(super) struct FetchedPart {
    pub fetched: FetchedRange,
    pub write: PartWrite,
}

/// When a part is written.
#[derive(Debug)]
pub(super) enum PartWrite {
    /// At once. The permit bounds the bytes that are not written yet, and is `None` while the disk hangs.
    Now(Option<OwnedSemaphorePermit>),
    /// After its time in [memory](super::delayed_writes). Both guards last until it is there.
    Later { expected: MemoryPermit, handover: OwnedRwLockReadGuard<()> },
}

/// The result of a part, or `Cancelled` if it was never delivered.
pub(super) fn part_result(
    received: std::result::Result<Result<FetchedPart>, oneshot::error::RecvError>,
) -> Result<FetchedPart> {
    received.unwrap_or_else(|_| Err(Error::new(ErrorKind::Cancelled, "the prefetch was cancelled")))
}
