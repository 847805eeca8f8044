//! Prefetches a large file as a stream that starts early.
//!
//! A part is requested only when it has memory. A reader never waits for that memory: it takes over the parts that are not
//! requested yet, and fetches them with its own readahead.

use super::{FetchCause, PendingFetch};
use crate::cache::delayed_writes::RETRY_INTERVAL;
use crate::cache::{ByteSource, SMALL_FILE_BYTES_MAX};
use crate::error::Result;
use crate::policy::DataFile;
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use tokio::time::sleep;

/// Up to this size, a request that files share saves more than a claim in a machine cache.
const UNCLAIMED_BYTES_MAX: u64 = 256 << 10;

impl PendingFetch {
    /// Whether it must be [streamed](PendingFetch::stream_from), so that no other process fetches it at the same time.
    pub(crate) fn needs_claim(&self) -> bool {
        self.shared.store.has_other_writers() && self.len > UNCLAIMED_BYTES_MAX
    }

    /// As [`PendingFetch::deliver_from`], with about `window_bytes` in flight.
    pub(crate) async fn stream_from(
        &mut self,
        source: &dyn ByteSource,
        window_bytes: &(dyn Fn() -> u64 + Sync),
    ) -> Result<()> {
        let shared = self.shared.clone();
        let file = DataFile { key: self.key, bytes: self.len };
        let mut fetches = FuturesOrdered::new();
        loop {
            while self.is_in_window(fetches.len(), window_bytes()) && self.admit(fetches.len()) {
                let part = &self.parts[fetches.len()];
                fetches.push_back(part.priority.clone().scope(shared.fetch_pages(file, part.range.clone(), source)));
            }
            // A reader that seeks beyond the window would wait for all parts in between.
            if let Some(at) = (fetches.len()..self.parts.len()).find(|&at| self.parts[at].priority.is_waited_for()) {
                self.leave_to_readers(at);
            }

            let has_unrequested = self.cause == FetchCause::Order && fetches.len() < self.parts.len();
            tokio::select! {
                biased;
                Some(pieces) = fetches.next() => self.deliver_pieces(pieces?).await?,
                () = async { sleep(RETRY_INTERVAL).await }, if has_unrequested => {}
                else => return Ok(()),
            }
        }
    }

    /// Waits until the next part has memory, or readers have taken over.
    pub(super) async fn admit_next(&mut self) {
        while !self.parts.is_empty() && !self.admit(0) {
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn is_in_window(&self, at: usize, window_bytes: u64) -> bool {
        let before: u64 = self.parts.iter().take(at).map(|part| part.bytes()).sum();
        at < self.parts.len() && (at == 0 || before < window_bytes)
    }

    /// Takes memory for a part, and returns whether there was any. If not, a waiting reader takes over from that part on.
    fn admit(&mut self, at: usize) -> bool {
        if self.cause == FetchCause::Warming || self.len <= SMALL_FILE_BYTES_MAX || self.parts[at].memory.is_some() {
            return true;
        }
        self.shared.start_due_writes();
        if self.shared.delayed_writes.has_room() {
            self.parts[at].memory = Some(self.shared.delayed_writes.expect(self.parts[at].bytes()));
            return true;
        }
        if self.parts.iter().any(|part| part.priority.is_waited_for()) || self.shared.prefetches_into_memory() {
            self.leave_to_readers(at);
        }
        false
    }

    fn leave_to_readers(&mut self, from: usize) {
        if self.cause == FetchCause::Order && !self.shared.must_store(self.key) {
            self.parts.truncate(from);
        }
    }
}
