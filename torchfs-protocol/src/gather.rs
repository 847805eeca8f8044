//! [`Batcher`]: group commit. Batches concurrent requests: calls that arrive while one is in flight are sent together.
//!
//! A single request is served at once and alone. Requests wait only while others are in flight, so the latency of a
//! single writer does not change. Many writers share round trips and disk writes.
//!
//! A separate task serves the batches. A caller may be dropped or not polled for a while, and other callers must not
//! wait for it.

use crate::error::{Error, ErrorKind, Result};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of items in a batch.
pub const GROUP_MAX: usize = 64;

/// Serves a batch: returns one answer per item, in the same order.
type ServeGroup<I, O> = dyn Fn(Vec<I>) -> BoxFuture<'static, Vec<Result<O>>> + Send + Sync;

/// Serves requests in batches.
pub struct Batcher<I, O> {
    shared: Arc<BatcherState<I, O>>,
    deadline: Duration,
    /// Aborted when this is dropped.
    workers: Mutex<JoinSet<()>>,
}

struct BatcherState<I, O> {
    queue: Mutex<BatchQueue<I, O>>,
    serve: Box<ServeGroup<I, O>>,
}

struct BatchQueue<I, O> {
    is_busy: bool,
    waiting: VecDeque<PendingItem<I, O>>,
}

/// An item and the channel for its answer.
type PendingItem<I, O> = (I, oneshot::Sender<Result<O>>);

/// Marks the queue as idle when the worker ends, also when it is aborted or panics.
struct WorkerGuard<'a, I, O>(&'a BatcherState<I, O>);

impl<I, O> Drop for WorkerGuard<'_, I, O> {
    fn drop(&mut self) {
        self.0.queue.lock().is_busy = false;
    }
}

impl<I, O> fmt::Debug for Batcher<I, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Batcher").finish_non_exhaustive()
    }
}

impl<I: Send + 'static, O: Send + 'static> Batcher<I, O> {
    /// Serves batches with `serve`, one after the other. No caller waits longer than `deadline`.
    pub fn new<F>(deadline: Duration, serve: impl Fn(Vec<I>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Vec<Result<O>>> + Send + 'static,
    {
        let queue = Mutex::new(BatchQueue { is_busy: false, waiting: VecDeque::new() });
        let serve: Box<ServeGroup<I, O>> = Box::new(move |group| Box::pin(serve(group)));
        Batcher { shared: Arc::new(BatcherState { queue, serve }), deadline, workers: Mutex::default() }
    }

    /// Serves an item, alone or in a batch. Dropping this future cancels an item that still
    /// waits in the queue; otherwise the item is served all the same.
    /// Fails with `Timeout` if no response arrives in time: the outcome is then unknown. Fails with `Cancelled` if the
    /// runtime shuts down.
    pub async fn ask(&self, item: I) -> Result<O> {
        let (sender, answer) = oneshot::channel();
        self.enqueue((item, sender));
        match timeout(self.deadline, answer).await {
            Ok(answer) => answer.unwrap_or_else(|_| {
                Err(Error::new(ErrorKind::Cancelled, "the request was cancelled before it was complete"))
            }),
            Err(_) => {
                let message = format!("no response within {} s; repeat the request later", self.deadline.as_secs());
                Err(Error::new(ErrorKind::Timeout, message))
            }
        }
    }

    fn enqueue(&self, asked: PendingItem<I, O>) {
        let mut queue = self.shared.queue.lock();
        queue.waiting.push_back(asked);
        if std::mem::replace(&mut queue.is_busy, true) {
            return;
        }
        drop(queue);
        let mut workers = self.workers.lock();
        while workers.try_join_next().is_some() {}
        workers.spawn(work(self.shared.clone()));
    }
}

/// Serves batches until the queue is empty.
async fn work<I: Send + 'static, O: Send + 'static>(shared: Arc<BatcherState<I, O>>) {
    let working = WorkerGuard(&shared);
    loop {
        let (items, senders): (Vec<I>, Vec<_>) = {
            let mut queue = shared.queue.lock();
            // An item whose caller has given up must not be served late.
            queue.waiting.retain(|(_, sender)| !sender.is_closed());
            if queue.waiting.is_empty() {
                // Set before the lock is released, so that the next caller starts a new worker.
                queue.is_busy = false;
                std::mem::forget(working);
                return;
            }
            let count = queue.waiting.len().min(GROUP_MAX);
            queue.waiting.drain(..count).unzip()
        };
        for (sender, answer) in senders.into_iter().zip((shared.serve)(items).await) {
            // The caller may have given up.
            sender.send(answer).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::Semaphore;

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// The batches that were served.
    type Groups = Arc<Mutex<Vec<Vec<u64>>>>;

    /// Answers twice the item after a permit, and records the batches.
    fn doubling() -> (Arc<Batcher<u64, u64>>, Arc<Semaphore>, Groups) {
        let (gate, groups) = (Arc::new(Semaphore::new(0)), Groups::default());
        let (to_pass, seen) = (gate.clone(), groups.clone());
        let gather = Batcher::new(2 * TIMEOUT, move |group: Vec<u64>| {
            let gate = to_pass.clone();
            seen.lock().push(group.clone());
            async move {
                gate.acquire().await.expect("open").forget();
                let answer = |item| if item == 13 { Err(Error::new(ErrorKind::NotFound, "13")) } else { Ok(2 * item) };
                group.into_iter().map(answer).collect()
            }
        });
        (Arc::new(gather), gate, groups)
    }

    #[tokio::test]
    async fn requests_during_a_batch_form_the_next_batch_and_each_gets_its_answer() {
        let (gather, gate, groups) = doubling();
        let mut asked = Vec::new();
        for item in [1, 11, 12, 13] {
            let gather = gather.clone();
            asked.push(tokio::spawn(async move { gather.ask(item).await }));
            tokio::task::yield_now().await;
            tokio::task::yield_now().await;
        }
        gate.add_permits(2);
        let mut answers = Vec::new();
        for task in asked {
            let answer = timeout(TIMEOUT, task).await.expect("in time").expect("no panic");
            answers.push(answer.map_err(|error| error.kind()));
        }
        assert_eq!(answers, [Ok(2), Ok(22), Ok(24), Err(ErrorKind::NotFound)]);
        assert_eq!(*groups.lock(), [vec![1], vec![11, 12, 13]]);
    }

    #[tokio::test]
    async fn a_cancelled_request_affects_no_other_and_a_single_one_is_served_at_once() {
        let (gather, gate, groups) = doubling();
        assert!(timeout(Duration::from_millis(20), gather.ask(1)).await.is_err(), "the gate is shut");
        gate.add_permits(2);
        assert_eq!(timeout(TIMEOUT, gather.ask(2)).await.expect("in time").expect("is served"), 4);
        assert_eq!(*groups.lock(), [vec![1], vec![2]]);
    }

    #[tokio::test]
    async fn a_batch_that_panics_is_an_error_and_the_next_is_served() {
        let gather = Batcher::new(2 * TIMEOUT, |group: Vec<u64>| async move {
            assert!(!group.contains(&0), "zero");
            group.into_iter().map(Ok).collect::<Vec<Result<u64>>>()
        });
        let failed = timeout(TIMEOUT, gather.ask(0)).await.expect("in time").expect_err("it panicked");
        assert_eq!(failed.kind(), ErrorKind::Cancelled);
        assert_eq!(timeout(TIMEOUT, gather.ask(5)).await.expect("in time").expect("is served"), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn waits_end_at_the_deadline_and_cancelled_requests_are_not_served() {
        let (gather, gate, groups) = doubling();
        let later = async {
            tokio::task::yield_now().await;
            gather.ask(2).await
        };
        let (first, second) = tokio::join!(gather.ask(1), later);
        for answer in [first, second] {
            assert_eq!(answer.expect_err("the gate is shut").kind(), ErrorKind::Timeout);
        }
        gate.add_permits(2);
        assert_eq!(gather.ask(3).await.expect("is served"), 6);
        assert_eq!(*groups.lock(), [vec![1], vec![3]]);
    }

    #[tokio::test]
    async fn no_batch_exceeds_the_maximum() {
        let (gather, gate, groups) = doubling();
        let all = (100..100 + 3 * GROUP_MAX as u64).map(|item| gather.ask(item));
        gate.add_permits(10);
        let answers = timeout(TIMEOUT, futures::future::join_all(all)).await.expect("in time");
        assert!(answers.iter().all(Result::is_ok));
        let groups = groups.lock();
        assert!(groups.iter().all(|group| group.len() <= GROUP_MAX) && groups.len() <= 5, "{groups:?}");
    }
}
