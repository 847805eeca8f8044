//! Delegations: which client alone may use the names in a directory, and which inode numbers it may give.
//!
//! One record has all delegations, so a request that meets none costs one read. A directory with a reserved number is
//! delegated without an entry.

mod unstored;

pub(crate) use unstored::holders_of_appends;
pub(super) use unstored::{abandon, hold_appends, in_tree, lost_since, recall_in_tree, revoke};

use super::directory_setting::WRITE_BACK;
use super::entry_owners::EntryOwners;
use super::inode::{self, edit_counters};
use super::record::InodeBody;
use super::scope_cache::Right;
use super::tx::{BlockingDelegation, Tx, TxResult, fail};
use super::{EntryTimes, ancestry, keys, quota, scope};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{
    Attr, ChangedObject, DELEGATED_DEPTH_MAX, DELEGATION_PARTS_MAX, DeferredOp, DelegationId, MetaOp, MetaRequest,
    RESERVED_INODES, Timestamp, WriteBackSetting,
};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, ErrorKind, InodeId, Result};

/// The limit of holders, of which tokens have shares. Their reservations stay below the rate of numbers that a new leader skips.
const HOLDERS_MAX: usize = 128;
/// The same for the directories and reservations of all holders. Each request for names reads all of them.
const PARTS_MAX: usize = 2048;

/// What one client holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct DelegationRecord {
    id: DelegationId,
    directories: BTreeSet<InodeId>,
    /// The first number of each reservation.
    reservations: Vec<u64>,
}

type DelegationTable = BTreeMap<ClientId, DelegationRecord>;

impl DelegationRecord {
    pub fn has_reserved(&self, ino: InodeId) -> bool {
        self.reservations.iter().any(|&first| (first..first + RESERVED_INODES).contains(&ino.0))
    }

    pub fn holds(&self, ino: InodeId) -> bool {
        self.directories.contains(&ino) || self.has_reserved(ino)
    }

    fn parts(&self) -> usize {
        self.directories.len() + self.reservations.len()
    }
}

fn table(tx: &Tx<'_>) -> TxResult<DelegationTable> {
    Ok(tx.get(&keys::delegations())?.unwrap_or_default())
}

fn put_table(tx: &mut Tx<'_>, table: &DelegationTable) -> TxResult<()> {
    if table.is_empty() {
        tx.delete(keys::delegations());
        return Ok(());
    }
    tx.put(keys::delegations(), table)
}

fn owners(tx: &Tx<'_>) -> TxResult<EntryOwners<ClientId>> {
    EntryOwners::read(tx, &keys::delegations())
}

fn of_others(tx: &Tx<'_>) -> TxResult<DelegationTable> {
    let mut table = table(tx)?;
    table.retain(|client, _| Some(*client) != tx.client);
    Ok(table)
}

fn holder_of(table: &DelegationTable, ino: InodeId) -> Option<BlockingDelegation> {
    table.values().find(|record| record.holds(ino)).map(|record| BlockingDelegation { id: record.id, ino })
}

/// Refuses a query for the names in a directory that another client holds, and notes the delegation.
pub(super) fn check_names(tx: &Tx<'_>, directory: InodeId) -> TxResult<()> {
    let Some(blocking) = holder_of(&of_others(tx)?, directory) else { return Ok(()) };
    tx.blocking.set(Some(blocking));
    Err(blocking.error().into())
}

/// The delegation of another client that has an inode which the request names, or to which one of its names leads.
pub(super) fn blocking(tx: &Tx<'_>, request: &MetaRequest) -> TxResult<Option<BlockingDelegation>> {
    let others = of_others(tx)?;
    // A sequence changes only its sender's names. If it waited, two holders could wait for each other.
    let is_sequence = matches!(request.ops().first().and_then(MetaOp::deferred), Some(DeferredOp::Sequence { .. }));
    if others.is_empty() || is_sequence {
        return Ok(None);
    }
    for touched in request.touches() {
        let ino = match touched {
            ChangedObject::Inode(ino) => Some(ino),
            ChangedObject::Name(parent, name) => inode::entry(tx, (parent, &name))?.map(|entry| entry.ino),
        };
        // A request outside of its scope is refused anyway. The error of a wait would name the holder.
        if let Some(blocking) = ino.and_then(|ino| holder_of(&others, ino))
            && scope::permits(tx, blocking.ino, Right::Pass)?
        {
            return Ok(Some(blocking));
        }
    }
    Ok(None)
}

/// The delegation that a request of `client` must wait for.
pub(crate) fn blocking_delegation(
    view: &dyn KvRead,
    token: Option<TokenId>,
    client: ClientId,
    request: &MetaRequest,
) -> Result<Option<BlockingDelegation>> {
    let mut tx = Tx::new(view);
    tx.client = Some(client);
    scope::enter(&mut tx, token)?;
    Ok(blocking(&tx, request)?)
}

/// All delegations with their holders, and whether they are recalled.
pub(crate) fn delegations(view: &dyn KvRead) -> Result<Vec<(ClientId, DelegationId, bool)>> {
    let tx = Tx::new(view);
    table(&tx)?.into_iter().map(|(client, record)| Ok((client, record.id, is_recalled(&tx, record.id)?))).collect()
}

/// The erasure codes of the directories that a client holds.
pub(crate) fn delegated_profiles(view: &dyn KvRead, client: ClientId) -> Result<Vec<Profile>> {
    let tx = Tx::new(view);
    let directories = table(&tx)?.remove(&client).map(|record| record.directories).unwrap_or_default();
    let profile = |ino| match inode::find(&tx, ino)?.filter(|inode| inode.nlink > 0) {
        Some(inode) => Ok(Some(ancestry::ancestry(&tx, ino, &inode)?.profile)),
        None => TxResult::Ok(None),
    };
    Ok(directories.into_iter().filter_map(|ino| profile(ino).transpose()).collect::<TxResult<_>>()?)
}

/// Those of `candidates` that a client holds by their number, and all directories that are listed in a delegation.
pub(super) fn directories(tx: &Tx<'_>, candidates: &[InodeId]) -> TxResult<Vec<InodeId>> {
    let table = table(tx)?;
    let reserved = candidates.iter().filter(|ino| holder_of(&table, **ino).is_some());
    Ok(table.values().flat_map(|record| &record.directories).chain(reserved).copied().collect())
}

pub(super) fn exists(tx: &Tx<'_>, id: DelegationId) -> TxResult<bool> {
    Ok(table(tx)?.values().any(|record| record.id == id))
}

fn is_recalled(tx: &Tx<'_>, id: DelegationId) -> TxResult<bool> {
    Ok(tx.get::<()>(&keys::recall(id.notice))?.is_some())
}

/// The delegation of the command's client.
pub(super) fn own(tx: &Tx<'_>, id: DelegationId) -> TxResult<DelegationRecord> {
    let own = table(tx)?.into_iter().find(|(client, record)| Some(*client) == tx.client && record.id == id);
    let message = "the cluster has revoked the delegation, because it did not hear from this machine";
    own.map_or_else(|| fail(ErrorKind::Stale, message), |(_, record)| Ok(record))
}

/// Stores the delegation of the command's client, which has grown.
fn put_own(tx: &mut Tx<'_>, record: DelegationRecord) -> TxResult<()> {
    if is_recalled(tx, record.id)? {
        return fail(ErrorKind::Conflict, "the delegation is recalled");
    }
    let Some(client) = tx.client else { return fail(ErrorKind::InvalidInput, "only a client can hold a delegation") };
    let (mut table, mut owners, own_parts) = (table(tx)?, owners(tx)?, record.parts());
    let before = table.insert(client, record).map(|before| before.parts());
    if before.is_none() {
        owners.add(tx, client)?;
    }
    // Other tokens may have grown meanwhile, so only what grows must be within the share.
    if own_parts > DELEGATION_PARTS_MAX
        || own_parts > before.unwrap_or(0) && !owners.fits(PARTS_MAX, &table, DelegationRecord::parts)
        || before.is_none() && !owners.fits(HOLDERS_MAX, &table, |_| 1)
    {
        return fail(ErrorKind::Conflict, "too many directories are delegated");
    }
    put_table(tx, &table)
}

/// See [`DeferredOp::Delegate`].
pub(super) fn delegate(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    (id, is_new): (DelegationId, bool),
    directory: InodeId,
    time: Timestamp,
) -> TxResult<Attr> {
    let setting = setting(tx, directory)?;
    if !setting.is_on || setting.depth as usize > DELEGATED_DEPTH_MAX {
        return fail(ErrorKind::Conflict, format!("directory {directory} has no write-back, or is too deep for it"));
    }
    if !time.is_near(times.wall) {
        return fail(
            ErrorKind::Conflict,
            "the clock of this machine differs from that of the cluster by over a minute",
        );
    }
    if !quota::room(tx, directory)?.permits_queues() {
        return fail(ErrorKind::Conflict, format!("directory {directory} is near a quota"));
    }
    if is_new {
        give_back(tx, id)?;
        if table(tx)?.iter().any(|(client, record)| Some(*client) == tx.client || record.id.notice == id.notice) {
            return fail(ErrorKind::Stale, "a later delegation exists");
        }
    }
    let new = DelegationRecord { id, directories: BTreeSet::new(), reservations: Vec::new() };
    let mut record = if is_new { new } else { own(tx, id)? };
    record.directories.insert(directory);
    put_own(tx, record)?;
    // As after any change of the directory, clients with a lease forget its listings and the names that it lacks.
    let inode = inode::directory(tx, directory)?;
    inode::put(tx, directory, &inode)?;
    Ok(inode.attr(directory))
}

/// See [`DeferredOp::ReserveInodes`]. Returns the first number.
pub(super) fn reserve_inodes(tx: &mut Tx<'_>, id: DelegationId) -> TxResult<u64> {
    let mut record = own(tx, id)?;
    let first = edit_counters(tx, |counters| {
        counters.next_inode += RESERVED_INODES;
        counters.next_inode - RESERVED_INODES
    })?;
    record.reservations.push(first);
    put_own(tx, record).map(|()| first)
}

/// Ends the delegation of the command's client, unless it is later than `id`.
pub(super) fn give_back(tx: &mut Tx<'_>, id: DelegationId) -> TxResult<()> {
    let sender = tx.client;
    end(tx, |client, own| Some(client) == sender && own.number <= id.number)
}

/// See [`DeferredOp::RecallDelegation`].
pub(super) fn recall(tx: &mut Tx<'_>, id: DelegationId) -> TxResult<()> {
    if exists(tx, id)? { tx.put(keys::recall(id.notice), &()) } else { Ok(()) }
}

/// Ends the chosen delegations.
pub(super) fn end(tx: &mut Tx<'_>, is_chosen: impl Fn(ClientId, DelegationId) -> bool) -> TxResult<()> {
    let (ended, kept): (DelegationTable, _) =
        table(tx)?.into_iter().partition(|(client, record)| is_chosen(*client, record.id));
    // Watching clients see the deletion also if there was no recall.
    ended.values().for_each(|record| tx.delete(keys::recall(record.id.notice)));
    if ended.is_empty() {
        return Ok(());
    }
    unstored::forget_appends(tx, &ended)?;
    owners(tx)?.keep_those_in(tx, &kept)?;
    put_table(tx, &kept)
}

/// See [`DeferredOp::SetWriteBack`].
pub(super) fn set_write_back(tx: &mut Tx<'_>, ino: InodeId, write_back: Option<bool>) -> TxResult<()> {
    inode::changeable_directory(tx, ino)?;
    recall_in_tree(tx, ino)?;
    WRITE_BACK.set(tx, ino, write_back)
}

/// See [`FeatureQuery::WriteBack`](torchfs_protocol::meta::FeatureQuery::WriteBack). It is off for an unknown inode.
pub(super) fn setting(tx: &Tx<'_>, ino: InodeId) -> TxResult<WriteBackSetting> {
    let mut setting = WriteBackSetting::default();
    setting.is_used = WRITE_BACK.table(tx)?.into_values().any(|is_on| is_on);
    let directory = match inode::find(tx, ino)?.map(|inode| inode.body) {
        Some(InodeBody::File { directory: Some(directory), .. }) => directory,
        _ => ino,
    };
    let Some(inode) = inode::find(tx, directory)?.filter(|inode| inode.nlink > 0) else { return Ok(setting) };
    let InodeBody::Directory { profile, .. } = inode.body else { return Ok(setting) };
    if inode.is_frozen() || !scope::permits(tx, directory, Right::Write)? {
        return Ok(setting);
    }
    let found = WRITE_BACK.effective(tx, directory)?;
    (setting.is_on, setting.is_own) = (found.value, found.distance == 0 && directory == ino);
    if setting.is_on {
        let above = ancestry::ancestry(tx, directory, &inode)?;
        (setting.depth, setting.profile) = (above.depth as u32, (above.profile, profile.is_some()));
    }
    Ok(setting)
}

/// The violated rules of delegations, for [`fsck`](super::fsck()).
pub(super) fn faults(tx: &Tx<'_>) -> TxResult<Vec<String>> {
    let (table, mut faults) = (table(tx)?, Vec::new());
    for ino in table.values().flat_map(|record| &record.directories) {
        if table.values().filter(|record| record.holds(*ino)).count() > 1 {
            faults.push(format!("directory {ino} has several holders"));
        }
    }
    for client in unstored::held_appends(tx)?.into_keys().filter(|client| !table.contains_key(client)) {
        faults.push(format!("client {client} holds appends without a delegation"));
    }
    for (key, _) in tx.scan(&[keys::RECALLS], &[keys::RECALLS + 1], usize::MAX)? {
        if !table.values().any(|record| keys::recall(record.id.notice) == key) {
            faults.push(format!("recall {key:02x?} has no delegation"));
        }
    }
    Ok(faults)
}
