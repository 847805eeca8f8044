//! `torchfs rebalance`: moves shards from fuller storage nodes to emptier ones.

use super::connect;
use crate::args::{GlobalArgs, RebalanceArgs};
use crate::exit::CommandResult;
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use torchfs_core::{Progress, admin};

pub async fn run(global: &GlobalArgs, args: RebalanceArgs) -> CommandResult {
    let client = connect(global).await?;
    if args.tolerate_machines.is_some() || args.tolerate_racks.is_some() {
        admin::set_tolerance(&client, args.tolerate_machines, args.tolerate_racks).await?;
    }
    admin::set_rebalancing(&client, !args.cancel).await?;
    if args.wait {
        let progress = Arc::<Progress>::default();
        let _display = ProgressDisplay::of("bytes", "moving", progress.clone(), global);
        admin::wait_until_balanced(&client, &progress).await?;
    }
    if !global.quiet {
        announce!(
            "{}",
            match (args.cancel, args.wait) {
                (true, _) => "no more shards are moved",
                (_, true) =>
                    "rebalancing is complete; the old nodes look fuller until they delete their copies, in a minute",
                _ => "shards move to other machines and emptier storage nodes; `torchfs status` shows the progress",
            }
        );
    }
    Ok(())
}
