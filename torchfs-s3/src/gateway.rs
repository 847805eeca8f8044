//! [`Gateway`]: answers one request. It keeps no state of its own, so any number of gateways can serve one directory.

mod buckets;
mod completion;
mod deletes;
mod fixed_settings;
mod listings;
mod multipart;
mod reads;
mod upload_state;
mod writes;

use crate::access_keys::AccessKeys;
use crate::body::RequestBody;
use crate::call::{BucketCall, ObjectCall, S3Call};
use crate::error::{S3Error, S3Result, if_present};
use crate::hosts::HostNames;
use crate::memory::{BodyMemory, BodyReservation, MemoryPurpose};
use crate::names::{BucketName, ObjectKey};
use crate::object::ObjectVersion;
use crate::payload::{DECODED_LENGTH, PayloadDecoder};
use crate::request::S3Request;
use crate::response::{S3Response, empty, refusal, with_xml};
use crate::signature::{SignatureChain, authenticate};
use crate::xml::{XmlItem, XmlWriter, read_fields, read_items};
use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use torchfs_core::keys::ATTEMPTS_MAX;
use torchfs_core::keys::directories::is_only_prefix;
use torchfs_core::{Client, Error, ErrorKind, MemoryUse};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Attr, FileKind, Timestamp};
use torchfs_protocol::metrics;

/// Concurrent metadata requests of one call.
const REQUESTS_AT_A_TIME: usize = 64;

/// The memory of a key or a part with an ordinary length, as an entry and in XML.
const ENTRY_MEMORY_BYTES: u64 = 1024;

/// The largest XML with a list, and with a setting.
const LIST_XML_BYTES_MAX: u64 = 4 << 20;
const SETTING_XML_BYTES_MAX: u64 = 64 << 10;

pub struct Gateway {
    client: Client,
    keys: watch::Receiver<AccessKeys>,
    hosts: HostNames,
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

    /// For an object or a part. It is streamed, so it needs no length.
    fn content_decoder(&self) -> S3Result<PayloadDecoder> {
        match self.body.length() {
            Some(_) => self.decoder(),
            None => PayloadDecoder::without_body_length(self.head, &self.chain),
        }
    }

    async fn has_content(&mut self) -> S3Result<bool> {
        if self.head.header(DECODED_LENGTH)? == Some("0") && self.decoder()?.length() == 0 {
            // Its chunks must be empty.
            return self.body.receive_whole(self.decoder()?).await.map(|_| false);
        }
        Ok(!self.body.is_empty().await?)
    }
}

impl Gateway {
    pub fn new(client: Client, keys: watch::Receiver<AccessKeys>, hosts: HostNames, memory_deadline: Duration) -> Self {
        let memory =
            BodyMemory::new(client.memory().for_gateway().share_bytes(MemoryUse::GatewayBodies), memory_deadline);
        Gateway { client, keys, hosts, memory }
    }

    pub fn answer(&self, request: Request<Incoming>) -> BoxFuture<'_, S3Response> {
        Box::pin(async move {
            let (parts, incoming) = request.into_parts();
            let (method, uri) = (parts.method.clone(), parts.uri.clone());
            let mut body = RequestBody::new(incoming, &parts.headers);
            let id = format!("{:016X}", rand::random::<u64>());
            let mut response = self.try_answer(parts, &mut body).await.unwrap_or_else(|error| {
                metrics::S3_REQUEST_FAILURES.of(error.code).increment(1);
                // The query may have a signature.
                let line = format!("{id} {method} {}: {}: {}", uri.path(), error.code, error.message.escape_debug());
                match error.status.as_u16() {
                    500 | 507 => tracing::warn!("{line}"),
                    _ => tracing::debug!("{line}"),
                }
                refusal(&error, &id)
            });
            response.headers_mut().insert("x-amz-request-id", id.try_into().expect("digits fit a header"));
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
        Box::pin(self.hosts.move_bucket_to_path(&self.client, &mut head)).await?;
        let (call, mut request) = (S3Call::of(&head)?, SignedRequest { head: &head, chain: caller.chain, body });
        if !call.takes_body() && request.has_content().await? {
            return Err(S3Error::bad_request("InvalidRequest", format!("{} takes no body", call.name())));
        }
        let answer = self.dispatch(&call, request).await;
        metrics::S3_REQUEST_SECONDS.of(call.name()).record(began.elapsed());
        answer
    }

    fn dispatch<'a>(&'a self, call: &'a S3Call, request: SignedRequest<'a>) -> BoxFuture<'a, S3Result<S3Response>> {
        let head = request.head;
        match call {
            S3Call::ListBuckets => self.list_buckets(head).boxed(),
            S3Call::OnBucket(call, bucket) => {
                use BucketCall::*;
                match call {
                    HeadBucket
                    | GetBucketLocation
                    | GetBucketVersioning
                    | GetBucketAcl
                    | PutBucketAcl
                    | GetBucketConfiguration
                    | DeleteBucketConfiguration => self.fixed_setting(bucket, None, request).boxed(),
                    CreateBucket => self.create_bucket(bucket, request).boxed(),
                    DeleteBucket => self.delete_bucket(bucket).boxed(),
                    ListObjects | ListObjectsV2 | ListObjectVersions => self.list_objects(*call, bucket, head).boxed(),
                    ListMultipartUploads => self.list_uploads(bucket, head).boxed(),
                    DeleteObject => self.find_bucket(bucket).map_ok(|_| empty(StatusCode::NO_CONTENT)).boxed(),
                    DeleteObjects => self.delete_objects(bucket, request).boxed(),
                }
            }
            S3Call::OnObject(call, key) => {
                use ObjectCall::*;
                match call {
                    GetObject | HeadObject => self.get_object(key, head).boxed(),
                    GetObjectAttributes => self.get_attributes(key, head).boxed(),
                    GetObjectAcl | PutObjectAcl | GetObjectTagging | PutObjectTagging | DeleteObjectTagging => {
                        self.fixed_setting(key.bucket(), Some(key), request).boxed()
                    }
                    PutObject => self.put_object(key, request).boxed(),
                    CopyObject => self.copy_object(key, head).boxed(),
                    DeleteObject => self.delete_object(key, head).boxed(),
                    CreateMultipartUpload => self.create_upload(key, head).boxed(),
                    UploadPart => self.upload_part(key, request).boxed(),
                    UploadPartCopy => self.copy_part(key, head).boxed(),
                    CompleteMultipartUpload => self.complete_upload(key, request).boxed(),
                    AbortMultipartUpload => self.abort_upload(key, head).boxed(),
                    ListParts => self.list_parts(key, head).boxed(),
                }
            }
        }
    }

    async fn find_bucket(&self, bucket: &BucketName) -> S3Result<Attr> {
        let found = if_present(self.client.stat(bucket.path()).await)?;
        found.filter(|attr| attr.kind == FileKind::Directory).ok_or_else(|| bucket.missing())
    }

    /// The file of a key, or the directory of one that ends with `/`.
    async fn find_inode(&self, key: &ObjectKey) -> S3Result<Attr> {
        let kind = if key.is_directory() { FileKind::Directory } else { FileKind::File };
        match if_present(self.client.stat(key.path()).await)? {
            Some(attr) if attr.kind == kind => Ok(attr),
            _ => self.find_bucket(key.bucket()).await.and_then(|_| Err(key.missing())),
        }
    }

    async fn find_object(&self, key: &ObjectKey) -> S3Result<ObjectVersion> {
        for _ in 0..ATTEMPTS_MAX {
            let attr = self.find_inode(key).await?;
            let Some(object) = ObjectVersion::read(&self.client, &attr, key.key()).await? else { continue };
            if key.is_directory() && object.digests.is_none() && is_only_prefix(&self.client, &attr).await? {
                return Err(key.missing());
            }
            return Ok(object);
        }
        Err(keeps_changing(key.path()))
    }

    /// The children of the root of a request's XML, with memory for them and for `work_bytes` more.
    async fn receive_items(
        &self,
        body: &mut RequestBody,
        decoder: PayloadDecoder,
        (root, max): (&'static str, usize),
        work_bytes: u64,
    ) -> S3Result<(Vec<XmlItem>, BodyReservation)> {
        let (document, _received) = self.receive_document(body, decoder, LIST_XML_BYTES_MAX).await?;
        let reserved = self.memory.reserve(MemoryPurpose::Change, work_bytes + 4 * document.len() as u64).await?;
        Ok((blocking(move || Ok(read_items(&document, root, max))).await??, reserved))
    }

    /// The texts in the XML of a setting. A request without a body has none.
    async fn receive_fields(&self, mut request: SignedRequest<'_>, root: &str) -> S3Result<Vec<(String, String)>> {
        if !request.has_content().await? {
            return Ok(Vec::new());
        }
        let decoder = request.decoder()?;
        read_fields(&self.receive_document(request.body, decoder, SETTING_XML_BYTES_MAX).await?.0, root)
    }

    async fn receive_document(
        &self,
        body: &mut RequestBody,
        decoder: PayloadDecoder,
        bytes_max: u64,
    ) -> S3Result<(Vec<u8>, BodyReservation)> {
        if decoder.length() > bytes_max {
            let message = format!("the body of this call has at most {bytes_max} bytes");
            return Err(S3Error::bad_request("MaxMessageLengthExceeded", message));
        }
        let reserved = self.memory.reserve(MemoryPurpose::Document, 2 * decoder.length()).await?;
        Ok((body.receive_whole(decoder).await?.0, reserved))
    }

    async fn reserve_listing(&self, entries: usize, key_bytes: usize) -> S3Result<BodyReservation> {
        self.memory.reserve(MemoryPurpose::Listing, entries as u64 * (ENTRY_MEMORY_BYTES + 4 * key_bytes as u64)).await
    }

    /// An answer that may be large. It counts as a download until the client has taken it.
    async fn long_document(&self, xml: &mut XmlWriter) -> S3Result<S3Response> {
        let text = xml.finish().into_bytes().into_boxed_slice();
        // It waits among the small ones, because its caller holds memory that other listings wait for.
        let reserved = self.memory.reserve(MemoryPurpose::Download(0), text.len() as u64).await?;
        Ok(with_xml(Arc::new(reserved).attach(text.into())))
    }
}

fn keeps_changing(path: &str) -> S3Error {
    Error::new(ErrorKind::Conflict, format!("other clients keep changing {path}")).into()
}
