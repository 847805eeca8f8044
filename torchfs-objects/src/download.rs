//! [`ObjectDownload`]: reads a range of one version of an object. It continues a cut answer where that ended. It checks
//! version, size and offset of every answer, because some servers ignore conditions and ranges.

use crate::object_info::ObjectInfo;
use crate::provider::checksum_offer::{ChecksumOffer, MODE_HEADER};
use crate::provider::{self, ObjectProvider, content_length, content_range, is_chunked, is_partial, stated_size};
use crate::transport::{HEDGE_HEADER, HedgePermission, HttpAnswer, RetryBudget, next_chunk};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_protocol::{Error, ErrorKind, Result};

const MODE_ENABLED: HeaderValue = HeaderValue::from_static("ENABLED");

pub(crate) struct ObjectDownload {
    pub(crate) provider: Arc<dyn ObjectProvider>,
    pub(crate) object: ObjectInfo,
    /// What has not been delivered.
    pub(crate) range: Range<u64>,
    body: Option<DownloadBody>,
    budget: RetryBudget,
    /// The id of the version to ask for, instead of the present one.
    version: Option<String>,
    /// The first checksum that a response has stated.
    offer: Option<ChecksumOffer>,
    /// Whether a request had no range. S3 states a checksum only then.
    has_requested_whole: bool,
    hedging: DownloadHedging,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DownloadHedging {
    Off,
    On,
    /// This download is the hedge for the stalled body of another one.
    Hedge,
}

struct DownloadBody {
    answer: HttpAnswer,
    /// Bytes that have arrived and were not used yet.
    chunk: Bytes,
    /// The offset of `chunk` in the object.
    offset: u64,
    /// Where the range ends, if the answer has one.
    end: Option<u64>,
}

impl DownloadBody {
    fn check_chunk(&self) -> Result<()> {
        match self.end.filter(|end| self.offset + self.chunk.len() as u64 > *end) {
            Some(end) => Err(wrong_range(format!("continues past the end of its range at byte {end}"))),
            None => Ok(()),
        }
    }
}

impl ObjectDownload {
    pub(crate) fn new(provider: Arc<dyn ObjectProvider>, object: ObjectInfo, range: Range<u64>) -> Self {
        ObjectDownload {
            provider,
            object,
            range,
            body: None,
            budget: RetryBudget::new(),
            version: None,
            offer: None,
            has_requested_whole: false,
            hedging: DownloadHedging::Off,
        }
    }

    pub(crate) fn of_version(self, id: &str) -> Self {
        ObjectDownload { version: Some(id.to_owned()), ..self }
    }

    /// Hedges late responses and stalled bodies, for a reader that waits.
    pub(crate) fn hedged(self) -> Self {
        ObjectDownload { hedging: DownloadHedging::On, ..self }
    }

    /// A copy without the open response.
    pub(crate) fn without_body(&self) -> Self {
        ObjectDownload {
            version: self.version.clone(),
            offer: self.offer.clone(),
            has_requested_whole: self.has_requested_whole,
            hedging: self.hedging,
            ..Self::new(self.provider.clone(), self.object.clone(), self.range.clone())
        }
    }

    /// Begins again, and forgets the checksum, which may have been what was damaged.
    pub(crate) fn restart(&mut self, range: Range<u64>) {
        *self = ObjectDownload { range, offer: None, ..self.without_body() };
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.range == (0..self.object.size)
    }

    /// Whether its responses have shown which checksum the object has, if any.
    pub(crate) fn knows_checksum_offer(&self) -> bool {
        self.offer.is_some() || self.has_requested_whole || self.checksum_mode().is_none()
    }

    /// The checksum of the object. After a request for a range, that takes a HEAD request at S3.
    pub(crate) async fn checksum_offer(&self) -> Result<Option<ChecksumOffer>> {
        if self.knows_checksum_offer() {
            return Ok(self.offer.clone());
        }
        let mut request = self.object_request().await?;
        *request.method_mut() = Method::HEAD;
        request.headers_mut().insert(MODE_HEADER, MODE_ENABLED);
        let transport = self.provider.transport();
        let answer = transport.send(&request, &mut RetryBudget::new()).await?;
        let response = answer.map_err(|refusal| transport.error(&refusal))?.response;
        self.check_etag(response.headers())?;
        Ok(self.provider.checksum_offer(&self.object, &response))
    }

    /// The switch for [`MODE_HEADER`], if it is on.
    fn checksum_mode(&self) -> Option<&AtomicBool> {
        Some(&self.provider.checksum_use()?.needs_mode).filter(|needs_mode| needs_mode.load(Ordering::Relaxed))
    }

    /// Sends the request. Returns whether the server sends the whole object.
    pub(crate) async fn start(&mut self) -> Result<bool> {
        let body = self.request().await.map_err(|error| self.describe(error))?;
        Ok(self.body.insert(body).end.is_none())
    }

    /// Whether the present answer has stated the size of the object.
    pub(crate) fn has_stated_size(&self) -> bool {
        self.body.as_ref().is_some_and(|body| stated_size(&body.answer.response).is_some())
    }

    /// Stops counting the present answer as a request in flight, because its reader may pause for long.
    pub(crate) fn release_permit(&mut self) {
        if let Some(body) = &mut self.body {
            body.answer.permit = None;
        }
    }

    /// Returns the next `length` bytes, or all that remain.
    pub(crate) fn read(&mut self, length: u64) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let length = length.min(self.range.end - self.range.start) as usize;
            let mut bytes = Vec::new();
            bytes
                .try_reserve_exact(length)
                .map_err(|error| Error::caused(ErrorKind::TooLarge, "read an object", error))?;
            while bytes.len() < length {
                let mut body = match self.body.take() {
                    Some(body) => body,
                    None => self.request().await.map_err(|error| self.describe(error))?,
                };
                match self.receive(&mut body, &mut bytes, length).await {
                    Ok(()) => self.body = (!self.range.is_empty()).then_some(body),
                    Err(error) if error.kind().is_transient() => {
                        drop(body);
                        self.budget.pause(error).await.map_err(|error| self.describe(error))?;
                    }
                    Err(error) => return Err(self.describe(error)),
                }
            }
            Ok(bytes.into())
        })
    }

    /// A GET request for this version, without a range.
    pub(crate) async fn object_request(&self) -> Result<HttpRequest> {
        // SeaweedFS applies `If-Match` to the present version, whichever is requested. The response's ETag decides then.
        let condition = self.version.is_none().then_some(self.object.etag.as_str());
        let mut request = self.provider.object_request(&self.object.key, condition).await?;
        if let Some(id) = &self.version {
            self.provider.select_version(&mut request, id)?;
        }
        if self.hedging == DownloadHedging::On {
            request.extensions_mut().insert(HedgePermission);
        } else if self.hedging == DownloadHedging::Hedge {
            request.headers_mut().insert(HEDGE_HEADER, 1.into());
        }
        Ok(request)
    }

    async fn request(&mut self) -> Result<DownloadBody> {
        let mut request = self.object_request().await?;
        if !self.is_whole() {
            let range = HeaderValue::try_from(format!("bytes={}-{}", self.range.start, self.range.end - 1));
            request.headers_mut().extend(range.map(|range| (http::header::RANGE, range)));
        } else if self.checksum_mode().is_some() {
            request.headers_mut().insert(MODE_HEADER, MODE_ENABLED);
        }

        let mut answer = self.send(&mut request).await;
        // Some servers refuse all `x-amz-` headers that they do not know.
        if answer.as_ref().is_err_and(|error| matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported))
            && request.headers_mut().remove(MODE_HEADER).is_some()
        {
            answer = self.send(&mut request).await;
            if answer.is_ok() && self.checksum_mode().is_some_and(|mode| mode.swap(false, Ordering::Relaxed)) {
                let url = self.provider.shown(&self.object.key);
                tracing::warn!("the server of {url} refuses {MODE_HEADER}, so its objects are not verified");
            }
        }

        let body = self.checked(answer?)?;
        self.has_requested_whole |= self.is_whole();
        if self.offer.is_none() {
            self.offer = self.provider.checksum_offer(&self.object, &body.answer.response);
        }
        Ok(body)
    }

    async fn send(&mut self, request: &mut HttpRequest) -> Result<HttpAnswer> {
        let transport = self.provider.transport();
        let answer =
            provider::send_for_object(&*self.provider, request, Some(self.object.size), &mut self.budget).await?;
        answer.map_err(|refusal| transport.error(&refusal)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => error.with_kind(ErrorKind::Stale).context("the object was deleted"),
            ErrorKind::Stale => error.context("the object has changed"),
            _ => error,
        })
    }

    fn check_etag(&self, headers: &HeaderMap) -> Result<()> {
        let etag = &self.object.etag;
        match self.provider.etag(headers) {
            _ if etag.is_empty() => Ok(()),
            Some(present) if present != *etag => Err(changed(format!("its ETag is {present:?}, not {etag:?}"))),
            None if self.version.is_some() => Err(changed("its listed version has no ETag".to_owned())),
            _ => Ok(()),
        }
    }

    fn checked(&self, mut answer: HttpAnswer) -> Result<DownloadBody> {
        let ObjectInfo { key, size, .. } = &self.object;
        let headers = answer.response.headers();
        let part = is_partial(&answer.response).then(|| content_range(headers)).transpose()?.map(|(part, _)| part);
        self.check_etag(headers)?;
        if let Some(present) = stated_size(&answer.response).filter(|present| present != size) {
            return Err(self.resized(headers, format!("it has {present} bytes, not {size}")));
        }
        if let Some(part) = &part {
            if part.end > *size {
                return Err(changed(format!("it has more than {size} bytes")));
            }
            if !part.contains(&self.range.start) {
                return Err(wrong_range(format!("has the bytes {part:?}, not {:?}", self.range)));
            }
            if let Some(length) = content_length(headers).filter(|length| *length != part.end - part.start) {
                return Err(wrong_range(format!("has {length} bytes for the range {part:?}")));
            }
        }
        if self.range.start == 0 {
            provider::note_encoding(&*self.provider, key, headers);
        }
        let (offset, end) = part.map_or((0, None), |part| (part.start, Some(part.end)));
        let chunk = std::mem::take(&mut answer.start);
        let body = DownloadBody { answer, chunk, offset, end };
        body.check_chunk().map(|()| body)
    }

    /// Appends to `bytes` until it has `length` bytes.
    async fn receive(&mut self, body: &mut DownloadBody, bytes: &mut Vec<u8>, length: usize) -> Result<()> {
        while bytes.len() < length {
            if body.chunk.is_empty() {
                let response = &mut body.answer.response;
                let is_whole = body.end.is_none() && is_chunked(response.headers());
                let chunk = tokio::select! {
                    biased;
                    chunk = next_chunk(response) => chunk?,
                    Some(rest) = self.hedge_body(), if self.hedging == DownloadHedging::On => {
                        *body = rest;
                        continue;
                    }
                };
                body.chunk = chunk.ok_or_else(|| match is_whole {
                    true => changed(format!("it has {} bytes, not {}", body.offset, self.object.size)),
                    false => Error::new(ErrorKind::Unavailable, format!("the response ended at byte {}", body.offset)),
                })?;
                self.provider.transport().outage.record_progress();
                body.check_chunk()?;
            }
            let skipped = (self.range.start - body.offset).min(body.chunk.len() as u64) as usize;
            let used = (body.chunk.len() - skipped).min(length - bytes.len());
            bytes.extend_from_slice(&body.chunk[skipped..skipped + used]);
            body.chunk.advance(skipped + used);
            body.offset += (skipped + used) as u64;
            self.range.start += used as u64;
            if used > 0 {
                self.budget = RetryBudget::new();
            }
        }
        let response = &mut body.answer.response;
        // An answer without a length shows only at its end that the object has grown.
        let is_unchecked = body.offset == self.object.size && content_length(response.headers()).is_none();
        if is_unchecked && (!body.chunk.is_empty() || matches!(next_chunk(response).await, Ok(Some(_)))) {
            return Err(self.resized(response.headers(), format!("it has more than {} bytes", self.object.size)));
        }
        Ok(())
    }

    /// Requests the remaining bytes once the body has stalled. `None` unless the response begins with the first of them.
    async fn hedge_body(&self) -> Option<DownloadBody> {
        self.provider.transport().hedging.stalled_body().await;
        let mut hedge = ObjectDownload { hedging: DownloadHedging::Hedge, ..self.without_body() };
        let mut body = Box::pin(hedge.request()).await.ok().filter(|body| body.offset == self.range.start)?;
        // A server may send its headers long before any content, and the older response is then ahead.
        if body.chunk.is_empty() {
            body.chunk = next_chunk(&mut body.answer.response).await.ok()??;
        }
        body.check_chunk().ok()?;
        self.provider.transport().outage.record_progress();
        Some(body)
    }

    /// The error for an answer with another length.
    fn resized(&self, headers: &HeaderMap, reason: String) -> Error {
        if self.provider.web().is_some() || self.provider.etag(headers).is_none_or(|etag| etag != self.object.etag) {
            return changed(reason);
        }
        let cause = "the server may decompress an object that has a Content-Encoding";
        Error::new(ErrorKind::Stale, format!("the object has its listed ETag, but {reason}; {cause}"))
    }

    pub(crate) fn describe(&self, error: Error) -> Error {
        error.context(format!("read {}", self.provider.shown(&self.object.key)))
    }
}

fn wrong_range(reason: String) -> Error {
    Error::new(ErrorKind::Protocol, format!("the response {reason}"))
}

fn changed(reason: String) -> Error {
    Error::new(ErrorKind::Stale, format!("the object has changed: {reason}"))
}
