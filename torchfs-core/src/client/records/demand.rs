//! [`OrderDemand`]: gives the disk cache an admission priority for each file, derived from the announced orders.
//!
//! A file that an order has yet to fetch ranks highest, and bitmaps for each table track those. Other files of a
//! dataset in use come next, and rank lower if its prefetches go unread. Files of no such dataset, and those that a
//! whole epoch has skipped, are replaced first. "Admission" in docs/internals/cache.md has the reasons.

use crate::cache::{AdmissionPriority, DatasetDemand, PrefetchBackoff};
use crate::client::tables::file_table::FileTable;
use crate::ids::FileKey;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// An epoch names the same files as the others if it leaves out at most this part of them, as `drop_last` does.
const OMITTED_PART: u64 = 32;

/// A table as one part of an order uses it. It takes two bits for each file.
#[derive(Debug)]
pub(super) struct OrderTable {
    pub files: Arc<FileTable>,
    /// Whether other parts of the order may have other files.
    pub is_partial: bool,
    epoch: AtomicU64,
    /// The files that the part names.
    named: FileBits,
    /// Those that it has fetched whole.
    fetched: FileBits,
    /// Whether its order has nothing left to read.
    is_exhausted: AtomicBool,
    /// Whether the orders on these files together name the same ones in each epoch, as all ranks of a job do.
    is_recurring: AtomicBool,
    /// Its reader has no use for the other files of the dataset that were last used before this tick.
    used_since: AtomicU64,
    /// If it is partial, any file that was used since this tick may belong to its dataset.
    reading_since: AtomicU64,
    /// The tick at which the previous epoch of its order began, or 0.
    previous_began: AtomicU64,
    /// The tick at which the first pass of its epoch has ended, or the maximum.
    finished: AtomicU64,
    /// If its order goes unread, naming a file earns that no place in the cache.
    is_doubted: AtomicBool,
    /// If it is doubted, it replaces no file that was used after this tick. Another reader may use that in each epoch.
    spares_after: AtomicU64,
}

impl OrderTable {
    pub fn new(files: Arc<FileTable>, is_partial: bool) -> Self {
        OrderTable {
            epoch: 0.into(),
            named: FileBits::new(&files),
            fetched: FileBits::new(&files),
            is_exhausted: false.into(),
            is_recurring: false.into(),
            files,
            is_partial,
            used_since: 0.into(),
            reading_since: 0.into(),
            previous_began: 0.into(),
            finished: u64::MAX.into(),
            is_doubted: false.into(),
            spares_after: u64::MAX.into(),
        }
    }

    pub fn set_epoch(&self, epoch: u64) {
        self.epoch.store(epoch, Relaxed);
    }

    pub fn set_exhausted(&self, is_exhausted: bool) {
        self.is_exhausted.store(is_exhausted, Relaxed);
    }

    pub fn set_doubted(&self, is_doubted: bool) {
        self.is_doubted.store(is_doubted, Relaxed);
    }

    /// Returns whether the file was wanted already.
    pub fn want(&self, number: u32) -> bool {
        self.named.insert(number)
    }

    pub fn note_fetched(&self, number: u32) {
        self.fetched.insert(number);
    }

    fn wants(&self, number: u32) -> bool {
        self.named.contains(number) && !self.fetched.contains(number) && !self.is_doubted.load(Relaxed)
    }

    /// Whether some rank will name a file again, although it may not have announced that epoch yet.
    fn recurs(&self, number: u32) -> bool {
        self.is_recurring.load(Relaxed) && self.named.contains(number) && !self.is_doubted.load(Relaxed)
    }

    /// The priority of its files that it does not want.
    fn member_priority(&self) -> AdmissionPriority {
        if self.is_doubted.load(Relaxed) { AdmissionPriority::Doubted } else { AdmissionPriority::Idle }
    }
}

/// A set of the files of a table.
#[derive(Debug)]
struct FileBits {
    words: Vec<AtomicU64>,
}

impl FileBits {
    fn new(files: &FileTable) -> Self {
        FileBits { words: (0..files.sorted().len().div_ceil(64)).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Returns whether it had the file already.
    fn insert(&self, number: u32) -> bool {
        let bit = 1 << (number % 64);
        self.words[number as usize / 64].fetch_or(bit, Relaxed) & bit != 0
    }

    fn contains(&self, number: u32) -> bool {
        self.words[number as usize / 64].load(Relaxed) & (1 << (number % 64)) != 0
    }
}

/// What the reader of one name has announced so far.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    epoch: Option<u64>,
    /// The tick of the first part of that epoch.
    began: u64,
    /// The same for the epoch before.
    previous: Option<u64>,
    /// The length of the entries of that epoch.
    bytes: u64,
    /// The tick at which the first pass of that epoch has ended.
    finished: Option<u64>,
    /// A tick before the epoch that its reader has read last, also under an earlier name.
    last_read: u64,
}

impl Footprint {
    /// Notes a part at the tick `now`. Returns the bytes of its epoch so far.
    pub fn add(&mut self, epoch: u64, bytes: u64, now: u64, backoff: &PrefetchBackoff) -> u64 {
        if self.epoch != Some(epoch) {
            let previous = self.epoch.is_some_and(|latest| latest < epoch).then_some(self.began);
            let last_read = backoff.note_epoch(now);
            *self = Footprint { epoch: Some(epoch), began: now, previous, bytes: 0, finished: None, last_read };
        }
        self.bytes = self.bytes.saturating_add(bytes);
        self.bytes
    }

    /// The next pass may have the same number, as that of a validation does.
    pub fn finish(&mut self, now: u64) {
        self.bytes = 0;
        self.finished.get_or_insert(now);
    }

    pub fn apply_finish(&self, table: &OrderTable) {
        table.finished.store(self.finished.unwrap_or(u64::MAX), Relaxed);
    }

    /// Content is useless if a whole epoch has left it out. A first epoch cannot know that. If its dataset `fits` into the
    /// cache, it may still replace all that it has not used: nothing is fetched twice then.
    pub fn apply_to(&self, table: &OrderTable, fits: bool) {
        let reading_since = self.previous.unwrap_or(self.began);
        table.reading_since.store(reading_since, Relaxed);
        table.used_since.store(if fits || self.previous.is_some() { reading_since } else { 0 }, Relaxed);
        table.previous_began.store(self.previous.unwrap_or(0), Relaxed);
        table.spares_after.store(self.last_read, Relaxed);
        self.apply_finish(table);
    }
}

/// The tables of all parts of all orders.
#[derive(Debug, Default)]
pub(super) struct OrderDemand {
    /// Sorted by their roots. Those with the same files follow each other, by their epochs.
    tables: Vec<Arc<OrderTable>>,
    used_since: u64,
}

impl OrderDemand {
    pub fn new(mut tables: Vec<Arc<OrderTable>>) -> Self {
        tables.sort_by(|one, other| {
            let by_root = one.files.root().cmp(other.files.root());
            let by_files = Arc::as_ptr(&one.files).cmp(&Arc::as_ptr(&other.files));
            by_root.then(by_files).then(one.epoch.load(Relaxed).cmp(&other.epoch.load(Relaxed)))
        });
        for same in by_files(&tables) {
            let is_recurring = is_recurring(same);
            for table in same {
                table.is_recurring.store(is_recurring && !table.is_exhausted.load(Relaxed), Relaxed);
            }
        }
        // A validation keeps its epoch, and must not protect all that was read since its first pass.
        let latest = tables.iter().map(|table| table.previous_began.load(Relaxed)).max().unwrap_or(0);
        let current = tables.iter().filter(|table| table.finished.load(Relaxed) > latest);
        let used_since = current.map(|table| table.used_since.load(Relaxed)).min().unwrap_or(0);
        OrderDemand { tables, used_since }
    }

    /// Whether a whole file that is being fetched is named again. Only orders of its directory are asked, as a mix may have
    /// hundreds.
    pub fn needs_fetched(&self, files: &Arc<FileTable>, number: u32) -> bool {
        let first = self.tables.partition_point(|table| table.files.root() < files.root());
        let end = self.tables.partition_point(|table| table.files.root() <= files.root());
        let is_needed = |same: &[Arc<OrderTable>]| {
            let other = &same[0].files;
            let number =
                if Arc::ptr_eq(other, files) { Some(number) } else { other.list().index_of(files.file(number).key) };
            number.is_some_and(|number| same.iter().any(|table| table.wants(number)))
        };
        by_files(&self.tables[first..end]).any(is_needed)
    }
}

fn by_files(tables: &[Arc<OrderTable>]) -> impl Iterator<Item = &[Arc<OrderTable>]> {
    tables.chunk_by(|one, next| Arc::ptr_eq(&one.files, &next.files))
}

/// Whether running orders on the same files have several epochs, of which one names about all files that any does.
fn is_recurring(same: &[Arc<OrderTable>]) -> bool {
    let same: Vec<_> = same.iter().filter(|table| !table.is_exhausted.load(Relaxed)).cloned().collect();
    let epochs: Vec<_> = same.chunk_by(|one, next| one.epoch.load(Relaxed) == next.epoch.load(Relaxed)).collect();
    if epochs.len() < 2 {
        return false;
    }
    let all = named_files(&same);
    epochs.into_iter().any(|epoch| named_files(epoch) >= all - all / OMITTED_PART)
}

/// How many different files some tables of the same files name.
fn named_files(same: &[Arc<OrderTable>]) -> u64 {
    let union = |word: usize| same.iter().fold(0, |bits, table| bits | table.named.words[word].load(Relaxed));
    (0..same[0].named.words.len()).map(|word| u64::from(union(word).count_ones())).sum()
}

impl DatasetDemand for OrderDemand {
    fn priority(&self, file: FileKey, used: u64) -> AdmissionPriority {
        let mut priority = AdmissionPriority::Foreign;
        // A partial table takes any recent file for its own, unless another table has it.
        let mut guessed = AdmissionPriority::Foreign;
        for same in by_files(&self.tables) {
            let number = same[0].files.list().index_of(file);
            for table in same {
                if number.is_some_and(|number| table.recurs(number) || table.wants(number)) {
                    return AdmissionPriority::Needed;
                }
                if table.is_doubted.load(Relaxed) && used > table.spares_after.load(Relaxed) {
                    guessed = guessed.max(AdmissionPriority::Doubted);
                }
                // A group marks its files as fetched before it looks them up in the cache.
                let is_fetched = number.is_some_and(|number| table.fetched.contains(number));
                if !is_fetched && used < table.used_since.load(Relaxed) {
                    continue;
                }
                if number.is_some() || table.files.may_lack(file) {
                    priority = priority.max(table.member_priority());
                } else if table.is_partial && used >= table.reading_since.load(Relaxed) {
                    guessed = guessed.max(table.member_priority());
                }
            }
        }
        if priority == AdmissionPriority::Foreign { guessed } else { priority }
    }

    fn used_since(&self) -> u64 {
        self.used_since
    }
}
