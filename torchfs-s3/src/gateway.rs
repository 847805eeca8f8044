//! [`Gateway`]: answers one request. It keeps no state of its own, so any number of gateways can serve one directory.

mod buckets;
mod deletes;
mod listings;
mod multipart;
mod reads;
mod upload_state;
mod writes;

use crate::access_keys::AccessKeys;
use crate::body::RequestBody;
use crate::call::{BucketCall, ObjectCall, S3Call};
use crate::error::{S3Error, S3Result, if_present};
use crate::memory::BodyMemory;
use crate::names::{BucketName, ObjectKey};
use crate::payload::PayloadDecoder;
use crate::request::S3Request;
use crate::response::{S3Response, refusal};
use crate::signature::{SignatureChain, authenticate};
use crate::xml::{XmlItem, read_items};
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use torchfs_core::blocking::blocking;
use torchfs_core::meta::{Attr, FileKind, Timestamp};
use torchfs_core::{Client, MemoryUse, metrics};

/// Concurrent metadata requests of one call.
const REQUESTS_AT_A_TIME: usize = 64;

pub struct Gateway {
    client: Client,
    keys: watch::Receiver<AccessKeys>,
    memory: BodyMemory,
}

/// A request with a valid signature, and its body.
struct SignedRequest<'a> {
    head: &'a S3Request,
    chain: SignatureChain,
    body: &'a mut RequestBody,
}

impl SignedRequest<'_> {
    fn decoder(&self) -> S3Result<PayloadDecoder> {
        PayloadDecoder::new(self.head, &self.chain, self.body.length())
    }
}

impl Gateway {
    pub fn new(client: Client, keys: watch::Receiver<AccessKeys>, memory_deadline: Duration) -> Self {
        let memory =
            BodyMemory::new(client.memory().for_gateway().share_bytes(MemoryUse::GatewayBodies), memory_deadline);
        Gateway { client, keys, memory }
    }

    pub fn answer(&self, request: Request<Incoming>) -> BoxFuture<'_, S3Response> {
        Box::pin(async move {
            let (parts, incoming) = request.into_parts();
            let (method, uri) = (parts.method.clone(), parts.uri.clone());
            let mut body = RequestBody::new(incoming, &parts.headers);
            let mut response = self.try_answer(parts, &mut body).await.unwrap_or_else(|error| {
                metrics::S3_REQUEST_FAILURES.of(error.code).increment(1);
                // The query may have a signature.
                let line = format!("{method} {}: {}: {}", uri.path(), error.code, error.message.escape_debug());
                match error.status.as_u16() {
                    500 | 507 => tracing::warn!("{line}"),
                    _ => tracing::debug!("{line}"),
                }
                refusal(&error)
            });
            if !body.discard().await {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            response
        })
    }

    async fn try_answer(&self, parts: Parts, body: &mut RequestBody) -> S3Result<S3Response> {
        let began = Instant::now();
        let mut head = S3Request::parse(parts.method, &parts.uri, parts.headers)?;
        let caller = authenticate(&head, &self.keys.borrow(), Timestamp::from(SystemTime::now()).seconds)?;
        if caller.is_read_only && !matches!(head.method, Method::GET | Method::HEAD) {
            return Err(S3Error::forbidden("AccessDenied", "this key is read-only"));
        }
        head.move_query_to_headers()?;
        let call = S3Call::of(&head)?;
        let answer = self.dispatch(&call, SignedRequest { head: &head, chain: caller.chain, body }).await;
        metrics::S3_REQUEST_SECONDS.of(call.name()).record(began.elapsed());
        answer
    }

    fn dispatch<'a>(&'a self, call: &'a S3Call, request: SignedRequest<'a>) -> BoxFuture<'a, S3Result<S3Response>> {
        use {BucketCall::*, ObjectCall::*};
        let head = request.head;
        match call {
            S3Call::ListBuckets => self.list_buckets(head).boxed(),
            S3Call::OnBucket(call, bucket) => match call {
                HeadBucket | GetBucketLocation | GetBucketVersioning => self.describe_bucket(*call, bucket).boxed(),
                CreateBucket => self.create_bucket(bucket).boxed(),
                DeleteBucket => self.delete_bucket(bucket).boxed(),
                ListObjects | ListObjectsV2 | ListObjectVersions => self.list_objects(*call, bucket, head).boxed(),
                ListMultipartUploads => self.list_uploads(bucket, head).boxed(),
                DeleteObjects => self.delete_objects(bucket, request).boxed(),
            },
            S3Call::OnObject(call, key) => match call {
                GetObject | HeadObject => self.get_object(key, head).boxed(),
                GetObjectTagging => self.get_tags(key).boxed(),
                PutObject => self.put_object(key, request).boxed(),
                CopyObject => self.copy_object(key, head).boxed(),
                DeleteObject => self.delete_object(key, head).boxed(),
                CreateMultipartUpload => self.create_upload(key, head).boxed(),
                UploadPart => self.upload_part(key, request).boxed(),
                UploadPartCopy => self.copy_part(key, head).boxed(),
                CompleteMultipartUpload => self.complete_upload(key, request).boxed(),
                AbortMultipartUpload => self.abort_upload(key, head).boxed(),
                ListParts => self.list_parts(key, head).boxed(),
            },
        }
    }

    async fn find_bucket(&self, bucket: &BucketName) -> S3Result<Attr> {
        let found = if_present(self.client.stat(bucket.path()).await)?;
        found.filter(|attr| attr.kind == FileKind::Directory).ok_or_else(|| bucket.missing())
    }

    /// The file of a key, or the directory of one that ends with `/`.
    async fn find_object(&self, key: &ObjectKey) -> S3Result<Attr> {
        let kind = if key.is_directory() { FileKind::Directory } else { FileKind::File };
        match if_present(self.client.stat(key.path()).await)? {
            Some(attr) if attr.kind == kind => Ok(attr),
            _ => self.find_bucket(key.bucket()).await.and_then(|_| Err(key.missing())),
        }
    }

    /// The children of the root of a request's XML.
    async fn receive_items(
        &self,
        request: SignedRequest<'_>,
        root: &'static str,
        max: usize,
    ) -> S3Result<Vec<XmlItem>> {
        let decoder = request.decoder()?;
        let document = request.body.receive_document(decoder, &self.memory).await?;
        blocking(move || Ok(read_items(&document, root, max))).await?
    }
}
