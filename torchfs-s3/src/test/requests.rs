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
