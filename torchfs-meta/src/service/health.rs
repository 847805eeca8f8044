//! Answers `torchfs status`: nodes, totals, and the redundancy of all files.
//!
//! A [`Survey`] can take seconds: it reads the records of all stripes on nodes that are down, and the extents of
//! recently deleted files. Concurrent queries share one survey. The result of a long survey is reused for ten times its
//! duration.

use super::MetadataServer;
use crate::raft::NodeReport;
use crate::state::{self, Totals};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{Health, MetaHealth, NodeState, Status, StorageHealth, Timestamp};
use torchfs_protocol::{MapVersion, MetaId, Result};

/// A long survey is reused for this many times its duration.
const REUSE_FACTOR: u32 = 10;

/// A survey that takes at least this time is long.
const LONG_SURVEY: Duration = Duration::from_millis(100);

/// The totals and the redundancy of all files at one time.
#[derive(Clone, Copy, Debug)]
struct Survey {
    map: MapVersion,
    began: Instant,
    took: Duration,
    totals: Totals,
    profile: Profile,
    storage: StorageHealth,
}

/// The last survey. A query that takes a new survey holds the lock.
#[derive(Debug, Default)]
pub(crate) struct SurveyCache(Arc<Mutex<Option<Survey>>>);

impl MetadataServer {
    /// The answer to [`MetaQuery::Status`](torchfs_protocol::meta::MetaQuery::Status).
    pub(crate) async fn status(&self, term: u64) -> Result<Status> {
        let survey = self.survey().await?;
        Ok(self.status_of(term, state::map(&*self.state.view()?)?, survey.totals))
    }

    /// The answer to [`MetaQuery::Health`](torchfs_protocol::meta::MetaQuery::Health).
    pub(crate) async fn health(&self, term: u64) -> Result<Health> {
        let survey = self.survey().await?;
        let map = state::map(&*self.state.view()?)?;
        let up = map.nodes.iter().filter(|node| node.state != NodeState::Down).count() as u32;
        let failures_tolerated = survey.storage.failures_tolerated.min(up);
        let storage = StorageHealth { failures_tolerated, ..survey.storage };
        let metas = self.meta_health().await?;
        Ok(Health { status: self.status_of(term, map, survey.totals), profile: survey.profile, storage, metas })
    }

    async fn survey(&self) -> Result<Survey> {
        let asked = Instant::now();
        // The blocking task owns the lock. It finishes the survey even if this query is cancelled.
        let mut last = self.surveys.0.clone().lock_owned().await;
        let (began, view) = (Instant::now(), self.state.view()?);
        let survey = blocking(move || {
            let map = state::map(&*view)?.version;
            let is_fresh = |last: &Survey| {
                let is_reused = last.took >= LONG_SURVEY && last.began.elapsed() < last.took * (REUSE_FACTOR + 1);
                last.map == map && (last.began >= asked || is_reused)
            };
            if let Some(fresh) = last.filter(is_fresh) {
                return Ok(fresh);
            }
            let (totals, profile, storage) = state::health(&*view)?;
            let survey = Survey { map, began, took: began.elapsed(), totals, profile, storage };
            Ok(*last.insert(survey))
        });
        survey.await
    }

    pub(crate) async fn meta_health(&self) -> Result<Vec<MetaHealth>> {
        let consensus = self.consensus.clone();
        let reports = blocking(move || {
            // The leader's own clock may be wrong, so this uses the clock that most nodes agree on.
            let now = consensus.reports().wall_time();
            let own = consensus.reports().own().map(|report| meta_health(consensus.id(), &report, now));
            let peers = consensus.reports().peers().into_iter().filter_map(|(id, answer)| {
                answer.report.ok().map(|report| meta_health(id, &report, now.minus(answer.received.elapsed())))
            });
            Ok(own.into_iter().chain(peers).collect())
        });
        reports.await
    }
}

/// Converts a report. `now` is the time at which the node reported.
fn meta_health(id: MetaId, report: &NodeReport, now: Timestamp) -> MetaHealth {
    let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
    MetaHealth {
        id,
        disk_capacity_bytes: report.disk.capacity_bytes,
        disk_available_bytes: report.disk.available_bytes,
        clock_ahead_ms: millis(report.clock.since(now)) - millis(now.since(report.clock)),
        damage: report.directory.damage.clone(),
    }
}
