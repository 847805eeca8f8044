//! [`SortedWalk`]: the entries of a tree, sorted by the bytes of their whole paths, from any path on.
//!
//! The content of a directory need not follow it at once: `a.b` lies between `a` and `a/x`. A walk costs the same wherever
//! it begins: it reads each directory on the way from its start on, and looks up the few that sort earlier by name.

use crate::content::{FileContent, ListedStripes};
use crate::error::{ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::walk::{ENTRIES_WITH_EXTENTS, LISTINGS, PAGES_AHEAD_MAX, TreeRoot};
use crate::namespace::{DirectoryPages, Namespace};
use futures::future::{BoxFuture, try_join, try_join_all};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use torchfs_protocol::meta::{Attr, DirEntry, FROZEN_HASHES_MAX, FileKind, Name};
use torchfs_protocol::settings::NAME_BYTES_MAX;

/// A batch of entries ends at this size. That limits its extents, and the work that an interruption loses.
const BATCH_BYTES_MAX: u64 = 4 << 30;

/// Entries that are asked for at least, because the caller may pass over some.
const PAGE_ENTRIES_MIN: usize = 16;

/// Without extents, so many times more directories are listed at a time, and kept.
const SHORT_LISTINGS_FACTOR: usize = 4;

/// Keeps one page for each level of the present path, and a bounded number of pages ahead.
#[derive(Debug)]
pub struct SortedWalk {
    source: LevelSource,
    /// The directories of the present path, outermost first.
    levels: Vec<SortedLevel>,
    /// Directories that were listed before their turn.
    ahead: HashMap<InodeId, SortedLevel>,
}

/// Paths begin at the root of the walk, without a `/`.
#[derive(Debug)]
pub enum SortedStep {
    /// An entry with its path.
    Entry(Vec<u8>, DirEntry),
    /// The turn of a directory's content, which the caller may [enter](SortedWalk::enter). The path ends with `/`.
    Content(Vec<u8>, Attr),
}

/// A file, directory or other entry with its extents.
#[derive(Debug)]
pub struct SortedEntry {
    /// The directory that has the entry.
    pub parent: InodeId,
    /// The path below the root of the walk.
    pub path: Vec<u8>,
    /// The target of a symbolic link.
    pub target: Option<Vec<u8>>,
    /// Its attributes and extents.
    pub content: FileContent,
}

/// How directories are read.
#[derive(Debug)]
struct LevelSource {
    namespace: Namespace,
    root: TreeRoot,
    /// Whether it reads a snapshot with its extents. A missing directory is then an error, and otherwise empty.
    is_complete: bool,
    start: Vec<u8>,
    /// The number of entries that the caller still needs.
    wanted: usize,
}

/// What is left of one directory.
#[derive(Debug)]
struct SortedLevel {
    ino: InodeId,
    /// The beginning of the paths of its entries.
    prefix: Vec<u8>,
    /// `None` after the last one.
    pages: Option<DirectoryPages>,
    /// The names that precede the first page, and whose content would not if they are directories.
    earlier_names: Vec<Name>,
    entries: VecDeque<DirEntry>,
    stripes: ListedStripes,
    /// Subdirectories whose turn has not come, each with `/` behind its name. The last one sorts first.
    postponed: Vec<(Vec<u8>, Attr)>,
}

impl SortedWalk {
    /// All of a snapshot, with the extents of its files.
    pub fn of_snapshot(namespace: &Namespace, root: TreeRoot) -> Self {
        Self::new(LevelSource {
            namespace: namespace.clone(),
            root,
            is_complete: true,
            start: Vec::new(),
            wanted: usize::MAX,
        })
    }

    /// The paths after `start`, and few before it.
    pub fn after(namespace: &Namespace, root: TreeRoot, start: Vec<u8>) -> Self {
        Self::new(LevelSource { namespace: namespace.clone(), root, is_complete: false, start, wanted: usize::MAX })
    }

    fn new(source: LevelSource) -> Self {
        SortedWalk { levels: Vec::from_iter(source.level(source.root.ino, Vec::new())), source, ahead: HashMap::new() }
    }

    /// Says how many further entries are worth reading.
    pub fn expect_entries(&mut self, wanted: usize) {
        self.source.wanted = wanted;
    }

    /// Returns the next entry of the whole tree, or `None` after the last.
    pub(super) async fn next_entry(&mut self) -> Result<Option<SortedEntry>> {
        while let Some(step) = self.next_step().await? {
            match step {
                SortedStep::Content(path, attr) => self.enter(path, &attr).await?,
                SortedStep::Entry(path, entry) => {
                    let level = &self.levels[self.levels.len() - 1];
                    let content = FileContent::of_entry(&entry, &level.stripes);
                    return Ok(Some(SortedEntry { parent: level.ino, path, target: entry.target, content }));
                }
            }
        }
        Ok(None)
    }

    /// The next entries, whose hashes fit into one request. It is empty at the end.
    pub fn next_batch(&mut self) -> BoxFuture<'_, Result<Vec<Arc<SortedEntry>>>> {
        Box::pin(async move {
            let mut batch = Vec::new();
            let mut bytes = 0_u64;
            while batch.len() < FROZEN_HASHES_MAX && bytes < BATCH_BYTES_MAX {
                let Some(entry) = self.next_entry().await? else { break };
                bytes = bytes.saturating_add(entry.content.attr().size);
                batch.push(Arc::new(entry));
            }
            Ok(batch)
        })
    }

    /// Returns `None` at the end.
    pub async fn next_step(&mut self) -> Result<Option<SortedStep>> {
        while let Some(level) = self.levels.last_mut() {
            while level.entries.is_empty() && level.pages.is_some() {
                self.source.read_page(level).await?;
            }
            let next = level.entries.front().map(|entry| entry.name.as_bytes());
            if let Some((name, attr)) = level.postponed.pop_if(|(name, _)| next.is_none_or(|next| &name[..] < next)) {
                return Ok(Some(SortedStep::Content([&level.prefix[..], &name].concat(), attr)));
            } else if let Some(entry) = level.entries.pop_front() {
                level.postpone(&entry);
                return Ok(Some(SortedStep::Entry([&level.prefix[..], entry.name.as_bytes()].concat(), entry)));
            }
            self.levels.pop();
        }
        Ok(None)
    }

    /// Enters the directory of the last step. The next ones are listed with it, which hides their round trips.
    pub fn enter<'a>(&'a mut self, prefix: Vec<u8>, attr: &'a Attr) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if let Some(level) = self.ahead.remove(&attr.ino).filter(|level| level.prefix == prefix) {
                self.levels.push(level);
            } else if let Some(mut entered) = self.source.level(attr.ino, prefix) {
                let mut following = self.following_directories(attr.size);
                let reads: Vec<_> =
                    following.iter_mut().chain([&mut entered]).map(|it| self.source.read_page(it)).collect();
                try_join_all(reads).await?;
                self.ahead.extend(following.into_iter().map(|level| (level.ino, level)));
                self.levels.push(entered);
            }
            Ok(())
        })
    }

    /// Those that the caller needs after so many entries.
    fn following_directories(&self, mut entries: u64) -> Vec<SortedLevel> {
        let Some(parent) = self.levels.last() else { return Vec::new() };
        let factor = if self.source.is_complete { 1 } else { SHORT_LISTINGS_FACTOR };
        let room = (factor * PAGES_AHEAD_MAX).saturating_sub(self.ahead.len()).min(factor * LISTINGS - 1);
        let mut following = Vec::new();
        for DirEntry { name, attr, .. } in &parent.entries {
            if following.len() == room || entries >= self.source.wanted as u64 {
                break;
            }
            let size = if attr.kind == FileKind::Directory { attr.size } else { 0 };
            entries += size.max(1);
            if attr.kind == FileKind::Directory
                && (size > 0 || self.source.is_complete)
                && !self.ahead.contains_key(&attr.ino)
            {
                following.extend(self.source.level(attr.ino, [&parent.prefix[..], name.as_bytes(), b"/"].concat()));
            }
        }
        following
    }
}

impl SortedLevel {
    fn postpone(&mut self, entry: &DirEntry) {
        if entry.attr.kind == FileKind::Directory {
            self.postponed.push(([entry.name.as_bytes(), b"/"].concat(), entry.attr.clone()));
        }
    }
}

impl LevelSource {
    /// `None` if all paths in the directory precede the start.
    fn level(&self, ino: InodeId, prefix: Vec<u8>) -> Option<SortedLevel> {
        let start = self.start.strip_prefix(&prefix[..]).or((prefix > self.start).then_some(&[]))?;
        let first = start.split(|&byte| byte == b'/').next().unwrap_or_default();
        let ends = (1..=first.len().min(NAME_BYTES_MAX)).filter(|&end| first.get(end).is_none_or(|&next| next < b'/'));
        let earlier_names = ends.filter_map(|end| Name::new(&first[..end]).ok()).collect();
        // Names like `a.b` precede a start like `a/x`.
        let mut after = if first.len() < start.len() { [first, b".\xff"].concat() } else { first.to_vec() };
        after.truncate(after.iter().position(|&byte| byte == 0).unwrap_or(usize::MAX).min(NAME_BYTES_MAX));
        let pages = self.namespace.list(ino).after(Name::new(after).ok());
        let pages = Some(if self.is_complete { pages.with_extents().remembered(false) } else { pages });
        let (entries, postponed, stripes) = (VecDeque::new(), Vec::new(), ListedStripes::new(Vec::new()));
        Some(SortedLevel { ino, prefix, pages, earlier_names, entries, stripes, postponed })
    }

    fn read_page<'a>(&'a self, level: &'a mut SortedLevel) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Some(pages) = level.pages.take() else { return Ok(()) };
            // One more shows whether a postponed directory comes first.
            let entries = self.wanted.saturating_add(1).clamp(PAGE_ENTRIES_MIN, ENTRIES_WITH_EXTENTS as usize);
            let (mut pages, ino) = (pages.with_page_entries(entries as u32), level.ino);
            let lookup = |name: Name| async move {
                let attr = self.namespace.lookup(ino, name.clone()).await.if_found()?;
                Ok(attr.map(|attr| DirEntry { name, attr, target: None, extents: Vec::new() }))
            };
            let lookups = try_join_all(std::mem::take(&mut level.earlier_names).into_iter().map(lookup));
            let (page, earlier) = match try_join(pages.next_page(), lookups).await {
                Err(error) if error.kind() == ErrorKind::NotFound && !self.is_complete => return Ok(()),
                read => read?,
            };
            earlier.iter().flatten().filter(|entry| self.root.includes(entry)).for_each(|entry| level.postpone(entry));
            if let Some(mut page) = page {
                self.root.omit(&mut page);
                level.pages = page.more.then_some(pages);
                (level.entries, level.stripes) = (page.entries.into(), ListedStripes::new(page.stripes));
            }
            Ok(())
        })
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
        for number in 3..PAGE_ENTRIES_MIN {
            expected.push(number.to_string());
            client.mkdir(number.to_string()).await.expect("creates");
        }
        expected.sort();

        let (mut walk, mut found) =
            (SortedWalk::of_snapshot(client.namespace(), TreeRoot::whole(InodeId::ROOT)), Vec::new());
        // Pages of the root end between a directory and its content.
        walk.expect_entries(1);
        while let Some(entry) = walk.next_entry().await.expect("lists") {
            found.push(String::from_utf8(entry.path).expect("is text"));
        }
        assert_eq!(found, expected);
    }
}
