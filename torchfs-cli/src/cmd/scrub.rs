//! `torchfs scrub`: starts storage nodes to verify all their shards, and shows the progress.

use super::node::unknown_node;
use super::{connect, endpoint};
use crate::args::{GlobalArgs, ScrubArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, count_text, printable, short_time_text, table};
use futures::future::join_all;
use std::io::Write;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::meta::{NodeRecord, Timestamp};
use torchfs_core::rpc::{Endpoint, StoreClient};
use torchfs_core::shard::{ScrubRequest, ScrubStatus};
use torchfs_core::{Error, ErrorKind, NodeId};

/// Deadline for the answer of a node. Storage nodes of earlier releases do not answer.
const DEADLINE: Duration = Duration::from_secs(5);

pub async fn run(global: &GlobalArgs, args: ScrubArgs) -> CommandResult {
    let (client, endpoint) = (connect(global).await?, endpoint(global).await?);
    let mut nodes = client.meta().map().await?.nodes;
    if let Some(number) = args.node {
        nodes.retain(|node| node.id == NodeId(number));
        if nodes.is_empty() {
            return Err(unknown_node(Error::new(ErrorKind::NotFound, format!("there is no storage node {number}"))));
        }
    }
    let request = if args.now { ScrubRequest::Start } else { ScrubRequest::Status };
    let answers = join_all(nodes.iter().map(|node| ask(&endpoint, node, request))).await;
    let mut rows = table(&["node", "address", "state", "verified", "shards", "bad", "began"], "><<>>><");
    let mut failures = Vec::new();
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(status) => {
                rows.add_row(row(node, &status));
            }
            Err(failure) => failures.push(failure.context(format!("--node {}", node.id))),
        }
    }
    let mut out = output::stdout();
    if rows.row_count() > 0 {
        output::write_table(&mut out, &rows)?;
    }
    out.flush()?;
    let mut results = BatchResult::new("scrub");
    failures.into_iter().try_for_each(|failure| results.note(Err(failure)))?;
    results.finish()
}

fn row(node: &NodeRecord, status: &ScrubStatus) -> Vec<String> {
    let began = |seconds: u64| short_time_text(Timestamp { seconds: seconds as i64, nanos: 0 });
    let state = match (status.is_running, status.began) {
        (true, _) => "running",
        (false, Some(_)) => "done",
        (false, None) => "idle",
    };
    vec![
        node.id.to_string(),
        printable(node.addr.as_bytes()),
        state.to_owned(),
        count_text(status.read_shards),
        count_text(status.total_shards),
        count_text(status.bad_shards),
        status.began.map(began).unwrap_or_default(),
    ]
}

async fn ask(endpoint: &Endpoint, node: &NodeRecord, request: ScrubRequest) -> CommandResult<ScrubStatus> {
    let client = StoreClient::new(&node.addr, endpoint.clone()).of_node(node);
    let (id, addr) = (node.id, &node.addr);
    if client.connect().await.is_err() {
        let message = format!("storage node {id} ({addr}) does not answer");
        return Err(CommandError::new(Exit::Unavailable, message).hint("`torchfs status` shows why a node is down"));
    }
    match timeout(DEADLINE, client.scrub(request)).await {
        Ok(Ok(status)) => Ok(status),
        Ok(Err(error)) if error.kind() == ErrorKind::PermissionDenied => Err(error.into()),
        _ => {
            let message =
                format!("storage node {id} ({addr}) runs an earlier release, which does not know the request");
            Err(CommandError::new(Exit::WrongPeer, message).hint("install this release on the node"))
        }
    }
}
