//! [`ObjectProvider`]: what differs between buckets, the Hub and web servers when objects are listed and read.

pub(crate) mod bucket;
mod bucket_page;
pub(crate) mod checksum_offer;
pub(crate) mod error_page;
pub(crate) mod hub;
pub(crate) mod url_list;
mod url_table;
pub(crate) mod web;

use crate::access::Access;
use crate::object_info::ObjectInfo;
use crate::object_url::ObjectUrl;
use crate::transport::{Answered, HttpAnswer, HttpTransport, RetryBudget, header, http_time, next_chunk};
use async_trait::async_trait;
use checksum_offer::{ChecksumOffer, ChecksumUse};
use error_page::{NamedFormat, START_BYTES};
use futures::future::BoxFuture;
use http::header::{ACCEPT_ENCODING, IF_MATCH, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use object_store::client::HttpRequest;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use torchfs_protocol::text::printable;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The name of the label in the metadata of an object.
pub(crate) const LABEL_NAME: &str = "torchfs";
/// So many objects of a source get a warning about their encoding.
const ENCODING_WARNINGS_MAX: u64 = 10;
/// A time of change that is so close to the time of its answer may be made for each answer.
const PRESENT_AGE_MAX: Duration = Duration::from_secs(5);
/// A web page may begin with so much white space.
const BLANK_BYTES_MAX: usize = 64 << 10;

/// The objects below one prefix. Keys are relative to it.
#[async_trait]
pub(crate) trait ObjectProvider: Send + Sync {
    fn transport(&self) -> &HttpTransport;

    /// Lists one page. `cursor` is `None` for the first one.
    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage>;

    /// The cursor of a page that begins after any key, which need not exist. `None` if the provider has no such pages.
    fn cursor_after(&self, _key: &str) -> Option<String> {
        None
    }

    /// Makes a GET request for an object. With an `etag`, it has the conditions that the provider understands.
    async fn object_request(&self, key: &str, etag: Option<&str>) -> Result<HttpRequest>;

    /// A provider of the same objects whose listings have version ids, if that takes other requests.
    fn with_version_ids(&self) -> Option<Arc<dyn ObjectProvider>> {
        None
    }

    /// Makes an object request ask for the version with an id. Only buckets have such ids.
    fn select_version(&self, _request: &mut HttpRequest, _id: &str) -> Result<()> {
        Ok(())
    }

    /// The version that an answer names, in the form of [`ObjectInfo::etag`].
    fn etag(&self, headers: &HeaderMap) -> Option<String>;

    /// `None` if its objects are not verified.
    fn checksum_use(&self) -> Option<&ChecksumUse> {
        None
    }

    /// The checksum of the whole object, as far as a response for that version or for a range of it tells.
    fn checksum_offer(&self, _object: &ObjectInfo, _response: &reqwest::Response) -> Option<ChecksumOffer> {
        None
    }

    async fn portable(&self) -> Result<(ObjectUrl, Access)>;

    /// The URL of an object for messages.
    fn shown(&self, key: &str) -> String;

    fn web(&self) -> Option<&web::WebProvider> {
        None
    }
}

#[derive(Default)]
pub(crate) struct ObjectPage {
    pub(crate) objects: Vec<ObjectInfo>,
    /// Objects of a list of URLs that have failed. The listing continues, and fails at its end.
    pub(crate) failures: Vec<Error>,
    pub(crate) next: Option<String>,
}

/// Asks for the size and version of an object.
pub(crate) async fn head(provider: &dyn ObjectProvider, key: &str) -> Result<ObjectInfo> {
    let (headers, size) = object_headers(provider, key).await?;
    Ok(describe_object(provider, key, &headers, size))
}

/// The version that an answer names.
pub(crate) fn describe_object(provider: &dyn ObjectProvider, key: &str, headers: &HeaderMap, size: u64) -> ObjectInfo {
    let modified = header(headers, "last-modified").and_then(http_time);
    let is_size_unconfirmed = provider.web().is_some() && !has_framing(headers) && content_range(headers).is_err();
    let answered = header(headers, "date").and_then(http_time).unwrap_or_else(SystemTime::now);
    ObjectInfo {
        modified,
        has_present_time: provider.web().is_some() && modified.is_some_and(|time| time + PRESENT_AGE_MAX >= answered),
        is_size_unconfirmed,
        ..ObjectInfo::new(key, size, provider.etag(headers).unwrap_or_default())
    }
}

/// Asks for the label of an object.
pub(crate) async fn label(provider: &dyn ObjectProvider, key: &str) -> Result<Option<String>> {
    let (headers, _) = object_headers(provider, key).await?;
    let label = |cloud| header(&headers, &format!("x-{cloud}-meta-{LABEL_NAME}")).map(str::to_owned);
    Ok(["amz", "goog", "ms"].into_iter().find_map(label))
}

/// Returns the headers and the size of an object.
pub(crate) fn object_headers<'a>(
    provider: &'a dyn ObjectProvider,
    key: &'a str,
) -> BoxFuture<'a, Result<(HeaderMap, u64)>> {
    Box::pin(async move {
        let (transport, budget) = (provider.transport(), &mut RetryBudget::new());
        let mut request = provider.object_request(key, None).await?;
        *request.method_mut() = Method::HEAD;
        // Some web servers answer HEAD with 404, or with a length of 0, and GET with the file.
        let is_reliable = provider.web().is_none();
        let mut may_have_content = true;
        match send_for_object(provider, &mut request, None, budget).await? {
            Ok(answer) => match stated_size(&answer.response) {
                Some(0) if transport.follows_redirects => may_have_content = false,
                Some(size) => return Ok((answer.response.headers().clone(), size)),
                None => (),
            },
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND && is_reliable => {
                return Err(transport.error(&refusal));
            }
            // Signed URLs allow only GET, and only the answer to a GET has the reason of a refusal.
            Err(_) => (),
        }
        *request.method_mut() = Method::GET;
        if may_have_content {
            request.headers_mut().insert(RANGE, HeaderValue::from_static("bytes=0-0"));
            match send_for_object(provider, &mut request, None, budget).await? {
                Ok(answer) if !is_partial(&answer.response) || stated_size(&answer.response).is_some() => {
                    return measure(answer).await;
                }
                Err(refusal) if refusal.status != StatusCode::RANGE_NOT_SATISFIABLE => {
                    return Err(transport.error(&refusal));
                }
                // The object is empty, or the server does not know its size.
                _ => drop(request.headers_mut().remove(RANGE)),
            }
        }
        let answer = send_for_object(provider, &mut request, None, budget).await?;
        let answer = answer.map_err(|refusal| transport.error(&refusal))?;
        measure(answer).await
    })
}

/// Sends a request for the stored bytes of an object, and refuses a successful answer with other bytes.
pub(crate) async fn send_for_object(
    provider: &dyn ObjectProvider,
    request: &mut HttpRequest,
    size: Option<u64>,
    budget: &mut RetryBudget,
) -> Result<Answered<HttpAnswer>> {
    let format = NamedFormat::of(request.uri().path());
    loop {
        let mut answer = match send_uncompressed(provider.transport(), request, size, budget).await? {
            Ok(answer) => answer,
            refused => return Ok(refused),
        };
        let (response, headers) = (&answer.response, answer.response.headers());
        let coding = header(headers, "transfer-encoding").unwrap_or_default().to_ascii_lowercase();
        if !["", "chunked", "identity"].contains(&coding.as_str()) {
            return Err(Error::new(ErrorKind::Unsupported, "the server uses another Transfer-Encoding than chunked"));
        }
        format.check_redirect(request.uri().path(), response)?;
        // What a bucket or the Hub sends with a version is the object, whatever it contains.
        let is_object = provider.web().is_none() && provider.etag(headers).is_some();
        if is_object || request.method() != Method::GET || !has_start(response) || !format.needs_start(headers) {
            return Ok(Ok(answer));
        }
        match read_start(&mut answer).await {
            Ok(()) => return format.check_start(answer.response.headers(), &answer.start).map(|()| Ok(answer)),
            Err(error) if error.kind().is_transient() => {
                drop(answer);
                budget.pause(error).await?;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether an answer has enough of the first bytes of its object to recognize a page.
fn has_start(response: &reqwest::Response) -> bool {
    let covers = |(range, size): (Range<u64>, Option<u64>)| {
        range.start == 0 && (range.end >= START_BYTES || Some(range.end) == size)
    };
    !is_partial(response) || content_range(response.headers()).is_ok_and(covers)
}

async fn read_start(answer: &mut HttpAnswer) -> Result<()> {
    let mut start = Vec::new();
    while start.trim_ascii_start().len() < START_BYTES as usize
        && start.len() < BLANK_BYTES_MAX
        && let Some(chunk) = next_chunk(&mut answer.response).await?
    {
        start.extend_from_slice(&chunk);
    }
    answer.start = start.into();
    Ok(())
}

/// Asks again if a server or proxy has compressed the bytes only because the request allowed that.
async fn send_uncompressed(
    transport: &HttpTransport,
    request: &mut HttpRequest,
    size: Option<u64>,
    budget: &mut RetryBudget,
) -> Result<Answered<HttpAnswer>> {
    let is_compressed_in_transit = |response: &reqwest::Response| {
        let (headers, stated) = (response.headers(), stated_size(response));
        let is_stored = header(headers, "x-goog-stored-content-encoding") == Some("gzip");
        let is_weak = header(headers, "etag").is_some_and(|etag| etag.starts_with("W/"));
        let has_other_size = size.zip(stated).is_some_and(|(size, stated)| size != stated);
        header(headers, "content-encoding") == Some("gzip")
            && (has_other_size || (!is_stored && (is_weak || content_length(headers).is_none())))
    };
    let allows_gzip = header(request.headers(), "accept-encoding") == Some("gzip");
    match Box::pin(transport.send(request, budget)).await? {
        Ok(answer) if allows_gzip && is_compressed_in_transit(&answer.response) => drop(answer),
        answer => return Ok(answer),
    }
    request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    Box::pin(transport.send(request, budget)).await
}

/// Warns that a file has compressed bytes, unless its name says so.
pub(crate) fn note_encoding(provider: &dyn ObjectProvider, key: &str, headers: &HeaderMap) {
    let is_compression = |encoding: &&str| ["gzip", "deflate", "br", "zstd"].iter().any(|name| encoding.contains(name));
    let Some(encoding) = header(headers, "content-encoding").filter(is_compression) else { return };
    if [".gz", ".tgz", ".br", ".zst"].iter().any(|suffix| key.ends_with(suffix)) {
        return;
    }
    match provider.transport().encoded_objects.fetch_add(1, Ordering::Relaxed) {
        ..ENCODING_WARNINGS_MAX => tracing::warn!(
            "{} has Content-Encoding: {}; its file has the compressed bytes, so readers must decompress it",
            provider.shown(key),
            printable(encoding.as_bytes())
        ),
        ENCODING_WARNINGS_MAX => tracing::warn!("more objects have a Content-Encoding, and stay compressed too"),
        _ => (),
    }
}

/// The headers and the size of the whole object. If the server does not state that, the body is counted.
async fn measure(mut answer: HttpAnswer) -> Result<(HeaderMap, u64)> {
    let response = &mut answer.response;
    if let Some(size) = stated_size(response) {
        return Ok((response.headers().clone(), size));
    }
    let mut size = answer.start.len() as u64;
    while let Some(chunk) = next_chunk(response).await? {
        size += chunk.len() as u64;
    }
    if is_partial(response) || (size == 0 && !has_framing(response.headers())) {
        return Err(Error::new(ErrorKind::Protocol, "the server sends neither the size of the file nor all its bytes"));
    }
    Ok((response.headers().clone(), size))
}

/// Whether an answer has a range. Some servers send one with the status 200.
pub(crate) fn is_partial(response: &reqwest::Response) -> bool {
    let headers = response.headers();
    let is_part = |(range, size): (Range<u64>, Option<u64>)| {
        size.is_none_or(|size| range != (0..size) && content_length(headers) != Some(size))
    };
    response.status() == StatusCode::PARTIAL_CONTENT || content_range(headers).is_ok_and(is_part)
}

/// The size of the whole object, if the answer has it.
pub(crate) fn stated_size(response: &reqwest::Response) -> Option<u64> {
    if is_partial(response) { content_range(response.headers()).ok()?.1 } else { content_length(response.headers()) }
}

/// Whether the end of an answer can be told from a cut connection.
pub(crate) fn has_framing(headers: &HeaderMap) -> bool {
    content_length(headers).is_some() || is_chunked(headers)
}

pub(crate) fn is_chunked(headers: &HeaderMap) -> bool {
    header(headers, "transfer-encoding").is_some_and(|codings| codings.to_ascii_lowercase().ends_with("chunked"))
}

/// Chunks take precedence over a length.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    header(headers, "content-length").filter(|_| !is_chunked(headers))?.parse().ok()
}

/// The bytes of a partial answer, and the size of the whole object unless the server does not know it.
pub(crate) fn content_range(headers: &HeaderMap) -> Result<(Range<u64>, Option<u64>)> {
    let parse = |text: &str| {
        let (range, size) = text.strip_prefix("bytes")?.trim_start_matches([' ', '=']).split_once('/')?;
        let (first, last) = range.split_once('-')?;
        let range = first.parse().ok()?..last.parse::<u64>().ok()?.checked_add(1)?;
        let size = if size == "*" { None } else { Some(size.parse().ok()?) };
        (!range.is_empty() && size.is_none_or(|size| range.end <= size)).then_some((range, size))
    };
    let range = header(headers, "content-range").and_then(parse);
    range.ok_or_else(|| Error::new(ErrorKind::Protocol, "a partial response has no valid Content-Range"))
}

/// An ETag without its quotes and its mark of weakness.
pub(crate) fn bare_etag(etag: &str) -> String {
    etag.trim_start_matches("W/").trim_matches('"').to_owned()
}

fn require_etag(request: &mut HttpRequest, etag: &str) -> Result<()> {
    let value = HeaderValue::try_from(format!("\"{etag}\""));
    request
        .headers_mut()
        .insert(IF_MATCH, value.map_err(|error| Error::caused(ErrorKind::InvalidInput, "ETag", error))?);
    Ok(())
}

/// Refuses a key that would name another object, because HTTP clients resolve dots in paths.
fn check_addressable(key: &str) -> Result<()> {
    if key.is_empty() || key.split('/').any(|component| component == "." || component == "..") {
        return Err(Error::new(
            ErrorKind::InvalidInput,
            "no request can name a key that is empty or has . or .. in it",
        ));
    }
    Ok(())
}

/// Removes the prefix from a listed key.
fn relative_key(key: &str, prefix: &str) -> Result<String> {
    let outside = || Error::new(ErrorKind::Protocol, format!("the server listed {key:?}, which is outside the prefix"));
    key.strip_prefix(prefix).map(str::to_owned).ok_or_else(outside)
}

/// Parses a page outside the runtime's threads.
async fn parse_page(parse: impl FnOnce() -> Result<ObjectPage> + Send + 'static) -> Result<ObjectPage> {
    tokio::task::spawn_blocking(parse).await.map_err(|error| Error::caused(ErrorKind::Cancelled, "parse", error))?
}
