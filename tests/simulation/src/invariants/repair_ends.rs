//! After the last fault, every shard of every file is restored within some minutes, and then nothing more moves.

use crate::cluster::{Machines, scrub_all};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::Client;
use torchfs_protocol::meta::NodeState;

/// How long repair may take.
const REPAIR_DEADLINE: Duration = Duration::from_secs(900);

/// Time between two looks.
const INTERVAL: Duration = Duration::from_secs(1);

/// Lets all nodes verify their shards, and waits until none is bad.
pub async fn check(machines: &Machines, client: &Client) {
    let deadline = Instant::now() + REPAIR_DEADLINE;
    while !are_all_up(client).await {
        if Instant::now() > deadline {
            return machines.violation("storage nodes stay down after all faults have ended".to_owned());
        }
        sleep(INTERVAL).await;
    }
    scrub_all(machines).await;
    loop {
        let bad = machines.bad_shards();
        let waiting = client.meta().repair_status().await.map(|status| status.waiting_shards);
        if bad.is_empty() && matches!(waiting, Ok(0)) {
            return;
        }
        if Instant::now() > deadline {
            return machines.violation(format!("repair does not end: {waiting:?} shards wait, {bad:?} are bad"));
        }
        sleep(INTERVAL).await;
    }
}

async fn are_all_up(client: &Client) -> bool {
    client.meta().map().await.is_ok_and(|map| map.nodes.iter().all(|node| node.state == NodeState::Up))
}
