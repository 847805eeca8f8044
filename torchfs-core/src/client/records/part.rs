//! [`OrderPart`]: the resolved entries of one announcement, which is an epoch or a consecutive part of one.
//!
//! [`EntryList`] stores them as columns that refer to rows of [`FileTable`]s. The columns for offsets, lengths and
//! hashes are filled only if entries need them, so an order of whole files takes four bytes for each entry.

use super::demand::OrderTable;
use crate::client::records::entries::AnnouncedOrder;
use crate::client::tables::file::BatchFile;
use crate::client::tables::file_table::FileTable;
use crate::content::{RecordSite, STORED_GAP_BYTES_MAX};
use crate::ids::FileKey;
use crate::policy::DataFile;
use rustc_hash::{FxHashMap, FxHashSet};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::integrity::FileHash;

/// Larger files gain from being prefetched to the disk.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// Names the bytes of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    pub file: FileKey,
    pub offset: u64,
    pub len: u32,
}

impl RecordKey {
    /// Of a range of 4 GiB or more, it names the beginning. That is too long to be prefetched.
    pub fn new(file: FileKey, range: &Range<u64>) -> RecordKey {
        RecordKey { file, offset: range.start, len: (range.end - range.start).try_into().unwrap_or(u32::MAX) }
    }

    pub fn range(self) -> Range<u64> {
        self.offset..self.offset + u64::from(self.len)
    }
}

/// Entries that were announced together.
#[derive(Debug)]
pub(in crate::client) struct OrderPart {
    pub epoch: u64,
    /// Whether it is a further part of the epoch that was announced last.
    pub continues: bool,
    /// Entries that all workers read in one turn.
    pub turn_records: u64,
    pub entries: EntryList,
}

/// The entries of an order. Each takes four bytes while all are whole files, and otherwise 16, or 32 with hashes.
#[derive(Debug, Default)]
pub(in crate::client) struct EntryList {
    pub(super) tables: Vec<Arc<OrderTable>>,
    /// Files are numbered through all tables. This has the first number of each.
    first_numbers: Vec<u32>,
    numbers: Vec<u32>,
    /// Both end with the last entry that is not a whole file.
    offsets: Vec<u64>,
    lengths: Vec<u32>,
    /// It ends with the last range that has one.
    hashes: Vec<FileHash>,
    /// The files of which it has parts, by their numbers. Each requests its extents once.
    pub(super) ranged_files: FxHashMap<u32, Arc<BatchFile>>,
    pub announced: AnnouncedOrder,
    /// The entries that are large whole files.
    pub large_files: u64,
}

impl EntryList {
    /// Returns the index of a table. `is_partial` says that other parts of the order may have other files.
    pub fn add_table(&mut self, files: &Arc<FileTable>, is_partial: bool) -> usize {
        if let Some(known) = self.tables.iter().position(|table| Arc::ptr_eq(&table.files, files)) {
            return known;
        }
        self.first_numbers.push(self.tables().map(|table| table.sorted().len() as u32).sum());
        self.tables.push(Arc::new(OrderTable::new(files.clone(), is_partial)));
        self.tables.len() - 1
    }

    /// Appends a file of a table, or a range that is cut at its end. A range without bytes counts as unknown.
    pub fn push(&mut self, table: usize, number: u32, range: Option<Range<u64>>) {
        let own_number = self.first_numbers[table] + number;
        let table = &self.tables[table];
        let file = table.files.file(number);
        let shown = || table.files.batch_file(number).shown();
        let range = match range.map(|range| range.start..range.end.min(file.bytes)) {
            Some(range) if range.is_empty() => {
                return self.announced.add_unknown(|| format!("{} at byte {}", shown(), range.start));
            }
            range => range.unwrap_or(0..file.bytes),
        };

        let is_repeated = table.want(number);
        if range != (0..file.bytes) {
            self.offsets.resize(self.numbers.len(), 0);
            self.lengths.resize(self.numbers.len(), u32::MAX);
            self.offsets.push(range.start);
            self.lengths.push(RecordKey::new(file.key, &range).len);
            self.ranged_files.entry(own_number).or_insert_with(|| Arc::new(table.files.batch_file(number)));
        } else if is_repeated {
            self.announced.repeated += 1;
            self.announced.first_repeated.get_or_insert_with(shown);
        } else if file.bytes > SMALL_BYTES_MAX {
            self.large_files += 1;
        }
        self.numbers.push(own_number);
        self.announced.entries += 1;
        self.announced.bytes = self.announced.bytes.saturating_add(range.end - range.start);
    }

    /// As [`EntryList::push`], for a range whose hash may be known.
    pub fn push_hashed(&mut self, table: usize, number: u32, range: Option<Range<u64>>, hash: Option<FileHash>) {
        let at = self.numbers.len();
        self.push(table, number, range);
        if let Some(hash) = hash.filter(|_| self.numbers.len() > at) {
            self.hashes.resize(at, FileHash::default());
            self.hashes.push(hash);
        }
    }

    pub fn hash(&self, at: usize) -> Option<FileHash> {
        self.hashes.get(at)?.if_known()
    }

    pub fn count(&self) -> u64 {
        self.numbers.len() as u64
    }

    pub fn has_ranges(&self) -> bool {
        !self.offsets.is_empty()
    }

    pub fn tables(&self) -> impl Iterator<Item = &Arc<FileTable>> {
        self.tables.iter().map(|table| &table.files)
    }

    /// The table of an entry, and the number of its file there.
    pub(super) fn file(&self, at: usize) -> (&Arc<OrderTable>, u32) {
        let number = self.numbers[at];
        let table = self.first_numbers.partition_point(|&first| first <= number) - 1;
        (&self.tables[table], number - self.first_numbers[table])
    }

    pub fn entry(&self, at: usize) -> (RecordKey, RecordSite) {
        let (table, number) = self.file(at);
        let file = table.files.file(number);
        let offset = self.offsets.get(at).copied().unwrap_or(0);
        let end = self.lengths.get(at).map_or(file.bytes, |&len| file.bytes.min(offset + u64::from(len)));
        (RecordKey::new(file.key, &(offset..end)), table.files.site(number, offset))
    }

    /// The file of an entry, unless the order has parts of it.
    pub fn whole_file(&self, at: usize) -> Option<DataFile> {
        let (table, number) = self.file(at);
        self.ranged_file(at).is_none().then(|| table.files.file(number))
    }

    /// The file of an entry, if the order has parts of it.
    pub fn ranged_file(&self, at: usize) -> Option<&Arc<BatchFile>> {
        self.ranged_files.get(&self.numbers[at])
    }

    /// The first entry of each of these files, from the entry `from` on. Files of which it has parts are left out.
    pub fn find_whole(&self, files: &[FileKey], from: usize) -> Vec<usize> {
        let mut sought: FxHashSet<u32> = FxHashSet::default();
        for (table, &first) in self.tables().zip(&self.first_numbers) {
            sought.extend(files.iter().filter_map(|&file| table.list().index_of(file)).map(|number| first + number));
        }
        sought.retain(|number| !self.ranged_files.contains_key(number));
        let count = sought.len();
        (from..self.numbers.len()).filter(|&at| sought.remove(&self.numbers[at])).take(count).collect()
    }

    /// How far from an entry another one may be, to share its request.
    pub fn gap_bytes_max(&self, at: usize) -> u64 {
        let content = self.ranged_file(at).and_then(|file| file.known_content());
        content.zip(self.offsets.get(at)).map_or(STORED_GAP_BYTES_MAX, |(file, &offset)| file.gap_bytes_max(offset))
    }

    /// What it knows of the length of its dataset, beyond its own entries. A mix reads all of each source.
    pub fn dataset_bytes_min(&self) -> u64 {
        let bytes = |table: &Arc<FileTable>| table.whole_bytes().or((self.tables.len() > 1).then(|| table.bytes()));
        let of_tables = self.tables().filter_map(bytes).fold(0, u64::saturating_add);
        self.ranged_files.values().map(|it| it.file.bytes).fold(0, u64::saturating_add).max(of_tables)
    }

    /// One table with the files of all entries, and the number of each entry there.
    pub fn into_one_table(self) -> crate::error::Result<(Arc<FileTable>, Vec<u32>)> {
        if let [only] = &self.tables[..] {
            return Ok((only.files.clone(), self.numbers));
        }
        let files = (0..self.numbers.len()).map(|at| self.file(at)).map(|(table, it)| table.files.batch_file(it));
        Ok((Arc::new(FileTable::of_files(files)?), (0..self.numbers.len() as u32).collect()))
    }
}
