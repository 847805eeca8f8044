//! Tests of plans against a naive model: a directory is a map from names to inodes, and an inode is a number.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeMap;
use torchfs_core::InodeId;
use torchfs_protocol::meta::Timestamp;

const COMPARED: ComparedAttributes = ComparedAttributes { mode_mask: 0o755, has_owner: true };

/// Everything that a sync copies of a file. The modification time stands for the content, too.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ModelInode {
    kind: NewKind,
    size: u64,
    mtime: i64,
    mode: u32,
    uid: u32,
    xattrs: Xattrs,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ModelDirectory {
    names: BTreeMap<String, u64>,
    inodes: BTreeMap<u64, ModelInode>,
}

impl ModelDirectory {
    fn listing(&self) -> Vec<ListedEntry> {
        let entry = |(name, ino): (&String, &u64)| {
            let inode = &self.inodes[ino];
            let links = self.names.values().filter(|other| *other == ino).count();
            ListedEntry {
                name: Name::new(name.as_str()).expect("a name"),
                inode: NewInode {
                    kind: inode.kind.clone(),
                    mode: inode.mode,
                    uid: inode.uid,
                    gid: 0,
                    mtime: Some(Timestamp { seconds: inode.mtime, nanos: 7 }),
                },
                size: (inode.kind == NewKind::File).then_some(inode.size),
                linked: (links > 1).then(|| FileId::in_cluster(InodeId(*ino))),
                xattrs: inode.xattrs.clone(),
                has_source_content: None,
            }
        };
        self.names.iter().map(entry).collect()
    }

    fn new_inode(&mut self, name: &str, inode: ModelInode) {
        let ino = self.inodes.keys().next_back().map_or(1000, |last| last + 1);
        self.inodes.insert(ino, inode);
        self.names.insert(name.to_owned(), ino);
    }

    /// Carries out a plan in the simplest way. Returns the number of changes.
    fn apply(&mut self, source: &ModelDirectory, plan: &DirectoryPlan, deletes: bool) -> usize {
        let listed: Vec<String> = self.names.keys().cloned().collect();
        let mut firsts: BTreeMap<u64, String> = BTreeMap::new();
        let mut changes = 0;
        for ((name, ino), (change, there)) in source.names.iter().zip(&plan.changes) {
            assert_eq!(there.map(|at| &listed[at]), self.names.contains_key(name).then_some(name));
            let inode = source.inodes[ino].clone();
            changes += usize::from(*change != EntryChange::Keep);
            match change {
                EntryChange::Keep => {}
                EntryChange::SetAttributes => {
                    let ino = self.names[name];
                    let ModelInode { kind, size, .. } = self.inodes[&ino].clone();
                    assert_eq!((&kind, size), (&inode.kind, inode.size));
                    self.inodes.insert(ino, inode);
                }
                EntryChange::Copy(ReplacedEntry::Content) => {
                    self.inodes.insert(self.names[name], inode);
                }
                EntryChange::Copy(_) => self.new_inode(name, inode),
                EntryChange::Link(_) => {
                    let first = self.names[&firsts[ino]];
                    self.names.insert(name.clone(), first);
                }
            }
            firsts.entry(*ino).or_insert_with(|| name.clone());
        }
        if deletes {
            changes += plan.extra.len();
            for at in &plan.extra {
                self.names.remove(&listed[*at]);
            }
        }
        changes
    }

    /// What a user sees: the inode of each name, and the first name of the same inode.
    fn visible(&self) -> BTreeMap<&String, (&ModelInode, &String)> {
        let first = |ino: &u64| self.names.iter().find(|(_, other)| *other == ino).expect("is named").0;
        self.names.iter().map(|(name, ino)| (name, (&self.inodes[ino], first(ino)))).collect()
    }
}

fn inode() -> impl Strategy<Value = ModelInode> {
    let kind = prop_oneof![
        6 => Just(NewKind::File),
        2 => Just(NewKind::Directory),
        1 => Just(NewKind::Symlink(b"a".to_vec())),
        1 => Just(NewKind::Symlink(b"b".to_vec())),
    ];
    let xattrs = prop_oneof![4 => Just(false), 1 => Just(true)];
    (kind, 0u64..2, 0i64..2, prop_oneof![Just(0o755), Just(0o644)], 0u32..2, xattrs).prop_map(
        |(kind, size, mtime, mode, uid, has_xattrs)| {
            let label = (torchfs_protocol::meta::XattrName::new("user.a").expect("a name"), b"b".to_vec());
            // Without content, size and time of a directory or link are the same everywhere. The mode of a link counts
            // nowhere.
            let is_file = kind == NewKind::File;
            let mode = if matches!(kind, NewKind::Symlink(_)) { 0 } else { mode };
            let size = if is_file { size } else { 0 };
            ModelInode { kind, size, mtime, mode, uid, xattrs: has_xattrs.then_some(label).into_iter().collect() }
        },
    )
}

/// Up to eight names for up to five inodes. Directories have one name.
fn directory() -> impl Strategy<Value = ModelDirectory> {
    let names = prop::collection::btree_map("[a-h]", 0u64..5, 0..8);
    (names, prop::collection::vec(inode(), 5)).prop_map(|(names, inodes)| {
        let mut directory = ModelDirectory::default();
        for (name, ino) in names {
            let inode = &inodes[ino as usize];
            if inode.kind == NewKind::Directory {
                directory.new_inode(&name, inode.clone());
            } else {
                directory.inodes.insert(ino, inode.clone());
                directory.names.insert(name, ino);
            }
        }
        directory
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    #[ignore = "long tier"]
    fn a_plan_makes_the_target_equal_to_the_source(source in directory(), target in directory(), deletes: bool) {
        let mut changed = target.clone();
        let plan = SyncPlanner::new(COMPARED).plan(&source.listing(), &target.listing()).unwrap();
        changed.apply(&source, &plan, deletes);
        let kept: Vec<&String> = target.names.keys().filter(|name| !source.names.contains_key(*name)).collect();
        if deletes {
            prop_assert_eq!(changed.visible(), source.visible());
        }
        for name in kept.into_iter().filter(|_| !deletes) {
            prop_assert_eq!(&changed.inodes[&changed.names[name]], &target.inodes[&target.names[name]], "{}", name);
        }
        for (name, ino) in &source.names {
            prop_assert_eq!(&changed.inodes[&changed.names[name]], &source.inodes[ino]);
        }
        let again = SyncPlanner::new(COMPARED).plan(&source.listing(), &changed.listing()).unwrap();
        prop_assert_eq!(changed.apply(&source, &again, deletes), 0, "the second run changes nothing");
    }
}

#[test]
fn read_content_counts_more_than_the_time() {
    let listing = |mtime| {
        let file = ModelInode { kind: NewKind::File, size: 5, mtime, mode: 0, uid: 0, xattrs: Vec::new() };
        let mut directory = ModelDirectory::default();
        directory.new_inode("f", file);
        directory.listing()
    };
    let plan = |target_mtime, has_source_content| {
        let mut target = listing(target_mtime);
        target[0].has_source_content = has_source_content;
        SyncPlanner::new(COMPARED).plan(&listing(1), &target).unwrap().changes[0].0
    };
    assert_eq!(plan(1, None), EntryChange::Keep);
    assert_eq!(plan(2, None), EntryChange::Copy(ReplacedEntry::Content));
    assert_eq!(plan(1, Some(false)), EntryChange::Copy(ReplacedEntry::Content));
    assert_eq!(plan(2, Some(true)), EntryChange::SetAttributes);
}
