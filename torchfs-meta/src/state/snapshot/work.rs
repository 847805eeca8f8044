//! The leader's work on snapshots. It keeps nothing between builds, so any leader can go on from the state.

use super::jobs::{self, SnapshotJobs};
use super::reader::SourceReader;
use crate::kv::KvRead;
use crate::state::delegation::{blocking_delegation, delegations, in_tree, is_lost_since};
use crate::state::frozen::{self, SnapshotPhase, SnapshotRecord};
use crate::state::keys::TreeTable;
use crate::state::record::StripeHold;
use crate::state::tx::{BlockingDelegation, Tx};
use async_trait::async_trait;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::holder_waits::blocking_holder;
use torchfs_protocol::meta::{BuildStep, ExtendedOp, MetaOp, SnapshotOp};
use torchfs_protocol::{ClientId, Error, ErrorKind, Result};

/// How long a build waits for holders of delegations. The leader revokes those of silent holders much sooner.
const HOLDER_DEADLINE: Duration = Duration::from_secs(300);

/// The request for a snapshot may itself have waited for a holder. So a delegation counts that was lost this long before.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(20);

/// Time between two checks whether a delegation has ended.
const HOLDER_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A store that builds snapshots. Only one task at a time may work for it.
#[async_trait]
pub(crate) trait SnapshotHost: Sync {
    /// The present state. It has all operations that [`SnapshotHost::propose`] has applied.
    fn present_view(&self) -> Result<Box<dyn KvRead>>;

    /// Applies an operation of the leader. It fails with `Unavailable` if another node leads.
    async fn propose(&self, op: MetaOp) -> Result<()>;

    /// Asks a holder to return its delegation.
    async fn ask_to_return(&self, blocking: BlockingDelegation) -> Result<()>;

    /// Whether the disks of metadata have no room for further records.
    fn is_metadata_full(&self) -> bool {
        false
    }

    /// Whether storage needs the space of deleted data.
    fn is_storage_full(&self) -> Result<bool> {
        Ok(false)
    }
}

/// Works until nothing is left to do.
///
/// # Errors
/// If a step gets no answer, or another node leads. The next call repeats an interrupted build from its start.
pub(crate) async fn run_snapshot_work(host: &dyn SnapshotHost) -> Result<()> {
    loop {
        let (hold, next) = next_job(&*host.present_view()?)?;
        let op = match (hold, next) {
            (StripeHold::Off, None) => return Ok(()),
            (StripeHold::Off, Some((number, record))) if record.phase == SnapshotPhase::Queued => {
                let job = BuildJob { host, number, record };
                match job.run().await {
                    Ok(()) => continue,
                    Err(error) if is_interruption(&error) => return Err(error),
                    Err(error) => job.op(BuildStep::Abort(Some((error.kind(), error.to_string())))),
                }
            }
            (StripeHold::On, Some((number, record))) => BuildJob { host, number, record }.op(BuildStep::Abort(None)),
            _ => ExtendedOp::Snapshot(SnapshotOp::Clean).into(),
        };
        host.propose(op).await?;
    }
}

fn next_job(view: &dyn KvRead) -> Result<(StripeHold, Option<(u64, SnapshotRecord)>)> {
    let tx = Tx::new(view);
    let next = SnapshotJobs::read(&tx)?.next().map(|number| jobs::record(&tx, number).map(|record| (number, record)));
    Ok((frozen::summary(&tx)?.hold, next.transpose()?))
}

/// Whether another attempt may succeed.
fn is_interruption(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Stale | ErrorKind::Cancelled)
}

/// One attempt to build a snapshot.
struct BuildJob<'a> {
    host: &'a dyn SnapshotHost,
    number: u64,
    record: SnapshotRecord,
}

impl BuildJob<'_> {
    fn op(&self, step: BuildStep) -> MetaOp {
        ExtendedOp::Snapshot(SnapshotOp::Build { number: self.number, attempt: self.record.attempt, step }).into()
    }

    async fn run(&self) -> Result<()> {
        self.host.propose(self.op(BuildStep::Start)).await?;
        // This view is the point in time of the snapshot.
        let mut reader = SourceReader::new(self.view_with_closed_files().await?.into(), self.record.source)?;
        loop {
            let state = self.host.present_view()?;
            self.check_room(&*state)?;
            let parts;
            (parts, reader) = blocking(move || reader.next_step(&*state).map(|parts| (parts, reader))).await?;
            if parts.is_empty() {
                return self.finish().await;
            }
            self.host.propose(self.op(BuildStep::Copy(parts))).await?;
        }
    }

    /// Returns the first view that has the changes of all present delegations in the source. Later delegations have only
    /// changes from after the request.
    async fn view_with_closed_files(&self) -> Result<Box<dyn KvRead>> {
        let (began, source) = (Instant::now(), self.record.source);
        let earlier: Vec<_> = delegations(&*self.host.present_view()?)?.into_iter().map(|(_, id, _)| id).collect();
        loop {
            let view = self.host.present_view()?;
            if is_lost_since(&Tx::new(&*view), source, self.record.created.minus(REQUEST_DELAY_MAX))? {
                let message = format!(
                    "it may lack closed files, because a machine has not stored its write-back queue or its appends: \
                     run 'torchfs recover' on that machine, or repeat this in {} s to do without them",
                    REQUEST_DELAY_MAX.as_secs()
                );
                return Err(Error::new(ErrorKind::Conflict, message));
            }
            if !in_tree(&Tx::new(&*view), source)?.iter().any(|id| earlier.contains(id)) {
                return Ok(view);
            }
            drop(view);
            self.pause(began).await?;
        }
    }

    /// Waits a moment for holders, unless that has taken too long.
    async fn pause(&self, began: Instant) -> Result<()> {
        if began.elapsed() >= HOLDER_DEADLINE {
            let message = "a machine with write-back does not store its queued changes: 'torchfs status' names it";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        self.check_room(&*self.host.present_view()?)?;
        sleep(HOLDER_CHECK_INTERVAL).await;
        Ok(())
    }

    fn check_room(&self, state: &dyn KvRead) -> Result<()> {
        if self.host.is_metadata_full() {
            return Err(Error::new(
                ErrorKind::NoSpace,
                "the disks of the metadata nodes are too full for the snapshot",
            ));
        }
        let held = TreeTable::HeldStripes;
        if self.host.is_storage_full()? && !state.scan(&held.start(), &held.end(), 1)?.is_empty() {
            let message = "the cluster is nearly full, and needs the space of deleted files that the build would keep";
            return Err(Error::new(ErrorKind::NoSpace, message));
        }
        Ok(())
    }

    async fn finish(&self) -> Result<()> {
        let (began, op) = (Instant::now(), self.op(BuildStep::Finish { parent: self.record.parent }));
        loop {
            let holder = blocking_delegation(&*self.host.present_view()?, None, ClientId(0), &op.clone().into())?;
            match holder {
                Some(holder) => self.host.ask_to_return(holder).await?,
                None => match self.host.propose(op.clone()).await {
                    // The directory was delegated a moment ago.
                    Err(error) if blocking_holder(&error).is_some() => {}
                    outcome => return outcome,
                },
            }
            self.pause(began).await?;
        }
    }
}
