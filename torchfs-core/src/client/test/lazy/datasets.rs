//! One suite for each kind of dataset, on stored files and on lazy ones.

use super::{DEADLINE, LazyRig};
use crate::cache::Cache;
use crate::client::Client;
use crate::data::{RecordRange, SampleSet, Sampler, Source};
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};
use torchfs_objects::testing::ProxyFault;

const SAMPLES: usize = 120;
const SAMPLE_BYTES: usize = 12_000;
const SHARD_SAMPLES: usize = 10;
const BATCH_SAMPLES: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DatasetHome {
    Stored,
    /// The reader stores what it fetches.
    Lazy,
    LazyReadOnly,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SampleForm {
    File,
    Range,
    Line,
}

/// Text without a line break, which differs at each offset of each sample.
fn sample(index: usize) -> Bytes {
    (0..SAMPLE_BYTES / 20).map(|at| format!("{index:010}{at:010}")).collect::<String>().into()
}

impl SampleForm {
    fn objects(self, indices: Range<usize>) -> Vec<Bytes> {
        let samples: Vec<Bytes> = indices.map(sample).collect();
        match self {
            SampleForm::File => samples,
            _ => samples.chunks(SHARD_SAMPLES).map(|shard| shard.join(&b'\n').into()).collect(),
        }
    }

    fn source(self, directory: &str, paths: &[String]) -> Source {
        let range = |at: usize| {
            let offset = at % SHARD_SAMPLES * (SAMPLE_BYTES + 1);
            RecordRange::new((at / SHARD_SAMPLES) as u32, offset as u64, SAMPLE_BYTES as u32)
        };
        match self {
            SampleForm::File => Source::files(directory),
            SampleForm::Range => Source::ranges(paths, (0..paths.len() * SHARD_SAMPLES).map(range)),
            SampleForm::Line => Source::lines(directory),
        }
    }
}

struct HomedDataset {
    rig: LazyRig,
    reader: Client,
    data: SampleSet,
    _dir: TempDir,
}

impl HomedDataset {
    /// Each form has an equal part of the samples.
    async fn new(home: DatasetHome, forms: &[SampleForm], cached_share: f64) -> Self {
        let count = SAMPLES / forms.len();
        let objects: Vec<_> =
            forms.iter().zip(0..).map(|(form, at)| form.objects(at * count..(at + 1) * count)).collect();
        let rig = LazyRig::new(&objects.concat()).await;
        let mut sources = Vec::new();
        let mut number = 0;
        for (form, objects) in forms.iter().zip(objects) {
            let directory = format!("/{form:?}");
            rig.client.mkdir_all(&directory).await.expect("created");
            let paths: Vec<_> = (0..objects.len()).map(|at| format!("{directory}/{at:03}.jsonl")).collect();
            for (path, content) in paths.iter().zip(objects) {
                if home == DatasetHome::Stored {
                    rig.client.write_file(path, content).await.expect("written");
                } else {
                    rig.client.rename(format!("/{number}"), path).await.expect("moved");
                }
                number += 1;
            }
            sources.push(form.source(&directory, &paths));
        }

        let dir = tempfile::tempdir().expect("a directory");
        let cache = Cache::builder(dir.path()).max_bytes((cached_share * (SAMPLES * SAMPLE_BYTES) as f64) as u64);
        let reader = rig.cluster.client_with(Client::builder().cache(cache)).await;
        if home == DatasetHome::LazyReadOnly {
            reader.content().origins().refuse_fills();
        }
        let mut sets = Vec::new();
        for source in sources {
            sets.push(reader.dataset(source).await.expect("opens"));
        }
        let data = if sets.len() == 1 { sets.remove(0) } else { SampleSet::concat(&sets).expect("joined") };
        HomedDataset { rig, reader, data, _dir: dir }
    }

    fn fetched_bytes(&self) -> u64 {
        self.reader.cache_stats().expect("a cache").storage_bytes
    }

    /// Returns the share of the dataset that it has fetched.
    async fn read_epoch(&self, epoch: u64) -> f64 {
        let before = self.fetched_bytes();
        let mut sampler = Sampler::shuffled(&self.data, 7);
        sampler.set_epoch(epoch);
        let mut batches = self.data.batches(&sampler, BATCH_SAMPLES);
        let mut indices = Vec::new();
        while let Some(batch) = batches.try_next().await.expect("reads") {
            for read in batch.iter() {
                assert!(*read.bytes() == sample(read.index()), "the bytes of sample {}", read.index());
                indices.push(read.index());
            }
        }
        indices.sort_unstable();
        assert!(indices.into_iter().eq(0..SAMPLES));
        self.reader.inner.cache.as_ref().expect("a cache").settle().await;
        (self.fetched_bytes() - before) as f64 / (SAMPLES * SAMPLE_BYTES) as f64
    }
}

async fn assert_later_epochs_fetch_only_the_uncached_share(home: DatasetHome, forms: &[SampleForm]) {
    for share in [0.25, 0.9] {
        let dataset = HomedDataset::new(home, forms, share).await;
        dataset.read_epoch(0).await;
        for epoch in 1..3 {
            let fetched = dataset.read_epoch(epoch).await;
            assert!((0.99 - share..=1.1 - share).contains(&fetched), "{share} cached: epoch {epoch} fetches {fetched}");
        }
        let rows = dataset.reader.epoch_rows().expect("a cache");
        let prefetched: u64 = rows.iter().map(|row| row.stats.hits + row.stats.late).sum();
        assert!(prefetched as usize >= 3 * SAMPLES * 9 / 10, "{share} cached: {rows:?}");
        assert_eq!(dataset.rig.take_requests() == 0, home == DatasetHome::Stored);
    }
}

/// The first object has the last sample of the order, and its GET gets no response.
async fn assert_a_stalled_object_delays_no_other_sample(forms: &[SampleForm]) {
    let dataset = HomedDataset::new(DatasetHome::LazyReadOnly, forms, 0.25).await;
    let proxy = &dataset.rig.proxy;
    proxy.clear_requests();
    proxy.inject("/files/0", usize::MAX, ProxyFault::Stall);
    let others: Vec<usize> = (SHARD_SAMPLES..SAMPLES).step_by(SHARD_SAMPLES).collect();
    let subset = dataset.data.subset(others.iter().copied().chain([0])).expect("a subset");
    let mut batches = subset.batches(&Sampler::sequential(&subset), 1);
    for index in others {
        let batch = batches.try_next().await.expect("reads").expect("a batch");
        assert!(*batch[0].bytes() == sample(index));
    }
    let stalled = || proxy.requests().iter().filter(|request| request.ends_with("/files/0")).count();
    while stalled() == 0 {
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(stalled(), 1, "no sample has waited until that GET was repeated");
}

macro_rules! dataset_suites {
    ($($name:ident: $($form:ident),+;)*) => {$(
        mod $name {
            use super::*;

            const FORMS: &[SampleForm] = &[$(SampleForm::$form),+];

            #[tokio::test]
            async fn stored_samples_are_prefetched_and_cached() {
                assert_later_epochs_fetch_only_the_uncached_share(DatasetHome::Stored, FORMS).await;
            }

            #[tokio::test]
            async fn lazy_samples_are_prefetched_and_cached() {
                assert_later_epochs_fetch_only_the_uncached_share(DatasetHome::Lazy, FORMS).await;
            }

            #[tokio::test]
            async fn lazy_samples_are_prefetched_and_cached_without_a_fill() {
                assert_later_epochs_fetch_only_the_uncached_share(DatasetHome::LazyReadOnly, FORMS).await;
            }

            #[tokio::test]
            async fn a_stalled_object_delays_no_other_sample() {
                timeout(DEADLINE, assert_a_stalled_object_delays_no_other_sample(FORMS)).await.expect("in time");
            }
        }
    )*};
}

dataset_suites! {
    files: File;
    ranges: Range;
    lines: Line;
    mix: File, Range, Line;
}
