//! The HTTP server of `--metrics` and `torchfs web`. It answers one GET or HEAD on each connection.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// A further connection ends the oldest one, so that silent clients cannot make a probe fail.
const CONNECTIONS_MAX: usize = 64;

/// Maximum size of a request's head. It has room for the longest path, percent-encoded.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Deadline for the head of a request.
const HEAD_DEADLINE: Duration = Duration::from_secs(10);

/// Deadline for a whole connection.
const CONNECTION_DEADLINE: Duration = Duration::from_secs(60);

/// Pause after a failed accept(2), as when the process has no descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Answers requests until it is dropped, which also ends its connections.
pub async fn serve<F, A>(listener: TcpListener, answer: F) -> !
where
    F: Fn(Uri) -> A + Clone,
    A: Future<Output = Response<String>>,
{
    let mut connections = FuturesUnordered::new();
    // A connection ends when its sender is dropped.
    let mut oldest_first: VecDeque<oneshot::Sender<()>> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            Some(()) = connections.next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                oldest_first.retain(|sender| !sender.is_closed());
                if oldest_first.len() >= CONNECTIONS_MAX {
                    oldest_first.pop_front();
                }
                let (sender, evicted) = oneshot::channel();
                oldest_first.push_back(sender);
                connections.push(Box::pin(serve_connection(stream, answer.clone(), evicted)));
            }
            Err(error) => {
                tracing::debug!("cannot accept an HTTP connection: {error}");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_connection<F, A>(stream: TcpStream, answer: F, evicted: oneshot::Receiver<()>)
where
    F: Fn(Uri) -> A,
    A: Future<Output = Response<String>>,
{
    let service = service_fn(move |request: Request<Incoming>| {
        // hyper leaves out the body of the answer to HEAD.
        let is_allowed = request.method() == Method::GET || request.method() == Method::HEAD;
        respond(is_allowed.then(|| answer(request.uri().clone())))
    });
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_DEADLINE).keep_alive(false).max_buf_size(HEAD_BYTES_MAX);
    let connection = Box::pin(builder.serve_connection(TokioIo::new(stream), service));
    // A failure concerns only this client, which notices it.
    tokio::select! {
        _ = timeout(CONNECTION_DEADLINE, connection) => {}
        _ = evicted => {}
    }
}

/// Waits for the answer, if the method has one, and adds the headers of all answers.
async fn respond<A: Future<Output = Response<String>>>(answering: Option<A>) -> Result<Response<String>, !> {
    let mut response = match answering {
        Some(answering) => answering.await,
        None => text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are served\n"),
    };
    for (name, value) in [
        (ALLOW, "GET, HEAD"),
        (CACHE_CONTROL, "no-store"),
        (REFERRER_POLICY, "no-referrer"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ] {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    Ok(response)
}

/// An answer of plain text.
pub fn text(status: StatusCode, body: impl Into<String>) -> Response<String> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn only_reads_are_answered_and_silent_clients_block_nobody() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
        let addr = listener.local_addr().expect("has an address");
        let server = tokio::spawn(serve(listener, |uri: Uri| std::future::ready(text(StatusCode::OK, uri.path()))));
        let mut silent = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            silent.push(TcpStream::connect(addr).await.expect("connects"));
        }
        for (method, code, end) in [("GET", 200, "\r\n\r\n/a"), ("HEAD", 200, "\r\n\r\n"), ("POST", 405, "served\n")] {
            let (mut stream, mut answer) = (TcpStream::connect(addr).await.expect("connects"), String::new());
            stream.write_all(format!("{method} /a?b HTTP/1.1\r\nHost: x\r\n\r\n").as_bytes()).await.expect("sends");
            stream.read_to_string(&mut answer).await.expect("receives");
            assert!(answer.starts_with(&format!("HTTP/1.1 {code} ")) && answer.ends_with(end), "{answer}");
        }
        assert_eq!(silent[0].read(&mut [0]).await.expect("the oldest connection has ended"), 0);
        server.abort();
    }
}
