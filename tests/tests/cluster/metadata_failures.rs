//! Metadata nodes that are killed: no acknowledged change is lost or applied twice, and work continues.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use torchfs_tests::{
    Cluster, ClusterOptions, Mount, Noise, assert_same_tree, fuse_or_skip, run, wait_until, write_file,
    write_small_files,
};

fn names(cluster: &Cluster, dir: &str) -> BTreeSet<String> {
    cluster.torchfs(["ls", dir]).ok().lines().map(str::to_owned).collect()
}

/// Clients create numbered directories while leaders end. Every acknowledged directory exists. A request that was
/// applied twice would fail with "exists", since each client uses its own names.
#[test]
#[ignore = "long tier"]
fn leaders_that_get_sigterm_lose_nothing_and_double_nothing() {
    let options = ClusterOptions { stores: 1, ..ClusterOptions::default() };
    let mut cluster = Cluster::start_with(options);
    cluster.torchfs(["mkdir", "/made"]).ok();
    let stop = AtomicBool::new(false);
    let made = AtomicUsize::new(0);
    let commands: Vec<_> = (0..3).map(|client| (client, cluster.meta_addrs())).collect();
    let credentials = cluster.credentials();
    let acknowledged: Vec<Vec<String>> = std::thread::scope(|scope| {
        let clients: Vec<_> = commands
            .iter()
            .map(|(client, metas)| {
                let (stop, made, credentials) = (&stop, &made, &credentials);
                scope.spawn(move || {
                    let mut mine = Vec::new();
                    while !stop.load(Ordering::Relaxed) {
                        let name = format!("c{client}-{:04}", mine.len());
                        let mut mkdir = torchfs_tests::command();
                        mkdir
                            .env(torchfs_tests::CREDENTIALS, credentials)
                            .env("TORCHFS_META", metas)
                            .args(["mkdir", &format!("/made/{name}")]);
                        let finished = run(&mut mkdir);
                        assert_eq!(finished.code, Some(0), "mkdir {name}: {}", finished.stderr);
                        mine.push(name);
                        made.fetch_add(1, Ordering::Relaxed);
                    }
                    mine
                })
            })
            .collect();
        for _ in 0..3 {
            let before = made.load(Ordering::Relaxed);
            wait_until("some directories are made", || made.load(Ordering::Relaxed) >= before + 20);
            let leader = cluster.leader();
            assert_eq!(cluster.terminate_meta(leader), Some(0));
            let killed = Instant::now();
            let before = made.load(Ordering::Relaxed);
            // Each client may have received one answer just before the kill.
            wait_until("directories are made again", || made.load(Ordering::Relaxed) > before + 3);
            println!("metadata worked again {} ms after its leader ended", killed.elapsed().as_millis());
            cluster.start_meta(leader);
        }
        stop.store(true, Ordering::Relaxed);
        clients.into_iter().map(|client| client.join().expect("a client does not panic")).collect()
    });
    let expected: BTreeSet<String> = acknowledged.into_iter().flatten().collect();
    assert!(expected.len() > 60);
    assert_eq!(names(&cluster, "/made"), expected);
}

/// Regression: the namespace was empty after a restart, and every size was 0 after a change of leader.
#[test]
#[ignore = "long tier"]
fn regressions_10_and_11_everything_is_there_after_all_nodes_were_killed() {
    let mut cluster = Cluster::start();
    let source = cluster.dir().join("source");
    write_small_files(&source, 4, 50, 40_000);
    fs::write(source.join("large"), Noise::new(8).bytes(21 << 20)).expect("writable");
    std::os::unix::fs::symlink("class-0/00001.bin", source.join("link")).expect("links");
    cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
    let before = cluster.status();
    for round in 0..2 {
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_until_up();
        let copy = cluster.dir().join(format!("copy-{round}"));
        cluster.torchfs(["get", "-r", "/data", copy.to_str().expect("UTF-8")]).ok();
        assert_same_tree(&source, &copy);
    }
    let after = cluster.status();
    for field in ["files", "bytes", "stored_bytes", "stripes", "degraded_stripes", "bad_shards"] {
        assert_eq!(before[field], after[field], "{field}");
    }
    // The same holds after a change of leader.
    let leader = cluster.leader();
    cluster.kill_meta(leader);
    let copy = cluster.dir().join("copy-other-leader");
    cluster.torchfs(["get", "-r", "/data", copy.to_str().expect("UTF-8")]).ok();
    assert_same_tree(&source, &copy);
}

/// Without a quorum no request succeeds, and the client fails in bounded time instead of hanging.
#[test]
#[ignore = "long tier"]
fn without_a_majority_the_client_gives_up_with_a_clear_error() {
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 1, ..ClusterOptions::default() });
    let leader = cluster.leader();
    cluster.kill_meta((leader + 1) % 3);
    cluster.kill_meta(leader);
    let start = Instant::now();
    let text = cluster.torchfs(["mkdir", "/x"]).failed_with(torchfs_tests::exit::UNAVAILABLE);
    assert!(start.elapsed() < Duration::from_secs(60), "gave up only after {:?}", start.elapsed());
    for node in 0..3 {
        assert!(text.contains(&cluster.meta_addr(node)), "says what each node said: {text}");
    }
    assert!(text.contains("more than half"), "says what is needed: {text}");
    cluster.start_all();
    wait_until("metadata works again", || cluster.torchfs(["mkdir", "-p", "/x"]).code == Some(0));
}

/// When the leader resumes, it has not yet read the heartbeats that arrived meanwhile.
#[test]
#[ignore = "long tier"]
fn a_leader_that_stood_still_marks_no_storage_node_as_down() {
    let cluster = Cluster::start_small();
    let before = cluster.status()["map_version"].clone();
    for _ in 0..3 {
        cluster.freeze_meta(0);
        std::thread::park_timeout(Duration::from_secs(4));
        cluster.thaw_meta(0);
        assert_eq!(cluster.status()["map_version"], before, "no node was down and came back");
    }
}

/// Caches identify files by number, and survive a restored backup that lacks some of these files.
#[test]
#[ignore = "long tier"]
fn files_made_after_a_restoration_are_not_taken_for_those_that_it_lost() {
    if !fuse_or_skip() {
        return;
    }
    let mut cluster = Cluster::start_small();
    let mount = Mount::start(&cluster, "mnt");
    let write = |name: &str| fs::write(mount.join(name), name.repeat(2000)).expect("writes");
    write("changed");
    let (data, backup) = (cluster.meta_dir(0), cluster.dir().join("backup"));
    let copy = |from: &Path, to: &Path| run(Command::new("cp").arg("-a").arg(from).arg(to)).ok();
    cluster.kill_meta(0);
    copy(&data, &backup);
    cluster.start_meta(0);
    for number in 0..5 {
        write(&format!("lost-{number}"));
        fs::read(mount.join(format!("lost-{number}"))).expect("is in the cache now");
    }
    fs::write(mount.join("changed"), "lost").expect("writes");
    cluster.kill_meta(0);
    fs::remove_dir_all(&data).expect("removes");
    copy(&backup, &data);
    cluster.start_meta(0);

    let source = cluster.dir().join("source");
    let put = |name: &str| {
        write_file(&source, name.repeat(1500).as_bytes());
        cluster.torchfs(["put", source.to_str().expect("UTF-8"), &format!("/{name}")]).ok();
    };
    let names = (0..5).map(|number| format!("made-{number}")).chain(["changed".to_owned()]);
    for name in names {
        put(&name);
        let read = || fs::read_to_string(mount.join(&name)).unwrap_or_default();
        wait_until("the mount has learned of the change", || read() != "lost" && !read().is_empty());
        assert!(read() == name.repeat(1500), "{name} reads as {:?}...", read().get(..20));
    }
    mount.unmount();
}
