//! [`Handles`]: the open files and directories of a mount, by handle number.

mod directory;
mod recent_listings;
mod record;

pub use directory::{DOTS_END, ListingCursor, ListingPage, OpenDir, offset_after, offset_after_bytes};
pub use recent_listings::RecentListings;
pub use record::InheritedFile;

use crate::control::{ControlSession, OrderInput};
use crate::fs::caller::WriterProcesses;
use crate::journal::{JournalSlot, MountJournal, unique};
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use torchfs_core::{Error, ErrorKind, File, InodeId, Result};
use torchfs_protocol::serial::SerialMutex;

/// Each server of a mount has 2 to the power of this many numbers, so that none repeats.
const GENERATION_SHIFT: u32 = 40;

/// The open file or directory behind a handle.
#[derive(Clone, Debug)]
pub enum Handle {
    File(Arc<OpenFile>),
    Directory(Arc<OpenDir>),
    /// A file in `.torchfs`, with its content at the time of the open.
    Text(Bytes),
    /// `.torchfs/trace`.
    Trace,
    /// `.torchfs/schedule`, opened for writing.
    Schedule(Arc<OpenSchedule>),
    /// `.torchfs/control`.
    Control(Arc<ControlSession>),
    /// A file of an earlier server that was not restored. [`Handles::get`] fails for it.
    Lost,
}

/// An open file. All handles of an inode share its content. Each handle tracks its own changes, because closing one
/// must not commit what another is still writing.
#[derive(Debug)]
pub struct OpenFile {
    pub file: File,
    pub access: AccessMode,
    pub writers: WriterProcesses,
    /// Whether the kernel sends reads and writes past its pages. Only then does it name the descriptors of a writer.
    pub is_direct: bool,
    /// Whether the handle is open for reading, so that it can be mapped.
    pub is_readable: bool,
    /// Whether execve(2) has opened it. The kernel keeps such a handle while the program runs.
    pub is_executed: bool,
    /// Serializes commits. Processes that share the handle close it one after the other, and each gets the result for
    /// its own writes.
    pub commit_turn: tokio::sync::Mutex<()>,
    has_changed: AtomicBool,
    /// A commit failed, and a close(2) or fsync(2) reported it.
    has_failed: AtomicBool,
    relies_on_pages: AtomicBool,
    /// If it shows how announced files are read: the length of its file, and the bytes that the kernel has requested.
    witness: OnceLock<(u64, AtomicU64)>,
}

/// Whether a handle is open for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessMode {
    Read,
    Write,
}

/// `.torchfs/schedule`, opened for writing: an order, and the processes that wrote it since the last announcement.
#[derive(Debug)]
pub struct OpenSchedule {
    pub order: OrderInput,
    pub writers: WriterProcesses,
}

impl OpenFile {
    pub fn new(file: File, access: AccessMode) -> Self {
        OpenFile {
            file,
            access,
            writers: WriterProcesses::default(),
            is_direct: false,
            is_readable: true,
            commit_turn: tokio::sync::Mutex::default(),
            is_executed: false,
            has_changed: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            relies_on_pages: AtomicBool::new(false),
            witness: OnceLock::new(),
        }
    }

    /// The file, for a change through this handle.
    pub fn change(&self) -> &File {
        self.has_changed.store(true, Ordering::Release);
        &self.file
    }

    /// Whether this handle has changes since the start of its last commit. Resets that.
    pub fn take_changed(&self) -> bool {
        self.has_changed.swap(false, Ordering::AcqRel)
    }

    /// Whether this handle has changes that are not committed, failed commits included. Resets that.
    pub fn take_uncommitted(&self) -> bool {
        let has_failed = self.has_failed.swap(false, Ordering::AcqRel);
        self.take_changed() || has_failed
    }

    /// Call this after a failed commit. The next close(2) or fsync(2) tries again.
    pub fn commit_failed(&self) {
        self.has_failed.store(true, Ordering::Release);
    }

    /// Records that the kernel should have all pages of the file already.
    pub fn rely_on_pages(&self) {
        self.relies_on_pages.store(true, Ordering::Relaxed);
    }

    /// Whether the kernel should have had all pages. Returns true only once.
    pub fn take_reliance(&self) -> bool {
        self.relies_on_pages.load(Ordering::Relaxed) && self.relies_on_pages.swap(false, Ordering::Relaxed)
    }

    /// Counts the reads from now on.
    pub fn make_witness(&self, file_bytes: u64) {
        self.witness.get_or_init(|| (file_bytes, AtomicU64::new(0)));
    }

    pub fn note_read(&self, bytes: u64) {
        if let Some((_, read_bytes)) = self.witness.get() {
            read_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// The length of the file of a witness, and the bytes that were read of it.
    pub fn witnessed(&self) -> Option<(u64, u64)> {
        self.witness.get().map(|(file_bytes, read_bytes)| (*file_bytes, read_bytes.load(Ordering::Relaxed)))
    }
}

/// All handles of one mount.
#[derive(Debug, Default)]
pub struct Handles {
    tables: SerialMutex<HandleTables>,
    journal: Option<&'static MountJournal>,
    /// Whether any handle is lost. It spares most requests the lock.
    has_lost: AtomicBool,
}

#[derive(Debug, Default)]
struct HandleTables {
    last: u64,
    open: HashMap<u64, (Handle, Option<JournalSlot>)>,
    /// The handles of earlier servers, by the request that has opened them.
    inherited: HashMap<u64, u64>,
    /// The inode of each lost handle.
    lost: HashMap<u64, InodeId>,
}

/// The error for a request that a handle does not support.
pub fn bad_handle(number: u64) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("handle {number} does not support this operation"))
}

impl Handles {
    /// Has the handles of the journal. Its files are [lost](Handle::Lost) until they are [restored](Handles::restore).
    pub fn new(journal: Option<&'static MountJournal>) -> Self {
        let last = journal.map_or(0, MountJournal::generation) << GENERATION_SHIFT;
        let mut tables = HandleTables { last, ..HandleTables::default() };
        for slot in journal.iter().flat_map(|journal| journal.handles.occupied()) {
            let (number, ino) = (slot.get(record::NUMBER_AT), InodeId(slot.get(record::INODE_AT)));
            let handle = if record::is_directory(slot) {
                Handle::Directory(Arc::new(OpenDir { slot: slot.into(), ..OpenDir::new(ino) }))
            } else {
                tables.lost.insert(number, ino);
                Handle::Lost
            };
            tables.open.insert(number, (handle, Some(slot)));
            tables.inherited.insert(slot.get(record::REQUEST_AT), number);
        }
        Handles { has_lost: AtomicBool::new(!tables.lost.is_empty()), tables: SerialMutex::new(tables), journal }
    }

    /// How long the kernel may cache the attributes of an inode, at most `ttl`. It must ask before each read through a
    /// lost handle, or the program would find the end of the file or older bytes.
    pub fn attribute_ttl(&self, ino: InodeId, ttl: Duration) -> Duration {
        let is_lost =
            self.has_lost.load(Ordering::Acquire) && self.tables.lock().lost.values().any(|lost| *lost == ino);
        if is_lost { Duration::ZERO } else { ttl }
    }

    /// Fails for a lost handle.
    pub fn check(&self, number: u64) -> Result<()> {
        let is_lost = self.has_lost.load(Ordering::Acquire) && self.tables.lock().lost.contains_key(&number);
        if is_lost { self.get(number).map(drop) } else { Ok(()) }
    }

    fn forget_loss(&self, tables: &mut HandleTables, number: u64) {
        if !tables.lost.is_empty() && tables.lost.remove(&number).is_some() {
            self.has_lost.store(!tables.lost.is_empty(), Ordering::Release);
        }
    }

    /// Adds the handle that a request of the kernel opens, and returns its number.
    pub fn insert(&self, request: u64, handle: Handle) -> u64 {
        let mut tables = self.tables.lock();
        tables.last += 1;
        let number = tables.last;
        let slot = self.journal.and_then(|journal| record::insert(journal.handles, number, unique(request), &handle));
        tables.open.insert(number, (handle, slot));
        number
    }

    pub fn get(&self, number: u64) -> Result<Handle> {
        let tables = self.tables.lock();
        match tables.open.get(&number) {
            Some((Handle::Lost, _)) => {
                let message = "the mount was restarted, and could not restore this open file: see `torchfs recover`";
                Err(Error::new(ErrorKind::Io, message))
            }
            Some((handle, _)) => Ok(handle.clone()),
            None if number >> GENERATION_SHIFT < tables.last >> GENERATION_SHIFT => {
                Err(Error::new(ErrorKind::Stale, "the mount was restarted: open this file of .torchfs again"))
            }
            None => Err(bad_handle(number)),
        }
    }

    pub fn has(&self, number: u64) -> bool {
        self.tables.lock().open.contains_key(&number)
    }

    /// Call this when the writers of a file have changed.
    pub fn record_writers(&self, number: u64) {
        if let Some((Handle::File(open), Some(slot))) = self.tables.lock().open.get(&number) {
            record::update_writers(*slot, &open.writers);
        }
    }

    /// The files to restore. Call it before this server opens any.
    pub fn inherited_files(&self) -> Vec<InheritedFile> {
        self.tables.lock().open.values().filter_map(|(_, slot)| InheritedFile::of((*slot)?)).collect()
    }

    pub fn restore(&self, number: u64, restored: Handle) {
        let mut tables = self.tables.lock();
        self.forget_loss(&mut tables, number);
        if let Some((handle, _)) = tables.open.get_mut(&number) {
            *handle = restored;
        }
    }

    /// Removes the handle that an earlier server has opened for a request.
    pub fn remove_inherited(&self, request: u64) -> Option<Handle> {
        let number = self.tables.lock().inherited.remove(&unique(request))?;
        self.remove(number)
    }

    /// The file behind a handle.
    pub fn file(&self, number: u64) -> Result<Arc<OpenFile>> {
        match self.get(number)? {
            Handle::File(open) => Ok(open),
            _ => Err(bad_handle(number)),
        }
    }

    /// The directory behind a handle.
    pub fn dir(&self, number: u64) -> Result<Arc<OpenDir>> {
        match self.get(number)? {
            Handle::Directory(dir) => Ok(dir),
            _ => Err(bad_handle(number)),
        }
    }

    /// All files that are open for writing.
    pub fn writable_files(&self) -> Vec<Arc<OpenFile>> {
        let writable = |(handle, _): &(Handle, _)| match handle {
            Handle::File(open) if open.access == AccessMode::Write => Some(open.clone()),
            _ => None,
        };
        self.tables.lock().open.values().filter_map(writable).collect()
    }

    /// Whether the file is a running program.
    pub fn is_executed(&self, ino: InodeId) -> bool {
        let runs = |handle: &Handle| matches!(handle, Handle::File(open) if open.is_executed && open.file.ino() == ino);
        self.tables.lock().open.values().any(|(handle, _)| runs(handle))
    }

    pub fn remove(&self, number: u64) -> Option<Handle> {
        let mut tables = self.tables.lock();
        self.forget_loss(&mut tables, number);
        let (handle, slot) = tables.open.remove(&number)?;
        drop(tables);
        if let (Handle::Directory(_), Some(journal), Some(slot)) = (&handle, self.journal, slot) {
            journal.listed.release(slot);
        }
        slot.into_iter().for_each(JournalSlot::free);
        Some(handle)
    }
}
