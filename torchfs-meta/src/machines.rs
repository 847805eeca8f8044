//! [`MachineMap`]: which storage nodes share a machine. The leader derives it, and stores nothing.
//!
//! Nodes are on one machine if they share the host of their address, or their name. The name of a node is its `host=`
//! label, or else the host name that it reports. So labels tell apart machines with equal host names, but never nodes at
//! one address. A metadata node is found by its address, or else by the host name that it reports.

use crate::machine_report::MachineReport;
use crate::topology::{FailureUnit, Topology, survivable_losses};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{NodeRecord, NodeState, StorageMachine};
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
    /// The host names that storage nodes have reported, with their machines.
    host_names: BTreeSet<(String, NodeId)>,
    pub topology: Topology,
}

/// What the leader knows about a metadata node.
#[derive(Clone, Debug)]
pub(crate) struct MetaLocation {
    pub addr: String,
    /// Whether it runs and votes.
    pub is_voting: bool,
    pub machine: Option<MachineReport>,
}

impl MetaLocation {
    /// The same for metadata nodes that share a machine, as far as they report it.
    fn machine_id(&self) -> String {
        self.machine.as_ref().map_or_else(|| host_of(&self.addr), |machine| machine.boot_id.clone())
    }

    fn is_named(&self, host: &str) -> bool {
        host_of(&self.addr) == host || self.machine.as_ref().is_some_and(|machine| machine.host_name == host)
    }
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
        let host_names = records.iter().filter_map(|node| Some((host_name(node)?, nodes[&node.id].machine))).collect();
        let map = MachineMap { nodes, by_key, names, host_names, topology: Topology::default() };
        let mut located = records.to_vec();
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
        let up = self.topology.nodes_in(NodeState::Up);
        let mut profiles = SUGGESTED_PROFILES.iter().filter_map(|&(data, parity)| Profile::new(data, parity).ok());
        profiles.find(|one| one.shards() <= up.len() && self.topology.target(*one).machines > 0)
    }

    fn machine_by_address(&self, meta: &MetaLocation) -> Option<NodeId> {
        let listening = || self.by_key.get(&host_of(&SocketAddr::new(meta.machine.as_ref()?.ip, 0).to_string()));
        self.by_key.get(&host_of(&meta.addr)).or_else(listening).copied()
    }

    fn machines_by_host_name(&self, meta: &MetaLocation) -> BTreeSet<NodeId> {
        let Some(MachineReport { host_name, .. }) = &meta.machine else { return BTreeSet::new() };
        let reported = self.host_names.iter().filter(|(name, _)| name == host_name).map(|(_, machine)| machine);
        reported.chain(self.by_key.get(host_name)).copied().collect()
    }

    /// `None` if the machine has no storage nodes, or is unknown.
    fn machine_of(&self, meta: &MetaLocation) -> Option<NodeId> {
        let named = self.machines_by_host_name(meta);
        self.machine_by_address(meta).or(named.first().copied().filter(|_| named.len() == 1))
    }

    /// Whether a metadata node stops with a machine or rack. `None` if nothing tells.
    fn stops_with(&self, meta: &MetaLocation, (unit, id): (FailureUnit, NodeId)) -> Option<bool> {
        if let Some(machine) = self.machine_of(meta) {
            return Some(self.topology.unit_of(unit, machine) == id);
        }
        // Only storage nodes have racks.
        let has_other_name = unit == FailureUnit::Machine
            && meta.machine.as_ref().is_some_and(|machine| !machine.is_in_container)
            && self.host_names.iter().any(|(_, machine)| *machine == id)
            && !self.machines_by_host_name(meta).contains(&id);
        has_other_name.then_some(false)
    }

    /// The failures of machines or racks that leave a quorum of the metadata nodes.
    pub(crate) fn metadata_failures_tolerated(&self, unit: FailureUnit, metas: &[MetaLocation]) -> u32 {
        let place = |meta: &MetaLocation| {
            self.machine_of(meta).map(|machine| self.topology.unit_of(unit, machine)).ok_or_else(|| host_of(&meta.addr))
        };
        survivable_losses(metas.iter().filter(|meta| meta.is_voting).map(place), spare_voters(metas))
    }

    /// Finds what an operator names, and whether metadata is certain to have a quorum without it. A machine with only
    /// metadata nodes is no unit.
    pub(crate) fn find(&self, name: &str, metas: &[MetaLocation]) -> Result<(Option<(FailureUnit, NodeId)>, bool)> {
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
        if found.is_empty() {
            let machines = metas.iter().filter(|meta| meta.is_named(&host)).filter_map(|meta| self.machine_of(meta));
            found.extend(machines.map(|machine| (FailureUnit::Machine, machine)));
        }
        if found.len() > 1 {
            let message =
                format!("'{name}' names several machines or racks: use an address, or all labels of one rack");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let unit = found.pop_first();
        if unit.is_none() && !metas.iter().any(|meta| meta.is_named(&host)) {
            return Err(Error::new(ErrorKind::NotFound, format!("there is no machine, rack or storage node '{name}'")));
        }
        let stopping = match unit {
            Some((FailureUnit::Node, _)) => 0,
            Some(rack @ (FailureUnit::Rack, _)) => {
                metas.iter().filter(|meta| meta.is_voting && self.stops_with(meta, rack) != Some(false)).count()
            }
            Some(machine) => most_voters_on_machine(metas, |meta| self.stops_with(meta, machine)),
            None => most_voters_on_machine(metas, |meta| meta.is_named(&host).then_some(true)),
        };
        Ok((unit, stopping <= spare_voters(metas)))
    }
}

/// How many running voters a quorum can do without.
fn spare_voters(metas: &[MetaLocation]) -> usize {
    metas.iter().filter(|meta| meta.is_voting).count().saturating_sub(metas.len() / 2 + 1)
}

/// The running voters on one machine, in the worst case for those of which `is_there` cannot tell.
fn most_voters_on_machine(metas: &[MetaLocation], is_there: impl Fn(&MetaLocation) -> Option<bool>) -> usize {
    let machine_ids = |answer| -> Vec<String> {
        metas.iter().filter(|meta| meta.is_voting && is_there(meta) == answer).map(MetaLocation::machine_id).collect()
    };
    let certain = machine_ids(Some(true));
    let doubtful = machine_ids(None);
    let candidates = if certain.is_empty() { &doubtful } else { &certain };
    let together = candidates.iter().map(|id| doubtful.iter().filter(|other| *other == id).count());
    certain.len() + together.max().unwrap_or(0)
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
    use torchfs_protocol::NodeUuid;
    use torchfs_protocol::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};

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

    /// A voter as `ADDRESS[ HOST_NAME BOOT_ID]`. A host name that begins with `pod` is that of a container.
    fn meta(text: &str) -> MetaLocation {
        let parts: Vec<&str> = text.split(' ').collect();
        let machine = parts.get(1).map(|name| MachineReport {
            ip: [0; 4].into(),
            host_name: (*name).to_owned(),
            is_in_container: name.starts_with("pod"),
            boot_id: parts[2].to_owned(),
        });
        MetaLocation { addr: format!("{}:1", parts[0]), is_voting: parts[0] != "down", machine }
    }

    #[test]
    fn a_machine_may_stop_only_if_the_quorum_is_certain() {
        let map = map(&["a n1 rack=r1", "b n2 rack=r2", "c n3 rack=r3", "silent"]);
        for (metas, permitted) in [
            (&["n1.org n1 1", "n2.org n2 2", "down"][..], "n3 silent r3"),
            (&["n1.org n1 1", "n2.org n2 2", "n3.org n3 3"], "n1 n2 n3 silent r3 n1.org"),
            (&["x", "y", "down"], ""),
            (&["x pod1 1", "y pod2 2", "z pod3 3"], "n1 n2 n3 silent"),
            (&["x pod1 1", "y pod2 1", "z pod3 3"], ""),
            (&["x pod1 1", "y pod2 2", "down"], ""),
            (&["a n1 1", "y pod2 1", "c n3 3"], "n2 n3 silent"),
            (&["x dedicated 9"], "n1 n2 n3"),
        ] {
            let metas: Vec<_> = metas.iter().copied().map(meta).collect();
            let mut names = vec!["n1", "n2", "n3", "silent", "r3", "n1.org"];
            names.retain(|name| map.find(name, &metas).is_ok_and(|(_, keeps_quorum)| keeps_quorum));
            assert_eq!(names.join(" "), permitted, "{metas:?}");
        }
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
            let found =
                (map.topology.target(Profile::DEFAULT).machines, map.safe_profile().map(|profile| profile.to_string()));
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
            let meta = |(at, host): (usize, &&str)| MetaLocation { is_voting: at >= down, ..meta(host) };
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
