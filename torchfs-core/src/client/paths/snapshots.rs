//! Snapshots of directories: makes, finds, protects and removes them. The metadata leader does the work.

use super::{no_such_file, parent_and_name};
use crate::AsPath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::messages::hinted;
use crate::namespace::{has_wildcards, plain, shown};
use crate::remote_path::RemotePath;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::{
    Attr, FeatureOp, FileKind, Resolved, SnapshotDetails, SnapshotInfo, SnapshotOp, SnapshotQuery, SnapshotState,
    SnapshotTotals, check_snapshot_message, snapshot_name,
};
use torchfs_protocol::text::printable;

/// The pauses between two requests of a wait.
const PAUSES: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(250));

/// How long a request waits for a cluster that has just started to count its entries.
const COUNT_DEADLINE: Duration = Duration::from_secs(5);

/// How long a snapshot may wait for the earlier builds of its token, whose progress its client does not see.
const QUEUE_DEADLINE: Duration = Duration::from_secs(3600);

/// How long a build may make no progress. A new leader first removes what its predecessor has built.
const BUILD_DEADLINE: Duration = Duration::from_secs(600);

/// How long the wait for a build outlasts metadata that does not answer, and the pause after each failed request.
const OUTAGE_DEADLINE: Duration = Duration::from_secs(300);
const OUTAGE_PAUSE: Duration = Duration::from_secs(5);

/// What [`Client::begin_snapshot`] stores with a snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotOptions {
    /// Any text of up to 1,024 bytes.
    pub message: String,
    /// Whether it is [protected](Client::protect_snapshot) from the moment at which it can be read.
    pub is_protected: bool,
}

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
    /// - `Conflict` while an upgraded cluster counts its files
    /// - `Io` if writes below the directory were discarded, until [`Client::sync`] has reported that
    /// - `TooLarge` if the token or the cluster has too many snapshots or builds; `Conflict` if the build is cancelled
    /// - `Timeout` after an hour behind other snapshots, or ten minutes without progress. The build continues.
    pub async fn create_snapshot<F>(&self, path: impl AsPath<F>, label: &str) -> Result<SnapshotInfo> {
        self.create_snapshot_with(path, label, |_| {}).await
    }

    /// [`Client::create_snapshot`], which reports the state of the build several times a second.
    ///
    /// # Errors
    /// As [`Client::create_snapshot`].
    pub async fn create_snapshot_with<F>(
        &self,
        path: impl AsPath<F>,
        label: &str,
        progress: impl FnMut(&SnapshotInfo) + Send,
    ) -> Result<SnapshotInfo> {
        let path = path.path_bytes();
        let number = self.begin_snapshot(path, label, &SnapshotOptions::default()).await?;
        self.wait_for_snapshot(number, progress).await.context(|| shown(path))
    }

    /// Queues the build of a snapshot, and returns its [number](SnapshotInfo::number).
    ///
    /// ```
    /// # async fn example(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
    /// let mut options = torchfs_core::SnapshotOptions::default();
    /// (options.message, options.is_protected) = ("labels of the paper".to_owned(), true);
    /// let number = client.begin_snapshot("/data", "v3", &options).await?;
    /// let snapshot = client.wait_for_snapshot(number, |_| {}).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`Client::create_snapshot`]. `InvalidInput` for a message that is too long.
    pub async fn begin_snapshot<F>(&self, path: impl AsPath<F>, label: &str, options: &SnapshotOptions) -> Result<u64> {
        let path = path.path_bytes();
        Box::pin(self.queue_snapshot(path, label, options)).await.context(|| shown(path))
    }

    async fn queue_snapshot(&self, path: &[u8], label: &str, options: &SnapshotOptions) -> Result<u64> {
        let call = async {
            check_snapshot_message(&options.message)?;
            let Resolved { parent, name, attr } = self.namespace().resolve(path).await?;
            if attr.ok_or_else(no_such_file)?.kind != FileKind::Directory {
                return Err(Error::new(ErrorKind::NotDirectory, "only a directory can have a snapshot"));
            }
            snapshot_name(name.as_ref(), label)?;
            self.require_reported(&plain(path)).await?;
            let parent_path = String::from_utf8_lossy(RemotePath::new(&plain(path)).parent().bytes()).into_owned();
            let (source, label) = (name, label.to_owned());
            let op = if *options == SnapshotOptions::default() {
                SnapshotOp::Begin { parent, source, label, parent_path }
            } else {
                let SnapshotOptions { message, is_protected } = options.clone();
                let details = SnapshotDetails { message, is_protected, ..SnapshotDetails::default() };
                SnapshotOp::BeginWith { parent, source, label, parent_path, details }
            };
            let (began, mut pauses) = (Instant::now(), PAUSES);
            loop {
                // The operation touches `parent`, so it waits for the whole write-back queue.
                match self.meta().queue_snapshot(op.clone()).await {
                    Err(error) if error.kind() == ErrorKind::Conflict && began.elapsed() < COUNT_DEADLINE => {}
                    Err(error) if error.kind().is_transient() && error.kind() != ErrorKind::Conflict => {
                        return Err(hinted(error, "the build may have begun: `torchfs snapshot ls` shows it"));
                    }
                    begun => return begun,
                }
                sleep(pauses.next_pause()).await;
            }
        };
        self.home().run(call).await
    }

    /// Waits until the snapshot of [`Client::begin_snapshot`] can be read. It reports the state of the build several
    /// times a second, and outlasts five minutes without metadata. Only the result has the message, the token and the protection.
    ///
    /// # Errors
    /// As [`Client::create_snapshot`].
    pub async fn wait_for_snapshot(
        &self,
        number: u64,
        mut progress: impl FnMut(&SnapshotInfo) + Send,
    ) -> Result<SnapshotInfo> {
        let call = async {
            let (mut latest, mut progressed, mut pauses) = (None, Instant::now(), PAUSES);
            let mut answered = Instant::now();
            loop {
                let found = match self.find_snapshot(SnapshotQuery::Progress(number)).await {
                    // `Conflict` is the outcome of a build that has ended.
                    Err(error) if error.kind().is_transient() && error.kind() != ErrorKind::Conflict => {
                        if answered.elapsed() >= OUTAGE_DEADLINE {
                            return Err(hinted(error, "the build may continue: `torchfs snapshot ls` shows it"));
                        }
                        tracing::warn!("still waiting for the snapshot: {error}");
                        sleep(OUTAGE_PAUSE).await;
                        continue;
                    }
                    found => found?,
                };
                answered = Instant::now();
                let info = found.filter(|info| info.state != SnapshotState::Removing).ok_or_else(snapshot_removed)?;
                progress(&info);
                let (deadline, problem) = match info.state {
                    SnapshotState::Ready => return self.with_details(info).await,
                    SnapshotState::Queued => (QUEUE_DEADLINE, "has waited for other snapshots"),
                    _ => (BUILD_DEADLINE, "has made no progress"),
                };
                if latest.as_ref() != Some(&info) {
                    (latest, progressed) = (Some(info), Instant::now());
                } else if progressed.elapsed() >= deadline {
                    let message = format!("the snapshot {problem} for {} minutes", deadline.as_secs() / 60);
                    let error = Error::new(ErrorKind::Timeout, message);
                    return Err(hinted(error, "the build continues: `torchfs snapshot ls` shows it"));
                }
                sleep(pauses.next_pause()).await;
            }
        };
        self.home().run(call).await
    }

    /// Gives up the build of a snapshot that is queued or being built. Nothing happens if it has failed already.
    ///
    /// # Errors
    /// `InvalidInput` if the snapshot is complete.
    pub async fn cancel_snapshot(&self, number: u64) -> Result<()> {
        self.meta().apply_for_done(FeatureOp::Snapshot(SnapshotOp::Cancel(number)).into()).await
    }

    /// The snapshot that a file or directory is in, at any depth. `None` if it is in none. Symbolic links are followed.
    pub async fn snapshot_info<F>(&self, path: impl AsPath<F>) -> Result<Option<SnapshotInfo>> {
        let path = path.path_bytes();
        let resolved = self.namespace().resolve(path).await.context(|| shown(path))?;
        let Some(found) = self.snapshot_around(&resolved).await.context(|| shown(path))? else { return Ok(None) };
        self.with_details(found).await.map(Some).context(|| shown(path))
    }

    async fn with_details(&self, mut snapshot: SnapshotInfo) -> Result<SnapshotInfo> {
        self.meta().add_snapshot_details(std::slice::from_mut(&mut snapshot)).await.map(|()| snapshot)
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
    /// `Unsupported` for the client of a subdirectory.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotInfo>> {
        let mut snapshots = self.meta().snapshots().await?;
        self.meta().add_snapshot_details(&mut snapshots).await?;
        snapshots.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(snapshots)
    }

    /// The number of snapshots in the cluster, and the space that only they use.
    pub async fn snapshot_totals(&self) -> Result<SnapshotTotals> {
        self.meta().snapshot_totals().await
    }

    /// Removes a snapshot for good. Its path is gone at once, and the cluster frees its space in the background. A
    /// symbolic link at the end of the path is not followed. If a build is about to get the path, that build is cancelled.
    ///
    /// # Errors
    /// `NotFound`. `InvalidInput` if the path is no snapshot, or only a part of one. `NotPermitted` if it is protected.
    pub async fn remove_snapshot<F>(&self, path: impl AsPath<F>) -> Result<()> {
        // Without a `/` at the end, which would follow a link.
        let path = RemotePath::new(path.path_bytes());
        Box::pin(self.remove_snapshot_at(path.bytes())).await.context(|| shown(path.bytes()))
    }

    async fn remove_snapshot_at(&self, path: &[u8]) -> Result<()> {
        let resolved = self.namespace().resolve_no_follow(path).await?;
        let is_unfinished = resolved.attr.is_none();
        if !is_unfinished {
            self.root_of_snapshot(&resolved).await?;
        }
        let (parent, name) = parent_and_name(resolved)?;
        let removal =
            self.namespace().apply_for_done(FeatureOp::Snapshot(SnapshotOp::Remove { parent, name }).into()).await;
        self.inner.orders.frozen.check_again();
        match removal {
            Err(error) if is_unfinished && error.kind() == ErrorKind::NotFound => Err(no_such_file()),
            outcome => outcome,
        }
    }

    /// Protects a snapshot: nobody can remove it until an administrator calls [`Client::unprotect_snapshot`]. A symbolic
    /// link at the end of the path is not followed.
    ///
    /// # Errors
    /// `NotFound`. `InvalidInput` if the path is no snapshot, or only a part of one.
    pub async fn protect_snapshot<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.set_protection(path.path_bytes(), |root| SnapshotOp::SetProtection { root, is_protected: true }).await
    }

    /// Lifts the protection of a snapshot.
    ///
    /// # Errors
    /// As [`Client::protect_snapshot`]. `PermissionDenied` unless the client is an administrator.
    pub async fn unprotect_snapshot<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.set_protection(path.path_bytes(), |root| SnapshotOp::SetProtection { root, is_protected: false }).await
    }

    async fn set_protection(&self, path: &[u8], op: fn(InodeId) -> SnapshotOp) -> Result<()> {
        let path = RemotePath::new(path);
        let change = async {
            let root = self.root_of_snapshot(&self.namespace().resolve_no_follow(path.bytes()).await?).await?;
            self.meta().apply_for_done(FeatureOp::Snapshot(op(root)).into()).await
        };
        Box::pin(change).await.context(|| shown(path.bytes()))
    }

    /// Checks that a path is a whole snapshot.
    pub(super) async fn root_of_snapshot(&self, resolved: &Resolved) -> Result<InodeId> {
        let Some(snapshot) = self.snapshot_around(resolved).await? else {
            let error = Error::new(ErrorKind::InvalidInput, "this is not a snapshot");
            return Err(hinted(error, "`torchfs snapshot ls` lists the snapshots"));
        };
        let attr = resolved.attr.as_ref().ok_or_else(no_such_file)?;
        if attr.kind != FileKind::Directory || self.snapshot_of_root(attr.ino).await?.is_none() {
            let whole = printable(&snapshot.path);
            let message = format!(
                "this is a part of the snapshot {whole}, which can only be removed, protected or indexed as a whole"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(attr.ino)
    }

    /// The snapshot whose top directory this is.
    pub(super) async fn snapshot_of_root(&self, ino: InodeId) -> Result<Option<SnapshotInfo>> {
        self.find_snapshot(SnapshotQuery::OfRoot(ino)).await
    }

    async fn find_snapshot(&self, query: SnapshotQuery) -> Result<Option<SnapshotInfo>> {
        Ok(self.meta().find_snapshots(query).await?.pop())
    }
}

#[doc(hidden)]
impl Client {
    /// The snapshot whose top directory this is, with its details.
    pub async fn whole_snapshot(&self, root: &Attr) -> Result<Option<SnapshotInfo>> {
        if root.kind != FileKind::Directory || !root.is_frozen() {
            return Ok(None);
        }
        let Some(found) = self.snapshot_of_root(root.ino).await? else { return Ok(None) };
        self.with_details(found).await.map(Some)
    }

    /// [`Client::expand_pattern`], which also finds the paths that queued and running builds will get. These come first.
    /// Fails with `NotFound` if nothing matches.
    pub async fn expand_snapshot_pattern(&self, path: &RemotePath) -> Result<Vec<RemotePath>> {
        let namespace = self.namespace();
        // Before the names, so that a build that ends meanwhile is in at least one list.
        let all = if has_wildcards(path.bytes()) { self.meta().snapshots().await? } else { Vec::new() };
        let Some(matches) = namespace.match_pattern(path).await? else { return Ok(vec![path.clone()]) };
        let (mut found, mut directories) = (Vec::new(), BTreeMap::new());
        for directory in &matches.directories {
            directories.extend(namespace.directory_inode(directory).await?.map(|ino| (ino, directory)));
        }
        // The latest first, so that no cancellation starts the next build.
        for build in all.iter().rev().filter(|it| matches!(it.state, SnapshotState::Queued | SnapshotState::Building)) {
            let name = build.path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
            if matches.last.matches(name)
                && let Some(parent) = namespace.directory_inode(&RemotePath::new(&build.path).parent()).await?
                && let Some(path) = directories.get(&parent).map(|directory| directory.join(name))
                && !matches.paths.contains(&path)
            {
                found.push(path);
            }
        }
        found.extend(matches.paths);
        if found.is_empty() {
            return Err(Error::new(ErrorKind::NotFound, "no file matches this pattern"));
        }
        Ok(found)
    }
}

fn snapshot_removed() -> Error {
    Error::new(ErrorKind::NotFound, "the snapshot was removed")
}
