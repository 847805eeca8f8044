//! File content: commits, and the removal of inodes that have no name.

use super::EntryTimes;
use super::extent::{self, ExtentRewrite, LiveChange};
use super::extent_move::ExtentMove;
use super::inode::{self, edit_counters};
use super::keys;
use super::levels::FORMAT_LEVEL_TWO_TIMES;
use super::record::{InodeBody, InodeRecord, VersionOwner};
use super::tx::{Tx, TxResult, broken, fail};
use super::version::{self, EndedVersion};
use super::{
    charges, directory_setting, failed_save, frozen, lock, lost_entries, members, origin, quota, retention, stripe,
    xattr,
};
use crate::kv::KvRead;
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::moves::SafetyCheck;
use torchfs_protocol::meta::{Attr, ContentChange, DROPPED_AGE, OriginObjectId, SetTime, Timestamp, VersionEnd};
use torchfs_protocol::settings::FILE_BYTES_MAX;
use torchfs_protocol::{Error, ErrorKind, InodeId, Result, Version};

/// Maximum number of inodes that one collection removes. It also stops after about this many extents, even in the
/// middle of an inode.
pub const COLLECT_INODES_MAX: usize = 256;
const COLLECT_EXTENTS_MAX: usize = 2048;

/// Maximum number of extents for [`InternalOp::Collect`](torchfs_protocol::meta::InternalOp::Collect). This operation
/// removes each inode as a whole, as d9b5c61 did.
const COLLECT_WHOLE_EXTENTS_MAX: usize = 16 * 1024;

/// Commits a change. If a version is given, the file must have it.
pub(super) fn commit(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    version: Option<Version>,
    content: &ContentChange,
) -> TxResult<Attr> {
    check(content)?;
    let mut inode = inode::get(tx, ino)?;
    inode::require_file(ino, &inode)?;
    frozen::require_changeable(&inode)?;
    lock::check_client(tx, ino)?;
    if version.is_some_and(|version| version != inode.version) {
        return fail(ErrorKind::Stale, format!("inode {ino} has version {} by now", inode.version));
    }
    forget_content(tx, ino, &mut inode)?;
    let allocated_before = inode.allocated;
    charges::reweigh(tx, ino, &mut inode, |tx, inode| {
        if version.is_none() || !is_move(inode, content) {
            keep_replaced(tx, times, ino, inode, content)?;
        }
        // A file that was empty when its last name was removed is a temporary one. Others, as the log of a running
        // program, are kept with what is added.
        if inode.allocated == 0 {
            version::drop_version(tx, ino, inode)?;
        }
        change(tx, times, ino, inode, content)
    })?;
    if inode.allocated > allocated_before {
        quota::check_without_name(tx, &inode)?;
    }
    inode::put(tx, ino, &inode)?;
    Ok(inode.attr(ino))
}

/// Removes what describes the present content of a file. The inode is changed but not written.
pub(super) fn forget_content(tx: &mut Tx<'_>, ino: InodeId, inode: &mut InodeRecord) -> TxResult<()> {
    failed_save::take(tx, ino)?;
    xattr::drop_content_attributes(tx, ino, inode)
}

/// See [`MetaOp::MoveExtents`](torchfs_protocol::meta::MetaOp::MoveExtents). The inode's record is not written.
pub(super) fn move_extents(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    version: Version,
    content: &ContentChange,
    safety: SafetyCheck,
) -> TxResult<()> {
    check(content)?;
    let mut inode = inode::get(tx, ino)?;
    inode::require_file(ino, &inode)?;
    if version != inode.version {
        return fail(ErrorKind::Stale, format!("inode {ino} has version {} by now", inode.version));
    }
    let before = (inode.size, inode.allocated);
    let moved = ExtentMove::begin(tx, ino, content)?;
    // A backup may still refer to the old stripes. Otherwise a recode frees them at once, which bounds its space.
    let held_until = members::backup_hold_end(tx, times.cluster)?;
    let skips_grace = moved.is_recode() && held_until == times.cluster;
    let times = EntryTimes { cluster: if skips_grace { held_until.minus(DROPPED_AGE) } else { held_until }, ..times };
    charges::reweigh(tx, ino, &mut inode, |tx, inode| change(tx, times, ino, inode, content))?;
    if content.keep_bytes.is_some() || !content.holes.is_empty() || (inode.size, inode.allocated) != before {
        return fail(ErrorKind::InvalidInput, format!("a move must not change the size or the holes of inode {ino}"));
    }
    moved.check_safety(tx, safety)
}

/// Whether a commit stores the same content elsewhere. In stored logs, compaction may truncate the file for it.
fn is_move(inode: &InodeRecord, change: &ContentChange) -> bool {
    change.mtime == SetTime::At(inode.mtime) && change.size_min == inode.size
}

/// Keeps the content of a file that is truncated to zero: a new inode without a name gets its extents, and is an earlier
/// version of the file.
pub(super) fn keep_replaced(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    inode: &mut InodeRecord,
    change: &ContentChange,
) -> TxResult<()> {
    let InodeBody::File { directory, .. } = inode.body else { return Ok(()) };
    if change.keep_bytes != Some(0) || inode.allocated == 0 || inode.nlink == 0 {
        return Ok(());
    }
    let retention_seconds = retention::seconds(tx, directory)?;
    if retention_seconds == 0 {
        return Ok(());
    }
    let version = inode::new_id(tx)?;
    extent::move_all(tx, ino, version)?;
    let mut earlier = without_name(tx, ino, inode)?;
    let origin_bytes = origin::bytes_of(tx, ino, inode)?;
    origin::transfer(tx, (ino, inode), (version, &earlier), origin_bytes)?;
    let owner = VersionOwner { ino, name: None };
    let ended = EndedVersion { owner, end: VersionEnd::Overwritten, retention_seconds };
    version::enqueue(tx, times, version, &mut earlier, ended)?;
    inode::put(tx, version, &earlier)?;
    inode.allocated = 0;
    Ok(())
}

/// The record of a new inode that takes content of a file. It is in the scopes of a directory that names the file now.
fn without_name(tx: &Tx<'_>, ino: InodeId, file: &InodeRecord) -> TxResult<InodeRecord> {
    let mut record = InodeRecord { nlink: 0, xattr_bytes: 0, ..file.clone() };
    if let Some(names) = charges::names(tx, ino, file)? {
        inode::note_directory(tx, &mut record, names.charged)?;
    }
    Ok(record)
}

/// Checks everything that depends only on the change itself.
pub(super) fn check(change: &ContentChange) -> Result<()> {
    inode::check_time(Some(change.mtime))?;
    if change.size_min > FILE_BYTES_MAX {
        return Err(too_large(change.size_min));
    }
    let mut end = 0;
    for extent in &change.extents {
        let extent_end = extent.offset.saturating_add(extent.len.into());
        if extent_end > FILE_BYTES_MAX {
            return Err(too_large(extent_end));
        }
        if extent.len == 0 || extent.offset < end {
            let message = format!("extents must be in file order, not empty and not overlapping; {extent:?} is not");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        end = extent_end;
    }
    if let Some((offset, len)) = change.holes.iter().find(|(offset, len)| offset.checked_add(*len).is_none()) {
        return Err(Error::new(ErrorKind::InvalidInput, format!("impossible hole of {len} bytes at {offset}")));
    }
    change.stripes.iter().try_for_each(stripe::check)
}

fn too_large(bytes: u64) -> Error {
    Error::new(ErrorKind::FileTooLarge, format!("a file of {bytes} bytes; at most {FILE_BYTES_MAX} are possible"))
}

/// Applies a checked change and creates the next version. The inode is changed but not written.
pub(super) fn change(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    inode: &mut InodeRecord,
    change: &ContentChange,
) -> TxResult<()> {
    stripe::admit(tx, change)?;
    let ExtentRewrite { live, detached } = match inode.allocated {
        0 if tx.first_new_inode.is_some_and(|first| ino >= first) => extent::write_first(tx, ino, change)?,
        _ => extent::rewrite(tx, ino, change)?,
    };
    let detached_bytes = detach(tx, times, ino, inode, &detached)?;
    adjust(tx, times.cluster, ino, inode, &live)?;
    let (old_size, is_counted) = (inode.size, inode.nlink > 0 && !inode.is_frozen());
    let cut = change.keep_bytes.map_or(old_size, |keep| keep.min(old_size));
    let reach = change.extents.last().map_or(0, Extent::end);
    inode.size = cut.max(reach).max(change.size_min);
    inode.allocated = inode.allocated.saturating_add_signed(live.values().sum()).saturating_sub(detached_bytes);
    inode.version = next_version(tx, ino, inode.version)?;
    let ctime = inode.ctime.after_commit(inode.mtime, change.mtime, times.wall);
    inode.ctime = if tx.format_level()? < FORMAT_LEVEL_TWO_TIMES { times.wall } else { ctime };
    inode.mtime = inode::resolve_time(change.mtime, times.wall);
    if is_counted && inode.size != old_size {
        let new_size = inode.size;
        edit_counters(tx, |counters| counters.bytes = counters.bytes + u128::from(new_size) - u128::from(old_size))?;
    }
    Ok(())
}

/// Updates the stripes and objects of which a file has gained or lost bytes. See [`stripe::adjust`] for `time`.
fn adjust(tx: &mut Tx<'_>, time: Timestamp, ino: InodeId, inode: &InodeRecord, live: &LiveChange) -> TxResult<()> {
    let mut origin_bytes = 0;
    for (&id, &bytes) in live {
        match OriginObjectId::of(id) {
            Some(object) => {
                origin::adjust_object(tx, object, bytes)?;
                origin_bytes += bytes;
            }
            None => stripe::adjust(tx, time, id, bytes, if inode.is_frozen() { bytes } else { 0 })?,
        }
    }
    origin::adjust_file(tx, ino, inode, origin_bytes)
}

/// A version that the file has never had, even if metadata has lost some versions: see `SkipNumbers`. Files with higher
/// inode numbers are newer than the loss.
fn next_version(tx: &Tx<'_>, ino: InodeId, version: Version) -> TxResult<Version> {
    let skipped: u64 = tx.get(&keys::skipped_numbers())?.unwrap_or_default();
    let next = version.0 + 1;
    Ok(Version(if ino.0 < skipped { next.max(skipped) } else { next }))
}

/// Moves extents that a file has lost to a new inode without a name, which is collected in small steps. Returns their
/// size.
fn detach(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    from: InodeId,
    file: &InodeRecord,
    chunks: &[Vec<Extent>],
) -> TxResult<u64> {
    if chunks.is_empty() {
        return Ok(0);
    }
    let ino = inode::new_id(tx)?;
    extent::put(tx, ino, chunks.iter().map(Vec::as_slice))?;
    let allocated = chunks.iter().flatten().map(|extent| u64::from(extent.len)).sum();
    let orphan_since = Some(times.cluster);
    let orphan = InodeRecord { allocated, orphan_since, ..without_name(tx, from, file)? };
    inode::put_any(tx, ino, &orphan)?;
    let at_origin = chunks.iter().flatten().filter(|extent| OriginObjectId::of(extent.stripe).is_some());
    origin::transfer(tx, (from, file), (ino, &orphan), at_origin.map(|extent| u64::from(extent.len)).sum())?;
    tx.put(keys::orphan(times.cluster, ino), &())?;
    Ok(allocated)
}

/// Removes a batch of inodes that lost their last name before `before`, with all their records.
pub(super) fn collect_orphans(tx: &mut Tx<'_>, before: Timestamp) -> TxResult<()> {
    let mut extents = 0;
    for (key, _) in tx.scan(&[keys::ORPHANS], &keys::orphans_before(before), COLLECT_INODES_MAX)? {
        if extents >= COLLECT_WHOLE_EXTENTS_MAX {
            break;
        }
        let Some(ino) = keys::last_number(&key).map(InodeId) else {
            return broken(format!("orphan key {key:02x?} is too short"));
        };
        extents += collect(tx, ino, usize::MAX)?;
    }
    Ok(())
}

/// Whether all these inodes have been removed.
pub fn are_collected(view: &dyn KvRead, inodes: &[InodeId]) -> Result<bool> {
    let tx = Tx::new(view);
    for &ino in inodes {
        if inode::find(&tx, ino)?.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Removes inodes that the leader chose. Skips those that have a name or no longer exist.
pub(super) fn collect_inodes(tx: &mut Tx<'_>, inodes: &[InodeId]) -> TxResult<()> {
    let mut extents = 0;
    for &ino in inodes.iter().take(COLLECT_INODES_MAX) {
        if extents >= COLLECT_EXTENTS_MAX {
            break;
        }
        if inode::find(tx, ino)?.is_some_and(|inode| inode.orphan_since.is_some()) {
            extents += collect(tx, ino, COLLECT_EXTENTS_MAX)?;
        }
    }
    Ok(())
}

/// Removes an inode without a name. If it has more than `extents_max` extents, removes only some of them. Returns the
/// number of removed extents.
fn collect(tx: &mut Tx<'_>, ino: InodeId, extents_max: usize) -> TxResult<usize> {
    // The grace period began when the inode lost its last name. Its stripes need no second one.
    let mut inode = inode::get(tx, ino)?;
    lost_entries::note_version(tx, ino, inode.orphan_since.unwrap_or_default())?;
    version::drop_version(tx, ino, &mut inode)?;
    let Some(since) = inode.orphan_since else {
        return broken(format!("inode {ino} is to be collected and has a name"));
    };
    let (live, extents) = extent::clear(tx, ino, extents_max)?;
    adjust(tx, since, ino, &inode, &live)?;
    inode.allocated = inode.allocated.saturating_add_signed(live.values().sum());
    if inode.allocated > 0 {
        inode::put_any(tx, ino, &inode)?;
        return Ok(extents);
    }
    xattr::clear(tx, ino)?;
    lock::clear(tx, ino)?;
    failed_save::take(tx, ino)?;
    if inode.is_directory() {
        directory_setting::forget(tx, ino)?;
        quota::forget(tx, ino)?;
        lost_entries::forget(tx, ino)?;
    }
    tx.delete(keys::orphan(since, ino));
    tx.delete(keys::inode(ino));
    Ok(extents)
}
