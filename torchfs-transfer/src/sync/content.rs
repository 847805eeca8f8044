//! Reads files on both sides of a sync and compares their bytes.

use crate::local_tree::open_source;
use crate::tasks::blocking;
use futures::{StreamExt, stream};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use torchfs_core::{Client, InodeId, IoContext, Result};

/// Files that are read at a time.
const FILES_AT_ONCE: usize = 16;

/// Bytes that are read of a file at a time.
const READ_BYTES: usize = 4 << 20;

/// A local file and a file of the cluster with the same length.
#[derive(Debug)]
pub struct FilePair {
    pub path: PathBuf,
    pub ino: InodeId,
    pub size: u64,
}

/// Returns for each pair whether the bytes are the same. Files that cannot be read count as different: copying them
/// reports the error.
pub async fn have_same_content(client: &Client, pairs: Vec<FilePair>) -> Vec<bool> {
    let compare = |pair| async move { has_same_content(client, pair).await.unwrap_or(false) };
    stream::iter(pairs.into_iter().map(compare)).buffered(FILES_AT_ONCE).collect().await
}

async fn has_same_content(client: &Client, pair: FilePair) -> Result<bool> {
    let FilePair { path, ino, size } = pair;
    let stored = client.open_inode(ino).await?;
    let file = Arc::new(blocking(move || open_source(rustix::fs::CWD, &path, &path)).await??);
    let mut offset = 0;
    while offset < size {
        let there = stored.read_at(offset, READ_BYTES).await?;
        if there.is_empty() {
            return Ok(false);
        }
        let (file, at) = (Arc::clone(&file), offset);
        offset += there.len() as u64;
        let is_same = blocking(move || {
            let mut here = vec![0; there.len()];
            file.read_exact_at(&mut here, at).io(|| "read a file to compare it")?;
            Ok::<_, torchfs_core::Error>(here == there)
        });
        if !is_same.await?? {
            return Ok(false);
        }
    }
    Ok(true)
}
