//! Reads, writes, copies and deletions of single objects.

use super::*;
use aws_lc_rs::digest::{SHA256, digest};
use futures::future::join_all;
use torchfs_core::{NodeId, OpenOptions};
use torchfs_protocol::meta::{AttrChange, Quota, XattrMode, XattrName};
use torchfs_protocol::shard::memory::MemoryStore;

#[tokio::test]
async fn files_are_objects_at_once_and_each_commit_has_another_etag() {
    let rig = GatewayRig::start().await;
    let put = rig.request("PUT /b/d/a%20%C3%BC.txt").with("content-type", "text/x").with("x-amz-meta-epoch", 3);
    let mut etags = vec![put.body("0123456789").send().await.ok().header("etag")];
    let (path, head) = ("/top/b/d/a ü.txt", "HEAD /b/d/a%20%C3%BC.txt");
    assert_eq!(rig.files.read_file(path).await.expect("reads"), "0123456789");
    let described =
        |answer: TestAnswer| ["content-length", "content-type", "x-amz-meta-epoch"].map(|it| answer.header(it));
    assert_eq!(described(rig.send(head).await), ["10", "text/x", "3"]);
    assert_eq!(rig.send("GET /b?list-type=2").await.field("ETag"), etags[0]);

    for content in ["a", "b"] {
        let file = OpenOptions::new().write(true).open(&rig.files, path).await.expect("opens");
        file.write_at(0, content.into()).await.expect("writes");
        file.close().await.expect("commits");
        assert_eq!(rig.get("d/a%20%C3%BC.txt").await, format!("{content}123456789"));
        etags.push(rig.send(head).await.header("etag"));
    }
    assert!(etags[0] != etags[1] && etags[1] != etags[2], "{etags:?}");
    assert_eq!(described(rig.send(head).await), ["10", "text/plain", ""]);
}

#[tokio::test]
async fn a_put_changes_one_key_and_headers_stay_with_their_bytes() {
    let rig = GatewayRig::start().await;
    rig.request("PUT /b/k").with("content-encoding", "gzip").body("old").send().await.ok();
    rig.files.link("/top/b/k", "/top/b/hard").await.expect("links");
    rig.files.symlink("k", "/top/b/soft").await.expect("links");
    rig.files.copy_file("/top/b/k", "/top/b/copy").await.expect("copies");
    for key in ["hard", "soft", "copy", "k"] {
        let (old, put) = (rig.send(&format!("GET /b/{key}")).await, rig.request(&format!("PUT /b/{key}")).body("new"));
        assert_eq!([old.text(), old.header("content-encoding")], ["old", "gzip"], "{key}");
        assert_eq!(put.clone().with("if-none-match", "*").send().await.refusal(), "412 PreconditionFailed");
        put.with("if-match", old.header("etag")).send().await.ok();
        let new = rig.send(&format!("GET /b/{key}")).await;
        assert_eq!([new.text(), new.header("content-encoding")], ["new", ""], "{key}");
    }
}

#[tokio::test]
async fn a_small_put_is_one_change_of_metadata() {
    let mut rig = GatewayRig::start().await;
    rig.addr = rig.serve_with(rig.counted_client().await, |_| ()).await;
    rig.put("d/first", pattern(12_000, 0)).await;
    let before = rig.meta.changes.load(Ordering::Relaxed);
    for number in 0..5 {
        let put = rig.request(&format!("PUT /b/d/{}.jpg", number / 2)).with("x-amz-meta-n", number);
        put.body(pattern(12_000, 1)).send().await.ok();
    }
    assert_eq!(rig.meta.changes.load(Ordering::Relaxed) - before, 5);
}

#[tokio::test]
async fn ranges_and_conditions_select_what_is_read() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("k", "0123456789").await;
    let time = rig.send("HEAD /b/k").await.header("last-modified");
    let (past, whole) = ("Sat, 01 Jan 2000 00:00:00 GMT", "0123456789");
    for (headers, status, content) in [
        (&[("range", "bytes=2-4")][..], 206, "234"),
        (&[("range", "bytes=8-99999999999")], 206, "89"),
        (&[("range", "bytes=7-")], 206, "789"),
        (&[("range", "bytes=-30")], 206, whole),
        (&[("range", "bytes=4-2")], 200, whole),
        (&[("range", "bytes=0-1,3-4")], 200, whole),
        (&[("range", "bytes=10-")], 416, ""),
        (&[("range", "bytes=-0")], 416, ""),
        (&[("range", "bytes=1-1"), ("if-range", &etag)], 206, "1"),
        (&[("range", "bytes=1-1"), ("if-range", "\"other\"")], 200, whole),
        (&[("if-match", &etag), ("if-unmodified-since", past)], 200, whole),
        (&[("if-match", "\"other\"")], 412, ""),
        (&[("if-unmodified-since", past)], 412, ""),
        (&[("if-none-match", &etag)], 304, ""),
        (&[("if-modified-since", &time)], 304, ""),
        (&[("if-modified-since", past)], 200, whole),
    ] {
        let answer =
            headers.iter().fold(rig.request("GET /b/k"), |it, (name, value)| it.with(name, value)).send().await;
        assert_eq!(answer.status, status, "{headers:?}");
        assert!(status >= 400 || answer.text() == content, "{headers:?}: {}", answer.text());
    }
    let part = rig.send("GET /b/k?partNumber=1&response-content-type=a%2Fb").await;
    assert_eq!([part.header("content-range"), part.header("content-type")], ["bytes 0-9/10", "a/b"]);
    for (line, refusal) in
        [("GET /b/k/x", "404 NoSuchKey"), ("GET /b/k/", "404 NoSuchKey"), ("GET /c/k", "404 NoSuchBucket")]
    {
        assert_eq!(rig.send(line).await.refusal(), refusal, "{line}");
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_download_has_one_version_and_an_outage_breaks_it_off() {
    let mut rig = GatewayRig::start().await;
    let content = pattern(40 << 20, 1);
    rig.request("PUT /b/k").unhashed().body(content.clone()).send().await.ok();
    let range = rig.request("GET /b/k").with("range", "bytes=16777000-16778000").send().await;
    assert!(range.body == content[16_777_000..=16_778_000]);

    // Its window is smaller than the object.
    let tight = Client::builder().memory(torchfs_core::MemoryBudget::new(256 << 20).expect("is enough"));
    let get = TestRequest::new(rig.add_gateway(tight, |_| ()).await, "GET /b/k").signed().0;
    let (mut first, mut second) = (get.begin().await, get.begin().await);
    for stream in [&first, &second] {
        stream.peek(&mut [0]).await.expect("the answer begins");
    }
    rig.put("k", "new").await;
    assert!(TestAnswer::read(&mut first).await.body == content);
    (1..=6).for_each(|node| rig.stores.set_down(NodeId(node)));
    let cut = TestAnswer::read(&mut second).await;
    assert!(cut.body.len() < content.len() && content.starts_with(&cut.body));
    assert_eq!(rig.request("PUT /b/k").body("lost").send().await.refusal(), "503 ServiceUnavailable");
}

#[tokio::test]
async fn of_racing_conditional_puts_through_two_gateways_one_wins() {
    let mut rig = GatewayRig::start().await;
    let addrs = [rig.addr, rig.add_gateway(Client::builder(), |_| ()).await];
    let mut condition = ("if-none-match", "*".to_owned());
    for _ in 0..4 {
        let mut streams = Vec::new();
        for number in 0..8 {
            let put = TestRequest::new(addrs[number % 2], "PUT /b/d/e/k").with(condition.0, &condition.1);
            let put = put.with("expect", "100-continue").with("content-length", 1);
            let mut stream = put.unhashed().signed().0.begin().await;
            // Each has passed the first check of its condition.
            let mut interim = [0; 25];
            stream.read_exact(&mut interim).await.expect("receives");
            assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
            streams.push(stream);
        }
        let finish = async |(number, mut stream): (usize, TcpStream)| {
            stream.write_all(number.to_string().as_bytes()).await.expect("sends");
            (number, TestAnswer::read(&mut stream).await)
        };
        let answers = join_all(streams.into_iter().enumerate().map(finish)).await;
        let (won, lost): (Vec<_>, Vec<_>) = answers.into_iter().partition(|(_, answer)| answer.status == 200);
        assert_eq!(lost.iter().map(|(_, it)| it.refusal()).collect::<Vec<_>>(), ["412 PreconditionFailed"; 7]);
        assert_eq!(rig.get("d/e/k").await, won[0].0.to_string());
        condition = ("if-match", won[0].1.header("etag"));
    }
    assert_eq!(rig.request("PUT /b/none").with("if-match", "*").send().await.refusal(), "404 NoSuchKey");
}

#[tokio::test]
async fn a_write_with_if_none_match_never_replaces_an_object_with_that_etag() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("other", "").await;
    let put = |key| rig.request(&format!("PUT /b/{key}")).with("if-none-match", format!("\"0\", {etag}"));
    put("k").body("absent").send().await.ok();
    for key in ["k", "d/"] {
        put(key).send().await.ok();
        assert_eq!(put(key).send().await.refusal(), "412 PreconditionFailed");
    }

    rig.put("present", "old").await;
    for key in ["present", "absent"] {
        let racing = put(key).with("expect", "100-continue").with("content-length", 1);
        let mut stream = racing.unhashed().signed().0.begin().await;
        stream.read_exact(&mut [0; 25]).await.expect("gets 100 Continue");
        rig.put(key, "").await;
        stream.write_all(b"x").await.expect("sends");
        assert_eq!(TestAnswer::read(&mut stream).await.refusal(), "409 ConditionalRequestConflict");
        assert_eq!(rig.get(key).await, "");
    }
}

/// A put of `new content` in two signed chunks, with a signed trailer.
pub fn chunked_put(put: TestRequest, checksum: &str) -> TestRequest {
    let put = put.with("x-amz-content-sha256", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER");
    let put = put.with("x-amz-decoded-content-length", 11).with("x-amz-trailer", "x-amz-checksum-crc32");
    let (put, mut chain) = put.with("content-encoding", "aws-chunked").signed();
    let mut body = String::new();
    for chunk in ["new ", "content", ""] {
        let signature = chain.sign_chunk(digest(&SHA256, chunk.as_bytes()).as_ref());
        body += &format!(
            "{:x};chunk-signature={signature}\r\n{chunk}{}",
            chunk.len(),
            if chunk.is_empty() { "" } else { "\r\n" }
        );
    }
    let trailer = format!("x-amz-checksum-crc32:{checksum}");
    let signature = chain.sign_trailer(&format!("{trailer}\n"));
    put.body(format!("{body}{trailer}\r\nx-amz-trailer-signature:{signature}\r\n\r\n"))
}

/// Of `new content`.
pub const CRC32: &str = "UPbgew==";

#[tokio::test]
async fn a_failed_upload_leaves_the_old_object_and_no_directory() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("k", "old").await;
    for key in ["k", "d/e/k"] {
        let put = rig.request(&format!("PUT /b/{key}")).body("new content");
        for (name, value, refusal) in [
            ("content-md5", "1B2M2Y8AsgTpgAmY7PhCfg==", "400 BadDigest"),
            ("content-md5", "AAAA", "400 InvalidDigest"),
            ("x-amz-checksum-crc64nvme", "AAAAAAAAAAA=", "400 BadDigest"),
            ("x-amz-checksum-unknown", "AAAA", "501 NotImplemented"),
            ("x-amz-content-sha256", &sha256_hex(b"other"), "400 XAmzContentSHA256Mismatch"),
            ("x-amz-content-sha256", "STREAMING-AWS4-ECDSA-P256-SHA256-PAYLOAD", "400 InvalidArgument"),
            ("x-amz-trailer", "x-amz-checksum-crc32", "400 InvalidArgument"),
        ] {
            assert_eq!(put.clone().with(name, value).send().await.refusal(), refusal, "{name}");
        }
        assert_eq!(chunked_put(put.clone(), "AAAAAA==").send_as_it_is().await.refusal(), "400 BadDigest");
        let good = chunked_put(put.clone(), CRC32);
        let text = String::from_utf8(good.body.clone()).expect("is text");
        for (body, refusal) in [
            (&text.replace("new ", "bad ")[..], "403 SignatureDoesNotMatch"),
            (&text.replace(CRC32, "AAAAAA=="), "403 SignatureDoesNotMatch"),
            (&text[..text.find("\r\n0;").expect("has a last chunk") + 2], "400 IncompleteBody"),
            (&text[..text.find("x-amz-checksum").expect("has a trailer")], "400 MalformedTrailerError"),
            (&text[..text.find("x-amz-trailer").expect("has a signature")], "400 InvalidRequest"),
        ] {
            assert_eq!(good.clone().body(body).send_as_it_is().await.refusal(), refusal, "{body}");
        }
        let cut = put.unhashed().with("content-length", 12);
        let mut stream = cut.signed().0.begin().await;
        stream.shutdown().await.expect("ends");
        drop(stream.read_to_end(&mut Vec::new()).await);
    }
    assert_eq!((rig.send("HEAD /b/k").await.header("etag"), rig.names("/top/b").await), (etag, vec!["k".to_owned()]));

    let answer = chunked_put(rig.request("PUT /b/k"), CRC32).send_as_it_is().await.ok();
    assert_eq!(answer.header("x-amz-checksum-crc32"), CRC32);
    let read = rig.send("GET /b/k").await;
    assert_eq!([read.text(), read.header("content-encoding")], ["new content", ""]);
}

#[tokio::test]
async fn only_directories_that_puts_have_made_go_with_their_last_key() {
    let rig = GatewayRig::start().await;
    rig.files.mkdir("/top/b/own").await.expect("creates");
    for key in ["own/made/k", "made/deep/k", "marked/k", "marked/", "unmarked/", "unmarked/k", "file"] {
        rig.put(key, "").await;
    }
    for (line, refusal) in
        [("PUT /b/made", "409 KeyConflict"), ("PUT /b/file/k", "409 KeyConflict"), ("PUT /b/file/", "409 KeyConflict")]
    {
        assert_eq!(rig.send(line).await.refusal(), refusal, "{line}");
    }
    assert_eq!(rig.send("DELETE /b").await.refusal(), "409 BucketNotEmpty");
    for key in ["own", "own/made/k", "made/deep/k", "marked/k", "unmarked/", "unmarked/k", "missing/k", "file/"] {
        assert_eq!(rig.send(&format!("DELETE /b/{key}")).await.status, 204, "{key}");
    }
    assert_eq!(rig.send("GET /b").await.texts_after("<Key>"), ["file", "marked/"]);
    assert_eq!(rig.names("/top/b").await, ["file", "marked", "own"]);

    rig.put("%20a%26b%20", "").await;
    let keys =
        ["own/", "marked/", "file", " a&amp;&#98; ", "../b"].map(|key| format!("<Object><Key>{key}</Key></Object>"));
    let answer = rig.request("POST /b?delete").body(format!("<Delete><Quiet>true</Quiet>{}</Delete>", keys.concat()));
    assert_eq!(answer.send().await.ok().texts_after("<Key>"), ["../b"]);
    rig.send("DELETE /b").await.ok();
    assert_eq!(rig.send("PUT /b/k").await.refusal(), "404 NoSuchBucket");
    rig.send("PUT /c").await.ok();
    assert_eq!(rig.send("GET /").await.texts_after("<Name>"), ["c"]);
}

#[tokio::test]
async fn a_directory_that_has_got_a_setting_outlasts_its_last_key() {
    let rig = GatewayRig::start().await;
    let names = ["attribute", "code", "mode", "owner", "quota", "retention"];
    for name in names.iter().chain(&["plain"]) {
        rig.put(&format!("{name}/k"), "").await;
    }
    let (files, attribute) = (&rig.files, XattrName::new("user.note").expect("is a name"));
    let ino = files.stat("/top/b/attribute").await.expect("exists").ino;
    files.namespace().set_xattr(ino, attribute, Vec::new(), XattrMode::Either).await.expect("sets");
    files.set_profile("/top/b/code", "2+2".parse().expect("parses")).await.expect("sets");
    files.set_attr("/top/b/mode", AttrChange { mode: Some(0o700), ..AttrChange::default() }).await.expect("sets");
    files.set_attr("/top/b/owner", AttrChange { uid: Some(4321), ..AttrChange::default() }).await.expect("sets");
    files.set_quota("/top/b/quota", Quota::new(Some(1000), None)).await.expect("sets");
    files.set_retention("/top/b/retention", Some(Duration::ZERO)).await.expect("sets");
    for name in names.iter().chain(&["plain"]) {
        rig.send(&format!("DELETE /b/{name}/k")).await.ok();
    }
    assert_eq!(rig.names("/top/b").await, names);
}

#[tokio::test]
async fn a_move_cannot_copy_an_object_onto_a_link_to_it() {
    let rig = GatewayRig::start().await;
    rig.put("d/step1", "precious").await;
    rig.files.symlink("step1", "/top/b/d/latest").await.expect("links");
    rig.files.symlink("d", "/top/b/alias").await.expect("links");
    let copy = |key: &str| rig.request(&format!("PUT /b/{key}")).with("x-amz-copy-source", "b/d/step1").send();
    for key in ["d/latest", "alias/step1"] {
        assert_eq!(copy(key).await.refusal(), "400 InvalidArgument", "{key}");
    }
    copy("d/step1").await.ok();
}

#[tokio::test]
async fn puts_succeed_while_deletions_remove_their_directories() {
    let rig = GatewayRig::start().await;
    let churn = async |name: usize| {
        for _ in 0..15 {
            rig.put(&format!("d/e/{name}"), "x").await;
            rig.send(&format!("DELETE /b/d/e/{name}")).await.ok();
        }
    };
    join_all((0..3).map(churn)).await;
    assert_eq!(rig.names("/top/b").await, [""; 0]);
}

#[tokio::test]
async fn a_snapshot_is_a_read_only_prefix_that_keeps_metadata() {
    let rig = GatewayRig::start().await;
    rig.request("PUT /b/train/k").with("x-amz-meta-a", 1).body("one").send().await.ok();
    rig.files.create_snapshot("/top/b/train", "v3").await.expect("creates");
    rig.put("train/k", "two").await;
    let frozen = rig.send("GET /b/train@v3/k").await;
    assert_eq!([frozen.text(), frozen.header("x-amz-meta-a")], ["one", "1"]);
    for line in [
        "PUT /b/train@v3/k",
        "PUT /b/train@v3/d/k",
        "PUT /b/train@v3/d/",
        "DELETE /b/train@v3/k",
        "POST /b/train@v3/k?uploads",
    ] {
        assert_eq!(rig.send(line).await.refusal(), "403 AccessDenied", "{line}");
    }
    assert_eq!(rig.send("GET /b").await.texts_after("<Key>"), ["train/k"]);
    assert_eq!(rig.send("GET /b?prefix=train@v3/").await.texts_after("<Key>"), ["train@v3/k"]);
    assert_eq!(rig.send("GET /b?delimiter=/").await.texts_after("<CommonPrefixes><Prefix>"), ["train/", "train@v3/"]);
    rig.request("PUT /b/train/k").with("x-amz-copy-source", "b/train%40v3/k").send().await.ok();
    let restored = rig.send("GET /b/train/k").await;
    assert_eq!([restored.text(), restored.header("x-amz-meta-a")], ["one", "1"]);
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_full_cluster_answers_507() {
    let rig = GatewayRig::start().await;
    (1..=6).for_each(|node| rig.stores.insert(NodeId(node), Arc::new(MemoryStore::with_capacity(10))));
    assert_eq!(rig.request("PUT /b/d/k").body(pattern(5000, 0)).send().await.refusal(), "507 InsufficientStorage");
    assert_eq!(rig.names("/top/b").await, [""; 0]);
}

#[tokio::test]
async fn a_quota_refuses_a_large_body_before_it_is_sent() {
    let rig = GatewayRig::start().await;
    rig.files.set_quota("/top/b", Quota::new(Some(1000), None)).await.expect("sets");
    let large = rig.request("PUT /b/k").with("expect", "100-continue").with("content-length", 1 << 30);
    assert_eq!(large.send().await.refusal(), "403 QuotaExceeded");
    assert_eq!(rig.request("PUT /b/d/k").body(pattern(1001, 0)).send().await.refusal(), "403 QuotaExceeded");
    assert_eq!(rig.names("/top/b").await, [""; 0]);
}
