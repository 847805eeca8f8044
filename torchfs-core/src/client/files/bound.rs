//! [`BoundVersion`]: the content that a stream has begun with. It moves only to versions that begin with all its bytes.

use super::File;
use crate::content::{FileContent, Provenance};
use crate::error::{Context, Result};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// Bytes of two versions that are compared at a time.
const COMPARED_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(in crate::client) struct BoundVersion {
    content: Mutex<Arc<FileContent>>,
    follows_appends: AtomicBool,
}

impl BoundVersion {
    /// Stays on this version.
    pub fn fixed(content: Arc<FileContent>) -> Self {
        BoundVersion { content: content.into(), follows_appends: false.into() }
    }

    /// `None` while this client has changes that the cluster lacks: the reader must see those.
    pub fn following(file: &File) -> Option<Self> {
        let state = file.open.state();
        let is_committed = !state.is_dirty() && state.latest.provenance == Provenance::Cluster;
        is_committed.then(|| BoundVersion { content: state.latest.clone().into(), follows_appends: true.into() })
    }

    /// The size of the file as the reader sees it.
    pub fn size(&self, file: &File) -> u64 {
        let content = self.content.lock().clone();
        if self.is_beginning_of(file, &content) { file.attr().size } else { content.attr.size }
    }

    pub async fn read_at(&self, file: &File, offset: u64, len: usize) -> Result<Bytes> {
        let (mut content, latest) = (self.content.lock().clone(), file.latest());
        if self.follows_appends.load(Relaxed) && latest.key() != content.key() && !latest.is_queued() {
            if begins_with(file, &latest, &content).await.context(|| "the file has changed while it was read")? {
                content = latest;
                *self.content.lock() = content.clone();
            } else {
                self.follows_appends.store(false, Relaxed);
            }
        }
        if offset >= content.attr.size && self.is_beginning_of(file, &content) {
            // This client may have appended without a commit.
            return file.read_at(offset, len).await;
        }
        file.read_version(&content, offset..content.attr.size.min(offset.saturating_add(len as u64))).await
    }

    /// Whether the open file still has all bytes of the content in their places.
    fn is_beginning_of(&self, file: &File, content: &FileContent) -> bool {
        let (state, whole) = (file.open.state(), 0..content.attr.size);
        self.follows_appends.load(Relaxed)
            && state.visible() >= whole.end
            && (whole.is_empty() || state.overlay.within(whole.clone()).is_empty())
            && (state.latest.key() == content.key() || has_same_extents(&state.latest, content, whole))
    }
}

fn has_same_extents(one: &FileContent, other: &FileContent, range: std::ops::Range<u64>) -> bool {
    one.extents().within(range.clone()).eq(other.extents().within(range))
}

/// Merges of small appends and compaction move bytes, so other extents need not mean other content.
async fn begins_with(file: &File, new: &FileContent, old: &FileContent) -> Result<bool> {
    let (size, reader) = (old.attr.size, file.client.content());
    if new.attr.size < size || has_same_extents(new, old, 0..size) {
        return Ok(new.attr.size >= size);
    }
    for start in (0..size).step_by(COMPARED_BYTES as usize) {
        let range = start..size.min(start + COMPARED_BYTES);
        if !has_same_extents(new, old, range.clone()) {
            let mut both = reader.read_many(vec![new.range(range.clone())?, old.range(range)?]).await;
            if both.remove(0)? != both.remove(0)? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
