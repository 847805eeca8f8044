//! Publications and transactions.

use super::versions::bytes_in;
use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, Version};
use crate::meta::publish::{
    ExpectedDirectory, FilePublication, PublishOp, PublishedContent, RECEIPT_ATTRIBUTE, is_content_attribute,
};
use crate::meta::{
    Attr, FileKind, IfExists, LockMode, MetaOp, MetaResponse, Name, OpReply, VersionEnd, XattrMode, XattrName,
};
use std::time::Duration;

impl NamespaceModel {
    pub(super) fn run_publish(&mut self, op: &PublishOp) -> Result<OpReply> {
        match op {
            PublishOp::File(file) => {
                let before = self.clone();
                self.publish_file(file).inspect_err(|_| *self = before)
            }
            PublishOp::Transaction { .. } => fail(ErrorKind::InvalidInput, "a transaction must begin a batch"),
            PublishOp::MarkFailedSave { .. } => {
                fail(ErrorKind::Unsupported, "metadata in memory marks no failed saves")
            }
        }
    }

    /// The caller undoes a failure.
    pub(super) fn run_transaction(
        &mut self,
        without_settings: Option<InodeId>,
        ops: &[MetaOp],
        expected: &[ExpectedDirectory],
    ) -> Result<MetaResponse> {
        if let Some(ino) = without_settings {
            self.entries(ino)?;
            let has_policy = self.retentions.contains_key(&ino) || self.write_backs.contains_key(&ino);
            if has_policy || self.quotas.contains_key(&ino) || self.inode(ino)?.profile.is_some() {
                return fail(ErrorKind::NotEmpty, "the directory has a setting");
            }
        }
        let mut replies = vec![Ok(OpReply::Done)];
        for op in ops {
            if !matches!(
                op,
                MetaOp::Rename { .. } | MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } | MetaOp::SetXattr { .. }
            ) {
                return fail(
                    ErrorKind::InvalidInput,
                    "a transaction can only move and remove names, and set attributes",
                );
            }
            replies.push(Ok(self.run(op)?));
        }
        for ExpectedDirectory { parent, name, ino, entries } in expected {
            let found = self.directories.get(parent).and_then(|entries| entries.get(name));
            if found != Some(ino) || self.attr(*ino)?.size != *entries {
                return fail(ErrorKind::Stale, "a directory has changed");
            }
        }
        Ok(MetaResponse::Batch(replies))
    }

    pub(super) fn drop_content_attributes(&mut self, ino: InodeId) -> Result<()> {
        self.inode_mut(ino).map(|inode| inode.xattrs.retain(|name, _| !is_content_attribute(name)))
    }

    fn publish_file(&mut self, file: &FilePublication) -> Result<OpReply> {
        let location = (file.parent, &file.name);
        let old = self.entries(file.parent)?.get(&file.name).map(|ino| self.attr(*ino)).transpose()?;
        file.expected.check(old.as_ref())?;
        let names = old.as_ref().map_or_else(Vec::new, |old| self.replaced_names(file, old));
        names.iter().for_each(|(parent, name)| self.leave((*parent, name)));
        let created = match &file.content {
            PublishedContent::Stored(change) => {
                self.create(file.parent, &file.name, &file.inode, IfExists::Replace, Some(change))
            }
            PublishedContent::Lazy(object) => self.create_lazy(location, &file.inode, IfExists::Replace, object, None),
        };
        let (ino, old) = (created?.ino, old.filter(|_| !names.is_empty()));
        for (parent, name) in names.iter().filter(|(parent, name)| (*parent, name) != location) {
            self.link(ino, *parent, name)?;
        }
        match &old {
            Some(old) if old.kind == FileKind::File => self.succeed(old, ino, file.parent)?,
            Some(old) => _ = self.lose_name(old.ino, location, VersionEnd::Replaced)?,
            None => {}
        }
        file.attributes.iter().try_for_each(|(name, value)| self.set_xattr(ino, name, value, XattrMode::Either))?;
        let attr = self.attr(ino)?;
        if let Some(receipt) = &file.receipt {
            self.entries(receipt.directory)?;
            self.set_xattr(
                receipt.directory,
                &XattrName::new(RECEIPT_ATTRIBUTE)?,
                &receipt.encode(&attr),
                XattrMode::Create,
            )?;
        }
        match old {
            Some(old) => Ok(OpReply::Renamed { moved: attr, other: Some(old.ino) }),
            None => self.named_reply(file.parent, attr),
        }
    }

    fn replaced_names(&self, file: &FilePublication, old: &Attr) -> Vec<(InodeId, Name)> {
        let mut locks = self.locks.get(&old.ino).into_iter().flat_map(|locks| &locks.held);
        if old.kind != FileKind::Directory && file.breaks_links && (old.kind != FileKind::File || old.nlink > 1) {
            return vec![(file.parent, file.name.clone())];
        } else if old.kind != FileKind::File || locks.any(|lock| lock.mode == LockMode::Exclusive) {
            return Vec::new();
        }
        let all =
            self.directories.iter().flat_map(|(parent, entries)| entries.iter().map(move |entry| (parent, entry)));
        all.filter(|(_, (_, ino))| **ino == old.ino).map(|(parent, (name, _))| (*parent, name.clone())).collect()
    }

    /// Passes on what outlasts the content of a file.
    fn succeed(&mut self, old: &Attr, new: InodeId, parent: InodeId) -> Result<()> {
        let earlier = self.inode(old.ino)?.clone();
        let retention = if bytes_in(&earlier) > 0 { self.retention(parent).0 } else { Duration::ZERO };
        let inode = self.inode_mut(new)?;
        (inode.version, inode.parent, inode.xattrs) = (Version(old.version.0 + 1), parent, earlier.xattrs);
        self.drop_content_attributes(new)?;
        self.inode_mut(old.ino)?.ctime = self.file_time();
        if self.attr(old.ino)?.nlink == 0 {
            if let Some(versions) = self.versions.remove(&(old.ino, None)) {
                self.versions.insert((new, None), versions);
            }
            self.end_version(old.ino, (new, None), VersionEnd::Overwritten, retention);
        }
        Ok(())
    }
}
