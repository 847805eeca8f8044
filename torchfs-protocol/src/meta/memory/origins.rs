//! Origins, and files whose content is an object there.

use super::{Inode, NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::meta::publish::REVERTED_ATTRIBUTE;
use crate::meta::{
    Attr, IfExists, Name, NewInode, NewKind, OriginId, OriginObject, OriginObjectId, OriginRecord, OriginTotals,
    XattrMode, XattrName,
};

impl NamespaceModel {
    pub(super) fn create_lazy(
        &mut self,
        (parent, name): (InodeId, &Name),
        inode: &NewInode,
        if_exists: IfExists,
        object: &OriginObject,
        xattr: Option<&(XattrName, Vec<u8>)>,
    ) -> Result<Attr> {
        object.check()?;
        self.origin(object.origin)?;
        if inode.kind != NewKind::File {
            return fail(ErrorKind::InvalidInput, "only a regular file can have content");
        }
        let there = self.directories.get(&parent).and_then(|entries| entries.get(name)).copied();
        if if_exists == IfExists::Keep && there.is_some() {
            return self.create(parent, name, inode, if_exists, None);
        }
        if let Some((name, value)) = xattr {
            let others = there.map(|ino| self.inode(ino).map(|inode| inode.xattrs.clone())).transpose()?;
            super::names::check_xattr(&others.unwrap_or_default(), name, value)?;
        }
        let id = OriginObjectId(self.next_stripe);
        self.new_object = Some(id);
        let created = self.create(parent, name, inode, if_exists, Some(&object.content(id)));
        self.new_object = None;
        let ino = created?.ino;
        self.next_stripe += 1;
        self.objects.insert(id, object.clone());
        if let Some((name, value)) = xattr {
            self.set_xattr(ino, name, value, XattrMode::Either)?;
        }
        self.attr(ino)
    }

    pub(super) fn revert_to_origin(&mut self, ino: InodeId, version: Version) -> Result<Attr> {
        self.require_file(ino)?;
        let inode = self.inode(ino)?;
        if version != inode.version {
            return fail(ErrorKind::Stale, format!("inode {ino} has version {} by now", inode.version));
        }
        let mark = XattrName::new(REVERTED_ATTRIBUTE)?;
        let is_unwritten =
            version == Version(1) || inode.xattrs.contains_key(&mark) || inode.origin_bytes() == inode.size;
        let object = inode.extents.extents().iter().find_map(|it| self.objects.get(&OriginObjectId::of(it.stripe)?));
        let Some(object) = object.filter(|object| is_unwritten && object.size == inode.size).cloned() else {
            return fail(ErrorKind::Conflict, "the file is not lazy, or may have been written to");
        };

        let id = OriginObjectId(self.next_stripe);
        let change = object.replacing_content(id, inode.mtime);
        self.new_object = Some(id);
        let committed = self.commit(ino, Some(version), &change);
        self.new_object = None;
        committed?;
        self.next_stripe += 1;
        self.objects.insert(id, object);
        self.set_xattr(ino, &mark, &[], XattrMode::Either)?;
        self.attr(ino)
    }

    pub(super) fn create_origin(&mut self, origin: &OriginRecord) -> Result<()> {
        origin.check()?;
        if self.origins.entry(origin.id()).or_insert_with(|| origin.clone()) != origin {
            return fail(ErrorKind::Conflict, "another origin has this id");
        }
        Ok(())
    }

    pub(super) fn origin(&self, id: OriginId) -> Result<&OriginRecord> {
        self.origins.get(&id).map_or_else(|| fail(ErrorKind::NotFound, format!("there is no origin {id}")), Ok)
    }

    pub(super) fn origin_objects(&self, ids: &[OriginObjectId]) -> Vec<(OriginObjectId, OriginObject)> {
        let extents = || self.inodes.values().flat_map(|inode| inode.extents.extents());
        let objects = ids.iter().filter_map(|id| self.objects.get_key_value(id));
        let used = objects.filter(|(id, _)| extents().any(|extent| extent.stripe == id.stripe()));
        used.map(|(id, object)| (*id, object.clone())).collect()
    }

    pub(super) fn origin_totals(&self) -> OriginTotals {
        let named = self.inodes.values().filter(|inode| inode.orphan_since.is_none());
        let bytes: Vec<u64> = named.map(Inode::origin_bytes).filter(|bytes| *bytes > 0).collect();
        OriginTotals { files: bytes.len() as u64, bytes: bytes.into_iter().map(u128::from).sum() }
    }
}
