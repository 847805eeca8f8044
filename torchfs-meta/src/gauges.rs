//! Sets the metrics that describe the state of a metadata node, and that of the files.

use crate::raft::{Consensus, StateStore};
use crate::service::MetadataServer;
use crate::state::{StripeCounts, stripe_counts};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::metrics::{
    META_APPLIED_INDEX, META_DAMAGED_STRIPES, META_DEGRADED_STRIPES, META_FORMAT_LEVEL, META_IS_LEADER,
    META_LOST_STRIPES, META_TERM, META_UNAVAILABLE_STRIPES,
};

/// Time between two updates: less than the usual time between two queries of Prometheus.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// Counting stripes takes at most this part of the time.
const COUNT_SHARE: u32 = 50;

/// Updates the metrics of a node until dropped.
pub async fn update(consensus: Consensus, state: Arc<StateStore>) {
    let gauges = [&META_IS_LEADER, &META_TERM, &META_APPLIED_INDEX, &META_FORMAT_LEVEL];
    let [is_leader, term, applied, format_level] = gauges.map(|gauge| gauge.of(consensus.id()));
    loop {
        is_leader.set(u8::from(consensus.leading().is_some()));
        term.set(consensus.term() as f64);
        applied.set(consensus.applied().unwrap_or(0) as f64);
        format_level.set(state.format_level());
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Counts the stripes that are not whole while this node leads, until dropped.
pub async fn count_stripes(server: Arc<MetadataServer>) {
    let gauges = [&META_DEGRADED_STRIPES, &META_UNAVAILABLE_STRIPES, &META_DAMAGED_STRIPES, &META_LOST_STRIPES];
    let gauges = gauges.map(|gauge| gauge.of(server.consensus.id()));
    loop {
        let begin = Instant::now();
        let counted = match server.consensus.leading() {
            Some(term) => {
                let unrestored = server.repairs.lock().for_term(term).unrestored_stripes();
                server.read(move |view| stripe_counts(view, &unrestored)).await
            }
            None => Ok(StripeCounts::default()),
        };
        // A node that cannot read its state ends.
        if let Ok(StripeCounts { degraded, unavailable, damaged, lost }) = counted {
            gauges
                .iter()
                .zip([degraded, unavailable, damaged, lost])
                .for_each(|(gauge, count)| gauge.set(count as f64));
        }
        sleep(UPDATE_INTERVAL.max(begin.elapsed() * COUNT_SHARE)).await;
    }
}
