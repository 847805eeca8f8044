//! [`BaseSnapshot`]: the latest snapshot of a receiving directory, whose content need not be fetched or read again.

use super::walk::{ManifestWalk, WalkHashes};
use crate::scratch::ScratchTable;
use crate::sharing::LayoutKey;
use torchfs_core::{Client, InodeId, Result};
use torchfs_protocol::meta::{ContentHash, NewKind, SnapshotInfo};

pub struct BaseSnapshot {
    /// A frozen file for each hash and size.
    pub files: ScratchTable<(ContentHash, u64), InodeId>,
    /// The kind and hash of each entry. A damaged file has no hash, so it equals no file of a manifest.
    pub entries: ScratchTable<LayoutKey, (NewKind, Option<ContentHash>)>,
}

impl BaseSnapshot {
    /// Without a snapshot, the tables are empty.
    pub async fn load(client: &Client, snapshot: Option<&SnapshotInfo>, hashes: WalkHashes) -> Result<Self> {
        let base = BaseSnapshot { files: ScratchTable::default(), entries: ScratchTable::default() };
        let Some(snapshot) = snapshot else { return Ok(base) };

        let root = client.stat(snapshot.path.as_slice()).await?;
        let mut walk = ManifestWalk::new(client, &root, hashes)?;
        while let Some(walked) = walk.next().await? {
            // The first of equal files serves, and the others need no space.
            if let Some(hash) = walked.entry.hash
                && walked.entry.size > 0
                && !base.files.contains(&(hash, walked.entry.size))?
            {
                base.files.insert(&(hash, walked.entry.size), &walked.attr().ino)?;
            }
            if let Some(layout) = walked.layout()? {
                base.entries.insert(&layout, &(walked.entry.inode.kind, walked.entry.hash))?;
            }
        }
        Ok(base)
    }
}
