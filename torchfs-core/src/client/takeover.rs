//! What the next process of a mount does with the client of one that has died: it ends what that one has left in the
//! cluster, and reports what is lost.

use super::recovery::entries::UnsavedWrite;
use super::recovery::record::{RecoveryRecord, time_and_pid};
use super::recovery::store::{own_entries, write_loss};
use super::{File, Vfs};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, InodeId, Version};
use std::path::Path;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{DeferredOp, DelegationId, FeatureOp, Name, Timestamp};

impl Vfs<'_> {
    /// Makes metadata refuse the requests of the earlier processes, and ends their delegation. Files that they have
    /// failed to save `since` the mount began cannot be renamed.
    pub async fn take_over(self, since: Timestamp) -> Result<()> {
        let (cache_dir, meta) = (self.client.cache_dir().map(Path::to_owned), self.client.meta());
        meta.fence().await?;
        let unsaved = blocking(move || cache_dir.map_or(Ok(Vec::new()), |dir| unsaved_since(&dir, since))).await;
        let unsaved = unsaved
            .inspect_err(|error| tracing::error!("earlier failed saves are unknown: {error}"))
            .unwrap_or_default();
        let any = DelegationId { number: u64::MAX, ..DelegationId::first() };
        // A snapshot that waits for a lost queue must fail.
        let has_lost_queue = unsaved.iter().any(UnsavedWrite::is_queue)
            || self.client.inner.recovery.as_ref().is_some_and(|recovery| recovery.unrecorded.is_some());
        let is_abandoned = has_lost_queue && meta.apply(FeatureOp::AbandonDelegation(any).into()).await.is_ok();
        // Other errors say that this client or this cluster has no delegations.
        if !is_abandoned
            && let Err(error) = meta.apply(DeferredOp::ReturnDelegation(any).into()).await
            && error.kind().is_transient()
        {
            return Err(error);
        }
        unsaved.iter().filter(|write| !write.is_queue() && !write.is_lost()).for_each(|write| self.note_unsaved(write));
        self.send_marks().await;
        Ok(())
    }

    /// Files whose writes an earlier process has lost cannot be renamed, also if that was of another mount.
    pub(super) fn note_inherited_losses(self) {
        let entries = self.client.inner.recovery.iter().flat_map(|recovery| &recovery.inherited);
        entries.filter(|entry| !entry.is_queue()).for_each(|file| self.note_unsaved(file));
    }
}

/// The entries of `torchfs recover` that the processes of a mount have made in their own cache directory. Blocks on the
/// disk.
pub fn unsaved_since(cache_dir: &Path, since: Timestamp) -> Result<Vec<UnsavedWrite>> {
    Ok(own_entries(cache_dir)?.into_iter().filter(|write| write.at() >= since).collect())
}

/// [`File::report_loss`] for a process that has not reached its cluster. Blocks on the disk.
pub fn report_loss_offline(
    cache_dir: &Path,
    (cluster, ino): (ClusterId, InodeId),
    name: Option<(InodeId, Name)>,
    why: &str,
) -> Result<String> {
    let ((at, pid), why, version) = (time_and_pid(), why.to_owned(), Version::NEW);
    let record = RecoveryRecord { cluster, ino, name, version, visible: 0, size: 0, at, pid, why, parts: Vec::new() };
    write_loss(cache_dir, &record)
}

#[doc(hidden)]
impl File {
    /// Call this when a program empties the file. Lost writes are then settled, even if the file was empty before.
    pub(super) async fn forget_losses(&self) {
        let ino = self.ino();
        let Some(recovery) = self.client.inner.recovery.clone().filter(|it| it.may_contain(ino)) else { return };
        if let Err(error) = blocking(move || recovery.remove_losses_of(ino)).await {
            tracing::warn!("`torchfs recover` still lists file {ino}, which is being written again: {error}");
        }
    }

    /// Records that an earlier process has lost changes of this file: `torchfs recover` lists it, and it cannot be
    /// renamed until it is written again.
    pub async fn report_loss(&self, name: Option<(InodeId, Name)>, why: &str) {
        if let Some(name) = name {
            self.open.name.get_or_init(|| name);
        }
        let error = Error::new(ErrorKind::Io, why);
        self.note_unstored(&error).await;
        let Some(recovery) = self.client.inner.recovery.clone() else { return };
        let (ino, record) = (self.ino(), self.recovery_record(&self.open.state(), recovery.cluster, &error));
        match blocking(move || recovery.save_loss(&record)).await {
            Ok(id) => tracing::error!("writes to file {ino} are lost ({why}): `torchfs recover` lists it as {id}"),
            Err(error) => {
                tracing::error!("writes to file {ino} are lost ({why}), and recording the loss failed: {error}")
            }
        }
    }
}
