//! Writing: data is staged locally, and full stripes are sent to the cluster in the background.

use super::File;
use super::shared::{BackgroundUploads, OpenFileState, SharedFile};
use crate::client::writing::UPLOAD_UNIT_BYTES;
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::writing::sequential::BlockPart;
use crate::client::writing::staging::{FILE_MEMORY_BYTES_MAX, PreferredStorage};
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Profile, Stripe, StripeShape};
use crate::stripe::StripeIo;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::waits::WaitCause;

/// Writes are staged in pieces of at most this size, so that the space of a long write is released gradually.
const PIECE_BYTES_MAX: usize = 4 * 1024 * 1024;

impl File {
    pub(super) async fn stage(&self, mut offset: u64, mut data: Bytes, prefer: PreferredStorage) -> Result<()> {
        while !data.is_empty() {
            // This sends data of earlier writes. If the write is cancelled while it waits here, nothing of this piece
            // is staged.
            let before = self.open.state().last_written;
            self.send_full_stripes(before).await;
            let piece = data.split_to(data.len().min(PIECE_BYTES_MAX));
            let len = piece.len();
            let (mut idle_retries, mut has_left_disk) = (0, false);
            while let Err(error) = self.stage_piece(offset, piece.clone(), prefer).await {
                let may_succeed = match error.kind() {
                    ErrorKind::NoSpace => Box::pin(self.wait_for_staging_room(&mut idle_retries)).await,
                    _ => self.stages_in_memory() && !std::mem::replace(&mut has_left_disk, true),
                };
                if !may_succeed {
                    return Err(error);
                }
            }
            offset += len as u64;
        }
        Ok(())
    }

    /// Whether the staging disk is disabled.
    pub(super) fn stages_in_memory(&self) -> bool {
        self.client.inner.writing.staging.health.is_disabled()
    }

    async fn stage_piece(&self, offset: u64, piece: Bytes, prefer: PreferredStorage) -> Result<()> {
        let len = piece.len();
        let uploads = {
            let state = self.open.state();
            state.is_sequential(offset, len).then(|| state.sequential.uploads.clone())
        };
        if let Some(uploads) = uploads
            && let Some(parts) = uploads.wait_for(|| self.reserve_sequential(offset, len)).await
        {
            return self.fill_parts(offset, &piece, parts);
        }
        let (block, at) = self.open.state().reserve(&self.client.inner.writing.staging, len, prefer)?;
        if block.is_memory() {
            block.write(at, &piece)?;
        } else {
            let block = block.clone();
            self.client.inner.writing.staging.health.run(move || block.write(at, &piece)).await?;
        }
        self.open.state().record_write(offset, len, block, at);
        Ok(())
    }

    fn reserve_sequential(&self, offset: u64, len: usize) -> Option<Vec<BlockPart>> {
        let mut state = self.open.state();
        let run = offset.checked_sub(1).and_then(|before| state.overlay.staged_run(before));
        state.sequential.reserve(&self.client.inner.writing.staging, run.map_or(0, |run| offset - run.start), len)
    }

    /// Copies a write to its parts in memory. Readers and commits see all of it or nothing.
    fn fill_parts(&self, mut offset: u64, mut data: &[u8], parts: Vec<BlockPart>) -> Result<()> {
        for BlockPart { block, range } in &parts {
            block.write(range.start, &data[..range.len()])?;
            data = &data[range.len()..];
        }
        let mut state = self.open.state();
        let start = offset;
        for BlockPart { block, range } in parts {
            state.record_write(offset, range.len(), block, range.start);
            offset += range.len() as u64;
        }
        state.last_written = start;
        Ok(())
    }

    /// Stages bytes on this thread, without sending anything to the cluster.
    pub(super) fn stage_now(&self, offset: u64, data: &[u8]) -> Result<()> {
        if data.is_empty() {
            return Ok(());
        }
        let is_sequential = self.open.state().is_sequential(offset, data.len());
        if is_sequential && let Some(parts) = self.reserve_sequential(offset, data.len()) {
            return self.fill_parts(offset, data, parts);
        }
        let write = || {
            let staging = &self.client.inner.writing.staging;
            let (block, at) = self.open.state().reserve(staging, data.len(), PreferredStorage::Disk)?;
            block.write(at, data).map(|()| (block, at))
        };
        let (block, at) = write().or_else(|error| if self.stages_in_memory() { write() } else { Err(error) })?;
        self.open.state().record_write(offset, data.len(), block, at);
        Ok(())
    }

    /// Sends full stripes around `at` in the background. Waits while too many stripes are in flight, which slows down a
    /// writer that is faster than the cluster. The next commit reports failures.
    async fn send_full_stripes(&self, at: u64) {
        // No stripe is smaller than one full shard, so most writes need no erasure code.
        while self.open.state().full_stripe(at, SHARD_BYTES_MAX as u64).is_some() {
            self.refresh_profile().await;
            let Ok(profile) = self.open.profile() else { return };
            if self.open.state().full_stripe(at, profile.stripe_bytes_max()).is_none() {
                return;
            }
            let window_bytes = self.client.stripes().upload_window_bytes(profile);
            let stripe_bytes = profile.stripe_bytes_max();
            // One more stripe is filled meanwhile.
            self.client.inner.writing.staging.grow_sequential_memory(window_bytes + stripe_bytes);
            self.client.grow_upload_limit(profile);
            let Some(permit) = self.client.upload_permit(stripe_bytes).await else { return };
            let mut state = self.open.state();
            let Some(range) = state.full_stripe(at, profile.stripe_bytes_max()) else { return };
            let upload = state.next_upload();
            let pieces = state.overlay.start_sending(range, upload);
            self.client.start_upload(&self.open, &mut state, (profile, upload, pieces), permit);
        }
    }
}

/// A stripe that is being sent in the background.
struct StripeUpload {
    open: Weak<SharedFile>,
    stripes: StripeIo,
    retry_timeout: RetryTimeout,
    profile: Profile,
    upload: u64,
    pieces: Vec<FilePiece>,
}

impl StripeUpload {
    async fn run(self) {
        let store = || store(&self.stripes, self.profile, &self.pieces);
        let stored = self.retry_timeout.repeat(WaitCause::Storage, store).await;
        let Some(open) = self.open.upgrade() else { return };
        let mut state = open.state();
        match stored {
            Ok(stripe) => {
                state.overlay.finish_sending(self.upload, &self.pieces, &Arc::new(stripe), Some(&self.stripes))
            }
            Err(_) => {
                // The bytes are still staged. The next commit sends them again and reports the failure if it persists.
                state.overlay.stop_sending(|upload| upload == self.upload);
                state.background_uploads = BackgroundUploads::Paused;
                // The cluster may be full, which the next write must find out.
                state.credit = None;
            }
        }
    }
}

/// Stores pieces contiguously in one stripe.
pub(in crate::client) fn store<'a>(
    stripes: &'a StripeIo,
    profile: Profile,
    pieces: &'a [FilePiece],
) -> BoxFuture<'a, Result<Stripe>> {
    Box::pin(async move {
        let shape = StripeShape::for_content(profile, pieces.iter().map(FilePiece::len).sum());
        let shard_bytes = u64::from(shape.shard_bytes);
        // Blocks that are whole shards are sent as they are. The pieces between them are copied.
        let (mut buffers, mut copy_from, mut at) = (Vec::new(), 0, 0);
        for (index, piece) in pieces.iter().enumerate() {
            if piece.len() == shard_bytes
                && at % shard_bytes == 0
                && let PieceSource::Staged { block, .. } | PieceSource::Sending { block, .. } = &piece.source
                && block.len() as u64 == shard_bytes
                && let Some(shard) = block.share()
            {
                buffers.extend([gather(stripes, &pieces[copy_from..index]).await?, shard]);
                copy_from = index + 1;
            }
            at += piece.len();
        }
        buffers.push(gather(stripes, &pieces[copy_from..]).await?);
        stripes.write_pieces(shape, buffers).await
    })
}

/// The concatenated bytes of pieces.
/// Fails if staged bytes cannot be read, or bytes that were already sent cannot be fetched.
pub(in crate::client) fn gather<'a>(stripes: &'a StripeIo, pieces: &'a [FilePiece]) -> BoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let total: u64 = pieces.iter().map(FilePiece::len).sum();
        let mut out = BytesMut::with_capacity(total as usize);
        let mut staged: Vec<FilePiece> = Vec::new();
        for piece in pieces {
            match &piece.source {
                PieceSource::Staged { .. } | PieceSource::Sending { .. } => staged.push(piece.clone()),
                PieceSource::Sent { stripe, at, .. } => {
                    out = append_staged(out, std::mem::take(&mut staged)).await?;
                    out.extend_from_slice(&stripes.read(stripe, *at..*at + piece.len() as u32).await?);
                }
                PieceSource::Hole { .. } => {
                    return Err(Error::new(ErrorKind::InvalidInput, "a hole has no bytes to store"));
                }
            }
        }
        Ok(append_staged(out, staged).await?.freeze())
    })
}

async fn append_staged(mut out: BytesMut, pieces: Vec<FilePiece>) -> Result<BytesMut> {
    let is_quick = is_in_memory(&pieces) && pieces.iter().map(FilePiece::len).sum::<u64>() <= FILE_MEMORY_BYTES_MAX;
    let append = move || {
        for piece in &pieces {
            if let PieceSource::Staged { block, at } | PieceSource::Sending { block, at, .. } = &piece.source {
                let start = out.len();
                out.resize(start + piece.len() as usize, 0);
                block.read(*at as usize, &mut out[start..])?;
            }
        }
        Ok(out)
    };
    if is_quick { append() } else { blocking(append).await }
}

/// Whether no piece is in the staging file.
fn is_in_memory(pieces: &[FilePiece]) -> bool {
    pieces.iter().all(|piece| match &piece.source {
        PieceSource::Staged { block, .. } | PieceSource::Sending { block, .. } => block.is_memory(),
        PieceSource::Sent { .. } | PieceSource::Hole { .. } => true,
    })
}

impl crate::client::Client {
    /// Sends pieces of a file in the background, as one stripe. They have the number `upload`. Drops `permits` afterwards.
    pub(super) fn start_upload(
        &self,
        file: &Arc<SharedFile>,
        state: &mut OpenFileState,
        (profile, upload, pieces): (Profile, u64, Vec<FilePiece>),
        permits: impl Send + 'static,
    ) {
        let (open, stripes, retry_timeout) =
            (Arc::downgrade(file), self.stripes().with_new_owner(), self.inner.retry_timeout.clone());
        let from_memory = is_in_memory(&pieces).then(|| state.sequential.uploads.begin());
        let stripe_upload = StripeUpload { open, stripes, retry_timeout, profile, upload, pieces };
        while state.tasks.try_join_next().is_some() {}
        state.tasks.spawn(async move {
            stripe_upload.run().await;
            drop((permits, from_memory));
        });
    }

    /// Lets the uploads of all files grow with the window of writes.
    pub(in crate::client) fn grow_upload_limit(&self, profile: Profile) {
        self.inner.writing.uploads.grow_to((self.stripes().upload_window_bytes(profile) / UPLOAD_UNIT_BYTES) as usize);
    }

    /// Permission to hold a stripe of `bytes` bytes in memory during its upload.
    pub(in crate::client) async fn upload_permit(&self, bytes: u64) -> Option<tokio::sync::OwnedSemaphorePermit> {
        let units = bytes.div_ceil(UPLOAD_UNIT_BYTES).clamp(1, self.inner.writing.stripe_units_max);
        self.inner.writing.uploads.acquire(units as u32).await
    }
}
