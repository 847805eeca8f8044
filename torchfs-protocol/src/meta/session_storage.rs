//! The methods of [`MetaSession`] about storage nodes, stripes and the state of the cluster.

use super::health::{Health, NodeShard, STRIPE_CONDITIONS_MAX, StripeCondition, StripeUsage};
use super::machines::MachineHealth;
use super::repair::{RepairStatus, ShardMove};
use super::session::{MetaSession, expect_variant, unexpected};
use super::types::{Allocate, Allocation, ClusterMap, FsStat, Status};
use super::{FeatureAnswer, FeatureQuery, MetaOp, MetaQuery, QueryReply};
use crate::error::Result;
use crate::ids::{NodeId, ShardId, StripeId};
use crate::integrity::ShardHash;
use crate::layout::Stripe;

impl MetaSession {
    /// [`MetaOp::ReportShards`].
    pub async fn report_shards(&self, shards: Vec<ShardId>) -> Result<()> {
        self.apply_for_done(MetaOp::ReportShards(shards)).await
    }

    /// [`MetaOp::RemoveNode`].
    pub async fn remove_node(&self, node: NodeId) -> Result<()> {
        self.apply_for_done(MetaOp::RemoveNode(node)).await
    }

    /// [`MetaStore::allocate`](super::MetaStore::allocate).
    pub async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.home().bind(self.store().allocate(request)).await
    }

    /// [`MetaQuery::Status`].
    pub async fn status(&self) -> Result<Status> {
        expect_variant!(self.query(MetaQuery::Status).await?, QueryReply::Status(status) => *status)
    }

    /// [`MetaQuery::Health`].
    pub async fn health(&self) -> Result<Health> {
        expect_variant!(self.query_store(MetaQuery::Health).await?, QueryReply::Health(health) => *health)
    }

    /// [`MetaQuery::BadShards`].
    pub async fn bad_shards(&self) -> Result<Vec<(NodeId, u64)>> {
        expect_variant!(self.query_store(MetaQuery::BadShards).await?, QueryReply::BadShards(nodes) => nodes)
    }

    /// [`MetaQuery::ShardHashes`].
    pub async fn shard_hashes(&self, shards: Vec<ShardId>) -> Result<Vec<Option<ShardHash>>> {
        let answer = self.query_store(MetaQuery::ShardHashes(shards)).await?;
        expect_variant!(answer, QueryReply::ShardHashes(hashes) => hashes)
    }

    /// [`MetaQuery::NodeShards`].
    pub async fn node_shards(&self, node: NodeId, after: Option<StripeId>) -> Result<Vec<NodeShard>> {
        let answer = self.query_store(MetaQuery::NodeShards { node, after }).await?;
        expect_variant!(answer, QueryReply::NodeShards(shards) => shards)
    }

    /// [`MetaQuery::StripeConditions`], for any number of stripes.
    pub async fn stripe_conditions(&self, stripes: &[StripeId]) -> Result<Vec<StripeCondition>> {
        let mut conditions = Vec::with_capacity(stripes.len());
        for some in stripes.chunks(STRIPE_CONDITIONS_MAX) {
            let answer = self.query_store(MetaQuery::StripeConditions(some.to_vec())).await?;
            let found = expect_variant!(answer, QueryReply::StripeConditions(found) => found)?;
            if found.len() != some.len() {
                return unexpected(found);
            }
            conditions.extend(found);
        }
        Ok(conditions)
    }

    /// [`MetaQuery::Map`].
    pub async fn map(&self) -> Result<ClusterMap> {
        expect_variant!(self.query(MetaQuery::Map).await?, QueryReply::Map(map) => map)
    }

    /// [`MetaQuery::FsStat`].
    pub async fn fs_stat(&self) -> Result<FsStat> {
        expect_variant!(self.query(MetaQuery::FsStat).await?, QueryReply::FsStat(stat) => stat)
    }

    /// [`MetaOp::MoveShard`].
    pub async fn move_shard(&self, shard: ShardId, from: Option<NodeId>, to: NodeId) -> Result<()> {
        self.apply_for_done(MetaOp::MoveShard { shard, from, to }).await
    }

    /// [`MetaOp::ReportHashes`].
    pub async fn report_hashes(&self, node: NodeId, hashes: Vec<(ShardId, ShardHash)>) -> Result<()> {
        self.apply_for_done(MetaOp::ReportHashes { node, hashes }).await
    }

    /// [`MetaOp::SetDraining`].
    pub async fn set_draining(&self, node: NodeId, is_draining: bool) -> Result<()> {
        self.apply_for_done(MetaOp::SetDraining { node, is_draining }).await
    }

    /// [`MetaQuery::StripeRecords`].
    pub async fn stripe_records(&self, stripes: Vec<StripeId>) -> Result<Vec<Option<Stripe>>> {
        let answer = self.query_store(MetaQuery::StripeRecords(stripes)).await?;
        expect_variant!(answer, QueryReply::StripeRecords(records) => records)
    }

    /// [`MetaQuery::StripeUsage`].
    pub async fn stripe_usage(&self, stripes: Vec<StripeId>) -> Result<Vec<Option<StripeUsage>>> {
        let answer = self.query_store(MetaQuery::StripeUsage(stripes)).await?;
        expect_variant!(answer, QueryReply::StripeUsage(usage) => usage)
    }

    /// [`MetaQuery::ShardMoves`].
    pub async fn shard_moves(&self, node: NodeId) -> Result<Vec<ShardMove>> {
        let answer = self.query_store(MetaQuery::ShardMoves(node)).await?;
        expect_variant!(answer, QueryReply::ShardMoves(moves) => moves)
    }

    /// [`MetaQuery::Repair`].
    pub async fn repair_status(&self) -> Result<RepairStatus> {
        expect_variant!(self.query_store(MetaQuery::Repair).await?, QueryReply::Repair(status) => status)
    }

    /// [`FeatureQuery::FormatLevel`].
    pub async fn format_level(&self) -> Result<u32> {
        let answer = self.query_feature(FeatureQuery::FormatLevel).await?;
        expect_variant!(answer, FeatureAnswer::FormatLevel(level) => level)
    }

    /// [`FeatureQuery::Machines`].
    pub async fn machine_health(&self) -> Result<MachineHealth> {
        let answer = self.query_feature(FeatureQuery::Machines).await?;
        expect_variant!(answer, FeatureAnswer::Machines(health) => health)
    }

    /// [`FeatureQuery::UnhashedStripes`].
    pub async fn unhashed_stripes(&self) -> Result<Option<u64>> {
        let answer = self.query_feature(FeatureQuery::UnhashedStripes).await?;
        expect_variant!(answer, FeatureAnswer::UnhashedStripes(stripes) => stripes)
    }
}
