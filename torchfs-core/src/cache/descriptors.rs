//! [`Descriptors`]: the content files of a cache that are open. Their number is bounded, however many files readers have
//! open: the others are opened again when they are read.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

/// The cache takes at most this part of the descriptors of the process.
const LIMIT_PART: usize = 4;

/// Most open files in any case. Opening a file again takes a few microseconds.
const OPEN_MAX: usize = 4096;

/// Open files, by name.
#[derive(Debug)]
pub(super) struct Descriptors {
    /// The files, and the name of the one that was closed last to make room.
    open: Mutex<(BTreeMap<u64, Arc<File>>, u64)>,
    open_max: usize,
}

impl Descriptors {
    /// For a process that may have `limit` descriptors.
    pub fn new(limit: usize) -> Self {
        Descriptors { open: Mutex::default(), open_max: (limit / LIMIT_PART).clamp(1, OPEN_MAX) }
    }

    pub fn get(&self, name: u64) -> Option<Arc<File>> {
        self.open.lock().0.get(&name).cloned()
    }

    /// Keeps a file open. If there are too many, others are closed in turn.
    pub fn insert(&self, name: u64, file: File) -> Arc<File> {
        let (open, closed) = &mut *self.open.lock();
        if open.len() >= self.open_max {
            *closed = open.range(*closed..).chain(&*open).next().map_or(0, |(&name, _)| name);
            open.remove(closed);
            *closed += 1;
        }
        open.entry(name).or_insert_with(|| Arc::new(file)).clone()
    }

    /// The file is closed when the result is dropped.
    pub fn close(&self, name: u64) -> Option<Arc<File>> {
        self.open.lock().0.remove(&name)
    }

    /// Returns whether any file was open.
    pub fn close_all(&self) -> bool {
        let closed = std::mem::take(&mut self.open.lock().0);
        !closed.is_empty()
    }
}
