//! [`NodeTracker`]: the leader's volatile knowledge of storage nodes: last contact, load, and recently allocated space.
//! It also chooses the nodes for new stripes. A new leader starts with an empty tracker.

mod turns;

use crate::stripe_ids::StripeIdPool;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::NO_WRITABLE_NODE;
use torchfs_protocol::meta::maintenance::{FOR_COMPACTION, is_node_full, reserve_bytes};
use torchfs_protocol::meta::{Allocate, Allocation, NodeLoad, NodeRecord, NodeState};
use torchfs_protocol::placement::{Candidate, PlacementPolicy, Placing};
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::shard::{no_space, node_is_full};
use torchfs_protocol::{Error, ErrorKind, NodeId, Result, StripeId};
use turns::{NodeTurns, TURN_SHARD_BYTES_MIN};

/// Maximum number of stripes in one request.
const ALLOCATE_MAX: u32 = 4096;

/// A node with this many damaged or missing shards is unreliable.
const BAD_SHARDS_MAX: u32 = 16;

/// Writes on a slow node take at least this long. A busy disk takes less.
const SLOW_WRITE_US: u32 = 500_000;

/// Writes on a slow node take this many times as long as on most others.
const SLOW_WRITE_FACTOR: u32 = 8;

/// What one leader knows about storage nodes during its term.
#[derive(Debug)]
pub struct NodeTracker {
    term: u64,
    since: Instant,
    reported: BTreeMap<NodeId, ReportedLoad>,
    /// When each node last registered or reported at the address in the cluster map.
    last_contact: BTreeMap<NodeId, Instant>,
    /// Damaged and missing shards of each node in this term.
    bad_shards: BTreeMap<NodeId, u32>,
    /// The host names that nodes have reported in this term.
    host_names: BTreeMap<NodeId, String>,
    turns: NodeTurns,
    /// Stripe ids that are reserved for this leader.
    pub stripes: StripeIdPool,
}

#[derive(Debug)]
struct ReportedLoad {
    load: NodeLoad,
    /// Bytes allocated since the last report, and between the last two reports. Writers may not have written them yet.
    allocated_bytes: u64,
    allocated_before_bytes: u64,
}

/// Whether a node runs at the address in the cluster map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// The node registered or reported there this long ago.
    Seen(Duration),
    /// This leader is too new to know. It will know after this time.
    Unknown(Duration),
    /// The node was silent for so long that it counts as stopped.
    Gone,
}

impl NodeTracker {
    /// Creates an empty tracker for a term that begins at `since`.
    pub fn new(term: u64, since: Instant) -> Self {
        NodeTracker {
            term,
            since,
            reported: BTreeMap::new(),
            last_contact: BTreeMap::new(),
            bad_shards: BTreeMap::new(),
            host_names: BTreeMap::new(),
            turns: NodeTurns::default(),
            stripes: StripeIdPool::default(),
        }
    }

    /// Returns the tracker of this term. It is emptied if it belongs to another term.
    pub fn for_term(&mut self, term: u64) -> &mut Self {
        if self.term != term {
            *self = NodeTracker::new(term, Instant::now());
        }
        self
    }

    /// Records a report of a node.
    pub fn report(&mut self, node: NodeId, load: NodeLoad, now: Instant) {
        let allocated_before_bytes = self.reported.get(&node).map_or(0, |reported| reported.allocated_bytes);
        self.reported.insert(node, ReportedLoad { load, allocated_bytes: 0, allocated_before_bytes });
        self.note_contact(node, now);
    }

    /// Records that a node registered or reported.
    pub fn note_contact(&mut self, node: NodeId, now: Instant) {
        self.last_contact.insert(node, now);
    }

    /// Records the host name of a node.
    pub fn note_host_name(&mut self, node: NodeId, name: String) {
        self.host_names.insert(node, name);
    }

    /// The host names that nodes have reported.
    pub fn host_names(&self) -> &BTreeMap<NodeId, String> {
        &self.host_names
    }

    /// Excludes a delay of this leader from the silence of all nodes. Their messages of that time may still be unread.
    pub fn discount_delay(&mut self, delay: Duration, now: Instant) {
        for at in self.last_contact.values_mut().chain([&mut self.since]) {
            *at = (*at + delay).min(now);
        }
    }

    /// Whether the node still runs at the address in its record. After a silence of `after` it does not.
    pub fn presence(&self, node: &NodeRecord, after: Duration, now: Instant) -> Presence {
        let silent_for = |since: Instant| now.saturating_duration_since(since);
        match self.last_contact.get(&node.id).map(|&at| silent_for(at)) {
            Some(silence) if silence < after => Presence::Seen(silence),
            Some(_) => Presence::Gone,
            // An earlier leader marked it as down.
            None if node.state == NodeState::Down => Presence::Gone,
            None => match after.saturating_sub(silent_for(self.since)) {
                Duration::ZERO => Presence::Gone,
                left => Presence::Unknown(left),
            },
        }
    }

    /// The last reported load of a node.
    pub fn load(&self, node: NodeId) -> Option<NodeLoad> {
        self.reported.get(&node).map(|reported| reported.load)
    }

    /// The last reported load of each node.
    pub fn loads(&self) -> BTreeMap<NodeId, NodeLoad> {
        self.reported.iter().map(|(&node, reported)| (node, reported.load)).collect()
    }

    /// Nodes that are not marked as down and were silent for `after`. Silence counts from the start of this term at the
    /// earliest.
    pub fn silent(&self, nodes: &[NodeRecord], after: Duration, now: Instant) -> Vec<NodeId> {
        let last = |node: &NodeRecord| self.last_contact.get(&node.id).copied().unwrap_or(self.since);
        let up = nodes.iter().filter(|node| node.state != NodeState::Down);
        up.filter(|node| now.duration_since(last(node)) >= after).map(|node| node.id).collect()
    }

    /// Nodes that are marked as down, with the duration of their silence in this term.
    pub fn silences(&self, nodes: &[NodeRecord], now: Instant) -> Vec<(NodeId, Duration)> {
        let last = |node: &NodeRecord| self.last_contact.get(&node.id).copied().unwrap_or(self.since);
        let down = nodes.iter().filter(|node| node.state == NodeState::Down);
        down.map(|node| (node.id, now.saturating_duration_since(last(node)))).collect()
    }

    /// Nodes that registered, sent no report and then were silent for `after`. They may never have run.
    pub fn never_reported(&self, nodes: &[NodeRecord], after: Duration, now: Instant) -> Vec<NodeId> {
        let is_silent = |node: &&NodeRecord| {
            node.state == NodeState::Down
                && !self.reported.contains_key(&node.id)
                && self.last_contact.get(&node.id).is_some_and(|&at| now.saturating_duration_since(at) >= after)
        };
        nodes.iter().filter(is_silent).map(|node| node.id).collect()
    }

    /// Chooses nodes for new stripes with these ids, and reserves the space.
    /// Fails with [`ErrorKind::Unavailable`] if no node is up, and [`ErrorKind::NoSpace`] if none that is up has space.
    pub fn allocate(
        &mut self,
        policy: &dyn PlacementPolicy,
        nodes: &[NodeRecord],
        request: &Allocate,
        ids: Vec<StripeId>,
    ) -> Result<Vec<Allocation>> {
        let mut candidates = self.candidates(nodes, &request.avoid, request.profile.shards());
        if candidates.is_empty() {
            return Err(none_up(nodes, request));
        }
        let shards = request.profile.shards();
        let mut allocations = Vec::with_capacity(ids.len());
        for stripe in ids {
            let placing = Placing { shards, shard_bytes: request.shard_bytes.into(), key: stripe.0 };
            let chosen = match request.shard_bytes >= TURN_SHARD_BYTES_MIN {
                true => self.turns.place(policy, &candidates, request.profile, &placing),
                false => policy.place(&candidates, &placing),
            };
            if chosen.is_empty() {
                return Err(none_has_room(&candidates, request));
            }
            for node in chosen.iter().take(shards) {
                self.add_allocated(*node, request.shard_bytes.into());
                for candidate in candidates.iter_mut().filter(|candidate| candidate.node == *node) {
                    candidate.used_bytes += u64::from(request.shard_bytes);
                }
            }
            allocations.push(Allocation { stripe, nodes: chosen });
        }
        Ok(allocations)
    }

    /// Whether enough nodes accept writes for a stripe, but too few of them have space. A stripe fits on one node more
    /// than it has data shards. With two parity shards that node is not needed, if the others take two shards.
    pub fn is_full(&self, nodes: &[NodeRecord], request: &Allocate) -> bool {
        let candidates = self.candidates(nodes, &[], usize::MAX);
        let (data, parity) = (usize::from(request.profile.data), request.profile.parity);
        let with_room = |shards: u64| {
            candidates.iter().filter(|node| node.free_bytes() >= shards * u64::from(request.shard_bytes)).count()
        };
        let fits = with_room(1) >= data + usize::from(parity > 0) || parity >= 2 && with_room(2) >= data;
        let writable = candidates.iter().filter(|node| node.capacity_bytes > 0).count();
        writable >= data + usize::from(parity == 1) && !fits
    }

    /// The nodes that can take new shards. Unreliable nodes, and nodes whose load is unknown because they sent no report in
    /// this term, are included only if fewer than `wanted` others can. Slow nodes count as busy. The reserve counts as used,
    /// unless `avoid` has [`FOR_COMPACTION`].
    pub fn candidates(&self, nodes: &[NodeRecord], avoid: &[NodeId], wanted: usize) -> Vec<Candidate> {
        let usable = |node: &&NodeRecord| node.state == NodeState::Up && !avoid.contains(&node.id);
        let slow_us = self.slow_write_us();
        let candidates =
            nodes.iter().filter(usable).map(|node| self.candidate(node, slow_us, avoid.contains(&FOR_COMPACTION)));
        let (preferred, others): (Vec<_>, Vec<_>) = candidates.partition(|(_, is_preferred)| *is_preferred);
        let few = preferred.len() < wanted;
        preferred.into_iter().chain(others.into_iter().filter(|_| few)).map(|(candidate, _)| candidate).collect()
    }

    /// All nodes that take shards, with their reserve as free space.
    pub(crate) fn with_reserve(&self, nodes: &[NodeRecord]) -> Vec<Candidate> {
        self.candidates(nodes, &[FOR_COMPACTION], usize::MAX)
    }

    /// All nodes that take shards, without the allocations that they have not reported.
    pub(crate) fn as_reported(&self, nodes: &[NodeRecord]) -> Vec<Candidate> {
        let used = |node: &Candidate| {
            self.load(node.node).map_or(0, |load| load.used_bytes) + reserve_bytes(node.capacity_bytes)
        };
        self.with_reserve(nodes).into_iter().map(|node| Candidate { used_bytes: used(&node), ..node }).collect()
    }

    /// The nodes that have reported space for any shard.
    pub(crate) fn with_room(&self) -> Vec<NodeId> {
        let has_room = |load: &NodeLoad| !is_node_full(load.capacity_bytes, load.used_bytes);
        self.reported.iter().filter(|(_, reported)| has_room(&reported.load)).map(|(node, _)| *node).collect()
    }

    /// Notes that a node had damaged or missing shards. With many of them, it gets new shards only if the other nodes
    /// are too few. So a node that discards its data, or whose disk fails, harms few stripes.
    pub fn note_bad_shards(&mut self, node: NodeId, shards: u32) {
        let count = self.bad_shards.entry(node).or_default();
        *count = count.saturating_add(shards);
    }

    /// The duration of writes from which on a node counts as slow.
    fn slow_write_us(&self) -> u32 {
        let mut times: Vec<u32> = self.reported.values().map(|reported| reported.load.write_us).collect();
        times.sort_unstable();
        let median = times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0);
        median.saturating_mul(SLOW_WRITE_FACTOR).max(SLOW_WRITE_US)
    }

    fn candidate(&self, node: &NodeRecord, slow_us: u32, uses_reserve: bool) -> (Candidate, bool) {
        let reported = self.reported.get(&node.id);
        let load = reported.map(|reported| reported.load).unwrap_or_default();
        let mut candidate = Candidate {
            node: node.id,
            domain: node.domain.clone(),
            capacity_bytes: reported.map_or(node.capacity_bytes, |reported| reported.load.capacity_bytes),
            used_bytes: load.used_bytes
                + reported.map_or(0, |reported| reported.allocated_bytes + reported.allocated_before_bytes),
            requests: if load.write_us < slow_us { load.requests } else { u32::MAX },
        };
        if !uses_reserve {
            candidate.used_bytes += reserve_bytes(candidate.capacity_bytes).min(candidate.free_bytes());
        }
        let is_reliable = self.bad_shards.get(&node.id).is_none_or(|&shards| shards < BAD_SHARDS_MAX);
        (candidate, reported.is_some() && is_reliable)
    }

    fn add_allocated(&mut self, node: NodeId, bytes: u64) {
        if let Some(reported) = self.reported.get_mut(&node) {
            reported.allocated_bytes += bytes;
        }
    }
}

/// Checks that an allocation request is within the limits.
pub fn check_request(request: &Allocate) -> Result<()> {
    let Profile { .. } = request.profile.checked()?;
    if request.shard_bytes as usize > SHARD_BYTES_MAX || request.stripes > ALLOCATE_MAX {
        let message = format!(
            "request for {} stripes with shards of {} bytes; at most {ALLOCATE_MAX} and {SHARD_BYTES_MAX} are possible",
            request.stripes, request.shard_bytes
        );
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

fn none_up(nodes: &[NodeRecord], request: &Allocate) -> Error {
    let up = nodes.iter().filter(|node| node.state == NodeState::Up).count();
    let message = format!(
        "{NO_WRITABLE_NODE}: {} are registered, {up} are up, {} of them just failed for this writer; \
         see 'torchfs status'",
        nodes.len(),
        request.avoid.len()
    );
    Error::new(ErrorKind::Unavailable, message)
}

fn none_has_room(candidates: &[Candidate], request: &Allocate) -> Error {
    let full = |node: &Candidate| (node.node, node_is_full(node.used_bytes, node.capacity_bytes));
    no_space(candidates.iter().map(full)).context(format!("place a shard of {} bytes", request.shard_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::NodeUuid;
    use torchfs_protocol::placement::LeastLoaded;

    fn nodes(states: &[NodeState]) -> Vec<NodeRecord> {
        let record = |(at, &state): (usize, &NodeState)| NodeRecord {
            id: NodeId(at as u32 + 1),
            uuid: NodeUuid(at as u128),
            addr: format!("h{at}:1"),
            domain: format!("host=h{at}").parse().expect("domain"),
            capacity_bytes: 1 << 20,
            state,
        };
        states.iter().enumerate().map(record).collect()
    }

    fn request(shard_bytes: u32) -> Allocate {
        Allocate { profile: Profile::new(2, 1).expect("profile"), stripes: 1, shard_bytes, avoid: Vec::new() }
    }

    fn allocate(tracker: &mut NodeTracker, nodes: &[NodeRecord], request: &Allocate) -> Result<Vec<NodeId>> {
        let mut allocated = tracker.allocate(&LeastLoaded, nodes, request, vec![StripeId(7)])?;
        Ok(allocated.remove(0).nodes)
    }

    #[test]
    fn only_nodes_that_are_up_and_did_not_fail_the_writer_are_chosen() {
        let nodes = nodes(&[NodeState::Up, NodeState::Down, NodeState::Draining, NodeState::Up, NodeState::Up]);
        let mut tracker = NodeTracker::new(1, Instant::now());
        let mut request = request(1000);
        request.avoid = vec![NodeId(4)];
        let mut chosen = allocate(&mut tracker, &nodes, &request).expect("places");
        chosen.sort_unstable();
        assert_eq!(chosen, [NodeId(1), NodeId(5)]);
        request.avoid = vec![NodeId(1), NodeId(4), NodeId(5)];
        assert_eq!(allocate(&mut tracker, &nodes, &request).expect_err("none").kind(), ErrorKind::Unavailable);
    }

    #[test]
    fn slow_disks_are_the_last_choice_within_their_domain() {
        let mut nodes = nodes(&[NodeState::Up; 4]);
        let chosen = |nodes: &[NodeRecord], write_ms: [u32; 4]| {
            let mut tracker = NodeTracker::new(1, Instant::now());
            for (id, ms) in (1..).zip(write_ms) {
                let load = NodeLoad { capacity_bytes: 1 << 20, write_us: ms * 1000, ..NodeLoad::default() };
                tracker.report(NodeId(id), load, Instant::now());
            }
            let mut chosen = allocate(&mut tracker, nodes, &request(1000)).expect("places");
            chosen.truncate(3);
            chosen
        };
        assert!(!chosen(&nodes, [10, 2000, 10, 10]).contains(&NodeId(2)));
        assert_eq!(chosen(&nodes, [10, 2000, 2000, 10]).len(), 3, "two are too few for three shards");
        for (node, host) in nodes.iter_mut().zip(["a", "a", "b", "c"]) {
            node.domain = format!("host={host}").parse().expect("domain");
        }
        let spread = chosen(&nodes, [2000, 10, 10, 2000]);
        assert!(spread.contains(&NodeId(4)) && !spread.contains(&NodeId(1)), "one shard on each host: {spread:?}");
    }

    #[test]
    fn a_cluster_is_full_only_if_free_space_would_help_a_write() {
        const FREE: (u64, u64) = (1000, 0);
        const TIGHT: (u64, u64) = (1000, 800);
        const FULL: (u64, u64) = (1000, 1000);
        const FAILED: (u64, u64) = (0, 500);
        for (loads, is_full) in [
            ([TIGHT, TIGHT, TIGHT, TIGHT, TIGHT, FULL], false),
            ([FREE, FREE, FREE, FREE, FULL, FAILED], false),
            ([FREE, FREE, FREE, FAILED, FAILED, FAILED], false),
            ([TIGHT, TIGHT, TIGHT, TIGHT, FULL, FULL], true),
            ([FREE, FREE, FREE, FULL, FULL, FAILED], true),
        ] {
            let mut tracker = NodeTracker::new(1, Instant::now());
            for (id, (capacity_bytes, used_bytes)) in (1..).zip(loads) {
                tracker.report(
                    NodeId(id),
                    NodeLoad { capacity_bytes, used_bytes, ..NodeLoad::default() },
                    Instant::now(),
                );
            }
            let request = Allocate { profile: Profile::new(4, 2).expect("a profile"), ..request(100) };
            assert_eq!(tracker.is_full(&nodes(&[NodeState::Up; 6]), &request), is_full, "{loads:?}");
        }
    }

    #[test]
    fn space_that_was_handed_out_counts_until_it_is_reported() {
        let nodes = nodes(&[NodeState::Up; 3]);
        let mut tracker = NodeTracker::new(1, Instant::now());
        let load = NodeLoad { capacity_bytes: 1 << 20, ..NodeLoad::default() };
        let report =
            |tracker: &mut NodeTracker| (1..=3).for_each(|id| tracker.report(NodeId(id), load, Instant::now()));
        report(&mut tracker);
        let request = request(400 << 10);
        assert_eq!(allocate(&mut tracker, &nodes, &request).expect("first").len(), 3);
        assert_eq!(allocate(&mut tracker, &nodes, &request).expect("second").len(), 3);
        assert_eq!(allocate(&mut tracker, &nodes, &request).expect_err("full").kind(), ErrorKind::NoSpace);
        report(&mut tracker);
        assert_eq!(
            allocate(&mut tracker, &nodes, &request).expect_err("still being written").kind(),
            ErrorKind::NoSpace
        );
        report(&mut tracker);
        assert_eq!(allocate(&mut tracker, &nodes, &request).expect("never written").len(), 3);
    }

    #[test]
    fn a_node_is_present_until_it_was_silent_for_as_long_as_its_leader_leads() {
        let nodes = nodes(&[NodeState::Up, NodeState::Down, NodeState::Draining]);
        let (begin, after) = (Instant::now(), Duration::from_secs(3));
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = NodeTracker::new(1, begin);
        assert_eq!(tracker.presence(&nodes[0], after, at(1)), Presence::Unknown(Duration::from_secs(2)));
        assert_eq!(tracker.presence(&nodes[2], after, at(1)), Presence::Unknown(Duration::from_secs(2)));
        assert_eq!(tracker.presence(&nodes[1], after, at(1)), Presence::Gone, "an earlier leader called it down");
        assert_eq!(tracker.presence(&nodes[0], after, at(3)), Presence::Gone);
        tracker.report(NodeId(1), NodeLoad::default(), at(3));
        tracker.note_contact(NodeId(2), at(4));
        assert_eq!(tracker.presence(&nodes[0], after, at(5)), Presence::Seen(Duration::from_secs(2)));
        assert_eq!(tracker.presence(&nodes[1], after, at(5)), Presence::Seen(Duration::from_secs(1)));
        assert_eq!(tracker.presence(&nodes[0], after, at(6)), Presence::Gone);
    }

    #[test]
    fn silence_counts_from_the_beginning_of_the_leadership() {
        let nodes = nodes(&[NodeState::Up, NodeState::Draining, NodeState::Down]);
        let (begin, after) = (Instant::now(), Duration::from_secs(3));
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = NodeTracker::new(1, begin);
        tracker.report(NodeId(1), NodeLoad::default(), at(2));
        assert!(tracker.silent(&nodes, after, at(2)).is_empty());
        assert_eq!(tracker.silent(&nodes, after, at(3)), [NodeId(2)]);
        assert_eq!(tracker.silent(&nodes, after, at(5)), [NodeId(1), NodeId(2)]);
        assert!(tracker.for_term(2).silent(&nodes, after, at(1)).is_empty());
    }

    #[test]
    fn only_nodes_that_registered_and_never_reported_are_forgotten() {
        let nodes = nodes(&[NodeState::Down, NodeState::Down, NodeState::Down, NodeState::Up]);
        let (begin, after) = (Instant::now(), Duration::from_secs(600));
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = NodeTracker::new(1, begin);
        [1, 2, 4].into_iter().for_each(|id| tracker.note_contact(NodeId(id), at(1)));
        tracker.report(NodeId(2), NodeLoad::default(), at(2));
        assert!(tracker.never_reported(&nodes, after, at(600)).is_empty());
        assert_eq!(tracker.never_reported(&nodes, after, at(602)), [NodeId(1)]);
    }

    #[test]
    fn a_leader_that_was_delayed_marks_no_node_as_down() {
        let nodes = nodes(&[NodeState::Up, NodeState::Up]);
        let (begin, after) = (Instant::now(), Duration::from_secs(3));
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut tracker = NodeTracker::new(1, begin);
        tracker.report(NodeId(1), NodeLoad::default(), at(2));
        // The leader read nothing for eight seconds.
        tracker.discount_delay(Duration::from_secs(8), at(10));
        assert!(tracker.silent(&nodes, after, at(10)).is_empty());
        assert_eq!(tracker.silent(&nodes, after, at(11)), [NodeId(2)], "silence before and after the delay counts");
        assert_eq!(tracker.silent(&nodes, after, at(13)), [NodeId(1), NodeId(2)]);
    }
}
