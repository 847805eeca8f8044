//! Reading: uncommitted writes of this client, then the newest committed version, then zeros.

use super::File;
use super::content::{CommittedVersion, Origin, StoredVersion};
use super::overlay::{FilePiece, PieceSource};
use super::shared_file::OpenFileState;
use crate::blocking::blocking;
use crate::cache::{ByteSource, Cache, CachedFile};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::FileKey;
use crate::settings::META_DEADLINE;
use crate::stripe::StripeIo;
use crate::waits::{WaitCause, note_read, waiting_for};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;
use tokio::task::JoinError;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The first readahead window of a reader that starts at the beginning of a file.
const WINDOW_BYTES_MIN: u64 = 1024 * 1024;

/// The largest readahead window, equal to two full data shards. A sequential reader has two windows in memory.
const WINDOW_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Maximum distance between two reads that count as sequential. The kernel sends its readahead in parallel, so requests
/// may arrive out of order.
const SEQUENTIAL_SLACK_BYTES: u64 = 1024 * 1024;

/// Pieces of one read that are fetched at a time.
const PIECES_AT_A_TIME: usize = 8;

/// A range of a read, by its origin.
enum ReadPart {
    Written(FilePiece),
    Committed(Range<u64>),
    Zeros(u64),
}

impl File {
    /// Reads up to `len` bytes at `offset`. Returns fewer only at the end of the file.
    ///
    /// # Errors
    /// `Unavailable`, `DataLoss` or `Timeout`. It never returns wrong bytes.
    pub async fn read_at(&self, offset: u64, len: usize) -> Result<Bytes> {
        note_read();
        // Reads the newest version that this client knows. If that fails, asks metadata for a newer one.
        let attempt = || async move {
            loop {
                let (base, parts) = {
                    let state = self.open.state();
                    let end = state.size().min(offset.saturating_add(len as u64));
                    (state.latest.clone(), split(&state, offset..end))
                };
                let read = match &parts[..] {
                    [part] => self.read_part(&base, part).await,
                    parts => {
                        let reads: Vec<BoxFuture<'_, Result<Bytes>>> =
                            parts.iter().map(|part| self.read_part(&base, part).boxed()).collect();
                        let pieces = stream::iter(reads).buffered(PIECES_AT_A_TIME).try_collect::<Vec<Bytes>>().await;
                        pieces.map(|pieces| pieces.concat().into())
                    }
                };
                if read.is_ok() || !self.is_outdated(&base).await {
                    return read;
                }
            }
        };
        self.client.inner.patience.repeat(WaitCause::Storage, attempt).await
    }

    /// Reads written bytes from where they are staged, committed ones from the cache or from storage.
    async fn read_part(&self, base: &Arc<CommittedVersion>, part: &ReadPart) -> Result<Bytes> {
        match part {
            ReadPart::Written(piece) => read_piece(self.client.stripes(), piece).await,
            ReadPart::Zeros(len) => Ok(BytesMut::zeroed(*len as usize).freeze()),
            ReadPart::Committed(range) => {
                let version = StoredVersion { base: base.clone(), stripes: self.client.stripes().clone() };
                match self.cache_entry(base) {
                    Some(entry) => entry.read(&(Arc::new(version) as Arc<dyn ByteSource>), range.clone()).await,
                    None => {
                        let cache = self.client.inner.cache.as_ref();
                        self.reader.window.lock().await.read(&version, cache, range.clone()).await
                    }
                }
            }
        }
    }

    /// Whether metadata knows a newer version than `base`, or other stripes of it. This file then reads from there.
    async fn is_outdated(&self, base: &CommittedVersion) -> bool {
        self.client.meta().forget(self.ino());
        // Without an answer, another reader may still have learned the new version.
        timeout(META_DEADLINE, self.client.refresh(self.ino())).await.ok();
        let latest = self.latest();
        latest.attr.version > base.attr.version || latest.stripes.keys().any(|id| !base.stripes.contains_key(id))
    }

    /// The cache entry of a version. `None` if there is no cache or the file is too large for it.
    pub(super) fn cache_entry(&self, base: &CommittedVersion) -> Option<Arc<CachedFile>> {
        let cache = self.client.inner.cache.as_ref()?;
        if base.origin == Origin::Guess {
            return None;
        }
        let key = FileKey { ino: base.attr.ino, version: base.attr.version };
        self.reader.cache_entry(key, || cache.open_file(key, base.attr.size).map(Arc::new))
    }
}

/// Splits a range into written pieces and the gaps between them. A gap has committed bytes, then zeros.
fn split(state: &OpenFileState, range: Range<u64>) -> Vec<ReadPart> {
    let pieces = if range.is_empty() { Vec::new() } else { state.overlay.within(range.clone()) };
    let mut parts = Vec::with_capacity(2 * pieces.len() + 1);
    let (mut at, visible) = (range.start, state.visible());
    let add_gap = |parts: &mut Vec<ReadPart>, gap: Range<u64>| {
        let committed_end = gap.end.min(visible).max(gap.start);
        if gap.start < committed_end {
            parts.push(ReadPart::Committed(gap.start..committed_end));
        }
        if committed_end < gap.end {
            parts.push(ReadPart::Zeros(gap.end - committed_end));
        }
    };
    for piece in pieces {
        add_gap(&mut parts, at..piece.range.start);
        at = piece.range.end;
        parts.push(ReadPart::Written(piece));
    }
    add_gap(&mut parts, at..range.end);
    parts
}

async fn read_piece(stripes: &StripeIo, piece: &FilePiece) -> Result<Bytes> {
    let len = piece.len() as usize;
    match &piece.source {
        PieceSource::Hole { .. } => Ok(BytesMut::zeroed(len).freeze()),
        PieceSource::Sent { stripe, at, .. } => Box::pin(stripes.read(stripe, *at..*at + len as u32)).await,
        PieceSource::Staged { block, at } | PieceSource::Sending { block, at, .. } => {
            let (block, at) = (block.clone(), *at as usize);
            let in_memory = block.is_memory();
            let read = move || {
                let mut out = BytesMut::zeroed(len);
                block.read(at, &mut out)?;
                Ok(out.freeze())
            };
            if in_memory { read() } else { blocking(read).await }
        }
    }
}

fn cancelled(error: JoinError) -> Error {
    Error::caused(ErrorKind::Cancelled, "readahead was cancelled", error)
}

/// Readahead of a sequential reader without a cache: the current run and the next one, which is being fetched.
#[derive(Debug, Default)]
pub(super) struct ReadaheadWindow {
    version: u64,
    run: FetchedRun,
    ahead: Option<PendingReadahead>,
    bytes: u64,
    /// Offset at which a sequential reader continues.
    expected: u64,
}

#[derive(Clone, Debug, Default)]
struct FetchedRun {
    start: u64,
    data: Bytes,
}

impl FetchedRun {
    fn end(&self) -> u64 {
        self.start + self.data.len() as u64
    }

    fn contains(&self, at: u64) -> bool {
        (self.start..self.end()).contains(&at)
    }
}

#[derive(Debug)]
struct PendingReadahead {
    range: Range<u64>,
    task: AbortOnDropHandle<Result<Bytes>>,
}

impl ReadaheadWindow {
    async fn read(&mut self, version: &StoredVersion, cache: Option<&Cache>, range: Range<u64>) -> Result<Bytes> {
        let attr = &version.base.attr;
        if self.version != attr.version.0 {
            *self = ReadaheadWindow { version: attr.version.0, ..ReadaheadWindow::default() };
        }
        let mut pieces: Vec<Bytes> = Vec::new();
        let mut at = range.start;
        while at < range.end {
            if !self.run.contains(at) {
                let began = Instant::now();
                let ahead = self.ahead.take().filter(|ahead| ahead.range.contains(&at));
                self.run = waiting_for(WaitCause::Storage, async {
                    let (start, data) = match ahead {
                        Some(PendingReadahead { range, task }) => match task.await.map_err(cancelled)? {
                            // It may have begun before compaction moved the file.
                            Err(error) if error.kind() == ErrorKind::Stale => {
                                (range.start, version.fetch(range).await?)
                            }
                            fetched => (range.start, fetched?),
                        },
                        None => {
                            let run = self.next_run(at..range.end, attr.size);
                            (run.start, version.fetch(run).await?)
                        }
                    };
                    Ok::<_, Error>(FetchedRun { start, data })
                })
                .await?;
                if let Some(cache) = cache {
                    cache.count_uncached_read(self.run.data.len() as u64, began.elapsed());
                }
            }
            let end = range.end.min(self.run.end());
            let skip = (at - self.run.start) as usize;
            pieces.push(self.run.data.slice(skip..skip + (end - at) as usize));
            at = end;
            self.start_readahead(version, at);
        }
        self.expected = range.end;
        Ok(if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() })
    }

    /// The bytes to fetch when the reader needs `wanted`: more of them for a sequential reader.
    fn next_run(&mut self, wanted: Range<u64>, size: u64) -> Range<u64> {
        if wanted.start.abs_diff(self.expected) > SEQUENTIAL_SLACK_BYTES {
            self.bytes = 0;
            return wanted;
        }
        self.bytes = (self.bytes * 2).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
        let start = wanted.start.min(self.expected);
        start..start.saturating_add(self.bytes).max(wanted.end).min(size)
    }

    /// Starts fetching the next run when the reader has passed half of the current one.
    fn start_readahead(&mut self, version: &StoredVersion, at: u64) {
        let size = version.base.attr.size;
        let start = self.run.end();
        let halfway = self.run.start + self.run.data.len() as u64 / 2;
        if self.ahead.is_some() || self.bytes == 0 || start >= size || at < halfway {
            return;
        }
        self.bytes = (self.bytes * 2).min(WINDOW_BYTES_MAX);
        let range = start..start.saturating_add(self.bytes).min(size);
        let (version, fetched) = (version.clone(), range.clone());
        let task = tokio::spawn(async move { version.fetch(fetched).await });
        self.ahead = Some(PendingReadahead { range, task: AbortOnDropHandle::new(task) });
    }
}
