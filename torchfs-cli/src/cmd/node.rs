//! `torchfs node`: lists, drains and removes storage nodes, and prepares their maintenance.

use super::connect;
use super::policy::warn_if_too_few_nodes;
use super::status::store_state;
use crate::args::{GlobalArgs, NodeAction, NodeArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, count_text, counted, json, printable, size_text, table};
use crate::progress::ProgressDisplay;
use std::sync::Arc;
use torchfs_core::messages::duration_text;
use torchfs_core::{Client, NodeId, Progress, admin};

pub async fn run(global: &GlobalArgs, args: NodeArgs) -> CommandResult {
    let client = connect(global).await?;
    match args.action {
        NodeAction::Ls { json } => list(&client, json).await,
        NodeAction::Check { name, json } => check(&client, &name, json).await,
        NodeAction::Hold { name, time, .. } => {
            let time = time.map(|time| time.0).unwrap_or_default();
            let nodes =
                counted(admin::hold_repair(&client, &name, time).await?.len() as u64, "storage node", "storage nodes");
            match time.as_secs() {
                0 => remark!(global, "the repair of {nodes} is not held any more"),
                _ => remark!(global, "the repair of {nodes} is held for {}", duration_text(time)),
            }
            Ok(())
        }
        NodeAction::Drain { node, cancel: true, .. } => Ok(admin::cancel_drain(&client, NodeId(node)).await?),
        NodeAction::Drain { node, wait, .. } => drain(global, &client, NodeId(node), wait).await,
        NodeAction::Rm { node } => {
            let say = |delay: &str| remark!(global, "torchfs: {delay}");
            Ok(admin::remove_node(&client, NodeId(node), say).await?)
        }
    }
}

async fn check(client: &Client, name: &str, is_json: bool) -> CommandResult {
    let found = admin::check_stop(client, name).await?;
    if is_json {
        json::print(&json::stop_check(&found))?;
    } else {
        let answer = if found.obstacles.is_empty() { "may stop: all files stay readable" } else { "must not stop now" };
        print_result!("{} {answer}", printable(name.as_bytes()))?;
        found.obstacles.iter().try_for_each(|line| print_result!("  {line}"))?;
        found.warnings.iter().try_for_each(|line| print_result!("  warning: {line}"))?;
    }
    if found.obstacles.is_empty() { Ok(()) } else { Err(CommandError::silent(Exit::AtRisk)) }
}

async fn list(client: &Client, is_json: bool) -> CommandResult {
    let rows = admin::storage_nodes(client).await?;
    if is_json {
        return Ok(json::print(&rows.into_iter().map(json::storage_node).collect::<Vec<_>>())?);
    }
    let mut nodes = table(&["node", "address", "domain", "state", "used", "capacity", "shards to move"], "><<<>>>");
    for row in rows {
        nodes.add_row([
            row.record.id.0.to_string(),
            printable(row.record.addr.as_bytes()),
            printable(row.record.domain.to_string().as_bytes()),
            store_state(row.record.state).to_owned(),
            row.load.map_or("?".to_owned(), |load| size_text(load.used_bytes)),
            size_text(row.capacity_bytes),
            count_text(row.shards_left.unwrap_or_default()),
        ]);
    }
    Ok(output::print_table(&nodes)?)
}

async fn drain(global: &GlobalArgs, client: &Client, node: NodeId, waits: bool) -> CommandResult {
    admin::drain_node(client, node).await?;
    if waits {
        let progress = Arc::<Progress>::default();
        let _display = ProgressDisplay::of("shards", "draining", progress.clone(), global);
        admin::wait_until_drained(client, node, &progress).await?;
    }
    if global.quiet {
        return Ok(());
    }
    if waits {
        announce!("files need no shard of storage node {node}: stop it, then run `torchfs node rm {node}`");
        return Ok(());
    }
    warn_if_too_few_nodes(global, client, client.profile("/").await?).await?;
    announce!("the shards of storage node {node} move to other nodes, and it gets no new ones");
    announce!("`torchfs node ls` shows how many are left, `torchfs node drain {node} --wait` waits for the end");
    Ok(())
}
