//! A training program that needs no mount: it reads an announced epoch twice, holds a lock, expands a glob, and prints
//! the health of the cluster. It uses only `torchfs-core`, and removes its files at the end.
//!
//! Start a cluster with `torchfs up`, then run `cargo run -p torchfs-examples --example training_client`. An argument
//! sets the seconds for which the lock is held; the default is 60.

use rand::seq::SliceRandom;
use std::error::Error;
use std::time::Duration;
use torchfs_core::cache::Cache;
use torchfs_core::meta::LockMode;
use torchfs_core::{Client, EpochOrder, admin, config};

const FILES: u32 = 100;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let seconds = std::env::args().nth(1).map_or(Ok(60), |seconds| seconds.parse());
    let seconds = seconds.map_err(|error| format!("the argument must be a number of seconds: {error}"))?;
    let (cache, root) = (tempfile::tempdir()?, format!("/training-client-{:08x}", rand::random::<u32>()));
    let builder = Client::builder().metadata_addrs(config::metadata_addrs(&[])?);
    let client = builder.cache(Cache::builder(cache.path()).max_bytes(64 << 20)).connect().await?;
    // It stands for another machine.
    let other = Client::connect_default().await?;

    let path = |file: u32| format!("{root}/train/{file:03}.png");
    other.mkdir_all(format!("{root}/train")).await?;
    futures::future::try_join_all((0..FILES).map(|file| other.write_file(path(file), path(file)))).await?;

    // From its first announced order on, the client remembers metadata for as long as no other client changes it.
    for epoch in 0..2 {
        let before = metadata_requests(&client);
        let mut order: Vec<u32> = (0..FILES).collect();
        order.shuffle(&mut rand::rng());
        client.announce(EpochOrder::indices(epoch, format!("{root}/train"), order.clone())).await?;
        for file in order {
            assert_eq!(client.read_file(path(file)).await?, path(file));
        }
        println!("epoch {epoch}: {FILES} files, {} metadata requests", metadata_requests(&client) - before);
    }

    // The client keeps its locks in the background.
    let checkpoint = other.create(format!("{root}/checkpoint")).await?;
    checkpoint.lock(LockMode::Exclusive).await?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let reader = client.open(format!("{root}/checkpoint")).await?;
    assert!(!reader.try_lock(LockMode::Shared).await?, "the lock has expired");
    checkpoint.write_at(0, "weights".into()).await?;
    checkpoint.close().await?;
    reader.lock(LockMode::Shared).await?;
    println!("the lock lasted {seconds} s, and its next holder reads {:?}", reader.read_at(0, 100).await?);
    reader.close().await?;

    println!("*/00?.png matches {} files", client.glob(format!("{root}/*/00?.png")).await?.len());
    println!("health: {}", admin::health(&client).await?);

    client.purge(&root).await?;
    // Other clients need not wait for the end of the lease.
    client.shutdown().await?;
    Ok(())
}

fn metadata_requests(client: &Client) -> u64 {
    let stats = client.request_stats();
    stats.metadata_reads.requests + stats.metadata_writes.requests
}
