//! What `torchfs status` reports about the safety of files, and the errors that readers get when files are lost.

use serde_json::Value;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_protocol::meta::ContentChange;
use torchfs_tests::{Cluster, ClusterOptions, Mount, Noise, exit, fuse_or_skip, run, wait_until, write_file};

fn put(cluster: &Cluster, path: &str) -> Vec<u8> {
    let content = Noise::new(1).bytes(3 << 20);
    let source = cluster.dir().join("source");
    write_file(&source, &content);
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), path]).ok();
    content
}

/// Returns the exit code and output of `torchfs status --files`.
fn status(cluster: &Cluster) -> (Option<i32>, String) {
    let finished = cluster.torchfs(["status", "--files"]);
    (finished.code, String::from_utf8(finished.stdout).expect("UTF-8"))
}

#[test]
#[ignore = "long tier"]
fn the_first_line_of_status_follows_the_nodes_that_fail() {
    let mut cluster = Cluster::start_small();
    let (code, text) = status(&cluster);
    assert!(code == Some(0) && text.starts_with("HEALTHY: tolerates 1 storage node failure"), "a new cluster: {text}");
    let content = put(&cluster, "/file");
    let (code, text) = status(&cluster);
    assert!(code == Some(0) && text.starts_with("HEALTHY") && text.ends_with("\n0 files affected\n"), "{text}");

    cluster.kill_store(0);
    cluster.wait_for_stores("down", 1);
    let (code, text) = status(&cluster);
    assert_eq!(code, Some(exit::AT_RISK), "{text}");
    assert!(text.starts_with("AT RISK: tolerates 0 more storage node failures"), "{text}");
    assert!(text.contains(&cluster.store_addr(0)) && text.contains("degraded     /file\n"), "{text}");

    cluster.kill_store(1);
    cluster.wait_for_stores("down", 2);
    let (code, text) = status(&cluster);
    assert_eq!(code, Some(exit::UNAVAILABLE), "{text}");
    assert!(text.starts_with("UNREADABLE: 1 of 1 stripe cannot be read until more"), "{text}");
    assert!(text.contains("unavailable  /file\n"), "{text}");
    cluster.torchfs(["cat", "/file"]).failed_with(exit::UNAVAILABLE);

    cluster.start_all();
    cluster.wait_for_stores("up", 3);
    assert_eq!(status(&cluster).0, Some(0));
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);
}

#[test]
#[ignore = "long tier"]
fn lost_shards_are_told_as_data_loss_and_not_as_a_deletion() {
    let cluster = Cluster::start_small();
    put(&cluster, "/file");
    for store in 0..2 {
        let files = cluster.shard_files(store);
        assert!(!files.is_empty(), "the node holds shards");
        files.iter().for_each(|path| fs::remove_file(path).expect("deletes"));
    }
    let text = cluster.torchfs(["cat", "/file"]).failed_with(exit::DATA_LOST);
    assert!(text.contains("is lost") && !text.contains("deleted"), "{text}");
    let copy = cluster.dir().join("copy");
    cluster.torchfs(["get", "-r", "/", copy.to_str().expect("UTF-8")]).failed_with(exit::DATA_LOST);
    wait_until("the loss is in status", || status(&cluster).0 == Some(exit::DATA_LOST));
    let (_, text) = status(&cluster);
    assert!(text.starts_with("UNREADABLE: data loss in 1 stripe\n") && text.contains("lost         /file\n"), "{text}");
    let json = cluster.status();
    assert_eq!((&json["verdict"], &json["lost_stripes"]), (&"unreadable".into(), &1.into()), "{json}");
}

/// Regression: storage nodes whose disk of shards was not mounted started with an empty directory, and status was
/// HEALTHY. After readers had noticed, status stayed "data loss", even when the disks were back.
#[test]
#[ignore = "long tier"]
fn shards_on_disks_that_are_not_mounted_are_missed_and_count_again_when_they_are_back() {
    let mut cluster = Cluster::start_small();
    put(&cluster, "/file");
    let (data, away) = (|store| cluster.store_dir(store).join("data"), |store| cluster.store_dir(store).join("away"));
    let paths = [0, 1].map(|store| (store, data(store), away(store)));
    for (store, data, away) in &paths {
        cluster.kill_store(*store);
        fs::rename(data, away).expect("unmounts");
        cluster.start_store(*store);
        assert_ne!(cluster.wait_for_end_of_store(*store), Some(0));
        let log = cluster.log(&format!("store-{store}"));
        assert!(log.contains("Mount its disk") && log.contains(&data.display().to_string()), "{log}");
    }
    cluster.wait_for_stores("down", 2);
    assert_eq!(status(&cluster).0, Some(exit::UNAVAILABLE));

    for (store, data, _) in &paths {
        fs::create_dir(data).expect("makes an empty mount point");
        cluster.start_store(*store);
        assert_ne!(cluster.wait_for_end_of_store(*store), Some(0), "it still has no shards");
        let args = [cluster.store_args(*store), vec!["--new".to_owned()]].concat();
        cluster.start_store_with(*store, &args);
    }
    wait_until("the loss is in status, though the file was not read", || status(&cluster).0 == Some(exit::DATA_LOST));

    for (store, data, away) in &paths {
        cluster.kill_store(*store);
        fs::remove_dir_all(data).expect("removes the mount point");
        fs::rename(away, data).expect("mounts");
        cluster.start_store(*store);
    }
    wait_until("nothing is lost any more", || status(&cluster).0 == Some(0));
    assert!(status(&cluster).1.starts_with("HEALTHY"));
}

#[test]
#[ignore = "long tier"]
fn status_lists_releases_clients_and_their_unfinished_writes() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start();
    let mut mount = Mount::start_with(&cluster, "mnt", &["-o", "commit=0"]);
    let mut file = fs::File::create(mount.join("open")).expect("creates");
    file.write_all(b"data").expect("writes");
    let client = |json: &Value| json["clients"].as_array().expect("a list").first().cloned().unwrap_or_default();
    let (version, mut json) = (Value::from(env!("CARGO_PKG_VERSION")), Value::Null);
    // On a busy machine, a node may count as down for a moment. Status then lacks its release.
    wait_until("the write and all releases are listed", || {
        json = cluster.status();
        let writer = client(&json);
        let nodes = [&json["metas"], &json["stores"]].map(|nodes| nodes.as_array().expect("a list"));
        let has_releases = nodes.into_iter().flatten().chain([&writer]).all(|peer| peer["version"] == version);
        has_releases && writer["unfinished_writes"] == 1
    });
    assert_eq!((&json["client_count"], &json["unfinished_writes"]), (&1.into(), &1.into()), "{json}");
    assert_eq!(client(&json)["mountpoint"], mount.path().to_str().expect("UTF-8"), "{json}");
    wait_until("the text lists the write too", || {
        let finished = cluster.torchfs(["status"]);
        let text = String::from_utf8_lossy(&finished.stdout);
        let is_listed = text.contains(mount.path().to_str().expect("UTF-8")) && text.contains("unfinished writes");
        is_listed && finished.code == Some(0)
    });

    drop(file);
    wait_until("it is finished", || client(&cluster.status())["unfinished_writes"] == 0);
    mount.kill();
    wait_until("the client has left", || cluster.status()["client_count"] == 0);
}

#[test]
#[ignore = "long tier"]
fn status_repeats_itself_also_while_the_cluster_is_down() {
    let mut cluster = Cluster::start_small();
    let mut watch = cluster.command(["status", "--watch=1"]).stdout(Stdio::piped()).spawn().expect("starts");
    let mut lines = BufReader::new(watch.stdout.take().expect("piped")).lines().map_while(Result::ok);
    assert!(lines.by_ref().filter(|line| line.starts_with("HEALTHY")).nth(1).is_some());
    cluster.kill_all();
    assert!(lines.any(|line| line.starts_with("UNREADABLE: the metadata cluster is down")));
    cluster.start_all();
    assert!(lines.any(|line| line.starts_with("HEALTHY")), "it goes on");
    watch.kill().expect("runs");
    watch.wait().expect("ends");
}

#[test]
#[ignore = "long tier"]
fn a_metadata_node_that_waits_for_the_others_says_so() {
    let mut cluster = Cluster::start();
    let others = [cluster.meta_addr(1), cluster.meta_addr(2)];
    let says_it = |text: &str| text.contains("waits for all others") && others.iter().all(|addr| text.contains(addr));
    // A busy machine can delay one start by seconds. Then another new cluster tries.
    wait_until("a node says so at once", || {
        cluster.kill_all();
        let old = (0..3).map(|number| cluster.meta_dir(number)).chain([cluster.credentials()]);
        old.filter(|dir| dir.exists()).for_each(|dir| fs::remove_dir_all(dir).expect("is a new cluster"));
        fs::remove_file(cluster.dir().join("meta-1.log")).expect("that of the old cluster");
        let began = Instant::now();
        cluster.start_meta(0);
        wait_until("the log says so", || says_it(&cluster.log("meta-1")));
        began.elapsed() < Duration::from_secs(5)
    });
    let error = cluster.torchfs(["ls"]).failed_with(exit::UNAVAILABLE);
    assert!(others.iter().all(|addr| error.contains(&format!("{addr} refused the connection"))), "{error}");
}

/// Zeroes a sector in the last third of the used part of a journal.
fn lose_sector(journal: &Path) {
    let mut bytes = fs::read(journal).expect("reads");
    // Each batch ends with these bytes.
    let ends: Vec<usize> =
        bytes.windows(4).enumerate().filter(|(_, end)| end == b"FJL\x03").map(|(at, _)| at).collect();
    let at = ends[ends.len() * 2 / 3] / 512 * 512;
    bytes[at..at + 512].fill(0);
    fs::write(journal, bytes).expect("damages");
}

#[test]
#[ignore = "long tier"]
fn a_metadata_majority_with_damaged_disks_is_told_with_the_way_out() {
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 1, ..ClusterOptions::default() });
    (0..20).for_each(|number| drop(cluster.torchfs(["mkdir", &format!("/{number}")]).ok()));
    cluster.kill_all();
    (0..2).for_each(|number| lose_sector(&cluster.meta_dir(number).join("log/0.jnl")));
    cluster.start_all();
    let told = || {
        let finished = cluster.torchfs(["status"]);
        let text = String::from_utf8(finished.stdout).expect("UTF-8");
        assert!(text.starts_with("UNREADABLE: the metadata cluster is down"), "{text}");
        assert_eq!(finished.code, Some(exit::UNAVAILABLE), "{}", finished.stderr);
        finished.stderr.contains("--accept-damage")
    };
    wait_until("status says what helps", told);
}

#[test]
#[ignore = "long tier"]
fn a_node_that_is_gone_for_good_can_be_removed_and_does_not_come_back_unnoticed() {
    // No other node can take the shards.
    let mut cluster = Cluster::start_small();
    let content = put(&cluster, "/file");
    let text = cluster.torchfs(["node", "rm", "1"]).failed_with(exit::USAGE);
    assert!(text.contains("is up: stop it first"), "{text}");
    let number = |store: usize| {
        let stores = cluster.status()["stores"].as_array().expect("a list").clone();
        let found = stores.iter().find(|found| found["addr"] == cluster.store_addr(store)).expect("is known").clone();
        found["id"].to_string()
    };
    let (first, second) = (number(0), number(1));
    cluster.kill_store(0);
    // The command waits until the node counts as down.
    cluster.torchfs(["node", "rm", &first]).ok();
    let status = cluster.status();
    assert_eq!((&status["stores"].as_array().map(Vec::len), &status["degraded_stripes"]), (&Some(2), &1.into()));
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);

    cluster.start_store(0);
    assert_eq!(cluster.wait_for_end_of_store(0), Some(exit::EXISTS));
    let log = cluster.log("store-0");
    assert!(log.contains("was removed from the cluster"), "it is told why: {log}");

    cluster.kill_store(1);
    cluster.wait_for_stores("down", 1);
    let text = cluster.torchfs(["node", "rm", &second]).failed_with(exit::FAILED);
    assert!(text.contains("1 stripe would be lost"), "{text}");
    cluster.start_store(1);
    cluster.wait_for_stores("up", 2);
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);
}

/// Creates a file of many small stripes.
async fn write_many_stripes(cluster: &Cluster, path: &str) {
    let client = cluster.client_builder().connect().await.expect("connects");
    let shape = StripeShape::for_content(Profile::new(1, 1).expect("profile"), 10);
    let mut stripes = Vec::new();
    while stripes.len() < 3000 {
        let mut writes = JoinSet::new();
        for _ in 0..300 {
            let client = client.clone();
            writes.spawn(async move { client.stripes().write(shape, vec![1; 10].into()).await.expect("written") });
        }
        stripes.extend(writes.join_all().await);
    }
    let extent = |(stripe, offset): (&Stripe, _)| Extent { offset, len: 10, stripe: stripe.id, stripe_offset: 0 };
    let extents = stripes.iter().zip((0..).step_by(10)).map(extent).collect();
    let change = ContentChange { extents, stripes, ..ContentChange::nothing() };
    let file = client.create(path).await.expect("creates").ino();
    client.meta().commit(file, change).await.expect("commits");
}

/// Regression: the removal was refused because the node was up again, although its shards had already been removed from
/// all stripes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_storage_node_that_comes_back_while_it_is_removed_costs_no_redundancy() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { metas: 1, stores: 3, ec: "1+1", ..ClusterOptions::default() });
    write_many_stripes(&cluster, "/file").await;
    let stores = cluster.status()["stores"].as_array().expect("a list").clone();
    let first = stores.iter().find(|found| found["addr"] == cluster.store_addr(0)).expect("is known");
    let mut removal = cluster.command(["node", "rm", &first["id"].to_string()]);
    cluster.kill_store(0);
    cluster.wait_for_stores("down", 1);
    let removing = std::thread::spawn(move || run(&mut removal));
    cluster.start_store(0);
    let removed = removing.join().expect("ends");
    if removed.code == Some(0) {
        assert_eq!(cluster.wait_for_end_of_store(0), Some(exit::EXISTS));
        assert_eq!(cluster.status()["stores"].as_array().map(Vec::len), Some(2));
    } else {
        println!("{removed:?}");
        cluster.wait_for_stores("up", 3);
        assert_eq!(cluster.status()["degraded_stripes"], 0, "{removed:?}");
    }
}
