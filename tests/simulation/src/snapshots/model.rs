//! [`SourceModel`]: every state that the source of the snapshots has had.
//!
//! The source has several parts. Each part has many files that never change, and a directory of each sequence of
//! changes. So a build reaches the directories of one sequence in different steps.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// The directory whose snapshots are made.
pub const SOURCE: &str = "/data";

pub const PARTS: usize = 3;
pub const SEQUENCES: usize = 3;

/// Unchanging files in each part: more than one log entry copies.
pub const PART_FILES: usize = 520;

/// Two names of one file, in the first and the last part.
pub const LINKED_PATHS: [&str; 2] = ["p0/fixed/files/0", "p2/fixed/link"];

/// The contents of files by their paths below the source. A directory has `None`.
pub type ContentTree = BTreeMap<String, Option<Bytes>>;

/// One call that changes the source atomically.
#[derive(Clone, Debug)]
pub enum SourceChange {
    Mkdir(String),
    Write(String, Bytes),
    Rename(String, String),
    Unlink(String),
}

/// Calls of which each begins after the previous one has returned.
#[derive(Debug)]
pub struct ChangeSequence {
    /// Its files before the first call, and after each call that has begun.
    trees: Vec<ContentTree>,
    /// Number of calls that have returned.
    pub returned: usize,
}

impl ChangeSequence {
    /// Number of calls that have begun.
    pub fn begun(&self) -> usize {
        self.trees.len() - 1
    }

    pub fn latest(&self) -> &ContentTree {
        &self.trees[self.begun()]
    }

    /// Records a call before it is made.
    pub fn begin(&mut self, change: SourceChange) {
        let mut tree = self.latest().clone();
        match change {
            SourceChange::Mkdir(path) => tree.insert(path, None),
            SourceChange::Write(path, content) => tree.insert(path, Some(content)),
            SourceChange::Rename(from, to) => {
                let content = tree.remove(&from).expect("the file exists");
                tree.insert(to, content)
            }
            SourceChange::Unlink(path) => tree.remove(&path),
        };
        self.trees.push(tree);
    }
}

/// The files that never change, and the sequences.
#[derive(Debug)]
pub struct SourceModel {
    fixed: ContentTree,
    pub sequences: Vec<ChangeSequence>,
}

impl SourceModel {
    /// The source before all changes.
    pub fn initial() -> Self {
        let mut fixed = ContentTree::new();
        for part in 0..PARTS {
            fixed.extend(["", "/fixed", "/fixed/files"].map(|below| (format!("p{part}{below}"), None)));
            let paths = (0..PART_FILES).map(|file| format!("p{part}/fixed/files/{file}"));
            fixed.extend(paths.map(|path| (path.clone(), Some(Bytes::from(path)))));
        }
        let linked = fixed[LINKED_PATHS[0]].clone();
        fixed.insert(LINKED_PATHS[1].to_owned(), linked);
        let sequence = |own: usize| {
            let tree: ContentTree = (0..PARTS).map(|part| (sequence_directory(part, own), None)).collect();
            ChangeSequence { trees: vec![tree], returned: 0 }
        };
        SourceModel { fixed, sequences: (0..SEQUENCES).map(sequence).collect() }
    }

    /// The whole source after all calls that have begun.
    pub fn latest(&self) -> ContentTree {
        let changed = self.sequences.iter().flat_map(ChangeSequence::latest);
        self.fixed.iter().chain(changed).map(|(path, content)| (path.clone(), content.clone())).collect()
    }

    /// Compares a snapshot with the source. `calls` has the allowed numbers of calls for each sequence. Returns whether
    /// the snapshot lacks one of these calls. Fails if the source never had these files at an allowed time.
    pub fn compare(&self, snapshot: &ContentTree, calls: &[RangeInclusive<usize>]) -> Result<bool, String> {
        let files_of = |owner: Option<usize>| -> ContentTree {
            let owned = snapshot.iter().filter(|(path, _)| sequence_of(path) == owner);
            owned.map(|(path, content)| (path.clone(), content.clone())).collect()
        };
        if let Some(difference) = first_difference(&files_of(None), &self.fixed) {
            return Err(difference);
        }
        let mut lacks_calls = false;
        for (own, (sequence, allowed)) in self.sequences.iter().zip(calls).enumerate() {
            let files = files_of(Some(own));
            let equal: Vec<usize> = (0..=sequence.begun()).filter(|count| sequence.trees[*count] == files).collect();
            if !equal.iter().any(|count| allowed.contains(count)) {
                let difference = first_difference(&files, &sequence.trees[*allowed.start()]).unwrap_or_default();
                return Err(format!("it has {equal:?} calls of sequence {own}, expected {allowed:?}: {difference}"));
            }
            lacks_calls |= !equal.contains(allowed.end());
        }
        Ok(lacks_calls)
    }
}

/// The directory of a sequence in a part.
pub fn sequence_directory(part: usize, sequence: usize) -> String {
    format!("p{part}/s{sequence}")
}

fn sequence_of(path: &str) -> Option<usize> {
    path.split('/').nth(1)?.strip_prefix('s')?.parse().ok()
}

/// Describes the first path at which two trees differ.
pub fn first_difference(found: &ContentTree, expected: &ContentTree) -> Option<String> {
    let path = found.keys().chain(expected.keys()).filter(|path| found.get(*path) != expected.get(*path)).min()?;
    let describe = |tree: &ContentTree| match tree.get(path) {
        None => "nothing".to_owned(),
        Some(None) => "a directory".to_owned(),
        Some(Some(content)) => format!("{} bytes from {:?}", content.len(), content.slice(..content.len().min(20))),
    };
    Some(format!("{path} has {}, expected {}", describe(found), describe(expected)))
}
