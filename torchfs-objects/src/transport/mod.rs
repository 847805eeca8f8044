//! [`HttpTransport`]: every request to a provider is limited, signed and repeated here. Credentials go only to the server
//! of the first request, never to the target of a redirect.

mod adapter;
mod connections;
mod limit;
mod outage;
mod redirect;
mod refusal;
mod retry;

pub(crate) use adapter::{StoreConnector, store_error};
pub(crate) use connections::{Connections, next_chunk};
pub(crate) use limit::RequestPermit;
pub(crate) use refusal::{HttpRefusal, header, http_time};
pub(crate) use retry::RetryBudget;

use async_trait::async_trait;
use bytes::Bytes;
use connections::read_body;
use http::{HeaderMap, Method, StatusCode, Uri};
use limit::RequestLimit;
use object_store::client::{HttpRequest, HttpRequestBody};
use outage::OutageWatch;
use redirect::RedirectCache;
use retry::FAILING_MAX;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::time::Instant;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The header with which the Hub names the version of a file in its redirect.
pub(crate) const LINKED_ETAG: &str = "x-linked-etag";
const REQUESTS_MAX: usize = 256;
const REDIRECTS_MAX: usize = 10;
const DOCUMENT_BYTES_MAX: usize = 256 << 20;
const REFUSAL_BYTES_MAX: usize = 1 << 20;
/// A server that has never answered probably has another address, so it gets few attempts.
const FIRST_CONTACT_RETRIES: u32 = 2;

/// Adds credentials to requests.
#[async_trait]
pub(crate) trait RequestSigner: Send + Sync {
    async fn sign(&self, request: HttpRequest) -> Result<HttpRequest>;

    /// Says which credentials requests have, or how to give some.
    fn hint(&self) -> String;

    /// Corrects later requests after a refusal. Returns whether that may help.
    fn learn(&self, _refusal: &HttpRefusal) -> Result<bool> {
        Ok(false)
    }
}

pub(crate) struct HttpTransport {
    connections: Arc<Connections>,
    /// `None` for web servers.
    signer: Option<Arc<dyn RequestSigner>>,
    follows_redirects: bool,
    limit: Arc<RequestLimit>,
    has_answered: AtomicBool,
    successes: AtomicU64,
    failures: AtomicU64,
    redirects: RedirectCache,
    pub(crate) outage: OutageWatch,
}

/// A successful answer whose body has not been read.
pub(crate) struct HttpAnswer {
    pub(crate) response: reqwest::Response,
    pub(crate) permit: Option<RequestPermit>,
}

/// The result of a request, unless the server was unavailable.
pub(crate) type Answered<T> = Result<T, Box<HttpRefusal>>;

impl HttpTransport {
    pub(crate) fn new(
        connections: Arc<Connections>,
        signer: Option<Arc<dyn RequestSigner>>,
        requests_max: Option<usize>,
    ) -> Self {
        let limit = RequestLimit::new(requests_max.unwrap_or(REQUESTS_MAX));
        let (has_answered, successes, failures, redirects) = Default::default();
        HttpTransport {
            connections,
            signer,
            follows_redirects: false,
            limit,
            has_answered,
            successes,
            failures,
            redirects,
            outage: OutageWatch::default(),
        }
    }

    pub(crate) fn following_redirects(self) -> Self {
        HttpTransport { follows_redirects: true, ..self }
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.successes.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn error(&self, refusal: &HttpRefusal) -> Error {
        refusal.to_error(&self.signer.as_ref().map(|signer| signer.hint()).unwrap_or_default())
    }

    /// Sends a request until it succeeds or is refused for good, and reads the whole answer.
    pub(crate) async fn fetch(&self, request: &HttpRequest) -> Result<Answered<(HeaderMap, Bytes)>> {
        let mut budget = RetryBudget::new();
        loop {
            let mut answer = match self.send(request, &mut budget).await? {
                Ok(answer) => answer,
                Err(refusal) => return Ok(Err(refusal)),
            };
            let body = read_body(&mut answer.response, DOCUMENT_BYTES_MAX).await;
            let headers = std::mem::take(answer.response.headers_mut());
            drop(answer);
            // S3 sends status 200 before it joins the parts of an upload, and may then fail.
            let late_refusal = |body: &Bytes| {
                let refusal =
                    (request.method() == Method::POST).then(|| HttpRefusal::new(StatusCode::OK, &headers, body));
                refusal.filter(|refusal| !refusal.code.is_empty())
            };
            match body.and_then(|body| late_refusal(&body).map_or(Ok(body), |refusal| Err(self.error(&refusal)))) {
                Ok(body) => return Ok(Ok((headers, body))),
                Err(error) if error.kind().is_transient() => budget.pause(error).await?,
                Err(error) => return Err(error),
            }
        }
    }

    /// Like `fetch`, with a refusal as an error.
    pub(crate) async fn document(&self, request: &HttpRequest) -> Result<(HeaderMap, Bytes)> {
        self.fetch(request).await?.map_err(|refusal| self.error(&refusal))
    }

    /// Sends a request until it succeeds or is refused for good.
    pub(crate) async fn send(&self, request: &HttpRequest, budget: &mut RetryBudget) -> Result<Answered<HttpAnswer>> {
        let mut corrections = 0;
        loop {
            let permit = self.acquire(budget).await?;
            let signed = match &self.signer {
                Some(signer) => signer.sign(request.clone()).await?,
                None => request.clone(),
            };
            let next_attempt = match Box::pin(self.attempt(signed)).await {
                Ok(Ok(response)) => {
                    permit.record_success();
                    self.successes.fetch_add(1, Ordering::Relaxed);
                    return Ok(Ok(HttpAnswer { response, permit: Some(permit) }));
                }
                Ok(Err(refusal)) if self.error(&refusal).kind().is_transient() => {
                    self.after_overload(&refusal, &permit, budget)?
                }
                Ok(Err(refusal)) => match &self.signer {
                    Some(signer) if corrections < 2 && signer.learn(&refusal)? => {
                        corrections += 1;
                        continue;
                    }
                    _ => return Ok(Err(refusal)),
                },
                Err(error) => self.after_failure(error.context(origin(request.uri())), &permit, budget)?,
            };
            drop(permit);
            tokio::time::sleep_until(next_attempt).await;
        }
    }

    fn after_overload(
        &self,
        refusal: &HttpRefusal,
        permit: &RequestPermit,
        budget: &mut RetryBudget,
    ) -> Result<Instant> {
        self.failures.fetch_add(1, Ordering::Relaxed);
        self.outage.record_failure(&self.error(refusal), refusal.retry_after);
        if refusal.is_throttling() {
            permit.record_overload();
        }
        let next_attempt = budget.next_attempt(self.error(refusal), refusal.retry_after)?;
        if let Some(pause) = refusal.retry_after {
            self.limit.pause_until(Instant::now() + pause);
        }
        Ok(next_attempt)
    }

    fn after_failure(&self, error: Error, permit: &RequestPermit, budget: &mut RetryBudget) -> Result<Instant> {
        self.failures.fetch_add(1, Ordering::Relaxed);
        self.outage.record_failure(&error, None);
        let is_unknown = !self.has_answered.load(Ordering::Relaxed);
        if !error.kind().is_transient() || (is_unknown && budget.failures() >= FIRST_CONTACT_RETRIES) {
            return Err(error);
        }
        if error.kind() == ErrorKind::Timeout {
            permit.record_overload();
        }
        budget.next_attempt(error, None)
    }

    /// Waits for the right to send. Fails if the requests ahead of it only fail.
    async fn acquire(&self, budget: &mut RetryBudget) -> Result<RequestPermit> {
        let (start, mut permit) = (Instant::now(), std::pin::pin!(self.limit.acquire()));
        let counts = || (self.successes.load(Ordering::Relaxed), self.failures.load(Ordering::Relaxed));
        loop {
            let before = counts();
            match (tokio::time::timeout(FAILING_MAX, &mut permit).await, counts()) {
                (Ok(permit), _) => {
                    budget.excuse(start.elapsed());
                    return Ok(permit);
                }
                (Err(_), now) if now.0 == before.0 && now.1 > before.1 && !self.limit.is_paused() => {
                    let message = format!("all requests to the server have failed for {} s", FAILING_MAX.as_secs());
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
                (Err(_), _) => (),
            }
        }
    }

    /// Sends a request once, and follows its redirects.
    async fn attempt(&self, first: HttpRequest) -> Result<Answered<reqwest::Response>> {
        if let Some((request, linked_etag)) = self.redirects.get(&first) {
            let response = self.connections.send(request).await.ok();
            if let Some(mut response) = response.filter(|response| response.status().is_success()) {
                response.headers_mut().insert(LINKED_ETAG, linked_etag);
                return Ok(Ok(response));
            }
            self.redirects.remove(&first);
        }
        let (mut request, mut linked_etag) = (first.clone(), None);
        for _ in 0..REDIRECTS_MAX {
            let mut response = self.connections.send(request.clone()).await?;
            self.has_answered.store(true, Ordering::Relaxed);
            linked_etag = linked_etag.or_else(|| response.headers().get(LINKED_ETAG).cloned());
            let status = response.status();
            if status.is_success() {
                if let Some(etag) = linked_etag {
                    if request.uri().authority() != first.uri().authority() {
                        self.redirects.insert(&first, request.uri(), &etag);
                    }
                    response.headers_mut().insert(LINKED_ETAG, etag);
                }
                return Ok(Ok(response));
            }
            // The status is enough if the body is cut.
            let body = read_body(&mut response, REFUSAL_BYTES_MAX).await.unwrap_or_default();
            match response.headers().get("location").filter(|_| status.is_redirection() && self.follows_redirects) {
                Some(location) => redirect::follow(&mut request, location)?,
                None => return Ok(Err(Box::new(HttpRefusal::new(status, response.headers(), &body)))),
            }
        }
        Err(Error::new(ErrorKind::Protocol, format!("more than {REDIRECTS_MAX} redirects")))
    }
}

/// Makes a request without a body.
pub(crate) fn new_request(method: Method, url: &str) -> Result<HttpRequest> {
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.method_mut() = method;
    *request.uri_mut() = parse_uri(url)?;
    Ok(request)
}

pub(crate) fn parse_uri(url: &str) -> Result<Uri> {
    url.parse().map_err(|error| Error::new(ErrorKind::InvalidInput, format!("invalid URL: {error}")))
}

/// Scheme, host and port, without user and password.
pub(crate) fn origin(uri: &Uri) -> String {
    let host = uri.authority().and_then(|authority| authority.as_str().rsplit('@').next());
    format!("{}://{}", uri.scheme_str().unwrap_or_default(), host.unwrap_or_default())
}
