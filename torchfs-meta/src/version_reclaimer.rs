//! Frees the space of deleted data when the cluster is full, so that no write fails because of it.
//!
//! A nearly full cluster drops removed snapshots, and then earlier versions that ended before the grace period of
//! garbage. If a write finds no space, the grace period ends too: only files that are reported as open stay.

mod full_nodes;
mod moves;
mod sweep;

use crate::reclaim_progress::{SpaceNeed, Sweep};
use crate::service::MetadataServer;
use crate::state::{self, BackupHold};
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::maintenance::{MaintenanceOp, SpaceShortage};
use torchfs_protocol::meta::{
    Allocate, BACKUP_HOLD, DROPPED_AGE, FeatureOp, MetaOp, NodeState, Timestamp, VERSIONS_DROPPED_MAX,
};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::settings::UNLINKED_REPORT_DEADLINE;
use torchfs_protocol::{InodeId, NodeId, Result};
use tracing::info;

/// Versions are dropped while the storage nodes are fuller than this together, in percent.
const FULLNESS_MAX_PERCENT: u128 = 90;

/// Time between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// The usual time in which storage nodes delete garbage and report their new load.
const DELETION_TIME: Duration = Duration::from_secs(2);

/// Refused writes with shorter pauses belong to one shortage. Clients repeat them sooner. In this time from its start,
/// only garbage is deleted, if there is some.
const SHORTAGE_PAUSE: Duration = Duration::from_secs(5);

/// How long after a step writes wait for free space.
const STEP_EFFECT_MAX: Duration = Duration::from_secs(10);

/// Minimum size of the versions that one step drops after a write has found no space.
const STEP_BYTES_MIN: u64 = 256 << 20;

/// So many steps in a row may drop no versions because they have dropped other inodes. Otherwise a client that keeps
/// removing snapshots could hold up the writes of all others.
const SPARING_STEPS_MAX: u32 = 2;

/// Steps with a longer pause between them are not in a row.
const STEP_PAUSE_MAX: Duration = Duration::from_secs(20);

fn is_within(time: Option<Instant>, duration: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < duration)
}

impl MetadataServer {
    /// Drops some deleted files if the cluster is nearly full. Without a refused write, this needs complete reports of
    /// open files.
    pub(crate) async fn reclaim_versions(&self, term: u64, knows_open_files: bool) -> Result<(), MetaFault> {
        // A sweep that nobody has continued is from an earlier term.
        let under_way = {
            let progress = self.reclaim.lock();
            progress.sweep.clone().filter(|_| is_within(progress.last_step, STEP_PAUSE_MAX))
        };
        let sweep = match under_way {
            Some(sweep) => Some(sweep).filter(|sweep| sweep.refused_at.is_none() || self.are_writes_refused()),
            None => self.begin_step(term, knows_open_files).await?,
        };
        self.reclaim.lock().sweep.clone_from(&sweep);
        let Some(mut sweep) = sweep else { return Ok(()) };
        self.reclaim.lock().last_step = Some(Instant::now());
        if !self.advance_sweep(&mut sweep).await? {
            self.reclaim.lock().sweep = Some(sweep);
            return Ok(());
        }
        let outcome = self.finish_step(term, &sweep).await;
        self.reclaim.lock().sweep = None;
        outcome
    }

    /// Returns the sweep of the next step, if one is due.
    async fn begin_step(&self, term: u64, knows_open_files: bool) -> Result<Option<Sweep>> {
        let refused_at = {
            let mut progress = self.reclaim.lock();
            if is_within(progress.last_step, STEP_INTERVAL)
                || is_within(progress.last_drop, UNLINKED_REPORT_DEADLINE + DELETION_TIME)
            {
                return Ok(None);
            }
            progress.last_step = Some(Instant::now());
            if !is_within(progress.last_drop, STEP_PAUSE_MAX) {
                progress.sparing_steps = 0;
            }
            progress.refused_at.take()
        };
        if self.is_deletion_suspended()? {
            return Ok(None);
        }
        if refused_at.is_none() {
            // A step reads many versions, and one that found none old enough is not repeated at once.
            let is_due = knows_open_files && !is_within(self.reclaim.lock().last_empty_step, STEP_PAUSE_MAX);
            let excess = if is_due && !self.are_moves_tight() { self.needed_bytes(term)? } else { 0 };
            if excess == 0 || !self.has_versions(self.grace_start(), excess).await? {
                return Ok(None);
            }
        }
        let removals = state::snapshots_being_removed(&*self.state.view()?)?;
        Ok(Some(Sweep::new(self.proposer.cluster_time(), refused_at, removals)))
    }

    /// Drops earlier versions after a sweep, unless that may have freed space. In a long shortage only removed snapshots
    /// count, because some deleted files expire all the time.
    async fn finish_step(&self, term: u64, sweep: &Sweep) -> Result<(), MetaFault> {
        {
            let mut progress = self.reclaim.lock();
            let is_early = progress.shortage.is_none_or(|(first, _)| sweep.began < first + STEP_EFFECT_MAX);
            let may_suffice = sweep.has_dropped_snapshots || sweep.has_dropped && is_early;
            if sweep.has_dropped {
                progress.last_drop = Some(Instant::now());
            }
            if may_suffice && progress.sparing_steps < SPARING_STEPS_MAX {
                progress.sparing_steps += 1;
                return Ok(());
            }
            progress.sparing_steps = 0;
        }
        let excess = self.needed_bytes(term)?;
        let bytes = if sweep.refused_at.is_some() { excess.max(STEP_BYTES_MIN) } else { excess };
        let times: Vec<Timestamp> = [self.grace_start()].into_iter().chain(sweep.refused_at).collect();
        let inodes = self.read(move |view| state::versions_to_drop(view, &times, bytes)).await?;
        if inodes.is_empty() {
            self.reclaim.lock().last_empty_step = Some(Instant::now());
            return Ok(());
        }
        info!("the cluster is nearly full: {} deleted or replaced files can no longer be restored", inodes.len());
        self.reclaim.lock().last_drop = Some(Instant::now());
        self.note_early_expiry(if excess == u64::MAX { SpaceShortage::Metadata } else { SpaceShortage::Cluster })
            .await?;
        self.proposer.propose_own(MetaOp::DropVersions(inodes)).await.map(drop)
    }

    /// Lets `status` say that versions are reclaimed. It precedes their drop, so that no change of the leader hides one.
    async fn note_early_expiry(&self, shortage: SpaceShortage) -> Result<(), MetaFault> {
        let note = MaintenanceOp::NoteEarlyExpiry(shortage);
        self.proposer.propose_own(FeatureOp::Maintenance(note).into()).await.map(drop)
    }

    /// The bytes to free. The maximum stands for all versions, whose records fill the disks of metadata.
    fn needed_bytes(&self, term: u64) -> Result<u64> {
        if self.consensus.is_disk_short() {
            return Ok(u64::MAX);
        }
        let excess = self.excess_bytes(term)?;
        Ok(if excess > 0 && self.has_old_copies()? { 0 } else { excess })
    }

    /// Whether the load of a node that takes shards includes the old copies of moved ones. They are deleted soon.
    fn has_old_copies(&self) -> Result<bool> {
        let nodes = state::nodes(&*self.state.view()?)?;
        let repairs = self.repairs.lock();
        Ok(nodes.iter().any(|node| node.state == NodeState::Up && repairs.has_old_copies(node.id, DELETION_TIME)))
    }

    /// Whether a version that ended before a time helps to free so many bytes.
    async fn has_versions(&self, before: Timestamp, bytes: u64) -> Result<bool> {
        let bytes = if bytes == u64::MAX { bytes } else { 1 };
        Ok(!self.read(move |view| state::next_versions(view, before, bytes)).await?.is_empty())
    }

    /// Whether no space can be freed here, because a restore is not confirmed.
    fn is_deletion_suspended(&self) -> Result<bool> {
        Ok(state::restored_backup(&*self.state.view()?)?.is_some())
    }

    /// Whether anything can be reclaimed for a write that found no space at `time`.
    async fn can_make_room(&self, time: Timestamp) -> Result<bool> {
        Ok(!state::snapshots_being_removed(&*self.state.view()?)?.is_empty()
            || !self.closed_orphans(time.minus(DROPPED_AGE / 2)..time).await?.is_empty()
            || self.has_versions(time, 1).await?)
    }

    /// Some inodes without a name that have content, are not open, and are due for collection in a range of time.
    async fn closed_orphans(&self, due: Range<Timestamp>) -> Result<Vec<InodeId>> {
        let mut inodes = self.read(move |view| state::orphans_with_data(view, due, VERSIONS_DROPPED_MAX)).await?;
        let open_files = self.open_files.lock();
        inodes.retain(|ino| !open_files.may_be_open(*ino));
        Ok(inodes)
    }

    /// Bytes that the storage nodes use above the limit. Garbage does not count, because it is deleted soon.
    fn excess_bytes(&self, term: u64) -> Result<u64> {
        self.bytes_above_limit(term, 0)
    }

    /// Whether the cluster would be above the limit without all earlier versions, too.
    pub(crate) fn is_nearly_full(&self, term: u64) -> Result<bool> {
        let (excess, view) = (self.excess_bytes(term)?, self.state.view()?);
        Ok(excess > 0 && {
            let profile = state::root_profile(&*view)?;
            excess / profile.shards() as u64 >= state::retained_bytes(&*view)? / u64::from(profile.data)
        })
    }

    /// Of the garbage, only `staying_bytes` count.
    fn bytes_above_limit(&self, term: u64, staying_bytes: u64) -> Result<u64> {
        let view = self.state.view()?;
        let nodes = self.lasting_nodes(term, &state::nodes(&*view)?)?;
        let (mut used, mut capacity) = (0, 0);
        for node in nodes.iter().filter(|node| node.capacity_bytes > 0) {
            used += u128::from(node.used_bytes);
            capacity += u128::from(node.capacity_bytes);
        }
        let limit = capacity * FULLNESS_MAX_PERCENT / 100
            + u128::from(state::garbage_bytes(&*view)?.saturating_sub(staying_bytes));
        Ok(u64::try_from(used.saturating_sub(limit)).unwrap_or(u64::MAX))
    }

    /// Notes that a write has found no space. Returns whether it should wait, because deleted data is reclaimed.
    pub(crate) async fn note_refused_write(&self, request: Allocate) -> Result<bool> {
        if self.is_deletion_suspended()? {
            return Ok(false);
        }
        let (now, time) = (Instant::now(), self.proposer.cluster_time());
        let garbage_bytes = state::garbage_bytes(&*self.state.view()?)?;
        let (began, last_deletion) = {
            let mut progress = self.reclaim.lock();
            // The next heartbeats take new garbage, also late in a shortage.
            if std::mem::replace(&mut progress.garbage_bytes, garbage_bytes) < garbage_bytes {
                progress.last_deletion = Some(now);
            }
            let shortage = progress.shortage.filter(|(_, last)| last.elapsed() < SHORTAGE_PAUSE);
            let began = shortage.map_or(now, |(first, _)| first);
            (progress.shortage, progress.refused) = (Some((began, now)), Some(request));
            (began, progress.last_deletion)
        };
        // Garbage that stays is on nodes that are down.
        let has_garbage = garbage_bytes > 0;
        let is_deleting = is_within(last_deletion, DELETION_TIME);
        let just_dropped = time.minus(DROPPED_AGE + STEP_EFFECT_MAX)..time.minus(DROPPED_AGE / 2);
        let is_collecting = !self.closed_orphans(just_dropped).await?.is_empty();
        if began.elapsed() < SHORTAGE_PAUSE && (has_garbage || is_deleting)
            || began.elapsed() < STEP_EFFECT_MAX && (is_collecting || self.has_old_copies()?)
        {
            return Ok(true);
        }
        self.reclaim.lock().refused_at = Some(time);
        // The time of the last drop is read last, because the leader may drop all versions while they are searched.
        let may_drop = is_deleting || is_collecting || self.can_make_room(time).await?;
        let progress = self.reclaim.lock();
        let is_sweeping = progress.sweep.as_ref().is_some_and(|sweep| sweep.has_dropped);
        Ok(may_drop || is_sweeping || is_within(progress.last_drop, STEP_EFFECT_MAX))
    }

    /// The times of the garbage that a node may delete: ordinary garbage, and then what backups have pinned and kept. There
    /// is no grace period while files or moves find no space.
    pub(crate) fn deletable_garbage(&self, term: u64, node: NodeId) -> Result<Vec<Range<Timestamp>>> {
        let (need, shortage) = {
            let progress = self.reclaim.lock();
            (progress.nodes.get(&node).copied(), progress.shortage)
        };
        let is_urgent = self.are_writes_refused() || need == Some(SpaceNeed::Now);
        let now = self.proposer.cluster_time();
        let before = match () {
            () if is_urgent => now.plus(BACKUP_HOLD),
            () if self.are_moves_tight() => now,
            () => self.grace_start(),
        };
        let ordinary = Timestamp { seconds: i64::MIN, nanos: 0 }..before;
        let Some(hold) = BackupHold::read(&*self.state.view()?)?.filter(|hold| hold.kept_bytes > 0) else {
            return Ok(Vec::from([ordinary]));
        };
        // Other garbage has had its time.
        let is_lasting =
            self.are_writes_refused() && shortage.is_some_and(|(first, last)| last >= first + DELETION_TIME);
        let may_reclaim = is_lasting || need.is_some() || self.is_backup_in_the_way(term, hold.kept_bytes)?;
        let kept = state::kept_before(if may_reclaim { before } else { before.min(hold.needed_from()) });
        Ok(vec![ordinary, state::pinned_before(before.min(hold.pinned_from(now))), kept])
    }

    /// Whether the data that backups keep fills the cluster above the limit. That reads all nodes, so heartbeats share a
    /// negative answer.
    fn is_backup_in_the_way(&self, term: u64, kept_bytes: u64) -> Result<bool> {
        if is_within(self.reclaim.lock().backup_fitted, STEP_INTERVAL) {
            return Ok(false);
        }
        let fits = self.bytes_above_limit(term, kept_bytes)? == 0;
        self.reclaim.lock().backup_fitted = fits.then(Instant::now);
        Ok(!fits)
    }

    /// Whether the last write that found no space, a moment ago, would still find none.
    pub(crate) fn does_write_wait(&self, term: u64) -> Result<bool> {
        let refused = self.reclaim.lock().refused.clone();
        let Some(refused) = refused.filter(|_| self.are_writes_refused()) else { return Ok(false) };
        let nodes = state::nodes(&*self.state.view()?)?;
        Ok(self.node_tracker.lock().for_term(term).is_full(&nodes, &refused))
    }

    /// Whether a write has found no space a moment ago.
    pub(crate) fn are_writes_refused(&self) -> bool {
        is_within(self.reclaim.lock().shortage.map(|(_, last)| last), SHORTAGE_PAUSE)
    }

    /// Whether a move was short of space a moment ago. Its data is briefly stored twice, which must displace no version.
    fn are_moves_tight(&self) -> bool {
        is_within(self.reclaim.lock().last_tight_move, SHORTAGE_PAUSE)
    }

    fn grace_start(&self) -> Timestamp {
        self.proposer.cluster_time().minus(self.settings.garbage_grace)
    }
}
