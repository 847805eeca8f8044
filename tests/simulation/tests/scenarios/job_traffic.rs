//! A job costs the storage nodes equally many bytes, whether its ranks share the pages of a cache, as in Rust, or one
//! client with a cache of files, as with an agent. `one_job` of the cluster tests compares their samples.

use crate::cluster::{TestCluster, content};
use crate::seeded::scenario_with_real_files;
use bytes::Bytes;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::cache::Cache;
use torchfs_core::data::{SampleSet, Sampler, Source, TokenLayout};
use torchfs_core::layout::Profile;
use torchfs_core::{Client, UploadOptions};
use torchfs_meta::MetaSettings;

const PROFILE: Profile = Profile { data: 2, parity: 1, ..Profile::DEFAULT };
const SAMPLE_BYTES: usize = 8192;
const BATCH_SAMPLES: usize = 32;
const EPOCHS: u64 = 3;

/// The emulated computation. The paused clock lets all prefetches end meanwhile.
const STEP_TIME: Duration = Duration::from_millis(100);

/// The training has 12 MiB, and the validation 3.
const SPLITS: [(&str, usize); 2] = [("train", 1536), ("val", 384)];

const PLAIN: TrafficJob = TrafficJob { source: files, ranks: 1, cache_mib: 6, validates: false, window_bytes: None };

const JOBS: [(&str, TrafficJob); 5] = [
    ("files", TrafficJob { validates: true, ..PLAIN }),
    ("files of four ranks", TrafficJob { ranks: 4, validates: true, ..PLAIN }),
    ("members", TrafficJob { source: members, ranks: 4, cache_mib: 32, ..PLAIN }),
    ("rows", TrafficJob { source: rows, validates: true, ..PLAIN }),
    ("tokens", TrafficJob { source: tokens, ranks: 4, cache_mib: 32, window_bytes: Some(2 << 20), ..PLAIN }),
];

struct TrafficJob {
    /// Takes the directory of a split.
    source: fn(&str) -> Source,
    ranks: usize,
    cache_mib: u64,
    validates: bool,
    window_bytes: Option<u64>,
}

fn files(split: &str) -> Source {
    Source::files(format!("{split}/files"))
}

fn members(split: &str) -> Source {
    Source::tar_members(format!("{split}/members.tar"))
}

fn rows(split: &str) -> Source {
    Source::tokens(format!("{split}/tokens.bin"), TokenLayout::new(4096).dtype("uint16"))
}

fn tokens(split: &str) -> Source {
    Source::tokens(format!("{split}/tokens.bin"), TokenLayout::new(4097).stride(4096).dtype("uint16"))
}

async fn write_datasets(client: &Client) {
    let mut files = Vec::new();
    for (split, count) in SPLITS {
        let all = content(count, count * SAMPLE_BYTES);
        let mut archive = tar::Builder::new(Vec::new());
        for (number, sample) in all.chunks(SAMPLE_BYTES).enumerate() {
            let mut header = tar::Header::new_ustar();
            header.set_size(SAMPLE_BYTES as u64);
            archive.append_data(&mut header, format!("{number:04}.txt"), sample).expect("appends");
            files.push((format!("/data/{split}/files/{number:04}").into_bytes(), all.slice_ref(sample)));
        }
        let archive = Bytes::from(archive.into_inner().expect("ends"));
        files.push((format!("/data/{split}/members.tar").into_bytes(), archive));
        files.push((format!("/data/{split}/tokens.bin").into_bytes(), all));
    }

    let written = client.write_files(files, UploadOptions::default().makes_parents(true)).await;
    assert!(written.iter().all(Result::is_ok));
    client.create_snapshot("/data", "v1").await.expect("snapshots");
}

/// All ranks take each step together.
async fn read_epoch(ranks: &[SampleSet], sampler_of: impl Fn(&SampleSet) -> Sampler) {
    let begin = |(rank, data): (usize, &SampleSet)| {
        data.batches(&sampler_of(data).rank(rank, ranks.len()).expect("is a rank"), BATCH_SAMPLES)
    };
    let mut loaders: Vec<_> = ranks.iter().enumerate().map(begin).collect();
    loop {
        let batches = join_all(loaders.iter_mut().map(|loader| loader.try_next())).await;
        if batches.into_iter().filter_map(|batch| batch.expect("reads")).count() == 0 {
            return;
        }
        sleep(STEP_TIME).await;
    }
}

/// Runs a job with a client for each rank. Returns the bytes that the storage nodes have sent.
async fn run_job(cluster: &TestCluster, job: &TrafficJob, clients: Vec<Client>) -> u64 {
    let before = cluster.stores_sent_bytes();
    let open = async |split: &str| -> Vec<SampleSet> {
        let opened = join_all(clients.iter().map(|client| client.dataset((job.source)(split)))).await;
        opened.into_iter().map(|data| data.expect("opens")).collect()
    };
    // The thread that scans an archive waits for reads, and a paused clock would wait for that thread.
    tokio::time::resume();
    let train = open("/data@v1/train").await;
    let val = if job.validates { open("/data@v1/val").await } else { Vec::new() };
    tokio::time::pause();

    for epoch in 0..EPOCHS {
        read_epoch(&train, |data| {
            let mut sampler = Sampler::shuffled(data, 7);
            if let Some(bytes) = job.window_bytes {
                sampler = sampler.window(bytes).expect("is a window");
            }
            sampler.set_epoch(epoch);
            sampler
        })
        .await;
        read_epoch(&val, Sampler::sequential).await;
    }
    cluster.stores_sent_bytes() - before
}

#[test]
#[ignore = "long tier"]
fn ranks_with_shared_pages_fetch_as_much_as_ranks_with_one_client() {
    scenario_with_real_files(async {
        let cluster = TestCluster::with_storage(1, PROFILE, MetaSettings::default()).await;
        write_datasets(&cluster.file_client().await).await;
        for (name, job) in JOBS {
            let directory = tempfile::tempdir().expect("a directory");
            let cache = |kind: &str| Cache::builder(directory.path().join(kind)).max_bytes(job.cache_mib << 20);
            let connect = async |cache| cluster.client_builder().cache(cache).connect().await.expect("connects");

            let ranks = join_all((0..job.ranks).map(|_| connect(cache("pages").shared()))).await;
            let with_pages = run_job(&cluster, &job, ranks).await;
            let agent = connect(cache("files")).await;
            let with_files = run_job(&cluster, &job, vec![agent; job.ranks]).await;

            println!("{name}: {with_pages} bytes with pages, {with_files} with files");
            assert!(with_pages.abs_diff(with_files) <= with_files / 10, "{name}");
        }
    });
}
