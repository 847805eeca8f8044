//! Reads the bytes of a file, for its upload or for a comparison with an object.

use crate::options::Progress;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::content::{FileContent, FileRange};
use torchfs_core::{Client, Result};
use torchfs_objects::{ObjectInfo, ObjectTarget};

/// A file and an object are compared in pieces of this size.
const COMPARED_BYTES_MAX: u64 = 8 << 20;

/// Reads both a file and an object, if they have the same size.
pub async fn has_same_bytes(
    client: &Client,
    target: &ObjectTarget,
    content: &FileContent,
    object: &ObjectInfo,
) -> Result<bool> {
    if content.attr().size != object.size {
        return Ok(false);
    }
    for start in (0..object.size).step_by(COMPARED_BYTES_MAX as usize) {
        let range = start..object.size.min(start + COMPARED_BYTES_MAX);
        let here = read_part(client.clone(), content.range(range.clone()), Arc::default()).await?;
        if here != target.source().read(object, range).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

pub async fn read_part(client: Client, range: Result<FileRange>, progress: Arc<Progress>) -> Result<Bytes> {
    let mut pieces = client.content().read_pieces(range?).await?;
    let part = if pieces.len() == 1 { pieces.remove(0) } else { Bytes::from(pieces.concat()) };
    progress.bytes.fetch_add(part.len() as u64, Relaxed);
    Ok(part)
}
