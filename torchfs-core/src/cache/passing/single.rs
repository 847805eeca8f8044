//! Reads and writes outside of orders that take the way of a group.

use super::plan::GroupPlan;
use super::writes::GroupWrite;
use super::{PassingGroup, PassingSource};
use crate::cache::inflight::FetchedRange;
use crate::cache::store::{AdmissionPriority, GroupPurpose, WantedGroup, WantedRange};
use crate::cache::{ByteSource, Cache, Shared};
use crate::error::{Error, ErrorKind, Result};
use crate::policy::DataFile;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use torchfs_protocol::buffer_pool;

/// Most concurrent fetches for the gaps of one range.
const GAPS_AT_A_TIME: usize = 16;

/// As [`PassingSource::fetch_each`].
type FetchEach<'a> = dyn Fn(Vec<(usize, Range<u64>)>) -> BoxStream<'a, (usize, Result<Bytes>)> + Sync + 'a;

/// Keeps what is delivered.
struct CollectedRanges<'a, 'b> {
    fetch_each: &'a FetchEach<'b>,
    results: Vec<OnceLock<Result<Bytes>>>,
}

impl PassingSource for CollectedRanges<'_, '_> {
    fn fetch_each(&self, reads: Vec<(usize, Range<u64>)>) -> BoxStream<'_, (usize, Result<Bytes>)> {
        (self.fetch_each)(reads)
    }

    fn deliver(&self, number: usize, content: Result<Bytes>) {
        self.results[number].set(content).ok();
    }
}

impl Cache {
    /// Whether a read through the cache may find bytes of a file.
    pub(crate) fn may_have(&self, file: DataFile) -> bool {
        self.shared.store.has_other_writers() || self.shared.index().entry_of(file).is_some()
    }

    /// Takes of each range what the cache has, and fetches the rest.
    pub(crate) async fn read_ranges(&self, ranges: Vec<WantedRange>, fetch_each: &FetchEach<'_>) -> Vec<Result<Bytes>> {
        self.shared.collect(ranges, fetch_each, &|bytes| self.shared.count_fetched(bytes)).await
    }
}

impl Shared {
    async fn collect(
        self: &Arc<Self>,
        ranges: Vec<WantedRange>,
        fetch_each: &FetchEach<'_>,
        count: &(dyn Fn(u64) + Sync),
    ) -> Vec<Result<Bytes>> {
        let source = CollectedRanges { fetch_each, results: ranges.iter().map(|_| OnceLock::new()).collect() };
        let wanted = WantedGroup { ranges, purpose: GroupPurpose::Read };
        // Its reader does not wait for a slow disk.
        drop(PassingGroup::new(self, wanted, &source, count).read().boxed().await);
        let lost = || Err(Error::new(ErrorKind::Cancelled, "a range was not read"));
        source.results.into_iter().map(|result| result.into_inner().unwrap_or_else(lost)).collect()
    }

    /// Fetches whole pages for an entry, unless another process does. Also returns how many bytes `source` has sent.
    pub(in crate::cache) async fn fetch_pages(
        self: &Arc<Self>,
        file: DataFile,
        range: Range<u64>,
        source: &dyn ByteSource,
    ) -> Result<(Vec<Bytes>, u64)> {
        if !self.store_of(file.key).has_other_writers() {
            return Ok((source.fetch_pieces(range.clone()).await?, range.end - range.start));
        }
        let failure = &OnceLock::<Error>::new();
        let fetch = move |(at, (_, range)): (usize, (usize, Range<u64>))| async move {
            if let Some(error) = failure.get() {
                return (at, Err(error.clone()));
            }
            (at, source.fetch(range).await.inspect_err(|error| _ = failure.set(error.clone())))
        };
        let fetch_each = move |reads: Vec<_>| {
            let fetches: Vec<_> = reads.into_iter().enumerate().map(|read| fetch(read).boxed()).collect();
            stream::iter(fetches).buffer_unordered(GAPS_AT_A_TIME).boxed()
        };
        let sent = AtomicU64::new(0);
        let count = |bytes| _ = sent.fetch_add(bytes, Ordering::Relaxed);
        let wanted = WantedRange { file, range, has_hash: false, priority: AdmissionPriority::Idle };
        let content = self.collect(vec![wanted], &fetch_each, &count).await.remove(0)?;
        Ok((vec![content], sent.into_inner()))
    }

    /// Offers whole pages to the store. Returns whether it has them all now, or will have. Blocks on the disk.
    pub(in crate::cache) fn offer_pages(self: &Arc<Self>, file: DataFile, fetched: &FetchedRange) -> bool {
        let range = fetched.range.clone();
        let ranges = vec![WantedRange { file, range, has_hash: false, priority: AdmissionPriority::Idle }];
        let wanted = WantedGroup { ranges, purpose: GroupPurpose::Write };
        let plan = GroupPlan::new(self, &*self.store, &wanted, wanted.pieces());

        let mut write = GroupWrite::new(self, plan.write, plan.reserved);
        for fetch in plan.fetches.iter().filter(|fetch| fetch.is_kept()) {
            write.fill(fetch, Some(&buffer_pool::join(fetched.slices(fetch.range.clone()).collect())));
        }
        write.write_now() && plan.fetches.iter().all(|fetch| fetch.is_kept())
    }
}
