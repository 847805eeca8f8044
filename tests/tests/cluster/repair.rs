//! Shards of lost, drained and damaged storage nodes are stored on other nodes.

mod loss;

use super::versions::keep_versions;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::{Client, ErrorKind, NodeId, StripeId};
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{MetaOp, RepairStatus, StripeCondition};
use torchfs_tests::wait_until_ok;

/// Generous, because a busy machine is slow.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Shards of a silent node are restored after this time.
const REPAIR_AFTER: Duration = Duration::from_secs(2);

async fn cluster(stores: usize) -> (LocalCluster, Client) {
    let settings = MetaSettings { repair_after: REPAIR_AFTER, ..MetaSettings::default() };
    let cluster = LocalCluster::builder().metas(1).stores(stores).meta_settings(settings).start().await;
    let cluster = cluster.expect("starts");
    let client = cluster.client().await.expect("connects");
    (cluster, client)
}

/// A large file, whose stripes have six shards, and small ones.
async fn write_files(client: &Client) -> Vec<(String, Bytes)> {
    let sizes = [9_000_000, 70_000, 10, 2_500_000];
    let mut files = Vec::new();
    for (number, size) in sizes.into_iter().enumerate() {
        let content: Bytes = (0..size).map(|at: usize| (at * 31 + at / 997 + number) as u8).collect();
        let path = format!("/{number}");
        client.write_file(&path, content.clone()).await.expect("writes");
        files.push((path, content));
    }
    files
}

async fn read_files(client: &Client, files: &[(String, Bytes)]) {
    for (path, content) in files {
        assert!(client.read_file(path).await.expect("reads") == *content, "{path} has other bytes");
    }
}

/// The present records of the stripes of all files.
async fn stripes(client: &Client) -> Vec<Stripe> {
    let files = client.meta().list_with_extents(torchfs_core::InodeId::ROOT, None, 100).await.expect("lists");
    let ids: Vec<StripeId> = files.stripes.iter().map(|stripe| stripe.id).collect();
    let records = client.meta().stripe_records(ids).await.expect("answers");
    records.into_iter().map(|record| record.expect("is in use")).collect()
}

/// Waits until every shard is on a node of its own, none of them `without`. Then asks each node for its shards.
async fn wait_until_whole(client: &Client, without: &[NodeId]) {
    let stripes = wait_until_ok("all stripes are whole", async || {
        let stripes = stripes(client).await;
        let ids: Vec<StripeId> = stripes.iter().map(|stripe| stripe.id).collect();
        let conditions = client.meta().stripe_conditions(&ids).await.expect("answers");
        let holders: BTreeSet<NodeId> = stripes.iter().flat_map(|stripe| &stripe.nodes).flatten().copied().collect();
        let is_whole = conditions.iter().all(|condition| *condition == StripeCondition::Whole);
        if is_whole && without.iter().all(|node| !holders.contains(node)) {
            return Ok(stripes);
        }
        Err((conditions, holders, status(client).await))
    })
    .await;
    check_all_shards(client, &stripes).await;
}

async fn check_all_shards(client: &Client, stripes: &[Stripe]) {
    for stripe in stripes {
        for index in stripe.shape.stored_shards() {
            client.stripes().check_shard(stripe, index as u8, 0).await.expect("the node has the shard");
        }
    }
}

async fn status(client: &Client) -> RepairStatus {
    client.meta().repair_status().await.expect("answers")
}

async fn wait_for_status(client: &Client, what: &str, condition: impl Fn(&RepairStatus) -> bool) {
    wait_until_ok(what, async || {
        let status = status(client).await;
        if condition(&status) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn after_each_repair_the_cluster_survives_two_more_failures() {
    let (cluster, client) = cluster(10).await;
    let files = write_files(&client).await;
    let mut lost = Vec::new();
    for pair in [[1, 2], [3, 4]] {
        for number in pair {
            cluster.stop_store(number).expect("stops");
            lost.push(NodeId(number as u32));
        }
        read_files(&client, &files).await;
        wait_until_whole(&client, &lost).await;
    }
    for number in [5, 6] {
        cluster.stop_store(number).expect("stops");
    }
    read_files(&client, &files).await;
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn without_a_spare_node_the_status_says_so_until_the_node_returns() {
    let (cluster, client) = cluster(6).await;
    let files = write_files(&client).await;
    cluster.stop_store(2).expect("stops");
    wait_for_status(&client, "a node is silent", |status| status.silent_nodes.len() == 1).await;
    wait_for_status(&client, "a node is needed", |status| status.homeless_shards > 0).await;
    cluster.start_store(2).await.expect("starts again");
    wait_for_status(&client, "nothing is left", |status| status.waiting_shards == 0).await;
    wait_until_whole(&client, &[]).await;
    read_files(&client, &files).await;
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_drained_node_loses_all_its_shards_and_gets_no_new_ones() {
    let (cluster, client) = cluster(8).await;
    let files = write_files(&client).await;
    let drained = NodeId(3);
    client.meta().set_draining(drained, true).await.expect("begins");
    wait_until_whole(&client, &[drained]).await;
    cluster.stop_store(3).expect("stops");
    cluster.start_store(3).await.expect("starts again");
    client.write_file("/new", Bytes::from(vec![7; 3_000_000])).await.expect("writes");
    wait_until_whole(&client, &[drained]).await;
    read_files(&client, &files).await;
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn rebalancing_fills_new_nodes_and_ends() {
    let data = tempfile::tempdir().expect("temp directory");
    let start = async |stores| {
        let builder = LocalCluster::builder().metas(1).stores(stores).data_dir(data.path()).store_capacity(1 << 30);
        let cluster = builder.start().await.expect("starts");
        let client = cluster.client().await.expect("connects");
        (cluster, client)
    };
    let (cluster, client) = start(6).await;
    client.write_file("/0", Bytes::from(vec![5; 60_000_000])).await.expect("writes");
    cluster.shutdown().await.expect("stops");

    let (cluster, client) = start(9).await;
    client.meta().apply_for_done(MetaOp::SetRebalancing(true)).await.expect("begins");
    wait_for_status(&client, "it has begun", |status| status.is_rebalancing).await;
    wait_for_status(&client, "it has ended", |status| !status.is_rebalancing).await;
    let stripes = stripes(&client).await;
    check_all_shards(&client, &stripes).await;
    let mut shards = BTreeMap::<NodeId, u32>::new();
    stripes.iter().flat_map(|stripe| &stripe.nodes).flatten().for_each(|node| *shards.entry(*node).or_default() += 1);
    let (least, most) = (shards.values().min(), shards.values().max());
    assert!(shards.len() == 9 && most <= least.map(|least| least + 2).as_ref(), "{shards:?}");
    assert!(client.read_file("/0").await.expect("reads") == vec![5; 60_000_000]);
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_shards_are_restored_at_once() {
    let (cluster, client) = cluster(7).await;
    let files = write_files(&client).await;
    let damaged = stripes(&client).await.remove(0);
    let shard = damaged.shard(0);
    let node = damaged.nodes[0].expect("is stored");
    let path = std::path::PathBuf::from(format!("{}/store-{node}", cluster.data_dir().display()));
    let file = walk(&path).into_iter().find(|file| file.ends_with(shard.to_string())).expect("has a file");
    std::fs::write(&file, "rubbish").expect("writes");
    // A reader finds the damage.
    read_files(&client, &files).await;
    let check = async || client.stripes().check_shard(&stripes(&client).await[0], 0, 0).await;
    wait_until_ok("the shard is restored", check).await;
    wait_until_whole(&client, &[]).await;
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn wrong_reports_of_damage_move_nothing() {
    let (cluster, client) = cluster(7).await;
    let files = write_files(&client).await;
    // So many reports that all nodes seem unreliable.
    for number in 0..25 {
        client.write_file(format!("/more-{number}"), vec![3; 300_000]).await.expect("writes");
    }
    let before = stripes(&client).await;
    let all = before.iter().flat_map(|stripe| stripe.shape.stored_shards().map(|index| stripe.shard(index)));
    client.meta().report_shards(all.collect()).await.expect("reports");
    wait_until_whole(&client, &[]).await;
    assert_eq!(stripes(&client).await, before);
    read_files(&client, &files).await;
    cluster.shutdown().await.expect("stops");
}

/// Regression: the refused command had already deleted the earlier versions with shards on the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_refused_removal_of_a_node_deletes_no_earlier_version() {
    // Deleted files count as closed before a stopped node counts as down.
    let settings = MetaSettings { open_files_expiry: Duration::from_secs(1), ..MetaSettings::default() };
    let builder = LocalCluster::builder().metas(1).stores(2).profile(Profile::new(1, 1).expect("a profile"));
    let cluster = builder.meta_settings(settings).start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::from_secs(3600)).await;
    for path in ["/kept", "/deleted"] {
        client.write_file(path, path).await.expect("writes");
    }
    client.unlink("/deleted").await.expect("deletes");
    (1..=2).for_each(|number| cluster.stop_store(number).expect("stops"));
    cluster.wait_for_stores(0, TIMEOUT).await.expect("both are down");
    client.meta().apply_for_done(MetaOp::RemoveNode(NodeId(1))).await.expect("the other node has everything");
    let refused = client.meta().apply_for_done(MetaOp::RemoveNode(NodeId(2))).await.expect_err("a file needs it");
    assert_eq!(refused.kind(), ErrorKind::Conflict, "{refused}");
    assert_eq!(client.versions("/deleted").await.expect("lists").len(), 1);
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_new_leader_completes_short_stripes_and_moves_earlier_versions() {
    let cluster = LocalCluster::builder().metas(3).stores(7).start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::from_secs(3600)).await;
    (6..=7).for_each(|number| cluster.stop_store(number).expect("stops"));
    let files = write_files(&client).await;
    client.unlink("/3").await.expect("deletes");
    client.meta().set_draining(NodeId(1), true).await.expect("begins");
    wait_for_status(&client, "nodes are needed", |status| status.homeless_shards > 0).await;
    for number in 6..=7 {
        cluster.start_store(number).await.expect("starts again");
    }
    cluster.stop_meta(cluster.leader().await.expect("there is one")).expect("stops");
    let is_done = |status: &RepairStatus| status.waiting_shards == 0 && status.leaving_nodes == [(NodeId(1), 0)];
    wait_for_status(&client, "nothing is left", is_done).await;
    wait_until_whole(&client, &[NodeId(1)]).await;
    (1..=3).for_each(|number| cluster.stop_store(number).expect("stops"));
    let deleted = client.versions("/3").await.expect("lists").pop().expect("is kept");
    client.restore_version(&deleted, "/3").await.expect("restores");
    read_files(&client, &files).await;
    cluster.shutdown().await.expect("stops");
}

fn walk(directory: &std::path::Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(directory).expect("lists").map(|entry| entry.expect("lists").path());
    entries.flat_map(|path| if path.is_dir() { walk(&path) } else { vec![path] }).collect()
}
