//! A type of one's own for each of the four traits. Each passes its conformance suite, and then serves an epoch.
//!
//! Run it with `cargo run -p torchfs-examples --example policies`. The suites require the feature `test-util`.

mod code;
mod evict;
mod fetch;
mod place;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::cache::Cache;
use torchfs_core::data::{Sampler, Source};
use torchfs_core::layout::Profile;
use torchfs_core::policy::{eviction, prefetch};
use torchfs_core::{Client, UploadOptions, erasure, placement};
use torchfs_local::LocalCluster;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    erasure::conformance::run(&code::MeteredCode::new(Profile::DEFAULT)?);
    eviction::conformance::run(&|| Box::new(evict::OldestInode::default()));
    prefetch::conformance::run(&|| Box::new(fetch::NextSixteen::default()));
    placement::conformance::run(&place::IgnoreRequests);

    let (cluster, dir) =
        (LocalCluster::builder().metas(1).placement(place::IgnoreRequests).start().await?, tempfile::tempdir()?);
    let cache = Cache::builder(dir.path())
        .max_bytes(50 * 4096)
        .eviction_with(evict::OldestInode::default())
        .prefetch_with(fetch::NextSixteen::default);
    let client = Client::builder()
        .metadata_addrs(cluster.meta_addrs())
        .keyring(cluster.keyring().clone())
        .cache(cache)
        .erasure(|profile| Ok(Arc::new(code::MeteredCode::new(profile)?)))
        .connect()
        .await?;

    let files = (0..200).map(|number| (format!("/{number:03}").into(), vec![number; 4096].into())).collect();
    client.write_files(files, UploadOptions::default()).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    let data = client.dataset(Source::files("/")).await?;
    let mut batches = data.batches(&Sampler::shuffled(&data, 42), 4);
    while let Some(batch) = batches.try_next().await? {
        assert!(batch.iter().all(|sample| usize::from(sample.bytes()[0]) == sample.index()));
    }
    let (stats, encoded) = (client.cache_stats().unwrap_or_default(), code::ENCODED_BYTES.load(Relaxed));
    println!("{encoded} bytes encoded, {} files prefetched, {} evicted", stats.ahead_files, stats.evictions);
    client.shutdown().await?;
    Ok(cluster.shutdown().await?)
}
