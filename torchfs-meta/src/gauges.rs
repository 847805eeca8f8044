//! Sets the metrics that describe the state of a metadata node, and that of the files.

use crate::raft::{Consensus, StateStore};
use crate::service::MetadataServer;
use crate::state::{self, Totals, root_profile};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::Result;
use torchfs_protocol::meta::{MetaHealth, NodeState, STRIPE_CONDITIONS_MAX, StripeCondition, VerdictFacts};
use torchfs_protocol::metrics::{
    META_APPLIED_INDEX, META_BACKUP_AGE, META_BACKUP_LOST_DATA, META_CROWDED_STRIPES, META_DAMAGED_STRIPES,
    META_DEGRADED_STRIPES, META_FORMAT_LEVEL, META_FULLEST_DISK_RATIO, META_IS_LEADER, META_LEASES, META_LOST_STRIPES,
    META_METADATA_NODES_DOWN, META_STORAGE_NODES_DOWN, META_TERM, META_UNAVAILABLE_STRIPES, META_VERDICT,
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

/// What the leader tells about its cluster. Other nodes show the default, so a former leader keeps no old values.
#[derive(Debug, Default)]
struct HealthGauges {
    stripes: StripeCounts,
    verdict: u8,
    storage_nodes_down: usize,
    metadata_nodes_down: usize,
    fullest_disk_ratio: f64,
    backup_age_seconds: f64,
    has_backup_lost_data: bool,
}

/// The stripes of files that lack redundancy.
#[derive(Clone, Copy, Debug, Default)]
struct StripeCounts {
    /// All that are not whole.
    degraded: u64,
    unavailable: u64,
    /// Those with more bad shards than parity that may still be restored block by block.
    damaged: u64,
    lost: u64,
    crowded: u64,
}

/// The last count of stripes, and when the next one is due.
type StripeCount = (StripeCounts, Instant);

/// Updates the metrics of the cluster's health, until dropped.
pub async fn update_health(server: Arc<MetadataServer>) {
    let mut last_count = None;
    loop {
        let found = match server.consensus.leading() {
            Some(term) => find_health(&server, term, &mut last_count).await,
            None => {
                last_count = None;
                Ok(HealthGauges::default())
            }
        };
        META_LEASES.of(server.consensus.id()).set(server.leases.count() as f64);
        // This fails before the cluster is founded. A node that cannot read its state ends.
        if let Ok(found) = found {
            for (gauge, value) in [
                (&META_DEGRADED_STRIPES, found.stripes.degraded as f64),
                (&META_UNAVAILABLE_STRIPES, found.stripes.unavailable as f64),
                (&META_DAMAGED_STRIPES, found.stripes.damaged as f64),
                (&META_LOST_STRIPES, found.stripes.lost as f64),
                (&META_CROWDED_STRIPES, found.stripes.crowded as f64),
                (&META_BACKUP_AGE, found.backup_age_seconds),
                (&META_BACKUP_LOST_DATA, f64::from(u8::from(found.has_backup_lost_data))),
                (&META_VERDICT, f64::from(found.verdict)),
                (&META_STORAGE_NODES_DOWN, found.storage_nodes_down as f64),
                (&META_METADATA_NODES_DOWN, found.metadata_nodes_down as f64),
                (&META_FULLEST_DISK_RATIO, found.fullest_disk_ratio),
            ] {
                gauge.of(server.consensus.id()).set(value);
            }
        }
        sleep(UPDATE_INTERVAL).await;
    }
}

/// Takes no survey in a healthy cluster, because that reads the extents of deleted files.
async fn count_stripes(server: &MetadataServer, term: u64) -> Result<StripeCounts> {
    let all = server.with_census(|_, cluster| Ok(cluster)).await?;
    let degraded = all.census.tally.stripes(|class| class.condition != StripeCondition::Whole);
    if degraded + all.crowded_stripes() == 0 && !all.census.is_counting() {
        return Ok(StripeCounts::default());
    }
    let survey = server.survey().await?;
    let unrestored = server.repairs.lock().for_term(term).unrestored_stripes();
    let unrestored: Vec<_> = unrestored.into_iter().take(STRIPE_CONDITIONS_MAX).collect();
    let conditions = server.read(move |view| state::stripe_conditions(view, &unrestored)).await?;
    let lost = conditions.into_iter().filter(|condition| *condition == StripeCondition::Lost).count() as u64;
    Ok(StripeCounts {
        degraded: survey.totals.degraded_stripes,
        unavailable: survey.storage.unavailable_stripes,
        damaged: survey.storage.lost_stripes.saturating_sub(lost),
        lost: survey.storage.lost_stripes.min(lost),
        crowded: survey.files.crowded_stripes(),
    })
}

async fn find_health(server: &MetadataServer, term: u64, last_count: &mut Option<StripeCount>) -> Result<HealthGauges> {
    let begin = Instant::now();
    let stripes = match *last_count {
        Some((stripes, due)) if begin < due => stripes,
        _ => {
            let stripes = count_stripes(server, term).await?;
            *last_count = Some((stripes, begin + begin.elapsed() * COUNT_SHARE));
            stripes
        }
    };
    let (map, profile) = server.read(|view| Ok((state::map(view)?, root_profile(view)?))).await?;
    let backup = server.latest_backup(term).await?;
    let metas = server.meta_health().await?;
    // A long count may have outlasted the term.
    if server.consensus.leading() != Some(term) {
        return Ok(HealthGauges::default());
    }
    let status = server.status_of(term, map, Totals { degraded_stripes: stripes.degraded, ..Totals::default() });
    let facts = VerdictFacts {
        status: &status,
        profile,
        metas: &metas,
        has_unavailable_stripes: stripes.unavailable > 0,
        has_lost_stripes: stripes.lost > 0,
    };
    Ok(HealthGauges {
        stripes,
        verdict: facts.severity_with(stripes.crowded),
        backup_age_seconds: backup.map_or(-1.0, |backup| backup.age_seconds as f64),
        has_backup_lost_data: backup.is_some_and(|backup| backup.has_lost_data),
        storage_nodes_down: status.stores.iter().filter(|store| store.record.state == NodeState::Down).count(),
        metadata_nodes_down: status.metas.iter().filter(|meta| meta.state == "down").count(),
        fullest_disk_ratio: metas.iter().map(disk_ratio).fold(0.0, f64::max),
    })
}

fn disk_ratio(meta: &MetaHealth) -> f64 {
    meta.disk_capacity_bytes.saturating_sub(meta.disk_available_bytes) as f64 / meta.disk_capacity_bytes.max(1) as f64
}
