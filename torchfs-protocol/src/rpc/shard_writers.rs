//! [`ShardWriters`]: the clients that have recently written shards. A client may delete only those.
//!
//! Writers delete shards of stripes that they give up. Everything else is deleted by storage nodes themselves, as
//! metadata tells them. A client with a scope is no writer here, because it deletes nothing.

use super::authorization::Peer;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a client may delete a shard after writing it. A stripe is given up sooner.
const DELETION_WINDOW: Duration = Duration::from_secs(600);

/// Maximum number of remembered shards. Forgotten ones are collected as garbage.
const SHARDS_MAX: usize = 100_000;

/// Remembers the writers of recent shards. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardWriters(Arc<Mutex<RecentShards>>);

#[derive(Debug, Default)]
struct RecentShards {
    writers: HashMap<ShardId, Peer>,
    order: VecDeque<(Instant, ShardId)>,
}

impl ShardWriters {
    pub(super) fn record(&self, shard: ShardId, writer: Peer) {
        if writer == Peer::Plain || writer.scoped_token().is_some() {
            return;
        }
        let mut recent = self.0.lock();
        recent.forget_old();
        if recent.writers.insert(shard, writer).is_none() {
            recent.order.push_back((Instant::now(), shard));
        }
    }

    /// Checks that the peer has written all these shards. The error names the first other shard.
    pub(super) fn check_deletion(&self, shards: &[ShardId], peer: Peer) -> Result<()> {
        if peer == Peer::Plain {
            return Ok(());
        }
        let mut recent = self.0.lock();
        recent.forget_old();
        match shards.iter().find(|shard| recent.writers.get(shard) != Some(&peer)) {
            Some(other) => {
                let message = format!("shard {other} was not written by this client in the last ten minutes");
                Err(Error::new(ErrorKind::PermissionDenied, message))
            }
            None => Ok(()),
        }
    }
}

impl RecentShards {
    fn forget_old(&mut self) {
        while let Some(&(at, shard)) = self.order.front() {
            if at.elapsed() < DELETION_WINDOW && self.order.len() <= SHARDS_MAX {
                return;
            }
            self.order.pop_front();
            self.writers.remove(&shard);
        }
    }
}
