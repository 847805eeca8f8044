//! [`RangeReader`]: fetches the bytes of located ranges from their sources.

use super::file_content::FileContent;
use super::indexed::{IndexedExtents, is_plausible};
use super::location::{FileRange, Location, stripe_range};
use super::origin_parts::{OriginParts, PartContent};
use super::origin_runs::OriginRun;
use crate::cache::ByteSource;
use crate::cache_group::{GroupReader, ReadIntent};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::namespace::Namespace;
use crate::stripe::{StripeIo, StripeRead};
use crate::traffic::TrafficStats;
use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Either, join_all, ready};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::meta::{Attr, Content};

/// Ranges that are read again at a time after their content has moved.
const MOVED_RANGES_MAX: usize = 16;

/// The parts of a range are not joined if they have this length on average. Shorter ones are better fetched in one batch.
const PIECE_BYTES_MIN: u64 = 1 << 20;

/// The index of a range, and an offset in it.
type RangeTarget = (usize, usize);

/// Reads ranges of committed files, past the cache. A client with a cache group reads through it. Cheap to clone.
///
/// Reads follow content that compaction has moved. They fail with `Stale` if their version is deleted, and otherwise
/// like [`StripeIo::read`]. Bytes that are only at an origin fail with `DataLoss` if their object has changed,
/// with `PermissionDenied` without credentials for it, and with `Io` if the origin does not answer.
#[derive(Clone, Debug)]
pub struct RangeReader {
    namespace: Namespace,
    stripes: StripeIo,
    origins: Arc<OriginParts>,
    group: Option<Arc<GroupReader>>,
    intent: ReadIntent,
    indexed: Arc<IndexedExtents>,
}

impl RangeReader {
    pub(crate) fn new(
        namespace: Namespace,
        stripes: StripeIo,
        origins: Arc<OriginParts>,
        group: Option<Arc<GroupReader>>,
    ) -> Self {
        RangeReader { namespace, stripes, origins, group, intent: ReadIntent::Unknown, indexed: Arc::default() }
    }

    pub(crate) fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    pub(crate) fn with_intent(&self, intent: ReadIntent) -> RangeReader {
        RangeReader { intent, ..self.clone() }
    }

    /// What its client has received from storage nodes and buckets, and what its readers have got.
    pub(crate) fn traffic(&self) -> TrafficStats {
        let mut traffic = self.stripes.traffic();
        traffic.received_bytes += self.origins.bucket_bytes();
        traffic
    }

    /// The bytes that all readers of its client have got.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.stripes.traffic().used_bytes
    }

    /// The storage nodes that its client has read from lately.
    pub(crate) fn nodes_in_use(&self) -> u64 {
        self.stripes.read_nodes_in_use() as u64
    }

    pub(crate) fn has_group(&self) -> bool {
        self.group.is_some()
    }

    /// Brings ranges into the cache group, without moving them here. Returns how many of their bytes it has, with holes.
    pub(crate) async fn fill_group(&self, ranges: Vec<FileRange>, dataset: u64) -> u64 {
        let Some(group) = self.usable_group() else { return 0 };
        let (mut reads, mut hole_bytes) = (Vec::new(), 0u64);
        for range in ranges {
            for (part, location) in range.parts {
                match location {
                    Location::Hole => hole_bytes = hole_bytes.saturating_add(part.end - part.start),
                    Location::Stripe { stripe, at } => {
                        reads.push(StripeRead { stripe, range: stripe_range(&part, at) })
                    }
                    Location::Origin(_) => {}
                }
            }
        }
        group.fill(reads, dataset).await.saturating_add(hole_bytes)
    }

    /// Records for the stats how many bytes a warming has asked for, and how many of them the cache group has.
    pub(crate) fn note_group_filled(&self, bytes: u64, held_bytes: u64) {
        if let Some(group) = &self.group {
            *group.last_warming.lock() = (bytes, held_bytes);
        }
    }

    /// The source before storage, if there is one.
    fn usable_group(&self) -> Option<&Arc<GroupReader>> {
        self.group.as_ref().filter(|group| group.has_nodes())
    }

    pub(crate) fn origins(&self) -> &OriginParts {
        &self.origins
    }

    /// Returns the present version of a file.
    pub async fn open(&self, ino: InodeId) -> Result<FileContent> {
        let (attr, content) = self.namespace.open(ino).await?;
        Ok(FileContent::new(attr, content))
    }

    /// As [`RangeReader::open`], but the index of an announced order may answer. Then the content may have moved since.
    pub(crate) async fn open_announced(&self, ino: InodeId) -> Result<FileContent> {
        if let Some((attr, content)) = self.namespace.open_indexed(ino).await {
            return Ok(FileContent::new(attr, content));
        }
        self.open(ino).await
    }

    /// Notes that a range of the index of a snapshot has the extents of a frozen file.
    pub(crate) fn note_indexed(&self, ino: InodeId, index: &Arc<FileContent>, range: Range<u64>) {
        self.indexed.add(ino, (index.clone(), range));
    }

    /// As [`RangeReader::open`], but an index may answer. Then the content may have moved since.
    pub(crate) fn open_listed(&self, ino: InodeId) -> BoxFuture<'_, Result<FileContent>> {
        Box::pin(async move {
            let Some((index, range)) = self.indexed.get(ino) else { return self.open_announced(ino).await };
            let bytes = match self.fetch(index.range(range)?).await {
                // The index was removed.
                Err(error) if error.kind() == ErrorKind::Stale => return self.open(ino).await,
                bytes => bytes?,
            };
            let found = postcard::from_bytes::<(Attr, Content)>(&bytes).ok();
            let (attr, content) =
                found.filter(|(attr, content)| attr.ino == ino && is_plausible(content)).ok_or_else(|| {
                    Error::new(
                        ErrorKind::Corrupt,
                        "the index of the snapshot is damaged: the extents of a file cannot be decoded",
                    )
                })?;
            Ok(FileContent::new(attr, content))
        })
    }

    /// The bytes that a caller should keep requested, so that all sources are busy.
    pub fn window_bytes(&self) -> u64 {
        self.stripe_window_bytes().max(self.origins.window_bytes())
    }

    /// The URL of the object that has the bytes of a file which are [only at an origin](FileContent::origin_bytes).
    pub async fn origin_url(&self, file: &FileContent) -> Result<Option<String>> {
        let call = async {
            let Some(object) = file.origin_object() else { return Ok(None) };
            self.origins.url(object).await
        };
        self.namespace.home().run(call).await
    }

    /// Reads one range. Returns its bytes without a copy, in the pieces in which they have arrived.
    pub async fn read_pieces(&self, range: FileRange) -> Result<Vec<Bytes>> {
        self.read_pieces_boxed(range).await
    }

    fn read_pieces_boxed(&self, range: FileRange) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        self.namespace.home().boxed(async move {
            let (key, offsets) = (range.key, range.offsets());
            match self.fetch_pieces(range).await {
                Err(error) => Ok(vec![Box::pin(self.read_moved(key, offsets, error)).await?]),
                pieces => pieces,
            }
        })
    }

    /// Reads ranges of any number of files with few requests per node. The answers are in the order of `ranges`.
    pub async fn read_many(&self, ranges: Vec<FileRange>) -> Vec<Result<Bytes>> {
        self.read_many_boxed(ranges).await
    }

    fn read_many_boxed(&self, ranges: Vec<FileRange>) -> BoxFuture<'_, Vec<Result<Bytes>>> {
        self.namespace.home().each(ranges.len(), async move {
            let wanted: Vec<(FileKey, Range<u64>)> = ranges.iter().map(|range| (range.key, range.offsets())).collect();
            // Only failed ranges need a future of their own.
            let (mut answers, failed): (Vec<_>, Vec<_>) =
                self.fetch_each(ranges).collect::<Vec<_>>().await.into_iter().partition(|(_, answer)| answer.is_ok());
            answers.extend(self.follow_moved(wanted, stream::iter(failed)).collect::<Vec<_>>().await);
            answers.sort_unstable_by_key(|(number, _)| *number);
            answers.into_iter().map(|(_, answer)| answer).collect()
        })
    }

    /// As [`RangeReader::read_many`], but returns each answer as soon as it is complete, with the index of its range.
    pub fn read_each(&self, ranges: Vec<FileRange>) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + '_ {
        let wanted = ranges.iter().map(|range| (range.key, range.offsets())).collect();
        let home = self.namespace.home();
        let _entered = home.enter();
        home.within(Box::pin(self.follow_moved(wanted, self.fetch_each(ranges))))
    }

    /// Repeats the reads of `wanted` ranges whose content has moved.
    fn follow_moved<'a>(
        &'a self,
        wanted: Vec<(FileKey, Range<u64>)>,
        answers: impl Stream<Item = (usize, Result<Bytes>)> + Send + 'a,
    ) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + 'a {
        let follow = move |(number, answer): (usize, Result<Bytes>)| {
            let (key, offsets) = wanted[number].clone();
            async move {
                match answer {
                    Err(error) => (number, Box::pin(self.read_moved(key, offsets, error)).await),
                    bytes => (number, bytes),
                }
            }
        };
        answers.map(follow).buffer_unordered(MOVED_RANGES_MAX)
    }

    /// Reads a range again if its stripe was deleted and the file still has its version. Otherwise returns `error`.
    pub(crate) async fn read_moved(&self, key: FileKey, offsets: Range<u64>, error: Error) -> Result<Bytes> {
        if error.kind() != ErrorKind::Stale {
            return Err(error);
        }
        self.namespace.session().forget(key.ino);
        match self.open(key.ino).await {
            Ok(file) if file.key() == key => self.fetch(file.range(offsets)?).await,
            Err(failure) if failure.kind() != ErrorKind::NotFound => Err(failure),
            _ => Err(error),
        }
    }

    /// Reads a range from the locations that it has.
    fn fetch(&self, range: FileRange) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            if let [(part, Location::Stripe { stripe, at })] = &range.parts[..] {
                let range = stripe_range(part, *at);
                return match self.usable_group() {
                    Some(group) => group.read(StripeRead { stripe: stripe.clone(), range }, self.intent).await,
                    None => self.stripes.read(stripe, range).await,
                };
            }
            let answer = self.fetch_each(vec![range]).boxed().next().await;
            answer.expect("each range gets an answer").1
        })
    }

    async fn fetch_pieces(&self, range: FileRange) -> Result<Vec<Bytes>> {
        match &range.parts[..] {
            [(part, Location::Stripe { stripe, at })] => {
                let range = stripe_range(part, *at);
                match self.usable_group() {
                    Some(group) => group.read_pieces(StripeRead { stripe: stripe.clone(), range }, self.intent).await,
                    None => self.stripes.read_pieces(stripe, range).await,
                }
            }
            parts if parts.len() > 1 && range.bytes() >= parts.len() as u64 * PIECE_BYTES_MIN => {
                self.fetch_parts(range).await
            }
            _ => Ok(vec![self.fetch(range).await?]),
        }
    }

    fn fetch_parts(&self, range: FileRange) -> BoxFuture<'_, Result<Vec<Bytes>>> {
        let parts = range.parts.into_iter().map(|(part, location)| FileRange::at(range.key, part, location));
        let fetches = join_all(parts.map(|part| self.fetch_pieces(part)));
        Box::pin(async move { Ok(fetches.await.into_iter().collect::<Result<Vec<_>>>()?.concat()) })
    }

    /// [`RangeReader::read_each`] from the locations that the ranges have. Each kind of location gets its source here.
    pub(crate) fn fetch_each(&self, ranges: Vec<FileRange>) -> impl Stream<Item = (usize, Result<Bytes>)> + Send + '_ {
        // Each read has a target: the index of its range, and its offset in that range.
        let (mut reads, mut targets, mut partial, mut holes) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        let mut at_origins = Vec::new();
        let mut hashes = Vec::new();
        for (number, range) in ranges.into_iter().enumerate() {
            let (len, parts_before) = (range.bytes() as usize, reads.len() + at_origins.len());
            for (part, location) in range.parts {
                let target = (number, (part.start - range.range.start) as usize);
                match location {
                    Location::Hole => {}
                    Location::Stripe { stripe, at } => {
                        reads.push(StripeRead { stripe, range: stripe_range(&part, at) });
                        targets.push(target);
                        hashes.push(range.hash);
                    }
                    Location::Origin(whole) => at_origins.push(OriginRun::new(whole, part, target)),
                }
            }
            let parts = reads.len() + at_origins.len() - parts_before;
            partial.push(PartialRange { len, parts, arrived: Vec::new() });
            holes.extend((parts == 0).then_some((number, len)));
        }
        let runs: FuturesUnordered<_> =
            OriginRun::coalesce(at_origins).into_iter().map(|run| self.fetch_lazy(run)).collect();
        let at_origins = runs.flat_map(stream::iter);
        let in_stripes = match self.usable_group() {
            Some(group) => Either::Left(group.read_each(reads, self.intent)),
            None => Either::Right(self.stripes.read_each_hashed(reads, hashes)),
        };
        let in_stripes = in_stripes.map(move |(read, answer)| (targets[read], answer));
        let stored = stream::select(in_stripes, at_origins).filter_map(move |((number, offset), answer)| {
            ready(partial[number].add(offset, answer).map(|bytes| (number, bytes)))
        });
        stream::iter(holes).map(|(number, len)| (number, Ok(BytesMut::zeroed(len).freeze()))).chain(stored)
    }

    /// Reads a run of a part that was at its origin, and returns the bytes for each target. A task does it, because a
    /// read that is not polled would hold up the queue of the origin.
    fn fetch_lazy(&self, run: OriginRun<RangeTarget>) -> BoxFuture<'static, Vec<(RangeTarget, Result<Bytes>)>> {
        let reader = self.clone();
        let targets: Vec<RangeTarget> = run.reads.iter().map(|(target, _)| *target).collect();
        let task = AbortOnDropHandle::new(tokio::spawn(async move { reader.fetch_run(run).await }));
        Box::pin(async move {
            let ended = |error| Err(Error::caused(ErrorKind::Cancelled, "read from an origin", error));
            match task.await.unwrap_or_else(ended) {
                Ok(answers) => answers.into_iter().map(|(read, answer)| (targets[read], answer)).collect(),
                Err(error) => targets.into_iter().map(|target| (target, Err(error.clone()))).collect(),
            }
        })
    }

    /// Returns the answers with the indices of their reads.
    async fn fetch_run(&self, run: OriginRun<RangeTarget>) -> Result<Vec<(usize, Result<Bytes>)>> {
        Ok(match self.origins.read(&run.part, run.range.clone()).await? {
            PartContent::Fetched(bytes) => {
                run.reads.iter().map(|(_, read)| Ok(run.cut(&bytes, read))).enumerate().collect()
            }
            PartContent::Stored(stored) => {
                let ranges = run.reads.into_iter().map(|(_, read)| stored.slice(read)).collect();
                self.fetch_each(ranges).boxed().collect().await
            }
        })
    }
}

#[doc(hidden)]
impl RangeReader {
    /// A reader that bypasses the cache group, for bytes that are read to be written or checked.
    pub fn without_group(&self) -> RangeReader {
        RangeReader { group: None, ..self.clone() }
    }

    /// A reader that tells the cache group that it copies whole files.
    pub fn for_stream(&self) -> RangeReader {
        self.with_intent(ReadIntent::Stream)
    }

    /// As [`RangeReader::window_bytes`], for storage nodes and cache nodes only.
    pub fn stripe_window_bytes(&self) -> u64 {
        self.stripes.read_window_bytes().max(self.group.as_ref().map_or(0, |group| group.window_bytes()))
    }

    /// Makes the window count the storage nodes of a range at once. Call it before a task reads the range: otherwise the
    /// window grows only when that task runs, and further nodes stay idle until the caller looks at it again.
    pub fn count_nodes(&self, range: &FileRange) {
        if let (Some(stripe), None) = (range.stripe(), self.usable_group()) {
            self.stripes.count_nodes(stripe);
        }
    }
}

/// A range with parts that have not arrived yet.
struct PartialRange {
    len: usize,
    /// Number of its parts that are not holes.
    parts: usize,
    arrived: Vec<(usize, Result<Bytes>)>,
}

impl PartialRange {
    /// Adds the part at an offset. Returns the range when all parts have arrived.
    fn add(&mut self, offset: usize, part: Result<Bytes>) -> Option<Result<Bytes>> {
        if part.as_ref().is_ok_and(|part| part.len() == self.len) {
            return Some(part);
        }
        self.arrived.push((offset, part));
        (self.arrived.len() == self.parts).then(|| {
            self.arrived.sort_unstable_by_key(|(offset, _)| *offset);
            buffer_pool::fill(self.len, |joined| {
                let mut end = 0;
                for (offset, part) in self.arrived.drain(..) {
                    let part = part?;
                    joined[end..offset].fill(0);
                    end = offset + part.len();
                    joined[offset..end].copy_from_slice(&part);
                }
                joined[end..].fill(0);
                Ok(())
            })
        })
    }
}

/// One version of a file as a source for the cache. Its user looks for moved content, once for the whole file.
#[derive(Clone, Debug)]
pub(crate) struct StoredVersion {
    pub file: Arc<FileContent>,
    pub reader: RangeReader,
}

#[async_trait]
impl ByteSource for StoredVersion {
    async fn fetch(&self, range: Range<u64>) -> Result<Bytes> {
        self.reader.fetch(self.file.range(range)?).await
    }

    async fn fetch_pieces(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.reader.fetch_pieces(self.file.range(range)?).await
    }

    fn readahead_bytes(&self) -> Option<u64> {
        Some(self.reader.window_bytes())
    }
}
