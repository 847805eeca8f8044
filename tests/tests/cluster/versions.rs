//! Deleted, replaced and truncated files can be restored, until the cluster needs their space.

use bytes::Bytes;
use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, InodeId};
use torchfs_local::LocalCluster;
use torchfs_protocol::meta::{Allocate, MetaOp};
use torchfs_tests::{
    Cluster, ClusterOptions, Mount, Noise, exit, run, small_mounted_or_skip, wait_until, wait_until_ok,
};

const MIB: usize = 1 << 20;

/// Writes a part of a file as `torch.save` does, and waits to be killed.
const SAVE: &str = "import sys, time; file = open(sys.argv[1], 'wb'); file.write(b'x' * (int(sys.argv[2]) << 20)); file.flush(); \
                    print('written', flush=True); time.sleep(1000)";

#[test]
#[ignore = "long tier"]
fn one_command_restores_a_checkpoint_that_a_killed_program_has_truncated() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    let other = Mount::start(&cluster, "other");
    let (content, path) = (Noise::new(1).bytes(30 * MIB), mount.join("model.ckpt"));
    fs::write(&path, &content).expect("saves the first checkpoint");
    wait_until("versions are kept", || cluster.torchfs(["policy", "set", "/", "--keep-deleted", "2h"]).code == Some(0));
    for mebibytes in [20, 21] {
        let mut save = Command::new("python3");
        let mut save = save
            .args(["-c", SAVE])
            .arg(&path)
            .arg(mebibytes.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 starts");
        let mut written = [0; 7];
        save.stdout.take().expect("piped").read_exact(&mut written).expect("writes a part");
        save.kill().expect("kills");
        save.wait().expect("ends");
        let is_cut = || fs::metadata(other.join("model.ckpt")).is_ok_and(|found| found.len() == mebibytes << 20);
        wait_until("the part is committed", is_cut);
    }
    let listed = cluster.torchfs(["versions", "/model.ckpt"]).ok();
    assert_eq!(listed.lines().filter(|line| line.contains("overwritten")).count(), 2, "{listed}");
    let complete = listed.lines().find(|line| line.contains("30.0 MiB")).expect("the complete one is kept");
    let version = complete.split_whitespace().last().expect("its name");
    cluster.torchfs(["undelete", version]).ok();
    for mount in [&mount, &other] {
        assert!(fs::read(mount.join("model.ckpt")).expect("reads") == content);
    }
    let kept = |args: &[&str]| {
        let listed = cluster.torchfs(args).ok();
        ["20.0 MiB", "21.0 MiB", "30.0 MiB"].map(|size| listed.matches(size).count())
    };
    assert_eq!(kept(&["versions", "-r", "/"]), [1, 1, 0], "the replaced file and its earlier content");
    let shortest = listed.lines().find(|line| line.contains("20.0 MiB")).expect("a truncated one is kept");
    cluster.torchfs(["rm", "--now", shortest.split_whitespace().last().expect("its name")]).ok();
    assert_eq!(kept(&["versions", "/"]), [0, 1, 0]);
    // The truncated one is an earlier version now.
    cluster.torchfs(["undelete", "/model.ckpt"]).ok();
    assert_eq!(fs::metadata(&path).expect("is there").len(), 21 << 20);
}

fn diff(one: &Path, other: &Path) {
    assert_eq!(run(Command::new("diff").arg("-r").args([one, other])).ok(), "");
}

#[test]
#[ignore = "long tier"]
fn a_removed_tree_comes_back_whole() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    wait_until("versions are kept", || cluster.torchfs(["policy", "set", "/", "--keep-deleted", "2h"]).code == Some(0));
    let local = cluster.dir().join("tree");
    for number in 0..60 {
        let directory = local.join(format!("{}/{}", number % 7, number % 3));
        fs::create_dir_all(&directory).expect("creates");
        fs::write(directory.join(format!("file {number}")), Noise::new(number).bytes(number as usize * 997))
            .expect("writes");
    }
    fs::create_dir(local.join("empty")).expect("creates");
    std::os::unix::fs::symlink("0/0", local.join("link")).expect("links");
    run(Command::new("cp").arg("-a").arg(&local).arg(mount.path())).ok();
    diff(&local, &mount.join("tree"));

    run(Command::new("rm").arg("-r").arg(mount.join("tree"))).ok();
    let found = cluster.torchfs(["versions", "-r", "/"]).ok();
    assert!(found.contains("/tree@") && found.contains("/tree/0/0/file"), "{found}");
    cluster.torchfs(["undelete", "/tree"]).ok();
    diff(&local, &mount.join("tree"));
    assert_eq!(fs::read_link(mount.join("tree/link")).expect("reads"), Path::new("0/0"));

    cluster.torchfs(["rm", "-r", "/tree"]).ok();
    cluster.torchfs(["undelete", "--to", "/again", "/tree"]).ok();
    diff(&local, &mount.join("again"));

    // As `rm -r DIR/*`.
    run(Command::new("sh").arg("-c").arg("rm -r \"$0\"/*").arg(mount.join("again"))).ok();
    cluster.torchfs(["undelete", "-r", "/again"]).ok();
    diff(&local, &mount.join("again"));

    cluster.torchfs(["rm", "-r", "--now", "/again"]).ok();
    cluster.torchfs(["undelete", "/again"]).failed_with(exit::NOT_FOUND);
    assert_eq!(cluster.torchfs(["versions", "-r", "--json", "/"]).ok().trim(), "[]");
}

#[test]
#[ignore = "long tier"]
fn a_log_that_is_still_written_can_be_restored() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    wait_until("versions are kept", || cluster.torchfs(["policy", "set", "/", "--keep-deleted", "2h"]).code == Some(0));
    let path = mount.join("job.log");
    fs::write(&path, "begin\n").expect("writes");
    let mut log = fs::File::options().append(true).open(&path).expect("opens");
    fs::remove_file(&path).expect("removes");
    log.write_all(b"end\n").expect("appends");
    drop(log);
    cluster.torchfs(["undelete", "/job.log"]).ok();
    assert_eq!(fs::read_to_string(&path).expect("reads"), "begin\nend\n");
}

/// Sets the retention of the whole cluster, once it has reached the format level.
pub async fn keep_versions(client: &Client, retention: Duration) {
    let set = MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(retention) };
    let apply = async || match client.meta().apply_for_done(set.clone()).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => Err(error),
        result => Ok(result),
    };
    wait_until_ok("the cluster has the format level", apply).await.expect("sets the retention");
}

/// Three times as much is written and deleted as the cluster can hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn deleted_files_give_way_when_a_write_needs_their_space() {
    let builder = LocalCluster::builder().metas(1).stores(6).store_capacity(40 * MIB as u64);
    let cluster = builder.start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::from_secs(3600)).await;
    let content = |number: usize| Bytes::from(Noise::new(number as u64).bytes(20 * MIB));
    client.write_file("/kept", content(0)).await.expect("writes");
    for number in 1..=24 {
        let path = format!("/file-{number}");
        client.write_file(&path, content(number)).await.expect("waits for space");
        client.unlink(&path).await.expect("removes");
    }
    let latest = client.versions("/file-24").await.expect("lists");
    assert_eq!(latest.len(), 1, "the latest can be restored");
    client.restore_version(&latest[0], "/file-24").await.expect("restores");
    assert!(client.read_file("/file-24").await.expect("reads") == content(24));
    assert!(client.read_file("/kept").await.expect("reads") == content(0));
    assert!(client.versions("/file-1").await.expect("lists").is_empty(), "the oldest gave way");
    // Files that exist are not reclaimed.
    let full = async {
        for number in 100..120 {
            client.write_file(format!("/file-{number}"), content(number)).await?;
        }
        Ok(())
    };
    let error: torchfs_core::Error = full.await.expect_err("the cluster is full");
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    cluster.shutdown().await.expect("stops");
}

/// Regression: both requests found space, and the second one failed because the first one had taken it. A new leader
/// makes them overlap, because it has to reserve stripe ids first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn the_second_of_two_concurrent_writes_waits_for_space_too() {
    let store_args = ["--capacity", "8M"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start_with(ClusterOptions { metas: 1, store_args, ..ClusterOptions::default() });
    let client = cluster.client_builder().connect().await.expect("connects");
    keep_versions(&client, Duration::from_secs(3600)).await;
    client.write_file("/deleted", Noise::new(1).bytes(8 * MIB)).await.expect("fits");
    client.unlink("/deleted").await.expect("removes");
    cluster.kill_meta(0);
    cluster.start_meta(0);
    wait_until_ok("the storage nodes have reported", async || {
        let stores = client.status().await.expect("answers").stores;
        if stores.iter().all(|store| store.load.is_some()) { Ok(()) } else { Err(stores) }
    })
    .await;
    let request = Allocate { profile: Profile::DEFAULT, stripes: 1, shard_bytes: 4 << 20, avoid: Vec::new() };
    let answers = tokio::join!(client.meta().allocate(request.clone()), client.meta().allocate(request));
    for error in [answers.0, answers.1].into_iter().filter_map(Result::err) {
        assert!(error.is_busy(), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn without_a_retention_deleted_and_overwritten_content_gives_way_too() {
    let builder = LocalCluster::builder().metas(1).stores(6).store_capacity(12 * MIB as u64);
    let cluster = builder.start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::ZERO).await;
    let content = |number: u64| Bytes::from(Noise::new(number).bytes(12 * MIB));
    for number in 0..10 {
        client.write_file("/file", content(number)).await.expect("waits for space");
        if number < 5 {
            client.unlink("/file").await.expect("removes");
        }
    }
    assert!(client.read_file("/file").await.expect("reads") == content(9));
    cluster.shutdown().await.expect("stops");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_write_waits_for_a_purged_file() {
    let builder = LocalCluster::builder().metas(1).stores(6).store_capacity(12 * MIB as u64);
    let cluster = builder.start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    keep_versions(&client, Duration::from_secs(3600)).await;
    let content = Bytes::from(Noise::new(1).bytes(16 * MIB));
    for path in ["/one", "/two"] {
        client.write_file(path, content.clone()).await.expect("fits");
    }
    client.purge("/one").await.expect("removes");
    client.write_file("/three", content).await.expect("waits for space");
    cluster.shutdown().await.expect("stops");
}

/// The cluster is younger than the grace period, and than the interval between reports of open files.
#[test]
#[ignore = "long tier"]
fn rm_now_frees_the_space_except_that_of_open_files() {
    let Some((cluster, mount)) = small_mounted_or_skip() else { return };
    fs::create_dir_all(mount.join("all/scratch")).expect("creates");
    let keep_nothing = || cluster.torchfs(["policy", "set", "/all/scratch", "--keep-deleted", "0"]).code == Some(0);
    wait_until("versions are kept", keep_nothing);
    let content = Noise::new(1).bytes(4 * MIB);
    // The first file is overwritten.
    for name in ["all/file", "all/file", "all/scratch/file", "open"] {
        fs::write(mount.join(name), &content).expect("writes");
    }
    let reader = Mount::start(&cluster, "reader");
    let mut open = fs::File::open(reader.join("open")).expect("opens");
    // Without --now first, so that a busy machine has time for the report.
    cluster.torchfs(["rm", "/open"]).ok();
    wait_until("the reader knows it", || open.metadata().is_ok_and(|found| found.nlink() == 0));
    cluster.torchfs(["rm", "--now", "/open"]).ok();
    cluster.torchfs(["rm", "-r", "--now", "/all"]).ok();
    let deleted_bytes = || {
        let status: serde_json::Value = serde_json::from_slice(&cluster.torchfs(["status", "--json"]).stdout).ok()?;
        status["deleted_bytes"].as_u64()
    };
    wait_until("only the open file takes space", || deleted_bytes() == Some(6 * MIB as u64));
    let mut read = Vec::new();
    open.read_to_end(&mut read).expect("reads");
    assert!(read == content);
}
