//! Mounts of a subdirectory of the file system.

use serde_json::Value;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use torchfs_tests::{Mount, exit, run, small_mounted_or_skip, wait_until, write_file};

fn ino(path: impl AsRef<Path>) -> u64 {
    fs::metadata(path).expect("is there").ino()
}

#[test]
#[ignore = "long tier"]
fn a_mounted_directory_is_a_root_like_any_other() {
    let Some((cluster, whole)) = small_mounted_or_skip() else { return };
    write_file(&whole.join("data/inner/f"), b"content");
    write_file(&whole.join("secret"), b"secret");
    let mount = Mount::start_with(&cluster, "sub", &["--subdir", "/data"]);
    assert_eq!(fs::read(mount.join("inner/f")).expect("reads"), b"content");
    assert_eq!(fs::read(mount.join("inner/../inner/f")).expect("reads"), b"content");
    assert!(mount.join("..").join("sub").exists() && !mount.join("../secret").exists(), "`..` leaves the mount");
    for path in ["", "inner"] {
        assert_eq!(ino(mount.join(path)), ino(whole.join("data").join(path)), "{path}");
    }
    fs::set_permissions(mount.path(), fs::Permissions::from_mode(0o711)).expect("changes");
    assert_eq!(ino(mount.path()), ino(whole.join("data")));
    wait_until("its permissions show elsewhere", || {
        fs::metadata(whole.join("data")).expect("is there").mode() & 0o777 == 0o711
    });

    // Names in the root of the mount, in both directions.
    fs::write(mount.join("new"), b"new").expect("writes");
    assert_eq!(fs::read(whole.join("data/new")).expect("reads"), b"new");
    fs::rename(whole.join("data/new"), whole.join("data/moved")).expect("renames");
    wait_until("the change is seen", || !mount.join("new").exists() && mount.join("moved").exists());

    // Paths in control requests are relative to the mount.
    symlink("/inner", mount.join("link")).expect("links");
    fs::write(mount.join(".torchfs/schedule"), "inner/f\nlink/f\n../secret\n").expect("announces");
    let text = fs::read_to_string(mount.join(".torchfs/schedule")).expect("reads");
    let epoch = &serde_json::from_str::<Value>(&text).expect("JSON")["epochs"][0];
    assert_eq!((&epoch["entries"], &epoch["unknown"]), (&2.into(), &1.into()), "{text}");
    run(cluster.command(["pin"]).arg(mount.join("inner"))).ok();
    let pins = run(cluster.command(["pin", "--list", "--json"]).arg(mount.path())).ok();
    assert!(pins.contains("\"/inner\""), "{pins}");
    let warm = run(cluster.command(["warm"]).arg(mount.path())).ok();
    assert!(warm.contains("2 of 2 files"), "{warm}");

    // A copy of the directory into itself ends.
    let source = mount.path().to_str().expect("UTF-8");
    let text = cluster.torchfs(["put", "-r", source, "/data/inner"]).failed_with(exit::USAGE);
    assert!(text.contains("cannot copy a directory into itself"), "{text}");
    mount.unmount();
    whole.unmount();
}

#[test]
#[ignore = "long tier"]
fn a_directory_that_is_removed_while_it_is_mounted_is_gone() {
    let Some((cluster, whole)) = small_mounted_or_skip() else { return };
    write_file(&whole.join("data/f"), b"content");
    let mount = Mount::start_with(&cluster, "sub", &["--subdir", "/data"]);
    assert!(mount.join("f").exists());
    fs::remove_dir_all(whole.join("data")).expect("removes");
    let is_gone = |error: std::io::Error| [Some(2), Some(116)].contains(&error.raw_os_error());
    wait_until("the change is seen", || !mount.join("f").exists());
    assert!(is_gone(fs::read(mount.join("f")).expect_err("is gone")));
    assert!(is_gone(fs::write(mount.join("new"), b"x").expect_err("has no directory")));
    assert!(fs::read(mount.join(".torchfs/stats")).is_ok());
    mount.unmount();

    let point = cluster.dir().join("sub");
    let text =
        run(cluster.command(["mount", "--subdir", "/data", "--cache-dir", "c"]).arg(&point).current_dir(cluster.dir()))
            .failed_with(exit::NOT_FOUND);
    assert!(text.contains("/data") && text.contains("no such directory"), "{text}");
    whole.unmount();
}
