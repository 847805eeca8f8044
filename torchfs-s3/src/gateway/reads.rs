//! GetObject and HeadObject. An answer has the bytes of one version, whatever is committed meanwhile.

use super::Gateway;
use crate::conditions::{check_read, etag, requested_range};
use crate::error::{S3Error, S3Result};
use crate::memory::BodyReservation;
use crate::names::ObjectKey;
use crate::object_headers::{ObjectHeaders, STANDARD_NAMES};
use crate::request::S3Request;
use crate::response::{S3Response, document, empty, header_time, set_header};
use crate::xml::XmlWriter;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::{Method, StatusCode};
use std::ops::Range;
use std::sync::Arc;
use torchfs_core::meta::Attr;
use torchfs_core::settings::SHARD_BYTES_MAX;
use torchfs_core::{BatchReader, FileSnapshot, Result, metrics};

/// What a download waits for: half of it is fetched while the other half is sent.
const RESERVED_BYTES_MIN: u64 = 512 << 10;

/// The window that a large download tries to get at least. That of the client grows only with the nodes that it has met.
const WINDOW_BYTES: u64 = 32 << 20;

/// Bytes of an answer. They hold their memory until they are sent.
struct AnswerBytes {
    bytes: Bytes,
    _reserved: Arc<BodyReservation>,
}

impl AsRef<[u8]> for AnswerBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Gateway {
    pub(super) async fn get_object(&self, key: &ObjectKey, request: &S3Request) -> S3Result<S3Response> {
        let found = self.find_object(key).await?;
        let has_body = request.method == Method::GET && !key.is_directory() && found.size > 0;
        let open = async { if has_body { self.client.open_snapshot(key.path()).await.map(Some) } else { Ok(None) } };
        let (file, attribute) = tokio::try_join!(Box::pin(open), ObjectHeaders::read_attribute(&self.client, &found))?;
        let attr = match &file {
            Some(file) => file.attr().clone(),
            None => Attr { size: if key.is_directory() { 0 } else { found.size }, ..found.clone() },
        };
        // Another file may have got the name.
        let attribute =
            if attr.ino == found.ino { attribute } else { ObjectHeaders::read_attribute(&self.client, &attr).await? };

        let mut response = empty(StatusCode::OK);
        set_header(&mut response, "etag", etag(&attr))?;
        set_header(&mut response, "last-modified", header_time(attr.mtime))?;
        match check_read(request, "", &attr) {
            Err(error) if error.status == StatusCode::NOT_MODIFIED => {
                *response.status_mut() = error.status;
                return Ok(response);
            }
            checked => checked?,
        }
        let range = match request.number("partNumber")? {
            None => requested_range(request, &attr)?,
            Some(1) if !request.headers.contains_key("range") => {
                set_header(&mut response, "x-amz-mp-parts-count", 1)?;
                Some(0..attr.size).filter(|whole| !whole.is_empty())
            }
            Some(_) => {
                let message = "an object has only part 1, and a request cannot name both a part and a range";
                return Err(S3Error::new(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidPartNumber", message));
            }
        };
        if let Some(Range { start, end }) = range {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            set_header(&mut response, "content-range", format!("bytes {start}-{}/{}", end - 1, attr.size))?;
        }
        let range = range.unwrap_or(0..attr.size);
        set_header(&mut response, "content-length", range.end - range.start)?;
        set_header(&mut response, "accept-ranges", "bytes")?;
        response.headers_mut().extend(ObjectHeaders::of_version(&attribute, &attr, key.key()).0);
        for (name, value) in request.query.iter().filter_map(|(name, it)| Some((name.strip_prefix("response-")?, it))) {
            if STANDARD_NAMES.contains(&name) {
                set_header(&mut response, name, value)?;
            }
        }
        if let Some(file) = file.filter(|_| !range.is_empty()) {
            self.stream_range(file, range, &mut response).await?;
        }
        Ok(response)
    }

    pub(super) async fn get_tags(&self, key: &ObjectKey) -> S3Result<S3Response> {
        self.find_object(key).await?;
        Ok(document(XmlWriter::new("Tagging").open("TagSet")))
    }

    /// Reads the first bytes before the head is sent, so that most failures get a status.
    async fn stream_range(&self, file: FileSnapshot, range: Range<u64>, response: &mut S3Response) -> S3Result<()> {
        let (length, shard_bytes) = (range.end - range.start, SHARD_BYTES_MAX as u64);
        let mut reserved = self.memory.for_download(length.min(RESERVED_BYTES_MIN)).await?;
        let mut wanted = length.min(self.client.content().window_bytes().max(WINDOW_BYTES) + shard_bytes);
        while !reserved.try_grow_to(wanted) {
            wanted /= 2;
        }
        // The part that is being sent has left the window.
        let bytes = reserved.bytes();
        let window_bytes = if bytes >= length { bytes + shard_bytes } else { bytes - shard_bytes.min(bytes / 2) };
        let reader = file.open_batch(&[(range.start as i64, length)]).with_window_bytes(window_bytes);
        let reserved = Arc::new(reserved);
        let mut parts = stream::try_unfold((reader, file), next_part).boxed();
        let first = parts.try_next().await?;
        let frame = move |bytes: Bytes| {
            metrics::S3_SENT_BYTES.increment(bytes.len() as u64);
            Frame::data(Bytes::from_owner(AnswerBytes { bytes, _reserved: reserved.clone() }))
        };
        let rest = parts.inspect_err(|error| tracing::warn!("a download is cut off: {error}"));
        *response.body_mut() = StreamBody::new(stream::iter(first).map(Ok).chain(rest).map_ok(frame)).boxed_unsync();
        Ok(())
    }
}

/// The open file keeps the content from being deleted meanwhile.
type OpenDownload = (BatchReader, FileSnapshot);

/// A batch of one range has one part at a time.
async fn next_part((mut reader, file): OpenDownload) -> Result<Option<(Bytes, OpenDownload)>> {
    file.check_access().await?;
    let Some(part) = reader.next_parts().await.and_then(|mut parts| parts.pop()) else { return Ok(None) };
    Ok(Some((part.bytes?, (reader, file))))
}
