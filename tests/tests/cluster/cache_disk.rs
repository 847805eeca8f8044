//! The disk of a mount's cache: how the environment chooses it, and what commands say when it is full or hangs.

use std::fs;
use std::os::unix::fs::FileExt;
use torchfs_tests::{Cluster, Mount, Noise, SmallDisk, exit, fuse_or_skip, run, wait_until, write_small_files};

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
        assert!(error.contains("the cache disk is full"), "{error}");
    }
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_program_reads_and_saves_while_the_disk_of_the_cache_and_its_log_hangs() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let Some(disk) = SmallDisk::mount(&cluster.dir().join("disk"), 64) else { return };
    let [source, point] = ["source", "mnt"].map(|name| cluster.dir().join(name));
    let content = |number: u64| Noise::new(number + 1).bytes(6_000);
    for directory in [&source, &point] {
        fs::create_dir(directory).expect("creates");
    }
    (0..80).for_each(|number| fs::write(source.join(number.to_string()), content(number)).expect("writes"));
    run(cluster.command(["put", "-r"]).arg(&source).arg("/data")).ok();
    let torchfs = |words: &[&str]| {
        run(cluster.command(words).arg(&point).env("TORCHFS_CACHE_DIR", cluster.dir().join("disk"))).ok()
    };
    torchfs(&["mount", "--background"]);

    // Writes in reverse order are staged on the disk.
    let saved = Noise::new(99).bytes(4 << 20);
    let file = fs::File::create(point.join("saved")).expect("creates");
    let write = |part: usize| file.write_all_at(&saved[part << 20..][..1 << 20], (part as u64) << 20).expect("writes");
    [3, 2].into_iter().for_each(write);
    std::thread::scope(|scope| {
        let Some(_hanging) = disk.hang() else { return };
        let reader = scope.spawn(|| {
            (0..80).for_each(|number| {
                assert!(fs::read(point.join(format!("data/{number}"))).expect("reads") == content(number))
            });
        });
        let writer = scope.spawn(|| {
            [1, 0].into_iter().for_each(write);
            file.sync_all().expect("stores");
        });
        wait_until("the program has ended", || reader.is_finished() && writer.is_finished());
        wait_until("the statistics name the disk", || torchfs(&["stats"]).contains("has not responded"));
        assert!(cluster.torchfs(["cat", "/saved"]).stdout == saved);
    });
    drop(file);
    torchfs(&["umount"]);
}
