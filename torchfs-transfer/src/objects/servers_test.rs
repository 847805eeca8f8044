//! Copies from servers as they are: dead hosts in lists, generated files, and buckets with unusual listings.

use crate::rig_test::{TransferRig, bytes};
use crate::{ObjectReport, SkipReason, SyncOptions, TreeOptions, import_lazy, put_object, sync_from_objects};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use torchfs_objects::testing::{MockResponse, MockServer, ProxyFault, TestProxy};
use torchfs_objects::{Access, ObjectInfo, ObjectSource};

fn access() -> Access {
    let mut access = Access::default();
    access.environment = [("HOME", "/absent")].into_iter().collect();
    access.reports_failed_urls = true;
    access
}

/// Writes a list into a directory, and returns its URL.
fn list_of(server: &MockServer, names: &[String], directory: &Path) -> String {
    let lines: String = names.iter().map(|name| format!("http://{}/{name}\n", server.address())).collect();
    std::fs::write(directory.join("list"), lines).unwrap();
    format!("urls://{}/list", directory.display())
}

fn reasons(report: &ObjectReport) -> Vec<String> {
    report.sync.copied.failed.iter().map(|(_, error)| error.to_string()).collect()
}

impl TransferRig {
    /// Copies into `/d`, and deletes.
    async fn mirror(&self, url: &str, access: &Access) -> ObjectReport {
        let source = ObjectSource::open(&url.parse().unwrap(), access).unwrap();
        let options = SyncOptions { is_delete: true, ..SyncOptions::default() };
        sync_from_objects(&self.client, &source, "/d", options).await.unwrap()
    }

    async fn mirror_list(&self, list: &Path) -> ObjectReport {
        self.mirror(&format!("urls://{}", list.display()), &access()).await
    }

    /// Imports the files of a server lazily into `/d`. Returns the reasons of the failures.
    async fn import_list(&self, server: &MockServer, names: &[String]) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let source = ObjectSource::open(&list_of(server, names, directory.path()).parse().unwrap(), &access()).unwrap();
        reasons(&Box::pin(import_lazy(&self.client, &source, "/d", SyncOptions::default())).await.unwrap())
    }

    /// Copies to `/file`.
    async fn put_url(&self, server: &MockServer) -> ObjectReport {
        let url = format!("http://{}/file", server.address()).parse().unwrap();
        let (source, object) = ObjectSource::locate(&url, &access()).await.unwrap();
        put_object(&self.client, &source, object.unwrap(), "/file", TreeOptions::default()).await.unwrap()
    }
}

#[tokio::test]
async fn failed_urls_keep_their_copies_and_go_into_a_list_for_the_next_run() {
    let (rig, is_guarded) = (TransferRig::new().await, Arc::new(AtomicBool::new(false)));
    let guard = is_guarded.clone();
    let server = MockServer::start(move |request| match guard.load(Relaxed) && request.target.contains("/x/") {
        true => MockResponse::new(202, ""),
        false => MockResponse::new(200, request.target.clone()).header("etag", "\"1\""),
    });
    let directory = tempfile::tempdir().unwrap();
    let (list, failed) = (directory.path().join("list"), directory.path().join("list.failed"));
    let write = |paths: &[&str]| {
        let lines = paths.iter().map(|path| format!("http://{}/top/{path}\n", server.address()));
        std::fs::write(&list, lines.collect::<String>()).unwrap();
    };
    write(&["x/a", "x/b", "y/c", "y/old"]);
    assert_eq!(rig.mirror_list(&list).await.sync.copied.files, 4);

    is_guarded.store(true, Relaxed);
    write(&["x/a", "x/b", "x/new?signature=1", "y/c"]);
    let report = rig.mirror_list(&list).await;
    assert_eq!((report.sync.copied.failed.len(), report.sync.unchanged, report.sync.deleted), (3, 1, 1));
    assert_eq!(rig.client.read_file("/d/x/a").await.unwrap(), "/top/x/a");
    assert_eq!(report.failed_urls_file.as_ref(), Some(&failed));
    assert_eq!(failed.metadata().unwrap().permissions().mode() & 0o077, 0);
    assert_eq!(rig.mirror_list(&failed).await.failed_urls_file.as_ref(), Some(&failed));

    is_guarded.store(false, Relaxed);
    let report = rig.mirror_list(&failed).await;
    assert_eq!((report.sync.copied.files, report.sync.deleted, report.is_deletion_skipped), (1, 0, true));
    assert_eq!(rig.client.read_file("/d/x/new").await.unwrap(), "/top/x/new?signature=1");
    assert_eq!(rig.mirror_list(&list).await.sync.unchanged, 4);
    assert!(!failed.exists());
}

#[tokio::test]
async fn a_good_copy_outlasts_login_pages_empty_answers_and_new_names() {
    let (rig, is_broken) = (TransferRig::new().await, Arc::new(AtomicBool::new(false)));
    let broken = is_broken.clone();
    let server = MockServer::start(move |request| match (broken.load(Relaxed), request.target.as_str()) {
        (true, "/a/login.bin") => MockResponse::new(302, "").header("location", "/signin"),
        (true, "/signin") => MockResponse::new(200, "<html>").header("content-type", "text/html; charset=utf-8"),
        (true, "/a/empty.bin") => MockResponse::new(200, ""),
        _ => MockResponse::new(200, "content").header("etag", "\"1\""),
    });
    let list = tempfile::tempdir().unwrap();
    let write = |paths: &[&str]| {
        let (file, lines) =
            (list.path().join("list"), paths.iter().map(|path| format!("http://{}/{path}\n", server.address())));
        std::fs::write(&file, lines.collect::<String>()).map(|()| file).unwrap()
    };
    let all = write(&["a/login.bin", "a/empty.bin", "a/fine", "b/fine"]);
    assert_eq!(rig.mirror_list(&all).await.sync.copied.files, 4);
    is_broken.store(true, Relaxed);
    let reasons = reasons(&rig.mirror_list(&all).await);
    assert!(
        matches!(&reasons[..], [page, empty] if page.contains("a web page") && empty.contains("0 bytes")),
        "{reasons:?}"
    );
    assert_eq!(rig.mirror_list(&write(&["a/login.bin", "a/fine"])).await.sync.deleted, 0);
    for path in ["/d/a/login.bin", "/d/a/empty.bin"] {
        assert_eq!(rig.client.read_file(path).await.unwrap(), "content");
    }
}

#[tokio::test]
async fn a_page_with_the_status_200_replaces_no_copy_and_fills_no_lazy_file() {
    let (rig, phase) = (TransferRig::new().await, Arc::new(AtomicU64::new(0)));
    let (present, answers) = (phase.clone(), AtomicU64::new(0));
    let server = MockServer::start(move |request| {
        let page = MockResponse::new(200, "<html>").header("content-type", "text/html");
        match (present.load(Relaxed), request.method.as_str()) {
            (0, _) => MockResponse::new(200, "PAR1\0\0").header("etag", "\"1\""),
            (1, _) => page,
            (2, _) => page.header("etag", "\"2\""),
            (3, _) => page.header("etag", format!("\"page {}\"", answers.fetch_add(1, Relaxed))),
            (_, "HEAD") => MockResponse::new(200, "PAR1\0\0").header("etag", "\"2\""),
            _ => MockResponse::new(202, ""),
        }
    });
    let (directory, names) = (tempfile::tempdir().unwrap(), ["copy.parquet".to_owned()]);
    let list = list_of(&server, &names, directory.path());
    rig.mirror(&list, &access()).await;
    assert!(rig.import_list(&server, &["lazy.parquet".to_owned()]).await.is_empty());
    let source = ObjectSource::open(&list.parse().unwrap(), &access()).unwrap();
    for (number, copied, imported) in [
        (1, "a web page", "neither an ETag"),
        (2, "a web page", "a web page"),
        (3, "a web page", "a web page"),
        (4, "202", "202"),
    ] {
        phase.store(number, Relaxed);
        let synced = reasons(&sync_from_objects(&rig.client, &source, "/d", SyncOptions::default()).await.unwrap());
        assert!(synced.concat().contains(copied), "{number}: {synced:?}");
        let refused = rig.import_list(&server, &names).await;
        assert!(refused.concat().contains(imported), "{number}: {refused:?}");
        assert_eq!(rig.client.read_file("/d/copy.parquet").await.unwrap(), "PAR1\0\0");
        let error = rig.client.read_file("/d/lazy.parquet").await.unwrap_err().to_string();
        assert!(error.contains(copied), "{number}: {error}");
        drop(rig.client.fill_tree("/d", Default::default()).await);
    }
    phase.store(0, Relaxed);
    assert_eq!(rig.client.read_file("/d/lazy.parquet").await.unwrap(), "PAR1\0\0");
}

#[tokio::test]
async fn a_lazy_import_refuses_files_whose_version_does_not_last() {
    let (rig, targets) = (TransferRig::new().await, parking_lot::Mutex::new(Vec::new()));
    let now = || chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now()).format("%a, %d %b %Y %T GMT");
    let start = now().to_string();
    let server = MockServer::start(move |request| {
        let (answer, mut targets) = (MockResponse::new(200, "content").header("date", now()), targets.lock());
        let earlier = targets.iter().filter(|target| **target == request.target).count();
        targets.push(request.target.clone());
        match request.target.as_str() {
            "/generated" => answer.header("last-modified", now()),
            "/new" => answer.header("last-modified", &start),
            _ => answer.header("etag", format!("\"{}\"", earlier / 3 % 2)),
        }
    });
    let names: Vec<_> =
        (0..20).map(|n| format!("{n}.mirrored")).chain(["generated", "new"].map(String::from)).collect();
    let refused = rig.import_list(&server, &names).await;
    assert!(refused.len() == 21 && refused.iter().all(|reason| reason.contains("without --lazy")), "{refused:?}");
    assert_eq!(rig.client.read_file("/d/new").await.unwrap(), "content");
}

#[tokio::test]
async fn a_lazy_import_samples_no_object_that_may_be_archived_or_replaces_a_file() {
    let object = |key: String, class| {
        format!(
            "<Contents><Key>{key}</Key><Size>200000</Size><ETag>e</ETag><StorageClass>{class}</StorageClass></Contents>"
        )
    };
    let mut objects: String = (100..250).map(|n| object(format!("{n}"), "STANDARD")).collect();
    objects += &(object("denied".into(), "STANDARD") + &object("tiered.a".into(), "STANDARD"));
    objects += &object("tiered_cold.a".into(), "INTELLIGENT_TIERING");
    let page = format!("<ListBucketResult>{objects}<IsTruncated>false</IsTruncated></ListBucketResult>");
    let content = MockResponse::new(200, vec![0; 200_000]).header("etag", "e");
    let server = MockServer::start(move |request| match (request.method.as_str(), request.target.as_str()) {
        (_, target) if target.contains('?') => MockResponse::new(200, page.clone()),
        ("GET", "/b/denied") => MockResponse::new(403, ""),
        ("GET", "/b/tiered_cold.a") => MockResponse::new(403, "<Error><Code>InvalidObjectState</Code></Error>"),
        (_, "/b/tiered_cold.a") => content.clone().header("x-amz-archive-status", "ARCHIVE_ACCESS"),
        _ => content.clone(),
    });
    let (rig, mut access) = (TransferRig::new().await, access());
    (access.endpoint, access.anonymous) = (Some(format!("http://{}", server.address())), true);
    rig.client.mkdir_all("/d").await.unwrap();
    rig.client.write_file("/d/denied", "the good copy").await.unwrap();
    let source = ObjectSource::open(&"s3://b".parse().unwrap(), &access).unwrap();
    let report = Box::pin(import_lazy(&rig.client, &source, "/d", SyncOptions::default())).await.unwrap();
    let refused = reasons(&report);
    assert!(matches!(&refused[..], [a, b] if a.contains("denied") && b.contains("is archived")), "{refused:?}");
    assert_eq!(rig.client.read_file("/d/denied").await.unwrap(), "the good copy");
}

#[tokio::test]
async fn dead_hosts_and_bad_lines_fail_alone() {
    let (rig, live) = (TransferRig::new().await, MockServer::start(|_| MockResponse::new(200, "content")));
    // The port is taken, and accepts no connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let lines = |address, count| (0..count).map(|n| format!("http://{address}/{n}\n")).collect::<String>();
    let directory = tempfile::tempdir().unwrap();
    let (list, foreign) = (directory.path().join("list"), directory.path().join("list.failed"));
    std::fs::write(&list, lines(closed.local_addr().unwrap(), 100) + "no URL\n" + &lines(live.address(), 20)).unwrap();
    std::fs::write(&foreign, "of the user").unwrap();
    rig.client.mkdir_all("/d/of the bad line").await.unwrap();
    let report = rig.mirror_list(&list).await;
    assert_eq!(
        (report.sync.copied.files, report.sync.copied.failed.len(), report.is_deletion_skipped),
        (20, 101, true)
    );
    assert_eq!(rig.client.list("/d").await.unwrap().len(), 2);
    let saved = report.failed_urls_file.unwrap();
    let text = std::fs::read_to_string(&saved).unwrap();
    std::fs::remove_file(saved).unwrap();
    assert_eq!(text.lines().filter(|line| !line.starts_with('#')).count(), 101);
    assert_eq!(std::fs::read_to_string(foreign).unwrap(), "of the user");
}

#[tokio::test]
async fn a_file_that_differs_in_each_answer_comes_from_one_of_them() {
    let rig = TransferRig::new().await;
    for (size, growth) in [(10, 0), (10, 1), (1_100_000, 1)] {
        let answers = Arc::new(AtomicU64::new(0));
        let counter = answers.clone();
        let content = move |number: u64| bytes(number, size + growth * number as usize);
        let server = MockServer::start(move |_| {
            let number = counter.fetch_add(1, Relaxed) + 1;
            MockResponse::new(200, content(number)).header("etag", format!("\"{number}\""))
        });
        let report = rig.put_url(&server).await.sync.copied;
        let expected = content(answers.load(Relaxed));
        assert_eq!((report.files, report.bytes), (1, expected.len() as u64), "{report:?}");
        assert!(rig.client.read_file("/file").await.unwrap() == expected);
    }
}

#[tokio::test]
async fn an_answer_with_another_length_than_announced_replaces_no_copy() {
    let rig = TransferRig::new().await;
    rig.put_url(&MockServer::start(|_| MockResponse::new(200, "the good copy"))).await;
    for body in ["", "cut", "<html>Please sign in first</html>"] {
        let server = MockServer::start(move |request| {
            MockResponse::new(200, if request.method == "HEAD" { "the next version" } else { body })
        });
        let failed = rig.put_url(&server).await.sync.copied.failed;
        assert!(failed[0].1.to_string().contains("announces 16 bytes"), "{failed:?}");
        assert_eq!(rig.client.read_file("/file").await.unwrap(), "the good copy");
    }
}

/// A bucket that lists these keys in this order. Each object has the 11 bytes "placeholder".
fn bucket(keys: &[&str]) -> (MockServer, Access) {
    let object = |key| format!("<Contents><Key>{key}</Key><Size>11</Size><ETag>e</ETag></Contents>");
    let objects: String = keys.iter().map(object).collect();
    let page = format!("<ListBucketResult>{objects}<IsTruncated>false</IsTruncated></ListBucketResult>");
    let server = MockServer::start(move |request| match request.target.contains("list-type") {
        true => MockResponse::new(200, page.clone()),
        false => MockResponse::new(200, "placeholder"),
    });
    let mut access = access();
    access.endpoint = Some(format!("http://{}", server.address()));
    (server, access)
}

#[tokio::test]
async fn the_object_of_a_directory_may_have_a_placeholder() {
    let (rig, (_server, access)) = (TransferRig::new().await, bucket(&["cat/", "cat/1"]));
    let report = rig.mirror("gs://bucket", &access).await;
    assert_eq!((report.sync.copied.files, report.sync.copied.failed.len()), (1, 0));
    assert_eq!(report.skipped, [("cat/".into(), SkipReason::DirectoryPlaceholder)]);
}

#[tokio::test]
async fn a_listing_that_is_not_sorted_is_copied_whole() {
    let (rig, (_server, access)) = (TransferRig::new().await, bucket(&["b/1", "c/1", "d", "a", "b/0"]));
    rig.client.mkdir_all("/d/b/extra").await.unwrap();
    for expected in [(5, 0, 1), (0, 5, 0)] {
        let report = rig.mirror("s3://bucket", &access).await.sync;
        assert_eq!((report.copied.files, report.unchanged, report.deleted), expected, "{report:?}");
    }
    assert_eq!(rig.client.list("/d/b").await.unwrap().len(), 2);
}

#[tokio::test]
async fn a_damaged_download_is_repeated_and_never_stored() {
    // The CRC32 of so many zeros, from zlib.
    for (size, crc32) in [(1000, "BgsXgA=="), (1_100_000, "LO39Eg==")] {
        let rig = TransferRig::new().await;
        let server = MockServer::start(move |_| {
            MockResponse::new(200, vec![0; size]).header("etag", "e").header("x-amz-checksum-crc32", crc32)
        });
        let proxy = TestProxy::start(server.address()).await;
        let mut access = access();
        access.endpoint = Some(format!("http://{}", proxy.address()));
        let source = ObjectSource::open(&"s3://bucket".parse().unwrap(), &access).unwrap();
        let put = async |damaged_responses| {
            proxy.inject("GET", damaged_responses, ProxyFault::FlipBit);
            let object = ObjectInfo::new("key", size as u64, "e");
            reasons(&put_object(&rig.client, &source, object, "/file", TreeOptions::default()).await.unwrap()).concat()
        };

        let reason = put(3).await;
        assert!(reason.contains("s3://bucket/key: checksum mismatch"), "{reason}");
        assert!(rig.client.stat("/file").await.is_err());
        assert_eq!(put(2).await, "");
        assert!(rig.client.read_file("/file").await.unwrap() == vec![0; size]);
    }
}
