//! A cluster buys unequal machines in several racks while it is in use. New hardware lowers neither health nor free space,
//! deleted files stay unless `status` says otherwise, and a refused commit leaves no shard.

use crate::cluster::{content, until};
use crate::fleet::Fleet;
use crate::seeded::{scenario, seed};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::ErrorKind;
use torchfs_core::admin::{self, Verdict};
use torchfs_core::layout::{Extent, Profile, StripeShape};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{ContentChange, MetaOp};

const FILE_BYTES: usize = 4 << 16;

/// The disks of the first three machines.
const DISK_BYTES: u64 = 2 << 20;

/// Longer than the leader waits for further hardware, and than the grace period of garbage.
const SETTLING: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
enum HardwareStep {
    AddMachines,
    Write,
    Delete,
    Rebalance,
    RefuseMove,
}

struct GrowingFleet {
    fleet: Fleet,
    random: StdRng,
    /// The numbers that further machines get. Each decides the rack of its machine.
    spare_machines: Vec<u8>,
    files: Vec<String>,
    written_files: usize,
    versions: u64,
}

impl GrowingFleet {
    async fn free_files(&self) -> usize {
        let bytes = self.fleet.client.writable_bytes(Profile::DEFAULT).await.expect("answers");
        bytes.expect("has enough nodes") as usize / FILE_BYTES
    }

    async fn write(&mut self, files: usize) {
        for _ in 0..files {
            self.written_files += 1;
            let path = format!("/{}", self.written_files);
            self.fleet.client.write_file(&path, content(1, FILE_BYTES)).await.expect("writes");
            self.files.push(path);
            // An allocation counts twice until its nodes have reported it, which matters on such small disks.
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn add_machines(&mut self) {
        let before = self.fleet.health().await.findings;
        let free_files = self.free_files().await;
        for _ in 0..self.random.random_range(1..=3) {
            let machine = self.spare_machines.pop().expect("a number");
            let bytes = DISK_BYTES * [1, 2, 6].choose(&mut self.random).expect("a size") / 2;
            for _ in 0..self.random.random_range(1..=2) {
                self.fleet.add_disk(machine, bytes).await;
            }
        }

        for _ in 0..4 {
            sleep(SETTLING / 4).await;
            let after = self.fleet.health().await;
            assert_eq!(after.verdict, Verdict::Healthy, "{:?}", after.reasons);
            assert!(after.findings.machine_failures_tolerated() >= before.machine_failures_tolerated());
            assert!(after.findings.rack_failures_tolerated() >= before.rack_failures_tolerated());
            assert!(self.free_files().await >= free_files, "new hardware has lowered the free space");
        }
    }

    /// Moves a file to a stripe that seems to lack a shard.
    async fn refuse_move(&self) {
        let client = &self.fleet.client;
        let file = client.stat(&self.files[0]).await.expect("exists");
        let shape = StripeShape::for_content(Profile::DEFAULT, FILE_BYTES as u64);
        let mut stripe = client.stripes().write(shape, content(1, FILE_BYTES)).await.expect("writes");
        stripe.nodes[0] = None;
        stripe.hashes.clear();
        let extents = vec![Extent { offset: 0, len: FILE_BYTES as u32, stripe: stripe.id, stripe_offset: 0 }];
        let change = ContentChange { extents, stripes: vec![stripe], ..ContentChange::nothing() };
        let refused = client.meta().apply(MetaOp::MoveExtents { ino: file.ino, version: file.version, change }).await;
        assert_eq!(refused.expect_err("is less safe").kind(), ErrorKind::Conflict);
        client.stripes().release_uncommitted(SETTLING).await;
    }

    fn shards_on_disks(&self) -> u64 {
        let nodes = self.fleet.disks.iter().flat_map(|disk| &disk.node);
        nodes.map(|node| node.store().load().expect("measures").shards).sum()
    }

    async fn run(&mut self, step: HardwareStep) {
        let client = self.fleet.client.clone();
        match step {
            HardwareStep::AddMachines => Box::pin(self.add_machines()).await,
            HardwareStep::Write => self.write(self.free_files().await / 3).await,
            HardwareStep::Delete => {
                for path in self.files.split_off(self.files.len() * 4 / 5) {
                    client.unlink(&path).await.expect("removes");
                    self.versions += 1;
                }
            }
            HardwareStep::RefuseMove => self.refuse_move().await,
            HardwareStep::Rebalance => {
                admin::set_rebalancing(&client, true).await.expect("begins");
                admin::wait_until_balanced(&client, &Default::default()).await.expect("ends");
                // The old copies stay for a minute.
                sleep(Duration::from_secs(60)).await;
            }
        }
    }

    /// Returns whether `status` says that retention was cut short. Otherwise all versions must be there.
    async fn check_retention(&mut self) -> bool {
        let report = self.fleet.health().await;
        let is_reported = report.warnings.iter().any(|warning| warning.starts_with("retention was cut short"));
        let versions = report.findings.retained.versions;
        assert!(versions == self.versions || is_reported, "{versions} of {} versions are left", self.versions);
        is_reported
    }
}

#[test]
#[ignore = "long tier"]
fn new_hardware_costs_no_health_no_space_and_no_deleted_file() {
    scenario(async {
        use HardwareStep::*;
        let settings = MetaSettings { garbage_grace: Duration::from_secs(5), ..MetaSettings::default() };
        let fleet = Fleet::start_with(DISK_BYTES, settings, [1, 2, 3]).await;
        fleet.client.set_retention("/", Some(Duration::from_secs(7 * 24 * 3600))).await.expect("sets");
        let mut random = StdRng::seed_from_u64(seed());
        let mut spare_machines: Vec<u8> = (4..=20).collect();
        spare_machines.shuffle(&mut random);
        let mut steps = [AddMachines, AddMachines, Write, Delete, Rebalance, RefuseMove];
        steps.shuffle(&mut random);
        let mut run = GrowingFleet { fleet, random, spare_machines, files: Vec::new(), written_files: 0, versions: 0 };

        for step in [Write, Delete].into_iter().chain(steps) {
            println!("{step:?}");
            Box::pin(run.run(step)).await;
            sleep(SETTLING).await;
            let report = run.fleet.health().await;
            assert_eq!(report.verdict, Verdict::Healthy, "{:?}", report.reasons);
            assert!(!run.check_retention().await, "deleted files expire although {} more fit", run.free_files().await);
            assert_eq!(run.shards_on_disks(), 6 * run.written_files as u64);
        }

        // What is promised fits with the whole tolerance. Deleted files may be reclaimed for it.
        let promised = run.free_files().await;
        run.write(promised * 85 / 100).await;
        assert_eq!(run.fleet.health().await.findings.crowded_stripes(), Some(0));
        run.check_retention().await;
    });
}

#[test]
#[ignore = "long tier"]
fn a_tolerance_that_an_administrator_sets_outlasts_the_leader_and_status_names_its_price() {
    scenario(async {
        let settings = MetaSettings { garbage_grace: Duration::from_secs(5), ..MetaSettings::default() };
        let mut fleet = Fleet::start_with(DISK_BYTES / 2, settings, [1, 2, 3]).await;
        for machine in [5, 5, 6, 6, 7, 7] {
            fleet.add_disk(machine, 2 * DISK_BYTES).await;
        }
        let client = fleet.client.clone();
        fleet.heal().await;
        admin::set_tolerance(&client, Some(3), None).await.expect_err("is more than the parity");
        admin::set_tolerance(&client, Some(2), None).await.expect("sets");
        let leader = fleet.cluster.leader().await;
        fleet.cluster.kill(leader);
        fleet.cluster.restart(leader).await;
        sleep(SETTLING).await;
        let summary = fleet.heal().await.findings.tolerance_summary().expect("is known");
        assert!(
            summary.starts_with("2 machines or 1 rack; with `torchfs rebalance --tolerate-machines 1`"),
            "{summary}"
        );

        // The small machines fill first, and then their deleted files are reclaimed.
        let random = StdRng::seed_from_u64(seed());
        let mut run = GrowingFleet {
            fleet,
            random,
            spare_machines: Vec::new(),
            files: Vec::new(),
            written_files: 0,
            versions: 0,
        };
        run.write(run.free_files().await).await;
        Box::pin(run.run(HardwareStep::Delete)).await;
        run.write(3).await;
        until("status reports the early expiry", async || run.check_retention().await).await;

        admin::set_tolerance(&client, Some(1), None).await.expect("sets");
        assert!(run.free_files().await > run.written_files);
    });
}
