//! [`ObjectDownload`]: reads a range of one version of an object. It continues a cut answer where that ended. It checks
//! version, size and offset of every answer, because some servers ignore conditions and ranges.

use crate::object_info::ObjectInfo;
use crate::provider::{self, ObjectProvider, content_length, content_range, is_chunked, is_partial, stated_size};
use crate::transport::{HttpAnswer, RetryBudget, next_chunk};
use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(crate) struct ObjectDownload {
    provider: Arc<dyn ObjectProvider>,
    object: ObjectInfo,
    /// What has not been delivered.
    pub(crate) range: Range<u64>,
    body: Option<DownloadBody>,
    budget: RetryBudget,
    /// The id of the version to ask for, instead of the present one.
    version: Option<String>,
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
            Some(end) => Err(wrong_range(format!("goes on after the end of its range at byte {end}"))),
            None => Ok(()),
        }
    }
}

impl ObjectDownload {
    pub(crate) fn new(provider: Arc<dyn ObjectProvider>, object: ObjectInfo, range: Range<u64>) -> Self {
        ObjectDownload { provider, object, range, body: None, budget: RetryBudget::new(), version: None }
    }

    pub(crate) fn of_version(self, id: &str) -> Self {
        ObjectDownload { version: Some(id.to_owned()), ..self }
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

    async fn request(&mut self) -> Result<DownloadBody> {
        let ObjectInfo { key, size, etag, .. } = &self.object;
        let mut request = self.provider.object_request(key, Some(etag)).await?;
        if let Some(id) = &self.version {
            self.provider.select_version(&mut request, id)?;
        }
        if self.range != (0..*size) {
            let range = HeaderValue::try_from(format!("bytes={}-{}", self.range.start, self.range.end - 1));
            request.headers_mut().extend(range.map(|range| (http::header::RANGE, range)));
        }
        let transport = self.provider.transport();
        let answer = provider::send_for_object(&*self.provider, &mut request, Some(*size), &mut self.budget).await?;
        let answer = answer.map_err(|refusal| transport.error(&refusal)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => error.with_kind(ErrorKind::Stale).context("the object was deleted"),
            ErrorKind::Stale => error.context("the object has changed"),
            _ => error,
        })?;
        self.checked(answer)
    }

    fn checked(&self, mut answer: HttpAnswer) -> Result<DownloadBody> {
        let (ObjectInfo { key, size, etag, .. }, headers) = (&self.object, answer.response.headers());
        let part = is_partial(&answer.response).then(|| content_range(headers)).transpose()?.map(|(part, _)| part);
        if let Some(present) = self.provider.etag(headers).filter(|present| !etag.is_empty() && present != etag) {
            return Err(changed(format!("its ETag is {present:?}, not {etag:?}")));
        }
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
                body.chunk = next_chunk(response).await?.ok_or_else(|| match is_whole {
                    true => changed(format!("it has {} bytes, not {}", body.offset, self.object.size)),
                    false => Error::new(ErrorKind::Unavailable, format!("the answer ended at byte {}", body.offset)),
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

    /// The error for an answer with another length.
    fn resized(&self, headers: &HeaderMap, reason: String) -> Error {
        if self.provider.web().is_some() || self.provider.etag(headers).is_none_or(|etag| etag != self.object.etag) {
            return changed(reason);
        }
        let cause = "the server may decompress an object that has a Content-Encoding";
        Error::new(ErrorKind::Stale, format!("the object has its listed ETag, but {reason}; {cause}"))
    }

    fn describe(&self, error: Error) -> Error {
        error.context(format!("read {}", self.provider.shown(&self.object.key)))
    }
}

fn wrong_range(reason: String) -> Error {
    Error::new(ErrorKind::Protocol, format!("the answer {reason}"))
}

fn changed(reason: String) -> Error {
    Error::new(ErrorKind::Stale, format!("the object has changed: {reason}"))
}
