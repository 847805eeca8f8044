//! Sends the changes that cannot be queued directly to metadata.
//!
//! Such a request first waits until the queue is committed, which keeps the order of all changes. While it is in
//! flight, it is registered in the queue's state, and changes that could conflict with it wait. If it invalidates what
//! the client knows about delegated directories, or its outcome is unknown, the delegation is returned.

use super::ChangeQueue;
use super::admission::touched_inodes;
use super::state::DirectRequest;
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use torchfs_protocol::meta::publish::PublishOp;
use torchfs_protocol::meta::{DeferredOp, FileKind, MetaOp, MetaRequest, MetaResponse, OpReply};

/// Whether a request may overtake the queue: it changes no files.
fn overtakes(request: &MetaRequest) -> bool {
    let changes_files =
        |op: &MetaOp| matches!(op, MetaOp::SetLock { .. } | MetaOp::DropVersions(_)) || !op.touches().is_empty();
    !request.ops().iter().any(changes_files)
}

/// Keeps a request in [`QueueState::direct`](super::state::QueueState::direct) until it is dropped.
struct DirectGuard<'a> {
    queue: &'a ChangeQueue,
    number: u64,
    /// Whether the request may still take effect, or has outdated what the grant knows of directories.
    ends_grant: bool,
}

impl Drop for DirectGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.queue.state.lock();
        let request = state.direct.remove(&self.number);
        if let (Some(request), Some(grant)) = (request, &mut state.grant)
            && self.ends_grant
            && request.meets(grant)
        {
            grant.is_ending = true;
            self.queue.return_needed.notify_one();
        }
        self.queue.direct_ended.send_replace(());
    }
}

impl ChangeQueue {
    pub(super) async fn send_in_order(&self, request: MetaRequest) -> Result<MetaResponse> {
        if overtakes(&request) {
            return self.session.send(request).await;
        }
        let ops = || request.ops().iter();
        let changes_settings = ops().any(|op| {
            matches!(op, MetaOp::SetProfile { .. }) || matches!(op.deferred(), Some(DeferredOp::SetWriteBack { .. }))
        });
        let moves =
            ops().any(|op| matches!(op, MetaOp::Rmdir { .. } | MetaOp::Rename { .. } | MetaOp::RestoreVersion { .. }));
        let mut guard = self.begin_direct(DirectRequest {
            inodes: touched_inodes(ops()).into_iter().collect(),
            is_broad: changes_settings || moves,
        });
        tracing::debug!(op = ?ops().next(), "a change is not queued");
        // Its operations were admitted, so they do not depend on a refusal of what is queued now.
        drop(self.drain().await);
        // It may be the commit of an fsync(2), after which a kill loses nothing.
        self.settle_mark().await;
        // No rename of a marked file is queued, because metadata would refuse it.
        let exposes = |op: &MetaOp| match (op, op.publishing()) {
            (MetaOp::Link { ino, .. }, _) | (_, Some(PublishOp::MarkFailedSave { ino, .. })) => Some(*ino),
            _ => None,
        };
        let mut exposed: Vec<InodeId> = ops().filter_map(exposes).collect();
        guard.ends_grant = true;
        let response = self.session.send(request).await;
        let is_unknown =
            response.as_ref().is_err_and(|error| error.kind().is_transient() || error.kind() == ErrorKind::Io);
        guard.ends_grant = changes_settings || is_unknown;
        for reply in response.iter().flat_map(MetaResponse::outcomes).flatten() {
            if let OpReply::Renamed { moved, other } = reply {
                exposed.extend([moved.ino].into_iter().chain(*other));
                // After an exchange, the other inode may be a directory too.
                guard.ends_grant |=
                    moved.kind == FileKind::Directory || other.is_some_and(|other| self.holds_directory(other));
            }
        }
        let mut state = self.state.lock();
        if let Some(grant) = &mut state.grant {
            exposed.retain(|ino| grant.has_reserved(*ino));
            grant.exposed.extend(exposed);
        }
        if changes_settings {
            state.denials.forget();
        }
        drop(state);
        response
    }

    fn begin_direct(&self, request: DirectRequest) -> DirectGuard<'_> {
        let direct = &mut self.state.lock().direct;
        let number = direct.last_key_value().map_or(0, |(last, _)| last + 1);
        direct.insert(number, request);
        DirectGuard { queue: self, number, ends_grant: false }
    }

    fn holds_directory(&self, ino: InodeId) -> bool {
        self.state.lock().grant.as_ref().is_some_and(|grant| grant.directories.contains_key(&ino))
    }
}
