//! Origins, and the objects there that the extents of lazy files name.
//!
//! Like a stripe, an object counts the bytes of its extents. It is deleted at zero. Only the operation that creates an
//! object can name it in an extent, so its bytes stay in one file and at their offsets.

use super::keys;
use super::levels::FORMAT_LEVEL_SCOPES;
use super::record::{InodeRecord, ObjectRecord};
use super::tx::{Tx, TxResult, broken, decode, fail};
use torchfs_protocol::meta::{OriginId, OriginObject, OriginObjectId, OriginRecord, OriginTotals};
use torchfs_protocol::{ErrorKind, InodeId};

/// A query compares so many origins. In a cluster with more, any location may be at one.
const COMPARED_ORIGINS_MAX: usize = 4096;

/// See [`DeferredOp::CreateOrigin`](torchfs_protocol::meta::DeferredOp::CreateOrigin).
pub(super) fn create(tx: &mut Tx<'_>, origin: &OriginRecord) -> TxResult<()> {
    origin.check()?;
    let id = origin.id();
    match tx.get::<OriginRecord>(&keys::origin(id))? {
        Some(known) if known == *origin => Ok(()),
        Some(known) => fail(ErrorKind::Conflict, format!("origin {} has the id {id} already", known.url)),
        None => tx.put(keys::origin(id), origin),
    }
}

pub(super) fn get(tx: &Tx<'_>, id: OriginId) -> TxResult<OriginRecord> {
    match tx.get(&keys::origin(id))? {
        Some(origin) => Ok(origin),
        None => fail(ErrorKind::NotFound, format!("there is no origin {id}")),
    }
}

/// Answers [`MaintenanceQuery::MayBeAtOrigin`](torchfs_protocol::meta::maintenance::MaintenanceQuery::MayBeAtOrigin).
pub(super) fn may_have(tx: &Tx<'_>, location: &str) -> TxResult<bool> {
    let origins = tx.scan(&[keys::ORIGINS], &[keys::ORIGINS + 1], COMPARED_ORIGINS_MAX + 1)?;
    for (key, value) in &origins {
        let origin: OriginRecord = decode(key, value)?;
        let own = origin.url.split_once("://").map_or(origin.url.as_str(), |(_, own)| own).trim_end_matches('/');
        if location.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')) {
            return Ok(true);
        }
    }
    Ok(origins.len() > COMPARED_ORIGINS_MAX)
}

/// Whether the present operation is creating this object.
pub(super) fn is_new(tx: &Tx<'_>, id: OriginObjectId) -> TxResult<bool> {
    Ok(tx.get::<ObjectRecord>(&keys::object(id))?.is_some_and(|record| record.live_bytes == 0))
}

/// Changes the number of live bytes of an object. At zero its record is deleted.
pub(super) fn adjust_object(tx: &mut Tx<'_>, id: OriginObjectId, bytes: i64) -> TxResult<()> {
    let Some(record) = tx.get::<ObjectRecord>(&keys::object(id))? else {
        return broken(format!("object {} is named and not there", id.0));
    };
    match record.live_bytes.checked_add_signed(bytes) {
        Some(0) => {
            tx.delete(keys::object(id));
            if tx.format_level()? >= FORMAT_LEVEL_SCOPES {
                tx.delete(keys::TreeTable::ObjectFiles.key(id.0));
            }
        }
        Some(live_bytes) => tx.put(keys::object(id), &ObjectRecord { live_bytes, ..record })?,
        None => {
            return broken(format!("object {} has {} live bytes, {bytes} are to be added", id.0, record.live_bytes));
        }
    }
    Ok(())
}

/// Answers [`FeatureQuery::OriginObjects`](torchfs_protocol::meta::FeatureQuery::OriginObjects).
pub(super) fn objects(tx: &Tx<'_>, ids: &[OriginObjectId]) -> TxResult<Vec<(OriginObjectId, OriginObject)>> {
    let mut objects = Vec::with_capacity(ids.len());
    for &id in ids {
        objects.extend(tx.get::<ObjectRecord>(&keys::object(id))?.map(|record| (id, record.object)));
    }
    Ok(objects)
}

/// The bytes of a file that are only at an origin.
pub(super) fn bytes_of(tx: &Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<u64> {
    if inode.allocated == 0 {
        return Ok(0);
    }
    Ok(tx.get(&keys::origin_bytes(ino))?.unwrap_or(0))
}

/// Changes the number of bytes of a file that are only at an origin, and the totals if the file has a name.
pub(super) fn adjust_file(tx: &mut Tx<'_>, ino: InodeId, inode: &InodeRecord, bytes: i64) -> TxResult<()> {
    if bytes == 0 {
        return Ok(());
    }
    let before: u64 = tx.get(&keys::origin_bytes(ino))?.unwrap_or(0);
    let Some(after) = before.checked_add_signed(bytes) else {
        return broken(format!("inode {ino} has {before} bytes at an origin, {bytes} are to be added"));
    };
    match after {
        0 => tx.delete(keys::origin_bytes(ino)),
        _ => tx.put(keys::origin_bytes(ino), &after)?,
    }
    if inode.nlink > 0 { recount(tx, before, after) } else { Ok(()) }
}

/// Records that extents with so many bytes of objects have moved from one inode to another.
pub(super) fn transfer(
    tx: &mut Tx<'_>,
    from: (InodeId, &InodeRecord),
    to: (InodeId, &InodeRecord),
    bytes: u64,
) -> TxResult<()> {
    adjust_file(tx, from.0, from.1, -(bytes as i64))?;
    adjust_file(tx, to.0, to.1, bytes as i64)
}

/// Replaces the bytes of one file in the totals.
pub(super) fn recount(tx: &mut Tx<'_>, before: u64, after: u64) -> TxResult<()> {
    let mut totals = totals(tx)?;
    totals.files = totals.files + u64::from(after > 0) - u64::from(before > 0);
    totals.bytes = totals.bytes + u128::from(after) - u128::from(before);
    tx.put(keys::origin_totals(), &totals)
}

pub(super) fn totals(tx: &Tx<'_>) -> TxResult<OriginTotals> {
    Ok(tx.get(&keys::origin_totals())?.unwrap_or_default())
}
