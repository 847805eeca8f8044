//! [`WebProvider`]: files of web servers. They have no listing, so their URLs come from the user.

use super::{ObjectPage, ObjectProvider, head, require_etag};
use crate::access::Access;
use crate::object_url::{ObjectUrl, UrlRoot};
use crate::transport::{HttpTransport, header, http_time, new_request};
use async_trait::async_trait;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Method};
use object_store::client::HttpRequest;
use std::sync::Arc;
use std::time::UNIX_EPOCH;
use tokio::sync::OnceCell;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::Url;

const PAGE_URLS: usize = 1000;
/// Web servers tolerate fewer connections than buckets.
const REQUESTS_MAX: usize = 64;
/// Begins a version that cannot be sent in `If-Match`: a weak ETag, or the time of the last change.
const WEAK: &str = "W/";

pub(crate) struct WebProvider {
    /// A list, or a prefix of a web server.
    url: ObjectUrl,
    access: Access,
    /// Sorted by key. Empty for a prefix, where each key is a path.
    files: OnceCell<Vec<WebFile>>,
    transport: HttpTransport,
}

struct WebFile {
    key: String,
    url: Url,
}

impl WebProvider {
    pub(crate) fn new(url: &ObjectUrl, access: &Access) -> Self {
        let transport = HttpTransport::new(Arc::default(), None, access.requests_max.or(Some(REQUESTS_MAX)));
        let files = OnceCell::new_with((url.root != UrlRoot::List).then(Vec::new));
        WebProvider { url: url.clone(), access: access.clone(), files, transport: transport.following_redirects() }
    }

    /// A prefix with the one file `key`, whose URL keeps its spelling.
    pub(crate) fn with_file(self, key: &str, url: &Url) -> Self {
        WebProvider { files: OnceCell::from(vec![WebFile { key: key.to_owned(), url: url.clone() }]), ..self }
    }

    async fn files(&self) -> Result<&[WebFile]> {
        let load = || async {
            let path = self.url.path.clone();
            let task = tokio::task::spawn_blocking(move || {
                // Not `NotFound`, which would say that an object is gone.
                let text = std::fs::read_to_string(path);
                parse_list(&text.map_err(|error| Error::caused(ErrorKind::InvalidInput, "read the list", error))?)
            });
            task.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "read the list", error))?
        };
        Ok(self.files.get_or_try_init(load).await?)
    }

    fn file_url(&self, key: &str) -> Option<Url> {
        let files = self.files.get()?;
        match files.binary_search_by(|file| file.key.as_str().cmp(key)) {
            Ok(index) => Some(files[index].url.clone()),
            Err(_) => match self.url.join(key).root {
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

    async fn page(&self, cursor: Option<&str>) -> Result<ObjectPage> {
        let files = self.files().await?;
        if files.is_empty() && self.url.root != UrlRoot::List {
            return Err(no_listing());
        }
        let start = cursor.and_then(|cursor| cursor.parse().ok()).unwrap_or(0);
        let end = files.len().min(start + PAGE_URLS);
        let heads = futures::stream::iter(start..end).map(|index| async move {
            head(self, &files[index].key).await.map_err(|error| error.context(self.shown(&files[index].key)))
        });
        let mut heads = heads.buffer_unordered(REQUESTS_MAX);
        let mut page = ObjectPage { next: (end < files.len()).then(|| end.to_string()), ..ObjectPage::default() };
        while let Some(result) = heads.next().await {
            match result {
                Ok(object) => page.objects.push(object),
                Err(error) if error.kind().is_transient() => return Err(error),
                Err(error) => page.failures.push(error),
            }
        }
        page.objects.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Ok(page)
    }

    async fn object_request(&self, key: &str, etag: Option<&str>) -> Result<HttpRequest> {
        self.files().await?;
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
        let files = self.files().await?;
        let prefix = match (&self.url.root, files.first()) {
            (UrlRoot::List, Some(first)) => {
                let url = ObjectUrl::of_web(first.url.clone());
                url.with_path(url.path.strip_suffix(&first.key).unwrap_or_default().to_owned())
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
}

pub(crate) fn no_listing() -> Error {
    let message = "a web server has no listing; name one file, or write the URLs into a file and pass urls://FILE";
    Error::new(ErrorKind::Unsupported, message)
}

/// Names each URL by its path below the deepest common directory, or by host and path if there are several servers.
fn parse_list(text: &str) -> Result<Vec<WebFile>> {
    let invalid = |message: String| Error::new(ErrorKind::InvalidInput, message);
    let mut files = Vec::new();
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
    for (line, number) in lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')) {
        match ObjectUrl::parse(line) {
            Ok(ObjectUrl { root: UrlRoot::Web(url), path }) if !path.is_empty() && !path.ends_with('/') => {
                files.push(WebFile { key: path, url: *url });
            }
            _ => return Err(invalid(format!("line {number} is not the https:// or http:// URL of a file"))),
        }
    }
    let Some(first) = files.first() else { return Ok(files) };
    if files.iter().all(|file| file.url.origin() == first.url.origin()) {
        let mut directories = first.key.rmatch_indices('/').map(|(slash, _)| &first.key[..=slash]);
        let common = directories.find(|directory| files.iter().all(|file| file.key.starts_with(directory)));
        let common = common.map_or(0, str::len);
        files.iter_mut().for_each(|file| file.key.replace_range(..common, ""));
    } else {
        for file in &mut files {
            file.key = format!("{}/{}", &file.url[url::Position::BeforeHost..url::Position::AfterPort], file.key);
        }
    }
    files.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    files.dedup_by(|a, b| a.url == b.url);
    match files.windows(2).find(|pair| pair[0].key == pair[1].key) {
        Some(pair) => Err(invalid(format!("two different URLs would both have the name {:?}", pair[0].key))),
        None => Ok(files),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Result<Vec<String>, String> {
        parse_list(text)
            .map(|files| files.into_iter().map(|file| file.key).collect())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn urls_are_named_below_their_common_directory() {
        let list = "# shards\r\nhttps://h/d/train/a%20b?sig=1\r\n\nhttps://h/d/test/a\nhttps://h/d/test/a";
        assert_eq!(keys(list).unwrap(), ["test/a", "train/a b"]);
        assert_eq!(keys("https://h/d/a").unwrap(), ["a"]);
        assert_eq!(keys("https://h/d/a\nhttp://g:81/d/a").unwrap(), ["g:81/d/a", "h/d/a"]);
        assert!(keys("https://h/a\n/local/file").unwrap_err().contains("line 2"));
        assert!(keys("https://h/a?id=1\nhttps://h/a?id=2").unwrap_err().contains("both have the name \"a\""));
    }
}
