//! [`restore_snapshot`]: a sync from a snapshot that trusts no modification time, and deletes what the snapshot lacks.

use crate::compact::check_moves_allowed;
use crate::options::{Progress, TreeOptions};
use crate::sync::options::SyncOptions;
use crate::sync::report::SyncReport;
use crate::sync::sync_within_cluster;
use std::sync::Arc;
use torchfs_core::meta::FileKind;
use torchfs_core::{Client, Context, Error, ErrorKind, IfFound, RemotePath, Result};

/// Options of [`restore_snapshot`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Counters to update.
    pub progress: Arc<Progress>,
    /// Changes nothing, and lists the changes in [`SyncReport::planned`].
    pub is_dry_run: bool,
}

/// Makes the directory `target` equal to a snapshot, or to a directory in one. A target that does not exist is created,
/// and becomes a writable clone. Restored files share the stored bytes of the snapshot.
///
/// Entries get the modes, times, links and `user.*` attributes of the snapshot, and for root also its owners. Removed
/// and replaced files become [earlier versions](Client::versions). Snapshots inside the target stay. The restoration is
/// not atomic, and a repeated call continues one that was interrupted.
///
/// ```
/// use torchfs_transfer::{RestoreOptions, restore_snapshot};
/// # async fn run(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let report = restore_snapshot(client, "/data@v3", "/data", RestoreOptions::default()).await?;
/// println!("{} restored, {} deleted", report.copied.files, report.deleted);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// `InvalidInput` if `snapshot` is in no snapshot, and `NotFound` if that is removed meanwhile. `PermissionDenied`
/// before any change if `target` is not writable in the scope of the client's token. Otherwise as
/// [`sync_within_cluster`].
pub async fn restore_snapshot(
    client: &Client,
    snapshot: impl AsRef<[u8]>,
    target: impl AsRef<[u8]>,
    options: RestoreOptions,
) -> Result<SyncReport> {
    let snapshot = RemotePath::new(snapshot.as_ref());
    let attr = client.stat(snapshot.bytes()).await?;
    if !attr.is_frozen() {
        return Err(Error::new(ErrorKind::InvalidInput, format!("{snapshot}: is not in a snapshot")));
    }
    let RestoreOptions { progress, is_dry_run } = options;
    // Otherwise each entry would fail by itself.
    if client.is_scoped()
        && !is_dry_run
        && let Some(there) = client.stat(target.as_ref()).await.if_found()?
        && there.kind == FileKind::Directory
        && !there.is_frozen()
    {
        Box::pin(check_moves_allowed(client, &there)).await.context(|| RemotePath::new(target.as_ref()))?;
    }
    let copy = TreeOptions { progress, preserve_permissions: true, ..TreeOptions::default() };
    let options = SyncOptions { copy, is_delete: true, is_checksum: true, is_dry_run, ..SyncOptions::default() };
    let report = Box::pin(sync_within_cluster(client, snapshot.bytes(), target.as_ref(), options)).await?;
    // A sync passes over directories that were removed since it saw their names.
    client.namespace().attr(attr.ino).await.context(|| &snapshot)?;
    Ok(report)
}
