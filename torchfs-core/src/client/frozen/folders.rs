//! [`IndexedFolders`]: takes the directories of an order from the indexes of snapshots, instead of listing them.
//!
//! The rows of those directories are copied into the order's [`FileTable`]. Each [`IndexedTree`] is then registered
//! with the namespace, which serves lookups, attributes and opens of these files from it, without a request to
//! metadata.

use super::view::LISTED_AT_A_TIME;
use super::{DatasetView, FrozenDirectories};
use crate::client::tables::file_table::{FileTable, FileTableBuilder, check_files, prefix_of};
use crate::credentials::UserCredentials;
use crate::error::Result;
use crate::ids::InodeId;
use crate::layout::{Extent, Stripe};
use crate::namespace::IndexedNames;
use crate::snapshot_index::{IndexAttributes, Selection, SelectionKind};
use bytes::Bytes;
use rustc_hash::{FxHashMap, FxHashSet};
use std::sync::Arc;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Attr, Content, Name};
use torchfs_protocol::security::TokenId;

/// Most snapshots, and links into them, of one order. A lookup asks each.
const TREES_MAX: usize = 1024;

/// Collects directories for one user.
pub(in crate::client) struct IndexedFolders<'a> {
    frozen: &'a FrozenDirectories,
    reader: &'a UserCredentials,
    trees: Vec<IndexedTree>,
    /// The prefixes that were examined, and whether one below them may have an index.
    examined: FxHashMap<Vec<u8>, bool>,
}

/// Some directories below one of a snapshot.
#[derive(Debug)]
pub(in crate::client) struct IndexedTree {
    pub root: Attr,
    token: Option<TokenId>,
    view: Arc<DatasetView>,
    attributes: Arc<IndexAttributes>,
    /// The numbers of all directories.
    directories: FxHashMap<InodeId, usize>,
    wanted: FxHashSet<usize>,
    table: Arc<FileTable>,
    /// The number in the table of its first file, and the position in the view of each.
    files: (u32, Vec<u32>),
    /// The encoded attributes of its files, by block.
    blocks: FxHashMap<u32, Bytes>,
}

impl<'a> IndexedFolders<'a> {
    pub fn new(frozen: &'a FrozenDirectories, reader: &'a UserCredentials) -> Self {
        IndexedFolders { frozen, reader, trees: Vec::new(), examined: FxHashMap::default() }
    }

    /// Takes a directory if an index that is open has it. Only metadata knows where its links lead.
    pub fn take_known(&mut self, prefix: &[u8]) -> Option<bool> {
        self.trees.iter_mut().rev().find_map(|tree| {
            let number = tree.view.view.find_directory(prefix.strip_prefix(tree.prefix())?)?;
            let is_taken = !tree.view.view.has_links_in(number);
            tree.wanted.extend(is_taken.then_some(number));
            Some(is_taken)
        })
    }

    /// Takes a directory of a snapshot, if it can. It opens the index at the highest directory, for the sake of the others.
    pub async fn take(&mut self, prefix: &[u8]) -> Result<bool> {
        for end in 0..=prefix.len() {
            let above = &prefix[..end];
            if above.last().is_none_or(|&last| last == b'/') && self.take_known(prefix).is_none() {
                let continues = match self.examined.get(above) {
                    Some(&continues) => continues,
                    None => self.open(above).await?,
                };
                self.examined.insert(above.to_vec(), continues);
                if !continues {
                    break;
                }
            }
        }
        Ok(self.take_known(prefix) == Some(true))
    }

    /// Takes a directory of a snapshot with all below it, if it can.
    pub async fn take_tree(&mut self, path: &[u8]) -> Result<bool> {
        self.open(&prefix_of(path)).await?;
        self.trees.iter_mut().for_each(|tree| tree.wanted = tree.view.view.directories.clone().collect());
        Ok(!self.trees.is_empty())
    }

    /// Returns `false` for a snapshot without an index that this user may use.
    async fn open(&mut self, prefix: &[u8]) -> Result<bool> {
        let frozen = self.frozen;
        let token = frozen.sources.namespace().token();
        let root = frozen.sources.namespace().find(self.reader, prefix).await?;
        if root.is_frozen()
            && self.trees.len() < TREES_MAX
            && let Some(directory) = frozen.open(prefix, None).await?.filter(|it| it.ino == root.ino)
            && let Some(view) = directory.view(Selection { of: SelectionKind::Files, suffixes: None }).await?
            && let Some(attributes) =
                view.index.attributes(&frozen.sources).await?.filter(|it| it.is_open_to(self.reader))
        {
            let directories = view.view.directories.clone().map(|at| (view.view.directory(at).1, at)).collect();
            let (wanted, table, files, blocks) = Default::default();
            self.trees.push(IndexedTree { root, token, view, attributes, directories, wanted, table, files, blocks });
            return Ok(true);
        }
        Ok(!root.is_frozen())
    }

    /// Adds the files to a table of paths from the root. The trees answer for them while they exist.
    pub async fn finish(mut self, mut builder: FileTableBuilder) -> Result<(Arc<FileTable>, Vec<Arc<IndexedTree>>)> {
        for tree in &mut self.trees {
            builder = tree.read(self.frozen, builder).await?;
        }
        let table = Arc::new(blocking(move || Ok(builder.finish())).await?);
        let trees: Vec<_> =
            self.trees.into_iter().map(|it| Arc::new(IndexedTree { table: table.clone(), ..it })).collect();
        trees.iter().for_each(|tree| self.frozen.sources.namespace().add_indexed(Arc::<IndexedTree>::downgrade(tree)));
        Ok((table, trees))
    }
}

impl IndexedTree {
    pub fn prefix(&self) -> &[u8] {
        &self.view.directory.1
    }

    async fn read(&mut self, frozen: &FrozenDirectories, mut builder: FileTableBuilder) -> Result<FileTableBuilder> {
        let runs = self.view.view.positions_in(|directory| self.wanted.contains(&directory));
        check_files(builder.count() + runs.iter().map(ExactSizeIterator::len).sum::<usize>())?;
        self.files = (builder.count() as u32, runs.into_iter().flatten().collect());
        for positions in self.files.1.chunks(LISTED_AT_A_TIME as usize) {
            let (mut rows, prefix) = (self.view.read_rows(frozen, positions).await?, self.prefix().to_vec());
            let add = move || {
                rows.iter_mut().for_each(|row| row.path = [&prefix[..], &row.path].concat());
                builder.add_rows(rows).map(|()| builder)
            };
            builder = blocking(add).await?;
            let mut blocks: Vec<u32> =
                positions.iter().flat_map(|&at| self.view.view.locate(at)).map(|it| it.0).collect();
            blocks.dedup();
            let ranges: Vec<_> = blocks.iter().map(|&block| self.attributes.block_range(block)).collect();
            // A slice would keep the rows between the blocks in memory.
            let read = self.view.index.read(&frozen.sources, &ranges).await?;
            self.blocks.extend(blocks.into_iter().zip(read.iter().map(|bytes| Bytes::copy_from_slice(bytes))));
        }
        Ok(builder)
    }

    /// `None` unless the file is one piece of one stripe. Others may be lazy, and change.
    fn file_attr(&self, number: u32) -> Option<Attr> {
        let position = *self.files.1.get(number.checked_sub(self.files.0)? as usize)?;
        let ((block, row), file) = (self.view.view.locate(position).ok()?, self.table.file(number));
        let is_plain = file.bytes == 0 || self.table.place(number).is_some();
        self.attributes.file(self.blocks.get(&block).filter(|_| is_plain)?, row, file)
    }
}

impl IndexedNames for IndexedTree {
    fn root(&self) -> (InodeId, Option<TokenId>) {
        (self.root.ino, self.token)
    }

    fn lookup(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        let view = &self.view.view;
        let path = [self.prefix(), view.directory(*self.directories.get(&parent)?).0, name.as_bytes(), b"/"].concat();
        match self.table.find_path(&path[..path.len() - 1]) {
            Some(number) => self.file_attr(number),
            None => self.attr(view.directory(view.find_directory(&path[self.prefix().len()..])?).1),
        }
    }

    fn attr(&self, ino: InodeId) -> Option<Attr> {
        match self.table.find_inode(ino) {
            Some(number) => self.file_attr(number),
            None => self.attributes.directory(ino).filter(|_| self.directories.contains_key(&ino)).cloned(),
        }
    }

    fn open(&self, ino: InodeId) -> Option<(Attr, Content)> {
        let number = self.table.find_inode(ino)?;
        let (attr, mut content) = (self.file_attr(number)?, Content::default());
        if let Some((stripe, stripe_offset)) = self.table.place(number) {
            content.extents.push(Extent { offset: 0, len: attr.size as u32, stripe: stripe.id, stripe_offset });
            content.stripes.push(Stripe::clone(stripe));
        }
        Some((attr, content))
    }
}
