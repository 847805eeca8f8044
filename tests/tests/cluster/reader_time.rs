//! `torchfs stats --epochs` explains how readers spend their time, and an announced order costs few requests.

use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use torchfs_tests::{Cluster, Mount, fuse_or_skip, mounted_or_skip, wait_until, write_small_files};

const DIRECTORIES: usize = 3;

/// Stores small files below /data and announces them. Returns their paths.
fn store_and_announce(cluster: &Cluster, mount: &Mount) -> Vec<PathBuf> {
    let source = cluster.dir().join("source");
    write_small_files(&source, DIRECTORIES, 100, 10_000);
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    announce(mount, 100)
}

/// Announces the files below /data in the order of their names: `files` in each directory. Returns their paths.
fn announce(mount: &Mount, files: usize) -> Vec<PathBuf> {
    let path = |number: usize| format!("data/class-{}/{:05}.bin", number / files, number % files);
    let order: Vec<String> = (0..DIRECTORIES * files).map(path).collect();
    fs::write(mount.join(".torchfs/schedule"), order.join("\n")).expect("announced");
    order.iter().map(|path| mount.join(path)).collect()
}

fn read(files: &[PathBuf]) {
    files.iter().for_each(|file| drop(fs::read(file).expect("reads")));
}

/// Returns the report of the first epoch, as JSON and as text.
fn first_epoch(cluster: &Cluster, mount: &Mount) -> (Value, String) {
    let point = mount.path().to_str().expect("UTF-8");
    let epochs: Value =
        serde_json::from_str(&cluster.torchfs(["stats", point, "--epochs", "--json"]).ok()).expect("JSON");
    (epochs[0].clone(), cluster.torchfs(["stats", point, "--epochs"]).ok())
}

#[test]
#[ignore = "long tier"]
fn a_reader_that_computes_nothing_is_not_called_compute_bound() {
    let Some((cluster, mount)) = mounted_or_skip() else { return };
    let files = store_and_announce(&cluster, &mount);
    wait_until("all is in the cache", || mount.stats()["cache"]["files"] == files.len());
    read(&files);
    let (epoch, text) = first_epoch(&cluster, &mount);
    assert_eq!(epoch["opens"], files.len(), "{epoch}");
    assert!(epoch["bottleneck"].is_string() && epoch["bottleneck"] != "compute", "{epoch}");
    assert!(!text.contains("compute-bound"), "{text}");
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn time_without_metadata_is_waiting_and_has_its_cause() {
    let Some((mut cluster, mount)) = mounted_or_skip() else { return };
    let files = store_and_announce(&cluster, &mount);
    fs::create_dir(mount.join("unknown")).expect("mkdir");
    read(&files[..50]);
    (0..3).for_each(|meta| cluster.kill_meta(meta));
    let waited = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let began = Instant::now();
            fs::create_dir(mount.join("unknown/new")).expect("waits for metadata");
            let waited = began.elapsed();
            read(&files[50..]);
            waited
        });
        wait_until("the reader waits", || mount.stats()["waits"]["for"] == "metadata");
        cluster.start_all();
        reader.join().expect("reads")
    });
    let (epoch, text) = first_epoch(&cluster, &mount);
    let counted = Duration::from_micros(epoch["reader_time"]["metadata_us"].as_u64().expect("a number"));
    assert!(counted * 10 > waited * 9, "{counted:?} of {waited:?}: {epoch}");
    assert_eq!(epoch["bottleneck"], "metadata", "{epoch}");
    assert!(text.contains("metadata-bound"), "{text}");
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn an_order_of_many_small_files_is_announced_and_read_with_few_requests() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start();
    let source = cluster.dir().join("source");
    write_small_files(&source, DIRECTORIES, 2000, 200);
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    // On a busy machine a mount can lose its lease for a while. It then asks metadata about each file, as it must. So
    // another mount tries again.
    let mut mounts = 0;
    wait_until("an order is read with few requests", || {
        mounts += 1;
        let mount = Mount::start(&cluster, &format!("mount-{mounts}"));
        let requests = |kind: &str| mount.stats()["requests"][kind]["requests"].as_u64().expect("a number");
        let before = requests("metadata_reads");
        let files = announce(&mount, 2000);
        let announced = requests("metadata_reads") - before;
        read(&files);
        let (metadata, storage) = (requests("metadata_reads") - before - announced, requests("storage_reads"));
        mount.unmount();
        println!("{} files: {announced} requests to announce, {metadata} and {storage} to read", files.len());
        assert!(announced <= 10 * DIRECTORIES as u64, "{announced} requests to announce {} files", files.len());
        metadata <= files.len() as u64 / 10 && storage <= files.len() as u64 / 10
    });
}
