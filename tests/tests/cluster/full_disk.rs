//! Nodes on small disks that become full: the errors are clear, and no data is lost.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use torchfs_core::{ErrorKind, InodeId};
use torchfs_protocol::meta::{IfExists, MetaOp, MetaSession, Name, NewInode, NewKind, XattrMode, XattrName};
use torchfs_tests::{Cluster, ClusterOptions, Mount, Noise, SmallDisk, exit, fuse_or_skip, wait_until, write_file};

/// How long a busy machine may take to compact a small disk.
const TIMEOUT: Duration = Duration::from_secs(180);

/// The message is the same whether a node refuses a shard or the leader finds no space for one.
fn says_what_is_full(text: &str) {
    assert!(text.contains("no space: storage node "), "{text}");
    assert!(text.contains(": full, ") && text.contains(" MiB used"), "{text}");
    assert!(text.contains("free space or add a storage node"), "{text}");
}

#[test]
#[ignore = "long tier"]
fn a_full_storage_disk_is_no_space_and_nothing_is_lost() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(_disk) = SmallDisk::mount(&root.path().join("disk"), 96) else { return };
    let options = ClusterOptions {
        metas: 1,
        stores: 3,
        ec: "2+1",
        store_root: Some(root.path().join("disk")),
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options);
    let source = cluster.dir().join("source");
    let content = Noise::new(1).bytes(9 << 20);
    write_file(&source, &content);
    let source = source.to_str().expect("UTF-8");
    let mut stored = 0;
    let text = loop {
        let finished = cluster.torchfs(["put", source, &format!("/file-{stored}")]);
        if finished.code != Some(0) {
            break finished.failed_with(exit::NO_SPACE);
        }
        stored += 1;
        assert!(stored < 20, "13 MiB each do not fit 96 MiB twenty times");
    };
    assert!(stored >= 3, "most of the disk could be used, not just {stored} files");
    says_what_is_full(&text);
    for number in 0..stored {
        assert!(cluster.torchfs(["cat", &format!("/file-{number}")]).stdout == content, "file {number} was lost");
    }
    cluster.torchfs(["stat", &format!("/file-{stored}")]).failed_with(exit::NOT_FOUND);
    // The namespace still works.
    cluster.torchfs(["rm", "/file-0"]).ok();
    cluster.torchfs(["mkdir", "/still-works"]).ok();
}

#[test]
fn a_capacity_is_a_limit() {
    let options = ClusterOptions {
        metas: 1,
        stores: 3,
        ec: "2+1",
        store_args: vec!["--capacity".to_owned(), "20M".to_owned()],
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options);
    let source = cluster.dir().join("source");
    let put = |mebibytes: usize| {
        write_file(&source, &Noise::new(1).bytes(mebibytes << 20));
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/big"])
    };
    put(24).ok();
    // The old content stays until the commit. Only a file of 32 MiB or more is compared with the free space first.
    says_what_is_full(&put(31).failed_with(exit::NO_SPACE));
    let text = put(32).failed_with(exit::NO_SPACE);
    assert!(text.contains("the upload needs at least 48") && text.contains("of 60.0 MiB are free"), "{text}");
    assert_eq!(cluster.torchfs(["cat", "/big"]).stdout.len(), 24 << 20);
    let status = cluster.status();
    for store in status["stores"].as_array().expect("stores") {
        assert_eq!(store["capacity_bytes"], 20 << 20);
        assert!(store["used_bytes"].as_u64() <= Some(20 << 20), "{store}");
    }
    // The space of the partly stored file is freed at once and can be used.
    wait_until("the shards of the failed put are deleted", || {
        (0..3).all(|store| cluster.shard_files(store).len() == 3)
    });
}

#[test]
#[ignore = "long tier"]
fn a_get_onto_a_full_local_disk_says_that_this_disk_is_full() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(_disk) = SmallDisk::mount(&root.path().join("disk"), 8) else { return };
    let cluster = Cluster::start_small();
    let source = cluster.dir().join("source");
    write_file(&source, &Noise::new(1).bytes(16 << 20));
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/big"]).ok();
    let target = root.path().join("disk/big");
    let text = cluster.torchfs(["get", "/big", target.to_str().expect("UTF-8")]).failed_with(exit::NO_SPACE);
    assert!(text.contains("disk of this machine") && !text.contains("torchfs df"), "{text}");
}

/// A mount whose cache is on its own disk.
fn mount_with_small_cache(megabytes: u64) -> Option<(Cluster, SmallDisk, Mount)> {
    if !fuse_or_skip() {
        return None;
    }
    let cluster = Cluster::start();
    let disk = SmallDisk::mount(&cluster.dir().join("mnt-cache"), megabytes)?;
    let mount = Mount::start(&cluster, "mnt");
    Some((cluster, disk, mount))
}

/// The pieces of 1 MiB of `content` and their offsets, the last one first. Unlike sequential writes, they need the disk.
fn backwards(content: &[u8]) -> impl Iterator<Item = (&[u8], u64)> {
    content.chunks(1 << 20).enumerate().rev().map(|(number, piece)| (piece, (number as u64) << 20))
}

#[test]
#[ignore = "long tier"]
fn a_cache_that_fills_its_disk_makes_room_for_what_is_written() {
    let Some((cluster, disk, mount)) = mount_with_small_cache(128) else { return };
    let content = Noise::new(1).bytes(24 << 20);
    let source = cluster.dir().join("source");
    write_file(&source, &content);
    for number in 0..8 {
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), &format!("/file-{number}")]).ok();
        assert!(fs::read(mount.join(format!("file-{number}"))).expect("reads") == content);
    }
    // A reader gets its bytes before they are written to the disk.
    wait_until("the cache uses the disk", || {
        let (free, total) = disk.free_and_total();
        free < total / 2
    });
    let (free, total) = disk.free_and_total();
    assert!(free > total / 40, "and leaves some of it: {free} of {total} bytes are free");
    // Another program takes the remaining space.
    disk.fill();
    let large = Noise::new(2).bytes(80 << 20);
    let file = fs::File::create(mount.join("large")).expect("creates");
    backwards(&large).for_each(|(piece, at)| file.write_all_at(piece, at).expect("the cache makes room"));
    file.sync_all().expect("syncs");
    drop(file);
    assert!(cluster.torchfs(["cat", "/large"]).stdout == large);
    mount.unmount();
}

#[test]
#[ignore = "long tier"]
fn open_shards_and_other_writers_do_not_make_a_checkpoint_fail() {
    let Some((cluster, disk, mount)) = mount_with_small_cache(48) else { return };
    let (shard, source) = (Noise::new(1).bytes(12 << 20), cluster.dir().join("source"));
    write_file(&source, &shard);
    let open = |number| {
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), &format!("/shard-{number}")]).ok();
        let mut file = fs::File::open(mount.join(format!("shard-{number}"))).expect("opens");
        std::io::copy(&mut file, &mut std::io::sink()).expect("reads");
        file
    };
    let shards: Vec<fs::File> = (0..4).map(open).collect();
    wait_until("the open shards fill the disk", || disk.free_and_total().0 < 16 << 20);
    // Together they write more than the disk has, and none of them fills a stripe.
    let part = Noise::new(2).bytes(12 << 20);
    let ranks: Vec<_> =
        (0..5).map(|rank| fs::File::create(mount.join(format!("rank-{rank}"))).expect("creates")).collect();
    for (piece, at) in backwards(&part) {
        ranks.iter().for_each(|file| file.write_all_at(piece, at).expect("the writer waits for uploads"));
    }
    for (rank, file) in ranks.into_iter().enumerate() {
        file.sync_all().expect("syncs");
        assert!(cluster.torchfs(["cat", &format!("/rank-{rank}")]).stdout == part, "rank {rank}");
    }
    drop(shards);
    mount.unmount();
}

/// As on a local file system, data written before the disk became full is kept.
#[test]
#[ignore = "long tier"]
fn a_write_that_finds_no_room_leaves_what_was_written_before_it() {
    let Some((cluster, disk, mount)) = mount_with_small_cache(48) else { return };
    disk.fill();
    let content = Noise::new(3).bytes(8 << 20);
    let file = fs::File::create(mount.join("part")).expect("creates");
    let mut expected = Vec::<u8>::new();
    let error = loop {
        // The gaps make these writes need the disk.
        let at = expected.len() + 1;
        let piece = content.get(at..at + 100_000).expect("less than 8 MiB are written to a full disk");
        match file.write_at(piece, at as u64) {
            Ok(len) => expected.extend([0].iter().chain(&piece[..len])),
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{error}");
    let written = expected.len();
    assert!(written > 0, "a little of a file is kept in memory");
    file.sync_all().expect("what was written can be stored");
    drop(file);
    assert!(cluster.torchfs(["cat", "/part"]).stdout == expected, "{written} bytes were acknowledged");

    fs::write(mount.join("sequential"), &content).expect("sequential writes need no disk");
    assert!(cluster.torchfs(["cat", "/sequential"]).stdout == content);

    disk.free();
    fs::write(mount.join("part"), &content).expect("writes");
    assert!(cluster.torchfs(["cat", "/part"]).stdout == content);
    mount.unmount();
}

/// Returns the directories in the root that [`make_directories`] has created.
fn names(cluster: &Cluster) -> Vec<String> {
    let listing = cluster.torchfs(["ls", "/"]).ok();
    listing.lines().filter(|name| name.starts_with(|first: char| first.is_ascii_digit())).map(str::to_owned).collect()
}

/// Creates directories until one fails. Returns the number of acknowledged ones and the exit code.
fn make_directories(cluster: &Cluster, from: usize, count: usize) -> (usize, Option<i32>) {
    for number in from..from + count {
        // Long names, so that little free space remains.
        let made = cluster.torchfs(["mkdir", &format!("/{number:03}-{}", "n".repeat(200))]);
        if made.code != Some(0) {
            return (number, made.code);
        }
    }
    (from + count, None)
}

/// Waits until the first metadata nodes hold the space that a start on a full disk needs.
fn wait_for_reserves(cluster: &Cluster, nodes: usize) {
    let is_held = |number| fs::metadata(cluster.meta_dir(number).join("reserve")).is_ok_and(|file| file.len() > 0);
    wait_until("the reserves are held", || (0..nodes).all(is_held));
}

/// Waits until the cluster reports that the disks of its metadata nodes are full, and how to fix it.
fn wait_until_refused(cluster: &Cluster) {
    let mut tries = 0;
    wait_until("a new directory is refused", || {
        tries += 1;
        // The leader compares the disks once a second, so the first directories may succeed.
        let made = cluster.torchfs(["mkdir", &format!("/try-{tries}")]);
        let is_refused = made.code == Some(exit::NO_SPACE);
        if is_refused {
            let text = &made.stderr;
            assert!(text.contains("the disk of metadata node") && text.contains("delete files"), "{text}");
        }
        is_refused
    });
}

#[test]
#[ignore = "long tier"]
fn a_metadata_node_with_a_full_disk_continues_with_deletions() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(&root.path().join("disk"), 128) else { return };
    let meta_root = Some((1, root.path().join("disk")));
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 1, meta_root, ..ClusterOptions::default() });
    let (mut made, _) = make_directories(&cluster, 0, 5);
    let count = |line: &str| cluster.log("meta-1").matches(line).count();
    let has_restarted = || count("the node starts on its reserve") > 0;
    // The node may notice the full disk and compact its log before a write fails. Then the disk is filled again.
    for attempt in 0..5 {
        if attempt > 0 {
            disk.free();
        }
        wait_for_reserves(&cluster, 1);
        let compactions = count("were compacted");
        disk.fill();
        let failure;
        (made, failure) = make_directories(&cluster, made, 40);
        assert_eq!(failure, None, "two of three nodes have room");
        wait_until("the node starts again or compacts", || has_restarted() || count("were compacted") > compactions);
        if has_restarted() {
            break;
        }
    }
    assert!(has_restarted(), "no write has failed");

    // The full node is now needed for a quorum.
    cluster.kill_meta(1);
    wait_until_refused(&cluster);
    let first = names(&cluster).remove(0);
    cluster.torchfs(["rm", "-r", &format!("/{first}")]).ok();
    assert_eq!(names(&cluster).len(), made - 1);

    disk.free();
    // An attempt that times out may still create the directory.
    wait_until("two of three nodes have room again", || cluster.torchfs(["mkdir", "-p", "/last"]).code == Some(0));
    assert_eq!(names(&cluster).len(), made - 1);
}

#[test]
#[ignore = "long tier"]
fn full_disks_of_all_metadata_nodes_leave_room_for_deletions() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(&root.path().join("disk"), 384) else { return };
    let meta_root = Some((3, root.path().join("disk")));
    let cluster = Cluster::start_with(ClusterOptions { stores: 1, meta_root, ..ClusterOptions::default() });
    let (made, _) = make_directories(&cluster, 0, 5);
    wait_for_reserves(&cluster, 3);
    disk.fill();
    let (made, failure) = make_directories(&cluster, made, 300);
    assert!(failure.is_some(), "no node has space");
    wait_until_refused(&cluster);
    let found = names(&cluster);
    for (number, name) in found.iter().enumerate() {
        assert!(name.starts_with(&format!("{number:03}-")), "directory {number} was acknowledged, {name} is next");
    }
    assert!((made..=made + 1).contains(&found.len()), "all, and at most the one that failed: {}", found.len());
    cluster.torchfs(["rm", "-r", &format!("/{}", found[0])]).ok();

    disk.free();
    // An attempt that times out may still create the directory.
    wait_until("there is room again", || cluster.torchfs(["mkdir", "-p", "/works-again"]).code == Some(0));
    assert_eq!(names(&cluster).len(), found.len() - 1);
}

/// Sets large attributes until there is space for only a few more. Returns the directories that have them.
async fn fill_with_attributes(session: &MetaSession) -> Vec<Name> {
    let (mut names, begin) = (Vec::new(), Instant::now());
    loop {
        let name = Name::new(format!("{:04}", names.len())).expect("a name");
        let inode = NewInode { kind: NewKind::Directory, mode: 0o755, uid: 0, gid: 0, mtime: None };
        let value = Noise::new(names.len() as u64).bytes(60_000);
        let attribute = XattrName::new("user.noise").expect("a name");
        let set = async {
            let made = session.create(InodeId::ROOT, name.clone(), inode, IfExists::Fail).await?;
            names.push(name);
            session.set_xattr(made.ino, attribute, value, XattrMode::Either).await
        };
        match set.await {
            Ok(()) => assert!(names.len() < 4000, "240 MB do not fit"),
            Err(error) if error.kind() == ErrorKind::NoSpace && names.len() > 100 => return names,
            // The space of deleted data is freed a moment later.
            Err(error) if error.kind() == ErrorKind::NoSpace && begin.elapsed() < TIMEOUT => {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
#[ignore = "long tier"]
fn deleted_metadata_gives_its_disk_space_back() {
    let root = tempfile::tempdir().expect("a temporary directory");
    let Some(_disk) = SmallDisk::mount(&root.path().join("disk"), 160) else { return };
    let meta_root = Some((1, root.path().join("disk")));
    let cluster = Cluster::start_with(ClusterOptions { metas: 1, stores: 1, meta_root, ..ClusterOptions::default() });
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let client = cluster.client_builder().connect().await.expect("connects");
        let session = client.meta();
        for _ in 0..2 {
            for name in fill_with_attributes(session).await {
                session.apply(MetaOp::Rmdir { parent: InodeId::ROOT, name }).await.expect("deletions are accepted");
            }
        }
    });
    assert!(!cluster.log("meta-1").contains("starts again"), "the node has never failed");
}
