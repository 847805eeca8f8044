//! What an upload sends besides its bytes.

use crate::access;
use torchfs_objects::ObjectTarget;
use torchfs_objects::testing::{MockResponse, MockServer};

/// Like a bucket with Object Lock, the server refuses content without its MD5.
#[tokio::test]
async fn objects_and_parts_have_their_checksum() {
    let server = MockServer::start(|request| {
        let expected = match request.body.len() {
            0 => "1B2M2Y8AsgTpgAmY7PhCfg==",
            3 => "kAFQmDzST7DWlj99KOF/cg==",
            _ => "lplbWNTL9qqpBBtPAMf2rg==",
        };
        let body = match request.method.as_str() {
            "PUT" if request.headers.get("content-md5").is_none_or(|given| given != expected) => {
                return MockResponse::new(400, "<Error><Code>InvalidRequest</Code></Error>");
            }
            "POST" if request.target.contains("uploadId") => "<Result><ETag>whole</ETag></Result>",
            "POST" => "<Result><UploadId>1</UploadId></Result>",
            _ => "",
        };
        MockResponse::new(200, body).header("etag", "part")
    });
    let access = access(&[("AWS_ENDPOINT_URL", &format!("http://{}", server.address()))]);
    let target = ObjectTarget::open(&"s3://bucket".parse().unwrap(), &access).unwrap();
    for content in ["", "abc"] {
        target.put("key", content.into(), "").await.unwrap();
    }
    let zeros = |range: std::ops::Range<u64>| async move { Ok(vec![0; (range.end - range.start) as usize].into()) };
    assert_eq!(target.upload("key", 16 << 20, "", zeros).await.unwrap(), "whole");
}
