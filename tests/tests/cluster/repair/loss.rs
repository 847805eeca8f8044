//! All commands and the metrics agree on whether a file with more damaged shards than parity is lost.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use torchfs_tests::{Cluster, ClusterOptions, MetricsPage, Noise, exit, random_loopback_address, wait_until};

/// A cluster with a file of one stripe of 2+1.
fn cluster_with_file(metrics: Option<&str>) -> (Cluster, Vec<u8>) {
    let meta_args = metrics.iter().flat_map(|addr| ["--metrics", addr]).map(str::to_owned).collect();
    let options = ClusterOptions { meta_args, ..ClusterOptions::small() };
    let (cluster, content) = (Cluster::start_with(options), Noise::new(1).bytes(6 << 20));
    let source = cluster.dir().join("source");
    fs::write(&source, &content).expect("writes");
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/file"]).ok();
    (cluster, content)
}

/// Flips a bit in each shard, at these offsets.
fn damage(cluster: &Cluster, offsets: [u64; 3]) {
    let files: Vec<PathBuf> = (0..3).flat_map(|number| cluster.shard_files(number)).collect();
    assert_eq!(files.len(), 3);
    for (path, offset) in files.iter().zip(offsets) {
        let (file, mut byte) = (fs::File::options().read(true).write(true).open(path).expect("opens"), [0]);
        file.read_exact_at(&mut byte, offset).expect("reads");
        file.write_all_at(&[byte[0] ^ 1], offset).expect("writes");
    }
}

#[test]
#[ignore = "long tier"]
fn damage_at_the_same_place_is_a_loss_everywhere() {
    let addr = format!("{}:9101", random_loopback_address());
    let (cluster, _) = cluster_with_file(Some(&addr));
    let metric = |kind: &str| MetricsPage::fetch(&addr).value(&format!("torchfs_meta_{kind}_stripes{{node=\"1\"}}"));
    damage(&cluster, [200_000; 3]);
    cluster.torchfs(["cat", "/file"]).failed_with(exit::DATA_LOST);
    cluster.torchfs(["repair", "/file"]).failed_with(exit::DATA_LOST);
    for args in [&["status", "--files"][..], &["fsck"], &["fsck", "--read-data"]] {
        let output = cluster.torchfs(args);
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(output.code == Some(exit::DATA_LOST) && text.contains("lost         /file"), "{args:?}: {text}");
    }
    let status = cluster.status();
    assert_eq!((&status["lost_stripes"], &status["damaged_stripes"]), (&1.into(), &0.into()), "{status}");
    wait_until("the metrics show the loss", || metric("lost") == 1.0 && metric("damaged") == 0.0);

    cluster.torchfs(["rm", "/file"]).ok();
    cluster.torchfs(["status"]).ok();
    wait_until("a deleted file does not count", || metric("lost") == 0.0 && metric("degraded") == 0.0);
}

#[test]
#[ignore = "long tier"]
fn damage_at_different_places_is_a_loss_nowhere() {
    let (cluster, content) = cluster_with_file(None);
    damage(&cluster, [100_000, 200_000, 300_000]);
    let checked = cluster.torchfs(["fsck", "--read-data"]);
    assert_eq!(checked.code, Some(exit::AT_RISK), "{}", String::from_utf8_lossy(&checked.stdout));
    for args in [&["status", "--files"][..], &["fsck"]] {
        // Repair may have finished.
        let output = cluster.torchfs(args);
        assert!(matches!(output.code, Some(0 | exit::AT_RISK)), "{}", String::from_utf8_lossy(&output.stdout));
    }
    assert!(cluster.torchfs(["cat", "/file"]).stdout == content);
    cluster.torchfs(["repair", "/file"]).ok();
    cluster.torchfs(["fsck", "--read-data"]).ok();
}
