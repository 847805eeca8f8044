// The Rust programs of the manual of 0.7, unchanged. The functions around them supply what the pages leave out.
// The README has `examples/examples/epoch.rs`, and `examples/frameworks` has the program for DataFusion.

use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use torchfs_core::UploadOptions;
use torchfs_core::data::{BatchOptions, Sampler};
use torchfs_core::sync::{Client, SampleSet};
use torchfs_local::{BucketOptions, LocalBucket};

fn train(_: impl Iterator) {}
fn save(_: &(), _: Vec<u8>) {}

// docs/rust/library.md
mod first_program {
    use std::io::Write;

    fn main() -> std::io::Result<()> {
        let client = torchfs_core::sync::Client::connect_default()?;
        let mut upload = client.upload("/hello")?;
        upload.write_all(b"bytes")?;
        upload.commit()?;
        assert_eq!(std::io::read_to_string(client.open("/hello")?)?, "bytes");
        Ok(client.shutdown()?)
    }
}

// docs/rust/library.md
fn serialize(client: Client, config: u64) -> Result<(), Box<dyn std::error::Error>> {
    let mut upload = client.upload_with("/run/config.json", UploadOptions::default().makes_parents(true))?;
    serde_json::to_writer(&mut upload, &config)?;
    upload.commit()?;
    Ok(())
}

// docs/rust/data-loading.md
fn epochs(client: Client, rank: usize, world_size: usize, saved: Option<Vec<u8>>, model: ()) -> Result<(), Box<dyn std::error::Error>> {
    use torchfs_core::data::{Sampler, Source};

    let data = client.dataset(Source::classes("/photos@v3").suffixes([".jpg"]))?;
    let mut sampler = Sampler::shuffled(&data, 42).rank(rank, world_size)?.epochs(10);
    if let Some(state) = saved {
        sampler.resume(serde_json::from_slice(&state)?)?;
    }
    for batch in data.batches(&sampler, 256) {
        let batch = batch?;
        train(batch.iter().map(|sample| (sample.bytes(), sample.class())));
        save(&model, serde_json::to_vec(&batch.state())?);
    }
    Ok(())
}

// docs/rust/data-loading.md
fn custom(data: SampleSet, len: usize, classes: Vec<Vec<usize>>) -> Result<(), Box<dyn std::error::Error>> {
    let sampler = Sampler::custom(&data, 42, move |seed, epoch| {
        let mut random = StdRng::seed_from_u64(seed.wrapping_add(epoch));
        (0..len).filter_map(|_| classes.choose(&mut random)?.choose(&mut random).copied()).collect()
    });
    Ok(())
}

// docs/rust/data-loading.md
fn failures(data: SampleSet, sampler: Sampler) -> Result<(), Box<dyn std::error::Error>> {
    for batch in data.batches_with(&sampler, BatchOptions::new(256).keep_failures()) {
        let batch = batch?;
        for failure in batch.failures() {
            eprintln!("sample {} is left out: {}", failure.index, failure.error);
        }
    }
    Ok(())
}

// docs/mount/bucket-mounts.md
async fn bucket() -> Result<(), Box<dyn std::error::Error>> {
    let bucket = LocalBucket::open("s3://datasets/train", "/nvme/train", BucketOptions::default()).await?;
    let client = bucket.client().await?;
    let labels = client.read_file("/labels.csv").await?;
    Ok(())
}
