//! rename(2): move, replace and exchange. Errors have the same precedence as on Linux.

use super::EntryTimes;
use super::ancestry;
use super::dir::{self, EntryLocation};
use super::failed_save;
use super::inode;
use super::record::{EntryRecord, InodeBody};
use super::tx::{Tx, TxResult, fail};
use torchfs_protocol::meta::publish::{STAGING_PREFIX, is_staging_name};
use torchfs_protocol::meta::{Attr, FileKind, OpReply, RenameMode, VersionEnd};
use torchfs_protocol::{ErrorKind, InodeId};

pub(super) fn rename(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    from: EntryLocation<'_>,
    to: EntryLocation<'_>,
    mode: RenameMode,
) -> TxResult<OpReply> {
    inode::directory(tx, from.0)?;
    inode::directory(tx, to.0)?;
    let source = dir::existing(tx, from)?;
    let target = inode::entry(tx, to)?;
    match (mode, target) {
        (RenameMode::NoReplace, Some(_)) => return fail(ErrorKind::Exists, format!("'{}' exists", to.1)),
        (RenameMode::Exchange, None) => {
            return fail(ErrorKind::NotFound, format!("there is no '{}' to swap with", to.1));
        }
        _ => {}
    }
    check_ancestry(tx, (source, from), (target, to), mode)?;
    // If both names refer to the same inode, rename(2) changes nothing.
    if target.is_some_and(|target| target.ino == source.ino) {
        let moved = inode::get_named(tx, source.ino)?.attr(source.ino);
        return Ok(OpReply::Renamed { moved, other: None });
    }
    let exchanged = target.filter(|_| mode == RenameMode::Exchange).map(|target| (target, to.1, from.1));
    for (entry, name, new_name) in exchanged.into_iter().chain([(source, from.1, to.1)]) {
        // What is to be removed gets a staging name first. The prefix suffices, so that a replay gets the same result.
        let is_hidden =
            new_name.as_bytes().starts_with(STAGING_PREFIX.as_bytes()) || is_staging_name(new_name.as_bytes());
        if from.0 != to.0 || !is_hidden {
            failed_save::require_none(tx, times.wall, entry, Some(name))?;
        }
    }
    let moved = match target {
        Some(target) if mode == RenameMode::Exchange => exchange(tx, times, (source, from), (target, to))?,
        target => {
            if let Some(target) = target {
                remove_target(tx, times, source, target, to)?;
            }
            dir::remove_entry(tx, times, from, source)?;
            dir::add_entry(tx, times, to, source)?;
            update_moved(tx, times, source.ino, to.0)?
        }
    };
    Ok(OpReply::Renamed { moved, other: target.map(|target| target.ino) })
}

fn check_ancestry(
    tx: &Tx<'_>,
    (source, from): (EntryRecord, EntryLocation<'_>),
    (target, to): (Option<EntryRecord>, EntryLocation<'_>),
    mode: RenameMode,
) -> TxResult<()> {
    if from.0 == to.0 {
        return Ok(());
    }
    if source.kind == FileKind::Directory && ancestry::is_at_or_above(tx, source.ino, to.0)? {
        return fail(ErrorKind::InvalidInput, format!("folder '{}' cannot be moved into itself", from.1));
    }
    let target = target.filter(|target| target.kind == FileKind::Directory);
    let target_above = target.map_or(Ok(false), |target| ancestry::is_at_or_above(tx, target.ino, from.0))?;
    match mode {
        RenameMode::Exchange if !target_above => {
            ancestry::check_move(tx, source, to.0)?;
            target.map_or(Ok(()), |target| ancestry::check_move(tx, target, from.0))
        }
        _ if !target_above => ancestry::check_move(tx, source, to.0),
        RenameMode::Exchange => fail(ErrorKind::InvalidInput, format!("folder '{}' cannot be moved into itself", to.1)),
        _ => fail(ErrorKind::NotEmpty, format!("folder '{}' holds what is to replace it", to.1)),
    }
}

/// Removes the name that a file or directory is going to take.
pub(super) fn remove_target(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    source: EntryRecord,
    target: EntryRecord,
    to: EntryLocation<'_>,
) -> TxResult<()> {
    match (source.kind == FileKind::Directory, target.kind == FileKind::Directory) {
        (true, false) => return fail(ErrorKind::NotDirectory, format!("'{}' is not a folder", to.1)),
        (false, true) => return fail(ErrorKind::IsDirectory, format!("'{}' is a folder", to.1)),
        (true, true) => dir::require_empty(tx, to, target)?,
        (false, false) => {}
    }
    dir::remove_entry(tx, times, to, target)?;
    inode::drop_name(tx, times, to, target.ino, VersionEnd::Replaced)?;
    failed_save::follow_names(tx, target.ino)
}

fn exchange(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    (source, from): (EntryRecord, EntryLocation<'_>),
    (target, to): (EntryRecord, EntryLocation<'_>),
) -> TxResult<Attr> {
    dir::remove_entry(tx, times, from, source)?;
    dir::remove_entry(tx, times, to, target)?;
    dir::add_entry(tx, times, from, target)?;
    dir::add_entry(tx, times, to, source)?;
    update_moved(tx, times, target.ino, from.0)?;
    update_moved(tx, times, source.ino, to.0)
}

/// Updates an inode after it has got a name in another directory. A directory also gets its new parent.
pub(super) fn update_moved(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, new_parent: InodeId) -> TxResult<Attr> {
    let mut inode = inode::get_named(tx, ino)?;
    inode.ctime = times.wall;
    if let InodeBody::Directory { parent, .. } = &mut inode.body {
        *parent = new_parent;
    }
    inode::note_directory(tx, &mut inode, new_parent)?;
    inode::put(tx, ino, &inode)?;
    tx.walks.forget();
    Ok(inode.attr(ino))
}
