//! [`CacheNodeList`]: the nodes of a group as one client knows them.
//!
//! A new leader learns the nodes one by one. So the client keeps the earlier nodes for a while, and no shard changes its
//! owner because of an election.

use crate::group::{CacheNode, CacheNodeId};
use crate::rpc::group_message::{NODE_EXPIRY, NodeListVersion, POLL_INTERVAL};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long nodes are kept that a new leader has not listed yet.
const ELECTION_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct CacheNodeList {
    /// The version in the last answer, and its time.
    answered: Option<(NodeListVersion, Instant)>,
    /// The nodes of that version.
    listed: Arc<[CacheNode]>,
    /// Nodes from before the election that were not listed since.
    kept: Vec<CacheNode>,
    kept_until: Option<Instant>,
    /// The listed and the kept nodes, in the order of joining.
    nodes: Arc<[CacheNode]>,
}

impl CacheNodeList {
    /// The same `Arc` while nothing has changed.
    pub(super) fn nodes(&self) -> Arc<[CacheNode]> {
        self.nodes.clone()
    }

    pub(super) fn version(&self) -> Option<NodeListVersion> {
        self.answered.map(|(version, _)| version)
    }

    /// Takes the answer to a poll. Returns whether the nodes have changed.
    pub(super) fn note(&mut self, version: NodeListVersion, listed: Option<Arc<[CacheNode]>>, now: Instant) -> bool {
        // A leader that did not answer for so long has forgotten the nodes too.
        let is_new_leader = self.answered.is_some_and(|(last, at)| {
            last.leader != version.leader || now.duration_since(at) + POLL_INTERVAL >= NODE_EXPIRY
        });
        self.answered = Some((version, now));
        if is_new_leader {
            self.kept = self.nodes.to_vec();
            self.kept_until = Some(now + ELECTION_GRACE);
        } else if self.kept_until.take_if(|until| *until <= now).is_some() {
            self.kept.clear();
        } else if listed.is_none() {
            return false;
        }
        if let Some(listed) = listed {
            self.listed = listed;
        }
        let ids: BTreeSet<CacheNodeId> = self.listed.iter().map(|node| node.id).collect();
        self.kept.retain(|node| !ids.contains(&node.id));
        let mut nodes: Vec<CacheNode> = self.listed.iter().chain(&self.kept).cloned().collect();
        nodes.sort_by_key(|node| (node.joined, node.id));
        self.publish(nodes)
    }

    /// Forgets all nodes.
    pub(super) fn clear(&mut self) {
        self.publish(Vec::new());
        *self = CacheNodeList { nodes: self.nodes(), ..CacheNodeList::default() };
    }

    fn publish(&mut self, nodes: Vec<CacheNode>) -> bool {
        let is_changed = self.nodes[..] != nodes[..];
        if is_changed {
            self.nodes = nodes.into();
        }
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Notes the answer of a leader after some seconds, and returns the ids of the nodes.
    fn poller() -> impl FnMut(u64, u64, Option<Vec<u64>>) -> Vec<u64> {
        let (mut list, mut now) = (CacheNodeList::default(), Instant::now());
        move |seconds: u64, leader: u64, ids: Option<Vec<u64>>| {
            now += Duration::from_secs(seconds);
            let node = |&id: &u64| CacheNode { id: CacheNodeId(id), addr: String::new(), size_bytes: 1, joined: id };
            let (before, listed) = (list.nodes(), ids.map(|ids| ids.iter().map(node).collect()));
            let is_changed = list.note(NodeListVersion { leader, change: 0 }, listed, now);
            let after = list.nodes();
            assert_eq!((is_changed, is_changed), (before != after, !Arc::ptr_eq(&before, &after)));
            after.iter().map(|node| node.id.0).collect()
        }
    }

    #[test]
    fn earlier_nodes_are_kept_for_ten_seconds_after_an_election() {
        let mut poll = poller();
        assert_eq!(poll(0, 1, Some(vec![1, 2, 3])), [1, 2, 3]);
        assert_eq!(poll(1, 2, Some(vec![2])), [1, 2, 3]);
        assert_eq!(poll(1, 2, Some(vec![2, 3, 4])), [1, 2, 3, 4]);
        assert_eq!(poll(1, 2, Some(vec![2, 4])), [1, 2, 4], "the new leader has seen node 3 leave");
        for _ in 0..7 {
            assert_eq!(poll(1, 2, None), [1, 2, 4]);
        }
        assert_eq!(poll(1, 2, None), [2, 4]);
    }

    #[test]
    fn a_leader_that_was_silent_counts_as_a_new_one() {
        let mut poll = poller();
        assert_eq!(poll(0, 1, Some(vec![1, 2, 3])), [1, 2, 3]);
        assert_eq!(poll(1, 1, Some(vec![1, 2])), [1, 2]);
        assert_eq!(poll(60, 1, Some(vec![2])), [1, 2]);
    }
}
