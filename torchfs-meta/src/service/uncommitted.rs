//! Protects files that are written across an outage. Neither the census nor repair knows a stripe before its commit, so one
//! that was crowded onto the running machines stays so.

use super::MetadataServer;
use crate::propose::check_shards;
use crate::state;
use crate::topology::FailureUnit;
use std::collections::BTreeSet;
use tokio::time::Instant;
use torchfs_protocol::meta::maintenance::{StripeLayout, USAGE_INTERVAL, WRITTEN_DATA_IS_UNAVAILABLE};
use torchfs_protocol::meta::{Command, MetaOp};
use torchfs_protocol::{Error, ErrorKind, NodeId, Result};

impl MetadataServer {
    /// Notes the nodes, machines and racks without which these stripes could not be read.
    pub(super) fn note_uncommitted(&self, term: u64, layouts: Vec<StripeLayout>) -> Result<()> {
        check_shards(layouts.len())?;
        let (machines, mut needed) = (self.located_nodes(term)?.1, BTreeSet::new());
        for StripeLayout { mut nodes, needed_shards } in layouts {
            nodes.retain(|node| machines.domain(*node).is_some() && !machines.topology.is_down(*node));
            let Some(spare) = nodes.len().checked_sub(needed_shards.into()) else { continue };
            for unit in [FailureUnit::Node, FailureUnit::Machine, FailureUnit::Rack] {
                needed.extend(machines.topology.indispensable(unit, &nodes, spare).into_iter().map(|id| (unit, id)));
            }
        }
        let now = Instant::now();
        self.needed_by_writers.lock().extend(needed.into_iter().map(|unit| (unit, now)));
        Ok(())
    }

    pub(super) fn is_needed_by_writers(&self, unit: (FailureUnit, NodeId)) -> bool {
        // A report may be late.
        self.needed_by_writers.lock().get(&unit).is_some_and(|at| at.elapsed() < 2 * USAGE_INTERVAL)
    }

    /// Postpones a commit of new stripes that cannot be read now, so that they replace no good file. Its client repeats it.
    pub(super) fn check_new_stripes(&self, command: &Command) -> Result<()> {
        let changes = command.op.ops().iter().filter_map(MetaOp::content);
        let mut stripes = changes.flat_map(|change| &change.stripes).peekable();
        if stripes.peek().is_none() || self.consensus.leading().is_none() {
            return Ok(());
        }
        let view = self.state.view()?;
        let missed = state::nodes_missed_by_new(&*view, stripes)?;
        if missed.is_empty() || state::is_answered(&*view, command.request)? {
            return Ok(());
        }
        let nodes = missed.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
        let message = format!("{WRITTEN_DATA_IS_UNAVAILABLE} ({nodes}): start them, or write the file again");
        Err(Error::new(ErrorKind::Unavailable, message))
    }
}
