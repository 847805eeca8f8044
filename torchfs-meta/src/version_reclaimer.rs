//! Frees the space of deleted data when the cluster is full, so that no write fails because of it.
//!
//! A nearly full cluster drops earlier versions that ended before the grace period of garbage, those first whose
//! retention ends next. If a write finds no space, the grace period ends too: only files that are reported as open stay.

use crate::service::MetadataServer;
use crate::state;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::{
    BACKUP_HOLD, DROPPED_AGE, FORMAT_LEVEL_VERSIONS, MetaOp, Timestamp, VERSIONS_DROPPED_MAX,
};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::settings::UNLINKED_REPORT_DEADLINE;
use torchfs_protocol::{InodeId, Result};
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

fn is_within(time: Option<Instant>, duration: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < duration)
}

impl MetadataServer {
    /// Drops some deleted files if the cluster is nearly full. Without a refused write, this needs complete reports of
    /// open files.
    pub(crate) async fn reclaim_versions(&self, term: u64, knows_open_files: bool) -> Result<(), MetaFault> {
        let refused_at = {
            let mut progress = self.reclaim.lock();
            if is_within(progress.last_step, STEP_INTERVAL)
                || is_within(progress.last_drop, UNLINKED_REPORT_DEADLINE + DELETION_TIME)
            {
                return Ok(());
            }
            progress.last_step = Some(Instant::now());
            progress.refused_at.take()
        };
        if self.is_deletion_suspended()? {
            return Ok(());
        }
        let excess = if self.consensus.is_disk_short() { u64::MAX } else { self.excess_bytes(term)? };
        let inodes = match refused_at {
            // The write may have succeeded since, and what was deleted after it is not needed for it.
            Some(time) => self.droppable(time, excess.max(STEP_BYTES_MIN)).await?,
            None if excess > 0 && knows_open_files => {
                let before = self.grace_start();
                self.read(move |view| state::next_versions(view, before, excess)).await?
            }
            None => Vec::new(),
        };
        if !inodes.is_empty() {
            info!("the cluster is nearly full: {} deleted or replaced files can no longer be restored", inodes.len());
            self.reclaim.lock().last_drop = Some(Instant::now());
            self.proposer.propose_own(MetaOp::DropVersions(inodes)).await?;
        }
        Ok(())
    }

    /// Whether no space can be freed here: the format level is too low, or a restore is not confirmed.
    fn is_deletion_suspended(&self) -> Result<bool> {
        Ok(self.state.format_level() < FORMAT_LEVEL_VERSIONS || state::restored_backup(&*self.state.view()?)?.is_some())
    }

    /// The next inodes to drop for a write that found no space at `time`. These are inodes that cannot be restored
    /// anyway, else old versions, else recent ones. In a long shortage versions come first, because the others were too
    /// small.
    async fn droppable(&self, time: Timestamp, bytes: u64) -> Result<Vec<InodeId>> {
        let expired = self.closed_orphans(time.minus(DROPPED_AGE / 2)..time).await?;
        let began = self.reclaim.lock().shortage.map(|(first, _)| first);
        if !expired.is_empty() && is_within(began, STEP_EFFECT_MAX) {
            return Ok(expired);
        }
        for before in [self.grace_start(), time] {
            let versions = self.read(move |view| state::next_versions(view, before, bytes)).await?;
            if !versions.is_empty() {
                return Ok(versions);
            }
        }
        Ok(expired)
    }

    /// Some inodes without a name that have content, are not open, and are due for collection in a range of time.
    async fn closed_orphans(&self, due: Range<Timestamp>) -> Result<Vec<InodeId>> {
        let mut inodes = self.read(move |view| state::orphans_with_data(view, due, VERSIONS_DROPPED_MAX)).await?;
        let open_files = self.open_files.lock();
        inodes.retain(|ino| !open_files.may_be_open(*ino));
        Ok(inodes)
    }

    /// Bytes that the storage nodes use above the limit. Garbage does not count, because it is deleted soon.
    pub(crate) fn excess_bytes(&self, term: u64) -> Result<u64> {
        let view = self.state.view()?;
        let nodes = self.node_tracker.lock().for_term(term).candidates(&state::nodes(&*view)?, &[], usize::MAX);
        let (mut used, mut capacity) = (0, 0);
        for node in nodes.iter().filter(|node| node.capacity_bytes > 0) {
            used += u128::from(node.used_bytes);
            capacity += u128::from(node.capacity_bytes);
        }
        let limit = capacity * FULLNESS_MAX_PERCENT / 100 + u128::from(state::garbage_bytes(&*view)?);
        Ok(u64::try_from(used.saturating_sub(limit)).unwrap_or(u64::MAX))
    }

    /// Notes that a write has found no space. Returns whether it should wait, because deleted data gives way.
    pub(crate) async fn note_refused_write(&self) -> Result<bool> {
        if self.is_deletion_suspended()? {
            return Ok(false);
        }
        let (now, time) = (Instant::now(), self.proposer.cluster_time());
        let (began, last_deletion) = {
            let mut progress = self.reclaim.lock();
            let shortage = progress.shortage.filter(|(_, last)| last.elapsed() < SHORTAGE_PAUSE);
            let began = shortage.map_or(now, |(first, _)| first);
            progress.shortage = Some((began, now));
            (began, progress.last_deletion)
        };
        // Garbage that stays is on nodes that are down.
        let has_garbage = state::garbage_bytes(&*self.state.view()?)? > 0;
        let is_deleting = is_within(last_deletion, DELETION_TIME);
        let just_dropped = time.minus(DROPPED_AGE + STEP_EFFECT_MAX)..time.minus(DROPPED_AGE / 2);
        if began.elapsed() < SHORTAGE_PAUSE && (has_garbage || is_deleting)
            || !self.closed_orphans(just_dropped).await?.is_empty()
        {
            return Ok(true);
        }
        self.reclaim.lock().refused_at = Some(time);
        // The time of the last drop is read last, because the leader may drop all versions while they are searched.
        let may_drop = is_deleting || !self.droppable(time, 1).await?.is_empty();
        Ok(may_drop || is_within(self.reclaim.lock().last_drop, STEP_EFFECT_MAX))
    }

    /// Storage nodes delete the garbage from before this time: all of it while writes find no space.
    pub(crate) fn garbage_before(&self) -> Timestamp {
        match self.are_writes_refused() {
            true => self.proposer.cluster_time().plus(BACKUP_HOLD),
            false => self.grace_start(),
        }
    }

    /// Whether a write has found no space a moment ago.
    pub(crate) fn are_writes_refused(&self) -> bool {
        is_within(self.reclaim.lock().shortage.map(|(_, last)| last), SHORTAGE_PAUSE)
    }

    fn grace_start(&self) -> Timestamp {
        self.proposer.cluster_time().minus(self.settings.garbage_grace)
    }
}
