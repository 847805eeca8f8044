//! [`CacheUpdates`]: what a client learns from the answers to its own operations.

use super::answer_part::{AnswerKey, AnswerPart};
use crate::ids::InodeId;
use crate::meta::publish::PublishOp;
use crate::meta::{Attr, ChangedObject, FileKind, MetaOp, MetaRequest, MetaResponse, Name, OpReply};
use rustc_hash::FxHashMap;

/// The state after the operation, unless another change came between.
#[derive(Debug, Default)]
pub struct CacheUpdates {
    pub pieces: FxHashMap<AnswerKey, AnswerPart>,
    /// Names that exist now. The directories may have further names.
    pub names: Vec<(InodeId, Name)>,
    /// New and empty directories.
    pub made: Vec<InodeId>,
    /// Removed directories.
    pub removed: Vec<InodeId>,
    /// Whether names have changed that the request does not mention: the hard links of a published file.
    pub has_other_names: bool,
}

impl CacheUpdates {
    /// Extracts the updates from the answer to a request.
    pub fn by(request: &MetaRequest, response: &MetaResponse) -> Self {
        let mut told = CacheUpdates::default();
        let outcomes = request.ops().iter().zip(response.outcomes());
        outcomes.filter_map(|(op, reply)| Some((op, reply.ok()?))).for_each(|(op, reply)| told.add(op, reply));
        told
    }

    fn add(&mut self, op: &MetaOp, reply: &OpReply) {
        // An operation may change what an earlier one of the same batch reported.
        if !self.pieces.is_empty() {
            for touched in op.touches().into_iter().chain(reply.touches()) {
                self.pieces.remove(&match touched {
                    ChangedObject::Inode(ino) => AnswerKey::Attr(ino),
                    ChangedObject::Name(parent, name) => AnswerKey::Entry(parent, name),
                });
            }
        }
        if let (Some(PublishOp::File(file)), Some(attr)) = (op.publishing(), reply.attr()) {
            self.entry(file.parent, &file.name, attr);
            match reply {
                OpReply::Named { folder: directory, .. } => self.attr(directory),
                _ => self.has_other_names |= attr.nlink > 1,
            }
            return;
        }
        match (op, reply) {
            (
                MetaOp::Create { parent, name, .. } | MetaOp::Link { parent, name, .. },
                OpReply::Named { attr, folder: directory },
            ) => {
                self.entry(*parent, name, attr);
                self.attr(directory);
                if attr.kind == FileKind::Directory && attr.size == 0 {
                    self.made.push(attr.ino);
                }
            }
            (MetaOp::Unlink { .. } | MetaOp::Rmdir { .. }, OpReply::Named { attr, folder: directory }) => {
                self.attr(directory);
                if attr.kind == FileKind::Directory {
                    self.removed.push(attr.ino);
                } else {
                    self.attr(attr);
                }
            }
            (MetaOp::Rename { parent, name, new_parent, new_name, .. }, OpReply::Renamed { moved, other }) => {
                self.entry(*new_parent, new_name, moved);
                self.names.push((*parent, name.clone()));
                self.removed.extend(other);
            }
            (MetaOp::RestoreVersion { parent, name, .. }, OpReply::Renamed { moved, other }) => {
                self.entry(*parent, name, moved);
                self.removed.extend(other);
            }
            (_, OpReply::Attr(attr)) => self.attr(attr),
            // The operation of a feature may have created each name that it mentions.
            (MetaOp::Feature(_), _) => {
                for touched in op.touches() {
                    if let ChangedObject::Name(parent, name) = touched {
                        self.names.push((parent, name));
                    }
                }
            }
            _ => {}
        }
    }

    fn entry(&mut self, directory: InodeId, name: &Name, attr: &Attr) {
        self.pieces.insert(AnswerKey::Entry(directory, name.clone()), AnswerPart::Ino(attr.ino));
        self.names.push((directory, name.clone()));
        self.attr(attr);
    }

    fn attr(&mut self, attr: &Attr) {
        // An inode without a name is deleted later, without notice to this client.
        if attr.nlink > 0 {
            self.pieces.insert(AnswerKey::Attr(attr.ino), AnswerPart::Attr(Box::new(attr.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{DeferredOp, IfExists, NewInode, NewKind, OriginId, OriginObject};

    /// Otherwise a client that knows all names of the directory would not find its own file.
    #[test]
    fn the_name_of_a_new_lazy_file_is_among_those_of_its_directory() {
        let (parent, name) = (InodeId::ROOT, Name::new("a").expect("a name"));
        let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None };
        let (if_exists, object) = (IfExists::Fail, OriginObject::new(OriginId(1), "a", 1));
        let op =
            MetaOp::from(DeferredOp::CreateLazy { parent, name: name.clone(), inode, if_exists, object, xattr: None });
        assert_eq!(CacheUpdates::by(&op.into(), &OpReply::Done.into()).names, [(parent, name)]);
    }
}
