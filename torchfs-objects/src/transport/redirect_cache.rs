//! [`RedirectCache`]: where the Hub keeps its large files. It counts each request that it resolves against a limit.
//!
//! The rule: a file is resolved without a range, as the Hub's own client does. Otherwise the signed URL may hold only for
//! that range.

use super::{Connections, LINKED_ETAG, is_success, redirect};
use http::header::{AUTHORIZATION, LOCATION, RANGE};
use http::{HeaderValue, Method, Uri};
use object_store::client::HttpRequest;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::sync::OnceCell;

/// A signed URL has one or two KB.
const FILES_MAX: usize = 8192;

/// Within the Hub, for renamed repositories.
const REDIRECTS_MAX: usize = 4;

/// `None` for a file that the Hub serves itself. Concurrent readers wait for one request.
type Resolution = Arc<OnceCell<Option<SignedLocation>>>;

/// Marks the request for a file that the Hub is known to serve itself.
#[derive(Clone, Copy)]
pub(crate) struct ServedByHub;

#[derive(Default)]
pub(super) struct RedirectCache {
    is_enabled: AtomicBool,
    files: Mutex<HashMap<Uri, Resolution>>,
}

struct SignedLocation {
    uri: Uri,
    /// The version that the Hub has named.
    linked_etag: HeaderValue,
}

impl RedirectCache {
    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Relaxed);
    }

    /// Notes a redirect that has named a version, as only the Hub does.
    pub(super) fn learn(&self, request: &HttpRequest, target: &Uri, linked_etag: &HeaderValue) {
        self.enable();
        if request.method() == Method::HEAD {
            let location = SignedLocation { uri: target.clone(), linked_etag: linked_etag.clone() };
            self.resolution(request.uri()).set(Some(location)).ok();
        }
    }

    /// Reads a range from the signed URL of its file. After `None`, the caller asks the Hub, which also explains failures.
    pub(super) async fn read_range(&self, connections: &Connections, read: &HttpRequest) -> Option<reqwest::Response> {
        let may_redirect = self.is_enabled.load(Relaxed) && read.extensions().get::<ServedByHub>().is_none();
        if !may_redirect || !read.headers().contains_key(RANGE) {
            return None;
        }
        let resolution = self.resolution(read.uri());
        let resolved = resolution.get_or_try_init(|| resolve(connections, read.clone())).await;
        let location = resolved.ok()?.as_ref()?;

        let mut request = read.clone();
        request.headers_mut().remove(AUTHORIZATION);
        *request.uri_mut() = location.uri.clone();
        let response = connections.send(request).await.ok();
        if let Some(mut response) = response.filter(|response| is_success(read, response.status())) {
            response.headers_mut().insert(LINKED_ETAG, location.linked_etag.clone());
            return Some(response);
        }

        // The signature may have expired.
        let mut files = self.files.lock();
        if files.get(read.uri()).is_some_and(|known| Arc::ptr_eq(known, &resolution)) {
            files.remove(read.uri());
        }
        None
    }

    fn resolution(&self, uri: &Uri) -> Resolution {
        let mut files = self.files.lock();
        if files.len() >= FILES_MAX && !files.contains_key(uri) {
            files.clear();
        }
        files.entry(uri.clone()).or_default().clone()
    }
}

/// Fails if a later request may get another result.
async fn resolve(connections: &Connections, mut request: HttpRequest) -> Result<Option<SignedLocation>, ()> {
    let hub = request.uri().authority().cloned();
    *request.method_mut() = Method::HEAD;
    request.headers_mut().remove(RANGE);
    for _ in 0..REDIRECTS_MAX {
        let response = connections.send(request.clone()).await.map_err(drop)?;
        let status = response.status();
        if status.is_server_error() || status == http::StatusCode::TOO_MANY_REQUESTS {
            return Err(());
        }
        let Some(location) = response.headers().get(LOCATION).filter(|_| status.is_redirection()) else { break };
        redirect::follow(&mut request, location).map_err(drop)?;
        if request.uri().authority() != hub.as_ref() {
            let linked_etag = response.headers().get(LINKED_ETAG).cloned();
            return Ok(linked_etag.map(|linked_etag| SignedLocation { uri: request.uri().clone(), linked_etag }));
        }
    }
    Ok(None)
}
