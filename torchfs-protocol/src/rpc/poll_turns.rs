//! [`PollTurns`]: keeps the connections of clients from filling the run queue of a metadata node.
//!
//! The runtime polls tasks in the order in which they were woken. A heartbeat of Raft passes several tasks, and would wait
//! for all busy connections at each. So only a few connections are in the run queue at a time. The others wait here, in
//! their order, and their requests wait in their sockets.

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Turns for each thread of the runtime. With several, no thread waits for the next task to be woken.
const TURNS_PER_THREAD: usize = 4;

/// Bounds the futures that are woken and not polled yet. Clones share the turns.
#[derive(Clone, Debug)]
pub(super) struct PollTurns(Arc<Mutex<TurnQueue>>);

#[derive(Debug)]
struct TurnQueue {
    free: usize,
    /// At most one entry for each future.
    waiting: VecDeque<Arc<TurnWaker>>,
}

/// Wakes the task of one future when that has a turn.
#[derive(Debug)]
struct TurnWaker {
    turns: PollTurns,
    task: AtomicWaker,
    /// Locked after the queue.
    state: Mutex<TurnState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnState {
    Asleep,
    Waiting,
    HasTurn,
    Ended,
}

/// Passes a turn on when it is dropped.
struct TurnGuard<'a>(&'a PollTurns);

/// Gives up the turn of a future that is dropped.
struct EndGuard<'a>(&'a TurnWaker);

impl PollTurns {
    /// The turns for the threads of the current runtime.
    pub(super) fn new() -> Self {
        let free = TURNS_PER_THREAD * tokio::runtime::Handle::current().metrics().num_workers();
        PollTurns(Arc::new(Mutex::new(TurnQueue { free, waiting: VecDeque::new() })))
    }

    /// Polls a future only in its turns. Its task must poll the result whenever it is woken.
    pub(super) async fn run<F: Future>(&self, future: F) -> F::Output {
        let state = Mutex::new(TurnState::Asleep);
        let own = Arc::new(TurnWaker { turns: self.clone(), task: AtomicWaker::new(), state });
        let (waker, _end) = (Waker::from(own.clone()), EndGuard(&own));
        let mut future = pin!(future);
        waker.wake_by_ref();
        poll_fn(|cx| {
            own.task.register(cx.waker());
            match &mut *own.state.lock() {
                state @ TurnState::HasTurn => *state = TurnState::Asleep,
                _ => return Poll::Pending,
            }
            let _turn = TurnGuard(self);
            future.as_mut().poll(&mut Context::from_waker(&waker))
        })
        .await
    }
}

impl Wake for TurnWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let mut queue = self.turns.0.lock();
        let mut state = self.state.lock();
        if *state != TurnState::Asleep {
            return;
        }
        if queue.free == 0 {
            *state = TurnState::Waiting;
            queue.waiting.push_back(self.clone());
            return;
        }
        (queue.free, *state) = (queue.free - 1, TurnState::HasTurn);
        drop((state, queue));
        self.task.wake();
    }
}

impl Drop for TurnGuard<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.0.lock();
        while let Some(next) = queue.waiting.pop_front() {
            let mut state = next.state.lock();
            if *state == TurnState::Waiting {
                *state = TurnState::HasTurn;
                drop((state, queue));
                next.task.wake();
                return;
            }
        }
        queue.free += 1;
    }
}

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        drop(self.0.task.take());
        let state = std::mem::replace(&mut *self.0.state.lock(), TurnState::Ended);
        if state == TurnState::HasTurn {
            drop(TurnGuard(&self.0.turns));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::sync::{Notify, oneshot};
    use tokio::task::{JoinSet, yield_now};

    #[tokio::test]
    async fn another_task_waits_for_few_of_a_crowd_and_dropped_futures_keep_no_turn() {
        let (turns, start, polled) = (PollTurns::new(), Arc::new(Notify::new()), Arc::new(AtomicUsize::new(0)));
        let (mut crowd, mut handles) = (JoinSet::new(), Vec::new());
        for _ in 0..100 {
            let (turns, start, polled) = (turns.clone(), start.clone(), polled.clone());
            let (ready, is_ready) = oneshot::channel();
            let work = async move {
                ready.send(()).expect("is awaited");
                start.notified().await;
                polled.fetch_add(1, Ordering::Relaxed);
            };
            handles.push(crowd.spawn(async move { turns.run(work).await }));
            is_ready.await.expect("begins");
            yield_now().await;
        }
        start.notify_waiters();
        handles.iter().step_by(2).for_each(|handle| handle.abort());
        let seen = polled.clone();
        let before = tokio::spawn(async move { seen.load(Ordering::Relaxed) }).await.expect("runs");
        assert!(before <= TURNS_PER_THREAD, "{before}");
        while crowd.join_next().await.is_some() {}
        assert_eq!((polled.load(Ordering::Relaxed), turns.0.lock().free), (50, TURNS_PER_THREAD));
    }
}
