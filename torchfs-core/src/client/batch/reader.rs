//! [`BatchReader`]: returns the bytes of a batch in order, with a bounded window of memory.
//!
//! Entries are read in groups. A group whose bytes are all in memory needs no task, and any other group needs one.

use super::{ReadSources, SourcesGuard};
use crate::cache::{AdmissionPriority, CachedFile, WantedRange};
use crate::client::batch::shared_pieces::PieceClaim;
use crate::client::records::{PrefetchedRecord, ReadTurn};
use crate::client::tables::file::{SharedFetches, SharingFile, fetch_ranges, shared_fetches};
use crate::client::tables::found::FoundFile;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use bytes::Bytes;
use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// Most bytes of a group: one full shard.
const GROUP_BYTES_MAX: u64 = 4 << 20;

/// Most entries of a group.
const GROUP_ENTRIES_MAX: usize = 512;

/// Up to this size, files on their way into the cache share requests, and so do ranges.
const SHARING_BYTES_MAX: u64 = 256 << 10;

/// Most pieces that one batch claims: 256 GiB.
const CLAIMS_MAX: usize = 65_536;

/// The smallest window.
const WINDOW_BYTES_MIN: u64 = 64 << 10;

/// The entries of a batch, resolved and ready to be read.
#[derive(Debug)]
pub struct BatchReader {
    sources: SourcesGuard,
    lengths: Vec<Result<u64>>,
    /// The entries that no group has yet, with their indices. The first may be begun.
    waiting: VecDeque<(usize, LocatedEntry)>,
    groups: VecDeque<PartsToRead>,
    window_bytes: u64,
}

/// Consecutive bytes of one entry.
#[derive(Debug)]
#[non_exhaustive]
pub struct BatchPart {
    /// The index of the entry.
    pub index: usize,
    /// The length of this part, also if it failed.
    pub len: u64,
    /// Its bytes.
    pub bytes: Result<Bytes>,
}

/// A range of one version of a file.
#[derive(Clone, Debug)]
pub(in crate::client) struct LocatedEntry {
    pub file: FoundFile,
    pub range: Range<u64>,
    /// That of a record in an index. A part of it has none.
    pub hash: Option<FileHash>,
    pub source: EntrySource,
}

#[derive(Clone, Debug)]
pub(in crate::client) enum EntrySource {
    /// A file that counts as opened when its turn comes.
    WholeFile,
    /// A file that has counted for an order, which has backed off. The cache keeps it as without an order.
    DeclinedFile,
    /// A range that the cache may have when its turn comes.
    Range,
    /// The same, and the cache keeps its pages if that evicts nothing.
    CacheableRange,
    Cache(Arc<CachedFile>),
    Storage,
    /// A range that other batches may read too.
    Piece(Arc<PieceClaim>),
    Record(PrefetchedRecord),
}

/// Parts that are read together.
#[derive(Debug)]
struct PartsToRead {
    /// Index and length of each part, with its result if that took no waiting.
    parts: Vec<(usize, u64, Option<Result<Bytes>>)>,
    /// Reads the other parts. It returns the consecutive pieces of each, or one error.
    task: Option<AbortOnDropHandle<Vec<Result<Bytes>>>>,
    bytes: u64,
    /// Whether the task waits for bytes that the cache does not count.
    is_uncached: bool,
}

impl BatchReader {
    pub(in crate::client) fn new(sources: &Arc<ReadSources>, mut entries: Vec<Result<LocatedEntry>>) -> Self {
        if let Err(error) = sources.namespace().home().check_process() {
            entries.fill(Err(error));
        }
        let lengths = entries.iter().map(|entry| entry.as_ref().map(LocatedEntry::len).map_err(Error::clone)).collect();
        let waiting = entries.into_iter().enumerate().filter_map(|(index, entry)| Some((index, entry.ok()?))).collect();
        let window_bytes = sources.content.stripe_window_bytes();
        BatchReader { sources: sources.guard(), lengths, waiting, groups: VecDeque::new(), window_bytes }
    }

    /// Takes bytes from announced ranges for the entries that `may_overlap` one. A library reads a range in several calls.
    pub(in crate::client) fn with_overlapping(
        mut self,
        may_overlap: impl Fn(usize) -> bool,
        unnamed: impl Fn(&FoundFile),
    ) -> Self {
        let records = &self.sources.records;
        for (index, entry) in std::mem::take(&mut self.waiting) {
            if !may_overlap(index) || entry.is_record() || entry.range.is_empty() {
                self.waiting.push_back((index, entry));
                continue;
            }
            let found = records.take_overlapping(entry.file.file(), &entry.range);
            let found = found.filter(|it| it.turn == ReadTurn::Due || it.pieces.iter().any(|(_, it)| it.is_some()));
            let Some(found) = found else {
                unnamed(&entry.file);
                self.waiting.push_back((index, entry));
                continue;
            };
            for (range, record) in found.pieces {
                let source = record.map_or(EntrySource::Range, EntrySource::Record);
                self.waiting.push_back((index, LocatedEntry { file: entry.file.clone(), range, hash: None, source }));
            }
        }
        self
    }

    /// Cuts large ranges where the shards of a sequentially written file end, so that no piece is joined from two answers.
    /// Other batches can share the pieces.
    pub(in crate::client) fn sharing_pieces(mut self) -> Self {
        for (index, mut rest) in std::mem::take(&mut self.waiting) {
            let is_shared = matches!(rest.source, EntrySource::Range) && rest.len() > SHARING_BYTES_MAX;
            while is_shared && !rest.range.is_empty() && self.waiting.len() < CLAIMS_MAX {
                let range =
                    rest.range.start..(rest.range.start + 1).next_multiple_of(GROUP_BYTES_MAX).min(rest.range.end);
                let Some(claim) = self.sources.pieces.claim((rest.file.file().key, range.clone())) else { break };
                rest.range.start = range.end;
                rest.hash = None;
                let source = EntrySource::Piece(Arc::new(claim));
                self.waiting.push_back((index, LocatedEntry { file: rest.file.clone(), range, hash: None, source }));
            }
            if !is_shared || !rest.range.is_empty() {
                self.waiting.push_back((index, rest));
            }
        }
        self
    }

    /// The length of each entry, or the reason why it cannot be opened.
    pub fn lengths(&self) -> &[Result<u64>] {
        &self.lengths
    }

    /// The files of the entries that are not read yet.
    #[doc(hidden)]
    pub fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.waiting.iter().map(|(_, entry)| entry.file.file().key.ino)
    }

    /// Limits the bytes that are requested at a time, to at least 64 KiB. The default keeps all storage nodes busy.
    #[must_use]
    pub fn with_window_bytes(mut self, bytes: u64) -> Self {
        self.window_bytes = bytes.max(WINDOW_BYTES_MIN);
        self
    }

    /// Returns the next parts, or `None` at the end. Each entry that was opened has one or more parts, in order.
    ///
    /// It is safe to cancel: the next call returns the same parts.
    pub async fn next_parts(&mut self) -> Option<Vec<BatchPart>> {
        let home = self.sources.namespace().home().clone();
        home.within(pin!(self.next_group())).await
    }

    async fn next_group(&mut self) -> Option<Vec<BatchPart>> {
        let group_bytes = GROUP_BYTES_MAX.min(self.window_bytes);
        // Reading further ahead helps only while the first group waits.
        while !self.waiting.is_empty()
            && self.groups.front().is_none_or(|first| first.task.is_some())
            && self.groups.iter().map(PartsToRead::weight).sum::<u64>() + group_bytes <= self.window_bytes
        {
            let group = self.start_group(group_bytes);
            self.groups.push_back(group);
        }
        let began = Instant::now();
        let mut fetched = match &mut self.groups.front_mut()?.task {
            Some(task) => waiting_for(WaitCause::Storage, task).await.unwrap_or_default().into_iter(),
            None => Vec::new().into_iter(),
        };
        let group = self.groups.pop_front()?;
        if let Some(cache) = self.sources.cache.as_ref().filter(|_| group.is_uncached) {
            cache.ranges_awaited(began.elapsed());
        }
        let lost = || Err(Error::new(ErrorKind::Cancelled, "the read was cancelled"));
        let mut parts = Vec::with_capacity(group.parts.len());
        for (index, mut left, mut ready) in group.parts {
            loop {
                let bytes = ready.take().or_else(|| fetched.next()).unwrap_or_else(lost);
                let len = bytes.as_ref().map_or(left, |bytes| bytes.len() as u64);
                parts.push(BatchPart { index, len, bytes });
                if len >= left {
                    break;
                }
                left -= len;
            }
        }
        self.sources.stripes.note_used(parts.iter().filter(|part| part.bytes.is_ok()).map(|part| part.len).sum());
        Some(parts)
    }

    /// Returns the bytes of each entry.
    pub async fn read_to_end(mut self) -> Vec<Result<Bytes>> {
        // Most entries have one part.
        let mut entries: Vec<Result<SmallVec<Bytes, 1>>> =
            std::mem::take(&mut self.lengths).into_iter().map(|len| len.map(|_| SmallVec::new())).collect();
        while let Some(parts) = self.next_parts().await {
            for part in parts {
                match (&mut entries[part.index], part.bytes) {
                    (Ok(pieces), Ok(bytes)) => pieces.push(bytes),
                    (entry @ Ok(_), Err(error)) => *entry = Err(error),
                    (Err(_), _) => {}
                }
            }
        }
        let join =
            |pieces: SmallVec<Bytes, 1>| pieces.into_inner().map_or_else(|it| buffer_pool::concat(&it), |[only]| only);
        entries.into_iter().map(|pieces| pieces.map(join)).collect()
    }

    fn start_group(&mut self, bytes_max: u64) -> PartsToRead {
        let mut parts = Vec::with_capacity(self.waiting.len().min(GROUP_ENTRIES_MAX));
        let mut missing = Vec::new();
        let mut bytes = 0;
        while parts.len() < GROUP_ENTRIES_MAX
            && let Some((index, mut entry)) = self.waiting.pop_front()
        {
            if !parts.is_empty() && bytes + entry.len() > bytes_max {
                self.waiting.push_front((index, entry));
                break;
            }
            if entry.len() > bytes_max && matches!(entry.source, EntrySource::Piece(_)) {
                entry.source = EntrySource::Range;
            }
            entry.choose_source(&self.sources);
            // A record is in memory as a whole anyway.
            if entry.len() > bytes_max && !entry.is_record() {
                entry.hash = None;
                // A part that ends with a shard need not be joined from two answers.
                let skipped = if bytes_max == GROUP_BYTES_MAX { entry.range.start % bytes_max } else { 0 };
                let (cut, mut rest) = (entry.range.start + bytes_max - skipped, entry.clone());
                (entry.range.end, rest.range.start) = (cut, cut);
                self.waiting.push_front((index, rest));
            }
            let len = entry.len();
            let ready = match self.sources.content.origins().damaged().check(entry.file.file().key) {
                Ok(()) => entry.ready_bytes().map(Ok),
                Err(mismatch) => Some(Err(mismatch.context(entry.file.shown()))),
            };
            missing.extend(ready.is_none().then_some(entry));
            parts.push((index, len, ready));
            bytes += len;
        }
        let is_uncached = missing.iter().any(|entry| !matches!(entry.source, EntrySource::Cache(_)));
        let start = || AbortOnDropHandle::new(tokio::spawn(read_entries(self.sources.clone(), missing)));
        let task = parts.iter().any(|(_, _, ready)| ready.is_none()).then(start);
        PartsToRead { parts, task, bytes, is_uncached }
    }
}

impl PartsToRead {
    /// Its share of the window. Tiny entries cost requests rather than bytes.
    fn weight(&self) -> u64 {
        self.bytes.max(self.parts.len() as u64 * (GROUP_BYTES_MAX / GROUP_ENTRIES_MAX as u64))
    }
}

impl LocatedEntry {
    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn is_record(&self) -> bool {
        matches!(self.source, EntrySource::Record(_))
    }

    fn choose_source(&mut self, sources: &ReadSources) {
        if self.is_record() {
            return;
        }
        let cache = sources.cache.as_ref();
        let file = self.file.file();
        let cached = match self.source {
            EntrySource::WholeFile => cache.and_then(|cache| {
                sources.catalogs.note_version(file.key);
                let cached = cache.opened(file)?;
                if !cached.is_announced() {
                    cache.note_unnamed(file.key.ino, false, || Some(self.file.shown()));
                }
                Some(cached)
            }),
            EntrySource::DeclinedFile => cache.and_then(|cache| cache.open_file(file.key, file.bytes)),
            EntrySource::Range | EntrySource::CacheableRange if self.range.is_empty() => None,
            EntrySource::CacheableRange => cache.and_then(|cache| cache.open_unless_evicting(file, &self.range)),
            EntrySource::Range => cache.and_then(|cache| cache.open_range(file, &self.range)),
            EntrySource::Piece(_) => match cache.and_then(|cache| cache.open_range(file, &self.range)) {
                None => return,
                cached => cached,
            },
            _ => return,
        };
        self.source = cached.map_or(EntrySource::Storage, |cached| EntrySource::Cache(Arc::new(cached)));
    }

    /// The bytes, if they can be had without waiting.
    fn ready_bytes(&self) -> Option<Bytes> {
        match &self.source {
            _ if self.range.is_empty() => Some(Bytes::new()),
            EntrySource::Cache(cached) if self.len() == self.file.file().bytes => cached.ready_content(),
            EntrySource::Record(record) => record.ready_bytes(&self.range),
            _ => None,
        }
    }

    /// Reads through the cache, or waits for the record or the piece. `None` leaves the entry to storage.
    async fn read_prefetched(
        &self,
        sources: &ReadSources,
        shared: Option<&Arc<SharedFetches>>,
    ) -> Option<Result<Vec<Bytes>>> {
        match &self.source {
            EntrySource::Cache(cached) => Some(Box::pin(self.read_cached(sources, cached, shared)).await),
            EntrySource::Record(record) => record.bytes(&self.range).await.map(|bytes| Ok(vec![bytes])),
            EntrySource::Piece(claim) => Some(Box::pin(claim.read(self.fetch_pieces(sources))).await),
            _ => None,
        }
    }

    /// [`fetch_uncached`] of a large entry, whose pieces are not joined.
    async fn fetch_pieces(&self, sources: &ReadSources) -> Result<Vec<Bytes>> {
        let cache = sources.cache.as_ref();
        if cache.is_some_and(|cache| cache.may_have(self.file.file())) {
            return fetch_uncached(sources, &[self]).await.into_iter().collect();
        }
        let located = self.file.opened().locate(&sources.content, self.range.clone()).await?;
        let pieces = sources.content.read_pieces(located).await?;
        if let Some(cache) = cache {
            cache.ranges_fetched(self.len());
        }
        Ok(pieces)
    }

    /// Bytes of an origin take long, and would delay the others.
    fn shares_fetch(&self) -> bool {
        let EntrySource::Cache(cached) = &self.source else { return false };
        let fetched_bytes = if cached.reads_ahead() { self.file.file().bytes } else { self.len() };
        fetched_bytes <= SHARING_BYTES_MAX && self.file.opened().is_stored()
    }

    async fn read_cached(
        &self,
        sources: &ReadSources,
        cached: &CachedFile,
        shared: Option<&Arc<SharedFetches>>,
    ) -> Result<Vec<Bytes>> {
        let source = match shared.filter(|_| self.shares_fetch()) {
            Some(shared) => Arc::new(SharingFile(self.file.opened(), shared.clone())),
            None => self.file.opened().source(&sources.content).await?,
        };
        let pieces = cached.read_pieces(&source, self.range.clone()).await?;
        Ok(if self.len() > SHARING_BYTES_MAX { pieces } else { vec![buffer_pool::join(pieces)] })
    }

    /// Repeats a failed read: compaction may have moved the bytes, or the storage nodes may come back.
    async fn repeat_failed(&self, sources: &ReadSources, read: Result<Vec<Bytes>>) -> Result<Vec<Bytes>> {
        let retry_timeout = &sources.retry_timeout;
        let may_succeed = |error: &Error| error.kind() == ErrorKind::Stale || retry_timeout.repeats_after(error);
        let attempt = || async { fetch_uncached(sources, &[self]).await.into_iter().collect::<Result<Vec<_>>>() };
        match read {
            Err(error) if may_succeed(&error) => Box::pin(retry_timeout.repeat(WaitCause::Storage, attempt)).await,
            read => read,
        }
        .context(|| self.file.shown())
    }
}

async fn read_entries(sources: SourcesGuard, entries: Vec<LocatedEntry>) -> Vec<Result<Bytes>> {
    // The entries of an announced batch wait for one or two fetches, which needs no future for each.
    if entries.iter().all(LocatedEntry::is_record) {
        let mut records = Vec::with_capacity(entries.len());
        for entry in &entries {
            if let EntrySource::Record(record) = &entry.source {
                records.extend(record.bytes(&entry.range).await.map(Ok));
            }
        }
        if records.len() == entries.len() {
            return records;
        }
    }
    let is_direct = |entry: &&LocatedEntry| matches!(entry.source, EntrySource::Storage);
    let direct: Vec<&LocatedEntry> = entries.iter().filter(is_direct).collect();
    let shared =
        entries.iter().filter(|entry| entry.shares_fetch()).nth(1).map(|_| shared_fetches(sources.content.clone()));
    let prefetched = join_all(entries.iter().map(|entry| entry.read_prefetched(&sources, shared.as_ref())));
    let (prefetched, direct) = tokio::join!(prefetched, fetch_uncached(&sources, &direct));
    let mut direct = direct.into_iter().map(|read| read.map(|bytes| vec![bytes]));
    let mut finishing = Vec::with_capacity(entries.len());
    for (entry, read) in entries.iter().zip(prefetched) {
        let read = if is_direct(&entry) { direct.next() } else { read };
        // The prefetch of this record has failed.
        let read = read.unwrap_or_else(|| Err(Error::new(ErrorKind::Stale, "the record was not prefetched")));
        finishing.push(entry.repeat_failed(&sources, read));
    }
    let mut all = Vec::with_capacity(entries.len());
    for (entry, read) in entries.iter().zip(join_all(finishing).await) {
        match read {
            // Only their lengths tell the pieces of two entries apart.
            Ok(pieces) if pieces.iter().map(|piece| piece.len() as u64).sum::<u64>() != entry.len() => {
                all.push(Err(Error::new(ErrorKind::Corrupt, "the read has another length than its range")));
            }
            Ok(pieces) => all.extend(pieces.into_iter().filter(|piece| !piece.is_empty()).map(Ok)),
            Err(error) => all.push(Err(error)),
        }
    }
    all
}

/// Reads entries that this process has not cached whole. It may have a part, and another process may have all.
async fn fetch_uncached(sources: &ReadSources, entries: &[&LocatedEntry]) -> Vec<Result<Bytes>> {
    if entries.is_empty() {
        return Vec::new();
    }
    let cache = sources.cache.as_ref();
    let Some(cache) = cache.filter(|cache| entries.iter().any(|entry| cache.may_have(entry.file.file()))) else {
        let ranges: Vec<_> =
            entries.iter().map(|entry| (entry.file.opened(), entry.range.clone(), entry.hash)).collect();
        let fetched = fetch_ranges(&sources.content, &ranges).await;
        cache.inspect(|cache| cache.ranges_fetched(fetched.iter().flatten().map(|bytes| bytes.len() as u64).sum()));
        return fetched;
    };

    let fetch_each = |reads: Vec<(usize, Range<u64>)>| {
        let fetch = |(number, range): (usize, Range<u64>)| {
            let entry = entries[number];
            let hash = entry.hash.filter(|_| range == entry.range);
            (entry.file.opened(), range, hash)
        };
        let ranges: Vec<_> = reads.into_iter().map(fetch).collect();
        let fetched = async move { stream::iter(fetch_ranges(&sources.content, &ranges).await).enumerate() };
        fetched.flatten_stream().boxed()
    };
    let wanted = |entry: &&LocatedEntry| WantedRange {
        file: entry.file.file(),
        range: entry.range.clone(),
        has_hash: entry.hash.is_some(),
        priority: AdmissionPriority::Foreign,
    };
    cache.read_ranges(entries.iter().map(wanted).collect(), &fetch_each).await
}
