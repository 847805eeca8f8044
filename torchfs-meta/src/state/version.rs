//! The lists of earlier versions. A version is an inode without a name that is collected later than others. Its record
//! in the queue of such inodes names the list that it is in.

use super::record::{InodeRecord, VersionOwner, VersionRecord};
use super::tx::{Tx, TxResult, broken, decode, successor};
use super::{EntryTimes, keys, origin};
use crate::kv::KvRead;
use std::time::Duration;
use torchfs_protocol::meta::{RetainedTotals, Timestamp, VERSIONS_DROPPED_MAX, VersionEnd, surplus_version};
use torchfs_protocol::{InodeId, Result};

/// Number of records that one scan reads.
const QUEUE_PAGE: usize = 1024;

/// Maximum number of scans for the next versions.
const QUEUE_PAGES_MAX: usize = 64;

/// An inode that has lost its last name, or that gets the replaced content of a file.
pub(super) struct EndedVersion {
    pub owner: VersionOwner,
    pub end: VersionEnd,
    /// Zero: it is no version.
    pub retention_seconds: u32,
}

/// Adds an inode without a name to the queue of such inodes, and to the versions of its owner. The inode is changed but
/// not written.
pub(super) fn enqueue(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    inode: &mut InodeRecord,
    ended: EndedVersion,
) -> TxResult<()> {
    let EndedVersion { owner, end, retention_seconds } = ended;
    let bytes = inode.allocated - origin::bytes_of(tx, ino, inode)?;
    let record = VersionRecord { ino, end, since: times.cluster, ended: times.wall, retention_seconds, bytes };
    inode.orphan_since = Some(record.kept_until());
    if retention_seconds == 0 {
        return tx.put(keys::orphan(times.cluster, ino), &());
    }
    tx.put(keys::orphan(record.kept_until(), ino), &owner)?;
    edit_totals(tx, |totals| {
        totals.versions += 1;
        totals.bytes += record.bytes;
    })?;
    if let Some(author) = tx.author.clone() {
        tx.put(keys::TreeTable::VersionAuthors.key(ino.0), &author)?;
    }
    let mut versions = list(tx, &owner)?;
    versions.push(record);
    let times: Vec<Timestamp> = versions.iter().map(|version| version.since).collect();
    let surplus = surplus_version(&times).map(|at| versions.remove(at));
    put_list(tx, &owner, &versions)?;
    surplus.map_or(Ok(()), |surplus| release(tx, &surplus))
}

pub(super) fn list(tx: &Tx<'_>, owner: &VersionOwner) -> TxResult<Vec<VersionRecord>> {
    Ok(tx.get(&keys::versions(owner.ino, owner.name.as_ref()))?.unwrap_or_default())
}

/// Gives all versions of an owner to one that has none.
pub(super) fn move_list(tx: &mut Tx<'_>, from: &VersionOwner, to: &VersionOwner) -> TxResult<()> {
    let versions = list(tx, from)?;
    if versions.is_empty() {
        return Ok(());
    }
    versions.iter().try_for_each(|version| tx.put(keys::orphan(version.kept_until(), version.ino), to))?;
    put_list(tx, from, &[])?;
    put_list(tx, to, &versions)
}

fn put_list(tx: &mut Tx<'_>, owner: &VersionOwner, versions: &[VersionRecord]) -> TxResult<()> {
    let key = keys::versions(owner.ino, owner.name.as_ref());
    if versions.is_empty() {
        tx.delete(key);
        return Ok(());
    }
    tx.put(key, &versions)
}

pub(super) fn totals(tx: &Tx<'_>) -> TxResult<RetainedTotals> {
    Ok(tx.get(&keys::retained_totals())?.unwrap_or_default())
}

/// The content of all earlier versions, without parity.
pub(crate) fn retained_bytes(view: &dyn KvRead) -> Result<u64> {
    Ok(totals(&Tx::new(view))?.bytes)
}

fn edit_totals(tx: &mut Tx<'_>, edit: impl FnOnce(&mut RetainedTotals)) -> TxResult<()> {
    let mut totals = totals(tx)?;
    edit(&mut totals);
    tx.put(keys::retained_totals(), &totals)
}

/// Reads a record of the queue: the owner of a version, or `None` for another inode without a name.
pub(super) fn decode_owner(key: &[u8], bytes: &[u8]) -> TxResult<Option<VersionOwner>> {
    // Inodes that are no versions have an empty record.
    if bytes.len() <= 1 { decode::<()>(key, bytes).map(|()| None) } else { decode(key, bytes).map(Some) }
}

/// The owner of a version that is kept until `until`.
pub(super) fn owner(tx: &Tx<'_>, ino: InodeId, until: Timestamp) -> TxResult<Option<VersionOwner>> {
    let key = keys::orphan(until, ino);
    Ok(tx.get_with(&key, |bytes| decode_owner(&key, bytes))?.flatten())
}

/// Removes an inode from the list that it is in. It stays in the queue at the same place, as an inode that is no version.
pub(super) fn unlist(tx: &mut Tx<'_>, ino: InodeId, until: Timestamp) -> TxResult<Option<VersionRecord>> {
    let Some(owner) = owner(tx, ino, until)? else { return Ok(None) };
    let mut versions = list(tx, &owner)?;
    let Some(at) = versions.iter().position(|version| version.ino == ino) else {
        return broken(format!("inode {ino} is a version of {owner:?} and not in its list"));
    };
    let record = versions.remove(at);
    put_list(tx, &owner, &versions)?;
    tx.put(keys::orphan(until, ino), &())?;
    uncount(tx, &record)?;
    Ok(Some(record))
}

fn uncount(tx: &mut Tx<'_>, record: &VersionRecord) -> TxResult<()> {
    tx.delete_if_present(keys::TreeTable::VersionAuthors.key(record.ino.0))?;
    edit_totals(tx, |totals| {
        totals.versions -= 1;
        totals.bytes -= record.bytes;
    })
}

/// Ends the retention of an inode that is in no list any more. From now on it counts as deleted since it ended.
fn release(tx: &mut Tx<'_>, record: &VersionRecord) -> TxResult<()> {
    uncount(tx, record)?;
    let Some(mut inode) = tx.get::<InodeRecord>(&keys::inode(record.ino))? else {
        return broken(format!("version {} is listed and not there", record.ino));
    };
    requeue(tx, record, &mut inode)?;
    tx.put(keys::inode(record.ino), &inode)
}

fn requeue(tx: &mut Tx<'_>, record: &VersionRecord, inode: &mut InodeRecord) -> TxResult<()> {
    tx.delete(keys::orphan(record.kept_until(), record.ino));
    inode.orphan_since = Some(record.since);
    tx.put(keys::orphan(record.since, record.ino), &())
}

/// Ends the retention of an inode, and returns whether it was a version. The inode is changed but not written.
pub(super) fn drop_version(tx: &mut Tx<'_>, ino: InodeId, inode: &mut InodeRecord) -> TxResult<bool> {
    let Some(until) = inode.orphan_since else { return Ok(false) };
    match unlist(tx, ino, until)? {
        Some(record) => requeue(tx, &record, inode).map(|()| true),
        None => Ok(false),
    }
}

impl VersionRecord {
    /// The cluster time until which the version is kept.
    pub(super) fn kept_until(&self) -> Timestamp {
        self.since.plus(self.retention())
    }

    pub(super) fn retention(&self) -> Duration {
        Duration::from_secs(self.retention_seconds.into())
    }
}

/// Returns earlier versions that ended before a time, those first whose retention ends next. They take about `bytes`
/// together, if there are enough. Versions without content are included only if `bytes` is the maximum.
pub fn next_versions(view: &dyn KvRead, ended_before: Timestamp, bytes: u64) -> Result<Vec<InodeId>> {
    let (tx, to) = (Tx::new(view), keys::end_of(&[keys::ORPHANS]));
    let (mut found, mut found_bytes, mut from) = (Vec::new(), 0, vec![keys::ORPHANS]);
    for _ in 0..QUEUE_PAGES_MAX {
        if found_bytes >= bytes || found.len() >= VERSIONS_DROPPED_MAX {
            break;
        }
        let queue = tx.scan(&from, &to, QUEUE_PAGE)?;
        let Some((last, _)) = queue.last() else { break };
        from = successor(last);
        for (key, value) in queue {
            let (Some(owner), Some(ino)) = (decode_owner(&key, &value)?, keys::last_number(&key)) else { continue };
            let record = list(&tx, &owner)?.into_iter().find(|version| version.ino.0 == ino);
            let is_useful = |record: &VersionRecord| record.bytes > 0 || bytes == u64::MAX;
            let record = record.filter(|record| record.since < ended_before && is_useful(record));
            if let Some(record) = record.filter(|_| found_bytes < bytes) {
                found.push(record.ino);
                found_bytes += record.bytes;
            }
        }
    }
    found.truncate(VERSIONS_DROPPED_MAX);
    Ok(found)
}

/// All earlier versions that ended before a time.
pub(super) fn ended_before(tx: &Tx<'_>, time: Timestamp) -> TxResult<Vec<InodeId>> {
    let mut found = Vec::new();
    for entry in tx.entries(&[keys::VERSIONS], &keys::end_of(&[keys::VERSIONS]), QUEUE_PAGE) {
        let versions: Vec<VersionRecord> = entry.and_then(|(key, bytes)| decode(&key, &bytes))?;
        found.extend(versions.iter().filter(|version| version.since < time).map(|version| version.ino));
    }
    Ok(found)
}
