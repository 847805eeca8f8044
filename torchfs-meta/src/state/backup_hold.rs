//! Keeps the stripes that the latest backup names, from format level 11 on.
//!
//! Such a stripe becomes garbage as of a time that lies [`DROPPED_AGE`] ahead. So it waits behind all other garbage of its
//! nodes, until a later backup is complete or the space is needed.

use super::inode::counters;
use super::record::StripeRecord;
use super::tx::{Tx, TxResult};
use super::{EntryTimes, keys};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use torchfs_protocol::meta::maintenance::{BackupStep, LatestBackup};
use torchfs_protocol::meta::{DROPPED_AGE, Timestamp};
use torchfs_protocol::{Result, StripeId};

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupHold {
    /// Stripes with lower ids are kept.
    below: u64,
    /// The cluster time and the wall time at which the last attempt began, and the last complete backup.
    begun: (Timestamp, Timestamp),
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
}

/// The times of the kept garbage that was freed before a time.
pub(crate) fn kept_before(time: Timestamp) -> std::ops::Range<Timestamp> {
    Timestamp::default().plus(DROPPED_AGE)..time.plus(DROPPED_AGE)
}

pub(super) fn step(tx: &mut Tx<'_>, times: EntryTimes, step: BackupStep) -> TxResult<()> {
    let mut hold: BackupHold = tx.get(&keys::backup_hold())?.unwrap_or_default();
    match step {
        BackupStep::Begin => (hold.below, hold.begun) = (u64::MAX, (times.cluster, times.wall)),
        BackupStep::Seal => hold.below = counters(tx)?.next_stripe.0,
        BackupStep::Finish => hold.latest = Some(hold.begun),
    }
    tx.put(keys::backup_hold(), &hold)
}

/// The state of a backup was copied after its first step, and that backup is the latest.
pub(super) fn restore(tx: &mut Tx<'_>) -> TxResult<()> {
    let Some(hold) = tx.get::<BackupHold>(&keys::backup_hold())? else { return Ok(()) };
    tx.put(keys::backup_hold(), &BackupHold { below: counters(tx)?.next_stripe.0, latest: Some(hold.begun), ..hold })
}

/// Returns the time of a stripe that becomes garbage now, if a backup keeps it.
pub(super) fn keep(tx: &mut Tx<'_>, id: StripeId, bytes: u64) -> TxResult<Option<Timestamp>> {
    let Some(hold) = tx.get::<BackupHold>(&keys::backup_hold())?.filter(|hold| id.0 < hold.below) else {
        return Ok(None);
    };
    tx.put(keys::backup_hold(), &BackupHold { kept_bytes: hold.kept_bytes + bytes, ..hold })?;
    Ok(Some(kept_before(tx.now).end))
}

/// Notes that garbage has lost a shard of this size.
pub(super) fn note_deleted(tx: &mut Tx<'_>, record: &StripeRecord, bytes: u64) -> TxResult<()> {
    let Some(since) = record.garbage_since.filter(|since| *since >= kept_before(*since).start) else { return Ok(()) };
    let Some(mut hold) = tx.get::<BackupHold>(&keys::backup_hold())? else { return Ok(()) };
    let (stripe, shape) = (&record.stripe, record.stripe.shape);
    hold.kept_bytes = hold.kept_bytes.saturating_sub(bytes);
    if stripe.nodes.iter().flatten().count() + usize::from(shape.profile.parity) < shape.stored_shards().count() {
        hold.deleted_upto = hold.deleted_upto.max(Some(since.minus(DROPPED_AGE)));
    }
    tx.put(keys::backup_hold(), &hold)
}
