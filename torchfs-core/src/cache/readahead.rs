//! [`Readahead`]: the bytes of one file that were fetched ahead of its readers. [`ReadBuffers`]: those of all files.
//!
//! The bytes stay in memory until they are read, whether or not the cache can keep them. All streams of a client share one
//! budget in equal parts, and together they request only as much as keeps the storage nodes busy.

use super::budget::{BufferBudget, BufferUse, MemoryPermit};
use super::chunks::{cut, uncovered};
use super::inflight::SharedFetch;
use super::stream::{REORDER_BYTES_MAX, RUN_BYTES_MAX, ReadStream};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use torchfs_protocol::waits::ReadPriority;

/// Default memory for all read buffers of a client: 256 MiB.
pub const READ_BUFFER_BYTES_DEFAULT: u64 = 256 << 20;

/// At most this part of the read buffers waits for the disk of the cache.
const BACKLOG_PART: u64 = 3;

/// A write counts as at least this much in that backlog, which bounds their number.
const BACKLOG_WRITE_BYTES_MIN: u64 = 8 << 10;

/// Most streams of one file. All programs that read a file on a mount share them.
const STREAMS_MAX: usize = 64;

/// Each of many streams may have this much ahead, as far as the budget allows: two full shards.
const SHARE_BYTES_MIN: u64 = 8 << 20;

/// A stream without a read for this long has no share, and loses its buffers when memory is scarce.
const IDLE: Duration = Duration::from_secs(10);

/// How often idle streams are looked for.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The read buffers of one client.
#[derive(Debug)]
pub(crate) struct ReadBuffers {
    pub(super) budget: BufferBudget,
    /// The part of the budget for fetched bytes that wait for the disk.
    backlog: BufferBudget,
    ticks: AtomicU64,
    /// Whether the last reader that began at the start of a large file continued elsewhere, as for a clip of a recording.
    expects_headers: AtomicBool,
    /// For the next stream from the start of a large file: see [`ReadStream::inherited_bytes`].
    inheritable_bytes: AtomicU64,
    /// Each stream that needs a share of the budget has a clone.
    shares: Arc<()>,
    /// The files that have had buffers, and when they were last swept.
    files: Mutex<(Vec<Weak<Readahead>>, Instant)>,
}

/// Where the bytes of a file come from.
pub(super) trait Fetcher {
    /// The length of the file.
    fn file_bytes(&self) -> u64;

    /// A file of at most this length is fetched whole when its first bytes are read.
    fn whole_bytes_max(&self) -> u64;

    /// As [`ByteSource::readahead_bytes`](super::ByteSource::readahead_bytes).
    fn readahead_bytes(&self) -> u64;

    /// The ranges to fetch for a range: what is neither cached nor being fetched.
    fn missing(&self, range: Range<u64>) -> Vec<Range<u64>>;

    /// Starts to fetch one of these ranges.
    fn start(&self, range: Range<u64>, request: FetchRequest) -> SharedFetch;

    /// Adds the sources of a range, and starts the fetches that it needs.
    fn locate(&self, range: Range<u64>, since: u64, pieces: &mut Vec<ReadPiece>);
}

/// How to fetch a range.
#[derive(Clone, Debug)]
pub(super) struct FetchRequest {
    pub priority: ReadPriority,
    /// Ends a fetch that no reader needs any more.
    pub cancel: Option<CancellationToken>,
    /// The bytes may replace parts of open files that were last used before this tick.
    pub since: u64,
}

impl FetchRequest {
    /// For a reader that waits.
    pub fn needed(since: u64) -> Self {
        FetchRequest { priority: ReadPriority::current(), cancel: None, since }
    }
}

/// A part of a read, and where its bytes are.
#[derive(Debug)]
pub(super) struct ReadPiece {
    pub range: Range<u64>,
    pub source: PieceOrigin,
}

#[derive(Debug)]
pub(super) enum PieceOrigin {
    /// The disk of the cache.
    Disk,
    /// A fetch that was started for this read.
    Own(SharedFetch),
    /// An earlier fetch. The lease keeps readahead going while the reader waits for it.
    Earlier(SharedFetch, #[expect(dead_code, reason = "it is only held")] Option<Arc<BufferReservation>>),
}

/// The memory of a buffer. Its fetch is cancelled when this is dropped.
#[derive(Debug)]
pub(super) struct BufferReservation {
    _permit: MemoryPermit,
    _cancel: Option<DropGuard>,
}

/// The streams and buffers of one version of a file.
#[derive(Debug)]
pub(super) struct Readahead {
    all: Arc<ReadBuffers>,
    is_off: bool,
    state: Mutex<ReadaheadState>,
}

#[derive(Debug, Default)]
struct ReadaheadState {
    streams: Vec<TrackedStream>,
    /// By start.
    buffers: BTreeMap<u64, ReadBuffer>,
    is_listed: bool,
}

#[derive(Debug)]
struct TrackedStream {
    /// The tick of its first read, which also identifies it.
    began: u64,
    reads: ReadStream,
    last_read: Instant,
    share: Option<Arc<()>>,
}

#[derive(Debug)]
struct ReadBuffer {
    fetch: SharedFetch,
    lease: Arc<BufferReservation>,
    unread_bytes: u64,
    /// The stream that fetched it, or that read from it last.
    stream: u64,
}

impl ReadBuffers {
    pub fn new(limit_bytes: u64) -> Arc<Self> {
        let (budget, files) = (BufferBudget::new(limit_bytes), Mutex::new((Vec::new(), Instant::now())));
        Arc::new(ReadBuffers {
            budget,
            backlog: BufferBudget::new(limit_bytes / BACKLOG_PART),
            ticks: AtomicU64::new(1),
            expects_headers: false.into(),
            inheritable_bytes: 0.into(),
            shares: Arc::default(),
            files,
        })
    }

    /// `None` if too much waits for the disk.
    pub(super) fn take_for_backlog(&self, bytes: u64) -> Option<[MemoryPermit; 2]> {
        Some([self.join_backlog(bytes)?, self.budget.take(bytes, BufferUse::Prefetch)?])
    }

    /// As [`ReadBuffers::take_for_backlog`], for bytes whose memory is counted already.
    pub(super) fn join_backlog(&self, bytes: u64) -> Option<MemoryPermit> {
        self.backlog.take(bytes.max(BACKLOG_WRITE_BYTES_MIN), BufferUse::Prefetch)
    }

    /// A number that is higher than all earlier ones. It orders reads.
    pub fn tick(&self) -> u64 {
        self.ticks.fetch_add(1, Ordering::Relaxed)
    }

    /// The largest window of a stream that has a share. `busy_bytes` of all streams together keep the nodes busy.
    fn share_bytes(&self, busy_bytes: u64) -> u64 {
        let streams = (Arc::strong_count(&self.shares) as u64 - 1).max(1);
        let wanted = (busy_bytes / streams).max(busy_bytes.min(SHARE_BYTES_MIN));
        // Less than readahead may take: the part of a buffer that was read counts until all of it is read.
        wanted.min(self.budget.bytes_max(BufferUse::Prefetch) / streams)
    }

    /// Passes the run of a stream that ends with this read to one later stream.
    fn hand_on_run(&self, stream: &mut ReadStream, read: &Range<u64>, file_bytes: u64) {
        if read.end == file_bytes {
            if let Some(bytes) = stream.inheritable_bytes() {
                self.inheritable_bytes.store(bytes, Ordering::Relaxed);
            }
        } else if read.start == 0 && file_bytes > RUN_BYTES_MAX {
            stream.inherited_bytes += self.inheritable_bytes.swap(0, Ordering::Relaxed);
        }
    }

    /// Ends the shares of idle streams.
    fn sweep(&self) {
        let files: Vec<Arc<Readahead>> = {
            let (files, swept) = &mut *self.files.lock();
            if swept.elapsed() < SWEEP_INTERVAL {
                return;
            }
            *swept = Instant::now();
            files.retain(|file| file.strong_count() > 0);
            files.iter().filter_map(Weak::upgrade).collect()
        };
        for file in files {
            let is_scarce = self.budget.used_bytes() > self.budget.bytes_max(BufferUse::Readahead) / 8;
            let state = &mut *file.state.lock();
            let is_idle = |stream: &TrackedStream| stream.last_read.elapsed() >= IDLE;
            state.streams.iter_mut().filter(|stream| is_idle(stream)).for_each(|stream| stream.share = None);
            if is_scarce {
                state.streams.retain(|stream| !is_idle(stream));
                state.drop_orphans();
            }
        }
    }
}

impl Readahead {
    pub fn new(all: Arc<ReadBuffers>) -> Arc<Self> {
        Arc::new(Readahead { all, is_off: false, state: Mutex::default() })
    }

    /// One that fetches only what is read.
    pub fn off(all: Arc<ReadBuffers>) -> Arc<Self> {
        Arc::new(Readahead { all, is_off: true, state: Mutex::default() })
    }

    /// Begins a read: finds its bytes, and starts the fetches for it and ahead of it. Also returns its stream.
    pub fn begin(self: &Arc<Self>, fetcher: &impl Fetcher, range: Range<u64>) -> (u64, Vec<ReadPiece>) {
        let mut state = self.state.lock();
        let now = self.all.tick();
        if self.is_off {
            return (now, state.locate(fetcher, range, now, now));
        }
        let at = state.follow(&range, now, &self.all.expects_headers);
        let (stream, since) = (state.streams[at].began, state.streams[at].since(now));
        state.drop_failed(&range);
        let len = fetcher.file_bytes();
        self.all.hand_on_run(&mut state.streams[at].reads, &range, len);
        // A random reader of the file has left many streams.
        if range.start == 0 && range.end < len && len <= fetcher.whole_bytes_max() && state.streams.len() <= 3 {
            for run in state.unbuffered(0..len).into_iter().flat_map(|gap| fetcher.missing(gap)) {
                let Some(permit) = self.all.budget.take(run.end - run.start, BufferUse::SmallFile) else { break };
                state.add(fetcher.start(run, FetchRequest::needed(since)), stream, permit, None);
            }
        }
        let pieces = state.locate(fetcher, range, stream, since);
        let position = state.streams[at].reads.position;
        let is_passed = |buffer: &ReadBuffer| buffer.fetch.range.end + REORDER_BYTES_MAX <= position;
        state.buffers.retain(|_, buffer| buffer.unread_bytes > 0 && !(buffer.stream == stream && is_passed(buffer)));
        self.fill(&mut state, fetcher, at);
        let has_buffers = !state.buffers.is_empty() || state.streams[at].share.is_some();
        let is_new = has_buffers && !std::mem::replace(&mut state.is_listed, true);
        drop(state);
        if is_new {
            self.all.files.lock().0.push(Arc::downgrade(self));
        }
        if has_buffers {
            self.all.sweep();
        }
        (stream, pieces)
    }

    /// Finds the bytes of a part of a read again, after their first source has failed.
    pub fn locate_again(&self, fetcher: &impl Fetcher, range: Range<u64>, stream: u64) -> Vec<ReadPiece> {
        let mut state = self.state.lock();
        state.drop_failed(&range);
        state.locate(fetcher, range, stream, stream)
    }

    /// Records that a read of a stream has waited, which may open its window further.
    pub fn waited(&self, fetcher: &impl Fetcher, stream: u64, time: Duration) {
        let mut state = self.state.lock();
        let Some(at) = state.streams.iter().position(|tracked| tracked.began == stream) else { return };
        state.streams[at].reads.waited += time;
        state.streams[at].last_read = Instant::now();
        if state.streams[at].share.is_some() {
            self.fill(&mut state, fetcher, at);
        }
    }

    /// Frees all buffers.
    pub fn clear(&self) {
        let mut state = self.state.lock();
        state.buffers.clear();
        state.streams.iter_mut().for_each(|stream| stream.share = None);
    }

    /// Fetches what is missing in the window of a stream, as far as the budget allows.
    fn fill(&self, state: &mut ReadaheadState, fetcher: &impl Fetcher, at: usize) {
        let tracked = &mut state.streams[at];
        let (stream, share) = (tracked.began, tracked.share.take());
        if tracked.reads.window_bytes() == 0 || tracked.reads.position >= fetcher.file_bytes() {
            return;
        }
        let share = share.unwrap_or_else(|| self.all.shares.clone());
        let (ahead, unit) = tracked.reads.ahead(self.all.share_bytes(fetcher.readahead_bytes())).unwrap_or((0..0, 1));
        let since = tracked.since(self.all.tick());
        let gaps = state.unbuffered(ahead.start..ahead.end.min(fetcher.file_bytes()));
        let runs: Vec<_> =
            gaps.into_iter().flat_map(|gap| cut(gap, unit)).flat_map(|gap| fetcher.missing(gap)).collect();
        // A reader of cached bytes needs no share.
        if !runs.is_empty() || ahead.is_empty() || state.buffers.values().any(|buffer| buffer.stream == stream) {
            state.streams[at].share = Some(share);
        }
        for run in runs {
            let Some(permit) = self.all.budget.take(run.end - run.start, BufferUse::Readahead) else { break };
            let cancel = CancellationToken::new();
            let request = FetchRequest { priority: ReadPriority::prefetch(), cancel: Some(cancel.clone()), since };
            state.add(fetcher.start(run, request), stream, permit, Some(cancel.drop_guard()));
        }
    }
}

impl TrackedStream {
    /// A scan replaces nothing that was used since it began. Otherwise each pass over a file that is larger than the cache
    /// would evict what the next pass reads first.
    fn since(&self, now: u64) -> u64 {
        if self.reads.is_scan() { self.began } else { now }
    }
}

impl ReadaheadState {
    /// Adds a read to its stream, or to a new one. Returns the index of the stream.
    fn follow(&mut self, read: &Range<u64>, now: u64, expects_headers: &AtomicBool) -> usize {
        let fits = self.streams.iter().enumerate().filter_map(|(at, stream)| Some((stream.reads.fit(read)?, at)));
        if let Some((_, at)) = fits.max() {
            self.streams[at].reads.advance(read);
            self.streams[at].last_read = Instant::now();
            if self.streams[at].reads.is_scan() {
                expects_headers.store(false, Ordering::Relaxed);
            }
            return at;
        }
        if matches!(&self.streams[..], [only] if only.reads.is_header()) {
            expects_headers.store(true, Ordering::Relaxed);
        }
        if self.streams.len() == STREAMS_MAX {
            // Random readers of the same file do not displace a sequential one.
            let worth = |&at: &usize| (self.streams[at].share.is_some(), self.streams[at].last_read);
            self.streams.swap_remove((0..STREAMS_MAX).min_by_key(worth).unwrap_or(0));
            self.drop_orphans();
        }
        let (mut reads, last_read) = (ReadStream::new(read), Instant::now());
        reads.may_be_header = expects_headers.load(Ordering::Relaxed);
        self.streams.push(TrackedStream { began: now, reads, last_read, share: None });
        self.streams.len() - 1
    }

    fn drop_orphans(&mut self) {
        let ReadaheadState { streams, buffers, .. } = self;
        buffers.retain(|_, buffer| streams.iter().any(|stream| stream.began == buffer.stream));
    }

    fn drop_failed(&mut self, range: &Range<u64>) {
        let overlaps = |fetch: &SharedFetch| fetch.range.start < range.end && range.start < fetch.range.end;
        let has_failed = |fetch: &SharedFetch| fetch.ended().is_some_and(|result| result.is_err());
        self.buffers.retain(|_, buffer| !(overlaps(&buffer.fetch) && has_failed(&buffer.fetch)));
    }

    fn unbuffered(&self, range: Range<u64>) -> Vec<Range<u64>> {
        uncovered(range, self.buffers.values().map(|buffer| buffer.fetch.range.clone()))
    }

    fn add(&mut self, fetch: SharedFetch, stream: u64, permit: MemoryPermit, cancel: Option<DropGuard>) {
        let (range, lease) = (fetch.range.clone(), Arc::new(BufferReservation { _permit: permit, _cancel: cancel }));
        self.buffers.insert(range.start, ReadBuffer { fetch, lease, unread_bytes: range.end - range.start, stream });
    }

    fn locate(&mut self, fetcher: &impl Fetcher, mut range: Range<u64>, stream: u64, since: u64) -> Vec<ReadPiece> {
        let mut pieces = Vec::new();
        for buffer in self.buffers.range_mut(..range.end).map(|(_, buffer)| buffer) {
            let part = range.start.max(buffer.fetch.range.start)..range.end.min(buffer.fetch.range.end);
            if part.is_empty() {
                continue;
            }
            if range.start < part.start {
                fetcher.locate(range.start..part.start, since, &mut pieces);
            }
            buffer.unread_bytes = buffer.unread_bytes.saturating_sub(part.end - part.start);
            buffer.stream = stream;
            range.start = part.end;
            let source = PieceOrigin::Earlier(buffer.fetch.clone(), Some(buffer.lease.clone()));
            pieces.push(ReadPiece { range: part, source });
        }
        if !range.is_empty() {
            fetcher.locate(range, since, &mut pieces);
        }
        pieces
    }
}
