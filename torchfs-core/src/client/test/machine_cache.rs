//! Clients that share a cache, as the ranks of a job do. Each has its own descriptors and locks, like a process.

use super::datasets::read;
use super::{ClientRig, pattern};
use crate::cache::Cache;
use crate::config::job::{JobGroup, JobSettings};
use crate::data::{Sampler, Source};
use crate::{Client, MemoryBudget, RecordRange, WarmOrder};
use bytes::Bytes;
use futures::future::join_all;
use std::path::Path;
use std::time::Duration;

/// A dataset, and what its samples must contain.
struct KnownSamples {
    source: Source,
    samples: Vec<Bytes>,
    bytes: u64,
}

async fn files(rig: &ClientRig, directory: &str, count: u64, len: usize) -> KnownSamples {
    let samples: Vec<Bytes> = (0..count).map(|number| pattern(number + directory.len() as u64, len)).collect();
    let client = rig.client().await;
    client.mkdir(directory).await.unwrap();
    for (number, content) in samples.iter().enumerate() {
        client.write_file(format!("{directory}/{number:04}"), content.clone()).await.unwrap();
    }
    KnownSamples { source: Source::files(directory), samples, bytes: count * len as u64 }
}

async fn records(rig: &ClientRig, path: &str, count: usize, stride: usize, len: usize) -> KnownSamples {
    let content = pattern(7, (count - 1) * stride + len);
    rig.client().await.write_file(path, content.clone()).await.unwrap();
    let offsets = (0..count).map(|number| number * stride);
    KnownSamples {
        source: Source::ranges([path], offsets.clone().map(|offset| RecordRange::new(0, offset as u64, len as u32))),
        samples: offsets.map(|offset| content.slice(offset..offset + len)).collect(),
        bytes: content.len() as u64,
    }
}

async fn start(rig: &ClientRig, dir: &Path, limit_bytes: u64, ranks: usize) -> Vec<Client> {
    let builder = || Client::builder().cache(Cache::builder(dir).max_bytes(limit_bytes).shared());
    join_all((0..ranks).map(|_| rig.client_with(builder()))).await
}

fn fetched_bytes(ranks: &[Client]) -> u64 {
    ranks.iter().map(|client| client.cache_stats().unwrap().storage_bytes).sum()
}

/// Returns how many times the ranks together have fetched the dataset.
async fn train(ranks: &[Client], known: &KnownSamples, epochs: u64) -> f64 {
    let before = fetched_bytes(ranks);
    let datasets = join_all(ranks.iter().map(|client| client.dataset(known.source.clone()))).await;
    for epoch in 0..epochs {
        let read_share = async |rank: usize| {
            let data = datasets[rank].as_ref().unwrap();
            let mut sampler = Sampler::shuffled(data, 1).rank(rank, ranks.len()).unwrap();
            sampler.set_epoch(epoch);
            for sample in read(data, &sampler, 2).await.iter().flatten() {
                assert!(sample.parts()[0] == known.samples[sample.index()], "sample {}", sample.index());
            }
            ranks[rank].inner.cache.as_ref().unwrap().settle().await;
        };
        join_all((0..ranks.len()).map(read_share)).await;
    }
    (fetched_bytes(ranks) - before) as f64 / known.bytes as f64
}

#[tokio::test]
async fn four_ranks_fetch_only_what_one_cache_cannot_hold() {
    let rig = ClientRig::new().await;
    let datasets = [
        ("small files", files(&rig, "/small", 200, 6000).await),
        ("large files", files(&rig, "/large", 8, 1_200_000).await),
        ("lines", records(&rig, "/lines", 1200, 500, 500).await),
        ("windows", records(&rig, "/tokens", 200, 8192, 8196).await),
    ];
    for (name, known) in datasets {
        for (limit_bytes, ideal) in [(known.bytes * 2, 1.0), (known.bytes / 2, 2.0)] {
            let dir = tempfile::tempdir().unwrap();
            let fetched = train(&start(&rig, dir.path(), limit_bytes, 4).await, &known, 3).await;
            assert!((1.0..ideal * 1.05).contains(&fetched), "{name}: {fetched} instead of {ideal}");
            assert!(dir.path().join("mounts/shared/pages").metadata().unwrap().len() <= limit_bytes, "{name}");
        }
    }
}

#[tokio::test]
async fn a_later_job_has_the_content_and_the_space_of_all_earlier_ranks() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().unwrap();
    let old = records(&rig, "/old", 400, 5000, 5000).await;
    let new = files(&rig, "/new", 400, 5000).await;
    train(&start(&rig, dir.path(), 2 << 20, 20).await, &old, 1).await;

    let alone = start(&rig, dir.path(), 2 << 20, 1).await;
    let unannounced = alone[0].dataset(old.source.clone()).await.unwrap().get(7).await.unwrap();
    assert!(unannounced.parts()[0] == old.samples[7]);
    train(&alone, &old, 1).await;
    assert_eq!(fetched_bytes(&alone), 0);

    let fetched = train(&start(&rig, dir.path(), 2 << 20, 2).await, &new, 3).await;
    assert!(fetched < 1.3, "a new job has fetched its dataset {fetched} times");
    train(&alone, &old, 4).await;
    let fetched = train(&alone, &old, 1).await;
    assert!(fetched < 0.15, "a running job still fetches {fetched} of its dataset");
}

#[tokio::test]
async fn a_cache_keeps_its_content_when_it_becomes_shared() {
    let rig = ClientRig::new().await;
    for known in [files(&rig, "/small", 50, 5000).await, files(&rig, "/large", 2, 1_200_000).await] {
        let dir = tempfile::tempdir().unwrap();
        let earlier = [rig.client_with(Client::builder().cache(Cache::builder(dir.path().join("own")))).await];
        train(&earlier, &known, 1).await;
        // The copy has no lock.
        let copied = std::process::Command::new("cp").args(["-a", "own", "shared"]).current_dir(&dir).status();
        assert!(copied.unwrap().success());
        assert_eq!(train(&start(&rig, &dir.path().join("shared"), 8 << 20, 2).await, &known, 1).await, 0.0);
    }
}

#[tokio::test]
async fn warmed_files_serve_other_processes_which_cannot_evict_pinned_ones() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().unwrap();
    let kept = files(&rig, "/kept", 10, 5000).await;
    let flood = files(&rig, "/flood", 100, 5000).await;
    let first = start(&rig, dir.path(), 200_000, 1).await;
    first[0].warm(WarmOrder::below("/kept")).await.unwrap().ended().await;
    first[0].inner.cache.as_ref().unwrap().settle().await;
    assert_eq!(train(&start(&rig, dir.path(), 200_000, 1).await, &kept, 1).await, 0.0);

    first[0].pin("/kept").await.unwrap();
    let pinned = async {
        while first[0].cache_stats().unwrap().pinned_bytes < kept.bytes {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), pinned).await.unwrap();
    train(&first, &kept, 1).await;
    let other = start(&rig, dir.path(), 200_000, 1).await;
    for number in 0..flood.samples.len() {
        other[0].read_file(format!("/flood/{number:04}")).await.unwrap();
    }
    assert_eq!(train(&first, &kept, 1).await, 0.0);
    assert_eq!(train(&other, &kept, 1).await, 1.0);
}

#[tokio::test]
async fn the_settings_of_a_program_win_over_those_of_its_job() {
    let rig = ClientRig::new().await;
    let dir = tempfile::tempdir().unwrap();
    let mut job = JobSettings { cache_size: "4M".parse().ok(), memory: "1G".parse().ok(), ..Default::default() };
    let chosen = Client::builder().patience(Duration::from_secs(7)).memory(MemoryBudget::new(2 << 30).unwrap());
    for (builder, seconds, memory_bytes) in [(Client::builder(), 60, 1 << 30), (chosen, 7, 2 << 30)] {
        let client = rig.client_with(builder.for_job(&job, Some(dir.path().into())).unwrap()).await;
        assert_eq!(client.inner.retry_timeout.limit(), Some(Duration::from_secs(seconds)));
        assert_eq!(client.inner.memory.stats().unwrap().budget_bytes, memory_bytes);
        assert_eq!(client.cache_stats().unwrap().limit_bytes, 4 << 20);
    }
    job.group = Some(JobGroup { name: "job7".into(), size: "5M".parse().ok(), listen: None });
    let error = Client::builder().for_job(&job, Some(dir.path().into())).unwrap_err();
    assert!(error.to_string().contains("TORCHFS_GROUP_SIZE"), "{error}");
}
