//! [`index_snapshot`]: gives a snapshot an index, from which its readers learn its files without the metadata leader.

use crate::Progress;
use std::sync::Arc;
use torchfs_core::archive::indexing::IndexReport;
use torchfs_core::{Client, Context, InodeId, RemotePath, Result};
use torchfs_protocol::meta::SnapshotInfo;

/// A snapshot with so many files is large.
const LARGE_FILES: u64 = 10_000;

/// So is one with so many bytes in tar archives and text files.
const LARGE_ARCHIVE_BYTES: u64 = 1 << 30;

/// Builds the index of a snapshot, unless it has one. It lists the snapshot once, reads the headers in its `.tar` files,
/// and finds the [lines](torchfs_core::data::Source::lines) of its text files.
/// It also reads the members and lines of up to 1 MiB for their hashes.
/// If the call is cancelled, nothing is left. Datasets of the Python package then start without a listing.
///
/// ```
/// # async fn example(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let snapshot = client.create_snapshot("/data", "v3").await?;
/// torchfs_transfer::index_snapshot(client, &snapshot.path, Default::default()).await?;
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// - `NotFound`; `InvalidInput` if the path is no snapshot, or only a part of one
/// - `PermissionDenied` unless the client may write its source; `NoSpace` for the cluster and for a limit on snapshots
pub async fn index_snapshot(client: &Client, path: impl AsRef<[u8]>, progress: Arc<Progress>) -> Result<IndexReport> {
    let path = RemotePath::new(path.as_ref());
    client.build_index(&path, None, progress, |_| true).await.map(Option::unwrap_or_default).context(|| &path)
}

/// As [`index_snapshot`], if the snapshot has 10,000 files, or 1 GiB in tar archives and text files. Otherwise `None`.
pub async fn index_large_snapshot(
    client: &Client,
    snapshot: &SnapshotInfo,
    progress: Arc<Progress>,
) -> Result<Option<IndexReport>> {
    let path = RemotePath::new(&snapshot.path);
    match snapshot.files {
        LARGE_FILES.. => client.build_index(&path, None, progress, |_| true).await,
        _ if snapshot.bytes < LARGE_ARCHIVE_BYTES => Ok(None),
        _ => client.build_index(&path, None, progress, |archive_bytes| archive_bytes >= LARGE_ARCHIVE_BYTES).await,
    }
}

/// Removes the index of a snapshot, if it has one. A client with a scope removes only the one that its token has built.
/// Running jobs can use it for ten more minutes.
///
/// # Errors
/// As [`index_snapshot`].
pub async fn remove_snapshot_index(client: &Client, path: impl AsRef<[u8]>) -> Result<()> {
    let path = RemotePath::new(path.as_ref());
    client.remove_index(&path).await.context(|| &path)
}

/// Replaces the index of a snapshot whose files have moved. Its readers continue.
pub(crate) async fn renew_index(client: &Client, path: &RemotePath, outdated: InodeId) -> Result<()> {
    client.build_index(path, Some(outdated), Arc::default(), |_| true).await.map(drop)
}
