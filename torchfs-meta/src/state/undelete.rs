//! Lists, restores and drops earlier versions.

use super::EntryTimes;
use super::ancestry;
use super::dir::{self, EntryLocation};
use super::inode;
use super::record::{EntryRecord, VersionOwner, VersionRecord};
use super::rename;
use super::tx::{Tx, TxResult, decode, fail, successor};
use super::xattr::name_in;
use super::{failed_save, keys, lost_entries, version};
use torchfs_protocol::meta::{
    DROPPED_AGE, FileVersion, Name, OpReply, Timestamp, VERSIONS_DROPPED_MAX, VersionListing,
};
use torchfs_protocol::{ErrorKind, InodeId};

/// Number of versions after which a page ends.
const PAGE_VERSIONS: usize = 1024;

/// Number of names that one scan reads.
const PAGE_NAMES: usize = 1024;

/// See [`MetaOp::RestoreVersion`](torchfs_protocol::meta::MetaOp::RestoreVersion).
pub(super) fn restore(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    version: InodeId,
    to: EntryLocation<'_>,
    may_replace: bool,
) -> TxResult<OpReply> {
    inode::directory(tx, to.0)?;
    let mut inode = inode::get(tx, version)?;
    let until = inode.orphan_since.unwrap_or_default();
    if version::owner(tx, version, until)?.is_none() {
        return fail(ErrorKind::NotFound, format!("inode {version} is no earlier version"));
    }
    let entry = EntryRecord { ino: version, kind: inode.kind() };
    ancestry::check_move(tx, entry, to.0)?;
    let target = inode::entry(tx, to)?;
    if target.is_some() && !may_replace {
        return fail(ErrorKind::Exists, format!("'{}' exists", to.1));
    }
    // The target may join the list that this version leaves.
    inode::restore(tx, version, &mut inode)?;
    if let Some(target) = target {
        rename::remove_target(tx, times, entry, target, to)?;
    }
    inode.nlink = if inode.is_directory() { 2 } else { 1 };
    inode::put(tx, version, &inode)?;
    dir::add_entry(tx, times, to, entry)?;
    let moved = rename::update_moved(tx, times, version, to.0)?;
    failed_save::follow_names(tx, version)?;
    Ok(OpReply::Renamed { moved, other: target.map(|target| target.ino) })
}

/// See [`MetaOp::DropVersions`](torchfs_protocol::meta::MetaOp::DropVersions).
pub(super) fn drop_versions(tx: &mut Tx<'_>, now: Timestamp, versions: &[InodeId]) -> TxResult<()> {
    if versions.len() > VERSIONS_DROPPED_MAX {
        let message =
            format!("{} versions in one request; at most {VERSIONS_DROPPED_MAX} are possible", versions.len());
        return fail(ErrorKind::InvalidInput, message);
    }
    let since = now.minus(DROPPED_AGE);
    for &ino in versions {
        if drop_one(tx, ino, since)? {
            for version in version::list(tx, &VersionOwner { ino, name: None })? {
                drop_one(tx, version.ino, since)?;
            }
        }
    }
    Ok(())
}

/// Lets an inode count as deleted since a time. Returns `false` if it has a name or does not exist.
fn drop_one(tx: &mut Tx<'_>, ino: InodeId, since: Timestamp) -> TxResult<bool> {
    let Some(mut inode) = inode::find(tx, ino)? else { return Ok(false) };
    let Some(until) = inode.orphan_since.replace(since) else { return Ok(false) };
    lost_entries::note_version(tx, ino, until)?;
    version::unlist(tx, ino, until)?;
    tx.delete(keys::orphan(until, ino));
    tx.put(keys::orphan(since, ino), &())?;
    inode::put_any(tx, ino, &inode)?;
    Ok(true)
}

/// Answers [`MetaQuery::Versions`](torchfs_protocol::meta::MetaQuery::Versions).
pub(super) fn versions(
    tx: &Tx<'_>,
    ino: InodeId,
    name: Option<&Name>,
    after: Option<&Name>,
) -> TxResult<VersionListing> {
    let is_directory = inode::get(tx, ino)?.is_directory();
    let mut listing = VersionListing::default();
    if !is_directory || name.is_some() {
        let owner = VersionOwner { ino, name: name.cloned() };
        for record in version::list(tx, &owner)? {
            listing.versions.push(file_version(tx, record, name)?);
        }
        return Ok(listing);
    }
    let prefix = keys::versions_in(ino);
    let from = after.map_or_else(|| prefix.to_vec(), |after| successor(&keys::versions(ino, Some(after))));
    let names = tx.scan(&from, &keys::end_of(&prefix), PAGE_NAMES + 1)?;
    listing.more = names.len() > PAGE_NAMES;
    for (key, bytes) in names.iter().take(PAGE_NAMES) {
        if listing.versions.len() >= PAGE_VERSIONS {
            listing.more = true;
            break;
        }
        let name: Name = name_in(key, &prefix)?;
        for record in decode::<Vec<VersionRecord>>(key, bytes)? {
            listing.versions.push(file_version(tx, record, Some(&name))?);
        }
    }
    Ok(listing)
}

fn file_version(tx: &Tx<'_>, record: VersionRecord, name: Option<&Name>) -> TxResult<FileVersion> {
    let attr = inode::get_named(tx, record.ino)?.attr(record.ino);
    let kept_until = record.ended.plus(record.retention());
    Ok(FileVersion { name: name.cloned(), attr, end: record.end, ended: record.ended, kept_until })
}
