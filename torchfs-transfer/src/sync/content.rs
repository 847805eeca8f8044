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

/// A file of the cluster, and another one with the same length.
#[derive(Debug)]
pub struct FilePair {
    pub other: ComparedFile,
    pub ino: InodeId,
    pub size: u64,
}

/// What a file of the cluster is compared with.
#[derive(Debug)]
pub enum ComparedFile {
    Local(PathBuf),
    InCluster(InodeId),
    /// A file of the cluster that counts as different unless the two share all their bytes.
    Unread(InodeId),
}

/// Returns for each pair whether the bytes are the same. Files that cannot be read count as different: copying them
/// reports the error.
pub async fn have_same_content(client: &Client, pairs: Vec<FilePair>) -> Vec<bool> {
    let compare = |pair| async move { has_same_content(client, pair).await.unwrap_or(false) };
    stream::iter(pairs.into_iter().map(compare)).buffered(FILES_AT_ONCE).collect().await
}

async fn has_same_content(client: &Client, pair: FilePair) -> Result<bool> {
    let FilePair { other, ino, size } = pair;
    match other {
        ComparedFile::Local(path) => equals_local(client, ino, path, size).await,
        ComparedFile::InCluster(other) => equals_in_cluster(client, ino, other, size).await,
        ComparedFile::Unread(other) => {
            let (file, other) = (client.content().open(ino).await?, client.content().open(other).await?);
            let extents = file.range(0..size)?.shared_extents(0);
            Ok(extents.is_some() && extents == other.range(0..size)?.shared_extents(0))
        }
    }
}

/// Ranges that the files share are not read.
async fn equals_in_cluster(client: &Client, ino: InodeId, other: InodeId, size: u64) -> Result<bool> {
    let file = client.content().open(ino).await?;
    let other = client.content().open(other).await?;
    for start in (0..size).step_by(READ_BYTES) {
        let end = size.min(start + READ_BYTES as u64);
        let (here, there) = (file.range(start..end)?, other.range(start..end)?);
        if here.shared_extents(start).is_some_and(|extents| there.shared_extents(start) == Some(extents)) {
            continue;
        }
        let answers = client.content().read_many(vec![here, there]).await;
        let bytes = answers.into_iter().collect::<Result<Vec<_>>>()?;
        if bytes[0] != bytes[1] {
            return Ok(false);
        }
    }
    Ok(true)
}

async fn equals_local(client: &Client, ino: InodeId, path: PathBuf, size: u64) -> Result<bool> {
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
