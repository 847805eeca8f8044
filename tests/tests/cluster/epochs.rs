//! Nodes that die or hang end no epoch with an announced order.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use std::time::Duration;
use torchfs_core::cache::Cache;
use torchfs_core::{Client, EpochOrder};
use torchfs_tests::{Cluster, Noise, write_file};
use torchfs_transfer::put_tree;

const FILES: usize = 400;
const FILE_BYTES: usize = 64 * 1024;

/// Generous, because the machine may be busy.
const EPOCH_DEADLINE: Duration = Duration::from_secs(180);

/// Announces an epoch and reads it. Calls `at` with the position of each file before reading it.
async fn read_epoch(client: &Client, contents: &[Vec<u8>], epoch: u64, mut at: impl FnMut(usize)) {
    let mut order: Vec<u32> = (0..FILES as u32).collect();
    order.shuffle(&mut StdRng::seed_from_u64(epoch));
    let announced = client.announce(EpochOrder::indices(epoch, "/data", order.clone())).await.expect("announced");
    assert_eq!((announced.entries, announced.unknown), (FILES as u64, 0));
    let reading = async {
        for (position, file) in order.into_iter().enumerate() {
            at(position);
            let bytes = client.read_file(format!("/data/{file:03}")).await.expect("reads");
            assert!(bytes == contents[file as usize], "file {file} has other bytes");
        }
    };
    tokio::time::timeout(EPOCH_DEADLINE, reading).await.expect("every epoch ends");
    let stats = client.epochs().expect("a cache").into_iter().find(|stats| stats.epoch == Some(epoch));
    assert_eq!(stats.expect("it was counted").opens, FILES as u64);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn regression_27_epochs_end_while_nodes_are_killed_and_hang() {
    let mut cluster = Cluster::start();
    let (source, mut noise) = (cluster.dir().join("source"), Noise::new(5));
    let contents: Vec<Vec<u8>> = (0..FILES).map(|_| noise.bytes(FILE_BYTES)).collect();
    contents.iter().enumerate().for_each(|(file, content)| write_file(&source.join(format!("{file:03}")), content));
    let cache = Cache::builder(cluster.dir().join("cache")).max_bytes((FILES * FILE_BYTES / 4) as u64);
    let client = cluster.client_builder().cache(cache).connect().await.expect("connected");
    put_tree(&client, &source, "/data", Default::default()).await.expect("put");
    read_epoch(&client, &contents, 0, |_| {}).await;
    let trouble = |position| match position {
        100 => cluster.kill_store(2),
        130 => cluster.freeze_store(4),
        200 => cluster.kill_meta(cluster.leader()),
        _ => {}
    };
    read_epoch(&client, &contents, 1, trouble).await;
    read_epoch(&client, &contents, 2, |_| {}).await;
    cluster.thaw_store(4);
}
