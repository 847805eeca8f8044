//! Directory entries: create, link, unlink and rmdir. Errors have the same precedence as on Linux.

use super::EntryTimes;
use super::ancestry;
use super::charges;
use super::content;
use super::failed_save;
use super::frozen;
use super::inode::{self, CountChange};
use super::keys;
use super::levels::FORMAT_LEVEL_NAMING;
use super::record::{EntryRecord, InodeBody, InodeRecord};
use super::staging_names;
use super::tx::{Tx, TxResult, fail};
use torchfs_protocol::meta::{Attr, ContentChange, FileKind, IfExists, Name, NewInode, NewKind, VersionEnd};
use torchfs_protocol::settings::{LINKS_MAX, PATH_BYTES_MAX};
use torchfs_protocol::{Error, ErrorKind, InodeId, Result};

/// A directory and a name in it.
pub(super) type EntryLocation<'a> = (InodeId, &'a Name);

const SGID: u32 = 0o2000;

pub(super) fn create(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    new: &NewInode,
    if_exists: IfExists,
    content: Option<&ContentChange>,
) -> TxResult<Attr> {
    check_new(new, content)?;
    let parent = inode::directory(tx, location.0)?;
    let Some(there) = inode::entry(tx, location)? else {
        return create_new(tx, times, location, &parent, new, content);
    };
    match if_exists {
        IfExists::Keep if there.kind == new.kind.kind() => Ok(inode::get_named(tx, there.ino)?.attr(there.ino)),
        IfExists::Replace if there.kind == FileKind::File && new.kind == NewKind::File => {
            replace(tx, times, there.ino, &parent, location.0, new, content)
        }
        IfExists::Replace if there.kind == FileKind::Directory && new.kind != NewKind::Directory => {
            fail(ErrorKind::IsDirectory, format!("'{}' is a folder", location.1))
        }
        _ => fail(ErrorKind::Exists, format!("'{}' exists", location.1)),
    }
}

fn check_new(new: &NewInode, content: Option<&ContentChange>) -> Result<()> {
    inode::check_mode(new.mode)?;
    new.mtime.map_or(Ok(new.gid), |time| time.checked().map(|_| new.gid))?;
    if let NewKind::Symlink(target) = &new.kind {
        check_target(target)?;
    }
    match content {
        Some(_) if new.kind != NewKind::File => {
            Err(Error::new(ErrorKind::InvalidInput, "only a regular file can have content"))
        }
        Some(content) => content::check(content),
        None => Ok(()),
    }
}

fn check_target(target: &[u8]) -> Result<()> {
    if target.len() > PATH_BYTES_MAX {
        let message = format!("link target of {} bytes; at most {PATH_BYTES_MAX} are possible", target.len());
        return Err(Error::new(ErrorKind::NameTooLong, message));
    }
    if target.is_empty() || target.contains(&0) {
        return Err(Error::new(ErrorKind::InvalidInput, "a link target must not be empty or hold a NUL byte"));
    }
    Ok(())
}

fn create_new(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    parent: &InodeRecord,
    new: &NewInode,
    content: Option<&ContentChange>,
) -> TxResult<Attr> {
    frozen::require_changeable(parent)?;
    let above = ancestry::ancestry(tx, location.0, parent)?;
    ancestry::check_depth(tx, above, new.kind.kind())?;
    let (ino, kind) = (tx.given_inode.take().map_or_else(|| inode::new_id(tx), Ok)?, new.kind.kind());
    let directory = kind == FileKind::Directory;
    let inherited = if directory { parent.mode & SGID } else { 0 };
    let mut inode = InodeRecord {
        uid: new.uid,
        gid: new_gid(parent, new),
        size: if let NewKind::Symlink(target) = &new.kind { target.len() as u64 } else { 0 },
        ..InodeRecord::new(InodeBody::new(&new.kind, location.0, above.profile), new.mode | inherited, times.wall)
    };
    inode::note_directory(tx, &mut inode, location.0)?;
    inode::count(tx, ino, &inode, CountChange::Add)?;
    if let Some(content) = content {
        content::change(tx, times, ino, &mut inode, content)?;
    }
    inode.mtime = new.mtime.unwrap_or(inode.mtime);
    inode::put(tx, ino, &inode)?;
    add_entry(tx, times, location, EntryRecord { ino, kind })?;
    Ok(inode.attr(ino))
}

/// The group of a new inode. A directory with the sgid bit passes on its group.
fn new_gid(parent: &InodeRecord, new: &NewInode) -> u32 {
    if parent.mode & SGID != 0 { parent.gid } else { new.gid }
}

fn replace(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    parent: &InodeRecord,
    parent_ino: InodeId,
    new: &NewInode,
    content: Option<&ContentChange>,
) -> TxResult<Attr> {
    let profile = ancestry::ancestry(tx, parent_ino, parent)?.profile;
    let mut inode = inode::get_named(tx, ino)?;
    frozen::require_changeable(&inode)?;
    content::forget_content(tx, ino, &mut inode)?;
    let whole = ContentChange { keep_bytes: Some(0), ..content.cloned().unwrap_or_else(ContentChange::nothing) };
    charges::reweigh(tx, ino, &mut inode, |tx, inode| {
        content::keep_replaced(tx, times, ino, inode, &whole)?;
        inode.body = InodeBody::File { profile, directory: None };
        inode::note_directory(tx, inode, parent_ino)?;
        inode.mode = new.mode;
        inode.uid = new.uid;
        inode.gid = new_gid(parent, new);
        // A time that was set for the old content does not apply to the new content.
        inode.mtime = times.wall;
        content::change(tx, times, ino, inode, &whole)
    })?;
    inode.mtime = new.mtime.unwrap_or(inode.mtime);
    inode::put(tx, ino, &inode)?;
    Ok(inode.attr(ino))
}

pub(super) fn link(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, location: EntryLocation<'_>) -> TxResult<Attr> {
    let mut inode = inode::get(tx, ino)?;
    inode::directory(tx, location.0)?;
    if inode::entry(tx, location)?.is_some() {
        return fail(ErrorKind::Exists, format!("'{}' exists", location.1));
    }
    if inode.is_directory() {
        return fail(ErrorKind::NotPermitted, format!("inode {ino} is a folder, which has one name only"));
    }
    frozen::require_changeable(&inode)?;
    failed_save::require_none(tx, times.wall, EntryRecord { ino, kind: inode.kind() }, None)?;
    if inode.nlink == 0 {
        if tx.format_level()? < FORMAT_LEVEL_NAMING {
            return fail(ErrorKind::NotFound, format!("inode {ino} was removed"));
        }
        inode::restore(tx, ino, &mut inode)?;
    }
    if inode.nlink >= LINKS_MAX {
        return fail(ErrorKind::TooManyLinks, format!("inode {ino} has {} names already", inode.nlink));
    }
    charges::prepare_link(tx, ino, &inode)?;
    inode.nlink += 1;
    inode.ctime = times.wall;
    inode::note_directory(tx, &mut inode, location.0)?;
    inode::put(tx, ino, &inode)?;
    add_entry(tx, times, location, EntryRecord { ino, kind: inode.kind() })?;
    Ok(inode.attr(ino))
}

pub(super) fn unlink(tx: &mut Tx<'_>, times: EntryTimes, location: EntryLocation<'_>) -> TxResult<Attr> {
    inode::directory(tx, location.0)?;
    let there = existing(tx, location)?;
    if there.kind == FileKind::Directory {
        return fail(ErrorKind::IsDirectory, format!("'{}' is a folder", location.1));
    }
    remove_entry(tx, times, location, there)?;
    inode::drop_name(tx, times, location, there.ino, VersionEnd::Deleted)
}

pub(super) fn rmdir(tx: &mut Tx<'_>, times: EntryTimes, location: EntryLocation<'_>) -> TxResult<Attr> {
    inode::directory(tx, location.0)?;
    let there = existing(tx, location)?;
    if there.kind != FileKind::Directory {
        return fail(ErrorKind::NotDirectory, format!("'{}' is not a folder", location.1));
    }
    require_empty(tx, location, there)?;
    remove_entry(tx, times, location, there)?;
    inode::drop_name(tx, times, location, there.ino, VersionEnd::Deleted)
}

pub(super) fn existing(tx: &Tx<'_>, location: EntryLocation<'_>) -> TxResult<EntryRecord> {
    match inode::entry(tx, location)? {
        Some(entry) => Ok(entry),
        None => fail(ErrorKind::NotFound, format!("there is no '{}'", location.1)),
    }
}

pub(super) fn require_empty(tx: &Tx<'_>, location: EntryLocation<'_>, directory: EntryRecord) -> TxResult<()> {
    let inode = inode::get_named(tx, directory.ino)?;
    frozen::require_changeable(&inode)?;
    match inode.size {
        0 => Ok(()),
        entries => fail(ErrorKind::NotEmpty, format!("folder '{}' has {entries} entries", location.1)),
    }
}

/// Adds an entry and updates its directory.
pub(super) fn add_entry(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    entry: EntryRecord,
) -> TxResult<()> {
    add_uncharged(tx, times, location, entry)?;
    charges::entry_added(tx, location.0, &keys::entry(location.0, location.1), entry)
}

/// As [`add_entry`], without a change of totals.
pub(super) fn add_uncharged(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    entry: EntryRecord,
) -> TxResult<()> {
    let mut parent = inode::get_named(tx, location.0)?;
    parent.size += 1;
    if entry.kind == FileKind::Directory {
        let Some(nlink) = parent.nlink.checked_add(1) else {
            return fail(ErrorKind::TooManyLinks, format!("folder {} has too many folders in it", location.0));
        };
        parent.nlink = nlink;
    }
    parent.mtime = times.wall;
    parent.ctime = times.wall;
    inode::put(tx, location.0, &parent)?;
    staging_names::add(tx, location)?;
    tx.put(keys::entry(location.0, location.1), &entry)
}

/// Removes an entry and updates its directory.
pub(super) fn remove_entry(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    entry: EntryRecord,
) -> TxResult<()> {
    remove_uncharged(tx, times, location, entry)?;
    charges::entry_removed(tx, location.0, &keys::entry(location.0, location.1), entry)
}

/// As [`remove_entry`], without a change of totals.
pub(super) fn remove_uncharged(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    entry: EntryRecord,
) -> TxResult<()> {
    let mut parent = inode::get_named(tx, location.0)?;
    parent.size = parent.size.saturating_sub(1);
    if entry.kind == FileKind::Directory {
        parent.nlink = parent.nlink.saturating_sub(1);
    }
    parent.mtime = times.wall;
    parent.ctime = times.wall;
    inode::put(tx, location.0, &parent)?;
    tx.delete(keys::entry(location.0, location.1));
    staging_names::remove(tx, location)
}
