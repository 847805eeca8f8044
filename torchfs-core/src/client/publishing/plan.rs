//! [`ReplacementPlan`]: the operations that give a directory the entries of a staged one. It does no I/O.

use crate::RemotePath;
use crate::error::Result;
use crate::ids::InodeId;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use torchfs_protocol::meta::publish::{ExpectedDirectory, TRANSACTION_OPS_MAX, is_staging_name};
use torchfs_protocol::meta::{Attr, AttrChange, FileKind, MetaOp, Name, RenameMode};
use torchfs_protocol::settings::NAME_BYTES_MAX;

/// The most names that a plan changes in its target. One further operation ends the staged directory.
pub(super) const CHANGED_NAMES_MAX: usize = TRANSACTION_OPS_MAX - 1;

/// The entries of each directory of the old and the new tree.
#[derive(Debug, Default)]
pub(super) struct ListedTrees(pub FxHashMap<InodeId, BTreeMap<Name, Attr>>);

/// A directory with its name.
#[derive(Clone, Debug)]
pub(super) struct NamedDirectory {
    pub parent: InodeId,
    pub name: Name,
    pub ino: InodeId,
    pub path: RemotePath,
}

/// Which directories of the old tree are changed entry by entry, and so keep their inodes. Fewer take fewer operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeptDirectories {
    /// The top one, and those with fewer entries than this.
    Below(u64),
    None,
}

impl KeptDirectories {
    /// In the order in which they are tried.
    pub const CHOICES: [Self; 7] = [
        Self::Below(u64::MAX),
        Self::Below(2048),
        Self::Below(256),
        Self::Below(32),
        Self::Below(4),
        Self::Below(0),
        Self::None,
    ];

    fn has(self, attr: &Attr) -> bool {
        is_directory(attr) && matches!(self, KeptDirectories::Below(entries) if attr.size < entries)
    }
}

#[derive(Debug, Default)]
pub(super) struct ReplacementPlan {
    pub ops: Vec<MetaOp>,
    pub expected: Vec<ExpectedDirectory>,
    /// The old trees that lose their inodes.
    pub dropped: Vec<NamedDirectory>,
    /// Those of them that move whole into the staging directory, with numbers before their names.
    pub displaced: Vec<NamedDirectory>,
}

impl NamedDirectory {
    fn child(&self, name: &Name, ino: InodeId) -> Self {
        NamedDirectory { parent: self.ino, name: name.clone(), ino, path: self.path.join(name.as_bytes()) }
    }

    pub fn with_entries(&self, entries: u64) -> ExpectedDirectory {
        ExpectedDirectory { parent: self.parent, name: self.name.clone(), ino: self.ino, entries }
    }
}

fn is_directory(attr: &Attr) -> bool {
    attr.kind == FileKind::Directory
}

pub(super) fn rename(from: (InodeId, &Name), to: (InodeId, &Name), mode: RenameMode) -> MetaOp {
    MetaOp::Rename { parent: from.0, name: from.1.clone(), new_parent: to.0, new_name: to.1.clone(), mode }
}

/// What `new` lacks of the owner of `old`, and of its mode if they are directories.
pub(super) fn inheritance(old: &Attr, new: &Attr) -> Option<MetaOp> {
    let has_owner = (old.uid, old.gid) == (new.uid, new.gid);
    // A program must not get the rights of another owner.
    let mode = if is_directory(old) { old.mode } else { new.mode & if has_owner { 0o7777 } else { 0o1777 } };
    let change = AttrChange { mode: Some(mode), uid: Some(old.uid), gid: Some(old.gid), ..AttrChange::default() };
    (!has_owner || mode != new.mode).then_some(MetaOp::SetAttr { ino: new.ino, change })
}

impl ListedTrees {
    fn entries(&self, directory: InodeId) -> &BTreeMap<Name, Attr> {
        static EMPTY: BTreeMap<Name, Attr> = BTreeMap::new();
        self.0.get(&directory).unwrap_or(&EMPTY)
    }

    /// A directory and those below it. Parents come first.
    pub fn directories(&self, top: &NamedDirectory) -> Vec<NamedDirectory> {
        let (mut found, mut waiting) = (Vec::new(), vec![top.clone()]);
        while let Some(directory) = waiting.pop() {
            let below = self.entries(directory.ino).iter().filter(|(_, attr)| is_directory(attr));
            waiting.extend(below.map(|(name, attr)| directory.child(name, attr.ino)));
            found.push(directory);
        }
        found
    }

    /// The [`inheritance`] of each staged entry that replaces one of its kind. Hard links of published files stay as they are.
    pub fn inheritances(&self, old: &Attr, new: &Attr) -> Vec<MetaOp> {
        let (mut ops, mut pairs) = (Vec::new(), vec![(old, new)]);
        while let Some((old, new)) = pairs.pop() {
            ops.extend(inheritance(old, new).filter(|_| is_directory(new) || new.nlink == 1));
            let both =
                self.entries(new.ino).iter().filter_map(|(name, new)| Some((self.entries(old.ino).get(name)?, new)));
            pairs.extend(both.filter(|(old, new)| old.kind == new.kind));
        }
        ops
    }
}

impl ReplacementPlan {
    /// `None` if it does not fit into a transaction. `new` is the only entry of `staging`, and loses its name there.
    pub fn new(
        trees: &ListedTrees,
        (staging, new): (&NamedDirectory, &NamedDirectory),
        old: &NamedDirectory,
        kept: KeptDirectories,
    ) -> Result<Option<Self>> {
        let mut plan = ReplacementPlan::default();
        let fits = |plan: &Self| plan.ops.len().max(plan.expected.len()) <= TRANSACTION_OPS_MAX;
        let (mut pairs, mut moved) = (Vec::new(), NamedDirectory { name: Name::new("published")?, ..new.clone() });
        let entries = if kept == KeptDirectories::None {
            plan.displace(trees, old.clone(), staging)?;
            (moved.parent, moved.name) = (old.parent, old.name.clone());
            trees.entries(new.ino).len() as u64
        } else {
            plan.merge(trees, (new.ino, old), (staging, kept), &mut pairs)?
        };
        while let Some((new, old)) = pairs.pop().filter(|_| fits(&plan)) {
            plan.merge(trees, (new, &old), (staging, kept), &mut pairs)?;
        }
        plan.ops.push(rename((new.parent, &new.name), (moved.parent, &moved.name), RenameMode::NoReplace));
        let left = plan.displaced.len() as u64 + u64::from(moved.parent == staging.ino);
        plan.expected.extend([moved.with_entries(entries), staging.with_entries(left)]);
        Ok(Some(plan).filter(fits))
    }

    /// Gives one old directory the entries of a new one, and adds their common subdirectories to `pairs`. Returns the number
    /// of entries that stay in the new one.
    fn merge(
        &mut self,
        trees: &ListedTrees,
        (new, old): (InodeId, &NamedDirectory),
        (staging, kept): (&NamedDirectory, KeptDirectories),
        pairs: &mut Vec<(InodeId, NamedDirectory)>,
    ) -> Result<u64> {
        let (sources, targets) = (trees.entries(new), trees.entries(old.ino));
        let is_merged = |one: &Attr, other: &Attr| kept.has(one) && kept.has(other);
        let (mut entries, mut left) = (sources.len() as u64, 0);
        for (name, target) in targets {
            match sources.get(name) {
                // Another writer may be at work there.
                None if is_staging_name(name.as_bytes()) => entries += 1,
                Some(source) if is_merged(source, target) => pairs.push((source.ino, old.child(name, target.ino))),
                _ if kept.has(target) => self.remove(trees, old.child(name, target.ino)),
                _ if is_directory(target) => self.displace(trees, old.child(name, target.ino), staging)?,
                Some(source) if !is_directory(source) => {}
                _ => self.ops.push(MetaOp::Unlink { parent: old.ino, name: name.clone() }),
            }
        }
        for (name, source) in sources {
            if targets.get(name).is_some_and(|target| is_merged(source, target) || source.ino == target.ino) {
                left += 1;
            }
            if !targets.get(name).is_some_and(|target| is_merged(source, target)) {
                self.ops.push(rename((new, name), (old.ino, name), RenameMode::Replace));
            }
        }
        self.expected.push(old.with_entries(entries));
        Ok(left)
    }

    /// Removes each name of a tree, so that it is an earlier version at its path.
    fn remove(&mut self, trees: &ListedTrees, top: NamedDirectory) {
        for NamedDirectory { parent, name, ino, .. } in trees.directories(&top).into_iter().rev() {
            let files = trees.entries(ino).iter().filter(|(_, attr)| !is_directory(attr));
            let room = TRANSACTION_OPS_MAX.saturating_sub(self.ops.len());
            self.ops.extend(files.take(room).map(|(name, _)| MetaOp::Unlink { parent: ino, name: name.clone() }));
            self.ops.push(MetaOp::Rmdir { parent, name });
        }
        self.dropped.push(top);
    }

    fn displace(&mut self, trees: &ListedTrees, old: NamedDirectory, staging: &NamedDirectory) -> Result<()> {
        let mut name = [format!("{}-", self.displaced.len()).as_bytes(), old.name.as_bytes()].concat();
        name.truncate(NAME_BYTES_MAX);
        let moved = staging.child(&Name::new(name)?, old.ino);
        self.ops.push(rename((old.parent, &old.name), (moved.parent, &moved.name), RenameMode::NoReplace));
        self.expected.push(moved.with_entries(trees.entries(old.ino).len() as u64));
        self.dropped.push(old.clone());
        self.displaced.push(old);
        Ok(())
    }
}
