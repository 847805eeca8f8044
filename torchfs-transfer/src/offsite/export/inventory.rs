//! [`PrefixInventory`]: the objects below a prefix before an export, and what their manifest says about them.

use super::listing::{ListedObject, PrefixListing};
use crate::objects::report::MANIFEST_KEY;
use crate::offsite::entry::previous_key;
use crate::offsite::source::download_manifest;
use crate::scratch::ScratchTable;
use futures::FutureExt;
use futures::future::join;
use serde::{Deserialize, Serialize};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::ContentHash;

pub struct ExistingObject {
    pub object: ObjectInfo,
    /// That of the old manifest, unless the object was replaced since.
    pub hash: Option<ContentHash>,
}

#[derive(Serialize, Deserialize)]
struct ManifestRecord {
    hash: ContentHash,
    object: ListedObject,
}

pub struct PrefixInventory {
    pub listing: PrefixListing,
    /// `None` without a usable manifest. The error is that of one that may be intact, but cannot be read here and now.
    records: Result<Option<ScratchTable<str, ManifestRecord>>>,
}

impl PrefixInventory {
    pub async fn load(source: &ObjectSource) -> Result<Self> {
        let listing = PrefixListing::load(source).boxed();
        let (listing, records) = join(listing, load_records(source).boxed()).await;
        let listing = listing?;
        let records = match records {
            Err(_) if listing.get(MANIFEST_KEY)?.is_none() => Ok(None),
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                tracing::warn!("comparing each object, because the old manifest is unusable: {error}");
                Ok(None)
            }
            Err(error) if error.kind().is_transient() => return Err(error),
            records => records,
        };
        Ok(PrefixInventory { listing, records })
    }

    pub fn has_manifest(&self) -> bool {
        matches!(self.records, Ok(Some(_)))
    }

    pub fn is_in_manifest(&self, key: &str) -> Result<bool> {
        Ok(self.record(key)?.is_some())
    }

    fn record(&self, key: &str) -> Result<Option<ManifestRecord>> {
        if let Ok(Some(records)) = &self.records { records.get(key) } else { Ok(None) }
    }

    pub fn existing(&self, key: &str) -> Result<Option<ExistingObject>> {
        let Some(listed) = self.listing.get(key)? else { return Ok(None) };
        let record = self.record(key)?;
        let hash = record.filter(|record| record.object == listed).map(|record| record.hash);
        Ok(Some(ExistingObject { object: ObjectInfo::new(key, listed.size, listed.etag), hash }))
    }

    /// The key to which an object must be copied before it is lost, if the old manifest needs its content.
    pub fn rescue_key(&self, object: &ObjectInfo) -> Result<Option<String>> {
        self.records.as_ref().map_err(|error| unreadable_manifest(error.clone()))?;
        let Some(record) = self.record(&object.key)? else { return Ok(None) };
        if record.object.size != object.size || object.size == 0 {
            return Ok(None);
        }
        // With another ETag, the prefix was copied from elsewhere, or a failed export has saved and replaced the object.
        let key = previous_key(record.hash);
        let has_copy = self.listing.get(&key)?.is_some_and(|copy| copy.size == object.size);
        let is_saved = has_copy && record.object.etag != object.etag;
        Ok((!is_saved).then_some(key))
    }
}

async fn load_records(source: &ObjectSource) -> Result<Option<ScratchTable<str, ManifestRecord>>> {
    let records = ScratchTable::<str, _>::default();
    let Some(manifest) = source.head(MANIFEST_KEY).await.if_found()? else { return Ok(None) };
    let manifest = download_manifest(source, &manifest).await?;
    for entry in manifest.entries.read() {
        let entry = entry?;
        if let Some(hash) = entry.hash {
            let key = entry.key();
            records
                .insert(&key, &ManifestRecord { hash, object: ListedObject { size: entry.size, etag: entry.etag } })?;
        }
        tokio::task::consume_budget().await;
    }
    Ok(Some(records))
}

fn unreadable_manifest(error: Error) -> Error {
    error.context(format!(
        "no object is replaced while the last export cannot be read; to give that up, delete its {MANIFEST_KEY}"
    ))
}
