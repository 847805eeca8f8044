//! Restores the open files, uncommitted changes and locks of an earlier server from the journal. Requests wait for it.
//!
//! This server may die too, at any step. So a record leaves the journal only after its result is stored elsewhere.

use super::Volume;
use crate::fs::handles::{Handle, InheritedFile};
use crate::journal::{FileChange, InheritedLog, MountJournal};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::client::report_loss_offline;
use torchfs_core::{Client, Context, Error, ErrorKind, File, InodeId, Result};
use torchfs_protocol::blocking::blocking;

/// Files that are restored at a time.
const FILES_MAX: usize = 64;

const LOSS: &str = "the mount's server ended before they were committed, and they were not in its journal, \
    which holds at most 4 MiB of a file, and a share of the memory budget for all files";
const LOSS_AT_UNMOUNT: &str = "the mount's server ended, and the cluster did not respond before the unmount";
const LOSS_OF_ACCESS: &str = "the mount's server ended, and the token of the next one may not open the file";

impl Volume {
    /// Prepares the client of a mount with a journal, before it gets the first request.
    /// Fails if the cluster does not answer. The next server can try again.
    pub async fn take_over(&self, client: &Client) -> Result<()> {
        let Some(journal) = self.journal else { return Ok(()) };
        journal.attach(client);
        if !journal.is_inherited() {
            return Ok(());
        }
        if self.control_dir.is_some() {
            let keep = |ino| async move {
                reopen(client, ino).await.map(|file| file.into_iter().for_each(|file| self.files.keep_unlinked(file)))
            };
            return each(self.kernel.unlinked_inodes(), keep).await;
        }
        journal.requests.settle(client.meta()).await?;
        each(journal.logs.inodes(), |ino| journal.logs.settle(client.meta(), ino)).await?;
        client.vfs().take_over(journal.began().into()).await?;
        let mut files: HashMap<_, Vec<_>> = journal.logs.inodes().into_iter().map(|ino| (ino, Vec::new())).collect();
        self.handles.inherited_files().into_iter().for_each(|open| files.entry(open.ino).or_default().push(open));
        each(files, |(ino, handles)| self.restore_file(client, journal, ino, handles)).await?;
        let locks = client.namespace().locks();
        let restore = |(ino, entries): (InodeId, Vec<_>)| async move {
            locks.restore(ino, &entries).await;
            if entries.iter().all(|entry| entry.handle.is_none_or(|handle| !self.handles.has(handle))) {
                locks.close_file(ino);
            }
            Ok(())
        };
        each(journal.locks.all(), restore).await?;
        self.kernel.expire_all_names();
        Ok(())
    }

    /// Waits until requests can be answered.
    /// Fails with `Timeout` on a soft mount whose cluster does not answer. It also fails with `PermissionDenied` if the
    /// next attempt to connect is refused, so a call after `torchfs connect` gets no earlier refusal.
    pub async fn wait_for_client(&self) -> Result<()> {
        let Some(kept) = self.kept.as_ref().filter(|_| self.client.connected().is_none()) else {
            self.client.wait().await;
            return Ok(());
        };
        let mut refusals = kept.refusals.subscribe();
        let refusal = async {
            refusals.changed().await.ok()?;
            refusals.borrow().clone()
        };
        let late = |_| {
            Error::new(
                ErrorKind::Timeout,
                format!("the cluster did not respond within {} s", kept.retry_timeout.as_secs()),
            )
        };
        tokio::select! {
            biased;
            connected = timeout(kept.retry_timeout, self.client.wait()) => connected.map_err(late),
            Some(error) = refusal => Err(error),
        }
    }

    /// Call this when the mount has ended. Commits the inherited changes, or lists their files for `torchfs recover` if the
    /// takeover does not succeed within `retry_timeout`.
    pub async fn commit_inherited(&self, retry_timeout: Duration) -> Result<()> {
        let Some(kept) = self.kept.as_ref().filter(|kept| kept.journal.is_inherited()) else { return Ok(()) };
        let (journal, cache_dir) = (kept.journal, kept.cache_dir.clone());
        if self.client.connected().is_some() || journal.logs.inodes().is_empty() {
            return Ok(());
        }
        if timeout(retry_timeout, self.client.wait()).await.is_ok() {
            // Writes that are not stored are saved for `torchfs recover`.
            drop(self.commit_all().await);
            return Ok(());
        }
        let report = move |ino| report_log_lost(&cache_dir, journal, ino, LOSS_AT_UNMOUNT);
        let reported = blocking(move || journal.logs.inodes().into_iter().try_for_each(report)).await;
        reported.context(|| "uncommitted writes are lost, and recording the loss failed")
    }

    async fn restore_file(
        &self,
        client: &Client,
        journal: &'static MountJournal,
        ino: InodeId,
        handles: Vec<InheritedFile>,
    ) -> Result<()> {
        let mut name = None;
        let reopened = reopen(client, ino).await?;
        let has_writes =
            || !matches!(journal.logs.inherited(ino), InheritedLog::Changes(changes) if changes.is_empty());
        if matches!(reopened, Err(ErrorKind::PermissionDenied))
            && has_writes()
            && let Some(cache_dir) = self.kept.as_ref().map(|kept| kept.cache_dir.clone())
            && let Err(error) = blocking(move || report_log_lost(&cache_dir, journal, ino, LOSS_OF_ACCESS)).await
        {
            tracing::error!("writes to file {ino} are lost ({LOSS_OF_ACCESS}), and recording the loss failed: {error}");
        }
        if let Ok(file) = reopened {
            match journal.logs.inherited(ino) {
                // Only an open without a reply leaves changes without a handle, and the kernel repeats it.
                InheritedLog::Changes(_) if handles.is_empty() => {
                    journal.logs.close(ino, || true);
                    return Ok(());
                }
                InheritedLog::Changes(changes) => match repeat(client, &file, &changes).await {
                    Ok(()) => {
                        journal.logs.repeated(&file, &changes);
                        for handle in handles {
                            self.restore_handle(&handle, &file, changes.iter().any(|it| it.0 == handle.number));
                        }
                        return Ok(());
                    }
                    Err(error) if error.kind().is_transient() => return Err(error),
                    Err(error) => tracing::warn!("cannot replay the uncommitted writes to file {ino}: {error}"),
                },
                InheritedLog::Lost(known) => name = known,
            }
            // A file without a name is lost with its handles in any case.
            if file.attr().nlink > 0 {
                file.report_loss(name, LOSS).await;
            }
            self.kernel.drop_now(&file.attr());
        }
        handles.iter().for_each(InheritedFile::give_up);
        journal.logs.close(ino, || true);
        Ok(())
    }

    fn restore_handle(&self, handle: &InheritedFile, file: &File, has_changed: bool) {
        let open = handle.reopen(file.clone());
        if has_changed {
            open.change();
        }
        self.kernel.open(&open);
        self.handles.restore(handle.number, Handle::File(Arc::new(open)));
    }

    /// Closes the handle that an earlier server has made for this request, and never given to the kernel.
    pub fn drop_undelivered(&self, request: u64) {
        if let Some(Handle::File(open)) = self.handles.remove_inherited(request) {
            self.close_file(&open);
        }
    }
}

async fn each<T, F: Future<Output = Result<()>>>(
    items: impl IntoIterator<Item = T>,
    work: impl FnMut(T) -> F,
) -> Result<()> {
    stream::iter(items).map(Ok).try_for_each_concurrent(FILES_MAX, work).await
}

/// Lists a file that cannot be opened for `torchfs recover`. Blocks on the disk.
fn report_log_lost(cache_dir: &Path, journal: &MountJournal, ino: InodeId, why: &str) -> Result<()> {
    let name = match journal.logs.inherited(ino) {
        InheritedLog::Lost(name) => name,
        InheritedLog::Changes(_) => None,
    };
    let in_cluster = |parent| journal.root().filter(|_| parent == InodeId::ROOT).unwrap_or(parent);
    let name = name.map(|(parent, name)| (in_cluster(parent), name));
    report_loss_offline(cache_dir, (journal.cluster(), ino), name, why).map(drop)
}

/// The inner error says that the file is gone, or that the token may no longer open it.
async fn reopen(client: &Client, ino: InodeId) -> Result<std::result::Result<File, ErrorKind>> {
    match client.vfs().open_inode(ino).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
            if error.kind() == ErrorKind::PermissionDenied {
                // If the token was revoked just now, the next server waits for another one.
                client.check_reconnect(Vec::new()).await?;
            }
            tracing::error!("programs that have file {ino} open get errors: it cannot be opened again: {error}");
            Ok(Err(error.kind()))
        }
        opened => opened.map(Ok),
    }
}

async fn repeat(client: &Client, file: &File, changes: &[(u64, FileChange, Bytes)]) -> Result<()> {
    for (_, change, data) in changes {
        match *change {
            // The write was admitted before, so the commit decides about quotas.
            FileChange::Write { offset } => file.repeat_write(offset, data.clone()).await?,
            FileChange::Truncate { size } => file.truncate(size).await?,
            FileChange::Punch { start, end } => file.punch(start..end)?,
            FileChange::Attributes(ref change) => _ = client.vfs().set_attr_inode(file.ino(), change.clone()).await?,
            FileChange::Copy => {
                let damaged = |error| Error::caused(ErrorKind::Protocol, "decode a copy in the journal", error);
                file.repeat_copy(postcard::from_bytes(data).map_err(damaged)?).await?;
            }
        }
    }
    Ok(())
}
