//! [`MachineMap`]: which storage nodes share a machine. The leader derives it, and stores nothing.
//!
//! Nodes are on one machine if they share the host of their address, or their name. The name of a node is its `host=`
//! label, or else the host name that it reports. So labels tell apart machines with equal host names, but never nodes at
//! one address.

use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::NodeId;
use torchfs_protocol::layout::{Profile, Stripe};
use torchfs_protocol::meta::{MetaStatus, NodeRecord, NodeState, Redundancy, StorageMachine, StripeCondition};
use torchfs_protocol::placement::{Candidate, FailureDomain, LeastLoaded, PlacementPolicy, Placing};

/// The erasure codes that `torchfs status` suggests, as data and parity shards. Those that take less space come first.
const SUGGESTED_PROFILES: [(u8, u8); 4] = [(4, 2), (2, 1), (2, 2), (1, 1)];

/// The storage nodes with their machines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MachineMap {
    nodes: BTreeMap<NodeId, LocatedNode>,
    /// The machine of each address and name.
    by_key: BTreeMap<String, NodeId>,
    /// A machine is known by its node with the lowest number.
    names: BTreeMap<NodeId, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LocatedNode {
    machine: NodeId,
    domain: FailureDomain,
    state: NodeState,
}

impl MachineMap {
    /// Groups nodes, which are ordered by number. `host_names` has those that they have reported.
    pub(crate) fn new(records: &[NodeRecord], host_names: &BTreeMap<NodeId, String>) -> Self {
        let label = |node: &NodeRecord| node.domain.at("host").map(str::to_lowercase);
        let host_name = |node: &NodeRecord| host_names.get(&node.id).map(|name| name.to_lowercase());
        let unlabelled: BTreeSet<String> =
            records.iter().filter(|node| label(node).is_none()).filter_map(host_name).collect();
        let keys = |node: &NodeRecord| {
            [Some(host_of(&node.addr)), label(node), host_name(node).filter(|name| unlabelled.contains(name))]
        };
        let (machine_of, by_key) = group(records.iter().map(|node| keys(node).into_iter().flatten()));
        let mut members: BTreeMap<usize, Vec<&NodeRecord>> = BTreeMap::new();
        records.iter().zip(machine_of).for_each(|(node, first)| members.entry(first).or_default().push(node));

        let (mut nodes, mut names) = (BTreeMap::new(), BTreeMap::new());
        for members in members.into_values() {
            let machine = members[0].id;
            let labels: BTreeSet<String> = members.iter().filter_map(|node| label(node)).collect();
            let only_label = labels.first().filter(|_| labels.len() == 1).cloned();
            let name = only_label.or_else(|| members.iter().find_map(|node| host_name(node)));
            names.insert(machine, name.unwrap_or_else(|| host_of(&members[0].addr)));
            let has_location = |node: &&NodeRecord| node.domain.levels().any(|(level, _)| level != "host");
            let located = members.iter().copied().find(has_location);
            for node in members {
                // A node without a rack is in that of its machine.
                let wider = &Some(node).filter(has_location).or(located).unwrap_or(node).domain;
                let endpoint = format!("{}/{}", host_of(&node.addr), label(node).unwrap_or_default());
                let domain = wider.on_machine(machine.to_string(), endpoint);
                nodes.insert(node.id, LocatedNode { machine, domain, state: node.state });
            }
        }
        let by_key = by_key.into_iter().map(|(key, first)| (key, records[first].id)).collect();
        MachineMap { nodes, by_key, names }
    }

    /// Replaces the failure domain of each record by the one that placement uses.
    pub(crate) fn locate(&self, records: &mut [NodeRecord]) {
        for record in records {
            if let Some(domain) = self.domain(record.id) {
                record.domain = domain.clone();
            }
        }
    }

    /// The failure domain of a node, with its machine.
    pub(crate) fn domain(&self, node: NodeId) -> Option<&FailureDomain> {
        self.nodes.get(&node).map(|node| &node.domain)
    }

    /// All machines with their nodes.
    pub(crate) fn machines(&self) -> Vec<StorageMachine> {
        let nodes = |machine| self.nodes.iter().filter(move |(_, node)| node.machine == machine).map(|(id, _)| *id);
        let describe =
            |(id, name): (&NodeId, &String)| StorageMachine { name: name.clone(), nodes: nodes(*id).collect() };
        self.names.iter().map(describe).collect()
    }

    /// Whether the running nodes are on several machines, and some share one. Otherwise all stripes survive as many
    /// machine failures as node failures, or none, wherever their shards are.
    pub(crate) fn does_placement_matter(&self) -> bool {
        let running = self.nodes.values().filter(|node| node.state != NodeState::Down);
        (2..running.clone().count()).contains(&running.map(|node| node.machine).collect::<BTreeSet<_>>().len())
    }

    /// The machine failures that a stripe survives; `None` if it is unreadable. Bit `i` of `bad` marks shard `i`.
    pub(crate) fn failures_tolerated(&self, stripe: &Stripe, bad: u64) -> Option<u32> {
        let running = |node: NodeId| self.nodes.get(&node).filter(|node| node.state != NodeState::Down);
        let nodes = stripe.nodes.iter().map(|node| Some(running((*node)?)?.machine)).collect();
        let on_machines = Stripe { id: stripe.id, shape: stripe.shape, nodes, hashes: Vec::new() };
        let found = Redundancy::of(&on_machines, |index| bad & 1 << index == 0, |_| true);
        (found.condition != StripeCondition::Lost).then_some(found.failures_tolerated)
    }

    /// Whether a node takes new shards.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.state == NodeState::Up)
    }

    /// The machine failures that a new stripe survives if all nodes have space. `shards` counts those with bytes.
    pub(crate) fn failures_tolerated_by_new(&self, shards: usize, parity: u8) -> u32 {
        let candidate = |(id, node): (&NodeId, &LocatedNode)| Candidate {
            node: *id,
            domain: node.domain.clone(),
            capacity_bytes: 1,
            used_bytes: 0,
            requests: 0,
        };
        let up: Vec<Candidate> = self.nodes.iter().filter(|(id, _)| self.is_up(**id)).map(candidate).collect();
        let order = LeastLoaded.place(&up, &Placing { shards, shard_bytes: 1, key: 0 });
        // With too few nodes, a second shard on a node is as good as one that is left out.
        let machines = order.iter().cycle().take(shards).map(|node| self.nodes[node].machine);
        survivable_losses(machines, parity.into())
    }

    /// An erasure code for which there are enough nodes, and whose stripes survive the failure of a machine.
    pub(crate) fn safe_profile(&self) -> Option<Profile> {
        let up = self.nodes.keys().filter(|node| self.is_up(**node)).count();
        let mut profiles = SUGGESTED_PROFILES.iter().filter_map(|&(data, parity)| Profile::new(data, parity).ok());
        profiles.find(|one| one.shards() <= up && self.failures_tolerated_by_new(one.shards(), one.parity) > 0)
    }

    /// The machine failures that leave a quorum of the metadata nodes. Only their addresses are known.
    pub(crate) fn metadata_failures_tolerated(&self, metas: &[MetaStatus]) -> u32 {
        let voters = metas.iter().filter(|meta| matches!(meta.state.as_str(), "leader" | "follower"));
        let spare = voters.clone().count().saturating_sub(metas.len() / 2 + 1);
        let hosts = voters.map(|meta| host_of(&meta.addr));
        survivable_losses(hosts.map(|host| self.by_key.get(&host).copied().ok_or(host)), spare)
    }
}

/// The host of `HOST:PORT`.
fn host_of(addr: &str) -> String {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).to_lowercase()
}

/// Joins items that share a key, also through others. Returns the first item of the group of each item and each key.
fn group(items: impl Iterator<Item = impl Iterator<Item = String>>) -> (Vec<usize>, BTreeMap<String, usize>) {
    let first = |parents: &[usize], mut at: usize| {
        while parents[at] != at {
            at = parents[at];
        }
        at
    };
    let (mut parents, mut by_key) = (Vec::new(), BTreeMap::new());
    for (at, keys) in items.enumerate() {
        parents.push(at);
        for key in keys {
            let (own, other) = (first(&parents, at), first(&parents, *by_key.entry(key).or_insert(at)));
            parents[own.max(other)] = own.min(other);
        }
    }
    by_key.values_mut().for_each(|at| *at = first(&parents, *at));
    ((0..parents.len()).map(|at| first(&parents, at)).collect(), by_key)
}

/// How many machines may fail if `spare` items may be lost. `machines` has that of each item.
fn survivable_losses<T: Ord>(machines: impl Iterator<Item = T>, spare: usize) -> u32 {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    machines.for_each(|machine| *counts.entry(machine).or_default() += 1);
    let mut counts: Vec<usize> = counts.into_values().collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    let left = counts.iter().scan(spare, |left, count| {
        *left = left.checked_sub(*count)?;
        Some(())
    });
    left.count() as u32
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use torchfs_protocol::{MetaId, NodeUuid};

    /// Nodes from 1 on, each as `ADDRESS[ HOST_NAME[ DOMAIN]]`.
    fn map(nodes: &[&str]) -> MachineMap {
        let (mut records, mut names) = (Vec::new(), BTreeMap::new());
        for (number, node) in (1..).zip(nodes) {
            let (id, parts) = (NodeId(number), node.split(' ').collect::<Vec<_>>());
            let (addr, domain) =
                (format!("{}:{number}", parts[0]), parts.get(2).unwrap_or(&"").parse().expect("parses"));
            let uuid = NodeUuid(number.into());
            records.push(NodeRecord { id, uuid, addr, domain, capacity_bytes: 1 << 30, state: NodeState::Up });
            names.extend(parts.get(1).map(|name| (id, (*name).to_owned())));
        }
        MachineMap::new(&records, &names)
    }

    /// Nodes from 1 on. Each letter is the address of one.
    pub(crate) fn at_addresses(letters: &str) -> MachineMap {
        map(&letters.split("").filter(|letter| !letter.is_empty()).collect::<Vec<_>>())
    }

    fn machines(nodes: &[&str]) -> String {
        let text = |machine: StorageMachine| {
            format!("{}={}", machine.name, machine.nodes.iter().map(ToString::to_string).collect::<String>())
        };
        map(nodes).machines().into_iter().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn nodes_that_share_an_address_or_a_name_are_one_machine() {
        assert_eq!(machines(&["10.0.0.1", "[::2]", "10.0.0.1"]), "10.0.0.1=13 [::2]=2");
        assert_eq!(machines(&["a gpu1", "b gpu2", "c GPU1"]), "gpu1=13 gpu2=2");
        assert_eq!(machines(&["a x", "b y", "c z", "b x"]), "x=124 z=3", "joined through the last node");
        assert_eq!(machines(&["a x host=store-1", "a x host=store-2"]), "x=12", "torchfs up");
        assert_eq!(machines(&["a p0 host=n1", "b p1 host=n2", "c p2 host=n1"]), "n1=13 n2=2", "pods");
        assert_eq!(machines(&["a ubuntu host=h1", "b ubuntu host=h2"]), "h1=1 h2=2", "labels overrule host names");
        assert_eq!(machines(&["a x host=h1", "b x", "c y"]), "h1=12 y=3", "a node without the label");
    }

    #[test]
    fn new_files_survive_what_machines_and_profile_allow() {
        for (addresses, tolerated, safe_profile) in [
            ("aaaaaa", 0, None),
            ("aaabbb", 0, Some("2+2")),
            ("aaaaab", 0, Some("1+1")),
            ("aaaabc", 0, Some("2+1")),
            ("aabbcc", 1, Some("4+2")),
            ("aaaaabbcc", 1, Some("4+2")),
            ("aabcde", 1, Some("4+2")),
            ("aabcdef", 2, Some("4+2")),
            ("", 0, None),
        ] {
            let map = at_addresses(addresses);
            let found = (map.failures_tolerated_by_new(6, 2), map.safe_profile().map(|profile| profile.to_string()));
            assert_eq!(found, (tolerated, safe_profile.map(str::to_owned)), "{addresses}");
        }
    }

    #[test]
    fn a_node_without_a_rack_is_in_that_of_its_machine() {
        let map = map(&["a x rack=r1", "a x", "b y rack=r2"]);
        assert_eq!(map.domain(NodeId(1)), map.domain(NodeId(2)));
    }

    /// Machines with equal host names count as one, but their files should be safe nevertheless.
    #[test]
    fn shards_are_spread_over_the_addresses_of_one_machine() {
        let map = map(&["a x", "a x", "a x", "b x", "b x", "b x", "c x", "c x", "c x"]);
        let candidate = |node: NodeId| {
            let domain = map.domain(node).expect("is known").clone();
            Candidate { node, domain, capacity_bytes: 1, used_bytes: 0, requests: 0 }
        };
        let nodes: Vec<Candidate> = (1..=9).map(NodeId).map(candidate).collect();
        for key in 0..50 {
            let order = LeastLoaded.place(&nodes, &Placing { shards: 6, shard_bytes: 1, key });
            assert_eq!(survivable_losses(order[..6].iter().map(|node| (node.0 - 1) / 3), 2), 1, "{order:?}");
        }
    }

    #[test]
    fn metadata_nodes_that_share_a_machine_fail_together() {
        let tolerated = |hosts: &[&str], down: usize| {
            let meta = |(at, host): (usize, &&str)| MetaStatus {
                id: MetaId(at as u64),
                addr: format!("{host}:{at}"),
                state: if at < down { "down" } else { "follower" }.to_owned(),
            };
            map(&["a x", "b x"]).metadata_failures_tolerated(&hosts.iter().enumerate().map(meta).collect::<Vec<_>>())
        };
        assert_eq!(tolerated(&["a", "c", "d"], 0), 1);
        assert_eq!(tolerated(&["a", "c", "d"], 1), 0);
        assert_eq!(tolerated(&["c", "c", "d"], 0), 0);
        assert_eq!(tolerated(&["a", "b", "d"], 0), 0, "storage nodes show that two addresses are one machine");
        assert_eq!(tolerated(&["a", "c", "d", "e", "f"], 0), 2);
    }
}
