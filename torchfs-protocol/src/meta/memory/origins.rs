//! Origins, and files whose content is an object there.

use super::{Inode, NamespaceModel, done, fail};
use crate::error::{ErrorKind, Result};
use crate::meta::{
    AddedOp, AddedQuery, IfExists, NewKind, OpReply, OriginId, OriginObjectId, OriginRecord, OriginTotals, QueryReply,
    XattrMode,
};

impl NamespaceModel {
    pub(super) fn run_added(&mut self, op: &AddedOp) -> Result<OpReply> {
        match op {
            AddedOp::SetWriteBack { .. }
            | AddedOp::Delegate { .. }
            | AddedOp::ReserveInodes(_)
            | AddedOp::ReturnDelegation(_)
            | AddedOp::RecallDelegation { .. }
            | AddedOp::Sequence { .. } => fail(ErrorKind::Unsupported, "metadata in memory has no write-back"),
            AddedOp::CreateOrigin(origin) => self.create_origin(origin).map(done),
            AddedOp::CreateLazy { parent, name, inode, if_exists, object, xattr } => {
                object.check()?;
                self.origin(object.origin)?;
                if inode.kind != NewKind::File {
                    return fail(ErrorKind::InvalidInput, "only a regular file can have content");
                }
                let there = self.directories.get(parent).and_then(|entries| entries.get(name)).copied();
                if *if_exists == IfExists::Keep && there.is_some() {
                    let attr = self.create(*parent, name, inode, *if_exists, None)?;
                    return self.named_reply(*parent, attr);
                }
                if let Some((name, value)) = xattr {
                    let others = there.map(|ino| self.inode(ino).map(|inode| inode.xattrs.clone())).transpose()?;
                    super::names::check_xattr(&others.unwrap_or_default(), name, value)?;
                }
                let id = OriginObjectId(self.next_stripe);
                self.new_object = Some(id);
                let created = self.create(*parent, name, inode, *if_exists, Some(&object.content(id)));
                self.new_object = None;
                let ino = created?.ino;
                self.next_stripe += 1;
                self.objects.insert(id, object.clone());
                if let Some((name, value)) = xattr {
                    self.set_xattr(ino, name, value, XattrMode::Either)?;
                }
                self.named_reply(*parent, self.attr(ino)?)
            }
        }
    }

    fn create_origin(&mut self, origin: &OriginRecord) -> Result<()> {
        origin.check()?;
        if self.origins.entry(origin.id()).or_insert_with(|| origin.clone()) != origin {
            return fail(ErrorKind::Conflict, "another origin has this id");
        }
        Ok(())
    }

    fn origin(&self, id: OriginId) -> Result<&OriginRecord> {
        self.origins.get(&id).map_or_else(|| fail(ErrorKind::NotFound, format!("there is no origin {id}")), Ok)
    }

    pub(super) fn query_added(&self, query: &AddedQuery) -> Result<QueryReply> {
        match query {
            AddedQuery::WriteBack(_) => AddedQuery::reply(&crate::meta::WriteBackSetting::default()),
            AddedQuery::Holders => AddedQuery::reply(&Vec::<crate::meta::DelegationHolder>::new()),
            AddedQuery::IsDelegated(_) => AddedQuery::reply(&false),
            AddedQuery::Origin(id) => AddedQuery::reply(self.origin(*id)?),
            AddedQuery::OriginObjects(ids) => {
                let extents = || self.inodes.values().flat_map(|inode| inode.extents.extents());
                let objects = ids.iter().filter_map(|id| self.objects.get_key_value(id));
                let named = objects.filter(|(id, _)| extents().any(|extent| extent.stripe == id.stripe()));
                AddedQuery::reply(&named.collect::<Vec<_>>())
            }
            AddedQuery::OriginTotals => {
                let named = self.inodes.values().filter(|inode| inode.orphan_since.is_none());
                let bytes: Vec<u64> = named.map(Inode::origin_bytes).filter(|bytes| *bytes > 0).collect();
                let files = bytes.len() as u64;
                AddedQuery::reply(&OriginTotals { files, bytes: bytes.into_iter().map(u128::from).sum() })
            }
        }
    }
}
