//! Entry points of writes: [`StripeIo::write`] and its relatives.
//!
//! [`StripeWrite`] sends the shards of one stripe. A write with too few nodes is repeated with other nodes for some
//! seconds.

use super::allocation_pool::AllocationPool;
use super::encode::encode_stripe;
use super::release::UnusedStripe;
use super::spread::StripePlacement;
use super::stripe_write::StripeWrite;
use super::{StripeIo, offload};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::layout::{Profile, Stripe, StripeShape};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesOrdered, StreamExt};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::maintenance::{FOR_COMPACTION, FOR_RECODING};
use torchfs_protocol::meta::{Allocate, NodeState};
use torchfs_protocol::settings::HEARTBEAT_INTERVAL;

/// A node that failed a write is avoided for this long, if there are others.
const AVOID_AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Maximum number of clean-ups in progress. Further ones are left to garbage collection.
const CHORES_MAX: usize = 64;
/// For how long a write with too few nodes is repeated. A node may be restarting, or the metadata leader may be
/// changing.
const RETRY_DEADLINE: Duration = Duration::from_secs(5);
/// How often a write is repeated whose nodes were full. Their next heartbeats tell the leader.
const FULL_RETRIES_MAX: u32 = 3;
/// For how long a write is repeated while nodes are busy. They work, so it succeeds when others have finished.
const BUSY_DEADLINE: Duration = Duration::from_secs(120);
/// Maximum pause before the first repeated write: a heartbeat of the storage nodes.
const RETRY_PAUSE: Duration = HEARTBEAT_INTERVAL;
/// Maximum pause between repeated writes.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// State shared by all writes.
#[derive(Debug, Default)]
pub(super) struct Writes {
    allocations: AllocationPool,
    failed: Mutex<HashMap<NodeId, Instant>>,
    chores: Mutex<JoinSet<()>>,
    under_way: TaskTracker,
}

impl Writes {
    pub(super) fn note_failure(&self, node: NodeId) {
        self.failed.lock().insert(node, Instant::now());
    }

    fn to_avoid(&self) -> Vec<NodeId> {
        let mut failed = self.failed.lock();
        failed.retain(|_, at| at.elapsed() < AVOID_AFTER_FAILURE);
        let mut nodes: Vec<NodeId> = failed.keys().copied().collect();
        nodes.sort_unstable();
        nodes
    }

    /// Runs a clean-up in the background. It ends with its owner.
    pub(super) fn spawn_chore(&self, chore: impl Future<Output = ()> + Send + 'static) {
        let mut chores = self.chores.lock();
        while chores.try_join_next().is_some() {}
        if chores.len() < CHORES_MAX {
            chores.spawn(chore);
        }
    }

    /// Releases the stripes that were allocated in advance.
    pub(super) fn forget_allocations(&self) {
        self.allocations.forget();
    }

    /// Waits for the writes in progress and for their clean-ups.
    pub(super) async fn settle(&self) {
        self.under_way.close();
        self.under_way.wait().await;
        let mut chores = std::mem::take(&mut *self.chores.lock());
        while chores.join_next().await.is_some() {}
    }
}

/// For how long a write that failed with this error is repeated.
fn retry_deadline(error: &Error) -> Duration {
    if error.is_busy() { BUSY_DEADLINE } else { RETRY_DEADLINE }
}

impl StripeIo {
    /// Returns a writer that may use the reserve of the storage nodes, and gets no space unless all shards fit.
    pub fn for_compaction(&self) -> StripeIo {
        StripeIo { move_marker: Some(FOR_COMPACTION), ..self.clone() }
    }

    /// Returns a writer that gets no space unless all shards fit, and ample space is left for others.
    pub fn for_recoding(&self) -> StripeIo {
        StripeIo { move_marker: Some(FOR_RECODING), ..self.clone() }
    }

    /// Writes one stripe and returns its record. A file contains the stripe only after a commit names it. `data` is
    /// `shape.data_bytes` long.
    ///
    /// A node that fails or hangs is replaced by a spare. With fewer nodes than shards, shards are left out, down to
    /// k+1. With k nodes, some nodes hold two shards. The stripe still survives the loss of any one node, and [is
    /// under-spread](Stripe::is_under_spread).
    /// Fails with `NoSpace` if nodes refuse for lack of space, and `Corrupt` if the computed parity does not fit the
    /// data. The error is `Unavailable` if fewer than k nodes respond for some seconds, or only k where m is 1, or if
    /// nodes are busy for two minutes.
    pub async fn write(&self, shape: StripeShape, data: Bytes) -> Result<Stripe> {
        self.write_pieces(shape, vec![data]).await
    }

    /// [`StripeIo::write`] for content in several buffers. A shard that lies within one buffer is not copied.
    pub async fn write_pieces(&self, shape: StripeShape, pieces: Vec<Bytes>) -> Result<Stripe> {
        self.write_pieces_boxed(shape, pieces).await
    }

    fn write_pieces_boxed(&self, shape: StripeShape, pieces: Vec<Bytes>) -> BoxFuture<'_, Result<Stripe>> {
        Box::pin(async move {
            let shape = shape.checked()?;
            let given: usize = pieces.iter().map(Bytes::len).sum();
            if given != shape.data_bytes as usize {
                let message = format!("{given} bytes for a stripe of {}", shape.data_bytes);
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            let _under_way = self.shared.writes.under_way.token();
            let began = Instant::now();
            let codes = self.shared.codes.clone();
            let coding = offload(given, move || encode_stripe(&codes, shape, &pieces));
            let (mut spread, shards) = tokio::join!(self.spread(shape), coding);
            let (shards, mut pauses) = (shards??, Backoff::new(RETRY_PAUSE, RETRY_PAUSE_MAX));
            let mut full_attempts = 0;
            loop {
                let is_allocated = spread.is_ok();
                let written = match spread {
                    Ok((unused, spread)) => {
                        let id = unused.into_id();
                        let write = StripeWrite::new(&self.shared, id, shape, shards.clone(), spread);
                        let write = if self.move_marker.is_some() { write.for_move() } else { write };
                        Box::pin(write.run()).await
                    }
                    Err(error) => Err(error),
                };
                match written {
                    Ok(stripe) => {
                        self.note_written(&stripe);
                        return Ok(stripe);
                    }
                    // The leader frees space if it is asked again, once it knows that the nodes are full.
                    Err(error)
                        if error.kind() == ErrorKind::NoSpace && is_allocated && full_attempts < FULL_RETRIES_MAX =>
                    {
                        full_attempts += 1;
                        self.shared.writes.allocations.forget();
                        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                    }
                    Err(error)
                        if error.kind() != ErrorKind::Unavailable || began.elapsed() >= retry_deadline(&error) =>
                    {
                        return Err(error);
                    }
                    Err(error) => tracing::debug!(%error, "retrying to write a stripe"),
                }
                tokio::time::sleep(pauses.next_pause()).await;
                spread = self.spread(shape).await;
            }
        })
    }

    /// Whether bytes have moved to or from any storage node during the last `time`.
    pub(crate) async fn has_moved_bytes_within(&self, time: Duration) -> bool {
        let Ok(map) = self.shared.meta.map().await else { return false };
        map.nodes.iter().filter_map(|node| self.shared.stores.last_progress(node.id)).any(|at| at.elapsed() < time)
    }

    /// Allocates a stripe and its nodes. If metadata offers too few nodes, nodes that it considers down are added and
    /// tried directly.
    async fn spread(&self, shape: StripeShape) -> Result<(UnusedStripe, StripePlacement)> {
        // Avoiding a node may leave its shard out, and a move needs all of them.
        let mut doubtful = if self.move_marker.is_some() { Vec::new() } else { self.shared.writes.to_avoid() };
        let mut allocation = self.allocate(shape, &doubtful).await?;
        let needed = shape.stored_shards().count() - usize::from(shape.profile.parity);
        if allocation.nodes.len() <= needed
            && let Ok(map) = self.shared.meta.map().await
        {
            let down = map.nodes.iter().filter(|node| node.state == NodeState::Down).map(|node| node.id);
            doubtful.extend(down.filter(|node| !allocation.nodes.contains(node)));
            doubtful.sort_unstable();
            doubtful.dedup();
        }
        let placement = StripePlacement::new(shape, std::mem::take(&mut allocation.nodes), doubtful);
        Ok((allocation, placement))
    }

    /// Writes content of any length as stripes of the erasure code, several at a time. Each stripe is as large as possible.
    /// After a failure, the stripes already written are deleted as far as possible.
    pub async fn write_all(&self, profile: Profile, data: Bytes) -> Result<Vec<Stripe>> {
        let stripe_bytes = profile.checked()?.stripe_bytes_max() as usize;
        let mut starts = (0..data.len()).step_by(stripe_bytes);
        let mut under_way = FuturesOrdered::new();
        let (mut stripes, mut failure) = (Vec::new(), None);
        loop {
            while failure.is_none()
                // One stripe more than the window, because one is encoded while others are sent.
                && under_way.len() <= self.write_window_bytes(profile) as usize / stripe_bytes
                && let Some(start) = starts.next()
            {
                let content = data.slice(start..data.len().min(start + stripe_bytes));
                let shape = StripeShape::for_content(profile, content.len() as u64);
                under_way.push_back(Box::pin(self.write(shape, content)));
            }
            match under_way.next().await {
                Some(Ok(stripe)) => stripes.push(stripe),
                // The other writes are finished, so that their shards are known and can be deleted.
                Some(Err(error)) => failure = failure.or(Some(error)),
                None => break,
            }
        }
        match failure {
            None => Ok(stripes),
            Some(error) => {
                self.discard(&stripes);
                Err(error)
            }
        }
    }

    async fn allocate(&self, shape: StripeShape, avoid: &[NodeId]) -> Result<UnusedStripe> {
        if avoid.is_empty() && self.move_marker.is_none() {
            return self.shared.writes.allocations.place(&self.shared.releases, shape).await;
        }
        // Earlier allocations may be on these nodes.
        self.shared.writes.allocations.forget();
        let mut request =
            Allocate { profile: shape.profile, stripes: 1, shard_bytes: shape.shard_bytes, avoid: avoid.to_vec() };
        request.avoid.extend(self.move_marker);
        let mut answer = self.shared.releases.allocate(request.clone()).await;
        if answer.is_err() && !avoid.is_empty() {
            request.avoid.drain(..avoid.len());
            answer = self.shared.releases.allocate(request).await;
        }
        answer?.pop().ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata allocated no stripe"))
    }
}
