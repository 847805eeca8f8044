//! [`Relocation`]: rewrites a saved queue, so that `torchfs recover` can store its files below another directory.
//!
//! It computes the final state of each inode after all changes, and emits one create for each. A parent that the queue
//! did not create becomes `directory-N`. Changes that need an inode of the original location are listed as omitted.

use super::change::QueuedChange;
use crate::error::Result;
use crate::ids::InodeId;
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use torchfs_protocol::meta::{Attr, FileKind, IfExists, MetaOp, Name, NewInode, NewKind, WRITE_BACK_INODE};

/// In the creates, this number stands for the other directory. No inode has it.
pub(super) const TARGET: InodeId = WRITE_BACK_INODE;

#[derive(Debug, Default)]
pub(super) struct Relocation {
    /// Directories before their entries, and files in the order of their last changes.
    pub creates: Vec<QueuedChange>,
    /// The positions of the changes that make sense only in place, because the queue lacks the inode that they change.
    pub omitted: Vec<usize>,
}

/// An inode of which the queue has everything.
struct SavedInode<'a> {
    kind: NewKind,
    place: Option<(InodeId, Name)>,
    /// Whether the queue has given it that place. Otherwise it may have been moved before.
    is_placed: bool,
    content: Bytes,
    last: &'a QueuedChange,
    position: usize,
}

impl Relocation {
    /// `directory` has the owner and mode for the directories that the queue did not create.
    pub fn of(changes: &[QueuedChange], directory: &Attr) -> Result<Relocation> {
        let (inodes, mut omitted) = final_inodes(changes);
        let mut taken: FxHashSet<(InodeId, Name)> =
            inodes.values().filter(|inode| inode.is_placed).filter_map(|inode| inode.place.clone()).collect();
        let mut ordered: Vec<(&InodeId, &SavedInode)> = inodes.iter().collect();
        ordered.sort_by_key(|(_, inode)| (inode.kind != NewKind::Directory, inode.position));
        let (mut creates, mut stand_ins) = (Vec::new(), FxHashSet::default());
        for (ino, inode) in ordered {
            let place = inode.place.clone().filter(|place| inode.is_placed || taken.insert(place.clone()));
            let (parent, name) =
                place.map_or_else(|| Name::new(format!("file-{ino}")).map(|name| (TARGET, name)), Ok)?;
            if parent != TARGET && !inodes.contains_key(&parent) && stand_ins.insert(parent) {
                let changed = changes.iter().rfind(|change| change.attr.ino == parent);
                let attr = changed.map_or_else(|| Attr { ino: parent, ..directory.clone() }, |last| last.attr.clone());
                let place = (TARGET, Name::new(format!("directory-{parent}"))?);
                creates.push(create(place, NewKind::Directory, attr, Bytes::new(), inode.last));
            }
            let attr = inode.last.attr.clone();
            creates.push(create((parent, name), inode.kind.clone(), attr, inode.content.clone(), inode.last));
        }
        omitted.retain(|at| !matches!(changes[*at].op, MetaOp::SetAttr { ino, .. } if stand_ins.contains(&ino)));
        Ok(Relocation { creates, omitted })
    }
}

/// The inodes after all changes, and the positions of the changes that they do not show.
fn final_inodes(changes: &[QueuedChange]) -> (FxHashMap<InodeId, SavedInode<'_>>, Vec<usize>) {
    let (mut inodes, mut omitted) = (FxHashMap::<InodeId, SavedInode>::default(), Vec::new());
    let mut created = FxHashSet::default();
    for (position, change) in changes.iter().enumerate() {
        let (ino, attr) = (change.attr.ino, &change.attr);
        let new = |kind, place, is_placed| SavedInode {
            kind,
            place,
            is_placed,
            content: Bytes::new(),
            last: change,
            position,
        };
        match &change.op {
            MetaOp::Create { parent, name, inode, .. } => {
                created.insert(ino);
                inodes.insert(ino, new(inode.kind.clone(), Some((*parent, name.clone())), true));
            }
            MetaOp::Unlink { .. } | MetaOp::Rmdir { .. } => {
                inodes.remove(&ino);
                omitted.extend((!created.contains(&ino)).then_some(position));
                continue;
            }
            // The cluster has the file, but it is empty there.
            _ if attr.kind == FileKind::File && attr.size == change.content.len() as u64 => {
                inodes.entry(ino).or_insert_with(|| new(NewKind::File, change.name.clone(), false));
            }
            _ => {}
        }
        change.replaced.inspect(|(replaced, _)| _ = inodes.remove(replaced));
        let Some(inode) = inodes.get_mut(&ino) else {
            omitted.push(position);
            continue;
        };
        inode.last = change;
        if attr.kind != FileKind::Directory {
            inode.position = position;
        }
        if !change.content.is_empty() {
            inode.content = change.content.clone();
        }
        if let MetaOp::Rename { new_parent, new_name, .. } = &change.op {
            (inode.place, inode.is_placed) = (Some((*new_parent, new_name.clone())), true);
        }
    }
    (inodes, omitted)
}

fn create(place: (InodeId, Name), kind: NewKind, attr: Attr, content: Bytes, last: &QueuedChange) -> QueuedChange {
    let inode = NewInode { kind, mode: attr.mode, uid: attr.uid, gid: attr.gid, mtime: Some(attr.mtime) };
    let op = MetaOp::Create { parent: place.0, name: place.1, inode, if_exists: IfExists::Fail, content: None };
    QueuedChange { op, time: last.time, attr, is_shown: true, content, replaced: None, name: None }
}
