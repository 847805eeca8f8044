//! [`TestProxy`]: forwards HTTP requests unchanged, records them, and adds delay and faults.

use super::mock::MockResponse;
use super::wire::{HttpHead, HttpStream, buffered, listen};
use crate::transport::HEDGE_HEADER;
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;

/// Answers up to this size are sent with one write.
const BUFFERED_BYTES_MAX: u64 = 256 << 10;

/// A proxy in front of one server.
#[derive(Debug)]
pub struct TestProxy {
    address: SocketAddr,
    state: Arc<Mutex<ProxyState>>,
    _task: AbortOnDropHandle<()>,
}

/// What happens to a request.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum ProxyFault {
    /// The proxy answers, and the server sees nothing.
    Status {
        /// The status, such as 503.
        code: u16,
        /// The header `Retry-After`.
        retry_after_seconds: Option<u64>,
    },
    /// The connection closes within the answer.
    Cut {
        /// So many bytes of the body arrive.
        body_bytes: usize,
    },
    /// The server does not see `If-Match`. Signatures that cover the header become invalid.
    IgnoreConditions,
    /// The server does not see `Range`. Signatures that cover the header become invalid.
    IgnoreRanges,
    /// One bit in the middle of the body of the answer is flipped.
    #[doc(hidden)]
    FlipBit,
    /// The request gets no answer, and the connection stays open.
    #[doc(hidden)]
    Stall,
}

#[derive(Debug, Default)]
struct ProxyState {
    delay: Duration,
    /// Pattern, remaining count and fault.
    faults: Vec<(String, usize, ProxyFault)>,
    requests: Vec<String>,
    connections: usize,
}

impl TestProxy {
    /// Starts the proxy on the present runtime.
    pub async fn start(upstream: SocketAddr) -> Self {
        let state = Arc::new(Mutex::new(ProxyState::default()));
        let shared = state.clone();
        let (address, task) = listen(move |client| serve(client, upstream, shared.clone()));
        TestProxy { address, state, _task: task }
    }

    /// Where the proxy listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Delays each request.
    pub fn set_delay(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Gives a fault to the next `count` requests whose `METHOD /path?query` contains `pattern`.
    pub fn inject(&self, pattern: &str, count: usize, fault: ProxyFault) {
        self.state.lock().faults.push((pattern.to_owned(), count, fault));
    }

    /// Removes all faults.
    pub fn clear_faults(&self) {
        self.state.lock().faults.clear();
    }

    /// All requests as `METHOD /path?query`, in the order of their arrival. Hedges depend on timing, and are left out.
    pub fn requests(&self) -> Vec<String> {
        self.state.lock().requests.clone()
    }

    /// Forgets the requests.
    pub fn clear_requests(&self) {
        self.state.lock().requests.clear();
    }

    /// The number of connections that clients have made.
    pub fn connections(&self) -> usize {
        self.state.lock().connections
    }
}

impl ProxyState {
    fn record(&mut self, head: &HttpHead) -> (Duration, Option<ProxyFault>) {
        let request = format!("{} {}", head.word(0), head.word(1));
        let rule = self.faults.iter_mut().find(|(pattern, count, _)| *count > 0 && request.contains(pattern.as_str()));
        let fault = rule.map(|(_, count, fault)| {
            *count -= 1;
            *fault
        });
        if head.get(HEDGE_HEADER).is_none() {
            self.requests.push(request);
        }
        (self.delay, fault)
    }
}

async fn serve(mut client: HttpStream, upstream: SocketAddr, state: Arc<Mutex<ProxyState>>) -> io::Result<()> {
    state.lock().connections += 1;
    let mut server = None;
    loop {
        let mut head = HttpHead::read(&mut client).await?;
        if head.get("expect").is_some() {
            client.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
        }
        let body = head.read_body(&mut client).await?;
        let (delay, fault) = state.lock().record(&head);
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        match fault {
            Some(ProxyFault::Status { code, retry_after_seconds }) => {
                let answer = MockResponse::new(code, "");
                let answer = retry_after_seconds.into_iter().fold(answer, |answer, s| answer.header("retry-after", s));
                answer.write(&mut client, head.word(0)).await?;
                continue;
            }
            Some(ProxyFault::Stall) => continue,
            Some(ProxyFault::IgnoreConditions) => head.remove("if-match"),
            Some(ProxyFault::IgnoreRanges) => head.remove("range"),
            _ => (),
        }
        let (answer, stream) = exchange(server.take(), upstream, &head, &body).await?;
        server = relay(answer, head.word(0), stream, &mut client, fault).await?;
    }
}

/// Sends a request and reads the head of its answer. If the server has closed the idle connection, makes a new one.
async fn exchange(
    mut idle: Option<HttpStream>,
    upstream: SocketAddr,
    head: &HttpHead,
    body: &[u8],
) -> io::Result<(HttpHead, HttpStream)> {
    loop {
        let is_new = idle.is_none();
        let mut server = match idle.take() {
            Some(server) => server,
            None => buffered(TcpStream::connect(upstream).await?)?,
        };
        // A server may refuse a request before it has read the body.
        let _ = head.write(&mut server, body).await;
        let mut answer = HttpHead::read(&mut server).await;
        while answer.as_ref().is_ok_and(|answer| answer.word(1) == "100") {
            answer = HttpHead::read(&mut server).await;
        }
        if answer.is_ok() || is_new {
            return Ok((answer?, server));
        }
    }
}

/// Passes an answer on. Returns the connection to the server if it can be used again.
async fn relay(
    mut answer: HttpHead,
    method: &str,
    mut server: HttpStream,
    client: &mut HttpStream,
    fault: Option<ProxyFault>,
) -> io::Result<Option<HttpStream>> {
    let is_reusable = answer.get("connection") != Some("close");
    let has_body = method != "HEAD" && !matches!(answer.word(1), "204" | "304");
    match (answer.length().filter(|length| has_body && *length > BUFFERED_BYTES_MAX), fault) {
        (_, Some(ProxyFault::Cut { body_bytes })) => {
            let body = if has_body { answer.read_body(&mut server).await? } else { Vec::new() };
            answer.write(client, &body[..body_bytes.min(body.len())]).await?;
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        (_, Some(ProxyFault::FlipBit)) if has_body => {
            let mut body = answer.read_body(&mut server).await?;
            let middle = body.len() / 2;
            if let Some(byte) = body.get_mut(middle) {
                *byte ^= 1;
            }
            answer.write(client, &body).await?;
        }
        (Some(length), _) => {
            answer.write(client, &[]).await?;
            if tokio::io::copy_buf(&mut (&mut server).take(length), client).await? < length {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        (None, _) => {
            let body = if has_body { answer.read_body(&mut server).await? } else { Vec::new() };
            answer.write(client, &body).await?;
        }
    }
    Ok(is_reusable.then_some(server))
}
