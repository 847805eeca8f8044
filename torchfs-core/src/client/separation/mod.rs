//! Separation: before a file gets a new reader with a scope, it leaves each stripe that has bytes of other files. That
//! reader could fetch the whole stripe (docs/decisions/0095-scopes.md).
//!
//! `stripe_uses` finds such stripes, and `trimmed_stripe` copies their wanted bytes. `copies` does that for content
//! that is not committed yet, `stored` for existing files, and `names` decides it for renames and links.

mod copies;
mod names;
#[cfg(test)]
mod separation_test;
mod stored;
mod stripe_uses;
mod trimmed_stripe;

pub use copies::SharedCopy;

use super::Client;
use crate::error::Result;
use crate::ids::InodeId;
use futures::future::BoxFuture;

/// Stripes that are trimmed at a time. Each is in memory.
const TRIMS_AT_ONCE: usize = 4;

impl Client {
    /// [`MetaSession::widens_access`](crate::meta::MetaSession::widens_access), also for inodes that are only queued yet.
    pub(in crate::client) fn widens_access<'a>(
        &'a self,
        moves: &'a [(InodeId, InodeId)],
    ) -> BoxFuture<'a, Result<Vec<bool>>> {
        Box::pin(async move {
            if moves.is_empty() {
                return Ok(Vec::new());
            }
            if let Some(queue) = self.queue()
                && !queue.may_have_scopes().await?
            {
                return Ok(vec![false; moves.len()]);
            }
            // The change that follows reports a refusal, if that concerns it.
            drop(self.drain_queue().await);
            self.meta().widens_access(moves).await
        })
    }
}
