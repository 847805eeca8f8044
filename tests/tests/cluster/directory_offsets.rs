//! telldir(3) and seekdir(3) on a mount: a continued listing skips no entry, even if others were deleted meanwhile.

use rustix::fs::{Dir, Mode, OFlags, open};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use torchfs_tests::{Cluster, Mount, small_mounted_or_skip, write_file};

/// More entries than metadata lists at a time.
const FILES: usize = 1300;

fn open_dir(path: &Path) -> Dir {
    // Programs that other tests start meanwhile must not inherit it: the mount would stay in use.
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Dir::new(open(path, flags, Mode::empty()).expect("opens")).expect("opens")
}

/// Returns at most `count` next entries, each with the offset after it.
fn next(dir: &mut Dir, count: usize) -> Vec<(String, i64)> {
    let entries = std::iter::from_fn(|| dir.read()).map(|entry| entry.expect("lists"));
    let named = entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.offset()));
    named.filter(|(name, _)| !name.starts_with('.')).take(count).collect()
}

/// Creates the directory `d` with files, and returns their names.
fn make(cluster: &Cluster) -> BTreeSet<String> {
    let source = cluster.dir().join("source");
    let names: BTreeSet<String> = (0..FILES).map(|number| format!("{number:04}")).collect();
    names.iter().for_each(|name| write_file(&source.join(name), b""));
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/d"]).ok();
    names
}

#[test]
#[ignore = "long tier"]
fn a_listing_that_continues_after_deletions_skips_no_entry() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let (names, path) = (make(&cluster), mount.join("d"));
    let mut dir = open_dir(&path);
    let begun = next(&mut dir, FILES / 2);
    let (last, offset) = begun.last().expect("lists").clone();
    let rest: Vec<String> = names.range(last.clone()..).skip(1).cloned().collect();
    let continued = |mut dir: Dir| {
        dir.seek(offset).expect("seeks");
        next(&mut dir, FILES).into_iter().map(|(name, _)| name).collect::<Vec<_>>()
    };
    let two = Mount::start(&cluster, "two");
    assert_eq!(continued(open_dir(&two.join("d"))), rest, "on another mount");
    two.unmount();
    assert_eq!(continued(open_dir(&path)), rest, "through another descriptor");
    begun[..begun.len() - 1].iter().for_each(|(name, _)| fs::remove_file(path.join(name)).expect("removes"));
    assert_eq!(continued(open_dir(&path)), rest, "what came before is gone");
    fs::remove_file(path.join(&last)).expect("removes");
    assert_eq!(continued(dir), rest, "its last entry is gone");
    mount.unmount();
}

/// Like `rm -r` and Go's `RemoveAll`: they read some entries, delete them, and continue to read.
#[test]
#[ignore = "long tier"]
fn a_directory_can_be_emptied_while_it_is_listed() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    make(&cluster);
    let path = mount.join("d");
    let mut dir = open_dir(&path);
    loop {
        let some = next(&mut dir, 100);
        some.iter().for_each(|(name, _)| fs::remove_file(path.join(name)).expect("removes"));
        let Some((_, offset)) = some.last() else { break };
        dir.seek(*offset).expect("seeks");
    }
    drop(dir);
    fs::remove_dir(&path).expect("is empty");
    mount.unmount();
}
