//! [`Batches`]: reads an order. A task announces it in parts, two ahead of the reader, and finishes it when the reader ends.

use super::rows::SampleRows;
use super::sample::Sample;
use super::sample_order::{BatchOptions, PlannedBatches, SampleOrder};
use super::sample_set::SampleSet;
use super::state::SamplerState;
use crate::client::OrderPlace;
use crate::error::{Error, ErrorKind, Result};
use crate::policy::OrderName;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use std::fmt;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use torchfs_protocol::blocking::spawn_blocking;

/// The first batch waits for the first part.
const FIRST_PART_SAMPLES: usize = if cfg!(test) { 16 } else { 1 << 13 };

const PART_SAMPLES: usize = 4 * FIRST_PART_SAMPLES;

/// Parts of a listing cost little. With whole epochs, the cache of a rank keeps what that rank reads next.
const LISTED_PART_SAMPLES: usize = 128 * FIRST_PART_SAMPLES;

/// The batches of an order, from [`SampleSet::batches`]. Dropping it ends the prefetching.
///
/// It is safe to cancel a wait for a batch: the next call returns that batch. A batch that cannot be read is an error in its
/// place, and the later ones follow.
#[must_use]
pub struct Batches {
    stream: BoxStream<'static, Result<Batch>>,
    remaining: Option<usize>,
    has_ended: Arc<AtomicBool>,
}

/// Consecutive samples of one epoch. It is a slice of them.
#[derive(Clone, Debug)]
pub struct Batch {
    samples: Vec<Sample>,
    failures: Vec<SampleFailure>,
    state: SamplerState,
    ends_epoch: bool,
}

/// A sample that could not be read: see [`BatchOptions::keep_failures`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SampleFailure {
    /// Its index in the dataset.
    pub index: usize,
    /// The cause, with the path of its file.
    pub error: Error,
}

// An error never changes.
impl UnwindSafe for SampleFailure {}
impl RefUnwindSafe for SampleFailure {}

struct AnnouncedPart {
    name: OrderName,
    batches: PlannedBatches,
}

/// It sends `None` at the end of the order, so that the reader can tell the end of its runtime from that.
type PartSender = mpsc::Sender<Result<Option<AnnouncedPart>>>;
type Announcer = (JoinHandle<()>, mpsc::Receiver<Result<Option<AnnouncedPart>>>);

impl SampleSet {
    /// Reads the samples of a [`Sampler`](super::Sampler), or of any iterator of indices, and prefetches the next ones. The
    /// last batch of an epoch may be shorter. Without a cache, it prefetches into memory, and each epoch comes from storage.
    ///
    /// # Errors
    /// Each batch can fail as [`SampleSet::get_many`]. The stream ends with `InvalidInput` for a size of 0, the sampler of
    /// another length, or one that needs `set_epoch`. It ends with `Unsupported` after the end of the runtime on which the
    /// client has connected.
    pub fn batches(&self, order: impl Into<SampleOrder>, batch_size: usize) -> Batches {
        self.batches_with(order, BatchOptions::new(batch_size))
    }

    /// As [`SampleSet::batches`]. The options can drop a short last batch, and keep a batch with unreadable samples.
    pub fn batches_with(&self, order: impl Into<SampleOrder>, options: BatchOptions) -> Batches {
        Batches::new(self.clone(), order.into(), options)
    }
}

impl Batches {
    fn new(data: SampleSet, order: SampleOrder, options: BatchOptions) -> Batches {
        let remaining = order.batch_count(options);
        let has_ended = order.has_ended.clone();
        let home = data.client.home().clone();
        let (sender, receiver) = mpsc::channel(1);
        let announcer = announce(data.clone(), order, options, sender).boxed();
        // The receiver owns the task. An abort could leave an announcement behind that is on another thread.
        let parts =
            stream::once(async { stream::try_unfold((tokio::spawn(announcer), receiver), next_part) }).flatten();
        let read = move |part: AnnouncedPart| {
            let data = data.clone();
            let part = Arc::new(part);
            stream::iter(0..part.batches.ends.len())
                .then(move |number| read_batch(data.clone(), part.clone(), number, options))
        };
        Batches { stream: home.stream(parts.map_ok(read).try_flatten().fuse().boxed()), remaining, has_ended }
    }

    /// The number of batches that are left. `None` for an endless order, for an iterator of unknown length, and for several
    /// epochs of a custom order.
    pub fn remaining(&self) -> Option<usize> {
        self.remaining
    }

    /// The next batch, or `None` at the end.
    ///
    /// # Errors
    /// See [`SampleSet::batches`].
    pub fn try_next(&mut self) -> BoxFuture<'_, Result<Option<Batch>>> {
        TryStreamExt::try_next(self).boxed()
    }
}

async fn next_part((task, mut receiver): Announcer) -> Result<Option<(AnnouncedPart, Announcer)>> {
    let ended = || Error::new(ErrorKind::Cancelled, "the runtime on which these batches began has ended");
    if let Some(part) = receiver.recv().await.ok_or_else(ended)?? {
        return Ok(Some((part, (task, receiver))));
    }
    // The next reader of the dataset continues the finished order.
    drop(receiver);
    task.await.ok();
    Ok(None)
}

async fn read_batch(data: SampleSet, part: Arc<AnnouncedPart>, number: usize, options: BatchOptions) -> Result<Batch> {
    let batches = &part.batches;
    if batches.earlier_batches + number == 0 {
        // Reads of files that have changed do not move the order.
        let client = data.client.clone();
        let part = part.clone();
        spawn_blocking(move || client.begin_epoch(&part.name, part.batches.start.state.epoch())).await.ok();
    }
    // Prefetched batches never wait, and the next fetches may need this thread.
    torchfs_protocol::blocking::yield_now().await;

    let indices = batches.batch(number);
    let mut samples = Vec::with_capacity(indices.len());
    let mut failures = Vec::new();
    for (read, &index) in data.get_each(indices).await?.into_iter().zip(indices) {
        match read {
            Ok(sample) => samples.push(sample),
            Err(error)
                if options.keeps_failures && !error.kind().is_transient() && error.kind() != ErrorKind::Stale =>
            {
                failures.push(SampleFailure { index, error })
            }
            Err(error) => return Err(error),
        }
    }
    let ends_epoch = batches.ends_epoch && number + 1 == batches.ends.len();
    Ok(Batch { samples, failures, state: batches.state_after(number), ends_epoch })
}

async fn announce(data: SampleSet, order: SampleOrder, options: BatchOptions, sender: PartSender) {
    let name = match data.orders.take_name() {
        Ok(name) => name,
        Err(error) => return drop(sender.send(Err(error)).await),
    };
    let outcome = announce_parts(&data, order, &name, options, &sender).await;
    if sender.send(outcome.map(|()| None)).await.is_ok() {
        sender.closed().await;
    }
    // The task fails only when the runtime ends.
    spawn_blocking(move || data.orders.finish(name)).await.ok();
}

async fn announce_parts(
    data: &SampleSet,
    order: SampleOrder,
    name: &OrderName,
    options: BatchOptions,
    sender: &PartSender,
) -> Result<()> {
    let is_listed = matches!(data.table.rows, SampleRows::Listed(_)) && data.table.ends.is_none();
    let later_samples = if is_listed && order.is_sampler() { LISTED_PART_SAMPLES } else { PART_SAMPLES };
    let mut planner = order.into_planner(data, options)?;
    let mut part_samples = FIRST_PART_SAMPLES;
    let mut announced_epoch = None;
    loop {
        let planned;
        let failed = |error| Error::caused(ErrorKind::Cancelled, "take the next indices of the order", error);
        (planned, planner) =
            spawn_blocking(move || (planner.next_part(part_samples), planner)).await.map_err(failed)?;
        let Some(batches) = planned? else { return Ok(()) };
        part_samples = later_samples;

        let epoch = batches.start.state.epoch();
        let batch_size = batches.indices.len().div_ceil(batches.ends.len());
        let place =
            OrderPlace { name: name.clone(), epoch, workers: 1, batch_size, continues: announced_epoch == Some(epoch) };
        match data.announce_samples(place, batches.indices.clone()).await {
            Ok(_) => announced_epoch = Some(epoch),
            Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::TooLarge) => return Err(error),
            // Either the cause is over by their turn, or their batches report it.
            Err(error) => tracing::warn!("{} samples are not prefetched: {error}", batches.indices.len()),
        }
        if sender.send(Ok(Some(AnnouncedPart { name: name.clone(), batches }))).await.is_err() {
            return Ok(());
        }
    }
}

impl Stream for Batches {
    type Item = Result<Batch>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Batch>>> {
        let next = std::task::ready!(self.stream.poll_next_unpin(context));
        self.remaining = if next.is_some() { self.remaining.map(|left| left.saturating_sub(1)) } else { Some(0) };
        if self.remaining == Some(0) {
            self.has_ended.store(true, Ordering::Relaxed);
        }
        Poll::Ready(next)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (0, self.remaining)
    }
}

impl fmt::Debug for Batches {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Batches").finish_non_exhaustive()
    }
}

impl Batch {
    /// The position behind this batch, for [`Sampler::resume`](super::Sampler::resume).
    pub fn state(&self) -> SamplerState {
        self.state.clone()
    }

    /// With [`BatchOptions::keep_failures`]: the samples that it lacks.
    pub fn failures(&self) -> &[SampleFailure] {
        &self.failures
    }

    /// Its epoch.
    pub fn epoch(&self) -> u64 {
        self.state.epoch()
    }

    /// Whether it is the last batch of its epoch on this rank.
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
