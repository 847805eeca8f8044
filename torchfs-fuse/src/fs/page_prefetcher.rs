//! Stores the next files of an announced order in the kernel's page cache before they are read.
//!
//! The kernel does not report reads from the page cache. So some files, the *marks*, are not stored. The kernel requests them,
//! which shows the position of the reader. They are also the witnesses of a [`PreloadTrial`].

use crate::fs::kernel_cache::is_small;
use crate::fs::preload_trial::{PreloadTrial, WITNESS_INTERVAL};
use crate::fs::volume::Volume;
use crate::fs::volume::inode_files::AnnouncedRead;
use futures::FutureExt;
use futures::future::join_all;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::task::spawn_blocking;
use torchfs_core::policy::DataFile;
use torchfs_core::{File, InodeId};

/// Maximum number of files between the reader and the last stored one. Two of them are marks.
const WINDOW_FILES_MAX: usize = 2 * WITNESS_INTERVAL as usize;

/// The window is this part of the files that were read in order. A reader that stops leaves it unread.
const WINDOW_PART: usize = 8;

/// Number of threads that store files. One alone is slower than a reader that does not compute.
const THREADS: usize = 2;

/// The files of the reader, from its last known position on.
#[derive(Debug, Default)]
struct PrefetchWindow {
    files: VecDeque<WindowFile>,
    /// The file after the window.
    next: Option<DataFile>,
    /// Number of files added since the last mark.
    since_mark: usize,
    /// Number of files passed since the last witness that was not read whole.
    run_files: usize,
    trial: PreloadTrial,
}

#[derive(Clone, Copy, Debug)]
struct WindowFile {
    ino: InodeId,
    bytes: u64,
    is_stored: bool,
}

impl PrefetchWindow {
    /// Advances the window to the last file that was read, and judges the witnesses before it.
    fn follow(&mut self, read: AnnouncedRead, requested_bytes: impl Fn(InodeId) -> u64) {
        let current = WindowFile { ino: read.ino, bytes: read.file_bytes, is_stored: false };
        if !self.files.iter().any(|file| file.ino == read.ino) {
            let next = self.next.replace(read.next).filter(|next| next.key.ino != read.ino);
            self.files.extend(next.map(|next| WindowFile { ino: next.key.ino, bytes: next.bytes, is_stored: false }));
            self.files.push_back(current);
            self.since_mark = 0;
        }

        while let Some(&passed) = self.files.front().filter(|file| file.ino != read.ino) {
            self.files.pop_front();
            let is_whole = passed.is_stored || self.trial.note_witness(passed.bytes, requested_bytes(passed.ino));
            self.run_files = if is_whole { self.run_files + 1 } else { 0 };
        }
    }

    fn mark_interval(&self) -> usize {
        (self.run_files / WINDOW_PART).min(WINDOW_FILES_MAX) / 2
    }

    /// Whether the window has room for a batch of files. The first one in it is being read.
    fn is_due(&self) -> bool {
        self.mark_interval() > 1 && self.files.len() <= self.mark_interval() + 1
    }

    /// The next file, if it may be added.
    fn admitted(&self) -> Option<DataFile> {
        self.next.filter(|next| self.files.len() <= 2 * self.mark_interval() && self.trial.admits(next.bytes))
    }

    /// Adds a file. `next` is the file after it. Returns whether to store the file.
    fn push(&mut self, file: DataFile, next: Option<DataFile>) -> bool {
        let is_stored = self.since_mark != 0 && is_small(file.bytes);
        self.files.push_back(WindowFile { ino: file.key.ino, bytes: file.bytes, is_stored });
        self.next = next;
        self.since_mark = if self.since_mark + 1 < self.mark_interval() { self.since_mark + 1 } else { 0 };
        is_stored
    }
}

/// Runs until it is dropped.
pub async fn run(volume: &Arc<Volume>) {
    let (mut reads, mut window) = (volume.files.announced_reads(), PrefetchWindow::default());
    while reads.changed().await.is_ok() {
        let Some(read) = *reads.borrow_and_update() else { continue };
        window.follow(read, |ino| volume.files.requested_bytes(ino));
        if !window.is_due() {
            continue;
        }
        let (files, taken) = (Arc::new(volume.open_ahead(&mut window)), Arc::new(AtomicUsize::new(0)));
        // Blocking threads, because the kernel waits for reads of the same pages. They panic only if the mount has a
        // bug.
        join_all([(); THREADS].map(|()| {
            let (volume, files, taken) = (volume.clone(), files.clone(), taken.clone());
            spawn_blocking(move || {
                while let Some((file, open)) = files.get(taken.fetch_add(1, Ordering::Relaxed)) {
                    if volume.kernel.store_pages(open, *file) {
                        open.release_cache_entry();
                    }
                }
            })
        }))
        .await;
    }
}

impl Volume {
    /// Opens files until the window is full or a file is not available at once. Each counts as opened. Returns the
    /// files to store, without those that the reader has requested meanwhile.
    fn open_ahead(&self, window: &mut PrefetchWindow) -> Vec<(DataFile, File)> {
        let mut stored = Vec::new();
        while let Some(file) = window.admitted() {
            let (ahead, is_read) = self.files.open_ahead(file.key.ino);
            let opened = ahead.get_or_try_init(|| self.open_reader(file.key.ino)).now_or_never();
            let Some(Ok(open)) = opened else { break };
            if window.push(file, open.next_announced()) && !is_read {
                stored.push((file, open.clone()));
            }
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use torchfs_core::{FileKey, Version};

    const FILE_BYTES: u64 = 100;

    fn file(number: u64) -> DataFile {
        DataFile { key: FileKey { ino: InodeId(number), version: Version(1) }, bytes: FILE_BYTES }
    }

    /// A reader takes some files of an order. Returns those that it has requested, and those that were stored.
    fn read(numbers: impl Iterator<Item = u64>) -> (HashSet<u64>, HashSet<u64>) {
        let mut window = PrefetchWindow::default();
        let mut requested = HashSet::new();
        let mut stored = HashSet::new();
        for number in numbers {
            if stored.contains(&number) {
                continue;
            }
            requested.insert(number);
            let read = AnnouncedRead { ino: InodeId(number), file_bytes: FILE_BYTES, next: file(number + 1) };
            window.follow(read, |ino| if requested.contains(&ino.0) { FILE_BYTES } else { 0 });
            if !window.is_due() {
                continue;
            }
            while let Some(next) = window.admitted() {
                if window.push(next, Some(file(next.key.ino.0 + 1))) {
                    stored.insert(next.key.ino.0);
                }
            }
        }
        (requested, stored)
    }

    #[test]
    fn a_reader_in_order_soon_requests_only_the_marks_and_leaves_few_files_unread() {
        for count in [1, 40, 100, 300, 1000, 10_000] {
            let (requested, stored) = read(0..count);
            let unread = stored.iter().filter(|&&number| number >= count).count();
            assert!(unread <= WINDOW_FILES_MAX.min(count as usize / WINDOW_PART), "{unread} after {count}");
            let late = requested.iter().filter(|&&number| number >= 600).count() as u64;
            assert!(late <= count.saturating_sub(600).div_ceil(WITNESS_INTERVAL.into()), "{late} of {count}");
        }
    }

    #[test]
    fn a_reader_that_begins_to_skip_files_gets_few_of_them_stored() {
        for period in [2, 3, 4, 8] {
            let is_read = |number: &u64| *number < 1000 || !number.is_multiple_of(period);
            let (_, stored) = read((0..10_000).filter(is_read));
            let unread = stored.iter().filter(|number| !is_read(number)).count();
            assert!(unread <= 2 * WINDOW_FILES_MAX, "{unread} with the period {period}");
        }
    }
}
