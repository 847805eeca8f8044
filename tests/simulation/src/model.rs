//! [`FileModel`]: what the files of one client may contain, given the answers that the client received.

use bytes::Bytes;
use std::collections::BTreeMap;

/// Content of a file; `None` if there is no file.
pub type ModelContent = Option<Bytes>;

/// The possible contents of each file. There are several while the outcome of a change is unknown.
#[derive(Debug, Default)]
pub struct FileModel {
    files: BTreeMap<String, Vec<PossibleContent>>,
}

/// One possible content, and which changes of unknown outcome led to it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct PossibleContent {
    content: ModelContent,
    changes: u64,
}

impl FileModel {
    /// The files that exist or may exist.
    pub fn names(&self) -> Vec<String> {
        self.files.keys().cloned().collect()
    }

    /// Notes that a client sends a change. From now on, the file may have the old or the new content.
    pub fn begin(&mut self, name: &str, change: impl Fn(&ModelContent) -> ModelContent) {
        let possible = self.possible(name);
        let bit = 1u64 << possible.iter().map(|possible| 64 - possible.changes.leading_zeros()).max().unwrap_or(0);
        let changed =
            possible.iter().map(|old| PossibleContent { content: change(&old.content), changes: old.changes | bit });
        let changed: Vec<PossibleContent> = changed.collect();
        possible.extend(changed);
    }

    /// Notes that the latest change was acknowledged.
    pub fn acknowledged(&mut self, name: &str) {
        let possible = self.possible(name);
        let last = possible.iter().map(|possible| possible.changes).max().unwrap_or(0);
        let bit = 1u64 << (63 - last.leading_zeros());
        possible.retain(|possible| possible.changes >= bit);
        possible.iter_mut().for_each(|possible| possible.changes = 0);
        possible.dedup();
    }

    /// Compares what a client has read. Returns false if the file cannot have this content.
    pub fn read(&mut self, name: &str, content: &ModelContent) -> bool {
        let possible = self.possible(name);
        let Some(found) = possible.iter().find(|possible| possible.content == *content).cloned() else { return false };
        // Changes that this content has were made. The others may still be made.
        possible.retain(|possible| possible.changes & found.changes == found.changes);
        true
    }

    /// The content of a file that exists and has no change of unknown outcome.
    pub fn certain(&self, name: &str) -> ModelContent {
        self.files.get(name).filter(|possible| possible.len() == 1)?[0].content.clone()
    }

    /// Whether the outcome of too many changes is unknown, so that the client should read the file.
    pub fn is_unclear(&self, name: &str) -> bool {
        self.files.get(name).is_some_and(|possible| possible.len() > 8)
    }

    /// Describes the possible contents of a file.
    pub fn describe(&self, name: &str) -> String {
        let contents = self.files.get(name).into_iter().flatten().map(|possible| describe(&possible.content));
        contents.collect::<Vec<_>>().join(" or ")
    }

    fn possible(&mut self, name: &str) -> &mut Vec<PossibleContent> {
        let missing = || vec![PossibleContent { content: None, changes: 0 }];
        self.files.entry(name.to_owned()).or_insert_with(missing)
    }
}

/// Describes a content in a few characters.
pub fn describe(content: &ModelContent) -> String {
    match content {
        Some(bytes) => format!("{} bytes ({:08x})", bytes.len(), crc32c::crc32c(bytes)),
        None => "no file".to_owned(),
    }
}
