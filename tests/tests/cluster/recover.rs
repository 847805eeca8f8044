//! Data that close(2) could not store: it is kept, reported and stored later.

use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;
use torchfs_tests::{Cluster, Mount, Noise, exit, run, soft_mounted_or_skip};

/// Returns the ids of the kept data, the oldest first.
fn listed(cluster: &Cluster, cache: &Path) -> Vec<String> {
    let list = run(cluster.command(["recover", "list", "--json", "--cache-dir"]).arg(cache)).ok();
    let list: Vec<Value> = serde_json::from_str(&list).expect("JSON");
    list.iter().map(|aside| aside["id"].as_str().expect("an id").to_owned()).collect()
}

fn recover(cluster: &Cluster, cache: &Path, words: &[&str]) -> torchfs_tests::CommandOutput {
    run(cluster.command(["recover", "--cache-dir"]).arg(cache).args(words))
}

/// Copies a file to the mount with cp(1). Its close(2) fails.
fn fail_to_copy(source: &Path, target: &Path) {
    let copied = run(Command::new("cp").arg(source).arg(target));
    assert_ne!(copied.code, Some(0), "five of six nodes are gone");
    assert!(copied.stderr.contains("Input/output error"), "{}", copied.stderr);
}

#[test]
#[ignore = "long tier"]
fn what_close_could_not_store_is_told_by_umount_and_stored_by_recover() {
    let Some((mut cluster, mut mount)) = soft_mounted_or_skip() else { return };
    let cache = cluster.dir().join("mnt-cache");
    let (old, new) = (Noise::new(1).bytes(100_000), Noise::new(2).bytes(3_000_000));
    let source = cluster.dir().join("source");
    fs::write(&source, &new).expect("writes");
    fs::write(mount.join("replaced"), &old).expect("writes");
    fs::write(mount.join("appended"), &old).expect("writes");
    (0..5).for_each(|store| cluster.kill_store(store));
    fail_to_copy(&source, &mount.join("new"));
    fail_to_copy(&source, &mount.join("replaced"));
    let append = format!("cat {} >> {}", source.display(), mount.join("appended").display());
    assert_ne!(run(Command::new("bash").args(["-c", &append])).code, Some(0));
    assert_eq!(listed(&cluster, &cache).len(), 3, "it is kept when close(2) has answered");
    // The data of a running mount is found even if its cache directory is not the default.
    let all = cluster.torchfs(["recover"]).ok();
    assert!(listed(&cluster, &cache).iter().all(|id| all.contains(id)), "{all}");

    let text = run(cluster.command(["umount"]).arg(mount.path())).failed_with(exit::FAILED);
    assert!(text.contains("3 files could not be stored"), "{text}");
    assert!(text.contains(&format!("torchfs recover --cache-dir {}", cache.display())), "{text}");
    // A test that starts in a mount namespace of its own holds a copy of the mount for a moment.
    torchfs_tests::wait_until("the mount has ended", || mount.has_ended());

    cluster.start_all();
    cluster.wait_for_stores("up", 6);
    assert!(cluster.torchfs(["cat", "/replaced"]).stdout == old, "the old version stays");
    let ids = listed(&cluster, &cache);
    let text = recover(&cluster, &cache, &[]).ok();
    assert!(ids.iter().all(|id| text.contains(id)) && text.contains("new (inode"), "{text}");
    recover(&cluster, &cache, &["put", &ids[0]]).ok();
    assert!(cluster.torchfs(["cat", "/new"]).stdout == new);
    recover(&cluster, &cache, &["put", &ids[1], "/elsewhere"]).ok();
    assert!(cluster.torchfs(["cat", "/elsewhere"]).stdout == new);
    assert!(cluster.torchfs(["cat", "/replaced"]).stdout == old);
    assert_eq!(listed(&cluster, &cache), ids[2..], "what is stored is not kept any more");
    let both = cluster.dir().join("both");
    fs::write(&both, [&old[..], b"by another"].concat()).expect("writes");
    cluster.torchfs(["put", both.to_str().expect("UTF-8"), "/appended"]).ok();
    let text = recover(&cluster, &cache, &["put", &ids[2]]).failed_with(exit::FAILED);
    assert!(text.contains("version") && text.contains(&format!("put --append {}", ids[2])), "{text}");
    let record = cache.join(format!("recover/{}.record", ids[2]));
    fs::copy(&record, cache.join("recover/0000000a.record")).expect("copies");
    fs::write(cache.join("recover/0000000b.record"), "damaged").expect("writes");
    let stored = recover(&cluster, &cache, &["put", "0000000a", "/own"]).failed_with(exit::DATA_LOST);
    assert!(cluster.torchfs(["cat", "/own"]).stdout.starts_with(&old), "the replaced version is still kept");
    assert!(stored.contains("the entry is kept"), "its bytes are in no file: {stored}");
    recover(&cluster, &cache, &["put", "--append", &ids[2]]).ok();
    assert!(cluster.torchfs(["cat", "/appended"]).stdout == [&old[..], b"by another", &new].concat());
    let text = recover(&cluster, &cache, &[]).failed_with(exit::DATA_LOST);
    assert!(text.contains("0000000b.record") && text.contains("drop 0000000b"), "{text}");
    recover(&cluster, &cache, &["drop", "0000000a", "0000000b"]).ok();
    assert!(listed(&cluster, &cache).is_empty());
    let text = recover(&cluster, &cache, &[]).ok();
    assert!(text.contains(&format!("no unsaved writes in {}", cache.display())), "{text}");
    let text = recover(&cluster, &cache, &["put", &ids[2]]).failed_with(exit::NOT_FOUND);
    assert!(text.contains("no unsaved writes have this id"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn an_append_to_content_that_is_gone_goes_to_a_file_that_the_user_names() {
    let Some((mut cluster, mut mount)) = soft_mounted_or_skip() else { return };
    let (cache, names) = (cluster.dir().join("mnt-cache"), ["one", "two"]);
    names.iter().for_each(|name| fs::write(mount.join(name), "old").expect("writes"));
    (0..5).for_each(|store| cluster.kill_store(store));
    for name in names {
        let append = format!("printf new | cat >> {}", mount.join(name).display());
        assert_ne!(run(Command::new("bash").args(["-c", &append])).code, Some(0));
    }
    mount.kill();
    cluster.start_all();
    cluster.wait_for_stores("up", 6);
    let (ids, other) = (listed(&cluster, &cache), Mount::start(&cluster, "other"));
    ["one", "two", "log"].iter().for_each(|name| fs::write(other.join(name), "other ").expect("writes"));
    let stored = recover(&cluster, &cache, &["put", &ids[0], "/own"]);
    assert!(stored.stderr.contains("a version that is gone"), "{}", stored.stderr);
    recover(&cluster, &cache, &["put", "--append", &ids[1], "/log"]).ok();
    assert_eq!(cluster.torchfs(["cat", "/own", "/log"]).stdout, b"\0\0\0newother new");
    other.unmount();
}

#[test]
fn it_outlives_a_killed_mount_and_a_mount_without_failures_ends_well() {
    let Some((mut cluster, mut mount)) = soft_mounted_or_skip() else { return };
    let cache = cluster.dir().join("mnt-cache");
    let source = cluster.dir().join("source");
    fs::write(&source, Noise::new(3).bytes(2_000_000)).expect("writes");
    (0..5).for_each(|store| cluster.kill_store(store));
    fail_to_copy(&source, &mount.join("file"));
    mount.kill();
    cluster.start_all();
    cluster.wait_for_stores("up", 6);
    let mut mount = Mount::start(&cluster, "mnt");
    let ids = listed(&cluster, &cache);
    recover(&cluster, &cache, &["put", &ids[0]]).ok();
    assert!(cluster.torchfs(["cat", "/file"]).stdout == fs::read(&source).expect("reads"));
    fs::write(mount.join("other"), "x").expect("writes");
    run(cluster.command(["umount"]).arg(mount.path())).ok();
    assert!(mount.has_ended());
}

#[test]
#[ignore = "long tier"]
fn each_process_that_shares_a_descriptor_is_told_that_its_writes_are_lost() {
    let Some((mut cluster, mount)) = soft_mounted_or_skip() else { return };
    (0..5).for_each(|store| cluster.kill_store(store));
    let script = "
import os
fd = os.open('file', os.O_RDWR | os.O_CREAT)
ready, go = os.pipe()
children = []
for child in range(2):
    if not (pid := os.fork()):
        os.close(go)
        os.pwrite(fd, b'x' * 100000, child * 100000)
        os.read(ready, 1)
        try: os.close(fd)
        except OSError: os._exit(5)
        os._exit(0)
    children.append(pid)
os.close(ready)
os.close(go)
told = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in children]
assert told == [5, 5], told
";
    run(Command::new("python3").args(["-c", script]).current_dir(mount.path())).ok();
}
