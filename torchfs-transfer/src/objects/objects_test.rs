//! Copies between objects and an in-memory cluster. The quick tier has a mock of the Hub, the long tier real servers.

use crate::rig_test::{TransferRig, bytes};
use crate::{Exclusions, ObjectReport, PlannedAction, SkipReason, SyncOptions, TreeOptions};
use crate::{get_object, get_stream, put_object, put_objects, put_stream, sync_from_objects, sync_to_objects};
use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::testing::{MockHub, ProxyFault, TestProxy, TestServer};
use torchfs_objects::{ObjectInfo, ObjectSource, ObjectTarget};
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{AttrChange, FileKind, SetTime, Timestamp};
use torchfs_protocol::meta::{MetaQuery, MetaStore, QueryReply};

/// Content by relative path.
type Files = BTreeMap<String, Vec<u8>>;

/// Names whose order differs between keys and directories, and sizes on both sides of the limit for packing.
fn sample_files(large_bytes: usize) -> Files {
    let sizes =
        [("a.txt", 10), ("a/b", 2000), ("a/b.d/c", 1), ("a0", 0), ("ä b+%20#?.png", 7), ("z/large", large_bytes)];
    sizes.into_iter().zip(1..).map(|((key, len), seed)| (key.to_owned(), bytes(seed, len))).collect()
}

fn deleting() -> SyncOptions {
    SyncOptions { is_delete: true, ..SyncOptions::default() }
}

/// Copied, unchanged and deleted entries of a run without failures.
#[track_caller]
fn counts(report: Result<ObjectReport>) -> (u64, u64, u64) {
    let report = report.expect("copies").sync;
    assert!(report.copied.failed.is_empty() && report.not_deleted.is_empty(), "{report:?}");
    (report.copied.files, report.unchanged, report.deleted)
}

fn failed_paths(report: &ObjectReport) -> Vec<String> {
    let mut paths: Vec<_> =
        report.sync.copied.failed.iter().map(|(path, _)| path.to_string_lossy().into_owned()).collect();
    paths.sort();
    paths
}

impl TransferRig {
    async fn write_file(&self, path: &str, content: &[u8]) {
        self.client.mkdir_all(Path::new(path).parent().unwrap().to_str().unwrap()).await.unwrap();
        put_stream(&self.client, content, path, 0o644).await.unwrap();
    }

    async fn files_below(&self, top: &str) -> Files {
        let (mut files, mut directories) = (Files::new(), vec![String::new()]);
        while let Some(directory) = directories.pop() {
            for entry in self.client.list(format!("{top}/{directory}")).await.unwrap() {
                let path = format!("{directory}{}", entry.name);
                if entry.attr.kind == FileKind::Directory {
                    directories.push(format!("{path}/"));
                } else {
                    let content = files.entry(path.clone()).or_default();
                    get_stream(&self.client, format!("{top}/{path}"), content).await.unwrap();
                }
            }
        }
        files
    }
}

async fn hub_with(files: &Files) -> MockHub {
    let hub = MockHub::start().await;
    files.iter().for_each(|(key, content)| hub.put(key, content.clone()));
    hub
}

/// The newest commit.
fn source_of(hub: &MockHub) -> ObjectSource {
    ObjectSource::open(&hub.url(), &hub.access(hub.address())).unwrap()
}

#[tokio::test]
async fn a_second_run_copies_only_what_has_changed_on_either_side() {
    let (rig, mut files) = (TransferRig::new().await, sample_files(1_100_000));
    let hub = hub_with(&files).await;
    let sync = async |options| sync_from_objects(&rig.client, &source_of(&hub), "/d/e", options).await;
    assert_eq!(counts(sync(SyncOptions::default()).await), (6, 0, 0));
    assert_eq!(counts(sync(deleting()).await), (0, 6, 0));

    files.insert("a/b".to_owned(), bytes(9, 2000));
    hub.put("a/b", bytes(9, 2000));
    files.remove("a/b.d/c");
    hub.delete("a/b.d/c");
    rig.write_file("/d/e/a.txt", b"same size!").await;
    let kept = sync(SyncOptions::default()).await.unwrap().sync;
    assert_eq!((kept.copied.files, kept.copied.bytes, kept.only_in_target), (2, 2010, 1));
    assert_eq!(counts(sync(deleting()).await), (0, 5, 2));
    assert!(rig.files_below("/d/e").await == files);
}

#[tokio::test]
async fn entries_that_no_key_names_are_deleted_in_several_steps() {
    let files: Files = ["a/3", "b/3"].map(|key| (key.to_owned(), vec![1])).into();
    let (rig, hub) = (TransferRig::new().await, hub_with(&files).await);
    for path in ["a/1", "a/2", "a/4", "b/1", "b/2/x", "b/4", "c"] {
        rig.write_file(&format!("/x/{path}"), b"old").await;
    }
    assert_eq!(counts(sync_from_objects(&rig.client, &source_of(&hub), "/x", deleting()).await), (2, 0, 8));
    assert!(rig.files_below("/x").await == files);
}

#[tokio::test]
async fn a_dry_run_deletes_no_directory_of_excluded_files() {
    let files: Files = ["d/e/a.png", "k"].map(|key| (key.to_owned(), vec![1])).into();
    let (rig, hub) = (TransferRig::new().await, hub_with(&files).await);
    counts(sync_from_objects(&rig.client, &source_of(&hub), "/x", deleting()).await);
    let options = SyncOptions { is_dry_run: true, exclusions: Exclusions::new(["*.png"]).unwrap(), ..deleting() };
    let report = sync_from_objects(&rig.client, &source_of(&hub), "/x", options).await.unwrap().sync;
    assert_eq!((report.deleted, report.planned), (0, Vec::new()));
}

#[tokio::test]
async fn small_objects_share_a_stripe_in_the_order_of_their_keys() {
    let files: Files = (0..200).map(|number| (format!("{number:03}"), bytes(number, 100))).collect();
    let (rig, hub) = (TransferRig::new().await, hub_with(&files).await);
    counts(put_objects(&rig.client, &source_of(&hub), "/d", TreeOptions::default()).await);
    let directory = rig.client.stat("/d").await.unwrap().ino;
    let entries: Vec<_> = rig.client.namespace().list(directory).with_extents().entries().try_collect().await.unwrap();
    let places: Vec<_> =
        entries.iter().map(|entry| (entry.extents[0].stripe, entry.extents[0].stripe_offset)).collect();
    assert_eq!(places, (0..200).map(|number| (places[0].0, number * 100)).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_dry_run_and_excluded_names_change_nothing() {
    let (rig, hub) = (TransferRig::new().await, hub_with(&sample_files(5)).await);
    rig.write_file("/d/own.txt", b"stays").await;
    rig.write_file("/d/extra", b"goes").await;
    let options = SyncOptions { exclusions: Exclusions::new(["*.txt", "a/", "*.png"]).unwrap(), ..deleting() };
    let (source, before) = (source_of(&hub), rig.files_below("/d").await);
    let dry_run = SyncOptions { is_dry_run: true, ..options.clone() };
    let mut planned = sync_from_objects(&rig.client, &source, "/d", dry_run).await.unwrap().sync.planned;
    planned.sort_by(|one, other| one.1.cmp(&other.1));
    let (copy, delete) = (PlannedAction::Copy, PlannedAction::Delete);
    let expected = [(copy, "a0"), (delete, "extra"), (copy, "z"), (copy, "z/large")];
    assert_eq!(planned, expected.map(|(action, path)| (action, PathBuf::from(path))));
    assert_eq!(rig.files_below("/d").await, before);
    assert_eq!(counts(sync_from_objects(&rig.client, &source, "/d", options).await), (2, 0, 1));
    assert!(rig.files_below("/d").await.keys().eq(["a0", "own.txt", "z/large"]));
}

#[tokio::test]
async fn entries_of_another_kind_are_replaced_and_never_followed() {
    let (rig, files) = (TransferRig::new().await, sample_files(5));
    let hub = hub_with(&files).await;
    rig.write_file("/outside/b", b"stays").await;
    rig.write_file("/d/a0/own", b"in the way").await;
    rig.client.symlink("/outside", "/d/a").await.unwrap();
    rig.client.symlink("/outside/b", "/d/a.txt").await.unwrap();
    rig.client.mkdir("/d/z").await.unwrap();
    rig.client.link("/outside/b", "/d/z/large").await.unwrap();
    let source = source_of(&hub);
    let put = put_objects(&rig.client, &source, "/d", TreeOptions::default()).await.unwrap();
    assert_eq!(failed_paths(&put), ["a", "a/b", "a/b.d", "a/b.d/c", "a0"]);
    let kept = sync_from_objects(&rig.client, &source, "/d", SyncOptions::default()).await.unwrap();
    assert_eq!(failed_paths(&kept), ["a0"]);
    assert_eq!(counts(sync_from_objects(&rig.client, &source, "/d", deleting()).await), (1, 5, 2));
    assert_eq!(rig.files_below("/d").await, files);
    assert_eq!(rig.files_below("/outside").await, Files::from([("b".to_owned(), b"stays".to_vec())]));
}

#[tokio::test]
async fn a_dead_link_in_a_list_fails_after_the_others_and_deletes_nothing() {
    let (rig, hub) = (TransferRig::new().await, hub_with(&sample_files(5)).await);
    rig.write_file("/d/dead", b"stays").await;
    let list = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&list, ["z/large", "dead", "a.txt"].map(|path| hub.web_url(path)).join("\n")).unwrap();
    let url = format!("urls://{}", list.path().display()).parse().unwrap();
    let source = ObjectSource::open(&url, &hub.access(hub.address())).unwrap();
    let error = sync_from_objects(&rig.client, &source, "/d", deleting()).await.unwrap_err();
    assert!(error.to_string().contains("dead"), "{error}");
    assert!(rig.files_below("/d").await.keys().eq(["a.txt", "dead", "z/large"]));
}

/// A bucket of a real server behind a proxy, and a cluster.
struct BucketRig {
    rig: TransferRig,
    server: TestServer,
    proxy: TestProxy,
}

impl BucketRig {
    async fn new(server: TestServer) -> Self {
        let proxy = TestProxy::start(server.address()).await;
        let builder = Client::builder().umask(0o022).origin_access(server.access(proxy.address()));
        BucketRig { rig: TransferRig::with_builder(builder).await, proxy, server }
    }

    fn target(&self, prefix: &str) -> ObjectTarget {
        let url = self.server.url(&format!("bucket/{prefix}"));
        ObjectTarget::open(&url, &self.server.access(self.proxy.address())).unwrap()
    }

    async fn fill(&self, prefix: &str, files: &Files) {
        let put = |(key, content): (&String, &Vec<u8>)| {
            let (key, content) = (format!("{prefix}/{key}"), Bytes::from(content.clone()));
            async move { self.server.put_raw("bucket", &key, content).await }
        };
        futures::StreamExt::for_each_concurrent(futures::stream::iter(files), 16, put).await;
    }

    async fn objects_below(&self, prefix: &str) -> Files {
        let (source, mut files) = (self.target(prefix).source().clone(), Files::new());
        for object in source.list().try_collect::<Vec<_>>().await.unwrap() {
            files.insert(object.key.clone(), source.read(&object, 0..object.size).await.unwrap().into());
        }
        files
    }

    async fn import(&self, prefix: &str, options: SyncOptions) -> Result<ObjectReport> {
        sync_from_objects(&self.rig.client, self.target(prefix).source(), format!("/{prefix}"), options).await
    }

    async fn export(&self, directory: &str, prefix: &str, options: SyncOptions) -> Result<ObjectReport> {
        sync_to_objects(&self.rig.client, directory, &self.target(prefix), options).await
    }

    /// Requests that read, write or delete objects since the last call.
    fn transfers(&self) -> usize {
        let requests = self.proxy.requests();
        self.proxy.clear_requests();
        requests.iter().filter(|line| !line.starts_with("HEAD ") && !line.contains("prefix=")).count()
    }

    async fn round_trip_with_faults(&self) {
        let mut files = sample_files(8_500_000);
        self.fill("in", &files).await;
        let throttled = ProxyFault::Status { code: 503, retry_after_seconds: None };
        self.proxy.inject("/in/a/b", 2, throttled);
        self.proxy.inject("/in/z/large", 1, ProxyFault::Cut { body_bytes: 100_000 });
        self.proxy.inject("/out/", 3, ProxyFault::Status { code: 429, retry_after_seconds: Some(0) });
        assert_eq!(counts(self.import("in", deleting()).await), (6, 0, 0));
        assert_eq!(counts(self.export("/in", "out", deleting()).await), (6, 0, 0));
        assert!(self.rig.files_below("/in").await == files && self.objects_below("out").await == files);
        assert!(self.transfers() > 12);
        assert_eq!(counts(self.import("in", deleting()).await), (0, 6, 0));
        assert_eq!(counts(self.export("/in", "out", deleting()).await), (0, 6, 0));
        assert_eq!(counts(self.export("/in", "in", deleting()).await), (0, 6, 0));
        assert_eq!(self.transfers(), 0);

        // The sizes stay, and perhaps the second.
        self.server.put_raw("bucket", "in/a/b", bytes(8, 2000).into()).await;
        assert_eq!(counts(self.import("in", deleting()).await), (1, 5, 0));
        files.insert("a/b".to_owned(), bytes(8, 2000));
        assert!(self.rig.files_below("/in").await == files);
        self.rig.write_file("/in/a/b", &bytes(9, 2000)).await;
        files.insert("a/b".to_owned(), bytes(9, 2000));
        self.rig.client.remove_all("/in/z").await.unwrap();
        files.remove("z/large");
        let dry_run = self.export("/in", "out", SyncOptions { is_dry_run: true, ..deleting() }).await.unwrap();
        assert_eq!(
            dry_run.sync.planned,
            [(PlannedAction::Copy, "a/b".into()), (PlannedAction::Delete, "z/large".into())]
        );
        assert_eq!(counts(self.export("/in", "out", deleting()).await), (1, 4, 1));
        assert!(self.objects_below("out").await == files);
    }

    async fn a_changed_object_is_copied_in_its_new_version(&self) {
        let (client, target) = (&self.rig.client, self.target("one"));
        for size in [100, 1_100_000] {
            self.server.put_raw("bucket", "one/key", bytes(1, size).into()).await;
            let listed: ObjectInfo = target.source().head("key").await.unwrap();
            self.rig.write_file("/one/new", &bytes(2, size + 1)).await;
            get_object(client, "/one/new", &target, "key", TreeOptions::default()).await.unwrap();
            counts(put_object(client, target.source(), listed.clone(), "/one/copy", TreeOptions::default()).await);
            assert!(self.rig.files_below("/one").await["copy"] == bytes(2, size + 1));
            target.delete("key").await.unwrap();
            let gone = put_object(client, target.source(), listed, "/one/gone", TreeOptions::default()).await.unwrap();
            assert_eq!(gone.sync.copied.failed[0].1.kind(), ErrorKind::NotFound);
            assert_eq!(client.stat("/one/gone").await.unwrap_err().kind(), ErrorKind::NotFound);
        }
    }

    async fn an_interrupted_run_or_listing_deletes_nothing(&self) {
        let files: Files = (0..1100).map(|number| (format!("{}/{number}", number % 3), bytes(number, 30))).collect();
        self.fill("many", &files).await;
        self.rig.write_file("/many/0/0-extra", b"only in the cluster").await;
        self.rig.write_file("/few/file", b"the only one").await;
        self.proxy.inject(
            "continuation-token",
            usize::MAX,
            ProxyFault::Status { code: 403, retry_after_seconds: None },
        );
        assert_eq!(self.import("many", deleting()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        assert_eq!(self.export("/few", "many", deleting()).await.unwrap_err().kind(), ErrorKind::PermissionDenied);
        self.proxy.clear_faults();
        let mut partial = self.rig.files_below("/many").await;
        assert!(partial.remove("0/0-extra").is_some() && (900..=1000).contains(&partial.len()));
        assert_eq!(self.import("mistyped", deleting()).await.unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(self.rig.client.stat("/mistyped").await.unwrap_err().kind(), ErrorKind::NotFound);

        // Dropping the future is what Ctrl-C does.
        let options = SyncOptions::default();
        let progress = options.copy.progress.clone();
        let has_begun = async {
            while progress.files_total.load(Relaxed) < 50 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::select! {
            () = has_begun => {}
            done = self.import("many", options) => drop(done.unwrap()),
        }
        let mut partial = self.rig.files_below("/many").await;
        assert!(partial.remove("0/0-extra").is_some() && partial.iter().all(|(key, content)| files[key] == *content));
        let (copied, unchanged, deleted) = counts(self.import("many", deleting()).await);
        assert!(copied + unchanged == 1100 && unchanged >= 900 && deleted == 1);
        assert!(self.rig.files_below("/many").await == files);
    }

    async fn names_that_cannot_be_keys_are_reported(&self) {
        let client = &self.rig.client;
        self.rig.write_file("/odd/good", b"good").await;
        self.rig.write_file("/odd/line\nbreak", b"x").await;
        put_stream(client, &b"x"[..], b"/odd/\xff", 0o644).await.unwrap();
        client.mkdir("/odd/empty").await.unwrap();
        client.symlink("good", "/odd/link").await.unwrap();
        self.rig.write_file("/outside", b"sample").await;
        client.symlink("../outside", "/odd/sample").await.unwrap();
        let report = self.export("/odd", "odd", deleting()).await.unwrap();
        assert_eq!(failed_paths(&report), ["line\nbreak", "sample", "\u{fffd}"]);
        assert_eq!(
            report.skipped,
            [("empty".into(), SkipReason::EmptyDirectory), ("link".into(), SkipReason::SymbolicLink)]
        );
        assert!(self.objects_below("odd").await.keys().eq(["good"]));
    }

    async fn no_copy_changes_an_exported_snapshot(&self) {
        let client = &self.rig.client;
        let keys = ["first/-first", "first/.torchfs-manifest", "first/d/f", "later/.torchfs-manifest", "later/d/f"];
        let exports: Files = keys.map(|key| (key.to_owned(), b"old".to_vec())).into();
        self.fill("vault", &exports).await;
        self.rig.write_file("/other/f", b"new").await;
        client.create_snapshot("/other", "v1").await.unwrap();
        let export = async |prefix: &str, options| {
            crate::export_snapshot(client, "/other@v1", &self.target(prefix), options).await.map(drop)
        };

        for name in ["first", "later"] {
            self.rig.write_file(&format!("/above-{name}/{name}/d/f"), b"new").await;
            let (prefix, below) = (format!("vault/{name}"), format!("vault/{name}/d"));
            let attempts = [
                self.export("/other", &prefix, deleting()).await.map(drop),
                self.export("/other", &below, SyncOptions::default()).await.map(drop),
                self.export(&format!("/above-{name}"), "vault", SyncOptions::default()).await.map(drop),
                get_object(client, "/other/f", &self.target(&below), "f", TreeOptions::default()).await,
                export(&below, SyncOptions::default()).await,
            ];
            assert_eq!(attempts.map(|attempt| attempt.err().map(|error| error.kind())), [Some(ErrorKind::Exists); 5]);
        }
        assert_eq!(export("vault", deleting()).await.unwrap_err().kind(), ErrorKind::Exists);
        assert!(self.objects_below("vault").await == exports);

        assert_eq!(self.export("/other", "vault", deleting()).await.unwrap_err().kind(), ErrorKind::Exists);
        counts(self.export("/other", "vault", SyncOptions::default()).await);
        let exclusions = Exclusions::new(["first", "later"]).unwrap();
        assert_eq!(counts(self.export("/other", "vault", SyncOptions { exclusions, ..deleting() }).await), (0, 1, 0));
        let denied = ProxyFault::Status { code: 403, retry_after_seconds: None };
        self.proxy.inject("/.torchfs-manifest", usize::MAX, denied);
        assert_eq!(counts(self.export("/other", "vault/beside", deleting()).await), (1, 0, 0));
        self.proxy.clear_faults();
    }

    async fn no_export_takes_the_objects_of_another(&self) {
        let client = &self.rig.client;
        let export = async |snapshot: &str, prefix: &str| {
            let report = crate::export_snapshot(client, snapshot, &self.target(prefix), SyncOptions::default()).await;
            report.map(|report| assert!(report.digest.is_some(), "{report:?}")).map_err(|error| error.kind())
        };
        for label in ["v1", "v2"] {
            self.rig.write_file("/inner/f", label.as_bytes()).await;
            client.create_snapshot("/inner", label).await.unwrap();
        }
        export("/inner@v1", "nest/in").await.unwrap();
        counts(self.import("nest", SyncOptions::default()).await);
        client.create_snapshot("/nest", "same").await.unwrap();
        self.rig.write_file("/nest/in/f", b"edited").await;
        client.create_snapshot("/nest", "edited").await.unwrap();
        // Here, the copy of the export is just files of the snapshot.
        export("/nest@same", "outer").await.unwrap();

        let before = [self.objects_below("nest").await, self.objects_below("outer").await];
        let attempts = [
            export("/nest@same", "nest").await,
            export("/nest@edited", "nest").await,
            export("/inner@v2", "outer/in").await,
            export("/inner@v2", "outer/empty").await,
        ];
        assert_eq!(attempts, [Err(ErrorKind::Exists); 4]);
        assert!([self.objects_below("nest").await, self.objects_below("outer").await] == before);

        // An export that was interrupted before its manifest resumes, and the next one replaces its files.
        self.target("outer").delete(crate::MANIFEST_KEY).await.unwrap();
        export("/nest@same", "outer").await.unwrap();
        export("/nest@edited", "outer").await.unwrap();
        // Exports that share no object stay usable.
        export("/inner@v1", "nest").await.unwrap();
        export("/inner@v2", "nest/in").await.unwrap();
    }

    async fn a_copy_of_an_export_replaces_it_only_with_its_manifest(&self) {
        let export: Files = ["d/-edited", "d/.torchfs-manifest", "d/removed", "d/same"]
            .map(|key| (key.to_owned(), b"old".to_vec()))
            .into();
        self.fill("mirror", &export).await;
        for (name, content) in [("-edited", b"new"), (".torchfs-manifest", b"old"), ("same", b"old")] {
            self.rig.write_file(&format!("/mirror/d/{name}"), content).await;
        }
        let report = self.export("/mirror", "mirror", deleting()).await.unwrap().sync;
        assert_eq!((report.copied.failed.len(), report.not_deleted.len()), (1, 1));
        assert!(self.objects_below("mirror").await == export);

        self.rig.write_file("/mirror/d/.torchfs-manifest", b"new").await;
        counts(self.export("/mirror", "mirror", deleting()).await);
        assert!(self.objects_below("mirror").await == self.rig.files_below("/mirror").await);
    }

    async fn lazy_files_outside_of_the_source_keep_their_bytes(&self) {
        let client = &self.rig.client;
        self.rig.write_file("/new/replaced", b"new").await;
        self.rig.write_file("/new-above/in/replaced", b"new").await;
        client.create_snapshot("/new", "v1").await.unwrap();
        let keys = ["deleted", "replaced"];
        let files: Files = keys.into_iter().zip(1..).map(|(key, seed)| (key.to_owned(), bytes(seed, 2000))).collect();

        for way in ["sync", "above", "get", "export"] {
            let prefix = format!("origin-{way}/in");
            let target = self.target(&prefix);
            self.fill(&prefix, &files).await;
            let directories = [format!("/{way}-one"), format!("/{way}-two")];
            for directory in &directories {
                counts(crate::import_lazy(client, target.source(), directory, deleting()).await);
            }
            match way {
                "sync" => assert_eq!(counts(self.export("/new", &prefix, deleting()).await), (1, 0, 1)),
                "above" => assert_eq!(counts(self.export("/new-above", "origin-above", deleting()).await), (1, 0, 1)),
                "get" => {
                    get_object(client, "/new/replaced", &target, "replaced", TreeOptions::default()).await.unwrap()
                }
                _ => drop(crate::export_snapshot(client, "/new@v1", &target, deleting()).await.unwrap()),
            }
            assert_eq!(self.objects_below(&prefix).await["replaced"], b"new", "{way}");
            let unaffected = client.content().open(client.stat(format!("/{way}-one/deleted")).await.unwrap().ino).await;
            assert_eq!(unaffected.unwrap().origin_bytes() > 0, way == "get", "{way}");
            for directory in &directories {
                assert!(self.rig.files_below(directory).await == files, "{way}");
            }
        }
    }

    async fn an_export_to_the_origin_loses_no_lazy_file(&self) {
        let (client, content) = (&self.rig.client, bytes(1, 2000));
        self.fill("lazy", &["deleted", "replaced"].map(|key| (key.to_owned(), content.clone())).into()).await;
        counts(crate::import_lazy(client, self.target("lazy").source(), "/lazy", deleting()).await);
        // No key can have these names, so the export does not read the files.
        client.rename("/lazy/deleted", "/lazy/first\n").await.unwrap();
        client.rename("/lazy/replaced", "/lazy/second\n").await.unwrap();
        self.rig.write_file("/lazy/replaced", b"new").await;
        let report = self.export("/lazy", "lazy", deleting()).await.unwrap();
        assert_eq!((report.sync.copied.files, report.sync.deleted), (1, 1));
        let files = self.rig.files_below("/lazy").await;
        assert!(files["first\n"] == content && files["second\n"] == content);
    }

    /// Writes other bytes into a file, and gives it a time.
    async fn write_dated(&self, path: &str, content: &[u8], mtime: Timestamp) {
        self.rig.write_file(path, content).await;
        let change = AttrChange { mtime: Some(SetTime::At(mtime)), ..AttrChange::default() };
        let ino = self.rig.client.stat(path).await.unwrap().ino;
        self.rig.client.namespace().set_attr(ino, change).await.unwrap();
    }

    async fn other_content_of_equal_size_and_time_is_exported(&self) {
        let (client, time) = (&self.rig.client, Timestamp { seconds: 1000, nanos: 0 });
        for (seed, directory) in [(1, "/v1"), (2, "/v2")] {
            self.write_dated(&format!("{directory}/file"), &bytes(seed, 50), time).await;
        }
        for (seed, directory) in [(1, "/v1"), (2, "/v2"), (3, "/v2")] {
            if seed == 3 {
                self.write_dated("/v2/file", &bytes(3, 50), time).await;
            }
            assert_eq!(counts(self.export(directory, "dated", deleting()).await), (1, 0, 0));
            assert_eq!(counts(self.export(directory, "dated", deleting()).await), (0, 1, 0));
            assert_eq!(self.objects_below("dated").await["file"], bytes(seed, 50));
        }

        // The second import replaces the content of the file, as the program after it does.
        for seed in [4, 5] {
            self.server.put_raw("bucket", "source/file", bytes(seed, 50).into()).await;
            assert_eq!(counts(self.import("source", deleting()).await), (1, 0, 0));
            assert_eq!(counts(self.export("/source", "source", deleting()).await), (0, 1, 0));
        }
        let imported = client.stat("/source/file").await.unwrap();
        self.write_dated("/source/file", &bytes(6, 50), imported.mtime).await;
        assert_eq!(counts(self.export("/source", "source", deleting()).await), (1, 0, 0));
        assert_eq!(self.objects_below("source").await["file"], bytes(6, 50));
    }

    /// Their label is only the time of the file. The server must have ETags of MD5 hashes.
    async fn objects_of_an_earlier_release_are_sent_again_only_if_they_differ(&self) {
        let (target, time) = (self.target("earlier"), Timestamp { seconds: 1000, nanos: 0 });
        for (key, size, seed) in [("same", 50, 1), ("other", 50, 2), ("parts", 8_500_000, 1), ("empty", 0, 1)] {
            self.write_dated(&format!("/earlier/{key}"), &bytes(seed, size), time).await;
            let stored = Bytes::from(bytes(1, size));
            let read = |range: std::ops::Range<u64>| {
                std::future::ready(Ok(stored.slice(range.start as usize..range.end as usize)))
            };
            target.upload(key, size as u64, "1000.000000000", read).await.unwrap();
        }
        self.transfers();
        assert_eq!(counts(self.export("/earlier", "earlier", deleting()).await), (1, 3, 0));
        assert_eq!(counts(self.export("/earlier", "earlier", deleting()).await), (0, 4, 0));
        assert_eq!(self.transfers(), 1);
        assert!(self.objects_below("earlier").await == self.rig.files_below("/earlier").await);
    }

    async fn check_all(&self) {
        Box::pin(self.other_content_of_equal_size_and_time_is_exported()).await;
        Box::pin(self.an_export_to_the_origin_loses_no_lazy_file()).await;
        Box::pin(self.round_trip_with_faults()).await;
        Box::pin(self.a_changed_object_is_copied_in_its_new_version()).await;
        Box::pin(self.names_that_cannot_be_keys_are_reported()).await;
        Box::pin(self.no_copy_changes_an_exported_snapshot()).await;
        Box::pin(self.no_export_takes_the_objects_of_another()).await;
        Box::pin(self.a_copy_of_an_export_replaces_it_only_with_its_manifest()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn copies_work_with_minio() {
    let bucket = BucketRig::new(TestServer::minio().await).await;
    bucket.check_all().await;
    Box::pin(bucket.objects_of_an_earlier_release_are_sent_again_only_if_they_differ()).await;
    Box::pin(bucket.an_interrupted_run_or_listing_deletes_nothing()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn no_copy_takes_the_object_of_a_lazy_file() {
    Box::pin(BucketRig::new(TestServer::minio().await).await.lazy_files_outside_of_the_source_keep_their_bytes()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_lazy_file_is_found_whatever_the_endpoint_of_its_import() {
    let bucket = BucketRig::new(TestServer::minio().await).await;
    let (server, files) = (&bucket.server, Files::from([("d/x".to_owned(), bytes(1, 2000))]));
    bucket.fill("in", &files).await;
    let without_proxy = ObjectSource::open(&server.url("bucket/in"), &server.access(server.address())).unwrap();
    counts(crate::import_lazy(&bucket.rig.client, &without_proxy, "/lazy", deleting()).await);
    bucket.rig.write_file("/new/other", b"new").await;
    assert_eq!(counts(bucket.export("/new", "in", deleting()).await), (1, 0, 1));
    assert!(bucket.rig.files_below("/lazy").await == files);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_lazy_file_without_its_object_stays_deleted() {
    let bucket = BucketRig::new(TestServer::minio().await).await;
    let client = &bucket.rig.client;
    bucket.fill("in", &["gone", "kept"].map(|key| (key.to_owned(), bytes(1, 2000))).into()).await;
    counts(crate::import_lazy(client, bucket.target("in").source(), "/in", deleting()).await);
    client.unlink("/in/gone").await.unwrap();
    assert_eq!(counts(bucket.export("/in", "in", deleting()).await), (0, 1, 1));
    client.unlink("/in/kept").await.unwrap();

    let version = client.versions("/in/gone").await.unwrap().remove(0);
    assert_eq!(client.restore_version(&version, "/in/gone").await.unwrap_err().kind(), ErrorKind::DataLoss);
    assert_eq!(client.restore_contents("/in").await.unwrap_err().kind(), ErrorKind::DataLoss);
    assert!(bucket.rig.files_below("/in").await.keys().eq(["kept"]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn directories_are_checked_for_exports_concurrently() {
    let bucket = BucketRig::new(TestServer::minio().await).await;
    bucket.fill("steps", &(0..30).map(|step| (format!("{step}/.metadata"), vec![1])).collect()).await;
    bucket.rig.client.mkdir("/empty").await.unwrap();
    bucket.proxy.set_delay(Duration::from_millis(300));
    counts(bucket.export("/empty", "steps", SyncOptions::default()).await);
    assert!(bucket.proxy.connections() >= 10, "{}", bucket.proxy.connections());
}

/// Fails each lookup of a file that has the name of a manifest.
#[derive(Debug)]
struct ManifestOutage(Arc<dyn MetaStore>);

#[async_trait]
impl MetaHooks for ManifestOutage {
    fn inner(&self) -> &dyn MetaStore {
        &*self.0
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let path = match &query {
            MetaQuery::Resolve { path, .. } => path.as_slice(),
            MetaQuery::Lookup { name, .. } => name.as_bytes(),
            _ => &[],
        };
        if path.ends_with(crate::MANIFEST_KEY.as_bytes()) {
            // The client does not retry this kind.
            return Err(Error::new(ErrorKind::Io, "the disk of metadata has failed"));
        }
        self.inner().query(query).await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_failure_of_metadata_is_not_taken_for_another_export() {
    let bucket = BucketRig::new(TestServer::minio().await).await;
    let rig = &bucket.rig;
    let target = bucket.target("outer");
    rig.write_file(&format!("/nest/in/{}", crate::MANIFEST_KEY), b"the copy of a manifest").await;
    rig.client.create_snapshot("/nest", "v1").await.unwrap();
    let export =
        async |client: &Client| crate::export_snapshot(client, "/nest@v1", &target, SyncOptions::default()).await;
    export(&rig.client).await.unwrap();
    // As after an interruption, only the label of an object says whose it is.
    target.delete(crate::MANIFEST_KEY).await.unwrap();

    let meta = HookedMeta::new(Arc::new(ManifestOutage(rig.meta.clone())));
    let failing = Client::builder().build_with(meta, rig.stores.clone()).await.unwrap();
    assert_eq!(export(&failing).await.unwrap_err().kind(), ErrorKind::Io);
    let copy = sync_to_objects(&failing, "/nest", &target, SyncOptions::default()).await;
    assert_eq!(copy.unwrap_err().kind(), ErrorKind::Io);
    export(&rig.client).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn copies_work_with_garage() {
    let bucket = BucketRig::new(TestServer::garage().await).await;
    bucket.check_all().await;
    Box::pin(bucket.an_interrupted_run_or_listing_deletes_nothing()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn copies_work_with_azurite() {
    BucketRig::new(TestServer::azurite().await).await.check_all().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn an_export_leaves_out_snapshots_and_keeps_their_earlier_exports() {
    let bucket = BucketRig::new(TestServer::garage().await).await;
    bucket.rig.write_file("/team/data/d/f", b"content").await;
    for label in ["v1", "v2"] {
        bucket.rig.client.create_snapshot("/team/data", label).await.unwrap();
    }
    assert_eq!(counts(bucket.export("/team/data@v1", "team/data@v1", deleting()).await), (1, 0, 0));
    assert_eq!(counts(bucket.export("/team", "team", deleting()).await), (1, 0, 0));
    assert!(bucket.objects_below("team").await.keys().eq(["data/d/f", "data@v1/d/f"]));
}

/// MinIO refuses to store most of these keys. An HTTP client would remove `.` and `..`, so `KeyTree` tests those.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn keys_that_cannot_be_names_are_reported_and_stay_inside_the_target() {
    let bucket = BucketRig::new(TestServer::garage().await).await;
    let long = "x".repeat(256);
    let refused = ["/outside", "a", "b//c", "f/", &long];
    let mut files: Files =
        refused.iter().chain(&["a.txt", "a/b", "m/n"]).map(|key| ((*key).to_owned(), vec![1])).collect();
    files.extend(["", "m", "marker/"].map(|key| (key.to_owned(), Vec::new())));
    files.insert("f/".to_owned(), vec![1; 65]);
    bucket.fill("bad", &files).await;
    let report = bucket.import("bad", deleting()).await.unwrap();
    assert_eq!(failed_paths(&report), refused);
    assert_eq!(report.skipped, [("m".into(), SkipReason::DirectoryMarker)]);
    assert!(bucket.rig.files_below("").await.keys().eq(["bad/a.txt", "bad/a/b", "bad/m/n"]));
    assert_eq!(bucket.rig.client.stat("/bad/marker").await.unwrap().kind, FileKind::Directory);
    assert_eq!(counts(bucket.export("/bad", "bad", deleting()).await), (0, 3, 0));
}
