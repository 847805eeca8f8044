//! `torchfs repair`: reads all shards of files, lets the leader restore the bad ones, and waits for that.

use super::paths::RemotePaths;
use crate::args::{GlobalArgs, RepairArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{counted, printable, size_text};
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::admin::{FileRepair, set_repair_rate};
use torchfs_core::{NodeId, Progress};
use torchfs_protocol::meta::NodeRecord;

pub async fn run(global: &GlobalArgs, args: RepairArgs) -> CommandResult {
    if args.paths.is_empty() {
        set_repair_rate(&super::connect(global).await?, args.rate.map(|rate| rate.0)).await?;
        match args.rate {
            Some(rate) => remark!(global, "each storage node repairs at {}/s from now on", size_text(rate.0)),
            None => remark!(global, "each storage node repairs at its own --background-rate from now on"),
        }
        return Ok(());
    }
    let mut results = BatchResult::new("repair");
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &args.paths, &mut results).await?;
    let progress = Arc::<Progress>::default();
    let mut repair = FileRepair::new(&client, progress.clone()).await?;
    let display = ProgressDisplay::start("checking", progress.clone(), global);
    for path in &paths {
        results.check(path, repair.check(path).await)?;
    }
    drop(display);
    let (files, bytes) = (progress.files.load(Relaxed), size_text(progress.bytes.load(Relaxed)));
    announce!("{} checked, {bytes} read", counted(files, "file", "files"));
    let nodes: Vec<NodeRecord> = client.status().await?.stores.into_iter().map(|store| store.record).collect();
    for (&(node, fault), &shards) in &repair.report().faults {
        announce!("{}: {} {fault}", node_name(&nodes, node), counted(shards, "shard", "shards"));
    }
    let progress = Arc::<Progress>::default();
    let display = ProgressDisplay::of("stripes", "repairing", progress.clone(), global);
    let report = repair.finish(&progress).await?;
    drop(display);
    for (&node, &shards) in &report.unchecked {
        let (name, shards) = (node_name(&nodes, node), counted(shards, "shard was", "shards were"));
        let message = format!("{name} does not respond to this machine, so {shards} not checked");
        let hint = "check the network between them, or wait until `torchfs status` lists the node as down";
        results.note(Err(CommandError::new(Exit::Unavailable, message).hint(hint)))?;
    }
    if report.affected_stripes > 0 && report.failed.is_empty() && report.unchecked.is_empty() {
        announce!("{} repaired", counted(report.affected_stripes, "stripe", "stripes"));
    }
    for (path, error) in report.failed {
        results.note(Err(CommandError::from(error).without_hint().context(path)))?;
    }
    results.finish()
}

/// `storage node 3 (10.0.0.6:7200)`
pub fn node_name(nodes: &[NodeRecord], node: NodeId) -> String {
    let addr = nodes.iter().find(|found| found.id == node).map_or("removed", |found| &found.addr);
    format!("storage node {node} ({})", printable(addr.as_bytes()))
}
