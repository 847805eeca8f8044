//! [`refuse_other_exports`]: no object belongs to two exports. Otherwise the next version of one would ruin the other.
//!
//! A snapshot may have the copy of an export among its files. Only the object of a file has a label, and a manifest has none.

use super::inventory::PrefixInventory;
use crate::objects::export_guard::{ExportGuard, refuse_export_above};
use crate::objects::report::MANIFEST_KEY;
use crate::objects::upload::ObjectWriter;
use crate::sync::options::SyncOptions;
use std::sync::Arc;
use torchfs_core::{Client, Result};
use torchfs_objects::ObjectTarget;

/// Fails if the export of the snapshot at `path` would begin inside another one, or would use or delete objects of one below.
pub async fn refuse_other_exports(
    client: &Client,
    path: &[u8],
    target: &ObjectTarget,
    options: &SyncOptions,
    inventory: &PrefixInventory,
) -> Result<()> {
    let bucket = target.source();
    // An export above has had to leave this one alone.
    let is_export = inventory.has_manifest() && bucket.label(MANIFEST_KEY).await?.is_none();
    if !is_export {
        refuse_export_above(target, bucket.url()).await?;
    }

    let guard = ExportGuard::new(client, path, target, options);
    let writer = ObjectWriter::new(client, path, target, &Arc::default());
    for prefix in &inventory.listing.inner_exports {
        let key = format!("{prefix}{MANIFEST_KEY}");
        let Err(refusal) = guard.check_left_alone(prefix).await else { continue };
        let Some(label) = bucket.label(&key).await? else { return Err(refusal) };

        // An interrupted export of this snapshot has written files that no manifest names.
        let file = guard.manifest_in_source(prefix).await?;
        let is_own_file = inventory.is_in_manifest(&key)? || file.is_some_and(|file| writer.label(&file) == label);
        if !is_own_file {
            return Err(refusal);
        }
    }
    Ok(())
}
