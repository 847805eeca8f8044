//! [`ReplayPlan`]: the steps of a replay, with their times and threads. It consists of opens for reading, their reads and
//! their closes. Nothing is modified.
//!
//! One thread repeats the steps of a recorded thread in the same order and with the same pauses. So a reader that
//! worked between two reads works as long again, however fast the storage is. Recorded threads that never ran at the
//! same time, like the workers of successive epochs, share one thread. So they run one after the other at any speed.

use crate::format::TraceReader;
use crate::inode_paths::InodePaths;
use crate::operation::{OperationRecord, TraceItem, TracedOp};
use std::collections::{BTreeMap, HashMap};
use std::io::Read;
use std::time::Duration;
use torchfs_core::{InodeId, Result};

/// Maximum number of threads. Further recorded threads share them.
const LANES_MAX: usize = 512;

/// A file to open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFile {
    /// Its inode number in the trace.
    pub ino: InodeId,
    /// Its path from the root of the mount.
    pub path: Option<Vec<u8>>,
    /// Its maximum size in the trace.
    pub bytes: u64,
}

/// The action of a step. Every open has its own handle number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplayAction {
    /// Opens a file for reading.
    Open {
        /// The new handle.
        handle: u32,
        /// The index of the file.
        file: u32,
    },
    /// Reads from an open file.
    Read {
        /// The handle.
        handle: u32,
        /// The offset.
        offset: u64,
        /// Number of bytes.
        len: u64,
    },
    /// Closes a file.
    Close {
        /// The handle.
        handle: u32,
    },
}

/// One step of a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayStep {
    /// The pause since the end of the previous step. For the first step, since the beginning of the replay.
    pub gap: Duration,
    /// The action.
    pub action: ReplayAction,
}

/// Recorded operations that a replay leaves out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SkippedOperations {
    /// Reads of files that were already open when the trace began, or were opened for writing.
    pub reads: u64,
    /// Opens that failed.
    pub failed_opens: u64,
    /// Files that were created or opened for writing.
    pub writers: u64,
}

/// The files and steps of a replay.
#[derive(Clone, Debug, Default)]
pub struct ReplayPlan {
    /// The files, in the order of their first open.
    pub files: Vec<PlannedFile>,
    /// The steps of each thread.
    pub lanes: Vec<Vec<ReplayStep>>,
    /// Number of opens.
    pub opens: u64,
    /// Number of opens with at least one read.
    pub opens_read: u64,
    /// Total bytes of all reads.
    pub read_bytes: u64,
    /// Operations that are not replayed.
    pub left_out: SkippedOperations,
}

/// An action with its recorded times.
#[derive(Clone, Copy, Debug)]
struct PlannedEvent {
    began: Duration,
    ended: Duration,
    action: ReplayAction,
}

/// An open file of the trace.
#[derive(Clone, Copy, Debug)]
struct OpenHandle {
    handle: u32,
    thread: u32,
    is_read: bool,
}

#[derive(Debug, Default)]
struct ReplayPlanner {
    plan: ReplayPlan,
    names: InodePaths,
    files: HashMap<InodeId, u32>,
    open: HashMap<u64, OpenHandle>,
    threads: BTreeMap<u32, Vec<PlannedEvent>>,
}

impl ReplayPlan {
    /// Plans the replay of a trace.
    pub fn read(source: impl Read) -> Result<ReplayPlan> {
        let mut reader = TraceReader::new(source)?;
        let mut planner = ReplayPlanner::default();
        while let Some(item) = reader.next()? {
            match item {
                TraceItem::Name { ino, parent, name } => planner.names.add(ino, parent, name),
                TraceItem::Op(record) => planner.add(&record),
                TraceItem::Mark(_) | TraceItem::Lost(_) => {}
            }
        }
        Ok(planner.finish())
    }
}

impl ReplayPlanner {
    fn add(&mut self, record: &OperationRecord) {
        match (record.op, record.errno) {
            (TracedOp::Open, 0) => self.open(record),
            (TracedOp::Open, _) => self.plan.left_out.failed_opens += 1,
            (TracedOp::OpenWrite | TracedOp::Create, 0) => self.plan.left_out.writers += 1,
            (TracedOp::Read, 0) => self.read(record),
            (TracedOp::Release, _) => {
                if let Some(open) = self.open.remove(&record.handle) {
                    self.event(open.thread, record, ReplayAction::Close { handle: open.handle });
                }
            }
            _ => {}
        }
    }

    fn open(&mut self, record: &OperationRecord) {
        let files = &mut self.plan.files;
        let file = *self.files.entry(record.ino).or_insert_with(|| {
            files.push(PlannedFile { ino: record.ino, path: None, bytes: 0 });
            files.len() as u32 - 1
        });
        let planned = &mut files[file as usize];
        planned.bytes = planned.bytes.max(record.result);
        let (handle, thread) = (self.plan.opens as u32, record.thread);
        self.plan.opens += 1;
        self.open.insert(record.handle, OpenHandle { handle, thread, is_read: false });
        self.event(thread, record, ReplayAction::Open { handle, file });
    }

    fn read(&mut self, record: &OperationRecord) {
        let Some(open) = self.open.get_mut(&record.handle) else {
            self.plan.left_out.reads += 1;
            return;
        };
        self.plan.opens_read += u64::from(!std::mem::replace(&mut open.is_read, true));
        self.plan.read_bytes = self.plan.read_bytes.saturating_add(record.result);
        // The thread that opened the file also waits for the kernel's readahead.
        let (thread, handle) = (open.thread, open.handle);
        self.event(thread, record, ReplayAction::Read { handle, offset: record.offset, len: record.len });
    }

    fn event(&mut self, thread: u32, record: &OperationRecord, action: ReplayAction) {
        let event = PlannedEvent { began: record.began, ended: record.ended(), action };
        self.threads.entry(thread).or_default().push(event);
    }

    fn finish(mut self) -> ReplayPlan {
        for file in &mut self.plan.files {
            file.path = self.names.path(file.ino);
        }
        let mut threads: Vec<Vec<PlannedEvent>> = self.threads.into_values().collect();
        // An open is answered before its first read begins, so sorting by start keeps the order.
        threads.iter_mut().for_each(|events| events.sort_by_key(|event| event.began));
        threads.sort_by_key(|events| events[0].began);
        let began = threads.first().map_or(Duration::ZERO, |events| events[0].began);
        let lanes = shared_lanes(threads).into_iter();
        self.plan.lanes = lanes.map(|events| steps(&events, began)).collect();
        self.plan
    }
}

/// Appends each thread to one that had ended when it began, if there is one.
fn shared_lanes(threads: Vec<Vec<PlannedEvent>>) -> Vec<Vec<PlannedEvent>> {
    let mut lanes: Vec<Vec<PlannedEvent>> = Vec::new();
    let end_of = |lane: &Vec<PlannedEvent>| lane.last().map_or(Duration::ZERO, |event| event.began);
    for events in threads {
        let earliest = (0..lanes.len()).min_by_key(|&lane| end_of(&lanes[lane]));
        let behind = earliest.filter(|&lane| end_of(&lanes[lane]) <= events[0].began || lanes.len() == LANES_MAX);
        match behind {
            Some(lane) => lanes[lane].extend(events),
            None => lanes.push(events),
        }
    }
    lanes
}

fn steps(events: &[PlannedEvent], began: Duration) -> Vec<ReplayStep> {
    let mut ended = began;
    let mut step = |event: &PlannedEvent| {
        let gap = event.began.saturating_sub(ended);
        ended = ended.max(event.ended);
        ReplayStep { gap, action: event.action }
    };
    events.iter().map(&mut step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::TraceEncoder;
    use std::time::SystemTime;
    use torchfs_protocol::meta::Name;

    fn plan(items: &[TraceItem]) -> ReplayPlan {
        let mut encoder = TraceEncoder::new(SystemTime::UNIX_EPOCH);
        items.iter().for_each(|item| encoder.add(item));
        ReplayPlan::read(encoder.take().as_slice()).expect("reads")
    }

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// An operation that takes a millisecond.
    fn op(op: TracedOp, thread: u32, began: u64, handle: u64) -> TraceItem {
        let (began, took, ino) = (ms(began), ms(1), InodeId(handle));
        TraceItem::Op(OperationRecord {
            began,
            took,
            thread,
            ino,
            handle,
            len: 4096,
            result: 100,
            ..OperationRecord::of(op)
        })
    }

    #[test]
    fn a_thread_waits_as_long_between_its_steps_as_it_did() {
        let name = Name::new("a").expect("a name");
        let made = plan(&[
            TraceItem::Name { ino: InodeId(7), parent: InodeId::ROOT, name },
            op(TracedOp::Open, 3, 50, 7),
            op(TracedOp::Read, 0, 51, 7),
            op(TracedOp::Release, 0, 60, 7),
            op(TracedOp::Open, 3, 90, 8),
            op(TracedOp::Read, 3, 95, 99),
            op(TracedOp::Create, 3, 96, 100),
        ]);
        let file = |ino, path: Option<&str>| PlannedFile { ino: InodeId(ino), path: path.map(Into::into), bytes: 100 };
        assert_eq!(made.files, [file(7, Some("/a")), file(8, None)]);
        let steps = [
            ReplayStep { gap: ms(0), action: ReplayAction::Open { handle: 0, file: 0 } },
            ReplayStep { gap: ms(0), action: ReplayAction::Read { handle: 0, offset: 0, len: 4096 } },
            ReplayStep { gap: ms(8), action: ReplayAction::Close { handle: 0 } },
            ReplayStep { gap: ms(29), action: ReplayAction::Open { handle: 1, file: 1 } },
        ];
        assert_eq!(made.lanes, [steps]);
        assert_eq!((made.opens, made.opens_read, made.read_bytes), (2, 1, 100));
        assert_eq!(made.left_out, SkippedOperations { reads: 1, failed_opens: 0, writers: 1 });
    }

    #[test]
    fn workers_of_successive_epochs_come_one_after_the_other() {
        // Two workers at a time, four in total.
        let opens = [(1, 0), (2, 1), (1, 10), (2, 11), (3, 20), (4, 21), (3, 30), (4, 31)];
        let items: Vec<TraceItem> =
            opens.iter().map(|&(thread, began)| op(TracedOp::Open, thread, began, began)).collect();
        let made = plan(&items);
        let files = |lane: &Vec<ReplayStep>| {
            let file = |step: &ReplayStep| {
                if let ReplayAction::Open { file, .. } = step.action { file } else { panic!("{step:?}") }
            };
            lane.iter().map(file).collect::<Vec<u32>>()
        };
        assert_eq!(made.lanes.iter().map(files).collect::<Vec<_>>(), [[0, 2, 4, 6], [1, 3, 5, 7]]);
        assert_eq!(made.lanes[1][0].gap, ms(1), "after the beginning of all");
    }
}
