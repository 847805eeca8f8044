//! [`Batches`]: reads an order. A task announces it in parts, two ahead of the reader, and withdraws it when the reader ends.

use super::invalid;
use super::rows::SampleRows;
use super::sample::Sample;
use super::sample_set::SampleSet;
use super::sampler::{EpochStart, SampleOrder, SamplerState};
use crate::blocking::spawn_blocking;
use crate::client::OrderPlace;
use crate::error::{Error, ErrorKind, Result};
use crate::policy::OrderName;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};
use tokio::sync::mpsc;

/// The first batch waits for the first part.
const FIRST_PART_SAMPLES: usize = if cfg!(test) { 16 } else { 1 << 13 };

const PART_SAMPLES: usize = 4 * FIRST_PART_SAMPLES;

/// Parts of a listing cost little. With whole epochs, the cache of a rank keeps what that rank reads next.
const LISTED_PART_SAMPLES: usize = 128 * FIRST_PART_SAMPLES;

/// Makes the names of orders distinct.
static NAMES: AtomicU64 = AtomicU64::new(0);

/// The batches of an order, from [`SampleSet::batches`]. Dropping it ends the prefetching.
///
/// It is safe to cancel a wait for a batch: the next call returns that batch. A batch that cannot be read is an error in its
/// place, and the later ones follow.
#[must_use]
pub struct Batches(BoxStream<'static, Result<Batch>>);

/// Consecutive samples of one epoch. It is a slice of them.
#[derive(Clone, Debug)]
pub struct Batch {
    samples: Vec<Sample>,
    state: SamplerState,
    ends_epoch: bool,
}

/// Whole batches of one epoch.
struct AnnouncedPart {
    name: OrderName,
    start: Arc<EpochStart>,
    /// The samples of the epoch's earlier parts.
    earlier: usize,
    indices: Vec<usize>,
    ends_epoch: bool,
}

/// It sends `None` at the end of the order, so that the reader can tell the end of its runtime from that.
type PartSender = mpsc::Sender<Result<Option<AnnouncedPart>>>;

impl SampleSet {
    /// Reads the samples of a [`Sampler`](super::Sampler), or of any iterator of indices, and prefetches the next ones. The
    /// last batch of an epoch may be shorter. Without a cache, it prefetches into memory, and each epoch comes from storage.
    ///
    /// # Errors
    /// Each batch can fail as [`SampleSet::get_many`]. The stream ends with `InvalidInput` for a size of 0 or the sampler of
    /// another length, and with `Unsupported` after the end of the runtime on which the client has connected.
    pub fn batches(&self, order: impl Into<SampleOrder>, batch_size: usize) -> Batches {
        Batches::new(self.clone(), order.into(), batch_size)
    }
}

impl Batches {
    fn new(data: SampleSet, order: SampleOrder, batch_size: usize) -> Batches {
        let (sender, receiver) = mpsc::channel(1);
        let announcer = announce(data.clone(), order, batch_size, sender).boxed();
        let parts = stream::try_unfold((Some(announcer), receiver), async |(unstarted, mut receiver)| {
            // The receiver owns the task. An abort could leave an announcement behind that is on another thread.
            unstarted.map(tokio::spawn);
            let ended = || Error::new(ErrorKind::Cancelled, "the runtime on which these batches began has ended");
            Ok::<_, Error>(receiver.recv().await.ok_or_else(ended)??.map(|part| (part, (None, receiver))))
        });
        let read = move |part: AnnouncedPart| {
            let (data, part) = (data.clone(), Arc::new(part));
            let starts = stream::iter((0..part.indices.len()).step_by(batch_size));
            starts.then(move |start| read_batch(data.clone(), part.clone(), start, batch_size))
        };
        Batches(parts.map_ok(read).try_flatten().fuse().boxed())
    }

    /// The next batch, or `None` at the end.
    ///
    /// # Errors
    /// See [`SampleSet::batches`].
    pub fn try_next(&mut self) -> BoxFuture<'_, Result<Option<Batch>>> {
        self.0.try_next().boxed()
    }
}

async fn read_batch(data: SampleSet, part: Arc<AnnouncedPart>, start: usize, batch_size: usize) -> Result<Batch> {
    let end = part.indices.len().min(start.saturating_add(batch_size));
    if part.earlier + start == 0 {
        // Reads of files that have changed do not move the order.
        let (client, part) = (data.client.clone(), part.clone());
        spawn_blocking(move || client.begin_epoch(&part.name, part.start.state.epoch())).await.ok();
    }
    // Prefetched batches never wait, and the next fetches may need this thread.
    tokio::task::yield_now().await;
    let samples = data.get_many(&part.indices[start..end]).await?;
    let state = part.start.state_after(part.earlier + end, batch_size);
    Ok(Batch { samples, state, ends_epoch: part.ends_epoch && end == part.indices.len() })
}

async fn announce(data: SampleSet, order: SampleOrder, batch_size: usize, sender: PartSender) {
    let name = match OrderName::new(&format!("batches {}", NAMES.fetch_add(1, Relaxed))) {
        Ok(name) => name,
        Err(error) => return drop(sender.send(Err(error)).await),
    };
    let outcome = announce_parts(&data, order, &name, batch_size, &sender).await;
    if sender.send(outcome.map(|()| None)).await.is_ok() {
        sender.closed().await;
    }
    // All files in the cache are examined. The task fails only when the runtime ends.
    spawn_blocking(move || data.client.forget_named(&name)).await.ok();
}

async fn announce_parts(
    data: &SampleSet,
    order: SampleOrder,
    name: &OrderName,
    batch_size: usize,
    sender: &PartSender,
) -> Result<()> {
    if batch_size == 0 {
        return Err(invalid("a batch has at least one sample"));
    }
    let mut part_samples = FIRST_PART_SAMPLES;
    for (start, indices) in order.into_epochs(data)? {
        let is_listed = matches!(data.table.rows, SampleRows::Listed(_)) && data.table.ends.is_none();
        let later_samples = if is_listed && start.world_size.is_some() { LISTED_PART_SAMPLES } else { PART_SAMPLES };
        let (start, mut rest, mut earlier) = (Arc::new(start), Some(indices.peekable()), 0);
        let mut place =
            OrderPlace { name: name.clone(), epoch: start.state.epoch(), workers: 1, batch_size, continues: false };
        while let Some(mut unread) = rest.take() {
            let count = part_samples.next_multiple_of(batch_size);
            let take = move || {
                let indices: Vec<usize> = unread.by_ref().take(count).collect();
                (indices, unread.peek().is_some().then_some(unread))
            };
            let indices;
            let failed = |error| Error::caused(ErrorKind::Cancelled, "take the next indices of the order", error);
            (indices, rest) = spawn_blocking(take).await.map_err(failed)?;
            if !indices.is_empty() {
                match data.announce_samples(place.clone(), indices.clone()).await {
                    Ok(_) => place.continues = true,
                    Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::TooLarge) => {
                        return Err(error);
                    }
                    // Either the cause is over by their turn, or their batches report it.
                    Err(error) => tracing::warn!("{} samples are not prefetched: {error}", indices.len()),
                }
                part_samples = later_samples;
            }
            let part = AnnouncedPart {
                name: name.clone(),
                start: start.clone(),
                earlier,
                indices,
                ends_epoch: rest.is_none(),
            };
            earlier += part.indices.len();
            if sender.send(Ok(Some(part))).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

impl Stream for Batches {
    type Item = Result<Batch>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Batch>>> {
        self.0.poll_next_unpin(context)
    }
}

impl fmt::Debug for Batches {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Batches").finish_non_exhaustive()
    }
}

impl Batch {
    /// The position behind this batch, for [`Sampler::resume`](super::Sampler::resume).
    #[must_use]
    pub fn state(&self) -> SamplerState {
        self.state.clone()
    }

    /// Its epoch.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.state.epoch()
    }

    /// Whether it is the last batch of its epoch on this rank.
    #[must_use]
    pub fn ends_epoch(&self) -> bool {
        self.ends_epoch
    }
}

impl Deref for Batch {
    type Target = [Sample];

    fn deref(&self) -> &[Sample] {
        &self.samples
    }
}

impl IntoIterator for Batch {
    type Item = Sample;
    type IntoIter = std::vec::IntoIter<Sample>;

    fn into_iter(self) -> Self::IntoIter {
        self.samples.into_iter()
    }
}

impl<'a> IntoIterator for &'a Batch {
    type Item = &'a Sample;
    type IntoIter = std::slice::Iter<'a, Sample>;

    fn into_iter(self) -> Self::IntoIter {
        self.samples.iter()
    }
}
