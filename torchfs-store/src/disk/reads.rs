//! The reads of one request. Those of a shard and a size share one open file.
//!
//! Small reads use a file that stays open, and first try the page cache on the calling thread. One other thread then asks
//! the disk for all the rest at once, because a thread for each would cost more than its read. Large reads open the file
//! for themselves, because they may bypass the page cache. Each file that must be opened gets a thread.

use super::bare::BareRead;
use super::direct::DIRECT_BYTES_MIN;
use super::file::{ShardFile, ShardIdentity, ShardPart, ShardPartRead};
use super::pread::DiskAccess;
use super::{DiskStore, Inner, closed};
use futures::{StreamExt, stream};
use std::sync::Arc;
use torchfs_core::{Error, ErrorKind, Result, ShardId};
use torchfs_protocol::integrity::ReadKey;
use torchfs_protocol::settings::{BLOCK_BYTES, FRAME_BYTES_MAX, SHARD_BYTES_MAX};
use torchfs_protocol::shard::{ShardBlocks, ShardRead, error_of_proven_read};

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

/// The reads of one shard and size that must wait for the disk.
struct WaitingReads {
    expected: ShardIdentity,
    size: ReadSize,
    /// Set if the shard is open for small reads.
    file: Option<Arc<ShardFile>>,
    parts: Vec<ShardPartRead>,
    numbers: Vec<usize>,
}

type NumberedAnswer = (usize, Result<ShardBlocks>);

impl DiskStore {
    /// Returns an answer for each read. Those with a key are answered only if it fits. Bare ranges come without other reads.
    pub(super) async fn read_many(&self, reads: Vec<(ShardRead, Option<ReadKey>)>) -> Vec<Result<ShardBlocks>> {
        let bare = |(number, (read, key)): (usize, &(ShardRead, Option<ReadKey>))| {
            Some(BareRead { number, shard: read.shard.bare_shard()?, range: read.range.clone(), key: *key })
        };
        if let Some(bare) = reads.iter().enumerate().map(bare).collect::<Option<Vec<_>>>() {
            let lengths = || bare.iter().map(|read| read.range.len());
            let answers =
                match lengths().all(|len| len <= SHARD_BYTES_MAX) && lengths().sum::<usize>() <= ANSWER_BYTES_MAX {
                    true => self.reading(move |inner| Ok(inner.read_bare(bare))).await,
                    false => Err(too_many_bytes()),
                };
            return answers.unwrap_or_else(|error| vec![Err(error); reads.len()]);
        }
        let (count, mut bytes, mut wanted) = (reads.len(), 0, Vec::with_capacity(reads.len()));
        for (number, (ShardRead { shard, range }, key)) in reads.into_iter().enumerate() {
            // Counts the requested bytes, not the existing ones, so that the order of disk answers does not matter.
            bytes += (range.len() + 2 * BLOCK_BYTES).min(SHARD_BYTES_MAX);
            if bytes > ANSWER_BYTES_MAX {
                break;
            }
            let (start, size) =
                (range.start, if range.len() < DIRECT_BYTES_MIN { ReadSize::Small } else { ReadSize::Large });
            let (shard, part) = match shard.proven_shard() {
                Some(shard) => (shard, ShardPart::ProvenChunks(range)),
                None => (shard, ShardPart::Data(range)),
            };
            wanted.push(NumberedRead { shard, start, size, wanted: ShardPartRead { part, key }, number });
        }
        wanted.sort_unstable_by_key(|read| (read.shard, read.size, read.start));
        let mut answers = Vec::with_capacity(count);
        let groups = wanted.chunk_by(|one, other| (one.shard, one.size) == (other.shard, other.size));
        let waiting = groups.filter_map(|reads| self.read_without_waiting(reads, &mut answers));
        let (open, closed): (Vec<_>, Vec<_>) = waiting.partition(|reads| reads.file.is_some());
        let threads =
            Some(open).filter(|open| !open.is_empty()).into_iter().chain(closed.into_iter().map(|it| vec![it]));
        let reading: Vec<_> = threads.map(|groups| self.read_on_thread(groups)).collect();
        answers.extend(stream::iter(reading).buffer_unordered(SHARDS_AT_ONCE).concat().await);
        answers.sort_unstable_by_key(|(number, _)| *number);
        wanted.sort_unstable_by_key(|read| read.number);
        let finish = |((_, answer), read): (NumberedAnswer, NumberedRead)| match read.wanted.part {
            ShardPart::ProvenChunks(_) => answer.map_err(error_of_proven_read),
            ShardPart::Data(_) => answer,
        };
        let mut answers: Vec<_> = answers.into_iter().zip(wanted).map(finish).collect();
        answers.resize_with(count, || Err(too_many_bytes()));
        answers
    }

    /// Answers the reads of one shard and size as far as that needs no disk, and returns the others.
    fn read_without_waiting(&self, reads: &[NumberedRead], answers: &mut Vec<NumberedAnswer>) -> Option<WaitingReads> {
        let expected = if self.0.reads.is_closed() { Err(closed()) } else { self.0.expected(reads[0].shard) };
        let refuse = |error: &Error| answers.extend(reads.iter().map(|read| (read.number, Err(error.clone()))));
        let (expected, size) = (expected.inspect_err(refuse).ok()?, reads[0].size);
        let file = (size == ReadSize::Small).then(|| self.0.open_shard(expected, DiskAccess::NoWait).ok()).flatten();
        let before = answers.len();
        if let Some(file) = &file {
            // The read that waits reports all errors.
            let ready =
                |read: &NumberedRead| Some((read.number, Ok(file.read(&read.wanted, DiskAccess::NoWait).ok()?)));
            answers.extend(reads.iter().map_while(ready));
        }
        let rest = &reads[answers.len() - before..];
        let (parts, numbers) = rest.iter().map(|read| (read.wanted.clone(), read.number)).unzip();
        (!rest.is_empty()).then_some(WaitingReads { expected, size, file, parts, numbers })
    }

    async fn read_on_thread(&self, groups: Vec<WaitingReads>) -> Vec<NumberedAnswer> {
        let numbers: Vec<usize> = groups.iter().flat_map(|reads| &reads.numbers).copied().collect();
        let read = self.reading(move |inner| {
            for WaitingReads { file, parts, .. } in &groups {
                file.iter().for_each(|file| parts.iter().for_each(|read| file.prefetch(&read.part)));
            }
            let read = |reads: WaitingReads| inner.read_from_disk(reads.expected, reads.size, &reads.parts);
            Ok(groups.into_iter().flat_map(read).collect::<Vec<_>>())
        });
        let answers = match read.await {
            Ok(answers) => {
                answers.iter().filter_map(|answer| answer.as_ref().err()).for_each(|error| self.note_failure(error));
                answers
            }
            Err(error) => vec![Err(error); numbers.len()],
        };
        numbers.into_iter().zip(answers).collect()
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
                ReadSize::Large => file.read(part, file.access_for(&part.part)),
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
    let message = format!(
        "the response is limited to {ANSWER_BYTES_MAX} bytes, which earlier reads fill; request this one again"
    );
    Error::new(ErrorKind::TooLarge, message)
}
