//! [`PrefixListing`]: the keys, sizes and ETags below a prefix at one time, in temporary files.

use crate::objects::keys::directories_of;
use crate::objects::report::MANIFEST_KEY;
use crate::scratch::{ScratchList, ScratchTable};
use futures::TryStreamExt;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use torchfs_core::Result;
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::meta::Name;

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedObject {
    pub size: u64,
    pub etag: String,
}

/// It leaves out the keys that cannot be files.
pub struct PrefixListing {
    keys: Mutex<ScratchList<String>>,
    objects: ScratchTable<str, ListedObject>,
    directories: ScratchTable<str, ()>,
    /// The prefixes below this one that have a manifest.
    pub inner_exports: Vec<String>,
}

impl PrefixListing {
    pub async fn load(source: &ObjectSource) -> Result<Self> {
        let mut keys = ScratchList::default();
        let objects = ScratchTable::<str, _>::default();
        let directories = ScratchTable::<str, _>::default();
        let mut inner_exports = Vec::new();
        let mut previous = String::new();
        let mut listing = source.list();
        while let Some(ObjectInfo { key, size, etag, .. }) = listing.try_next().await? {
            for directory in directories_of(&key).filter(|directory| !previous.starts_with(&key[..=directory.len()])) {
                directories.insert(directory, &())?;
            }
            inner_exports.extend(key.strip_suffix(MANIFEST_KEY).filter(|rest| rest.ends_with('/')).map(str::to_owned));
            if is_file_key(&key) {
                objects.insert(&key, &ListedObject { size, etag })?;
                keys.push(&key)?;
            }
            previous = key;
        }
        Ok(PrefixListing { keys: Mutex::new(keys), objects, directories, inner_exports })
    }

    /// All keys, in the order of the listing. A second call gets none.
    pub fn take_keys(&self) -> ScratchList<String> {
        std::mem::take(&mut *self.keys.lock())
    }

    pub fn get(&self, key: &str) -> Result<Option<ListedObject>> {
        self.objects.get(key)
    }

    /// Whether some key begins with `key/`.
    pub fn has_directory(&self, key: &str) -> Result<bool> {
        self.directories.contains(key)
    }
}

pub fn is_file_key(key: &str) -> bool {
    key.split('/').all(|name| Name::new(name).is_ok())
}
