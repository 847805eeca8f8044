//! What mounts show of snapshots, and what snapshots get from the write-back queues of mounts.

use rustix::fs::Access;
use rustix::io::Errno;
use std::fs;
use std::path::Path;
use torchfs_tests::{Cluster, Mount, fuse_or_skip, write_file};

fn names(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).expect("lists");
    entries.map(|entry| entry.expect("lists").file_name().to_string_lossy().into_owned()).collect()
}

#[test]
fn a_mount_can_hide_snapshots_and_that_of_a_snapshot_promises_no_write() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    cluster.torchfs(["mkdir", "-p", "/images/cat/small", "/images/mail@home"]).ok();
    cluster.torchfs(["snapshot", "/images/cat", "v1"]).ok();

    let hiding = Mount::start_with(&cluster, "hiding", &["-o", "hide_snapshots"]);
    assert_eq!(names(&hiding.join("images")), ["cat", "mail@home"]);
    assert_eq!(names(&hiding.join("images/cat@v1")), ["small"]);
    for (name, expected) in [("cat@v1", b'1'), ("cat@v1/small", b'1'), ("mail@home", b'0')] {
        let mut value = [0];
        rustix::fs::getxattr(hiding.join("images").join(name), "user.torchfs.frozen", &mut value).expect("has it");
        assert_eq!(value, [expected], "{name}");
    }

    let frozen = Mount::start_with(&cluster, "frozen", &["--subdir", "/images/cat@v1"]);
    assert_eq!(rustix::fs::access(frozen.join("small"), Access::WRITE_OK), Err(Errno::ROFS));
}

#[test]
#[ignore = "long tier"]
fn only_a_snapshot_that_needs_a_stopped_queue_fails() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    cluster.torchfs(["mkdir", "-p", "/a/below", "/b"]).ok();
    cluster.torchfs(["policy", "set", "/a", "--write-back"]).ok();
    let mount = Mount::start(&cluster, "mnt");
    write_file(&mount.join("a/below/closed"), b"closed");
    mount.freeze();
    cluster.torchfs(["snapshot", "/b", "v1"]).ok();
    let refused = cluster.torchfs(["snapshot", "/a", "v1"]);
    mount.thaw();
    assert!(refused.code != Some(0) && refused.stderr.contains("or its appends in /"), "{}", refused.stderr);
}
