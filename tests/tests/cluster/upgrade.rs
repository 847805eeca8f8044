//! Data directories of earlier releases open without loss, and clusters are upgraded while they run.
//!
//! The archives in `tests/fixtures` hold a cluster of each format level, whose processes were killed: three metadata
//! nodes, and four storage nodes with 2+1. Most have the cache of a mount, with pinned files and one file that could not
//! be stored. A text file beside each archive lists its contents. `tests/compatibility` has the scripts that make them.

use crate::quotas::assert_usage_equals_a_walk;
use futures::TryStreamExt;
use rustix::process::{getegid, geteuid};
use serde_json::{Value, json};
use std::fmt::Write as _;
use std::io::Read;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use torchfs_core::cache::Cache;
use torchfs_core::data::{Sampler, Source};
use torchfs_core::{Client, EpochOrder, InodeId};
use torchfs_meta::kv::{DamagePolicy, Durability, END, FjallEngine, KvEngine, StoreOptions};
use torchfs_meta::raft::StateStore;
use torchfs_protocol::meta::{Attr, FORMAT_LEVEL, FileKind, XattrName};
use torchfs_tests::{Cluster, ClusterOptions, GatewayProcess, Mount, binary, exit, fuse_or_skip, run, wait_until};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");

/// The metadata node that some tests do not start.
const LOST_META: usize = 2;

/// A cluster of the first format level.
const FIXTURE: &str = "format-1-d9b5c61.tar.gz";

/// A cluster whose logs have acknowledged entries that its states lack.
const LEVEL_6: &str = "format-6-ced2baa1.tar.gz";

/// The format level of 0.7, to which a quorum raises a cluster.
const ROLLBACK_LEVEL: u32 = 13;

/// A cluster with certificates, and the cache of a mount.
struct RecordedRelease {
    archive: &'static str,
    listing: &'static str,
    /// What `torchfs recover` shows before the inode of the unsaved write. Empty if the mount saved no name.
    unsaved_name: &'static str,
}

impl RecordedRelease {
    fn lines_below(&self, directory: &str) -> impl Iterator<Item = &'static str> {
        let prefix = format!("{directory}/");
        self.listing.lines().filter(move |line| line.starts_with(&prefix))
    }
}

const RELEASE_0_1: RecordedRelease = RecordedRelease {
    archive: "format-7-d3f96c7.tar.gz",
    listing: include_str!("../../fixtures/format-7-d3f96c7.txt"),
    unsaved_name: "unsaved (",
};

/// Also has an unpacked archive, a directory with write-back, and a lazy file that is not in the list.
const RELEASE_0_2: RecordedRelease = RecordedRelease {
    archive: "format-8-babc8cd3.tar.gz",
    listing: include_str!("../../fixtures/format-8-babc8cd3.txt"),
    unsaved_name: "",
};

/// Also has a quota, a snapshot, a token with a scope, and the shards of a cache group in `group-cache`.
const RELEASE_0_3: RecordedRelease = RecordedRelease {
    archive: "format-9-8caee39a.tar.gz",
    listing: include_str!("../../fixtures/format-9-8caee39a.txt"),
    unsaved_name: "",
};

/// Also has a protected snapshot with an index, an object of the S3 gateway, page tables, and a segment in `segment-cache`.
const RELEASE_0_4: RecordedRelease = RecordedRelease {
    archive: "format-10-5e6ab2dd.tar.gz",
    listing: include_str!("../../fixtures/format-10-5e6ab2dd.txt"),
    unsaved_name: "",
};

/// Also has recoded small files with hashes, an index of lines, a backup, and a rate of repair.
const RELEASE_0_5: RecordedRelease = RecordedRelease {
    archive: "format-11-35e6f473.tar.gz",
    listing: include_str!("../../fixtures/format-11-35e6f473.txt"),
    unsaved_name: "",
};

/// Also has a recode after the backup, an export in `export`, a snapshot received from that, and `machine-cache`.
const RELEASE_0_6: RecordedRelease = RecordedRelease {
    archive: "format-12-78fa5d87.tar.gz",
    listing: include_str!("../../fixtures/format-12-78fa5d87.txt"),
    unsaved_name: "",
};

/// Also has a deleted directory that has lost a file.
const RELEASE_0_7: RecordedRelease = RecordedRelease {
    archive: "format-13-ced2baa1.tar.gz",
    listing: include_str!("../../fixtures/format-13-ced2baa1.txt"),
    unsaved_name: "",
};

fn script(name: &str) -> Command {
    let mut python = Command::new("python3");
    python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/compatibility")).arg("-B").arg(format!("scripts/{name}"));
    python
}

fn options(archive: &str) -> ClusterOptions {
    ClusterOptions { stores: 4, ec: "2+1", fixture: Some(archive.to_owned()), ..ClusterOptions::default() }
}

fn cluster(archive: &str) -> Cluster {
    Cluster::start_with(options(archive))
}

/// The text file beside an archive.
fn listing(archive: &str) -> String {
    std::fs::read_to_string(Path::new(FIXTURES).join(archive.replace(".tar.gz", ".txt"))).expect("reads")
}

async fn list_tree(client: &Client) -> String {
    list_below(client, "").await
}

/// Returns one line for each path below `root`: attributes, then the CRC32C of the content or the target of the link.
async fn list_below(client: &Client, root: &str) -> String {
    let mut text = String::new();
    let mut directories = vec![root.as_bytes().to_vec()];
    while let Some(directory) = directories.pop() {
        for entry in client.list([&directory[..], b"/"].concat()).await.expect("lists") {
            let path = [&directory[..], b"/", entry.name.as_bytes()].concat();
            let content = match entry.attr.kind {
                FileKind::File => {
                    let content = client.read_file(&path).await.expect("reads");
                    assert_eq!(content.len() as u64, entry.attr.size);
                    format!(" {:08x}", crc32c::crc32c(&content))
                }
                FileKind::Symlink => format!(" {}", String::from_utf8_lossy(&entry.target.expect("a target"))),
                _ => String::new(),
            };
            let label = label(client, &entry.attr).await;
            let Attr { kind, mode, nlink, uid, gid, size, mtime, .. } = &entry.attr;
            let (seconds, nanos, name) = (mtime.seconds, mtime.nanos, String::from_utf8_lossy(&path));
            writeln!(text, "{name}: {kind:?} {mode:o} {nlink} {uid}:{gid} {size} {seconds}.{nanos:09}{content}{label}")
                .expect("a string takes text");
            if entry.attr.kind == FileKind::Directory {
                directories.push(path);
            }
        }
    }
    text
}

async fn label(client: &Client, attr: &Attr) -> String {
    if attr.xattr_bytes == 0 {
        return String::new();
    }
    let name = XattrName::new("user.label").expect("a name");
    // The S3 gateway sets other attributes. A label that is lost shows in the list.
    let value = client.meta().xattr(attr.ino, name).await;
    value.map(|value| format!(" user.label={}", String::from_utf8_lossy(&value))).unwrap_or_default()
}

/// Compares all files with the list, stores the unsaved write of the cache, and restarts all nodes.
async fn assert_whole(cluster: &mut Cluster, expected: &str, cache: &str, unsaved_name: &str) {
    let client = cluster.client_builder().connect().await.expect("connects");
    assert_eq!(list_tree(&client).await, expected);

    let in_cache = |args: &[&str]| run(cluster.command(args).arg("--cache-dir").arg(cluster.dir().join(cache))).ok();
    let unsaved = in_cache(&["recover"]);
    let ino = client.open("/scratch/unsaved").await.expect("opens").ino();
    assert!(unsaved.contains(&format!("{unsaved_name}inode {ino}")), "{unsaved}");
    let id = unsaved.lines().nth(1).and_then(|line| line.split_whitespace().next()).expect("an id");
    in_cache(&["recover", "put", id]);
    assert_eq!(client.read_file("/scratch/unsaved").await.expect("reads"), "not stored anywhere".repeat(1000));
    assert_new_data_survives_a_crash(cluster, &client).await;
}

async fn assert_new_data_survives_a_crash(cluster: &mut Cluster, client: &Client) {
    client.write_file("/scratch/written later", "new").await.expect("writes");
    let expected = list_tree(client).await;
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_until_up();
    assert_eq!(list_tree(client).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_of_level_1_is_there() {
    let mut cluster = cluster(FIXTURE);
    wait_for_certificates(&cluster);
    assert_whole(&mut cluster, &listing(FIXTURE), "cache", "unsaved (").await;
}

/// A storage node that starts before the cluster has its authority registers without a certificate.
fn wait_for_certificates(cluster: &Cluster) {
    wait_until("the storage nodes have certificates", || {
        (0..4).all(|store| cluster.store_dir(store).join("credentials.pem").exists())
    });
    // A node uses its certificate only when that file is on the disk.
    wait_until("all storage nodes answer", || cluster.torchfs(["fsck"]).code == Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_of_levels_2_to_5_is_there() {
    for level in 2..=5 {
        assert_level_is_whole(&format!("format-{level}-ced2baa1.tar.gz")).await;
    }
}

/// Only the logs have an overwrite, the creation of a file, and a commit to it. With the rules of level 7, the overwrite
/// would take the inode number that the commit names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_replays_a_log_of_level_6_with_the_rules_of_that_level() {
    let (mut cluster, client) = assert_whole_without_a_metadata_node(LEVEL_6).await;

    cluster.start_meta(LOST_META);
    wait_for_latest_level(&client).await;
    assert_new_data_survives_a_crash(&mut cluster, &client).await;
}

#[test]
fn the_states_of_level_6_lack_a_file_of_their_logs() {
    let directory = tempfile::tempdir().expect("a directory");
    run(Command::new("tar").arg("-xzSf").arg(Path::new(FIXTURES).join(LEVEL_6)).arg("-C").arg(directory.path())).ok();
    assert!(listing(LEVEL_6).contains("/scratch/only in the log: File"));

    let options = StoreOptions {
        cache_bytes: 4 << 20,
        memtable_bytes: 4 << 20,
        durability: Durability::Process,
        damage: DamagePolicy::Refuse,
    };
    for node in ["meta-1", "meta-2", "meta-3"].map(|node| directory.path().join(node)) {
        let store = FjallEngine.open(&node.join("state"), &options).expect("opens");
        let state = StateStore::open(store, &node.join("snapshots")).expect("opens");
        let records = state.view().expect("a view").scan(&[], &END, usize::MAX).expect("scans");
        let has_entry = |name: &str| records.iter().any(|(key, _)| key.ends_with(name.as_bytes()));
        assert_eq!(state.format_level(), 6);
        assert!(has_entry("large.bin") && !has_entry("only in the log"), "{}", node.display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn each_fixture_is_whole_without_one_of_its_metadata_nodes() {
    let names = std::fs::read_dir(FIXTURES).expect("lists").map(|entry| entry.expect("lists").file_name());
    let names = names.map(|name| name.into_string().expect("UTF-8"));
    let archives: Vec<String> = names.filter(|name| name.ends_with(".tar.gz")).collect();
    assert_eq!(archives.len(), ROLLBACK_LEVEL as usize);

    // That of level 6 has a test of its own.
    for archive in archives.iter().filter(|archive| *archive != LEVEL_6) {
        assert_whole_without_a_metadata_node(archive).await;
    }
}

/// The others raise the level to that of 0.7 before they serve, and no further.
async fn assert_whole_without_a_metadata_node(archive: &str) -> (Cluster, Client) {
    let cluster = Cluster::start_with(ClusterOptions { lost_meta: Some(LOST_META), ..options(archive) });
    if archive == FIXTURE {
        wait_for_certificates(&cluster);
    }
    let client = cluster.client_builder().connect().await.expect("connects");
    // No origin serves its lazy file.
    if client.stat("/lazy").await.is_ok() {
        cluster.torchfs(["rm", "-r", "/lazy"]).ok();
    }

    assert_eq!(list_tree(&client).await, listing(archive), "{archive}");
    client.write_file("/scratch/written by a quorum", "new").await.expect("writes");
    assert_eq!(client.meta().format_level().await.expect("answers"), ROLLBACK_LEVEL, "{archive}");
    (cluster, client)
}

async fn wait_for_latest_level(client: &Client) {
    let raised = async {
        while client.meta().format_level().await.expect("answers") < FORMAT_LEVEL {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), raised).await.expect("the format level is raised");
}

#[test]
fn a_format_level_below_13_is_refused_before_the_data_directory_is_made() {
    let directory = tempfile::tempdir().expect("a directory");
    let data = directory.path().join("meta");
    let args = ["meta", "--id", "1", "--listen", "127.0.0.1:0", "--format-level", "12", "--data"];
    let refusal = run(Command::new(binary()).args(args).arg(&data)).failed_with(exit::USAGE);
    assert!(refusal.contains("not at 12: use 13"), "{refusal}");
    assert!(!data.exists());
}

/// For the fixtures without a cache.
async fn assert_level_is_whole(archive: &str) {
    let mut cluster = cluster(archive);
    let client = cluster.client_builder().connect().await.expect("connects");
    assert_eq!(list_tree(&client).await, listing(archive), "{archive}");
    wait_until("all entries are counted", || cluster.torchfs(["quota", "set", "/", "--bytes", "1T"]).code == Some(0));
    assert_usage_equals_a_walk(&client, b"/").await;
    assert_new_data_survives_a_crash(&mut cluster, &client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_1_stored_is_there() {
    assert_release_is_whole(&mut cluster(RELEASE_0_1.archive), &RELEASE_0_1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_2_stored_is_there() {
    assert_release_with_origin_is_whole(&RELEASE_0_2, "127.252.0.1:7300").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_3_stored_is_there() {
    assert_team_is_whole(&assert_release_with_origin_is_whole(&RELEASE_0_3, "127.252.0.9:7300").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_4_stored_is_there() {
    assert_index_and_object_are_whole(&assert_release_with_origin_is_whole(&RELEASE_0_4, "127.252.0.10:7300").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_5_stored_is_there() {
    assert_lines_and_backup_are_whole(&assert_release_with_origin_is_whole(&RELEASE_0_5, "127.252.0.11:7300").await)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn everything_that_0_6_stored_is_there() {
    let cluster = assert_release_with_origin_is_whole(&RELEASE_0_6, "127.252.0.12:7300").await;
    assert_export_and_moved_samples_are_whole(&cluster, &RELEASE_0_6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_that_0_7_stored_is_there() {
    let cluster = assert_release_with_origin_is_whole(&RELEASE_0_7, "127.252.0.13:7300").await;
    assert_export_and_moved_samples_are_whole(&cluster, &RELEASE_0_7).await;
    assert_machine_cache_has_the_samples(&cluster, &RELEASE_0_7).await;
    assert_group_cache_has_its_shards(&cluster);

    let partial = cluster.torchfs(["undelete", "/kept/lost"]).failed_with(exit::NOT_FOUND);
    assert!(partial.contains("it keeps no deleted files"), "{partial}");
    assert_eq!(cluster.torchfs(["cat", "/kept/lost/restored"]).ok(), "restored");
}

/// What releases have from 0.6 on.
async fn assert_export_and_moved_samples_are_whole(cluster: &Cluster, release: &RecordedRelease) {
    assert_lines_and_backup_are_whole(cluster).await;
    assert_export_is_restored(cluster, release).await;

    let client = cluster.client_builder().connect().await.expect("connects");
    assert_samples_are_whole(&client, "/samples@v1", release).await;
}

/// Reads `directory` as a dataset, and compares each sample with the list.
async fn assert_samples_are_whole(client: &Client, directory: &str, release: &RecordedRelease) {
    let listed: Vec<_> = release.lines_below(directory).collect();
    let data = client.dataset(Source::files(directory)).await.expect("opens");
    let batches: Vec<_> = data.batches(&Sampler::shuffled(&data, 1), 2).try_collect().await.expect("reads");
    let samples: Vec<_> = batches.iter().flatten().collect();
    assert_eq!((samples.len(), listed.len()), (5, 5));
    for sample in samples {
        let line = listed[sample.index()];
        assert!(line.ends_with(&format!(" {:08x}", crc32c::crc32c(sample.bytes()))), "{line}");
    }
}

/// Two Rust programs of the release have read `/samples` into their default cache.
async fn assert_machine_cache_has_the_samples(cluster: &Cluster, release: &RecordedRelease) {
    let mut caches = std::fs::read_dir(cluster.dir().join("machine-cache")).expect("lists");
    let dir = caches.next().expect("a cache").expect("lists").path();
    // The release had a limit of 16 MiB.
    let cache = Cache::builder(dir).max_bytes(1 << 30).shared();
    let client = cluster.client_builder().cache(cache).connect().await.expect("connects");
    assert_samples_are_whole(&client, "/samples", release).await;

    let stats = client.cache_stats().expect("a cache");
    // `misses` depends on timing: it also counts a read that waits for the shared pages.
    assert!(stats.storage_bytes == 0 && stats.cache_bytes + stats.sibling_bytes >= 1_500_000, "{stats:?}");
}

/// The release has exported `/exported@v1`, and has received that as `/received@v1`.
async fn assert_export_is_restored(cluster: &Cluster, release: &RecordedRelease) {
    let original = std::fs::read(cluster.dir().join("export.json")).expect("reads");
    let original: Value = serde_json::from_slice(&original).expect("JSON");
    let report = json(cluster.command(["sync"]).arg(cluster.dir().join("export")).arg("//restored@v1"));
    assert!(report["digest"] == original["digest"] && report["shared_files"] == 0, "{report}");
    let snapshot = &json(&mut cluster.command(["snapshot", "ls", "/restored"]))["snapshots"][0];
    assert_eq!(snapshot["message"], "for the vault");

    let client = cluster.client_builder().connect().await.expect("connects");
    // Only root restores owners.
    let owner = format!(" {}:{} ", geteuid().as_raw(), getegid().as_raw());
    let restored = |line: &str| line.replace("/exported@", "/restored@").replace(" 0:0 ", &owner) + "\n";
    let expected: String = release.lines_below("/exported@v1").map(restored).collect();
    assert_eq!(list_below(&client, "/restored@v1").await, expected);

    for path in ["/restored@v1", "/received@v1"] {
        assert_eq!(json(&mut cluster.command(["snapshot", "digest", "--verify", path]))["digest"], original["digest"]);
        // States of samplers on the original resume by this id.
        let originals = client.snapshot_originals(path.as_bytes()).await.expect("reads");
        assert_eq!(json!(originals), json!([original["id"]]), "{path}");
    }
}

/// What releases have from 0.5 on.
async fn assert_lines_and_backup_are_whole(cluster: &Cluster) {
    assert_index_and_object_are_whole(cluster);
    let status = cluster.status();
    assert!(status["repair_rate"] == 50 << 20 && status["backup"].is_object(), "{status}");

    let client = cluster.client_builder().connect().await.expect("connects");
    let lines = client.dataset(Source::lines("/text@v1")).await.expect("opens");
    let files = client.dataset(Source::files("/text@v1")).await.expect("opens");
    let last = client.read_file("/text/2.jsonl").await.expect("reads");
    assert!(files.get(2).await.expect("reads").bytes() == &last);
    assert_eq!(lines.len(), 12);
    assert!(lines.get(8).await.expect("reads").bytes() == &last[..100_002]);
}

/// What releases have from 0.4 on.
fn assert_index_and_object_are_whole(cluster: &Cluster) {
    let snapshot = &json(&mut cluster.command(["snapshot", "ls", "/indexed"]))["snapshots"][0];
    assert!(snapshot["protected"] == true && snapshot["message"] == "with an index", "{snapshot}");
    let index = json(&mut cluster.command(["snapshot", "index", "/indexed@v1"]));
    assert_eq!(index.get("index_bytes"), Some(&Value::Null), "the old index counts, so none is built: {index}");
    let quota = &json(&mut cluster.command(["quota", "ls"]))[0];
    assert!(quota["path"] == "/indexed" && quota["quota_snapshot_bytes"] == 2 << 20, "{quota}");
    cluster.torchfs(["quota", "rm", "/indexed"]).ok();
    assert_team_is_whole(cluster);

    let gateway = GatewayProcess::start(cluster, &mut cluster.command(["s3", "/buckets"]));
    let answer = run(gateway.curl("GET", "/b/below/object").arg("--include")).ok();
    let etag = format!("etag: {}", std::fs::read_to_string(cluster.dir().join("etag")).expect("reads"));
    for line in ["content-type: text/csv", "x-amz-meta-split: train", &etag, "a,b200"] {
        assert!(answer.lines().any(|found| found == line), "{line} is not in {answer}");
    }
}

fn json(command: &mut Command) -> Value {
    serde_json::from_str(&run(command.arg("--json")).ok()).expect("JSON")
}

/// The quota, the snapshot and the token that releases have from 0.3 on.
fn assert_team_is_whole(cluster: &Cluster) {
    let list = |what: &str| json(&mut cluster.command([what, "ls"]));
    let mut quota = json!({"path": "/team", "bytes": 3018, "files": 2, "quota_bytes": 1 << 20, "quota_files": 10});
    let snapshot = &json(&mut cluster.command(["snapshot", "ls", "/team"]))["snapshots"][0];
    (quota["bytes_in_snapshots"], quota["quota_snapshot_bytes"]) = (snapshot["added_bytes"].clone(), Value::Null);
    assert_eq!(list("quota"), json!([quota]));
    assert!(snapshot["path"] == "/team@v1" && snapshot["state"] == "ready" && snapshot["files"] == 3, "{snapshot}");
    cluster.torchfs(["rm", "/team@v1/kept"]).failed_with(exit::PERMISSION);
    let tokens = list("token");
    let team = tokens["tokens"].as_array().expect("a list").iter().find(|token| token["name"] == "team");
    let scope = team.expect("the token is there")["scope"].as_array().expect("a list");
    let mut scope: Vec<_> = scope.iter().map(|part| (part["path"].as_str(), part["writable"].as_bool())).collect();
    scope.sort_unstable();
    assert_eq!(scope, [(Some("/data"), Some(false)), (Some("/team"), Some(true))]);
}

fn assert_group_cache_has_its_shards(cluster: &Cluster) {
    let agent_dir = tempfile::tempdir_in("/tmp").expect("a directory");
    let in_group = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env("TORCHFS_AGENT_DIR", agent_dir.path()).env("TORCHFS_CACHE_GROUP", "job");
        command.env("TORCHFS_CACHE_DIR", cluster.dir().join("group-cache"));
        command
    };
    json(&mut in_group(&["agent", "start", "--idle", "1m"]));
    let stats = json(&mut in_group(&["stats", "torchfs://"]));
    run(&mut in_group(&["agent", "stop"])).ok();
    assert!(stats["cache_group"]["held_bytes"].as_u64() >= Some(200_000), "{stats}");
}

/// `origin_addr` is where the release has imported its lazy file from. Each has its own, because tests run beside each other.
async fn assert_release_with_origin_is_whole(release: &RecordedRelease, origin_addr: &str) -> Cluster {
    let mut cluster = cluster(release.archive);
    let mut origin = script("origin.py").arg(origin_addr).stdout(Stdio::piped()).spawn().expect("starts");
    let listens = origin.stdout.as_mut().expect("a pipe").read_exact(&mut [0]);
    let lazy = cluster.torchfs(["cat", "/lazy/object"]);
    origin.kill().and_then(|()| origin.wait()).expect("ends");
    listens.expect("the origin prints its URL");
    assert_eq!(lazy.ok(), "at its origin");
    cluster.torchfs(["rm", "-r", "/lazy"]).ok();

    assert_release_is_whole(&mut cluster, release).await;
    let policy = cluster.torchfs(["policy", "get", "/queued"]).ok();
    assert!(policy.contains("write-back is on"), "{policy}");
    cluster
}

async fn assert_release_is_whole(cluster: &mut Cluster, release: &RecordedRelease) {
    assert_whole(cluster, release.listing, "mount-cache", release.unsaved_name).await;

    let output = |args: &[&str]| cluster.torchfs(args).ok();
    assert!(output(&["stat", "--json", "/wide/below"]).contains("\"2+2\""));
    let policy = output(&["policy", "get", "/kept/below"]);
    assert!(policy.contains("2+1") && policy.contains("3650"), "{policy}");
    for (path, content) in [("/kept/below/replaced", "the first version"), ("/kept/below/deleted", "a deleted file")] {
        output(&["undelete", path]);
        assert_eq!(output(&["cat", path]), content);
    }
}

#[test]
#[ignore = "long tier"]
fn the_caches_before_0_7_have_their_pins() {
    if !fuse_or_skip() {
        return;
    }
    for release in [RELEASE_0_1, RELEASE_0_2, RELEASE_0_3, RELEASE_0_4, RELEASE_0_5, RELEASE_0_6] {
        let cluster = cluster(release.archive);
        assert_images_are_pinned(&cluster, &Mount::start(&cluster, "mount"));
    }
}

#[test]
#[ignore = "long tier"]
fn the_caches_of_0_7_have_their_files_and_pins() {
    if !fuse_or_skip() {
        return;
    }
    let cluster = cluster(RELEASE_0_7.archive);
    let mount = Mount::start(&cluster, "mount");
    assert_read_from_cache(&mount, RELEASE_0_7.listing, 68);
    assert_images_are_pinned(&cluster, &mount);

    let in_segment: Vec<_> = RELEASE_0_7.lines_below("/indexed").collect();
    assert_read_from_cache(&Mount::start(&cluster, "segment"), &in_segment.join("\n"), 3);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn an_index_of_0_4_has_no_attributes_and_still_serves_orders() {
    let (cluster, cache) = (cluster(RELEASE_0_4.archive), tempfile::tempdir().expect("a directory"));
    let client = cluster.client_builder().cache(Cache::builder(cache.path())).connect().await.expect("connects");
    let frozen = client.open_frozen(b"/indexed@v1", None).await.expect("opens").expect("a snapshot");
    assert!(matches!(frozen.summary(), Some(Ok(_))));
    let paths: Vec<String> = (0..3).map(|number| format!("/indexed@v1/{number}")).collect();
    for order in [EpochOrder::indices(0, "/indexed@v1", vec![0, 1, 2]), EpochOrder::paths(1, paths.clone())] {
        assert_eq!(client.announce(order).await.expect("announces").entries, 3);
        for path in &paths {
            let live = client.read_file(path.replace("@v1", "")).await.expect("reads");
            assert_eq!(client.read_file(path).await.expect("reads"), live);
        }
    }
}

fn assert_read_from_cache(mount: &Mount, listing: &str, cached_files: u64) {
    for (path, attributes) in listing.lines().filter_map(|line| line[1..].split_once(": File ")) {
        let content = std::fs::read(mount.join(path)).expect("reads");
        assert!(attributes.contains(&format!(" {:08x}", crc32c::crc32c(&content))), "{path}");
    }
    let cache = &mount.stats()["cache"];
    assert_eq!((cache["files"].as_u64(), cache["storage_bytes"].as_u64()), (Some(cached_files), Some(0)), "{cache}");
}

fn assert_images_are_pinned(cluster: &Cluster, mount: &Mount) {
    wait_until("the pin covers the images", || {
        let pins = run(cluster.command(["pin", "--list", "--json"]).arg(mount.path())).ok();
        let pins: Value = serde_json::from_str(&pins).expect("JSON");
        pins[0]["path"].as_str().is_some_and(|path| path.ends_with("data/images")) && pins[0]["cached_files"] == 11
    });
}

#[test]
#[ignore = "long tier"]
fn the_json_fields_of_the_release_are_there() {
    if fuse_or_skip() {
        run(script("json_fields.py").arg(binary()).arg("ced2baa1/json.txt")).ok();
    }
}

/// Writes and reads files one after the other until it is dropped.
struct BusyClient {
    stop: Arc<AtomicBool>,
    task: tokio::task::JoinHandle<u32>,
}

impl BusyClient {
    fn start(client: Client) -> BusyClient {
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = stop.clone();
        let task = tokio::spawn(async move {
            let mut written = 0;
            while !is_stopped.load(Ordering::Relaxed) {
                client.write_file(&format!("/scratch/busy-{written}"), format!("{written}")).await.expect("writes");
                let earlier = written / 2;
                let content = client.read_file(&format!("/scratch/busy-{earlier}")).await.expect("reads");
                assert_eq!(content, earlier.to_string());
                written += 1;
            }
            written
        });
        BusyClient { stop, task }
    }

    /// Returns the number of written files.
    async fn stop(self) -> u32 {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.expect("every operation succeeded")
    }
}

/// Restarts a node without its last arguments, `--format-level N`.
fn upgrade_metadata_node(cluster: &mut Cluster, number: usize) {
    cluster.kill_meta(number);
    let mut args = cluster.meta_args(number);
    args.truncate(args.len() - 2);
    cluster.start_meta_with(number, &args);
    wait_until("the metadata node is back", || {
        let status = cluster.status();
        let metas = status["metas"].as_array().cloned().unwrap_or_default();
        eprintln!("{metas:?}");
        metas.len() == 3 && metas.iter().all(|meta| meta["state"] == "leader" || meta["state"] == "follower")
    });
}

/// The order of docs/operations/upgrading.md. Until the last metadata node is upgraded, the cluster has the level of 0.7.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_running_cluster_is_upgraded_node_by_node() {
    let meta_args = vec!["--format-level".to_owned(), ROLLBACK_LEVEL.to_string()];
    let mut cluster = Cluster::start_with(ClusterOptions { meta_args, ..options(LEVEL_6) });
    let client = cluster.client_builder().connect().await.expect("connects");
    let expected = list_tree(&client).await;
    let busy = BusyClient::start(client.clone());

    for number in 0..3 {
        assert_eq!(client.meta().format_level().await.expect("answers"), ROLLBACK_LEVEL);
        upgrade_metadata_node(&mut cluster, number);
    }
    wait_for_latest_level(&client).await;
    for number in 0..4 {
        cluster.kill_store(number);
        cluster.start_store(number);
        cluster.wait_until_up();
    }

    let written = busy.stop().await;
    assert!(written > 0);
    for number in 0..written {
        let path = format!("/scratch/busy-{number}");
        assert_eq!(client.read_file(&path).await.expect("reads"), number.to_string());
        client.unlink(&path).await.expect("removes");
    }
    // The time of the directory has changed.
    let stable = |text: &str| text.lines().filter(|line| !line.starts_with("/scratch: ")).collect::<String>();
    assert_eq!(stable(&list_tree(&client).await), stable(&expected));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_busy_cluster_of_0_2_gets_the_totals_of_a_walk() {
    let cluster = cluster(RELEASE_0_2.archive);
    let client = cluster.client_builder().connect().await.expect("connects");
    let busy = BusyClient::start(client.clone());
    let set_quota = ["quota", "set", "/", "--bytes", "1T"];
    wait_until("all entries are counted", || cluster.torchfs(set_quota).code == Some(0));
    busy.stop().await;

    let root = client.quotas().await.expect("lists").remove(0);
    assert_eq!((root.bytes, root.files), assert_usage_equals_a_walk(&client, b"/").await);
    let entries: Vec<_> = client.walk("/").try_collect().await.expect("walks");
    let mut directories: Vec<InodeId> = Vec::new();
    for entry in entries.iter().filter(|entry| entry.attr.kind == FileKind::Directory) {
        assert_usage_equals_a_walk(&client, entry.path.bytes()).await;
        directories.push(entry.attr.ino);
    }
    let totals = client.namespace().tree_totals(&directories).await.expect("answers");
    assert!(totals.iter().any(Option::is_some), "not every usage was a walk itself");
}
