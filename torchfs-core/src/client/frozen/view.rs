//! [`DatasetView`]: random access by position to the files, archive members or lines in a snapshot's index.
//!
//! Rows are decoded from the index on demand, so memory does not grow with the dataset. A long order is announced in
//! parts. Each part of an order of files becomes a small [`FileTable`], in which its batches find their rows again
//! without decoding them. If the index is replaced, the view continues in the new one, provided that it has the same
//! rows.

use super::FrozenDirectories;
use super::index::OpenIndex;
use crate::client::batch::BatchReader;
use crate::client::tables::file::BatchFile;
use crate::client::tables::file_listing::DatasetListing;
use crate::client::tables::file_table::{FileTable, FileTableBuilder};
use crate::client::tables::found::FoundFile;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::snapshot_index::{HashedRecord, IndexRow, IndexView, RowGroup, RowPlace, SelectionKind, TextLine};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use tokio::sync::OnceCell;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::integrity::FileHash;

/// Blocks that are in memory at a time for one request.
const BLOCKS_AT_A_TIME: usize = 2048;

/// More blocks are decoded on a blocking thread.
const INLINE_BLOCKS_MAX: usize = 64;

/// Rows that are in memory at a time for a whole listing.
pub(super) const LISTED_AT_A_TIME: u32 = 1 << 16;

/// Most entries of one part of an order.
const PART_ENTRIES_MAX: usize = 1 << 22;

/// Some rows below a directory of an indexed snapshot.
#[derive(Debug)]
pub struct DatasetView {
    /// The inode of the directory, and its path as a prefix.
    pub(super) directory: (InodeId, Vec<u8>),
    pub(super) index: Arc<OpenIndex>,
    pub(super) view: IndexView,
    /// The key of its first member among the recent lines. No line and no other view has its upper half.
    first_key: u64,
    /// The parts that orders still have, the latest last.
    parts: Mutex<Vec<ViewPart>>,
    /// The same rows in the index that has replaced this one.
    successor: OnceCell<Arc<DatasetView>>,
}

#[derive(Debug)]
struct ViewPart {
    /// The position in the view of each file of the table. They rise.
    positions: Arc<[u32]>,
    table: Weak<FileTable>,
}

/// A file, or a range of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewRow {
    /// The path below the directory, or the name in the archive. A line has `INODE:NUMBER`.
    pub name: Vec<u8>,
    /// Where the bytes begin in the file.
    pub offset: u64,
    /// The number of bytes.
    pub size: u64,
    /// That of a line or member, if an index has it.
    pub(crate) hash: Option<FileHash>,
}

impl ViewRow {
    pub(crate) fn of_record(name: Vec<u8>, record: HashedRecord) -> ViewRow {
        ViewRow { name, offset: record.line.offset, size: record.line.len.into(), hash: record.hash() }
    }

    pub(crate) fn record(&self) -> HashedRecord {
        HashedRecord::new(TextLine { offset: self.offset, len: self.size as u32, number: 0 }, self.hash)
    }
}

fn distinct(mut positions: Vec<u32>) -> Vec<u32> {
    positions.sort_unstable();
    positions.dedup();
    positions
}

/// The index of a position among the [`distinct`] ones.
fn number_of(distinct: &[u32], position: u32) -> usize {
    distinct.partition_point(|&other| other < position)
}

impl DatasetView {
    pub(super) fn new(directory: (InodeId, Vec<u8>), index: Arc<OpenIndex>, view: IndexView) -> Self {
        static VIEWS: AtomicU64 = AtomicU64::new(0);
        let first_key = !VIEWS.fetch_add(1, Relaxed) << u32::BITS;
        DatasetView { directory, index, view, first_key, parts: Mutex::default(), successor: OnceCell::new() }
    }

    /// The number of rows, and their bytes.
    pub fn totals(&self) -> (u32, u64) {
        (self.view.count, self.view.bytes)
    }

    /// The groups of its rows, in order.
    pub fn groups(&self) -> &[RowGroup] {
        &self.view.groups
    }

    /// Whether an order has a part of it.
    pub(super) fn is_announced(&self) -> bool {
        self.parts.lock().iter().any(|part| part.table.strong_count() > 0)
    }

    pub(super) fn has_archives(&self) -> bool {
        matches!(self.view.selection.of, SelectionKind::Members | SelectionKind::Samples | SelectionKind::Lines)
    }

    pub(super) fn archive(&self, frozen: &FrozenDirectories, path: &[u8]) -> Option<BatchFile> {
        let row = self.view.archive(path)?;
        self.note_extents(frozen, &row);
        Some(self.batch_file(&row))
    }

    fn note_extents(&self, frozen: &FrozenDirectories, row: &IndexRow) {
        if let RowPlace::Extents(range) = &row.place {
            frozen.sources.content.note_indexed(row.ino, &self.index.content, range.clone());
        }
    }

    fn batch_file(&self, row: &IndexRow) -> BatchFile {
        let place = if let RowPlace::Stripe(stripe, at) = &row.place { Some((stripe.clone(), *at)) } else { None };
        BatchFile::listed([&self.directory.1[..], &row.path].concat().into(), row.file(), place).with_hash(row.hash)
    }

    fn builder(&self) -> FileTableBuilder {
        FileTableBuilder::new(self.directory.0, self.directory.1.clone())
    }

    fn require_files(&self) -> Result<()> {
        let message = "lines and members of archives are read and announced as records";
        if self.has_archives() { Err(Error::new(ErrorKind::InvalidInput, message)) } else { Ok(()) }
    }

    /// The view that has replaced this one, as far as that is known.
    fn latest(self: &Arc<Self>) -> &Arc<Self> {
        self.successor.get().map_or(self, DatasetView::latest)
    }

    /// The same rows in a new index, if a read has failed because this one is deleted. Otherwise returns `error`.
    fn renewed<'a>(
        &'a self,
        frozen: &'a FrozenDirectories,
        error: Error,
    ) -> BoxFuture<'a, Result<&'a Arc<DatasetView>>> {
        let open = move || async move {
            if error.kind() != ErrorKind::Stale {
                return Err(error);
            }
            let (ino, path) = self.directory.clone();
            let found = match frozen.sources.namespace().session().snapshot_index(ino).await {
                Err(failure) if failure.kind().is_transient() => return Err(failure),
                found => found.ok().and_then(|found| found.file),
            };
            let Some((attr, content)) = found.filter(|(attr, _)| attr.ino != self.index.ino()) else {
                return Err(error);
            };
            let index = OpenIndex::open(&frozen.sources, &path, attr, content).await?.with_directory(ino)?;

            let head = index.head.clone();
            let selection = self.view.selection.clone();
            let view = blocking(move || Ok(IndexView::new(head, ino, selection))).await?;
            // Another release may index other rows.
            let same = view.filter(|view| (view.count, view.bytes) == self.totals() && view.groups == self.view.groups);
            Ok(Arc::new(DatasetView::new((ino, path), index, same.ok_or(error)?)))
        };
        Box::pin(self.successor.get_or_try_init(open))
    }

    /// Reads the rows at [`distinct`] positions.
    pub(super) async fn read_rows(
        self: &Arc<Self>,
        frozen: &FrozenDirectories,
        positions: &[u32],
    ) -> Result<Vec<IndexRow>> {
        let view = self.latest();
        match view.read_own_rows(frozen, positions).await {
            Err(error) => view.renewed(frozen, error).await?.read_own_rows(frozen, positions).await,
            rows => rows,
        }
    }

    async fn read_own_rows(self: &Arc<Self>, frozen: &FrozenDirectories, positions: &[u32]) -> Result<Vec<IndexRow>> {
        let locate = |(number, &position)| self.view.locate(position).map(|(block, offset)| (block, offset, number));
        let mut wanted: Vec<(u32, u32, usize)> = positions.iter().enumerate().map(locate).collect::<Result<_>>()?;
        wanted.sort_unstable();
        let of_block = |rows: &[(u32, u32, usize)]| (rows[0].0, rows.iter().map(|row| row.1).collect::<Vec<u32>>());
        let mut blocks = wanted.chunk_by(|one, next| one.0 == next.0).map(of_block).collect::<Vec<_>>().into_iter();
        let mut rows = Vec::with_capacity(positions.len());
        while blocks.len() > 0 {
            let some: Vec<(u32, Vec<u32>)> = blocks.by_ref().take(BLOCKS_AT_A_TIME).collect();
            let ranges: Vec<_> = some.iter().map(|(block, _)| self.view.block_range(*block)).collect();
            let (read, this) = (self.index.read(&frozen.sources, &ranges).await, self.clone());
            let decode = move || {
                let decoded =
                    some.iter().zip(read?).map(|((block, offsets), bytes)| this.view.decode(*block, &bytes, offsets));
                decoded.collect::<Result<Vec<_>>>()
            };
            let decoded = if ranges.len() > INLINE_BLOCKS_MAX { blocking(decode).await } else { decode() };
            rows.extend(decoded.map_err(|error| self.index.failed(error))?.into_iter().flatten());
        }
        rows.iter().for_each(|row| self.note_extents(frozen, row));
        let mut numbered: Vec<(usize, IndexRow)> = wanted.iter().map(|row| row.2).zip(rows).collect();
        numbered.sort_by_key(|(number, _)| *number);
        Ok(numbered.into_iter().map(|(_, row)| row).collect())
    }

    /// Converts the row at each position: from an announced part if one has it, and otherwise from the index.
    async fn map_rows<T>(
        self: &Arc<Self>,
        frozen: &FrozenDirectories,
        positions: &[u32],
        of_part: impl Fn(&Arc<FileTable>, u32) -> T,
        of_row: impl Fn(&IndexRow) -> T,
    ) -> Result<Vec<T>> {
        let alive = |part: &ViewPart| Some((part.positions.clone(), part.table.upgrade()?));
        let mut parts: Vec<(Arc<[u32]>, Arc<FileTable>)> = self.parts.lock().iter().filter_map(alive).collect();
        let mut find = |position: &u32| {
            let mut candidates = parts.iter().enumerate();
            let (at, number) = candidates.find_map(|(at, part)| Some((at, part.0.binary_search(position).ok()?)))?;
            // The next position is most likely in the same part.
            parts.swap(0, at);
            Some(of_part(&parts[0].1, number as u32))
        };
        let found: Vec<Option<T>> = positions.iter().map(&mut find).collect();
        let missing =
            distinct(positions.iter().zip(&found).filter(|(_, it)| it.is_none()).map(|(at, _)| *at).collect());
        let rows = self.read_rows(frozen, &missing).await?;
        let complete = |(found, &position): (Option<T>, &u32)| {
            found.unwrap_or_else(|| of_row(&rows[number_of(&missing, position)]))
        };
        Ok(found.into_iter().zip(positions).map(complete).collect())
    }

    async fn lines(
        self: &Arc<Self>,
        frozen: &FrozenDirectories,
        positions: &[u32],
    ) -> Result<Vec<(u64, HashedRecord)>> {
        let view = self.latest();
        match view.own_lines(frozen, positions).await {
            Err(error) => view.renewed(frozen, error).await?.own_lines(frozen, positions).await,
            lines => lines,
        }
    }

    /// Each with the inode of its file.
    async fn own_lines(&self, frozen: &FrozenDirectories, positions: &[u32]) -> Result<Vec<(u64, HashedRecord)>> {
        let (files, rows): (Vec<_>, Vec<_>) =
            positions.iter().map(|&at| self.view.locate_line(at)).collect::<Result<_>>()?;
        let lines =
            self.index.lines(&frozen.sources, &frozen.lines, &rows).await.map_err(|error| self.index.failed(error))?;
        Ok(files.into_iter().zip(lines).collect())
    }

    /// See [`DatasetView::ranges`].
    pub(in crate::client) async fn read_ranges(
        self: &Arc<Self>,
        frozen: &FrozenDirectories,
        positions: &[u32],
    ) -> Result<Vec<HashedRecord>> {
        if self.view.selection.of == SelectionKind::Lines {
            let lines = self.lines(frozen, positions).await?;
            self.index.copy_to_cache(&frozen.sources);
            return Ok(lines.into_iter().map(|(_, line)| line).collect());
        }
        let recent = &frozen.lines;
        let key = |position: u32| (self.index.ino(), self.first_key | u64::from(position));
        let mut found: Vec<Option<HashedRecord>> =
            positions.iter().map(|&at| recent.lock().get(key(at)).copied()).collect();
        let missing: Vec<u32> =
            positions.iter().zip(&found).filter(|(_, it)| it.is_none()).map(|(at, _)| *at).collect();
        let rows = self.describe_rows(frozen, &missing).await?;
        for ((slot, position), row) in found.iter_mut().filter(|it| it.is_none()).zip(missing).zip(rows) {
            let range = row.record();
            recent.lock().insert(key(position), range);
            *slot = Some(range);
        }
        Ok(found.into_iter().flatten().collect())
    }

    /// See [`DatasetView::rows`].
    pub(in crate::client) fn describe_rows<'a>(
        self: &'a Arc<Self>,
        frozen: &'a FrozenDirectories,
        positions: &'a [u32],
    ) -> BoxFuture<'a, Result<Vec<ViewRow>>> {
        let of_part = |table: &Arc<FileTable>, number| ViewRow {
            name: table.path(number).concat(),
            offset: 0,
            size: table.file(number).bytes,
            hash: None,
        };
        let of_row = |row: &IndexRow| {
            let (offset, hash) =
                if let RowPlace::Archive(_, offset) = row.place { (offset, row.hash) } else { (0, None) };
            ViewRow { name: row.path.clone(), offset, size: row.size, hash }
        };
        let of_line = |(ino, record): (u64, HashedRecord)| {
            ViewRow::of_record(format!("{ino}:{}", record.line.number).into(), record)
        };
        Box::pin(async move {
            let rows = match self.view.selection.of {
                SelectionKind::Lines => self.lines(frozen, positions).await?.into_iter().map(of_line).collect(),
                _ => self.map_rows(frozen, positions, of_part, of_row).await?,
            };
            if self.has_archives() {
                self.index.copy_to_cache(&frozen.sources);
            }
            Ok(rows)
        })
    }

    /// See [`DatasetView::open_batch`].
    pub(in crate::client) fn open_files<'a>(
        self: &'a Arc<Self>,
        frozen: &'a FrozenDirectories,
        positions: &'a [u32],
    ) -> BoxFuture<'a, Result<BatchReader>> {
        Box::pin(async move {
            self.require_files()?;
            let of_part = |table: &Arc<FileTable>, number| FoundFile::Row(table.clone(), number);
            let files = self.map_rows(frozen, positions, of_part, |row| self.batch_file(row).into()).await?;
            self.index.copy_to_cache(&frozen.sources);
            Ok(frozen.sources.open_whole(files.into_iter().map(Ok)))
        })
    }

    /// See [`DatasetView::part`].
    pub(in crate::client) fn list_part<'a>(
        self: &'a Arc<Self>,
        frozen: &'a FrozenDirectories,
        order: Vec<u32>,
    ) -> BoxFuture<'a, Result<(DatasetListing, Vec<u32>)>> {
        Box::pin(async move {
            self.require_files()?;
            if order.len() > PART_ENTRIES_MAX {
                let message =
                    format!("an order on an index has {PART_ENTRIES_MAX} entries at most: announce a part at a time");
                return Err(Error::new(ErrorKind::TooLarge, message));
            }
            let (positions, order) = blocking(move || Ok((Arc::<[u32]>::from(distinct(order.clone())), order))).await?;
            let (rows, this) = (self.read_rows(frozen, &positions).await?, self.clone());
            blocking(move || {
                let listing = DatasetListing::of_frozen(
                    this.builder().finish_part(&rows, (this.view.inodes(), this.view.bytes))?,
                );
                let indices = order.into_iter().map(|position| number_of(&positions, position) as u32).collect();
                let mut parts = this.parts.lock();
                parts.retain(|part| part.table.strong_count() > 0);
                parts.push(ViewPart { positions, table: Arc::downgrade(&listing.table) });
                Ok((listing, indices))
            })
            .await
        })
    }

    /// All rows of a view of files.
    pub(super) async fn listing(self: &Arc<Self>, frozen: &FrozenDirectories) -> Result<DatasetListing> {
        let (mut builder, count) = (self.builder(), self.view.count);
        for start in (0..count).step_by(LISTED_AT_A_TIME as usize) {
            let positions: Vec<u32> = (start..count.min(start.saturating_add(LISTED_AT_A_TIME))).collect();
            let rows = self.read_rows(frozen, &positions).await?;
            builder = blocking(move || builder.add_rows(rows).map(|()| builder)).await?;
        }
        let summary = self.index.head.summary(self.directory.0);
        blocking(move || Ok(DatasetListing::of_frozen(builder.finish_rows(summary)))).await
    }
}
