//! Two mounts of one cluster whose kernels may cache names and attributes for an hour. A change that the other mount
//! shows earlier comes from an invalidation.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use torchfs_fuse::{MountOptions, MountSession};
use torchfs_local::LocalCluster;

/// Much shorter than the hour, and much longer than an invalidation takes.
const DEADLINE: Duration = Duration::from_secs(20);

/// Two directories, each with the cluster mounted on it.
struct TwoMounts {
    runtime: tokio::runtime::Runtime,
    cluster: Option<LocalCluster>,
    mounts: Vec<MountSession>,
    directory: tempfile::TempDir,
}

impl TwoMounts {
    fn start() -> Option<TwoMounts> {
        if !torchfs_tests::fuse_or_skip() {
            return None;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
        let (cluster, mounts) = runtime.block_on(async {
            let cluster =
                LocalCluster::builder().data_dir(directory.path().join("cluster")).start().await.expect("starts");
            let mut mounts = Vec::new();
            for name in ["one", "two"] {
                let point = directory.path().join(name);
                fs::create_dir(&point).expect("mkdir");
                let options = MountOptions { kernel_ttl: Duration::from_secs(3600), ..MountOptions::default() };
                let client = cluster.client().await.expect("a client");
                mounts.push(torchfs_fuse::mount(client, &point, options).expect("mounts"));
            }
            (cluster, mounts)
        });
        Some(TwoMounts { runtime, cluster: Some(cluster), mounts, directory })
    }

    fn one(&self, name: &str) -> PathBuf {
        self.directory.path().join("one").join(name)
    }

    fn two(&self, name: &str) -> PathBuf {
        self.directory.path().join("two").join(name)
    }

    fn end(mut self) {
        let cluster = self.cluster.take().expect("not shut down yet");
        self.runtime.block_on(async {
            for mount in &self.mounts {
                mount.unmount().await.expect("unmounts");
            }
            cluster.shutdown().await.expect("shuts down");
        });
    }
}

#[expect(clippy::disallowed_methods, reason = "runs on the test's thread, not on a thread of the runtime")]
fn wait_until(what: &str, is_so: impl Fn() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < DEADLINE, "never: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn bytes(path: &Path) -> u64 {
    fs::metadata(path).expect("stat").len()
}

/// The prototype never noticed changes of other clients.
#[test]
fn regression_23_changes_of_one_mount_show_on_the_other_before_its_caches_expire() {
    let Some(pair) = TwoMounts::start() else { return };
    let (one, two) = (|name: &str| pair.one(name), |name: &str| pair.two(name));

    assert!(!two("made").exists(), "looked up before it exists");
    fs::write(one("made"), b"first").expect("writes");
    wait_until("a new name is seen", || two("made").exists());
    assert_eq!(fs::read(two("made")).expect("reads"), b"first");

    assert_eq!(bytes(&two("made")), 5);
    fs::write(one("made"), b"second, and longer").expect("writes");
    wait_until("a new size is seen", || bytes(&two("made")) == 18);
    assert_eq!(fs::read(two("made")).expect("reads"), b"second, and longer");

    let mode = || fs::metadata(two("made")).expect("stat").permissions().mode() & 0o777;
    assert_ne!(mode(), 0o600);
    fs::set_permissions(one("made"), fs::Permissions::from_mode(0o600)).expect("chmod");
    wait_until("a new mode is seen", || mode() == 0o600);

    let made = fs::metadata(two("made")).expect("stat").ino();
    fs::write(one("other"), b"another").expect("writes");
    fs::rename(one("other"), one("made")).expect("renames over it");
    wait_until("the file is another", || fs::metadata(two("made")).expect("stat").ino() != made);
    assert!(!two("other").exists());

    fs::rename(one("made"), one("moved")).expect("renames");
    wait_until("the old name is gone", || !two("made").exists());
    assert_eq!(fs::read(two("moved")).expect("reads"), b"another");

    fs::remove_file(one("moved")).expect("unlinks");
    wait_until("it is gone", || !two("moved").exists());

    fs::create_dir(one("directory")).expect("mkdir");
    assert_eq!(fs::read_dir(two("directory")).expect("lists").count(), 0);
    fs::remove_dir(one("directory")).expect("rmdir");
    wait_until("the directory is gone", || !two("directory").exists());
    pair.end();
}

/// To invalidate a name, the kernel waits for requests on its directory. Neither mount may wait for that.
#[test]
#[ignore = "long tier"]
fn mounts_that_change_and_list_the_same_directory_do_not_block_each_other() {
    let Some(pair) = TwoMounts::start() else { return };
    let work = |at: fn(&TwoMounts, &str) -> PathBuf, own: char, others: char| {
        let pair = &pair;
        move || {
            for number in 0..100 {
                let (mine, moved) = (at(pair, &format!("{own}{number}")), at(pair, &format!("{own}{number}.moved")));
                fs::write(&mine, format!("{own}{number}")).expect("writes");
                // The result does not matter. The kernel now caches names that the other mount is about to change.
                let _ = fs::metadata(at(pair, &format!("{others}{number}"))).map(|found| found.len());
                for entry in fs::read_dir(at(pair, "")).expect("lists").flatten() {
                    let _ = entry.metadata();
                }
                fs::rename(&mine, &moved).expect("renames");
                assert_eq!(fs::read(&moved).expect("reads"), format!("{own}{number}").as_bytes());
                fs::remove_file(&moved).expect("unlinks");
            }
        }
    };
    let start = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(work(TwoMounts::one, 'a', 'b'));
        scope.spawn(work(TwoMounts::two, 'b', 'a'));
    });
    println!("2 x 100 rounds took {:?}", start.elapsed());
    for at in [pair.one(""), pair.two("")] {
        wait_until("nothing is left", || fs::read_dir(&at).expect("lists").count() == 0);
    }
    pair.end();
}

/// Writes of this mount survive while another mount changes the same file.
#[test]
#[ignore = "long tier"]
fn an_open_file_keeps_its_writes_while_another_mount_changes_it() {
    let Some(pair) = TwoMounts::start() else { return };
    fs::write(pair.one("shared"), vec![b'.'; 200_000]).expect("writes");
    wait_until("it is there", || pair.two("shared").exists());
    for round in 0..10u64 {
        use std::os::unix::fs::FileExt;
        let open = |path| fs::OpenOptions::new().read(true).write(true).open(path).expect("opens");
        let (mine, other) = (open(pair.one("shared")), open(pair.two("shared")));
        mine.write_all_at(&[b'1'; 10_000], round * 10_000).expect("writes");
        other.write_all_at(&[b'2'; 10_000], 100_000 + round * 10_000).expect("writes");
        drop(other);
        let mut own = vec![0; 10_000];
        mine.read_exact_at(&mut own, round * 10_000).expect("reads");
        assert!(own.iter().all(|byte| *byte == b'1'), "round {round}");
        drop(mine);
    }
    let expected = [vec![b'1'; 100_000], vec![b'2'; 100_000]].concat();
    for path in [pair.one("shared"), pair.two("shared")] {
        wait_until("both have all of it", || fs::read(&path).expect("reads") == expected);
    }
    pair.end();
}
