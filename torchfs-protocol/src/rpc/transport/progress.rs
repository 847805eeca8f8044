//! [`ConnectionProgress`]: when bytes last moved on a connection. It tells a slow peer from a dead one.
//!
//! Received bytes count. Sent bytes count only after the socket was full, because it accepts the first ones also for a
//! peer that hangs.

use crate::metrics::InstanceCounter;
use parking_lot::Mutex;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep_until};

/// Fewer bytes than this are no progress. Otherwise short answers to other requests would keep a request waiting.
const STEP_BYTES: u64 = 16 * 1024;

/// The time of the last progress. Clones share it.
#[derive(Clone, Debug, Default)]
pub(in crate::rpc) struct ConnectionProgress {
    last: Arc<Mutex<Option<Instant>>>,
    received_bytes: Option<Arc<InstanceCounter>>,
}

impl ConnectionProgress {
    /// Also adds all received bytes to a counter.
    pub(in crate::rpc) fn counting(received_bytes: Arc<InstanceCounter>) -> Self {
        ConnectionProgress { last: Arc::default(), received_bytes: Some(received_bytes) }
    }

    /// That of another connection, with the same counter.
    pub(in crate::rpc) fn sibling(&self) -> Self {
        ConnectionProgress { last: Arc::default(), received_bytes: self.received_bytes.clone() }
    }

    pub(in crate::rpc) fn last(&self) -> Option<Instant> {
        *self.last.lock()
    }

    /// Records progress, such as a step of the handshake that the peer has answered.
    pub(in crate::rpc) fn note(&self) {
        *self.last.lock() = Some(Instant::now());
    }

    /// Returns when there was no progress for `silence`, counted from `since` at the earliest.
    pub(in crate::rpc) async fn silent_for(&self, silence: Duration, mut since: Instant) {
        loop {
            sleep_until(since + silence).await;
            match self.last() {
                Some(last) if last > since => since = last,
                _ => return,
            }
        }
    }

    /// Adds bytes to a total, and records whether they complete a step.
    fn add(&self, total_bytes: &mut u64, bytes: usize) {
        let steps = *total_bytes / STEP_BYTES;
        *total_bytes += bytes as u64;
        if *total_bytes / STEP_BYTES > steps {
            self.note();
        }
    }
}

/// A stream that records its progress.
#[derive(Debug)]
pub(super) struct ProgressStream<S> {
    stream: S,
    pub(super) progress: ConnectionProgress,
    received_bytes: u64,
    /// Bytes that were sent after the socket was full.
    drained_bytes: u64,
    /// Whether the socket was full since the last flush.
    was_full: bool,
}

impl<S> ProgressStream<S> {
    pub(super) fn new(stream: S) -> Self {
        let progress = ConnectionProgress::default();
        ProgressStream { stream, progress, received_bytes: 0, drained_bytes: 0, was_full: false }
    }

    /// How often received bytes were progress.
    pub(super) fn received_steps(&self) -> u64 {
        self.received_bytes / STEP_BYTES
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ProgressStream<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let (this, before) = (self.get_mut(), buffer.filled().len());
        let read = Pin::new(&mut this.stream).poll_read(cx, buffer);
        let bytes = buffer.filled().len() - before;
        this.progress.add(&mut this.received_bytes, bytes);
        if let Some(counter) = &this.progress.received_bytes {
            counter.add(bytes as u64);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ProgressStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        match written {
            Poll::Pending => this.was_full = true,
            Poll::Ready(Ok(bytes)) if this.was_full => this.progress.add(&mut this.drained_bytes, bytes),
            Poll::Ready(_) => {}
        }
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.was_full = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const SILENCE: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn sending_is_progress_only_while_the_peer_reads() {
        let (near, mut far) = tokio::io::duplex(64 << 10);
        let (mut stream, began) = (ProgressStream::new(near), Instant::now());
        let (progress, bytes) = (stream.progress.clone(), vec![0; 1 << 20]);
        let peer = async {
            assert_eq!(progress.last(), None, "the buffer of the socket took the first bytes");
            for _ in 0..10 {
                tokio::time::sleep(SILENCE / 2).await;
                far.read_exact(&mut vec![0; 32 << 10]).await.expect("reads");
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            _ = stream.write_all(&bytes) => panic!("the peer reads only a part"),
            () = peer => {}
            () = progress.silent_for(SILENCE, began) => assert_eq!(began.elapsed(), 5 * SILENCE + SILENCE),
        }
    }
}
