//! Snapshots in commands and on mounts, and through failures of nodes.

use crate::leases::LongLeaseCluster;
use rustix::fs::XattrFlags;
use rustix::io::Errno;
use serde_json::{Value, json};
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Stdio;
use torchfs_tests::{Cluster, ClusterOptions, Mount, Noise, exit, fuse_or_skip, run, wait_until};
use torchfs_tests::{assert_same_tree, write_file, write_small_files};

/// The exit code for what is read-only.
const READ_ONLY: i32 = 5;

fn json_of(cluster: &Cluster, words: &[&str]) -> Value {
    serde_json::from_str(&cluster.torchfs(words.iter().chain(&["--json"])).ok()).expect("JSON")
}

fn local(cluster: &Cluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

/// The states of all snapshots. `None` while the cluster does not answer.
fn states(cluster: &Cluster) -> Option<Vec<String>> {
    let listed: Value = serde_json::from_slice(&cluster.torchfs(["snapshot", "ls", "--json"]).stdout).ok()?;
    listed["snapshots"].as_array()?.iter().map(|snapshot| snapshot["state"].as_str().map(str::to_owned)).collect()
}

#[test]
fn commands_make_compare_restore_and_remove_snapshots() {
    let cluster = Cluster::start_small();
    let ok = |words: &[&str]| cluster.torchfs(words).ok();
    for (path, content) in [("data/a", "one"), ("data/d/b", "two"), ("changed", "new")] {
        write_file(&cluster.dir().join(path), content.as_bytes());
    }
    ok(&["mkdir", "/team"]);
    ok(&["put", "-r", &local(&cluster, "data"), "/team/"]);
    ok(&["ln", "-s", "team", "/link"]);
    assert_eq!(ok(&["snapshot", "/team/data", "v1"]), "/team/data@v1\n");
    cluster.torchfs(["snapshot", "create", "/team/data", "v1"]).failed_with(exit::EXISTS);
    for refused in [&["snapshot", "/team/data"][..], &["snapshot", "/team/data", "a/b"], &["snapshot", "diff", "/team"]]
    {
        cluster.torchfs(refused).failed_with(exit::USAGE);
    }
    assert_eq!(ok(&["snapshot", "diff", "/link/data@v1"]), "");

    ok(&["put", &local(&cluster, "changed"), "/team/data/a"]);
    ok(&["mv", "/team/data/d/b", "/team/data/d/c"]);
    let differing = cluster.torchfs(["snapshot", "diff", "/team/data@v1"]);
    assert_eq!((differing.code, &differing.stdout[..]), (Some(1), &b"content a\nremoved d/b\nadded d/c\n"[..]));
    // A label of digits looks like an earlier version.
    let second = json_of(&cluster, &["snapshot", "torchfs:///team/data@3"]);
    assert!(second["path"] == "/team/data@3" && second["files"] == 2 && second["state"] == "ready", "{second}");
    assert_eq!(ok(&["cat", "/team/data@3/a", "/team/data@v1/a"]), "newone");
    ok(&["get", "-r", "/team/data@3", &local(&cluster, "third")]);
    assert_eq!(fs::read(cluster.dir().join("third/d/c")).expect("is copied"), b"two");
    let listed = json_of(&cluster, &["snapshot", "ls", "/link/data"]);
    assert!(listed["snapshots"][0]["id"] == second["id"] && listed["snapshots"][1]["bytes"] == 6, "{listed}");
    assert!(ok(&["snapshot", "ls"]).contains("only snapshots keep") && ok(&["df"]).contains("only snapshots keep"));
    assert!(json_of(&cluster, &["df"])["snapshot_bytes"].is_u64());

    assert_eq!(ok(&["snapshot", "restore", "--dry-run", "/team/data@v1/d"]), "copy b\ndelete c\n");
    ok(&["snapshot", "restore", "/team/data@v1"]);
    assert_eq!(ok(&["snapshot", "diff", "/team/data@v1"]), "");
    ok(&["undelete", "/team/data/d/c"]);
    ok(&["snapshot", "restore", "/team/data@3", "--to", "/clone"]);
    let onto_clone = ["snapshot", "restore", "/team/data@v1", "--to", "/clone"];
    assert!(cluster.torchfs(onto_clone).failed_with(exit::WRONG_KIND).contains("--force"));
    cluster.torchfs(onto_clone.iter().chain(&["--force"])).ok();

    ok(&["snapshot", "/clone", "v1"]);
    let digest = ok(&["snapshot", "digest", "/team/data@v1"]);
    assert_eq!(digest.trim().len(), 64);
    assert_eq!(ok(&["snapshot", "digest", "--verify", "/clone@v1"]), digest);
    assert_ne!(ok(&["snapshot", "digest", "/team/data@3"]), digest);
    assert_eq!(json_of(&cluster, &["snapshot", "digest", "/team/data@v1"])["read_files"], 0);
    let manifest = ok(&["snapshot", "digest", "--manifest", "/team/data@v1"]);
    let records: Vec<_> = manifest.split_terminator('\0').map(|record| (&record[..1], &record[67..])).collect();
    assert_eq!(records, [("f", "a"), ("d", "d"), ("f", "d/b")]);

    let copied = cluster.torchfs(["cp", "-r", "/link/", "/copy"]);
    assert_eq!(copied.stderr.matches("2 snapshots skipped").count(), 1, "{copied:?}");
    assert_eq!(ok(&["ls", "/copy"]), "data\n");
    for path in ["/team/data@v1", "/team"] {
        assert!(cluster.torchfs(["rm", "-r", path]).failed_with(READ_ONLY).contains("torchfs snapshot rm"));
    }
    assert_eq!(ok(&["cat", "/team/data@v1/a"]), "one");
    let removed = json_of(&cluster, &["snapshot", "rm", "/team/data@*", "/clone@v1"]);
    assert_eq!(removed["removed"], json!(["/team/data@3", "/team/data@v1", "/clone@v1"]));
    ok(&["rm", "-r", "/team"]);
}

#[test]
fn a_mount_reads_a_snapshot_and_refuses_every_change() {
    let Some(cluster) = fuse_or_skip().then(Cluster::start_small) else { return };
    let mount = Mount::start(&cluster, "mnt");
    write_file(&mount.join("data/d/file"), b"old");
    let torchfs = |words: &[&str]| run(cluster.command(words).current_dir(mount.path())).ok();
    assert_eq!(torchfs(&["snapshot", "data", "v1"]), "/data@v1\n");
    fs::write(mount.join("data/d/file"), "new").expect("the source stays writable");

    let (directory, file, new) = (mount.join("data@v1/d"), mount.join("data@v1/d/file"), mount.join("data@v1/d/new"));
    let changes = [
        ("write", File::options().write(true).open(&file).map(drop)),
        ("replace", fs::write(&file, "new")),
        ("create", fs::write(&new, "new")),
        ("mkdir", fs::create_dir(&new)),
        ("symlink", symlink("file", &new)),
        ("link into it", fs::hard_link(mount.join("data/d/file"), &new)),
        ("link out of it", fs::hard_link(&file, mount.join("link"))),
        ("unlink", fs::remove_file(&file)),
        ("rmdir", fs::remove_dir(&directory)),
        ("rename in it", fs::rename(&file, &new)),
        ("rename it", fs::rename(mount.join("data@v1"), mount.join("other"))),
        ("chmod", fs::set_permissions(&file, Permissions::from_mode(0o600))),
        ("setxattr", rustix::fs::setxattr(&file, "user.label", b"cat", XattrFlags::empty()).map_err(Into::into)),
    ];
    for (change, result) in changes {
        assert_eq!(result.expect_err(change).raw_os_error(), Some(Errno::ROFS.raw_os_error()), "{change}");
    }
    assert_eq!(fs::read(&file).expect("reads"), b"old");
    torchfs(&["snapshot", "rm", "data@v1"]);
    wait_until("the mount has lost it", || !file.exists());
    assert_eq!(torchfs(&["snapshot", &format!("{}@all", mount.path().display())]), "/@all\n");
}

#[test]
#[ignore = "long tier"]
fn a_snapshot_outlives_its_source_a_restore_of_metadata_and_storage_nodes() {
    let meta_args = vec!["--repair-after".to_owned(), "5s".to_owned()];
    let mut cluster = Cluster::start_with(ClusterOptions { stores: 4, meta_args, ..ClusterOptions::small() });
    let source = cluster.dir().join("data");
    write_small_files(&source, 3, 20, 50_000);
    write_file(&source.join("large"), &Noise::new(1).bytes(20 << 20));
    cluster.torchfs(["put", "-r", &local(&cluster, "data"), "/data"]).ok();
    let stored_bytes = cluster.status()["stored_bytes"].clone();
    let id = json_of(&cluster, &["snapshot", "/data", "v1"])["id"].clone();
    assert_eq!(cluster.status()["stored_bytes"], stored_bytes);
    let digest = cluster.torchfs(["snapshot", "digest", "/data@v1"]).ok();
    cluster.torchfs(["rm", "-r", "--now", "/data"]).ok();
    wait_until("only the snapshot keeps the data", || json_of(&cluster, &["df"])["snapshot_bytes"] == stored_bytes);

    let (backup, data) = (local(&cluster, "backup"), cluster.meta_dir(0).display().to_string());
    cluster.torchfs(["meta", "backup", &backup]).ok();
    cluster.kill_meta(0);
    fs::remove_dir_all(&data).expect("loses the disk");
    cluster.torchfs(["meta", "restore", &backup, &data]).ok();
    cluster.start_meta(0);
    cluster.wait_until_up();
    cluster.torchfs(["meta", "confirm-restore"]).ok();
    assert_eq!(json_of(&cluster, &["snapshot", "ls"])["snapshots"][0]["id"], id);

    // With 2+1, the data survives the second node only if the shards of the first were restored.
    cluster.kill_store(0);
    cluster.wait_for_stores("down", 1);
    wait_until("it is repaired", || cluster.torchfs(["repair", "/data@v1"]).code == Some(0));
    cluster.kill_store(1);
    assert_eq!(cluster.torchfs(["snapshot", "digest", "--verify", "/data@v1"]).ok(), digest);
    cluster.torchfs(["get", "-r", "/data@v1", &local(&cluster, "back")]).ok();
    assert_same_tree(&source, &cluster.dir().join("back"));
}

#[test]
#[ignore = "long tier"]
fn a_build_and_a_removal_continue_after_the_leader_is_killed() {
    let mut cluster = Cluster::start_with(ClusterOptions { metas: 3, ..ClusterOptions::small() });
    write_small_files(&cluster.dir().join("data"), 6, 500, 1000);
    cluster.torchfs(["put", "-r", &local(&cluster, "data"), "/data"]).ok();

    let leader = cluster.leader();
    let mut command = cluster.command(["snapshot", "/data", "v1"]).stdout(Stdio::null()).spawn().expect("starts");
    wait_until("the build has begun", || states(&cluster).is_some_and(|now| now == ["building"] || now == ["ready"]));
    cluster.kill_meta(leader);
    // The build needs no client.
    command.kill().and_then(|()| command.wait()).expect("ends");
    wait_until("it is built", || states(&cluster).is_some_and(|now| now == ["ready"]));
    assert_eq!(cluster.torchfs(["snapshot", "diff", "/data@v1"]).ok(), "");
    cluster.start_meta(leader);

    cluster.torchfs(["rm", "-r", "--now", "/data"]).ok();
    let leader = cluster.leader();
    cluster.torchfs(["snapshot", "rm", "/data@v1"]).ok();
    cluster.kill_meta(leader);
    cluster.start_meta(leader);
    wait_until("it is removed", || states(&cluster).is_some_and(|now| now.is_empty()));
    wait_until("nothing is left", || cluster.status()["stored_bytes"] == 0);
    assert_eq!(json_of(&cluster, &["df"])["snapshot_bytes"], 0);
    assert_eq!(cluster.torchfs(["ls", "/"]).ok(), "");
}

/// Reads all files in the subdirectories of a directory.
fn read_all(root: &Path) {
    for directory in fs::read_dir(root).expect("lists") {
        for file in fs::read_dir(directory.expect("lists").path()).expect("lists") {
            assert!(!fs::read(file.expect("lists").path()).expect("reads").is_empty());
        }
    }
}

/// The new snapshot has more inodes and names than the change feed holds. An overflow of that would empty every cache.
#[test]
#[ignore = "long tier"]
fn a_warm_mount_asks_metadata_nothing_while_a_large_snapshot_is_built() {
    let Some(cluster) = LongLeaseCluster::start_or_skip() else { return };
    let fixture = &cluster.0;
    write_small_files(&fixture.path("first"), 3, 50, 5000);
    write_small_files(&fixture.path("more"), 1, 1000, 1000);
    run(fixture.command(["put", "-r"]).arg(fixture.path("first")).arg("/data")).ok();
    fixture.run(["snapshot", "/data", "v3"]).ok();
    for number in 0..17 {
        run(fixture.command(["put", "-r"]).arg(fixture.path("more")).arg(format!("/data/more-{number}"))).ok();
    }

    let (point, cache) = (fixture.path("mnt"), fixture.path("cache"));
    fs::create_dir(&point).expect("a mountpoint");
    run(fixture.command(["mount", "--background", "--subdir", "/data@v3", "--cache-dir"]).arg(cache).arg(&point)).ok();
    let stats =
        || serde_json::from_slice::<Value>(&fs::read(point.join(".torchfs/stats")).expect("reads")).expect("JSON");
    let requests = || stats()["requests"]["metadata_reads"]["requests"].as_u64().expect("a number");
    let mut number = 0;
    wait_until("the mount answers from memory", || {
        number += 1;
        // The listing shows that no such name exists, and the kernel has not asked for this one yet.
        assert!(fs::read_dir(&point).expect("lists").all(|entry| entry.is_ok()));
        assert!(!point.join(format!("absent-{number}")).exists());
        stats()["metadata_remembered"] != 0
    });
    wait_until("the mount is warm", || {
        let before = requests();
        read_all(&point);
        requests() == before
    });

    let before = requests();
    std::thread::scope(|scope| {
        let mut command = fixture.command(["snapshot", "/data", "v4"]);
        let build = scope.spawn(move || run(&mut command).ok());
        wait_until("the next snapshot is built", || {
            read_all(&point);
            build.is_finished()
        });
    });
    read_all(&point);
    assert_eq!(requests(), before);
}
