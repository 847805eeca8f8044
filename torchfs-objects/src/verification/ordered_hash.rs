//! [`OrderedHash`]: verifies the bytes of an object in order. It keeps the first ones until the checksums are known.

use super::verifier::{ContentVerifier, RangeChecksum};
use bytes::Bytes;
use torchfs_protocol::Result;

#[derive(Debug, Default)]
pub(super) struct OrderedHash {
    /// The offset of the next byte.
    pub(super) next: u64,
    unhashed: Vec<Bytes>,
    verifier: Option<ContentVerifier>,
}

impl OrderedHash {
    /// Takes the next bytes of an object of `size` bytes. Fails with `Corrupt` after a mismatch.
    pub(super) async fn add(mut self, bytes: Bytes, checksums: Option<&[RangeChecksum]>, size: u64) -> Result<Self> {
        self.next += bytes.len() as u64;
        self.unhashed.push(bytes);
        let Some(checksums) = checksums else { return Ok(self) };

        let mut verifier = self.verifier.unwrap_or_else(|| ContentVerifier::new(checksums, &(0..size)));
        for piece in self.unhashed {
            verifier = verifier.verify(piece).await?;
        }
        Ok(OrderedHash { next: self.next, unhashed: Vec::new(), verifier: Some(verifier) })
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.unhashed.iter().map(|piece| piece.len() as u64).sum()
    }
}
