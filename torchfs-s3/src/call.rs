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
    GetBucketAcl,
    PutBucketAcl,
    /// Stands for the calls that read any further setting.
    GetBucketConfiguration,
    DeleteBucketConfiguration,
    ListObjects,
    ListObjectsV2,
    ListObjectVersions,
    ListMultipartUploads,
    DeleteObjects,
    /// Of a key that ends with `//`, which no object has. rclone sends it for the marker of a purged prefix.
    DeleteObject,
}

/// The names are those of S3, and the labels of metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectCall {
    GetObject,
    HeadObject,
    GetObjectAttributes,
    GetObjectAcl,
    PutObjectAcl,
    GetObjectTagging,
    PutObjectTagging,
    DeleteObjectTagging,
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

/// A method, the parameters of which one selects the call, the call, and its further parameters. The first match counts.
type Route<C> = (&'static str, Option<&'static str>, C, &'static str);

const HOST_HINT: &str =
    "a bucket in the host name needs --domain at the gateway, or else let the client use path-style addressing";

/// Settings that no bucket has.
const ABSENT_SETTINGS: &str = "policy tagging cors lifecycle website publicAccessBlock encryption replication";

const FIXED_SETTINGS: &str =
    "logging notification accelerate requestPayment policyStatus ownershipControls object-lock";

const BUCKET_ROUTES: [Route<BucketCall>; 15] = [
    ("GET", Some("acl"), BucketCall::GetBucketAcl, ""),
    ("PUT", Some("acl"), BucketCall::PutBucketAcl, ""),
    ("GET", Some(FIXED_SETTINGS), BucketCall::GetBucketConfiguration, ""),
    ("GET", Some(ABSENT_SETTINGS), BucketCall::GetBucketConfiguration, ""),
    ("DELETE", Some(ABSENT_SETTINGS), BucketCall::DeleteBucketConfiguration, ""),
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
        "prefix delimiter max-keys encoding-type start-after continuation-token fetch-owner allow-unordered metadata",
    ),
    ("GET", None, BucketCall::ListObjects, "prefix delimiter max-keys encoding-type marker allow-unordered"),
    ("HEAD", None, BucketCall::HeadBucket, ""),
    ("PUT", None, BucketCall::CreateBucket, ""),
    ("DELETE", None, BucketCall::DeleteBucket, ""),
    ("POST", Some("delete"), BucketCall::DeleteObjects, ""),
];

const READ_PARAMETERS: &str = "versionId partNumber response-content-type response-content-language response-expires \
                               response-cache-control response-content-disposition response-content-encoding";

const OBJECT_ROUTES: [Route<ObjectCall>; 15] = [
    ("GET", Some("attributes"), ObjectCall::GetObjectAttributes, "versionId"),
    ("GET", Some("acl"), ObjectCall::GetObjectAcl, "versionId"),
    ("PUT", Some("acl"), ObjectCall::PutObjectAcl, "versionId"),
    ("PUT", Some("tagging"), ObjectCall::PutObjectTagging, "versionId"),
    ("DELETE", Some("tagging"), ObjectCall::DeleteObjectTagging, "versionId"),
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
            route(request, &[("GET", None, (), "prefix max-buckets continuation-token bucket-region")]).map_err(
                |error| S3Error { message: format!("{} without a bucket; {HOST_HINT}", error.message), ..error },
            )?;
            return Ok(S3Call::ListBuckets);
        }
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let bucket = BucketName::parse(bucket)?;
        if key.is_empty() {
            if is_about_an_object(request) {
                return Err(key_taken_for_bucket(&bucket));
            }
            return Ok(S3Call::OnBucket(route(request, &BUCKET_ROUTES)?, bucket));
        }
        let call = match (route(request, &OBJECT_ROUTES)?, request.headers.contains_key("x-amz-copy-source")) {
            (ObjectCall::PutObject, true) => ObjectCall::CopyObject,
            (ObjectCall::UploadPart, true) => ObjectCall::UploadPartCopy,
            (ObjectCall::DeleteObject, _) if key.ends_with("//") => {
                return Ok(S3Call::OnBucket(BucketCall::DeleteObject, bucket));
            }
            (call, _) => call,
        };
        Ok(S3Call::OnObject(call, ObjectKey::parse(&bucket, key)?))
    }

    /// The others refuse a body, so that none is dropped.
    pub fn takes_body(&self) -> bool {
        use {BucketCall::*, ObjectCall::*};
        matches!(
            self,
            S3Call::OnBucket(CreateBucket | DeleteObjects | PutBucketAcl, _)
                | S3Call::OnObject(
                    PutObject | UploadPart | CompleteMultipartUpload | PutObjectAcl | PutObjectTagging,
                    _
                )
        )
    }

    pub fn name(&self) -> String {
        match self {
            S3Call::ListBuckets => "ListBuckets".to_owned(),
            S3Call::OnBucket(call, _) => format!("{call:?}"),
            S3Call::OnObject(call, _) => format!("{call:?}"),
        }
    }
}

/// The error for a call about an object whose path has only one name.
pub fn key_taken_for_bucket(name: &BucketName) -> S3Error {
    let message = format!("this is no request about the bucket {name}, and its path has no key; {HOST_HINT}");
    S3Error::bad_request("InvalidRequest", message)
}

fn is_about_an_object(request: &S3Request) -> bool {
    let is_object_call = |name: &str| OBJECT_ROUTES.iter().any(|route| format!("{:?}", route.2) == name);
    request.parameter("x-id").is_some_and(is_object_call) || request.headers.contains_key("x-amz-copy-source")
}

fn route<C: Copy>(request: &S3Request, routes: &[Route<C>]) -> S3Result<C> {
    let method = request.method.as_str();
    let given = |names: &'static str| names.split(' ').find(|name| request.query.contains_key(*name));
    let is_selected = |route: &&Route<C>| route.0 == method && route.1.is_none_or(|names| given(names).is_some());
    let Some(&(_, selector, call, further)) = routes.iter().find(is_selected) else {
        let query = request.query.keys().next().map(|name| format!(" ?{name}")).unwrap_or_default();
        return Err(S3Error::unsupported(format!("{method}{query} on this path")));
    };
    let selector = selector.and_then(given);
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
            "object-attributes" | "max-parts" | "part-number-marker" => true,
            // These ask for nothing that a gateway lacks.
            "security-token" | "user-agent" | "api-version" | "te" | "request-payer" => true,
            "sdk-checksum-algorithm" | "optional-object-attributes" => true,
            "bypass-governance-retention" | "object-ownership" => true,
            // All buckets belong to the owner of the keys, whatever a client calls its account.
            "expected-bucket-owner" | "source-expected-bucket-owner" => true,
            "acl" => matches!(&*value, "" | "private" | "bucket-owner-full-control" | "bucket-owner-read"),
            // They differ from STANDARD in their price, or promise less.
            "storage-class" => matches!(
                &*value,
                "" | "STANDARD"
                    | "STANDARD_IA"
                    | "ONEZONE_IA"
                    | "REDUCED_REDUNDANCY"
                    | "INTELLIGENT_TIERING"
                    | "GLACIER_IR"
            ),
            "object-lock-legal-hold" => value.eq_ignore_ascii_case("off"),
            "tagging" => value.is_empty(),
            "bucket-object-lock-enabled" | "server-side-encryption-bucket-key-enabled" => {
                value.eq_ignore_ascii_case("false")
            }
            // The decoder of the body refuses unknown checksums.
            _ => rest.starts_with("meta-") || rest.starts_with("checksum-"),
        };
        if !is_known {
            return Err(S3Error::unsupported(format!("the header {name}")));
        }
    }
    Ok(())
}
