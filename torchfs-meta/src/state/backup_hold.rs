//! Keeps the stripes that the latest backup names, from format level 11 on.
//!
//! Such a stripe becomes garbage as of a time that lies [`DROPPED_AGE`] ahead. So it waits behind all other garbage of its
//! nodes, until a later backup is complete or the space is needed.
//!
//! From level 12 on, a stripe is *pinned* if files have moved out of it since the backup. The backup needs it for files that
//! still exist, so only a later backup releases it. Its time lies twice as far ahead.

use super::inode::counters;
use super::levels::FORMAT_LEVEL_0_6;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult};
use super::{EntryTimes, keys};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use torchfs_protocol::meta::maintenance::{BackupStep, LatestBackup};
use torchfs_protocol::meta::{BACKUP_HOLD, DROPPED_AGE, Redundancy, StripeCondition, Timestamp};
use torchfs_protocol::{InodeId, NodeId, Result, StripeId};

/// The garbage shards that one scan reads.
const PAGE: usize = 1024;

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupHold {
    /// Stripes with lower ids are kept.
    below: u64,
    /// The cluster time and the wall time at which the last attempt began, and the last complete backup.
    pub begun: (Timestamp, Timestamp),
    latest: Option<(Timestamp, Timestamp)>,
    pub kept_bytes: u64,
    /// The latest cluster time at which a stripe was freed that is deleted by now.
    deleted_upto: Option<Timestamp>,
}

impl BackupHold {
    pub(crate) fn read(view: &dyn KvRead) -> Result<Option<Self>> {
        Ok(Tx::new(view).get(&keys::backup_hold())?)
    }

    pub(crate) fn latest(&self, wall: Timestamp) -> Option<LatestBackup> {
        self.latest.map(|(began, created)| LatestBackup {
            age_seconds: wall.since(created).as_secs(),
            kept_bytes: self.kept_bytes,
            has_lost_data: self.deleted_upto >= Some(began),
        })
    }

    /// No complete backup names a stripe that was freed before this time.
    pub(crate) fn needed_from(&self) -> Timestamp {
        self.latest.unwrap_or(self.begun).0
    }

    /// The same for pinned stripes. A first attempt that was never confirmed pins nothing in the end.
    pub(crate) fn pinned_from(&self, now: Timestamp) -> Timestamp {
        let is_given_up = self.latest.is_none() && now.since(self.needed_from()) > BACKUP_HOLD;
        if is_given_up { now } else { self.needed_from() }
    }
}

/// The times of the kept garbage that was freed before a time.
pub(crate) fn kept_before(time: Timestamp) -> std::ops::Range<Timestamp> {
    Timestamp::default().plus(DROPPED_AGE)..time.plus(DROPPED_AGE)
}

/// The same for pinned garbage.
pub(crate) fn pinned_before(time: Timestamp) -> std::ops::Range<Timestamp> {
    Timestamp::default().plus(2 * DROPPED_AGE)..time.plus(2 * DROPPED_AGE)
}

/// Whether a node has a shard of a pinned stripe that cannot be read from the nodes that `stays` names.
pub(crate) fn does_backup_need(
    view: &dyn KvRead,
    node: NodeId,
    now: Timestamp,
    stays: impl Fn(NodeId) -> bool,
) -> Result<bool> {
    let Some(hold) = BackupHold::read(view)? else { return Ok(false) };
    let tx = Tx::new(view);
    let first = keys::garbage_before(node, pinned_before(hold.pinned_from(now)).end);
    for entry in tx.entries(&first, &keys::end_of(&keys::garbage_of(node)), PAGE) {
        let (key, _) = entry?;
        // The last byte is the index of the shard.
        let id = StripeId(keys::last_number(&key[..key.len() - 1]).unwrap_or_default());
        let Some(record) = tx.get::<StripeRecord>(&keys::stripe(id))? else { continue };
        if Redundancy::of(&record.stripe, |index| record.bad & 1 << index == 0, &stays).condition
            > StripeCondition::Degraded
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Stripes with lower ids may be in a backup.
pub(super) fn boundary(tx: &Tx<'_>) -> TxResult<StripeId> {
    Ok(StripeId(tx.get::<BackupHold>(&keys::backup_hold())?.map_or(0, |hold| hold.below)))
}

/// Whether an inode is old enough to be in a backup.
pub(super) fn may_have(tx: &Tx<'_>, ino: InodeId) -> TxResult<bool> {
    Ok(tx.get::<u64>(&keys::backup_inodes())?.is_none_or(|below| ino.0 < below))
}

pub(super) fn step(tx: &mut Tx<'_>, times: EntryTimes, step: BackupStep) -> TxResult<()> {
    let mut hold: BackupHold = tx.get(&keys::backup_hold())?.unwrap_or_default();
    match step {
        BackupStep::Begin => {
            hold.below = u64::MAX;
            hold.begun = (times.cluster, times.wall);
            tx.delete_if_present(keys::backup_inodes())?;
        }
        BackupStep::Seal => {
            let counters = counters(tx)?;
            hold.below = counters.next_stripe.0;
            if tx.format_level()? >= FORMAT_LEVEL_0_6 {
                tx.put(keys::backup_inodes(), &counters.next_inode)?;
            }
        }
        BackupStep::Finish => hold.latest = Some(hold.begun),
        BackupStep::Confirm(cluster, wall) => hold.latest = hold.latest.max(Some((cluster, wall))),
    }
    tx.put(keys::backup_hold(), &hold)
}

/// The state of a backup was copied after its first step, and that backup is the latest.
pub(super) fn restore(tx: &mut Tx<'_>) -> TxResult<()> {
    let Some(hold) = tx.get::<BackupHold>(&keys::backup_hold())? else { return Ok(()) };
    tx.put(keys::backup_hold(), &BackupHold { below: counters(tx)?.next_stripe.0, latest: Some(hold.begun), ..hold })
}

/// Returns the time of a stripe that becomes garbage now, if a backup keeps it. A file has last moved out of it at `moved_at`.
pub(super) fn keep(
    tx: &mut Tx<'_>,
    id: StripeId,
    bytes: u64,
    moved_at: Option<Timestamp>,
) -> TxResult<Option<Timestamp>> {
    let Some(hold) = tx.get::<BackupHold>(&keys::backup_hold())?.filter(|hold| id.0 < hold.below) else {
        return Ok(None);
    };
    tx.put(keys::backup_hold(), &BackupHold { kept_bytes: hold.kept_bytes + bytes, ..hold })?;
    let is_pinned = moved_at >= Some(hold.needed_from());
    Ok(Some(if is_pinned { pinned_before(tx.now).end } else { kept_before(tx.now).end }))
}

/// Notes that garbage has lost a shard of this size.
pub(super) fn note_deleted(tx: &mut Tx<'_>, record: &StripeRecord, bytes: u64) -> TxResult<()> {
    let Some(since) = record.garbage_since.filter(|since| *since >= kept_before(*since).start) else { return Ok(()) };
    let Some(mut hold) = tx.get::<BackupHold>(&keys::backup_hold())? else { return Ok(()) };
    let (stripe, shape) = (&record.stripe, record.stripe.shape);
    hold.kept_bytes = hold.kept_bytes.saturating_sub(bytes);
    // Nothing repairs a pinned stripe, so its first loss already asks for a new backup.
    let is_pinned = since >= pinned_before(since).start;
    let spare = if is_pinned { 0 } else { usize::from(shape.profile.parity) };
    if stripe.nodes.iter().flatten().count() + spare < shape.stored_shards().count() {
        let lead = if is_pinned { 2 * DROPPED_AGE } else { DROPPED_AGE };
        hold.deleted_upto = hold.deleted_upto.max(Some(since.minus(lead)));
    }
    tx.put(keys::backup_hold(), &hold)
}
