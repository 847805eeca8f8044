//! An operator runs commands in a random order, in a cluster that is 50 to 90 % full. None costs a file or a backup.

use super::failures::{EarlierOutage, MACHINES};
use super::restored::RestoredCopy;
use super::rules::{CheckedFleet, FILE_BYTES};
use crate::cluster::{directory, name};
use crate::fleet::Fleet;
use crate::seeded::{scenario, seed};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_core::layout::Profile;
use torchfs_core::{Error, ErrorKind, NodeId, Result, admin};
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::meta::publish::TRANSACTION_OPS_MAX;
use torchfs_protocol::meta::{AttrChange, IfExists, MetaOp, NewInode, NewKind, SetTime, Timestamp};
use torchfs_transfer::{CompactOptions, CompactReport, Progress, compact_tree, copy_tree, recode_tree};

const DISK_BYTES: u64 = 3 << 20;

/// That of `/data` and `/models/m`. The root has the default of an hour.
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// Both take the same space.
const CODES: [Profile; 2] = [Profile { data: 2, parity: 1, ..Profile::DEFAULT }, Profile::DEFAULT];

#[derive(Clone, Copy, Debug)]
enum OperatorStep {
    Overwrite,
    Snapshot,
    Clone,
    /// A clone loses its own stripes, and its source is recoded.
    LoseClone,
    Backup,
    FailBackup,
    Compact,
    Recode,
    /// The client and the leader are killed in a recode.
    KillRecode,
    RecodeWithoutDisk,
    Rebalance,
    Drain,
    ReplaceDisk,
    Reboot(EarlierOutage),
    /// Replaces a directory with so many further names.
    Publish(usize),
}

/// Each step once, and some twice.
fn draw_steps(random: &mut StdRng) -> Vec<OperatorStep> {
    use OperatorStep::*;
    let mut steps = vec![Overwrite, Snapshot, Clone, LoseClone, Backup, FailBackup, Compact, Recode, KillRecode];
    steps.extend([RecodeWithoutDisk, Rebalance, Drain, ReplaceDisk, Publish(random.random_range(0..20))]);
    let disks = [1..4, 4..7].map(|counts| EarlierOutage::Disks(random.random_range(counts)));
    steps.extend(disks.into_iter().chain([EarlierOutage::None, EarlierOutage::MetadataNode]).map(Reboot));
    let repeated: Vec<_> = steps.sample(random, 4).copied().collect();
    steps.extend(repeated);
    steps.push(Publish(TRANSACTION_OPS_MAX));
    steps.shuffle(random);
    steps
}

fn errors_of(report: Result<CompactReport>) -> Vec<Error> {
    let report = report.inspect(|report| println!("  {} files have moved", report.moved));
    report.map_or_else(|error| vec![error], |report| report.failed.into_iter().map(|(_, error)| error).collect())
}

impl CheckedFleet {
    async fn start(seed: u64) -> Self {
        let soon = Duration::from_secs(2);
        let settings =
            MetaSettings { garbage_grace: soon, open_files_expiry: soon, collect_interval: soon, ..Default::default() };
        // With an odd seed, metadata node 3 uses a second network of its machine.
        let mut fleet = Fleet::start_with(DISK_BYTES, settings, [1, 2, if seed % 2 == 1 { 103 } else { 3 }]).await;
        for _ in 0..2 {
            fleet.add_disk(MACHINES, DISK_BYTES).await;
        }
        fleet.heal().await;
        let random = StdRng::seed_from_u64(seed);
        CheckedFleet { fleet, random, files: Default::default(), backup: None, violations: Vec::new() }
    }

    async fn fill(&mut self) {
        let client = self.fleet.client.clone();
        client.set_profile("/", *CODES.choose(&mut self.random).expect("a code")).await.expect("sets");
        for path in ["/data/small", "/data/large", "/models/m"] {
            client.mkdir_all(path).await.expect("creates");
        }
        for path in ["/data", "/models/m"] {
            client.set_retention(path, Some(RETENTION)).await.expect("sets");
        }
        for number in 0..6 {
            let len = self.random.random_range(2_000..60_000);
            self.write(&format!("/data/small/{number}"), len).await.expect("writes");
        }
        // Earlier versions and moves add to this.
        let percent = self.random.random_range(50..=80);
        while self.percent_full().await < percent {
            self.write(&format!("/data/large/{}", self.files.len()), 2 * FILE_BYTES).await.expect("writes");
            // The nodes report their space meanwhile.
            sleep(Duration::from_secs(1)).await;
        }
        self.back_up().await;
    }

    async fn run(&mut self, step: OperatorStep, number: usize) {
        let client = self.fleet.client.clone();
        match step {
            OperatorStep::Overwrite => {
                let live = self.files.keys().filter(|path| path.starts_with("/data/")).cloned();
                for path in live.sample(&mut self.random, 2) {
                    let written = self.write(&path, self.files[&path].len()).await;
                    assert!(written.err().is_none_or(|error| error.kind() == ErrorKind::NoSpace));
                }
            }
            OperatorStep::Snapshot => {
                client.create_snapshot("/data", &format!("v{number}")).await.expect("builds");
                self.expect_copy("/data/", &format!("/data@v{number}/"));
            }
            OperatorStep::Clone => {
                let clone = format!("/clone-{number}");
                if self.clone_small_files(&clone).await {
                    self.expect_copy("/data/small", &clone);
                }
            }
            OperatorStep::LoseClone => Box::pin(self.lose_clone()).await,
            OperatorStep::Backup => self.back_up().await,
            OperatorStep::FailBackup => self.fail_backup().await,
            OperatorStep::Compact => Box::pin(self.compact()).await,
            OperatorStep::Recode | OperatorStep::KillRecode | OperatorStep::RecodeWithoutDisk => {
                self.switch_code().await;
                let down = self.some_disks(matches!(step, OperatorStep::RecodeWithoutDisk).into());
                // Repair may displace earlier versions, which must not count against the move.
                self.hold_repair(&down, RETENTION).await;
                self.fleet.switch(|disk| down.contains(&disk.id)).await;
                let path = *["/", "/data", "/data/large"].choose(&mut self.random).expect("a path");
                if matches!(step, OperatorStep::KillRecode) {
                    let limit = Duration::from_millis(self.random.random_range(20..300));
                    self.recode(path, limit).await;
                    let leader = self.fleet.cluster.leader().await;
                    self.fleet.cluster.kill(leader);
                    self.fleet.cluster.restart(leader).await;
                } else {
                    self.recode(path, Duration::MAX).await;
                }
                self.fleet.switch(|_| false).await;
                self.hold_repair(&down, Duration::ZERO).await;
            }
            OperatorStep::Rebalance | OperatorStep::Drain => {
                let node = self.some_disks(1)[0];
                let command = async {
                    let begun = match step {
                        OperatorStep::Drain => admin::drain_node(&client, node).await,
                        _ => admin::set_rebalancing(&client, true).await,
                    };
                    sleep(Duration::from_secs(6)).await;
                    admin::cancel_drain(&client, node).await.expect("ends");
                    admin::set_rebalancing(&client, false).await.expect("ends");
                    Vec::from_iter(begun.err())
                };
                self.check_move(Box::pin(command)).await;
            }
            OperatorStep::ReplaceDisk => {
                let dead = self.some_disks(1);
                self.replace_disks(&dead).await;
                // Stripes that only a backup names are not repaired.
                self.check_files().await;
                self.back_up().await;
            }
            OperatorStep::Reboot(outage) => Box::pin(self.reboot_machines(outage)).await,
            OperatorStep::Publish(names) => Box::pin(self.publish(names)).await,
        }
    }

    async fn hold_repair(&self, disks: &[NodeId], time: Duration) {
        for disk in disks {
            admin::hold_repair(&self.fleet.client, &disk.to_string(), time).await.expect("holds");
        }
    }

    fn expect_copy(&mut self, from: &str, to: &str) {
        for (path, bytes) in self.files.clone() {
            if let Some(below) = path.strip_prefix(from) {
                self.files.insert(format!("{to}{below}"), bytes);
            }
        }
    }

    /// Returns whether the clone has found space.
    async fn clone_small_files(&self, to: &str) -> bool {
        let copied = Box::pin(copy_tree(&self.fleet.client, "/data/small", to, Default::default())).await;
        let error = copied.map_or_else(Some, |mut report| report.failed.pop().map(|(_, error)| error));
        error.inspect(|error| assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}")).is_none()
    }

    async fn switch_code(&self) {
        let present = self.fleet.client.profile("/").await.expect("answers");
        self.fleet.client.set_profile("/", CODES[usize::from(present == CODES[0])]).await.expect("sets");
    }

    async fn recode(&mut self, path: &str, limit: Duration) {
        let client = self.fleet.cluster.file_client().await;
        let command = async move {
            let ended =
                timeout(limit, recode_tree(&client, path, CompactOptions::default(), &Progress::default())).await;
            ended.map_or(Vec::new(), |report| errors_of(report.map(|report| report.moves)))
        };
        self.check_move(Box::pin(command)).await;
    }

    async fn lose_clone(&mut self) {
        let client = self.fleet.client.clone();
        if client.profile("/").await.expect("answers") == self.stripes_of("/data/small/0").await[0].shape.profile {
            self.switch_code().await;
        }
        if self.clone_small_files("/lost").await {
            let mut shared = BTreeSet::new();
            for path in self.files.keys() {
                shared.extend(self.stripes_of(path).await.iter().map(|stripe| stripe.id));
            }
            for stripe in self.stripes_of("/lost/0").await.iter().filter(|stripe| !shared.contains(&stripe.id)) {
                let shards: Vec<_> = stripe.shape.stored_shards().map(|index| stripe.shard(index)).collect();
                for node in self.fleet.disks.iter().filter_map(|disk| disk.node.as_ref()) {
                    node.store().delete(shards.clone()).await.expect("deletes");
                }
                assert_eq!(client.read_file("/lost/0").await.expect_err("is lost").kind(), ErrorKind::DataLoss);
            }
            sleep(Duration::from_secs(2)).await;
            self.recode("/data/small", Duration::MAX).await;
        }
        client.purge("/lost").await.expect("removes");
    }

    /// Compaction also removes expired work, which the old file of a user is not.
    async fn compact(&mut self) {
        let client = self.fleet.client.clone();
        let own = format!("/.torchfs-upload-{}.log", self.random.random::<u16>());
        client.write_file(&own, "").await.expect("writes");
        let old = AttrChange { mtime: Some(SetTime::At(Timestamp::default())), ..AttrChange::default() };
        client.set_attr(&own, old).await.expect("sets");

        let command =
            async { errors_of(compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await) };
        self.check_move(Box::pin(command)).await;
        if let Err(error) = client.stat(&own).await {
            self.violate(format!("a user's file has expired: {error}"));
        }
    }

    async fn back_up(&mut self) {
        let file = self.fleet.cluster.directory.path().join(format!("backup-{}", self.random.random::<u64>()));
        backup::save(&**self.fleet.client.meta().store(), &file).await.expect("saves");
        self.backup = Some((Box::pin(RestoredCopy::of(&file)).await, self.files.clone()));
    }

    async fn fail_backup(&mut self) {
        let client = self.fleet.client.clone();
        let age = async || client.meta().overview().await.expect("answers").backup.expect("is known").age_seconds;
        sleep(Duration::from_secs(4)).await;
        let file = self.fleet.cluster.directory.path().join("not mounted/backup");
        backup::save(&**client.meta().store(), &file).await.expect_err("has no directory");
        if age().await == 0 {
            self.violate("a failed backup counts as the latest".to_owned());
        }
    }

    async fn publish(&mut self, names: usize) {
        let client = self.fleet.client.clone();
        client.mkdir_all("/models/m/sub").await.expect("creates");
        let parent = client.stat("/models/m/sub").await.expect("exists").ino;
        let create = |number: usize| MetaOp::Create {
            parent,
            name: name(&number.to_string()),
            inode: NewInode { kind: NewKind::File, ..directory() },
            if_exists: IfExists::Fail,
            content: None,
        };
        for ops in Vec::from_iter((0..=names).map(create)).chunks(512) {
            assert!(client.meta().batch(ops.to_vec()).await.expect("creates").iter().all(Result::is_ok));
        }
        let path = format!("/models/m/sub/{}", self.random.random_range(0..=names));
        let old = client.stat(&path).await.expect("exists").ino;

        let staged = client.stage_directory("/models/m").await.expect("stages");
        staged.mkdir(b"sub").await.expect("creates");
        staged.publish().await.expect("publishes");
        let version = client.versions(&path).await.expect("lists").into_iter().find(|version| version.attr.ino == old);
        let kept = version.map(|version| version.kept_until.since(version.ended));
        if kept != Some(RETENTION) {
            self.violate(format!("{path} was replaced, and is kept for {kept:?}"));
        }
    }
}

#[test]
#[ignore = "long tier"]
fn no_command_costs_a_file_or_a_backup() {
    scenario(async {
        let mut run = Box::pin(CheckedFleet::start(seed())).await;
        Box::pin(run.fill()).await;
        Box::pin(run.check_files()).await;
        for (number, step) in draw_steps(&mut run.random).into_iter().enumerate() {
            println!("{step:?}, {} % full", run.percent_full().await);
            Box::pin(run.run(step, number)).await;
            Box::pin(run.check_files()).await;
        }
        Box::pin(run.lose_a_file()).await;
        assert!(run.violations.is_empty(), "{:?}", run.violations);
    });
}
