//! Directories and links as S3 clients see them: what can be read is listed, and one pass removes it.

use super::*;
use futures::future::join_all;
use torchfs_protocol::meta::Quota;

impl GatewayRig {
    /// The keys, and then the common prefixes.
    async fn list(&self, query: &str) -> Vec<String> {
        let answer = self.send(&format!("GET /b?{query}")).await.ok();
        [answer.texts_after("<Key>"), answer.texts_after("<CommonPrefixes><Prefix>")].concat()
    }
}

#[tokio::test]
async fn a_marker_is_a_key_until_it_is_deleted() {
    let rig = GatewayRig::start().await;
    rig.put("d/k", "").await;
    assert_eq!(rig.send("HEAD /b/d/").await.status, 404);
    rig.request("PUT /b/d/").with("if-none-match", "*").with("x-amz-meta-mode", 493).send().await.ok();
    assert_eq!(rig.send("DELETE /b/d//").await.status, 204);
    let head = rig.send("HEAD /b/d/").await;
    assert_eq!([head.header("etag"), head.header("x-amz-meta-mode")], ["\"d41d8cd98f00b204e9800998ecf8427e\"", "493"]);
    for query in ["", "prefix=d/", "prefix=d/&delimiter=/"] {
        assert_eq!(rig.list(query).await, ["d/", "d/k"], "{query}");
    }
    rig.send("DELETE /b/d/").await.ok();
    assert_eq!((rig.send("HEAD /b/d/").await.status, rig.list("").await), (404, vec!["d/k".to_owned()]));
}

#[tokio::test]
async fn one_pass_in_any_order_leaves_no_key_and_the_bucket_can_go() {
    for order in ["forwards", "backwards", "at once", "in one call"] {
        let rig = GatewayRig::start().await;
        for directory in ["own/a/b", "own/empty", "run/step"] {
            rig.files.mkdir_all(format!("/top/b/{directory}")).await.expect("creates");
        }
        for key in ["t/", "t/y/", "t/y/m/", "t/y/m/k", "own/a/b/k", "own/a/made/k", "run/step/k", "made/step/k"] {
            rig.put(key, "").await;
        }
        for (target, link) in [("step", "run/latest"), ("step", "made/latest"), ("step/k", "made/z")] {
            rig.files.symlink(target, format!("/top/b/{link}")).await.expect("links");
        }
        let mut keys = rig.list("").await;
        if order == "backwards" {
            keys.reverse();
        }
        let deletions = keys.iter().map(|key| rig.request(&format!("DELETE /b/{key}")).send());
        if order == "at once" {
            assert!(join_all(deletions).await.iter().all(|answer| answer.status == 204));
        } else if order == "in one call" {
            let objects: String = keys.iter().map(|key| format!("<Object><Key>{key}</Key></Object>")).collect();
            rig.request("POST /b?delete").body(format!("<Delete>{objects}</Delete>")).send().await.ok();
        } else {
            for deletion in deletions {
                deletion.await.ok();
            }
        }
        for query in ["", "delimiter=/", "prefix=own/&delimiter=/", "prefix=own/a/b/"] {
            assert_eq!(rig.list(query).await, [""; 0], "{order}: {query}");
        }
        // A program's directory has stayed, and shows again with its next file.
        rig.files.write_file("/top/b/own/a/b/new", "").await.expect("writes");
        assert_eq!(rig.list("delimiter=/").await, ["own/"]);
        assert_eq!(rig.send("DELETE /b").await.refusal(), "409 BucketNotEmpty");
        rig.send("DELETE /b/own/a/b/new").await.ok();
        rig.send("DELETE /b").await.ok();
    }
}

#[tokio::test]
async fn deleting_the_key_of_a_directory_keeps_its_quota() {
    let rig = GatewayRig::start().await;
    rig.put("q/", "").await;
    rig.files.set_quota("/top/b/q", Quota::new(Some(2), None)).await.expect("sets");
    rig.send("DELETE /b/q/").await.ok();
    assert_eq!(rig.list("delimiter=/").await, [""; 0]);
    assert_eq!(rig.send("DELETE /b").await.refusal(), "409 BucketNotEmpty");
    assert_eq!(rig.request("PUT /b/q/k").body("abc").send().await.refusal(), "403 QuotaExceeded");
}

#[tokio::test]
async fn a_prefix_that_names_a_link_lists_what_can_be_read_through_it() {
    let rig = GatewayRig::start().await;
    rig.files.mkdir_all("/top/c/step/sub").await.expect("creates");
    for path in ["c/step/model", "c/step/sub/k"] {
        rig.files.write_file(format!("/top/{path}"), "weights").await.expect("writes");
    }
    rig.files.symlink("../c/step", "/top/b/latest").await.expect("links");
    rig.files.symlink("..", "/top/c/step/sub/loop").await.expect("links");
    let refused = rig.send("DELETE /b").await;
    assert!(refused.status == 409 && refused.text().contains("latest is a link"), "{}", refused.text());
    rig.put("latest0", "").await;
    for (query, expected) in [
        ("prefix=latest/", &["latest/model", "latest/sub/k"][..]),
        ("prefix=latest/&delimiter=/", &["latest/model", "latest/sub/"]),
        ("prefix=latest/sub/k", &["latest/sub/k"]),
        ("prefix=latest", &["latest/model", "latest/sub/k", "latest0"]),
        ("prefix=latest&marker=latest/model&max-keys=1", &["latest/sub/k"]),
        ("prefix=latest&delimiter=/", &["latest0", "latest/"]),
        ("", &["latest0"]),
    ] {
        assert_eq!(rig.list(query).await, expected, "{query}");
    }
}
