//! [`ChangeHistory`]: the changes of one client in order, and its files after each. The cluster must have one of these trees.
//!
//! Only that client changes these files. After a crash or a failed call, it begins another history with other names.

use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::meta::Attr;

const FILE_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o755;

/// One call that changes files. It names paths first, then content.
#[derive(Clone, Debug)]
pub enum WorkloadChange {
    Mkdir(String),
    /// Creates a file, and writes content that only [`WorkloadChange::Close`] stores.
    Create(String, String),
    Close(String, String),
    WriteFile(String, String),
    Chmod(String, u32),
    Rename(String, String),
    Link(String, String),
    Unlink(String),
    Rmdir(String),
}

impl WorkloadChange {
    /// The first path, and the one that the inode has afterwards.
    pub fn paths(&self) -> [&str; 2] {
        match self {
            WorkloadChange::Rename(from, to) | WorkloadChange::Link(from, to) => [from.as_str(), to.as_str()],
            WorkloadChange::Create(path, _) | WorkloadChange::Close(path, _) | WorkloadChange::WriteFile(path, _) => {
                [path.as_str(); 2]
            }
            WorkloadChange::Mkdir(path)
            | WorkloadChange::Chmod(path, _)
            | WorkloadChange::Unlink(path)
            | WorkloadChange::Rmdir(path) => [path.as_str(); 2],
        }
    }
}

/// A file or directory as its client knows it.
#[derive(Clone, Debug)]
pub struct ExpectedInode {
    /// The number of the change that created it.
    pub id: usize,
    pub mode: u32,
    /// `None` for a directory.
    pub content: Option<String>,
    /// What the client was shown; `None` until the call that changes it has returned.
    pub shown: Option<Attr>,
}

impl ExpectedInode {
    fn matches(&self, attr: &Attr) -> bool {
        let has_size = self.content.as_ref().is_none_or(|content| content.len() as u64 == attr.size);
        has_size && self.mode == attr.mode && self.shown.as_ref().is_none_or(|shown| shown == attr)
    }
}

/// Inodes by path.
pub type ExpectedTree = BTreeMap<String, ExpectedInode>;
/// The same in the cluster.
pub type StoredTree = BTreeMap<String, Attr>;

/// Its counts of changes are also indexes of `trees`.
#[derive(Debug, Default)]
pub struct ChangeHistory {
    /// The client that makes the changes.
    pub client: usize,
    pub changes: Vec<WorkloadChange>,
    /// One more than changes: the first is empty.
    pub trees: Vec<ExpectedTree>,
    /// Changes whose calls have succeeded. One more may have an unknown outcome.
    pub accepted: usize,
    /// Changes before the last successful `sync` or waiting call.
    pub durable: usize,
    /// Changes that the cluster was seen to have.
    pub observed: usize,
    /// Whether it was seen to have all accepted ones.
    pub is_complete: bool,
    /// Whether the client has lived to its end.
    pub is_ended: bool,
    /// Whether it is no longer compared: after a violation, or if a call may have passed a refusal.
    pub is_void: bool,
    /// Reads that have missed some of so many changes. They are right only if these changes are lost.
    pub missed: Vec<(usize, String)>,
}

impl ChangeHistory {
    /// Creates a history without changes.
    pub fn new(client: usize) -> Self {
        ChangeHistory { client, trees: vec![ExpectedTree::new()], ..ChangeHistory::default() }
    }

    /// The tree after all changes.
    pub fn latest(&self) -> &ExpectedTree {
        &self.trees[self.changes.len()]
    }

    /// Appends a valid change, before its call begins.
    pub fn begin(&mut self, change: &WorkloadChange) {
        let (mut tree, id) = (self.latest().clone(), self.changes.len() + 1);
        let new = |mode, content| ExpectedInode { id, mode, content, shown: None };
        let paths = change.paths().into_iter().flat_map(|path| [path, parent(path)]);
        let touched: BTreeSet<usize> = paths.filter_map(|path| Some(tree.get(path)?.id)).collect();
        tree.values_mut().filter(|inode| touched.contains(&inode.id)).for_each(|inode| inode.shown = None);
        match change {
            WorkloadChange::Mkdir(path) => {
                tree.insert(path.clone(), new(DIRECTORY_MODE, None));
            }
            WorkloadChange::Create(path, _) => {
                tree.insert(path.clone(), new(FILE_MODE, Some(String::new())));
            }
            WorkloadChange::Close(path, content) | WorkloadChange::WriteFile(path, content) => {
                tree.entry(path.clone()).or_insert_with(|| new(FILE_MODE, None)).content = Some(content.clone());
            }
            WorkloadChange::Chmod(path, mode) => {
                let changed = tree[path].id;
                tree.values_mut().filter(|inode| inode.id == changed).for_each(|inode| inode.mode = *mode);
            }
            WorkloadChange::Rename(from, to) => {
                tree.remove(to);
                let moved = |path: String| match path.strip_prefix(from.as_str()) {
                    Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{to}{rest}"),
                    _ => path,
                };
                tree = tree.into_iter().map(|(path, inode)| (moved(path), inode)).collect();
            }
            WorkloadChange::Link(from, to) => {
                let linked = tree[from].clone();
                tree.insert(to.clone(), linked);
            }
            WorkloadChange::Unlink(path) | WorkloadChange::Rmdir(path) => {
                tree.remove(path);
            }
        }
        self.changes.push(change.clone());
        self.trees.push(tree);
    }

    /// Compares the cluster with the trees that it may have. Describes the differences if it has none of them.
    pub fn observe(&mut self, stored: &StoredTree) -> Option<String> {
        let possible = self.durable.max(self.observed)..self.trees.len();
        let matches = |count: &usize| {
            let tree = &self.trees[*count];
            tree.keys().eq(stored.keys()) && tree.values().zip(stored.values()).all(|(inode, attr)| inode.matches(attr))
        };
        if let Some(first) = possible.clone().find(matches) {
            let is_complete = (self.accepted..possible.end).any(|count| matches(&count));
            (self.observed, self.is_complete) = (first, is_complete);
            return None;
        }
        let all = (0..possible.end).map(|count| (count, differences(&self.trees[count], stored)));
        let (nearest, lines) = all.min_by_key(|(_, lines)| lines.len())?;
        let changes: Vec<String> =
            self.changes.iter().enumerate().map(|(at, change)| format!("{}: {change:?}", at + 1)).collect();
        Some(format!(
            "{} changes are accepted, {} durable, {} were stored; it is nearest to {nearest}, except for\n  {}\n\
             the changes:\n  {}",
            self.accepted,
            self.durable,
            self.observed,
            lines.join("\n  "),
            changes.join("\n  ")
        ))
    }

    /// Checks a read that began after `from` changes, with `None` for a missing file. Returns `None` if the path has
    /// changed its inode since, so that any result is right.
    pub fn allows_content(&self, from: usize, path: &str, content: Option<&[u8]>) -> Option<bool> {
        let possible: Vec<Option<&[u8]>> = self
            .lasting(from, path)?
            .iter()
            .map(|tree| tree.get(path)?.content.as_deref().map(str::as_bytes))
            .collect();
        // A file that is replaced may go between its lookup and its open.
        let is_replaced = possible.iter().any(|other| *other != possible[0]);
        Some(possible.contains(&content) || (content.is_none() && is_replaced))
    }

    /// The same for the paths in a listing. A client that caches may still see removed names.
    pub fn allows_listing(&self, from: usize, path: &str, listed: Option<&[String]>, caches: bool) -> Option<bool> {
        let trees = self.lasting(from, path)?;
        let Some(listed) = listed else { return Some(!trees[0].contains_key(path)) };
        let is_lasting = |entry: &&String| parent(entry) == path && trees.iter().all(|tree| tree.contains_key(*entry));
        let sources = if caches { &self.trees[..] } else { trees };
        let are_known = listed.iter().all(|entry| sources.iter().any(|tree| tree.contains_key(entry)));
        let has_all = trees[0].keys().filter(is_lasting).all(|entry| listed.contains(entry));
        Some(trees[0].contains_key(path) && are_known && has_all)
    }

    /// The trees after `from` changes and more, if all have the same inode at a path, or none.
    fn lasting(&self, from: usize, path: &str) -> Option<&[ExpectedTree]> {
        let (trees, id) = (&self.trees[from..], |tree: &ExpectedTree| tree.get(path).map(|inode| inode.id));
        trees.iter().all(|tree| id(tree) == id(&trees[0])).then_some(trees)
    }
}

/// The directory of a path.
pub fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn differences(tree: &ExpectedTree, stored: &StoredTree) -> Vec<String> {
    let paths: BTreeSet<&String> = tree.keys().chain(stored.keys()).collect();
    let difference = |path: &String| match (tree.get(path), stored.get(path)) {
        (Some(inode), Some(attr)) if inode.matches(attr) => None,
        (inode, attr) => Some(format!("{path}\n    expected {inode:?}\n    stored {attr:?}")),
    };
    paths.into_iter().filter_map(difference).collect()
}
