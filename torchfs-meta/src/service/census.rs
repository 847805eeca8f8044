//! Keeps the [`StripeCensus`] of this node current. Followers do so too, so that a new leader has no need to count.

use super::MetadataServer;
use crate::kv::KvRead;
use crate::machines::MachineMap;
use crate::state::{self, Amount, StripeCensus};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::NodeRecord;
use torchfs_protocol::{NodeId, Result};

/// A question waits for the count of so many stripes, so a small cluster always gets an exact answer.
const READS_MAX: usize = 16 * 1024;

/// The pause between two updates, and between two steps of a count.
const FOLLOW_PAUSE: Duration = Duration::from_millis(100);
const COUNT_PAUSE: Duration = Duration::from_millis(10);

/// The census, and the index of the last entry that it reflects.
pub(super) type SharedCensus = Arc<Mutex<Option<(StripeCensus, u64)>>>;

/// The storage nodes and their stripes at one time.
#[derive(Clone, Debug)]
pub(crate) struct CountedCluster {
    pub census: StripeCensus,
    /// With the failure domains that placement uses.
    pub nodes: Vec<NodeRecord>,
    pub machines: MachineMap,
}

impl CountedCluster {
    /// The shards of a node that are no garbage.
    pub(crate) fn shards_on(&self, node: NodeId) -> Amount {
        self.census.tally.nodes.get(&node).map(|shards| shards.all).unwrap_or_default()
    }

    /// The whole stripes with too many shards on one machine or rack.
    pub(crate) fn crowded_stripes(&self) -> u64 {
        self.census.tally.stripes(|class| class.is_crowded(&self.machines.topology))
    }
}

impl MetadataServer {
    /// Runs `work` on a view of the state and the census for it, on a blocking thread.
    pub(crate) async fn with_census<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn KvRead, CountedCluster) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (state, shared) = (self.state.clone(), self.census.clone());
        let host_names = self.node_tracker.lock().host_names().clone();
        let with_room = self.node_tracker.lock().with_room();
        let counted = blocking(move || {
            let mut slot = shared.lock();
            // After an error, the next call counts again.
            let (census, seen) = slot.take().unzip();
            let view = state.view()?;
            let (index, changes) = state.take_stripe_changes(seen.unwrap_or(0), &*view)?;
            let mut nodes = state::nodes(&*view)?;
            let mut machines = MachineMap::new(&nodes, &host_names);
            machines.topology.table = state::tolerance_table(&*view)?;
            machines.topology.with_room = with_room;
            machines.locate(&mut nodes);
            let new = || (StripeCensus::new(machines.topology.clone()), Vec::new());
            let (mut census, changes) = census.zip(changes).unwrap_or_else(new);
            census.update(&*view, changes, &machines.topology, READS_MAX)?;
            *slot = Some((census.clone(), index));
            drop(slot);
            work(&*view, CountedCluster { census, nodes, machines })
        });
        counted.await
    }

    /// Runs until dropped.
    pub(crate) async fn keep_counting(self: Arc<Self>) {
        let mut seen = None;
        loop {
            let is_counting = self.census.try_lock().is_some_and(|slot| slot.iter().any(|(it, _)| it.is_counting()));
            sleep(if is_counting { COUNT_PAUSE } else { FOLLOW_PAUSE }).await;
            let applied = self.consensus.applied();
            if (std::mem::replace(&mut seen, applied) != applied || is_counting)
                && let Err(error) = self.with_census(|_, _| Ok(())).await
            {
                tracing::debug!(%error, "the stripes are counted again");
            }
        }
    }
}
