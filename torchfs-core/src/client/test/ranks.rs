//! The ordinary job: the ranks of a machine read shuffled epochs of small files, of which the cache holds a part.

use super::*;
use crate::client::records::lookups_of_thread;
use crate::policy::OrderName;
use crate::{BatchEntry, EpochOrder};
use rand::seq::SliceRandom;

const FILE_BYTES: usize = 4096;
const BATCH: usize = 32;
const EPOCHS: u64 = 5;

#[derive(Clone, Copy, Debug)]
struct TrainingJob {
    files: u32,
    world_size: u32,
    /// The first so many ranks run on this machine.
    local_ranks: u32,
    /// Whether one rank has read all files before.
    has_evaluated: bool,
}

#[derive(Debug)]
struct JobCosts {
    evictions: u64,
    fetched_files: u64,
    lookups_per_sample: f64,
    allocated_bytes_per_sample: u64,
}

fn path_of(file: u32) -> String {
    format!("/train/{file:06}")
}

fn name_of(rank: u32) -> OrderName {
    OrderName::new(&format!("rank-{rank}")).unwrap()
}

async fn read_batch(client: &Client, rank: u32, files: &[u32]) {
    let paths: Vec<String> = files.iter().copied().map(path_of).collect();
    let entries: Vec<_> = paths.iter().map(BatchEntry::file).collect();
    let contents = crate::cache::called_by(1 + rank, client.read_batch(&entries)).await;
    for (file, content) in files.iter().zip(contents) {
        assert_eq!(content.unwrap()[..4], file.to_le_bytes());
    }
}

impl TrainingJob {
    fn files_of(self, rank: u32, epoch: u64) -> Vec<u32> {
        let mut files: Vec<u32> = (0..self.files).collect();
        files.shuffle(&mut StdRng::seed_from_u64(epoch));
        files.into_iter().skip(rank as usize).step_by(self.world_size as usize).collect()
    }

    async fn announce(self, client: &Client, rank: u32, epoch: u64) {
        let order = EpochOrder::indices(epoch, "/train", self.files_of(rank, epoch));
        client.announce(order.with_name(name_of(rank)).with_workers(0, BATCH)).await.unwrap();
    }

    /// The ranks take turns with their batches. Each announces the next epoch at another time, and prefetches its beginning.
    async fn read_epoch(self, client: &Client, epoch: u64) {
        let orders: Vec<_> = (0..self.local_ranks).map(|rank| self.files_of(rank, epoch)).collect();
        for step in 0..orders[0].len().div_ceil(BATCH) {
            for (rank, order) in (0..).zip(&orders) {
                if step == 0 {
                    client.begin_epoch(&name_of(rank), epoch);
                }
                if step == rank as usize % 2 && epoch + 1 < EPOCHS {
                    self.announce(client, rank, epoch + 1).await;
                }
                read_batch(client, rank, order.chunks(BATCH).nth(step).unwrap()).await;
            }
            client.inner.cache.as_ref().unwrap().settle().await;
        }
    }

    async fn evaluate(self, client: &Client) {
        let name = OrderName::new("evaluation").unwrap();
        let files: Vec<u32> = (0..self.files).collect();
        client.announce(EpochOrder::indices(0, "/train", files.clone()).with_name(name)).await.unwrap();
        for batch in files.chunks(BATCH) {
            read_batch(client, 0, batch).await;
        }
    }

    async fn reader(self, cache_dir: &Path) -> (ClientRig, Client) {
        let rig = ClientRig::new().await;
        let writer = rig.client().await;
        writer.mkdir("/train").await.unwrap();
        for file in 0..self.files {
            writer.write_file(path_of(file), file.to_le_bytes().repeat(FILE_BYTES / 4)).await.unwrap();
        }
        let cache = Cache::builder(cache_dir).max_bytes(u64::from(self.files) / 4 * FILE_BYTES as u64);
        // Each rank prefetches about four batches.
        let builder = Client::builder().cache(cache).read_buffer_bytes(u64::from(self.local_ranks) << 20);
        let reader = rig.client_with(builder).await;
        (rig, reader)
    }

    fn run(self) -> JobCosts {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let cache_dir = tempfile::tempdir().unwrap();
        let (_rig, client) = runtime.block_on(self.reader(cache_dir.path()));

        if self.has_evaluated {
            runtime.block_on(self.evaluate(&client));
        }

        let lookups_before = lookups_of_thread();
        let fetched_before = client.cache_stats().unwrap().storage_bytes;
        let job = async {
            for rank in 0..self.local_ranks {
                self.announce(&client, rank, 0).await;
            }
            for epoch in 0..EPOCHS {
                self.read_epoch(&client, epoch).await;
            }
        };
        let allocated = allocation_counter::measure(|| runtime.block_on(job));

        let stats = client.cache_stats().unwrap();
        let samples = EPOCHS * u64::from(self.files / self.world_size * self.local_ranks);
        JobCosts {
            evictions: stats.evictions,
            fetched_files: (stats.storage_bytes - fetched_before) / FILE_BYTES as u64,
            lookups_per_sample: (lookups_of_thread() - lookups_before) as f64 / samples as f64,
            allocated_bytes_per_sample: allocated.bytes_total / samples,
        }
    }
}

#[test]
#[ignore = "long tier"]
fn a_sample_costs_eight_ranks_on_more_files_what_it_costs_one_rank() {
    let one = TrainingJob { files: 1024, world_size: 1, local_ranks: 1, has_evaluated: false }.run();
    for files in [1024, 4096] {
        let eight = TrainingJob { files, world_size: 8, local_ranks: 8, has_evaluated: false }.run();
        let costs = format!("{files} files: {eight:?}, against {one:?}");
        assert_eq!((one.evictions, eight.evictions), (0, 0), "{costs}");
        assert!(eight.lookups_per_sample <= 1.2 * one.lookups_per_sample, "{costs}");
        assert!(eight.allocated_bytes_per_sample <= one.allocated_bytes_per_sample * 12 / 10, "{costs}");
    }
}

#[test]
#[ignore = "long tier"]
fn one_of_four_machines_keeps_what_its_ranks_read_next() {
    // It reads 1,024 files in an epoch, and has room for as many. A full cache that keeps its content misses three quarters.
    for has_evaluated in [false, true] {
        let costs = TrainingJob { files: 4096, world_size: 8, local_ranks: 2, has_evaluated }.run();
        let without_replacing = (EPOCHS - 1) * 768 + if has_evaluated { 768 } else { 1024 };
        assert!(costs.fetched_files + 150 < without_replacing, "has evaluated: {has_evaluated}, {costs:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn the_last_rank_to_announce_gets_memory_for_its_first_batch() {
    let job = TrainingJob { files: 8192, world_size: 8, local_ranks: 8, has_evaluated: false };
    let cache_dir = tempfile::tempdir().unwrap();
    let (_rig, client) = job.reader(cache_dir.path()).await;
    for rank in 0..job.local_ranks {
        job.announce(&client, rank, 0).await;
        read_batch(&client, rank, &job.files_of(rank, 0)[..BATCH]).await;
    }
    let misses: Vec<u64> = client.epoch_rows().unwrap().iter().map(|row| row.stats.misses).collect();
    assert_eq!(misses, [0; 8]);
}
