//! [`CoalescedWakes`]: polls a future again when it woke itself while being polled, instead of rescheduling its task.
//!
//! The task of a connection wakes itself with every request: through the response channel and through the deadline
//! queue. tokio reacts with a yield that wakes another worker thread, which steals the task with a cold CPU cache. Two
//! such wakes per request cost as much as copying 1 MiB.
//!
//! A long poll yields nevertheless. An idle worker that sleeps without the runtime's I/O driver is woken only by such a
//! yield. Without the yield, both ends of a busy connection in one process take turns on one worker, at half the rate.

use futures::task::AtomicWaker;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// Consecutive polls after which other tasks get their turn.
const POLLS_MAX: u32 = 8;

/// A poll that takes longer yields. This is about the time to receive a few large payloads.
const LONG: Duration = Duration::from_micros(300);

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// A future whose wakes of itself do not reach the runtime.
#[derive(Debug)]
pub(super) struct CoalescedWakes<F> {
    future: Pin<Box<F>>,
    gate: Arc<WakeGate>,
    waker: Waker,
    /// [`LONG`], except in tests, whose threads may be delayed at any time.
    long: Duration,
}

#[derive(Debug, Default)]
struct WakeGate {
    state: AtomicU8,
    task: AtomicWaker,
}

impl Wake for WakeGate {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let while_polling = self.state.compare_exchange(POLLING, WOKEN, Ordering::AcqRel, Ordering::Acquire);
        if while_polling == Err(IDLE) {
            self.task.wake();
        }
    }
}

impl<F> CoalescedWakes<F> {
    pub(super) fn new(future: F) -> Self {
        let gate = Arc::new(WakeGate::default());
        CoalescedWakes { future: Box::pin(future), waker: Waker::from(Arc::clone(&gate)), gate, long: LONG }
    }
}

impl<F: Future> Future for CoalescedWakes<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.get_mut();
        this.gate.task.register(cx.waker());
        let start = Instant::now();
        for _ in 0..POLLS_MAX {
            this.gate.state.store(POLLING, Ordering::Release);
            let polled = this.future.as_mut().poll(&mut Context::from_waker(&this.waker));
            let was_woken = this.gate.state.swap(IDLE, Ordering::AcqRel) == WOKEN;
            if polled.is_ready() {
                return polled;
            }
            if start.elapsed() >= this.long {
                break;
            }
            if !was_woken {
                return Poll::Pending;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;
    use tokio::sync::mpsc;

    /// Counts the wakes that reach the task.
    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn own_wakes_are_coalesced_and_others_reach_the_task() {
        let (sender, mut receiver) = mpsc::channel(4);
        let own = sender.clone();
        let future = CoalescedWakes::new(async move {
            let mut sum = 0;
            let mut own = Some(own);
            loop {
                let received = std::future::poll_fn(|cx| {
                    let received = receiver.poll_recv(cx);
                    if let (Poll::Pending, Some(own)) = (&received, own.take()) {
                        own.try_send(1).expect("room");
                    }
                    received
                });
                match received.await {
                    Some(number) => sum += number,
                    None => return sum,
                }
            }
        });
        let mut future = std::pin::pin!(CoalescedWakes { long: Duration::MAX, ..future });
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        let cx = &mut Context::from_waker(&waker);
        assert!(future.as_mut().poll(cx).is_pending());
        assert_eq!(count.0.load(Ordering::Relaxed), 0, "its own message was taken without a wake");
        sender.try_send(10).expect("room");
        drop(sender);
        assert!(count.0.load(Ordering::Relaxed) > 0);
        assert_eq!(future.as_mut().poll(cx), Poll::Ready(11));
    }

    #[test]
    fn a_long_poll_yields_once() {
        let mut is_first = true;
        let mut worker = CoalescedWakes::new(std::future::poll_fn(|_| {
            let start = Instant::now();
            while is_first && start.elapsed() < LONG * 2 {}
            is_first = false;
            Poll::<()>::Pending
        }));
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        for _ in 0..2 {
            assert!(Pin::new(&mut worker).poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!(count.0.load(Ordering::Relaxed), 1);
            worker.long = Duration::MAX;
        }
    }

    #[test]
    fn a_future_that_always_wakes_itself_yields() {
        let mut restless = CoalescedWakes::new(std::future::poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        }));
        let count = Arc::new(Count::default());
        let waker = Waker::from(Arc::clone(&count));
        assert!(Pin::new(&mut restless).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(count.0.load(Ordering::Relaxed), 1);
    }
}
