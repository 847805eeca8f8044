//! The holder of a delegation reaches metadata and no storage node. Others learn its name, and then get the directory.

use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use torchfs_tests::{
    Cluster, ClusterNode, ClusterOptions, Mount, NodeNetwork, PacketLoss, exit, fuse_or_skip, run, wait_until,
};

const STORES: [ClusterNode; 3] = [ClusterNode::Store(0), ClusterNode::Store(1), ClusterNode::Store(2)];

/// The machine of the holder. It has the address of a storage node that the cluster lacks.
const MACHINE: ClusterNode = ClusterNode::Store(3);

/// Cuts the holder off from the storage nodes, and closes a file that stays in its queue. Returns its name.
fn queue_without_storage(network: &NodeNetwork, holder: &Mount) -> String {
    // A busy machine may lose its lease, and then queues nothing.
    let is_queued = |name: &String| {
        STORES.iter().for_each(|store| network.disconnect(MACHINE, PacketLoss::Between(*store)));
        let mut write = Command::new("sh");
        write.args(["-c", "echo new > $0"]).arg(holder.join("wb").join(name));
        let (mut write, began) = (write.spawn().expect("sh runs"), Instant::now());
        let mut has_ended = || write.try_wait().expect("it can be asked").is_some();
        wait_until("close(2) returns or hangs", || has_ended() || began.elapsed() > Duration::from_secs(5));
        let is_queued = has_ended();
        if !is_queued {
            network.reconnect(MACHINE);
        }
        assert!(write.wait().expect("it ends").success());
        is_queued
    };
    (0..10).map(|attempt| format!("new-{attempt}")).find(is_queued).expect("a file is queued")
}

#[test]
#[ignore = "long tier"]
fn a_holder_without_storage_is_named_and_revoked() {
    let machines = [&STORES[..], &[ClusterNode::Meta(0), MACHINE]].concat();
    let Some(network) = fuse_or_skip().then(|| NodeNetwork::create(&machines)).flatten().map(Arc::new) else { return };
    network.enter();
    let cluster = Cluster::start_with(ClusterOptions { network: Some(network.clone()), ..ClusterOptions::small() });
    cluster.torchfs(["mkdir", "/wb"]).ok();
    let other = Mount::start(&cluster, "other");
    fs::write(other.join("wb/old"), "old").expect("writes");
    cluster.torchfs(["policy", "set", "/wb", "--write-back"]).ok();
    let enter = network.command(MACHINE, Path::new("env"));
    let words = [enter.get_program()].into_iter().chain(enter.get_args());
    let wrapper: Vec<&str> = words.map(|word| word.to_str().expect("UTF-8")).collect();
    let holder = Mount::start_under(&cluster, "holder", &wrapper, &[]);
    let queued = queue_without_storage(&network, &holder);

    let point = holder.path().to_str().expect("UTF-8");
    let names_holder = |text: &str| text.contains(point) && text.contains(&network.host(MACHINE));
    let mut refused = cluster.command(["cat", "/wb/old"]);
    std::thread::scope(|scope| {
        let refused = scope.spawn(move || run(&mut refused));
        let listing = scope.spawn(|| fs::read_dir(other.join("wb")).expect("lists").count());
        wait_until("the waiting mount logs the holder", || names_holder(&cluster.log("other")));
        assert!(names_holder(other.stats()["awaited_holder"]["for"].as_str().expect("it waits")));
        let stats = cluster.torchfs(["stats", other.path().to_str().expect("UTF-8")]).ok();
        assert!(stats.lines().any(|line| line.starts_with("WAITING") && names_holder(line)), "{stats}");
        let status = cluster.status();
        assert!(status["holders"][0]["mountpoint"] == point && status["holders"][0]["recalled_seconds"].is_u64());
        assert!(names_holder(status["warnings"][0].as_str().expect("a warning")), "{status}");
        let error = refused.join().expect("no panic").failed_with(exit::UNAVAILABLE);
        assert!(names_holder(&error) && !error.contains("more than half"), "{error}");
        assert!(listing.join().expect("no panic") >= 1);
    });
    assert_eq!(cluster.torchfs(["cat", "/wb/old"]).ok(), "old");
    assert!(names_holder(&cluster.log("meta-1")) && cluster.status()["holders"] == Value::Array(Vec::new()));

    // The holder saves its queue while it is still cut off.
    wait_until("the queue is refused", || holder.stats()["write_back"]["refusal"].is_string());
    let cache = cluster.dir().join("holder-cache");
    let recover = |words: &[&str]| run(cluster.command(["recover", "--cache-dir"]).arg(&cache).args(words)).ok();
    let saved: Value = serde_json::from_str(&recover(&["list", "--json"])).expect("JSON");
    recover(&["put", saved[0]["id"].as_str().expect("an id")]);
    assert_eq!(cluster.torchfs(["cat", &format!("/wb/{queued}")]).ok(), "new\n");
}
