//! Records the stripes that tokens with a scope allocate, and gives up those that no client will commit.
//! `state/allocation.rs` has the table and its limit.

use super::MetadataServer;
use crate::state::{self, AllocationExpiry};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{Allocate, Allocation, AllocationOp, FeatureOp, NodeState};
use torchfs_protocol::rpc::{MetaFault, MetaService};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{NodeId, ShardId};

/// A stripe gets so many spare nodes beyond one for each parity shard. Each must look for shards if it is given up.
const EXTRA_SPARES: usize = 2;

impl MetadataServer {
    /// Allocates as many of the requested stripes as the token may hold.
    pub(super) async fn allocate_for(&self, token: TokenId, request: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        crate::node_tracker::check_request(&request)?;
        self.read_barrier().await?;
        let Allocate { profile, shard_bytes, .. } = request;
        let allocatable = state::allocatable(&*self.state.view()?, token, profile, shard_bytes);
        if allocatable.as_ref().is_err_and(|error| error.is_busy()) {
            let saved = self.read(move |view| state::saved_in_the_way(view, token, profile, shard_bytes)).await?;
            if !saved.is_empty() {
                self.propose_allocation_op(AllocationOp::Expire(saved)).await?;
            }
        }
        let stripes = request.stripes.min(allocatable?);
        let mut allocations = self.allocate(Allocate { stripes, ..request.clone() }).await?;
        let (nodes, mut stripes) = (state::nodes(&*self.state.view()?)?, Vec::new());
        for Allocation { stripe, nodes: offered } in &mut allocations {
            offered.truncate(profile.shards() + usize::from(profile.parity) + EXTRA_SPARES);
            // A writer that lacks nodes also tries those that it has avoided, and those that count as down.
            let is_short = offered.len() < profile.shards();
            let tried = nodes
                .iter()
                .filter(|node| request.avoid.contains(&node.id) || is_short && node.state == NodeState::Down);
            let all: BTreeSet<NodeId> = tried.map(|node| node.id).chain(offered.iter().copied()).collect();
            stripes.push(Allocation { stripe: *stripe, nodes: all.into_iter().collect() });
        }
        self.propose_allocation_op(AllocationOp::Record { token, profile, shard_bytes, stripes }).await?;
        Ok(allocations)
    }

    /// Records which stripes that were given up a node has deleted.
    pub(super) async fn note_deletions(&self, node: NodeId, deleted: Vec<ShardId>) -> Result<(), MetaFault> {
        let stripes = self.read(move |view| state::finished_deletions(view, node, &deleted)).await?;
        if stripes.is_empty() {
            return Ok(());
        }
        self.propose_allocation_op(AllocationOp::Deleted { node, stripes }).await
    }

    /// The next changes that free the stripes of revoked tokens, and of clients that no longer report.
    pub(crate) async fn expired_allocations(&self, knows_open_files: bool) -> Result<Vec<AllocationOp>, MetaFault> {
        let now = self.proposer.cluster_time();
        let expiry = AllocationExpiry {
            reported_before: knows_open_files.then(|| now.minus(self.settings.open_files_expiry)),
            oldest_reported: self.open_files.lock().oldest_of_tokens(),
            saved_before: now.minus(self.settings.abandoned_after),
        };
        Ok(self.read(move |view| state::expired_allocations(view, &expiry)).await?)
    }

    pub(crate) async fn propose_allocation_op(&self, op: AllocationOp) -> Result<(), MetaFault> {
        self.proposer.propose_own(FeatureOp::Allocation(op).into()).await.map(drop)
    }
}
