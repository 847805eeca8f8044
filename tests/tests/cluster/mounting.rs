//! Mounting and unmounting.

use std::fs;
use std::io::Write;
use std::process::Command;
use std::time::{Duration, Instant};
use torchfs_tests::{
    Cluster, Mount, Noise, exit, fuse_or_skip, mounts_below, run, small_mounted_or_skip, wait_until, write_file,
    write_small_files,
};

/// Regression: mounting loaded the whole namespace with one request per entry, and unmounting hung.
#[test]
#[ignore = "long tier"]
fn regressions_24_and_25_mounting_is_quick_and_unmounting_ends_the_process() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let source = cluster.dir().join("source");
    write_small_files(&source, 2, 1500, 100);
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    let mount = Mount::start(&cluster, "mnt");
    let names = fs::read_dir(mount.join("data/class-0")).expect("lists").count();
    assert_eq!(names, 1500);
    mount.unmount();
}

#[test]
fn a_background_mount_is_usable_when_the_command_returns() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let point = cluster.dir().join("bg");
    fs::create_dir(&point).expect("mkdir");
    write_file(&cluster.dir().join("g"), &Noise::new(1).bytes(5000));
    cluster.torchfs(["put", cluster.dir().join("g").to_str().expect("UTF-8"), "/g"]).ok();
    // A mount in the background has another working directory than the command.
    let mut mount = cluster.command(["mount", "bg", "--background", "--cache-dir", "bg-cache"]);
    run(mount.current_dir(cluster.dir())).ok();
    fs::write(point.join("f"), b"x").expect("the mount is usable");
    assert_eq!(fs::read(point.join("g")).expect("reads").len(), 5000);
    let cached =
        || run(Command::new("find").arg(cluster.dir().join("bg-cache/files")).args(["-type", "f", "-size", "+1"])).ok();
    wait_until("it is in the cache directory", || !cached().is_empty());
    run(Command::new("umount").arg(&point)).ok();
    // The command fails if the mountpoint does not exist.
    let mut mount = cluster.command(["mount", "/no/such/folder", "--background"]);
    assert_ne!(run(&mut mount).code, Some(0));
}

/// For an fstab(5) entry of type fuse.torchfs, mount(8) calls `/sbin/mount.fuse.torchfs SOURCE MOUNTPOINT -o OPTIONS`.
#[test]
#[ignore = "long tier"]
fn a_mount_helper_mounts_read_only() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let (point, helper) = (cluster.dir().join("mnt"), cluster.dir().join("mount.fuse.torchfs"));
    fs::create_dir(&point).expect("mkdir");
    std::os::unix::fs::symlink(torchfs_tests::binary(), &helper).expect("links");
    write_file(&cluster.dir().join("f"), b"content");
    cluster.torchfs(["put", cluster.dir().join("f").to_str().expect("UTF-8"), "/f"]).ok();

    let options = format!("ro,noatime,cache_dir={}", cluster.dir().join("cache").display());
    let mut mount = Command::new(&helper);
    mount.env(torchfs_tests::CREDENTIALS, cluster.credentials());
    mount.arg(cluster.meta_addrs()).arg(&point).args(["-n", "-o", &options, "-t", "fuse.torchfs"]);
    let mounted = run(&mut mount);
    assert_eq!((mounted.code, mounted.stderr.as_str()), (Some(0), ""));
    assert_eq!(fs::read(point.join("f")).expect("reads"), b"content");
    let refused = fs::write(point.join("g"), b"x").expect_err("read-only");
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    run(Command::new("umount").arg(&point)).ok();
}

#[test]
#[ignore = "long tier"]
fn the_kernel_reads_far_ahead_only_while_files_are_read_in_sequence() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    for name in ["first", "second"] {
        fs::File::create(mount.join(name)).and_then(|file| file.set_len(16 << 20)).expect("makes");
    }
    let read_only = Mount::start_with(&cluster, "read-only", &["-o", "ro"]);
    for mount in [read_only, mount] {
        let device = run(Command::new("mountpoint").arg("-d").arg(mount.path())).ok();
        let setting = format!("/sys/class/bdi/{}/read_ahead_kb", device.trim());
        if fs::File::options().write(true).open(&setting).is_err() {
            return torchfs_skip::skip(&format!("no right to write {setting}"));
        }
        let kibibytes = || fs::read_to_string(&setting).expect("reads");
        wait_until("it is raised", || kibibytes() == "1024\n");
        drop(["first", "second"].map(|name| fs::File::open(mount.join(name)).expect("opens")));
        assert_eq!(kibibytes(), "128\n", "as for the shards of a shuffling loader");
        fs::read(mount.join("first")).expect("reads");
        assert_eq!(kibibytes(), "1024\n");
        mount.unmount();
    }
}

#[test]
#[ignore = "long tier"]
fn mounting_where_something_is_mounted_says_so_and_does_not_hang() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let again = || run(cluster.command(["mount", "--cache-dir", "again"]).arg(mount.path()).current_dir(cluster.dir()));
    let text = again().failed_with(exit::EXISTS);
    assert!(text.contains("mounted on") && text.contains("already"), "{text}");
    mount.freeze();
    let began = Instant::now();
    let text = again().failed_with(exit::UNAVAILABLE);
    assert!(text.contains("does not respond") && text.contains("torchfs umount --lazy"), "{text}");
    assert!(began.elapsed() < Duration::from_secs(30), "it took {:?}", began.elapsed());
    mount.thaw();
    fs::write(mount.join("f"), b"x").expect("still mounted");
    mount.unmount();
}

/// A mount that has replaced this one at its mountpoint is left alone.
#[test]
#[ignore = "long tier"]
fn an_unmount_takes_only_its_own_mount() {
    let Some((cluster, mut mount)) = small_mounted_or_skip() else { return };
    let file = fs::File::create(mount.join("f")).expect("creates");
    run(cluster.command(["umount", "--lazy"]).arg(mount.path())).ok();
    let other = Mount::start_on_path(&cluster, mount.path(), "other");
    (&file).write_all(b"x").expect("what is open can be used on");
    drop(file);
    wait_until("the first mount's process ends", || mount.has_ended());
    assert_eq!(mounts_below(other.path()).len(), 1, "the second mount is still there");
    assert_eq!(fs::read(other.join("f")).expect("reads"), b"x");
    other.unmount();
}

/// Otherwise programs would continue to write into the directory below.
#[test]
#[ignore = "long tier"]
fn ending_the_process_of_a_detached_mount_leaves_its_successor_mounted() {
    let Some((cluster, mut mount)) = small_mounted_or_skip() else { return };
    let file = fs::File::create(mount.join("f")).expect("creates");
    run(cluster.command(["umount", "--lazy"]).arg(mount.path())).ok();
    let other = Mount::start_on_path(&cluster, mount.path(), "other");
    mount.interrupt();
    let interrupted = Instant::now();
    wait_until("the signal has had its effect", || interrupted.elapsed() > Duration::from_secs(1));
    assert_eq!(mounts_below(other.path()).len(), 1, "the second mount is still there");
    (&file).write_all(b"x").expect("what is open can be used on");
    drop(file);
    wait_until("the first mount's process ends", || mount.has_ended());
    assert_eq!(fs::read(other.join("f")).expect("reads"), b"x");
    other.unmount();
}

/// In this case the kernel reports an aborted connection instead of a missing one.
#[test]
#[ignore = "long tier"]
fn a_mount_ends_well_while_much_is_being_closed() {
    let Some((cluster, mut mount)) = small_mounted_or_skip() else { return };
    let point = mount.path().to_owned();
    for round in 0..8 {
        let open: Vec<_> = (0..500).map(|_| fs::File::open(&point).expect("opens")).collect();
        run(cluster.command(["umount", "--lazy"]).arg(&point)).ok();
        drop(open);
        let status = mount.wait_for_end();
        assert!(status.success(), "round {round}: {status}; mnt.log says why");
        mount = Mount::start(&cluster, "mnt");
    }
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn umount_waits_for_the_process_and_refuses_what_is_in_use() {
    let Some((cluster, mut mount)) = small_mounted_or_skip() else { return };
    let point = mount.path().to_owned();
    let umount = |lazy: &[&str]| run(cluster.command(["umount"]).args(lazy).arg(&point));
    let file = fs::File::create(mount.join("file")).expect("creates");
    let text = umount(&[]).failed_with(exit::FAILED);
    assert!(text.contains("in use") && text.contains("--lazy"), "{text}");
    (&file).write_all(b"content").expect("still mounted");
    drop(file);
    umount(&[]).ok();
    assert!(mount.has_ended(), "the process has ended when the command returns");
    assert_eq!(cluster.torchfs(["cat", "/file"]).stdout, b"content");
    let text = umount(&[]).failed_with(exit::NOT_FOUND);
    assert!(text.contains("nothing is mounted on"), "{text}");
    let text = cluster.torchfs(["umount", "/proc"]).failed_with(exit::USAGE);
    assert!(text.contains("type proc"), "{text}");

    // A mount that hangs is detached only on request.
    let mount = Mount::start(&cluster, "mnt");
    mount.freeze();
    let text = umount(&[]).failed_with(exit::UNAVAILABLE);
    assert!(text.contains("does not respond"), "{text}");
    umount(&["--lazy"]).ok();
    assert_eq!(fs::read_dir(&point).expect("the directory below the mount").count(), 0);
    mount.thaw();
}

#[test]
#[ignore = "long tier"]
fn what_a_killed_mount_leaves_is_cleaned_by_umount_and_by_the_next_mount() {
    let Some((cluster, mut mount)) = small_mounted_or_skip() else { return };
    let point = mount.path().to_owned();
    fs::write(mount.join("file"), b"content").expect("writes");
    mount.crash();
    let error = fs::read_dir(&point).expect_err("a dead mount");
    assert_eq!(error.raw_os_error(), Some(107), "ENOTCONN, not {error}");
    // Relative paths and links work too, although stat fails on a dead mountpoint.
    run(cluster.command(["umount"]).arg("mnt/.").current_dir(cluster.dir())).ok();
    assert_eq!(fs::read_dir(&point).expect("the directory below the mount").count(), 0);

    let mut mount = Mount::start(&cluster, "mnt");
    mount.crash();
    let log = cluster.dir().join("mnt.log");
    let before = mounts_below(&point).len();
    let args = ["mount", "--background", "--cache-dir"];
    run(cluster.command(args).arg(cluster.dir().join("mnt-cache")).arg(&point)).ok();
    assert_eq!(mounts_below(&point).len(), before, "in its place, not over it; {}", log.display());
    assert_eq!(fs::read(point.join("file")).expect("reads"), b"content");
    run(cluster.command(["umount"]).arg(&point)).ok();
    assert!(mounts_below(&point).is_empty());
}

#[test]
#[ignore = "long tier"]
fn a_copy_of_a_directory_into_itself_through_a_mount_ends() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::create_dir_all(mount.join("data/copy/data")).expect("makes");
    fs::write(mount.join("data/f"), b"content").expect("writes");
    let source = mount.join("data");
    let source = source.to_str().expect("UTF-8");
    // The target exists inside the source: /data/copy/data.
    let text = cluster.torchfs(["put", "-r", source, "/data/copy"]).failed_with(exit::USAGE);
    assert!(text.contains("cannot copy a directory into itself"), "{text}");
    assert_eq!(fs::read(mount.join("data/copy/data/f")).expect("the rest is copied"), b"content");
    // The copy creates its target, before or after it lists the source.
    let text = cluster.torchfs(["put", "-r", source, "/data/new"]).failed_with(exit::USAGE);
    assert!(text.contains("cannot copy a directory into itself"), "{text}");
    assert!(mount.join("data/new/f").exists() && !mount.join("data/new/new").exists());
    let target = mount.join("data/got");
    let text = cluster.torchfs(["get", "-r", "/data", target.to_str().expect("UTF-8")]).failed_with(exit::USAGE);
    assert!(text.contains("cannot copy a directory into itself"), "{text}");
    assert!(target.join("f").exists() && !target.join("got").exists());
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_mount_that_is_refused_leaves_nothing_in_the_directory_of_others() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let (point, other) = (cluster.dir().join("mnt"), cluster.dir().join("other"));
    fs::create_dir(&point).expect("mkdir");
    write_file(&other.join("photo.jpg"), b"x");
    let mut mount = cluster.command(["mount", "--background", "--cache-dir"]);
    let text = run(mount.arg(&other).arg(&point)).failed_with(exit::USAGE);
    assert!(text.contains("is not a cache directory, it holds photo.jpg"), "{text}");
    assert_eq!(fs::read_dir(&other).expect("lists").count(), 1);
}

/// Regression: the process waited for its own mount. Programs that wrote files hung.
#[test]
#[ignore = "long tier"]
fn a_cache_directory_inside_the_mountpoint_is_refused() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = Cluster::start_small();
    let point = cluster.dir().join("mnt");
    fs::create_dir(&point).expect("mkdir");
    std::os::unix::fs::symlink(&point, cluster.dir().join("link")).expect("links");
    for cache in ["mnt/cache", "link/new/cache"] {
        let mut mount = cluster.command(["mount", "--background", "--cache-dir", cache, "mnt"]);
        let text = run(mount.current_dir(cluster.dir())).failed_with(exit::USAGE);
        assert!(text.contains("is inside the mountpoint"), "{text}");
    }
    assert_eq!(fs::read_dir(&point).expect("lists").count(), 0);
}
