//! Reading: uncommitted writes of this client, then the newest committed version, then zeros.

use super::File;
use super::shared::OpenFileState;
use crate::cache::{ByteSource, CachedFile, UncachedFile};
use crate::client::writing::overlay::{FilePiece, PieceSource};
use crate::content::{FileContent, Provenance, StoredVersion};
use crate::error::Result;
use crate::stripe::StripeIo;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::ops::Range;
use std::sync::Arc;
use tokio::time::timeout;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::settings::META_DEADLINE;
use torchfs_protocol::waits::{WaitCause, note_read};

/// Pieces of one read that are fetched at a time.
const PIECES_AT_A_TIME: usize = 8;

/// A range of a read, by its source.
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
        self.read_at_boxed(offset, len).await
    }

    fn read_at_boxed(&self, offset: u64, len: usize) -> BoxFuture<'_, Result<Bytes>> {
        self.client.home().boxed(async move {
            note_read();
            self.check_access().await?;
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
                            let pieces =
                                stream::iter(reads).buffered(PIECES_AT_A_TIME).try_collect::<Vec<Bytes>>().await;
                            pieces.map(buffer_pool::join)
                        }
                    };
                    if read.is_ok() || !self.is_outdated(&base).await {
                        return read;
                    }
                }
            };
            let bytes = self.client.inner.retry_timeout.repeat(WaitCause::Storage, attempt).await?;
            self.client.stripes().note_used(bytes.len() as u64);
            Ok(bytes)
        })
    }

    /// Reads a range of one committed version, wherever its bytes have moved.
    pub(super) async fn read_version(&self, version: &Arc<FileContent>, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        note_read();
        self.check_access().await?;
        let part = &ReadPart::Committed(range);
        let located = || Some(self.latest()).filter(|latest| latest.key() == version.key());
        let attempt = || async move {
            loop {
                let base = located().unwrap_or_else(|| version.clone());
                let read = self.read_part(&base, part).await;
                if read.is_ok() || !self.is_outdated(&base).await || located().is_none() {
                    return read;
                }
            }
        };
        let bytes = self.client.inner.retry_timeout.repeat(WaitCause::Storage, attempt).await?;
        self.client.stripes().note_used(bytes.len() as u64);
        Ok(bytes)
    }

    /// Reads written bytes from where they are staged, committed ones from the cache or from storage.
    async fn read_part(&self, base: &Arc<FileContent>, part: &ReadPart) -> Result<Bytes> {
        match part {
            ReadPart::Written(piece) => read_piece(self.client.stripes(), piece).await,
            ReadPart::Zeros(len) => Ok(BytesMut::zeroed(*len as usize).freeze()),
            ReadPart::Committed(range) => {
                self.client.content().origins().damaged().check(base.key())?;
                let source: Arc<dyn ByteSource> =
                    Arc::new(StoredVersion { file: base.clone(), reader: self.client.content().clone() });
                if let Some(read) = self.read_prefetched(base, &source, range).await {
                    return read;
                }
                match self.cache_entry(base) {
                    Some(entry) => entry.read(&source, range.clone()).await,
                    None => self.uncached(base).read(&source, range.clone()).await,
                }
            }
        }
    }

    /// The readahead of a version that has no cache entry.
    fn uncached(&self, base: &FileContent) -> Arc<UncachedFile> {
        let (client, version) = (&self.client.inner, (base.attr.version, base.provenance));
        match &mut *self.reader.uncached.lock() {
            Some((known, file)) if *known == version => file.clone(),
            other => {
                let file =
                    UncachedFile::new(base.attr.ino, base.attr.size, client.read_buffers.clone(), client.cache.clone());
                other.insert((version, Arc::new(file))).1.clone()
            }
        }
    }

    /// Whether metadata knows a newer version than `base`, or other stripes of it. This file then reads from there.
    async fn is_outdated(&self, base: &FileContent) -> bool {
        if base.is_queued() && self.client.drain_queue().await.is_err() && self.open.state().lost.is_some() {
            return false;
        }
        self.client.namespace().session().forget(self.ino());
        // Without an answer, another reader may still have learned the new version.
        timeout(META_DEADLINE, self.client.refresh(self.ino())).await.ok();
        self.latest().supersedes(base)
    }

    /// The cache entry of a version. `None` if there is no cache, or it cannot take this version.
    pub(in crate::client) fn cache_entry(&self, base: &FileContent) -> Option<Arc<CachedFile>> {
        let _entered = self.client.home().enter();
        let cache = self.client.inner.cache.as_ref()?;
        if base.provenance == Provenance::Guess {
            return None;
        }
        let key = base.key();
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
