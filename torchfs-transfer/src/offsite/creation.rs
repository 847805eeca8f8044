//! [`ManifestCreation`]: creates the entries of a manifest that a directory lacks, with the upload of `put`.
//!
//! The rule: entries reach the upload in the order of the manifest, so each follows its directory and its first name.

mod content;

use super::base::BaseSnapshot;
use super::comparison::ReceivePlan;
use super::entry::{ManifestEntry, report_path, split_path};
use super::manifest::Manifest;
use super::report::{SnapshotSyncReport, tolerate_damage};
use super::source::{SnapshotSender, WantedFile};
use super::walk::ManifestWalk;
use crate::objects::download::{FETCHED_MAX, PACKED_FILES_MAX};
use crate::objects::window::{FILE_BYTES_MIN, GROUP_BYTES, TaskWindow};
use crate::options::{Progress, TreeOptions};
use crate::scratch::ScratchTable;
use crate::sharing::LayoutKey;
use crate::source_walk::Destination;
use crate::sync::report::PlannedAction;
use crate::tree_upload::TreeUpload;
use crate::walk::{EntryContent, InodeSlot, OwnerPolicy, SourceEntry, TARGET_PARENT, WalkEvent};
use content::{ContentSupply, ReceiveFetcher, ReceivedItem};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use torchfs_core::client::SortedEntry;
use torchfs_core::{Client, Context, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::Name;
use torchfs_protocol::settings::PACK_BYTES_MAX;

pub struct ManifestCreation<'a> {
    pub client: &'a Client,
    pub manifest: &'a Manifest,
    pub plan: &'a ReceivePlan,
    pub base: &'a BaseSnapshot,
    pub progress: &'a Arc<Progress>,
}

impl ManifestCreation<'_> {
    /// Counts the work, and calls `on_change` for each entry that is created or updated.
    pub async fn count(&mut self, mut on_change: impl FnMut(PlannedAction, &[u8])) -> Result<SnapshotSyncReport> {
        let mut report = SnapshotSyncReport::default();
        report.sync.deleted = self.plan.extra_names;
        for (entry, kept) in self.manifest.entries.read().zip(self.plan.kept.read()).skip(1) {
            let entry = entry?;
            match kept? {
                Some(_) if entry.is_directory() => {}
                Some(kept) if kept.is_updated => {
                    on_change(PlannedAction::SetAttributes, &entry.path);
                    report.sync.updated += 1;
                }
                Some(_) => report.sync.unchanged += 1,
                None => {
                    on_change(PlannedAction::Copy, &entry.path);
                    let is_directory = entry.is_directory();
                    match supply_of(self.base, entry, None)? {
                        ContentSupply::Nothing if is_directory => report.sync.copied.directories += 1,
                        ContentSupply::Nothing => report.sync.copied.others += 1,
                        ContentSupply::Base { size, .. } => {
                            report.shared_files += 1;
                            report.shared_bytes = report.shared_bytes.saturating_add(size);
                        }
                        ContentSupply::Sender(file) => {
                            report.sync.copied.files += 1;
                            report.sync.copied.bytes = report.sync.copied.bytes.saturating_add(file.entry.size);
                        }
                    }
                }
            }
            tokio::task::consume_budget().await;
        }
        Ok(report)
    }

    /// Adds each committed file to `verified`. What was fetched is committed, even if the sender fails.
    pub async fn run(
        mut self,
        sender: &SnapshotSender,
        sender_walk: Option<ManifestWalk>,
        directory: InodeId,
        verified: &ScratchTable<LayoutKey, ()>,
    ) -> Result<SnapshotSyncReport> {
        let mut report = self.count(|_, _| {}).await?;
        let progress = self.progress.clone();
        progress.files_total.fetch_add(report.sync.copied.files, Relaxed);
        progress.bytes_total.fetch_add(report.sync.copied.bytes, Relaxed);

        let client = self.client;
        let (profile, _) = client.namespace().profile(directory).await?;
        let (events, found) = mpsc::channel(FETCHED_MAX);
        // The name is not used.
        let destination = Destination { parent: directory, name: Name::new("received")?, existing_target: None };
        let options = TreeOptions { progress: progress.clone(), preserve_permissions: true, ..TreeOptions::default() };
        let upload = TreeUpload::new(client, profile, None, &destination, options).for_sync().recording(verified);
        let mut upload = Box::pin(upload.run(found));

        let fetcher = ReceiveFetcher { client: client.clone(), sender: sender.clone(), directory, profile, progress };
        let feed = UploadFeed { events, packed_files: 0, failures: 0 };
        let (fetched, copied) = tokio::select! {
            fetched = Box::pin(self.fetch_all(Arc::new(fetcher), sender_walk, feed)) => (fetched, upload.await?),
            copied = &mut upload => return Err(copied.expect_err("only a failure ends an upload before its source")),
        };
        fetched?;
        report.sync.copied = copied;
        report.sync.copied.files = report.sync.copied.files.saturating_sub(report.shared_files);
        report.sync.copied.bytes = report.sync.copied.bytes.saturating_sub(report.shared_bytes);
        Ok(report)
    }

    async fn fetch_all(
        self,
        fetcher: Arc<ReceiveFetcher>,
        mut sender_walk: Option<ManifestWalk>,
        mut feed: UploadFeed,
    ) -> Result<()> {
        let owner = OwnerPolicy::of(self.client);
        let slots = ScratchTable::<[u8], InodeSlot>::default();
        let mut last_slot = TARGET_PARENT;
        let mut tasks = TaskWindow::new();
        let mut group = Vec::new();
        let mut group_bytes = 0;
        for (entry, kept) in self.manifest.entries.read().zip(self.plan.kept.read()) {
            let entry = entry?;
            let listed = match &mut sender_walk {
                Some(walk) => walk.next().await?.map(|walked| walked.listed),
                None => None,
            };
            let mut slot = None;
            if entry.is_directory() || entry.first_name.as_ref() == Some(&entry.path) {
                last_slot += 1;
                slots.insert(&entry.path, &last_slot)?;
                slot = Some(last_slot);
            }
            if let Some(kept) = kept? {
                if let Some(slot) = slot {
                    feed.send(WalkEvent::Kept { slot, ino: kept.ino }).await?;
                }
                tokio::task::consume_budget().await;
                continue;
            }

            let created = Box::new(source_entry(&entry, slot, &slots, owner)?);
            let supply = supply_of(self.base, entry, listed)?;
            let bytes = if let ContentSupply::Sender(file) = &supply { file.entry.size } else { 0 };
            group.push(ReceivedItem { created, supply, failure: None });
            group_bytes += bytes.max(FILE_BYTES_MIN);
            if group_bytes >= GROUP_BYTES || bytes > PACK_BYTES_MAX {
                tasks.spawn_ordered(take(&mut group_bytes), fetcher.clone().fill(take(&mut group)));
                while let Some(items) = tasks.next_due().await? {
                    feed.send_items(items?).await?;
                }
            }
        }
        tasks.spawn_ordered(group_bytes, fetcher.fill(group));
        while let Some(items) = tasks.next().await? {
            feed.send_items(items?).await?;
        }
        Ok(())
    }
}

fn supply_of(base: &BaseSnapshot, entry: ManifestEntry, listed: Option<Arc<SortedEntry>>) -> Result<ContentSupply> {
    let Some(hash) = entry.hash.filter(|_| entry.link_to().is_none()) else { return Ok(ContentSupply::Nothing) };
    Ok(match base.files.get(&(hash, entry.size))? {
        Some(ino) => ContentSupply::Base { ino, size: entry.size },
        None => ContentSupply::Sender(Box::new(WantedFile { entry, listed })),
    })
}

/// An entry for the upload, without the content of a file.
fn source_entry(
    entry: &ManifestEntry,
    slot: Option<InodeSlot>,
    slots: &ScratchTable<[u8], InodeSlot>,
    owner: OwnerPolicy,
) -> Result<SourceEntry> {
    let slot_of = |path| slots.get(path).map(|slot| slot.expect("a manifest refers only to earlier entries"));
    let (parent, name) = split_path(&entry.path);
    let mut inode = entry.inode.clone();
    if let OwnerPolicy::Fixed(uid, gid) = owner {
        inode.uid = uid;
        inode.gid = gid;
    }
    // The upload would keep the times of all directories in memory. The next comparison sets them.
    inode.mtime.take_if(|_| entry.is_directory());
    Ok(SourceEntry {
        path: report_path(&entry.path),
        parent: slot_of(parent)?,
        name: Name::new(name)?,
        slot,
        linked: None,
        needs_new_inode: true,
        inode,
        what: entry.link_to().map(slot_of).transpose()?.map_or(EntryContent::Plain, EntryContent::LinkTo),
        xattrs: entry.xattrs.clone(),
    })
}

/// The input of the upload, which ends when this is dropped.
struct UploadFeed {
    events: mpsc::Sender<WalkEvent>,
    packed_files: u64,
    failures: usize,
}

impl UploadFeed {
    async fn send_items(&mut self, items: Vec<ReceivedItem>) -> Result<()> {
        for ReceivedItem { created, failure, .. } in items {
            if let Some(error) = failure {
                tolerate_damage(&error, self.failures).context(|| created.path.display())?;
                self.failures += 1;
                self.send(WalkEvent::Skipped(created, error)).await?;
                continue;
            }
            self.packed_files += u64::from(matches!(created.what, EntryContent::Memory(_)));
            self.send(WalkEvent::Entry(created)).await?;
            if self.packed_files == PACKED_FILES_MAX {
                self.packed_files = 0;
                self.send(WalkEvent::Flush).await?;
            }
        }
        Ok(())
    }

    async fn send(&self, event: WalkEvent) -> Result<()> {
        self.events.send(event).await.map_err(|_| Error::new(ErrorKind::Cancelled, "the copy was cancelled"))
    }
}
