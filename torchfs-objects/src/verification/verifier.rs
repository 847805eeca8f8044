//! [`ContentVerifier`]: compares consecutive bytes of an object with the checksums that they cover completely.

use crate::checksum::{ContentHasher, ObjectChecksum};
use crate::digest::hash_bytes;
use crate::provider::checksum_offer::SKIP_VARIABLE;
use bytes::Bytes;
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The checksum of an object, or of one part of its upload.
#[derive(Clone, Debug)]
pub(super) struct RangeChecksum {
    pub(super) range: Range<u64>,
    pub(super) checksum: ObjectChecksum,
    /// Is hashed before the content.
    pub(super) preamble: String,
}

/// Verifies the bytes of an object in their order.
pub struct ContentVerifier {
    /// Sorted, and without overlaps.
    pending: VecDeque<RangeChecksum>,
    /// Of the first pending range, once that has begun.
    hasher: Option<ContentHasher>,
    /// The offset of the next byte in the object.
    offset: u64,
}

impl fmt::Debug for ContentVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ContentVerifier(at {})", self.offset)
    }
}

impl ContentVerifier {
    pub(super) fn new(checksums: &[RangeChecksum], read: &Range<u64>) -> Self {
        let covered = checksums.iter().filter(|it| read.start <= it.range.start && it.range.end <= read.end);
        ContentVerifier { pending: covered.cloned().collect(), hasher: None, offset: read.start }
    }

    /// Takes the next bytes. Fails with `Corrupt` if they complete a range that has another checksum.
    pub async fn verify(mut self, bytes: Bytes) -> Result<Self> {
        if self.pending.is_empty() {
            return Ok(self);
        }
        hash_bytes(bytes, move |bytes| self.update(bytes).map(|()| self)).await
    }

    fn update(&mut self, bytes: &[u8]) -> Result<()> {
        let start = self.offset;
        let end = start + bytes.len() as u64;
        let index = |offset: u64| (offset.clamp(start, end) - start) as usize;
        self.offset = end;

        while let Some(next) = self.pending.front() {
            let mut hasher = self.hasher.take().unwrap_or_else(|| next.hasher());
            hasher.update(&bytes[index(next.range.start)..index(next.range.end)]);
            if next.range.end > end {
                self.hasher = Some(hasher);
                break;
            }
            next.check(&hasher.finish())?;
            self.pending.pop_front();
        }
        Ok(())
    }
}

impl RangeChecksum {
    fn hasher(&self) -> ContentHasher {
        let mut hasher = self.checksum.algorithm.hasher();
        hasher.update(self.preamble.as_bytes());
        hasher
    }

    pub(super) fn check(&self, digest: &[u8]) -> Result<()> {
        let received = ObjectChecksum::new(self.checksum.algorithm, digest);
        if received == self.checksum {
            return Ok(());
        }
        let message = format!(
            "checksum mismatch: the source states the {} {} for the bytes {:?}, and the received ones have {}; \
             if only the stated checksum is wrong, set {SKIP_VARIABLE}=1",
            received.algorithm.name(),
            self.checksum.value,
            self.range,
            received.value
        );
        Err(Error::new(ErrorKind::Corrupt, message))
    }
}
