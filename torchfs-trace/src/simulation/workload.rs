//! [`Workload`]: the files opened in each epoch, and the announced orders.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::sync::Arc;
use torchfs_core::policy::{DataFile, Dataset, interleave};
use torchfs_core::{Error, ErrorKind, FileKey, InodeId, Result, Version};

/// Epochs over a dataset. The listing is in the order of the dataset's files.
#[derive(Clone, Debug)]
pub struct Workload {
    dataset: Arc<Dataset>,
    epochs: Vec<WorkloadEpoch>,
    /// For each of several readers, what it announces in each epoch. Empty if there is one reader.
    readers: Vec<Vec<Vec<u32>>>,
}

/// One epoch, as indices into the dataset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkloadEpoch {
    /// The announced order; empty if there is none.
    pub announced: Vec<u32>,
    /// The order of the opens.
    pub opened: Vec<u32>,
}

impl Workload {
    /// Creates epochs that open their files in the announced order.
    pub fn of_orders(dataset: Arc<Dataset>, orders: Vec<Vec<u32>>) -> Result<Workload> {
        let epochs = orders.into_iter().map(|order| WorkloadEpoch { announced: order.clone(), opened: order });
        Workload::new(dataset, epochs.collect())
    }

    /// Creates epochs whose order of opens may differ from the announced one, as with several workers.
    /// Fails with `InvalidInput` if there is no epoch, an epoch is empty, an index is not in the dataset, or the total
    /// size of the files overflows.
    pub fn new(dataset: Arc<Dataset>, epochs: Vec<WorkloadEpoch>) -> Result<Workload> {
        let files = dataset.files().len();
        if epochs.is_empty() || epochs.iter().any(|epoch| epoch.opened.is_empty()) {
            return Err(Error::new(ErrorKind::InvalidInput, "an epoch opens no file; each needs at least one"));
        }
        let named = epochs.iter().flat_map(|epoch| epoch.opened.iter().chain(&epoch.announced));
        if let Some(file) = named.into_iter().find(|&&file| file as usize >= files) {
            let message = format!("an epoch names file {file} of a dataset of {files} files");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if dataset.bytes() == u64::MAX {
            let message = "the total size of the files is 16 EiB or more, which cannot be simulated";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(Workload { dataset, epochs, readers: Vec::new() })
    }

    /// Files of these sizes, read once per epoch in the order of the listing.
    pub fn sequential(sizes: &[u64], epochs: usize) -> Result<Workload> {
        let order: Vec<u32> = (0..sizes.len() as u32).collect();
        Workload::of_orders(dataset(sizes)?, vec![order; epochs])
    }

    /// Files of these sizes, read once per epoch in a random permutation, which differs in each epoch.
    pub fn shuffled(sizes: &[u64], epochs: usize, seed: u64) -> Result<Workload> {
        let mut random = StdRng::seed_from_u64(seed);
        let mut order: Vec<u32> = (0..sizes.len() as u32).collect();
        let orders = (0..epochs).map(|_| {
            order.shuffle(&mut random);
            order.clone()
        });
        let orders = orders.collect();
        Workload::of_orders(dataset(sizes)?, orders)
    }

    /// Converts the orders to those of the workers of a data loader. Each worker takes whole batches in turn, and all
    /// read at the same speed.
    pub fn interleaved(mut self, workers: usize, batch: usize) -> Workload {
        for epoch in &mut self.epochs {
            epoch.opened = interleave(&epoch.announced, workers, batch);
        }
        self
    }

    /// The share of one of several ranks: every `ranks`-th file of each epoch, as in torch's `DistributedSampler`.
    /// Fails with `InvalidInput` if an epoch has no file for this rank.
    pub fn of_rank(&self, rank: usize, ranks: usize) -> Result<Workload> {
        let share = |order: &[u32]| rank_share(order, rank, ranks).collect();
        let epochs = self.epochs.iter();
        let epochs =
            epochs.map(|epoch| WorkloadEpoch { announced: share(&epoch.announced), opened: share(&epoch.opened) });
        Workload::new(self.dataset.clone(), epochs.collect())
    }

    /// The files that a rank announces or opens in any epoch, sorted.
    pub(super) fn files_of_rank(&self, rank: usize, ranks: usize) -> Vec<u32> {
        let orders = self.epochs.iter().flat_map(|epoch| [&epoch.announced, &epoch.opened]);
        let mut files: Vec<u32> = orders.flat_map(|order| rank_share(order, rank, ranks)).collect();
        files.sort_unstable();
        files.dedup();
        files
    }

    /// As [`Workload::of_rank`], with a dataset of only these files. They are sorted, and include those of the rank.
    pub(super) fn of_rank_among(&self, files: &[u32], rank: usize, ranks: usize) -> Result<Workload> {
        let sizes: Vec<u64> = files.iter().map(|&file| self.dataset.files()[file as usize].bytes).collect();
        let index = |file: u32| files.partition_point(|&other| other < file) as u32;
        let share = |order: &[u32]| rank_share(order, rank, ranks).map(index).collect();
        let epochs = self.epochs.iter();
        let epochs =
            epochs.map(|epoch| WorkloadEpoch { announced: share(&epoch.announced), opened: share(&epoch.opened) });
        Workload::new(dataset(&sizes)?, epochs.collect())
    }

    /// Several readers of one cache, such as ranks or jobs. Each announces its own order under a name. They begin and
    /// end each epoch together, so a reader with fewer files is slower.
    /// Fails with `InvalidInput` without readers, or if they differ in their files or the number of epochs.
    pub fn together(readers: &[Workload]) -> Result<Workload> {
        let is_like = |first: &&Workload| {
            readers
                .iter()
                .all(|other| other.dataset.files() == first.dataset.files() && other.epochs.len() == first.epochs.len())
        };
        let Some(first) = readers.first().filter(is_like) else {
            return Err(Error::new(ErrorKind::InvalidInput, "readers need the same files and number of epochs"));
        };
        let epochs = (0..first.epochs.len()).map(|epoch| {
            let opened = merge(readers.iter().map(|reader| &reader.epochs[epoch].opened[..]));
            WorkloadEpoch { announced: Vec::new(), opened }
        });
        let announced = |reader: &Workload| reader.epochs.iter().map(|epoch| epoch.announced.clone()).collect();
        let readers = readers.iter().map(announced).collect();
        Ok(Workload { dataset: first.dataset.clone(), epochs: epochs.collect(), readers })
    }

    /// For each of several readers, what it announces in each epoch.
    pub(super) fn readers(&self) -> &[Vec<Vec<u32>>] {
        &self.readers
    }

    /// The files.
    pub fn dataset(&self) -> &Arc<Dataset> {
        &self.dataset
    }

    /// The epochs.
    pub fn epochs(&self) -> &[WorkloadEpoch] {
        &self.epochs
    }
}

fn rank_share(order: &[u32], rank: usize, ranks: usize) -> impl Iterator<Item = u32> {
    order.iter().skip(rank).step_by(ranks.max(1)).copied()
}

/// Merges orders that begin and end at the same time.
fn merge<'a>(orders: impl Iterator<Item = &'a [u32]>) -> Vec<u32> {
    let timed = |order: &'a [u32]| (0u64..).zip(order).map(move |(at, &file)| ((at << 32) / order.len() as u64, file));
    let mut opens: Vec<(u64, u32)> = orders.flat_map(timed).collect();
    opens.sort_by_key(|&(time, _)| time);
    opens.into_iter().map(|(_, file)| file).collect()
}

fn dataset(sizes: &[u64]) -> Result<Arc<Dataset>> {
    let file = |(at, &bytes): (usize, &u64)| {
        let key = FileKey { ino: InodeId(at as u64 + 1), version: Version(1) };
        DataFile { key, bytes }
    };
    Dataset::new(sizes.iter().enumerate().map(file).collect())
}
