//! [`RustProgram`]: the job of a case, written with `torchfs-core`.

use crate::case::{Access, Event, JobKind, Split, TrafficCase};
use crate::datasets::PathRange;
use crate::job::Prefetching;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::io::{Read, Seek, SeekFrom};
use torchfs_core::data::Source;
use torchfs_core::policy::OrderName;
use torchfs_core::{BatchEntry, EpochOrder, ErrorKind, RecordOrder, RecordRange, sync};
use torchfs_tests::wait_until;

pub struct RustProgram<'a> {
    client: sync::Client,
    case: &'a TrafficCase,
    prefetching: Prefetching,
    /// For each split whose samples are what they name.
    datasets: Vec<Option<sync::SampleSet>>,
}

/// Each step reads a batch.
type Steps<'a> = Box<dyn Iterator<Item = ()> + 'a>;

impl<'a> RustProgram<'a> {
    pub fn new(client: sync::Client, case: &'a TrafficCase, prefetching: Prefetching) -> Self {
        let open = |split: &Split| {
            let is_dataset = split.kind.reads_all_it_names() || split.kind == JobKind::ShortEpochs;
            let (paths, records) = paths_and_records(split.named.iter().flatten());
            let source = if split.names_files { Source::paths(paths) } else { Source::ranges(paths, records) };
            (is_dataset && split.access == Access::Exact).then(|| client.dataset(source).expect("opens"))
        };
        let datasets = case.splits().map(open).collect();
        RustProgram { client, case, prefetching, datasets }
    }

    pub fn load_model(&self, path: &str) {
        self.client.read_file(path).expect("reads");
    }

    pub fn run_epoch(&self, epoch: u64) {
        let begin = |(split, dataset)| self.steps(split, Option::as_ref(dataset), epoch);
        let mut loaders = self.case.splits().zip(&self.datasets).map(begin);
        let mut running = Vec::new();
        while let Some(next) = loaders.next() {
            running.push(next);
            if self.case.has(Event::SecondJob) {
                running.extend(&mut loaders);
            }
            while !running.is_empty() {
                running.retain_mut(|steps| steps.next().is_some());
                self.wait_for_fetches();
            }
        }
    }

    /// So the prefetcher gets as far ahead as it may, however busy the machine is.
    fn wait_for_fetches(&self) {
        wait_until("no request is in flight", || self.client.as_async().request_stats().in_flight == 0);
    }

    fn steps(&'a self, split: &'a Split, dataset: Option<&'a sync::SampleSet>, epoch: u64) -> Steps<'a> {
        let mut order: Vec<usize> = (0..split.reads.len()).collect();
        order.shuffle(&mut StdRng::seed_from_u64(epoch));
        let batches: Vec<Vec<usize>> = order.chunks(split.batch_samples).map(<[_]>::to_vec).collect();
        // A dataset has an entry for each file of a sample.
        let files = split.named[0].len();
        let entries = move |samples: &[usize]| -> Vec<usize> {
            samples.iter().flat_map(|sample| sample * files..(sample + 1) * files).collect()
        };
        let steps: Steps<'a> = match (dataset, self.prefetching) {
            (Some(dataset), Prefetching::Announced) => {
                let batches = dataset.batches(entries(&order), split.batch_samples * files);
                Box::new(batches.map(|batch| drop(batch.expect("reads"))))
            }
            (Some(dataset), Prefetching::Unannounced) => {
                Box::new(batches.into_iter().map(move |batch| drop(dataset.get_many(&entries(&batch)).expect("reads"))))
            }
            (None, prefetching) => {
                if prefetching == Prefetching::Announced {
                    self.announce(split, &order, epoch);
                }
                let is_kept = split.kind == JobKind::KeptInMemory && epoch > 0;
                Box::new(batches.into_iter().map(move |batch| self.read(split, if is_kept { &[] } else { &batch })))
            }
        };
        Box::new(steps.take(split.epoch_batches))
    }

    fn announce(&self, split: &Split, order: &[usize], epoch: u64) {
        let client = self.client.as_async();
        let name = OrderName::new(split.name).expect("is a name");
        let (paths, records) = paths_and_records(order.iter().flat_map(|&sample| &split.named[sample]));
        let batch_entries = split.batch_samples * split.named[0].len();
        let announced = if split.names_files {
            let order = EpochOrder::paths(epoch, paths).with_name(name.clone()).with_workers(1, batch_entries);
            self.client.block_on(client.announce(order))
        } else {
            let order = RecordOrder::new(name.clone(), epoch, paths, records).with_workers(1, batch_entries);
            self.client.block_on(client.announce_records(order))
        };
        let needs_cache =
            self.case.cache_percent == 0 && announced.as_ref().is_err_and(|it| it.kind() == ErrorKind::Unsupported);
        assert!(announced.is_ok() || needs_cache, "{announced:?}");
        client.begin_epoch(&name, epoch);
    }

    fn read(&self, split: &Split, batch: &[usize]) {
        let reads = batch.iter().flat_map(|&sample| &split.reads[sample]);
        if split.access == Access::Buffered {
            for read in reads {
                let mut file = self.client.open(&read.path).expect("opens");
                file.seek(SeekFrom::Start(read.offset)).expect("seeks");
                file.read_exact(&mut vec![0; read.length as usize]).expect("reads");
            }
            return;
        }
        let reads_files = split.names_files && split.kind != JobKind::Crops;
        let entry = |read: &'_ PathRange| (read.path.clone(), read.offset as i64, read.length);
        let reads: Vec<_> = reads.map(entry).collect();
        let entries: Vec<BatchEntry<'_>> = reads
            .iter()
            .map(
                |(path, offset, length)| {
                    if reads_files { BatchEntry::file(path) } else { BatchEntry::range(path, *offset, *length) }
                },
            )
            .collect();
        for content in self.client.block_on(self.client.as_async().read_batch(&entries)) {
            content.expect("reads");
        }
    }
}

/// A path for each range, and its record.
fn paths_and_records<'a>(ranges: impl Iterator<Item = &'a PathRange>) -> (Vec<String>, Vec<RecordRange>) {
    (0..).zip(ranges).map(|(file, it)| (it.path.clone(), RecordRange::new(file, it.offset, it.length as u32))).unzip()
}
