//! [`export_snapshot`]: writes the files of a snapshot as plain objects, and everything else into a manifest.
//!
//! The rule: the old manifest is deleted before the first object changes, and the new one is written last.

mod inventory;
mod writer;

use super::entry::{is_plain_key, report_path};
use super::manifest::ManifestWriter;
use super::report::{SnapshotSyncReport, tolerate_damage};
use super::walk::{ManifestWalk, SentSnapshot, WalkHashes};
use crate::objects::comparison::check_options;
use crate::objects::report::EXPORT_MARKER_KEY;
use crate::objects::window::{FILE_BYTES_MIN, GROUP_BYTES, TaskWindow};
use crate::sync::options::SyncOptions;
use crate::sync::report::{PlannedAction, SyncReport};
use bytes::Bytes;
use futures::future::BoxFuture;
use inventory::PrefixInventory;
use std::mem::take;
use std::sync::Arc;
use torchfs_core::meta::{ContentHash, FROZEN_HASHES_MAX, SnapshotOp};
use torchfs_core::settings::PACK_BYTES_MAX;
use torchfs_core::text::printable;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_objects::ObjectTarget;
use writer::{ExportItem, ExportOutcome, ExportWriter};

/// The limit of S3, Google and Azure, with the prefix.
const KEY_BYTES_MAX: usize = 1024;

/// Exports a whole snapshot, so that [`receive_snapshot`](crate::receive_snapshot) can restore it with the same digest.
///
/// Objects that have the content of their files are skipped. So a repeated call resumes, and an export over an earlier
/// version writes only the changed paths. Call [`ObjectTarget::finish_aborts`] before the process ends.
///
/// # Errors
/// `InvalidInput` if `snapshot` is not a whole snapshot, and for exclusions and [`SyncOptions::is_checksum`]. Errors of
/// the bucket and of the cluster. Damaged files are listed in the report, and the export then has no new manifest.
pub async fn export_snapshot(
    client: &Client,
    snapshot: impl AsRef<[u8]>,
    target: &ObjectTarget,
    options: SyncOptions,
) -> Result<SnapshotSyncReport> {
    export(client, snapshot.as_ref(), target, &options).await
}

fn export<'a>(
    client: &'a Client,
    path: &'a [u8],
    target: &'a ObjectTarget,
    options: &'a SyncOptions,
) -> BoxFuture<'a, Result<SnapshotSyncReport>> {
    Box::pin(async move {
        check_options(options)?;
        if !options.exclusions.is_empty() {
            return Err(Error::new(ErrorKind::InvalidInput, "a snapshot is exported whole, without exclusions"));
        }
        let SentSnapshot { root, info, header } = SentSnapshot::open(client, path).await?;
        let inventory = PrefixInventory::load(target.source(), info.files).await?;
        if !inventory.has_marker && !options.is_dry_run {
            Box::pin(target.put(EXPORT_MARKER_KEY, Bytes::new(), "")).await?;
        }
        let mut export = SnapshotExport {
            client,
            options,
            writer: Arc::new(ExportWriter::new(client, path, target, options, &inventory)),
            inventory,
            manifest: ManifestWriter::new(header)?,
            tasks: TaskWindow::new(),
            new_hashes: Vec::new(),
            report: SyncReport::default(),
        };
        let walk = ManifestWalk::new(client, &root, WalkHashes::Stored, info.files)?;
        let path_bytes_max = KEY_BYTES_MAX.saturating_sub(target.source().url().to_string().len());
        export.write_files(walk, path_bytes_max).await?;
        export.delete_extra().await?;

        let mut report = SnapshotSyncReport { sync: export.report, ..SnapshotSyncReport::default() };
        if !options.is_dry_run && report.sync.copied.failed.is_empty() {
            let (text, digest) = export.manifest.finish()?;
            client.store_hashes(SnapshotOp::SetDigest { root: root.ino, digest: digest.into() }).await?;
            export.writer.write_manifest(text).await?;
            report.digest = Some(digest.to_string());
        }
        Ok(report)
    })
}

struct SnapshotExport<'a> {
    client: &'a Client,
    options: &'a SyncOptions,
    writer: Arc<ExportWriter>,
    inventory: PrefixInventory,
    manifest: ManifestWriter,
    tasks: TaskWindow<Result<Vec<ExportItem>>>,
    /// Computed during uploads, and not stored yet.
    new_hashes: Vec<(InodeId, ContentHash)>,
    report: SyncReport,
}

impl SnapshotExport<'_> {
    async fn write_files(&mut self, mut walk: ManifestWalk, path_bytes_max: usize) -> Result<()> {
        let mut group = Vec::new();
        let mut group_bytes = 0;
        while let Some(mut walked) = walk.next().await? {
            let entry = &mut walked.entry;
            let size = entry.size;
            let mut object = None;
            if entry.is_file() {
                entry.has_hashed_key = entry.path.len() > path_bytes_max || !is_plain_key(&entry.path);
                object = self.inventory.claim(&entry.key())?;
            }
            group.push(ExportItem { walked, object, outcome: ExportOutcome::Unchanged });
            group_bytes += size.max(FILE_BYTES_MIN);
            if group_bytes >= GROUP_BYTES || size > PACK_BYTES_MAX {
                self.tasks.spawn_ordered(take(&mut group_bytes), self.writer.clone().write_group(take(&mut group)));
                while let Some(items) = self.tasks.next_due().await? {
                    self.record(items?).await?;
                }
            }
        }
        self.tasks.spawn_ordered(group_bytes, self.writer.clone().write_group(group));
        while let Some(items) = self.tasks.next().await? {
            self.record(items?).await?;
        }
        self.store_hashes().await
    }

    async fn record(&mut self, items: Vec<ExportItem>) -> Result<()> {
        if self.new_hashes.len() + items.len() > FROZEN_HASHES_MAX {
            self.store_hashes().await?;
        }
        for ExportItem { walked, outcome, .. } in items {
            let ino = walked.attr().ino;
            let mut entry = walked.entry;
            if matches!(outcome, ExportOutcome::Due | ExportOutcome::Written { .. }) {
                self.report.copied.files += 1;
                self.report.copied.bytes += entry.size;
            }
            match outcome {
                ExportOutcome::Unchanged => self.report.unchanged += u64::from(entry.is_file()),
                ExportOutcome::Due => self.report.planned.push((PlannedAction::Copy, report_path(&entry.path))),
                ExportOutcome::Written { hash, etag } => {
                    entry.etag = etag;
                    if entry.hash.replace(hash).is_none() {
                        self.new_hashes.push((ino, hash));
                    }
                }
                ExportOutcome::Failed(error) => {
                    tolerate_damage(&error, self.report.copied.failed.len()).context(|| printable(&entry.path))?;
                    self.report.copied.failed.push((report_path(&entry.path), error));
                }
            }
            self.manifest.push(&entry).context(|| printable(&entry.path))?;
        }
        Ok(())
    }

    async fn store_hashes(&mut self) -> Result<()> {
        if self.new_hashes.is_empty() {
            return Ok(());
        }
        self.client.store_hashes(SnapshotOp::SetHashes(take(&mut self.new_hashes))).await
    }

    async fn delete_extra(&mut self) -> Result<()> {
        // An extra object may be the last copy of a damaged file that was renamed.
        let may_delete = self.options.is_delete && self.report.copied.failed.is_empty();
        let mut deletions = TaskWindow::new();
        for key in self.inventory.keys.read()? {
            let key = key?;
            if self.inventory.claimed.contains(&key)? {
                continue;
            }
            if !may_delete {
                self.report.only_in_target += 1;
                continue;
            }
            self.report.deleted += 1;
            if self.options.is_dry_run {
                self.report.planned.push((PlannedAction::Delete, key.into()));
                continue;
            }
            deletions.spawn(0, self.writer.clone().delete(key));
            while deletions.next_due().await?.transpose()?.is_some() {}
        }
        while deletions.next().await?.transpose()?.is_some() {}
        Ok(())
    }
}
