//! Publishes a file. A new inode takes the names, the extended attributes and the earlier versions of the old one, which
//! becomes an earlier version itself. So its open handles keep their content.

use super::inode::{self, CountChange};
use super::name_search::{self, SEARCHED_ENTRIES_MAX};
use super::record::{EntryRecord, VersionOwner};
use super::tx::{Tx, TxResult, fail};
use super::version::{self, EndedVersion};
use super::{EntryTimes, dir, failed_save, lazy_file, lock, named, retention, xattr};
use torchfs_protocol::meta::publish::{FilePublication, PublishedContent, RECEIPT_ATTRIBUTE, is_content_attribute};
use torchfs_protocol::meta::{Attr, FileKind, IfExists, Name, OpReply, VersionEnd, XattrMode, XattrName};
use torchfs_protocol::{ErrorKind, InodeId, Version};

/// Copying so many bytes of attributes costs as much as reading a directory entry. Each attribute counts 256 more.
const ATTRIBUTE_BYTES_PER_ENTRY: usize = 32;

/// See [`PublishOp::File`](torchfs_protocol::meta::publish::PublishOp::File).
pub(super) fn file(tx: &mut Tx<'_>, times: EntryTimes, file: &FilePublication) -> TxResult<OpReply> {
    let location = (file.parent, &file.name);
    inode::directory(tx, file.parent)?;
    let attr_of = |tx: &Tx<'_>, ino| inode::get_named(tx, ino).map(|inode| inode.attr(ino));
    let old = inode::entry(tx, location)?.map(|entry| attr_of(tx, entry.ino)).transpose()?;
    file.expected.check(old.as_ref())?;
    let names = old.as_ref().map_or(Ok(Vec::new()), |old| replaced_names(tx, file, old))?;
    let (is_new, old) = (old.is_none(), old.filter(|_| !names.is_empty()));
    if let Some(Attr { ino, kind, .. }) = old {
        names
            .iter()
            .try_for_each(|(parent, name)| dir::remove_entry(tx, times, (*parent, name), EntryRecord { ino, kind }))?;
    }
    let created = match &file.content {
        PublishedContent::Stored(change) => {
            dir::create(tx, times, location, &file.inode, IfExists::Replace, Some(change))
        }
        PublishedContent::Lazy(object) => {
            lazy_file::create(tx, times, location, &file.inode, IfExists::Replace, object, None)
        }
    };
    let ino = created?.ino;
    for (parent, name) in names.iter().filter(|(parent, name)| (*parent, name) != location) {
        dir::link(tx, times, ino, (*parent, name))?;
    }
    match &old {
        Some(old) if old.kind == FileKind::File => {
            inherit(tx, times, old, ino, file.parent)?;
            retire(tx, times, (old.ino, names.len() as u32), ino, file.parent)?;
        }
        Some(old) => _ = inode::drop_name(tx, times, location, old.ino, VersionEnd::Replaced)?,
        None => {}
    }
    match &file.attributes[..] {
        [(name, value)] if is_new => _ = xattr::set_first(tx, times, ino, name, value)?,
        all => all.iter().try_for_each(|(name, value)| xattr::set(tx, times, ino, name, value, XattrMode::Either))?,
    }
    let attr = attr_of(tx, ino)?;
    if let Some(receipt) = &file.receipt {
        inode::directory(tx, receipt.directory)?;
        let name = XattrName::new(RECEIPT_ATTRIBUTE)?;
        xattr::set(tx, times, receipt.directory, &name, &receipt.encode(&attr), XattrMode::Create)?;
    }
    match old {
        Some(old) => Ok(OpReply::Renamed { moved: attr, other: Some(old.ino) }),
        None => named(tx, file.parent, attr),
    }
}

/// The names that the old inode loses. With none, a file is overwritten in place, and anything else is an error.
fn replaced_names(tx: &mut Tx<'_>, file: &FilePublication, old: &Attr) -> TxResult<Vec<(InodeId, Name)>> {
    let too_much =
        || fail(ErrorKind::TooLarge, "the files of this request have too many names and attributes; send fewer");
    let (own, is_file) = (vec![(file.parent, file.name.clone())], old.kind == FileKind::File);
    if old.xattr_bytes > 0 && tx.searched_entries > SEARCHED_ENTRIES_MAX {
        too_much()
    } else if old.kind != FileKind::Directory && file.breaks_links && (!is_file || old.nlink > 1) {
        Ok(own)
    } else if !is_file || lock::is_held_exclusively(tx, old.ino)? {
        // The lock must continue excluding programs that open the name later.
        Ok(Vec::new())
    } else if old.nlink == 1 {
        Ok(own)
    } else {
        let is_first = tx.searched_entries == 0;
        match name_search::all_names(tx, old.ino, old.nlink, &file.name)? {
            None if !is_first => too_much(),
            names => Ok(names.unwrap_or_default()),
        }
    }
}

/// Gives the new inode the next version, and the attributes that outlast content.
fn inherit(tx: &mut Tx<'_>, times: EntryTimes, old: &Attr, ino: InodeId, parent: InodeId) -> TxResult<()> {
    let mut new = inode::get_named(tx, ino)?;
    let ctime = new.ctime;
    if old.xattr_bytes > 0 {
        for (name, value) in xattr::all(tx, old.ino)? {
            tx.searched_entries += (256 + value.len()) / ATTRIBUTE_BYTES_PER_ENTRY;
            if !is_content_attribute(&name) {
                xattr::set(tx, times, ino, &name, &value, XattrMode::Either)?;
            }
        }
        new = inode::get_named(tx, ino)?;
    }
    (new.version, new.ctime) = (Version(old.version.0 + 1), ctime);
    inode::note_directory(tx, &mut new, parent)?;
    inode::put(tx, ino, &new)
}

/// See [`FeatureQuery::Successor`](torchfs_protocol::meta::FeatureQuery::Successor).
pub(super) fn successor(tx: &Tx<'_>, ino: InodeId) -> TxResult<Option<InodeId>> {
    let Some(until) = inode::find(tx, ino)?.and_then(|old| old.orphan_since) else { return Ok(None) };
    Ok(version::owner(tx, ino, until)?.filter(|owner| owner.name.is_none()).map(|owner| owner.ino))
}

/// Takes so many names from the old inode. Without any, it is the latest earlier content of the new one.
fn retire(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    (ino, names): (InodeId, u32),
    new: InodeId,
    parent: InodeId,
) -> TxResult<()> {
    let mut old = inode::get_named(tx, ino)?;
    (old.nlink, old.ctime) = (old.nlink.saturating_sub(names), times.wall);
    if old.nlink == 0 {
        let owner = VersionOwner { ino: new, name: None };
        version::move_list(tx, &VersionOwner { ino, name: None }, &owner)?;
        inode::note_directory(tx, &mut old, parent)?;
        let retention_seconds = if old.allocated > 0 { retention::seconds(tx, Some(parent))? } else { 0 };
        version::enqueue(
            tx,
            times,
            ino,
            &mut old,
            EndedVersion { owner, end: VersionEnd::Overwritten, retention_seconds },
        )?;
        inode::count(tx, ino, &old, CountChange::Remove)?;
    }
    inode::put(tx, ino, &old)?;
    failed_save::follow_names(tx, ino)
}
