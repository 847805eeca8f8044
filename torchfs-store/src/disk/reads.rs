//! The reads of one request. Those of a shard share one open, one header and, if they wait for the disk, one thread.

use super::file::{self, ShardIdentity, ShardPart, ShardPartRead};
use super::{DiskStore, Inner, closed};
use futures::{StreamExt, stream};
use std::path::Path;
use torchfs_core::integrity::ReadKey;
use torchfs_core::settings::{BLOCK_BYTES, FRAME_BYTES_MAX, SHARD_BYTES_MAX};
use torchfs_core::shard::{ShardBlocks, ShardRead, error_of_proven_read};
use torchfs_core::{Error, ErrorKind, Result, ShardId};

/// Shards of one request that are read at a time.
const SHARDS_AT_ONCE: usize = 16;

/// Maximum number of bytes in the answer to one request. It must fit in a frame together with the header.
pub(super) const ANSWER_BYTES_MAX: usize = FRAME_BYTES_MAX - (16 << 20);

/// Reads up to this size first try the page cache on the calling thread. Copying and checking them costs less than a
/// switch to another thread and back.
const CACHED_READ_BYTES_MAX: usize = 256 * 1024;

/// A read, and its index in the request.
struct NumberedRead {
    shard: ShardId,
    start: u32,
    len: usize,
    wanted: ShardPartRead,
    number: usize,
}

impl DiskStore {
    /// Returns an answer for each read. Those with a key are answered only if it fits.
    pub(super) async fn read_many(&self, reads: Vec<(ShardRead, Option<ReadKey>)>) -> Vec<Result<ShardBlocks>> {
        let (count, mut bytes, mut wanted) = (reads.len(), 0, Vec::with_capacity(reads.len()));
        for (number, (ShardRead { shard, range }, key)) in reads.into_iter().enumerate() {
            // Counts the requested bytes, not the existing ones, so that the order of disk answers does not matter.
            bytes += (range.len() + 2 * BLOCK_BYTES).min(SHARD_BYTES_MAX);
            if bytes > ANSWER_BYTES_MAX {
                break;
            }
            let (start, len) = (range.start, range.len());
            let (shard, part) = match (shard.proven_shard(), shard.hashed_shard()) {
                (Some(shard), _) => (shard, ShardPart::ProvenChunks(range)),
                (None, Some(shard)) => (shard, ShardPart::BlockHashes),
                (None, None) => (shard, ShardPart::Data(range)),
            };
            wanted.push(NumberedRead { shard, start, len, wanted: ShardPartRead { part, key }, number });
        }
        wanted.sort_unstable_by_key(|read| (read.shard, read.start));
        let mut reading = Vec::new();
        for reads in wanted.chunk_by(|one, other| one.shard == other.shard) {
            reading.push(self.read_shard_parts(reads));
        }
        let mut answers: Vec<_> = stream::iter(reading).buffer_unordered(SHARDS_AT_ONCE).concat().await;
        answers.sort_unstable_by_key(|(number, _)| *number);
        let mut answers: Vec<_> = answers.into_iter().map(|(_, answer)| answer).collect();
        answers.resize_with(count, || Err(too_many_bytes()));
        answers
    }

    async fn read_shard_parts(&self, reads: &[NumberedRead]) -> Vec<(usize, Result<ShardBlocks>)> {
        let answers = self.read_parts(reads).await.unwrap_or_else(|error| vec![Err(error); reads.len()]);
        let numbered = |(read, answer): (&NumberedRead, Result<ShardBlocks>)| match read.wanted.part {
            ShardPart::ProvenChunks(_) => (read.number, answer.map_err(error_of_proven_read)),
            ShardPart::Data(_) | ShardPart::BlockHashes => (read.number, answer),
        };
        reads.iter().zip(answers).map(numbered).collect()
    }

    async fn read_parts(&self, reads: &[NumberedRead]) -> Result<Vec<Result<ShardBlocks>>> {
        if self.0.reads.is_closed() {
            return Err(closed());
        }
        let shard = reads[0].shard;
        let (expected, path) = (self.0.expected(shard)?, self.0.data_dir.shard(shard));
        let mut parts: Vec<ShardPartRead> = reads.iter().map(|read| read.wanted.clone()).collect();
        let mut answers = Vec::with_capacity(parts.len());
        if reads.iter().all(|read| read.len <= CACHED_READ_BYTES_MAX) {
            let cached = file::read_cached(&path, expected, &parts);
            answers.extend(cached.into_iter().map(|answer| self.0.record_damage(shard, answer)));
            parts.drain(..answers.len());
        }
        if !parts.is_empty() {
            let read = self.reading(move |inner| Ok(inner.read_from_disk(&path, expected, &parts))).await?;
            read.iter().filter_map(|answer| answer.as_ref().err()).for_each(|error| self.note_failure(error));
            answers.extend(read);
        }
        Ok(answers)
    }
}

impl Inner {
    /// Reads parts together, and each failed one again by itself, to tell damage from a failed disk. Blocking.
    fn read_from_disk(
        &self,
        path: &Path,
        expected: ShardIdentity,
        parts: &[ShardPartRead],
    ) -> Vec<Result<ShardBlocks>> {
        let checked = |(answer, part): (Result<ShardBlocks>, &ShardPartRead)| {
            let again = || file::read(path, expected, std::slice::from_ref(part)).remove(0);
            self.check_read(expected.shard, answer, again)
        };
        file::read(path, expected, parts).into_iter().zip(parts).map(checked).collect()
    }
}

fn too_many_bytes() -> Error {
    let message =
        format!("the answer is limited to {ANSWER_BYTES_MAX} bytes, which earlier reads fill; request this one again");
    Error::new(ErrorKind::TooLarge, message)
}
