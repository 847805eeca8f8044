//! [`SortedWalk`]: the entries of a frozen tree, sorted by the bytes of their whole paths.
//!
//! The content of a directory need not follow it at once: `a.b` lies between `a` and `a/x`.

use crate::content::{FileContent, ListedStripes};
use crate::error::Result;
use crate::ids::InodeId;
use crate::meta::{DirEntry, FileKind};
use crate::namespace::walk::{ENTRIES_WITH_EXTENTS, LISTINGS, PAGES_AHEAD_MAX};
use crate::namespace::{DirectoryPages, Namespace};
use futures::future::try_join_all;
use std::collections::{HashMap, VecDeque};

/// Keeps one page for each level of the present path, and a bounded number of pages ahead. A directory that is missing
/// is an error, because the result would be incomplete.
pub(super) struct SortedWalk {
    namespace: Namespace,
    /// The directories of the present path, outermost first.
    levels: Vec<SortedLevel>,
    /// Directories that were listed before their turn.
    ahead: HashMap<InodeId, SortedLevel>,
}

/// A file, directory or other entry.
pub(super) struct SortedEntry {
    /// From the root of the walk, without a `/` at the beginning.
    pub path: Vec<u8>,
    /// The target of a symbolic link.
    pub target: Option<Vec<u8>>,
    pub content: FileContent,
}

/// What is left of one directory.
struct SortedLevel {
    /// The beginning of the paths of its entries.
    prefix: Vec<u8>,
    pages: DirectoryPages,
    entries: VecDeque<DirEntry>,
    stripes: ListedStripes,
    /// Subdirectories that were returned and not entered, each with `/` behind its name. The last one sorts first.
    postponed: Vec<(Vec<u8>, InodeId)>,
}

impl SortedWalk {
    pub fn new(namespace: &Namespace, root: InodeId) -> Self {
        let levels = vec![SortedLevel::new(namespace, root, Vec::new())];
        SortedWalk { namespace: namespace.clone(), levels, ahead: HashMap::new() }
    }

    /// Returns the next entry, or `None` after the last.
    pub async fn next_entry(&mut self) -> Result<Option<SortedEntry>> {
        while let Some(level) = self.levels.last_mut() {
            level.refill().await?;
            let next = level.entries.front().map(|entry| entry.name.as_bytes());
            if let Some((name, ino)) = level.postponed.pop_if(|(name, _)| next.is_none_or(|next| &name[..] < next)) {
                let prefix = [&level.prefix[..], &name[..]].concat();
                self.enter(ino, prefix).await?;
            } else if let Some(entry) = level.entries.pop_front() {
                if entry.attr.kind == FileKind::Directory {
                    level.postponed.push(([entry.name.as_bytes(), &b"/"[..]].concat(), entry.attr.ino));
                }
                let path = [&level.prefix[..], entry.name.as_bytes()].concat();
                let content = FileContent::of_entry(&entry, &level.stripes);
                return Ok(Some(SortedEntry { path, target: entry.target, content }));
            } else {
                self.levels.pop();
            }
        }
        Ok(None)
    }

    /// Enters a subdirectory of the innermost level. The next ones are listed with it, which hides their round trips.
    async fn enter(&mut self, ino: InodeId, prefix: Vec<u8>) -> Result<()> {
        if let Some(level) = self.ahead.remove(&ino) {
            self.levels.push(level);
            return Ok(());
        }
        let mut entered = SortedLevel::new(&self.namespace, ino, prefix);
        let mut following = self.following_directories();
        let mut listings = vec![entered.refill()];
        for (_, level) in &mut following {
            listings.push(level.refill());
        }
        try_join_all(listings).await?;
        self.ahead.extend(following);
        self.levels.push(entered);
        Ok(())
    }

    fn following_directories(&self) -> Vec<(InodeId, SortedLevel)> {
        let Some(parent) = self.levels.last() else { return Vec::new() };
        let room = PAGES_AHEAD_MAX.saturating_sub(self.ahead.len()).min(LISTINGS - 1);
        let is_wanted =
            |entry: &&DirEntry| entry.attr.kind == FileKind::Directory && !self.ahead.contains_key(&entry.attr.ino);
        let level = |entry: &DirEntry| {
            let prefix = [&parent.prefix[..], entry.name.as_bytes(), &b"/"[..]].concat();
            (entry.attr.ino, SortedLevel::new(&self.namespace, entry.attr.ino, prefix))
        };
        parent.entries.iter().filter(is_wanted).take(room).map(level).collect()
    }
}

impl SortedLevel {
    fn new(namespace: &Namespace, ino: InodeId, prefix: Vec<u8>) -> Self {
        let pages = namespace.list(ino).with_extents().remembered(false).with_page_entries(ENTRIES_WITH_EXTENTS);
        let stripes = ListedStripes::new(Vec::new());
        SortedLevel { prefix, pages, entries: VecDeque::new(), stripes, postponed: Vec::new() }
    }

    /// Gets the next page if no entry is left.
    async fn refill(&mut self) -> Result<()> {
        if self.entries.is_empty()
            && self.pages.has_more()
            && let Some(page) = Box::pin(self.pages.next_page()).await?
        {
            (self.entries, self.stripes) = (page.entries.into(), ListedStripes::new(page.stripes));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[tokio::test]
    async fn entries_come_in_the_order_of_their_whole_paths() {
        let client = Client::in_memory().await.expect("builds");
        let mut paths = vec![String::new()];
        let mut expected = Vec::new();
        for _ in 0..2 {
            let names = ["a", "a b", "a.b", "a.b-c", "a.c", "a0", "b", "b!", "c", "\u{e4}"];
            paths = paths.iter().flat_map(|above| names.map(|name| format!("{above}/{name}"))).collect();
            for path in &paths {
                client.mkdir(path).await.expect("creates");
                expected.push(path[1..].to_owned());
            }
        }
        expected.sort();

        let (mut walk, mut found) = (SortedWalk::new(client.namespace(), InodeId::ROOT), Vec::new());
        // Pages of the root end between a directory and its content.
        walk.levels[0].pages = client.namespace().list(InodeId::ROOT).with_page_entries(3);
        while let Some(entry) = walk.next_entry().await.expect("lists") {
            found.push(String::from_utf8(entry.path).expect("is text"));
        }
        assert_eq!(found, expected);
    }
}
