//! [`FaultInjector`]: begins and ends the planned faults on a running cluster.

use super::plan::{FaultKind, METAS, PlannedFault, STORES};
use crate::cluster::{Cluster, ClusterOptions};
use crate::network::{ClusterNode, NodeNetwork, PacketLoss};
use crate::small_disk::SmallDisk;
use crate::waiting::wait_until;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Size of each node's disk. The image is sparse. Deleted content takes space for ten minutes.
const DISK_MEGABYTES: u64 = 8 << 10;

/// How long the cluster may take to restore full redundancy. Generous, because the machine may be busy.
const REPAIR_DEADLINE: Duration = Duration::from_secs(180);

/// The same after nodes were removed. It is shorter than the two minutes after which an assigned shard expires.
const REMOVAL_REPAIR_DEADLINE: Duration = Duration::from_secs(90);

/// A cluster whose nodes have networks and disks of their own.
#[derive(Debug)]
pub struct FaultInjector {
    // Dropped first: processes use the disks and the network.
    cluster: Cluster,
    disks: BTreeMap<ClusterNode, SmallDisk>,
    network: Arc<NodeNetwork>,
    /// The numbers by which the cluster knows its storage nodes.
    store_ids: BTreeMap<ClusterNode, String>,
}

impl FaultInjector {
    /// Starts the cluster with its disks in `root`. The calling thread must be in the network of the clients. Prints the
    /// reason and returns `None` if there can be no disks or no power cuts.
    ///
    /// # Panics
    /// If the cluster does not start.
    pub fn start(root: &Path, network: &Arc<NodeNetwork>) -> Option<FaultInjector> {
        // Tells whether power cuts are possible. Dropping it unmounts it.
        if !SmallDisk::mount(&root.join("probe"), 16)?.fail() {
            return None;
        }
        let mount = |node: ClusterNode| Some((node, SmallDisk::mount(&root.join(node.to_string()), DISK_MEGABYTES)?));
        let disks = nodes().into_iter().map(mount).collect::<Option<BTreeMap<_, _>>>()?;
        let cluster = Cluster::start_with(ClusterOptions {
            metas: METAS,
            stores: STORES,
            ec: "2+2",
            // Shards move all the time.
            meta_args: ["--repair-after", "1s"].map(str::to_owned).to_vec(),
            store_root: Some(root.to_owned()),
            meta_root: Some((METAS, root.to_owned())),
            network: Some(network.clone()),
            ..ClusterOptions::default()
        });
        let store_ids = store_ids(&cluster);
        Some(FaultInjector { cluster, disks, network: network.clone(), store_ids })
    }

    /// The cluster.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Executes the plan. Returns the faults with their actual times since `began`.
    ///
    /// # Panics
    /// If a node has ended by itself.
    pub fn run(&mut self, plan: &[PlannedFault], began: Instant) -> Vec<PlannedFault> {
        let mut faults = plan.to_vec();
        let begins = plan.iter().enumerate().map(|(index, fault)| (fault.start, index, false));
        let ends = plan.iter().enumerate().map(|(index, fault)| (fault.end, index, true));
        let mut events: Vec<(Duration, usize, bool)> = begins.chain(ends).collect();
        events.sort_unstable();
        for (time, index, is_end) in events {
            while let Some(rest) = time.checked_sub(began.elapsed()).filter(|rest| !rest.is_zero()) {
                std::thread::park_timeout(rest);
            }
            let fault = &mut faults[index];
            if is_end {
                self.end(fault.node, fault.kind);
                fault.end = began.elapsed();
            } else {
                if fault.is_on_leader {
                    self.move_to_leader(fault);
                }
                fault.start = began.elapsed();
                self.begin(fault.node, fault.kind);
            }
        }
        faults
    }

    /// Loses one disk and, after its repair, two more. One of those is replaced at its address, two new nodes join, and
    /// the other two are removed while their shards are being restored. `wait_until_redundant` gets its deadline.
    ///
    /// # Panics
    /// If a step fails.
    pub fn lose_disks(&mut self, seed: u64, wait_until_redundant: impl Fn(Duration)) {
        let [first, replaced, last] = [0, 1, 2].map(|step| (seed as usize % STORES + step) % STORES);
        let [first_id, last_id] = [first, last].map(|number| self.store_ids[&ClusterNode::Store(number)].clone());
        let wait_until_lost = |cluster: &Cluster, id: &str| {
            let line = format!("storage node {id} (");
            wait_until("repair knows the lost node", || {
                let status = String::from_utf8_lossy(&cluster.torchfs(["status"]).stdout).into_owned();
                status.lines().any(|found| found.contains(&line) && found.contains("is lost") && found.contains("left"))
            });
        };
        wait_until_redundant(REPAIR_DEADLINE);
        self.cluster.kill_store(first);
        wait_until_lost(&self.cluster, &first_id);
        wait_until_redundant(REPAIR_DEADLINE);
        [replaced, last].into_iter().for_each(|number| self.cluster.kill_store(number));
        for number in [replaced, first, last] {
            let (data, mut addr) = (self.cluster.store_dir(number).join("new"), self.cluster.store_addr(number));
            if number != replaced {
                addr = addr.replace(":72", ":73");
            }
            let (data, metas) = (data.display().to_string(), self.cluster.meta_addrs());
            let args = ["store", "--new", "--listen", &addr, "--meta", &metas, "--data", &data];
            self.cluster.start_store_with(number, &args.map(str::to_owned));
        }
        wait_until_lost(&self.cluster, &last_id);
        for id in [last_id, first_id] {
            wait_until("the node is removed", || self.cluster.torchfs(["node", "rm", &id]).code == Some(0));
        }
        wait_until_redundant(REMOVAL_REPAIR_DEADLINE);
    }

    /// No other metadata node is affected at this time, so this one can be exchanged.
    fn move_to_leader(&self, fault: &mut PlannedFault) {
        let leader = self.cluster.leader();
        fault.node = ClusterNode::Meta(leader);
        if let FaultKind::Disconnect(PacketLoss::Between(other)) = &mut fault.kind {
            *other = ClusterNode::Meta((leader + 1) % METAS);
        }
    }

    fn begin(&mut self, node: ClusterNode, kind: FaultKind) {
        match kind {
            FaultKind::Kill => self.kill(node),
            FaultKind::Pause => self.pause(node),
            FaultKind::Disconnect(loss) => self.network.disconnect(node, loss),
            FaultKind::FullDisk => self.disks[&node].fill(),
            FaultKind::PowerCut => {
                // The node does nothing more, not even close its connections.
                self.pause(node);
                self.network.disconnect(node, PacketLoss::Both);
                assert!(self.disks[&node].fail(), "it was possible before");
                self.kill(node);
            }
            // Metadata may have no leader at this moment. Then the fault does not happen.
            FaultKind::Drain => drop(self.cluster.torchfs(["node", "drain", &self.store_ids[&node]])),
        }
    }

    fn end(&mut self, node: ClusterNode, kind: FaultKind) {
        match kind {
            FaultKind::Kill => self.start_node(node),
            FaultKind::Pause => self.resume(node),
            FaultKind::Disconnect(_) => self.network.reconnect(node),
            FaultKind::FullDisk => {
                self.disks[&node].free();
                // A node may end without space. A service manager would start it again.
                if self.cluster.has_ended(node) {
                    self.start_node(node);
                }
            }
            FaultKind::PowerCut => {
                self.disks[&node].restart();
                self.network.reconnect(node);
                self.start_node(node);
            }
            FaultKind::Drain => wait_until("the drain is cancelled", || {
                self.cluster.torchfs(["node", "drain", "--cancel", &self.store_ids[&node]]).code == Some(0)
            }),
        }
    }

    fn start_node(&mut self, node: ClusterNode) {
        match node {
            ClusterNode::Meta(number) => self.cluster.start_meta(number),
            ClusterNode::Store(number) => self.cluster.start_store(number),
        }
    }

    fn kill(&mut self, node: ClusterNode) {
        match node {
            ClusterNode::Meta(number) => self.cluster.kill_meta(number),
            ClusterNode::Store(number) => self.cluster.kill_store(number),
        }
    }

    fn pause(&self, node: ClusterNode) {
        match node {
            ClusterNode::Meta(number) => self.cluster.freeze_meta(number),
            ClusterNode::Store(number) => self.cluster.freeze_store(number),
        }
    }

    fn resume(&self, node: ClusterNode) {
        match node {
            ClusterNode::Meta(number) => self.cluster.thaw_meta(number),
            ClusterNode::Store(number) => self.cluster.thaw_store(number),
        }
    }
}

/// All nodes of the cluster.
pub fn nodes() -> Vec<ClusterNode> {
    (0..METAS).map(ClusterNode::Meta).chain((0..STORES).map(ClusterNode::Store)).collect()
}

fn store_ids(cluster: &Cluster) -> BTreeMap<ClusterNode, String> {
    let status = cluster.status();
    let stores = status["stores"].as_array().expect("a list");
    let id = |number| {
        let store = stores.iter().find(|store| store["addr"] == cluster.store_addr(number)).expect("it is up");
        store["id"].to_string()
    };
    (0..STORES).map(|number| (ClusterNode::Store(number), id(number))).collect()
}
