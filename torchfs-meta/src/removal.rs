//! Removes a storage node for good: drops its shards from all stripes, then forgets the node.
//!
//! Each step is bounded and can be repeated, so the next attempt finishes an interrupted removal. The first step
//! prevents the node from coming back. Otherwise the node would find that no file names its shards.

use crate::kv::KvRead;
use crate::node_tracker::Presence;
use crate::service::MetadataServer;
use crate::state;
use std::collections::BTreeSet;
use tokio::time::Instant;
use torchfs_protocol::meta::{InternalOp, NodeState, Timestamp};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{Error, ErrorKind, InodeId, NodeId, StripeId};

/// Maximum number of garbage shards that one operation forgets.
const GARBAGE_AT_A_TIME: usize = 512;

/// A time after every possible timestamp.
const END_OF_TIME: Timestamp = Timestamp { seconds: i64::MAX, nanos: 0 };

impl MetadataServer {
    /// Makes all stripes independent of a node that is being removed.
    /// Fails with `InvalidInput` if the node is up. It also fails with `Conflict` if a stripe would be lost with it;
    /// the node may then come back.
    pub(crate) async fn prepare_removal(&self, node: NodeId) -> Result<(), MetaFault> {
        let _turn = self.removing.acquire().await;
        let term = self.read_barrier().await?;
        let records = state::nodes(&*self.state.view()?)?;
        // The removal operation itself reports an unknown node.
        let Some(record) = records.into_iter().find(|record| record.id == node) else { return Ok(()) };
        let presence =
            self.node_tracker.lock().for_term(term).presence(&record, self.settings.node_down_after, Instant::now());
        if record.state != NodeState::Down || presence != Presence::Gone {
            let message = format!("storage node {node} ({}) is up: stop it first", record.addr);
            return Err(Error::new(ErrorKind::InvalidInput, message).into());
        }
        self.require_nothing_lost(node).await?;
        self.require_backup_without(node).await?;
        self.proposer.propose_internal(InternalOp::SetRemoval { node, has_begun: true }).await?;
        self.drop_shards(node).await?;
        // Other nodes may have failed in the meantime.
        self.require_nothing_lost(node).await?;
        self.forget_garbage(node).await
    }

    /// Forgets a node that is down and that no file needs. If it comes back, it registers with a new number.
    pub(crate) async fn forget_node(&self, node: NodeId) -> Result<(), MetaFault> {
        self.forget_garbage(node).await?;
        self.proposer.propose_internal(InternalOp::ForgetNode(node)).await.map(drop)
    }

    /// Refuses the removal if a stripe cannot be read without the node. A removal that has begun is cancelled.
    async fn require_nothing_lost(&self, node: NodeId) -> Result<(), MetaFault> {
        let read_lost = move |view: &dyn KvRead| state::stripes_lost_without(view, node);
        let mut lost = self.read(read_lost).await?;
        if !lost.is_empty() {
            self.collect_deleted(lost).await?;
            lost = self.read(read_lost).await?;
        }
        if lost.is_empty() {
            return Ok(());
        }
        self.proposer.propose_internal(InternalOp::SetRemoval { node, has_begun: false }).await?;
        let message = format!(
            "{} {} would be lost with storage node {node}: start it again, or remove the files that 'torchfs \
             status --files' lists as unavailable or lost; deleted files count for some minutes, and while a program \
             has them open",
            lost.len(),
            if lost.len() == 1 { "stripe" } else { "stripes" }
        );
        Err(Error::new(ErrorKind::Conflict, message).into())
    }

    /// Collects deleted files that name any of these stripes, if no client has them open. Every client must have had
    /// time to report its open files. Collects nothing if other files use the stripes too.
    async fn collect_deleted(&self, stripes: BTreeSet<StripeId>) -> Result<(), MetaFault> {
        let settling = self.open_files.lock().settling();
        if !self.open_files.lock().has_settled(Instant::now()) {
            return Ok(());
        }
        let before = self.proposer.cluster_time().minus(settling);
        let wanted = stripes.clone();
        let deleted = self.read(move |view| state::orphans_in(view, before, &wanted)).await?;
        let is_unused = |ino: &InodeId| !self.open_files.lock().may_be_open(*ino);
        let unused: Vec<InodeId> = deleted.into_iter().filter(is_unused).collect();
        let users = unused.clone();
        if !self.read(move |view| state::are_used_only_by(view, &stripes, &users)).await? {
            // The removal is refused anyway, so earlier versions stay.
            return Ok(());
        }
        for inodes in unused.chunks(state::COLLECT_INODES_MAX) {
            while !state::are_collected(&*self.state.view()?, inodes)? {
                self.proposer.propose_internal(InternalOp::CollectInodes(inodes.to_vec())).await?;
            }
        }
        Ok(())
    }

    async fn drop_shards(&self, node: NodeId) -> Result<(), MetaFault> {
        let mut after = None;
        loop {
            let shards = self.read(move |view| state::shards_of_node(view, node, after)).await?;
            let Some(last) = shards.last() else { return Ok(()) };
            after = Some(last.stripe);
            self.proposer.propose_internal(InternalOp::DropShards(shards)).await?;
        }
    }

    async fn forget_garbage(&self, node: NodeId) -> Result<(), MetaFault> {
        loop {
            let read = move |view: &dyn KvRead| state::garbage_shards(view, node, END_OF_TIME, GARBAGE_AT_A_TIME);
            let shards = self.read(read).await?;
            if shards.is_empty() {
                return Ok(());
            }
            self.proposer.propose_internal(InternalOp::Deleted(shards)).await?;
        }
    }
}
