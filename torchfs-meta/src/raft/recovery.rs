//! Decides whether a cluster can continue when too few metadata nodes vote, and advises the operator. All functions are
//! pure and depend only on the reports of the nodes.
//!
//! A node with a lost, copied or damaged data directory does not vote. If at least half of all nodes are in this state,
//! no leader can be elected. They continue by themselves only if every acknowledged change is certainly left, except
//! changes newer than the copies. Otherwise an operator decides, by starting one node with `--accept-damage`. In both
//! cases the longest log wins.

use super::LogId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use torchfs_protocol::MetaId;

/// The content of a metadata node's data directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectoryReport {
    /// Whether the node votes.
    pub is_voter: bool,
    /// Whether the node does not vote and has not found a leader yet.
    pub lacks_leader: bool,
    /// The last entry of its log.
    pub log_end: Option<LogId>,
    /// The damage, until the node has received everything again.
    pub damage: Option<String>,
    /// The last entry that is readable in damaged stores that were quarantined.
    pub damaged_log_end: Option<LogId>,
}

impl DirectoryReport {
    /// The last entry that the node can contribute.
    fn readable_end(&self) -> Option<LogId> {
        self.log_end.max(self.damaged_log_end)
    }

    fn describe(&self, id: MetaId) -> String {
        let end = match self.readable_end() {
            Some(end) => format!("it has the log up to entry {}", end.index),
            None => "nothing is left".to_owned(),
        };
        match &self.damage {
            Some(damage) => format!("node {id} is damaged ({damage}; {end})"),
            None if self.is_voter => format!("node {id} is intact ({end})"),
            None if self.log_end.is_none() => format!("node {id} has an empty data directory"),
            None => format!("node {id} has a copy ({end})"),
        }
    }
}

/// What the nodes do when there is no leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryDecision {
    /// Nothing. A leader will be elected, or an operator has to decide.
    Wait,
    /// All nodes that do not vote elect the node whose log ends with this entry.
    RecoverFrom(Option<LogId>),
}

/// Decides from the reports of all nodes.
pub(super) fn decide(directories: &BTreeMap<MetaId, DirectoryReport>, is_damage_accepted: bool) -> RecoveryDecision {
    let count = |is_counted: fn(&DirectoryReport) -> bool| directories.values().filter(|one| is_counted(one)).count();
    let voters = count(|one| one.is_voter);
    if voters * 2 > directories.len() {
        return RecoveryDecision::Wait;
    }
    let longest = directories.values().map(|one| one.log_end).max().flatten();
    let may_proceed = if is_damage_accepted {
        // If not, the operator must start the node with the longer log with this flag instead.
        directories.values().all(|one| one.damaged_log_end <= longest)
    } else if voters == 0 {
        // A quorum of copies has every entry that was acknowledged before the copies were made.
        count(|one| one.damage.is_none() && one.log_end.is_some()) * 2 > directories.len()
    } else {
        // All nodes were stopped before the move, so no node lacks an acknowledged entry.
        longest.is_some() && directories.values().all(|one| one.damage.is_none() && one.log_end == longest)
    };
    if may_proceed { RecoveryDecision::RecoverFrom(longest) } else { RecoveryDecision::Wait }
}

/// Instructions for the operator if a cluster of `nodes` cannot elect a leader, even if all silent nodes come back.
pub(super) fn advice(nodes: usize, directories: &BTreeMap<MetaId, DirectoryReport>) -> Option<String> {
    let lost = || directories.iter().filter(|(_, one)| !one.is_voter);
    // Nodes without data or damage wait for each other to found a cluster. Entry 0 only names its members.
    let is_new = directories.values().all(|one| one.damage.is_none() && one.log_end.is_none_or(|end| end.index == 0));
    if is_new || (nodes - lost().count()) * 2 > nodes {
        return None;
    }
    let (best, _) = lost().max_by_key(|(id, one)| (one.readable_end(), std::cmp::Reverse(**id)))?;
    let each: Vec<String> = directories.iter().map(|(id, one)| one.describe(*id)).collect();
    Some(format!(
        "the metadata cluster is down because too few metadata nodes have an intact data directory: {}. Start all \
         metadata nodes, with their disks mounted. If that does not help, start node {best} with --accept-damage. The \
         cluster then continues from the longest log, and changes that only the lost data held are gone",
        each.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Vote;

    fn entry(index: u64) -> Option<LogId> {
        Some(LogId::new(*Vote::new_committed(3, 1).leader_id(), index))
    }

    fn voter(index: u64) -> DirectoryReport {
        DirectoryReport {
            is_voter: true,
            lacks_leader: false,
            log_end: entry(index),
            damage: None,
            damaged_log_end: None,
        }
    }

    fn copy(index: u64) -> DirectoryReport {
        DirectoryReport { is_voter: false, lacks_leader: true, ..voter(index) }
    }

    fn empty() -> DirectoryReport {
        DirectoryReport { log_end: None, ..copy(0) }
    }

    fn damaged(index: u64) -> DirectoryReport {
        DirectoryReport { damage: Some("lost".into()), damaged_log_end: entry(index), ..empty() }
    }

    fn cluster(directories: [DirectoryReport; 3]) -> BTreeMap<MetaId, DirectoryReport> {
        (1..).map(MetaId).zip(directories).collect()
    }

    #[test]
    fn a_cluster_continues_by_itself_only_if_copies_have_everything() {
        let continues = |directories| decide(&cluster(directories), false);
        assert_eq!(continues([copy(7), copy(9), copy(8)]), RecoveryDecision::RecoverFrom(entry(9)), "all are copies");
        assert_eq!(
            continues([damaged(9), copy(9), copy(8)]),
            RecoveryDecision::RecoverFrom(entry(9)),
            "and one is damaged"
        );
        assert_eq!(continues([copy(9), copy(9), voter(9)]), RecoveryDecision::RecoverFrom(entry(9)), "two were moved");
        for (directories, why) in [
            ([copy(9), voter(9), voter(5)], "a majority votes"),
            ([copy(8), copy(9), voter(9)], "one copy is older"),
            ([empty(), empty(), voter(9)], "two disks may not be mounted"),
            ([empty(), empty(), copy(9)], "the same"),
            ([damaged(9), damaged(9), copy(9)], "a damaged one may have had more"),
            ([damaged(9), copy(9), voter(9)], "the same"),
        ] {
            assert_eq!(continues(directories), RecoveryDecision::Wait, "{why}");
        }
    }

    #[test]
    fn an_operator_who_accepts_damage_is_led_to_the_node_that_has_most() {
        let nodes = cluster([damaged(78), damaged(290), voter(5)]);
        let text = advice(3, &nodes).expect("they are no majority");
        assert!(text.contains("start node 2 with --accept-damage") && text.contains("up to entry 78"), "{text}");
        let accepted = |directories| decide(&cluster(directories), true);
        assert_eq!(accepted([copy(78), damaged(290), voter(5)]), RecoveryDecision::Wait, "node 1 has less than node 2");
        assert_eq!(accepted([damaged(78), copy(290), voter(5)]), RecoveryDecision::RecoverFrom(entry(290)));
        assert_eq!(accepted([empty(), empty(), voter(9)]), RecoveryDecision::RecoverFrom(entry(9)));
        assert_eq!(accepted([damaged(78), voter(290), voter(5)]), RecoveryDecision::Wait, "nothing is lost");
    }

    #[test]
    fn nodes_that_wait_for_others_to_found_a_cluster_get_no_advice() {
        let new: BTreeMap<_, _> = cluster([empty(), empty(), empty()]).into_iter().take(2).collect();
        assert_eq!(advice(3, &new), None);
        assert_eq!(advice(3, &cluster([voter(0), empty(), empty()])), None, "the first has begun");
        assert_eq!(advice(3, &cluster([voter(9), voter(9), damaged(5)])), None, "two are enough");
        assert!(advice(3, &cluster([empty(), empty(), voter(9)])).is_some());
    }
}
