//! Names and attributes.

use super::content::{at, check_time};
use super::{Inode, NamespaceModel, fail, list_bytes};
use crate::error::{ErrorKind, Result};
use crate::ids::{ClientId, InodeId};
use crate::meta::{
    Attr, AttrChange, ContentChange, DirEntry, FileKind, IfExists, Listing, Name, NewInode, NewKind, OpReply,
    RenameMode, SetTime, VersionEnd, XATTR_VALUES_BYTES_MAX, XattrMode, XattrName,
};
use crate::settings::{LINKS_MAX, LIST_BYTES_MAX, LIST_ENTRIES_MAX, PATH_BYTES_MAX, XATTR_BYTES_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

type ParentAndName<'a> = (InodeId, &'a Name);

impl NamespaceModel {
    /// The entries of a directory that has a name.
    pub(super) fn entries(&self, ino: InodeId) -> Result<&BTreeMap<Name, InodeId>> {
        if !self.inode(ino)?.is_directory() {
            return fail(ErrorKind::NotDirectory, format!("inode {ino} is not a directory"));
        }
        match self.directories.get(&ino) {
            Some(entries) => Ok(entries),
            None => fail(ErrorKind::NotFound, format!("directory {ino} was removed")),
        }
    }

    pub(super) fn existing(&self, parent: InodeId, name: &Name) -> Result<InodeId> {
        match self.entries(parent)?.get(name) {
            Some(ino) => Ok(*ino),
            None => fail(ErrorKind::NotFound, format!("there is no '{name}'")),
        }
    }

    pub(super) fn create(
        &mut self,
        parent: InodeId,
        name: &Name,
        new: &NewInode,
        if_exists: IfExists,
        content: Option<&ContentChange>,
    ) -> Result<Attr> {
        check_new(new, content)?;
        let there = self.entries(parent)?.get(name).copied();
        let there_kind = there.map(|ino| self.inode(ino).map(|inode| inode.kind.kind())).transpose()?;
        match (if_exists, there, there_kind) {
            (_, None, _) => self.create_new(parent, name, new, content),
            (IfExists::Keep, Some(ino), Some(kind)) if kind == new.kind.kind() => self.attr(ino),
            (IfExists::Replace, Some(ino), Some(FileKind::File)) if new.kind == NewKind::File => {
                let nothing = ContentChange::nothing();
                let change = ContentChange { keep_bytes: Some(0), ..content.unwrap_or(&nothing).clone() };
                self.check_content(&change)?;
                self.keep_replaced(ino, &change)?;
                self.drop_content_attributes(ino)?;
                self.take(ino, parent, new, Some(&change))?;
                self.attr(ino)
            }
            (IfExists::Replace, _, Some(FileKind::Directory)) if new.kind != NewKind::Directory => {
                fail(ErrorKind::IsDirectory, format!("'{name}' is a directory"))
            }
            _ => fail(ErrorKind::Exists, format!("'{name}' exists")),
        }
    }

    fn create_new(
        &mut self,
        parent: InodeId,
        name: &Name,
        new: &NewInode,
        content: Option<&ContentChange>,
    ) -> Result<Attr> {
        content.map_or(Ok(()), |content| self.check_content(content))?;
        let reserved = self.step.as_ref().and_then(|step| step.shown.as_ref()).map(|shown| shown.ino);
        let ino = reserved.unwrap_or(InodeId(self.next_inode));
        self.next_inode += u64::from(reserved.is_none());
        self.inodes.insert(ino, Inode::new(new.kind.clone(), self.file_time()));
        if new.kind == NewKind::Directory {
            self.directories.insert(ino, BTreeMap::new());
        }
        self.take(ino, parent, new, content)?;
        self.enter((parent, name), ino);
        self.attr(ino)
    }

    /// Gives an existing inode the attributes and content of a new one.
    fn take(&mut self, ino: InodeId, parent: InodeId, new: &NewInode, content: Option<&ContentChange>) -> Result<()> {
        let (profile, _) = self.profile(parent)?;
        let (folder_mode, folder_gid) = (self.inode(parent)?.mode, self.inode(parent)?.gid);
        let sgid = folder_mode & 0o2000;
        let inode = self.inode_mut(ino)?;
        inode.parent = parent;
        inode.mode = new.mode | if inode.is_directory() { sgid } else { 0 };
        inode.uid = new.uid;
        inode.gid = if sgid == 0 { new.gid } else { folder_gid };
        inode.profile = (new.kind == NewKind::File).then_some(profile);
        if let Some(content) = content {
            // The mtime of the old content does not apply to the new content.
            self.inode_mut(ino)?.mtime = self.file_time();
            self.change_content(ino, content)?;
        }
        let inode = self.inode_mut(ino)?;
        inode.mtime = new.mtime.unwrap_or(inode.mtime);
        Ok(())
    }

    fn touch(&mut self, directory: InodeId) {
        let now = self.file_time();
        if let Some(inode) = self.inodes.get_mut(&directory) {
            (inode.mtime, inode.ctime) = (now, now);
        }
    }

    pub(super) fn enter(&mut self, (parent, name): ParentAndName<'_>, ino: InodeId) {
        let replaced = self.directories.entry(parent).or_default().insert(name.clone(), ino);
        replaced.into_iter().for_each(|replaced| self.remove_link(replaced));
        *self.links.entry(ino).or_default() += 1;
        self.touch(parent);
    }

    pub(super) fn leave(&mut self, (parent, name): ParentAndName<'_>) {
        let removed = self.directories.entry(parent).or_default().remove(name);
        removed.into_iter().for_each(|removed| self.remove_link(removed));
        self.touch(parent);
    }

    fn remove_link(&mut self, ino: InodeId) {
        match self.links.get_mut(&ino) {
            Some(links) if *links > 1 => *links -= 1,
            _ => drop(self.links.remove(&ino)),
        }
    }

    pub(super) fn link(&mut self, ino: InodeId, parent: InodeId, name: &Name) -> Result<Attr> {
        let attr = self.attr(ino)?;
        if self.entries(parent)?.contains_key(name) {
            return fail(ErrorKind::Exists, format!("'{name}' exists"));
        }
        match attr {
            Attr { kind: FileKind::Directory, .. } => {
                fail(ErrorKind::NotPermitted, format!("inode {ino} is a directory"))
            }
            Attr { nlink: LINKS_MAX.., .. } => fail(ErrorKind::TooManyLinks, format!("inode {ino} has too many names")),
            _ => {
                self.enter((parent, name), ino);
                self.unlist_version(ino);
                let now = self.file_time();
                let inode = self.inode_mut(ino)?;
                (inode.ctime, inode.orphan_since, inode.parent) = (now, None, parent);
                self.attr(ino)
            }
        }
    }

    pub(super) fn unlink(&mut self, parent: InodeId, name: &Name) -> Result<Attr> {
        let ino = self.existing(parent, name)?;
        if self.inode(ino)?.is_directory() {
            return fail(ErrorKind::IsDirectory, format!("'{name}' is a directory"));
        }
        self.leave((parent, name));
        self.lose_name(ino, (parent, name), VersionEnd::Deleted)
    }

    /// Updates an inode that has lost a name.
    pub(super) fn lose_name(&mut self, ino: InodeId, from: ParentAndName<'_>, end: VersionEnd) -> Result<Attr> {
        let now = self.file_time();
        self.directories.remove(&ino);
        let nlink = self.attr(ino)?.nlink;
        let inode = self.inode_mut(ino)?;
        inode.ctime = now;
        let directory = if inode.is_directory() { ino } else { from.0 };
        if nlink == 0 {
            let is_new = ino >= self.first_new_inode;
            let retention =
                if is_new { Duration::ZERO } else { self.retention(directory).0.max(self.retention_below(ino)) };
            self.end_version(ino, (from.0, Some(from.1.clone())), end, retention);
        }
        self.attr(ino)
    }

    pub(super) fn rmdir(&mut self, parent: InodeId, name: &Name) -> Result<Attr> {
        let ino = self.existing(parent, name)?;
        if !self.inode(ino)?.is_directory() {
            return fail(ErrorKind::NotDirectory, format!("'{name}' is not a directory"));
        }
        if !self.entries(ino)?.is_empty() {
            return fail(ErrorKind::NotEmpty, format!("directory '{name}' has entries"));
        }
        self.leave((parent, name));
        self.lose_name(ino, (parent, name), VersionEnd::Deleted)
    }

    fn is_at_or_above(&self, above: InodeId, ino: InodeId) -> Result<bool> {
        Ok(ino == above || (ino != InodeId::ROOT && self.is_at_or_above(above, self.inode(ino)?.parent)?))
    }

    pub(super) fn rename(
        &mut self,
        from: ParentAndName<'_>,
        to: ParentAndName<'_>,
        mode: RenameMode,
    ) -> Result<OpReply> {
        self.entries(from.0)?;
        self.entries(to.0)?;
        let source = self.existing(from.0, from.1)?;
        let target = self.entries(to.0)?.get(to.1).copied();
        match (mode, target) {
            (RenameMode::NoReplace, Some(_)) => return fail(ErrorKind::Exists, format!("'{}' exists", to.1)),
            (RenameMode::Exchange, None) => return fail(ErrorKind::NotFound, format!("there is no '{}'", to.1)),
            _ => {}
        }
        if self.is_at_or_above(source, to.0)? {
            return fail(ErrorKind::InvalidInput, format!("directory '{}' cannot be moved into itself", from.1));
        }
        if let Some(target) = target {
            if self.is_at_or_above(target, from.0)? {
                let kind = if mode == RenameMode::Exchange { ErrorKind::InvalidInput } else { ErrorKind::NotEmpty };
                return fail(kind, format!("'{}' contains the directory to be moved", to.1));
            }
            if target == source {
                return Ok(OpReply::Renamed { moved: self.attr(source)?, other: None });
            }
            if mode != RenameMode::Exchange {
                self.check_replace(source, target)?;
            }
        }
        self.leave(from);
        self.leave(to);
        self.enter(to, source);
        self.moved(source, to.0)?;
        match target {
            Some(target) if mode == RenameMode::Exchange => {
                self.enter(from, target);
                self.moved(target, from.0)?;
            }
            Some(target) => {
                self.lose_name(target, to, VersionEnd::Replaced)?;
            }
            None => {}
        }
        Ok(OpReply::Renamed { moved: self.attr(source)?, other: target })
    }

    pub(super) fn check_replace(&self, source: InodeId, target: InodeId) -> Result<()> {
        match (self.inode(source)?.is_directory(), self.inode(target)?.is_directory()) {
            (true, false) => fail(ErrorKind::NotDirectory, "a directory can replace only a directory"),
            (false, true) => fail(ErrorKind::IsDirectory, "only a directory can replace a directory"),
            (true, true) if !self.entries(target)?.is_empty() => fail(ErrorKind::NotEmpty, "the directory has entries"),
            _ => Ok(()),
        }
    }

    pub(super) fn moved(&mut self, ino: InodeId, parent: InodeId) -> Result<()> {
        let now = self.file_time();
        let inode = self.inode_mut(ino)?;
        (inode.ctime, inode.parent) = (now, parent);
        Ok(())
    }

    pub(super) fn set_attr(&mut self, ino: InodeId, change: &AttrChange) -> Result<Attr> {
        change.mode.map_or(Ok(()), check_mode)?;
        change.atime.map_or(Ok(()), check_time)?;
        change.mtime.map_or(Ok(()), check_time)?;
        let now = self.file_time();
        let inode = self.inode_mut(ino)?;
        inode.mode = change.mode.unwrap_or(inode.mode);
        inode.uid = change.uid.unwrap_or(inode.uid);
        inode.gid = change.gid.unwrap_or(inode.gid);
        inode.atime = change.atime.map_or(inode.atime, |time| at(time, now));
        inode.mtime = change.mtime.map_or(inode.mtime, |time| at(time, now));
        inode.ctime = now;
        self.attr(ino)
    }

    pub(super) fn set_xattr(&mut self, ino: InodeId, name: &XattrName, value: &[u8], mode: XattrMode) -> Result<()> {
        check_value(name, value)?;
        let now = self.file_time();
        let inode = self.inode_mut(ino)?;
        match (mode, inode.xattrs.contains_key(name)) {
            (XattrMode::Create, true) => return fail(ErrorKind::Exists, format!("attribute '{name}' exists")),
            (XattrMode::Replace, false) => {
                return fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'"));
            }
            _ => {}
        }
        check_xattr(&inode.xattrs, name, value)?;
        inode.xattrs.insert(name.clone(), value.to_vec());
        inode.ctime = now;
        Ok(())
    }

    pub(super) fn remove_xattr(&mut self, ino: InodeId, name: &XattrName) -> Result<()> {
        let now = self.file_time();
        let inode = self.inode_mut(ino)?;
        if inode.xattrs.remove(name).is_none() {
            return fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'"));
        }
        inode.ctime = now;
        Ok(())
    }

    pub(super) fn list(
        &self,
        client: Option<ClientId>,
        ino: InodeId,
        after: Option<&Name>,
        limit: u32,
        extents: bool,
    ) -> Result<Listing> {
        let limit = limit as usize;
        if limit == 0 || limit > LIST_ENTRIES_MAX {
            return fail(ErrorKind::InvalidInput, format!("a page of {limit} entries"));
        }
        self.check_free(client, ino)?;
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut rest = self.entries(ino)?.range::<Name, _>((start, Bound::Unbounded)).peekable();
        let mut listing = Listing { entries: Vec::new(), stripes: Vec::new(), more: false };
        let mut bytes = 0;
        while let Some((name, child)) = rest.next_if(|_| listing.entries.len() < limit && bytes < LIST_BYTES_MAX) {
            let inode = self.inode(*child)?;
            let entry = DirEntry {
                name: name.clone(),
                attr: self.attr(*child)?,
                target: if let NewKind::Symlink(target) = &inode.kind { Some(target.clone()) } else { None },
                extents: if extents { inode.extents.extents().to_vec() } else { Vec::new() },
            };
            bytes += 128 + entry.target.as_ref().map_or(0, Vec::len) + 64 * entry.extents.len();
            listing.entries.push(entry);
        }
        listing.more = rest.peek().is_some();
        listing.stripes = self.stripes_of(listing.entries.iter().flat_map(|entry| &entry.extents));
        Ok(listing)
    }
}

fn check_new(new: &NewInode, content: Option<&ContentChange>) -> Result<()> {
    check_mode(new.mode)?;
    new.mtime.map_or(Ok(()), |time| check_time(SetTime::At(time)))?;
    match &new.kind {
        NewKind::Symlink(target) if target.len() > PATH_BYTES_MAX => {
            return fail(ErrorKind::NameTooLong, format!("link target of {} bytes", target.len()));
        }
        NewKind::Symlink(target) if target.is_empty() || target.contains(&0) => {
            return fail(ErrorKind::InvalidInput, "a link target is empty or holds a NUL byte");
        }
        _ => {}
    }
    match content {
        Some(_) if new.kind != NewKind::File => fail(ErrorKind::InvalidInput, "only a regular file can have content"),
        Some(content) => super::content::check(content),
        None => Ok(()),
    }
}

pub(super) fn check_mode(mode: u32) -> Result<()> {
    if mode <= 0o7777 { Ok(()) } else { fail(ErrorKind::InvalidInput, format!("impossible mode {mode:o}")) }
}

fn check_value(name: &XattrName, value: &[u8]) -> Result<()> {
    if value.len() > XATTR_BYTES_MAX {
        return fail(ErrorKind::TooLarge, format!("attribute '{name}' of {} bytes", value.len()));
    }
    Ok(())
}

/// Checks that an inode with these attributes has room for another value.
pub(super) fn check_xattr(xattrs: &BTreeMap<XattrName, Vec<u8>>, name: &XattrName, value: &[u8]) -> Result<()> {
    check_value(name, value)?;
    let names: BTreeSet<&XattrName> = xattrs.keys().chain([name]).collect();
    if list_bytes(names) > XATTR_BYTES_MAX {
        return fail(ErrorKind::TooLarge, "the names of all attributes are too long together");
    }
    let others = xattrs.iter().filter(|(other, _)| *other != name).map(|(_, value)| value.len());
    if others.sum::<usize>() + value.len() > XATTR_VALUES_BYTES_MAX {
        return fail(ErrorKind::TooLarge, "the values of all attributes are too long together");
    }
    Ok(())
}
