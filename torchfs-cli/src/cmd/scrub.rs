//! `torchfs scrub`: starts storage nodes to verify all their shards, and shows the progress.

use super::connect;
use crate::args::{GlobalArgs, ScrubArgs};
use crate::exit::{BatchResult, CommandResult};
use crate::output::{self, count_text, printable, short_time_text, table};
use torchfs_core::{NodeId, admin};
use torchfs_protocol::meta::{NodeRecord, Timestamp};
use torchfs_protocol::shard::{ScrubRequest, ScrubStatus};

pub async fn run(global: &GlobalArgs, args: ScrubArgs) -> CommandResult {
    let request = if args.now { ScrubRequest::Start } else { ScrubRequest::Status };
    let answers = admin::scrub(&connect(global).await?, args.node.map(NodeId), request).await?;
    let mut rows = table(&["node", "address", "state", "verified", "shards", "bad", "began"], "><<>>><");
    rows.add_rows(answers.iter().filter_map(|(node, answer)| Some(row(node, answer.as_ref().ok()?))));
    if rows.row_count() > 0 {
        output::print_table(&rows)?;
    }
    let mut results = BatchResult::new("scrub");
    for (node, answer) in answers {
        results.check(format!("--node {}", node.id), answer)?;
    }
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
