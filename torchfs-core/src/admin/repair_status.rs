//! Presents the leader's progress of repair: as lines of `torchfs status`, and for each [`StorageNode`].
//!
//! [`RepairDeadline`] is the stall timeout of the commands that wait for a repair, a drain or a rebalancing.

use super::peers::PeerVersions;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::messages::{counted, duration_text, size_text};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::{NodeLoad, NodeRecord, RepairStatus, StoreStatus};
use torchfs_protocol::text::printable;

/// Time between two questions while waiting.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long shards without a place may prevent progress. A storage node that has just been started gets them by then.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a repair may make no progress for another reason.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The leader does not report why a shard has no place, so this cause is named for each drain that waits.
const DRAIN_LIMIT_TEXT: &str = "; while there are earlier versions, a drain also fills no node beyond 90 % (`torchfs \
                                versions -r /` lists them, and `torchfs rm --now` deletes them)";

/// A storage node, and what happens to its shards.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StorageNode {
    /// Its number, address, state and failure domain.
    pub record: NodeRecord,
    /// `None` until the node has reported to the current leader.
    pub load: Option<NodeLoad>,
    /// The space that it may use.
    pub capacity_bytes: u64,
    /// The release of its program. `None` if the node is not connected to the leader.
    pub version: Option<String>,
    /// Shards that are still to be stored on other nodes; `None` unless the node is lost or being drained.
    pub shards_left: Option<u64>,
    /// For a silent node: when its shards are restored on other nodes.
    pub seconds_until_repair: Option<u64>,
}

impl StorageNode {
    pub(super) fn new(store: &StoreStatus, repair: &RepairStatus, peers: &PeerVersions) -> Self {
        let StoreStatus { record, load } = store.clone();
        StorageNode {
            capacity_bytes: load.map_or(record.capacity_bytes, |load| load.capacity_bytes),
            version: peers.store_version(record.uuid).map(str::to_owned),
            shards_left: of_node(&repair.leaving_nodes, record.id),
            seconds_until_repair: of_node(&repair.silent_nodes, record.id),
            record,
            load,
        }
    }
}

/// Seconds until all shards are restored at the present rate; `None` if nothing is being restored.
pub(super) fn seconds_left(repair: &RepairStatus) -> Option<u64> {
    let is_moving = repair.waiting_shards > repair.homeless_shards && repair.bytes_per_second > 0;
    is_moving.then(|| repair.waiting_bytes.div_ceil(repair.bytes_per_second))
}

/// The number that a list of [`RepairStatus`] has for a node.
pub(super) fn of_node(numbers: &[(NodeId, u64)], node: NodeId) -> Option<u64> {
    numbers.iter().find(|(listed, _)| *listed == node).map(|(_, number)| *number)
}

/// One sentence for each fact about repair. Empty if there is nothing to repair.
pub(super) fn lines(repair: &RepairStatus, stores: &[StoreStatus]) -> Vec<String> {
    let mut lines = Vec::new();
    if repair.waiting_shards > 0 {
        let shards = counted(repair.waiting_shards, "shard", "shards");
        let mut line = format!("{shards} ({}) left to restore or move", size_text(repair.waiting_bytes));
        if let Some(seconds) = seconds_left(repair) {
            let (rate, left) = (size_text(repair.bytes_per_second), duration_text(Duration::from_secs(seconds)));
            line.push_str(&format!(", {rate}/s, about {left}"));
        }
        lines.push(line);
    }
    if repair.is_rebalancing {
        lines.push(format!("rebalancing: {} left to move", size_text(repair.unbalanced_bytes)));
    } else if repair.unbalanced_bytes > 0 && repair.waiting_shards == 0 && repair.bytes_per_second > 0 {
        let left = duration_text(Duration::from_secs(repair.unbalanced_bytes.div_ceil(repair.bytes_per_second)));
        lines.push(format!(
            "spreading: at least {} left to move, which takes {left}",
            size_text(repair.unbalanced_bytes)
        ));
    }
    if repair.homeless_shards > 0 {
        lines.push(unplaceable_text(repair));
    }
    if repair.unreadable_stripes > 0 {
        let stripes = counted(repair.unreadable_stripes, "stripe", "stripes");
        lines.push(format!("{stripes} with too few intact shards: storage nodes restore what can still be read"));
    }
    lines.extend(stores.iter().filter_map(|store| node_line(repair, store)));
    lines
}

fn unplaceable_text(repair: &RepairStatus) -> String {
    let shards = counted(repair.homeless_shards, "shard has", "shards have");
    let otherwise = if repair.silent_nodes.is_empty() { "" } else { ", unless those that are down will return" };
    let is_drained = |(node, left): &(NodeId, u64)| *left > 0 && of_node(&repair.silent_nodes, *node).is_none();
    let of_drain = if repair.leaving_nodes.iter().any(is_drained) { DRAIN_LIMIT_TEXT } else { "" };

    format!("{shards} no eligible node: start another storage node with `torchfs store`{otherwise}{of_drain}")
}

/// What happens to the shards of a node that is silent or being drained.
fn node_line(repair: &RepairStatus, store: &StoreStatus) -> Option<String> {
    let id = store.record.id;
    let node = format!("storage node {id} ({})", printable(store.record.addr.as_bytes()));
    Some(match (of_node(&repair.silent_nodes, id), of_node(&repair.leaving_nodes, id)) {
        (Some(seconds @ 1..), _) => {
            let left = duration_text(Duration::from_secs(seconds));
            format!("{node} is unresponsive; its shards are restored on other nodes in {left} if it does not return")
        }
        (Some(0), Some(0)) => format!("{node} is lost, and has no shards left: `torchfs node rm {id}` removes it"),
        (Some(0), None) => format!("{node} is lost; its shards are being restored on other nodes"),
        (Some(0), Some(shards)) => {
            format!("{node} is lost; {} left to restore", counted(shards, "shard is", "shards are"))
        }
        (None, Some(0)) => format!("{node} has no shards left: stop it, then run `torchfs node rm {id}`"),
        (None, Some(shards)) => {
            format!("{node} is being drained; {} left", counted(shards, "shard is", "shards are"))
        }
        (None, None) => return None,
    })
}

/// Ends the wait for a repair that makes no progress.
#[derive(Debug)]
pub(super) struct RepairDeadline {
    left: u64,
    since: Instant,
}

impl Default for RepairDeadline {
    fn default() -> Self {
        RepairDeadline { left: u64::MAX, since: Instant::now() }
    }
}

impl RepairDeadline {
    /// Fails with the reason if the number of shards or stripes that are left has not decreased for too long.
    pub fn check(&mut self, left: u64, repair: &RepairStatus) -> Result<()> {
        if left < self.left {
            *self = RepairDeadline { left, since: Instant::now() };
        }
        let idle = self.since.elapsed();
        let unplaceable = repair.homeless_shards;
        if idle > BLOCKED_TIMEOUT && unplaceable > 0 && unplaceable >= repair.waiting_shards {
            return Err(Error::new(ErrorKind::Unavailable, unplaceable_text(repair)));
        }
        if idle > IDLE_TIMEOUT {
            let message = format!("no progress for {}: `torchfs status` shows the reason", duration_text(idle));
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeUuid;
    use torchfs_protocol::meta::NodeState;

    fn stores() -> Vec<StoreStatus> {
        let record = |id| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("s{id}:1"),
            domain: "".parse().expect("domain"),
            capacity_bytes: 1,
            state: NodeState::Up,
        };
        (1..=3).map(|id| StoreStatus { record: record(id), load: None }).collect()
    }

    #[test]
    fn the_progress_has_a_rate_and_a_time_while_shards_are_restored() {
        assert!(lines(&RepairStatus::default(), &stores()).is_empty());
        let waiting = RepairStatus { waiting_shards: 1204, waiting_bytes: 3 << 30, ..RepairStatus::default() };
        assert_eq!(lines(&waiting, &[]), ["1,204 shards (3.00 GiB) left to restore or move"]);
        let moving = RepairStatus { bytes_per_second: 100 << 20, ..waiting.clone() };
        let expected = "1,204 shards (3.00 GiB) left to restore or move, 100 MiB/s, about 31 s";
        assert_eq!(lines(&moving, &[]), [expected]);
        let blocked = RepairStatus { homeless_shards: 1204, unreadable_stripes: 1, ..moving };
        let lines = lines(&blocked, &[]);
        assert_eq!(lines[0], "1,204 shards (3.00 GiB) left to restore or move", "it would never end");
        assert_eq!(lines[1], "1,204 shards have no eligible node: start another storage node with `torchfs store`");
        assert_eq!(lines[2], "1 stripe with too few intact shards: storage nodes restore what can still be read");
    }

    #[test]
    fn silent_and_drained_nodes_are_named_with_the_next_step() {
        let line = |silent: Option<u64>, left: Option<u64>| {
            let silent_nodes = silent.map(|seconds| (NodeId(2), seconds)).into_iter().collect();
            let leaving_nodes = left.map(|shards| (NodeId(2), shards)).into_iter().collect();
            lines(&RepairStatus { silent_nodes, leaving_nodes, ..RepairStatus::default() }, &stores()).join("\n")
        };
        assert!(
            line(Some(540), None).contains("2 (s2:1) is unresponsive; its shards are restored on other nodes in 9 min")
        );
        assert!(line(Some(0), Some(5)).ends_with("is lost; 5 shards are left to restore"));
        assert!(line(Some(0), Some(0)).ends_with("has no shards left: `torchfs node rm 2` removes it"));
        assert!(line(None, Some(1)).ends_with("is being drained; 1 shard is left"));
        assert!(line(None, Some(0)).ends_with("stop it, then run `torchfs node rm 2`"));
        assert_eq!(line(None, None), "");
    }
}
