//! Merges the end of a file after a small append, as the commits of open files do. A log then has few extents.

use super::{ExistingFile, Upload};
use crate::client::writing::extent_merge::{self, Append};
use crate::error::Result;
use torchfs_protocol::meta::{Attr, ContentChange, MetaOp, SetTime};
use torchfs_protocol::settings::PACK_BYTES_MAX;

impl Upload {
    /// Returns the attributes after the merge. A failure is harmless: the append is committed, and the next one merges.
    pub(super) async fn merge_appends(&self, appended: Attr) -> Attr {
        if self.options.existing != ExistingFile::Append || !self.is_small() || self.buffered_bytes == 0 {
            return appended;
        }
        let merged = self.merge_tail(&appended).await;
        merged.inspect_err(|error| tracing::debug!(%error, "appends are not merged")).ok().flatten().unwrap_or(appended)
    }

    async fn merge_tail(&self, appended: &Attr) -> Result<Option<Attr>> {
        let file = self.client.content().open(appended.ino).await?;
        if file.attr().version != appended.version || file.origin_bytes() > 0 {
            return Ok(None);
        }
        let offset = appended.size - self.buffered_bytes;
        let mut earlier = file.extents().clone();
        earlier.remove(offset..u64::MAX);
        let append = Append { offset, bytes: self.buffered_bytes, replaces_from: offset };
        // The caller waits for the merge, so extents stop growing well below a full stripe.
        let Some(tail) = extent_merge::tail(&earlier, &append, PACK_BYTES_MAX) else { return Ok(None) };
        let mut copy = Upload::new(&self.client, self.path.clone(), self.options, self.profile);
        for piece in self.client.content().without_group().read_pieces(file.range(tail.clone())?).await? {
            copy.write(piece).await?;
        }
        copy.flush().await?;
        let change =
            ContentChange { mtime: SetTime::At(appended.mtime), ..copy.sender.written.into_change(tail.start) };
        let commit = MetaOp::CommitIfVersion { ino: appended.ino, version: appended.version, change };
        self.client.namespace().apply_for_attr(commit).await.map(Some)
    }
}
