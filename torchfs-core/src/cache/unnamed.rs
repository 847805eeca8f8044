//! *Unnamed* reads: those that a job makes during its epoch, and that no order names.
//!
//! The job of an order is the process that has begun its epoch, with its workers. So the reads of other jobs do not count.

use super::Cache;
use crate::ids::InodeId;
use crate::policy::OrderName;
use crate::recent_map::RecentMap;
use serde::Serialize;
use std::collections::VecDeque;

/// Examples that are kept. A mount knows no paths, and a search soon finds one of so many inodes.
const EXAMPLES_MAX: usize = 32;

/// With fewer different files, the reads are hits in any cache.
const EXAMPLES_MIN: usize = 16;

/// Unnamed reads are many from this part (1/4) of the named ones on.
const MANY_PART: u64 = 4;

tokio::task_local! {
    static CALLER: u32;
}

/// Runs the request of a thread of another process. All other calls are of this process.
pub fn called_by<F: Future>(thread: u32, request: F) -> impl Future<Output = F::Output> {
    CALLER.scope(thread, request)
}

/// Makes work for another thread that still has the present caller.
pub(crate) fn with_caller(work: impl FnOnce()) -> impl FnOnce() {
    let thread = caller();
    move || CALLER.sync_scope(thread, work)
}

/// The thread whose request is running, or 0.
pub(crate) fn caller() -> u32 {
    CALLER.try_with(|thread| *thread).unwrap_or(0)
}

/// The process of a thread, and its parent. The thread 0 is of this process, or of another pid namespace.
fn process_of(thread: u32) -> (u32, Option<u32>) {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default();
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok());
    (field("Tgid:").unwrap_or(thread), field("PPid:").filter(|&parent| parent != 0))
}

/// The latest unnamed reads of an epoch.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct UnnamedExamples {
    path: Option<String>,
    inodes: VecDeque<InodeId>,
}

impl UnnamedExamples {
    pub(super) fn are_many(&self, unnamed: u64, named: u64) -> bool {
        self.inodes.len() >= EXAMPLES_MIN && unnamed * MANY_PART >= named
    }
}

/// How an epoch is read.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct EpochReads {
    pub opens: u64,
    pub misses: u64,
    pub unnamed: u64,
    /// Only if those are many.
    pub unnamed_examples: Option<UnnamedExamples>,
    pub unread_bytes: u64,
    pub backed_off: bool,
}

/// The processes that have begun epochs.
#[derive(Debug, Default)]
pub(super) struct OrderOwners {
    /// The latest last.
    pub begun: Vec<BegunEpoch>,
    /// The process of a thread, its parent, and the parent of that, which has started a server of forks.
    families: RecentMap<u32, [Option<u32>; 3], 1024>,
}

#[derive(Clone, Debug)]
pub(super) struct BegunEpoch {
    pub name: OrderName,
    pub epoch: u64,
    process: u32,
}

impl Cache {
    pub(super) fn note_owner(&self, name: &OrderName, epoch: u64) {
        let (process, _) = process_of(caller());
        let owners = &mut self.shared.epochs.lock().owners;
        owners.begun.retain(|other| other.name != *name);
        owners.begun.push(BegunEpoch { name: name.clone(), epoch, process });
        // The numbers of threads are used again.
        owners.families = RecentMap::default();
    }

    /// Counts a read that no order names, if the caller's job is in an epoch.
    pub(crate) fn note_unnamed(&self, file: InodeId, is_range: bool, path: impl FnOnce() -> Option<String>) {
        let thread = caller();
        let mut epochs = self.shared.epochs.lock();
        if epochs.owners.begun.is_empty() {
            return;
        }
        let mut family = epochs.owners.families.get(thread).copied().unwrap_or_default();
        if family[0].is_none() {
            drop(epochs);
            let (process, parent) = process_of(thread);
            family = [Some(process), parent, parent.and_then(|parent| process_of(parent).1)];
            epochs = self.shared.epochs.lock();
            epochs.owners.families.insert(thread, family);
        }
        let begun = &epochs.owners.begun;
        let owner = family.into_iter().flatten().find(|&process| begun.iter().any(|it| it.process == process));
        let running = begun.iter().rfind(|it| Some(it.process) == owner && !epochs.has_ended(it));
        let Some(running) = running.cloned() else { return };
        let examples = epochs.unnamed_read(&running);
        if is_range || !examples.inodes.contains(&file) {
            examples.inodes.truncate(EXAMPLES_MAX - 1);
            examples.inodes.push_front(file);
            examples.path = path();
        }
    }

    pub(crate) fn epoch_reads(&self, name: Option<&OrderName>, epoch: u64) -> EpochReads {
        self.shared.epochs.lock().reads((name, Some(epoch)))
    }
}
