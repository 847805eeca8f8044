//! Reads of an open file from the entries that orders hold in memory.

use super::File;
use crate::cache::{ByteSource, whole_bytes_max};
use crate::client::records::{PrefetchedRecord, ReadTurn, WeakRecord};
use crate::content::{FileContent, Provenance};
use crate::error::Result;
use crate::policy::{DataFile, OrderPosition};
use bytes::Bytes;
use futures::future::try_join_all;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;
use torchfs_protocol::buffer_pool;
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// After so many bytes that no order has prefetched, the reader gets readahead again: it copies the file, or a long range.
const UNANNOUNCED_BYTES_MAX: u64 = 4 << 20;

/// An open that has counted for an order in memory.
#[derive(Debug)]
pub(super) struct OrderedOpen {
    pub file: DataFile,
    pub record: Option<WeakRecord>,
    pub next: Option<DataFile>,
    pub position: Option<OrderPosition>,
}

fn data_file(base: &FileContent) -> Option<DataFile> {
    (base.provenance == Provenance::Cluster).then(|| DataFile { key: base.key(), bytes: base.attr.size })
}

#[doc(hidden)]
impl File {
    /// The whole content of a version, while the order that has expected this open keeps it.
    pub(in crate::client) fn prefetched(&self, base: &FileContent) -> Option<PrefetchedRecord> {
        self.reader.ordered.get().filter(|open| Some(open.file) == data_file(base))?.record.as_ref()?.upgrade()
    }

    /// Where an announced order had the file when [reading began](File::begin_reading), if that was in its turn.
    pub fn order_position(&self) -> Option<OrderPosition> {
        match self.reader.ordered.get() {
            Some(open) => open.position.clone(),
            None => self.reader.cache_entry.lock().as_ref()?.1.as_ref()?.order_position(),
        }
    }

    /// Counts the whole file as read: its reader gets pages that [`Vfs::with_content`](crate::client::Vfs::with_content) has provided.
    pub fn count_as_read(&self) {
        let base = self.latest();
        match self.prefetched(&base) {
            Some(record) => record.note_needed_whole(),
            None => _ = self.cache_entry(&base).inspect(|cached| cached.note_read_whole()),
        }
        self.client.stripes().note_used(base.attr.size);
    }

    /// `None` leaves the read to the cache and its readahead.
    pub(super) async fn read_prefetched(
        &self,
        base: &FileContent,
        source: &Arc<dyn ByteSource>,
        range: &Range<u64>,
    ) -> Option<Result<Bytes>> {
        let cache = self.client.inner.cache.as_ref();
        if let Some(record) = self.prefetched(base) {
            if range.start == 0 && base.attr.size <= whole_bytes_max(cache.is_some()) {
                record.note_needed_whole();
            }
            return self.wait_for(&record, range).await.map(Ok);
        }
        let file = data_file(base)?;
        let found = self.client.inner.orders.records.take_overlapping(file, range)?;
        let pieces = found.pieces;
        let gaps = pieces.iter().filter(|(_, record)| record.is_none());
        let gap_bytes: u64 = gaps.map(|(gap, _)| gap.end - gap.start).sum();

        if found.turn == ReadTurn::Due {
            self.reader.unannounced_bytes.store(0, Relaxed);
            cache.inspect(|cache| cache.note_traffic(self.client.traffic()));
        }
        if gap_bytes > 0 {
            if found.turn == ReadTurn::Unexpected {
                cache?.note_unnamed(file.key.ino, true, || None);
                return None;
            }
            if found.is_declined
                || self.reader.unannounced_bytes.fetch_add(gap_bytes, Relaxed) + gap_bytes > UNANNOUNCED_BYTES_MAX
            {
                return None;
            }
        }
        let mut reads = Vec::with_capacity(pieces.len());
        for (range, record) in pieces {
            reads.push(self.read_exactly(file, source, range, record));
        }
        Some(try_join_all(reads).await.map(buffer_pool::join))
    }

    /// Bytes beside an announced range must not evict announced ones.
    async fn read_exactly(
        &self,
        file: DataFile,
        source: &Arc<dyn ByteSource>,
        range: Range<u64>,
        record: Option<PrefetchedRecord>,
    ) -> Result<Bytes> {
        if let Some(record) = record
            && let Some(bytes) = self.wait_for(&record, &range).await
        {
            return Ok(bytes);
        }
        let cache = self.client.inner.cache.as_ref();
        if let Some(cached) = cache.and_then(|cache| cache.open_unless_evicting(file, &range)) {
            return cached.read(source, range).await;
        }
        let bytes = self.stall(source.fetch(range)).await?;
        cache.inspect(|cache| cache.ranges_fetched(bytes.len() as u64));
        Ok(bytes)
    }

    async fn wait_for(&self, record: &PrefetchedRecord, range: &Range<u64>) -> Option<Bytes> {
        if record.has_arrived() { record.ready_bytes(range) } else { self.stall(record.bytes(range)).await }
    }

    async fn stall<T>(&self, read: impl Future<Output = T>) -> T {
        let began = Instant::now();
        let result = waiting_for(WaitCause::Storage, read).await;
        if let Some(cache) = &self.client.inner.cache {
            cache.ranges_awaited(began.elapsed());
        }
        result
    }
}
