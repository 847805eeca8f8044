//! Recoding, compaction and draining cost no write, no earlier version, no redundancy and no file of the latest backup.

use crate::cluster::{TestCluster, content};
use crate::network::new_addr;
use crate::seeded::{scenario, seed};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, InodeId, MetaId, NodeId, Result, admin};
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::meta::maintenance::confirming_transfer;
use torchfs_protocol::meta::{FORMAT_LEVEL, MembersReply, MembersRequest};
use torchfs_transfer::{CompactOptions, Progress, RecodeReport, TreeOptions, compact_tree, copy_tree, recode_tree};

const FILE_BYTES: usize = 256 << 10;

/// So many files fill half of the cluster.
const FILES: usize = 16;

const REPAIR_AFTER: Duration = Duration::from_secs(20);

/// Six nodes with files in 2+1 below `/data`, and a deleted file that can be restored. The code is 4+2 by now.
struct MoveRig {
    cluster: TestCluster,
    client: Client,
    files: usize,
}

impl MoveRig {
    async fn start(files: usize) -> MoveRig {
        let profile = Profile::new(2, 1).expect("a code");
        let cluster = TestCluster::new(1, MetaSettings { repair_after: REPAIR_AFTER, ..MetaSettings::default() });
        let mut cluster = TestCluster { is_insecure: true, store_bytes: 2 << 20, profile, ..cluster }.started().await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        cluster.add_stores(6).await;
        cluster.wait_for_stores().await;

        let client = cluster.file_client().await;
        client.mkdir("/data").await.expect("creates");
        for number in 0..files {
            client.write_file(format!("/data/{number}"), content(number, FILE_BYTES)).await.expect("writes");
            sleep(Duration::from_millis(500)).await;
        }
        client.write_file("/deleted", "old").await.expect("writes");
        client.unlink("/deleted").await.expect("removes");
        client.set_profile("/", Profile::DEFAULT).await.expect("sets");
        MoveRig { cluster, client, files }
    }

    async fn recode(&self, is_dry_run: bool) -> Result<RecodeReport> {
        let options = CompactOptions { is_dry_run, ..CompactOptions::default() };
        let report = recode_tree(&self.client, "/data", options, &Progress::default()).await?;
        assert!(report.moves.failed.is_empty(), "{report:?}");
        Ok(report)
    }

    async fn back_up(&self) -> PathBuf {
        let file = self.cluster.directory.path().join("backup");
        backup::save(&**self.client.meta().store(), &file).await.expect("saves");
        file
    }

    async fn read_all(&self) {
        let client = self.cluster.file_client().await;
        for number in 0..self.files {
            assert!(client.read_file(format!("/data/{number}")).await.expect("reads") == content(number, FILE_BYTES));
        }
    }

    async fn assert_nothing_is_displaced(&self) {
        self.client.write_file("/checkpoint", content(0, FILE_BYTES)).await.expect("finds space");
        assert_eq!(self.client.meta().versions(InodeId::ROOT, None, None).await.expect("lists").versions.len(), 1);
        self.read_all().await;
    }
}

#[test]
fn a_recode_with_a_snapshot_needs_the_peak_of_its_dry_run() {
    scenario(async {
        let rig = MoveRig::start(FILES).await;
        rig.client.create_snapshot("/data", "v1").await.expect("snapshots");
        let stored_bytes = async || rig.client.status().await.expect("answers").stored_bytes;
        let before = stored_bytes().await;
        let peak_bytes = rig.recode(true).await.expect("plans").peak_bytes;
        assert_eq!(peak_bytes, FILE_BYTES as u64 * 3 / 2);

        let watch = async {
            while stored_bytes().await <= before + peak_bytes {
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            report = rig.recode(false) => assert_eq!(report.expect("recodes").moves.moved, 2 * FILES as u64),
            () = watch => panic!("it takes more space"),
        }
        rig.assert_nothing_is_displaced().await;
    });
}

#[test]
fn moves_that_do_not_fit_stop_early() {
    scenario(async {
        let rig = MoveRig::start(FILES).await;
        rig.client.set_profile("/data", Profile::new(2, 4).expect("a code")).await.expect("sets");
        let stop = rig.recode(false).await.expect_err("needs twice the space").to_string();
        assert!(stop.contains("stopped after") && stop.contains("add a storage node"), "{stop}");
        rig.assert_nothing_is_displaced().await;
        let mut drain = Ok(());
        for node in (1..=3).map(NodeId) {
            drain = drain.and(rig.client.meta().set_draining(node, true).await);
        }
        assert_eq!(drain.expect_err("would fill the others").kind(), ErrorKind::NoSpace);
    });
}

#[test]
fn a_recode_asks_for_new_backups_and_the_latest_one_survives_a_full_cluster() {
    scenario(async {
        let mut rig = MoveRig::start(FILES).await;
        rig.back_up().await;
        assert_eq!(rig.recode(true).await.expect("plans").peak_bytes, (FILES * FILE_BYTES * 3 / 2) as u64);
        let stop = rig.recode(false).await.expect_err("cannot keep both copies").to_string();
        assert!(stop.contains("torchfs meta backup"), "{stop}");
        rig.assert_nothing_is_displaced().await;

        let mut file = PathBuf::new();
        for round in 0.. {
            file = rig.back_up().await;
            let Err(stop) = rig.recode(false).await else { break };
            assert!(round < FILES, "{stop}");
        }
        let refused = rig.client.write_file("/large", content(0, 6 << 20)).await.expect_err("does not fit").to_string();
        assert!(refused.contains("torchfs meta backup"), "{refused}");

        rig.cluster.stop_all().await;
        std::fs::remove_dir_all(rig.cluster.data(MetaId(1))).expect("loses the disk");
        rig.cluster.start_from_backup(MetaId(1), &file).await;
        rig.cluster.wait_for_stores().await;
        rig.read_all().await;
    });
}

/// Regression: the recode counted on the space of old copies that the backup pinned.
#[test]
fn a_recode_that_frees_nothing_takes_the_space_of_writes_only_without_a_backup() {
    scenario(async {
        for has_backup in [false, true] {
            // They fill 84 % of the nodes.
            let rig = MoveRig::start(26).await;
            if has_backup {
                rig.back_up().await;
            }
            let stop = rig.recode(false).await.err();
            let codes = rig.client.meta().overview().await.expect("answers").codes;
            assert_eq!(codes.iter().any(|(code, _)| *code == Profile::DEFAULT), !has_backup, "{stop:?}");
        }
    });
}

#[test]
fn nodes_that_the_backup_needs_leave_only_after_a_new_one() {
    scenario(async {
        let mut rig = MoveRig::start(1).await;
        let ino = rig.client.stat("/data/0").await.expect("exists").ino;
        let (_, stored) = rig.client.meta().open(ino).await.expect("opens");
        let holders: Vec<NodeId> = stored.stripes[0].nodes.iter().flatten().copied().collect();
        rig.back_up().await;
        rig.recode(false).await.expect("recodes");

        rig.client.meta().set_draining(holders[0], true).await.expect("leaves two of three shards");
        let drain = rig.client.meta().set_draining(holders[1], true).await.expect_err("leaves one");
        drop(rig.cluster.stores.remove(holders[1].0 as usize - 1));
        sleep(Duration::from_secs(5)).await;
        let removal = admin::remove_node(&rig.client, holders[1], |_| {}).await.expect_err("leaves one");
        for refusal in [drain, removal] {
            assert!(refusal.to_string().contains("torchfs meta backup"), "{refusal}");
        }
        rig.back_up().await;
        admin::remove_node(&rig.client, holders[1], |_| {}).await.expect("removes");
    });
}

#[test]
fn the_first_lost_shard_of_an_old_copy_asks_for_a_new_backup() {
    scenario(async {
        let mut rig = MoveRig::start(1).await;
        let ino = rig.client.stat("/data/0").await.expect("exists").ino;
        let (_, stored) = rig.client.meta().open(ino).await.expect("opens");
        let holder = stored.stripes[0].nodes[0].expect("a whole stripe");
        rig.back_up().await;
        rig.recode(false).await.expect("recodes");

        drop(rig.cluster.stores.remove(holder.0 as usize - 1));
        sleep(Duration::from_secs(5)).await;
        admin::remove_node(&rig.client, holder, |_| {}).await.expect("leaves two of three shards");
        let backup = async || rig.client.meta().overview().await.expect("answers").backup.expect("a backup");
        assert!(backup().await.has_lost_data);
        rig.back_up().await;
        assert!(!backup().await.has_lost_data);
    });
}

#[test]
fn a_dead_node_asks_for_a_new_backup_only_if_it_has_an_old_copy() {
    scenario(async {
        let mut rig = MoveRig::start(1).await;
        let ino = rig.client.stat("/data/0").await.expect("exists").ino;
        let (_, stored) = rig.client.meta().open(ino).await.expect("opens");
        let holders: Vec<NodeId> = stored.stripes[0].nodes.iter().flatten().copied().collect();
        let holder = holders[seed() as usize % holders.len()];
        let other = (1..=6).map(NodeId).find(|node| !holders.contains(node)).expect("three of six nodes");
        // A deleted file could be reclaimed for the repair, which also asks for a backup.
        rig.client.restore_contents("/").await.expect("restores");
        rig.back_up().await;
        rig.recode(false).await.expect("recodes");

        let client = rig.client.clone();
        let asks = async || {
            let warnings = Box::pin(admin::health(&client)).await.expect("answers").warnings;
            warnings.concat().contains("torchfs meta backup")
        };
        let mut running: Vec<NodeId> = (1..=6).map(NodeId).collect();
        for node in [other, holder] {
            let at = running.iter().position(|it| *it == node).expect("runs");
            running.remove(at);
            drop(rig.cluster.stores.remove(at));
            sleep(REPAIR_AFTER / 2).await;
            assert!(!asks().await, "node {node} may only reboot");
            sleep(REPAIR_AFTER).await;
            assert_eq!(asks().await, node == holder, "node {node}");
        }
        rig.back_up().await;
        assert!(!asks().await);
    });
}

#[test]
fn a_backup_counts_once_its_client_has_confirmed_it() {
    scenario(async {
        let rig = MoveRig::start(0).await;
        let age = async || rig.client.meta().overview().await.expect("answers").backup.map(|backup| backup.age_seconds);
        let store = rig.client.meta().store();
        backup::save(&**store, &rig.cluster.directory.path().join("missing/backup")).await.expect_err("cannot write");
        let request = |offset| MembersRequest::Backup { transfer: confirming_transfer(1), offset };
        let first = store.change_members(request(u64::MAX)).await.expect("sends all");
        let MembersReply::Backup(part) = first else { panic!("{first:?}") };
        assert_eq!(age().await, None);

        store.change_members(request(part.total_bytes)).await.expect("confirms");
        assert!(age().await.is_some());
    });
}

#[test]
fn a_recode_writes_a_new_copy_if_the_earlier_one_is_lost_unnoticed() {
    scenario(async {
        let rig = MoveRig::start(1).await;
        copy_tree(&rig.client, "/data/0", "/clone", TreeOptions::default()).await.expect("copies");
        let ino = rig.client.stat("/clone").await.expect("exists").ino;
        let (_, clone) = rig.client.meta().open(ino).await.expect("opens");
        for (index, node) in clone.stripes[0].nodes.iter().flatten().enumerate().take(3) {
            let store = rig.cluster.stores[node.0 as usize - 1].store();
            store.delete(vec![clone.stripes[0].shard(index)]).await.expect("deletes");
        }
        assert_eq!(rig.recode(false).await.expect("recodes").moves.moved, 1);
        rig.read_all().await;
    });
}

#[test]
fn compaction_waits_for_a_node_that_is_down() {
    scenario(async {
        let mut rig = MoveRig::start(0).await;
        for number in 0..8 {
            rig.client.write_file(format!("/data/{number}"), content(number, 50_000)).await.expect("writes");
        }
        rig.cluster.stores.pop();
        sleep(Duration::from_secs(5)).await;
        let report =
            compact_tree(&rig.client, "/", CompactOptions::default(), &Progress::default()).await.expect("ends");
        assert_eq!((report.moved, report.failed[0].1.kind()), (0, ErrorKind::Conflict));
    });
}

#[test]
fn small_files_still_survive_one_of_two_machines_after_compaction() {
    scenario(async {
        let mut cluster = TestCluster::start(1, MetaSettings::default()).await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        for number in 0..6 {
            let addr = ([127, 0, 1, 1 + number / 3], new_addr().port()).into();
            let config = cluster.store_config(&format!("store-{number}"));
            cluster.stores.push(cluster.start_store(config, addr).await);
        }
        cluster.wait_for_stores().await;
        let client = cluster.file_client().await;
        for number in 0..10 {
            client.write_file(format!("/{number}"), content(number, 50_000)).await.expect("writes");
        }

        let report = compact_tree(&client, "/", CompactOptions::default(), &Progress::default()).await.expect("ends");
        assert!(report.failed[0].1.to_string().contains("no machine failure"), "{report:?}");
        cluster.stores.truncate(3);
        let client = cluster.file_client().await;
        for number in 0..10 {
            assert!(client.read_file(format!("/{number}")).await.expect("reads") == content(number, 50_000));
        }
    });
}
