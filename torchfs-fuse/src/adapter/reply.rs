//! [`Reply`]: sends the result of an operation to the kernel, and extracts what a trace records of it.

use super::convert;
use crate::fs::volume::{OpenReply, Volume};
use fuser::{
    Errno, FileHandle, FopenFlags, Generation, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::meta::{Attr, FsStat, QuotaRoom};
use torchfs_trace::OperationOutcome;

pub const GENERATION: Generation = Generation(0);

/// How long the kernel may use attributes that it receives with a name. When the next change is announced, the kernel
/// may not have created the inode yet, and would drop nothing. Attributes that it requests later may be valid longer.
pub const NEW_INODE_TTL: Duration = Duration::from_secs(1);

/// A reply that can report a failure.
pub trait ErrorReply: Send + 'static {
    fn error(self, errno: Errno);
}

macro_rules! error_replies {
    ($($reply:ty),*) => {
        $(impl ErrorReply for $reply {
            fn error(self, errno: Errno) {
                <$reply>::error(self, errno);
            }
        })*
    };
}

error_replies!(ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry);
error_replies!(ReplyCopyFileRange, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite);

/// A reply to an operation with result `T`.
pub trait Reply<T>: ErrorReply {
    fn send(self, answer: T, volume: &Volume);

    /// The result in a trace.
    fn outcome(_answer: &T) -> OperationOutcome {
        OperationOutcome::default()
    }
}

fn counted(bytes: u64) -> OperationOutcome {
    OperationOutcome { result: bytes, ..OperationOutcome::default() }
}

impl Reply<()> for ReplyEmpty {
    fn send(self, (): (), _volume: &Volume) {
        self.ok();
    }
}

impl Reply<Attr> for ReplyEntry {
    fn send(self, attr: Attr, volume: &Volume) {
        volume.name_sent(&attr);
        let ttl = volume.kernel.ttl;
        let attribute_ttl = volume.handles.attribute_ttl(attr.ino, ttl.min(NEW_INODE_TTL));
        self.entry_with_ttls(&attribute_ttl, &ttl, &convert::attr(&attr, &volume.kernel), GENERATION);
    }
}

/// Attributes, and how long the kernel may cache them.
impl Reply<(Attr, Duration)> for ReplyAttr {
    fn send(self, (attr, ttl): (Attr, Duration), volume: &Volume) {
        self.attr(&ttl, &convert::attr(&attr, &volume.kernel));
    }
}

impl<T: AsRef<[u8]>> Reply<T> for ReplyData {
    fn send(self, data: T, _volume: &Volume) {
        self.data(data.as_ref());
    }

    fn outcome(data: &T) -> OperationOutcome {
        counted(data.as_ref().len() as u64)
    }
}

/// The number of bytes written.
impl Reply<u64> for ReplyWrite {
    fn send(self, bytes: u64, _volume: &Volume) {
        self.written(bytes as u32);
    }

    fn outcome(bytes: &u64) -> OperationOutcome {
        counted(*bytes)
    }
}

/// The number of bytes copied.
impl Reply<u64> for ReplyCopyFileRange {
    fn send(self, bytes: u64, _volume: &Volume) {
        self.copied(bytes);
    }

    fn outcome(bytes: &u64) -> OperationOutcome {
        counted(*bytes)
    }
}

/// The offset that lseek(2) found, if there is one.
impl Reply<Option<u64>> for ReplyLseek {
    fn send(self, found: Option<u64>, _volume: &Volume) {
        match found {
            Some(offset) => self.offset(offset),
            None => self.error(Errno::ENXIO),
        }
    }
}

impl Reply<OpenReply> for ReplyOpen {
    fn send(self, opened: OpenReply, volume: &Volume) {
        volume.kernel.readahead.before_open_of(opened.ino, opened.bytes);
        self.opened(FileHandle(opened.handle), open_flags(&opened));
        if let Some(next) = opened.next {
            volume.kernel.store_next_pages(&volume.client, next);
        }
    }

    fn outcome(opened: &OpenReply) -> OperationOutcome {
        OperationOutcome { handle: Some(opened.handle), result: opened.bytes, ..OperationOutcome::default() }
    }
}

impl Reply<(Attr, OpenReply)> for ReplyCreate {
    fn send(self, (attr, opened): (Attr, OpenReply), volume: &Volume) {
        let handle = FileHandle(opened.handle);
        self.created(
            &volume.kernel.ttl,
            &convert::attr(&attr, &volume.kernel),
            GENERATION,
            handle,
            open_flags(&opened),
        );
    }

    fn outcome((attr, opened): &(Attr, OpenReply)) -> OperationOutcome {
        OperationOutcome { ino: Some(attr.ino), ..ReplyOpen::outcome(opened) }
    }
}

fn open_flags(opened: &OpenReply) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_pages);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.is_direct);
    // The kernel sends no FLUSH for a file that was not changed.
    flags.set(FopenFlags::FOPEN_NOFLUSH, !opened.may_change);
    flags
}

impl Reply<(FsStat, QuotaRoom)> for ReplyStatfs {
    fn send(self, (stat, room): (FsStat, QuotaRoom), _volume: &Volume) {
        // Capacity in blocks of 4 KiB of content: raw space, divided by the storage overhead of the root directory's
        // erasure code.
        let (k, n) = stat.profile.map_or((1, 1), |profile| (u64::from(profile.data), profile.shards() as u64));
        let blocks = |raw_bytes: u64| raw_bytes / 4096 * k / n;
        let free = blocks(stat.capacity_bytes.saturating_sub(stat.used_bytes));
        // Programs take the difference for used space. So the size shrinks if the cluster has less room than the quota.
        let (size, free) = room.bytes.map_or((blocks(stat.capacity_bytes), free), |quota| {
            let (used, free) = (quota.limit.saturating_sub(quota.free), free.min(quota.free / 4096));
            (used.div_ceil(4096) + free, free)
        });
        // Only quotas limit the number of inodes. This number of free inodes is large enough for any program.
        let unlimited = (stat.inodes + u64::from(u32::MAX), u64::from(u32::MAX));
        let (inodes, inodes_free) = room.files.map_or(unlimited, |quota| (quota.limit, quota.free));
        self.statfs(size, free, free, inodes, inodes_free, 4096, 255, 4096);
    }
}

/// The reply to getxattr(2) or listxattr(2), and the size of the program's buffer.
#[derive(Debug)]
pub struct SizedXattrReply(pub ReplyXattr, pub u32);

impl ErrorReply for SizedXattrReply {
    fn error(self, errno: Errno) {
        self.0.error(errno);
    }
}

impl Reply<Vec<u8>> for SizedXattrReply {
    fn send(self, value: Vec<u8>, _volume: &Volume) {
        match self {
            SizedXattrReply(reply, 0) => reply.size(value.len() as u32),
            SizedXattrReply(reply, size) if value.len() <= size as usize => reply.data(&value),
            SizedXattrReply(reply, _) => reply.error(Errno::ERANGE),
        }
    }

    fn outcome(value: &Vec<u8>) -> OperationOutcome {
        counted(value.len() as u64)
    }
}

/// The reply to readdir(3), filled entry by entry. If the operation is cancelled, the reply can still be sent.
#[derive(Debug)]
pub struct ListingReply<R>(Arc<Mutex<Option<R>>>);

impl<R> ListingReply<R> {
    /// Returns two references to the reply: one to send it, one to fill it.
    pub fn new(reply: R) -> (Self, Self) {
        let shared = Arc::new(Mutex::new(Some(reply)));
        (ListingReply(shared.clone()), ListingReply(shared))
    }

    /// Adds an entry. Returns true if the reply has no room for it.
    pub fn add(&self, add: impl FnOnce(&mut R) -> bool) -> bool {
        self.0.lock().as_mut().is_none_or(add)
    }

    /// Takes the reply in order to send it. Returns it only once.
    fn take(&self) -> Option<R> {
        self.0.lock().take()
    }
}

impl<R: ErrorReply> ErrorReply for ListingReply<R> {
    fn error(self, errno: Errno) {
        if let Some(reply) = self.take() {
            reply.error(errno);
        }
    }
}

impl Reply<()> for ListingReply<ReplyDirectory> {
    fn send(self, (): (), _volume: &Volume) {
        if let Some(reply) = self.take() {
            reply.ok();
        }
    }
}

impl Reply<()> for ListingReply<ReplyDirectoryPlus> {
    fn send(self, (): (), _volume: &Volume) {
        if let Some(reply) = self.take() {
            reply.ok();
        }
    }
}
