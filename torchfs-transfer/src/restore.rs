//! [`restore_snapshot`]: a sync from a snapshot that trusts no modification time, and deletes what the snapshot lacks.
//! It reads only files that enter a scope.

use crate::compact::check_moves_allowed;
use crate::options::{Progress, TreeOptions};
use crate::report::CopyOutcome;
use crate::restore_target::in_no_snapshot;
use crate::snapshot_paths::part_below;
use crate::sync::cluster_target::SyncPass;
use crate::sync::options::SyncOptions;
use crate::sync::report::SyncReport;
use crate::sync::{sync_pass_within, with_room};
use futures::future::BoxFuture;
use std::sync::Arc;
use torchfs_core::{Client, Context, ErrorKind, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::FileKind;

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
/// not atomic, and a repeated call continues one that was interrupted. If a quota is too small for both the old and the
/// restored files, the old ones are removed first.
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
/// [`sync_within_cluster`](crate::sync_within_cluster).
pub async fn restore_snapshot(
    client: &Client,
    snapshot: impl AsRef<[u8]>,
    target: impl AsRef<[u8]>,
    options: RestoreOptions,
) -> Result<SyncReport> {
    restore_snapshot_outcome(client, snapshot.as_ref(), target.as_ref(), options).await?.into_result()
}

/// [`restore_snapshot`], which also has counts after a stop.
pub fn restore_snapshot_outcome<'a>(
    client: &'a Client,
    snapshot: &'a [u8],
    target: &'a [u8],
    options: RestoreOptions,
) -> BoxFuture<'a, Result<CopyOutcome<SyncReport>>> {
    Box::pin(async move {
        let (snapshot, target) = (&RemotePath::new(snapshot), &RemotePath::new(target));
        let attr = client.stat(snapshot.bytes()).await?;
        if !attr.is_frozen() {
            return Err(in_no_snapshot(snapshot));
        }
        let RestoreOptions { progress, is_dry_run } = options;
        // Otherwise each entry would fail by itself.
        if client.is_scoped()
            && !is_dry_run
            && let Some(there) = client.stat(target.bytes()).await.if_found()?
            && there.kind == FileKind::Directory
            && !there.is_frozen()
        {
            Box::pin(check_moves_allowed(client, &there)).await.context(|| target)?;
        }
        let copy = TreeOptions { progress, preserve_permissions: true, ..TreeOptions::default() };
        let options = SyncOptions { copy, is_delete: true, is_checksum: true, is_dry_run, ..SyncOptions::default() };
        let run = |pass| sync_pass_within(client, snapshot.bytes(), target.bytes(), &options, pass);
        let mut outcome = run(SyncPass::RESTORE).await?;
        if outcome.is_over_quota() && fits_quotas(client, snapshot, target).await? {
            outcome = with_room(outcome.report, &options, SyncPass::RESTORE, &run).await?;
        }
        // A sync passes over directories that were removed since it saw their names.
        client.namespace().attr(attr.ino).await.context(|| snapshot)?;
        Ok(outcome)
    })
}

/// Whether the quotas on, above and below the target suffice for the snapshot in place of the present content.
async fn fits_quotas(client: &Client, snapshot: &RemotePath, target: &RemotePath) -> Result<bool> {
    let quotas = match client.quotas().await {
        // The client of a subdirectory cannot tell, so it removes nothing.
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
        quotas => quotas?,
    };
    let target = client.real_path(target).await?;
    for quota in quotas {
        let (frozen, live) = match part_below(target.bytes(), &quota.path) {
            Some(below) => (snapshot.join(below), RemotePath::new(&quota.path)),
            None if part_below(&quota.path, target.bytes()).is_some() => (snapshot.clone(), target.clone()),
            None => continue,
        };
        // A directory that the snapshot lacks is removed with its quota.
        if !client.lstat(frozen.bytes()).await.is_ok_and(|attr| attr.kind == FileKind::Directory) {
            continue;
        }
        let (new, old) = (client.usage(frozen.bytes()).await?, client.usage(live.bytes()).await?);
        let bytes = (quota.bytes + new.allocated_bytes).saturating_sub(old.allocated_bytes);
        let [new, old] = [new, old].map(|usage| usage.files + usage.directories + usage.others);
        let files = (quota.files + new).saturating_sub(old);
        if quota.quota.bytes.is_some_and(|max| bytes > max) || quota.quota.files.is_some_and(|max| files > max) {
            return Ok(false);
        }
    }
    Ok(true)
}
