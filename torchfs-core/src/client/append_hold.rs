//! [`AppendHold`]: tells metadata in which directories an agent buffers appends, so that a snapshot waits for them.
//!
//! It is a delegation of a client of its own, and ends with each commit. So it needs no recall.

use super::Client;
use crate::ids::InodeId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::meta::{DeferredOp, DelegationId, FeatureOp, MetaOp, MetaSession};

/// How long an append or its commit waits for metadata here.
const DEADLINE: Duration = Duration::from_secs(2);

/// The hold of one agent.
#[derive(Debug)]
pub struct AppendHold {
    session: MetaSession,
    delegation: DelegationId,
    directories: BTreeSet<InodeId>,
    /// Whether metadata may have the delegation. A request may succeed without an answer.
    is_requested: bool,
}

impl AppendHold {
    /// Holds nothing yet.
    pub fn new(client: &Client) -> Self {
        let session = MetaSession::new(client.meta().store().clone());
        let delegation = DelegationId::first();
        AppendHold { session, delegation, directories: BTreeSet::new(), is_requested: false }
    }

    /// Returns whether appends in the directory may be buffered.
    pub async fn cover(&mut self, directory: InodeId) -> bool {
        if !self.directories.contains(&directory) {
            self.is_requested = true;
            if self.send(FeatureOp::HoldAppends { delegation: self.delegation, directory }.into()).await {
                self.directories.insert(directory);
            }
        }
        self.directories.contains(&directory)
    }

    /// Call this after a failed commit. The delegation may have been revoked, and later snapshots lack the appends too.
    /// Returns whether all directories are held.
    pub async fn renew(&self) -> bool {
        for &directory in &self.directories {
            if !self.send(FeatureOp::HoldAppends { delegation: self.delegation, directory }.into()).await {
                return false;
            }
        }
        true
    }

    /// Gives the directories with refused appends a hold of their own, so that snapshots of the others need not wait
    /// for them. Release this one afterwards.
    pub async fn split_off(&mut self, client: &Client, refused: BTreeSet<InodeId>) -> AppendHold {
        let mut split = AppendHold::new(client);
        if self.directories == refused {
            return std::mem::replace(self, split);
        }
        split.directories = refused;
        split.is_requested = true;
        // A snapshot waits only for the holds that existed at its request. An abandoned one makes it fail.
        let is_known = split.renew().await && split.abandon().await;
        if !is_known {
            self.abandon().await;
            self.renew().await;
        }
        split.renew().await;
        split
    }

    async fn abandon(&mut self) -> bool {
        let ended = self.delegation;
        self.delegation.number += 1;
        self.send(FeatureOp::AbandonDelegation(ended).into()).await
    }

    /// Whether a release is needed.
    pub fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Call this when all appends are stored. If metadata does not answer, it stays [requested](AppendHold::is_requested).
    pub async fn release(&mut self) {
        if self.is_requested {
            let ended = self.delegation;
            self.delegation.number += 1;
            self.directories.clear();
            self.is_requested = !self.send(DeferredOp::ReturnDelegation(ended).into()).await;
        }
    }

    async fn send(&self, op: MetaOp) -> bool {
        let answer = timeout(DEADLINE, self.session.apply(op)).await;
        answer.is_ok_and(|answer| answer.inspect_err(|error| tracing::debug!(%error, "appends are not held")).is_ok())
    }
}
