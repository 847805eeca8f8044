//! Answers `torchfs status`: nodes, totals, and the redundancy of all files.
//!
//! A [`Survey`] can take seconds, because it reads the extents of deleted files. Concurrent queries share one survey. The
//! result of a long survey is reused for ten times its duration.

use super::{CountedCluster, MetadataServer};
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
#[derive(Debug)]
pub(crate) struct Survey {
    map: MapVersion,
    began: Instant,
    took: Duration,
    pub totals: Totals,
    pub profile: Profile,
    pub storage: StorageHealth,
    /// Without the stripes of deleted files.
    pub files: CountedCluster,
}

/// The last survey. A query that takes a new survey holds the lock.
#[derive(Debug, Default)]
pub(crate) struct SurveyCache(Arc<Mutex<Option<Arc<Survey>>>>);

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

    pub(crate) async fn survey(&self) -> Result<Arc<Survey>> {
        self.survey_within(REUSE_FACTOR + 1).await
    }

    /// A survey that has begun after this call.
    pub(super) async fn fresh_survey(&self) -> Result<Arc<Survey>> {
        self.survey_within(0).await
    }

    /// A long survey serves for so many times its duration.
    async fn survey_within(&self, durations: u32) -> Result<Arc<Survey>> {
        let asked = Instant::now();
        // The blocking task owns the lock. It finishes the survey even if this query is cancelled.
        let mut last = self.surveys.0.clone().lock_owned().await;
        let (began, map) = (Instant::now(), state::map(&*self.state.view()?)?.version);
        let tolerances = state::tolerance_table(&*self.state.view()?)?;
        let is_fresh = |last: &Arc<Survey>| {
            let is_reused = last.took >= LONG_SURVEY && last.began.elapsed() < last.took * durations;
            last.map == map && last.files.machines.topology.table == tolerances && (last.began > asked || is_reused)
        };
        if let Some(fresh) = last.clone().filter(is_fresh) {
            return Ok(fresh);
        }
        let survey = self.with_census(move |view, mut files| {
            let counted = Instant::now();
            let (totals, profile) = (files.census.leave_out_deleted(view)?, state::root_profile(view)?);
            let (degraded_stripes, storage) = files.census.health(view, &files.machines.topology, profile.parity)?;
            let (totals, took) = (Totals { degraded_stripes, ..totals }, counted.elapsed());
            Ok(last.insert(Arc::new(Survey { map, began, took, totals, profile, storage, files })).clone())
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
