//! Inodes: access to their records, counts of their names, and changes of their attributes.

use super::EntryTimes;
use super::directory_setting::{PROFILE, RETENTION};
use super::levels::{FORMAT_LEVEL_SCOPES, FORMAT_LEVEL_VERSIONS};
use super::record::{EntryRecord, InodeBody, InodeRecord, StateCounters, VersionOwner};
use super::tx::{Tx, TxResult, broken, fail};
use super::version::{self, EndedVersion};
use super::{frozen, keys, lost_entries, origin, retention};
use std::time::Duration;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::EntryLoss;
use torchfs_protocol::meta::{Attr, AttrChange, Name, RETENTION_MAX, SetTime, Timestamp, VersionEnd};
use torchfs_protocol::{Error, ErrorKind, InodeId, Result};

/// Programs such as git rename a file by linking it and removing its first name within this time. That loses no entry.
const LINK_AS_RENAME_MAX: Duration = Duration::from_secs(2);

/// The permission bits, with suid, sgid and sticky.
const MODE_BITS: u32 = 0o7777;

pub(super) fn counters(tx: &Tx<'_>) -> TxResult<StateCounters> {
    match tx.get(&keys::counters())? {
        Some(counters) => Ok(counters),
        None => fail(ErrorKind::Unavailable, "the metadata cluster is not founded yet; try again"),
    }
}

pub(super) fn edit_counters<T>(tx: &mut Tx<'_>, edit: impl FnOnce(&mut StateCounters) -> T) -> TxResult<T> {
    let mut counters = counters(tx)?;
    let result = edit(&mut counters);
    tx.put(keys::counters(), &counters)?;
    Ok(result)
}

/// Allocates an unused inode number.
pub(super) fn new_id(tx: &mut Tx<'_>) -> TxResult<InodeId> {
    let ino = edit_counters(tx, |counters| {
        let number = counters.next_inode;
        counters.next_inode += 1;
        InodeId(number)
    })?;
    tx.first_new_inode.get_or_insert(ino);
    Ok(ino)
}

pub(super) fn find(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<InodeRecord>> {
    tx.get(&keys::inode(ino))
}

/// Reads an inode, with or without a name.
pub(super) fn get(tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
    match find(tx, ino)? {
        Some(inode) => Ok(inode),
        None => fail(ErrorKind::NotFound, format!("there is no inode {ino}")),
    }
}

/// Reads an inode that another record refers to. It must exist.
pub(super) fn get_named(tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
    match find(tx, ino)? {
        Some(inode) => Ok(inode),
        None => broken(format!("inode {ino} is named and not there")),
    }
}

/// Reads a directory that still has a name, so that entries can be looked up and created in it.
pub(super) fn directory(tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
    let inode = get(tx, ino)?;
    if !inode.is_directory() {
        return fail(ErrorKind::NotDirectory, format!("inode {ino} is not a folder"));
    }
    if frozen::is_incomplete(tx, ino, &inode)? {
        return fail(ErrorKind::NotFound, format!("the snapshot of directory {ino} was removed"));
    }
    if inode.nlink == 0 {
        return fail(ErrorKind::NotFound, format!("folder {ino} was removed"));
    }
    Ok(inode)
}

/// Whether [`directory`] succeeds.
pub(super) fn is_named_directory(tx: &Tx<'_>, ino: InodeId) -> TxResult<bool> {
    match find(tx, ino)?.filter(|inode| inode.is_directory() && inode.nlink > 0) {
        Some(inode) => Ok(!frozen::is_incomplete(tx, ino, &inode)?),
        None => Ok(false),
    }
}

/// As [`directory`], for a change of its settings.
pub(super) fn changeable_directory(tx: &Tx<'_>, ino: InodeId) -> TxResult<InodeRecord> {
    let inode = directory(tx, ino)?;
    frozen::require_changeable(&inode).map(|()| inode)
}

/// Writes an inode that an operation has changed. This is where changes of snapshots are refused.
pub(super) fn put(tx: &mut Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<()> {
    frozen::require_changeable(inode)?;
    put_any(tx, ino, inode)
}

/// Writes an inode that may be frozen, to build or to remove it.
pub(super) fn put_any(tx: &mut Tx<'_>, ino: InodeId, inode: &InodeRecord) -> TxResult<()> {
    tx.put(keys::inode(ino), inode)
}

pub(super) fn entry(tx: &Tx<'_>, (parent, name): (InodeId, &Name)) -> TxResult<Option<EntryRecord>> {
    tx.get(&keys::entry(parent, name))
}

/// The parent of a directory. The root is its own parent.
pub(super) fn parent_of(ino: InodeId, inode: &InodeRecord) -> TxResult<InodeId> {
    match inode.body {
        InodeBody::Directory { parent, .. } => Ok(parent),
        _ => fail(ErrorKind::NotDirectory, format!("inode {ino} is not a folder")),
    }
}

/// Records the directory in which a file got or lost its last name. It determines how long replaced content is kept, and
/// which scopes have the file.
pub(super) fn note_directory(tx: &Tx<'_>, inode: &mut InodeRecord, parent: InodeId) -> TxResult<()> {
    if let InodeBody::File { directory, .. } = &mut inode.body
        && tx.format_level()? >= FORMAT_LEVEL_VERSIONS
    {
        *directory = Some(parent);
    }
    Ok(())
}

/// Adds an inode to the totals of the namespace, or removes it.
pub(super) fn count(tx: &mut Tx<'_>, ino: InodeId, inode: &InodeRecord, change: CountChange) -> TxResult<()> {
    match (origin::bytes_of(tx, ino, inode)?, change) {
        (0, _) => {}
        (bytes, CountChange::Add) => origin::recount(tx, 0, bytes)?,
        (bytes, CountChange::Remove) => origin::recount(tx, bytes, 0)?,
    }
    let file = matches!(inode.body, InodeBody::File { .. });
    edit_counters(tx, |counters| match change {
        CountChange::Add => {
            counters.inodes += 1;
            counters.files += u64::from(file);
            counters.bytes += if file { u128::from(inode.size) } else { 0 };
        }
        CountChange::Remove => {
            counters.inodes -= 1;
            counters.files -= u64::from(file);
            counters.bytes -= if file { u128::from(inode.size) } else { 0 };
        }
    })
}

/// Whether an inode enters or leaves the namespace.
#[derive(Clone, Copy, Debug)]
pub(super) enum CountChange {
    Add,
    Remove,
}

/// Removes the name of an inode at a location. An inode without names stays until it is collected: for the clients that
/// have it open, and as an earlier version.
pub(super) fn drop_name(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: (InodeId, &Name),
    ino: InodeId,
    end: VersionEnd,
) -> TxResult<Attr> {
    let mut inode = get_named(tx, ino)?;
    frozen::require_changeable(&inode)?;
    inode.nlink = if inode.is_directory() { 0 } else { inode.nlink.saturating_sub(1) };
    let mut loss = (times.wall.since(inode.ctime) > LINK_AS_RENAME_MAX).then_some(EntryLoss::HardLink);
    inode.ctime = times.wall;
    if inode.nlink == 0 {
        if tx.format_level()? >= FORMAT_LEVEL_SCOPES {
            note_directory(tx, &mut inode, location.0)?;
        }
        let is_new = tx.first_new_inode.is_some_and(|first| ino >= first);
        let seconds = match inode.is_directory() {
            _ if is_new => 0,
            true => retention::of_deleted_directory(tx, ino)?,
            false => retention::seconds(tx, Some(location.0))?,
        };
        let owner = VersionOwner { ino: location.0, name: Some(location.1.clone()) };
        version::enqueue(tx, times, ino, &mut inode, EndedVersion { owner, end, retention_seconds: seconds })?;
        count(tx, ino, &inode, CountChange::Remove)?;
        loss = (seconds == 0 && !is_new).then_some(EntryLoss::NoRetention);
    }
    if let Some(cause) = loss.filter(|_| end == VersionEnd::Deleted) {
        lost_entries::note_entry(tx, location, times.wall, cause)?;
    }
    put(tx, ino, &inode)?;
    Ok(inode.attr(ino))
}

/// Returns an inode without names to the namespace. The caller adds a name.
pub(super) fn restore(tx: &mut Tx<'_>, ino: InodeId, inode: &mut InodeRecord) -> TxResult<()> {
    if let Some(since) = inode.orphan_since.take() {
        version::unlist(tx, ino, since)?;
        tx.delete(keys::orphan(since, ino));
        count(tx, ino, inode, CountChange::Add)?;
    }
    Ok(())
}

pub(super) fn check_mode(mode: u32) -> Result<()> {
    if mode & !MODE_BITS == 0 {
        return Ok(());
    }
    Err(Error::new(ErrorKind::InvalidInput, format!("mode {mode:o} has more than the bits {MODE_BITS:o}")))
}

pub(super) fn check_time(time: Option<SetTime>) -> Result<()> {
    match time {
        Some(SetTime::At(time)) => time.checked().map(|_| ()),
        Some(SetTime::Now) | None => Ok(()),
    }
}

pub(super) fn resolve_time(time: SetTime, now: Timestamp) -> Timestamp {
    match time {
        SetTime::Now => now,
        SetTime::At(time) => time,
    }
}

pub(super) fn set_attr(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, change: &AttrChange) -> TxResult<Attr> {
    change.mode.map_or(Ok(()), check_mode)?;
    check_time(change.atime)?;
    check_time(change.mtime)?;
    let mut inode = get(tx, ino)?;
    inode.mode = change.mode.unwrap_or(inode.mode);
    inode.uid = change.uid.unwrap_or(inode.uid);
    inode.gid = change.gid.unwrap_or(inode.gid);
    inode.atime = change.atime.map_or(inode.atime, |at| resolve_time(at, times.wall));
    inode.mtime = change.mtime.map_or(inode.mtime, |at| resolve_time(at, times.wall));
    inode.ctime = times.wall;
    put(tx, ino, &inode)?;
    Ok(inode.attr(ino))
}

pub(super) fn set_profile(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, profile: Option<Profile>) -> TxResult<()> {
    if let Some(profile) = profile {
        profile.checked()?;
    }
    let mut inode = directory(tx, ino)?;
    if profile.is_none() && ino == InodeId::ROOT {
        return fail(
            ErrorKind::InvalidInput,
            "the root folder has nothing to inherit an erasure code from; give it one",
        );
    }
    inode.ctime = times.wall;
    put(tx, ino, &inode)?;
    PROFILE.set(tx, ino, profile)
}

pub(super) fn set_retention(tx: &mut Tx<'_>, ino: InodeId, retention: Option<Duration>) -> TxResult<()> {
    changeable_directory(tx, ino)?;
    if retention.is_some_and(|retention| retention > RETENTION_MAX) {
        return fail(ErrorKind::InvalidInput, format!("deleted files can be kept for at most {RETENTION_MAX:?}"));
    }
    RETENTION.set(tx, ino, retention.map(|retention| retention.as_secs() as u32))
}

pub(super) fn require_file(ino: InodeId, inode: &InodeRecord) -> TxResult<()> {
    match inode.body {
        InodeBody::File { .. } => Ok(()),
        InodeBody::Directory { .. } => fail(ErrorKind::IsDirectory, format!("inode {ino} is a folder")),
        _ => fail(ErrorKind::InvalidInput, format!("inode {ino} is not a regular file")),
    }
}
