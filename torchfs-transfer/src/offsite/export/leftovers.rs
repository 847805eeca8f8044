//! [`delete_leftovers`]: frees a bucket that a failed export has filled. Otherwise no later version would fit.

use super::inventory::PrefixInventory;
use crate::objects::report::{EXPORT_MARKER_KEY, MANIFEST_KEY, PREVIOUS_PREFIX};
use crate::objects::upload::ObjectWriter;
use crate::objects::window::TaskWindow;
use crate::offsite::walk::{ManifestWalk, SentSnapshot, WalkHashes};
use crate::scratch::ScratchTable;
use futures::future::BoxFuture;
use std::sync::Arc;
use torchfs_core::{Client, Result};
use torchfs_objects::ObjectTarget;

/// Deletes the objects that neither the old manifest nor the snapshot names, and returns their number. Without an old
/// manifest, they may be the only copy, and stay.
pub fn delete_leftovers<'a>(
    client: &'a Client,
    path: &'a [u8],
    target: &'a ObjectTarget,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let SentSnapshot { root, .. } = SentSnapshot::open(client, path).await?;
        let inventory = PrefixInventory::load(target.source()).await?;
        if !inventory.has_manifest() {
            return Ok(0);
        }
        let wanted = ScratchTable::<str, ()>::default();
        let mut walk = ManifestWalk::new(client, &root, WalkHashes::Omitted)?;
        while let Some(walked) = walk.next().await? {
            wanted.insert(&walked.entry.key(), &())?;
            wanted.insert(&walked.entry.hashed_key(), &())?;
        }

        let writer = Arc::new(ObjectWriter::new(client, path, target, &Arc::default()));
        let mut deleted = 0;
        let mut deletions = TaskWindow::new();
        for key in inventory.listing.take_keys().read() {
            let key = key?;
            let is_reserved = key == MANIFEST_KEY || key == EXPORT_MARKER_KEY || key.starts_with(PREVIOUS_PREFIX);
            if is_reserved || inventory.is_in_manifest(&key)? || wanted.contains(&key)? {
                continue;
            }
            deleted += 1;
            let writer = writer.clone();
            deletions.spawn(0, async move { writer.delete_object(&key).await });
            while deletions.next_due().await?.transpose()?.is_some() {}
        }
        while deletions.next().await?.transpose()?.is_some() {}
        Ok(deleted)
    })
}
