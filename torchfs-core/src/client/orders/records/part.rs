//! [`OrderPart`]: an epoch, or a part of one, whose entries wait in memory: records, or the small files of a listing.

use super::order::RecordRange;
use crate::cache::FileWorth;
use crate::client::orders::file_table::FileTable;
use crate::ids::FileKey;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Names the bytes of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RecordKey {
    pub offset: u64,
    pub len: u32,
    pub file: FileKey,
}

/// Where the bytes of an entry begin, as far as that shows its neighbours: in a stripe, or else in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordSite {
    pub area: u64,
    pub at: u64,
}

/// Entries that were announced together.
#[derive(Debug)]
pub struct OrderPart {
    pub epoch: u64,
    /// Whether it is a further part of the epoch that was announced last.
    pub continues: bool,
    /// Entries that all workers read in one turn.
    pub turn_records: u64,
    pub entries: PartEntries,
}

#[derive(Debug)]
pub enum PartEntries {
    /// Each record has a file.
    Records {
        files: Vec<Option<FileKey>>,
        records: Vec<RecordRange>,
    },
    Files(Arc<ListedOrder>),
}

/// An order of whole files. It takes four bytes for each entry, and one bit for each file of the listing.
#[derive(Debug)]
pub struct ListedOrder {
    pub(in crate::client) table: Arc<FileTable>,
    numbers: Vec<u32>,
    /// A bit for each file that the order names and has not fetched yet.
    wanted: Vec<AtomicU64>,
    /// The length of its files.
    pub bytes: u64,
    /// Its reader has no use for the other files of the dataset that were last used before this tick.
    pub used_since: AtomicU64,
}

impl OrderPart {
    pub fn count(&self) -> u64 {
        match &self.entries {
            PartEntries::Records { records, .. } => records.len() as u64,
            PartEntries::Files(order) => order.numbers.len() as u64,
        }
    }

    pub fn entry(&self, at: usize) -> Option<(RecordKey, RecordSite)> {
        let in_file = |key: RecordKey| RecordSite { area: key.file.ino.0, at: key.offset };
        match &self.entries {
            PartEntries::Records { files, records } => {
                let record = records.get(at)?;
                let key = RecordKey { offset: record.offset, len: record.len, file: files[record.file as usize]? };
                Some((key, in_file(key)))
            }
            PartEntries::Files(order) => {
                let number = *order.numbers.get(at)?;
                let file = order.table.file(number);
                let key = RecordKey { offset: 0, len: file.bytes.try_into().ok()?, file: file.key };
                let place = order.table.place(number);
                Some((key, place.map_or(in_file(key), |(stripe, at)| RecordSite { area: stripe.id.0, at: at.into() })))
            }
        }
    }

    pub fn listed(&self) -> Option<&Arc<ListedOrder>> {
        match &self.entries {
            PartEntries::Records { .. } => None,
            PartEntries::Files(order) => Some(order),
        }
    }

    /// The files of its records.
    pub fn record_files(&self) -> impl Iterator<Item = FileKey> {
        let files = match &self.entries {
            PartEntries::Records { files, .. } => &files[..],
            PartEntries::Files(_) => &[],
        };
        files.iter().flatten().copied()
    }
}

impl ListedOrder {
    pub(in crate::client) fn new(table: Arc<FileTable>, entries: usize) -> Self {
        let wanted = (0..table.sorted().len().div_ceil(64)).map(|_| AtomicU64::new(0)).collect();
        ListedOrder { table, numbers: Vec::with_capacity(entries), wanted, bytes: 0, used_since: 0.into() }
    }

    /// Appends a file. Returns whether the order had it already.
    pub fn push(&mut self, number: u32) -> bool {
        self.numbers.push(number);
        self.bytes = self.bytes.saturating_add(self.table.file(number).bytes);
        let (word, bit) = (self.wanted[number as usize / 64].get_mut(), 1 << (number % 64));
        std::mem::replace(word, *word | bit) & bit != 0
    }

    /// Notes that an entry is being fetched, and returns the number of its file.
    pub fn fetched(&self, at: usize) -> u32 {
        let number = self.numbers[at];
        self.wanted[number as usize / 64].fetch_and(!(1 << (number % 64)), Relaxed);
        number
    }

    fn wants(&self, number: u32) -> bool {
        self.wanted[number as usize / 64].load(Relaxed) & (1 << (number % 64)) != 0
    }

    /// What a version of a file is worth to all orders, if it was last `used` at that tick. `known` is its number in one
    /// table, which saves a search.
    pub(in crate::client) fn worth<'a>(
        orders: &'a [Arc<ListedOrder>],
        (key, used): (FileKey, u64),
        known: Option<(&'a Arc<FileTable>, u32)>,
    ) -> FileWorth {
        let (mut found, mut worth) = (known.map(|(table, number)| (table, Some(number))), FileWorth::Foreign);
        for order in orders {
            let table = &order.table;
            let find = || table.find_inode(key.ino).filter(|&number| table.file(number).key == key);
            let number = found.filter(|(other, _)| Arc::ptr_eq(other, table)).map_or_else(find, |(_, number)| number);
            found = Some((table, number));
            match number {
                Some(number) if order.wants(number) => return FileWorth::Needed,
                _ if used < order.used_since.load(Relaxed) => {}
                Some(_) => worth = FileWorth::Idle,
                None if table.may_lack(key) => worth = FileWorth::Idle,
                None => {}
            }
        }
        worth
    }
}
