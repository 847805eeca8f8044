//! Drops what nobody can restore, above all removed snapshots, before a step drops earlier versions.
//!
//! A sweep has no pauses, because most files of a snapshot free nothing. It ends when they are collected.

use crate::reclaim_progress::Sweep;
use crate::service::MetadataServer;
use crate::state::{self, UnrestorableInode};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::meta::{DROPPED_AGE, MetaOp};
use torchfs_protocol::rpc::MetaFault;

/// A sweep works for this long at a time. Then the leader does its other tasks.
const TURN_TIME: Duration = Duration::from_millis(100);

/// A sweep ends after this time in any case. Writers wait for two minutes.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(45);

/// A sweep also waits for the collection of what others have dropped this long before.
const DROPPED_RECENTLY: Duration = Duration::from_secs(10);

impl MetadataServer {
    /// Goes on with a sweep. Returns whether it has ended.
    pub(super) async fn advance_sweep(&self, sweep: &mut Sweep) -> Result<bool, MetaFault> {
        let turn_began = Instant::now();
        while sweep.ended.is_none() && turn_began.elapsed() < TURN_TIME {
            if sweep.cursor.is_none() {
                // Only a pass that begins after the removals finds all their files.
                let pending = state::snapshots_being_removed(&*self.state.view()?)?;
                sweep.removals.retain(|number| pending.contains(number));
                sweep.pass_began = self.proposer.cluster_time();
            }
            let first = || state::orphans_key(sweep.began_at.minus(DROPPED_AGE / 2));
            let (after, before) = (sweep.cursor.take().unwrap_or_else(first), sweep.pass_began);
            let (found, cursor) = self.read(move |view| state::unrestorable_inodes(view, &after, before)).await?;
            self.drop_unrestorable(sweep, found).await?;
            sweep.cursor = cursor;
            if sweep.cursor.is_none() {
                sweep.ended = sweep.removals.is_empty().then(|| self.proposer.cluster_time());
                break;
            }
        }
        if sweep.began.elapsed() >= SWEEP_TIME_MAX {
            return Ok(true);
        }
        let Some(ended) = sweep.ended else { return Ok(false) };
        let dropped = sweep.began_at.minus(DROPPED_AGE + DROPPED_RECENTLY)..ended.minus(DROPPED_AGE);
        let is_collected = self.closed_orphans(dropped).await?.is_empty();
        sweep.has_dropped |= !is_collected;
        Ok(is_collected)
    }

    async fn drop_unrestorable(&self, sweep: &mut Sweep, mut found: Vec<UnrestorableInode>) -> Result<(), MetaFault> {
        // The write may have succeeded since, and what was deleted after it is not needed for it.
        found.retain(|inode| inode.is_frozen || sweep.refused_at.is_some_and(|time| inode.since < time));
        {
            let open_files = self.open_files.lock();
            found.retain(|inode| !open_files.may_be_open(inode.ino));
        }
        if found.is_empty() {
            return Ok(());
        }
        sweep.has_dropped = true;
        sweep.has_dropped_snapshots |= found.iter().any(|inode| inode.is_frozen);
        let inodes = found.into_iter().map(|inode| inode.ino).collect();
        self.proposer.propose_own(MetaOp::DropVersions(inodes)).await.map(drop)
    }
}
