//! [`MockServer`]: an HTTP server whose answers come from a function.

use super::wire::{HttpHead, listen};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;

/// An HTTP server whose answers come from a function.
#[derive(Debug)]
pub struct MockServer {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

/// A request to a [`MockServer`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MockRequest {
    /// Such as `GET`.
    pub method: String,
    /// Path and query, as they were sent.
    pub target: String,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The whole body.
    pub body: Vec<u8>,
}

/// An answer of a [`MockServer`].
#[derive(Clone, Debug)]
pub struct MockResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: Bytes,
}

impl MockServer {
    /// Starts the server on the present runtime.
    pub fn start(answer: impl Fn(&MockRequest) -> MockResponse + Send + Sync + 'static) -> Self {
        let answer = Arc::new(answer);
        let (address, task) = listen(move |mut stream| {
            let answer = answer.clone();
            async move {
                loop {
                    let mut head = HttpHead::read(&mut stream).await?;
                    let body = head.read_body(&mut stream).await?;
                    let (method, target) = (head.word(0).to_owned(), head.word(1).to_owned());
                    let request = MockRequest { method, target, headers: head.headers.into_iter().collect(), body };
                    answer(&request).write(&mut stream, &request.method).await?;
                }
            }
        });
        MockServer { address, _task: task }
    }

    /// Where the server listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl MockResponse {
    /// Makes an answer.
    pub fn new(status: u16, body: impl Into<Bytes>) -> Self {
        MockResponse { status, headers: Vec::new(), body: body.into() }
    }

    /// Adds a header. With `transfer-encoding`, the body must be in that encoding.
    #[must_use]
    pub fn header(mut self, name: &str, value: impl ToString) -> Self {
        self.headers.push((name.to_owned(), value.to_string()));
        self
    }

    pub(super) async fn write(self, stream: &mut super::wire::HttpStream, method: &str) -> std::io::Result<()> {
        let mut head = HttpHead { line: format!("HTTP/1.1 {} Status", self.status), headers: self.headers };
        if head.get("transfer-encoding").is_none() {
            head.headers.push(("content-length".to_owned(), self.body.len().to_string()));
        }
        head.write(stream, if method == "HEAD" { &[] } else { &self.body }).await
    }
}
