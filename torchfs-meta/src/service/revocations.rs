//! Gives the revoked tokens to the storage nodes, and takes them back after a restore. `state/revocations.rs` has the rules.

use super::MetadataServer;
use crate::state;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{ExtendedOp, FORMAT_LEVEL_0_8, NodeState};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{NodeUuid, Result};

/// How long a revocation waits for the storage nodes: three heartbeats, and less than the attempt of its client.
const STORING_DEADLINE: Duration = Duration::from_millis(1500);

/// When each storage node last had all revoked tokens on its disk.
pub(super) type RevocationReports = watch::Sender<BTreeMap<NodeUuid, Instant>>;

impl MetadataServer {
    /// See [`MaintenanceQuery::Revocations`](torchfs_protocol::meta::maintenance::MaintenanceQuery::Revocations).
    pub(super) async fn exchange_revocations(
        &self,
        node: NodeUuid,
        stored: Vec<TokenId>,
    ) -> Result<Vec<TokenId>, MetaFault> {
        let began = Instant::now();
        let compare = self.read(move |view| {
            let revoked = state::access_rules(view)?.revoked;
            let lost = state::lost_revocations(view, node, &stored, &revoked)?;
            let is_current = revoked.iter().eq(&stored) && state::nodes(view)?.iter().any(|known| known.uuid == node);
            Ok((revoked, lost, is_current))
        });
        let (mut revoked, lost, is_current) = compare.await?;

        if is_current {
            self.revocation_reports.send_modify(|reports| {
                reports.retain(|_, at| at.elapsed() < STORING_DEADLINE);
                reports.insert(node, began);
            });
        }
        if let Some(tokens) = lost {
            revoked.extend(&tokens);
            let recover = MaintenanceOp::RecoverRevocations { node, tokens };
            self.proposer.propose_own(ExtendedOp::Maintenance(recover).into()).await?;
        }
        Ok(revoked.into_iter().collect())
    }

    /// Waits until more than half of the storage nodes have stored a revocation, or all that are up. Late ones store it too.
    pub(super) async fn wait_for_stored_revocation(&self) -> Result<()> {
        let revoked_at = Instant::now();
        if self.state.format_level() < FORMAT_LEVEL_0_8
            || self.state.access_rules().borrow().allows_plain != Some(false)
        {
            return Ok(());
        }
        let nodes = state::nodes(&*self.state.view()?)?;
        let needed = nodes.iter().filter(|node| node.state != NodeState::Down).count().min(nodes.len() / 2 + 1);

        let mut reports = self.revocation_reports.subscribe();
        let stored = reports.wait_for(|reports| reports.values().filter(|at| **at >= revoked_at).count() >= needed);
        drop(timeout(STORING_DEADLINE, stored).await);
        Ok(())
    }
}
