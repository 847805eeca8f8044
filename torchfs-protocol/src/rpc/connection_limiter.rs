//! [`ConnectionLimiter`]: bounds the connections of one server and the bytes that arrive on all of them.
//!
//! - When all slots are taken, a new connection replaces the one that has been idle the longest. With tokens that have
//!   a scope, that is decided after its handshake, and at the cost of those that have more connections.
//! - Bytes of a large frame count against a limit as they arrive. At the limit, one large frame at a time is still
//!   received, so each frame completes. Peers that stall others by sending nothing for [`SILENCE`] are disconnected.
//!
//! Below the limits, a frame costs a few atomic operations and no lock.

use super::limits::ServerLimits;
use crate::metrics::SERVER_CONNECTIONS;
use crate::share::ShareOwner;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// A peer that holds bytes and sends nothing for this long is disconnected if others wait. TCP repeats a lost packet
/// much sooner.
const SILENCE: Duration = Duration::from_secs(2);

/// Fewer bytes than this are no progress. Otherwise one byte per second would keep a peer connected.
const PROGRESS_BYTES_MIN: usize = 16 * 1024;

/// Time between two checks for stalled peers.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of connections beyond the limit that are in their handshake.
const CANDIDATES_MAX: usize = 64;

/// The connections of one server.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    limits: ServerLimits,
    begin: Instant,
    arriving_bytes: AtomicUsize,
    limit_reached: Notify,
    table: Mutex<ConnectionTable>,
}

#[derive(Debug, Default)]
struct ConnectionTable {
    next: u64,
    connections: BTreeMap<u64, Arc<ConnectionActivity>>,
    /// Those of the connections that have no slot yet, because their owner is unknown.
    candidates: BTreeSet<u64>,
    /// The owners of the connections of clients, after their handshake.
    owners: BTreeMap<u64, ShareOwner>,
    /// The connection that may receive beyond the limit.
    exempt: Option<u64>,
    waiting: VecDeque<(u64, Waker)>,
}

/// The state of one connection that all connections can see.
#[derive(Debug, Default)]
struct ConnectionActivity {
    disconnect: CancellationToken,
    requests: AtomicUsize,
    /// Received bytes of the current large frame.
    arrived_bytes: AtomicUsize,
    is_waiting: AtomicBool,
    /// Other nodes of the cluster keep their connections.
    is_of_node: AtomicBool,
    /// Time of the last progress, in milliseconds since the limiter was created.
    progress_ms: AtomicU64,
}

/// The slot of one connection. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    number: u64,
    activity: Arc<ConnectionActivity>,
    limiter: Arc<ConnectionLimiter>,
    uncounted_bytes: usize,
    is_exempt: bool,
}

impl ConnectionLimiter {
    pub(super) fn new(limits: ServerLimits) -> Arc<Self> {
        let (arriving_bytes, limit_reached, table) = Default::default();
        Arc::new(ConnectionLimiter { limits, begin: Instant::now(), arriving_bytes, limit_reached, table })
    }

    /// Returns a slot for a new connection, which ends with `stop` at the latest. Returns `None` if all slots are taken
    /// by busy connections.
    pub(super) fn acquire(self: &Arc<Self>, stop: &CancellationToken) -> Option<ConnectionSlot> {
        let mut table = self.table.lock();
        let number = table.next;
        table.next += 1;
        if table.slots() >= self.limits.connections {
            if table.candidates.len() < CANDIDATES_MAX && table.owners.values().any(Option::is_some) {
                table.candidates.insert(number);
            } else {
                let idle = table.longest_idle(|_| true)?;
                table.disconnect(idle);
            }
        }
        let (disconnect, progress_ms) = (stop.child_token(), AtomicU64::new(self.now_ms()));
        let activity = Arc::new(ConnectionActivity { disconnect, progress_ms, ..ConnectionActivity::default() });
        table.connections.insert(number, activity.clone());
        SERVER_CONNECTIONS.increment(1);
        Some(ConnectionSlot { number, activity, limiter: Arc::clone(self), uncounted_bytes: 0, is_exempt: false })
    }

    /// Disconnects peers that stall others. Runs until it is dropped.
    pub(super) async fn disconnect_stalled(&self) {
        loop {
            self.limit_reached.notified().await;
            while self.check_stalled() {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Disconnects stalled peers while others wait. Returns whether any connection waits.
    fn check_stalled(&self) -> bool {
        let mut table = self.table.lock();
        if table.waiting.is_empty() {
            return false;
        }
        let silent_ms = self.now_ms().saturating_sub(SILENCE.as_millis() as u64);
        let mut silent: Vec<(u64, u64, usize)> = Vec::new();
        for (number, activity) in &table.connections {
            let (note_progress, bytes) =
                (activity.progress_ms.load(Ordering::Relaxed), activity.arrived_bytes.load(Ordering::Relaxed));
            if bytes > 0 && note_progress < silent_ms && !activity.is_waiting.load(Ordering::Relaxed) {
                silent.push((note_progress, *number, bytes));
            }
        }
        silent.sort_unstable();
        let enough = self.limits.arriving_bytes / 4 * 3;
        let mut arriving = self.arriving_bytes.load(Ordering::SeqCst);
        for (_, number, bytes) in silent {
            if arriving < enough {
                break;
            }
            arriving = arriving.saturating_sub(bytes);
            table.disconnect(number);
        }
        true
    }

    fn is_at_limit(&self) -> bool {
        self.arriving_bytes.load(Ordering::SeqCst) >= self.limits.arriving_bytes
    }

    fn now_ms(&self) -> u64 {
        self.begin.elapsed().as_millis() as u64
    }
}

impl ConnectionTable {
    fn slots(&self) -> usize {
        self.connections.len() - self.candidates.len()
    }

    fn remove(&mut self, number: u64) -> Option<Arc<ConnectionActivity>> {
        self.candidates.remove(&number);
        self.owners.remove(&number);
        self.connections.remove(&number)
    }

    fn disconnect(&mut self, number: u64) {
        if let Some(activity) = self.remove(number) {
            activity.disconnect.cancel();
        }
    }

    fn longest_idle(&self, may_end: impl Fn(u64) -> bool) -> Option<u64> {
        let with_slot = self.connections.iter().filter(|(number, _)| !self.candidates.contains(number));
        let idle = with_slot.filter(|(number, activity)| activity.is_idle() && may_end(**number));
        idle.min_by_key(|(_, activity)| activity.progress_ms.load(Ordering::Relaxed)).map(|(number, _)| *number)
    }

    /// The connection that is evicted for one of this client, or of a node: an idle one, unless its owner has fewer. Else the
    /// newest one of the owner that has most, if it then still has as many.
    fn replaced_by(&self, client: Option<ShareOwner>) -> Option<u64> {
        let mut counts: BTreeMap<ShareOwner, usize> = BTreeMap::new();
        self.owners.values().for_each(|owner| *counts.entry(*owner).or_default() += 1);
        let own = client.and_then(|owner| counts.get(&owner).copied()).unwrap_or(0);
        let idle = self.longest_idle(|number| self.owners.get(&number).is_none_or(|owner| counts[owner] >= own));
        let largest = self.owners.iter().max_by_key(|(_, owner)| counts[*owner]);
        idle.or(largest.filter(|(_, owner)| counts[*owner] > own + 1).map(|(number, _)| *number))
    }

    /// Wakes waiting connections: all below the limit; at the limit one, if none is exempt.
    fn wake(&mut self, is_at_limit: bool) {
        let count = match () {
            () if !is_at_limit => self.waiting.len(),
            () if self.exempt.is_none() => 1,
            () => 0,
        };
        self.waiting.drain(..count.min(self.waiting.len())).for_each(|(_, waker)| waker.wake());
    }
}

impl ConnectionActivity {
    fn is_idle(&self) -> bool {
        !self.is_of_node.load(Ordering::Relaxed)
            && self.requests.load(Ordering::Relaxed) == 0
            && self.arrived_bytes.load(Ordering::Relaxed) == 0
    }
}

impl ConnectionSlot {
    /// Cancelled when the connection has to end.
    pub(super) fn disconnect_token(&self) -> CancellationToken {
        self.activity.disconnect.clone()
    }

    /// Marks the connection as one of another node. No client replaces it. Returns whether it may stay.
    pub(super) fn belongs_to_node(&self) -> bool {
        self.activity.is_of_node.store(true, Ordering::Relaxed);
        self.settle(None)
    }

    /// Marks the connection as one of a client. Returns whether it may stay.
    pub(super) fn belongs_to_client(&self, owner: ShareOwner) -> bool {
        self.settle(Some(owner))
    }

    fn settle(&self, client: Option<ShareOwner>) -> bool {
        let mut table = self.limiter.table.lock();
        if table.candidates.contains(&self.number) && table.slots() >= self.limiter.limits.connections {
            let Some(replaced) = table.replaced_by(client) else { return false };
            table.disconnect(replaced);
        }
        table.candidates.remove(&self.number);
        if let Some(owner) = client.filter(|_| table.connections.contains_key(&self.number)) {
            table.owners.insert(self.number, owner);
        }
        true
    }

    /// Reports how many requests the connection has in flight.
    pub(super) fn reporter(&self) -> ActivityReporter {
        ActivityReporter { activity: self.activity.clone(), limiter: self.limiter.clone() }
    }

    /// Waits until the connection may read bytes of a large frame.
    pub(super) fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.limiter.is_at_limit() && !self.is_exempt {
            let limiter = Arc::clone(&self.limiter);
            let mut table = limiter.table.lock();
            table.waiting.retain(|(number, _)| *number != self.number);
            if table.exempt.is_none() {
                table.exempt = Some(self.number);
                self.is_exempt = true;
            } else if limiter.is_at_limit() {
                self.activity.is_waiting.store(true, Ordering::Relaxed);
                table.waiting.push_back((self.number, cx.waker().clone()));
                limiter.limit_reached.notify_one();
                return Poll::Pending;
            }
        }
        if self.activity.is_waiting.swap(false, Ordering::Relaxed)
            || self.activity.arrived_bytes.load(Ordering::Relaxed) == 0
        {
            self.note_progress();
        }
        Poll::Ready(())
    }

    /// Counts received bytes of a large frame.
    pub(super) fn arrived(&mut self, bytes: usize) {
        self.activity.arrived_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.limiter.arriving_bytes.fetch_add(bytes, Ordering::SeqCst);
        self.uncounted_bytes += bytes;
        if self.uncounted_bytes >= PROGRESS_BYTES_MIN {
            self.uncounted_bytes = 0;
            self.note_progress();
        }
    }

    /// Releases the bytes of a frame that is complete or was abandoned.
    pub(super) fn release(&mut self) {
        let bytes = self.activity.arrived_bytes.swap(0, Ordering::Relaxed);
        let before = self.limiter.arriving_bytes.fetch_sub(bytes, Ordering::SeqCst);
        if before >= self.limiter.limits.arriving_bytes || self.is_exempt {
            let mut table = self.limiter.table.lock();
            if std::mem::take(&mut self.is_exempt) {
                table.exempt = None;
            }
            let is_at_limit = self.limiter.is_at_limit();
            table.wake(is_at_limit);
        }
    }

    fn note_progress(&self) {
        self.activity.progress_ms.store(self.limiter.now_ms(), Ordering::Relaxed);
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        SERVER_CONNECTIONS.decrement(1);
        self.release();
        let mut table = self.limiter.table.lock();
        table.remove(self.number);
        table.waiting.retain(|(number, _)| *number != self.number);
        // This connection may have been woken without using its turn.
        let is_at_limit = self.limiter.is_at_limit();
        table.wake(is_at_limit);
    }
}

/// Reports how busy a connection is.
#[derive(Debug)]
pub(super) struct ActivityReporter {
    activity: Arc<ConnectionActivity>,
    limiter: Arc<ConnectionLimiter>,
}

impl ActivityReporter {
    /// Sets the number of requests in flight.
    pub(super) fn requests(&self, count: usize) {
        self.activity.requests.store(count, Ordering::Relaxed);
        self.activity.progress_ms.store(self.limiter.now_ms(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::TokenId;
    use futures::task::noop_waker;

    fn limiter(connections: usize, arriving_bytes: usize) -> (Arc<ConnectionLimiter>, CancellationToken) {
        (
            ConnectionLimiter::new(ServerLimits { connections, arriving_bytes, ..ServerLimits::default() }),
            CancellationToken::new(),
        )
    }

    fn may_read(slot: &mut ConnectionSlot) -> bool {
        slot.poll_room(&mut Context::from_waker(&noop_waker())).is_ready()
    }

    async fn pass(limiter: &ConnectionLimiter, time: Duration) {
        tokio::time::advance(time).await;
        limiter.check_stalled();
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_replaces_the_one_idle_the_longest() {
        let (limiter, stop) = limiter(3, 100);
        let take = async || {
            tokio::time::advance(Duration::from_millis(10)).await;
            limiter.acquire(&stop)
        };
        let (busy, idle, recent) = (take().await.expect("1"), take().await.expect("2"), take().await.expect("3"));
        busy.reporter().requests(1);
        let _fourth = take().await.expect("4");
        assert!(
            idle.disconnect_token().is_cancelled()
                && !busy.disconnect_token().is_cancelled()
                && !recent.disconnect_token().is_cancelled()
        );
        recent.reporter().requests(1);
        let fifth = take().await.expect("5");
        fifth.reporter().requests(1);
        assert!(take().await.is_none(), "all are busy");
        busy.reporter().requests(0);
        assert!(take().await.is_some());
        assert!(busy.disconnect_token().is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn at_the_limit_one_frame_is_received_at_a_time() {
        let (limiter, stop) = limiter(9, 100);
        let mut all: Vec<ConnectionSlot> = (0..3).map(|_| limiter.acquire(&stop).expect("room")).collect();
        for slot in &mut all {
            assert!(may_read(slot));
            slot.arrived(40);
        }
        assert_eq!(limiter.arriving_bytes.load(Ordering::SeqCst), 120);
        assert!(may_read(&mut all[1]) && !may_read(&mut all[0]) && !may_read(&mut all[2]));
        all[1].arrived(500);
        assert!(may_read(&mut all[1]), "it came first");
        all[1].release();
        assert!(may_read(&mut all[0]) && may_read(&mut all[2]), "there is room again");
        drop(all);
        assert_eq!(limiter.arriving_bytes.load(Ordering::SeqCst), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_peer_that_stalls_others_is_disconnected() {
        let (limiter, stop) = limiter(9, 100_000);
        let mut silent = limiter.acquire(&stop).expect("room");
        let mut slow = limiter.acquire(&stop).expect("room");
        let mut waiting = limiter.acquire(&stop).expect("room");
        let idle = limiter.acquire(&stop).expect("room");
        assert!(may_read(&mut silent) && may_read(&mut slow));
        silent.arrived(60_000);
        slow.arrived(40_000);
        pass(&limiter, 2 * SILENCE).await;
        assert!(!silent.disconnect_token().is_cancelled(), "nobody waits");
        assert!(may_read(&mut slow), "the first");
        slow.arrived(PROGRESS_BYTES_MIN);
        assert!(!may_read(&mut waiting));
        pass(&limiter, SILENCE / 2).await;
        assert!(silent.disconnect_token().is_cancelled());
        assert!(
            !slow.disconnect_token().is_cancelled()
                && !waiting.disconnect_token().is_cancelled()
                && !idle.disconnect_token().is_cancelled()
        );
        drop(silent);
        assert!(may_read(&mut waiting));
    }

    #[test]
    fn clients_do_not_replace_the_connections_of_nodes() {
        let (limiter, stop) = limiter(1, 100);
        let node = limiter.acquire(&stop).expect("room");
        assert!(node.belongs_to_node());
        assert!(limiter.acquire(&stop).is_none() && !node.disconnect_token().is_cancelled());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_exempt_connection_is_disconnected_too() {
        let (limiter, stop) = limiter(9, 100_000);
        let mut exempt = limiter.acquire(&stop).expect("room");
        let mut other = limiter.acquire(&stop).expect("room");
        assert!(may_read(&mut exempt));
        exempt.arrived(100_000);
        assert!(may_read(&mut exempt) && !may_read(&mut other));
        for _ in 0..10 {
            // Single bytes now and then are no progress.
            exempt.arrived(1);
            pass(&limiter, SILENCE / 4).await;
        }
        assert!(exempt.disconnect_token().is_cancelled());
        drop(exempt);
        assert!(may_read(&mut other));
    }

    #[test]
    fn a_token_with_all_connections_gives_way_to_other_tokens_and_to_nodes() {
        let (limiter, stop) = limiter(5, 100);
        let connect = |token| limiter.acquire(&stop).filter(|slot| slot.belongs_to_client(Some(TokenId(token))));
        let take_all = |token| {
            let busy = std::iter::from_fn(|| connect(token)).inspect(|slot| slot.reporter().requests(1));
            busy.take(9).collect::<Vec<_>>()
        };
        let open = |all: &[ConnectionSlot]| all.iter().filter(|slot| !slot.disconnect_token().is_cancelled()).count();
        let first = take_all(1);
        assert_eq!(open(&first), 5);
        let second = take_all(2);
        assert_eq!((open(&first), open(&second)), (3, 2));
        second[0].reporter().requests(0);
        assert!(connect(1).is_none(), "an idle connection of a token with fewer stays");
        second[0].reporter().requests(1);
        let node = limiter.acquire(&stop).expect("may shake hands");
        assert!(node.belongs_to_node());
        assert_eq!((open(&first), open(&second)), (2, 2));
    }
}
