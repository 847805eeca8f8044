//! Cache groups of real clients: reads while cache nodes and leaders fail, and the predictions of `torchfs sim`.

use crate::cluster::{TIMEOUT, TestCluster, content, until};
use crate::network::{cut_off, is_listening, new_addr};
use crate::seeded::{scenario_with_real_files, seed};
use bytes::Bytes;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use torchfs_core::cache::Cache;
use torchfs_core::layout::Profile;
use torchfs_core::{CacheGroupOptions, CacheGroupStats, Client, ClientBuilder, EpochOrder};
use torchfs_meta::MetaSettings;
use torchfs_trace::simulation::machines::{MachineSettings, simulate_machines};
use torchfs_trace::simulation::{SimulationSettings, Workload};
use torchfs_transfer::put_tree;

/// Time that a reader spends on each file. Prefetches keep up with it.
const WORK: Duration = Duration::from_millis(250);

/// Such files share shards.
const SMALL_BYTES: u64 = 30_000;

/// Such a file has four shards of its own. So few bytes make many shards, which spread evenly over their owners.
const LARGE_BYTES: u64 = 1280 << 10;

/// Sizes of a machine under faults: its whole cache, and the group's part of it. The files take three times the cache.
const CACHE_BYTES: u64 = 6 << 20;
const GROUP_BYTES: u64 = 4 << 20;

/// Tasks of a machine, with those that serve its connections at the other ends.
const MACHINE_TASKS_MAX: usize = 300;

/// Tasks that a cluster may have in addition after elections, for its new connections.
const ELECTION_TASKS_MAX: usize = 150;

/// The files in `/data`, numbered in the order of their names.
#[derive(Clone)]
struct StoredFiles {
    sizes: Vec<u64>,
    /// Each file begins at its number.
    bytes: Bytes,
}

impl StoredFiles {
    async fn put(cluster: &TestCluster, small: usize, large: usize) -> StoredFiles {
        let sizes = [vec![SMALL_BYTES; small], vec![LARGE_BYTES; large]].concat();
        let files = StoredFiles { bytes: content(0, sizes.len() + LARGE_BYTES as usize), sizes };
        let source = new_directory(cluster);
        for file in 0..files.sizes.len() as u32 {
            std::fs::write(source.join(format!("{file:06}")), files.content(file)).expect("writes");
        }
        let client = cluster.file_client().await;
        // The thread that lists the source waits for the uploads, and a paused clock would wait for that thread.
        tokio::time::resume();
        put_tree(&client, &source, "/data", Default::default()).await.expect("puts");
        tokio::time::pause();
        cluster.wait_for_stores().await;
        files
    }

    fn content(&self, file: u32) -> &[u8] {
        &self.bytes[file as usize..][..self.sizes[file as usize] as usize]
    }

    /// Reads files, after announcing them if the epoch has a number.
    async fn read(&self, client: &Client, epoch: Option<u64>, order: &[u32]) {
        if let Some(epoch) = epoch {
            let announced = Box::pin(client.announce(EpochOrder::indices(epoch, "/data", order.to_vec())));
            timeout(TIMEOUT, announced).await.expect("every announcement ends").expect("announces");
        }
        for &file in order {
            sleep(WORK).await;
            let read = Box::pin(client.read_file(format!("/data/{file:06}")));
            let bytes = timeout(TIMEOUT, read).await.expect("every read ends").expect("reads");
            assert!(bytes == self.content(file), "file {file} has other bytes");
            if let Some(group) = client.cache_group_stats() {
                assert!(group.held_bytes <= group.size_bytes, "{group:?}");
            }
        }
    }
}

fn new_directory(cluster: &TestCluster) -> PathBuf {
    tempfile::tempdir_in(cluster.directory.path()).expect("a directory").keep()
}

fn with_cache(cluster: &TestCluster, directory: &Path, cache_bytes: u64) -> ClientBuilder {
    cluster.client_builder().patience(TIMEOUT).cache(Cache::builder(directory).max_bytes(cache_bytes))
}

/// The options of a cache node, and its address.
fn node_options(group: &str, size_bytes: u64) -> (CacheGroupOptions, SocketAddr) {
    let (mut options, addr) = (CacheGroupOptions::new(group), new_addr());
    options.size_bytes = Some(size_bytes);
    options.listen = Some(addr.to_string());
    options.serves = true;
    (options, addr)
}

fn group_stats(client: &Client) -> CacheGroupStats {
    client.cache_group_stats().expect("the client has a group")
}

fn alive_tasks() -> usize {
    tokio::runtime::Handle::current().metrics().num_alive_tasks()
}

/// The space that the files below a directory take.
fn disk_bytes(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).expect("lists").map(|entry| entry.expect("an entry"));
    // A file may be deleted meanwhile.
    let bytes = entries.filter_map(|entry| {
        let found = entry.metadata().ok()?;
        Some(if found.is_dir() { disk_bytes(&entry.path()) } else { found.blocks() * 512 })
    });
    bytes.sum()
}

/// A client that reads random files, with and without announcing them, until it is stopped.
struct BusyClient {
    client: Client,
    is_stopping: Arc<AtomicBool>,
    task: JoinHandle<()>,
}

impl BusyClient {
    async fn start(builder: ClientBuilder, files: &StoredFiles, seed: u64) -> BusyClient {
        let client = Box::pin(builder.connect()).await.expect("connects");
        let is_stopping = Arc::new(AtomicBool::new(false));
        let task = tokio::spawn({
            let (client, files, is_stopping) = (client.clone(), files.clone(), is_stopping.clone());
            async move {
                let mut random = StdRng::seed_from_u64(seed);
                let mut order: Vec<u32> = (0..files.sizes.len() as u32).collect();
                let mut epoch = 0;
                while !is_stopping.load(Ordering::Relaxed) {
                    order.shuffle(&mut random);
                    let announced = random.random_bool(0.5).then_some(epoch);
                    files.read(&client, announced, &order[..8]).await;
                    epoch += 1;
                }
            }
        });
        BusyClient { client, is_stopping, task }
    }

    /// Waits for the reads that have begun.
    async fn finish(self) -> Client {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.task.await.expect("all reads succeed");
        self.client
    }

    /// Drops the reads that have begun.
    async fn abort(self) -> Client {
        self.task.abort();
        assert!(self.task.await.is_err_and(|error| error.is_cancelled()), "a read has failed");
        self.client
    }
}

/// A machine that reads and serves.
struct BusyNode {
    reader: BusyClient,
    addr: SocketAddr,
    directory: PathBuf,
}

impl BusyNode {
    async fn join(cluster: &TestCluster, files: &StoredFiles, directory: PathBuf, seed: u64) -> BusyNode {
        let (options, addr) = node_options("faults", GROUP_BYTES);
        let builder = with_cache(cluster, &directory, CACHE_BYTES).cache_group(options);
        BusyNode { reader: BusyClient::start(builder, files, seed).await, addr, directory }
    }

    /// Returns the node if it still runs. Otherwise its port is closed.
    async fn suffer(self, fault: NodeFault, duration: Duration) -> Option<BusyNode> {
        match fault {
            NodeFault::CutOff => {
                cut_off(self.addr, duration);
                return Some(self);
            }
            NodeFault::Leave => drop(self.reader.finish().await),
            NodeFault::Crash => drop(self.reader.abort().await),
            NodeFault::PowerLoss => {
                cut_off(self.addr, duration);
                let listed = self.reader.abort().await;
                sleep(duration).await;
                drop(listed);
            }
        }
        let (addr, directory) = (self.addr, self.directory);
        until("the port is closed", async || !is_listening(addr)).await;
        let bytes = disk_bytes(&directory);
        assert!(bytes <= 2 * CACHE_BYTES, "a cache of {CACHE_BYTES} bytes takes {bytes}");
        None
    }
}

#[derive(Clone, Copy, Debug)]
enum NodeFault {
    /// It ends after its reads.
    Leave,
    /// It ends during its reads.
    Crash,
    /// It is silent while the leader still lists it, and then gone.
    PowerLoss,
    /// The other machines cannot reach it for a while.
    CutOff,
}

async fn read_under_faults() {
    const NODES: usize = 4;
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster = TestCluster::with_storage(3, Profile::DEFAULT, MetaSettings::default()).await;
    let files = StoredFiles::put(&cluster, 100, 12).await;
    let idle_tasks = alive_tasks();

    let mut only_reads = CacheGroupOptions::new("faults");
    only_reads.serves = false;
    let builder = with_cache(&cluster, &new_directory(&cluster), CACHE_BYTES - GROUP_BYTES).cache_group(only_reads);
    let witness = BusyClient::start(builder, &files, random.random()).await;
    let mut nodes = Vec::new();
    for _ in 0..NODES {
        nodes.push(BusyNode::join(&cluster, &files, new_directory(&cluster), random.random()).await);
    }

    let mut faults = [NodeFault::Leave, NodeFault::Crash, NodeFault::PowerLoss, NodeFault::CutOff].repeat(2);
    faults.shuffle(&mut random);
    for (round, fault) in faults.into_iter().enumerate() {
        sleep(Duration::from_millis(random.random_range(500..3000))).await;
        let killed = if round == 1 || random.random_bool(0.3) { Some(cluster.leader().await) } else { None };
        println!("round {round}: {fault:?}, killed leader {killed:?}");
        if let Some(leader) = killed {
            cluster.kill(leader);
        }
        let node = nodes.swap_remove(random.random_range(0..NODES));
        // A machine returns with its shards, or a new one takes its place.
        let directory = if random.random_bool(0.5) { node.directory.clone() } else { new_directory(&cluster) };
        nodes.push(match node.suffer(fault, Duration::from_millis(random.random_range(3000..8000))).await {
            Some(node) => node,
            None => BusyNode::join(&cluster, &files, directory, random.random()).await,
        });
        sleep(Duration::from_millis(random.random_range(500..3000))).await;
        let tasks = alive_tasks();
        assert!(tasks <= idle_tasks + (NODES + 1) * MACHINE_TASKS_MAX, "{tasks} tasks, and {idle_tasks} at first");
        if let Some(leader) = killed {
            cluster.restart(leader).await;
        }
    }

    let mut clients = vec![witness.finish().await];
    for node in nodes {
        clients.push(node.reader.finish().await);
    }
    let stats: Vec<CacheGroupStats> = clients.iter().map(group_stats).collect();
    assert!(stats[0].read_bytes > 0, "the group has served nothing: {stats:?}");
    assert!(stats.iter().any(|stats| stats.served_bytes > 0), "{stats:?}");
    assert!(stats.iter().any(|stats| stats.failures > 0), "no reader has met a fault: {stats:?}");

    let is_whole = |client: &Client| {
        let stats = group_stats(client);
        stats.nodes as usize == NODES && stats.avoided_nodes == 0
    };
    until("all clients use the present nodes, and no others", async || clients.iter().all(is_whole)).await;
    let all: Vec<u32> = (0..files.sizes.len() as u32).collect();
    files.read(&clients[0], None, &all).await;
    let after = group_stats(&clients[0]);
    assert!(after.read_bytes > stats[0].read_bytes, "the group serves nothing after the faults: {after:?}");

    drop(clients);
    until("the tasks of all machines end", async || alive_tasks() <= idle_tasks + ELECTION_TASKS_MAX).await;
}

#[test]
#[ignore = "long tier"]
fn all_reads_end_with_the_right_bytes_while_cache_nodes_and_leaders_fail() {
    scenario_with_real_files(read_under_faults());
}

/// Lets each client read its share of the announced epochs. Returns the bytes that storage nodes sent in each.
async fn train(cluster: &TestCluster, files: &StoredFiles, workload: &Workload, clients: &[Client]) -> Vec<u64> {
    let sent = || cluster.stores_sent_bytes();
    let shares: Vec<Workload> =
        (0..clients.len()).map(|rank| workload.of_rank(rank, clients.len()).expect("has files")).collect();
    let mut epochs = Vec::new();
    for epoch in 0..workload.epochs().len() {
        let (before, ranks) = (sent(), clients.iter().zip(&shares));
        join_all(ranks.map(|(client, share)| files.read(client, Some(epoch as u64), &share.epochs()[epoch].opened)))
            .await;
        epochs.push(sent() - before);
    }
    epochs
}

#[test]
#[ignore = "long tier"]
fn the_simulator_predicts_what_storage_sends_to_eight_machines() {
    scenario_with_real_files(async {
        const MACHINES: usize = 8;
        let cluster = TestCluster::with_storage(1, Profile::DEFAULT, MetaSettings::default()).await;
        let files = StoredFiles::put(&cluster, 256, 64).await;
        let workload = Workload::shuffled(&files.sizes, 2, 1).expect("a workload");
        let bytes = workload.dataset().bytes();

        // Room for a fifth each, for half in all, and the same caches without a group.
        for (group, group_bytes) in [(Some("fifth"), bytes / 5), (Some("half"), bytes / 16), (None, bytes / 16)] {
            let mut clients = Vec::new();
            for _ in 0..MACHINES {
                let mut builder = with_cache(&cluster, &new_directory(&cluster), 2 * group_bytes);
                if let Some(group) = group {
                    builder = builder.cache_group(node_options(group, group_bytes).0);
                }
                clients.push(Box::pin(builder.connect()).await.expect("connects"));
            }
            let knows_all = |client: &Client| group.is_none() || group_stats(client).nodes as usize == MACHINES;
            until("all machines know each other", async || clients.iter().all(knows_all)).await;
            let sent = train(&cluster, &files, &workload, &clients).await;

            let settings = SimulationSettings { cache_bytes: 2 * group_bytes, ..SimulationSettings::default() };
            let machines = MachineSettings { machines: MACHINES, reads_same_data: false, group_bytes };
            let epochs = simulate_machines(&workload, &settings, &machines, |_| {}).expect("simulates");
            let sources =
                epochs.iter().map(|epoch| if group.is_some() { epoch.with_group } else { epoch.without_group });
            let predicted: Vec<u64> = sources.map(|sources| sources.storage_bytes).collect();
            let figures = format!("group {group:?}, {bytes} bytes of files: sent {sent:?}, predicted {predicted:?}");
            println!("{figures}");
            let agree = |sent: u64, predicted: u64| sent.abs_diff(predicted) <= sent / 10;
            assert!(agree(sent.iter().sum(), predicted.iter().sum()), "{figures}");
            for (&sent, &predicted) in sent.iter().zip(&predicted) {
                // If storage is almost idle, the rest depends on the ids of the nodes.
                assert!(agree(sent, predicted) || sent.max(predicted) < bytes / 20, "{figures}");
            }
        }
    });
}
