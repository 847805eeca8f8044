//! Tests of snapshots and their digests.

use super::{pattern, write_packed};
use crate::cache::Cache;
use crate::client::{Client, ClientBuilder, DigestOptions, OpenOptions, SnapshotDigest};
use crate::error::{ErrorKind, Result};
use crate::ids::NodeId;
use crate::namespace::UsageCounter;
use bytes::Bytes;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::SystemTime;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::{FeatureOp, IfExists, Name, NewKind, SnapshotOp, SnapshotState};
use torchfs_protocol::settings::LEASE;
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};

/// A cluster in memory. The hooks of a `ClientRig` pass no request for snapshots on.
pub(super) struct SnapshotRig {
    pub meta: Arc<StandaloneMetaStore>,
    pub stores: Arc<MemoryStores>,
    nodes: Vec<Arc<MemoryStore>>,
}

impl SnapshotRig {
    pub async fn client(&self, builder: ClientBuilder) -> Client {
        builder.build_with(self.meta.clone(), self.stores.clone()).await.expect("builds")
    }

    fn stored_bytes(&self) -> u64 {
        self.nodes.iter().map(|node| node.used_bytes()).sum()
    }
}

/// A cluster with `/a/data/labels` and `/a/data/train/0`.
pub(super) async fn start() -> (SnapshotRig, Client) {
    let nodes: Vec<_> = (0..6).map(|_| Arc::new(MemoryStore::default())).collect();
    let stores = Arc::new(MemoryStores::default());
    for (number, node) in (1..).zip(&nodes) {
        stores.insert(NodeId(number), node.clone());
    }
    let rig = SnapshotRig { meta: Arc::new(StandaloneMetaStore::with_nodes(6)), stores, nodes };
    let client = rig.client(Client::builder()).await;
    client.mkdir_all("/a/data/train").await.expect("creates");
    client.write_file("/a/data/labels", "cat dog").await.expect("writes");
    client.write_file("/a/data/train/0", "pixels").await.expect("writes");
    (rig, client)
}

#[track_caller]
fn assert_fails<T: Debug>(result: Result<T>, kind: ErrorKind, text: &str) {
    let error = result.expect_err("fails");
    assert!(error.kind() == kind && error.to_string().contains(text), "{:?}: {error}", error.kind());
}

async fn digest_with(client: &Client, path: &str, options: DigestOptions) -> Result<(SnapshotDigest, Vec<u8>)> {
    let mut manifest = Vec::new();
    let digest = client.snapshot_digest_with(path, options, |_, _| {}, |record| manifest.extend_from_slice(record));
    let digest = digest.await?;
    Ok((digest, manifest))
}

#[tokio::test]
async fn a_snapshot_stores_no_data_and_outlives_its_source() {
    let (rig, client) = start().await;
    let before = rig.stored_bytes();
    let mut states = Vec::new();
    let made = client.create_snapshot_with("a/data/", "v1", |info| states.push(info.state)).await.expect("snapshots");
    assert_eq!((&made.path[..], made.files, made.bytes), (&b"/a/data@v1"[..], 2, 13));
    assert_eq!((states.last(), rig.stored_bytes()), (Some(&SnapshotState::Ready), before));

    client.write_file("/a/data/labels", "cow").await.expect("rewrites");
    client.purge("/a/data").await.expect("removes");
    assert_eq!(client.read_file("/a/data@v1/labels").await.expect("reads"), "cat dog");
    assert_eq!(client.read_file("/a/data@v1/train/0").await.expect("reads"), "pixels");
    assert_eq!(client.snapshot_totals().await.expect("counts").snapshots, 1);

    client.remove_snapshot("/a/data@v1/").await.expect("removes");
    assert_fails(client.stat("/a/data@v1").await, ErrorKind::NotFound, "/a/data@v1");
    assert!(client.snapshots().await.expect("lists").is_empty());
}

#[tokio::test]
async fn each_path_knows_its_snapshot() {
    let (_rig, client) = start().await;
    client.symlink("/a/data", "/link").await.expect("links");
    for (source, label) in [("/a/data", "v2"), ("/link", "v1"), ("/", "all")] {
        client.create_snapshot(source, label).await.expect("snapshots");
    }
    let paths: Vec<Vec<u8>> = client.snapshots().await.expect("lists").into_iter().map(|info| info.path).collect();
    assert_eq!(paths, ["/@all", "/a/data@v1", "/a/data@v2"].map(str::as_bytes));
    for (path, snapshot) in [
        ("/a/data@v1", Some("/a/data@v1")),
        ("/a/data@v1/train/0", Some("/a/data@v1")),
        ("/a/data@v2/train/0", Some("/a/data@v2")),
        ("/@all/a/data/train/", Some("/@all")),
        ("/a/data/train/0", None),
    ] {
        let found = client.snapshot_info(path).await.expect(path).map(|info| info.path);
        assert_eq!(found.as_deref(), snapshot.map(str::as_bytes), "{path}");
    }
}

#[tokio::test]
async fn wrong_requests_name_their_cause() {
    let (_rig, client) = start().await;
    client.create_snapshot("/a/data", "v1").await.expect("snapshots");
    client.symlink("/a/data@v1", "/latest").await.expect("links");
    for (source, label, kind, text) in [
        ("/missing", "v1", ErrorKind::NotFound, "/missing: no such file"),
        ("/a/data/labels", "v1", ErrorKind::NotDirectory, "only a directory"),
        ("/a/data", "a/b", ErrorKind::InvalidInput, "label"),
        ("/a/data", "", ErrorKind::InvalidInput, "label"),
        ("/a/data", "v1", ErrorKind::Exists, "/a/data"),
        ("/a/data@v1", "v2", ErrorKind::InvalidInput, "/a/data@v1"),
    ] {
        assert_fails(client.create_snapshot(source, label).await, kind, text);
    }
    for (path, kind, text) in [
        ("/a/data", ErrorKind::InvalidInput, "not a snapshot"),
        ("/latest/", ErrorKind::InvalidInput, "not a snapshot"),
        ("/a/data@v1/train", ErrorKind::InvalidInput, "part of the snapshot /a/data@v1"),
        ("/a/data@v1/labels", ErrorKind::InvalidInput, "part of the snapshot /a/data@v1"),
        ("/a/data@v2", ErrorKind::NotFound, "no such file"),
    ] {
        assert_fails(client.remove_snapshot(path).await, kind, text);
    }
    assert_fails(client.snapshot_digest("/a/data").await, ErrorKind::InvalidInput, "torchfs snapshot /a/data");
    assert_fails(client.snapshot_digest("/a/data@v1/labels").await, ErrorKind::NotDirectory, "only a directory");
}

#[tokio::test]
async fn changes_of_a_snapshot_fail_at_once() {
    let (rig, client) = start().await;
    client.create_snapshot("/a/data", "v1").await.expect("snapshots");
    let (path, before) = ("/a/data@v1/labels", rig.stored_bytes());
    assert_fails(client.create(path).await, ErrorKind::ReadOnly, path);
    assert_fails(OpenOptions::new().append(true).open(&client, path).await, ErrorKind::ReadOnly, path);
    assert_fails(client.write_file(path, "cow").await, ErrorKind::ReadOnly, path);
    assert_fails(client.create("/a/data@v1/new").await, ErrorKind::ReadOnly, "/a/data@v1/new");
    assert_fails(client.remove_all("/a/data@v1").await, ErrorKind::ReadOnly, "torchfs snapshot rm");
    assert_eq!(rig.stored_bytes(), before);

    assert_fails(client.remove_all("/a").await, ErrorKind::ReadOnly, "data@v1");
    assert_eq!(client.list("/a").await.expect("lists").len(), 1, "all but the snapshot is removed");
    assert_eq!(client.read_file(path).await.expect("reads"), "cat dog");
}

#[tokio::test]
async fn usage_counts_a_snapshot_only_from_inside() {
    let (_rig, client) = start().await;
    let (above, source) = (client.usage("/a").await.expect("counts"), client.usage("/a/data").await.expect("counts"));
    client.create_snapshot("/a/data", "v1").await.expect("snapshots");
    for (path, usage, lines) in [("/a", above, 5), ("/a/data@v1", source, 4)] {
        assert_eq!(client.usage(path).await.expect("counts"), usage, "{path}");
        let mut counter = UsageCounter::default();
        (counter.max_depth, counter.lists_files) = (9, true);
        let walked = counter.count(client.namespace(), path).await.expect("walks");
        assert_eq!((walked.len(), walked.last().map(|(_, usage)| *usage)), (lines, Some(usage)), "{path}");
    }
}

#[tokio::test]
async fn a_snapshot_wins_over_an_earlier_version_with_its_name() {
    let (_rig, client) = start().await;
    client.remove_all("/a/data/train").await.expect("removes");
    client.mkdir("/a/data/train").await.expect("creates");
    let id = client.versions("/a/data/train").await.expect("lists")[0].id().to_string();
    let path = format!("/a/data/train@{id}");
    assert!(client.named_version(&path).await.expect("finds").is_some());
    client.create_snapshot("/a/data/train", &id).await.expect("snapshots");
    assert_eq!(client.named_version(&path).await.expect("finds"), None);
}

#[tokio::test]
async fn the_client_of_a_subdirectory_has_its_snapshots_inside() {
    let (rig, whole) = start().await;
    let client = rig.client(Client::builder().directory("/a/data")).await;
    let made = client.create_snapshot("/", "v1").await.expect("snapshots");
    assert_eq!(made.path, b"/a/data/@v1");
    assert_eq!(client.read_file("/@v1/labels").await.expect("reads"), "cat dog");

    let inside = rig.client(Client::builder().directory("/a/data/@v1")).await;
    assert_eq!(inside.snapshot_info("/labels").await.expect("finds").map(|info| info.id()), Some(made.id()));
    let digest = inside.snapshot_digest("/").await.expect("hashes").digest;
    assert_eq!(whole.snapshots().await.expect("lists")[0].digest, Some(digest));
    client.remove_snapshot("/@v1").await.expect("removes");
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_has_the_queued_files_and_no_change_of_it_is_queued() {
    let (rig, client) = start().await;
    rig.meta.set_time(SystemTime::now().into());
    client.set_write_back("/a", Some(true)).await.expect("sets");
    client.allow_write_back().await;
    tokio::time::sleep(LEASE).await;
    assert!(client.namespace().has_lease());
    assert_fails(client.stat("/a/data@v1").await, ErrorKind::NotFound, "/a/data@v1");
    client.write_file("/a/data/queued", "new").await.expect("queues");
    assert!(client.write_back_stats().expect("is allowed").queued_changes > 0);

    client.create_snapshot("/a/data", "v1").await.expect("snapshots");
    assert_eq!(client.read_file("/a/data@v1/queued").await.expect("reads"), "new");
    assert_fails(client.write_file("/a/data@v1/other", "new").await, ErrorKind::ReadOnly, "other");
    assert_fails(client.mkdir("/a/data@v1/other").await, ErrorKind::ReadOnly, "other");
    assert_fails(client.unlink("/a/data@v1/labels").await, ErrorKind::ReadOnly, "labels");
    client.sync().await.expect("nothing was refused");
}

#[tokio::test]
async fn a_later_snapshot_hashes_and_fetches_only_the_changed_file() {
    let (rig, writer) = start().await;
    write_packed(&writer, (0..100).map(|number| (format!("/set/{number}"), pattern(number, 1000)))).await;
    writer.create_snapshot("/set", "v1").await.expect("snapshots");
    writer.write_file("/set/7", pattern(1000, 500)).await.expect("rewrites");
    writer.create_snapshot("/set", "v2").await.expect("snapshots");

    let dir = tempfile::tempdir().expect("directory");
    let reader = rig.client(Client::builder().cache(Cache::builder(dir.path()).max_bytes(64 << 20))).await;
    let mut digests = Vec::new();
    for (path, files, bytes) in [("/set@v1", 100, 100_000), ("/set@v2", 1, 500), ("/set@v2", 0, 0)] {
        let digest = writer.snapshot_digest(path).await.expect("hashes");
        assert_eq!((digest.files, digest.files_read, digest.bytes_read), (100, files, bytes), "{path}");
        digests.push(digest.digest);

        let before = reader.cache_stats().expect("a cache").storage_bytes;
        for number in 0..100 {
            reader.read_file(format!("{path}/{number}")).await.expect("reads");
        }
        reader.inner.cache.as_ref().expect("a cache").settle().await;
        assert_eq!(reader.cache_stats().expect("a cache").storage_bytes - before, bytes, "{path}");
    }
    assert!(digests[0] != digests[1] && digests[1] == digests[2]);
}

#[tokio::test]
async fn equal_trees_have_the_digest_of_their_manifest() {
    let (_rig, client) = start().await;
    let small = [("a.b", pattern(1, 10)), ("a/x", pattern(2, 3000)), ("a0", pattern(3, 1))];
    write_packed(&client, small.iter().map(|(name, data)| (format!("/one/{name}"), data.clone()))).await;
    client.mkdir_all("/other/a").await.expect("creates");
    for (name, data) in &small {
        client.write_file(format!("/other/{name}"), data.clone()).await.expect("writes");
    }
    // It needs two reads, and most of it is a hole.
    let mut large = vec![0; 5 << 20];
    large[(4 << 20) - 2..][..4].copy_from_slice(b"edge");
    for root in ["/one", "/other"] {
        let file = client.create(format!("{root}/large")).await.expect("creates");
        file.write_at((4 << 20) - 2, Bytes::from_static(b"edge")).await.expect("writes");
        file.truncate(5 << 20).await.expect("extends");
        file.close().await.expect("commits");
        client.write_file(format!("{root}/empty"), "").await.expect("writes");
        client.symlink("a/x", format!("{root}/link")).await.expect("links");
        let (parent, name) = (client.stat(root).await.expect("exists").ino, Name::new("pipe").expect("a name"));
        client.namespace().create(parent, name, client.new_inode(NewKind::Fifo), IfExists::Fail).await.expect("makes");
    }
    client.link("/one/a0", "/one/same").await.expect("links");
    client.write_file("/other/same", small[2].1.clone()).await.expect("writes");

    let record = |kind: char, bytes: &[u8], path: &str| format!("{kind} {} {path}\0", blake3::hash(bytes));
    let expected = [
        record('d', b"", "a"),
        record('f', &small[0].1, "a.b"),
        record('f', &small[1].1, "a/x"),
        record('f', &small[2].1, "a0"),
        record('f', b"", "empty"),
        record('f', &large, "large"),
        record('l', b"a/x", "link"),
        record('p', b"", "pipe"),
        record('f', &small[2].1, "same"),
    ]
    .concat();
    for root in ["/one", "/other"] {
        client.create_snapshot(root, "v1").await.expect("snapshots");
        let path = format!("{root}@v1");
        let digest = client.snapshot_digest(&path).await.expect("hashes");
        assert_eq!((digest.to_string(), digest.files), (blake3::hash(expected.as_bytes()).to_string(), 8), "{root}");
        let options = DigestOptions { wants_manifest: true, ..DigestOptions::default() };
        let (again, manifest) = digest_with(&client, &path, options).await.expect("walks");
        assert_eq!((again.digest, again.files_read), (digest.digest, 0));
        assert_eq!(String::from_utf8(manifest).expect("is text"), expected);
        assert_eq!(client.snapshot_digest(&path).await.expect("is stored"), again);
    }
    let part = client.snapshot_digest("/one@v1/a").await.expect("hashes");
    assert_eq!(part.digest, *blake3::hash(record('f', &small[1].1, "x").as_bytes()).as_bytes());
}

#[tokio::test]
async fn verification_finds_a_wrong_stored_hash() {
    let (_rig, client) = start().await;
    client.create_snapshot("/a/data", "v1").await.expect("snapshots");
    let options = DigestOptions { verifies: true, ..DigestOptions::default() };
    for _ in 0..2 {
        assert_eq!(digest_with(&client, "/a/data@v1/train", options).await.expect("verifies").0.files_read, 1);
    }
    let ino = client.stat("/a/data@v1/labels").await.expect("exists").ino;
    let op = FeatureOp::Snapshot(SnapshotOp::SetHashes(vec![(ino, [7; 32])]));
    client.meta().apply_for_done(op.into()).await.expect("stores");
    assert_fails(digest_with(&client, "/a/data@v1", options).await, ErrorKind::Corrupt, "labels: has the hash");
}

#[tokio::test]
async fn a_url_means_its_path_in_each_call() {
    for scheme in ["torchfs:///", "torchfs://"] {
        let ((rig, client), url) = (start().await, |path: &str| format!("{scheme}{path}"));
        client.mkdir_all(url("runs/x")).await.expect("creates");
        client.write_file(url("runs/f"), "1").await.expect("writes");
        client.copy_file(url("runs/f"), url("top")).await.expect("copies");
        client.rename(url("top"), url("runs/g")).await.expect("renames");
        let options = crate::UploadOptions { makes_parents: true, ..Default::default() };
        client.upload(url("new/y/z"), options).await.expect("begins").commit().await.expect("commits");
        client.stage_directory(url("staged")).await.expect("stages").publish().await.expect("publishes");
        assert_eq!(client.create_snapshot(url("runs"), "v1").await.expect("freezes").path, b"/runs@v1");
        assert_eq!(client.glob(url("runs@v1/g*")).await.expect("finds")[0].bytes(), b"/runs@v1/g");
        client.remove_snapshot(url("runs@v1")).await.expect("removes");
        client.remove_all(url("a")).await.expect("removes");
        assert_eq!(client.open(url("none")).await.expect_err("is missing").to_string(), "/none: no such file");
        assert_eq!(
            rig.client(Client::builder().directory(url("runs"))).await.read_file("f").await.expect("reads"),
            "1"
        );
        let names: Vec<_> = client.list(url("")).await.expect("lists").iter().map(|it| it.name.to_string()).collect();
        assert_eq!(names, ["new", "runs", "staged"]);
    }
}
