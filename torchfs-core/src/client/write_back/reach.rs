//! Dependency tracking for queued changes, without I/O.
//!
//! [`LossReach`] is the set of jobs, directories and files that a refused or lost queue affects. [`independent_groups`]
//! partitions a queue by union-find into groups that can be committed without each other.

use super::change::QueuedChange;
use super::job::Job;
use crate::client::recovery::queue_mark::MarkKey;
use crate::ids::InodeId;
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::BTreeSet;
use torchfs_protocol::meta::{ChangedObject, FileKind, MetaOp};

/// Who has queued a change, and where.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct ChangeOrigin {
    pub job: Job,
    /// The inode of the change.
    pub ino: InodeId,
    /// They differ only for a rename.
    pub directories: [InodeId; 2],
}

impl ChangeOrigin {
    /// What the dirty marker must name while the change is queued. `root` is the client's, by its number in the cluster.
    pub fn mark_keys(&self, root: InodeId) -> impl Iterator<Item = MarkKey> + use<> {
        let directories = self.directories.map(|ino| MarkKey::Directory(if ino == InodeId::ROOT { root } else { ino }));
        directories.into_iter().chain(self.job.programs().map(MarkKey::Program))
    }

    pub fn concerns(&self, job: Job, inodes: &BTreeSet<InodeId>) -> bool {
        self.job.id == job.id || inodes.contains(&self.ino) || self.directories.iter().any(|ino| inodes.contains(ino))
    }
}

/// Inodes have the numbers that the client uses.
#[derive(Clone, Debug, Default)]
pub(super) struct LossReach {
    /// Nothing is known of the changes, so everything may depend on them.
    is_everywhere: bool,
    jobs: BTreeSet<u64>,
    pub programs: BTreeSet<u64>,
    /// Those with missing changes of their attributes, names or files. Their subdirectories are not included.
    pub directories: BTreeSet<InodeId>,
    /// The changed inodes, and the files that the client has since seen in the directories.
    pub files: FxHashSet<InodeId>,
}

impl LossReach {
    pub fn everywhere() -> LossReach {
        LossReach { is_everywhere: true, ..LossReach::default() }
    }

    pub fn of_origins<'a>(origins: impl IntoIterator<Item = &'a ChangeOrigin>) -> LossReach {
        let mut reach = LossReach::default();
        for origin in origins {
            reach.jobs.insert(origin.job.id);
            reach.programs.extend(origin.job.programs());
            reach.directories.extend(origin.directories);
            reach.files.insert(origin.ino);
        }
        reach
    }

    /// `root` is the client's, by its number in the cluster.
    pub fn of_mark(directories: &[InodeId], programs: &[u64], root: InodeId) -> LossReach {
        let directories = directories.iter().filter_map(|ino| for_client(*ino, root)).collect();
        LossReach { directories, programs: programs.iter().copied().collect(), ..LossReach::default() }
    }

    /// For a queue that a client with the root `saved_root` has saved.
    pub fn of_saved(changes: &[QueuedChange], saved_root: InodeId, root: InodeId) -> LossReach {
        let translate = |ino| for_client(if ino == InodeId::ROOT { saved_root } else { ino }, root);
        let mut reach = LossReach::default();
        for change in changes {
            let named = named_directories(&change.op).into_iter().flatten();
            let directories = named.chain(change.name.as_ref().map(|(parent, _)| *parent));
            reach.directories.extend(directories.filter_map(translate));
            reach.files.extend(translate(change.attr.ino));
        }
        reach
    }

    pub fn has_job(&self, job: Job) -> bool {
        let has_program = job.programs().any(|program| self.programs.contains(&program));
        self.is_everywhere || self.jobs.contains(&job.id) || has_program
    }

    pub fn has_inode(&self, ino: InodeId) -> bool {
        self.directories.contains(&ino) || self.files.contains(&ino)
    }
}

fn for_client(in_cluster: InodeId, root: InodeId) -> Option<InodeId> {
    if in_cluster == root { Some(InodeId::ROOT) } else { (in_cluster != InodeId::ROOT).then_some(in_cluster) }
}

/// The directories whose names a queued operation changes.
pub(super) fn named_directories(op: &MetaOp) -> Option<[InodeId; 2]> {
    match op {
        MetaOp::Create { parent, .. } | MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. } => {
            Some([*parent; 2])
        }
        MetaOp::Rename { parent, new_parent, .. } => Some([*parent, *new_parent]),
        _ => None,
    }
}

/// Divides a queue into groups that share no job, name, changed inode or directory of files. Each group can be committed
/// without the others. Returns the changed inodes of each, in the order of their first changes.
pub(super) fn independent_groups(changes: &[&QueuedChange], origins: &[ChangeOrigin]) -> Vec<FxHashSet<InodeId>> {
    let mut links = InodeLinks::default();
    let (mut of_job, mut of_name, mut of_directory) =
        (FxHashMap::default(), FxHashMap::default(), FxHashMap::default());
    let files: FxHashSet<InodeId> =
        changes.iter().filter(|change| change.attr.kind != FileKind::Directory).map(|change| change.attr.ino).collect();
    for origin in origins {
        links.join(origin.ino, *of_job.entry(origin.job.id).or_insert(origin.ino));
        for directory in origin.directories.into_iter().filter(|_| files.contains(&origin.ino)) {
            links.join(origin.ino, *of_directory.entry(directory).or_insert(origin.ino));
        }
    }
    let changed: FxHashSet<InodeId> = changes.iter().map(|change| change.attr.ino).collect();
    for change in changes {
        let ino = change.attr.ino;
        for touched in change.op.touches() {
            match touched {
                ChangedObject::Inode(other) if changed.contains(&other) => links.join(ino, other),
                ChangedObject::Inode(_) => {}
                ChangedObject::Name(parent, name) => links.join(ino, *of_name.entry((parent, name)).or_insert(ino)),
            }
        }
        change.replaced.inspect(|(replaced, _)| links.join(ino, *replaced));
    }
    let (mut groups, mut positions) = (Vec::<FxHashSet<InodeId>>::new(), FxHashMap::default());
    for change in changes {
        let position = *positions.entry(links.leader(change.attr.ino)).or_insert(groups.len());
        groups.resize_with(groups.len().max(position + 1), FxHashSet::default);
        groups[position].insert(change.attr.ino);
    }
    groups
}

/// Union-find: each inode leads to a lower one of its group.
#[derive(Default)]
struct InodeLinks(FxHashMap<InodeId, InodeId>);

impl InodeLinks {
    fn leader(&mut self, ino: InodeId) -> InodeId {
        let leader = std::iter::successors(Some(ino), |at| self.0.get(at).copied()).last().unwrap_or(ino);
        if leader != ino {
            self.0.insert(ino, leader);
        }
        leader
    }

    fn join(&mut self, one: InodeId, other: InodeId) {
        let (one, other) = (self.leader(one), self.leader(other));
        if one != other {
            self.0.insert(one.max(other), one.min(other));
        }
    }
}
