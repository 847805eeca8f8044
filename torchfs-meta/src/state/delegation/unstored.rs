//! Closed files that only a client has: the delegations of a tree that may hold some, and those that were lost.
//!
//! The rule: a snapshot waits for the delegations in its source, and fails if one of them ends without its changes.

use super::{DelegationRecord, DelegationTable, HOLDERS_MAX, end, give_back, owners, put_own, recall, table};
use crate::kv::KvRead;
use crate::state::levels::FORMAT_LEVEL_0_4;
use crate::state::tx::{Tx, TxResult, fail};
use crate::state::{EntryTimes, inode, keys, quota};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use torchfs_protocol::meta::{DELEGATION_PARTS_MAX, DelegationId, Timestamp};
use torchfs_protocol::share::ShareOwner;
use torchfs_protocol::{ClientId, ErrorKind, InodeId, Result};

/// Holders of appends leave the other places to write-back.
const APPEND_HOLDERS_MAX: usize = HOLDERS_MAX / 2;

/// Lost delegations that are remembered. All holders may be revoked at once.
const LOST_MAX: usize = 2 * HOLDERS_MAX;

/// The directories in which each client has appends. Unlike delegated ones, they keep no other client out.
type HeldAppends = BTreeMap<ClientId, BTreeSet<InodeId>>;

/// A delegation that has ended without its changes.
#[derive(Debug, Serialize, Deserialize)]
struct LostDelegation {
    ended: Timestamp,
    owner: ShareOwner,
    /// Its directories include those with appends.
    record: DelegationRecord,
}

pub(super) fn held_appends(tx: &Tx<'_>) -> TxResult<HeldAppends> {
    Ok(tx.get(&keys::held_appends())?.unwrap_or_default())
}

/// The clients whose delegation stands for appends.
pub(crate) fn holders_of_appends(view: &dyn KvRead) -> Result<BTreeSet<ClientId>> {
    Ok(held_appends(&Tx::new(view))?.into_keys().collect())
}

/// See [`FeatureOp::HoldAppends`](torchfs_protocol::meta::FeatureOp::HoldAppends).
pub(in crate::state) fn hold_appends(tx: &mut Tx<'_>, id: DelegationId, directory: InodeId) -> TxResult<()> {
    inode::changeable_directory(tx, directory)?;
    let Some(client) = tx.client else { return fail(ErrorKind::InvalidInput, "only a client can hold appends") };
    // The return of the previous delegation may have been lost.
    if let Some(number) = id.number.checked_sub(1) {
        give_back(tx, DelegationId { number, ..id })?;
    }
    let (delegations, mut appends) = (table(tx)?, held_appends(tx)?);
    if delegations.iter().any(|(holder, record)| match *holder == client {
        true => record.id != id,
        false => record.id.notice == id.notice,
    }) {
        return fail(ErrorKind::Stale, "a later delegation exists");
    }
    let new = || DelegationRecord { id, directories: BTreeSet::new(), reservations: Vec::new() };
    put_own(tx, delegations.get(&client).cloned().unwrap_or_else(new))?;
    let is_new = !appends.contains_key(&client);
    let directories = appends.entry(client).or_default();
    directories.insert(directory);
    if directories.len() > DELEGATION_PARTS_MAX || is_new && !owners(tx)?.fits(APPEND_HOLDERS_MAX, &appends, |_| 1) {
        return fail(ErrorKind::Conflict, "too many appends are held");
    }
    tx.put(keys::held_appends(), &appends)
}

pub(super) fn forget_appends(tx: &mut Tx<'_>, ended: &DelegationTable) -> TxResult<()> {
    let mut appends = held_appends(tx)?;
    let before = appends.len();
    appends.retain(|client, _| !ended.contains_key(client));
    match appends.len() {
        same if same == before => {}
        0 => tx.delete(keys::held_appends()),
        _ => tx.put(keys::held_appends(), &appends)?,
    }
    Ok(())
}

/// All delegations, each with the directories of its appends.
fn with_appends(tx: &Tx<'_>) -> TxResult<DelegationTable> {
    let mut table = table(tx)?;
    for (client, directories) in held_appends(tx)? {
        table.entry(client).and_modify(|record| record.directories.extend(directories));
    }
    Ok(table)
}

/// Whether a delegation permits changes in a tree.
fn reaches_into(tx: &Tx<'_>, record: &DelegationRecord, tree: InodeId) -> TxResult<bool> {
    let mut above = BTreeSet::new();
    for &directory in &record.directories {
        above.extend(quota::upwards(tx, directory, &above)?);
    }
    Ok(above.contains(&tree) || record.has_reserved(tree))
}

/// The delegations whose changes a snapshot of `tree` needs, and whose holders rely on its settings.
pub(in crate::state) fn in_tree(tx: &Tx<'_>, tree: InodeId) -> TxResult<Vec<DelegationId>> {
    let mut needed = Vec::new();
    for record in with_appends(tx)?.into_values() {
        needed.extend(reaches_into(tx, &record, tree)?.then_some(record.id));
    }
    Ok(needed)
}

pub(in crate::state) fn recall_in_tree(tx: &mut Tx<'_>, tree: InodeId) -> TxResult<()> {
    // Entries below format level 10 have recalled all, and their replay must reach the same state.
    let recalled = match tx.format_level()? >= FORMAT_LEVEL_0_4 {
        true => in_tree(tx, tree)?,
        false => table(tx)?.into_values().map(|record| record.id).collect(),
    };
    recalled.into_iter().try_for_each(|id| recall(tx, id))
}

/// Ends a delegation whose holder does not return it.
pub(in crate::state) fn revoke(tx: &mut Tx<'_>, times: EntryTimes, id: DelegationId) -> TxResult<()> {
    end_as_lost(tx, times, |_, other| other == id)
}

/// See [`FeatureOp::AbandonDelegation`](torchfs_protocol::meta::FeatureOp::AbandonDelegation).
pub(in crate::state) fn abandon(tx: &mut Tx<'_>, times: EntryTimes, id: DelegationId) -> TxResult<()> {
    let sender = tx.client;
    end_as_lost(tx, times, |client, own| Some(client) == sender && own.number <= id.number)
}

fn end_as_lost(tx: &mut Tx<'_>, times: EntryTimes, is_chosen: impl Fn(ClientId, DelegationId) -> bool) -> TxResult<()> {
    let chosen = with_appends(tx)?.into_iter().find(|(client, record)| is_chosen(*client, record.id));
    if let Some((client, record)) = chosen
        && tx.format_level()? >= FORMAT_LEVEL_0_4
    {
        let mut all = lost(tx)?;
        all.push_back(LostDelegation { ended: times.wall, owner: owners(tx)?.of(&client), record });
        if all.len() > LOST_MAX {
            forget_one(&mut all);
        }
        tx.put(keys::lost_delegations(), &all)?;
    }
    end(tx, is_chosen)
}

/// Forgets the oldest one of the owner that has most, so that no token hides the losses of another.
fn forget_one(all: &mut VecDeque<LostDelegation>) {
    let count = |owner| all.iter().filter(|lost| lost.owner == owner).count();
    let chosen = (0..all.len()).rev().max_by_key(|&at| count(all[at].owner));
    all.remove(chosen.unwrap_or(0));
}

fn lost(tx: &Tx<'_>) -> TxResult<VecDeque<LostDelegation>> {
    Ok(tx.get(&keys::lost_delegations())?.unwrap_or_default())
}

/// A directory in `source` whose changes may have been lost with a delegation since a time.
pub(in crate::state) fn lost_since(tx: &Tx<'_>, source: InodeId, since: Timestamp) -> TxResult<Option<InodeId>> {
    for LostDelegation { record, .. } in lost(tx)?.into_iter().filter(|lost| lost.ended >= since) {
        for &directory in &record.directories {
            if quota::upwards(tx, directory, &BTreeSet::new())?.contains(&source) {
                return Ok(Some(directory));
            }
        }
        if record.has_reserved(source) {
            return Ok(Some(source));
        }
    }
    Ok(None)
}
