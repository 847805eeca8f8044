//! `torchfs node`: lists, drains and removes storage nodes.

use super::policy::too_few_nodes;
use super::status::{Peers, repair, store_state};
use super::{connect, endpoint};
use crate::args::{GlobalArgs, NodeAction, NodeArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, count_text, json, printable, size_text, table};
use crate::progress::ProgressDisplay;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use torchfs_core::meta::{NodeRecord, NodeState, StoreStatus};
use torchfs_core::settings::NODE_DOWN_AFTER;
use torchfs_core::{Client, Error, ErrorKind, NodeId};
use torchfs_transfer::Progress;

/// Maximum number of requests. Removing a node with millions of shards takes longer than one request may; the next
/// request continues.
const REQUESTS_MAX: u32 = 100;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long to wait until a node that was just stopped counts as down.
const DOWN_DEADLINE: Duration = NODE_DOWN_AFTER.saturating_add(Duration::from_secs(3));

pub async fn run(global: &GlobalArgs, args: NodeArgs) -> CommandResult {
    let client = connect(global).await?;
    match args.action {
        NodeAction::Ls { json } => list(global, &client, json).await,
        NodeAction::Drain { node, cancel: true, .. } => {
            client.meta().set_draining(NodeId(node), false).await.map_err(unknown_node)
        }
        NodeAction::Drain { node, wait, .. } => drain(global, &client, NodeId(node), wait).await,
        NodeAction::Rm { node } => remove(global, &client, NodeId(node)).await,
    }
}

async fn list(global: &GlobalArgs, client: &Client, is_json: bool) -> CommandResult {
    let (status, repair) = (client.status().await?, repair::find(client).await);
    let (peers, stores) = (Peers::find(&status, &endpoint(global).await?).await, &status.stores);
    let mut out = output::stdout();
    let row =
        |store: &StoreStatus| json::StoreNodeJson::new(store, repair.as_ref(), peers.store_version(store.record.uuid));
    let rows = stores.iter().map(row);
    if is_json {
        json::write(&mut out, &rows.collect::<Vec<_>>())?;
        return Ok(out.flush()?);
    }
    let mut nodes = table(&["node", "address", "domain", "state", "used", "capacity", "shards to move"], "><<<>>>");
    for (row, store) in rows.zip(stores) {
        nodes.add_row([
            row.id.to_string(),
            printable(row.addr.as_bytes()),
            printable(row.domain.as_bytes()),
            store_state(store.record.state).to_owned(),
            row.used_bytes.map_or("?".to_owned(), size_text),
            size_text(row.capacity_bytes),
            count_text(row.shards_left.unwrap_or_default()),
        ]);
    }
    output::write_table(&mut out, &nodes)?;
    Ok(out.flush()?)
}

async fn drain(global: &GlobalArgs, client: &Client, node: NodeId, waits: bool) -> CommandResult {
    client.meta().set_draining(node, true).await.map_err(unknown_node)?;
    if waits {
        wait_until_drained(global, client, node).await?;
    }
    if global.quiet {
        return Ok(());
    }
    if waits {
        println!("files need no shard of storage node {node}: stop it, then run `torchfs node rm {node}`");
        return Ok(());
    }
    let (map, profile) = (client.meta().map().await?, client.profile("/").await?);
    let up = map.nodes.iter().filter(|found| found.state == NodeState::Up).count();
    if up < profile.shards() {
        note!("torchfs: warning: {}", too_few_nodes(profile, up));
    }
    println!("the shards of storage node {node} move to other nodes, and it gets no new ones");
    println!("`torchfs node ls` shows how many are left, `torchfs node drain {node} --wait` waits for the end");
    Ok(())
}

/// Shows the progress until files need no shard of a node.
async fn wait_until_drained(global: &GlobalArgs, client: &Client, node: NodeId) -> CommandResult {
    let progress = Arc::<Progress>::default();
    let _display = ProgressDisplay::of("shards", "draining", progress.clone(), global);
    let mut deadline = repair::RepairDeadline::default();
    loop {
        let record = find(client, node).await?;
        if record.state == NodeState::Down {
            let message = format!("storage node {node} ({}) is down", record.addr);
            let hint = "start it again to continue; otherwise its shards are restored on other nodes later";
            return Err(CommandError::new(Exit::Unavailable, message).hint(hint));
        }
        if record.state == NodeState::Up {
            let message = format!("storage node {node} ({}) is not being drained any more", record.addr);
            return Err(CommandError::new(Exit::Failed, message));
        }
        let status = client.meta().repair_status().await?;
        match repair::shards_left(&status, node) {
            Some(0) => return Ok(()),
            Some(left) => {
                let total = progress.files_total.fetch_max(left, Relaxed).max(left);
                progress.files.store(total - left, Relaxed);
                deadline.check(left, &status).map_err(|failure| {
                    failure.hint(format!("the node is still drained: `torchfs node drain {node} --cancel` ends that"))
                })?;
            }
            // The leader has not counted them yet.
            None => deadline.check(u64::MAX, &status)?,
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn find(client: &Client, node: NodeId) -> CommandResult<NodeRecord> {
    let found = client.meta().map().await?.nodes.into_iter().find(|found| found.id == node);
    found.ok_or_else(|| unknown_node(Error::new(ErrorKind::NotFound, format!("there is no storage node {node}"))))
}

async fn remove(global: &GlobalArgs, client: &Client, node: NodeId) -> CommandResult {
    let say = |what: &str| {
        if !global.quiet {
            note!("torchfs: storage node {node} {what}");
        }
    };
    let (begin, mut requests, mut is_waiting) = (Instant::now(), 1, false);
    loop {
        match client.meta().remove_node(node).await {
            Err(error) if error.kind() == ErrorKind::Timeout && requests < REQUESTS_MAX => {
                requests += 1;
                say("is still being removed");
            }
            // The node is up, or has ended a moment ago.
            Err(error) if error.kind() == ErrorKind::InvalidInput && begin.elapsed() < DOWN_DEADLINE => {
                if !std::mem::replace(&mut is_waiting, true) {
                    say("was up a moment ago: waiting for its end");
                }
                sleep(POLL_INTERVAL).await;
            }
            removed => return removed.map_err(|error| not_removed(node, error)),
        }
    }
}

fn not_removed(node: NodeId, error: Error) -> CommandError {
    match error.kind() {
        // The node is up.
        ErrorKind::InvalidInput => CommandError::from(error).hint(format!(
            "`torchfs node drain {node} --wait` first moves its shards to other nodes; then stop it and repeat this command"
        )),
        _ => unknown_node(error),
    }
}

/// Adds how to find the numbers of the nodes.
pub fn unknown_node(error: Error) -> CommandError {
    let is_unknown = error.kind() == ErrorKind::NotFound;
    let failure = CommandError::from(error);
    if is_unknown { failure.hint("`torchfs node ls` lists the storage nodes") } else { failure }
}
