//! [`FrameStream`]: receives requests and sends answers on one connection. Every transfer has a deadline.

use bytes::Bytes;
use std::io::{self, IoSlice};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::settings::SHARD_BYTES_MAX;

/// How long the peer may take to send a request that it has begun, or to make room for more of an answer.
const STALL_DEADLINE: Duration = Duration::from_secs(60);

/// The kernel's memory for a large send buffer, which needs fewer wake-ups for an answer. It may grant less.
pub const SEND_BUFFER_BYTES: usize = 8 << 20;

/// The agent's end of a connection.
#[derive(Debug)]
pub struct FrameStream {
    socket: BufReader<UnixStream>,
}

async fn in_time<T>(transfer: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(STALL_DEADLINE, transfer).await?
}

impl FrameStream {
    pub fn new(socket: UnixStream) -> Self {
        FrameStream { socket: BufReader::new(socket) }
    }

    pub fn enlarge_send_buffer(&self) {
        // The kernel doubles the number. If it refuses, the default size works too.
        rustix::net::sockopt::set_socket_send_buffer_size(self.socket.get_ref(), SEND_BUFFER_BYTES / 2).ok();
    }

    /// Waits for the next request, and returns the lengths of its header and payload. `None` at the end.
    ///
    /// After `closing`, only requests that were sent already arrive. Sending another fails, so the peer knows that it
    /// may send it to the next agent.
    pub async fn next_lengths(&mut self, closing: &CancellationToken) -> io::Result<Option<(usize, usize)>> {
        if closing.run_until_cancelled(self.socket.fill_buf()).await.transpose()?.is_none() {
            rustix::net::shutdown(self.socket.get_ref(), rustix::net::Shutdown::Read)?;
        }
        if self.socket.fill_buf().await?.is_empty() {
            return Ok(None);
        }
        let both = in_time(self.socket.read_u64_le()).await?;
        Ok(Some((both as u32 as usize, (both >> 32) as usize)))
    }

    pub async fn receive(&mut self, len: usize) -> io::Result<Bytes> {
        // A smaller payload could get a pooled buffer of twice its size, which no upload would count.
        let is_shard = len == SHARD_BYTES_MAX;
        let mut bytes = if is_shard { buffer_pool::take(len) } else { Vec::with_capacity(len) };
        let mut rest = (&mut self.socket).take(len as u64);
        let fill = async {
            while bytes.len() < len {
                if rest.read_buf(&mut bytes).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Ok(())
        };
        in_time(fill).await?;
        Ok(if is_shard { buffer_pool::share(bytes) } else { bytes.into() })
    }

    /// Sends an answer without a payload.
    pub async fn answer(&mut self, header: String) -> io::Result<()> {
        let mut pieces = vec![Bytes::from_static(&[0; 8])];
        pieces.extend(header_pieces(header));
        self.send(&pieces).await
    }

    /// Sends bytes without copying them first.
    pub async fn send(&mut self, pieces: &[Bytes]) -> io::Result<()> {
        let mut slices: Vec<_> = pieces.iter().filter(|piece| !piece.is_empty()).map(|it| IoSlice::new(it)).collect();
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            match in_time(self.socket.write_vectored(rest)).await? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                sent => IoSlice::advance_slices(&mut rest, sent),
            }
        }
        Ok(())
    }
}

/// The end of an answer.
pub fn header_pieces(header: String) -> [Bytes; 2] {
    [Bytes::copy_from_slice(&(header.len() as u32).to_le_bytes()), header.into()]
}
