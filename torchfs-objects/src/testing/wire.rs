//! The little of HTTP/1.1 that the proxy and the mocks need.

use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

pub(super) type HttpStream = BufReader<TcpStream>;

/// The first line and the headers of a request or an answer.
pub(super) struct HttpHead {
    pub(super) line: String,
    pub(super) headers: Vec<(String, String)>,
}

impl HttpHead {
    /// Returns an error at the end of the stream.
    pub(super) async fn read(stream: &mut HttpStream) -> io::Result<Self> {
        let mut head = HttpHead { line: read_line(stream).await?, headers: Vec::new() };
        while let Some((name, value)) = read_line(stream).await?.split_once(':') {
            head.headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
        }
        Ok(head)
    }

    pub(super) fn word(&self, index: usize) -> &str {
        self.line.split(' ').nth(index).unwrap_or_default()
    }

    pub(super) fn get(&self, wanted: &str) -> Option<&str> {
        self.headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }

    pub(super) fn remove(&mut self, unwanted: &str) {
        self.headers.retain(|(name, _)| name != unwanted);
    }

    pub(super) fn length(&self) -> Option<u64> {
        self.get("content-length")?.parse().ok()
    }

    /// Reads the body. If it comes in chunks, the head gets its length.
    pub(super) async fn read_body(&mut self, stream: &mut HttpStream) -> io::Result<Vec<u8>> {
        let mut body = vec![0; self.length().unwrap_or(0) as usize];
        stream.read_exact(&mut body).await?;
        while self.get("transfer-encoding").is_some() {
            let length = usize::from_str_radix(&read_line(stream).await?, 16).map_err(io::Error::other)?;
            let start = body.len();
            body.resize(start + length, 0);
            stream.read_exact(&mut body[start..]).await?;
            read_line(stream).await?;
            if length == 0 {
                self.remove("transfer-encoding");
                self.headers.push(("content-length".to_owned(), body.len().to_string()));
            }
        }
        Ok(body)
    }

    pub(super) async fn write(&self, stream: &mut HttpStream, body: &[u8]) -> io::Result<()> {
        let mut message = Vec::with_capacity(1024 + body.len());
        message.extend_from_slice(self.line.as_bytes());
        for part in self.headers.iter().flat_map(|(name, value)| ["\r\n", name, ": ", value]).chain(["\r\n\r\n"]) {
            message.extend_from_slice(part.as_bytes());
        }
        message.extend_from_slice(body);
        stream.write_all(&message).await
    }
}

async fn read_line(stream: &mut HttpStream) -> io::Result<String> {
    let mut line = String::new();
    if stream.read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    line.truncate(line.trim_end().len());
    Ok(line)
}

pub(super) fn buffered(stream: TcpStream) -> io::Result<HttpStream> {
    stream.set_nodelay(true)?;
    Ok(BufReader::with_capacity(64 << 10, stream))
}

/// Listens on a free port, and runs `serve` for each connection until the handle is dropped.
pub(super) fn listen<F>(serve: impl Fn(HttpStream) -> F + Send + 'static) -> (SocketAddr, AbortOnDropHandle<()>)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let listener = socket.listen(4096).expect("listens");
    let address = listener.local_addr().expect("an address");
    let task = tokio::spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            if let Ok(stream) = listener.accept().await.and_then(|(stream, _)| buffered(stream)) {
                connections.spawn(serve(stream));
            }
            while connections.try_join_next().is_some() {}
        }
    });
    (address, AbortOnDropHandle::new(task))
}
