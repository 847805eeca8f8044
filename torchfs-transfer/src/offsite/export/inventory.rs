//! [`PrefixInventory`]: the objects below a prefix before an export, and what their manifest says about them.

use crate::objects::report::{EXPORT_MARKER_KEY, MANIFEST_KEY};
use crate::offsite::source::download_manifest;
use crate::scratch::{ScratchList, ScratchTable};
use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use torchfs_core::Result;
use torchfs_core::meta::{ContentHash, Name};
use torchfs_objects::{ObjectInfo, ObjectSource};

#[derive(Serialize, Deserialize)]
pub struct ExistingObject {
    pub size: u64,
    pub etag: String,
    pub record: ManifestRecord,
}

/// What the old manifest says about an object.
#[derive(Serialize, Deserialize)]
pub enum ManifestRecord {
    Absent,
    /// The object was replaced since the export.
    Outdated,
    Hash(ContentHash),
}

pub struct PrefixInventory {
    pub has_manifest: bool,
    pub has_marker: bool,
    /// Without the manifest and the marker, and without keys that cannot be files.
    pub keys: ScratchList<String>,
    /// The keys that the new export has too.
    pub claimed: ScratchTable<str, ()>,
    objects: ScratchTable<str, ExistingObject>,
}

impl PrefixInventory {
    pub async fn load(source: &ObjectSource, expected_objects: u64) -> Result<Self> {
        let mut keys = ScratchList::new()?;
        let objects = ScratchTable::<str, _>::new(expected_objects)?;
        let mut manifest = None;
        let mut has_marker = false;
        let mut listing = source.list();
        while let Some(object) = listing.try_next().await? {
            if object.key == MANIFEST_KEY {
                manifest = Some(object);
            } else if object.key == EXPORT_MARKER_KEY {
                has_marker = true;
            } else if object.key.split('/').all(|name| Name::new(name).is_ok()) {
                let ObjectInfo { key, size, etag, .. } = object;
                objects.insert(&key, &ExistingObject { size, etag, record: ManifestRecord::Absent })?;
                keys.push(&key)?;
            }
        }

        let claimed = ScratchTable::new(expected_objects)?;
        let inventory = PrefixInventory { has_manifest: manifest.is_some(), has_marker, keys, claimed, objects };
        if let Some(manifest) = manifest {
            inventory.add_records(source, &manifest).await?;
        }
        Ok(inventory)
    }

    async fn add_records(&self, source: &ObjectSource, manifest: &ObjectInfo) -> Result<()> {
        let mut manifest = match download_manifest(source, manifest).await {
            Err(error) if !error.kind().is_transient() => {
                tracing::warn!("comparing each object, because the old manifest is unusable: {error}");
                return Ok(());
            }
            manifest => manifest?,
        };
        for entry in manifest.entries.read()? {
            let entry = entry?;
            if let Some(hash) = entry.hash
                && let Some(object) = self.objects.get(&entry.key())?
            {
                let record =
                    if object.etag == entry.etag { ManifestRecord::Hash(hash) } else { ManifestRecord::Outdated };
                self.objects.insert(&entry.key(), &ExistingObject { record, ..object })?;
            }
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Returns the object with the key of a file, and protects it from deletion.
    pub fn claim(&self, key: &str) -> Result<Option<ExistingObject>> {
        let object = self.objects.get(key)?;
        if object.is_some() {
            self.claimed.insert(key, &())?;
        }
        Ok(object)
    }
}
