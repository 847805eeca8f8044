//! [`Fleet`]: a cluster whose storage nodes are the disks of machines in racks.

use crate::cluster::{TestCluster, until};
use crate::network::new_addr;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::admin::{self, HealthReport, Verdict};
use torchfs_core::{Client, NodeId};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::{FORMAT_LEVEL, NodeState};
use torchfs_store::{Capacity, StoreConfig, StoreNode};

pub const REPAIR_AFTER: Duration = Duration::from_secs(20);

/// Longer than old copies of moved shards stay.
const HEALING_MAX: Duration = Duration::from_secs(180);

pub struct Fleet {
    pub disks: Vec<FleetDisk>,
    pub client: Client,
    pub cluster: TestCluster,
}

pub struct FleetDisk {
    pub id: NodeId,
    /// Machine 1 has the name `m1`, and is in rack `r1`.
    pub machine: u8,
    pub node: Option<StoreNode>,
    addr: SocketAddr,
    config: StoreConfig,
}

pub fn rack_of(machine: u8) -> u8 {
    machine % 4
}

fn addr_on(machine: u8) -> SocketAddr {
    ([127, 1, 0, machine], new_addr().port()).into()
}

impl Fleet {
    /// Three machines, each with a metadata node and two disks of this size.
    pub async fn start(disk_bytes: u64) -> Fleet {
        Fleet::start_with(disk_bytes, MetaSettings::default(), [1, 2, 3]).await
    }

    /// `meta_hosts` are the last bytes of the metadata nodes' addresses. That of a storage node is its machine.
    pub async fn start_with(disk_bytes: u64, settings: MetaSettings, meta_hosts: [u8; 3]) -> Fleet {
        let settings = MetaSettings { repair_after: REPAIR_AFTER, ..settings };
        let mut cluster = TestCluster { is_insecure: true, ..TestCluster::new(3, settings) };
        cluster.peers.values_mut().zip(meta_hosts).for_each(|(addr, host)| *addr = addr_on(host).to_string());
        let cluster = cluster.started().await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        let mut fleet = Fleet { disks: Vec::new(), client: cluster.file_client().await, cluster };
        for machine in [1, 1, 2, 2, 3, 3] {
            fleet.add_disk(machine, disk_bytes).await;
        }
        fleet.heal().await;
        fleet
    }

    pub async fn add_disk(&mut self, machine: u8, bytes: u64) {
        let addr = addr_on(machine);
        let config = StoreConfig {
            capacity: Capacity::Bytes(bytes),
            domain: format!("rack=r{},host=m{machine}", rack_of(machine)).parse().expect("a domain"),
            ..self.cluster.store_config(&format!("disk-{}", addr.port()))
        };
        let node = self.cluster.start_store(config.clone(), addr).await;
        self.disks.push(FleetDisk { id: node.id(), machine, node: Some(node), addr, config });
    }

    /// Starts a stopped node with an empty disk, as `torchfs store --new` does.
    pub async fn start_empty(&mut self, id: NodeId) {
        let disk = self.disks.iter_mut().find(|disk| disk.id == id).expect("is a disk");
        disk.config.data.set_extension(format!("after-{id}"));
        let config = StoreConfig { replaces_node: true, ..disk.config.clone() };
        let node = self.cluster.start_store(config, disk.addr).await;
        disk.id = node.id();
        disk.node = Some(node);
    }

    /// Stops the disks that `is_off` picks, and starts the others. Returns when the leader knows.
    pub async fn switch(&mut self, is_off: impl Fn(&FleetDisk) -> bool) {
        for disk in &mut self.disks {
            if is_off(disk) {
                disk.node = None;
            } else if disk.node.is_none() {
                disk.node = Some(self.cluster.start_store(disk.config.clone(), disk.addr).await);
            }
        }
        let running: Vec<NodeId> = self.disks.iter().flat_map(|disk| &disk.node).map(StoreNode::id).collect();
        until("the leader knows which nodes run", async || {
            let nodes = self.client.meta().map().await.expect("answers").nodes;
            nodes.iter().all(|node| (node.state != NodeState::Down) == running.contains(&node.id))
        })
        .await;
    }

    pub async fn health(&self) -> HealthReport {
        Box::pin(admin::health(&self.client)).await.expect("answers")
    }

    /// Waits for the verdict HEALTHY, and does nothing for it.
    pub async fn heal(&self) -> HealthReport {
        let began = Instant::now();
        loop {
            sleep(Duration::from_secs(1)).await;
            let report = self.health().await;
            if report.verdict == Verdict::Healthy {
                return report;
            }
            assert!(began.elapsed() < HEALING_MAX, "{:?} {:?}", report.reasons, report.findings.repair);
        }
    }
}
