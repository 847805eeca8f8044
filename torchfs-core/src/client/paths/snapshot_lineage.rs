//! [`SnapshotLineage`]: the snapshots of which a received one is a verified copy. Their saved sampler states fit it.
//!
//! The receiver sets an attribute on its directory, and the snapshot freezes it. The attribute names one label and one
//! digest, so it says nothing about another snapshot of that directory.

use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use blake3::Hash;
use futures::future::BoxFuture;
use torchfs_protocol::meta::{ContentHash, FileKind, XattrName};

/// Where a received snapshot came from.
#[derive(Debug)]
pub struct SnapshotLineage {
    /// The digest of its content.
    pub digest: ContentHash,
    /// The id of the snapshot that was sent, then that of its own original, and so on.
    pub originals: Vec<String>,
    /// The label of the snapshot.
    pub label: String,
}

impl SnapshotLineage {
    /// Listings and copies leave out attributes with this prefix.
    pub fn attribute() -> Result<XattrName> {
        XattrName::new("user.torchfs.content.digest.lineage")
    }

    /// The value of the attribute.
    pub fn encode(&self) -> Vec<u8> {
        format!("{} {} {}", Hash::from(self.digest), self.originals.join(","), self.label).into_bytes()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (digest, rest) = str::from_utf8(value).ok()?.split_once(' ')?;
        let (originals, label) = rest.split_once(' ')?;
        Some(SnapshotLineage {
            digest: Hash::from_hex(digest).ok()?.into(),
            originals: originals.split(',').map(str::to_owned).collect(),
            label: label.to_owned(),
        })
    }
}

#[doc(hidden)]
impl Client {
    /// [`SnapshotLineage::originals`] of the snapshot that a path is in. It is empty if the snapshot was made here, or
    /// if it has no stored digest, or if this client cannot read its root.
    pub fn snapshot_originals<'a>(&'a self, path: &'a [u8]) -> BoxFuture<'a, Result<Vec<String>>> {
        Box::pin(async move {
            let resolved = self.namespace().resolve(path).await?;
            let directory = resolved.attr.filter(|attr| attr.kind == FileKind::Directory);
            self.originals_around(directory.map_or(resolved.parent, |attr| attr.ino)).await
        })
    }

    pub(crate) async fn originals_around(&self, directory: InodeId) -> Result<Vec<String>> {
        use ErrorKind::{NoAttribute, NotFound, PermissionDenied};
        match Box::pin(self.read_originals(directory)).await {
            Err(error) if matches!(error.kind(), NoAttribute | NotFound | PermissionDenied) => Ok(Vec::new()),
            originals => originals,
        }
    }

    async fn read_originals(&self, mut root: InodeId) -> Result<Vec<String>> {
        while root != InodeId::ROOT {
            let parent = self.namespace().parent(root).await?;
            if !parent.is_frozen() || parent.ino == root {
                break;
            }
            root = parent.ino;
        }
        let value = self.namespace().xattr(root, SnapshotLineage::attribute()?).await?;
        let Some(snapshot) = self.snapshot_of_root(root).await? else { return Ok(Vec::new()) };
        let lineage = SnapshotLineage::decode(&value).filter(|lineage| {
            snapshot.path.ends_with(format!("@{}", lineage.label).as_bytes()) && snapshot.digest == Some(lineage.digest)
        });
        Ok(lineage.map(|lineage| lineage.originals).unwrap_or_default())
    }
}
