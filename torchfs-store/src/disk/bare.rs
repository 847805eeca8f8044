//! Reads of [bare ranges](ShardId::bare_ranges). Each is one read of the disk, also if its shard is closed and cold.
//!
//! The size of a file tells where its data begins, so no header is read. Nothing is verified or reported here: the client
//! has a hash of each range, and reads it again with a proof if anything is wrong.

use super::Inner;
use super::aio::{QueuedRead, ReadQueue};
use super::file::{FileStatus, ShardFile};
use super::format::data_bytes;
use super::pread::{self, DiskAccess};
use bytes::Bytes;
use rustix::fs::OFlags;
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::Once;
use torchfs_core::{Error, ErrorKind, Result, ShardId};
use torchfs_protocol::direct_io::{ALIGN_BYTES, direct_alignment};
use torchfs_protocol::integrity::{ReadKey, ShardHash};
use torchfs_protocol::shard::{ShardBlocks, error_of_proven_read};

/// Files that a request has open at a time.
const FILES_AT_ONCE: usize = 16;

/// A node remembers so many shards, in about 250 bytes each: 1 TiB.
const USES_MAX: usize = 1 << 18;

/// Of a shard without a key, it needs to know only whether the page cache could keep it: 64 GiB.
const USES_WITHOUT_KEYS_MAX: usize = 1 << 14;

/// A range of a stored shard, and its index in the request.
pub(super) struct BareRead {
    pub number: usize,
    pub shard: ShardId,
    pub range: Range<u32>,
    pub key: Option<ReadKey>,
}

/// What a node remembers of one file.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShardUse {
    status: FileStatus,
    /// Known after the first read with a key.
    hash: Option<ShardHash>,
    /// The bytes since `access` was chosen.
    served_bytes: usize,
    access: DiskAccess,
}

struct BareFile {
    file: File,
    /// Where the shard is in the file.
    data: Range<usize>,
    hash: Option<ShardHash>,
    /// Set if the file has O_DIRECT.
    alignment: Option<usize>,
}

impl BareFile {
    fn locate(&self, BareRead { shard, range, key, .. }: &BareRead) -> Result<Range<usize>> {
        if let Some(key) = key {
            key.check(*shard, &self.hash.expect("a read with a key finds it"))?;
        }
        if range.is_empty() || range.end as usize > self.data.len() {
            let message = format!("range {range:?} of shard {shard} of {} bytes", self.data.len());
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(self.data.start + range.start as usize..self.data.start + range.end as usize)
    }
}

impl Inner {
    /// Returns the answers in the order of the reads' numbers, which count from 0. Blocking.
    pub(super) fn read_bare(&self, mut reads: Vec<BareRead>) -> Vec<Result<ShardBlocks>> {
        static WARNING: Once = Once::new();
        let queue = ReadQueue::new(reads.iter().map(|read| read.range.len() + 2 * ALIGN_BYTES).sum());
        let warn = |error: &_| {
            WARNING.call_once(|| tracing::warn!(%error, "without io_setup(2), reads of samples are slower"))
        };
        let mut queue = queue.inspect_err(warn).ok();
        let offsets: Vec<u32> = reads.iter().map(|read| read.range.start).collect();
        let mut answers: Vec<Option<Result<Bytes>>> = vec![None; reads.len()];
        // For each queued read: where it begins in the buffer, and the part of that which was asked for.
        let (mut targets, mut end) = (vec![(0, 0..0); reads.len()], 0usize);
        reads.sort_unstable_by_key(|read| (read.shard, read.range.start));
        let by_shard: Vec<&[BareRead]> = reads.chunk_by(|one, next| one.shard == next.shard).collect();
        for some in by_shard.chunks(FILES_AT_ONCE) {
            let files: Vec<_> = some.iter().map(|reads| self.open_bare(reads, queue.as_ref())).collect();
            let (mut queued, mut buffered) = (Vec::new(), Vec::new());
            for (read, file) in some.iter().zip(&files).flat_map(|(reads, file)| reads.iter().map(move |it| (it, file)))
            {
                let number = read.number;
                match file.as_ref().map_err(Error::clone).and_then(|file| Ok((file, file.locate(read)?))) {
                    Ok((BareFile { file, alignment: Some(unit), .. }, range)) => {
                        let (skipped, start) = (range.start % unit, end);
                        end += (skipped + range.len()).next_multiple_of(*unit);
                        targets[number] = (start, start + skipped..start + skipped + range.len());
                        let offset = range.start - skipped;
                        queued.push(QueuedRead { number, file: file.as_fd(), offset, target: start..end });
                    }
                    Ok((BareFile { file, .. }, range)) => {
                        pread::prefetch(file, range.clone());
                        buffered.push((number, file, range));
                    }
                    Err(error) => answers[number] = Some(Err(error)),
                }
            }
            queue.iter_mut().for_each(|queue| queue.submit(&queued));
            for (number, file, range) in buffered {
                let read = pread::read_data(file, range.start, range.len(), DiskAccess::Buffered);
                answers[number] = Some(read.map(Bytes::from_owner));
            }
        }
        if let Some(Ok((buffer, lengths))) = queue.map(ReadQueue::finish) {
            let buffer = Bytes::from_owner(buffer);
            for (number, len) in lengths {
                // Beyond a short read, the buffer has bytes of other requests.
                let (start, wanted) = targets[number].clone();
                answers[number] = (wanted.end <= start + len).then(|| Ok(buffer.slice(wanted)));
            }
        }
        let finish = |(answer, offset): (Option<Result<Bytes>>, u32)| {
            let data = answer.unwrap_or_else(|| Err(Error::new(ErrorKind::Io, "the disk has not returned the range")));
            Ok(ShardBlocks { offset, data: data.map_err(error_of_proven_read)?.into(), checksums: Vec::new() })
        };
        answers.into_iter().zip(offsets).map(finish).collect()
    }

    /// Opens the shard of some reads. Each time that it has served its size, [`pread::access_for`] decides whether it uses
    /// the page cache. So a crowd gets a small dataset from memory.
    fn open_bare(&self, reads: &[BareRead], queue: Option<&ReadQueue>) -> Result<BareFile> {
        let shard = reads[0].shard;
        let path = self.data_dir.shard(shard);
        let mut file = pread::open(&path, DiskAccess::Buffered)?;
        let status = FileStatus::of(&file)?;
        let size = status.bytes as usize;
        let data = size - data_bytes(status.bytes).unwrap_or(0) as usize..size;
        let known = self.shard_uses.lock().get(shard).copied().filter(|known| known.status == status);
        let mut used = known.unwrap_or(ShardUse { status, hash: None, served_bytes: 0, access: DiskAccess::Direct });
        if used.hash.is_none() && reads.iter().any(|read| read.key.is_some()) {
            let hash;
            (file, hash) = ShardFile::hash_of(status, file, &path, self.expected(shard)?)?;
            used.hash = Some(hash);
        }
        if used.served_bytes >= data.len() {
            (used.served_bytes, used.access) = (0, pread::access_for(&file, data.clone()));
        }
        used.served_bytes += reads.iter().map(|read| read.range.len()).sum::<usize>();
        let mut uses = self.shard_uses.lock();
        let capacity = if used.hash.is_some() { USES_MAX } else { USES_WITHOUT_KEYS_MAX.max(uses.len()) };
        uses.insert(shard, used, capacity);
        drop(uses);
        let alignment = queue.filter(|_| used.access == DiskAccess::Direct).and_then(|_| direct_alignment(&file));
        let alignment = alignment.filter(|_| rustix::fs::fcntl_setfl(&file, OFlags::DIRECT).is_ok());
        Ok(BareFile { file, data, hash: used.hash, alignment })
    }
}
