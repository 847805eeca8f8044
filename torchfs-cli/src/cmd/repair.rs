//! `torchfs repair`: reads all shards of files, lets the leader restore the bad ones, and waits for that.

pub mod check;

use super::paths::RemotePaths;
use super::status::repair::{self, RepairDeadline};
use crate::args::{GlobalArgs, RemotePath, RepairArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, counted, printable, size_text};
use crate::progress::ProgressDisplay;
use check::{FileCheck, confirm_loss};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_core::meta::{NodeRecord, StripeCondition};
use torchfs_core::{Client, NodeId, StripeId};
use torchfs_transfer::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn run(global: &GlobalArgs, args: RepairArgs) -> CommandResult {
    let mut results = BatchResult::new("repair");
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &args.paths, &mut results).await?;
    if repair::find(&client).await.is_none() {
        let failure =
            CommandError::new(Exit::Failed, "the metadata nodes run an earlier release, which repairs nothing");
        return Err(failure.hint("install this release on the metadata nodes"));
    }
    let progress = Arc::<Progress>::default();
    let mut check = FileCheck::new(&client, progress.clone());
    let display = ProgressDisplay::start("checking", progress.clone(), global);
    for path in &paths {
        results.note(check.add(path).await.map_err(|failure| failure.context(path)))?;
    }
    drop(display);
    let (files, bytes) = (progress.files.load(Relaxed), size_text(progress.bytes.load(Relaxed)));
    let mut out = output::stdout();
    writeln!(out, "{} checked, {bytes} read", counted(files, "file", "files"))?;
    let nodes = client.meta().map().await?.nodes;
    for (&(node, fault), &shards) in &check.faults {
        writeln!(out, "{}: {} {}", node_name(&nodes, node), counted(shards, "shard", "shards"), fault.word())?;
    }
    out.flush()?;
    let stripes = check.degraded.len() as u64;
    let failures = wait_until_whole(global, &client, &mut check).await?;
    for (&node, &shards) in &check.unchecked {
        let (name, shards) = (node_name(&nodes, node), counted(shards, "shard was", "shards were"));
        let message = format!("{name} does not answer this machine, so {shards} not checked");
        let hint = "check the network between them, or wait until `torchfs status` lists the node as down";
        results.note(Err(CommandError::new(Exit::Unavailable, message).hint(hint)))?;
    }
    if stripes > 0 && failures.is_empty() && check.unchecked.is_empty() {
        writeln!(out, "{} repaired", counted(stripes, "stripe", "stripes"))?;
    }
    out.flush()?;
    for (path, failure) in failures {
        results.note(Err(failure.context(path)))?;
    }
    results.finish()
}

/// `storage node 3 (10.0.0.6:7200)`
pub fn node_name(nodes: &[NodeRecord], node: NodeId) -> String {
    let addr = nodes.iter().find(|found| found.id == node).map_or("removed", |found| &found.addr);
    format!("storage node {node} ({})", printable(addr.as_bytes()))
}

/// Waits until stripes are whole. Returns the files for which that is not possible now, with the reason.
async fn wait_until_whole(
    global: &GlobalArgs,
    client: &Client,
    check: &mut FileCheck<'_>,
) -> CommandResult<BTreeMap<RemotePath, CommandError>> {
    let mut degraded = std::mem::take(&mut check.degraded);
    let (mut failures, mut deadline) = (BTreeMap::new(), RepairDeadline::default());
    let progress = Arc::<Progress>::default();
    progress.files_total.store(degraded.len() as u64, Relaxed);
    let _display = ProgressDisplay::of("stripes", "repairing", progress.clone(), global);
    let mut restorable = BTreeSet::new();
    while !degraded.is_empty() {
        let ids: Vec<StripeId> = degraded.keys().copied().collect();
        for (id, mut condition) in ids.iter().zip(client.meta().stripe_conditions(&ids).await?) {
            if condition == StripeCondition::Whole {
                // Metadata knows only what storage nodes have reported.
                condition = check.verify(&[*id]).await?.pop().unwrap_or(condition);
            }
            if condition == StripeCondition::Lost {
                // Storage nodes restore it block by block if they can.
                condition =
                    if restorable.insert(*id) { confirm_loss(client, *id).await? } else { StripeCondition::Degraded };
            }
            if condition == StripeCondition::Degraded {
                continue;
            }
            progress.files.fetch_add(1, Relaxed);
            let files = degraded.remove(id).unwrap_or_default();
            if let Some(failure) = unrepairable(condition) {
                failures.extend(files.into_iter().map(|path| (path, failure.clone())));
            }
        }
        if let Err(failure) = deadline.check(degraded.len() as u64, &client.meta().repair_status().await?) {
            let files = std::mem::take(&mut degraded).into_values().flatten();
            failures.extend(files.map(|path| (path, failure.clone())));
        } else if !degraded.is_empty() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(failures)
}

fn unrepairable(condition: StripeCondition) -> Option<CommandError> {
    match condition {
        StripeCondition::Lost => {
            let message = "too few of its shards are left to restore it: replace it by a copy";
            Some(CommandError::new(Exit::DataLoss, message))
        }
        StripeCondition::Unavailable => {
            let message =
                "too many of its storage nodes are down: start them (`torchfs status`), and repeat the command";
            Some(CommandError::new(Exit::Unavailable, message))
        }
        _ => None,
    }
}
