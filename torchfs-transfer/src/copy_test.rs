//! Tests of copies and syncs inside a cluster, over in-memory stores.

use crate::cluster_walk::ClusterWalker;
use crate::rig_test::{TransferRig, assert_same, bytes, exact, overwrite};
use crate::source_walk::Destination;
use crate::tree_test::create_mixed_tree;
use crate::tree_upload::TreeUpload;
use crate::walk::WalkEvent;
use crate::{Exclusions, SourceLink, SyncOptions, TreeOptions, TreeReport};
use crate::{copy_tree, import_lazy, sync_within_cluster};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::sync::mpsc;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, ErrorKind, RemotePath};
use torchfs_objects::ObjectSource;
use torchfs_objects::testing::MockHub;
use torchfs_protocol::meta::{AttrChange, FileKind, SetTime};

async fn write_all(client: &Client, files: &[(&str, &str)]) {
    for (path, content) in files {
        client.mkdir_all(path.rsplit_once('/').unwrap().0).await.unwrap();
        client.write_file(path, content.as_bytes().to_vec()).await.unwrap();
    }
}

async fn copy(client: &Client, source: &str, target: &str) -> TreeReport {
    let report = Box::pin(copy_tree(client, source, target, exact())).await.unwrap();
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    report
}

/// Copied, unchanged and deleted entries.
async fn sync(client: &Client, options: &SyncOptions) -> (u64, u64, u64) {
    let report = Box::pin(sync_within_cluster(client, "/a", "/x/b", options.clone())).await.unwrap();
    assert!(report.copied.failed.is_empty() && report.not_deleted.is_empty(), "{report:?}");
    (report.copied.files, report.unchanged, report.deleted)
}

async fn stored_bytes(client: &Client) -> u64 {
    client.status().await.unwrap().stored_bytes
}

/// Reads and writes of storage nodes since the last call.
fn data_requests(rig: &TransferRig) -> usize {
    let requests = rig.faults.iter().map(|store| store.take_requests());
    requests.map(|requests| requests.put + requests.get + requests.get_many).sum()
}

#[tokio::test]
async fn a_tree_shares_its_stripes_and_outlives_its_source() {
    let rig = TransferRig::new().await;
    let client = &rig.client;
    client.set_retention("/", Some(Duration::ZERO)).await.unwrap();
    write_all(client, &[("/a/d/e/small", "small"), ("/a/empty", "")]).await;
    client.link("/a/d/e/small", "/a/again").await.unwrap();
    client.symlink("d/e", "/a/link").await.unwrap();
    let sparse = client.create("/a/sparse").await.unwrap();
    sparse.write_at(1 << 20, bytes(1, 5000).into()).await.unwrap();
    sparse.truncate(3 << 20).await.unwrap();
    let (attr, content) = (sparse.close().await.unwrap(), client.read_file("/a/sparse").await.unwrap());
    let (stored, _, options) = (stored_bytes(client).await, data_requests(&rig), exact());

    let report = Box::pin(copy_tree(client, "/a", "/b", options.clone())).await.unwrap();
    assert_eq!((report.files, report.directories, report.others, report.failed.len()), (3, 3, 2, 0));
    assert_eq!((data_requests(&rig), stored_bytes(client).await), (0, stored));
    let progress = &options.progress;
    assert_eq!([progress.bytes.load(Relaxed), progress.bytes_total.load(Relaxed)], [report.bytes; 2]);

    client.write_file("/a/sparse", "").await.unwrap();
    client.remove_all("/a").await.unwrap();
    let copied = client.stat("/b/sparse").await.unwrap();
    assert_eq!((copied.size, copied.allocated, copied.mtime), (attr.size, attr.allocated, attr.mtime));
    assert!(client.read_file("/b/sparse").await.unwrap() == content);
    assert_eq!(client.read_link("/b/link").await.unwrap(), b"d/e");
    assert_eq!(client.read_file("/b/link/small").await.unwrap(), "small");
    assert_eq!(client.stat("/b/again").await.unwrap().nlink, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn every_kind_of_entry_is_copied_exactly() {
    let (rig, local) = (TransferRig::new().await, tempfile::tempdir().unwrap());
    let source = local.path().join("source");
    std::fs::create_dir(&source).unwrap();
    create_mixed_tree(&source);
    // More than a page of a listing.
    (0..1100).for_each(|number| std::fs::write(source.join(format!("many-{number}")), "").unwrap());
    rig.put(&source, "/a").await;
    let stored = stored_bytes(&rig.client).await;
    copy(&rig.client, "/a", "/copy").await;
    let options = SyncOptions { copy: exact(), ..SyncOptions::default() };
    assert!(sync(&rig.client, &options).await.0 > 4000);
    assert_eq!((sync(&rig.client, &options).await.0, stored_bytes(&rig.client).await), (0, stored));
    for (path, back) in [("/copy", local.path().join("copy")), ("/x/b", local.path().join("synced"))] {
        rig.get(path, &back).await;
        assert_same(&source, &back);
    }
}

#[tokio::test]
async fn a_copy_onto_or_into_its_source_is_refused() {
    let client = TransferRig::new().await.client;
    write_all(&client, &[("/a/d/f", "content")]).await;
    client.link("/a/d/f", "/hard").await.unwrap();
    client.symlink("/a/d/f", "/soft").await.unwrap();
    client.symlink("/a/d", "/inside").await.unwrap();
    for (source, target, cause) in [
        ("/a/d/f", "/hard", "same file"),
        ("/a/d/f", "/soft", "same file"),
        ("/soft", "/a/d/f", "same file"),
        ("/a", "/a/d/..", "same directory"),
        ("/a", "/inside/new", "into itself"),
        ("/", "/new", "into itself"),
        ("/a", "/hard", "not a directory"),
        ("/hard", "/a", "a directory with this name"),
    ] {
        let error = Box::pin(copy_tree(&client, source, target, exact())).await.unwrap_err();
        assert!(error.to_string().contains(cause), "{source} to {target}: {error}");
    }
    for (source, target) in [("/a", "/a"), ("/a", "/inside/new/below"), ("/a/d", "/a"), ("/", "/new")] {
        let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
        let error = Box::pin(sync_within_cluster(&client, source, target, options)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{source} to {target}");
    }
    assert_eq!((client.list("/").await.unwrap().len(), client.list("/a/d").await.unwrap().len()), (4, 1));
}

#[tokio::test]
async fn a_link_is_followed_only_on_request_and_never_replaces_its_file() {
    let client = TransferRig::new().await.client;
    write_all(&client, &[("/d/f", "content")]).await;
    client.symlink("/d/f", "/link").await.unwrap();
    for _ in ["creates", "replaces"] {
        copy(&client, "/link", "/copy").await;
        assert_eq!(client.read_link("/copy").await.unwrap(), b"/d/f");
    }
    let options = TreeOptions { source_link: SourceLink::Follow, ..exact() };
    Box::pin(copy_tree(&client, "/link", "/file", options)).await.unwrap();
    assert_eq!(client.lstat("/file").await.unwrap().kind, FileKind::File);
    assert_eq!(client.read_file("/file").await.unwrap(), "content");
}

#[tokio::test]
async fn a_file_that_changes_after_its_listing_is_copied_in_its_new_version() {
    let client = TransferRig::new().await.client;
    client.set_retention("/", Some(Duration::ZERO)).await.unwrap();
    write_all(&client, &[("/a/new", "old"), ("/a/replaces", "old"), ("/b/replaces", "other")]).await;
    let mut stored = 0;
    let change = async {
        overwrite(&client, "/a/new", "changed").await;
        overwrite(&client, "/a/replaces", "changed").await;
        stored = stored_bytes(&client).await;
    };
    let report = copy_around(&client, Box::pin(change)).await;
    assert_eq!((report.files, report.bytes, report.failed.len()), (2, 14, 0));
    for path in ["/b/new", "/b/replaces"] {
        assert_eq!(client.read_file(path).await.unwrap(), "changed");
    }
    assert!(stored_bytes(&client).await <= stored);
}

/// Copies `/a` to `/b`, with a change between the listing and the commits.
async fn copy_around(client: &Client, change: impl Future<Output = ()>) -> TreeReport {
    let (root, exclusions, (sender, found)) = (RemotePath::new(b"/a"), Exclusions::default(), mpsc::channel(64));
    let destination = Destination::find(client.namespace(), b"/b", true).await.unwrap();
    let walker = ClusterWalker::new(client, &root, &exclusions, sender);
    Box::pin(walker.walk(client.stat("/a").await.unwrap(), destination.name.clone())).await.unwrap();
    change.await;
    let upload = TreeUpload::new(client, Profile::DEFAULT, None, &destination, TreeOptions::default());
    Box::pin(upload.run(found)).await.unwrap()
}

#[tokio::test]
async fn a_copy_onto_another_name_of_its_source_undoes_no_change() {
    let client = TransferRig::new().await.client;
    write_all(&client, &[("/a/log", "old"), ("/b/other", "")]).await;
    client.link("/a/log", "/b/log").await.unwrap();
    let report = copy_around(&client, Box::pin(write_all(&client, &[("/a/log", "changed")]))).await;
    assert!(report.failed.is_empty(), "{:?}", report.failed);
    assert_eq!(client.read_file("/a/log").await.unwrap(), "changed");
}

#[tokio::test]
async fn a_removed_file_that_has_lost_its_stripes_is_not_copied() {
    let client = TransferRig::new().await.client;
    client.set_retention("/", Some(Duration::ZERO)).await.unwrap();
    write_all(&client, &[("/a/f", "old"), ("/b/f", "kept")]).await;
    let remove = async {
        overwrite(&client, "/a/f", "").await;
        client.unlink("/a/f").await.unwrap();
    };
    let report = copy_around(&client, Box::pin(remove)).await;
    assert_eq!(report.failed.iter().map(|(_, error)| error.kind()).collect::<Vec<_>>(), [ErrorKind::NotFound]);
    assert_eq!(client.read_file("/b/f").await.unwrap(), "kept");
}

/// A sync must not delete the copies of entries that it has not seen.
#[tokio::test]
async fn each_directory_ends_once_also_if_it_is_removed_during_the_walk() {
    let client = TransferRig::new().await.client;
    write_all(&client, &[("/a/1/gone/f", ""), ("/a/2/f", "")]).await;
    let (root, exclusions, (sender, mut found)) = (RemotePath::new(b"/a"), Exclusions::default(), mpsc::channel(1));
    let name = Destination::find(client.namespace(), b"/b", true).await.unwrap().name;
    let walk = ClusterWalker::new(&client, &root, &exclusions, sender).walk(client.stat("/a").await.unwrap(), name);
    let receive = async {
        let mut ended = Vec::new();
        while let Some(event) = found.recv().await {
            match event {
                WalkEvent::Entry(entry) if entry.path == Path::new("/a/1/gone") => {
                    client.remove_all("/a/1/gone").await.unwrap();
                }
                WalkEvent::DirectoryEnd { slot, .. } => ended.push(slot),
                _ => {}
            }
        }
        ended
    };
    let (walked, ended) = tokio::join!(Box::pin(walk), Box::pin(receive));
    walked.unwrap();
    assert_eq!(ended, [0, 1, 2, 4, 3]);
}

#[tokio::test]
async fn a_sync_shares_what_has_changed() {
    let rig = TransferRig::new().await;
    let client = &rig.client;
    write_all(client, &[("/a/d/1", "one"), ("/a/d/2", "two"), ("/a/e/3", "three"), ("/a/tmp/4", "")]).await;
    let exclusions = Exclusions::new(["/tmp"]).unwrap();
    let options = SyncOptions { is_delete: true, exclusions, ..SyncOptions::default() };
    assert_eq!(sync(client, &SyncOptions { is_dry_run: true, ..options.clone() }).await, (3, 0, 0));
    assert!(client.list("/x").await.is_err());
    let (stored, _) = (stored_bytes(client).await, data_requests(&rig));
    assert_eq!(sync(client, &options).await, (3, 0, 0));
    let by_content = SyncOptions { is_checksum: true, ..options.clone() };
    assert_eq!(sync(client, &by_content).await, (0, 3, 0));
    assert_eq!((data_requests(&rig), stored_bytes(client).await), (0, stored));

    let mtime = Some(SetTime::At(client.stat("/a/d/1").await.unwrap().mtime));
    write_all(client, &[("/a/d/1", "ONE"), ("/a/d/2", "longer")]).await;
    client.set_attr("/a/d/1", AttrChange { mtime, ..AttrChange::default() }).await.unwrap();
    client.remove_all("/a/e").await.unwrap();
    assert_eq!(sync(client, &options).await, (1, 1, 2));
    assert_eq!(sync(client, &by_content).await, (1, 1, 0));
    client.remove_all("/a").await.unwrap();
    assert_eq!(client.read_file("/x/b/d/1").await.unwrap(), "ONE");
    assert_eq!(client.list("/x/b").await.unwrap().len(), 1);
}

#[tokio::test]
async fn lazy_files_are_stored_once_for_both_and_fail_by_themselves() {
    let hub = MockHub::start().await;
    let client = TransferRig::with_builder(Client::builder().origin_access(hub.access(hub.address()))).await.client;
    (0..20u64).for_each(|number| hub.put(&number.to_string(), bytes(number, 1000)));
    let objects = ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap();
    Box::pin(import_lazy(&client, &objects, "/a", SyncOptions::default())).await.unwrap();
    client.mkdir_all("/b/7").await.unwrap();
    let report = Box::pin(copy_tree(&client, "/a", "/b", exact())).await.unwrap();
    let failed: Vec<&Path> = report.failed.iter().map(|(path, _)| path.as_path()).collect();
    assert_eq!((report.files, failed), (19, vec![Path::new("/a/7")]));
    let stored = stored_bytes(&client).await;
    for directory in ["/a", "/b"] {
        let file = client.content().open(client.stat(format!("{directory}/3")).await.unwrap().ino).await.unwrap();
        assert_eq!(file.origin_bytes(), 0);
        assert!(client.read_file(format!("{directory}/3")).await.unwrap() == bytes(3, 1000));
    }
    copy(&client, "/a", "/c").await;
    assert_eq!(stored_bytes(&client).await, stored);
}
