//! [`MachineMap`]: which storage nodes share a machine. The leader derives it, and stores nothing.
//!
//! Nodes are on one machine if they share the host of their address, or their name. The name of a node is its `host=`
//! label, or else the host name that it reports. So labels tell apart machines with equal host names, but never nodes at
//! one address.

use crate::topology::{FailureUnit, Topology, survivable_losses};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{MetaStatus, NodeRecord, NodeState, StorageMachine};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::{Error, ErrorKind, NodeId, Result};

/// The erasure codes that `torchfs status` suggests, as data and parity shards. Those that take less space come first.
const SUGGESTED_PROFILES: [(u8, u8); 4] = [(4, 2), (2, 1), (2, 2), (1, 1)];

/// The storage nodes with their machines.
#[derive(Clone, Debug)]
pub(crate) struct MachineMap {
    nodes: BTreeMap<NodeId, LocatedNode>,
    /// The machine of each address and name.
    by_key: BTreeMap<String, NodeId>,
    /// A machine is known by its node with the lowest number.
    names: BTreeMap<NodeId, String>,
    pub topology: Topology,
}

#[derive(Clone, Debug)]
struct LocatedNode {
    machine: NodeId,
    domain: FailureDomain,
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
                nodes.insert(node.id, LocatedNode { machine, domain });
            }
        }
        let by_key = by_key.into_iter().map(|(key, first)| (key, records[first].id)).collect();
        let (map, mut located) = (MachineMap { nodes, by_key, names, topology: Topology::default() }, records.to_vec());
        map.locate(&mut located);
        MachineMap { topology: Topology::new(&located), ..map }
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

    /// An erasure code for which there are enough nodes, and whose stripes survive the failure of a machine.
    pub(crate) fn safe_profile(&self) -> Option<Profile> {
        let up = self.topology.nodes_in(NodeState::Up).len();
        let mut profiles = SUGGESTED_PROFILES.iter().filter_map(|&(data, parity)| Profile::new(data, parity).ok());
        profiles.find(|one| one.shards() <= up && self.topology.ideal(*one).0.machines > 0)
    }

    /// The machine or rack of each running voter, and how many a quorum can spare. Only their addresses are known, so one
    /// on a machine without storage nodes has just its host.
    fn voters(&self, unit: FailureUnit, metas: &[MetaStatus]) -> (Vec<Result<NodeId, String>>, usize) {
        let voters = metas.iter().filter(|meta| matches!(meta.state.as_str(), "leader" | "follower"));
        let place = |host: String| self.by_key.get(&host).map(|node| self.topology.unit_of(unit, *node)).ok_or(host);
        let voters: Vec<_> = voters.map(|meta| place(host_of(&meta.addr))).collect();
        let spare = voters.len().saturating_sub(metas.len() / 2 + 1);
        (voters, spare)
    }

    /// The failures of machines or racks that leave a quorum of the metadata nodes.
    pub(crate) fn metadata_failures_tolerated(&self, unit: FailureUnit, metas: &[MetaStatus]) -> u32 {
        let (voters, spare) = self.voters(unit, metas);
        survivable_losses(voters.into_iter(), spare)
    }

    /// Finds what an operator names, and whether metadata has a quorum without it. A machine with only metadata nodes is
    /// no unit.
    pub(crate) fn find(&self, name: &str, metas: &[MetaStatus]) -> Result<(Option<(FailureUnit, NodeId)>, bool)> {
        let name = name.trim();
        let host = name.strip_prefix("host=").unwrap_or(name).to_lowercase();
        let named = self.names.iter().filter(|(_, known)| **known == host).map(|(machine, _)| *machine);
        let machines = named.chain(self.by_key.get(&host).copied()).map(|machine| (FailureUnit::Machine, machine));
        let mut found: BTreeSet<_> = machines.collect();
        let number = name.parse().ok().map(NodeId).filter(|node| self.nodes.contains_key(node));
        found.extend(number.map(|node| (FailureUnit::Node, node)));
        let label: Option<FailureDomain> = name.parse().or_else(|_| format!("rack={name}").parse()).ok();
        if let Some(label) = label.filter(|label| found.is_empty() && label.levels().count() > 0) {
            let is_in = |node: &LocatedNode| {
                label.levels().all(|(level, value)| level != "host" && node.domain.at(level) == Some(value))
            };
            let nodes = self.nodes.iter().filter(|(_, node)| is_in(node));
            found.extend(nodes.map(|(id, _)| (FailureUnit::Rack, self.topology.unit_of(FailureUnit::Rack, *id))));
        }
        if found.len() > 1 {
            let message =
                format!("'{name}' names several machines or racks: use an address, or all labels of one rack");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let unit = found.pop_first();
        if unit.is_none() && metas.iter().all(|meta| host_of(&meta.addr) != host) {
            return Err(Error::new(ErrorKind::NotFound, format!("there is no machine, rack or storage node '{name}'")));
        }
        let (kind, place) = unit.map_or((FailureUnit::Machine, Err(host)), |(kind, id)| (kind, Ok(id)));
        let (voters, spare) = self.voters(kind, metas);
        Ok((unit, kind == FailureUnit::Node || voters.iter().filter(|voter| **voter == place).count() <= spare))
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

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_protocol::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};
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
    fn at_addresses(letters: &str) -> MachineMap {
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
            let found = (
                map.topology.ideal(Profile::DEFAULT).0.machines,
                map.safe_profile().map(|profile| profile.to_string()),
            );
            assert_eq!(found, (tolerated, safe_profile.map(str::to_owned)), "{addresses}");
        }
    }

    #[test]
    fn a_node_without_a_rack_is_in_that_of_its_machine() {
        let map = map(&["a x rack=r1", "a x", "b y rack=r2"]);
        assert_eq!(map.domain(NodeId(1)), map.domain(NodeId(2)));
    }

    #[test]
    fn an_operator_names_machines_racks_and_nodes() {
        let map = map(&["a gpu1 zone=z,rack=r1", "a gpu1", "b gpu2 zone=z,rack=r1", "c gpu3 zone=z,rack=r2"]);
        let meta = |host| MetaStatus { id: MetaId(1), addr: format!("{host}:1"), state: "follower".to_owned() };
        let find = |name| map.find(name, &["a", "b", "d"].map(meta)).map_err(|error| error.kind());
        for name in ["GPU1", "a", "host=gpu1"] {
            assert_eq!(find(name), Ok((Some((FailureUnit::Machine, NodeId(1))), true)));
        }
        assert_eq!(find("rack=r1"), Ok((Some((FailureUnit::Rack, NodeId(1))), false)));
        assert_eq!(find("r2"), Ok((Some((FailureUnit::Rack, NodeId(4))), true)));
        assert_eq!((find("2"), find("d")), (Ok((Some((FailureUnit::Node, NodeId(2))), true)), Ok((None, true))));
        assert_eq!(find("zone=z"), Err(ErrorKind::InvalidInput));
        assert_eq!(["", "9", "host=1", "gpu4"].map(find), [Err(ErrorKind::NotFound); 4]);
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
            map(&["a x", "b x"]).metadata_failures_tolerated(
                FailureUnit::Machine,
                &hosts.iter().enumerate().map(meta).collect::<Vec<_>>(),
            )
        };
        assert_eq!(tolerated(&["a", "c", "d"], 0), 1);
        assert_eq!(tolerated(&["a", "c", "d"], 1), 0);
        assert_eq!(tolerated(&["c", "c", "d"], 0), 0);
        assert_eq!(tolerated(&["a", "b", "d"], 0), 0, "storage nodes show that two addresses are one machine");
        assert_eq!(tolerated(&["a", "c", "d", "e", "f"], 0), 2);
    }
}
