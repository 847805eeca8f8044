//! `torchfs rebalance`: moves shards from fuller storage nodes to emptier ones.

use super::connect;
use super::status::repair::RepairDeadline;
use crate::args::{GlobalArgs, RebalanceArgs};
use crate::exit::CommandResult;
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_core::Client;
use torchfs_core::meta::MetaOp;
use torchfs_core::settings::HEARTBEAT_INTERVAL;
use torchfs_transfer::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(global: &GlobalArgs, args: RebalanceArgs) -> CommandResult {
    let client = connect(global).await?;
    client.meta().apply_for_done(MetaOp::SetRebalancing(!args.cancel)).await?;
    if args.wait {
        wait_until_balanced(global, &client).await?;
    }
    if !global.quiet {
        println!(
            "{}",
            match (args.cancel, args.wait) {
                (true, _) => "no more shards are moved",
                (_, true) =>
                    "rebalancing is complete; the old nodes look fuller until they delete their copies, within an hour",
                _ => "shards move to emptier storage nodes; `torchfs status` shows the progress",
            }
        );
    }
    Ok(())
}

/// Shows the progress until the leader has ended the rebalancing.
async fn wait_until_balanced(global: &GlobalArgs, client: &Client) -> CommandResult {
    let progress = Arc::<Progress>::default();
    let _display = ProgressDisplay::of("bytes", "moving", progress.clone(), global);
    let (mut deadline, mut work_before) = (RepairDeadline::default(), 0);
    loop {
        let status = client.meta().repair_status().await?;
        if !status.is_rebalancing {
            // `torchfs node ls` shows the moved shards after the next heartbeats.
            tokio::time::sleep(2 * HEARTBEAT_INTERVAL).await;
            return Ok(());
        }
        // Repair comes first, and the leader counts the bytes to move only after it.
        let work = status.waiting_bytes + status.unbalanced_bytes;
        if work > std::mem::replace(&mut work_before, work) {
            deadline = RepairDeadline::default();
        }
        deadline.check(work, &status)?;
        let left = status.unbalanced_bytes;
        let total = progress.bytes_total.fetch_max(left, Relaxed).max(left);
        progress.bytes.store(total - left, Relaxed);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
