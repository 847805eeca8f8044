//! [`Watcher`]: the task that asks metadata for changes. Its requests renew the client's lease and keep its locks.
//!
//! Each request confirms the previous answer, and changes of other clients wait for the confirmation of a client with a
//! lease. So the watcher sends nothing until it is needed, and asks for no lease for locks alone. It stops while
//! the client is idle. A reader without a lease [catches up](Watcher::catch_up) instead of waiting for it.

use super::locks::LockTable;
use crate::error::{ErrorKind, Result};
use crate::gather::Batcher;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::{ChangedObject, LeaseRequest, MetaSession, WatchAnswer};
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::settings::{LEASE, WATCH_WAIT};
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// Pauses between attempts while metadata does not answer.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Answers come five times a second. A longer gap means that the process was stopped, or its runtime blocked.
const STALL_MIN: Duration = Duration::from_millis(500);

/// Time without a lease after a stall that may have delayed other clients. The leader limits the delays of all clients
/// together, so one that stalls again and again would cost the mounts their leases.
const STALL_PAUSE: Duration = Duration::from_secs(10);

/// After this time, the last lease of a client has ended, or a client that asks for one has been refused.
const LEASE_SETTLED: Duration = LEASE.saturating_mul(2);

/// Time between two watches of a client that gets no lease, while its readers catch up by themselves.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// Changes for a subscriber. Dropping the sender confirms them.
type UnconfirmedChanges = (WatchAnswer, mpsc::Sender<!>);

#[derive(Debug)]
pub(super) struct Watcher {
    pub session: MetaSession,
    pub locks: Arc<LockTable>,

    demand: Mutex<WatchDemand>,
    /// Wakes the idle task.
    is_needed: Arc<Notify>,
    /// Whether the task runs and has got an answer. The session remembers nothing before that.
    is_answered: watch::Sender<bool>,
    /// Whether the last answer granted a lease.
    has_lease: AtomicBool,
    catch_ups: Batcher<(), bool>,
    /// A job may set its limit later, above the deadline of `catch_ups`.
    retry_timeout: RetryTimeout,
    /// When a reader last began or finished to catch up.
    caught_up: Mutex<Option<Instant>>,
}

/// The reasons to watch, besides locks.
#[derive(Debug, Default)]
struct WatchDemand {
    caches_metadata: bool,
    subscribers: Vec<Subscriber>,
    /// End of the [`STALL_PAUSE`].
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct Subscriber {
    changes: mpsc::Sender<UnconfirmedChanges>,
    is_new: bool,
}

/// The changes of the namespace, for a cache above the client, such as that of the kernel.
#[derive(Debug)]
pub struct ChangeSubscription {
    watcher: Arc<Watcher>,
    changes: mpsc::Receiver<UnconfirmedChanges>,
    unconfirmed: Option<mpsc::Sender<!>>,
}

impl ChangeSubscription {
    /// Confirms the previous changes, and waits for more. The first answer says that everything may have changed.
    ///
    /// The client that made a change waits for the confirmation, for at most a [`LEASE`]. Call this continually:
    /// without confirmations, this client loses its lease and its locks.
    pub async fn next(&mut self) -> WatchAnswer {
        self.unconfirmed = None;
        // The watcher holds the sender.
        let Some((changes, unconfirmed)) = self.changes.recv().await else { return std::future::pending().await };
        self.unconfirmed = Some(unconfirmed);
        changes
    }

    /// Keeps the lease also while the client sends no queries, because the subscriber answers them from its cache.
    pub fn keep_lease(&self) {
        self.watcher.session.keep_lease();
    }
}

impl Watcher {
    /// Starts the task. When the guard is dropped, the task returns its lease and ends.
    pub fn start(session: MetaSession, deadline: Duration, retry_timeout: RetryTimeout) -> (Arc<Watcher>, DropGuard) {
        let (is_needed, is_dropped) = (Arc::<Notify>::default(), CancellationToken::new());
        let locks = LockTable::new(session.clone(), is_needed.clone());
        let shared = (session.clone(), locks.clone());
        let catch_ups = Batcher::new(deadline, move |readers: Vec<()>| {
            let (session, locks) = shared.clone();
            async move {
                let notify = |changes: &WatchAnswer| {
                    notify_locks(&session, &locks, changes);
                };
                vec![session.catch_up(&notify).await; readers.len()]
            }
        });
        let (demand, is_answered, has_lease, caught_up) = Default::default();
        let watcher = Arc::new(Watcher {
            session,
            locks,
            demand,
            is_needed,
            is_answered,
            has_lease,
            catch_ups,
            retry_timeout,
            caught_up,
        });
        let (task, guard) = (watcher.clone(), is_dropped.clone().drop_guard());
        tokio::spawn(async move {
            is_dropped.run_until_cancelled(task.run()).await;
            if task.has_lease() {
                task.session.leave().await;
            }
        });
        (watcher, guard)
    }

    pub fn has_lease(&self) -> bool {
        self.has_lease.load(Relaxed)
    }

    pub async fn cache_metadata(&self) {
        let was_idle = !self.session.idle_time().is_zero();
        self.session.note_use();
        let was_caching = std::mem::replace(&mut self.demand.lock().caches_metadata, true);
        self.is_needed.notify_one();
        if (was_idle || !was_caching) && self.wants_lease().is_some() {
            // Without an answer, the next queries are sent and not remembered.
            let _ = timeout(LEASE, self.is_answered.subscribe().wait_for(|is_answered| *is_answered)).await;
        }
    }

    /// Returns whether the session and its observers know all changes that were acknowledged before the call. Without a
    /// lease, that takes a request, which all waiting callers share. It waits during an outage.
    pub async fn catch_up(&self) -> Result<bool> {
        if self.session.may_recall() {
            return Ok(true);
        }
        if self.session.has_queued_changes() || (self.session.seen().is_none() && !self.demand.lock().caches_metadata) {
            return Ok(false);
        }
        let recalls = async {
            while !self.session.may_recall() {
                sleep(WATCH_WAIT).await;
            }
        };
        let asked = self.retry_timeout.repeat(WaitCause::Metadata, || self.catch_ups.ask(()));
        *self.caught_up.lock() = Some(Instant::now());
        tokio::select! {
            biased;
            is_current = waiting_for(WaitCause::Metadata, asked) => {
                *self.caught_up.lock() = matches!(is_current, Ok(true)).then(Instant::now);
                is_current
            }
            () = recalls => Ok(true),
        }
    }

    pub fn subscribe(self: &Arc<Self>) -> ChangeSubscription {
        let (sender, changes) = mpsc::channel(1);
        self.demand.lock().subscribers.push(Subscriber { changes: sender, is_new: true });
        self.is_needed.notify_one();
        ChangeSubscription { watcher: self.clone(), changes, unconfirmed: None }
    }

    pub async fn leave(&self) {
        self.demand.lock().caches_metadata = false;
        self.locks.end();
        self.has_lease.store(false, Relaxed);
        self.session.leave().await;
    }

    /// Whether the next request asks for a lease. `None` if no request is needed.
    fn wants_lease(&self) -> Option<bool> {
        let mut demand = self.demand.lock();
        demand.subscribers.retain(|subscriber| !subscriber.changes.is_closed());
        if !demand.subscribers.is_empty() {
            return Some(true);
        }
        let is_paused = demand.paused_until.is_some_and(|until| Instant::now() < until);
        // An idle client confirms changes until its last lease has ended.
        let idle_time = self.session.idle_time();
        let follows = demand.caches_metadata && (idle_time < LEASE_SETTLED || self.session.has_delegation());
        let is_needed = (follows || self.locks.is_used()) && !self.session.program_watches();
        is_needed.then_some(demand.caches_metadata && idle_time.is_zero() && !is_paused)
    }

    /// Whether readers bring in the changes, and nobody else needs them sooner.
    fn readers_catch_up(&self) -> bool {
        self.caught_up.lock().is_some_and(|at| at.elapsed() < LEASE)
            && self.demand.lock().subscribers.is_empty()
            && !self.locks.is_used()
            && !self.session.has_delegation()
    }

    async fn run(&self) {
        let (mut seen, mut answered, mut had_stalled) = (None, Instant::now(), false);
        let (resumed, mut unleased_since) = (self.session.resumed(), None);
        loop {
            let Some(changes) = self.next_answer(seen).await else {
                self.has_lease.store(false, Relaxed);
                self.is_answered.send_replace(false);
                unleased_since = None;
                tokio::select! {
                    biased;
                    () = self.is_needed.notified() => {}
                    () = resumed.notified() => {}
                    // The program may stop watching.
                    () = sleep(LEASE), if self.session.program_watches() => {}
                }
                continue;
            };
            let had_lease = self.has_lease.swap(!changes.lease.is_zero(), Relaxed);
            let has_stalled = had_lease && answered.elapsed() > STALL_MIN;
            // The first answer after a stall may have been sent before the changes that it delayed.
            if notify_locks(&self.session, &self.locks, &changes) && (has_stalled || had_stalled) {
                self.demand.lock().paused_until = Some(Instant::now() + STALL_PAUSE);
            }
            (seen, answered, had_stalled) = (Some(changes.upto), Instant::now(), has_stalled);
            unleased_since = changes.lease.is_zero().then(|| unleased_since.unwrap_or(answered));
            self.is_answered.send_replace(true);
            self.publish(changes).await;
            if unleased_since.is_some_and(|since: Instant| since.elapsed() >= LEASE_SETTLED) {
                while answered.elapsed() < REFUSED_PAUSE && self.readers_catch_up() {
                    sleep(WATCH_WAIT).await;
                }
            }
        }
    }

    /// Confirms the last answer, which ended at `seen`, and waits for an answer as long as one is needed.
    async fn next_answer(&self, seen: Option<u64>) -> Option<WatchAnswer> {
        let (mut is_denied, mut pauses) = (false, Backoff::new(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX));
        // Only an answer ends an outage, during which the session answers for snapshots from memory.
        while let Some(wants_lease) = self.wants_lease().or_else(|| self.session.outage().and(seen).map(|_| false)) {
            let wish = if wants_lease { LeaseRequest::Lease } else { LeaseRequest::Nothing };
            // Readers may have caught up with further changes, which subscribers have not got.
            let has_subscribers = !self.demand.lock().subscribers.is_empty();
            let from = if has_subscribers { seen.min(self.session.seen()) } else { self.session.seen() };
            match self.session.watch_in_background(from, wish).await {
                Ok(changes) => {
                    if is_denied {
                        tracing::warn!("the client has access to the cluster again");
                    }
                    return Some(changes);
                }
                Err(error) if error.kind() == ErrorKind::PermissionDenied && !is_denied => {
                    is_denied = true;
                    tracing::warn!("no access to the cluster until `torchfs connect TOKEN` has renewed it: {error}");
                }
                Err(error) => tracing::debug!("cannot receive changes of other clients yet: {error}"),
            }
            sleep(pauses.next_pause()).await;
        }
        None
    }

    /// Passes changes to the subscribers, and waits until all have confirmed them.
    async fn publish(&self, changes: WatchAnswer) {
        let (unconfirmed, mut confirmed) = mpsc::channel(1);
        for Subscriber { changes: subscriber, is_new } in &mut self.demand.lock().subscribers {
            let changed = if std::mem::take(is_new) { None } else { changes.changed.clone() };
            if changed.as_ref().is_none_or(|changed| !changed.is_empty()) {
                // The channel has room, because the previous changes are confirmed. It fails if the subscriber is gone.
                let _ = subscriber.try_send((WatchAnswer { changed, ..changes }, unconfirmed.clone()));
            }
        }
        drop(unconfirmed);
        confirmed.recv().await;
    }
}

/// Repeats waiting requests for locks on files that other clients have changed. Returns whether other clients may
/// have changed anything.
fn notify_locks(session: &MetaSession, locks: &LockTable, changes: &WatchAnswer) -> bool {
    let Some(changed) = &changes.changed else {
        locks.notify_all();
        return true;
    };
    let others = changed.iter().filter(|changed| changed.by.client != session.client());
    for change in others.clone().flat_map(|changed| &changed.what) {
        if let ChangedObject::Inode(ino) = change {
            locks.notify(*ino);
        }
    }
    others.count() > 0
}
