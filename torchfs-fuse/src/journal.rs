//! [`MountJournal`]: what the next server of a mount must know, in memory that outlives this process.
//!
//! The rule: each record is complete before the kernel gets the reply, and stays at least until then. The process may
//! die between any two instructions. docs/internals/mount-journal.md has the format.

mod crash_points;
mod file_logs;
mod listed_names;
mod locks;
mod requests;
mod slots;

pub(crate) use crash_points::crash_point;
pub(crate) use file_logs::{FileChange, FileLogs, InheritedLog};
pub(crate) use requests::{RepeatableRequest, RequestRecord, is_resent, unique};
pub(crate) use slots::{JournalSlot, SlotTable};

use listed_names::ListedNames;
use locks::LockRecords;
use requests::RequestRecords;
use rustix::fs::{MemfdFlags, ftruncate, memfd_create};
use rustix::process::{Resource, getrlimit};
use std::fmt;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime};
use torchfs_core::client::MarkMirror;
use torchfs_core::{Client, ClientId, ClusterId, Error, ErrorKind, InodeId, IoContext, MemoryUse, Result};
use torchfs_protocol::meta::ClientIdentity;

/// The formats that this program reads. It writes the last.
pub const JOURNAL_FORMATS: [u64; 1] = [1];

const MAGIC: u64 = u64::from_le_bytes(*b"TFSMOUNT");

/// The words of the header.
const MAGIC_AT: usize = 0;
const FORMAT_AT: usize = 1;
const GENERATION_AT: usize = 2;
const CLIENT_AT: usize = 3;
const BEGAN_AT: usize = 4;
const CLUSTER_AT: usize = 5;
const ROOT_AT: usize = 7;

/// The word in the slot of the first connection that has the end of the ring of listed names.
const RING_END_AT: usize = 3;

/// Where the file has the copy of the dirty marker: between the tables and the first log.
const MARK_OFFSET: u64 = 1 << 39;

/// The number of slots of each table, and their words. Only slots that were used take memory.
const TABLES: [(usize, usize); 6] = [(3, 8), (1 << 28, 2), (1 << 23, 8), (1 << 20, 8), (1 << 22, 8), (1 << 20, 8)];

/// The journal of one mount. A process has one until it ends.
pub struct MountJournal {
    file: &'static File,
    header: JournalSlot,
    generation: u64,
    /// What was agreed with the kernel, for the files and for `.torchfs`.
    pub(crate) connections: [JournalSlot; 2],
    pub(crate) inodes: &'static SlotTable,
    pub(crate) handles: &'static SlotTable,
    pub(crate) requests: RequestRecords,
    pub(crate) locks: LockRecords,
    pub(crate) logs: FileLogs,
    pub(crate) listed: ListedNames,
}

impl MountJournal {
    /// The journal of a new mount. Fails if a limit of the process does not allow it.
    pub fn create() -> Result<&'static MountJournal> {
        if getrlimit(Resource::Fsize).current.is_some() {
            return Err(Error::new(ErrorKind::FileTooLarge, "its journal needs an unlimited `ulimit -f`"));
        }
        let file = memfd_create("torchfs-journal", MemfdFlags::CLOEXEC).io(|| "create its journal")?;
        ftruncate(&file, slots::bytes_of(&TABLES) as u64).io(|| "create its journal")?;
        let journal = MountJournal::map(file, |_| Ok(0))?;
        let began = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        journal.header.set(FORMAT_AT, JOURNAL_FORMATS[JOURNAL_FORMATS.len() - 1]);
        journal.header.set(CLIENT_AT, ClientId::random().0);
        journal.header.set(BEGAN_AT, began.as_nanos() as u64);
        journal.header.set(MAGIC_AT, MAGIC);
        Ok(journal)
    }

    /// The journal of earlier servers, all of which have ended.
    /// Fails with `Protocol` for a format that this program does not read. The journal is then unchanged.
    pub fn inherit(file: OwnedFd) -> Result<&'static MountJournal> {
        MountJournal::map(file, |header| {
            let format = header.get(FORMAT_AT);
            if header.get(MAGIC_AT) != MAGIC || !JOURNAL_FORMATS.contains(&format) {
                let message = format!("the journal of the mount has format {format}, which this program cannot read");
                return Err(Error::new(ErrorKind::Protocol, message));
            }
            header.set(GENERATION_AT, header.get(GENERATION_AT) + 1);
            Ok(header.get(GENERATION_AT))
        })
    }

    fn map(file: OwnedFd, generation: impl FnOnce(JournalSlot) -> Result<u64>) -> Result<&'static MountJournal> {
        let file: &'static File = Box::leak(Box::new(file.into()));
        let [fixed, inodes, handles, requests, locks, logs] = slots::map(file, TABLES).io(|| "map its journal")?;
        let generation = generation(fixed.at(0))?;
        [inodes, handles, requests, locks, logs].iter().for_each(|table| table.find_free_slots());
        crash_points::start(generation);
        Ok(Box::leak(Box::new(MountJournal {
            file,
            header: fixed.at(0),
            generation,
            connections: [fixed.at(1), fixed.at(2)],
            inodes,
            handles,
            requests: RequestRecords::new(requests),
            locks: LockRecords::new(locks),
            logs: FileLogs::new(logs, file),
            listed: ListedNames { file, ring_end: fixed.at(1).word(RING_END_AT) },
        })))
    }

    /// The client of this process.
    pub fn identity(&self) -> ClientIdentity {
        ClientIdentity { client: ClientId(self.header.get(CLIENT_AT)), generation: self.generation }
    }

    /// The mounted directory, once a server has connected.
    pub fn root(&self) -> Option<InodeId> {
        Some(InodeId(self.header.get(ROOT_AT))).filter(|ino| ino.0 != 0)
    }

    /// The cluster, once a server has connected.
    pub fn cluster(&self) -> ClusterId {
        ClusterId(u128::from(self.header.get(CLUSTER_AT + 1)) << 64 | u128::from(self.header.get(CLUSTER_AT)))
    }

    /// When the first server began.
    pub fn began(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_nanos(self.header.get(BEGAN_AT))
    }

    /// The number of earlier servers.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.generation > 0
    }

    /// Records the commits and locks of a client from now on.
    pub(crate) fn attach(&'static self, client: &Client) {
        let cluster = client.cluster_id().map_or(0, |cluster| cluster.0);
        let words = [(CLUSTER_AT, cluster as u64), (CLUSTER_AT + 1, (cluster >> 64) as u64)];
        words.iter().for_each(|&(at, word)| self.header.set(at, word));
        self.header.set(ROOT_AT, client.vfs().cluster_inode(InodeId::ROOT).0);
        self.logs.set_limit(client.memory().share_bytes(MemoryUse::Journal));
        client.vfs().set_commit_witness(&self.logs);
        client.namespace().locks().set_witness(&self.locks);
    }
}

impl MarkMirror for MountJournal {
    fn store_mark(&self, page: &[u8]) {
        if let Err(error) = self.file.write_all_at(page, MARK_OFFSET) {
            tracing::warn!("only the cache disk has the dirty marker of the write-back queue: {error}");
        }
    }

    fn load_mark(&self, page: &mut [u8]) {
        // The file ends before it if no server has stored one.
        let _ = self.file.read_exact_at(page, MARK_OFFSET);
    }
}

impl AsFd for MountJournal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl fmt::Debug for MountJournal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MountJournal").field("generation", &self.generation).finish_non_exhaustive()
    }
}
