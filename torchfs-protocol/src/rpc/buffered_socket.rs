//! [`BufferedSocket`]: reads a socket through a buffer that exists only while it has bytes.
//!
//! The TLS library reads 4 KiB at a time, and the buffer saves most system calls. Idle connections and unfinished
//! handshakes take no memory for it. Messages of a handshake are short, so that unfinished ones take little memory in
//! the library either.

use super::Socket;
use crate::buffer_pool;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// Maximum number of bytes that are read at once.
const READ_BYTES: usize = 128 * 1024;

/// Maximum number of bytes that a peer sends until the end of the handshakes. The messages of both ends have about 2 KiB.
const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;

/// The stream below TLS.
#[derive(Debug)]
pub(super) struct BufferedSocket {
    socket: Box<dyn Socket>,
    received: Vec<u8>,
    /// The number of received bytes that were passed on.
    used: usize,
    /// The number of bytes that may still arrive.
    allowed: usize,
}

impl BufferedSocket {
    pub(super) fn new(socket: Box<dyn Socket>) -> Self {
        BufferedSocket { socket, received: Vec::new(), used: 0, allowed: HANDSHAKE_BYTES_MAX }
    }

    /// Ends the limit for the bytes of the handshakes.
    pub(super) fn end_handshake(&mut self) {
        self.allowed = usize::MAX;
    }

    /// Returns the socket. Bytes in the buffer are lost.
    pub(super) fn into_socket(self) -> Box<dyn Socket> {
        self.socket
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, target: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.received.is_empty() {
            let mut received = buffer_pool::take(READ_BYTES);
            let read = poll_read_buf(Pin::new(&mut this.socket), cx, &mut received);
            if received.is_empty() {
                buffer_pool::release(received);
                ready!(read)?;
                return Poll::Ready(Ok(()));
            }
            if received.len() > this.allowed {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the handshake is too long")));
            }
            if this.allowed < usize::MAX {
                this.allowed -= received.len();
            }
            this.received = received;
        }
        let left = &this.received[this.used..];
        let bytes = left.len().min(target.remaining());
        target.put_slice(&left[..bytes]);
        this.used += bytes;
        if this.used == this.received.len() {
            this.used = 0;
            buffer_pool::release(std::mem::take(&mut this.received));
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    async fn pair() -> (BufferedSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let peer = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connects");
        (BufferedSocket::new(Box::new(listener.accept().await.expect("accepts").0)), peer)
    }

    #[tokio::test]
    async fn only_handshakes_are_short() {
        for is_handshake in [true, false] {
            let (mut socket, mut peer) = pair().await;
            if !is_handshake {
                socket.end_handshake();
            }
            peer.write_all(&[7; HANDSHAKE_BYTES_MAX + 1]).await.expect("fits into the buffers of the kernel");
            let read = socket.read_exact(&mut [0; HANDSHAKE_BYTES_MAX + 1]).await;
            assert_eq!(read.is_err(), is_handshake);
        }
    }

    #[tokio::test]
    async fn only_unread_bytes_take_memory() {
        let (mut socket, mut peer) = pair().await;
        for _ in 0..3 {
            peer.write_all(b"message").await.expect("writes");
            let mut start = [0; 3];
            socket.read_exact(&mut start).await.expect("reads");
            assert_eq!(&start, b"mes");
            let mut rest = [0; 4];
            socket.read_exact(&mut rest).await.expect("reads");
            assert_eq!((&rest, socket.received.capacity()), (b"sage", 0));
        }
        drop(peer);
        assert_eq!(socket.read(&mut [0; 8]).await.expect("ends"), 0);
    }
}
