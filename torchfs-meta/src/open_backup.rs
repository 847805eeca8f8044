//! [`OpenBackup`]: the snapshot that an administrator is reading from this node.

use crate::raft::{SnapshotFile, StateStore};
use crate::state::BackupHold;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::maintenance::BackupStep;
use torchfs_protocol::meta::{BackupPart, RestoredBackup, Timestamp};
use torchfs_protocol::security::AuthorityPem;
use torchfs_protocol::{Error, ErrorKind, Result};

/// Bytes of a backup in one answer.
const PART_BYTES: usize = 1 << 20;

/// A snapshot is deleted after this time without a request.
const EXPIRY: Duration = Duration::from_secs(600);

/// At most one snapshot. A new backup replaces it.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenBackup(Arc<Mutex<Option<BackupTransfer>>>);

#[derive(Debug)]
struct BackupTransfer {
    id: u64,
    backup: RestoredBackup,
    /// Names the attempt that had begun when the state was copied.
    confirmation: Option<BackupStep>,
    file: SnapshotFile,
    last_read: Instant,
}

impl OpenBackup {
    /// Makes a snapshot for the first request of a transfer, and reads a part of it. `request` is the id of the transfer
    /// and the offset. Also returns the step that makes it the latest backup.
    ///
    /// # Errors
    /// `Stale` if this node does not have the snapshot of the transfer, and errors of the disk.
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
            let open = match slot.take_if(|open| open.id == id || offset == 0).filter(|open| open.id == id) {
                Some(open) => open,
                None if offset == 0 => {
                    let begun = BackupHold::read(&*state.view()?)?.map(|hold| hold.begun);
                    let confirmation = begun.map(|(cluster, wall)| BackupStep::Confirm(cluster, wall));
                    let (entry, file) = state.write_backup()?;
                    BackupTransfer {
                        id,
                        backup: RestoredBackup { created, entry },
                        confirmation,
                        file,
                        last_read: Instant::now(),
                    }
                }
                None => return Err(Error::new(ErrorKind::Stale, "this metadata node does not know the backup")),
            };
            let BackupTransfer { backup, confirmation, .. } = open;
            let total_bytes = open.file.bytes();
            let bytes = open.file.read_at(offset, PART_BYTES)?;
            *slot = Some(BackupTransfer { last_read: Instant::now(), ..open });
            Ok((BackupPart { backup, authority, total_bytes, bytes }, confirmation))
        });
        read.await
    }

    /// Whether this node has the snapshot of a transfer.
    pub(crate) async fn has(&self, id: u64) -> bool {
        self.0.lock().await.as_ref().is_some_and(|open| open.id == id)
    }

    /// Deletes the snapshot if it was read or given up long ago.
    pub(crate) fn expire(&self) {
        if let Ok(mut slot) = self.0.try_lock() {
            slot.take_if(|open| open.last_read.elapsed() > EXPIRY);
        }
    }
}
