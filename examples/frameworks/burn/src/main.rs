//! Reads two shuffled epochs with Burn's own loader and its workers.

use burn::data::dataloader::DataLoaderBuilder;
use burn::data::dataloader::batcher::Batcher;
use burn::data::dataset::{Dataset, DatasetError};
use burn::tensor::Device;
use std::collections::BTreeSet;
use torchfs_core::data::{Sample, Sampler, Source};
use torchfs_core::sync::{Client, OrderedSamples};

const WORKERS: usize = 3;
const BATCH_SIZE: usize = 64;

struct Epoch(OrderedSamples);

impl Dataset<Sample> for Epoch {
    fn get(&self, position: usize) -> Result<Sample, DatasetError> {
        self.0.get(position).map_err(DatasetError::new)
    }

    fn len(&self) -> usize {
        self.0.len()
    }
}

/// A training would decode the bytes here.
struct Indices;

impl Batcher<Sample, Vec<usize>> for Indices {
    fn batch(&self, samples: Vec<Sample>, _: &Device) -> Vec<usize> {
        samples.iter().map(Sample::index).collect()
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().default_cache().connect_sync()?;
    let data = client.dataset(Source::files(std::env::args().nth(1).ok_or("usage: load-burn DIRECTORY")?))?;
    let epoch = Epoch(data.ordered(&Sampler::shuffled(&data, 42), WORKERS, BATCH_SIZE)?);
    let loader = DataLoaderBuilder::new(Indices).batch_size(BATCH_SIZE).num_workers(WORKERS).build(epoch);
    let mut earlier = BTreeSet::new();
    for _ in 0..2 {
        let batches = loader.iter().collect::<Result<BTreeSet<_>, _>>()?;
        let (samples, repeated) =
            (BTreeSet::from_iter(batches.iter().flatten()).len(), batches.intersection(&earlier).count());
        println!("{samples} different samples, {repeated} batches of the epoch before");
        earlier = batches;
    }
    let misses: u64 = client.as_async().epochs().unwrap_or_default().iter().map(|epoch| epoch.misses).sum();
    println!("{misses} samples were not prefetched");
    Ok(client.shutdown()?)
}
