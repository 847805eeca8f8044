//! [`InodeFiles`]: files by inode number, for a kernel that reads files without opening them.

use super::Volume;
use bytes::Bytes;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;
use torchfs_core::{File, InodeId, Result};
use torchfs_protocol::meta::Attr;
use torchfs_protocol::serial::SerialMutex;

/// Maximum number of files that stay open after a read.
const RECENT_MAX: usize = 256;

/// How long a file stays open after the last read.
const IDLE_MAX: Duration = Duration::from_secs(2);

/// The files of one mount that are read without an open.
#[derive(Debug, Default)]
pub struct InodeFiles {
    tables: SerialMutex<InodeTables>,
}

#[derive(Debug, Default)]
struct InodeTables {
    recent: HashMap<InodeId, RecentFile>,
    /// Files without a name that the kernel has not forgotten. A program may have them open.
    unlinked: HashMap<InodeId, File>,
    reads: HashMap<u64, PendingRead>,
    last_read: u64,
}

/// A file that was read recently.
#[derive(Debug)]
struct RecentFile {
    file: Arc<OnceCell<File>>,
    /// Whether the file was read from its beginning. The next read from there belongs to another program or another
    /// epoch.
    has_begun: bool,
    /// The pages that the kernel has requested since then.
    requested_bytes: u64,
    used: Instant,
}

#[derive(Debug)]
struct PendingRead {
    ino: InodeId,
    /// The kernel locks the pages of these bytes until the read is answered.
    locked: Range<u64>,
    is_outdated: bool,
}

/// A read in progress.
#[derive(Debug)]
pub struct InodeRead<'a> {
    files: &'a InodeFiles,
    number: u64,
    file: Arc<OnceCell<File>>,
}

impl InodeFiles {
    /// Begins a read. The kernel locks the pages of `locked` until it is answered.
    pub fn begin_read(&self, ino: InodeId, locked: Range<u64>) -> InodeRead<'_> {
        let mut tables = self.tables.lock();
        let file = tables.file(ino, &locked);
        tables.last_read += 1;
        let number = tables.last_read;
        tables.reads.insert(number, PendingRead { ino, locked, is_outdated: false });
        InodeRead { files: self, number, file }
    }

    /// What the kernel has requested of a file lately.
    pub fn requested_bytes(&self, ino: InodeId) -> u64 {
        self.tables.lock().recent.get(&ino).map_or(0, |recent| recent.requested_bytes)
    }

    /// Call this when a file has changed. Later reads open its new version, and reads in progress are repeated. Returns
    /// the byte ranges that these have locked.
    pub fn changed(&self, ino: InodeId) -> Vec<Range<u64>> {
        let mut tables = self.tables.lock();
        tables.recent.remove(&ino);
        let reads = tables.reads.values_mut().filter(|read| read.ino == ino);
        let outdate = |read: &mut PendingRead| {
            read.is_outdated = true;
            read.locked.clone()
        };
        reads.map(outdate).collect()
    }

    /// Call this when these attributes are sent to the kernel. Later reads return no older content.
    pub fn attributes_sent(&self, attr: &Attr) {
        let is_behind = |recent: &RecentFile| recent.file.get().is_some_and(|file| file.attr().version < attr.version);
        let must_reopen = self.tables.lock().recent.get(&attr.ino).is_some_and(is_behind);
        if must_reopen {
            self.changed(attr.ino);
        }
    }

    /// Keeps a file open that has lost its last name, until the kernel [forgets](InodeFiles::forget) it. Metadata does
    /// not delete open files.
    pub fn keep_unlinked(&self, file: File) {
        self.tables.lock().unlinked.insert(file.ino(), file);
    }

    /// Call this when the kernel has forgotten a file.
    pub fn forget(&self, ino: InodeId) {
        self.tables.lock().unlinked.remove(&ino);
    }

    /// The open file of an inode without a name.
    pub fn unlinked(&self, ino: InodeId) -> Option<File> {
        self.tables.lock().unlinked.get(&ino).cloned()
    }

    /// Closes files that were not read recently.
    pub fn close_idle(&self) {
        let mut tables = self.tables.lock();
        tables.note_pending_reads();
        tables.recent.retain(|_, recent| recent.used.elapsed() < IDLE_MAX);
    }
}

impl InodeTables {
    /// A file is in use while a read of it waits. Closing it would discard its readahead, which takes long on a slow link.
    fn note_pending_reads(&mut self) {
        for read in self.reads.values() {
            if let Some(recent) = self.recent.get_mut(&read.ino) {
                recent.used = Instant::now();
            }
        }
    }

    fn file(&mut self, ino: InodeId, read: &Range<u64>) -> Arc<OnceCell<File>> {
        let used = Instant::now();
        let is_beginning = read.start == 0;
        let requested_bytes = read.end - read.start;
        if let Some(recent) = self.recent.get_mut(&ino).filter(|recent| !(is_beginning && recent.has_begun)) {
            recent.used = used;
            recent.has_begun |= is_beginning;
            recent.requested_bytes += requested_bytes;
            return recent.file.clone();
        }
        if self.recent.len() >= RECENT_MAX {
            self.note_pending_reads();
            // Removes half of the files at once, because finding the oldest is slow.
            let mut moments: Vec<Instant> = self.recent.values().map(|recent| recent.used).collect();
            moments.sort_unstable();
            self.recent.retain(|_, recent| recent.used > moments[RECENT_MAX / 2]);
        }
        let file = Arc::<OnceCell<File>>::default();
        self.recent.insert(ino, RecentFile { file: file.clone(), has_begun: is_beginning, requested_bytes, used });
        file
    }
}

impl InodeRead<'_> {
    /// The file to read. Empty until it is open.
    pub fn file(&self) -> &OnceCell<File> {
        &self.file
    }

    /// Ends the read. Returns whether the file has not changed since it began. Later changes invalidate the locked
    /// pages too.
    pub fn end_current(self) -> bool {
        self.files.tables.lock().reads.remove(&self.number).is_some_and(|read| !read.is_outdated)
    }
}

impl Drop for InodeRead<'_> {
    fn drop(&mut self) {
        self.files.tables.lock().reads.remove(&self.number);
    }
}

impl Volume {
    /// read(2) of a file that the kernel did not open. The kernel locks the pages of `locked` until it is answered. If
    /// the file changes meanwhile, the read is repeated, because the kernel caches the result.
    pub async fn read_inode(&self, ino: InodeId, bytes: Range<u64>, locked: Range<u64>) -> Result<Bytes> {
        loop {
            let read = self.files.begin_read(ino, locked.clone());
            let data = match read.file().get_or_try_init(|| self.open_reader(ino)).await {
                Ok(file) => {
                    let size = file.attr().size;
                    let requested_bytes = self.files.requested_bytes(ino).max(bytes.end - bytes.start);
                    if let Some(position) = file.order_position() {
                        self.pages.note_read(&position, size, requested_bytes);
                    }
                    let data = file.read_at(bytes.start, (bytes.end - bytes.start) as usize).await;
                    // The kernel reports no close. Files that were read must not fill a small cache. Some readers
                    // begin at the end.
                    if requested_bytes >= size {
                        file.release_cache_entry();
                    }
                    data
                }
                Err(error) => Err(error),
            };
            if read.end_current() {
                return data;
            }
        }
    }

    /// Opens a file for its first read. This counts as an open(2), for the prefetcher too.
    pub async fn open_reader(&self, ino: InodeId) -> Result<File> {
        let file = self.open_uncounted(ino).await?;
        file.begin_reading();
        self.opens.add(1);
        Ok(file)
    }

    /// Opens a file for a request that reads none of its content.
    pub async fn open_uncounted(&self, ino: InodeId) -> Result<File> {
        match self.files.unlinked(ino) {
            Some(file) => Ok(file),
            None => self.client.vfs().reopen(ino).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(7);

    #[test]
    fn a_read_is_outdated_after_a_change_and_the_next_one_reopens_the_file() {
        let files = InodeFiles::default();
        let (first, other) = (files.begin_read(INO, 0..4096), files.begin_read(InodeId(8), 0..10));
        let second = files.begin_read(INO, 8192..12288);
        assert!(std::ptr::eq(first.file(), second.file()), "the file is open once");
        let mut locked = files.changed(INO);
        locked.sort_unstable_by_key(|range| range.start);
        assert_eq!(locked, [0..4096, 8192..12288]);
        let third = files.begin_read(INO, 8192..12288);
        assert!(!std::ptr::eq(second.file(), third.file()));
        assert_eq!([first, second, third, other].map(InodeRead::end_current), [false, false, true, true]);
        assert!(files.changed(INO).is_empty(), "no read is in progress");
    }

    #[test]
    fn a_file_stays_open_while_a_read_of_it_waits() {
        let files = InodeFiles::default();
        let waiting = files.begin_read(INO, 0..4096);
        drop(files.begin_read(InodeId(8), 0..4096));
        files.tables.lock().recent.values_mut().for_each(|recent| recent.used -= IDLE_MAX);
        files.close_idle();
        assert_eq!(files.tables.lock().recent.keys().collect::<Vec<_>>(), [&INO]);
        (100..1000).for_each(|ino| drop(files.begin_read(InodeId(ino), 0..4096)));
        assert!(std::ptr::eq(waiting.file(), files.begin_read(INO, 4096..8192).file()));
    }

    #[test]
    fn each_read_from_the_beginning_is_an_open_and_few_files_stay_open() {
        let files = InodeFiles::default();
        let cell = |ino, start| files.begin_read(InodeId(ino), start..start + 10).file.clone();
        let first = cell(1, 10);
        assert!(Arc::ptr_eq(&first, &cell(1, 0)), "the kernel reads ahead in any order");
        let again = cell(1, 0);
        assert!(!Arc::ptr_eq(&first, &again) && Arc::ptr_eq(&again, &cell(1, 10)));
        (2..1000).for_each(|ino| drop(cell(ino, 0)));
        assert!((1..=RECENT_MAX).contains(&files.tables.lock().recent.len()));
        assert!(files.tables.lock().reads.is_empty());
    }
}
