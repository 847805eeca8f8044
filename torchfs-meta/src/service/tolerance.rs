//! Stores the tolerance of the cluster: before the first stripe of a code, after new hardware, and for an administrator.

use super::{CountedCluster, MetadataServer};
use crate::state;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::tolerance::{ToleranceChange, ToleranceReport, ToleranceTable};
use torchfs_protocol::meta::{FeatureOp, NodeState};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{Error, NodeId, Result};

/// Nodes that start within this time of each other are one addition.
const SETTLING_TIME: Duration = Duration::from_secs(10);

/// The nodes that have reported to the leader of a term, and since when they are the same.
#[derive(Debug)]
pub(crate) struct SettledNodes {
    term: u64,
    nodes: Vec<NodeId>,
    since: Instant,
}

impl MetadataServer {
    /// Follows new hardware and the progress of rebalancing, once the nodes have settled.
    pub(crate) async fn adjust_tolerances(
        &self,
        term: u64,
        cluster: &CountedCluster,
        settled: &mut Option<SettledNodes>,
    ) -> Result<(), MetaFault> {
        let mut nodes = cluster.machines.topology.nodes_in(NodeState::Up);
        nodes.retain(|node| self.node_tracker.lock().for_term(term).load(*node).is_some());
        settled.take_if(|settled| settled.term != term || settled.nodes != nodes);
        let since = settled.get_or_insert(SettledNodes { term, nodes, since: Instant::now() }).since;
        if since.elapsed() < SETTLING_TIME || cluster.census.is_counting() {
            return Ok(());
        }

        let writable = self.writable_nodes(term, &cluster.nodes);
        self.store_tolerances(cluster.machines.topology.adjusted_table(&cluster.census.tally, &writable)).await
    }

    /// Checks an administrator's change for the code of the root directory, and gives that code an entry.
    pub(super) async fn admit_tolerance(&self, change: ToleranceChange) -> Result<(), MetaFault> {
        let term = self.read_barrier().await?;
        let (profile, cluster) = self.with_census(|view, cluster| Ok((state::root_profile(view)?, cluster))).await?;
        if !cluster.census.has_all() {
            return Err(Error::busy("the metadata leader is still counting the stripes").into());
        }

        let tally = &cluster.census.tally;
        if cluster.machines.topology.table.is_none() {
            self.store_tolerances(Some(cluster.machines.topology.adopted_table(tally))).await?;
        }
        let (_, machines) = self.located_nodes(term)?;
        machines.topology.check_change(profile, change, tally)?;
        self.store_tolerances(machines.topology.table_with(profile)).await
    }

    /// `None` until an upgraded cluster has its table.
    pub(super) async fn tolerance_report(&self, term: u64) -> Result<Option<ToleranceReport>> {
        let survey = self.survey().await?;
        let (nodes, machines) = self.located_nodes(term)?;
        let writable = self.writable_nodes(term, &nodes);
        let topology = &machines.topology;
        Ok(topology.table.as_ref().map(|_| topology.report(survey.profile, &survey.files.census.tally, &writable)))
    }

    /// Stores a changed table, if there is one. The state ignores it if another change has come first.
    pub(super) async fn store_tolerances(&self, table: Option<ToleranceTable>) -> Result<(), MetaFault> {
        let Some(table) = table else { return Ok(()) };
        let store = MaintenanceOp::StoreTolerances(table);
        self.proposer.propose_own(FeatureOp::Maintenance(store).into()).await.map(drop)
    }
}
