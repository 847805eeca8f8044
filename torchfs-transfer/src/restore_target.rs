//! [`choose_restore_target`]: which directory a restoration changes, for the command and for the agent.
//!
//! The rule: without force, only the directory that a snapshot was made of loses entries. Metadata knows it by its inode.
//! Its path says nothing, because a link or another directory may have that by now.

use crate::snapshot_paths::{live_path, part_below};
use futures::future::BoxFuture;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::FileKind;

/// The target of a restoration.
#[derive(Debug)]
pub struct RestoreTarget {
    /// Its path, without links.
    pub path: RemotePath,
    /// Why it needs force, if it does. The text follows the path.
    pub refusal: Option<String>,
    /// Whether it is the source. Any other target needs force once it has entries, so also after an interruption.
    pub is_source: bool,
}

/// Finds and checks the target for a snapshot, or a directory in one. By default, it has the path of the source.
/// Fails with `InvalidInput` if `snapshot` is in no snapshot.
pub fn choose_restore_target<'a>(
    client: &'a Client,
    snapshot: &'a RemotePath,
    to: Option<&'a RemotePath>,
) -> BoxFuture<'a, Result<RestoreTarget>> {
    Box::pin(async move {
        let live = live_path(client, snapshot).await?.ok_or_else(|| in_no_snapshot(snapshot))?;
        let path = client.real_path(to.unwrap_or(&live)).await?;
        let is_source = is_source(client, snapshot, &path).await?;
        // The size of a directory is the number of its entries.
        let there = client.stat(path.bytes()).await.if_found()?;
        let has_entries = there.is_some_and(|there| there.kind == FileKind::Directory && there.size > 0);
        let refusal = match () {
            () if is_source => None,
            () if to.is_none() && path.bytes() != live.bytes() => {
                Some(format!("is reached from {live} by a symbolic link, and is not the source of the snapshot"))
            }
            () => has_entries.then(|| "is not empty, and is not the source of the snapshot".to_owned()),
        };
        Ok(RestoreTarget { path, refusal, is_source })
    })
}

/// Whether a path without links is the source of a frozen directory, or has its place in the source of the whole snapshot.
async fn is_source(client: &Client, frozen: &RemotePath, target: &RemotePath) -> Result<bool> {
    if is_copy_of(client, frozen.bytes(), target.bytes()).await? {
        return Ok(true);
    }
    let root = client.snapshot_info(frozen.bytes()).await?.ok_or_else(|| in_no_snapshot(frozen))?.path;
    let real = client.real_path(frozen).await?;
    let below = part_below(&root, real.bytes()).filter(|below| !below.is_empty());
    match below.and_then(|below| target.bytes().strip_suffix(below)).filter(|above| above.ends_with(b"/")) {
        Some(above) => is_copy_of(client, &root, above).await,
        None => Ok(false),
    }
}

async fn is_copy_of(client: &Client, frozen: &[u8], live: &[u8]) -> Result<bool> {
    let Some(live) = client.stat(live).await.if_found()? else { return Ok(false) };
    Ok(client.meta().snapshot_source(client.stat(frozen).await?.ino).await? == live.ino)
}

pub fn in_no_snapshot(path: &RemotePath) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("{path}: is not in a snapshot"))
}
