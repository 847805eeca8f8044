//! Earlier versions are reclaimed only for writes and redundancy: not for a reboot, a drain or the old copies of moved shards.

use crate::cluster::{content, until};
use crate::fleet::{Fleet, REPAIR_AFTER};
use crate::seeded::scenario;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{ErrorKind, NodeId, Result, admin};
use torchfs_meta::MetaSettings;

/// Files of this size have shards of a thirty-second of a disk. So 29 shards fill a disk beyond 90 %.
const FILE_BYTES: usize = 1 << 20;
const DISK_BYTES: u64 = 8 << 20;

/// Longer than the leader takes to drop a version that is in the way.
const RECLAIM_TIME: Duration = Duration::from_secs(30);

/// Three machines with two disks each. Neither a grace period nor reports of open files protect a version for long.
async fn start() -> Fleet {
    let soon = Duration::from_secs(2);
    let settings = MetaSettings { garbage_grace: soon, open_files_expiry: soon, ..MetaSettings::default() };
    Fleet::start_with(DISK_BYTES, settings, [1, 2, 3]).await
}

impl Fleet {
    async fn write_files(&self, count: usize, bytes: usize) {
        for number in 0..count {
            self.client.write_file(format!("/{number}"), content(number, bytes)).await.expect("writes");
            // The nodes report their space meanwhile.
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn add_disks(&mut self, machines: &[u8]) {
        for machine in machines {
            self.add_disk(*machine, DISK_BYTES).await;
        }
        self.heal().await;
    }

    async fn versions(&self) -> u64 {
        self.client.meta().retained_totals().await.expect("answers").versions
    }

    async fn drain(&self, node: NodeId) -> Result<()> {
        admin::drain_node(&self.client, node).await?;
        admin::wait_until_drained(&self.client, node, &Default::default()).await
    }
}

/// Regression: without the empty disks, the others counted as a nearly full cluster, and as nodes that stripes need.
#[test]
#[ignore = "long tier"]
fn a_reboot_of_the_emptiest_disks_costs_no_version() {
    scenario(async {
        let mut fleet = start().await;
        fleet.write_files(29, FILE_BYTES).await;
        fleet.add_disks(&[1, 1, 2, 2, 3, 3]).await;
        fleet.client.unlink("/0").await.expect("removes");

        let new: Vec<NodeId> = fleet.disks[6..].iter().map(|disk| disk.id).collect();
        fleet.switch(|disk| new.contains(&disk.id)).await;
        sleep(REPAIR_AFTER / 2).await;
        assert_eq!(fleet.versions().await, 1);
        until("lost disks no longer count", async || fleet.versions().await == 0).await;
    });
}

/// Regression: the drain was judged by the bytes of the shards, and the fullness by those on the disks.
#[test]
#[ignore = "long tier"]
fn a_drain_counts_the_headers_of_small_shards() {
    scenario(async {
        let mut fleet = start().await;
        // 87 % of six disks, and 92 % with the headers.
        fleet.write_files(111, FILE_BYTES / 4).await;
        fleet.add_disks(&[1]).await;
        let refusal = admin::drain_node(&fleet.client, fleet.disks[0].id).await.expect_err("fills the others");
        assert!(refusal.to_string().contains("would be 93 % full"), "{refusal}");
    });
}

/// Regression: only the whole cluster was checked, although the shards had to stay on their machine.
#[test]
#[ignore = "long tier"]
fn a_drain_waits_before_it_fills_a_machine_until_versions_expire() {
    scenario(async {
        let mut fleet = start().await;
        fleet.add_disks(&[1, 2, 2, 3, 3]).await;
        fleet.write_files(29, FILE_BYTES).await;
        fleet.client.unlink("/0").await.expect("removes");

        let node = fleet.disks[0].id;
        let drained = fleet.drain(node).await;
        sleep(RECLAIM_TIME).await;
        assert_eq!(fleet.versions().await, 1);
        let reason = drained.expect_err("waits").to_string();
        assert!(reason.contains("no eligible node") && reason.contains("earlier versions"), "{reason}");

        let versions = fleet.client.versions("/0").await.expect("lists");
        fleet.client.drop_versions(versions).await.expect("drops");
        sleep(RECLAIM_TIME).await;
        fleet.drain(node).await.expect("has space");
    });
}

/// Regression: the shards that waited counted as a repair, which comes before all other moves.
#[test]
#[ignore = "long tier"]
fn crowded_stripes_are_spread_while_a_drain_waits() {
    scenario(async {
        let mut fleet = start().await;
        fleet.add_disks(&[1, 2, 2, 3, 3]).await;
        fleet.write_files(29, FILE_BYTES).await;
        fleet.client.unlink("/0").await.expect("removes");
        fleet.drain(fleet.disks[0].id).await.expect_err("waits");

        fleet.switch(|disk| disk.machine == 3).await;
        fleet.client.write_file("/saved", content(0, FILE_BYTES / 4)).await.expect("writes");
        fleet.switch(|_| false).await;

        fleet.heal().await;
        assert_eq!(fleet.versions().await, 1);
    });
}

/// Regression: with a disk down, the shards that waited counted as redundancy without a place. With a machine down, they
/// moved to nodes that crowded their stripes.
#[test]
#[ignore = "long tier"]
fn a_reboot_while_a_drain_waits_costs_neither_versions_nor_tolerance() {
    scenario(async {
        let mut fleet = start().await;
        fleet.add_disks(&[1, 2, 2, 3, 3]).await;
        fleet.write_files(29, FILE_BYTES).await;
        fleet.client.unlink("/0").await.expect("removes");
        fleet.drain(fleet.disks[0].id).await.expect_err("waits");

        let of_machine: Vec<NodeId> = fleet.disks.iter().filter(|disk| disk.machine == 3).map(|disk| disk.id).collect();
        for down in [&of_machine[..1], &of_machine] {
            fleet.switch(|disk| down.contains(&disk.id)).await;
            sleep(REPAIR_AFTER / 2).await;
            fleet.switch(|_| false).await;
            sleep(RECLAIM_TIME).await;
            assert_eq!(fleet.versions().await, 1, "{down:?}");
            assert_eq!(fleet.health().await.verdict, admin::Verdict::Healthy, "{down:?}");
        }
    });
}

/// Regression: the drain moved nothing, but it left the stripes only full disks on one machine.
#[test]
#[ignore = "long tier"]
fn a_disk_stays_if_stripes_would_need_full_ones_without_it() {
    scenario(async {
        let mut fleet = start().await;
        fleet.write_files(29, FILE_BYTES).await;
        fleet.add_disks(&[1, 1, 2, 2, 3, 3]).await;
        fleet.client.unlink("/0").await.expect("removes");

        let node = fleet.disks[6].id;
        let drained = fleet.drain(node).await;
        sleep(RECLAIM_TIME).await;
        assert_eq!(fleet.versions().await, 1);
        assert_eq!(drained.expect_err("is needed").kind(), ErrorKind::NoSpace);

        admin::set_rebalancing(&fleet.client, true).await.expect("begins");
        admin::wait_until_balanced(&fleet.client, &Default::default()).await.expect("ends");
        fleet.drain(node).await.expect("is not needed");
        sleep(RECLAIM_TIME).await;
        assert_eq!(fleet.versions().await, 1);
    });
}

/// Regression: old copies stayed for their minute, so the write displaced the version.
#[test]
#[ignore = "long tier"]
fn the_old_copies_of_a_rebalancing_give_way_before_versions() {
    scenario(async {
        let mut fleet = start().await;
        fleet.write_files(27, FILE_BYTES).await;
        fleet.client.unlink("/0").await.expect("removes");
        fleet.add_disks(&[1, 2, 3]).await;
        admin::set_rebalancing(&fleet.client, true).await.expect("begins");
        admin::wait_until_balanced(&fleet.client, &Default::default()).await.expect("ends");

        fleet.client.write_file("/large", content(0, 4 * FILE_BYTES)).await.expect("gets the space");
        assert_eq!(fleet.versions().await, 1);
    });
}
