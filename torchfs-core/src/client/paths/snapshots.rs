//! Snapshots of directories: makes, finds and removes them. The metadata leader does the work.

use super::{no_such_file, parent_and_name};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::hinted;
use crate::meta::{
    ExtendedOp, FileKind, Resolved, SnapshotInfo, SnapshotOp, SnapshotQuery, SnapshotState, SnapshotTotals,
    snapshot_name,
};
use crate::namespace::{plain, shown};
use crate::remote_path::RemotePath;
use crate::text::printable;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pauses between two requests of a wait.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// How long a request waits for a cluster that has just started to count its entries.
const COUNT_DEADLINE: Duration = Duration::from_secs(5);

/// How long a snapshot may wait for the builds and removals before it, whose progress its client does not see.
const QUEUE_DEADLINE: Duration = Duration::from_secs(3600);

/// How long a build may make no progress. A new leader first removes what its predecessor has built.
const BUILD_DEADLINE: Duration = Duration::from_secs(600);

impl Client {
    /// Makes a snapshot of a directory, and waits until it can be read. That of `/data` with the label `v3` is the
    /// directory `/data@v3`, and that of the root is `/@v3`. It never changes, and shares the data of its source.
    ///
    /// It has all files that this client has closed, also those in its [write-back](Client::allow_write_back) queue, and
    /// the last commit of open files. If the call is cancelled, the cluster still builds it.
    ///
    /// ```
    /// # async fn example(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
    /// let snapshot = client.create_snapshot("/data", "v3").await?;
    /// client.remove_all("/data").await?;
    /// let labels = client.read_file("/data@v3/labels").await?;
    /// println!("training on {}, digest {}", snapshot.id(), client.snapshot_digest("/data@v3").await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `NotFound`, `NotDirectory`; `Exists` if the name of the snapshot is taken; `NoSpace` if the cluster is full
    /// - `InvalidInput` for a label that is empty or has `@` or `/`, and for a source that has lazy files or is in a
    ///   snapshot
    /// - `Unsupported` until all metadata nodes are upgraded, and then `Conflict` until they have counted the existing
    ///   files
    /// - `Timeout` after an hour behind other snapshots, or ten minutes without progress. The build goes on.
    pub async fn create_snapshot(&self, path: impl AsRef<[u8]>, label: &str) -> Result<SnapshotInfo> {
        self.create_snapshot_with(path, label, |_| {}).await
    }

    /// [`Client::create_snapshot`], which reports the state of the build several times a second.
    ///
    /// # Errors
    /// As [`Client::create_snapshot`].
    pub async fn create_snapshot_with(
        &self,
        path: impl AsRef<[u8]>,
        label: &str,
        mut progress: impl FnMut(&SnapshotInfo) + Send,
    ) -> Result<SnapshotInfo> {
        let path = path.as_ref();
        let number = Box::pin(self.queue_snapshot(path, label)).await.context(|| shown(path))?;
        self.wait_for_snapshot(number, &mut progress).await.context(|| shown(path))
    }

    async fn queue_snapshot(&self, path: &[u8], label: &str) -> Result<u64> {
        let Resolved { parent, name, attr } = self.namespace().resolve(path).await?;
        if attr.ok_or_else(no_such_file)?.kind != FileKind::Directory {
            return Err(Error::new(ErrorKind::NotDirectory, "only a directory can have a snapshot"));
        }
        snapshot_name(name.as_ref(), label)?;
        let parent_path = String::from_utf8_lossy(RemotePath::new(&plain(path)).parent().bytes()).into_owned();
        let (began, mut pauses) = (Instant::now(), PAUSES);
        loop {
            // The operation touches `parent`, so it waits for the whole write-back queue.
            match self.meta().begin_snapshot((parent, parent_path.clone()), name.clone(), label.to_owned()).await {
                Err(error) if error.kind() == ErrorKind::Conflict && began.elapsed() < COUNT_DEADLINE => {}
                begun => return begun,
            }
            sleep(pauses.next_pause()).await;
        }
    }

    async fn wait_for_snapshot(
        &self,
        number: u64,
        progress: &mut (impl FnMut(&SnapshotInfo) + Send),
    ) -> Result<SnapshotInfo> {
        let (mut latest, mut progressed, mut pauses) = (None, Instant::now(), PAUSES);
        loop {
            let found = match self.find_snapshot(SnapshotQuery::Progress(number)).await {
                Err(error) if error.kind().is_transient() => {
                    return Err(hinted(error, "the build may go on: `torchfs snapshot ls` shows it"));
                }
                found => found?,
            };
            let info = found.filter(|info| info.state != SnapshotState::Removing).ok_or_else(snapshot_removed)?;
            progress(&info);
            let (deadline, problem) = match info.state {
                SnapshotState::Ready => return Ok(info),
                SnapshotState::Queued => (QUEUE_DEADLINE, "has waited for other snapshots"),
                _ => (BUILD_DEADLINE, "has made no progress"),
            };
            if latest.as_ref() != Some(&info) {
                (latest, progressed) = (Some(info), Instant::now());
            } else if progressed.elapsed() >= deadline {
                let message = format!("the snapshot {problem} for {} minutes", deadline.as_secs() / 60);
                let error = Error::new(ErrorKind::Timeout, message);
                return Err(hinted(error, "the build goes on: `torchfs snapshot ls` shows it"));
            }
            sleep(pauses.next_pause()).await;
        }
    }

    /// The snapshot that a file or directory is in, at any depth. `None` if it is in none. Symbolic links are followed.
    ///
    /// # Errors
    /// `NotFound`, or other errors of metadata.
    pub async fn snapshot_info(&self, path: impl AsRef<[u8]>) -> Result<Option<SnapshotInfo>> {
        let path = path.as_ref();
        let resolved = self.namespace().resolve(path).await.context(|| shown(path))?;
        self.snapshot_around(&resolved).await.context(|| shown(path))
    }

    async fn snapshot_around(&self, resolved: &Resolved) -> Result<Option<SnapshotInfo>> {
        let attr = resolved.attr.as_ref().ok_or_else(no_such_file)?;
        if !attr.is_frozen() {
            return Ok(None);
        }
        // A file can be in several snapshots, a directory in only one.
        let directory = if attr.kind == FileKind::Directory { attr.ino } else { resolved.parent };
        self.find_snapshot(SnapshotQuery::OfDirectory(directory)).await?.ok_or_else(snapshot_removed).map(Some)
    }

    /// All snapshots, sorted by path. That includes those that are being built or removed.
    ///
    /// # Errors
    /// `Unsupported` until all metadata nodes are upgraded, and for the client of a subdirectory.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut snapshots = self.meta().snapshots().await?;
        snapshots.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(snapshots)
    }

    /// The number of snapshots in the cluster, and the space that only they use.
    ///
    /// # Errors
    /// Errors of metadata.
    pub async fn snapshot_totals(&self) -> Result<SnapshotTotals> {
        self.meta().snapshot_totals().await
    }

    /// Removes a snapshot for good. Its path is gone at once, and the cluster frees its space in the background. A
    /// symbolic link at the end of the path is not followed.
    ///
    /// # Errors
    /// `NotFound`. `InvalidInput` if the path is no snapshot, or only a part of one.
    pub async fn remove_snapshot(&self, path: impl AsRef<[u8]>) -> Result<()> {
        // Without a `/` at the end, which would follow a link.
        let path = RemotePath::new(path.as_ref());
        Box::pin(self.remove_snapshot_at(path.bytes())).await.context(|| shown(path.bytes()))
    }

    async fn remove_snapshot_at(&self, path: &[u8]) -> Result<()> {
        let resolved = self.namespace().resolve_no_follow(path).await?;
        let Some(snapshot) = self.snapshot_around(&resolved).await? else {
            let error = Error::new(ErrorKind::InvalidInput, "this is not a snapshot");
            return Err(hinted(error, "`torchfs snapshot ls` lists the snapshots"));
        };
        let attr = resolved.attr.as_ref().ok_or_else(no_such_file)?;
        if attr.kind != FileKind::Directory || self.snapshot_of_root(attr.ino).await?.is_none() {
            let whole = printable(&snapshot.path);
            let message = format!("this is a part of the snapshot {whole}, which can only be removed as a whole");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let (parent, name) = parent_and_name(resolved)?;
        self.namespace().apply_for_done(ExtendedOp::Snapshot(SnapshotOp::Remove { parent, name }).into()).await
    }

    /// The snapshot whose top directory this is.
    pub(super) async fn snapshot_of_root(&self, ino: InodeId) -> Result<Option<SnapshotInfo>> {
        self.find_snapshot(SnapshotQuery::OfRoot(ino)).await
    }

    async fn find_snapshot(&self, query: SnapshotQuery) -> Result<Option<SnapshotInfo>> {
        Ok(self.meta().find_snapshots(query).await?.pop())
    }
}

fn snapshot_removed() -> Error {
    Error::new(ErrorKind::NotFound, "the snapshot was removed")
}
