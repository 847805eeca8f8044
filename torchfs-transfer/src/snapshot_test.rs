//! Tests of comparisons and restorations of snapshots, and of copies around them, over in-memory stores.

use crate::rig_test::{TransferRig, bytes, create_scope, exact, overwrite};
use crate::sharing::{shared_file, shared_range};
use crate::{CompactOptions, Progress, RestoreOptions, SyncOptions, SyncReport};
use crate::{choose_restore_target, compact_tree, copy_tree, diff_trees, restore_snapshot};
use crate::{sync_from_cluster, sync_from_objects, sync_to_cluster, sync_within_cluster};
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::client::UploadOptions;
use torchfs_core::{Client, ErrorKind, RemotePath};
use torchfs_meta::kv::{Durability, WriteBatch};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_objects::ObjectSource;
use torchfs_objects::testing::MockHub;
use torchfs_protocol::meta::{AttrChange, Quota, SetTime, Timestamp, XattrMode, XattrName};
use torchfs_protocol::shard::memory::MemoryStores;

const TIME: Timestamp = Timestamp { seconds: 1_000_000, nanos: 0 };

/// All files get one time, so that only their bytes tell them apart.
async fn write_all(client: &Client, files: &[(&str, &str)]) {
    for (path, content) in files {
        client.mkdir_all(path.rsplit_once('/').unwrap().0).await.unwrap();
        client.write_file(path, content.as_bytes().to_vec()).await.unwrap();
        set_time(client, path, TIME).await;
    }
}

async fn set_time(client: &Client, path: &str, time: Timestamp) {
    client.set_attr(path, AttrChange { mtime: Some(SetTime::At(time)), ..AttrChange::default() }).await.unwrap();
}

async fn set_label(client: &Client, path: &str, value: &str) {
    let (ino, name) = (client.stat(path).await.unwrap().ino, XattrName::new("user.label").unwrap());
    client.meta().set_xattr(ino, name, value.as_bytes().to_vec(), XattrMode::Either).await.unwrap();
}

async fn diff(client: &Client, old: &str, new: &str) -> String {
    let (mut diff, mut lines) = (diff_trees(client, old, new, Arc::default()).await.unwrap(), Vec::new());
    while let Some(change) = diff.next_change().await.unwrap() {
        lines.push(format!("{:?} {}", change.kind, change.path.display()));
    }
    lines.join(", ")
}

async fn restore(client: &Client, snapshot: &str, target: &str, is_dry_run: bool) -> SyncReport {
    let options = RestoreOptions { is_dry_run, ..RestoreOptions::default() };
    let report = Box::pin(restore_snapshot(client, snapshot, target, options)).await.unwrap();
    assert!(report.copied.failed.is_empty() && report.not_deleted.is_empty(), "{report:?}");
    report
}

async fn names(client: &Client, path: &str) -> String {
    let names: Vec<String> = client.list(path).await.unwrap().iter().map(|entry| entry.name.to_string()).collect();
    names.join(" ")
}

/// Makes `/data@v1`, and then changes `/data` in every way. Returns the differences.
async fn snapshot_and_change(client: &Client) -> &'static str {
    for name in ["a/x/gone", "a.b/bytes", "label", "longer", "mode", "rewritten", "same", "time", "type"] {
        write_all(client, &[(format!("/data/{name}").as_str(), "old")]).await;
    }
    set_label(client, "/data/label", "cat").await;
    client.link("/data/same", "/data/second").await.unwrap();
    client.symlink("same", "/data/link").await.unwrap();
    client.create_snapshot("/data", "v1").await.unwrap();

    client.remove_all("/data/a/x").await.unwrap();
    for path in ["/data/link", "/data/type"] {
        client.unlink(path).await.unwrap();
    }
    client.symlink("mode", "/data/link").await.unwrap();
    write_all(client, &[("/data/a.b/bytes", "new"), ("/data/longer", "longer"), ("/data/rewritten", "old")]).await;
    write_all(client, &[("/data/type/new", "new")]).await;
    set_label(client, "/data/label", "dog").await;
    client.set_attr("/data/mode", AttrChange { mode: Some(0o600), ..AttrChange::default() }).await.unwrap();
    set_time(client, "/data/time", Timestamp { seconds: 5, nanos: 0 }).await;
    "Attributes label, Content link, Content longer, Attributes mode, Attributes time, Type type, Removed a/x, \
     Removed a/x/gone, Content a.b/bytes, Added type/new"
}

#[tokio::test]
async fn a_diff_finds_each_kind_of_change_in_a_live_tree_and_in_a_snapshot() {
    let client = TransferRig::new().await.client;
    let changes = snapshot_and_change(&client).await;
    assert_eq!(diff(&client, "/data@v1", "/data").await, changes);
    client.create_snapshot("/data", "v2").await.unwrap();
    assert_eq!(diff(&client, "/data@v1", "/data@v2").await, changes);
    assert_eq!(diff(&client, "/data@v2/a", "/data@v1/a").await, "Added x, Added x/gone");
    let refused = diff_trees(&client, "/data@v1", "/data/same", Arc::default()).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::NotDirectory);
}

#[tokio::test]
async fn shared_bytes_are_neither_read_nor_stored_again() {
    let rig = TransferRig::new().await;
    let client = &rig.client;
    write_all(client, &[("/data/a", "one"), ("/data/d/b", "two")]).await;
    client.create_snapshot("/data", "v1").await.unwrap();
    let (stored, _) = (client.status().await.unwrap().stored_bytes, rig.reads());
    assert_eq!(restore(client, "/data@v1", "/data", false).await.unchanged, 2);
    assert_eq!(restore(client, "/data@v1", "/clones/1", false).await.copied.files, 2);
    client.create_snapshot("/clones/1", "v1").await.unwrap();
    for other in ["/data", "/data@v1", "/clones/1", "/clones/1@v1"] {
        assert_eq!(diff(client, "/data@v1", other).await, "", "{other}");
    }
    assert_eq!((rig.reads(), client.status().await.unwrap().stored_bytes), (0, stored));
    write_all(client, &[("/clones/1/a", "own")]).await;
    assert_eq!(diff(client, "/data@v1", "/clones/1").await, "Content a");
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_diff_passes_pages_groups_and_pieces() {
    let (rig, local) = (TransferRig::new().await, tempfile::tempdir().unwrap());
    let mut large = bytes(1, 9 << 20);
    (0..1500).for_each(|number| std::fs::write(local.path().join(format!("{number:04}")), "old").unwrap());
    std::fs::write(local.path().join("large"), &large).unwrap();
    rig.put(local.path(), "/a").await;
    large[(9 << 20) - 1] ^= 1;
    std::fs::write(local.path().join("large"), &large).unwrap();
    std::fs::write(local.path().join("1400"), "new").unwrap();
    std::fs::remove_file(local.path().join("0007")).unwrap();
    rig.put(local.path(), "/b").await;
    assert_eq!(diff(&rig.client, "/a", "/b").await, "Removed 0007, Content 1400, Content large");
}

#[tokio::test]
async fn a_restoration_makes_the_tree_equal_and_keeps_what_it_replaces() {
    let client = TransferRig::new().await.client;
    let changes = snapshot_and_change(&client).await;
    assert!(!restore(&client, "/data@v1", "/data", true).await.planned.is_empty());
    assert_eq!(diff(&client, "/data@v1", "/data").await, changes, "a dry run changes nothing");
    write_all(&client, &[("/data/extra", "extra")]).await;
    client.unlink("/data/second").await.unwrap();

    for target in ["/data", "/clone"] {
        let counts = |SyncReport { copied, unchanged, updated, deleted, .. }: SyncReport| {
            [copied.files, copied.directories, copied.others, copied.bytes, unchanged, updated, deleted]
        };
        let planned = counts(restore(&client, "/data@v1", target, true).await);
        assert_eq!(counts(restore(&client, "/data@v1", target, false).await), planned, "{target}");
    }
    assert_eq!(diff(&client, "/data@v1", "/data").await, "");
    assert_eq!(client.read_file("/data/a.b/bytes").await.unwrap(), "old");
    assert_eq!(client.stat("/data/second").await.unwrap().nlink, 2);
    let again = restore(&client, "/data@v1", "/data", false).await;
    assert_eq!((again.copied.files, again.copied.others, again.updated, again.deleted), (0, 0, 0, 0));
    for (path, content) in [("/data/extra", "extra"), ("/data/a.b/bytes", "new")] {
        let version = client.versions(path).await.unwrap().pop().unwrap();
        client.restore_version(&version, path).await.unwrap();
        assert_eq!(client.read_file(path).await.unwrap(), content);
    }
    for (source, target, kind) in
        [("/data", "/new", ErrorKind::InvalidInput), ("/data@v1/a", "/data@v1/a.b", ErrorKind::ReadOnly)]
    {
        let refused = Box::pin(restore_snapshot(&client, source, target, RestoreOptions::default())).await;
        assert_eq!(refused.unwrap_err().kind(), kind);
    }
}

#[tokio::test]
async fn without_force_only_the_source_loses_entries() {
    let client = TransferRig::new().await.client;
    for source in ["kept", "linked", "moved", "swapped", "gone"] {
        write_all(&client, &[(format!("/{source}/train/f").as_str(), "own")]).await;
        client.create_snapshot(format!("/{source}"), "v1").await.unwrap();
    }
    write_all(&client, &[("/foreign/train/f", "foreign"), ("/other/train/f", "other")]).await;
    client.mkdir("/empty").await.unwrap();
    client.remove_all("/gone").await.unwrap();
    for (from, to) in
        [("/linked", "/a"), ("/moved", "/b"), ("/swapped", "/c"), ("/other", "/swapped"), ("/b/train", "/d")]
    {
        client.rename(from, to).await.unwrap();
    }
    client.remove_all("/kept/train").await.unwrap();
    write_all(&client, &[("/kept/train/new", "new")]).await;
    for (text, link) in [("foreign", "/linked"), ("b", "/moved"), ("../empty", "/b/train")] {
        client.symlink(text, link).await.unwrap();
    }
    // Snapshot, `to`, the target, and the beginning of the refusal.
    for (snapshot, to, path, refusal) in [
        ("/kept@v1", None, "/kept", None),
        ("/kept@v1/train", None, "/kept/train", None),
        ("/kept@v1/train", Some("/kept"), "/kept", Some("is not empty")),
        ("/kept@v1", Some("/empty"), "/empty", None),
        ("/kept@v1", Some("/foreign"), "/foreign", Some("is not empty")),
        ("/gone@v1", None, "/gone", None),
        ("/linked@v1", None, "/foreign", Some("is reached")),
        ("/linked@v1/train", None, "/foreign/train", Some("is reached")),
        ("/linked@v1", Some("/a"), "/a", None),
        ("/moved@v1", None, "/b", None),
        ("/moved@v1/train", None, "/empty", Some("is reached")),
        ("/moved@v1/train", Some("/d"), "/d", None),
        ("/swapped@v1", None, "/swapped", Some("is not empty")),
        ("/swapped@v1/train", None, "/swapped/train", Some("is not empty")),
    ] {
        let (frozen, to) = (RemotePath::new(snapshot.as_bytes()), to.map(|to: &str| RemotePath::new(to.as_bytes())));
        let target = choose_restore_target(&client, &frozen, to.as_ref()).await.unwrap();
        let found = target.refusal.as_deref().map(|text| &text[..refusal.map_or(text.len(), str::len)]);
        assert_eq!((target.path.to_string().as_str(), found), (path, refusal), "{snapshot} to {to:?}");
    }
}

#[tokio::test]
async fn what_fits_its_quota_is_restored_and_synchronized() {
    let (client, local) = (TransferRig::new().await.client, tempfile::tempdir().unwrap());
    // The surplus is so deep that the walk comes to it after the first copy is refused.
    let surplus = format!("/data/work{}", "/z".repeat(40));
    write_all(&client, &[("/data/a", "12345678"), ("/data/b", "1"), ("/data/empty", "")]).await;
    client.mkdir_all(&surplus).await.unwrap();
    client.create_snapshot("/data", "v1").await.unwrap();
    client.set_quota("/data", Quota::new(Some(10), Some(44))).await.unwrap();
    Box::pin(sync_from_cluster(&client, "/data", local.path(), SyncOptions::default())).await.unwrap();
    let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
    for way in ["restore", "within", "up"] {
        client.rename("/data/empty", format!("{surplus}/empty")).await.unwrap();
        let report = match way {
            "restore" => Ok(restore(&client, "/data@v1", "/data", false).await),
            "within" => Box::pin(sync_within_cluster(&client, "/data@v1", "/data", options.clone())).await,
            _ => Box::pin(sync_to_cluster(&client, local.path(), "/data", options.clone())).await,
        };
        let report = report.expect(way);
        assert_eq!([report.copied.files, report.deleted, report.unchanged], [1, 1, 2], "{way}");
        assert_eq!(diff(&client, "/data@v1", "/data").await, "", "{way}");
    }

    // `a` can only grow after `b` has shrunk.
    let damage = [("/data/a", "1"), ("/data/b", "12345678")];
    write_all(&client, &damage).await;
    assert_eq!(restore(&client, "/data@v1", "/data", false).await.copied.files, 2);
    assert_eq!(diff(&client, "/data@v1", "/data").await, "");

    write_all(&client, &damage).await;
    client.set_quota("/data", Quota::new(Some(8), None)).await.unwrap();
    let refused = Box::pin(restore_snapshot(&client, "/data@v1", "/data", RestoreOptions::default())).await;
    assert!(refused.unwrap_err().is_over_quota());
    assert_eq!(client.read_file("/data/a").await.unwrap(), "1", "a snapshot that cannot fit makes no room");
}

#[tokio::test]
async fn a_restoration_reads_no_data() {
    let rig = TransferRig::new().await;
    write_all(&rig.client, &[("/data/changed", "old"), ("/data/rewritten", "old"), ("/data/same", "old")]).await;
    rig.client.create_snapshot("/data", "v1").await.unwrap();
    write_all(&rig.client, &[("/data/changed", "new"), ("/data/rewritten", "old")]).await;
    rig.reads();
    let report = restore(&rig.client, "/data@v1", "/data", false).await;
    assert_eq!((rig.reads(), report.copied.files, report.unchanged), (0, 2, 1));
}

#[tokio::test]
async fn a_repeated_restoration_copies_no_file_into_a_scope() {
    let client = &TransferRig::new().await.client;
    client.mkdir_all("/data/team").await.unwrap();
    let files = ["/data/secret", "/data/team/a", "/data/team/b"].map(|path| (path.into(), "old".into()));
    assert!(client.write_files(files.to_vec(), UploadOptions::default()).await.iter().all(Result::is_ok));
    set_time(client, "/data/team/b", TIME).await;
    client.create_snapshot("/data", "v1").await.unwrap();
    create_scope(client, "/data/team").await;
    client.unlink("/data/team/a").await.unwrap();
    write_all(client, &[("/data/team/b", "new")]).await;

    for expected in [(2, 1), (0, 3)] {
        for is_dry_run in [true, false] {
            let report = restore(client, "/data@v1", "/data", is_dry_run).await;
            assert_eq!((report.copied.files, report.unchanged), expected);
        }
    }
    assert_eq!(client.read_file("/data/team/b").await.unwrap(), "old");
}

#[tokio::test]
async fn the_root_is_restored_around_its_snapshots() {
    let client = TransferRig::new().await.client;
    write_all(&client, &[("/a/f", "old")]).await;
    client.create_snapshot("/", "all").await.unwrap();
    write_all(&client, &[("/a/f", "new"), ("/b/c/f", "later"), ("/b/f", "later")]).await;
    client.create_snapshot("/b/c", "v1").await.unwrap();
    restore(&client, "/@all", "/", false).await;
    assert_eq!((names(&client, "/").await, names(&client, "/b").await), ("@all a b".into(), "c@v1".into()));
    assert_eq!(client.read_file("/a/f").await.unwrap(), "old");
    assert_eq!(diff(&client, "/@all", "/").await, "Added b");
}

#[tokio::test]
async fn copies_leave_out_snapshots_below_their_source() {
    let (rig, local) = (TransferRig::new().await, tempfile::tempdir().unwrap());
    let client = &rig.client;
    write_all(client, &[("/team/data/f", "content")]).await;
    client.create_snapshot("/team/data", "v1").await.unwrap();
    assert_eq!(Box::pin(copy_tree(client, "/team", "/copy", exact())).await.unwrap().files, 1);
    assert_eq!(rig.get("/team", local.path()).await.files, 1);
    assert!(names(client, "/copy").await == "data" && !local.path().join("data@v1").exists());

    // Copies that were made on purpose survive a sync of the directory above.
    assert_eq!(Box::pin(copy_tree(client, "/team/data@v1", "/copy/data@v1", exact())).await.unwrap().files, 1);
    assert_eq!(rig.get("/team/data@v1", &local.path().join("data@v1")).await.files, 1);
    let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
    let within = Box::pin(sync_within_cluster(client, "/team", "/copy", options.clone())).await.unwrap();
    let down = Box::pin(sync_from_cluster(client, "/team", local.path(), options)).await.unwrap();
    assert_eq!([within.unchanged, within.deleted, down.unchanged, down.deleted], [1, 0, 1, 0]);
}

#[tokio::test]
async fn a_sync_never_changes_a_snapshot_in_its_target() {
    let (client, local, hub) = (TransferRig::new().await.client, tempfile::tempdir().unwrap(), MockHub::start().await);
    write_all(&client, &[("/team/a/f", "a"), ("/team/deep/b/f", "b")]).await;
    for path in ["/team/a", "/team/deep/b"] {
        client.create_snapshot(path, "v1").await.unwrap();
    }
    let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
    std::fs::create_dir(local.path().join("a@v1")).unwrap();
    std::fs::write(local.path().join("new"), "new").unwrap();
    let report = Box::pin(sync_to_cluster(&client, local.path(), "/team", options.clone())).await.unwrap();
    let failed: Vec<_> = report.copied.failed.iter().map(|(path, error)| (path.to_str(), error.kind())).collect();
    assert_eq!((failed, report.deleted, report.not_deleted.len()), (vec![(Some("a@v1"), ErrorKind::ReadOnly)], 4, 0));
    assert_eq!(names(&client, "/team").await, "a@v1 deep new");

    hub.put("object", b"object".to_vec());
    let source = ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap();
    let report = Box::pin(sync_from_objects(&client, &source, "/team", options)).await.unwrap().sync;
    assert_eq!((report.deleted, report.not_deleted.len()), (1, 0));
    assert_eq!(client.read_file("/team/deep/b@v1/f").await.unwrap(), "b");
}

#[tokio::test]
async fn a_file_of_several_snapshots_is_compacted_once() {
    let client = TransferRig::new().await.client;
    client.set_retention("/", Some(Duration::ZERO)).await.unwrap();
    client.mkdir("/data").await.unwrap();
    for number in 0..10 {
        client.write_file(format!("/data/{number}"), vec![number; 100_000]).await.unwrap();
    }
    for label in ["v1", "v2"] {
        client.create_snapshot("/data", label).await.unwrap();
    }
    let compact = async || {
        let progress = Progress::default();
        let report = Box::pin(compact_tree(&client, "/", CompactOptions::default(), &progress)).await.unwrap();
        assert!(report.failed.is_empty(), "{report:?}");
        report.moved
    };
    assert_eq!(compact().await, 0, "moving a shared stripe would free nothing");
    for number in 0..10 {
        overwrite(&client, &format!("/data/{number}"), "").await;
    }
    assert_eq!([compact().await, compact().await], [10, 0]);
    assert_eq!(client.read_file("/data@v1/7").await.unwrap(), vec![7_u8; 100_000]);
}

#[tokio::test]
async fn shared_content_has_the_hashes_of_exactly_its_stripes() {
    let client = TransferRig::new().await.client;
    let file = client.create("/f").await.unwrap();
    for (offset, len) in [(0, 3000), (1000, 1000)] {
        file.write_at(offset, bytes(offset, len).into()).await.unwrap();
        file.commit().await.unwrap();
    }
    let content = client.content().open(file.close().await.unwrap().ino).await.unwrap();
    let part = shared_range(content.range(1200..1300).unwrap(), 0).unwrap();
    for shared in [shared_file(&content).unwrap(), part] {
        let mut named: Vec<_> = shared.extents.iter().map(|extent| extent.stripe).collect();
        named.sort_unstable();
        named.dedup();
        assert_eq!(shared.stripes.iter().map(|stripe| stripe.id).collect::<Vec<_>>(), named);
        assert!(shared.stripes.iter().all(|stripe| !stripe.hashes.is_empty()));
    }
}

#[tokio::test]
async fn copies_of_a_snapshot_have_all_its_names() {
    let meta = Arc::new(StandaloneMetaStore::with_nodes(6));
    let client = Client::builder().build_with(meta.clone(), Arc::new(MemoryStores::with_nodes(6))).await.unwrap();
    let staging = format!(".checkpoint-{:032}", 0);
    write_all(&client, &[(&format!("/run/{staging}~/model"), "1"), ("/run/.torchfs-upload-2025.log", "2")]).await;
    client.create_snapshot("/run", "v1").await.unwrap();
    // Only release 0.4 took staging names into snapshots, so the entries lose their `~` in the store.
    for (key, value) in meta.kv().scan(&[0], &[0xff], 1 << 16).unwrap() {
        if key.ends_with(b"0000~") {
            let changes = vec![(key[..key.len() - 1].to_vec(), Some(value)), (key, None)];
            meta.kv().write(WriteBatch { changes }, Durability::Process).unwrap();
        }
    }

    let local = tempfile::tempdir().unwrap();
    for files in [2, 0] {
        assert_eq!(restore(&client, "/run@v1", "/clone", false).await.copied.files, files);
        let synced =
            Box::pin(sync_from_cluster(&client, "/run@v1", local.path(), SyncOptions::default())).await.unwrap();
        assert_eq!((synced.copied.files, synced.copied.failed.len()), (files, 0));
    }
    assert_eq!(diff(&client, "/run@v1", "/clone").await, "");
    assert_eq!(copy_tree(&client, "/run", "/live", exact()).await.unwrap().files, 1);
    assert_eq!(diff(&client, "/run", "/live").await, "");
    assert_eq!(diff(&client, "/run@v1", "/live").await, format!("Removed {staging}, Removed {staging}/model"));
}
