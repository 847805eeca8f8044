//! Gives the revoked tokens to the storage nodes, and takes them back after a restore. `state/revocations.rs` has the rules.

use super::MetadataServer;
use crate::node_tracker::Presence;
use crate::state;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{FORMAT_LEVEL_14, FeatureOp, NodeRecord, NodeState};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{Error, ErrorKind, NodeUuid, Result};

/// How long a revocation waits for the storage nodes: three heartbeats, and less than the attempt of its client.
const STORING_DEADLINE: Duration = Duration::from_millis(1500);

/// The revoked tokens that each storage node has on its disk.
pub(super) type RevocationReports = watch::Sender<BTreeMap<NodeUuid, BTreeSet<TokenId>>>;

impl MetadataServer {
    /// See [`MaintenanceQuery::Revocations`](torchfs_protocol::meta::maintenance::MaintenanceQuery::Revocations).
    pub(super) async fn exchange_revocations(
        &self,
        node: NodeUuid,
        stored: Vec<TokenId>,
    ) -> Result<Vec<TokenId>, MetaFault> {
        let compare = self.read(move |view| {
            let revoked = state::access_rules(view)?.revoked;
            let lost = state::lost_revocations(view, node, &stored, &revoked)?;
            let stored: BTreeSet<TokenId> = stored.iter().copied().filter(|token| revoked.contains(token)).collect();
            let known: BTreeSet<NodeUuid> = state::nodes(view)?.iter().map(|known| known.uuid).collect();
            Ok((revoked, lost, stored, known))
        });
        let (mut revoked, lost, stored, known) = compare.await?;

        self.revocation_reports.send_modify(|reports| {
            reports.insert(node, stored);
            reports.retain(|uuid, _| known.contains(uuid));
        });
        if let Some(tokens) = lost {
            revoked.extend(&tokens);
            let recover = MaintenanceOp::RecoverRevocations { node, tokens };
            self.proposer.propose_own(FeatureOp::Maintenance(recover).into()).await?;
        }
        Ok(revoked.into_iter().collect())
    }

    /// Waits until the storage nodes that are up have stored the revoked tokens. Late ones store them too.
    /// Fails unless more than half of all have, and one node of each backup. The error is `Conflict` if too few are up,
    /// and otherwise `Unavailable`, which clients retry.
    pub(super) async fn wait_for_stored_revocation(&self, token: TokenId) -> Result<()> {
        let began = Instant::now();
        if self.state.format_level() < FORMAT_LEVEL_14 || self.state.access_rules().borrow().allows_plain != Some(false)
        {
            return Ok(());
        }
        let nodes = state::nodes(&*self.state.view()?)?;
        let in_backups = state::nodes_of_oldest_backup(&*self.state.view()?)?;
        let revoked = state::access_rules(&*self.state.view()?)?.revoked;
        let up: Vec<&NodeRecord> = nodes.iter().filter(|node| node.state != NodeState::Down).collect();

        let mut reports = self.revocation_reports.subscribe();
        let has_all = |stored: &BTreeSet<TokenId>| revoked.is_subset(stored);
        let all = reports.wait_for(|reports| up.iter().all(|node| reports.get(&node.uuid).is_some_and(has_all)));
        drop(timeout(STORING_DEADLINE, all).await);

        let (reports, tracker) = (reports.borrow(), self.node_tracker.lock());
        let has_stored = |node: &&NodeRecord| match reports.get(&node.uuid) {
            Some(stored) => has_all(stored),
            // It sends heartbeats and never asks, so it runs 0.7. It stores them after its upgrade.
            None => matches!(tracker.presence(node, began.elapsed(), Instant::now()), Presence::Seen(_)),
        };
        let (stored, needed) = (nodes.iter().filter(has_stored).count(), nodes.len() / 2 + 1);
        let is_in_backups = in_backups.is_empty() || in_backups.iter().any(|node| has_stored(&node));
        if nodes.is_empty() || stored >= needed && is_in_backups {
            return Ok(());
        }

        let are_backups_down = in_backups.iter().all(|node| node.state == NodeState::Down);
        let (kind, remedy) = if up.len() < needed {
            (ErrorKind::Conflict, format!("start {} more of the storage nodes", needed - up.len()))
        } else if are_backups_down && let Some(node) = in_backups.first() {
            let remedy = format!("a backup has only storage nodes that are down: start node {}, or remove it", node.id);
            (ErrorKind::Conflict, remedy)
        } else {
            (ErrorKind::Unavailable, format!("only {stored} of {} storage nodes have stored that", nodes.len()))
        };
        let message =
            format!("token {token} is revoked now, but a restore would undo it: {remedy}; repeat with this id");
        Err(Error::new(kind, message))
    }
}
