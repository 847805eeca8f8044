//! The entry points that put the content of a small new file into the queue: a close, and a create with content.
//!
//! Only the whole first content of a file is queued, up to `PACK_BYTES_MAX`. Any other write needs an ordinary commit.

use super::ChangeQueue;
use super::predict::FirstContent;
use crate::client::files::commit::CommitRollback;
use crate::client::files::shared::{LastCommit, OpenFileState};
use crate::client::files::write::gather;
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::client::{Client, File};
use crate::content::FileContent;
use crate::error::Result;
use crate::ids::InodeId;
use bytes::Bytes;
use std::sync::Arc;
use torchfs_protocol::meta::{Attr, ContentChange, IfExists, MetaOp, Name, NewInode, SetTime};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Whether all bytes of the file are staged, and few enough for the queue.
fn is_first_content(state: &OpenFileState) -> bool {
    let continues = |end: u64, piece: &FilePiece| {
        (piece.range.start == end && matches!(piece.source, PieceSource::Staged { .. })).then_some(piece.range.end)
    };
    state.latest.attr.size == 0
        && state.size() <= PACK_BYTES_MAX
        && state.overlay.pieces().iter().try_fold(0, continues) == Some(state.size())
}

impl File {
    /// The commit of [`File::close`]: like [`File::commit_changes`], but a small new file may only be
    /// [queued](Client::allow_write_back).
    #[doc(hidden)]
    pub async fn commit_or_queue(&self) -> Result<Option<Attr>> {
        if let Some(queue) = self.client.queue().filter(|queue| queue.is_private(self.ino()))
            && let Ok(_turn) = self.open.commit_turn.acquire().await
        {
            let (is_usual, is_dirty) = {
                let state = self.open.state();
                let is_whole = state.lost.is_none() && state.refusal.is_none();
                (is_whole && state.last_commit == LastCommit::Requested, state.is_dirty())
            };
            if is_usual && !is_dirty {
                return Ok(None);
            } else if is_usual && let Some(attr) = Box::pin(self.queue_content(queue)).await {
                return Ok(Some(attr));
            }
        }
        self.commit_changes().await
    }

    /// Returns `None` if the changes need a commit of their own, which reports any failure.
    async fn queue_content(&self, queue: &ChangeQueue) -> Option<Attr> {
        let ((number, pieces, change), changes) = {
            let mut state = self.open.state();
            (is_first_content(&state).then(|| state.begin_commit(u64::MAX))?, state.changes)
        };
        let mut rollback = CommitRollback { open: Some(&self.open) };
        let bytes = gather(self.client.stripes(), &pieces).await.ok()?;
        let content = FirstContent { bytes, written: change.ctime, name: self.open.name.get().cloned() };
        let change = ContentChange { mtime: change.mtime.unwrap_or(SetTime::Now), ..ContentChange::nothing() };
        let attr = queue.enqueue(&MetaOp::Commit { ino: self.ino(), change }, &content).await?.attr()?.clone();
        rollback.open = None;
        let mut state = self.open.state();
        state.finish_commit(number, Arc::new(FileContent::queued(attr.clone())));
        state.reported_changes = changes;
        drop(state);
        self.witness().inspect(|witness| witness.committed(self.ino(), changes));
        Some(attr)
    }
}

impl Client {
    /// Creates a file with its content in the queue. Returns `None` if that is not possible, for whatever reason.
    pub(in crate::client) async fn queue_file(
        &self,
        (parent, name): (InodeId, Name),
        inode: NewInode,
        content: &[Bytes],
    ) -> Option<Attr> {
        let queue = self.queue().filter(|_| content.iter().map(Bytes::len).sum::<usize>() as u64 <= PACK_BYTES_MAX)?;
        if queue.state.lock().denials.covers(parent) {
            return None;
        }
        // A copy, because a small content must not keep a large buffer in memory.
        let content = FirstContent { bytes: content.concat().into(), ..FirstContent::default() };
        let create = MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content: None };
        Box::pin(queue.enqueue(&create, &content)).await?.attr().cloned()
    }
}
