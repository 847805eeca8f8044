//! Multipart uploads and copies.

use super::*;
use crate::gateway::Gateway;
use std::collections::BTreeSet;
use torchfs_core::{StripeId, UploadOptions};
use torchfs_protocol::meta::{AttrChange, Quota, SetTime};

pub fn completion(parts: &[(u32, &str)]) -> String {
    let part =
        |(number, etag): &(u32, &str)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
    format!("<CompleteMultipartUpload>{}</CompleteMultipartUpload>", parts.iter().map(part).collect::<String>())
}

impl GatewayRig {
    /// Returns the target of its further requests.
    pub async fn create_upload(&self, key: &str) -> String {
        let answer = self.request(&format!("POST /b/{key}?uploads")).with("x-amz-meta-a", 1).send().await.ok();
        format!("/b/{key}?uploadId={}", answer.field("UploadId"))
    }

    pub async fn put_part(&self, upload: &str, number: u32, content: &[u8]) -> String {
        self.request(&format!("PUT {upload}&partNumber={number}")).body(content).send().await.ok().header("etag")
    }

    async fn stripes(&self, key: &str) -> BTreeSet<StripeId> {
        let ino = self.files.stat(format!("/top/b/{key}")).await.expect("exists").ino;
        self.files.namespace().open(ino).await.expect("opens").1.stripes.iter().map(|stripe| stripe.id).collect()
    }
}

#[tokio::test]
async fn an_upload_continues_through_another_gateway_and_its_completion_stores_no_bytes() {
    let mut rig = GatewayRig::start().await;
    let (first, source) = (pattern(1_500_000, 1), pattern(5000, 2));
    rig.put("source", source.clone()).await;
    let upload = rig.create_upload("d/k").await;
    let one = rig.put_part(&upload, 1, &first).await;
    rig.gateways.shutdown().await;
    rig.addr = rig.add_gateway(Client::builder(), |_| ()).await;
    let copy = rig.request(&format!("PUT {upload}&partNumber=3")).with("x-amz-copy-source", "/b/source");
    assert_eq!(copy.clone().with("x-amz-copy-source-range", "bytes=1-5000").send().await.status, 400);
    let three = copy.with("x-amz-copy-source-range", "bytes=100-199").send().await.ok().field("ETag");
    let seven = rig.put_part(&upload, 7, b"abc").await;
    assert_eq!(seven, "\"900150983cd24fb0d6963f7d28e17f72\"");
    rig.put_part(&upload, 7, b"a late retry").await;
    let parts = rig.send(&format!("GET {upload}&part-number-marker=1")).await;
    assert_eq!([parts.texts_after("<PartNumber>"), parts.texts_after("<Size>")], [["3", "7"], ["100", "12"]]);
    assert_eq!(rig.send("GET /b?uploads").await.texts_after("<Key>"), ["d/k"]);
    assert_eq!(rig.send("GET /b?delimiter=/").await.texts_after("<Prefix>"), [""]);

    let complete = |parts: &[(u32, &str)]| rig.request(&format!("POST {upload}")).body(completion(parts));
    assert_eq!(complete(&[(3, &three), (1, &one)]).send().await.refusal(), "400 InvalidPartOrder");
    assert_eq!(complete(&[(1, &three)]).send().await.refusal(), "400 InvalidPart");
    assert_eq!(rig.send(&format!("DELETE {}", upload.replace("d/k", "other"))).await.refusal(), "404 NoSuchUpload");
    let chosen = complete(&[(1, &one), (3, &three), (7, &seven)]).with("if-none-match", "*");
    // Nothing can be stored now.
    (1..=6).for_each(|node| rig.stores.set_down(torchfs_core::NodeId(node)));
    let etag = chosen.clone().send().await.ok().field("ETag");
    rig.request("PUT /b/copy").with("x-amz-copy-source", "b/d/k").send().await.ok();
    (1..=6).for_each(|node| rig.stores.set_up(torchfs_core::NodeId(node)));
    assert_eq!(chosen.send().await.ok().field("ETag"), etag);
    assert_eq!(complete(&[(1, &one)]).send().await.refusal(), "404 NoSuchUpload");

    for key in ["d/k", "copy"] {
        let read = rig.send(&format!("GET /b/{key}")).await;
        assert!(read.body == [&first[..], &source[100..200], b"abc"].concat());
        assert_eq!(read.header("x-amz-meta-a"), "1");
        assert!(rig.stripes(key).await.is_superset(&rig.stripes("source").await));
    }
    assert_eq!(rig.send("GET /b?uploads").await.texts_after("<Key>"), [""; 0]);
    let done = rig.names("/top/b/.torchfs-uploads").await;
    assert_eq!(rig.names(&format!("/top/b/.torchfs-uploads/{}", done[0])).await, [""; 0]);
}

#[tokio::test]
async fn completions_and_an_abort_at_the_same_time_have_one_effect() {
    let rig = GatewayRig::start().await;
    for key in ["a", "b", "c", "d"] {
        let upload = rig.create_upload(key).await;
        let body = completion(&[(1, &rig.put_part(&upload, 1, b"part").await)]);
        let complete = rig.request(&format!("POST {upload}")).body(body).with("if-none-match", "*");
        let abort = rig.request(&format!("DELETE {upload}"));
        if key < "c" {
            let (one, other) = tokio::join!(complete.clone().send(), complete.send());
            assert_eq!(one.ok().field("ETag"), other.ok().field("ETag"));
        } else {
            let (completed, aborted) = tokio::join!(complete.send(), abort.send());
            let statuses = [completed.status, aborted.status, rig.send(&format!("HEAD /b/{key}")).await.status];
            assert!([[200, 404, 200], [404, 204, 404]].contains(&statuses), "{statuses:?}");
        }
    }
}

#[tokio::test]
async fn nothing_is_left_after_an_abort_or_the_expiry() {
    let rig = GatewayRig::start().await;
    let upload = rig.create_upload("d/k").await;
    rig.put_part(&upload, 1, b"part").await;
    assert_eq!(rig.send(&format!("DELETE {upload}")).await.status, 204);
    assert_eq!(rig.names("/top/b").await, [""; 0]);
    assert_eq!(rig.send(&format!("PUT {upload}&partNumber=1")).await.refusal(), "404 NoSuchUpload");

    for key in ["k", "j", "k"] {
        rig.put_part(&rig.create_upload(key).await, 1, b"part").await;
    }
    let page = rig.send("GET /b?uploads&max-uploads=2").await;
    let next = format!("GET /b?uploads&key-marker=k&upload-id-marker={}", page.field("NextUploadIdMarker"));
    assert_eq!([page.texts_after("<Key>"), rig.send(&next).await.texts_after("<Key>")].concat(), ["j", "k", "k"]);
    let (_, keys) = tokio::sync::watch::channel(AccessKeys::parse(KEYS).expect("parses"));
    let gateway = Gateway::new(
        rig.client(Client::builder()).await,
        keys,
        crate::hosts::HostNames::new("http", Vec::new()),
        DEADLINE,
    );
    let after_days = |days: u64| now().plus(Duration::from_secs(days * 24 * 3600));
    gateway.expire_uploads(after_days(6)).await.expect("expires");
    assert_eq!(rig.names("/top/b/.torchfs-uploads").await.len(), 3);
    gateway.expire_uploads(after_days(8)).await.expect("expires");
    assert_eq!(rig.names("/top/b").await, [""; 0]);
    assert_eq!(rig.files.namespace().retained_totals().await.expect("answers").bytes, 0);

    rig.create_upload("k").await;
    rig.send("DELETE /b").await.ok();
}

#[tokio::test]
async fn the_refusal_of_a_quota_says_that_parts_count_too() {
    let rig = GatewayRig::start().await;
    rig.files.set_quota("/top/b", Quota::new(Some(1000), None)).await.expect("sets");
    let upload = rig.create_upload("k").await;
    let etag = rig.put_part(&upload, 1, &pattern(600, 0)).await;
    let complete = rig.request(&format!("POST {upload}")).body(completion(&[(1, &etag)]));
    let refused = complete.clone().send().await;
    assert!(refused.refusal() == "403 QuotaExceeded" && refused.text().contains("twice"), "{}", refused.text());
    rig.files.set_quota("/top/b", Quota::new(Some(1200), None)).await.expect("sets");
    complete.send().await.ok();
}

#[tokio::test]
async fn joined_ranges_are_stored_anew_if_their_source_is_replaced_before_the_commit() {
    let files = GatewayRig::start().await.files;
    files.set_retention("/", Some(Duration::ZERO)).await.expect("sets");
    let mut ranges = Vec::new();
    for (path, content, range) in [("/a", "0123456789", 1..3), ("/b", "abcdefghij", 4..9)] {
        let ino = files.write_file(path, content).await.expect("writes").ino;
        ranges.push((files.stored_versions(&[ino]).await.remove(0).expect("opens"), range));
    }
    let mut upload = files.upload("/joined", UploadOptions::default()).await.expect("begins");
    upload.share(ranges).expect("shares");
    files.write_file("/b", "replaced").await.expect("writes");
    upload.commit().await.expect("commits");
    assert_eq!(files.read_file("/joined").await.expect("reads"), "12efghi");
}

#[tokio::test]
async fn a_completion_that_is_repeated_after_a_crash_undoes_no_later_put() {
    let rig = GatewayRig::start().await;
    let upload = rig.create_upload("k").await;
    let complete =
        rig.request(&format!("POST {upload}")).body(completion(&[(1, &rig.put_part(&upload, 1, b"old").await)]));
    // The gateway cannot clean up, as if it had died after the commit.
    rig.files.write_file("/top/b/.torchfs-uploads/answers", "obstacle").await.expect("writes");
    let etag = complete.clone().send().await.ok().field("ETag");
    assert_eq!(rig.send("HEAD /b/k").await.header("x-amz-meta-a"), "1");
    rig.request("PUT /b/k").with("if-match", &etag).body("new").send().await.ok();
    assert_eq!(complete.send().await.ok().field("ETag"), etag);
    assert_eq!(rig.send(&format!("DELETE {upload}")).await.refusal(), "404 NoSuchUpload");
    let read = rig.send("GET /b/k").await;
    assert_eq!([read.text(), read.header("x-amz-meta-a")], ["new", ""]);
}

#[tokio::test]
async fn completed_uploads_fill_no_quota_and_can_be_repeated() {
    let rig = GatewayRig::start().await;
    rig.files.set_quota("/top/b", Quota::new(None, Some(7))).await.expect("sets");
    let mut completions = Vec::new();
    for save in 0..12 {
        let upload = rig.create_upload("k").await;
        let body = completion(&[(1, &rig.put_part(&upload, 1, &[b'a' + save]).await)]);
        let complete = rig.request(&format!("POST {upload}")).body(body);
        completions.push((complete.clone().send().await.ok().field("ETag"), complete));
        if save == 5 {
            let old = AttrChange { mtime: Some(SetTime::At(Timestamp::default())), ..AttrChange::default() };
            rig.files.set_attr("/top/b/.torchfs-uploads/answers", old).await.expect("sets");
        }
    }
    assert_eq!(rig.names("/top/b/.torchfs-uploads").await.len(), 2);
    for (etag, complete) in completions {
        assert_eq!(complete.send().await.ok().field("ETag"), etag);
    }
    assert_eq!(rig.get("k").await, "l");
}

#[tokio::test]
async fn uploads_are_listed_by_their_common_prefixes() {
    let rig = GatewayRig::start().await;
    for key in ["a/1", "a/2", "b", "c/d/1"] {
        rig.create_upload(key).await;
    }
    let (mut found, mut marker) = (Vec::new(), String::new());
    for is_last in [false, false, true] {
        let page = rig.send(&format!("GET /b?uploads&delimiter=/&max-uploads=1&key-marker={marker}")).await.ok();
        found.extend([page.texts_after("<Key>"), page.texts_after("<CommonPrefixes><Prefix>")].concat());
        marker = page.field("NextKeyMarker");
        assert_eq!(marker.is_empty(), is_last);
    }
    assert_eq!(found, ["a/", "b", "c/"]);
}
