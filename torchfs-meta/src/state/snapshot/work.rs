//! [`BuildJob`]: one attempt of the leader to build a snapshot, in steps that never wait for a client.

use super::account::LimitCheck;
use super::reader::SourceReader;
use super::{details, hold};
use crate::kv::KvRead;
use crate::state::delegation::{blocking_delegation, delegations, in_tree, lost_since};
use crate::state::frozen::{self, SnapshotRecord};
use crate::state::quota::DirectoryPaths;
use crate::state::scope_cache::Right;
use crate::state::tx::{BlockingDelegation, Tx};
use crate::state::{inode, scope, security};
use async_trait::async_trait;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::holder_waits::blocking_holder;
use torchfs_protocol::meta::{BuildStep, DelegationId, FeatureOp, MetaOp, SnapshotOp};
use torchfs_protocol::text::printable;
use torchfs_protocol::{ClientId, Error, ErrorKind, InodeId, Result, StripeId};

/// How long a build waits for holders of delegations. The leader revokes those of silent holders much sooner.
const HOLDER_DEADLINE: Duration = Duration::from_secs(300);

/// The request for a snapshot may itself have waited for a holder. So a delegation counts that was lost this long before.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(20);

/// A store that builds snapshots. Only one task at a time may work for it.
#[async_trait]
pub(crate) trait SnapshotHost: Sync {
    /// The present state. It has all operations that [`SnapshotHost::propose`] has applied.
    fn present_view(&self) -> Result<Box<dyn KvRead>>;

    /// Applies an operation of the leader. It fails with `Unavailable` if another node leads.
    async fn propose(&self, op: MetaOp) -> Result<()>;

    /// Asks a holder to return its delegation, and does not wait for that.
    async fn ask_to_return(&self, blocking: BlockingDelegation) -> Result<()>;

    /// Where builds keep their temporary files.
    fn spool_directory(&self) -> PathBuf {
        std::env::temp_dir()
    }

    /// Whether the disks of metadata have no space for further records.
    fn is_metadata_full(&self) -> bool {
        false
    }

    /// Whether storage needs the space of deleted data.
    fn is_storage_full(&self) -> Result<bool> {
        Ok(false)
    }
}

/// What a step has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StepOutcome {
    Waits,
    Advanced,
}

pub(super) fn build_op(number: u64, record: &SnapshotRecord, step: BuildStep) -> MetaOp {
    FeatureOp::Snapshot(SnapshotOp::Build { number, attempt: record.attempt, step }).into()
}

pub(super) struct BuildJob {
    number: u64,
    record: SnapshotRecord,
    stage: BuildStage,
    limits: LimitCheck,
    /// When it has started, or has last copied a part. The deadline of a wait counts from then.
    waits_since: Instant,
}

enum BuildStage {
    /// Waits for those of these delegations that are in the source. Later ones have only changes from after the request.
    Recalling(Vec<DelegationId>),
    Copying(Box<SourceReader>),
    /// Waits until no client holds the directory of the name.
    Naming,
}

impl BuildJob {
    pub(super) async fn start(host: &dyn SnapshotHost, number: u64, record: SnapshotRecord) -> Result<Self> {
        host.propose(build_op(number, &record, BuildStep::Start)).await?;
        let earlier = delegations(&*host.present_view()?)?.into_iter().map(|(_, id, _)| id).collect();
        let (stage, limits) = (BuildStage::Recalling(earlier), LimitCheck::of_snapshot(number));
        Ok(BuildJob { number, record, stage, limits, waits_since: Instant::now() })
    }

    pub(super) fn attempt(&self) -> u32 {
        self.record.attempt
    }

    /// After an error, the job must be dropped.
    pub(super) async fn step(&mut self, host: &dyn SnapshotHost) -> Result<StepOutcome> {
        let view = host.present_view()?;
        self.check_room(host, &*view)?;
        if let Err(exceeded) = self.limits.run(&*view) {
            let may_fit = self.waits_since.elapsed() < HOLDER_DEADLINE && self.limits.has_removals(&Tx::new(&*view))?;
            return if may_fit { Ok(StepOutcome::Waits) } else { Err(exceeded) };
        }
        match std::mem::replace(&mut self.stage, BuildStage::Naming) {
            BuildStage::Recalling(earlier) if self.lacks_closed_files(&*view, &earlier)? => {
                self.stage = BuildStage::Recalling(earlier);
                self.wait()
            }
            BuildStage::Recalling(_) => {
                // This view is the point in time of the snapshot.
                self.check_scope(&*view, Some(self.record.source))?;
                let (number, source, directory) = (self.number, self.record.source, host.spool_directory());
                let reader = blocking(move || SourceReader::new(view, number, source, &directory)).await?;
                self.stage = BuildStage::Copying(Box::new(reader));
                Ok(StepOutcome::Advanced)
            }
            BuildStage::Copying(mut reader) => {
                let (parts, reader) = blocking(move || reader.next_step(&*view).map(|parts| (parts, reader))).await?;
                self.waits_since = Instant::now();
                if parts.is_empty() {
                    // Builds of other tokens may have added to the same limit.
                    self.limits = LimitCheck::of_snapshot(self.number);
                } else {
                    host.propose(build_op(self.number, &self.record, BuildStep::Copy(parts))).await?;
                    self.stage = BuildStage::Copying(reader);
                }
                Ok(StepOutcome::Advanced)
            }
            BuildStage::Naming => self.finish(host, view).await,
        }
    }

    fn lacks_closed_files(&self, view: &dyn KvRead, earlier: &[DelegationId]) -> Result<bool> {
        let (tx, source) = (Tx::new(view), self.record.source);
        if let Some(directory) = lost_since(&tx, source, self.record.created.minus(REQUEST_DELAY_MAX))? {
            let message = format!(
                "it may lack closed files, because a machine has not stored its write-back queue or its appends in {}: free \
                 space if a quota is full there, or run 'torchfs recover' on that machine. If the machine is gone, repeat this in \
                 {} s to do without them",
                printable(&DirectoryPaths::default().path(&tx, directory, "")?),
                REQUEST_DELAY_MAX.as_secs()
            );
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        Ok(in_tree(&tx, source)?.iter().any(|id| earlier.contains(id)))
    }

    /// Waits for holders, unless that has taken too long.
    fn wait(&self) -> Result<StepOutcome> {
        if self.waits_since.elapsed() >= HOLDER_DEADLINE {
            let message = "a machine with write-back does not store its queued changes: 'torchfs status' names it";
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        Ok(StepOutcome::Waits)
    }

    /// Checks that the place of the name, and a directory if one is given, are still in the scope of the maker. An
    /// administrator may have moved them since the request.
    fn check_scope(&self, view: &dyn KvRead, directory: Option<InodeId>) -> Result<()> {
        let mut tx = Tx::new(view);
        let Some(token) = details::maker(&tx, self.number)? else { return Ok(()) };
        // Without its directory, the build fails for that reason.
        if security::scope_of(view, token)?.is_empty() || !inode::is_named_directory(&tx, self.record.parent)? {
            return Ok(());
        }
        scope::enter(&mut tx, Some(token))?;
        if !details::may_change(&tx, &self.record)? {
            scope::refuse::<()>(&tx, "make this snapshot, whose directory was moved")?;
        }
        Ok(directory.map_or(Ok(()), |directory| scope::require(&tx, directory, Right::Write))?)
    }

    fn check_room(&self, host: &dyn SnapshotHost, state: &dyn KvRead) -> Result<()> {
        if host.is_metadata_full() {
            return Err(Error::new(
                ErrorKind::NoSpace,
                "the disks of the metadata nodes are too full for the snapshot",
            ));
        }
        if host.is_storage_full()? && self.keeps_stripes(&Tx::new(state))? {
            let message = "the cluster is nearly full, and needs the space of deleted files that the build would keep";
            return Err(Error::new(ErrorKind::NoSpace, message));
        }
        Ok(())
    }

    /// Whether stripes are held, and no earlier build is the reason.
    fn keeps_stripes(&self, tx: &Tx<'_>) -> Result<bool> {
        let is_oldest = hold::oldest(&hold::running(tx)?).is_none_or(|(number, _)| number == self.number);
        let is_releasing = frozen::summary(tx)?.hold.releasing().is_some();
        Ok(is_oldest && !is_releasing && !hold::held(tx, StripeId(0), 1)?.is_empty())
    }

    async fn finish(&self, host: &dyn SnapshotHost, view: Box<dyn KvRead>) -> Result<StepOutcome> {
        self.check_scope(&*view, None)?;
        let op = build_op(self.number, &self.record, BuildStep::Finish { parent: self.record.parent });
        let holder = blocking_delegation(&*view, None, ClientId(0), &op.clone().into())?;
        drop(view);
        match holder {
            Some(holder) => host.ask_to_return(holder).await?,
            None => match host.propose(op).await {
                // The directory was delegated a moment ago.
                Err(error) if blocking_holder(&error).is_some() => {}
                outcome => return outcome.map(|()| StepOutcome::Advanced),
            },
        }
        self.wait()
    }
}
