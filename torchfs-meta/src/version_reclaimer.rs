//! Frees the space of deleted data when the cluster is full, so that no write fails because of it.
//!
//! A nearly full cluster drops earlier versions that ended before the grace period of garbage, those first whose
//! retention ends next. If a write finds no space, the grace period ends too: only files that are reported as open stay.

use crate::kv::KvRead;
use crate::service::MetadataServer;
use crate::state;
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
            if self.state.format_level() < FORMAT_LEVEL_VERSIONS
                || is_within(progress.last_step, STEP_INTERVAL)
                || is_within(progress.last_drop, UNLINKED_REPORT_DEADLINE + DELETION_TIME)
            {
                return Ok(());
            }
            progress.last_step = Some(Instant::now());
            progress.refused_at.take()
        };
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

    /// The next inodes to drop for a write that found no space at `time`. These are inodes that cannot be restored
    /// anyway, else old versions, else recent ones.
    async fn droppable(&self, time: Timestamp, bytes: u64) -> Result<Vec<InodeId>> {
        let (dropped_before, grace_start) = (self.proposer.cluster_time().minus(DROPPED_AGE / 2), self.grace_start());
        let expired =
            move |view: &dyn KvRead| state::orphans_with_data(view, dropped_before..time, VERSIONS_DROPPED_MAX);
        let mut inodes = self.read(expired).await?;
        inodes.retain(|ino| !self.open_files().may_be_open(*ino));
        for before in [grace_start, time] {
            if inodes.is_empty() {
                inodes = self.read(move |view| state::next_versions(view, before, bytes)).await?;
            }
        }
        Ok(inodes)
    }

    /// Bytes that the storage nodes use above the limit. Garbage does not count, because it is deleted soon.
    fn excess_bytes(&self, term: u64) -> Result<u64> {
        let view = self.state.view()?;
        let nodes = self.node_tracker().for_term(term).candidates(&state::nodes(&*view)?, &[], usize::MAX);
        let (mut used, mut capacity) = (0, 0);
        for node in nodes {
            used += u128::from(node.used_bytes);
            capacity += u128::from(node.capacity_bytes);
        }
        let limit = capacity * FULLNESS_MAX_PERCENT / 100 + u128::from(state::garbage_bytes(&*view)?);
        Ok(u64::try_from(used.saturating_sub(limit)).unwrap_or(u64::MAX))
    }

    /// Notes that a write has found no space. Returns whether it should wait, because deleted data gives way.
    pub(crate) async fn note_refused_write(&self) -> Result<bool> {
        if self.state.format_level() < FORMAT_LEVEL_VERSIONS {
            return Ok(false);
        }
        let (now, time) = (Instant::now(), self.proposer.cluster_time());
        let (began, last_drop) = {
            let mut progress = self.reclaim.lock();
            let shortage = progress.shortage.filter(|(_, last)| last.elapsed() < DELETION_TIME);
            let began = shortage.map_or(now, |(first, _)| first);
            (progress.refused_at, progress.shortage) = (Some(time), Some((began, now)));
            (began, progress.last_drop)
        };
        // Garbage that stays longer is on nodes that are down.
        let frees_garbage = began.elapsed() < DELETION_TIME && state::garbage_bytes(&*self.state.view()?)? > 0;
        Ok(frees_garbage || is_within(last_drop, STEP_EFFECT_MAX) || !self.droppable(time, 1).await?.is_empty())
    }

    /// Storage nodes delete the garbage from before this time: all of it while writes find no space.
    pub(crate) fn garbage_before(&self) -> Timestamp {
        let last_refusal = self.reclaim.lock().shortage.map(|(_, last)| last);
        match is_within(last_refusal, DELETION_TIME) {
            true => self.proposer.cluster_time().plus(BACKUP_HOLD),
            false => self.grace_start(),
        }
    }

    fn grace_start(&self) -> Timestamp {
        self.proposer.cluster_time().minus(self.settings.garbage_grace)
    }
}
