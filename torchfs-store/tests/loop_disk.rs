//! The disk engine on its own small ext4: power cuts during writes, and a full disk.
//!
//! Requires root, a loop device and xfs_io. Without them each test prints one line and passes.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use torchfs_core::{ClusterId, ErrorKind, NodeId, Result, ShardId, StripeId};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::shard::{ShardRead, ShardStore};
use torchfs_store::DiskStore;
use torchfs_store::StorageEngine;
use torchfs_store::disk::Registration;

/// An ext4 file system in a file, mounted until dropped.
struct LoopDisk {
    temp_dir: TempDir,
    mount_point: PathBuf,
}

impl LoopDisk {
    fn new(bytes: u64) -> Option<Self> {
        let temp_dir = tempfile::tempdir().expect("temp directory");
        let mount_point = temp_dir.path().join("mnt");
        std::fs::create_dir(&mount_point).expect("makes a directory");
        let image = temp_dir.path().join("image");
        File::create(&image).and_then(|file| file.set_len(bytes)).expect("makes the image");
        let disk = LoopDisk { temp_dir, mount_point };
        let is_there = run("mkfs.ext4", &["-q", "-F", "-m", "0", text(&image)]) && disk.mount();
        if !is_there {
            torchfs_skip::skip("no ext4 on a loop device can be mounted here (needs root and /dev/loop*)");
        }
        is_there.then_some(disk)
    }

    fn mount(&self) -> bool {
        run("mount", &["-o", "loop", text(&self.temp_dir.path().join("image")), text(&self.mount_point)])
    }

    /// Stops all writes to the disk. Unsynced data is lost.
    fn cut_power(&self) -> bool {
        run("xfs_io", &["-x", "-c", "shutdown", text(&self.mount_point)])
    }

    fn unmount(&self) {
        // A child of another test has the descriptors of this one until it runs its program.
        let deadline = Instant::now() + Duration::from_secs(10);
        while !run("umount", &[text(&self.mount_point)]) {
            assert!(Instant::now() < deadline, "unmounts");
        }
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.mount_point).output();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("a temp path is text")
}

fn run(program: &str, args: &[&str]) -> bool {
    Command::new(program).args(args).output().is_ok_and(|output| output.status.success())
}

fn open(disk: &LoopDisk) -> Arc<DiskStore> {
    let store = DiskStore::open(&disk.mount_point.join("data"), None).expect("opens");
    store.register(Registration { cluster: ClusterId(1), node: NodeId(1) }).expect("registers");
    Arc::new(store)
}

fn shard(number: u64) -> ShardId {
    ShardId { stripe: StripeId(number * 37), index: (number % 6) as u8 }
}

/// Between 1 byte and 200 KB, different for every shard.
fn content(number: u64) -> Bytes {
    let len = 1 + (number * 7919) % 200_000;
    (0..len).map(|at| (at.wrapping_mul(number + 3) >> 3) as u8).collect::<Vec<_>>().into()
}

async fn put(store: &DiskStore, number: u64) -> Result<()> {
    let data = content(number);
    store.put(shard(number), data.clone().into(), block_checksums(&data)).await
}

async fn get(store: &DiskStore, number: u64) -> Result<Bytes> {
    let blocks = store.get(ShardRead { shard: shard(number), range: 0..u32::MAX }).await?;
    Ok(blocks.data.0)
}

/// Puts shards 8·n + `lane` until the disk fails. Returns for each whether it was acknowledged, and counts those in
/// `stored` meanwhile.
async fn put_until_failure(
    store: Arc<DiskStore>,
    lane: u64,
    stop: Arc<AtomicBool>,
    stored: Arc<AtomicUsize>,
) -> BTreeMap<u64, bool> {
    let mut acknowledged = BTreeMap::new();
    for number in (0..).map(|round| 8 * round + lane) {
        let is_ok = put(&store, number).await.is_ok();
        acknowledged.insert(number, is_ok);
        stored.fetch_add(usize::from(is_ok), Ordering::SeqCst);
        if !is_ok || stop.load(Ordering::SeqCst) {
            break;
        }
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_power_cut_acknowledged_shards_are_there_and_others_whole_or_absent() {
    let Some(disk) = LoopDisk::new(512 << 20) else { return };
    for round in 0..3u64 {
        let store = open(&disk);
        let stop = Arc::new(AtomicBool::new(false));
        let stored = Arc::new(AtomicUsize::new(0));
        let lanes =
            (0..8).map(|lane| tokio::spawn(put_until_failure(store.clone(), lane, stop.clone(), stored.clone())));
        let lanes: Vec<_> = lanes.collect();
        tokio::time::sleep(Duration::from_millis(150 + 100 * round)).await;
        // On a busy machine, the first puts take longer than that.
        while stored.load(Ordering::SeqCst) <= 8 && !lanes.iter().all(tokio::task::JoinHandle::is_finished) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if !disk.cut_power() {
            stop.store(true, Ordering::SeqCst);
            torchfs_skip::skip("xfs_io cannot shut the file system down here");
            return;
        }
        let mut acknowledged = BTreeMap::new();
        for lane in lanes {
            acknowledged.extend(lane.await.expect("a lane of puts"));
        }
        store.close().await;
        drop(store);
        disk.unmount();
        assert!(disk.mount(), "mounts again");

        let store = open(&disk);
        assert!(acknowledged.values().filter(|is_ok| **is_ok).count() > 8, "puts were under way");
        assert!(acknowledged.values().any(|is_ok| !is_ok), "the cut came in the middle");
        for (&number, &is_ok) in &acknowledged {
            match get(&store, number).await {
                Ok(data) => assert!(data == content(number), "shard {number} has other bytes"),
                Err(error) => {
                    assert!(!is_ok && error.kind() == ErrorKind::NotFound, "round {round}, {number}: {error}")
                }
            }
        }
        for stat in store.list(None, u32::MAX).await.expect("lists") {
            store.stat(stat.shard).await.expect("every file that is there is whole");
        }
        store.close().await;
    }
    disk.unmount();
}

/// Small shards are acknowledged when the journal has them. By the time of the cut every segment has been used many
/// times. Recent shards are replayed; earlier ones must be durable in `data/`.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn after_a_power_cut_acknowledged_small_shards_are_there() {
    let Some(disk) = LoopDisk::new(512 << 20) else { return };
    let store = open(&disk);
    let data = |number: u64| content(number).slice(..content(number).len().min(60_000));
    let put = |number: u64| {
        let (store, data) = (store.clone(), data(number));
        async move { store.put(shard(number), data.clone().into(), block_checksums(&data)).await }
    };
    put(0).await.expect("put");
    while !disk.mount_point.join("data/journal/segment-1").exists() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for lot in 0..80 {
        let puts = (1..=8).map(|number| put(lot * 8 + number));
        assert!(futures::future::join_all(puts).await.iter().all(Result::is_ok));
    }
    if !disk.cut_power() {
        torchfs_skip::skip("xfs_io cannot shut the file system down here");
        return;
    }
    store.close().await;
    drop(store);
    disk.unmount();
    assert!(disk.mount(), "mounts again");
    let store = open(&disk);
    for number in 0..=640 {
        let held = get(&store, number).await.expect("held");
        assert!(held == data(number), "shard {number} has other bytes");
    }
    store.close().await;
    disk.unmount();
}

/// The end of the disk is cut off, and part of a shard with it.
#[tokio::test(flavor = "multi_thread")]
async fn a_sector_that_cannot_be_read_is_damage_of_its_shard_and_not_of_the_disk() {
    let Some(disk) = LoopDisk::new(64 << 20) else { return };
    let store = open(&disk);
    store.disk().probe().expect("the disk works");
    put(&store, 1).await.expect("put");
    // Larger shards are written past the page cache.
    let (large, data) = (shard(2), Bytes::from(vec![7; 1 << 20]));
    store.put(large, data.clone().into(), block_checksums(&data)).await.expect("put");
    let file = disk.mount_point.join(format!("data/data/{:013x}/{large}", large.stripe.0 >> 12));
    let extents = Command::new("filefrag").args(["-b512", "-v", text(&file)]).output().expect("filefrag runs");
    let extents = String::from_utf8(extents.stdout).expect("text");
    // "  0:        0..    2055:     34816..     36871: ..."
    let starts =
        extents.lines().filter_map(|line| line.split(':').nth(2)?.split("..").next()?.trim().parse::<u64>().ok());
    let last = starts.max().expect("it is somewhere");
    let image = File::options().write(true).open(disk.temp_dir.path().join("image")).expect("opens");
    image.set_len(last * 512 + 4096).expect("truncates");

    let error = store.get(ShardRead { shard: large, range: 0..u32::MAX }).await.expect_err("its end is gone");
    assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    assert_eq!(store.damaged(10), [large]);
    assert_eq!(get(&store, 1).await.expect("is whole"), content(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_and_loses_nothing() {
    let Some(disk) = LoopDisk::new(24 << 20) else { return };
    let store = open(&disk);
    let mut stored = Vec::new();
    let refusal = loop {
        let number = stored.len() as u64;
        match put(&store, number).await {
            Ok(()) => stored.push(number),
            Err(error) => break error,
        }
    };
    assert_eq!(refusal.kind(), ErrorKind::NoSpace);
    assert!(stored.len() > 50, "only {} shards fit", stored.len());
    for &number in &stored {
        assert_eq!(get(&store, number).await.expect("held"), content(number));
    }
    assert!(store.poisoned().is_none(), "a full disk is no broken disk");
    store.disk().probe().expect("a full disk works");
    let load = store.load().expect("load");
    assert!(load.capacity_bytes - load.used_bytes < 1 << 20, "it says that it is full: {load:?}");

    let deleted: Vec<ShardId> = stored.iter().take(40).map(|&number| shard(number)).collect();
    store.delete(deleted).await.expect("deletes");
    put(&store, 1_000).await.expect("there is room again");
    store.close().await;
    drop(store);
    disk.unmount();
    assert!(disk.mount(), "mounts again");
    let store = open(&disk);
    for &number in stored.iter().skip(40) {
        assert_eq!(get(&store, number).await.expect("held after a remount"), content(number));
    }
    store.close().await;
    disk.unmount();
}

/// Another program fills the disk between the reservation and the write. The put fails cleanly at every stage.
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_filled_by_another_program_refuses_puts() {
    let Some(disk) = LoopDisk::new(24 << 20) else { return };
    let store = open(&disk);
    put(&store, 1).await.expect("put");
    let hog = disk.mount_point.join("hog");
    let is_full = !run("dd", &["if=/dev/zero", &format!("of={}", text(&hog)), "bs=64k"]);
    assert!(is_full, "dd fills the disk");
    assert_eq!(put(&store, 2).await.expect_err("full").kind(), ErrorKind::NoSpace);
    assert_eq!(get(&store, 1).await.expect("held"), content(1));
    std::fs::remove_file(&hog).expect("removes");
    put(&store, 2).await.expect("there is room again");
    store.close().await;
    disk.unmount();
}
