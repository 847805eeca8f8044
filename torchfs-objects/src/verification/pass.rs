//! [`ReadPasses`]: verifies a large object from the ranges that its readers fetch anyway.
//!
//! A *pass* is the reads of an object until each byte has arrived. A CRC of the whole object allows any order. Other
//! checksums need the order of the object, so a read waits for those before it that are in flight.

use super::ChecksumLookup;
use super::ordered_hash::OrderedHash;
use super::range_crcs::RangeCrcs;
use super::verifier::RangeChecksum;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use tokio::sync::watch;
use torchfs_protocol::{ErrorKind, Result};

/// A reader of more than these first bytes makes the request for the checksum. A reader of a header does not.
const HEADER_BYTES_MAX: u64 = 512 << 10;

const PASSES_MAX: usize = 1024;

/// With more memory for headers and CRCs, the passes that were used least recently end.
const MEMORY_BYTES_MAX: u64 = 32 << 20;

/// A pass with no more memory than this stays.
const SMALL_PASS_BYTES: u64 = 4 << 10;

/// The passes of one client, the latest first. The caller numbers the objects.
#[derive(Debug, Default)]
pub struct ReadPasses(Mutex<VecDeque<(u64, Arc<ReadPass>)>>);

/// A read of a range that is in flight.
#[derive(Debug)]
pub struct PassRead {
    pass: Arc<ReadPass>,
    range: Range<u64>,
}

#[derive(Debug, Default)]
struct ReadPass {
    order: watch::Sender<PassOrder>,
    hashes: tokio::sync::Mutex<PassHashes>,
    memory_bytes: AtomicU64,
    is_verified: AtomicBool,
}

#[derive(Debug, Default)]
struct PassOrder {
    /// The offset that the ordered hash needs.
    next: u64,
    /// Sorted by start.
    in_flight: Vec<Range<u64>>,
}

#[derive(Debug, Default)]
struct PassHashes {
    /// `None` until they are known.
    checksums: Option<Vec<RangeChecksum>>,
    crcs: RangeCrcs,
    ordered: OrderedHash,
    /// Whether bytes have arrived twice. Only their first arrival is hashed.
    has_repeats: bool,
}

impl ReadPasses {
    /// Precedes the request for a range.
    pub fn begin(&self, object: u64, range: Range<u64>) -> PassRead {
        let mut passes = self.0.lock();
        let index = passes.iter().position(|(number, _)| *number == object);
        let pass = index.and_then(|index| passes.remove(index)).map(|(_, pass)| pass).unwrap_or_default();
        passes.push_front((object, pass.clone()));
        passes.truncate(PASSES_MAX);
        let mut total_bytes = 0;
        passes.retain(|(_, pass)| {
            let bytes = pass.memory_bytes.load(Relaxed);
            total_bytes += bytes;
            bytes <= SMALL_PASS_BYTES || total_bytes <= MEMORY_BYTES_MAX
        });
        drop(passes);

        pass.order.send_modify(|order| {
            let index = order.in_flight.partition_point(|other| other.start < range.start);
            order.in_flight.insert(index, range.clone());
        });
        PassRead { pass, range }
    }

    /// Whether the latest read of an object has completed a pass that has verified all bytes which it has received.
    pub fn is_verified(&self, object: u64) -> bool {
        self.0.lock().iter().any(|(number, pass)| *number == object && pass.is_verified.load(Relaxed))
    }
}

impl PassRead {
    pub(crate) fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Takes the bytes of the range. The inner error is a mismatch.
    pub(crate) async fn finish(self, bytes: &Bytes, lookup: &ChecksumLookup<'_>) -> Result<Result<()>> {
        let (pass, start) = (&self.pass, self.range.start);
        // The reads before it have deadlines.
        pass.order.subscribe().wait_for(|order| !order.must_wait(start)).await.ok();

        let mut hashes = pass.hashes.lock().await;
        let verdict = hashes.add(&self.range, bytes, lookup).await?;
        pass.is_verified.store(matches!(verdict, Some(Ok(()))) && !hashes.has_repeats, Relaxed);
        if verdict.is_some() {
            *hashes = PassHashes::default();
        }
        pass.memory_bytes.store(hashes.crcs.memory_bytes() + hashes.ordered.memory_bytes(), Relaxed);
        pass.order.send_modify(|order| order.next = hashes.ordered.next);
        Ok(verdict.unwrap_or(Ok(())))
    }
}

impl Drop for PassRead {
    fn drop(&mut self) {
        self.pass.order.send_modify(|order| {
            if let Some(index) = order.in_flight.iter().position(|range| *range == self.range) {
                order.in_flight.remove(index);
            }
        });
    }
}

impl PassOrder {
    /// Whether the ordered hash lacks bytes before an offset, and all of those are in flight.
    fn must_wait(&self, offset: u64) -> bool {
        let mut end = self.next;
        for range in &self.in_flight {
            if range.start <= end {
                end = end.max(range.end);
            }
        }
        self.next < offset && offset < end
    }
}

impl PassHashes {
    /// Returns the verdict if these bytes end the pass.
    async fn add(
        &mut self,
        range: &Range<u64>,
        bytes: &Bytes,
        lookup: &ChecksumLookup<'_>,
    ) -> Result<Option<Result<()>>> {
        let size = lookup.download.object.size;
        let is_in_order = range.contains(&self.ordered.next);
        if self.checksums.is_none() && (lookup.is_free() || (is_in_order && range.end > HEADER_BYTES_MAX)) {
            self.checksums = Some(lookup.find().await?);
        }

        if self.checksums.is_none() || self.whole_crc(size).is_some() {
            let algorithm = self.whole_crc(size).map(|crc| crc.checksum.algorithm);
            self.has_repeats |= self.crcs.add(range.start, bytes, algorithm).await? < bytes.len() as u64;
        }
        if self.checksums.is_none() && self.crcs.is_complete(size) {
            self.checksums = Some(lookup.find().await?);
        }
        if let Some(crc) = self.whole_crc(size) {
            let digest = self.crcs.digest(crc.checksum.algorithm).filter(|_| self.crcs.is_complete(size));
            let verdict = digest.map(|digest| crc.check(&digest));
            self.ordered = OrderedHash::default();
            return Ok(verdict);
        }
        if self.checksums.as_ref().is_some_and(Vec::is_empty) {
            self.ordered = OrderedHash::default();
            return Ok(None);
        }

        self.has_repeats |= range.start < self.ordered.next;
        if !is_in_order {
            return Ok(None);
        }
        let new = bytes.slice((self.ordered.next - range.start) as usize..);
        match std::mem::take(&mut self.ordered).add(new, self.checksums.as_deref(), size).await {
            Err(mismatch) if mismatch.kind() == ErrorKind::Corrupt => return Ok(Some(Err(mismatch))),
            ordered => self.ordered = ordered?,
        }
        Ok((self.ordered.next == size).then_some(Ok(())))
    }

    fn whole_crc(&self, size: u64) -> Option<&RangeChecksum> {
        let [only] = self.checksums.as_deref()? else { return None };
        (only.range == (0..size) && only.checksum.algorithm.is_crc()).then_some(only)
    }
}
