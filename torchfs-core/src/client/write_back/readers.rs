//! Caches which tokens with a scope can read a directory, so that queued writes and renames need no request for that.
//!
//! A file must get its own stripe before it enters another scope. Most clusters have no scopes, and most renames add no
//! reader. These facts are cached only under the lease: the creation of a token with a scope waits until each client
//! with a lease has seen it.

use super::ChangeQueue;
use super::state::QueueState;
use crate::error::Result;
use crate::ids::InodeId;
use torchfs_protocol::meta::{ChangedObject, FORMAT_LEVEL_14, WRITE_BACK_INODE, WatchAnswer};

impl ChangeQueue {
    /// Returns `false` if no token of the cluster has a scope. It asks again only after tokens have changed.
    pub(in crate::client) async fn may_have_scopes(&self) -> Result<bool> {
        let generation = {
            let state = self.state.lock();
            if self.stripes.is_scoped() || !self.is_current(&state) {
                return Ok(true);
            }
            if let Some(known) = state.scopes.may_have_scopes {
                return Ok(known);
            }
            state.scopes.generation
        };

        // Below format level 14, the leader may not report new tokens as changes.
        let may_have_scopes =
            !self.session.scope_directories().await?.is_empty() || self.session.format_level().await? < FORMAT_LEVEL_14;
        let scopes = &mut self.state.lock().scopes;
        if scopes.generation != generation {
            return Ok(true);
        }
        scopes.may_have_scopes = Some(may_have_scopes);
        Ok(may_have_scopes)
    }

    /// Whether a rename between two directories is known to give a file no new reader. It commits nothing.
    pub(in crate::client) async fn keeps_readers(&self, from: InodeId, to: InodeId) -> Result<bool> {
        let (from, to, seen) = {
            let state = self.state.lock();
            let Some(grant) = state.open_grant().filter(|_| self.is_current(&state)) else { return Ok(false) };
            let [from, to] = [from, to].map(|ino| grant.directories.get(&ino).map_or(ino, |held| held.delegated));
            if from == to || grant.harmless_moves.contains(&(from, to)) {
                return Ok(true);
            }
            (from, to, state.scopes.seen)
        };
        if !self.may_have_scopes().await? {
            return Ok(true);
        }
        if self.session.widens_access(&[(from, to)]).await?.contains(&true) {
            return Ok(false);
        }

        let state = &mut *self.state.lock();
        if let Some(grant) = state.grant.as_mut().filter(|grant| grant.holds(to) && state.scopes.seen == seen) {
            grant.harmless_moves.insert((from, to));
        }
        Ok(true)
    }

    /// Forgets what these changes may have outdated.
    pub(super) fn forget_readers(&self, state: &mut QueueState, changes: &WatchAnswer) {
        let requests = || changes.changed.iter().flatten();
        let notice = ChangedObject::Inode(WRITE_BACK_INODE);
        let may_change_tokens = changes.changed.is_none() || requests().any(|request| request.what.contains(&notice));
        // A directory above a delegated one moves without a recall.
        let may_move_directories = requests().any(|request| request.by.client != self.session.client());

        state.scopes.seen = Some(changes.upto);
        if may_change_tokens {
            state.scopes.generation += 1;
            state.scopes.may_have_scopes = None;
        }
        if let Some(grant) = state.grant.as_mut().filter(|_| may_change_tokens || may_move_directories) {
            grant.harmless_moves.clear();
        }
    }

    /// The session renews its lease before it passes the changes on.
    fn is_current(&self, state: &QueueState) -> bool {
        self.session.has_lease() && self.session.seen() == state.scopes.seen
    }
}
