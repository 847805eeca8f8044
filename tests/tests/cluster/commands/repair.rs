//! Commands about storage nodes and the repair of files.

use super::{CliFixture, contents};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_tests::{run_with_input, wait_until};

/// Shards of silent nodes are not restored during a test.
const NEVER: Duration = Duration::from_secs(3600);

/// One metadata node, these storage nodes, 2+1, and a file with three shards.
fn start(stores: usize, repair_after: Duration) -> CliFixture {
    let settings = MetaSettings { repair_after, ..MetaSettings::default() };
    let profile = Profile::new(2, 1).expect("profile");
    let fixture = CliFixture::start_with(
        LocalCluster::builder().metas(1).stores(stores).profile(profile).meta_settings(settings),
    );
    put(&fixture, "/file");
    fixture
}

/// Writes a file with a stripe of its own.
fn put(fixture: &CliFixture, path: &str) {
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", path]), &vec![7; 300_000]).code, Some(0));
}

/// The nodes that have the shards of a file.
fn holders(fixture: &CliFixture, path: &str) -> Vec<u64> {
    let stat: Value = serde_json::from_str(&fixture.ok(["stat", "--json", path])).expect("JSON");
    let nodes = stat[0]["stripes"][0]["nodes"].as_array().expect("nodes");
    nodes.iter().map(|node| node.as_u64().expect("is stored")).collect()
}

/// The file on the disk of its node that has a shard.
fn shard_file(fixture: &CliFixture, path: &str, index: usize) -> PathBuf {
    let stripe = fixture.runtime.block_on(async {
        let client = fixture.cluster.client().await.expect("connects");
        let ino = client.stat(path).await.expect("exists").ino;
        client.meta().open(ino).await.expect("opens").1.stripes.remove(0)
    });
    let node = stripe.nodes[index].expect("is stored");
    let (root, name) = (fixture.cluster.data_dir().join(format!("store-{node}/data")), stripe.shard(index).to_string());
    let found = contents(&root).into_iter().find(|(file, _)| file.ends_with(&name));
    root.join(found.expect("has a file").0)
}

/// Runs `torchfs status` until its output contains a text.
#[track_caller]
fn wait_for_status(fixture: &CliFixture, text: &str) -> String {
    let mut shown = String::new();
    wait_until(&format!("the status has {text:?}"), || {
        shown = String::from_utf8(fixture.run(["status"]).stdout).expect("UTF-8");
        shown.contains(text)
    });
    shown
}

#[test]
#[ignore = "long tier"]
fn status_shows_what_repair_waits_for() {
    // The lack of a node is shown in these words only until repair begins, and one `status` can take seconds.
    let fixture = start(3, Duration::from_secs(20));
    let healthy = fixture.ok(["status"]);
    assert!(!healthy.contains("repair"), "{healthy}");
    fixture.cluster.stop_store(2).expect("stops");
    wait_for_status(&fixture, "not possible yet: stripes of 2+1 need 3 running storage nodes");
    let waiting = wait_for_status(&fixture, "1 shard has no eligible node: start another storage node");
    assert!(waiting.contains("repair: 1 shard (") && waiting.contains(" left to restore or move\n"), "{waiting}");
    let status: Value = serde_json::from_slice(&fixture.run(["status", "--json"]).stdout).expect("JSON");
    assert_eq!((&status["repair"]["homeless_shards"], &status["stores"][1]["shards_left"]), (&1.into(), &1.into()));
    fixture.runtime.block_on(fixture.cluster.start_store(2)).expect("starts");
    let healthy = wait_for_status(&fixture, "HEALTHY");
    assert!(!healthy.contains("is lost"), "{healthy}");
}

#[test]
#[ignore = "long tier"]
fn a_drained_node_can_be_stopped_and_removed() {
    let fixture = start(4, NEVER);
    let node = holders(&fixture, "/file")[0];
    let number = node.to_string();
    let refused = fixture.fails(2, ["node", "rm", &number]);
    assert!(refused.contains("is up") && refused.contains(&format!("`torchfs node drain {node} --wait`")), "{refused}");

    let begun = fixture.ok(["node", "drain", &number]);
    assert!(begun.contains("`torchfs node ls` shows how many are left"), "{begun}");
    let ended = fixture.ok(["node", "drain", &number, "--wait"]);
    assert!(ended.contains(&format!("then run `torchfs node rm {node}`")), "{ended}");
    assert!(!holders(&fixture, "/file").contains(&node));
    let list: Value = serde_json::from_str(&fixture.ok(["node", "ls", "--json"])).expect("JSON");
    let drained = list.as_array().expect("a list").iter().find(|found| found["id"] == node).expect("is there");
    assert_eq!((&drained["state"], &drained["shards_left"]), (&"draining".into(), &0.into()));

    fixture.cluster.stop_store(node as usize).expect("stops");
    wait_for_status(&fixture, "DOWN");
    fixture.ok(["node", "rm", &number]);
    let list = fixture.ok(["node", "ls"]);
    assert_eq!(list.lines().count(), 4, "a header and three nodes: {list}");
    assert!(fixture.ok(["status"]).starts_with("HEALTHY"));
    assert!(fixture.fails(3, ["node", "drain", &number]).contains("`torchfs node ls` lists the storage nodes"));
}

#[test]
#[ignore = "long tier"]
fn a_node_keeps_its_shards_if_draining_is_cancelled_or_impossible() {
    let fixture = start(3, NEVER);
    let warned = fixture.run(["node", "drain", "1"]);
    assert!(warned.stderr.contains("2+1 needs 3 running storage nodes, but has 2"), "{warned:?}");
    let blocked = fixture.fails(6, ["node", "drain", "1", "--wait"]);
    assert!(blocked.contains("1 shard has no eligible node: start another storage node"), "{blocked}");
    fixture.ok(["node", "drain", "1", "--cancel"]);
    assert!(fixture.ok(["status"]).starts_with("HEALTHY"));
    assert!(holders(&fixture, "/file").contains(&1));
}

#[test]
#[ignore = "long tier"]
fn repair_restores_damaged_and_missing_shards_and_names_files_that_it_cannot_repair() {
    let fixture = start(4, NEVER);
    put(&fixture, "/lost");
    put(&fixture, "/other");
    std::fs::write(shard_file(&fixture, "/file", 0), "rubbish").expect("damages");
    for (path, index) in [("/lost", 0), ("/lost", 1), ("/other", 2)] {
        std::fs::remove_file(shard_file(&fixture, path, index)).expect("deletes");
    }
    let finished = fixture.run(["repair", "/nowhere", "/"]);
    let text = String::from_utf8(finished.stdout).expect("UTF-8");
    assert_eq!(finished.code, Some(3), "that of the first failure: {text} {}", finished.stderr);
    assert!(text.starts_with("3 files checked") && text.contains("shard damaged\n"), "{text}");
    assert!(finished.stderr.contains("repair /nowhere: ") && finished.stderr.contains("repair /lost: too few"));
    assert!(!finished.stderr.contains("/other") && !finished.stderr.contains("/file"), "{}", finished.stderr);
    let whole = fixture.ok(["repair", "/file", "/other"]);
    assert_eq!(whole.lines().count(), 1, "nothing is left to repair: {whole}");
}

#[test]
#[ignore = "long tier"]
fn repair_does_not_wait_for_a_node_that_is_down() {
    let fixture = start(4, NEVER);
    let node = holders(&fixture, "/file")[1];
    fixture.cluster.stop_store(node as usize).expect("stops");
    wait_for_status(&fixture, "is unresponsive");
    let repaired = fixture.ok(["repair", "/file"]);
    assert!(repaired.contains("1 shard unreachable\n") && repaired.ends_with("1 stripe repaired\n"), "{repaired}");
    assert!(!holders(&fixture, "/file").contains(&node));
}

#[test]
#[ignore = "long tier"]
fn fsck_names_files_with_missing_and_damaged_shards_and_what_repairs_them() {
    let fixture = start(4, NEVER);
    put(&fixture, "/missing");
    put(&fixture, "/damaged");
    assert_eq!(fixture.ok(["fsck"]), "3 files checked, no shard is missing; --read-data also verifies the content\n");
    assert_eq!(fixture.ok(["fsck", "--read-data", "/"]), "3 files checked, all of them intact\n");
    let keep_nothing = ["policy", "set", "/", "--keep-deleted", "0"];
    wait_until("the format level is reached", || fixture.run(keep_nothing).code == Some(0));
    fixture.runtime.block_on(async {
        let client = fixture.cluster.client().await.expect("connects");
        let file = client.create("/file").await.expect("opens");
        file.write_at(0, vec![7; 300_000].into()).await.expect("writes");
        file.commit().await.expect("overwrites in place");
    });
    let replaced = fixture.ok(["fsck"]);
    assert!(replaced.matches(": 1 shard unused").count() == 3, "the old version of /file: {replaced}");

    std::fs::remove_file(shard_file(&fixture, "/missing", 0)).expect("deletes");
    std::fs::write(shard_file(&fixture, "/damaged", 1), "rubbish").expect("damages");
    let finished = fixture.run(["fsck"]);
    let text = String::from_utf8(finished.stdout).expect("UTF-8");
    assert_eq!((finished.code, finished.stderr.as_str()), (Some(11), ""), "{text}");
    assert!(text.contains("degraded     /missing: tolerates 0 more storage node failures\n"), "{text}");
    assert!(
        text.contains(
            "1 shard missing\n  repair: restored when its node notices, or now by `torchfs repair /missing`\n"
        )
    );
    assert!(text.contains("1 shard damaged\n  repair: `torchfs repair /damaged` restores it\n"), "{text}");
    assert!(text.ends_with("3 files checked, 2 are not intact\n") && !text.contains("/file"), "{text}");
    fixture.ok(["fsck", "/file"]);
    let (repaired, checked) = (fixture.ok(["repair", "/missing", "/damaged"]), fixture.run(["fsck", "/"]));
    assert_eq!(checked.code, Some(0), "{repaired}{}", String::from_utf8_lossy(&checked.stdout));
}

#[test]
#[ignore = "long tier"]
fn fsck_finds_altered_content_only_if_it_reads_it() {
    let fixture = start(3, NEVER);
    for index in 0..2 {
        let path = shard_file(&fixture, "/file", index);
        let mut bytes = std::fs::read(&path).expect("reads");
        // In the same block of both shards. Otherwise each block could be restored.
        bytes[50_000] ^= 1;
        std::fs::write(path, bytes).expect("alters");
    }
    fixture.ok(["fsck"]);
    let finished = fixture.run(["fsck", "--read-data", "--json"]);
    assert_eq!(finished.code, Some(7), "{finished:?}");
    let lines = String::from_utf8(finished.stdout).expect("UTF-8");
    let found: Value = serde_json::from_str(lines.lines().next().expect("a finding")).expect("JSON");
    assert_eq!((&found["path"], &found["condition"]), (&"/file".into(), &"lost".into()));
    assert!(found["repair"].as_str().expect("text").contains("replace it by a copy"), "{found}");
}

#[test]
#[ignore = "long tier"]
fn fsck_checks_the_metadata_of_a_stopped_node() {
    let fixture = start(3, NEVER);
    let directory = fixture.cluster.data_dir().join("meta-1");
    let args = ["fsck", "--metadata-dir", directory.to_str().expect("UTF-8")];
    assert!(fixture.fails(4, args).contains("meta-1"), "the node uses it");
    fixture.cluster.stop_meta(1).expect("stops");
    assert_eq!(fixture.ok(args), "all records are consistent\n");
}

#[test]
#[ignore = "long tier"]
fn fsck_names_files_with_shards_on_a_lost_node() {
    let fixture = start(4, NEVER);
    let node = holders(&fixture, "/file")[1];
    fixture.cluster.stop_store(node as usize).expect("stops");
    wait_for_status(&fixture, "is unresponsive");
    let finished = fixture.run(["fsck"]);
    let text = String::from_utf8(finished.stdout).expect("UTF-8");
    assert_eq!(finished.code, Some(11), "{text}");
    assert!(text.starts_with("degraded     /file: ") && text.contains("1 shard unreachable\n"), "{text}");
    assert!(text.contains("  repair: restored on other nodes in ") && text.contains(") does not respond\n"), "{text}");
    let json = String::from_utf8(fixture.run(["fsck", "--json"]).stdout).expect("UTF-8");
    let totals: Value = serde_json::from_str(json.lines().last().expect("the totals")).expect("JSON");
    assert_eq!((&totals["affected_files"], &totals["silent_nodes"]), (&1.into(), &serde_json::json!([node])));
}

#[test]
#[ignore = "long tier"]
fn storage_nodes_verify_all_shards_on_request() {
    let fixture = start(3, NEVER);
    assert_eq!(fixture.ok(["scrub"]).matches("idle").count(), 3);
    std::fs::write(shard_file(&fixture, "/file", 0), "rubbish").expect("damages");
    let node = holders(&fixture, "/file")[0];
    assert!(fixture.fails(3, ["scrub", "--node", "9"]).contains("`torchfs node ls`"));
    let begun = fixture.ok(["scrub", "--now", "--node", &node.to_string()]);
    assert_eq!(begun.lines().count(), 2, "{begun}");
    let done = || fixture.ok(["scrub", "--status"]).lines().find(|line| line.contains(" done ")).map(str::to_owned);
    wait_until("the node has verified its shards", || done().is_some());
    let line = done().expect("the node stays done");
    let columns: Vec<&str> = line.split_whitespace().collect();
    assert_eq!(columns[3..6], ["1", "1", "1"], "read, of this many, bad");
    fixture.cluster.stop_store(1).expect("stops");
    assert!(fixture.fails(6, ["scrub"]).contains("storage node 1 (127.0.0.1:"));
}

/// Regression: the command waited for ever.
#[test]
#[ignore = "long tier"]
fn rebalance_returns_if_there_is_nothing_to_move() {
    let fixture = start(3, NEVER);
    wait_until("the format level is reached", || fixture.run(["rebalance", "--cancel"]).code == Some(0));
    assert!(fixture.ok(["rebalance", "--wait"]).starts_with("rebalancing is complete"));
}
