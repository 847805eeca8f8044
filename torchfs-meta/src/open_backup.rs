//! [`OpenBackup`]: the snapshot that an administrator is reading from this node.
//!
//! Each part is encoded from one view of the state when it is requested.

use crate::raft::{SnapshotEncoder, StateStore};
use crate::state::BackupHold;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::maintenance::BackupStep;
use torchfs_protocol::meta::{BackupPart, RestoredBackup, Timestamp};
use torchfs_protocol::security::AuthorityPem;
use torchfs_protocol::settings::META_DEADLINE;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The offset with which a client requests the first part.
pub(crate) const STREAM_START: u64 = u64::MAX;

/// The size of a stream before its last part.
const UNKNOWN_BYTES: u64 = u64::MAX;

/// Bytes of a backup in one answer.
const PART_BYTES: usize = 1 << 20;

/// A snapshot is deleted after this time without a request.
const EXPIRY: Duration = Duration::from_secs(600);

/// The same while it has a view, which keeps the store from freeing disk space.
const VIEW_EXPIRY: Duration = Duration::from_secs(120);

/// At most one snapshot. A new backup replaces it, unless it is being read.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenBackup(Arc<Mutex<Option<BackupTransfer>>>);

#[derive(Debug)]
struct BackupTransfer {
    id: u64,
    backup: RestoredBackup,
    /// Names the attempt that had begun when the state was copied.
    confirmation: Option<BackupStep>,
    encoder: SnapshotEncoder,
    /// The last part is kept with its offset, because its request may be repeated.
    part: Vec<u8>,
    part_offset: u64,
    last_read: Instant,
}

impl OpenBackup {
    /// Makes a snapshot for the first request of a transfer, and reads a part of it. `request` is the id of the transfer
    /// and the offset. Also returns the step that makes it the latest backup.
    /// Fails with `Stale` if this node does not have the part, and like [`OpenBackup::is_new`].
    pub(crate) async fn read(
        &self,
        state: Arc<StateStore>,
        authority: Option<AuthorityPem>,
        created: Timestamp,
        request: (u64, u64),
    ) -> Result<(BackupPart, Option<BackupStep>)> {
        let (id, offset) = request;
        // The blocking task owns the lock. If the client repeats its request, it gets the same snapshot.
        let mut slot = self.0.clone().lock_owned().await;
        let read = blocking(move || {
            if offset == STREAM_START && is_new(slot.as_ref(), id)? {
                // The old snapshot gives up its space first.
                *slot = None;
                *slot = Some(BackupTransfer::begin(&state, created, id)?);
            }
            let open = slot.as_mut().filter(|open| open.id == id).ok_or_else(unknown_part)?;
            let (bytes, total_bytes) = open.read(if offset == STREAM_START { 0 } else { offset })?;
            open.last_read = Instant::now();
            Ok((BackupPart { backup: open.backup, authority, total_bytes, bytes }, open.confirmation))
        });
        read.await
    }

    /// Whether a transfer needs a new snapshot.
    /// Fails with `Conflict` while another backup is being read. Two long backups would otherwise end each other again
    /// and again.
    pub(crate) async fn is_new(&self, id: u64) -> Result<bool> {
        is_new(self.0.lock().await.as_ref(), id)
    }

    /// Deletes the snapshot if it was read or given up long ago.
    pub(crate) fn expire(&self) {
        if let Ok(mut slot) = self.0.try_lock() {
            slot.take_if(|open| open.last_read.elapsed() > if open.encoder.is_done() { EXPIRY } else { VIEW_EXPIRY });
        }
    }
}

fn is_new(open: Option<&BackupTransfer>, id: u64) -> Result<bool> {
    match open {
        Some(open) if open.id == id => Ok(false),
        Some(open) if open.is_unconfirmed() && open.last_read.elapsed() < META_DEADLINE => {
            let seconds = META_DEADLINE.as_secs();
            let message =
                format!("another backup of the metadata is running, or was interrupted less than {seconds} s ago");
            Err(Error::new(ErrorKind::Conflict, message))
        }
        _ => Ok(true),
    }
}

fn unknown_part() -> Error {
    Error::new(ErrorKind::Stale, "this metadata node does not know the backup")
}

impl BackupTransfer {
    fn begin(state: &StateStore, created: Timestamp, id: u64) -> Result<Self> {
        let begun = BackupHold::read(&*state.view()?)?.map(|hold| hold.begun);
        let confirmation = begun.map(|(cluster, wall)| BackupStep::Confirm(cluster, wall));
        let (entry, encoder) = state.stream_backup()?;
        Ok(BackupTransfer {
            id,
            backup: RestoredBackup { created, entry },
            confirmation,
            encoder,
            part: Vec::new(),
            part_offset: 0,
            last_read: Instant::now(),
        })
    }

    /// Returns a part, and the size of the snapshot.
    fn read(&mut self, offset: u64) -> Result<(Vec<u8>, u64)> {
        if offset == self.part_offset + self.part.len() as u64 {
            self.part = self.encoder.next_part(PART_BYTES)?;
            self.part_offset = offset;
        }
        if offset != self.part_offset {
            return Err(unknown_part());
        }
        let total_bytes = if self.encoder.is_done() { offset + self.part.len() as u64 } else { UNKNOWN_BYTES };
        Ok((self.part.clone(), total_bytes))
    }

    /// Whether the client has yet to request the empty part at the end.
    fn is_unconfirmed(&self) -> bool {
        !self.part.is_empty()
    }
}
