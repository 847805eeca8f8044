//! Saves the writes of a [`File`] that a commit could not store, and deletes that copy after a later commit.

use super::File;
use super::shared::{OpenFileState, RecoveryCopy};
use crate::client::recovery::record::{RecoveryRecord, time_and_pid};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::error::Error;
use crate::ids::ClusterId;
use crate::layout::Stripe;
use torchfs_protocol::blocking::blocking;

impl File {
    /// Saves uncommitted writes on the local disk after a commit failed with `why`. Does nothing without a cache
    /// directory.
    pub(super) async fn save_for_recovery(&self, why: &Error) {
        let Some(recovery) = self.client.inner.recovery.clone() else { return };
        let (record, pieces, changes, before) = {
            let state = self.open.state();
            if state.recovery_copy.as_ref().is_some_and(|copy| copy.changes == state.changes) {
                return;
            }
            let record = self.recovery_record(&state, recovery.cluster, why);
            (record, state.overlay.pieces(), state.changes, state.recovery_copy.clone())
        };
        // Recovery may need these stripes, so this client must not delete them when it ends.
        self.client.stripes().keep_for_recovery(&stripes_of(&pieces));
        let store = recovery.clone();
        let staging = self.client.inner.writing.staging.clone();
        let saved = blocking(move || {
            let saved = store.save(&staging, record, &pieces)?;
            before.map_or(Ok(()), |before| store.remove(&before.id))?;
            Ok(saved)
        });
        match saved.await {
            Ok(id) => {
                tracing::warn!(
                    "writes to file {} could not be committed ({why}) and are saved as {id}: see `torchfs recover`",
                    self.ino()
                );
                self.open.state().recovery_copy = Some(RecoveryCopy { id, changes });
                self.client.vfs().name_removed(self.ino()).await;
            }
            Err(error) => {
                tracing::error!(
                    "writes to file {} could not be committed ({why}), and saving them for recovery failed: {error}",
                    self.ino()
                )
            }
        }
    }

    /// Describes the file with its uncommitted changes, without their parts.
    pub(in crate::client) fn recovery_record(
        &self,
        state: &OpenFileState,
        cluster: ClusterId,
        why: &Error,
    ) -> RecoveryRecord {
        let (at, pid) = time_and_pid();
        let name = self.open.name.get().cloned();
        RecoveryRecord {
            cluster,
            ino: self.ino(),
            name: name.map(|(parent, name)| (self.client.vfs().cluster_inode(parent), name)),
            version: state.latest.attr.version,
            visible: state.visible(),
            size: state.size(),
            at,
            pid,
            why: why.to_string(),
            parts: Vec::new(),
        }
    }

    /// Deletes the saved copy after a successful commit. If the commit replaced all content, deletes every saved write
    /// of the file.
    pub(super) async fn discard_recovery_copy(&self, is_all_new: bool) {
        let (ino, copy) = (self.ino(), self.open.state().recovery_copy.take());
        let Some(recovery) = self.client.inner.recovery.clone() else { return };
        let removed = match copy {
            _ if is_all_new && recovery.may_contain(ino) => blocking(move || recovery.remove_writes_of(ino)).await,
            Some(copy) => blocking(move || recovery.remove(&copy.id)).await,
            None => return,
        };
        if let Err(error) = removed {
            tracing::warn!("cannot remove saved writes of file {}, which are committed now: {error}", self.ino());
        }
    }
}

fn stripes_of(pieces: &[FilePiece]) -> Vec<Stripe> {
    let stripe = |piece: &FilePiece| match &piece.source {
        PieceSource::Sent { stripe, .. } => Some(Stripe::clone(stripe)),
        _ => None,
    };
    pieces.iter().filter_map(stripe).collect()
}
