//! Copies an object inside its bucket. The copy appears whole or not at all.

use super::{ObjectTarget, PARTS_MAX};
use crate::object_info::ObjectInfo;
use crate::object_url::{UrlRoot, encode_component, encode_path};
use crate::provider::bucket::CloudSigner;
use crate::transport::{
    AZURE_COPY_SOURCE, GOOGLE_COPY_SOURCE, HttpTransport, RetryBudget, S3_COPY_SOURCE, header, parse_uri,
};
use crate::xml;
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt, stream};
use http::{HeaderValue, Method};
use object_store::client::HttpRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;
use torchfs_protocol::{Error, ErrorKind, Result};

/// S3 copies at most 5 GB with one request, and other servers send nothing while they copy.
const PART_BYTES_MIN: u64 = 128 << 20;
const PARTS_IN_FLIGHT: usize = 4;

/// How often a request is repeated whose response has no result.
const RESULT_RETRIES_MAX: u32 = 2;

/// Azure may copy in the background.
const POLL_PAUSE: Duration = Duration::from_millis(500);
const PENDING_STALL_MAX: Duration = Duration::from_secs(300);

impl ObjectTarget {
    /// Copies an object to another key, and checks the size of the copy. If the server fails to make it, the bytes pass
    /// through this machine, with a warning.
    ///
    /// # Errors
    /// The server refuses or does not answer.
    #[doc(hidden)]
    pub async fn copy(&self, object: &ObjectInfo, key: &str) -> Result<()> {
        let on_server = self.copy_on_server(object, key).and_then(|()| self.check_copy(object, key));
        let copied = match on_server.boxed().await {
            Err(error) if error.kind() != ErrorKind::NoSpace && !object.is_archived => {
                self.copy_warning.call_once(|| {
                    tracing::warn!("copies pass through this machine, because the server does not make them: {error}");
                });
                let read = |range| self.source.read(object, range).boxed();
                self.upload(key, object.size, "", read).and_then(|_| self.check_copy(object, key)).boxed().await
            }
            copied => copied,
        };
        copied.map_err(|error| self.describe("copy", &object.key, error))
    }

    async fn check_copy(&self, object: &ObjectInfo, key: &str) -> Result<()> {
        let size = self.source.head(key).await?.size;
        if size == object.size {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Protocol, format!("the copy has {size} bytes, not {}", object.size)))
    }

    async fn copy_on_server(&self, object: &ObjectInfo, key: &str) -> Result<()> {
        if matches!(self.bucket.signer, CloudSigner::S3(_)) && object.size > PART_BYTES_MIN {
            match self.copy_in_parts(object, key).boxed().await {
                // Google copies no parts, only whole objects.
                Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput) => {}
                copied => return copied,
            }
        }
        let request = self.copy_request(object, key, "")?;
        if !matches!(self.bucket.signer, CloudSigner::Azure(_)) {
            return self.result_etag(&request).await.map(drop);
        }
        let (headers, _) = self.bucket.transport.document(&request).await?;
        if header(&headers, "x-ms-copy-status") == Some("pending") {
            return self.wait_for_copy(key).await;
        }
        Ok(())
    }

    async fn copy_in_parts(&self, object: &ObjectInfo, key: &str) -> Result<()> {
        let transport = &self.bucket.transport;
        let (_, begun) = transport.document(&self.bodiless_request(Method::POST, key, "?uploads=")?).await?;
        let upload = format!("uploadId={}", encode_component(&element_text(&begun, "UploadId")?));
        let abort = Some(self.bodiless_request(Method::DELETE, key, &format!("?{upload}"))?);
        let mut unfinished = UnfinishedCopy { abort, transport: transport.clone(), tasks: self.tasks.clone() };

        let part_bytes = object.size.div_ceil(PARTS_MAX).max(PART_BYTES_MIN);
        let upload = upload.as_str();
        let copy_part = |number: u64| async move {
            let mut request = self.copy_request(object, key, &format!("?partNumber={number}&{upload}"))?;
            let range = format!("bytes={}-{}", (number - 1) * part_bytes, object.size.min(number * part_bytes) - 1);
            request.headers_mut().insert("x-amz-copy-source-range", header_value(&range)?);
            let etag = quick_xml::escape::escape(self.result_etag(&request).await?);
            Ok::<_, Error>(format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"))
        };
        let parts = stream::iter(1..=object.size.div_ceil(part_bytes)).map(copy_part).buffered(PARTS_IN_FLIGHT);
        let parts: String = parts.try_collect().boxed().await?;

        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let mut request = self.bodiless_request(Method::POST, key, &format!("?{upload}"))?;
        request.headers_mut().insert(http::header::CONTENT_LENGTH, body.len().into());
        *request.body_mut() = body.into();
        self.result_etag(&request).await?;
        unfinished.abort = None;
        Ok(())
    }

    /// Sends a request, and returns the ETag in its result. S3 sends status 200 before it copies, and may then end the
    /// response without a result.
    async fn result_etag(&self, request: &HttpRequest) -> Result<String> {
        let mut budget = RetryBudget::new();
        loop {
            let (_, result) = self.bucket.transport.document(request).await?;
            match element_text(&result, "ETag") {
                Err(error) if budget.failures() < RESULT_RETRIES_MAX => budget.pause(error).await?,
                etag => return etag,
            }
        }
    }

    async fn wait_for_copy(&self, key: &str) -> Result<()> {
        let request = self.bucket.request(Method::HEAD, key)?;
        let mut progress = None;
        let mut deadline = Instant::now() + PENDING_STALL_MAX;
        while Instant::now() < deadline {
            sleep(POLL_PAUSE).await;
            let (headers, _) = self.bucket.transport.document(&request).await?;
            match header(&headers, "x-ms-copy-status").unwrap_or("lost") {
                "success" => return Ok(()),
                "pending" => {}
                status => return Err(Error::new(ErrorKind::Unavailable, format!("the copy has the status {status}"))),
            }
            if headers.get("x-ms-copy-progress") != progress.as_ref() {
                progress = headers.get("x-ms-copy-progress").cloned();
                deadline = Instant::now() + PENDING_STALL_MAX;
            }
        }
        Err(Error::new(ErrorKind::Timeout, format!("the copy made no progress for {} s", PENDING_STALL_MAX.as_secs())))
    }

    fn copy_request(&self, object: &ObjectInfo, key: &str, query: &str) -> Result<HttpRequest> {
        let UrlRoot::Bucket(_, bucket) = &self.source.url().root else { unreachable!("only buckets are targets") };
        let path = encode_path(&format!("{}{}", self.bucket.prefix, object.key)).to_string();
        let mut request = self.bodiless_request(Method::PUT, key, query)?;
        let (name, source) = match self.bucket.signer {
            CloudSigner::S3(_) => (S3_COPY_SOURCE, format!("{bucket}/{path}")),
            CloudSigner::Google(_) => (GOOGLE_COPY_SOURCE, format!("{bucket}/{path}")),
            CloudSigner::Azure(_) => (AZURE_COPY_SOURCE, format!("{}/{path}", self.bucket.bucket_url)),
        };
        request.headers_mut().insert(name, header_value(&source)?);
        Ok(request)
    }

    fn bodiless_request(&self, method: Method, key: &str, query: &str) -> Result<HttpRequest> {
        let mut request = self.bucket.request(method, key)?;
        *request.uri_mut() = parse_uri(&format!("{}{query}", request.uri()))?;
        request.headers_mut().insert(http::header::CONTENT_LENGTH, 0.into());
        Ok(request)
    }
}

/// Aborts a copy in parts when it is dropped.
struct UnfinishedCopy {
    /// `None` when it is complete.
    abort: Option<HttpRequest>,
    transport: Arc<HttpTransport>,
    tasks: TaskTracker,
}

impl Drop for UnfinishedCopy {
    fn drop(&mut self) {
        let (Some(request), Ok(runtime)) = (self.abort.take(), tokio::runtime::Handle::try_current()) else { return };
        let transport = self.transport.clone();
        let abort = async move {
            if let Err(error) = transport.document(&request).await {
                tracing::warn!("parts of an unfinished copy may remain in the bucket: {error}");
            }
        };
        self.tasks.spawn_on(abort, &runtime);
    }
}

fn element_text(document: &[u8], name: &str) -> Result<String> {
    let mut text = None;
    xml::walk(document, |element| {
        if matches!(element.path, [_, found] if *found == name) {
            text = Some(element.text()?);
        }
        Ok(())
    })?;
    text.ok_or_else(|| Error::new(ErrorKind::Protocol, format!("the response has no {name}")))
}

fn header_value(text: &str) -> Result<HeaderValue> {
    text.try_into().map_err(|error| Error::caused(ErrorKind::InvalidInput, "the source of a copy", error))
}
