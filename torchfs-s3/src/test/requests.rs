//! No request is taken for another one, and harmless ones get S3's answer.

use super::*;

fn to_host(mut request: TestRequest, host: &str) -> TestRequest {
    request.headers[0].1 = host.to_owned();
    request
}

#[tokio::test]
async fn a_bucket_in_the_host_name_is_served_or_refused() {
    let mut rig = GatewayRig::start().await;
    rig.send("PUT /c").await.ok();
    rig.send("PUT /c/k").await.ok();
    for line in ["PUT /model.pt", "DELETE /c/k", "PUT /b/k", "GET /"] {
        let answer = to_host(rig.request(line), "b.localhost:9000").send().await;
        assert!(answer.status == 400 && answer.text().contains("--domain localhost"), "{line}: {}", answer.text());
    }
    assert!(to_host(rig.request("PUT /"), "new.localhost").send().await.text().contains("--domain"));
    to_host(rig.request("GET /c/k"), "s3.localhost").send().await.ok();

    let name = |settings: &mut GatewaySettings| {
        assert!(settings.clone().with_domain("a b").is_err());
        for domain in ["https://Localhost:9000/", "c.localhost"] {
            *settings = settings.clone().with_domain(domain).expect("is a name");
        }
    };
    rig.addr = rig.add_gateway(Client::builder(), name).await;
    to_host(rig.request("PUT /c/k"), "B.localhost.:9000").body("weights").send().await.ok();
    assert_eq!(to_host(rig.request("GET /b/c/k"), "c.localhost").send().await.text(), "weights");
    assert_eq!(to_host(rig.request("GET /"), "b.c.localhost").send().await.texts_after("<Key>"), ["c/k"]);
    to_host(rig.request("PUT /"), "new.one.localhost").send().await.ok();
    assert_eq!(rig.names("/top").await, ["b", "c", "new.one"]);
}

#[tokio::test]
async fn no_body_is_dropped() {
    let rig = GatewayRig::start().await;
    rig.put("k", "old").await;
    let others = ["PUT /model.pt", "PUT /b/", "PUT /b/d/", "PUT /b/k?acl", "POST /b/k?uploads", "DELETE /b/k"];
    let copy = rig.request("PUT /b/copy").with("x-amz-copy-source", "b/k");
    for request in others.map(|line| rig.request(line)).into_iter().chain([copy]) {
        let chunked = request.clone().with("transfer-encoding", "chunked").body("1\r\nx\r\n0\r\n\r\n");
        for request in [request.body("weights"), chunked.unhashed()] {
            assert!([400, 411].contains(&request.clone().send().await.status), "{}", request.head());
        }
    }
    assert_eq!(rig.send("PUT /empty?x-id=PutObject").await.refusal(), "400 InvalidRequest");
    assert_eq!([rig.names("/top").await, rig.names("/top/b").await], [["b"], ["k"]]);
    let region = "<CreateBucketConfiguration><LocationConstraint>eu</LocationConstraint></CreateBucketConfiguration>";
    rig.request("PUT /c").body(region).send().await.ok();
}

#[tokio::test]
async fn fixed_settings_can_be_read_and_set_to_what_they_are() {
    let rig = GatewayRig::start().await;
    let etag = rig.put("k", "old").await;
    for target in ["/b?acl", "/b/k?acl"] {
        let (acl, put) = (rig.send(&format!("GET {target}")).await.ok().text(), rig.request(&format!("PUT {target}")));
        put.clone().body(acl.clone()).send().await.ok();
        put.clone().with("x-amz-acl", "private").send().await.ok();
        for wish in [put.clone().body(acl.replace("FULL_CONTROL", "READ")), put.with("x-amz-acl", "public-read")] {
            assert_eq!(wish.send().await.refusal(), "501 NotImplemented");
        }
    }
    for (line, answer) in [
        ("GET /b?policy", "404 NoSuchBucketPolicy"),
        ("GET /b?object-lock", "404 ObjectLockConfigurationNotFoundError"),
        ("GET /b?logging", "200 "),
        ("DELETE /b?policy", "204 "),
        ("DELETE /b/k?tagging", "204 "),
        ("GET /c?acl", "404 NoSuchBucket"),
        ("GET /b/none?acl", "404 NoSuchKey"),
    ] {
        assert_eq!(rig.send(line).await.refusal(), answer, "{line}");
    }
    let tag = |tags| rig.request("PUT /b/k?tagging").body(format!("<Tagging><TagSet>{tags}</TagSet></Tagging>")).send();
    assert_eq!([tag("").await.status, tag("<Tag><Key>a</Key></Tag>").await.status], [200, 501]);
    assert_eq!(rig.send("HEAD /b/k").await.header("etag"), etag);
}

#[tokio::test]
async fn harmless_headers_pass_and_each_answer_has_its_own_id() {
    let rig = GatewayRig::start().await;
    let put = (0..300).fold(rig.request("PUT /b/k"), |put, number| put.with(&format!("x-amz-meta-{number}"), 1));
    let put = put.with("x-amz-expected-bucket-owner", "123456789012").with("x-amz-storage-class", "STANDARD_IA");
    let (stored, refused) = (put.send().await.ok(), rig.request("GET /b/k").send_as_it_is().await);
    assert_eq!(rig.send("HEAD /b/k").await.header("x-amz-meta-299"), "1");
    assert_eq!(refused.header("x-amz-request-id"), refused.field("RequestId"));
    assert_ne!(refused.header("x-amz-request-id"), stored.header("x-amz-request-id"));
}

#[tokio::test]
async fn a_bucket_keeps_its_region_and_can_be_created_again_in_the_default_one() {
    let rig = GatewayRig::start().await;
    let create = |bucket, region| {
        let setting = format!("<LocationConstraint>{region}</LocationConstraint>");
        let body = format!("<CreateBucketConfiguration>{setting}</CreateBucketConfiguration>");
        rig.request(&format!("PUT /{bucket}")).body(body).send()
    };
    rig.put("k", "kept").await;
    rig.send("PUT /b").await.ok();
    create("b", "us-east-1").await.ok();
    assert_eq!(rig.get("k").await, "kept");

    create("c", "eu-west-1").await.ok();
    for (bucket, region) in [("b", "eu-west-1"), ("c", "eu-west-1"), ("c", "")] {
        assert_eq!(create(bucket, region).await.refusal(), "409 BucketAlreadyOwnedByYou");
    }
    for (bucket, location, region) in [("b", "", "us-east-1"), ("c", "eu-west-1", "eu-west-1")] {
        let text = rig.send(&format!("GET /{bucket}?location")).await.text();
        assert!(text.ends_with(&format!(">{location}</LocationConstraint>")), "{text}");
        assert_eq!(rig.send(&format!("HEAD /{bucket}")).await.header("x-amz-bucket-region"), region);
    }
    rig.send("DELETE /c").await.ok();
    rig.files.rename("/top/b/k", "/top/file").await.expect("renames");
    assert_eq!(rig.send("PUT /file").await.refusal(), "409 BucketAlreadyExists");
}

#[tokio::test]
async fn content_without_a_length_is_stored_only_with_its_last_chunk() {
    let rig = GatewayRig::start().await;
    let part = format!("PUT {}&partNumber=1", rig.create_upload("k").await);
    let put = |line: &str| rig.request(line).with("transfer-encoding", "chunked").unhashed();
    for size in [0, 3, 1_100_000] {
        let content = pattern(size, 1);
        let frame = |chunk: &[u8]| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat();
        let body = content.chunks(70_001).map(frame).chain([frame(&[])]).collect::<Vec<_>>().concat();
        let etag = rig.put("sized", content.clone()).await;
        for line in ["PUT /b/k", &part] {
            assert_eq!(put(line).body(body.clone()).send().await.ok().header("etag"), etag);
        }

        let mut cut = put("PUT /b/k").body("1\r\nx\r\n").signed().0.begin().await;
        cut.shutdown().await.expect("ends");
        drop(cut.read_to_end(&mut Vec::new()).await);
        assert!(rig.send("GET /b/k").await.ok().body == content);
    }
}

#[tokio::test]
async fn the_coding_aws_chunked_of_a_plain_body_is_dropped() {
    let rig = GatewayRig::start().await;
    let put = rig.request("PUT /b/k").with("content-encoding", "gzip, aws-chunked");
    put.clone().body("plain").send().await.ok();
    let framed = put.with("x-amz-decoded-content-length", 1).body("1\r\nx\r\n0\r\n\r\n");
    assert_eq!(framed.send().await.refusal(), "400 InvalidArgument");
    let read = rig.send("GET /b/k").await;
    assert_eq!([read.text(), read.header("content-encoding")], ["plain", "gzip"]);
}
