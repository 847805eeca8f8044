//! The reads of one request. Those of a shard and a size share one open file and, if they wait for the disk, one thread.
//!
//! Small reads use a file that stays open, and first try the page cache on the calling thread. Large reads open the file
//! for themselves, because they may bypass the page cache.

use super::direct::DIRECT_BYTES_MIN;
use super::file::{ShardFile, ShardIdentity, ShardPart, ShardPartRead};
use super::pread::DiskAccess;
use super::{DiskStore, Inner, closed};
use futures::{StreamExt, stream};
use std::sync::Arc;
use torchfs_core::integrity::ReadKey;
use torchfs_core::settings::{BLOCK_BYTES, FRAME_BYTES_MAX, SHARD_BYTES_MAX};
use torchfs_core::shard::{ShardBlocks, ShardRead, error_of_proven_read};
use torchfs_core::{Error, ErrorKind, Result, ShardId};

/// Shards of one request that are read at a time.
const SHARDS_AT_ONCE: usize = 16;

/// Maximum number of bytes in the answer to one request. It must fit in a frame together with the header.
pub(super) const ANSWER_BYTES_MAX: usize = FRAME_BYTES_MAX - (16 << 20);

/// The two ways to read a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ReadSize {
    /// Copying and checking the bytes costs less than a switch to another thread and back.
    Small,
    /// At least [`DIRECT_BYTES_MIN`].
    Large,
}

/// A read, and its index in the request.
struct NumberedRead {
    shard: ShardId,
    start: u32,
    size: ReadSize,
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
            let (start, size) =
                (range.start, if range.len() < DIRECT_BYTES_MIN { ReadSize::Small } else { ReadSize::Large });
            let (shard, part) = match (shard.proven_shard(), shard.hashed_shard()) {
                (Some(shard), _) => (shard, ShardPart::ProvenChunks(range)),
                (None, Some(shard)) => (shard, ShardPart::BlockHashes),
                (None, None) => (shard, ShardPart::Data(range)),
            };
            wanted.push(NumberedRead { shard, start, size, wanted: ShardPartRead { part, key }, number });
        }
        wanted.sort_unstable_by_key(|read| (read.shard, read.size, read.start));
        let mut reading = Vec::new();
        for reads in wanted.chunk_by(|one, other| (one.shard, one.size) == (other.shard, other.size)) {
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
        let (expected, size) = (self.0.expected(reads[0].shard)?, reads[0].size);
        let mut answers = Vec::with_capacity(reads.len());
        if size == ReadSize::Small
            && let Ok(file) = self.0.open_shard(expected, DiskAccess::NoWait)
        {
            // The read that waits reports all errors.
            answers.extend(reads.iter().map_while(|read| file.read(&read.wanted, DiskAccess::NoWait).ok()).map(Ok));
        }
        let parts: Vec<ShardPartRead> = reads[answers.len()..].iter().map(|read| read.wanted.clone()).collect();
        if !parts.is_empty() {
            let read = self.reading(move |inner| Ok(inner.read_from_disk(expected, size, &parts))).await?;
            read.iter().filter_map(|answer| answer.as_ref().err()).for_each(|error| self.note_failure(error));
            answers.extend(read);
        }
        Ok(answers)
    }
}

impl Inner {
    /// Reads parts together, and each failed one again by itself, to tell damage from a failed disk. Blocking.
    pub(super) fn read_from_disk(
        &self,
        expected: ShardIdentity,
        size: ReadSize,
        parts: &[ShardPartRead],
    ) -> Vec<Result<ShardBlocks>> {
        let shard = expected.shard;
        let open = || ShardFile::open(self.data_dir.shard(shard), expected);
        let file = match size {
            ReadSize::Small => self.open_shard(expected, DiskAccess::Buffered),
            ReadSize::Large => open().map(Arc::new),
        };
        let read = |part: &ShardPartRead| {
            let answer = file.as_ref().map_err(Error::clone).and_then(|file| match size {
                ReadSize::Small => file.read(part, DiskAccess::Buffered),
                ReadSize::Large => file.read(part, self.read_history.record(shard, &file.range_of(&part.part))),
            });
            self.check_read(shard, answer, || open()?.read(part, DiskAccess::Buffered))
        };
        parts.iter().map(read).collect()
    }

    fn open_shard(&self, expected: ShardIdentity, mode: DiskAccess) -> Result<Arc<ShardFile>> {
        let (shard, dir) = (expected.shard, &self.data_dir);
        let open = || ShardFile::open_for_small_reads(&dir.shard(shard), dir.page_table(shard), expected, mode);
        self.open_shards.get_or_open(shard, open)
    }
}

fn too_many_bytes() -> Error {
    let message =
        format!("the answer is limited to {ANSWER_BYTES_MAX} bytes, which earlier reads fill; request this one again");
    Error::new(ErrorKind::TooLarge, message)
}
