//! A cluster grows, changes its code, reboots, loses disks and fills up. What `status` says it tolerates loses nothing.

mod commands;
mod failures;
mod hardware;
mod restored;
mod rules;

use crate::cluster::{content, until};
use crate::fleet::{Fleet, FleetDisk, rack_of};
use crate::seeded::{scenario, seed};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::{NodeId, admin};
use torchfs_transfer::{CompactOptions, Progress, recode_tree};

const NEW_CODE: Profile = Profile { data: 6, parity: 3, ..Profile::DEFAULT };

/// One block for each data shard of the new code.
const CHECKPOINT_BYTES: usize = 6 << 16;

/// The node, machine or rack of a disk.
type UnitOf = fn(&FleetDisk) -> u32;

struct AgeingRun {
    fleet: Fleet,
    random: StdRng,
    files: BTreeMap<String, Bytes>,
}

impl AgeingRun {
    async fn write(&mut self, path: String, len: usize) {
        let bytes = content(self.random.random_range(0..256), len);
        self.fleet.client.write_file(&path, bytes.clone()).await.unwrap_or_else(|error| panic!("{path}: {error}"));
        self.files.insert(path, bytes);
    }

    async fn add_files(&mut self) {
        for most in [2_000, 200_000, 500_000] {
            let len = self.random.random_range(most / 2..most);
            self.write(format!("/data/{}", self.files.len()), len).await;
        }
    }

    async fn add_disk(&mut self, machine: u8) {
        self.fleet.add_disk(machine, self.random.random_range(3 << 20..5 << 20)).await;
    }

    async fn stripes(&self) -> Vec<Stripe> {
        let (client, mut stripes) = (&self.fleet.client, Vec::new());
        for path in self.files.keys() {
            let ino = client.stat(path).await.expect("exists").ino;
            stripes.extend(client.meta().open(ino).await.expect("opens").1.stripes);
        }
        stripes
    }

    async fn read_all(&self) {
        let client = self.fleet.cluster.file_client().await;
        for (path, bytes) in &self.files {
            assert!(client.read_file(path).await.expect("reads") == bytes, "{path}");
        }
    }

    /// Compares the claims with the worst failures for each stripe. Returns those of one stripe for each claim.
    async fn check_claims(&mut self, step: &str) -> Vec<(UnitOf, Vec<u32>)> {
        let found = self.fleet.health().await.findings;
        let claims: [(UnitOf, _); 3] = [
            (|disk| disk.id.0, Some(found.health.storage.failures_tolerated)),
            (|disk| disk.machine.into(), found.machine_failures_tolerated()),
            (|disk| rack_of(disk.machine).into(), found.rack_failures_tolerated()),
        ];
        println!("{step}: tolerates {:?}", claims.map(|(_, claim)| claim));
        let (stripes, mut failures) = (self.stripes().await, Vec::new());
        let chosen = self.random.random_range(0..stripes.len());
        for (number, stripe) in stripes.iter().enumerate() {
            // A disk may have two shards of a stripe that was written when the others were full.
            let holder = |node: &NodeId| self.fleet.disks.iter().find(|disk| disk.id == *node && disk.node.is_some());
            let needed = stripe.shape.stored_shards().count() - usize::from(stripe.shape.profile.parity);
            for (unit_of, claim) in claims {
                let mut left: Vec<u32> = stripe.nodes.iter().flatten().filter_map(holder).map(unit_of).collect();
                let fail_worst = |_| {
                    let worst = *left.iter().max_by_key(|unit| left.iter().filter(|other| other == unit).count())?;
                    left.retain(|unit| *unit != worst);
                    Some(worst)
                };
                let failed: Vec<u32> = (0..claim.expect("is known")).filter_map(fail_worst).collect();
                assert!(left.len() >= needed, "{step}: {failed:?} take {stripe:?}");
                failures.extend((number == chosen).then_some((unit_of, failed)));
            }
        }
        failures
    }

    /// The claims hold at once, and when the cluster has healed itself. Then some of those failures happen.
    async fn end_step(&mut self, step: &str) {
        self.check_claims(step).await;
        assert_eq!(self.fleet.heal().await.findings.machine_failures_tolerated(), Some(1), "{step}");
        let (unit_of, failed) = self.check_claims(step).await.swap_remove(self.random.random_range(0..3));
        self.fleet.switch(|disk| failed.contains(&unit_of(disk))).await;
        self.read_all().await;
        self.fleet.switch(|_| false).await;
    }

    async fn grow(&mut self, machines: std::ops::RangeInclusive<u8>) {
        for machine in machines {
            for _ in 0..self.random.random_range(1..=3) {
                self.add_disk(machine).await;
            }
            self.add_files().await;
            self.check_claims("a new machine").await;
        }
        self.end_step("growth").await;
    }

    async fn reboot(&mut self, machines: u8) {
        let machine = self.random.random_range(1..=machines);
        let check = admin::check_stop(&self.fleet.client, &format!("m{machine}")).await.expect("answers");
        assert!(check.obstacles.is_empty(), "{check:?}");
        self.fleet.switch(|disk| disk.machine == machine).await;
        self.add_files().await;
        self.check_claims("a machine is down").await;
        let leader = self.fleet.cluster.leader().await;
        self.fleet.cluster.kill(leader);
        self.fleet.cluster.restart(leader).await;
        self.fleet.switch(|_| false).await;
        self.end_step("a reboot").await;
    }

    async fn replace_disk(&mut self) {
        let at = self.random.random_range(0..self.fleet.disks.len());
        let FleetDisk { id, machine, .. } = self.fleet.disks.remove(at);
        self.fleet.switch(|_| false).await;
        self.check_claims("a dead disk").await;
        self.fleet.add_disk(machine, 5 << 20).await;
        admin::remove_node(&self.fleet.client, id, |_| {}).await.expect("removes");
        self.end_step("a new disk").await;
    }

    async fn change_code(&mut self) {
        let (client, progress) = (&self.fleet.client, Progress::default());
        client.set_profile("/", NEW_CODE).await.expect("sets");
        let recode = || recode_tree(client, "/", CompactOptions::default(), &progress);
        let interrupted = Duration::from_millis(self.random.random_range(10..80));
        tokio::time::timeout(interrupted, recode()).await.expect_err("takes longer");
        let (report, ()) = tokio::join!(recode(), self.read_all());
        assert!(report.expect("recodes").moves.failed.is_empty());
        assert!(self.stripes().await.iter().all(|stripe| stripe.shape.profile == NEW_CODE));
        self.end_step("a new code").await;
    }

    /// Fills nine tenths of what can be written, and then writes three times the rest.
    async fn churn(&mut self) {
        let client = self.fleet.client.clone();
        admin::set_rebalancing(&client, true).await.expect("begins");
        until("the nodes are level", async || !client.meta().repair_status().await.expect("answers").is_rebalancing)
            .await;
        let room = client.writable_bytes(NEW_CODE).await.expect("answers").expect("has enough nodes");
        let slots = room as usize / CHECKPOINT_BYTES;
        for number in (0..slots * 9 / 10).chain((0..slots * 3 / 10).map(|round| round % 3)) {
            self.write(format!("/checkpoint-{number}"), CHECKPOINT_BYTES).await;
            sleep(Duration::from_millis(100)).await;
        }
        let space = client.meta().fs_stat().await.expect("answers");
        println!("{slots} checkpoints fit; the disks are {} % full", space.used_bytes * 100 / space.capacity_bytes);
        self.end_step("churn").await;
    }
}

#[test]
#[ignore = "long tier"]
fn tolerated_failures_lose_nothing_after_any_step() {
    scenario(async {
        let (fleet, random) = (Fleet::start(4 << 20).await, StdRng::seed_from_u64(seed()));
        let mut run = AgeingRun { fleet, random, files: BTreeMap::new() };
        run.fleet.client.mkdir("/data").await.expect("creates");
        run.add_files().await;
        run.fleet.client.create_snapshot("/data", "v1").await.expect("builds");
        let frozen = run.files.clone().into_iter().map(|(path, bytes)| (path.replace("/data", "/data@v1"), bytes));
        run.files.extend(frozen);
        for machine in 1..=3 {
            run.add_disk(machine).await;
        }
        Box::pin(run.reboot(3)).await;
        Box::pin(run.grow(4..=7)).await;
        Box::pin(run.replace_disk()).await;
        Box::pin(run.grow(8..=12)).await;
        Box::pin(run.change_code()).await;
        Box::pin(run.churn()).await;
        Box::pin(run.reboot(12)).await;
        Box::pin(run.replace_disk()).await;
    });
}
