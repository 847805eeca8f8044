//! [`TracedOpens`]: the files that were opened for reading in a trace, with times and epochs.
//!
//! A trace does not show epochs, only repeated opens. An epoch begins with an open of a file that was already opened in
//! the previous epoch, if two conditions hold: of the different files in the 4 opens from there on, three quarters were
//! opened in the previous epoch, and of those in 16 opens, one quarter.
//! - A label file that every worker opens does not begin an epoch. Neither does a program that opens each file twice in
//!   a row.
//! - Workers that still finish an epoch while others begin the next are counted with the next.
//! - If a trace begins within the last quarter of an epoch, that part may be counted with the following epoch.
//! - If a trace ends within the first 15 opens of an epoch, they are counted with the previous epoch.

use crate::format::TraceReader;
use crate::inode_paths::InodePaths;
use crate::operation::{OperationRecord, TraceItem, TracedOp};
use crate::simulation::Workload;
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::io::Read;
use std::ops::Range;
use std::time::Duration;
use torchfs_core::policy::{DataFile, Dataset};
use torchfs_core::{Error, ErrorKind, FileKey, InodeId, Result, Version};

/// The conditions for a new epoch: for this many opens, how many quarters of the different files were opened before.
const COME_AGAIN: [(usize, usize); 2] = [(4, 3), (16, 1)];

/// Number of recent reads per handle. Readahead of the kernel may be answered in any order.
const RECENT: usize = 8;

/// A file that was opened for reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenedFile {
    /// Its inode number.
    pub ino: InodeId,
    /// Its path from the root of the mount, if all its names are known.
    pub path: Option<Vec<u8>>,
    /// Its size at the last open.
    pub bytes: u64,
    /// Number of opens.
    pub opens: u64,
    /// Bytes read from it through the mount's process.
    pub read_bytes: u64,
}

/// One open for reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TracedOpen {
    /// The time.
    pub began: Duration,
    /// The index of the file.
    pub file: u32,
    /// The size of the file.
    pub bytes: u64,
    /// Bytes read through this handle, without those that the kernel answered itself.
    pub read_bytes: u64,
}

/// The pattern in which files were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ReadPattern {
    /// Number of reads, of all handles.
    pub reads: u64,
    /// Reads that began at the start of the file, or next to a recent read of the same handle.
    pub sequential: u64,
}

/// All opens for reading, sorted by time.
#[derive(Clone, Debug, Default)]
pub struct TracedOpens {
    /// The files, in the order of their first open.
    pub files: Vec<OpenedFile>,
    /// The opens.
    pub opens: Vec<TracedOpen>,
    /// The read pattern of all files.
    pub pattern: ReadPattern,
}

/// Collects [`TracedOpens`].
#[derive(Debug, Default)]
pub(super) struct OpensCollector {
    names: InodePaths,
    index: HashMap<InodeId, u32>,
    handles: HashMap<u64, HandleReads>,
    opens: TracedOpens,
}

#[derive(Debug, Default)]
struct HandleReads {
    /// The index of the open, if it was for reading.
    open: Option<usize>,
    recent: [Range<u64>; RECENT],
    next: usize,
}

impl HandleReads {
    /// Whether the read begins at 0 or touches a recent one.
    fn is_sequential(&mut self, read: Range<u64>) -> bool {
        let meets = |other: &Range<u64>| !other.is_empty() && (other.end == read.start || other.start == read.end);
        let is_sequential = read.start == 0 || self.recent.iter().any(meets);
        self.recent[self.next] = read;
        self.next = (self.next + 1) % RECENT;
        is_sequential
    }
}

impl OpensCollector {
    pub(super) fn add(&mut self, item: &TraceItem) {
        match item {
            TraceItem::Name { ino, parent, name } => self.names.add(*ino, *parent, name.clone()),
            TraceItem::Op(record) if record.errno == 0 => self.add_op(record),
            TraceItem::Op(_) | TraceItem::Mark(_) | TraceItem::Lost(_) => {}
        }
    }

    fn add_op(&mut self, record: &OperationRecord) {
        match record.op {
            TracedOp::Open => self.open(record),
            TracedOp::Read => self.read(record),
            TracedOp::Release => drop(self.handles.remove(&record.handle)),
            _ => {}
        }
    }

    fn open(&mut self, record: &OperationRecord) {
        let TracedOpens { files, opens, .. } = &mut self.opens;
        let file = *self.index.entry(record.ino).or_insert_with(|| {
            files.push(OpenedFile { ino: record.ino, path: None, bytes: 0, opens: 0, read_bytes: 0 });
            files.len() as u32 - 1
        });
        files[file as usize].bytes = record.result;
        files[file as usize].opens += 1;
        self.handles.insert(record.handle, HandleReads { open: Some(opens.len()), ..HandleReads::default() });
        opens.push(TracedOpen { began: record.began, file, bytes: record.result, read_bytes: 0 });
    }

    fn read(&mut self, record: &OperationRecord) {
        let handle = self.handles.entry(record.handle).or_default();
        let is_sequential = handle.is_sequential(record.offset..record.offset.saturating_add(record.result));
        self.opens.pattern.reads += 1;
        self.opens.pattern.sequential += u64::from(is_sequential);
        if let Some(open) = handle.open.and_then(|at| self.opens.opens.get_mut(at)) {
            let file = &mut self.opens.files[open.file as usize];
            open.read_bytes = open.read_bytes.saturating_add(record.result);
            file.read_bytes = file.read_bytes.saturating_add(record.result);
        }
    }

    pub(super) fn finish(self) -> TracedOpens {
        let mut opens = self.opens;
        opens.opens.sort_by_key(|open| open.began);
        for file in &mut opens.files {
            file.path = self.names.path(file.ino);
        }
        opens
    }
}

impl TracedOpens {
    /// Collects the opens of a trace.
    pub fn read(source: impl Read) -> Result<TracedOpens> {
        let mut reader = TraceReader::new(source)?;
        let mut collector = OpensCollector::default();
        while let Some(item) = reader.next()? {
            collector.add(&item);
        }
        Ok(collector.finish())
    }

    /// Returns the range of opens of each epoch.
    pub fn epochs(&self) -> Vec<Range<usize>> {
        let (mut epochs, mut first) = (Vec::new(), 0);
        let (mut before, mut seen) = (HashSet::new(), HashSet::new());
        for (at, open) in self.opens.iter().enumerate() {
            if seen.contains(&open.file) && self.come_again(at, &seen) {
                epochs.push(first..at);
                first = at;
                before = std::mem::take(&mut seen);
            }
            // A worker that finishes the previous epoch opens files that were not opened in it yet. They are opened in
            // this epoch too.
            let is_late = (at - first) * 4 < before.len() && !before.contains(&open.file);
            if !is_late {
                seen.insert(open.file);
            }
        }
        if first < self.opens.len() {
            epochs.push(first..self.opens.len());
        }
        epochs
    }

    /// Whether the files opened from here on were opened before.
    fn come_again(&self, at: usize, seen: &HashSet<u32>) -> bool {
        // The last few opens of a trace prove nothing, unless epochs are that short.
        let is_enough = self.opens.len() - at >= COME_AGAIN[1].0.min(seen.len());
        is_enough
            && COME_AGAIN.into_iter().all(|(opens, quarters)| {
                let ahead: HashSet<u32> = self.opens[at..].iter().take(opens).map(|open| open.file).collect();
                ahead.intersection(seen).count() * 4 >= ahead.len() * quarters
            })
    }

    /// Converts the opens for the simulator. Its listing is sorted by path, and files without a path come last.
    /// Fails with `InvalidInput` if no file was opened for reading, or if there are more files than a [`Dataset`] can
    /// have.
    pub fn workload(&self) -> Result<Workload> {
        if self.opens.is_empty() {
            let message = "the trace has no open for reading: record while files are read";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let mut listing: Vec<u32> = (0..self.files.len() as u32).collect();
        let file = |at: u32| &self.files[at as usize];
        listing.sort_by_key(|&at| (file(at).path.is_none(), &file(at).path));
        let mut place = vec![0; listing.len()];
        listing.iter().zip(0..).for_each(|(&at, to)| place[at as usize] = to);
        let key = |ino| FileKey { ino, version: Version(1) };
        let files = listing.iter().map(|&at| DataFile { key: key(file(at).ino), bytes: file(at).bytes });
        let dataset = Dataset::new(files.collect())?;
        let order = |epoch: Range<usize>| self.opens[epoch].iter().map(|open| place[open.file as usize]).collect();
        Workload::of_orders(dataset, self.epochs().into_iter().map(order).collect())
    }
}

#[cfg(test)]
#[path = "opens_test.rs"]
mod tests;
