//! A writer that finds the staging disk full waits while staged bytes of any file can be sent to the cluster. It fails
//! only when other data fills the disk. While the disk is disabled, the same holds for the memory.

use super::File;
use super::shared::{BackgroundUploads, SharedFile};
use crate::cache::Cache;
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::writing::staging::{Block, ROOM_BYTES_MIN};
use std::sync::Arc;
use std::time::Duration;
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// How long a writer waits before it tries again.
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// How often a writer tries again although it has found nothing to free: other writes may be on their way to the disk.
const IDLE_RETRIES_MAX: u32 = 12;

/// Less than this of a file is not sent early. Tiny stripes would make the file slow to read.
const EARLY_UPLOAD_BYTES_MIN: u64 = 256 * 1024;

/// Bytes of a file in the place that is full.
#[derive(Default)]
struct StagedBytes {
    /// Those that are being sent.
    sending: u64,
    /// Those that could be sent.
    idle: u64,
}

impl SharedFile {
    fn staged_bytes(&self, is_full: impl Fn(&Block) -> bool) -> StagedBytes {
        let (state, mut bytes) = (self.state(), StagedBytes::default());
        let may_send = state.background_uploads == BackgroundUploads::Enabled;
        for piece in state.overlay.pieces() {
            match &piece.source {
                PieceSource::Sending { block, .. } if is_full(block) => bytes.sending += piece.len(),
                PieceSource::Staged { block, .. } if is_full(block) && may_send => bytes.idle += piece.len(),
                _ => {}
            }
        }
        bytes
    }
}

impl File {
    /// Frees space on the staging disk, or waits for it. Returns whether to try the write again. `idle_retries` counts the
    /// calls in a row that found nothing to free. Uploads have their own deadlines.
    pub(super) async fn wait_for_staging_room(&self, idle_retries: &mut u32) -> bool {
        let (files, is_memory) = (self.client.open_files().all(), self.stages_in_memory());
        // A few bytes that were not overwritten keep their whole block.
        let bytes_min = if is_memory { 1 } else { EARLY_UPLOAD_BYTES_MIN };
        let staged: Vec<StagedBytes> =
            files.iter().map(|file| file.staged_bytes(|block| block.is_memory() == is_memory)).collect();
        let largest = files.iter().zip(&staged).max_by_key(|(_, staged)| staged.idle);
        if staged.iter().any(|staged| staged.sending > 0) {
            *idle_retries = 0;
        } else if let Some((file, _)) = largest.filter(|(_, staged)| staged.idle >= bytes_min)
            && self.send_early(file).await
        {
            *idle_retries = 0;
        } else {
            *idle_retries += 1;
        }
        drop(files);
        if *idle_retries <= IDLE_RETRIES_MAX {
            waiting_for(WaitCause::Storage, tokio::time::sleep(RETRY_PAUSE)).await;
            return true;
        }
        let Some(cache) = self.client.inner.cache.clone().filter(|_| !is_memory) else { return false };
        let health = cache.disk_health().clone();
        health.run(move || Ok(Cache::free_disk_of_pins(&cache, ROOM_BYTES_MIN))).await.unwrap_or(false)
    }

    /// Sends staged bytes of a file, although they are less than a stripe or not adjacent. Returns whether it does.
    async fn send_early(&self, file: &Arc<SharedFile>) -> bool {
        let Ok(profile) = file.profile() else { return false };
        let Some(permit) = self.client.upload_permit(profile.stripe_bytes_max()).await else { return false };
        let mut state = file.state();
        if state.background_uploads == BackgroundUploads::Paused {
            return false;
        }
        let (upload, mut room, mut pieces) = (state.next_upload(), profile.stripe_bytes_max(), Vec::new());
        for FilePiece { range, source } in state.overlay.pieces() {
            if room > 0 && matches!(source, PieceSource::Staged { .. }) {
                let bytes = room.min(range.end - range.start);
                pieces.extend(state.overlay.start_sending(range.start..range.start + bytes, upload));
                room -= bytes;
            }
        }
        state.release_shared_block();
        if !pieces.is_empty() {
            self.client.start_upload(file, &mut state, (profile, upload, pieces), permit);
        }
        true
    }
}
