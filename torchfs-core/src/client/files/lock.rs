//! Locks on whole files for programs, like flock(2). They conflict with the locks of all mounts and clients.

use super::File;
use super::shared::OpenLock;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::FILE_HANDLE;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use torchfs_protocol::meta::{Attr, FileLock, LockAction, LockMode};

impl File {
    /// Waits for a lock on the whole file. Reads then show what its previous holder has written.
    ///
    /// The lock belongs to this `File` and its clones, and lasts until [`File::unlock`], [`File::close`], or the drop
    /// of the last clone. It is lost if the process is stopped, cut off, or its runtime blocked for 30 seconds.
    ///
    /// Dropping the future withdraws the request. If the lock was granted at that moment, the file keeps it.
    ///
    /// ```
    /// use torchfs_core::meta::LockMode;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> torchfs_core::Result<()> {
    /// # let client = torchfs_core::Client::in_memory().await?;
    /// let file = client.create("/checkpoint").await?;
    /// file.lock(LockMode::Exclusive).await?;
    /// assert!(!client.open("/checkpoint").await?.try_lock(LockMode::Shared).await?);
    /// file.write_at(0, "weights".into()).await?;
    /// file.close().await?; // Commits, then unlocks.
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `LockLost` if this client has lost a lock on the file: commits then fail too, until all its opens of the file
    /// are closed. Otherwise errors of metadata.
    pub async fn lock(&self, mode: LockMode) -> Result<()> {
        self.client.home().run(self.request_lock(mode, LockAction::Queue)).await.map(drop)
    }

    /// Like [`File::lock`], but returns `false` at once if another lock conflicts.
    ///
    /// # Errors
    /// As [`File::lock`].
    pub async fn try_lock(&self, mode: LockMode) -> Result<bool> {
        self.client.home().run(self.request_lock(mode, LockAction::Try)).await
    }

    /// Commits what was written, and releases the lock. Does nothing without one.
    ///
    /// # Errors
    /// `LockLost` if the lock had been lost. Errors of [`File::commit`]; the lock is released all the same.
    pub async fn unlock(&self) -> Result<()> {
        let Some(owner) = self.reader.lock.get() else { return Ok(()) };
        let is_exclusive =
            owner.table.held(self.ino(), &owner.range).iter().any(|held| held.mode == LockMode::Exclusive);
        let committed = if is_exclusive { self.commit().await.map(drop) } else { Ok(()) };
        self.release_lock().await.and(committed)
    }

    pub(super) async fn release_lock(&self) -> Result<()> {
        let Some(owner) = self.reader.lock.get() else { return Ok(()) };
        self.client.home().run(owner.table.release(self.ino(), owner.range)).await
    }

    async fn request_lock(&self, mode: LockMode, action: LockAction) -> Result<bool> {
        let new = || Arc::new(OpenLock::new(self.open.clone(), self.client.namespace().locks()));
        let owner = self.reader.lock.get_or_init(new).clone();
        let lock = FileLock { mode, pid: std::process::id(), ..owner.range };
        let (ino, client, version) = (self.ino(), self.client.clone(), self.latest().attr.version);
        let show_latest = move |attr: Attr| async move {
            if attr.version > version { client.refresh(ino).await.map(drop) } else { Ok(()) }
        };
        let is_dropped = CancellationToken::new();
        let _withdraw = is_dropped.clone().drop_guard();
        // A task, because a request that is withdrawn must still leave the queue.
        let request = tokio::spawn(async move {
            owner.table.lock((ino, FILE_HANDLE), lock, action, show_latest, is_dropped.cancelled()).await
        });
        request.await.map_err(|error| Error::caused(ErrorKind::Cancelled, "wait for a lock", error))?
    }
}
