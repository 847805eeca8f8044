//! Reads one shuffled epoch for each line of its input, and prints the sum of the samples' marks.

use std::error::Error;
use torchfs_core::cache::Cache;
use torchfs_core::data::{Sampler, Source};
use torchfs_core::{Client, MemoryBudget};

const USAGE: &str =
    "usage: torchfs-bench-loader files|tar|lines DIRECTORY private|shared CACHE_DIR CACHE_BYTES BATCH_SIZE RANK RANKS";

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, kind, directory, cache_kind, cache_dir, cache_bytes, batch_size, rank, ranks] = &arguments[..] else {
        return Err(USAGE.into());
    };
    let source = match kind.as_str() {
        "files" => Source::files(directory),
        "tar" => Source::tar_members(directory),
        "lines" => Source::lines(directory),
        _ => return Err(USAGE.into()),
    };
    let cache = Cache::builder(cache_dir).max_bytes(cache_bytes.parse()?);
    let cache = match cache_kind.as_str() {
        "private" => cache,
        "shared" => cache.shared(),
        _ => return Err(USAGE.into()),
    };
    // An agent has the same budget.
    let client = Client::builder().cache(cache).memory(MemoryBudget::of_process()).connect_sync()?;
    let data = client.dataset(source)?;
    let sampler = Sampler::shuffled(&data, 0).rank(rank.parse()?, ranks.parse()?)?.endless();
    let mut batches = data.batches(&sampler, batch_size.parse()?);
    println!("ready");
    for _ in std::io::stdin().lines().map_while(Result::ok) {
        let mut sum = 0;
        for batch in &mut batches {
            let batch = batch?;
            sum += batch.iter().map(|sample| mark(sample.bytes())).sum::<u64>();
            if batch.ends_epoch() {
                break;
            }
        }
        println!("{sum}");
    }
    Ok(())
}

/// As in benches/report/jobs.py.
fn mark(content: &[u8]) -> u64 {
    let mut crc = flate2::Crc::new();
    crc.update(&content[..content.len().min(64)]);
    crc.update(&content[content.len().saturating_sub(64)..]);
    content.len() as u64 + u64::from(crc.sum())
}
