//! Loses disks for good: one, and after its repair two more. One of those is replaced at its address, two new nodes join,
//! and the other two are removed while their shards are being restored. Repair must then end within a minute.

use crate::cluster::{Machines, STORES, StoreProcess, store_ip};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::{Client, NodeId};
use turmoil::Sim;

/// How long each step may take. It is shorter than the two minutes after which an assigned shard expires.
const STEP_DEADLINE: Duration = Duration::from_secs(60);

/// Time between two looks.
const INTERVAL: Duration = Duration::from_millis(200);

/// Stops and starts the storage nodes that [`run`] has asked for.
pub fn step(machines: &Machines, sim: &mut Sim<'_>) {
    for (number, next) in std::mem::take(&mut *machines.store_changes.lock()) {
        machines.log(sim.elapsed(), &format!("storage machine {number} runs {next:?}"));
        match next {
            Some(process) => {
                machines.store_processes.lock()[number] = process;
                sim.bounce(store_ip(number));
            }
            None => sim.crash(store_ip(number)),
        }
    }
}

/// Runs the sequence on a cluster whose stripes are whole.
pub async fn run(machines: &Machines, client: &Client) {
    let begin = rand::random_range(0..STORES);
    let [first, replaced, last] = [0, 1, 2].map(|step| (begin + step) % STORES);
    let [first_id, last_id] = [first, last].map(|number| machines.disks[number].node().expect("it has registered"));
    let change = |number, next| machines.store_changes.lock().push((number, next));
    let is_redundant = async || client.status().await.is_ok_and(|status| status.degraded_stripes == 0);
    let shards_left = async |node: NodeId| {
        let leaving = client.meta().repair_status().await.ok()?.leaving_nodes;
        leaving.into_iter().find(|(other, _)| *other == node).map(|(_, shards)| shards)
    };
    change(first, None);
    wait_until(machines, "the first disk is repaired", async || shards_left(first_id).await == Some(0)).await;
    [replaced, last].into_iter().for_each(|number| change(number, None));
    for (spare, number) in [replaced, first, last].into_iter().enumerate() {
        sleep(Duration::from_millis(rand::random_range(100..5_000))).await;
        change(number, Some(StoreProcess::with_spare_disk(spare, number == replaced)));
    }
    wait_until(machines, "the repair of the last disk begins", async || shards_left(last_id).await.is_some()).await;
    sleep(Duration::from_millis(rand::random_range(0..1_500))).await;
    for node in [last_id, first_id] {
        if let Err(error) = client.meta().remove_node(node).await {
            machines.violation(format!("the lost storage node {node} cannot be removed: {error}"));
        }
    }
    wait_until(machines, "all stripes are whole", is_redundant).await;
    let has_all = async || client.meta().map().await.is_ok_and(|map| map.nodes.len() == STORES);
    wait_until(machines, "the replaced node is forgotten", has_all).await;
}

async fn wait_until(machines: &Machines, what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + STEP_DEADLINE;
    while !condition().await {
        if Instant::now() > deadline {
            return machines.violation(format!("after disks were lost, it takes more than a minute until {what}"));
        }
        sleep(INTERVAL).await;
    }
}
