//! [`SyncPlanner`]: decides what a sync changes in a directory, from the listings of its source and its target. It reads
//! neither of them itself, and works in both directions.

use crate::local_tree::FileId;
use crate::scratch::ScratchTable;
use crate::xattr::Xattrs;
use torchfs_core::Result;
use torchfs_protocol::meta::{Name, NewInode, NewKind};

/// An entry of a directory, reduced to what a sync compares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedEntry {
    pub name: Name,
    /// Its kind, permissions, owner and modification time.
    pub inode: NewInode,
    /// Length of a regular file. `None` if only reading it tells.
    pub size: Option<u64>,
    /// Set if the file has several names.
    pub linked: Option<FileId>,
    /// Extended attributes `user.*`, sorted by name.
    pub xattrs: Xattrs,
    /// For an entry of the target: whether it has the content of its source, if both were read. Otherwise size and
    /// modification time decide.
    pub has_source_content: Option<bool>,
}

impl ListedEntry {
    fn is_directory(&self) -> bool {
        self.inode.kind == NewKind::Directory
    }
}

/// What happens to an entry of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryChange {
    /// The target has it.
    Keep,
    /// The target has its content, but not all its attributes.
    SetAttributes,
    /// It is copied.
    Copy(ReplacedEntry),
    /// It becomes another name of a file that was found earlier.
    Link(ReplacedEntry),
}

impl EntryChange {
    /// What the change replaces in the target.
    pub fn replaced(self) -> ReplacedEntry {
        match self {
            EntryChange::Copy(replaced) | EntryChange::Link(replaced) => replaced,
            EntryChange::Keep | EntryChange::SetAttributes => ReplacedEntry::Nothing,
        }
    }
}

/// What a copy replaces in the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplacedEntry {
    /// Nothing has the name.
    Nothing,
    /// A regular file that can get the new content.
    Content,
    /// An entry that must stay unchanged, because it may have other names.
    Inode,
    /// A directory in place of a file, or the reverse. It must be removed first.
    Obstacle,
}

impl ReplacedEntry {
    fn of(source: &ListedEntry, target: Option<&ListedEntry>) -> Self {
        let Some(target) = target else { return ReplacedEntry::Nothing };
        let are_files = source.inode.kind == NewKind::File && target.inode.kind == NewKind::File;
        match () {
            () if source.is_directory() != target.is_directory() => ReplacedEntry::Obstacle,
            () if are_files && target.linked.is_none() && target.xattrs.is_empty() => ReplacedEntry::Content,
            () => ReplacedEntry::Inode,
        }
    }
}

/// The changes of a directory, or of a range of its names.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct DirectoryPlan {
    /// For each entry of the source: its change, and the index of the target's entry with the same name.
    pub changes: Vec<(EntryChange, Option<usize>)>,
    /// Indices of the target's entries that the source does not have.
    pub extra: Vec<usize>,
}

/// Which attributes must be equal.
#[derive(Clone, Copy, Debug)]
pub struct ComparedAttributes {
    /// The mode bits that are copied. Others may differ.
    pub mode_mask: u32,
    /// Whether owner and group are copied.
    pub has_owner: bool,
}

/// Compares directories of one tree. Remembers files with several names, so that the target gets the same links.
#[derive(Debug)]
pub struct SyncPlanner {
    compared: ComparedAttributes,
    /// Files of the source with several names. Each has the inode that stays in the target, if that has several names.
    sources: ScratchTable<FileId, Option<FileId>>,
    /// Inodes of the target with several names that belong to a file of the source.
    taken: ScratchTable<FileId, ()>,
}

impl SyncPlanner {
    pub fn new(compared: ComparedAttributes) -> Self {
        SyncPlanner { compared, sources: ScratchTable::default(), taken: ScratchTable::default() }
    }

    /// Plans the changes for two listings of the same directory, or of the same range of its names. Both are sorted by
    /// name.
    pub fn plan(&mut self, source: &[ListedEntry], target: &[ListedEntry]) -> Result<DirectoryPlan> {
        let mut plan = DirectoryPlan::default();
        let mut next = 0;
        for entry in source {
            while target.get(next).is_some_and(|there| there.name < entry.name) {
                plan.extra.push(next);
                next += 1;
            }
            let same_name = target.get(next).filter(|there| there.name == entry.name).map(|_| next);
            next += usize::from(same_name.is_some());
            plan.changes.push((self.change(entry, same_name.map(|at| &target[at]))?, same_name));
        }
        plan.extra.extend(next..target.len());
        Ok(plan)
    }

    fn change(&mut self, source: &ListedEntry, target: Option<&ListedEntry>) -> Result<EntryChange> {
        let replaced = ReplacedEntry::of(source, target);
        if let Some(file) = &source.linked
            && let Some(first) = self.sources.get(file)?
        {
            let is_linked = first.is_some() && target.is_some_and(|target| target.linked == first);
            return Ok(if is_linked { EntryChange::Keep } else { EntryChange::Link(replaced) });
        }
        let is_taken = target.and_then(|target| target.linked).map_or(Ok(false), |file| self.taken.contains(&file))?;
        let change = match target.filter(|target| !is_taken && Self::has_content(source, target)) {
            None => EntryChange::Copy(replaced),
            Some(target) if self.has_attributes(source, target) => EntryChange::Keep,
            // Other names of the inode may be outside this tree.
            Some(target) if target.linked.is_some() => EntryChange::Copy(replaced),
            Some(_) if matches!(source.inode.kind, NewKind::File | NewKind::Directory) => EntryChange::SetAttributes,
            Some(_) => EntryChange::Copy(replaced),
        };
        let kept = target.filter(|_| change == EntryChange::Keep).and_then(|target| target.linked);
        if let Some(file) = &kept {
            self.taken.insert(file, &())?;
        }
        if let Some(file) = source.linked {
            self.sources.insert(&file, &kept)?;
        }
        Ok(change)
    }

    fn has_content(source: &ListedEntry, target: &ListedEntry) -> bool {
        let is_same = match target.has_source_content {
            Some(is_same) => is_same,
            None => source.inode.mtime == target.inode.mtime && source.size.is_some() && source.size == target.size,
        };
        source.inode.kind == target.inode.kind && (source.inode.kind != NewKind::File || is_same)
    }

    fn has_attributes(&self, source: &ListedEntry, target: &ListedEntry) -> bool {
        let (one, other) = (&source.inode, &target.inode);
        let is_link = matches!(one.kind, NewKind::Symlink(_));
        let has_mode = is_link || (one.mode ^ other.mode) & self.compared.mode_mask == 0;
        let has_owner = !self.compared.has_owner || (one.uid, one.gid) == (other.uid, other.gid);
        has_mode && has_owner && one.mtime == other.mtime && source.xattrs == target.xattrs
    }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
