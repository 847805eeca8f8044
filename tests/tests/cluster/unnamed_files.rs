//! Files without a name: open(2) with `O_TMPFILE`, and linkat(2) to name them.

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use torchfs_tests::{Mount, small_mounted_or_skip, wait_until};

fn create_unnamed(directory: &Path) -> File {
    open(directory, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::from_raw_mode(0o640))
        .expect("creates")
        .into()
}

fn name(file: &File, path: &Path) -> rustix::io::Result<()> {
    linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)
}

#[test]
fn an_unnamed_file_appears_whole_when_it_gets_a_name() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    let directory = mount.join("data");
    fs::create_dir(&directory).expect("mkdir");
    let mut file = create_unnamed(&directory);
    file.write_all(b"weights").expect("writes");
    assert_eq!(fs::read_dir(&directory).expect("lists").count(), 0, "it has no name");
    file.sync_all().expect("stores");
    name(&file, &directory.join("model")).expect("names it");
    assert_eq!(fs::read(directory.join("model")).expect("reads"), b"weights");
    wait_until("the other mount shows it", || {
        fs::read(other.join("data/model")).is_ok_and(|content| content == b"weights")
    });
    file.write_all(b" and more").expect("writes");
    drop(file);
    assert_eq!(fs::read(other.join("data/model")).expect("reads"), b"weights and more");
    assert_eq!(name(&File::open(directory.join("model")).expect("opens"), &directory.join("model")).ok(), None);
    other.unmount();
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn an_unnamed_file_is_gone_when_it_is_closed() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let mut file = create_unnamed(mount.path());
    file.write_all(&[7; 100_000]).expect("writes");
    drop(file);
    // The kernel reports the last close after close(2) has returned.
    wait_until("the file is gone", || cluster.status()["files"] == 0);
    let visible = fs::read_dir(mount.path()).expect("lists").filter_map(Result::ok);
    assert_eq!(visible.filter(|entry| entry.file_name() != ".torchfs").count(), 0);
    mount.unmount();
}
