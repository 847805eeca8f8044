//! Origins that change, die, or list what they do not deliver.

use super::{BucketHost, URL, contents};
use bytes::Bytes;
use serde_json::Value;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use tokio::runtime::Runtime;
use torchfs_objects::testing::{MockRequest, MockResponse, MockServer, ProxyFault};
use torchfs_tests::{Cluster, CommandOutput, fuse_or_skip, run};

impl BucketHost {
    fn send(&self, method: &str, suffix: &str, body: &'static str) {
        let request = self.server.send(method.parse().expect("a method"), "bucket", suffix, body.into());
        self.runtime.block_on(request).expect("succeeds");
    }

    /// Reads without storing the bytes in the cluster.
    fn assert_origin_has(&self, path: &str, content: &Bytes) {
        let output = self.as_role("client --read-only", &["cat", path]);
        assert!(output.stdout == *content, "{path}: {}", output.stderr);
    }

    fn as_role(&self, role: &str, args: &[&str]) -> CommandOutput {
        let credentials = self.cluster.dir().join(role);
        let command = |args: &[&str]| {
            run(self.cluster.command(args).env("TORCHFS_CREDENTIALS", &credentials).envs(self.variables()))
        };
        if !credentials.exists() {
            let create: Vec<&str> = ["token", "create"].into_iter().chain(role.split(' ')).collect();
            command(&["connect", self.torchfs(&create).ok().trim()]).ok();
        }
        command(args)
    }
}

#[test]
#[ignore = "long tier"]
fn a_bucket_with_versions_keeps_overwritten_and_deleted_objects_readable() {
    let files = contents(4, 3000);
    // This object is older than the versioning.
    let host = BucketHost::with_import(&files[..1]);
    host.send("PUT", "?versioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>");
    for (number, content) in [(1, 0), (1, 1), (2, 2), (3, 3), (4, 0)] {
        host.put(number, &files[content]);
    }
    host.send("DELETE", "/train/4", "");
    assert_eq!(host.json(&["import", "--lazy", URL, "/train"])["copied_files"], 3);
    assert_eq!(host.take_fetches(), 0);
    host.proxy.inject("?versions", 1, ProxyFault::Status { code: 403, retry_after_seconds: None });
    for number in 0..200 {
        host.runtime.block_on(host.server.put_raw("bucket", &format!("unlisted/{number}"), files[1].clone()));
    }
    host.torchfs(&["import", "--lazy", "s3://bucket/unlisted", "/unlisted"]).ok();

    host.put(0, &files[3]);
    host.put(1, &Bytes::from("shorter"));
    host.send("DELETE", "/train/2", "");
    host.send("DELETE", "/unlisted/99", "");
    (0..4).for_each(|number| host.assert_origin_has(&format!("/train/{number}"), &files[number]));
    host.assert_origin_has("/unlisted/99", &files[1]);
    host.torchfs(&["fsck", "--read-data", "/"]).ok();

    host.proxy.inject("versionId", 1, ProxyFault::Status { code: 403, retry_after_seconds: None });
    assert!(host.torchfs(&["cat", "/train/1"]).stderr.contains("s3:GetObjectVersion"));
    host.send("DELETE", "/train/0?versionId=null", "");
    assert!(host.torchfs(&["cat", "/train/0"]).failed_with(7).contains("the object has changed"));
    assert_eq!(host.json(&["import", "--lazy", "--fill", "--delete", URL, "/train"])["copied_files"], 2);
    assert_eq!(host.torchfs(&["cat", "/train/1"]).ok(), "shorter");
}

#[test]
#[ignore = "long tier"]
fn fsck_and_the_log_name_each_lost_object_and_a_fill_covers_earlier_versions() {
    let files = contents(5, 3000);
    let host = BucketHost::with_import(&files);
    assert!(host.torchfs(&["fsck", "--read-data", "/train"]).ok().contains("the origins deliver"));
    host.put(0, &files[1]);
    host.put(1, &Bytes::from("shorter"));
    host.send("DELETE", "/train/2", "");
    assert!(!host.torchfs(&["fsck", "/train"]).ok().contains("intact"));
    let check = host.torchfs(&["fsck", "--read-data", "/train"]);
    let text = String::from_utf8_lossy(&check.stdout);
    assert!(check.code == Some(7) && text.contains("5 files checked, 3 are not intact"), "{text}");
    let command = format!("torchfs import --lazy {URL} --endpoint http://{} --region us-east-1", host.proxy.address());
    assert!(text.contains("the object was deleted") && text.contains(&command), "{text}");
    let stranger = host.cluster.torchfs(["fsck", "--read-data", "--json", "/train/3"]);
    let finding = serde_json::Deserializer::from_slice(&stranger.stdout).into_iter::<Value>().next();
    let finding = finding.expect("a line").expect("JSON");
    assert!(finding["condition"] == "unavailable" && finding["origin_fault"].is_string(), "{finding}");
    if fuse_or_skip() {
        let mount = host.mount("mount", &[]);
        for number in 0..3 {
            fs::read(mount.join(format!("train/{number}"))).expect_err("is lost");
            let log = fs::read_to_string(host.cluster.dir().join("mount.log")).expect("a log");
            assert!(log.contains(&format!("{URL}/{number}")), "{log}");
        }
        mount.unmount();
    }

    host.torchfs(&["rm", "/train/3"]).ok();
    host.send("DELETE", "/train/4", "");
    host.torchfs(&["rm", "/train/0", "/train/1", "/train/2", "/train/4"]).ok();
    let filled = host.json(&["import", "--fill", "/train"]);
    assert_eq!((&filled["filled_versions"], &filled["unfilled_versions"]), (&1.into(), &4.into()));
    host.send("DELETE", "/train/3", "");
    host.torchfs(&["undelete", "/train/3"]).ok();
    assert!(host.torchfs(&["cat", "/train/3"]).stdout == files[3]);
}

#[test]
#[ignore = "long tier"]
fn a_client_imports_below_an_origin_and_a_refusal_leaves_no_directory() {
    let files = contents(2, 3000);
    let host = BucketHost::with_import(&files[..1]);
    for key in ["train/a b/c/x", "training/d/x"] {
        host.runtime.block_on(host.server.put_raw("bucket", key, files[1].clone()));
    }
    let import = |url, directory| host.as_role("client", &["import", "--lazy", "--json", url, directory]);
    for (url, path) in [("s3://bucket/train/a b", "/part/c/x"), ("s3://bucket/train/a b/c/x", "/part/x")] {
        import(url, "/part").ok();
        host.assert_origin_has(path, &files[1]);
    }
    let again: Value = serde_json::from_str(&import("s3://bucket/train/a b/", "/part").ok()).expect("JSON");
    assert_eq!(again["unchanged"], 1);
    for url in ["s3://bucket/training", "s3://bucket/training/d/x", "s3://bucket"] {
        assert!(import(url, "/refused").stderr.contains("needs an administrator"), "{url}");
        assert_eq!(host.torchfs(&["ls", "/"]).ok(), "part\ntrain\n", "{url}");
    }
}

/// A bucket that lists an archived object, a restored one, and one that it decompresses.
fn answer_as_bucket(request: &MockRequest) -> MockResponse {
    let classes =
        [("a.csv", "STANDARD"), ("cold", "GLACIER"), ("restored", "DEEP_ARCHIVE"), ("zipped.csv", "STANDARD")];
    let entry = |(key, class)| {
        format!("<Contents><Key>{key}</Key><Size>4</Size><ETag>e</ETag><StorageClass>{class}</StorageClass></Contents>")
    };
    let entries = classes.map(entry).concat();
    match request.target.as_str() {
        target if target.contains("list-type") => MockResponse::new(
            200,
            format!("<ListBucketResult>{entries}<IsTruncated>false</IsTruncated></ListBucketResult>"),
        ),
        target if target.contains('?') => MockResponse::new(501, ""),
        "/bucket/cold" if request.method == "GET" => {
            MockResponse::new(403, "<Error><Code>InvalidObjectState</Code></Error>")
        }
        "/bucket/zipped.csv" => MockResponse::new(200, "6\r\nlonger\r\n0\r\n\r\n")
            .header("transfer-encoding", "chunked")
            .header("etag", "e"),
        _ => MockResponse::new(200, "data").header("etag", "e"),
    }
}

fn answer_as_gated_hub(request: &MockRequest) -> MockResponse {
    let (hash, hidden) = ("a".repeat(40), "*".repeat(64));
    let file = |path, large| serde_json::json!({"type": "file", "path": path, "size": 4, "oid": hash, "lfs": large});
    match request.target.as_str() {
        target if target.contains("/revision/") => MockResponse::new(200, format!("{{\"sha\": \"{hash}\"}}")),
        target if target.contains("/tree/") => {
            let files = vec![file("config", Value::Null), file("weights", serde_json::json!({"oid": hidden}))];
            MockResponse::new(200, Value::from(files).to_string())
        }
        _ => MockResponse::new(401, "").header("x-error-code", "GatedRepo"),
    }
}

#[test]
#[ignore = "long tier"]
fn an_import_refuses_what_cannot_be_read_and_copies_what_has_no_ranges() {
    let (cluster, runtime) = (Cluster::start_small(), Runtime::new().expect("a runtime"));
    let _entered = runtime.enter();
    let import = |url, server: &MockServer, directory| {
        let endpoint = format!("http://{}", server.address());
        let output = cluster.torchfs(["import", "--lazy", "--anonymous", "--endpoint", &endpoint, url, directory]);
        assert_ne!(output.code, Some(0), "{}", output.stderr);
        output.stderr
    };
    let text = import("hf://owner/name", &MockServer::start(answer_as_gated_hub), "/gated");
    assert!(text.contains("the repository is gated") && text.contains("GatedRepo"), "{text}");
    assert_eq!(cluster.torchfs(["ls", "/"]).ok(), "");

    let bucket = MockServer::start(answer_as_bucket);
    let text = import("s3://bucket", &bucket, "/bucket");
    assert!(text.contains("the object is archived") && text.contains("zipped.csv"), "{text}");
    assert!(!text.contains("credentials"), "{text}");
    assert_eq!(cluster.torchfs(["ls", "/bucket"]).ok(), "a.csv\nrestored\n");
    assert_eq!(cluster.torchfs(["cat", "/bucket/restored"]).ok(), "data");

    let (content, answers) = (Bytes::from(b"0123456".repeat(5 << 20)), Arc::new(AtomicUsize::new(0)));
    let (served, counted) = (content.clone(), answers.clone());
    let web = MockServer::start(move |request| {
        counted.fetch_add(usize::from(request.method == "GET"), Relaxed);
        MockResponse::new(200, served.clone()).header("etag", "\"e\"").header("accept-ranges", "bytes")
    });
    let output = cluster.torchfs(["import", "--lazy", &format!("http://{}/large", web.address()), "/web"]);
    assert!(output.code == Some(0) && output.stderr.contains("ignores requests for ranges"), "{}", output.stderr);
    assert!(cluster.torchfs(["cat", "/web/large"]).stdout == content);
    assert_eq!(answers.load(Relaxed), 2, "one answer is abandoned, and one is copied");
}
