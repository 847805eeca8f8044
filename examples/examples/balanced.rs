//! Trains a classifier on a dataset with a rare class: once shuffled, and once with a class-balanced sampler.
//!
//! Run it with `cargo run -p torchfs-examples --example balanced`. It keeps its files in memory.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use torchfs_core::data::{BatchOptions, SampleSet, Sampler, Source};
use torchfs_core::{Client, Result};

const EPOCHS: u64 = 5;
const LEARNING_RATE: f64 = 0.02;

#[tokio::main]
async fn main() -> Result<()> {
    let client = Client::in_memory().await?;
    write_dataset(&client).await?;
    let data = client.dataset(Source::classes("/parts")).await?;
    // The samples are sorted by class, so this split is stratified.
    let train = data.subset((0..data.len()).filter(|index| index % 4 != 0))?;
    let validation = data.subset((0..data.len()).step_by(4))?;

    for (name, sampler) in [("shuffled", Sampler::shuffled(&train, 42)), ("balanced", balanced(&train, 42)?)] {
        let model = fit(&train, &sampler.epochs(EPOCHS)).await?;
        println!("{name}: recall of the rare class {:.2}", recall(&model, &validation).await?);
    }
    client.shutdown().await
}

/// Draws each class equally often. Like any sampler, it can be divided among ranks and resumed.
fn balanced(data: &SampleSet, seed: u64) -> Result<Sampler> {
    let mut classes = vec![Vec::new(); data.classes().len()];
    for index in 0..data.len() {
        if let Some(class) = data.class_of(index)? {
            classes[class].push(index);
        }
    }
    classes.retain(|members| !members.is_empty());

    let len = data.len();
    Ok(Sampler::custom(data, seed, move |seed, epoch| {
        let mut random = StdRng::seed_from_u64(seed.wrapping_add(epoch));
        (0..len).filter_map(|_| classes.choose(&mut random)?.choose(&mut random).copied()).collect()
    }))
}

/// Logistic regression on one feature.
#[derive(Default)]
struct Classifier {
    weight: f64,
    bias: f64,
}

impl Classifier {
    /// The probability of class 1.
    fn predict(&self, feature: f64) -> f64 {
        1.0 / (1.0 + (-self.weight * feature - self.bias).exp())
    }
}

async fn fit(data: &SampleSet, sampler: &Sampler) -> Result<Classifier> {
    let mut model = Classifier::default();
    let mut batches = data.batches_with(sampler, BatchOptions::new(32).drop_last());
    while let Some(batch) = batches.try_next().await? {
        for sample in batch {
            let feature = sample.json()?;
            let error = model.predict(feature) - f64::from(sample.class() == Some(1));
            model.weight -= LEARNING_RATE * error * feature;
            model.bias -= LEARNING_RATE * error;
        }
    }
    Ok(model)
}

async fn recall(model: &Classifier, data: &SampleSet) -> Result<f64> {
    let described = data.describe(0..data.len()).await?;
    let rare: Vec<usize> = described.iter().filter(|info| info.class() == Some(1)).map(|info| info.index()).collect();
    let mut found = 0;
    for sample in data.get_many(&rare).await? {
        found += u32::from(model.predict(sample.json()?) > 0.5);
    }
    Ok(f64::from(found) / rare.len() as f64)
}

/// Each file has one measurement. Those of the two classes overlap.
async fn write_dataset(client: &Client) -> Result<()> {
    let mut random = StdRng::seed_from_u64(1);
    for (class, count, mean) in [("good", 940, -0.5), ("worn", 60, 0.5)] {
        client.mkdir_all(format!("/parts/{class}")).await?;
        for number in 0..count {
            let measurement: f64 = mean + random.random_range(-1.0..1.0) + random.random_range(-1.0..1.0);
            client.write_file(format!("/parts/{class}/{number}.json"), measurement.to_string()).await?;
        }
    }
    Ok(())
}
