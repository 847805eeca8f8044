//! Prefetches in the order of directory listings, as long as files are read in that order.

use super::{AHEAD_PART, CacheView, FORESEEN_BYTES_MAX, FetchCandidate, PrefetchEvent, PrefetchPolicy, Urgency};
use crate::ids::FileKey;
use crate::policy::eviction::NextUse;
use crate::policy::timeline::{DataFile, Timeline};
use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;

/// Most readers that are followed at the same time, such as the workers of a data loader.
const READERS_MAX: usize = 8;

/// Most listed files that are remembered. The oldest are removed first. Takes about 90 bytes per file.
const LISTED_MAX: usize = 1 << 20;

/// After this many opens in the order of a listing, a reader is followed.
const TRUST_OPENS: u32 = 3;

/// The largest number of opens that is required, after many failures.
const TRUST_OPENS_MAX: u32 = 4096;

/// After a run of this many predicted opens, fewer opens are required again.
const TRUST_REGAINED_OPENS: u32 = 64;

/// Follows readers through listings, one directory after the other as they were listed.
///
/// The window ahead of each reader moves with every open, and is half as long as the reader was followed. It ends with
/// the directory, until the reader has once continued into the next one. If a reader does not read what was prefetched
/// for it, the next one must be followed for four times as long before anything is fetched. So readers without an
/// order, or that soon leave it, cost almost nothing.
///
/// Files in announced orders are left to the orders, and large files to their readers: see [`FORESEEN_BYTES_MAX`].
#[derive(Debug)]
pub struct Sequential {
    listed: VecDeque<DataFile>,
    /// The number of the first listed file. Files are numbered as they are listed.
    first: u64,
    /// The numbers of the first files of directories.
    directories: BTreeSet<u64>,
    /// Whether the directory that is being listed ends with the last file.
    listing: ListingState,
    places: HashMap<FileKey, u64>,
    /// The reader that moved last is the last one.
    readers: Vec<SequentialReader>,
    /// Files that were fetched for a reader, and are not opened yet.
    requested: HashMap<FileKey, u64>,
    requested_bytes: u64,
    trust_opens: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ListingState {
    Open,
    Closed,
}

/// A reader that follows the order of listings.
#[derive(Debug)]
struct SequentialReader {
    /// The first file that it opened.
    first: u64,
    /// The last file that it opened.
    head: u64,
    /// How many files it opened.
    run: u32,
    /// One after the last file that was fetched for it, or examined.
    requested_to: u64,
    /// Files that were fetched for it and left the cache unread.
    lost: u32,
    /// How often it continued from one directory into the next.
    crossed: u32,
}

impl Default for Sequential {
    fn default() -> Self {
        Sequential {
            listed: VecDeque::new(),
            first: 0,
            directories: BTreeSet::new(),
            listing: ListingState::Closed,
            places: HashMap::new(),
            readers: Vec::new(),
            requested: HashMap::new(),
            requested_bytes: 0,
            trust_opens: TRUST_OPENS,
        }
    }
}

impl PrefetchPolicy for Sequential {
    fn note(&mut self, event: PrefetchEvent<'_>, timeline: &mut Timeline) {
        match event {
            PrefetchEvent::Listed { first, files } => self.list(first, files),
            PrefetchEvent::Opened(file) => {
                self.forget(file.key);
                if let Some(&place) = self.places.get(&file.key)
                    && timeline.next_use(file.key) == NextUse::Unknown
                {
                    self.follow(place);
                }
            }
            PrefetchEvent::Started(wanted) => {
                self.requested.insert(wanted.key, wanted.bytes);
                self.requested_bytes += wanted.bytes;
            }
            PrefetchEvent::Failed(key) => {
                self.forget(key);
                let place = self.places.get(&key).copied();
                self.readers.iter_mut().filter(|it| Some(it.requested_to) == place).for_each(|it| it.requested_to += 1);
            }
            PrefetchEvent::Removed(key) => self.lose(key),
        }
    }

    fn next(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<FetchCandidate> {
        let room = view.ahead_bytes_max.min(view.limit_bytes / AHEAD_PART);
        let file = self.search(timeline, view)?;
        let fits = self.requested.is_empty() || self.requested_bytes + file.bytes <= room;
        fits.then_some(FetchCandidate { key: file.key, bytes: file.bytes, place: None, urgency: Urgency::Ahead })
    }

    fn expects(&self, key: FileKey) -> bool {
        self.requested.contains_key(&key)
    }
}

impl Sequential {
    fn list(&mut self, first: u64, files: &[DataFile]) {
        if first == 0 {
            self.listing = ListingState::Closed;
        }
        if self.are_known(files) {
            self.listing = if files.is_empty() { self.listing } else { ListingState::Closed };
            return;
        }
        if self.listing == ListingState::Closed {
            self.directories.insert(self.listed_to());
        }
        self.listing = ListingState::Open;
        for &file in files {
            self.places.insert(file.key, self.listed_to());
            self.listed.push_back(file);
        }
        while self.listed.len() > LISTED_MAX {
            self.forget_first();
        }
    }

    /// One after the last listed file.
    fn listed_to(&self) -> u64 {
        self.first + self.listed.len() as u64
    }

    /// Whether these files were listed before, in this order.
    fn are_known(&self, files: &[DataFile]) -> bool {
        let place = |file: &DataFile| self.places.get(&file.key).copied();
        let Some(first) = files.first() else { return true };
        place(first)
            .is_some_and(|first| files.iter().zip(first..).all(|(file, expected)| place(file) == Some(expected)))
    }

    fn forget_first(&mut self) {
        if let Some(file) = self.listed.pop_front() {
            if self.places.get(&file.key) == Some(&self.first) {
                self.places.remove(&file.key);
            }
            self.directories.remove(&self.first);
            self.first += 1;
        }
    }

    fn file(&self, place: u64) -> Option<DataFile> {
        self.listed.get(usize::try_from(place.checked_sub(self.first)?).ok()?).copied()
    }

    /// The next file that a followed reader will open and that is not cached. The reader that moved last comes first.
    fn search(&mut self, timeline: &Timeline, view: &CacheView<'_>) -> Option<DataFile> {
        for at in (0..self.readers.len()).rev() {
            while let Some(file) = self.predicted(at) {
                let fits = file.bytes > 0 && file.bytes <= view.limit_bytes.min(FORESEEN_BYTES_MAX);
                if fits && !(view.is_held)(file.key) && timeline.next_use(file.key) == NextUse::Unknown {
                    return Some(file);
                }
                self.readers[at].requested_to += 1;
            }
        }
        None
    }

    /// The next file in a reader's window that was not requested yet.
    fn predicted(&mut self, at: usize) -> Option<DataFile> {
        let trust_opens = self.trust_opens;
        let reader = &mut self.readers[at];
        reader.requested_to = reader.requested_to.max(reader.head + 1);
        let window = if reader.run < trust_opens { 0 } else { (reader.run / 2).max(2) };
        let (next, end, crossed) = (reader.requested_to, reader.head + u64::from(window), reader.crossed);
        let is_beyond = || crossed == 0 && self.begins_directory(self.readers[at].head + 1..next + 1);
        let is_read = |other: &SequentialReader| (other.first..=other.head).contains(&next);
        // A reader does not go where another one has been.
        if next > end || is_beyond() || self.readers.iter().any(is_read) { None } else { self.file(next) }
    }

    /// Whether a directory begins at one of these places. The range is empty for a reader that goes back.
    fn begins_directory(&self, places: Range<u64>) -> bool {
        !places.is_empty() && self.directories.range(places).next().is_some()
    }

    fn follow(&mut self, place: u64) {
        match self.readers.iter().position(|reader| reader.continues_at(place)) {
            Some(at) => {
                let mut reader = self.readers.remove(at);
                reader.crossed += u32::from(self.begins_directory(reader.head + 1..place + 1));
                reader.head = reader.head.max(place);
                reader.run = reader.run.saturating_add(1);
                if reader.run.is_multiple_of(TRUST_REGAINED_OPENS) {
                    self.trust_opens = (self.trust_opens / 2).max(TRUST_OPENS);
                }
                self.readers.push(reader);
            }
            None => self.begin(place),
        }
    }

    fn begin(&mut self, place: u64) {
        // If a reader begins where another one has been, that is the next epoch.
        let is_over = |reader: &SequentialReader| (reader.first..=reader.head).contains(&place);
        let over = self.readers.iter().position(is_over);
        if let Some(at) = over.or((self.readers.len() >= READERS_MAX).then_some(0)) {
            let ended = self.readers.remove(at);
            self.end(&ended);
        }
        self.readers.push(SequentialReader {
            first: place,
            head: place,
            run: 1,
            requested_to: place + 1,
            lost: 0,
            crossed: 0,
        });
    }

    /// Removes a reader that has not opened files for long. Its unread files are not protected any more.
    fn end(&mut self, reader: &SequentialReader) {
        let fetched = (reader.head + 1..reader.requested_to).filter_map(|place| self.file(place));
        let unread: Vec<FileKey> =
            fetched.map(|file| file.key).filter(|key| self.requested.contains_key(key)).collect();
        unread.iter().for_each(|&key| self.forget(key));
        if reader.lost > 0 || !unread.is_empty() {
            self.trust_opens = (self.trust_opens * 4).min(TRUST_OPENS_MAX);
        }
    }

    /// A file left the cache. If it was fetched for a reader, that was useless.
    fn lose(&mut self, key: FileKey) {
        if self.requested.contains_key(&key)
            && let Some(place) = self.places.get(&key)
        {
            let is_for = |reader: &&mut SequentialReader| (reader.head..reader.requested_to).contains(place);
            self.readers.iter_mut().filter(is_for).for_each(|reader| reader.lost += 1);
        }
        self.forget(key);
    }

    fn forget(&mut self, key: FileKey) {
        self.requested_bytes -= self.requested.remove(&key).unwrap_or(0);
    }
}

impl SequentialReader {
    /// Whether an open continues this reader: a file that was requested for it, or one near its last open. The
    /// tolerance grows with the length of its run.
    fn continues_at(&self, place: u64) -> bool {
        let tolerated = u64::from(1 + self.run / 8);
        let behind = tolerated.min(u64::from(self.run));
        let ahead = tolerated.max(self.requested_to.saturating_sub(self.head + 1));
        place > self.head.saturating_sub(behind) && place <= self.head + ahead && place != self.head
    }
}
