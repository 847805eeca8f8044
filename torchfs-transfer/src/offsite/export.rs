//! [`export_snapshot`]: writes the files of a snapshot as plain objects, and everything else into a manifest.
//!
//! The rule: the manifest in the bucket can always be restored. Objects are added before it is replaced, and removed
//! afterwards. One that must change earlier is first copied to a key that a receiver tries too.

mod inventory;
mod leftovers;
mod listing;
mod nesting;
mod rescues;
mod writer;

use super::entry::{ManifestEntry, is_plain_key, report_path};
use super::manifest::ManifestWriter;
use super::report::{SnapshotSyncReport, tolerate_damage};
use super::walk::{ManifestWalk, SentSnapshot, WalkHashes};
use crate::objects::comparison::check_options;
use crate::objects::keys::{directories_of, may_be_rewritten};
use crate::objects::report::{EXPORT_MARKER_KEY, MANIFEST_KEY, PREVIOUS_PREFIX};
use crate::objects::window::{FILE_BYTES_MIN, GROUP_BYTES, TaskWindow};
use crate::scratch::{ScratchList, ScratchTable};
use crate::sync::options::SyncOptions;
use crate::sync::report::{PlannedAction, SyncReport};
use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use inventory::PrefixInventory;
use leftovers::delete_leftovers;
use listing::{ListedObject, PrefixListing, is_file_key};
use nesting::refuse_other_exports;
use serde::{Deserialize, Serialize};
use std::mem::take;
use std::sync::Arc;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_objects::ObjectTarget;
use torchfs_protocol::meta::{ContentHash, FROZEN_HASHES_MAX, SnapshotOp};
use torchfs_protocol::settings::PACK_BYTES_MAX;
use torchfs_protocol::text::printable;
use writer::{ExportItem, ExportOutcome, ExportWriter};

/// The limit of S3, Google and Azure, with the prefix.
const KEY_BYTES_MAX: usize = 1024;

/// Exports a whole snapshot, so that [`receive_snapshot`](crate::receive_snapshot) can restore it with the same digest.
///
/// Objects that have the content of their files are skipped. So a repeated call resumes, and an export over an earlier
/// version writes only the changed paths. That version stays restorable until the new one is complete. Call
/// [`ObjectTarget::finish_aborts`] before the process ends.
///
/// # Errors
/// `InvalidInput` if `snapshot` is not a whole snapshot, and for exclusions and [`SyncOptions::is_checksum`]. `Exists`
/// inside another export, and if objects of one below the target would be used or deleted. Errors of the bucket and of the
/// cluster. Damaged files are listed in the report, and the export then has no new manifest.
pub async fn export_snapshot(
    client: &Client,
    snapshot: impl AsRef<[u8]>,
    target: &ObjectTarget,
    options: SyncOptions,
) -> Result<SnapshotSyncReport> {
    let path = snapshot.as_ref();
    match export(client, path, target, &options).await {
        Err(error) if error.kind() == ErrorKind::NoSpace && options.is_delete && !options.is_dry_run => {
            let deleted = delete_leftovers(client, path, target).await.context(|| format!("after '{error}'"))?;
            if deleted == 0 {
                return Err(error);
            }
            tracing::warn!("trying again without {deleted} objects that belong to neither version: {error}");
            let mut report = export(client, path, target, &options).await?;
            report.sync.deleted += deleted;
            Ok(report)
        }
        report => report,
    }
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
        let SentSnapshot { root, header } = SentSnapshot::open(client, path).await?;
        let inventory = Arc::new(PrefixInventory::load(target.source()).await?);
        Box::pin(refuse_other_exports(client, path, target, options, &inventory)).await?;
        if inventory.listing.get(EXPORT_MARKER_KEY)?.is_none() && !options.is_dry_run {
            Box::pin(target.put(EXPORT_MARKER_KEY, Bytes::new(), "")).await?;
        }
        let mut export = SnapshotExport {
            client,
            target,
            options,
            writer: Arc::new(ExportWriter::new(client, path, target, options, inventory.clone())),
            inventory,
            tasks: TaskWindow::new(),
            new_hashes: Vec::new(),
            files: ScratchList::default(),
            settled_keys: ScratchTable::default(),
            displaced_files: 0,
            report: SyncReport::default(),
        };
        let mut manifest = ManifestWriter::new(header)?;
        export.write_files(ManifestWalk::new(client, &root, WalkHashes::Stored)?, &mut manifest).await?;

        // If nothing was written, the first listing has shown the result.
        let mut result = None;
        if !options.is_dry_run && export.report.copied.files > 0 && export.report.copied.failed.is_empty() {
            let listing = result.insert(PrefixListing::load(target.source()).await?);
            export.check_result(listing).await?;
        }

        let mut report = SnapshotSyncReport::default();
        if !options.is_dry_run && export.report.copied.failed.is_empty() {
            let (text, digest) = manifest.finish()?;
            client.store_hashes(SnapshotOp::SetDigest { root: root.ino, digest: digest.into() }).await?;
            export.writer.write_manifest(text).await?;
            report.digest = Some(digest.to_string());
        }

        let inventory = export.inventory.clone();
        let deleted = export.delete_extra(result.as_ref().unwrap_or(&inventory.listing)).await;
        deleted.context(|| "the export is complete, but old objects remain")?;
        report.sync = export.report;
        Ok(report)
    })
}

/// A file of the new manifest.
#[derive(Serialize, Deserialize)]
struct ExportedFile {
    path: Vec<u8>,
    key: String,
    object: ListedObject,
}

struct SnapshotExport<'a> {
    client: &'a Client,
    target: &'a ObjectTarget,
    options: &'a SyncOptions,
    writer: Arc<ExportWriter>,
    inventory: Arc<PrefixInventory>,
    tasks: TaskWindow<Result<Vec<ExportItem>>>,
    /// Computed during uploads, and not stored yet.
    new_hashes: Vec<(InodeId, ContentHash)>,
    files: ScratchList<ExportedFile>,
    /// Those of the new manifest, and those that were deleted because they were in the way.
    settled_keys: ScratchTable<str, ()>,
    /// Those with a hashed key, because old objects are in the way.
    displaced_files: u64,
    report: SyncReport,
}

impl SnapshotExport<'_> {
    async fn write_files(&mut self, mut walk: ManifestWalk, manifest: &mut ManifestWriter) -> Result<()> {
        let mut group = Vec::new();
        let mut group_bytes = 0;
        while let Some(mut walked) = walk.next().await? {
            let entry = &mut walked.entry;
            let size = entry.size;
            let mut existing = None;
            if entry.is_file() {
                entry.has_hashed_key = !self.make_room_for_path(entry).await?;
                let key = entry.key();
                existing = self.inventory.existing(&key)?;
                self.settled_keys.insert(&key, &())?;
            }
            group.push(ExportItem { walked, existing, outcome: ExportOutcome::Unchanged });
            group_bytes += size.max(FILE_BYTES_MIN);
            if group_bytes >= GROUP_BYTES || size > PACK_BYTES_MAX {
                self.tasks.spawn_ordered(take(&mut group_bytes), self.writer.clone().write_group(take(&mut group)));
                while let Some(items) = self.tasks.next_due().await? {
                    self.record(items?, manifest).await?;
                }
            }
        }
        self.tasks.spawn_ordered(group_bytes, self.writer.clone().write_group(group));
        while let Some(items) = self.tasks.next().await? {
            self.record(items?, manifest).await?;
        }
        if self.displaced_files > 0 {
            tracing::warn!(
                "{} of the files have objects below {MANIFEST_KEY}.files/, because a file has become a directory or the \
                 reverse, and the old objects are in the way; --delete gives them their names",
                self.displaced_files
            );
        }
        self.store_hashes().await
    }

    /// Returns whether the path of a file can be its key. Many servers cannot have `a` beside `a/b`.
    async fn make_room_for_path(&mut self, entry: &ManifestEntry) -> Result<bool> {
        let url_bytes = self.target.source().url().to_string().len();
        let is_plain = url_bytes + entry.path.len() <= KEY_BYTES_MAX && is_plain_key(&entry.path);
        let Some(key) = str::from_utf8(&entry.path).ok().filter(|_| is_plain) else { return Ok(false) };
        let inventory = self.inventory.clone();
        if inventory.listing.get(key)?.is_some() {
            return Ok(true);
        }
        if may_be_rewritten(key) {
            return Ok(false);
        }

        let mut above = Vec::new();
        for directory in directories_of(key) {
            above.extend(inventory.existing(directory)?);
        }
        let is_directory = inventory.listing.has_directory(key)?;
        if !self.target.can_replace_directories()
            && (is_directory || inventory.listing.get(&entry.hashed_key())?.is_some())
        {
            return Ok(false);
        }
        if !self.options.is_delete && (is_directory || !above.is_empty()) {
            self.displaced_files += 1;
            return Ok(false);
        }

        let mut removals = TaskWindow::new();
        for existing in above {
            self.remove_obstacle(&existing.object.key, &mut removals).await?;
        }
        if is_directory {
            let mut below = self.target.source_below(key).list();
            while let Some(object) = below.try_next().await? {
                self.remove_obstacle(&format!("{key}/{}", object.key), &mut removals).await?;
            }
        }
        while removals.next().await?.transpose()?.is_some() {}
        Ok(true)
    }

    async fn remove_obstacle(&mut self, key: &str, removals: &mut TaskWindow<Result<()>>) -> Result<()> {
        if !is_file_key(key) || self.settled_keys.contains(key)? {
            return Ok(());
        }
        self.settled_keys.insert(key, &())?;
        self.report.deleted += 1;
        if self.options.is_dry_run {
            self.report.planned.push((PlannedAction::Delete, key.into()));
            return Ok(());
        }
        removals.spawn(0, self.writer.clone().rescue_and_delete(key.to_owned()));
        while removals.next_due().await?.transpose()?.is_some() {}
        Ok(())
    }

    async fn record(&mut self, items: Vec<ExportItem>, manifest: &mut ManifestWriter) -> Result<()> {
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
                ExportOutcome::Failed(error) => self.fail(&entry.path, error)?,
            }
            manifest.push(&entry).context(|| printable(&entry.path))?;
            if entry.is_file() {
                let key = entry.key();
                let object = ListedObject { size: entry.size, etag: entry.etag };
                self.files.push(&ExportedFile { path: entry.path, key, object })?;
            }
        }
        Ok(())
    }

    fn fail(&mut self, path: &[u8], error: Error) -> Result<()> {
        tolerate_damage(&error, self.report.copied.failed.len()).context(|| printable(path))?;
        self.report.copied.failed.push((report_path(path), error));
        Ok(())
    }

    async fn store_hashes(&mut self) -> Result<()> {
        if self.new_hashes.is_empty() {
            return Ok(());
        }
        self.client.store_hashes(SnapshotOp::SetHashes(take(&mut self.new_hashes))).await
    }

    /// Fails each file that the bucket does not list as the new manifest has it.
    async fn check_result(&mut self, listing: &PrefixListing) -> Result<()> {
        let files = take(&mut self.files);
        for file in files.read() {
            let file = file?;
            tokio::task::consume_budget().await;
            let problem = match listing.get(&file.key)? {
                Some(listed) if listed == file.object => continue,
                Some(_) => "the bucket lists another object under its key",
                None => "the bucket does not list its key",
            };
            let message = format!("{problem}: the server may rewrite this name, or another program writes there");
            self.fail(&file.path, Error::new(ErrorKind::Corrupt, message))?;
        }
        Ok(())
    }

    /// Removes what only the old manifest needed.
    async fn delete_extra(&mut self, listing: &PrefixListing) -> Result<()> {
        let is_complete = self.report.copied.failed.is_empty();
        let mut deletions = TaskWindow::new();
        for key in listing.take_keys().read() {
            let key = key?;
            if key == MANIFEST_KEY || key == EXPORT_MARKER_KEY || self.settled_keys.contains(&key)? {
                continue;
            }
            if key.starts_with(PREVIOUS_PREFIX) {
                if !is_complete || self.options.is_dry_run {
                    continue;
                }
            } else if !is_complete || !self.options.is_delete {
                self.report.only_in_target += 1;
                continue;
            } else {
                self.report.deleted += 1;
                if self.options.is_dry_run {
                    self.report.planned.push((PlannedAction::Delete, key.into()));
                    continue;
                }
            }
            deletions.spawn(0, self.writer.clone().delete(key));
            while deletions.next_due().await?.transpose()?.is_some() {}
        }
        while deletions.next().await?.transpose()?.is_some() {}
        Ok(())
    }
}
