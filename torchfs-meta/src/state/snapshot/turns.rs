//! The order of the leader's work on snapshots. It keeps nothing that a new leader needs.
//!
//! The work has rounds. In each, every token gets one step of its first build and one of its first removal. So no job
//! waits for the end of another token's, and a build that waits for a holder delays no other. One task proposes all steps.

use super::details;
use super::jobs::{self, SnapshotJobs};
use super::work::{BuildJob, SnapshotHost, StepOutcome, build_op};
use crate::kv::KvRead;
use crate::state::frozen::{self, SnapshotPhase, SnapshotRecord};
use crate::state::levels::FORMAT_LEVEL_0_4;
use crate::state::tx::{Tx, TxResult};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_protocol::meta::{BuildStep, FeatureOp, SnapshotOp};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ErrorKind, Result};
use tracing::warn;

/// The pause after a round in which all builds have waited for holders of delegations.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Works until nothing is left to do.
/// Fails if a step gets no answer, or another node leads. The next call repeats all interrupted builds from their
/// start.
pub(crate) async fn run_snapshot_work(host: &dyn SnapshotHost) -> Result<()> {
    let mut worker = SnapshotWorker::default();
    while let Some(outcome) = worker.round(host).await? {
        if outcome == StepOutcome::Waits {
            sleep(HOLDER_CHECK_INTERVAL).await;
        }
    }
    Ok(())
}

enum SnapshotTurn {
    /// The next step of a build, which may be its start.
    Build(u64, SnapshotRecord),
    /// Gives up an attempt whose view is lost.
    Interrupt(u64, SnapshotRecord),
    Clean(SnapshotOp),
}

#[derive(Default)]
pub(super) struct SnapshotWorker {
    /// The builds that this worker has started, by the numbers of their snapshots.
    builds: BTreeMap<u64, BuildJob>,
    /// The format level at which they have started.
    format_level: u32,
    /// The makers of the snapshots in the queues.
    makers: BTreeMap<u64, Option<TokenId>>,
}

impl SnapshotWorker {
    /// `None` if nothing is left to do.
    pub(super) async fn round(&mut self, host: &dyn SnapshotHost) -> Result<Option<StepOutcome>> {
        let turns = self.plan(&*host.present_view()?)?;
        let mut round = None;
        for turn in turns {
            let outcome = match turn {
                SnapshotTurn::Build(number, record) => self.build(host, number, record).await,
                SnapshotTurn::Interrupt(number, record) => {
                    let aborted = host.propose(build_op(number, &record, BuildStep::Abort(None))).await;
                    aborted.map(|()| {
                        warn!(number, "the build of a snapshot was interrupted, and its partial tree is removed");
                        StepOutcome::Advanced
                    })
                }
                SnapshotTurn::Clean(op) => {
                    host.propose(FeatureOp::Snapshot(op).into()).await.map(|()| StepOutcome::Advanced)
                }
            };
            round = round.max(Some(match outcome {
                // The build was cancelled. If not, the next round interrupts it.
                Err(error) if error.kind() == ErrorKind::Stale => StepOutcome::Waits,
                outcome => outcome?,
            }));
        }
        Ok(round)
    }

    fn plan(&mut self, view: &dyn KvRead) -> Result<Vec<SnapshotTurn>> {
        let tx = Tx::new(view);
        let (jobs, is_releasing) = (SnapshotJobs::read(&tx)?, frozen::summary(&tx)?.hold.releasing().is_some());
        let may_overlap = tx.format_level()? >= FORMAT_LEVEL_0_4;
        let due = if may_overlap {
            let mut known = std::mem::take(&mut self.makers);
            let builds = self.first_of_each_token(&tx, &jobs.builds, &mut known)?;
            [builds, self.first_of_each_token(&tx, &jobs.removals, &mut known)?].concat()
        } else {
            jobs.next().filter(|_| !is_releasing).into_iter().collect()
        };
        let mut started = std::mem::take(&mut self.builds);
        if std::mem::replace(&mut self.format_level, tx.format_level()?) != self.format_level {
            started.clear();
        }
        let mut turns = Vec::from_iter(is_releasing.then_some(SnapshotTurn::Clean(SnapshotOp::Clean)));
        for number in due {
            let record = jobs::record(&tx, number)?;
            turns.push(match (&record.phase, started.remove(&number)) {
                (SnapshotPhase::Queued, _) => SnapshotTurn::Build(number, record),
                (SnapshotPhase::Building, Some(job)) if job.attempt() == record.attempt => {
                    self.builds.insert(number, job);
                    SnapshotTurn::Build(number, record)
                }
                (SnapshotPhase::Building, _) => SnapshotTurn::Interrupt(number, record),
                _ => SnapshotTurn::Clean(if may_overlap { SnapshotOp::Clear(number) } else { SnapshotOp::Clean }),
            });
        }
        // A leader that was replaced for a while then finds its builds ended before any other copy was changed.
        turns.sort_by_key(|turn| !matches!(turn, SnapshotTurn::Interrupt(..)));
        Ok(turns)
    }

    /// `known` has the makers of the previous round. A queue can have thousands of removals.
    fn first_of_each_token(
        &mut self,
        tx: &Tx<'_>,
        queue: &VecDeque<u64>,
        known: &mut BTreeMap<u64, Option<TokenId>>,
    ) -> TxResult<Vec<u64>> {
        let (mut first, mut tokens) = (Vec::new(), BTreeSet::new());
        for &number in queue {
            let maker = known.remove(&number).map_or_else(|| details::maker(tx, number), Ok)?;
            self.makers.insert(number, maker);
            first.extend(tokens.insert(maker).then_some(number));
        }
        Ok(first)
    }

    async fn build(&mut self, host: &dyn SnapshotHost, number: u64, record: SnapshotRecord) -> Result<StepOutcome> {
        let step = async {
            let mut job = match self.builds.remove(&number) {
                Some(job) => job,
                None => BuildJob::start(host, number, record.clone()).await?,
            };
            let outcome = job.step(host).await?;
            self.builds.insert(number, job);
            Result::<_>::Ok(outcome)
        };
        match step.await {
            Err(error) if !is_interruption(error.kind()) => {
                let abort = BuildStep::Abort(Some((error.kind(), error.to_string())));
                host.propose(build_op(number, &record, abort)).await.map(|()| StepOutcome::Advanced)
            }
            outcome => outcome,
        }
    }
}

/// Whether another attempt may succeed.
fn is_interruption(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Stale | ErrorKind::Cancelled)
}
