//! [`S3Call`]: what a request asks for. A parameter or `x-amz-` header that its call does not know refuses the request by
//! name, so that `PUT ?acl` never overwrites an object and no wish for encryption is ignored.

use crate::error::{S3Error, S3Result};
use crate::names::{BucketName, ObjectKey};
use crate::request::S3Request;

#[derive(Debug)]
pub enum S3Call {
    ListBuckets,
    OnBucket(BucketCall, BucketName),
    OnObject(ObjectCall, ObjectKey),
}

/// The names are those of S3, and the labels of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketCall {
    HeadBucket,
    CreateBucket,
    DeleteBucket,
    GetBucketLocation,
    GetBucketVersioning,
    ListObjects,
    ListObjectsV2,
    ListObjectVersions,
    ListMultipartUploads,
    DeleteObjects,
}

/// The names are those of S3, and the labels of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectCall {
    GetObject,
    HeadObject,
    GetObjectTagging,
    PutObject,
    CopyObject,
    DeleteObject,
    CreateMultipartUpload,
    UploadPart,
    UploadPartCopy,
    CompleteMultipartUpload,
    AbortMultipartUpload,
    ListParts,
}

/// A method, the parameter that selects the call, the call, and its further parameters. The first match counts.
type Route<C> = (&'static str, Option<&'static str>, C, &'static str);

const BUCKET_ROUTES: [Route<BucketCall>; 10] = [
    ("GET", Some("location"), BucketCall::GetBucketLocation, ""),
    ("GET", Some("versioning"), BucketCall::GetBucketVersioning, ""),
    (
        "GET",
        Some("versions"),
        BucketCall::ListObjectVersions,
        "prefix delimiter max-keys encoding-type key-marker version-id-marker",
    ),
    (
        "GET",
        Some("uploads"),
        BucketCall::ListMultipartUploads,
        "prefix delimiter max-uploads encoding-type key-marker upload-id-marker",
    ),
    (
        "GET",
        Some("list-type"),
        BucketCall::ListObjectsV2,
        "prefix delimiter max-keys encoding-type start-after continuation-token fetch-owner",
    ),
    ("GET", None, BucketCall::ListObjects, "prefix delimiter max-keys encoding-type marker"),
    ("HEAD", None, BucketCall::HeadBucket, ""),
    ("PUT", None, BucketCall::CreateBucket, ""),
    ("DELETE", None, BucketCall::DeleteBucket, ""),
    ("POST", Some("delete"), BucketCall::DeleteObjects, ""),
];

const READ_PARAMETERS: &str = "versionId partNumber response-content-type response-content-language response-expires \
                               response-cache-control response-content-disposition response-content-encoding";

const OBJECT_ROUTES: [Route<ObjectCall>; 10] = [
    ("GET", Some("uploadId"), ObjectCall::ListParts, "max-parts part-number-marker"),
    ("GET", Some("tagging"), ObjectCall::GetObjectTagging, "versionId"),
    ("GET", None, ObjectCall::GetObject, READ_PARAMETERS),
    ("HEAD", None, ObjectCall::HeadObject, READ_PARAMETERS),
    ("PUT", Some("uploadId"), ObjectCall::UploadPart, "partNumber"),
    ("PUT", None, ObjectCall::PutObject, ""),
    ("POST", Some("uploads"), ObjectCall::CreateMultipartUpload, ""),
    ("POST", Some("uploadId"), ObjectCall::CompleteMultipartUpload, ""),
    ("DELETE", Some("uploadId"), ObjectCall::AbortMultipartUpload, ""),
    ("DELETE", None, ObjectCall::DeleteObject, "versionId"),
];

impl S3Call {
    pub fn of(request: &S3Request) -> S3Result<S3Call> {
        check_headers(request)?;
        if request.parameter("versionId").is_some_and(|version| version != "null") {
            return Err(S3Error::unsupported("versions of objects"));
        }
        let path = request.path.strip_prefix('/').unwrap_or(&request.path);
        if path.is_empty() {
            route(request, &[("GET", None, (), "prefix max-buckets continuation-token")])?;
            return Ok(S3Call::ListBuckets);
        }
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let bucket = BucketName::parse(bucket)?;
        if key.is_empty() {
            return Ok(S3Call::OnBucket(route(request, &BUCKET_ROUTES)?, bucket));
        }
        let call = match (route(request, &OBJECT_ROUTES)?, request.headers.contains_key("x-amz-copy-source")) {
            (ObjectCall::PutObject, true) => ObjectCall::CopyObject,
            (ObjectCall::UploadPart, true) => ObjectCall::UploadPartCopy,
            (call, _) => call,
        };
        Ok(S3Call::OnObject(call, ObjectKey::parse(&bucket, key)?))
    }

    pub fn name(&self) -> String {
        match self {
            S3Call::ListBuckets => "ListBuckets".to_owned(),
            S3Call::OnBucket(call, _) => format!("{call:?}"),
            S3Call::OnObject(call, _) => format!("{call:?}"),
        }
    }
}

fn route<C: Copy>(request: &S3Request, routes: &[Route<C>]) -> S3Result<C> {
    let method = request.method.as_str();
    let is_selected =
        |route: &&Route<C>| route.0 == method && route.1.is_none_or(|name| request.query.contains_key(name));
    let Some(&(_, selector, call, further)) = routes.iter().find(is_selected) else {
        let query = request.query.keys().next().map(|name| format!(" ?{name}")).unwrap_or_default();
        return Err(S3Error::unsupported(format!("{method}{query} on this path")));
    };
    // SDKs name their call in `x-id`.
    let is_known = |name: &str| name == "x-id" || selector == Some(name) || further.split(' ').any(|it| it == name);
    match request.query.keys().find(|name| name.is_empty() || !is_known(name)) {
        Some(name) => Err(S3Error::unsupported(format!("{method} ?{name}"))),
        None => Ok(call),
    }
}

fn check_headers(request: &S3Request) -> S3Result<()> {
    for (name, value) in &request.headers {
        let Some(rest) = name.as_str().strip_prefix("x-amz-") else { continue };
        let value = String::from_utf8_lossy(value.as_bytes());
        let is_known = match rest {
            "date" | "content-sha256" | "decoded-content-length" | "trailer" | "mp-object-size" => true,
            "copy-source" | "copy-source-range" | "metadata-directive" | "tagging-directive" => true,
            "copy-source-if-match" | "copy-source-if-none-match" => true,
            "copy-source-if-modified-since" | "copy-source-if-unmodified-since" => true,
            // These ask for nothing that a gateway lacks.
            "security-token" | "user-agent" | "api-version" | "te" | "request-payer" => true,
            "sdk-checksum-algorithm" | "optional-object-attributes" => true,
            "acl" => matches!(&*value, "" | "private" | "bucket-owner-full-control"),
            "storage-class" => matches!(&*value, "" | "STANDARD"),
            "tagging" => value.is_empty(),
            "bucket-object-lock-enabled" => value.eq_ignore_ascii_case("false"),
            // The decoder of the body refuses unknown checksums.
            _ => rest.starts_with("meta-") || rest.starts_with("checksum-"),
        };
        if !is_known {
            return Err(S3Error::unsupported(format!("the header {name}")));
        }
    }
    Ok(())
}
