//! Planned maintenance: checks whether a machine can stop safely, postpones the repair of its shards, and sets the rate
//! of repair.
//!
//! The leader computes which stripes would be unreadable without the machine, and whether metadata would keep its
//! quorum. A *hold* keeps a long reboot from starting a repair. The target is a machine's name as in `torchfs status`,
//! its address, `rack=NAME`, or the number of a storage node.

use super::assessment::nodes_for_large_writes;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::messages::{counted, hinted};
use std::time::Duration;
use torchfs_protocol::meta::maintenance::{MaintenanceOp, StopEffects};

/// What stopping a machine, a rack or a storage node would do now.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StopCheck {
    /// The storage nodes that would stop.
    pub nodes: Vec<NodeId>,
    /// One sentence for each reason against it. Without any, all files stay readable.
    pub obstacles: Vec<String>,
    /// What would not work meanwhile.
    pub warnings: Vec<String>,
}

async fn effects(client: &Client, name: &str) -> Result<StopEffects> {
    client.meta().stop_effects(name).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => hinted(error, "`torchfs status` lists the machines and storage nodes"),
        _ => error,
    })
}

/// Finds out whether all files stay readable without a machine, a rack (`rack=NAME`) or the storage node with a number.
/// It takes some seconds if a node has just ended.
///
/// # Errors
/// `NotFound` for an unknown name.
pub async fn check_stop(client: &Client, name: &str) -> Result<StopCheck> {
    let (health, _) = client.home().run(super::health::fetch_settled_health(client, &client.endpoint()?)).await?;
    let StopEffects { nodes, unreadable_stripes, blocks_commits, keeps_quorum, nodes_left } =
        effects(client, name).await?;
    let unreadable_now = health.storage.unavailable_stripes + health.storage.lost_stripes;
    let of_files = match unreadable_stripes {
        Some(1..) if unreadable_now > 0 => Some(format!(
            "{} unreadable already: `torchfs status --files` lists the files",
            counted(unreadable_now, "stripe is", "stripes are")
        )),
        Some(0) if blocks_commits => {
            Some("files that are still being written would be unreadable: wait until they are closed".to_owned())
        }
        Some(0) => None,
        Some(stripes) => Some(format!("{} would be unreadable", counted(stripes, "stripe", "stripes"))),
        None => Some("the leader is still counting the stripes, after its start or a change of nodes".to_owned()),
    };
    let of_metadata = (!keeps_quorum)
        .then(|| "the metadata nodes would have no quorum; one that may be running there counts as stopped".to_owned());
    let needed = nodes_for_large_writes(health.profile);
    let writes =
        format!("large files need {needed} running storage nodes to be written, and {nodes_left} would be left");
    let warnings = Vec::from_iter(((nodes_left as usize) < needed).then_some(writes));
    Ok(StopCheck { nodes, obstacles: of_files.into_iter().chain(of_metadata).collect(), warnings })
}

/// Keeps the shards of a machine, a rack or a storage node from being restored elsewhere, for a time from now on. Zero
/// ends a hold. Returns the storage nodes.
///
/// # Errors
/// `NotFound` for an unknown name; `InvalidInput` for more than 30 days, or for a machine without storage nodes.
pub async fn hold_repair(client: &Client, name: &str, time: Duration) -> Result<Vec<NodeId>> {
    let nodes = effects(client, name).await?.nodes;
    if nodes.is_empty() {
        return Err(Error::new(ErrorKind::InvalidInput, format!("{name} has no storage nodes, so it needs no hold")));
    }
    let hold = MaintenanceOp::HoldRepair { nodes: nodes.clone(), seconds: time.as_secs() };
    client.meta().maintain(hold).await.map(|()| nodes)
}

/// Sets how fast each storage node restores and moves shards, also while it is busy. `None` returns to their own settings.
///
/// # Errors
/// `InvalidInput` below 1 MiB per second.
pub async fn set_repair_rate(client: &Client, bytes_per_second: Option<u64>) -> Result<()> {
    client.meta().maintain(MaintenanceOp::SetRepairRate(bytes_per_second)).await
}
