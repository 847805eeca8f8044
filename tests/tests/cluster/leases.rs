//! Mounts that hold a lease answer from memory. They send no metadata requests and never return old data, whatever
//! happens to metadata nodes and other mounts.

use crate::commands::CliFixture;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use torchfs_core::layout::Profile;
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_tests::{
    Mount, fuse_or_skip, mounted_or_skip, mounts_below, run, small_mounted_or_skip, wait_until, write_small_files,
};

/// Longer than the kernel keeps names and attributes.
const KERNEL_FORGETS: Duration = Duration::from_millis(1100);

/// A small cluster with leases of minutes, so that a busy machine costs no mount its lease.
pub struct LongLeaseCluster(pub CliFixture);

impl LongLeaseCluster {
    pub fn start_or_skip() -> Option<LongLeaseCluster> {
        let settings = MetaSettings { lease: Duration::from_secs(300), ..MetaSettings::default() };
        let builder = LocalCluster::builder().metas(1).stores(3).profile(Profile::new(2, 1).expect("a profile"));
        fuse_or_skip().then(|| LongLeaseCluster(CliFixture::start_with(builder.meta_settings(settings))))
    }

    /// Mounts the cluster until it is dropped. Returns the mountpoint when the mount has a lease.
    pub fn mount(&self, name: &str, options: &str) -> PathBuf {
        let (point, cache) = (self.0.path(name), self.0.path(&format!("{name}-cache")));
        fs::create_dir(&point).expect("a mountpoint");
        run(self.0.command(["mount", "--background", "-o", options, "--cache-dir"]).arg(cache).arg(&point)).ok();
        let mut number = 0;
        wait_until("the mount answers from memory", || {
            number += 1;
            // The listing shows that no such name exists, and the kernel has not asked for this one yet.
            assert!(fs::read_dir(&point).expect("lists").all(|entry| entry.is_ok()));
            assert!(!point.join(format!("absent-{number}")).exists());
            stats(&point)["metadata_remembered"] != 0
        });
        point
    }
}

impl Drop for LongLeaseCluster {
    fn drop(&mut self) {
        for point in mounts_below(self.0.directory.path()) {
            if run(self.0.command(["umount"]).arg(&point)).code != Some(0) {
                let _ = Command::new("umount").arg("-fl").arg(&point).stderr(Stdio::null()).status();
            }
        }
    }
}

fn stats(point: &Path) -> serde_json::Value {
    let text = fs::read_to_string(point.join(".torchfs/stats")).expect("every mount has it");
    serde_json::from_str(&text).expect("JSON")
}

/// Lists all directories and reads all files, like `ls -lR` and a training epoch. Returns the number of files.
fn walk(dir: &Path) -> usize {
    let mut files = 0;
    for entry in fs::read_dir(dir).expect("lists") {
        let path = entry.expect("an entry").path();
        if fs::symlink_metadata(&path).expect("is there").is_dir() {
            files += walk(&path);
        } else {
            assert!(!fs::read(&path).expect("reads").is_empty());
            files += 1;
        }
    }
    files
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a thread of the test's own, no runtime's")]
#[ignore = "long tier"]
fn a_second_walk_over_everything_asks_metadata_nothing() {
    let Some(cluster) = LongLeaseCluster::start_or_skip() else { return };
    let source = cluster.0.path("source");
    write_small_files(&source, 6, 50, 5000);
    cluster.0.run(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    let mount = cluster.mount("mnt", "rw");
    assert_eq!(walk(&mount.join("data")), 300);
    let counts = || {
        let stats = stats(&mount);
        let count = |value: &serde_json::Value| value.as_u64().expect("a number");
        (count(&stats["requests"]["metadata_reads"]["requests"]), count(&stats["metadata_remembered"]))
    };
    std::thread::sleep(KERNEL_FORGETS);
    let before = counts();
    assert_eq!(walk(&mount.join("data")), 300);
    let after = counts();
    assert_eq!(after.0, before.0, "metadata is asked");
    assert!(after.1 - before.1 >= 300, "{} answers from memory", after.1 - before.1);
}

/// One mount writes numbers, and the other reads them. An open returns the last closed number or a later one.
#[test]
#[expect(clippy::disallowed_methods, reason = "threads of the test's own, no runtime's")]
#[ignore = "long tier"]
fn an_open_sees_what_was_closed_elsewhere_while_leaders_are_killed_and_hang() {
    let Some((mut cluster, one)) = mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    let names = ["a", "b", "c"];
    for name in names {
        fs::write(one.join(name), format!("{:020}", 0)).expect("writes");
    }
    let closed = names.map(|_| AtomicU64::new(0));
    let (stop, read) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for (name, closed) in names.iter().zip(&closed) {
            let (source, target, stop, read) = (one.join(name), two.join(name), &stop, &read);
            scope.spawn(move || {
                let mut number = 0u64;
                while !stop.load(Ordering::Relaxed) {
                    number += 1;
                    fs::write(&source, format!("{number:020}")).expect("writes");
                    closed.store(number, Ordering::SeqCst);
                    // Files that do not change for a while are answered from memory.
                    std::thread::sleep(Duration::from_millis(number % 7 * 5));
                }
            });
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let floor = closed.load(Ordering::SeqCst);
                    let text = fs::read_to_string(&target).expect("reads");
                    let number: u64 = text.parse().expect("a whole version");
                    assert!(number >= floor, "{number} was read after {floor} was closed");
                    read.fetch_add(1, Ordering::Relaxed);
                    std::thread::sleep(Duration::from_millis(floor % 5));
                }
            });
        }
        let moves_on = || {
            let before = (closed.each_ref().map(|closed| closed.load(Ordering::SeqCst)), read.load(Ordering::Relaxed));
            wait_until("files are written and read", || {
                let written =
                    closed.iter().zip(before.0).all(|(closed, before)| closed.load(Ordering::SeqCst) > before + 5);
                written && read.load(Ordering::Relaxed) > before.1 + 50
            });
        };
        for round in 0..4 {
            moves_on();
            let leader = cluster.leader();
            if round % 2 == 0 {
                cluster.kill_meta(leader);
                moves_on();
                cluster.start_meta(leader);
            } else {
                // When the old leader resumes, another one leads, and it does not know that yet.
                cluster.freeze_meta(leader);
                moves_on();
                cluster.thaw_meta(leader);
            }
        }
        moves_on();
        stop.store(true, Ordering::Relaxed);
    });
    let remembered = two.stats()["metadata_remembered"].as_u64().expect("a number");
    println!("{} reads, {remembered} answers from memory", read.load(Ordering::Relaxed));
    assert!(remembered > 50, "{remembered}");
    one.unmount();
    two.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_mount_that_hangs_holds_others_up_once() {
    let Some((cluster, one)) = small_mounted_or_skip() else { return };
    let two = Mount::start(&cluster, "two");
    fs::create_dir(one.join("before")).expect("mkdir");
    assert!(two.join("before").is_dir());
    two.freeze();
    let start = Instant::now();
    for number in 0..100 {
        fs::create_dir(one.join(format!("while-{number}"))).expect("mkdir");
    }
    // If each request were delayed by a second, this would take 100 seconds.
    assert!(start.elapsed() < Duration::from_secs(50), "{:?}", start.elapsed());
    println!("100 folders in {:?}", start.elapsed());
    two.thaw();
    assert_eq!(fs::read_dir(two.path()).expect("lists").count(), 101);
    one.unmount();
    two.unmount();
}
