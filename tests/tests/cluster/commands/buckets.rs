//! `torchfs sync`, `put` and `get` with URLs.

use super::CliFixture;
use serde_json::Value;
use torchfs_objects::testing::{MockHub, TestServer};
use torchfs_tests::{CommandOutput, run};

/// Runs a command with the variables that lead to a server.
#[track_caller]
fn run_with(fixture: &CliFixture, variables: &[(String, String)], code: i32, words: &[&str]) -> CommandOutput {
    let finished = run(fixture.command(words).envs(variables.iter().cloned()));
    assert_eq!(finished.code, Some(code), "{words:?}: {finished:?}");
    finished
}

#[test]
fn a_repository_and_files_of_a_web_server_are_imported() {
    let fixture = CliFixture::start();
    let hub = fixture.runtime.block_on(MockHub::start());
    hub.put("train/cat.png", "cat");
    hub.put("labels.csv", "labels");
    let (variables, url) = (hub.variables(hub.address()), hub.url().to_string());
    let torchfs = |code, words: &[&str]| run_with(&fixture, &variables, code, words);
    assert!(torchfs(0, &["sync", &url, "/hub"]).stderr.starts_with("2 files, 9 B in "));
    let again: Value = serde_json::from_slice(&torchfs(0, &["sync", "--json", &url, "/hub"]).stdout).expect("JSON");
    assert_eq!((&again["copied_files"], &again["unchanged"]), (&0.into(), &2.into()));
    torchfs(0, &["put", &hub.web_url("labels.csv"), "/"]);
    assert_eq!(fixture.ok(["cat", "/hub/train/cat.png", "/labels.csv"]), "catlabels");

    let directory = tempfile::tempdir().expect("a directory");
    let list = directory.path().join("list");
    std::fs::write(&list, ["labels.csv", "train/dog.png"].map(|path| hub.web_url(path)).join("\r")).expect("writes");
    let (list, failed) = (format!("urls://{}", list.display()), format!("urls://{}.failed", list.display()));
    assert!(torchfs(3, &["sync", &list, "/listed"]).stderr.contains(&failed));
    let again: Value = serde_json::from_slice(&torchfs(3, &["sync", "--json", &list, "/listed"]).stdout).expect("JSON");
    assert_eq!(again["failed_urls_file"], failed["urls://".len()..]);
    hub.put("train/dog.png", "dog");
    assert!(torchfs(0, &["sync", "--delete", &failed, "/listed"]).stderr.contains("nothing was deleted"));
    assert_eq!(fixture.ok(["cat", "/listed/train/dog.png", "/listed/labels.csv"]), "doglabels");

    for (code, words, reason) in [
        (10, &["put", &url, "/x"][..], "add -r"),
        (2, &["sync", &url, "local"], "must be in TorchFS"),
        (2, &["get", &url, "local"], "torchfs put URL"),
        (2, &["sync", "--checksum", &url, "/x"], "ETag"),
        (2, &["sync", "-p", &url, "/x"], "-p does not apply"),
        (2, &["sync", "--anonymous", "local", "/x"], "need a URL"),
        (2, &["sync", "s3:/bucket", "/x"], "two slashes"),
        (2, &["get", "/labels.csv", "s3:/bucket"], "two slashes"),
    ] {
        let refused = torchfs(code, words).stderr;
        assert!(refused.contains(reason), "{words:?}: {refused}");
    }
}

#[test]
#[ignore = "long tier"]
fn put_and_get_name_their_copies_like_cp() {
    let fixture = CliFixture::start();
    let server = fixture.runtime.block_on(TestServer::minio());
    fixture.runtime.block_on(server.put_raw("bucket", "in/a", "content".into()));
    let variables = server.variables(server.address());
    let torchfs = |code, words: &[&str]| run_with(&fixture, &variables, code, words);
    torchfs(0, &["put", "-r", "s3://bucket/in", "/"]);
    torchfs(0, &["put", "s3://bucket/in/a", "/in/b"]);
    torchfs(0, &["get", "/in/a", "s3://bucket/out/"]);
    torchfs(0, &["get", "/in/a", "s3://bucket/out/renamed"]);
    torchfs(0, &["get", "-r", "/in", "s3://bucket/out/"]);
    torchfs(0, &["get", "-r", "/in", "s3://bucket/out/tree"]);
    let planned = torchfs(0, &["sync", "--dry-run", "s3://bucket/out", "/back"]).stdout;
    let planned = String::from_utf8_lossy(&planned);
    let mut planned: Vec<_> = planned.lines().filter_map(|line| line.strip_prefix("copy ")).collect();
    planned.sort_unstable();
    assert_eq!(planned, ["a", "in", "in/a", "in/b", "renamed", "tree", "tree/a", "tree/b"]);
    torchfs(0, &["sync", "s3://bucket/out/", "/back"]);
    assert_eq!(fixture.ok(["cat", "/back/renamed", "/back/tree/b"]), "contentcontent");
    assert!(torchfs(3, &["put", "s3://bucket/in/missing", "/x"]).stderr.contains("no such object"));
    assert!(torchfs(10, &["sync", "s3://bucket/in/a", "/x"]).stderr.contains("is one object"));
}
