//! The disk of a mount's cache: how the environment chooses it, and what commands say when it is full.

use std::fs;
use torchfs_tests::{Cluster, Mount, SmallDisk, exit, fuse_or_skip, run, write_small_files};

#[test]
#[ignore = "long tier"]
fn a_mount_follows_the_variables_of_the_cache() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let (point, root) = (cluster.dir().join("mnt"), cluster.dir().join("caches"));
    fs::create_dir(&point).expect("a mountpoint");
    let torchfs = |words: &[&str]| {
        let mut command = cluster.command(words);
        run(command.env("TORCHFS_CACHE_DIR", &root).env("TORCHFS_CACHE_SIZE", "3M").current_dir(cluster.dir()))
    };
    torchfs(&["mount", "--background", "mnt"]).ok();
    let stats = torchfs(&["stats", "mnt"]);
    torchfs(&["umount", "mnt"]).ok();
    assert!(stats.ok().contains(" of 3.00 MiB in "));
    let caches: Vec<_> = fs::read_dir(&root).expect("it was created").flatten().map(|entry| entry.path()).collect();
    assert!(caches.len() == 1 && caches[0].join("mount.log").exists(), "{caches:?}");
    let searched = torchfs(&["recover"]).ok();
    assert!(searched.contains(caches[0].to_str().expect("UTF-8")), "{searched}");

    let refused = torchfs(&["put", "-r", "torchfs:///a", "/b"]).failed_with(exit::USAGE);
    assert!(refused.contains("is in TorchFS") && refused.contains("`torchfs cp`"), "{refused}");
}

#[test]
#[ignore = "long tier"]
fn warm_and_pin_name_a_full_disk() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let Some(disk) = SmallDisk::mount(&cluster.dir().join("mnt-cache"), 16) else { return };
    let source = cluster.dir().join("source");
    write_small_files(&source, 1, 20, 6_000);
    run(cluster.command(["put", "-r"]).arg(&source).arg("/data")).ok();
    let mount = Mount::start(&cluster, "mnt");
    disk.fill();
    for command in ["warm", "pin"] {
        let error = run(cluster.command([command]).arg(mount.join("data"))).failed_with(exit::NO_SPACE);
        assert!(error.contains("the disk of the cache is full"), "{error}");
    }
    mount.unmount();
}
