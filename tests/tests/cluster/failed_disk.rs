//! Disks that fail or hang under running nodes: the nodes count as down, and `torchfs status` gives the reason.

use torchfs_tests::{Cluster, ClusterOptions, Noise, SmallDisk, exit, wait_until, write_file};

#[test]
#[ignore = "long tier"]
fn storage_nodes_whose_disks_fail_or_hang_are_down_and_status_says_why() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(failing) = SmallDisk::mount(&root.path().join("store-0"), 64) else { return };
    let Some(hanging) = SmallDisk::mount(&root.path().join("store-1"), 64) else { return };
    let store_root = Some(root.path().to_owned());
    let cluster =
        Cluster::start_with(ClusterOptions { metas: 1, stores: 4, ec: "2+2", store_root, ..ClusterOptions::default() });
    let content = Noise::new(1).bytes(3 << 20);
    let source = cluster.dir().join("source");
    write_file(&source, &content);
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();

    // The node is idle: no file is read or written.
    if !failing.fail() {
        return;
    }
    cluster.wait_for_stores("down", 1);
    // The status omits the reason of a node that takes more than a second to give it.
    let wait_for_reason = |reason: &str| {
        let mut code = None;
        wait_until(&format!("the status says: {reason}"), || {
            let finished = cluster.torchfs(["status"]);
            code = finished.code;
            String::from_utf8_lossy(&finished.stdout).contains(reason)
        });
        code
    };
    assert_eq!(wait_for_reason("disk-probe: Input/output error"), Some(exit::AT_RISK));
    assert!(cluster.log("store-0").contains("the disk does not work"));

    let Some(hang) = hanging.hang() else { return };
    cluster.wait_for_stores("down", 2);
    wait_for_reason("the disk has not responded for");
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);

    drop(hang);
    cluster.wait_for_stores("down", 1);
    wait_until("the node says so", || cluster.log("store-1").contains("the disk works again"));
}

#[test]
#[ignore = "long tier"]
fn an_idle_metadata_node_whose_disk_fails_ends() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(&root.path().join("disk"), 128) else { return };
    let meta_root = Some((1, root.path().join("disk")));
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 1, meta_root, ..ClusterOptions::default() });
    if !disk.fail() {
        return;
    }
    assert_eq!(cluster.wait_for_end_of_meta(0), Some(exit::FAILED));
    assert!(cluster.log("meta-1").contains("Input/output error"), "{}", cluster.log("meta-1"));
    wait_until("the node is down", || cluster.status()["metas"][0]["state"] == "down");
}
