//! [`index_snapshot`]: gives a snapshot an index, from which its readers learn its files without the metadata leader.

use crate::Progress;
use crate::tasks::blocking;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::archive::tar_rows::archive_rows;
use torchfs_core::meta::SnapshotInfo;
use torchfs_core::{Client, Context, Error, InodeId, RemotePath, Result};

/// A snapshot with so many files is large.
const LARGE_FILES: u64 = 10_000;

/// So is one with so many bytes in tar archives and text files.
const LARGE_ARCHIVE_BYTES: u64 = 1 << 30;

/// Archives that are read at a time.
const ARCHIVES_AT_A_TIME: usize = 4;

/// What [`index_snapshot`] has done.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct IndexReport {
    /// The size of the new index. `None` if the snapshot had one.
    pub index_bytes: Option<u64>,
    /// The files in its tar archives.
    pub members: u64,
    /// The lines in its text files.
    pub lines: u64,
    /// The archives whose members the index lacks, each with the reason. A dataset with one of them reads all its archives.
    pub skipped: Vec<(RemotePath, String)>,
}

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
/// - `Unsupported` below format level 10
pub async fn index_snapshot(client: &Client, path: impl AsRef<[u8]>, progress: Arc<Progress>) -> Result<IndexReport> {
    let path = RemotePath::new(path.as_ref());
    build(client, &path, None, progress, |_| true).await.map(Option::unwrap_or_default).context(|| &path)
}

/// As [`index_snapshot`], if the snapshot has 10,000 files, or 1 GiB in tar archives and text files. Otherwise `None`.
///
/// # Errors
/// As [`index_snapshot`].
#[doc(hidden)]
pub async fn index_large_snapshot(
    client: &Client,
    snapshot: &SnapshotInfo,
    progress: Arc<Progress>,
) -> Result<Option<IndexReport>> {
    let path = RemotePath::new(&snapshot.path);
    match snapshot.files {
        LARGE_FILES.. => build(client, &path, None, progress, |_| true).await,
        _ if snapshot.bytes < LARGE_ARCHIVE_BYTES => Ok(None),
        _ => build(client, &path, None, progress, |archive_bytes| archive_bytes >= LARGE_ARCHIVE_BYTES).await,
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
    build(client, path, Some(outdated), Arc::default(), |_| true).await.map(drop)
}

/// `is_wanted` gets the bytes of all archives and text files.
fn build<'a>(
    client: &'a Client,
    path: &'a RemotePath,
    outdated: Option<InodeId>,
    progress: Arc<Progress>,
    is_wanted: fn(u64) -> bool,
) -> BoxFuture<'a, Result<Option<IndexReport>>> {
    Box::pin(async move {
        let mut report = IndexReport::default();
        let Some(mut index) = client.begin_index_replacing(path, outdated).await? else { return Ok(Some(report)) };
        let count_file = || _ = progress.files_total.fetch_max(progress.files.fetch_add(1, Relaxed) + 1, Relaxed);
        let archives = index.add_tree(&count_file).await?;
        let archive_bytes = archives.iter().map(|(_, _, size)| *size).fold(index.text_bytes(), u64::saturating_add);
        if !is_wanted(archive_bytes) {
            return Ok(None);
        }
        progress.bytes_total.store(archive_bytes, Relaxed);
        let scan = |(name, ino, _): (Vec<u8>, _, _)| {
            let (client, progress, path) = (client.clone(), progress.clone(), path.join(&name));
            async move {
                let content = client.content().open(ino).await.context(|| &path)?;
                let rows = blocking(move || archive_rows(client, content, progress)).await?.context(|| &path)?;
                Ok::<_, Error>((path, rows))
            }
            .boxed()
        };
        let mut scanned = stream::iter(archives).map(scan).buffered(ARCHIVES_AT_A_TIME).enumerate().boxed();
        while let Some((number, scanned)) = scanned.next().await {
            let (path, (rows, problem)) = scanned?;
            report.members += rows.members.as_ref().map_or(0, |members| members.len() as u64);
            report.skipped.extend(problem.map(|problem| (path, problem)));
            index.add_archive(number as u32, rows).await?;
        }
        report.lines = index.add_texts(&|bytes| _ = progress.bytes.fetch_add(bytes, Relaxed)).await?;
        report.index_bytes = index.commit().await?;
        Ok(Some(report))
    })
}
