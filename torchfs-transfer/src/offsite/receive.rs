//! [`receive_snapshot`]: makes a directory equal to a manifest, verifies it, and makes its snapshot.
//!
//! The rules: nothing changes before the manifest and the directory are checked. The snapshot is begun only when the
//! directory equals the manifest.

mod changes;
mod target;

use super::base::BaseSnapshot;
use super::comparison::{ManifestComparison, ReceivePlan, ReceiveStage};
use super::creation::ManifestCreation;
use super::entry::{report_path, split_path};
use super::lock::{LOCK_NAME, ReceiveLock};
use super::manifest::Manifest;
use super::report::SnapshotSyncReport;
use super::source::SnapshotSender;
use super::walk::{ManifestWalk, WalkHashes};
use crate::index::index_snapshot;
use crate::options::Progress;
use crate::scratch::ScratchTable;
use crate::sharing::LayoutKey;
use crate::sync::report::PlannedAction;
use changes::{remove_entries, update_attributes};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::sync::Arc;
use target::ReceiveTarget;
use torchfs_core::client::SnapshotLineage;
use torchfs_core::{Client, Context, DigestOptions, Error, ErrorKind, InodeId, Result, SnapshotOptions};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, SnapshotInfo, SnapshotOp};
use torchfs_protocol::text::printable;

/// Options of [`receive_snapshot`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ReceiveOptions {
    /// Counters to update.
    pub progress: Arc<Progress>,
    /// Changes no file, and lists the changes in [`SyncReport::planned`](crate::SyncReport::planned).
    pub is_dry_run: bool,
    /// Replaces the content of a directory that differs from its latest snapshot, or that may be newer than the source.
    pub is_forced: bool,
    /// Reads the directory's latest snapshot instead of trusting its stored hashes, and fetches its damaged files again.
    /// An existing target is read too, and fails if it is damaged.
    pub is_checksum: bool,
}

/// Makes the snapshot `target`, such as `/data@v2`, with the digest, message and index of the sender's.
///
/// The directory `/data` becomes equal to it first. Content that its latest snapshot has under any name is shared. The
/// rest is fetched, and verified by its hash. A repeated call resumes. Owners are restored only by root.
/// The new files fill the metadata cache of `client`, up to its share of the client's memory budget.
///
/// ```
/// use torchfs_core::{Client, RemotePath};
/// use torchfs_transfer::{ReceiveOptions, SnapshotSender, receive_snapshot};
/// # async fn run(near: Client, far: Client) -> torchfs_core::Result<()> {
/// let sender = SnapshotSender::Cluster(near, RemotePath::new(b"/data@v2"));
/// let report = receive_snapshot(&far, &sender, "/data@v2", ReceiveOptions::default()).await?;
/// assert!(report.snapshot.is_some(), "damaged files: {:?}", report.sync.copied.failed);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// Missing and altered files are listed in the report, which then has no snapshot.
/// - `NotFound` for an export without a manifest, and `Corrupt` for a damaged manifest
/// - `NotEmpty` unless the directory is absent, empty, or equal to its latest snapshot, which precedes the source
/// - `InvalidInput` if the target is the source itself
/// - `Exists` if the target exists with another digest
/// - `Conflict` if another receiver or writer uses the directory
pub async fn receive_snapshot(
    client: &Client,
    sender: &SnapshotSender,
    target: impl AsRef<[u8]>,
    options: ReceiveOptions,
) -> Result<SnapshotSyncReport> {
    receive(client, sender, target.as_ref(), options).await
}

fn receive<'a>(
    client: &'a Client,
    sender: &'a SnapshotSender,
    target: &'a [u8],
    options: ReceiveOptions,
) -> BoxFuture<'a, Result<SnapshotSyncReport>> {
    Box::pin(async move {
        let client = &client.for_upload();
        let target = ReceiveTarget::locate(client, target).await?;
        let root = target.root().await?;
        target.refuse_own_source(sender).boxed().await?;
        let (manifest, sender_walk) = sender.open().boxed().await?;
        check_names(&manifest).await?;

        let directory = target.directory.clone();
        let is_locked = client.lstat(directory.join(LOCK_NAME.as_bytes()).bytes()).await.if_found()?.is_some();
        let existing = target.existing().boxed().await?;
        let verified = ScratchTable::default();
        let mut receiver = SnapshotReceiver { client, sender, sender_walk, target, options, manifest, verified };
        if let Some(snapshot) = existing.filter(|_| !is_locked) {
            return receiver.confirm(snapshot).boxed().await;
        }
        if receiver.options.is_dry_run {
            return receiver.run().boxed().await;
        }

        if root.is_none() {
            client.mkdir_all(directory.bytes()).await?;
        }
        let lock = ReceiveLock::acquire(client, &directory).boxed().await.context(|| &directory)?;
        let report = receiver.run().boxed().await;
        let released = lock.release(client).boxed().await.context(|| format!("unlock {directory}"));
        report.and_then(|report| released.map(|()| report))
    })
}

/// Snapshots of early releases can have names that a new snapshot leaves out.
async fn check_names(manifest: &Manifest) -> Result<()> {
    for entry in manifest.entries.read() {
        let path = entry?.path;
        let (_, name) = split_path(&path);
        if is_staging_name(name) {
            let message =
                format!("'{}' has the name of unfinished work, which no new snapshot can have", printable(&path));
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        tokio::task::consume_budget().await;
    }
    Ok(())
}

struct SnapshotReceiver<'a> {
    client: &'a Client,
    sender: &'a SnapshotSender,
    sender_walk: Option<ManifestWalk>,
    target: ReceiveTarget<'a>,
    options: ReceiveOptions,
    manifest: Manifest,
    /// The files that have the content of the manifest's entry with their path.
    verified: ScratchTable<LayoutKey, ()>,
}

impl SnapshotReceiver<'_> {
    async fn run(&mut self) -> Result<SnapshotSyncReport> {
        let client = self.client;
        if let Some(snapshot) = self.target.existing().await? {
            return self.confirm(snapshot).boxed().await;
        }
        let (base, plan) = self.plan().boxed().await?;
        if self.options.is_dry_run {
            return self.list_changes(&base, &plan).await;
        }

        let root = client.stat(self.target.directory.bytes()).await?.ino;
        self.target.set_marker(root, Some(Vec::new())).await?;
        // Removals come first, so a quota needs room for only one version.
        remove_entries(client, &plan).boxed().await?;
        let progress = &self.options.progress;
        let creation = ManifestCreation { client, manifest: &self.manifest, plan: &plan, base: &base, progress };
        let report = creation.run(self.sender, self.sender_walk.take(), root, &self.verified).boxed().await?;
        if !report.sync.copied.failed.is_empty() {
            return Ok(report);
        }

        let snapshot = self.freeze(root, &base).boxed().await?;
        self.finish(snapshot, report).await
    }

    /// Compares the directory with the manifest, and checks that it may be changed.
    async fn plan(&mut self) -> Result<(BaseSnapshot, ReceivePlan)> {
        let root = self.target.root().await?;
        let latest = self.target.latest_snapshot().await?;
        let mut is_resumed = false;
        let mut is_protected = false;
        if let Some(root) = root.as_ref().filter(|_| !self.options.is_forced) {
            is_resumed = self.target.marker(root.ino).await?.is_some();
            is_protected = !self.target.is_empty(root).await?;
            if is_protected && !is_resumed {
                self.target.check_unchanged(latest.as_ref()).await?;
            }
        }

        let hashes = if self.options.is_checksum { WalkHashes::Reread } else { WalkHashes::All };
        let base = BaseSnapshot::load(self.client, latest.as_ref(), hashes).await?;
        let stage = if is_resumed { ReceiveStage::Resumed } else { ReceiveStage::New };
        let plan = self.compare(root, &base, stage).await?;
        if let Some(path) = plan.first_unsaved.as_ref().filter(|_| is_resumed) {
            let reason =
                format!("'{}' would be lost: neither the latest snapshot nor the new one has it", printable(path));
            return Err(self.target.refusal(&reason));
        }
        let has_changes = plan.first_difference.is_some() || plan.updates.count() > 0;
        // What an interrupted receive has yet to add reverts nothing.
        let may_revert = if is_resumed { plan.removals.count() > 0 } else { has_changes };
        if let Some(latest) = latest.filter(|_| is_protected && may_revert) {
            self.target.refuse_newer_work(&latest, &self.manifest.header.ids).boxed().await?;
        }
        Ok((base, plan))
    }

    async fn compare(&mut self, root: Option<Attr>, base: &BaseSnapshot, stage: ReceiveStage) -> Result<ReceivePlan> {
        ManifestComparison::run(self.client, &self.manifest, root, base, &self.verified, stage).await
    }

    async fn list_changes(&mut self, base: &BaseSnapshot, plan: &ReceivePlan) -> Result<SnapshotSyncReport> {
        let mut planned = Vec::new();
        for removal in plan.removals.read() {
            let removal = removal?;
            if !removal.is_replaced {
                planned.push((PlannedAction::Delete, report_path(&removal.path)));
            }
        }
        let progress = &self.options.progress;
        let mut creation = ManifestCreation { client: self.client, manifest: &self.manifest, plan, base, progress };
        let mut report = creation.count(|action, path| planned.push((action, report_path(path)))).await?;
        report.sync.planned = planned;
        Ok(report)
    }

    /// Verifies the directory, and makes its snapshot. No lock excludes other writers, so the snapshot is verified too.
    async fn freeze(&mut self, root: InodeId, base: &BaseSnapshot) -> Result<SnapshotInfo> {
        let client = self.client;
        let plan = self.compare(Some(client.namespace().attr(root).await?), base, ReceiveStage::Filled).await?;
        if let Some(path) = &plan.first_difference {
            return Err(self.conflict(path));
        }
        update_attributes(client, &plan).await?;

        self.target.set_marker(root, Some(self.lineage())).await?;
        let mut options = SnapshotOptions::default();
        options.message.clone_from(&self.manifest.header.message);
        let number = client.begin_snapshot(self.target.directory.bytes(), &self.target.label, &options).await?;
        let snapshot = client.wait_for_snapshot(number, |_| {}).await.context(|| &self.target.path)?;

        let frozen = client.stat(snapshot.path.as_slice()).await?;
        let plan = self.compare(Some(frozen.clone()), base, ReceiveStage::Filled).await?;
        let first_update = plan.updates.read().next().transpose()?.map(|(path, _)| path);
        if let Some(path) = plan.first_difference.or(first_update) {
            client.remove_snapshot(snapshot.path.as_slice()).await?;
            self.target.set_marker(root, Some(Vec::new())).await?;
            return Err(self.conflict(&path));
        }
        client.store_hashes(SnapshotOp::SetDigest { root: frozen.ino, digest: self.manifest.digest.into() }).await?;
        Ok(snapshot)
    }

    /// Accepts an existing snapshot with the same digest.
    async fn confirm(&self, snapshot: SnapshotInfo) -> Result<SnapshotSyncReport> {
        let mut options = DigestOptions::default();
        options.verifies = self.options.is_checksum;
        let actual = self.client.snapshot_digest_with(snapshot.path.as_slice(), options, |_, _| {}, |_| {}).await?;
        let expected = self.manifest.digest;
        if expected != actual.digest {
            let message =
                format!("{}: exists with the digest {actual}, and the source has {expected}", self.target.path);
            return Err(Error::new(ErrorKind::Exists, message));
        }
        let mut report = SnapshotSyncReport::default();
        report.sync.unchanged = snapshot.files;
        if self.options.is_dry_run { Ok(report) } else { self.finish(snapshot, report).await }
    }

    async fn finish(&self, mut snapshot: SnapshotInfo, report: SnapshotSyncReport) -> Result<SnapshotSyncReport> {
        if let Some(root) = self.target.root().await?
            && self.target.marker(root.ino).await? == Some(self.lineage())
        {
            self.target.set_marker(root.ino, None).await?;
        }
        if self.manifest.header.is_indexed {
            let indexed = index_snapshot(self.client, &snapshot.path, Arc::default()).await;
            indexed.context(|| "the snapshot is made, but its index is not")?;
        }
        snapshot.digest = Some(self.manifest.digest.into());
        Ok(SnapshotSyncReport { digest: Some(self.manifest.digest.to_string()), snapshot: Some(snapshot), ..report })
    }

    fn lineage(&self) -> Vec<u8> {
        let originals = self.manifest.header.ids.clone();
        SnapshotLineage { digest: self.manifest.digest.into(), originals, label: self.target.label.clone() }.encode()
    }

    fn conflict(&self, path: &[u8]) -> Error {
        let path = self.target.directory.join(path);
        let message =
            format!("{path}: differs from the source: another program has changed it, or it contains a snapshot");
        Error::new(ErrorKind::Conflict, message)
    }
}
