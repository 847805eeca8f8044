//! Copies from servers as they are: dead hosts in lists, generated files, and buckets with unusual listings.

use crate::rig_test::{TransferRig, bytes};
use crate::{ObjectReport, SkipReason, SyncOptions, TreeOptions, put_object, sync_from_objects};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use torchfs_objects::testing::{MockResponse, MockServer};
use torchfs_objects::{Access, ObjectSource};

fn access() -> Access {
    let mut access = Access::default();
    access.environment = [("HOME", "/absent")].into_iter().collect();
    access.reports_failed_urls = true;
    access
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
    let report = rig.mirror_list(&all).await;
    let reasons: Vec<_> = report.sync.copied.failed.iter().map(|(_, error)| error.to_string()).collect();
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
