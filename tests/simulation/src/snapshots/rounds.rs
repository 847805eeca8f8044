//! [`SnapshotRounds`]: the client that makes, checks and removes snapshots. It checks these invariants:
//!
//! - A snapshot has a prefix of each sequence of changes. The prefix has all calls that returned before the command,
//!   and none that began after it. Two clients make one sequence in turns, so they must be cut at the same point.
//! - A snapshot stores no shard.
//! - It keeps its files and its digest: when others are removed, when the source is deleted and collected, and after
//!   compaction and the repair of a lost node.
//! - Without source and snapshots, no shard is left.

use super::model::{ChangeSequence, ContentTree, LINKED_PATHS, PART_FILES, PARTS, SOURCE, first_difference};
use super::{CountedEvent, CrashPoint, STORES, ScenarioState, connect_client, quota, writers};
use bytes::Bytes;
use futures::TryStreamExt;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::namespace::WalkEntry;
use torchfs_core::{BatchEntry, Client, DigestOptions, Error, ErrorKind, Result, StripeId, UploadOptions};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{ClusterMap, FileKind, NodeState, SnapshotTotals};
use torchfs_transfer::{CompactOptions, Progress, compact_tree};

/// Each round makes a snapshot, and removes one. Rounds continue until all required events have happened.
const ROUNDS_MIN: u32 = 3;
const ROUNDS_MAX: u32 = 30;

/// For how many steps of the simulation a removal lasts before a crash.
const REMOVAL_STEPS: Range<u32> = 0..16;

/// A snapshot waits at most this long for a queued change.
const QUEUE_WAIT_MAX: Duration = Duration::from_secs(2);

/// Time between two looks at a client or at the snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time between two looks at the disks.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The whole scenario. Fails with the first error of any client.
pub async fn run(state: &ScenarioState) -> Result<()> {
    let client = connect_client().await;
    let mut rounds = SnapshotRounds { state, client, rng: state.rng(0), kept: Vec::new(), made: 0 };
    Box::pin(rounds.prepare()).await?;
    Box::pin(rounds.make_at_rest()).await?;
    {
        let (plain, queueing) = ([connect_client().await], [connect_client().await]);
        let in_turns = [connect_client().await, connect_client().await];
        queueing[0].allow_write_back().await;
        tokio::try_join!(
            Box::pin(rounds.repeat(&queueing[0])),
            Box::pin(writers::write(state, 0, &plain)),
            Box::pin(writers::write(state, 1, &queueing)),
            Box::pin(writers::write(state, 2, &in_turns)),
            Box::pin(writers::compact(state)),
            Box::pin(quota::race(state)),
        )?;
    }
    Box::pin(rounds.make_at_rest()).await?;
    Box::pin(rounds.delete_source()).await?;
    let lost = Box::pin(rounds.lose_node()).await?;
    Box::pin(rounds.remove_all(lost)).await
}

/// A snapshot as it was read first.
#[derive(Debug)]
struct KeptSnapshot {
    path: String,
    tree: ContentTree,
    digest: [u8; 32],
}

#[derive(Debug)]
struct SnapshotRounds<'a> {
    state: &'a ScenarioState,
    client: Client,
    rng: StdRng,
    kept: Vec<KeptSnapshot>,
    made: u32,
}

impl SnapshotRounds<'_> {
    /// Waits for the cluster, and creates the source.
    async fn prepare(&self) -> Result<()> {
        let client = &self.client;
        self.state.begin("waits for the storage nodes".to_owned());
        let count_up = |map: ClusterMap| map.nodes.iter().filter(|node| node.state == NodeState::Up).count();
        while client.meta().map().await.map_or(0, count_up) < STORES {
            sleep(POLL_INTERVAL).await;
        }
        while let Err(error) = Box::pin(quota::prepare(self.state, client)).await {
            self.state.begin(format!("waits for quotas ({error})"));
            sleep(POLL_INTERVAL).await;
        }
        self.state.begin("creates the source".to_owned());
        // Replaced content is garbage at once, also while a build still needs it.
        client.set_retention("/", Some(Duration::ZERO)).await?;
        client.mkdir(SOURCE).await?;
        client.set_write_back(SOURCE, Some(true)).await?;
        let mut tree = self.state.model.borrow().latest();
        tree.remove(LINKED_PATHS[1]);
        let mut files: Vec<(Vec<u8>, Bytes)> = Vec::new();
        for (path, content) in tree {
            let path = format!("{SOURCE}/{path}");
            match content {
                Some(content) => files.push((path.into_bytes(), content)),
                None => client.mkdir(path).await.map(drop)?,
            }
        }
        for written in Box::pin(client.write_files(files, UploadOptions::default())).await {
            written?;
        }
        let [existing, link] = LINKED_PATHS.map(|path| format!("{SOURCE}/{path}"));
        client.link(existing, link).await.map(drop)
    }

    /// Makes and removes snapshots while leaders fail. `queueing` is the client with write-back.
    async fn repeat(&mut self, queueing: &Client) -> Result<()> {
        let has_queue = || queueing.write_back_stats().is_some_and(|stats| stats.queued_changes > 0);
        for round in 0..ROUNDS_MAX {
            if round >= ROUNDS_MIN && self.state.missing_events().is_empty() {
                break;
            }
            let deadline = Instant::now() + QUEUE_WAIT_MAX;
            while !has_queue() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
            if has_queue() {
                self.state.count(CountedEvent::SnapshotOfQueue);
            }
            // Before the copy, or after one of its steps.
            let parts: usize = self.rng.random_range(0..=PARTS);
            let files = (parts * PART_FILES).saturating_sub(PART_FILES / 2) as u64;
            self.state.crash_point.set(self.rng.random_ratio(3, 4).then_some(CrashPoint::Build { files }));
            Box::pin(self.make()).await?;
            Box::pin(self.remove_one()).await?;
        }
        let missing = self.state.missing_events();
        if !missing.is_empty() {
            self.state.machines.violation(format!("{ROUNDS_MAX} rounds have not exercised {missing:?}"));
        }
        self.state.are_rounds_over.set(true);
        Ok(())
    }

    /// Makes a snapshot, and compares it with the model.
    async fn make(&mut self) -> Result<()> {
        self.made += 1;
        let (state, label) = (self.state, format!("v{}", self.made));
        let path = format!("{SOURCE}@{label}");
        let count_calls = |count: fn(&ChangeSequence) -> usize| -> Vec<usize> {
            state.model.borrow().sequences.iter().map(count).collect()
        };
        state.begin(format!("makes {path}"));
        let returned = count_calls(|sequence| sequence.returned);
        let info = Box::pin(self.client.create_snapshot(SOURCE, &label)).await?;
        let begun = count_calls(ChangeSequence::begun);
        state.crash_point.set(None);

        state.begin(format!("reads {path}"));
        let tree = Box::pin(read_snapshot(&self.client, &path)).await?;
        let calls: Vec<_> = returned.into_iter().zip(begun).map(|(returned, begun)| returned..=begun).collect();
        let compared = state.model.borrow().compare(&tree, &calls);
        match compared {
            Ok(true) => state.count(CountedEvent::SnapshotAmidChanges),
            Ok(false) => {}
            Err(difference) => state.machines.violation(format!("{path} is no point in time: {difference}")),
        }
        let files = tree.values().flatten().count() as u64;
        if info.files != files {
            state.machines.violation(format!("{path} has {files} files, and is described as {info:?}"));
        }
        let digest = Box::pin(self.client.snapshot_digest(&path)).await?.digest;
        self.kept.push(KeptSnapshot { path, tree, digest });
        Ok(())
    }

    /// Makes a snapshot while no other client writes.
    async fn make_at_rest(&mut self) -> Result<()> {
        let before = self.stripes_on(0..STORES);
        Box::pin(self.make()).await?;
        let added = &self.stripes_on(0..STORES) - &before;
        if !added.is_empty() {
            self.state.machines.violation(format!("a snapshot has stored shards of the stripes {added:?}"));
        }
        Ok(())
    }

    /// Removes the earlier or the later snapshot. Without a crash, the next one is requested during the removal.
    async fn remove_one(&mut self) -> Result<()> {
        let snapshot = self.kept.remove(self.rng.random_range(0..self.kept.len()));
        Box::pin(self.verify(&self.client, &snapshot)).await?;
        self.state.begin(format!("removes {}", snapshot.path));
        let crash = CrashPoint::Removal { steps: self.rng.random_range(REMOVAL_STEPS) };
        self.state.crash_point.set(self.rng.random_ratio(3, 4).then_some(crash));
        Box::pin(self.client.remove_snapshot(&snapshot.path)).await?;
        if Box::pin(self.client.stat(&snapshot.path)).await.if_found()?.is_some() {
            self.state.machines.violation(format!("{} exists after its removal", snapshot.path));
        }
        while self.state.crash_point.get().is_some() && self.client.snapshots().await?.len() > self.kept.len() {
            sleep(POLL_INTERVAL).await;
        }
        self.state.crash_point.set(None);
        Ok(())
    }

    async fn delete_source(&self) -> Result<()> {
        self.state.begin("deletes the source".to_owned());
        for path in [SOURCE, quota::LIMITED] {
            Box::pin(self.client.purge(path)).await?;
        }
        self.collect_until("the source is collected", || !self.state.machines.committed.has_garbage()).await;
        Box::pin(self.verify_all()).await
    }

    /// Compacts the snapshots, and loses the storage node with the most shards. Returns the number of its machine.
    async fn lose_node(&self) -> Result<usize> {
        self.state.begin("compacts the snapshots".to_owned());
        let (machines, progress) = (&self.state.machines, Progress::default());
        let report = Box::pin(compact_tree(&self.client, "/", CompactOptions::default(), &progress)).await?;
        for (path, error) in report.failed {
            machines.violation(format!("{path} cannot be compacted: {error}"));
        }
        let lost = (0..STORES).max_by_key(|disk| machines.disks[*disk].held().len()).expect("there are disks");
        let node = machines.disks[lost].node();
        machines.store_changes.lock().push((lost, None));
        let is_unused = || machines.committed.stripes().iter().all(|stripe| !stripe.nodes.contains(&node));
        self.collect_until("the lost node is repaired", || is_unused() && machines.bad_shards().is_empty()).await;
        Box::pin(self.verify_all()).await?;
        Ok(lost)
    }

    async fn remove_all(&self, lost: usize) -> Result<()> {
        let machines = &self.state.machines;
        self.state.begin("removes all snapshots".to_owned());
        for snapshot in &self.kept {
            Box::pin(self.client.remove_snapshot(&snapshot.path)).await?;
        }
        let are_disks_empty = || self.stripes_on((0..STORES).filter(|disk| *disk != lost)).is_empty();
        self.collect_until("no shard is left", || are_disks_empty() && machines.committed.snapshots().is_empty()).await;
        let (totals, stripes) = (self.client.snapshot_totals().await?, machines.committed.stripes().len());
        if totals != SnapshotTotals::default() || stripes > 0 {
            machines.violation(format!("without files, there are {stripes} stripes and {totals:?}"));
        }
        self.state.check_metadata();
        if !machines.committed.are_replicas_equal() {
            machines.violation("metadata nodes have applied the same entries, and their states differ".to_owned());
        }
        Ok(())
    }

    /// Verifies the metadata, and all snapshots with a client that remembers nothing.
    async fn verify_all(&self) -> Result<()> {
        self.state.check_metadata();
        let client = connect_client().await;
        for snapshot in &self.kept {
            Box::pin(self.verify(&client, snapshot)).await?;
            let mut options = DigestOptions::default();
            options.verifies = true;
            let again = Box::pin(client.snapshot_digest_with(&snapshot.path, options, |_, _| {}, |_| {})).await?;
            if again.digest != snapshot.digest {
                self.state.machines.violation(format!("the digest of {} has changed", snapshot.path));
            }
        }
        Ok(())
    }

    async fn verify(&self, client: &Client, snapshot: &KeptSnapshot) -> Result<()> {
        self.state.begin(format!("reads {} again", snapshot.path));
        let tree = Box::pin(read_snapshot(client, &snapshot.path)).await?;
        if let Some(difference) = first_difference(&tree, &snapshot.tree) {
            self.state.machines.violation(format!("{} has changed: {difference}", snapshot.path));
        }
        Ok(())
    }

    /// Lets the storage nodes collect garbage until a condition holds. The deadline is that of the scenario.
    async fn collect_until(&self, what: &str, holds: impl Fn() -> bool) {
        self.state.begin(format!("waits until {what}"));
        while !holds() {
            self.state.machines.collection.notify_waiters();
            sleep(DISK_POLL_INTERVAL).await;
        }
    }

    /// The stripes of all shards on these disks. Repair may add shards to a stripe at any time.
    fn stripes_on(&self, disks: impl Iterator<Item = usize>) -> BTreeSet<StripeId> {
        disks.flat_map(|disk| self.state.machines.disks[disk].held()).map(|shard| shard.stripe).collect()
    }
}

async fn read_snapshot(client: &Client, root: &str) -> Result<ContentTree> {
    let entries: Vec<WalkEntry> = client.walk(root).try_collect().await?;
    if let Some(entry) = entries.iter().find(|entry| !entry.attr.is_frozen()) {
        return Err(Error::new(ErrorKind::Corrupt, format!("{} is not frozen", entry.path)));
    }
    let (files, directories): (Vec<&WalkEntry>, Vec<&WalkEntry>) =
        entries.iter().partition(|entry| entry.attr.kind == FileKind::File);
    let below_root = |entry: &WalkEntry| String::from_utf8_lossy(&entry.path.bytes()[root.len() + 1..]).into_owned();
    let mut tree: ContentTree = directories.into_iter().map(|entry| (below_root(entry), None)).collect();
    let reads: Vec<BatchEntry<'_>> = files.iter().copied().map(|entry| BatchEntry::file(&entry.path)).collect();
    for (entry, content) in files.into_iter().zip(Box::pin(client.read_batch(&reads)).await) {
        tree.insert(below_root(entry), Some(content?));
    }
    Ok(tree)
}
