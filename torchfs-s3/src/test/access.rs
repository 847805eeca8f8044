//! What a gateway refuses: wrong keys, paths beyond its directory, and calls that it does not have.

use super::*;

#[tokio::test]
async fn wrong_expired_and_read_only_keys_change_nothing() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("k", "old").await;
    for line in ["PUT /b/k", "DELETE /b/k", "PUT /c", "POST /b/k?uploads"] {
        let good = rig.request(line);
        let signed = |request: TestRequest| request.signed().0;
        for (request, refusal) in [
            (good.clone(), "403 AccessDenied"),
            (good.clone().with("authorization", "AWS writer:c2lnbmF0dXJl"), "400 InvalidRequest"),
            (signed(TestRequest { id: "nobody", ..good.clone() }), "403 InvalidAccessKeyId"),
            (signed(TestRequest { id: "reader", ..good.clone() }), "403 AccessDenied"),
            (signed(TestRequest { secret: "fedcba9876543210", ..good.clone() }), "403 SignatureDoesNotMatch"),
            (signed(TestRequest { age_seconds: 1000, ..good.clone() }), "403 RequestTimeTooSkewed"),
            (signed(TestRequest { age_seconds: -2000, ..good.clone() }), "403 RequestTimeTooSkewed"),
            (signed(good.clone()).with("x-amz-copy-source", "b/other"), "403 AccessDenied"),
            (TestRequest { line: line.to_owned(), ..signed(rig.request("GET /b/k")) }, "403 SignatureDoesNotMatch"),
        ] {
            assert_eq!(request.clone().send_as_it_is().await.refusal(), refusal, "{}", request.head());
        }
    }
    let old = TestRequest { age_seconds: 5000, ..rig.request("PUT /b/k") };
    assert_eq!(old.clone().presigned(4000).send_as_it_is().await.refusal(), "403 AccessDenied");
    assert_eq!(old.clone().presigned(604_801).send_as_it_is().await.refusal(), "400 AuthorizationHeaderMalformed");
    assert_eq!(TestRequest { id: "reader", ..rig.request("HEAD /b/k") }.send().await.header("etag"), etag);
    assert_eq!([rig.names("/top").await, rig.names("/top/b").await], [["b"], ["k"]]);

    old.presigned(604_800).body("new").send_as_it_is().await.ok();
    assert_eq!(rig.request("GET /b/k").presigned(600).send_as_it_is().await.text(), "new");
}

#[tokio::test]
async fn nothing_reaches_beyond_the_directory_or_into_uploads() {
    let rig = GatewayRig::start().await;
    rig.files.write_file("/secret", "secret").await.expect("writes");
    for key in
        ["../../secret", "%2E%2E/%2e%2e/secret", "..%2F..%2Fsecret", "./k", "a//b", "/k", "a%00", ".torchfs-uploads/k"]
    {
        for method in ["GET", "PUT", "DELETE"] {
            assert_eq!(
                rig.send(&format!("{method} /b/{key}")).await.refusal(),
                "400 InvalidArgument",
                "{method} {key}"
            );
        }
        let copy = rig.request("PUT /b/k").with("x-amz-copy-source", format!("b/{key}"));
        assert_eq!(copy.send().await.refusal(), "400 InvalidArgument", "{key}");
        assert_eq!(rig.send(&format!("GET /b?prefix={key}")).await.ok().texts_after("<Key>"), [""; 0]);
    }
    assert_eq!(rig.send("GET /../secret").await.refusal(), "400 InvalidBucketName");
    assert_eq!(rig.send("GET /b/%FF").await.refusal(), "400 InvalidURI");
    assert_eq!(rig.send(&format!("PUT /b/{}", "n".repeat(256))).await.refusal(), "400 KeyTooLongError");
    assert_eq!(rig.send("DELETE /b/k?uploadId=../..").await.refusal(), "404 NoSuchUpload");

    rig.put("d/k", "inside").await;
    for (target, name) in
        [("/secret", "absolute"), ("../../secret", "relative"), ("../..", "up"), ("d/k", "file"), ("loop", "loop")]
    {
        rig.files.symlink(target, format!("/top/b/{name}")).await.expect("links");
    }
    for key in ["absolute", "relative", "up/secret", "up", "loop"] {
        assert_eq!(rig.send(&format!("GET /b/{key}")).await.refusal(), "404 NoSuchKey", "{key}");
    }
    let listing = rig.send("GET /b").await;
    assert_eq!([listing.texts_after("<Key>"), listing.texts_after("<Size>")], [["d/k", "file"], ["6", "6"]]);
    assert_eq!(rig.get("file").await, "inside");
    rig.put("relative", "changed").await;
    rig.send("DELETE /b/file").await.ok();
    assert_eq!(rig.get("d/k").await, "inside");
    assert_eq!(rig.files.read_file("/secret").await.expect("reads"), "secret");
}

#[tokio::test]
async fn other_calls_are_refused_by_name_and_change_nothing() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("k", "old").await;
    for (line, header, name) in [
        ("PUT /b/k?acl", "x-amz-grant-read", "x-amz-grant-read"),
        ("PUT /b/k?retention", "te", "?retention"),
        ("PUT /b/k?partNumber=1", "te", "?partNumber"),
        ("DELETE /b/k?versionId=3", "te", "versions"),
        ("PUT /b?policy", "te", "?policy"),
        ("PUT /b?versioning", "te", "?versioning"),
        ("DELETE /b?acl", "te", "?acl"),
        ("POST /b/k?restore", "te", "?restore"),
        ("DELETE /b/k", "if-match", "conditional deletes"),
        ("PUT /b/k", "if-unmodified-since", "If-Unmodified-Since"),
        ("PUT /b/k", "x-amz-write-offset-bytes", "x-amz-write-offset-bytes"),
        ("PUT /b/k", "x-amz-server-side-encryption", "x-amz-server-side-encryption"),
        ("PUT /b/k", "x-amz-acl", "x-amz-acl"),
    ] {
        let answer = rig.request(line).with(header, 3).send().await;
        assert!(answer.status == 501 && answer.field("Message").contains(name), "{line}: {}", answer.text());
    }
    assert_eq!(rig.send("HEAD /b/k").await.header("etag"), etag);
}
