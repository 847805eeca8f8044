//! [`CountingBucket`]: MinIO behind a relay that counts the bytes of objects.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use torchfs_objects::testing::TestServer;

pub const URL: &str = "s3://bucket";

pub struct CountingBucket {
    server: TestServer,
    address: SocketAddr,
    sent_bytes: Arc<AtomicU64>,
    /// It owns the tasks of the relay.
    _runtime: Runtime,
}

impl CountingBucket {
    pub fn start() -> Self {
        let runtime = Runtime::new().expect("a runtime");
        let server = runtime.block_on(TestServer::minio());
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("listens");
        let address = listener.local_addr().expect("has an address");
        let sent_bytes = Arc::<AtomicU64>::default();
        let (upstream, counter) = (server.address(), sent_bytes.clone());
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(relay(client, upstream, counter.clone()));
            }
        });
        CountingBucket { server, address, sent_bytes, _runtime: runtime }
    }

    pub fn variables(&self) -> Vec<(String, String)> {
        self.server.variables(self.address)
    }

    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes.load(Relaxed)
    }
}

/// Counts neither listings, whose requests have a query, nor the heads of responses.
async fn relay(mut client: TcpStream, upstream: SocketAddr, sent_bytes: Arc<AtomicU64>) -> std::io::Result<()> {
    let mut server = TcpStream::connect(upstream).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let mut request = vec![0; 64 << 10];
    let mut response = vec![0; 256 << 10];
    let mut is_object = false;
    loop {
        tokio::select! {
            length = client.read(&mut request) => {
                let piece @ [_, ..] = &request[..length?] else { return Ok(()) };
                is_object = piece.starts_with(b"GET ") && !piece.contains(&b'?');
                server.write_all(piece).await?;
            }
            length = server.read(&mut response) => {
                let piece @ [_, ..] = &response[..length?] else { return Ok(()) };
                let head_end = || piece.windows(4).position(|bytes| bytes == b"\r\n\r\n").map_or(piece.len(), |at| at + 4);
                let head_bytes = if piece.starts_with(b"HTTP/1.1 ") { head_end() } else { 0 };
                if is_object {
                    sent_bytes.fetch_add((piece.len() - head_bytes) as u64, Relaxed);
                }
                client.write_all(piece).await?;
            }
        }
    }
}
