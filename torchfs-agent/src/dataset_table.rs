//! [`DatasetTable`]: the datasets of records that all connections share. A peer outlasts the loss of any of them.
//!
//! Their scans have a share of the memory budget. Only those that a program still holds may exceed it: their eviction would
//! free nothing for long, and would cost another scan.

use crate::answer::{RequestError, RequestResult};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use torchfs_core::Progress;
use torchfs_core::data::{RecordFiles, RecordRows, SampleSet};

const DATASETS_MAX: usize = 4096;

/// A process of which the agent may not learn that it has dropped a dataset holds it for this long after a request.
const IDLE_AFTER: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub struct DatasetTable {
    /// By the digests of their files.
    datasets: Mutex<BTreeMap<String, KeptDataset>>,
    share_bytes: usize,
}

/// One peer scans, and the others wait. If that peer leaves, the next one takes over.
#[derive(Debug, Default)]
pub struct SharedDataset {
    pub data: OnceCell<SampleSet>,
    pub progress: Arc<Progress>,
    memory_bytes: OnceLock<usize>,
}

/// A process that has opened a dataset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatasetHolder {
    /// Zero if it is in another pid namespace.
    pub process: u32,
    pub reports_drops: bool,
}

#[derive(Debug)]
struct KeptDataset {
    shared: Arc<SharedDataset>,
    used: Instant,
    holders: Vec<DatasetHolder>,
}

impl DatasetHolder {
    fn pid(self) -> Option<Pid> {
        Pid::from_raw(self.process.cast_signed())
    }
}

impl KeptDataset {
    fn rows(&self) -> Option<&RecordRows> {
        self.shared.data.get()?.record_rows()
    }

    fn memory_bytes(&self) -> usize {
        self.rows().map_or(0, |rows| *self.shared.memory_bytes.get_or_init(|| rows.memory_bytes()))
    }

    fn is_opening(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    fn is_held(&self) -> bool {
        let is_exact = |holder: &DatasetHolder| holder.reports_drops && holder.pid().is_some();
        self.holders.iter().any(|holder| is_exact(holder) || self.used.elapsed() < IDLE_AFTER)
    }
}

impl DatasetTable {
    pub fn new(share_bytes: u64) -> DatasetTable {
        DatasetTable { datasets: Mutex::default(), share_bytes: share_bytes.try_into().unwrap_or(usize::MAX) }
    }

    /// Finds or adds a dataset. Those with other versions of its files leave, because they cannot be read any more.
    pub fn share(&self, id: &str, files: &RecordFiles, holder: DatasetHolder) -> Arc<SharedDataset> {
        let mut datasets = self.datasets.lock();
        if !datasets.contains_key(id) {
            let present: HashMap<_, _> = files.files.iter().map(|file| (file.path.bytes(), file.version)).collect();
            let is_outdated = |rows: &RecordRows| {
                rows.versions().iter().any(|(path, version)| present.get(path.bytes()).is_some_and(|it| it != version))
            };
            datasets.retain(|_, other| other.is_opening() || !other.rows().is_some_and(is_outdated));
        }
        let new = || KeptDataset { shared: Arc::default(), used: Instant::now(), holders: Vec::new() };
        let kept = datasets.entry(id.to_owned()).or_insert_with(new);
        kept.used = Instant::now();
        if !kept.holders.contains(&holder) {
            kept.holders.push(holder);
        }
        let shared = kept.shared.clone();
        drop(datasets);
        self.trim();
        shared
    }

    /// A process no longer has these datasets.
    pub fn release(&self, ids: &[String], holder: DatasetHolder) {
        let mut datasets = self.datasets.lock();
        // Processes of another pid namespace cannot be told apart.
        for id in ids.iter().filter(|_| holder.pid().is_some()) {
            if let Some(kept) = datasets.get_mut(id) {
                kept.holders.retain(|other| *other != holder);
            }
        }
    }

    /// Evicts the least recently used datasets that no process holds, until all fit into the share.
    pub fn trim(&self) {
        let mut datasets = self.datasets.lock();
        let mut bytes: usize = datasets.values().map(KeptDataset::memory_bytes).sum();
        if bytes <= self.share_bytes && datasets.len() <= DATASETS_MAX {
            return;
        }

        let is_running = |holder: &DatasetHolder| holder.pid().is_none_or(|pid| test_kill_process(pid).is_ok());
        datasets.values_mut().for_each(|kept| kept.holders.retain(is_running));
        let closed = datasets.iter().filter(|(_, kept)| !kept.is_opening());
        let mut closed: Vec<_> = closed.map(|(id, kept)| (kept.is_held(), kept.used, id.clone())).collect();
        closed.sort();
        for (is_held, _, id) in closed {
            if datasets.len() <= DATASETS_MAX && (is_held || bytes <= self.share_bytes) {
                break;
            }
            bytes -= datasets.remove(&id).as_ref().map_or(0, KeptDataset::memory_bytes).min(bytes);
        }
    }

    pub fn get(&self, id: &str) -> RequestResult<SampleSet> {
        let unknown = || RequestError::new(Errno::BADF, "this agent does not have the dataset: open it again");
        let mut datasets = self.datasets.lock();
        let kept = datasets.get_mut(id).ok_or_else(unknown)?;
        kept.used = Instant::now();
        kept.shared.data.get().cloned().ok_or_else(unknown)
    }
}
