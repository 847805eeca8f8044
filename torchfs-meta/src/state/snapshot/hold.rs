//! The running builds, and the stripes that are held for them.
//!
//! A build copies an earlier state, so it may name the stripes that have lost their last live byte since its start. A
//! stripe is held until all builds that ran at that moment have ended. Later builds do not keep it.

use super::STEP_RECORDS;
use crate::state::keys::{self, TreeTable};
use crate::state::levels::FORMAT_LEVEL_0_4;
use crate::state::record::StripeHold;
use crate::state::tx::{Tx, TxResult, decode};
use crate::state::{frozen, inode, stripe};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use torchfs_protocol::{InodeId, StripeId};

/// A build that has started at format level 10 or later.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct RunningBuild {
    /// See [`StripeHold::Shared`].
    pub epoch: u64,
    /// Its newest frozen inode, which the next step may continue.
    pub last_copy: Option<InodeId>,
}

/// By the numbers of their snapshots.
pub(super) type RunningBuilds = BTreeMap<u64, RunningBuild>;

pub(super) fn running(tx: &Tx<'_>) -> TxResult<RunningBuilds> {
    Ok(tx.get(&TreeTable::RunningBuilds.start())?.unwrap_or_default())
}

pub(super) fn put_running(tx: &mut Tx<'_>, builds: &RunningBuilds) -> TxResult<()> {
    if builds.is_empty() {
        tx.delete(TreeTable::RunningBuilds.start());
        return Ok(());
    }
    tx.put(TreeTable::RunningBuilds.start(), builds)
}

/// The build that keeps all held stripes.
pub(super) fn oldest(builds: &RunningBuilds) -> Option<(u64, u64)> {
    builds.iter().map(|(number, build)| (*number, build.epoch)).min_by_key(|(_, epoch)| *epoch)
}

impl StripeHold {
    /// The stripe with which a release continues.
    pub(super) fn releasing(self) -> Option<StripeId> {
        match self {
            StripeHold::Off | StripeHold::On => None,
            StripeHold::Releasing(from) => Some(from),
            StripeHold::Shared { releasing, .. } => releasing,
        }
    }

    fn with_releasing(self, releasing: Option<StripeId>) -> StripeHold {
        match self {
            StripeHold::Shared { epoch, .. } => StripeHold::Shared { epoch, releasing },
            _ => releasing.map_or(StripeHold::Off, StripeHold::Releasing),
        }
    }
}

pub(super) fn begin(tx: &mut Tx<'_>, number: u64) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_0_4 {
        return frozen::edit_summary(tx, |summary| summary.hold = StripeHold::On);
    }
    let (epoch, mut builds) = (inode::new_id(tx)?.0, running(tx)?);
    builds.insert(number, RunningBuild { epoch, last_copy: None });
    put_running(tx, &builds)?;
    frozen::edit_summary(tx, |summary| summary.hold = StripeHold::Shared { epoch, releasing: summary.hold.releasing() })
}

pub(super) fn end(tx: &mut Tx<'_>, number: u64) -> TxResult<()> {
    let mut builds = running(tx)?;
    let was_oldest = oldest(&builds).is_some_and(|(oldest, _)| oldest == number);
    builds.remove(&number);
    put_running(tx, &builds)?;
    frozen::edit_summary(tx, |summary| {
        if builds.is_empty() {
            summary.hold = StripeHold::Releasing(StripeId(0));
        } else if was_oldest {
            summary.hold = summary.hold.with_releasing(Some(StripeId(0)));
        }
    })
}

/// At most `limit` held stripes from one on, each with whether a running build needs it.
pub(super) fn held(tx: &Tx<'_>, from: StripeId, limit: usize) -> TxResult<Vec<(StripeId, bool)>> {
    let oldest = oldest(&running(tx)?);
    let records = tx.scan(&TreeTable::HeldStripes.key(from.0), &TreeTable::HeldStripes.end(), limit)?;
    let entry = |(key, bytes): &(Vec<u8>, Vec<u8>)| {
        // A record from an earlier level has only its format byte.
        let epoch: u64 = if bytes.len() > 1 { decode(key, bytes)? } else { 0 };
        Ok((StripeId(keys::last_number(key).unwrap_or_default()), oldest.is_some_and(|(_, oldest)| oldest <= epoch)))
    };
    records.iter().map(entry).collect()
}

/// Releases a part of the stripes that no running build needs.
pub(super) fn release(tx: &mut Tx<'_>, from: StripeId) -> TxResult<()> {
    let mut held = held(tx, from, STEP_RECORDS + 1)?.into_iter();
    for (id, _) in held.by_ref().take(STEP_RECORDS).filter(|(_, is_needed)| !is_needed) {
        stripe::release(tx, id)?;
    }
    frozen::edit_summary(tx, |summary| summary.hold = summary.hold.with_releasing(held.next().map(|(id, _)| id)))
}
