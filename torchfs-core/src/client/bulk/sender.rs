//! [`StripeSender`]: stores the successive stripes of one file in the background.

use super::WrittenContent;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Profile, StripeShape};
use bytes::Bytes;
use tokio::task::JoinSet;
use torchfs_protocol::waits::WaitCause;

/// Content of unknown length on its way to storage nodes. The caller limits the stripes in flight. Dropping it cancels them.
#[derive(Debug)]
pub struct StripeSender {
    client: Client,
    profile: Profile,
    sent_bytes: u64,
    sending: JoinSet<Result<WrittenContent>>,
    /// The stripes whose end [`StripeSender::wait`] has seen.
    pub written: WrittenContent,
}

impl StripeSender {
    /// Begins an empty content.
    pub fn new(client: &Client, profile: Profile) -> Self {
        let (sent_bytes, sending, written) = Default::default();
        StripeSender { client: client.clone(), profile, sent_bytes, sending, written }
    }

    /// Length of all stripes that were begun.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Begins to store the next bytes as one stripe. Drops `permit` when that has ended.
    pub fn send(&mut self, pieces: Vec<Bytes>, permit: impl Send + 'static) {
        let (client, offset, len) =
            (self.client.clone(), self.sent_bytes, pieces.iter().map(Bytes::len).sum::<usize>());
        let shape = StripeShape::for_content(self.profile, len as u64);
        self.sent_bytes += len as u64;
        self.sending.spawn(async move {
            let write = || client.stripes().write_pieces(shape, pieces.clone());
            let stripe = client.inner.retry_timeout.repeat(WaitCause::Storage, write).await?;
            drop(permit);
            Ok(WrittenContent::in_stripes(vec![stripe], offset))
        });
    }

    /// Waits until at most `stripes_max` stripes are in flight.
    /// Fails with the first error of a stripe. The content then lacks that stripe for good.
    pub async fn wait(&mut self, stripes_max: usize) -> Result<()> {
        loop {
            let is_full = self.sending.len() > stripes_max;
            let sent = if is_full { self.sending.join_next().await } else { self.sending.try_join_next() };
            let Some(sent) = sent else { return Ok(()) };
            self.written.extend(sent.map_err(|error| Error::caused(ErrorKind::Cancelled, "store a stripe", error))??);
        }
    }
}
