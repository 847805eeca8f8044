//! [`IndexView`]: the rows below one directory that a dataset has, in its order. It is made from the head alone.
//!
//! A *position* counts the rows of the view. A *rank* counts the rows of its kinds in the whole table.

use super::block::{IndexRow, RowPlace, decode_block, hashes_of_block};
use super::head::{IndexHead, IndexedArchive, IndexedDirectory, IndexedText, RowTable};
use super::kinds::{KindSet, is_of_macos};
use super::lines::{HashedRecord, TextLine};
use super::{BLOCK_ROWS, damaged};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use serde::Deserialize;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// Which rows a view has.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Selection {
    pub of: SelectionKind,
    /// A name must end with one of these, in upper or lower case, and not be of macOS. `None` takes all.
    pub suffixes: Option<Vec<String>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SelectionKind {
    /// The files, sorted by the bytes of their paths.
    Files,
    /// The files below subdirectories, as torchvision sorts them. Each subdirectory is a group.
    Classes,
    /// The files in tar archives. Each archive is a group.
    Members,
    /// The samples of webdataset in them.
    Samples,
    /// The lines of text files. Each file is a group.
    Lines,
}

/// Consecutive rows of a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowGroup {
    /// The path of the subdirectory or archive, from the directory of the view.
    pub name: Vec<u8>,
    pub ino: InodeId,
    /// That of an archive.
    pub size: u64,
    /// `None` for an archive that the index does not describe.
    pub rows: Option<u32>,
    pub bytes: u64,
}

/// What is below a directory besides regular files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TreeSummary {
    pub links: u64,
    pub special_files: u64,
}

#[derive(Debug)]
pub(crate) struct IndexView {
    head: Arc<IndexHead>,
    pub selection: Selection,
    kinds: KindSet,
    /// The path of its directory with a `/` at the end. Empty for the root.
    prefix: Vec<u8>,
    /// The numbers of its directory and those below it.
    pub directories: Range<usize>,
    /// The first position and the first rank of each run of rows. For lines, the second number is that of their file.
    runs: Vec<(u32, u32)>,
    /// The first rank of each block, and the one behind the last block.
    block_ranks: Vec<u32>,
    pub count: u32,
    pub bytes: u64,
    pub groups: Vec<RowGroup>,
}

/// The rows of a segment that have the kinds of a view.
struct ChosenSegment {
    owner: usize,
    ranks: Range<u32>,
    bytes: u64,
}

/// The indices of those sorted items whose keys begin with a prefix.
fn with_prefix<T>(items: &[T], key: impl Fn(&T) -> &[u8], prefix: &[u8]) -> Range<usize> {
    let start = items.partition_point(|item| key(item) < prefix);
    start..start + items[start..].partition_point(|item| key(item).starts_with(prefix))
}

impl IndexHead {
    fn table(&self, of: SelectionKind) -> &RowTable {
        match of {
            SelectionKind::Files | SelectionKind::Classes | SelectionKind::Lines => &self.files,
            SelectionKind::Members => &self.members,
            SelectionKind::Samples => &self.samples,
        }
    }

    fn below(&self, directory: InodeId) -> Option<Range<usize>> {
        let top = self.directories.iter().find(|it| it.ino == directory.0)?;
        Some(with_prefix(&self.directories, |it| &it.prefix, &top.prefix))
    }

    pub(crate) fn summary(&self, directory: InodeId) -> TreeSummary {
        let below = &self.directories[self.below(directory).unwrap_or_default()];
        let sum = |count: fn(&IndexedDirectory) -> u64| below.iter().map(count).fold(0, u64::saturating_add);
        TreeSummary { links: sum(|it| it.links), special_files: sum(|it| it.special_files) }
    }
}

impl IndexView {
    /// `None` if only the names can tell which rows the selection means, or in which order.
    pub fn new(head: Arc<IndexHead>, directory: InodeId, selection: Selection) -> Option<IndexView> {
        let (directories, of) = (head.below(directory)?, selection.of);
        let (prefix, table) = (head.directories[directories.start].prefix.clone(), head.table(of));
        let kinds = match &selection.suffixes {
            Some(_) if matches!(of, SelectionKind::Samples | SelectionKind::Lines) || is_of_macos(&prefix) => {
                return None;
            }
            Some(suffixes) => table.kinds.ending_with(suffixes)?,
            None => KindSet::ALL,
        };
        // Python sorts such names in another order than their bytes.
        if of == SelectionKind::Classes && head.directories[directories.clone()].iter().any(|it| it.has_raw_names) {
            return None;
        }
        let blocks = if of == SelectionKind::Lines { 0 } else { table.blocks.len() };
        let mut block_ranks = Vec::with_capacity(blocks + 1);
        block_ranks.push(0);
        for of_block in table.kinds_of_blocks().take(blocks) {
            let rows: u32 = of_block.iter().filter(|(kind, _)| kinds.has(*kind)).map(|it| u32::from(it.1)).sum();
            block_ranks.push(block_ranks[block_ranks.len() - 1] + rows);
        }
        let (runs, count, bytes, groups) = Default::default();
        let mut view =
            IndexView { head, selection, kinds, prefix, directories, runs, block_ranks, count, bytes, groups };
        match of {
            SelectionKind::Files => view.segments(view.directories.clone()).iter().for_each(|it| view.append(it)),
            SelectionKind::Classes => view.append_classes(),
            SelectionKind::Members | SelectionKind::Samples => view.append_archives(),
            SelectionKind::Lines => view.append_texts()?,
        }
        Some(view)
    }

    /// The segments of these directories or archives, in the order of their rows.
    fn segments(&self, owners: Range<usize>) -> Vec<ChosenSegment> {
        let (mut chosen, mut rank) = (Vec::new(), 0);
        for segment in &self.head.table(self.selection.of).segments {
            let (start, mut bytes) = (rank, 0u64);
            for tally in segment.tallies.iter().filter(|tally| self.kinds.has(tally.kind)) {
                (rank, bytes) = (rank + tally.rows, bytes.saturating_add(tally.bytes));
            }
            let owner = segment.owner as usize;
            chosen.extend((rank > start && owners.contains(&owner)).then_some(ChosenSegment {
                owner,
                ranks: start..rank,
                bytes,
            }));
        }
        chosen
    }

    fn append(&mut self, ChosenSegment { ranks, bytes, .. }: &ChosenSegment) {
        if self.runs.last().is_none_or(|&(position, rank)| rank + (self.count - position) != ranks.start) {
            self.runs.push((self.count, ranks.start));
        }
        (self.count, self.bytes) = (self.count + (ranks.end - ranks.start), self.bytes.saturating_add(*bytes));
    }

    fn append_to_group(&mut self, group: usize, segment: &ChosenSegment) {
        if let Some(RowGroup { rows: Some(rows), bytes, .. }) = self.groups.get_mut(group) {
            (*rows, *bytes) = (*rows + (segment.ranks.end - segment.ranks.start), bytes.saturating_add(segment.bytes));
            self.append(segment);
        }
    }

    fn append_classes(&mut self) {
        let (head, skipped) = (self.head.clone(), self.prefix.len());
        let below = self.directories.start + 1..self.directories.end;
        // The name of the class, and the path without its last `/`.
        let key = |number: usize| {
            let prefix = &head.directories[number].prefix;
            let path = &prefix[skipped..prefix.len() - 1];
            (path.split(|&byte| byte == b'/').next().unwrap_or_default(), path)
        };
        let class = |number: usize| {
            let (name, ino) = (key(number).0.to_vec(), InodeId(head.directories[number].ino));
            RowGroup { name, ino, size: 0, rows: Some(0), bytes: 0 }
        };
        self.groups = below.clone().filter(|&number| key(number).0 == key(number).1).map(class).collect();
        self.groups.sort_by(|one, other| one.name.cmp(&other.name));
        let mut segments = self.segments(below);
        segments.sort_by_key(|segment| key(segment.owner));
        for segment in segments {
            if let Ok(group) = self.groups.binary_search_by_key(&key(segment.owner).0, |group| &group.name) {
                self.append_to_group(group, &segment);
            }
        }
    }

    fn append_archives(&mut self) {
        let archives = self.archive_numbers();
        let group = |it: &IndexedArchive| {
            let is_in = if self.selection.of == SelectionKind::Members { it.is_in.0 } else { it.is_in.1 };
            let name = it.path[self.prefix.len()..].to_vec();
            RowGroup { name, ino: InodeId(it.ino), size: it.size, rows: is_in.then_some(0), bytes: 0 }
        };
        self.groups = self.head.archives[archives.clone()].iter().map(group).collect();
        self.segments(archives.clone()).iter().for_each(|it| self.append_to_group(it.owner - archives.start, it));
    }

    fn archive_numbers(&self) -> Range<usize> {
        with_prefix(&self.head.archives, |it| &it.path, &self.prefix)
    }

    /// `None` if they have too many lines.
    fn append_texts(&mut self) -> Option<()> {
        for number in with_prefix(&self.head.texts, |it| &it.file.path, &self.prefix) {
            let IndexedText { file, rows, .. } = &self.head.texts[number];
            let rows = u32::try_from((rows.end - rows.start) / TextLine::ROW_BYTES).ok()?;
            let (name, size) = (file.path[self.prefix.len()..].to_vec(), file.size);
            self.groups.push(RowGroup { name, ino: InodeId(file.ino), size, rows: Some(rows), bytes: size });
            self.runs.push((self.count, number as u32));
            (self.count, self.bytes) = (self.count.checked_add(rows)?, self.bytes.saturating_add(size));
        }
        Some(())
    }

    /// In a view of lines: the inode of a position's file, and the range of its row in the index.
    pub fn locate_line(&self, position: u32) -> Result<(u64, Range<u64>)> {
        let (first, number) = self.run_at(position)?;
        let text = &self.head.texts[number as usize];
        let line = u64::from(position - first);
        let hashed_lines = (text.hashed_rows.end - text.hashed_rows.start) / HashedRecord::ROW_BYTES;
        let (rows, row_bytes) = match line < hashed_lines {
            true => (&text.hashed_rows, HashedRecord::ROW_BYTES),
            false => (&text.rows, TextLine::ROW_BYTES),
        };
        let start = rows.start + line * row_bytes;
        Ok((text.file.ino, start..start + row_bytes))
    }

    /// The archive or text file with this path below the directory of the view.
    pub fn archive(&self, path: &[u8]) -> Option<IndexRow> {
        let (IndexHead { archives, texts, .. }, whole) = (&*self.head, [&self.prefix, path].concat());
        let found = match archives.binary_search_by_key(&&whole, |it| &it.path) {
            Ok(at) => &archives[at],
            Err(_) => &texts[texts.binary_search_by_key(&&whole, |it| &it.file.path).ok()?].file,
        };
        let (ino, place) = (InodeId(found.ino), RowPlace::Extents(found.extents.clone()));
        Some(IndexRow { path: path.to_vec(), ino, size: found.size, place, hash: None })
    }

    /// The path of one of its directories as a prefix, and its inode.
    pub fn directory(&self, number: usize) -> (&[u8], InodeId) {
        let IndexedDirectory { prefix, ino, .. } = &self.head.directories[number];
        (&prefix[self.prefix.len()..], InodeId(*ino))
    }

    /// The number of the directory with such a prefix.
    pub fn find_directory(&self, prefix: &[u8]) -> Option<usize> {
        let below = &self.head.directories[self.directories.clone()];
        Some(self.directories.start + below.binary_search_by_key(&prefix, |it| &it.prefix[self.prefix.len()..]).ok()?)
    }

    pub fn has_links_in(&self, directory: usize) -> bool {
        self.head.directories[directory].links > 0
    }

    /// In a view of files: the positions of those that are directly in some directories.
    pub fn positions_in(&self, is_wanted: impl Fn(usize) -> bool) -> Vec<Range<u32>> {
        let (mut found, mut start) = (Vec::new(), 0);
        for ChosenSegment { owner, ranks, .. } in self.segments(self.directories.clone()) {
            let end = start + (ranks.end - ranks.start);
            found.extend(is_wanted(owner).then_some(start..end));
            start = end;
        }
        found
    }

    /// All inodes of the files below its directory are in this range.
    pub fn inodes(&self) -> RangeInclusive<u64> {
        let all = self.head.directories[self.directories.clone()].iter().filter_map(|it| it.inodes);
        let (lowest, highest) = all.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1))).unwrap_or_default();
        lowest..=highest
    }

    fn run_at(&self, position: u32) -> Result<(u32, u32)> {
        if position >= self.count {
            let message = format!("there is no sample {position}: the dataset has {}", self.count);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(self.runs[self.runs.partition_point(|&(first, _)| first <= position) - 1])
    }

    /// The block of a position, and how many rows of the view's kinds come before it there.
    pub fn locate(&self, position: u32) -> Result<(u32, u32)> {
        let (first, rank) = self.run_at(position)?;
        let rank = rank + (position - first);
        let block = self.block_ranks.partition_point(|&first| first <= rank) - 1;
        Ok((block as u32, rank - self.block_ranks[block]))
    }

    /// The range of a block in the index.
    pub fn block_range(&self, block: u32) -> Range<u64> {
        let (start, len) = self.head.table(self.selection.of).blocks[block as usize];
        start..start + u64::from(len)
    }

    /// Decodes the rows of a block with these [offsets](IndexView::locate), which rise. Paths of files lose the prefix.
    pub fn decode(&self, block: u32, bytes: &[u8], offsets: &[u32]) -> Result<Vec<IndexRow>> {
        let (of, block) = (self.selection.of, block as usize);
        let takes_all =
            self.selection.suffixes.is_none() || self.block_ranks[block + 1] - self.block_ranks[block] == BLOCK_ROWS;
        let (kinds, mut wanted, mut passed) = (&self.head.table(of).kinds, offsets.iter().peekable(), 0);
        let hashes = if self.head.has_hashes { hashes_of_block(bytes) } else { Some(&[][..]) };
        let hashes = hashes.ok_or_else(|| damaged("a block lacks hashes"))?;
        let mut rows = decode_block(bytes, hashes, offsets.len(), |path| {
            let is_chosen = takes_all || self.kinds.has(kinds.of(path));
            passed += u32::from(is_chosen);
            is_chosen && wanted.next_if(|&&offset| offset + 1 == passed).is_some()
        })?;
        for row in &mut rows {
            match (&row.place, of) {
                (RowPlace::Archive(..), SelectionKind::Members | SelectionKind::Samples) => {}
                (RowPlace::Archive(..), _) | (_, SelectionKind::Members | SelectionKind::Samples) => {
                    return Err(damaged("a row is in the wrong table"));
                }
                _ if row.path.starts_with(&self.prefix) => drop(row.path.drain(..self.prefix.len())),
                _ => return Err(damaged("a row is in the wrong directory")),
            }
        }
        Ok(rows)
    }
}
