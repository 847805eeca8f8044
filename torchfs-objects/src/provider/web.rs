//! [`WebProvider`]: files of web servers. They have no listing, so their URLs come from the user.

use super::url_list::{UrlList, WebFile};
use super::{ObjectPage, ObjectProvider, head, require_etag};
use crate::access::Access;
use crate::object_info::ObjectInfo;
use crate::object_url::{ObjectUrl, UrlRoot};
use crate::transport::{HttpTransport, header, http_time, new_request};
use async_trait::async_trait;
use futures::{FutureExt, StreamExt};
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tokio::sync::OnceCell;
use torchfs_protocol::text_file::decode_lossy;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::Url;

/// URLs of a list that are asked for at a time. Many of them wait for their server, or for another attempt.
const PENDING_URLS_MAX: usize = 4096;
/// Web servers tolerate fewer connections than buckets.
const REQUESTS_MAX: usize = 64;
/// Begins a version that cannot be sent in `If-Match`: a weak ETag, or the time of the last change.
const WEAK: &str = "W/";

pub(crate) struct WebProvider {
    /// A list, or a prefix of a web server.
    url: ObjectUrl,
    access: Access,
    /// Empty for a prefix, where each key is a path.
    list: OnceCell<UrlList>,
    transport: HttpTransport,
}

/// The answers of the servers of a list of URLs.
#[derive(Debug)]
#[non_exhaustive]
pub struct UrlListing {
    /// Sorted by key.
    pub objects: Vec<ObjectInfo>,
    /// The names of the other URLs, sorted. A line without a URL has the name `line N`.
    pub failures: Vec<(String, Error)>,
    /// Whether a copy of the list may have files with further names.
    pub is_partial: bool,
    /// That of [`Access`].
    pub reports_failed_urls: bool,
}

impl WebProvider {
    pub(crate) fn new(url: &ObjectUrl, access: &Access) -> Self {
        let requests_max = access.requests_max.unwrap_or(REQUESTS_MAX);
        let transport = HttpTransport::new(Arc::default(), None, Some(requests_max)).following_redirects();
        let (list, transport) = match url.root {
            UrlRoot::List => (OnceCell::new(), transport.for_list(access.requests_max, requests_max)),
            _ => (OnceCell::from(UrlList::default()), transport),
        };
        WebProvider { url: url.clone(), access: access.clone(), list, transport }
    }

    /// A prefix with the one file `key`, whose URL keeps its spelling.
    pub(crate) fn with_file(self, key: &str, url: &Url) -> Self {
        let files = vec![WebFile { key: key.to_owned(), url: url.clone() }];
        WebProvider { list: OnceCell::from(UrlList { files, ..UrlList::default() }), ..self }
    }

    pub(crate) async fn listing(&self, is_wanted: &(dyn Fn(&str) -> bool + Sync)) -> Result<UrlListing> {
        let list = self.list().await?;
        let refused = list.refused.iter().filter(|line| is_wanted(&line.name));
        let mut failures: Vec<_> = refused.map(|line| (line.name.clone(), line.error.clone())).collect();
        let (mut files, mut objects) = (list.interleaved(), Vec::new());
        files.retain(|file| is_wanted(&file.key));
        let heads = futures::stream::iter(0..files.len()).map(|index| {
            let key = files[index].key.as_str();
            head(self, key).map(move |result| (key, result)).boxed()
        });
        let mut heads = heads.buffer_unordered(PENDING_URLS_MAX).boxed();
        while let Some((key, result)) = heads.next().await {
            match result {
                Ok(object) => objects.push(object),
                Err(error) => failures.push((key.to_owned(), error.context(self.shown(key)))),
            }
        }
        // The slowest failures come last, so they say little about the URLs that have answered.
        self.transport.forget_outages();
        objects.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        failures.sort_by(|a, b| a.0.cmp(&b.0));
        let (is_partial, reports_failed_urls) = (list.is_partial, self.access.reports_failed_urls);
        Ok(UrlListing { objects, failures, is_partial, reports_failed_urls })
    }

    pub(crate) fn partial_list(&self, failures: &[(&str, &Error)]) -> Option<String> {
        self.list.get().filter(|_| self.url.root == UrlRoot::List).map(|list| list.part(failures))
    }

    async fn list(&self) -> Result<&UrlList> {
        let load = || async {
            let path = self.url.path.clone();
            let task = tokio::task::spawn_blocking(move || {
                // Not `NotFound`, which would say that an object is gone.
                let text = std::fs::read(&path).map(decode_lossy);
                UrlList::parse(
                    &text.map_err(|error| Error::caused(ErrorKind::InvalidInput, "read the list", error))?,
                    &path,
                )
            });
            task.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "read the list", error))?
        };
        self.list.get_or_try_init(load).await
    }

    fn file_url(&self, key: &str) -> Option<Url> {
        match self.list.get()?.find(key) {
            Some(file) => Some(file.url.clone()),
            None => match self.url.join(key).root {
                UrlRoot::Web(url) if super::check_addressable(key).is_ok() => Some(*url),
                _ => None,
            },
        }
    }
}

#[async_trait]
impl ObjectProvider for WebProvider {
    fn transport(&self) -> &HttpTransport {
        &self.transport
    }

    /// All URLs are one page, because each page would wait for its slowest server.
    async fn page(&self, _: Option<&str>) -> Result<ObjectPage> {
        if self.list().await?.files.is_empty() && self.url.root != UrlRoot::List {
            return Err(no_listing());
        }
        let UrlListing { objects, failures, .. } = self.listing(&|_| true).await?;
        Ok(ObjectPage { objects, failures: failures.into_iter().map(|(_, error)| error).collect(), next: None })
    }

    async fn object_request(&self, key: &str, etag: Option<&str>) -> Result<HttpRequest> {
        self.list().await?;
        let url = self.file_url(key).ok_or_else(|| Error::new(ErrorKind::NotFound, "no URL has this name"))?;
        let mut request = new_request(Method::GET, url.as_str())?;
        request.headers_mut().insert(http::header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if let Some(etag) = etag.filter(|etag| !etag.is_empty() && !etag.starts_with(WEAK)) {
            require_etag(&mut request, etag)?;
        }
        Ok(request)
    }

    fn etag(&self, headers: &HeaderMap) -> Option<String> {
        let Some(etag) = header(headers, "etag") else {
            let modified = http_time(header(headers, "last-modified")?)?.duration_since(UNIX_EPOCH).ok()?;
            return Some(format!("{WEAK}{}", modified.as_secs()));
        };
        let strong = etag.strip_prefix('"').and_then(|etag| etag.strip_suffix('"'));
        Some(strong.map_or_else(|| format!("{WEAK}{}", super::bare_etag(etag)), str::to_owned))
    }

    async fn portable(&self) -> Result<(ObjectUrl, Access)> {
        let unsupported = |reason| Error::new(ErrorKind::Unsupported, format!("{reason}; copy the files instead"));
        let UrlList { files, directory, .. } = self.list().await?;
        let prefix = match (&self.url.root, files.first()) {
            (UrlRoot::List, Some(first)) => {
                let several = || unsupported("URLs of several servers cannot be stored as one origin");
                ObjectUrl::of_web(first.url.clone()).with_path(directory.clone().ok_or_else(several)?)
            }
            (UrlRoot::List, None) => return Err(unsupported("the list is empty")),
            _ => self.url.clone(),
        };
        let UrlRoot::Web(base) = &prefix.root else { return Err(unsupported("the URLs have no common prefix")) };
        for url in files.iter().map(|file| &file.url).chain([&**base]) {
            if !url.username().is_empty() || url.password().or(url.query()).is_some() {
                return Err(unsupported("a URL with a password or a query is not stored, as it may be a secret"));
            }
            if url.origin() != base.origin() {
                return Err(unsupported("URLs of several servers cannot be stored as one origin"));
            }
            if url.path().to_ascii_lowercase().contains("%2f") {
                return Err(unsupported("a URL with an encoded slash cannot be stored"));
            }
        }
        Ok((prefix, self.access.clone()))
    }

    fn shown(&self, key: &str) -> String {
        self.file_url(key).map_or_else(|| self.url.join(key), ObjectUrl::of_web).shown()
    }

    fn web(&self) -> Option<&WebProvider> {
        Some(self)
    }
}

pub(crate) fn no_listing() -> Error {
    let message = "a web server has no listing; `torchfs put` copies one file, or write the URLs into a file and pass urls://FILE";
    Error::new(ErrorKind::Unsupported, message)
}
