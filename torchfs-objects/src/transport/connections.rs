//! [`Connections`]: sends one request once. Deadlines count from the last progress, and errors contain no URL.

use bytes::Bytes;
use futures::StreamExt;
use http::Method;
use object_store::client::HttpRequest;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;
use torchfs_protocol::text_file::decode_text;
use torchfs_protocol::{Error, ErrorKind, Result};

/// A request fails when nothing is sent or received for so long.
const STALL_MAX: Duration = Duration::from_secs(30);
const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Progress of an upload is seen in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;
/// So many bytes of an upload may wait in buffers, where their progress is not seen.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
const SLOWEST_BYTES_PER_SECOND: usize = 8 << 10;

/// Pools of connections. Each is made on first use, so only https needs the certificates of authorities.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    plain: OnceCell<reqwest::Client>,
    tls: OnceCell<reqwest::Client>,
    /// A file with further authorities.
    authorities: Option<PathBuf>,
}

impl Connections {
    pub(crate) fn new(authorities: Option<PathBuf>) -> Self {
        Connections { authorities, ..Connections::default() }
    }

    /// Sends a request and waits for the head of the answer. Follows no redirect.
    pub(crate) async fn send(&self, request: HttpRequest) -> Result<reqwest::Response> {
        let (head, body) = request.into_parts();
        let client = self.client(head.uri.scheme_str() == Some("https")).await?;
        let has_body = head.method == Method::PUT || head.method == Method::POST;
        let mut request = client.request(head.method, head.uri.to_string()).headers(head.headers);
        let progress = Arc::new(AtomicBool::new(false));
        let buffered_seconds = body.content_length().min(BUFFERED_BYTES_MAX) / SLOWEST_BYTES_PER_SECOND;
        if has_body {
            request = request.body(observed(body.as_bytes().cloned().unwrap_or_default(), progress.clone()));
        }
        let deadline = STALL_MAX + Duration::from_secs(buffered_seconds as u64);
        let mut answer = std::pin::pin!(request.send());
        loop {
            match tokio::time::timeout(deadline, &mut answer).await {
                Ok(result) => return result.map_err(network_error),
                Err(_) if progress.swap(false, Ordering::Relaxed) => (),
                Err(_) => return Err(stalled(deadline)),
            }
        }
    }

    async fn client(&self, is_tls: bool) -> Result<&reqwest::Client> {
        if !is_tls {
            return self.plain.get_or_try_init(|| async { build(builder().tls_certs_only([])) }).await;
        }
        let load = || async {
            let authorities = self.authorities.clone();
            let task = tokio::task::spawn_blocking(move || tls_client(authorities));
            task.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "load certificates", error))?
        };
        self.tls.get_or_try_init(load).await
    }
}

/// Returns the next bytes of a body, or `None` at its end.
pub(crate) async fn next_chunk(response: &mut reqwest::Response) -> Result<Option<Bytes>> {
    tokio::time::timeout(STALL_MAX, response.chunk()).await.map_err(|_| stalled(STALL_MAX))?.map_err(network_error)
}

/// Reads a whole body.
pub(crate) async fn read_body(response: &mut reqwest::Response, bytes_max: usize) -> Result<Bytes> {
    let mut body = Vec::new();
    while let Some(chunk) = next_chunk(response).await? {
        body.extend_from_slice(&chunk);
        if body.len() > bytes_max {
            return Err(Error::new(ErrorKind::Protocol, format!("the response has more than {bytes_max} bytes")));
        }
    }
    Ok(body.into())
}

fn builder() -> reqwest::ClientBuilder {
    // One connection for each request in flight is faster than HTTP/2, which shares one.
    reqwest::Client::builder()
        .http1_only()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("torchfs/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_MAX)
        .pool_idle_timeout(Duration::from_secs(15))
}

fn tls_client(authorities: Option<PathBuf>) -> Result<reqwest::Client> {
    let mut certificates = Vec::new();
    if let Some(path) = authorities {
        let what = format!("read the certificates in {}", path.display());
        let text = std::fs::read(&path).map_err(|error| Error::caused(ErrorKind::InvalidInput, &what, error))?;
        certificates = reqwest::Certificate::from_pem_bundle(&decode_text(text))
            .map_err(|error| Error::caused(ErrorKind::InvalidInput, what, error))?;
    }
    build(builder().tls_certs_merge(certificates))
        .map_err(|error| error.context("https needs the package ca-certificates, or a file in SSL_CERT_FILE"))
}

fn build(builder: reqwest::ClientBuilder) -> Result<reqwest::Client> {
    builder.build().map_err(|error| Error::caused(ErrorKind::Io, "prepare the HTTP client", error))
}

/// A body that sets `progress` whenever the connection takes a piece of it.
fn observed(body: Bytes, progress: Arc<AtomicBool>) -> reqwest::Body {
    if body.len() <= PIECE_BYTES {
        return body.into();
    }
    reqwest::Body::wrap_stream(futures::stream::iter((0..body.len()).step_by(PIECE_BYTES)).map(move |start| {
        progress.store(true, Ordering::Relaxed);
        Ok::<_, Error>(body.slice(start..body.len().min(start + PIECE_BYTES)))
    }))
}

fn stalled(deadline: Duration) -> Error {
    Error::new(ErrorKind::Timeout, format!("the server sent nothing for {} s", deadline.as_secs()))
}

/// Keeps only the innermost cause. The outer ones have the URL, which may be signed.
fn network_error(error: reqwest::Error) -> Error {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    match error.is_connect() {
        _ if error.is_builder() => Error::new(ErrorKind::InvalidInput, format!("invalid request: {cause}")),
        true => Error::new(ErrorKind::Unavailable, format!("cannot connect: {cause}")),
        false => Error::new(ErrorKind::Unavailable, format!("the connection failed: {cause}")),
    }
}
