//! Outages and dead disks. `node check` permits no stop that costs a file, and lost data is reported as lost.

use super::rules::{CheckedFleet, first_unreadable};
use rand::seq::{IndexedRandom, IteratorRandom};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::admin::{self, Verdict};
use torchfs_core::{ErrorKind, MetaId, NodeId};

pub const MACHINES: u8 = 4;

/// What is down already when the operator wants to stop a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EarlierOutage {
    None,
    MetadataNode,
    Disks(usize),
}

impl CheckedFleet {
    pub fn some_disks(&mut self, count: usize) -> Vec<NodeId> {
        self.fleet.disks.sample(&mut self.random, count).map(|disk| disk.id).collect()
    }

    /// Stops each machine in turn, if the check permits it. Metadata node 1 runs on machine 1.
    pub async fn reboot_machines(&mut self, outage: EarlierOutage) {
        let down = if let EarlierOutage::Disks(count) = outage { self.some_disks(count) } else { Vec::new() };
        self.fleet.switch(|disk| down.contains(&disk.id)).await;
        let killed = (1..=2).map(MetaId).choose(&mut self.random).filter(|_| outage == EarlierOutage::MetadataNode);
        if let Some(id) = killed {
            self.fleet.cluster.kill(id);
        }

        let mut stops = 0;
        for machine in 1..=MACHINES {
            let check = admin::check_stop(&self.fleet.client, &format!("m{machine}")).await.expect("answers");
            if check.obstacles.is_empty() {
                self.reboot(machine, &down).await;
                stops += 1;
            }
        }
        println!("  {stops} machines may stop");
        let verdict = self.fleet.health().await.verdict;
        if verdict == Verdict::DataLoss || (verdict == Verdict::Healthy && killed.is_none() && stops == 0) {
            self.violate(format!("with {outage:?} down, the verdict is {verdict:?} and {stops} machines may stop"));
        }

        if let Some(id) = killed {
            self.fleet.cluster.restart(id).await;
        }
        self.fleet.switch(|_| false).await;
    }

    async fn reboot(&mut self, machine: u8, down: &[NodeId]) {
        self.fleet.disks.iter_mut().filter(|disk| disk.machine == machine).for_each(|disk| disk.node = None);
        let meta = MetaId(machine.into());
        let has_meta = self.fleet.cluster.nodes.remove(&meta).is_some();
        sleep(Duration::from_secs(1)).await;
        if let Some(error) = first_unreadable(&self.fleet.client, &self.files).await {
            self.violate(format!("the check has let machine {machine} stop: {error}"));
        }
        if has_meta {
            self.fleet.cluster.restart(meta).await;
        }
        self.fleet.switch(|disk| down.contains(&disk.id)).await;
        sleep(Duration::from_secs(2)).await;
    }

    pub async fn replace_disks(&mut self, dead: &[NodeId]) {
        self.fleet.switch(|disk| dead.contains(&disk.id)).await;
        for id in dead {
            self.fleet.start_empty(*id).await;
        }
        sleep(Duration::from_secs(10)).await;
    }

    /// Replaces one disk more than a file survives. This ends a run.
    pub async fn lose_a_file(&mut self) {
        let path = self.files.keys().choose(&mut self.random).expect("has files").clone();
        let stripe = self.stripes_of(&path).await.remove(0);
        let dead: Vec<_> =
            stripe.nodes.iter().flatten().copied().take(usize::from(stripe.shape.profile.parity) + 1).collect();
        self.replace_disks(&dead).await;

        let verdict = self.fleet.health().await.verdict;
        let read = self.fleet.client.stripes().read(&stripe.into(), 0..1).await.map_err(|error| error.kind());
        if verdict != Verdict::DataLoss || read != Err(ErrorKind::DataLoss) {
            self.violate(format!("{path} is lost, but the verdict is {verdict:?} and a reader gets {read:?}"));
        }
    }
}
