//! [`UploadWriter`]: an [`Upload`] with the writing trait of tokio.

use super::Upload;
use super::guard::UploadGuard;
use crate::error::{Error, ErrorKind, Result};
use bytes::BytesMut;
use futures::future::BoxFuture;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;
use tokio_util::sync::ReusableBoxFuture;
use torchfs_protocol::meta::Attr;

/// Bytes that are given to the upload at a time, however small the caller's buffers are.
const BUFFER_BYTES: usize = 1024 * 1024;

/// Writes an [`Upload`]. `shutdown` commits it, and a drop before that [loses it](Upload). A cancelled call loses no bytes.
#[derive(Debug)]
#[must_use = "only a commit stores it"]
pub struct UploadWriter {
    buffer: BytesMut,
    state: UploadStage,
    guard: UploadGuard,
}

#[derive(Debug)]
enum UploadStage {
    Idle(Box<Upload>),
    Writing(ReusableBoxFuture<'static, Result<Box<Upload>>>),
    Committing(ReusableBoxFuture<'static, Result<Attr>>),
    Ended(Result<Attr>),
}

impl Upload {
    /// A writer that appends to the content.
    ///
    /// ```
    /// use tokio::io::AsyncWriteExt;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// let mut writer = client.upload("/model", Default::default()).await?.writer();
    /// writer.write_all(b"weights").await?;
    /// writer.shutdown().await?; // Commits.
    /// # assert_eq!(client.read_file("/model").await?, "weights");
    /// # Ok(())
    /// # }
    /// ```
    pub fn writer(mut self) -> UploadWriter {
        let guard = std::mem::take(&mut self.guard);
        UploadWriter { guard, buffer: BytesMut::new(), state: UploadStage::Idle(Box::new(self)) }
    }
}

fn committed() -> Error {
    Error::new(ErrorKind::InvalidInput, "the upload is committed already")
}

impl UploadWriter {
    /// As `shutdown`, with the result of [`Upload::commit`]. A further call waits for the same result.
    pub fn commit(&mut self) -> BoxFuture<'_, Result<Attr>> {
        Box::pin(std::future::poll_fn(|context| self.poll_commit(context)))
    }

    /// As [`Upload::abort`].
    pub fn abort(mut self) {
        self.guard.disarm();
    }

    /// Takes as many bytes as the buffer has room for.
    pub(crate) fn fill(&mut self, data: &[u8]) -> Result<usize> {
        match &self.state {
            UploadStage::Idle(_) | UploadStage::Writing(_) => {}
            UploadStage::Ended(Err(error)) => return Err(error.clone()),
            UploadStage::Committing(_) | UploadStage::Ended(Ok(_)) => return Err(committed()),
        }
        let data = &data[..data.len().min(BUFFER_BYTES - self.buffer.len())];
        self.guard.note_write();
        self.buffer.extend_from_slice(data);
        Ok(data.len())
    }

    /// Gives the upload to its next stage, if it is idle.
    fn begin(&mut self, next: impl FnOnce(Box<Upload>) -> UploadStage) {
        self.state = match std::mem::replace(&mut self.state, UploadStage::Ended(Err(committed()))) {
            UploadStage::Idle(upload) => next(upload),
            other => other,
        };
    }

    /// Waits until the upload has the buffer, and nothing is in progress.
    fn poll_idle(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        loop {
            match &mut self.state {
                UploadStage::Idle(_) if self.buffer.is_empty() => return Poll::Ready(Ok(())),
                UploadStage::Idle(_) => {
                    let data = self.buffer.split().freeze();
                    let write = async move |mut upload: Box<Upload>| upload.write(data).await.map(|()| upload);
                    self.begin(|upload| UploadStage::Writing(ReusableBoxFuture::new(write(upload))));
                }
                UploadStage::Writing(write) => {
                    let written = ready!(write.poll(context));
                    self.state = written.map_or_else(|error| UploadStage::Ended(Err(error)), UploadStage::Idle);
                }
                UploadStage::Committing(commit) => self.state = UploadStage::Ended(ready!(commit.poll(context))),
                UploadStage::Ended(outcome) => {
                    return Poll::Ready(outcome.clone().map(drop).inspect_err(|_| self.guard.note_failure()));
                }
            }
        }
    }

    fn poll_commit(&mut self, context: &mut Context<'_>) -> Poll<Result<Attr>> {
        loop {
            ready!(self.poll_idle(context)).inspect_err(|_| self.guard.disarm())?;
            if let UploadStage::Ended(outcome) = &self.state {
                self.guard.disarm();
                return Poll::Ready(outcome.clone());
            }
            self.begin(|upload| UploadStage::Committing(ReusableBoxFuture::new(upload.commit())));
        }
    }
}

impl AsyncWrite for UploadWriter {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if self.buffer.len() >= BUFFER_BYTES {
            ready!(self.poll_idle(context))?;
        }
        Poll::Ready(Ok(self.fill(data)?))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_idle(context).map_err(io::Error::from)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_commit(context).map_ok(drop).map_err(io::Error::from)
    }
}
