//! Answers to reads of [proven chunks](crate::ids::ShardId::proven_chunks).

use super::ShardBlocks;
use crate::error::{Error, ErrorKind, Result};
use crate::integrity::prove;
use crate::layout::widen_to_chunks;
use crate::settings::BLOCK_BYTES;
use bytes::Bytes;
use std::ops::Range;

impl ShardBlocks {
    /// Cuts the blocks to the chunks that cover `range`, and appends the Merkle proof of these chunks. `block_hashes`
    /// are those of the shard, and empty for a shard of one block.
    /// Fails with `Corrupt` if the blocks do not cover the range, or do not fit the block hashes.
    pub fn into_proven_chunks(self, range: &Range<u32>, block_hashes: &[u8]) -> Result<ShardBlocks> {
        let (offset, len) = (self.offset as usize, self.data.len());
        let chunks = widen_to_chunks(range, (offset + len).min(i32::MAX as usize) as u32);
        let (start, end) = (chunks.start as usize, chunks.end as usize);
        let Some(proof) = prove(&(start..end), offset, &self.data, block_hashes) else {
            let hashes = block_hashes.len();
            let message = format!("{len} bytes at {offset} and {hashes} bytes of hashes do not prove bytes {range:?}");
            return Err(Error::new(ErrorKind::Corrupt, message));
        };
        let data = if end - start <= 2 * BLOCK_BYTES {
            // A copy, so that a small answer does not keep whole blocks in memory.
            [&self.data[start - offset..end - offset], &proof].concat().into()
        } else {
            let mut data = Vec::from(self.data.0);
            data.truncate(end - offset);
            data.reserve_exact(proof.len());
            data.extend_from_slice(&proof);
            Bytes::from(data).slice(start - offset..)
        };
        Ok(ShardBlocks { offset: chunks.start, data: data.into(), checksums: Vec::new() })
    }
}

/// The error that a store returns for a read of proven chunks. A missing shard is `Stale`, because a client of 0.7 takes
/// `NotFound` for a node without proofs.
pub fn error_of_proven_read(error: Error) -> Error {
    if error.kind() == ErrorKind::NotFound { error.with_kind(ErrorKind::Stale) } else { error }
}
