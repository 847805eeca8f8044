//! [`HttpTransport`]: every request to a provider is limited, signed and repeated here. Credentials go only to the server
//! of the first request, never to the target of a redirect.

mod adapter;
mod connections;
mod cookies;
mod hedge;
mod limit;
mod outage;
mod redirect;
mod redirect_cache;
mod refusal;
mod retry;
mod server;

pub(crate) use adapter::{StoreConnector, store_error};
pub(crate) use connections::{Connections, next_chunk};
pub(crate) use hedge::{HEDGE_HEADER, HedgePermission};
pub(crate) use limit::RequestPermit;
pub(crate) use redirect_cache::ServedByHub;
pub(crate) use refusal::{HttpRefusal, header, http_time};
pub(crate) use retry::RetryBudget;

use async_trait::async_trait;
use bytes::Bytes;
use connections::read_body;
use cookies::RedirectCookies;
use futures::future::BoxFuture;
use hedge::HedgePolicy;
use http::{HeaderMap, Method, StatusCode, Uri};
use object_store::client::{HttpRequest, HttpRequestBody};
use outage::OutageWatch;
use redirect_cache::RedirectCache;
use retry::FAILING_MAX;
use server::{ServerState, ServerTable};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The header with which the Hub names the version of a file in its redirect.
pub(crate) const LINKED_ETAG: &str = "x-linked-etag";
/// The headers that name the source of a copy.
pub(crate) const S3_COPY_SOURCE: &str = "x-amz-copy-source";
pub(crate) const GOOGLE_COPY_SOURCE: &str = "x-goog-copy-source";
pub(crate) const AZURE_COPY_SOURCE: &str = "x-ms-copy-source";
const REQUESTS_MAX: usize = 256;
const REDIRECTS_MAX: usize = 10;
const DOCUMENT_BYTES_MAX: usize = 256 << 20;
const REFUSAL_BYTES_MAX: usize = 1 << 20;
/// A server that has never answered probably has another address, so it gets few attempts.
const FIRST_CONTACT_RETRIES: u32 = 2;
/// For a URL of a list that gets an error of its server, such as 500. Lists have many that always do.
const LISTED_URL_RETRIES: u32 = 7;

/// Adds credentials to requests.
#[async_trait]
pub(crate) trait RequestSigner: Send + Sync {
    async fn sign(&self, request: HttpRequest) -> Result<HttpRequest>;

    /// Says which credentials requests have, or how to give some.
    fn hint(&self) -> String;

    fn renewal(&self) -> &dyn CredentialRenewal;

    /// Corrects later requests after a refusal. Returns whether that may help.
    fn learn(&self, _refusal: &HttpRefusal) -> Result<bool> {
        Ok(false)
    }
}

/// Replaces credentials that were refused.
pub(crate) trait CredentialRenewal {
    /// Counts the replacements.
    fn generation(&self) -> u64;

    /// Looks for newer credentials, and returns whether there are some. It reads files.
    fn renew(&self, refused_generation: u64, was_accepted: bool) -> bool;
}

pub(crate) struct HttpTransport {
    connections: Arc<Connections>,
    /// `None` for web servers.
    signer: Option<Arc<dyn RequestSigner>>,
    /// True for web servers and the Hub.
    pub(crate) follows_redirects: bool,
    server: ServerState,
    /// Takes the place of `server` for a list of URLs.
    listed_servers: Option<ServerTable>,
    redirects: RedirectCache,
    pub(crate) outage: OutageWatch,
    pub(crate) hedging: HedgePolicy,
    /// Counts the objects that were read with a `Content-Encoding`.
    pub(crate) encoded_objects: AtomicU64,
}

/// A successful answer.
pub(crate) struct HttpAnswer {
    pub(crate) response: reqwest::Response,
    /// The first bytes of the body, if they were read already. `response` has the others.
    pub(crate) start: Bytes,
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
        HttpTransport {
            connections,
            signer,
            follows_redirects: false,
            server: ServerState::new(requests_max.unwrap_or(REQUESTS_MAX)),
            listed_servers: None,
            redirects: RedirectCache::default(),
            outage: OutageWatch::default(),
            hedging: HedgePolicy::default(),
            encoded_objects: AtomicU64::new(0),
        }
    }

    pub(crate) fn following_redirects(self) -> Self {
        HttpTransport { follows_redirects: true, ..self }
    }

    pub(crate) fn for_hub(self) -> Self {
        self.redirects.enable();
        self.following_redirects()
    }

    /// Limits each server by itself, and gives up those that are dead.
    pub(crate) fn for_list(self, requests_max: Option<usize>, server_requests_max: usize) -> Self {
        let servers = ServerTable::new(requests_max.unwrap_or(REQUESTS_MAX), server_requests_max);
        HttpTransport { listed_servers: Some(servers), ..self }
    }

    /// Gives all servers of a list their attempts again.
    pub(crate) fn forget_outages(&self) {
        self.listed_servers.iter().for_each(ServerTable::forget_outages);
    }

    pub(crate) fn has_succeeded(&self) -> bool {
        self.server.has_succeeded()
    }

    pub(crate) fn error(&self, refusal: &HttpRefusal) -> Error {
        let error = refusal.to_error(&self.signer.as_ref().map(|signer| signer.hint()).unwrap_or_default());
        if refusal.status.is_success() && refusal.status != StatusCode::OK {
            let remedy = "the server may still prepare the file, or admit only browsers";
            return Error::new(error.kind(), format!("{error}, which is not the content; {remedy}"));
        }
        error
    }

    /// Sends a request until it succeeds or is refused for good, and reads the whole answer.
    pub(crate) fn fetch<'a>(&'a self, request: &'a HttpRequest) -> BoxFuture<'a, Result<Answered<(HeaderMap, Bytes)>>> {
        self.fetch_at_most(request, DOCUMENT_BYTES_MAX)
    }

    /// Like `fetch`. A longer body is an error.
    pub(crate) fn fetch_at_most<'a>(
        &'a self,
        request: &'a HttpRequest,
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<Answered<(HeaderMap, Bytes)>>> {
        Box::pin(async move {
            let mut budget = RetryBudget::new();
            loop {
                let mut answer = match self.send(request, &mut budget).await? {
                    Ok(answer) => answer,
                    Err(refusal) => return Ok(Err(refusal)),
                };
                let body = read_body(&mut answer.response, bytes_max).await;
                let headers = std::mem::take(answer.response.headers_mut());
                drop(answer);
                // S3 sends status 200 before it copies, or joins the parts of an upload, and may then fail.
                let may_fail_late = request.method() == Method::POST || request.headers().contains_key(S3_COPY_SOURCE);
                let late_refusal = |body: &Bytes| {
                    let refusal = may_fail_late.then(|| HttpRefusal::new(StatusCode::OK, &headers, body));
                    refusal.filter(|refusal| !refusal.code.is_empty())
                };
                match body.and_then(|body| late_refusal(&body).map_or(Ok(body), |refusal| Err(self.error(&refusal)))) {
                    Ok(body) => return Ok(Ok((headers, body))),
                    Err(error) if error.kind().is_transient() => budget.pause(error).await?,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Like `fetch`, with a refusal as an error.
    pub(crate) async fn document(&self, request: &HttpRequest) -> Result<(HeaderMap, Bytes)> {
        self.fetch(request).await?.map_err(|refusal| self.error(&refusal))
    }

    /// Sends a request until it succeeds or is refused for good.
    pub(crate) async fn send(&self, request: &HttpRequest, budget: &mut RetryBudget) -> Result<Answered<HttpAnswer>> {
        let Some(servers) = &self.listed_servers else { return self.send_to(&self.server, request, budget).await };
        let (server, mut request) = (servers.server(request.uri()), request.clone());
        if !servers.keeps_connections(&server) {
            request.headers_mut().insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
        }
        let result = self.send_to(&server, &request, budget).await;
        // After an error of the server for HEAD, the operation continues with GET.
        if !matches!(&result, Ok(Err(refusal)) if self.error(refusal).kind().is_transient()) {
            server.record_end(result.as_ref().err());
        }
        result
    }

    fn send_to<'a>(
        &'a self,
        server: &'a ServerState,
        request: &'a HttpRequest,
        budget: &'a mut RetryBudget,
    ) -> BoxFuture<'a, Result<Answered<HttpAnswer>>> {
        Box::pin(async move {
            // Some web servers fail only for HEAD, so the caller continues with GET.
            let is_probe = self.signer.is_none() && request.method() == Method::HEAD;
            let may_hedge = request.extensions().get::<HedgePermission>().is_some();
            let mut corrections = 0;
            loop {
                let permit = self.acquire(server, budget).await?;
                let generation = self.signer.as_ref().map_or(0, |signer| signer.renewal().generation());
                let signed = match &self.signer {
                    Some(signer) => signer.sign(request.clone()).await,
                    None => Ok(request.clone()),
                };
                let outcome = match signed {
                    Ok(signed) if may_hedge => Box::pin(self.hedged_attempt(server, signed)).await,
                    Ok(signed) => Box::pin(self.attempt(server, signed)).await,
                    Err(error) if corrections < 2 && self.renew(&error, generation).await => {
                        corrections += 1;
                        continue;
                    }
                    Err(error) => return Err(error),
                };
                let next_attempt = match outcome {
                    Ok(Ok(response)) => {
                        permit.record_success();
                        server.successes.fetch_add(1, Ordering::Relaxed);
                        return Ok(Ok(HttpAnswer { response, start: Bytes::new(), permit: Some(permit) }));
                    }
                    Ok(Err(refusal)) if is_probe && !refusal.is_throttling() => return Ok(Err(refusal)),
                    Ok(Err(refusal)) if self.error(&refusal).kind().is_transient() => {
                        self.after_overload(server, &refusal, &permit, budget)?
                    }
                    Ok(Err(refusal)) if corrections < 2 && self.correct(&refusal, generation).await? => {
                        corrections += 1;
                        continue;
                    }
                    Ok(Err(refusal)) => return Ok(Err(refusal)),
                    Err(error) => self.after_failure(server, error.context(origin(request.uri())), &permit, budget)?,
                };
                drop(permit);
                tokio::time::sleep_until(next_attempt).await;
            }
        })
    }

    /// Corrects the region or the credentials after a refusal. Returns whether another attempt may succeed.
    async fn correct(&self, refusal: &HttpRefusal, generation: u64) -> Result<bool> {
        let Some(signer) = &self.signer else { return Ok(false) };
        Ok(signer.learn(refusal)? || self.renew(&self.error(refusal), generation).await)
    }

    /// Returns whether there are newer credentials than those that caused an error.
    async fn renew(&self, error: &Error, generation: u64) -> bool {
        let Some(signer) = self.signer.clone().filter(|_| error.kind() == ErrorKind::PermissionDenied) else {
            return false;
        };
        let was_accepted = self.has_succeeded();
        tokio::task::spawn_blocking(move || signer.renewal().renew(generation, was_accepted)).await.unwrap_or(false)
    }

    fn after_overload(
        &self,
        server: &ServerState,
        refusal: &HttpRefusal,
        permit: &RequestPermit,
        budget: &mut RetryBudget,
    ) -> Result<Instant> {
        server.failures.fetch_add(1, Ordering::Relaxed);
        if refusal.is_rate_limit() {
            permit.record_rate_limit();
        } else if refusal.is_throttling() {
            permit.record_overload();
        }
        let error = self.error(refusal);
        self.outage.record_failure(&error, refusal.retry_after);
        if refusal.is_rate_limit() {
            server.record_silence(&error);
        } else if self.listed_servers.is_some()
            && budget.failures() >= LISTED_URL_RETRIES
            && !(refusal.is_throttling() && server.has_succeeded())
        {
            return Err(error);
        }
        if server.is_failing() {
            return Err(error);
        }
        let next_attempt = budget.next_attempt(error, refusal.retry_after)?;
        if let Some(pause) = refusal.retry_after {
            server.limit.pause_until(Instant::now() + pause);
        }
        Ok(next_attempt)
    }

    fn after_failure(
        &self,
        server: &ServerState,
        error: Error,
        permit: &RequestPermit,
        budget: &mut RetryBudget,
    ) -> Result<Instant> {
        server.failures.fetch_add(1, Ordering::Relaxed);
        self.outage.record_failure(&error, None);
        let is_unknown = !server.has_answered.load(Ordering::Relaxed);
        // In a list, a server that is silent from the start gets no second wait.
        let is_silent = self.listed_servers.is_some() && error.kind() == ErrorKind::Timeout;
        let is_absent = is_unknown && (is_silent || budget.failures() >= FIRST_CONTACT_RETRIES);
        if !error.kind().is_transient() || is_absent || server.is_failing() {
            return Err(error);
        }
        if error.kind() == ErrorKind::Timeout {
            permit.record_overload();
        }
        budget.next_attempt(error, None)
    }

    /// Waits for the right to send. Fails if the requests ahead of it only fail.
    async fn acquire(&self, server: &ServerState, budget: &mut RetryBudget) -> Result<RequestPermit> {
        let (start, mut permit) = (Instant::now(), std::pin::pin!(server.limit.acquire()));
        let counts = || (server.successes.load(Ordering::Relaxed), server.failures.load(Ordering::Relaxed));
        let mut permit = loop {
            let before = counts();
            match (tokio::time::timeout(FAILING_MAX, &mut permit).await, counts()) {
                (Ok(permit), _) => break permit,
                (Err(_), now) if now.0 == before.0 && now.1 > before.1 && !server.limit.is_paused() => {
                    let message = format!("all requests to the server have failed for {} s", FAILING_MAX.as_secs());
                    return Err(Error::new(ErrorKind::Unavailable, message));
                }
                (Err(_), _) => (),
            }
        };
        if let Some(servers) = &self.listed_servers {
            server.admit()?;
            permit.shared = servers.requests.clone().acquire_owned().await.ok();
        }
        budget.excuse(start.elapsed());
        Ok(permit)
    }

    /// Like `attempt`, and sends a late request a second time. If that one fails, the first one decides.
    async fn hedged_attempt(
        &self,
        server: &ServerState,
        mut request: HttpRequest,
    ) -> Result<Answered<reqwest::Response>> {
        let start = Instant::now();
        let first = self.attempt(server, request.clone());
        let second = async {
            self.hedging.late_response().await;
            let budget = &mut RetryBudget::new();
            let permit = self.acquire(server, budget).await.ok()?;
            request.headers_mut().insert(HEDGE_HEADER, 1.into());
            let answer = Box::pin(self.attempt(server, request)).await.ok()?;
            if let Err(refusal) = &answer
                && refusal.is_throttling()
            {
                self.after_overload(server, refusal, &permit, budget).ok()?;
            }
            answer.ok()
        };
        let outcome = tokio::select! {
            biased;
            outcome = first => outcome,
            Some(response) = second => Ok(Ok(response)),
        };
        if matches!(outcome, Ok(Ok(_))) {
            self.hedging.record_response(start.elapsed());
        }
        outcome
    }

    /// Sends a request once, and follows its redirects.
    async fn attempt(&self, server: &ServerState, first: HttpRequest) -> Result<Answered<reqwest::Response>> {
        if let Some(response) = Box::pin(self.redirects.read_range(&self.connections, &first)).await {
            server.record_answer();
            return Ok(Ok(response));
        }
        let (mut request, mut linked_etag, mut cookies) = (first.clone(), None, RedirectCookies::default());
        for redirects in 0..REDIRECTS_MAX {
            let sent = self.connections.send(request.clone()).await;
            let mut response = sent.inspect_err(|error| {
                if redirects == 0 {
                    server.record_silence(error);
                }
            })?;
            server.record_answer();
            linked_etag = linked_etag.or_else(|| response.headers().get(LINKED_ETAG).cloned());
            let status = response.status();
            if is_success(&first, status) {
                if let Some(etag) = linked_etag {
                    if request.uri().authority() != first.uri().authority() {
                        self.redirects.learn(&first, request.uri(), &etag);
                    }
                    response.headers_mut().insert(LINKED_ETAG, etag);
                }
                return Ok(Ok(response));
            }
            // The status is enough if the body is cut.
            let body = read_body(&mut response, REFUSAL_BYTES_MAX).await.unwrap_or_default();
            cookies.store(request.uri(), response.headers());
            match response.headers().get("location").filter(|_| status.is_redirection() && self.follows_redirects) {
                Some(location) => redirect::follow(&mut request, location)?,
                None => return Ok(Err(Box::new(HttpRefusal::new(status, response.headers(), &body)))),
            }
            cookies.apply(&mut request);
        }
        Err(Error::new(ErrorKind::Protocol, format!("more than {REDIRECTS_MAX} redirects")))
    }
}

/// Only 200 and 206 are content. Servers answer 202 or 204 with a page for browsers, or with nothing.
fn is_success(request: &HttpRequest, status: StatusCode) -> bool {
    match *request.method() {
        Method::GET | Method::HEAD => matches!(status, StatusCode::OK | StatusCode::PARTIAL_CONTENT),
        _ => status.is_success(),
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
