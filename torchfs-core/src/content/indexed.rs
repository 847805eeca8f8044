//! [`IndexedExtents`]: where the indexes of snapshots have the extents of large files, so that no reader asks metadata for them.

use super::file_content::FileContent;
use crate::ids::InodeId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::meta::Content;
use torchfs_protocol::settings::FILE_BYTES_MAX;

/// Files of each of the two generations.
const FILES_MAX: usize = 1 << 20;

/// An index, and a range of it.
pub(crate) type ExtentsPlace = (Arc<FileContent>, Range<u64>);

/// It forgets the files that were added longest ago. Metadata then answers for them.
#[derive(Debug, Default)]
pub(crate) struct IndexedExtents {
    generations: Mutex<[FxHashMap<InodeId, ExtentsPlace>; 2]>,
}

impl IndexedExtents {
    pub fn add(&self, ino: InodeId, place: ExtentsPlace) {
        let [young, old] = &mut *self.generations.lock();
        if young.len() == FILES_MAX {
            *old = std::mem::take(young);
        }
        young.insert(ino, place);
    }

    pub fn get(&self, ino: InodeId) -> Option<ExtentsPlace> {
        self.generations.lock().iter().find_map(|files| files.get(&ino).cloned())
    }
}

/// Checks what metadata guarantees, and an index does not. [`FileContent`] checks the rest.
pub(super) fn is_plausible(Content { extents, stripes }: &Content) -> bool {
    extents.iter().all(|it| it.len > 0 && it.offset <= FILE_BYTES_MAX && it.stripe_offset.checked_add(it.len).is_some())
        && extents.is_sorted_by(|one, next| one.end() <= next.offset)
        && stripes.iter().all(|stripe| stripe.nodes.len() == stripe.shape.profile.shards())
}
