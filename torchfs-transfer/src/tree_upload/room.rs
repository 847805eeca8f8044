//! Compares each file with the space for it before it is sent. The copy stops at the first that does not fit.
//!
//! One answer of metadata serves many files. Only near a quota does a file wait until those before it are committed.

use super::TreeUpload;
use crate::walk::{EntryContent, SourceEntry, WalkEvent};
use torchfs_core::client::bulk::{ROOM_CHECK_BYTES_MIN, RoomNeed, STORAGE_CHECK_BYTES_MIN, check_room, replaced_bytes};
use torchfs_core::{Context, ErrorKind, InodeId, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// What a copy knows about its space.
#[derive(Debug)]
pub(super) struct TreeRoom {
    /// The directory that is asked for files whose own does not exist yet.
    target: InodeId,
    /// Bytes that may be admitted without a question.
    credit_bytes: u64,
    /// Bytes that were admitted, and may be missing in an answer.
    pending_bytes: u64,
}

impl TreeRoom {
    pub(super) fn new(target: InodeId) -> Self {
        TreeRoom { target, credit_bytes: PACK_BYTES_MAX, pending_bytes: 0 }
    }

    pub(super) fn note_committed(&mut self, bytes: u64) {
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
    }
}

impl TreeUpload<'_> {
    /// Fails with `NoSpace` if this is a file that does not fit. All files before it are then committed.
    pub(super) async fn admit(&mut self, found: &WalkEvent) -> Result<()> {
        let WalkEvent::Entry(entry) = found else { return Ok(()) };
        let bytes = match &entry.what {
            EntryContent::Content(content) => content.data_bytes(),
            EntryContent::Memory(data) => data.len() as u64,
            _ => return Ok(()),
        };
        // A large file may be below another quota, or too large for the cluster.
        self.room.credit_bytes = match self.room.credit_bytes.checked_sub(bytes) {
            Some(rest) if bytes < STORAGE_CHECK_BYTES_MIN => rest,
            _ => Box::pin(self.ask_for_room(entry, bytes)).await?,
        };
        self.room.pending_bytes += bytes;
        Ok(())
    }

    /// Returns the new credit.
    async fn ask_for_room(&mut self, entry: &SourceEntry, bytes: u64) -> Result<u64> {
        let directory = self.ops.known(entry.parent).unwrap_or(self.room.target);
        let need = RoomNeed { directory, profile: self.profile, bytes, unsent_bytes: bytes, replaced_bytes: 0 };
        match check_room(self.client, RoomNeed { bytes: bytes + self.room.pending_bytes, ..need }).await {
            Err(error) if error.kind() == ErrorKind::NoSpace => {}
            rest => return rest,
        }
        self.finish_begun().await?;
        self.room.pending_bytes = 0;
        // The directory has failed, which the file will report.
        let Some(directory) = self.ops.known(entry.parent) else { return Ok(0) };
        let replaced = self.client.namespace().lookup(directory, entry.name.clone()).await.if_found()?;
        let need = RoomNeed { directory, replaced_bytes: replaced_bytes(replaced.as_ref()), ..need };
        let rest = check_room(self.client, need).await.context(|| entry.path.display())?;
        // The next files probably replace others too. They must not wait for each other one by one.
        Ok(if replaced.is_some() { ROOM_CHECK_BYTES_MIN } else { rest })
    }
}
