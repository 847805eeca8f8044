//! [`ExportWriter`]: the tasks of an export. A file is hashed on its way to the bucket, so a new one is read once.

use super::inventory::{ExistingObject, PrefixInventory};
use super::rescues::RescueCopies;
use crate::objects::file_bytes::read_part;
use crate::objects::report::MANIFEST_KEY;
use crate::objects::upload::{ObjectWriter, UploadedFile};
use crate::offsite::walk::WalkedEntry;
use crate::scratch::scratch_error;
use crate::sync::options::SyncOptions;
use crate::tasks::{blocking, hash_each};
use blake3::{Hash, Hasher};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, join, join_all, try_join_all};
use parking_lot::Mutex;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::{Client, Error, ErrorKind, Result};
use torchfs_objects::ObjectTarget;
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::ContentHash;
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// An entry of any kind, and the object with its key.
pub struct ExportItem {
    pub walked: WalkedEntry,
    pub existing: Option<ExistingObject>,
    pub outcome: ExportOutcome,
}

pub enum ExportOutcome {
    Unchanged,
    /// It must be written. Only a dry run ends with this.
    Due,
    Written {
        hash: ContentHash,
        etag: String,
    },
    Failed(Error),
}

pub struct ExportWriter {
    objects: ObjectWriter,
    is_dry_run: bool,
    inventory: Arc<PrefixInventory>,
    rescues: RescueCopies,
}

impl ExportWriter {
    pub fn new(
        client: &Client,
        path: &[u8],
        target: &ObjectTarget,
        options: &SyncOptions,
        inventory: Arc<PrefixInventory>,
    ) -> Self {
        ExportWriter {
            objects: ObjectWriter::new(client, path, target, &options.copy.progress),
            is_dry_run: options.is_dry_run,
            inventory,
            rescues: RescueCopies::default(),
        }
    }

    pub fn write_group(self: Arc<Self>, mut items: Vec<ExportItem>) -> BoxFuture<'static, Result<Vec<ExportItem>>> {
        Box::pin(async move {
            self.hash_candidates(&mut items).await?;
            let comparisons = Vec::from_iter(items.iter_mut().map(|item| self.compare(item).boxed()));
            try_join_all(comparisons).await?;
            let due = Vec::from_iter(items.iter_mut().filter(|item| matches!(item.outcome, ExportOutcome::Due)));
            if self.is_dry_run || due.is_empty() {
                return Ok(items);
            }

            due.iter().for_each(|item| self.objects.count_found(&item.walked.listed.content));
            let (small, large): (Vec<_>, Vec<_>) =
                due.into_iter().partition(|item| item.walked.entry.size <= PACK_BYTES_MAX);
            let write_large = async {
                for item in large {
                    item.outcome = self.write_large(&item.walked).await.unwrap_or_else(ExportOutcome::Failed);
                }
            };
            let (written, ()) = join(self.write_small(small).boxed(), write_large.boxed()).await;
            written.map(|()| items)
        })
    }

    /// Hashes the files that may equal their objects.
    async fn hash_candidates(&self, items: &mut [ExportItem]) -> Result<()> {
        let mut unhashed = Vec::new();
        for ExportItem { walked, existing, .. } in items.iter() {
            let has_same_size = existing.as_ref().is_some_and(|existing| existing.object.size == walked.entry.size);
            if has_same_size && walked.entry.hash.is_none() {
                unhashed.push(walked.listed.clone());
            }
        }
        let hashes = self.objects.client.frozen_file_hashes(&unhashed).await?;
        for ExportItem { walked, .. } in items {
            walked.entry.hash = walked.entry.hash.or(hashes.get(&walked.attr().ino).copied());
        }
        Ok(())
    }

    async fn compare(&self, item: &mut ExportItem) -> Result<()> {
        let WalkedEntry { entry, listed } = &mut item.walked;
        let mut is_unchanged = !entry.is_file();
        if let Some(ExistingObject { object, hash }) = &item.existing {
            is_unchanged = if hash.is_some() {
                entry.hash == *hash
            } else {
                // An interrupted or plain export may have written it.
                let file =
                    UploadedFile { key: entry.key(), content: listed.content.clone(), object: Some(object.clone()) };
                self.objects.is_unchanged(&file).await?
            };
            entry.etag.clone_from(&object.etag);
        }
        if !is_unchanged {
            item.outcome = ExportOutcome::Due;
        }
        Ok(())
    }

    async fn write_small(&self, items: Vec<&mut ExportItem>) -> Result<()> {
        let ranges: Result<_> =
            items.iter().map(|item| item.walked.listed.content.range(0..item.walked.entry.size)).collect();
        let contents = hash_each(self.objects.client.content().read_many(ranges?).await).await?;
        let mut writes = Vec::new();
        for (item, content) in items.into_iter().zip(contents) {
            writes.push(async move {
                item.outcome = self.put(&item.walked, content).await.unwrap_or_else(ExportOutcome::Failed);
            });
        }
        join_all(writes).await;
        Ok(())
    }

    async fn put(&self, file: &WalkedEntry, content: Result<(Bytes, Hash)>) -> Result<ExportOutcome> {
        let (bytes, hash) = content?;
        file.entry.verify(hash)?;
        self.rescue(&file.entry.key()).await?;
        let etag = self.objects.target.put(&file.entry.key(), bytes, &self.objects.label(file.attr())).await?;
        self.objects.progress.files.fetch_add(1, Relaxed);
        self.objects.progress.bytes.fetch_add(file.entry.size, Relaxed);
        Ok(ExportOutcome::Written { hash: hash.into(), etag })
    }

    async fn write_large(&self, file: &WalkedEntry) -> Result<ExportOutcome> {
        self.rescue(&file.entry.key()).await?;
        let hasher = Arc::new(Mutex::new(Hasher::new()));
        let read = |range| self.read_hashed(file, range, hasher.clone()).boxed();
        let label = self.objects.label(file.attr());
        let etag = self.objects.target.upload(&file.entry.key(), file.entry.size, &label, read).await?;
        self.objects.progress.files.fetch_add(1, Relaxed);
        Ok(ExportOutcome::Written { hash: hasher.lock().finalize().into(), etag })
    }

    /// A hash mismatch fails the last part, so that the object does not appear.
    async fn read_hashed(&self, file: &WalkedEntry, range: Range<u64>, hasher: Arc<Mutex<Hasher>>) -> Result<Bytes> {
        assert_eq!(hasher.lock().count(), range.start, "an upload reads each part once, in order");
        let is_last = range.end == file.entry.size;
        let ObjectWriter { client, progress, .. } = &self.objects;
        let part = read_part(client.clone(), file.listed.content.range(range), progress.clone()).await?;
        let (hash, part) = blocking(move || (hasher.lock().update(&part).finalize(), part)).await?;
        if is_last {
            file.entry.verify(hash)?;
        }
        Ok(part)
    }

    pub async fn rescue_and_delete(self: Arc<Self>, key: String) -> Result<()> {
        self.rescue(&key).await?;
        self.objects.target.delete(&key).await
    }

    /// Deletes an object that the manifest does not need.
    pub async fn delete(self: Arc<Self>, key: String) -> Result<()> {
        self.objects.delete_object(&key).await
    }

    /// Precedes the loss of an object.
    async fn rescue(&self, key: &str) -> Result<()> {
        let target = &self.objects.target;
        let object = match self.inventory.existing(key)? {
            Some(existing) => Some(existing.object),
            // MinIO does not list `a/b` while it has `a`.
            None if self.inventory.is_in_manifest(key)? => target.source().head(key).await.if_found()?,
            None => None,
        };
        let Some(object) = object else { return Ok(()) };
        self.objects.origins.fill_files_of(key).await?;
        let Some(rescue_key) = self.inventory.rescue_key(&object)? else { return Ok(()) };
        self.rescues.copy(target, &object, &rescue_key).boxed().await.map_err(|error| match error.kind() {
            ErrorKind::Unsupported | ErrorKind::PermissionDenied => {
                error.context(format!("keep the last export restorable (to give it up, delete its {MANIFEST_KEY})"))
            }
            _ => error,
        })
    }

    pub async fn write_manifest(&self, text: File) -> Result<()> {
        let size = text.metadata().map_err(scratch_error)?.len();
        let text = Arc::new(text);
        let read = |range| read_range(text.clone(), range).boxed();
        self.objects.target.upload(MANIFEST_KEY, size, "", read).await.map(drop)
    }
}

async fn read_range(file: Arc<File>, range: Range<u64>) -> Result<Bytes> {
    let mut part = vec![0; (range.end - range.start) as usize];
    blocking(move || file.read_exact_at(&mut part, range.start).map(|()| part.into())).await?.map_err(scratch_error)
}
