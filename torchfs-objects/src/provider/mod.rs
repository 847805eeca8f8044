//! [`ObjectProvider`]: what differs between buckets, the Hub and web servers when objects are listed and read.

pub(crate) mod bucket;
mod bucket_page;
pub(crate) mod hub;
pub(crate) mod web;

use crate::access::Access;
use crate::object_info::ObjectInfo;
use crate::object_url::ObjectUrl;
use crate::transport::{HttpTransport, RetryBudget, header, http_time, next_chunk};
use async_trait::async_trait;
use http::header::{IF_MATCH, RANGE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use object_store::client::HttpRequest;
use std::sync::Arc;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The name of the label in the metadata of an object.
pub(crate) const LABEL_NAME: &str = "torchfs";

/// The objects below one prefix. Keys are relative to it.
#[async_trait]
pub(crate) trait ObjectProvider: Send + Sync {
    fn transport(&self) -> &HttpTransport;

    /// Lists one page. `cursor` is `None` for the first one.
    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage>;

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

    async fn portable(&self) -> Result<(ObjectUrl, Access)>;

    /// The URL of an object for messages.
    fn shown(&self, key: &str) -> String;
}

#[derive(Default)]
pub(crate) struct ObjectPage {
    pub(crate) objects: Vec<ObjectInfo>,
    /// Objects of a list of URLs that do not exist or are refused. The listing goes on, and fails at its end.
    pub(crate) failures: Vec<Error>,
    pub(crate) next: Option<String>,
}

/// Asks for the size and version of an object.
pub(crate) async fn head(provider: &dyn ObjectProvider, key: &str) -> Result<ObjectInfo> {
    let (headers, size) = object_headers(provider, key).await?;
    let modified = header(&headers, "last-modified").and_then(http_time);
    Ok(ObjectInfo { modified, ..ObjectInfo::new(key, size, provider.etag(&headers).unwrap_or_default()) })
}

/// Asks for the label of an object.
pub(crate) async fn label(provider: &dyn ObjectProvider, key: &str) -> Result<Option<String>> {
    let (headers, _) = object_headers(provider, key).await?;
    let label = |cloud| header(&headers, &format!("x-{cloud}-meta-{LABEL_NAME}")).map(str::to_owned);
    Ok(["amz", "goog", "ms"].into_iter().find_map(label))
}

/// Returns the headers and the size of an object.
pub(crate) async fn object_headers(provider: &dyn ObjectProvider, key: &str) -> Result<(HeaderMap, u64)> {
    let (transport, budget) = (provider.transport(), &mut RetryBudget::new());
    let mut request = provider.object_request(key, None).await?;
    *request.method_mut() = Method::HEAD;
    match transport.send(&request, budget).await? {
        Ok(answer) => {
            if let Some(size) = content_length(answer.response.headers()) {
                return Ok((answer.response.headers().clone(), size));
            }
        }
        Err(refusal) if refusal.status == StatusCode::NOT_FOUND => return Err(transport.error(&refusal)),
        // Signed URLs allow only GET, and only the answer to a GET has the reason of a refusal.
        Err(_) => (),
    }
    *request.method_mut() = Method::GET;
    request.headers_mut().insert(RANGE, HeaderValue::from_static("bytes=0-0"));
    let mut answer = transport.send(&request, budget).await?;
    if answer.as_ref().is_err_and(|refusal| refusal.status == StatusCode::RANGE_NOT_SATISFIABLE) {
        // The object is empty.
        request.headers_mut().remove(RANGE);
        answer = transport.send(&request, budget).await?;
    }
    let mut answer = answer.map_err(|refusal| transport.error(&refusal))?;
    let size = measure(&mut answer.response).await?;
    Ok((answer.response.headers().clone(), size))
}

/// The size of the whole object. If the server does not state it, the body is counted.
async fn measure(response: &mut reqwest::Response) -> Result<u64> {
    if response.status() == StatusCode::PARTIAL_CONTENT {
        return Ok(content_range(response.headers())?.1);
    }
    if let Some(size) = content_length(response.headers()) {
        return Ok(size);
    }
    let mut size = 0;
    while let Some(chunk) = next_chunk(response).await? {
        size += chunk.len() as u64;
    }
    Ok(size)
}

pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    header(headers, "content-length")?.parse().ok()
}

/// The offset of a partial answer, and the size of the whole object.
pub(crate) fn content_range(headers: &HeaderMap) -> Result<(u64, u64)> {
    let parse = |text: &str| {
        let (range, size) = text.strip_prefix("bytes ")?.split_once('/')?;
        Some((range.split_once('-')?.0.parse().ok()?, size.parse().ok()?))
    };
    let range = header(headers, "content-range").and_then(parse);
    range.ok_or_else(|| Error::new(ErrorKind::Protocol, "a partial answer has no valid Content-Range"))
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
