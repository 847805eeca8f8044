//! [`DatasetTable`]: the datasets of records that all connections share. A peer outlasts the loss of any of them.

use crate::answer::{RequestError, RequestResult};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use torchfs_core::Progress;
use torchfs_core::data::{RecordRows, SampleSet};

const DATASETS_MAX: usize = 4096;

/// A dataset without a request for this long is idle.
const IDLE_AFTER: Duration = Duration::from_secs(300);

/// The memory of all idle datasets, after another one was opened.
const IDLE_BYTES_MAX: usize = 64 << 20;

/// By the digests of their files, each with its last use.
#[derive(Debug, Default)]
pub struct DatasetTable {
    datasets: Mutex<BTreeMap<String, (Instant, Arc<SharedDataset>)>>,
}

/// One peer scans, and the others wait. If that peer leaves, the next one takes over.
#[derive(Debug, Default)]
pub struct SharedDataset {
    pub data: OnceCell<SampleSet>,
    pub progress: Arc<Progress>,
}

impl DatasetTable {
    /// Finds or adds a dataset, and evicts those that were not used for longest.
    pub fn share(&self, id: &str) -> Arc<SharedDataset> {
        let mut datasets = self.datasets.lock();
        let shared = datasets.remove(id).map(|(_, shared)| shared).unwrap_or_default();
        let mut others = Vec::from_iter(std::mem::take(&mut *datasets));
        others.sort_by_key(|(_, (used, _))| *used);
        let mut idle_bytes = 0;
        for (id, (used, other)) in others.into_iter().rev() {
            if used.elapsed() >= IDLE_AFTER {
                idle_bytes += other.data.get().and_then(SampleSet::record_rows).map_or(0, RecordRows::memory_bytes);
            }
            let is_opening = Arc::strong_count(&other) > 1;
            if is_opening || (idle_bytes <= IDLE_BYTES_MAX && datasets.len() + 1 < DATASETS_MAX) {
                datasets.insert(id, (used, other));
            }
        }
        datasets.insert(id.to_owned(), (Instant::now(), shared.clone()));
        shared
    }

    pub fn get(&self, id: &str) -> RequestResult<SampleSet> {
        let unknown = || RequestError::new(Errno::BADF, "this agent does not have the dataset: open it again");
        let mut datasets = self.datasets.lock();
        let (used, shared) = datasets.get_mut(id).ok_or_else(unknown)?;
        *used = Instant::now();
        shared.data.get().cloned().ok_or_else(unknown)
    }
}
