//! [`FlowControl`]: decides when each request for shards is sent, when it is late, and when it has failed.
//!
//! - Each node has a [window](super::window) and a queue. Requests that a reader waits for leave the queue first.
//! - Small requests that a reader or writer waits for, and hedged reads, do not queue.
//! - An [optional](FlowPosition::optional) request stays in the queue while needed ones keep its node busy, for up to
//!   [`OPTIONAL_WAIT`].
//! - A request is [late](super::latency) by its time at the node, never by its time in the queue. No request is late while
//!   most nodes are as slow. Hedged reads for late ones have a budget.
//! - A node that is always late is bypassed: other shards replace its own, and only one request at a time probes it.
//! - A request fails when its node has made no progress for [`SHARD_DEADLINE`].
//!
//! A queued request must run in a task of its own. A future that its caller stops polling would block the window.

use super::latency::{NodeLatency, WAIT_MIN};
use super::window::{NodeWindow, WindowMark};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout_at};
use torchfs_protocol::serial::SerialMutex;
use torchfs_protocol::settings::{SHARD_BYTES_MAX, SHARD_DEADLINE};
use torchfs_protocol::shard::ShardStores;
use torchfs_protocol::waits::ReadPriority;

/// Requests up to this size are not cut, and do not queue if a reader or writer waits for them.
pub(super) const SMALL_REQUEST_BYTES: u64 = 256 << 10;

/// Prefetches get one of this many turns while readers wait too. A reader may soon wait for them.
const PREFETCH_TURNS: u64 = 4;

/// A node is busy with this many requests: one is on the link while it works on the other.
const BUSY_REQUESTS: usize = 2;

/// An optional request takes its usual turn after this time. The links are then so slow that decoding costs little.
const OPTIONAL_WAIT: Duration = Duration::from_millis(250);

/// Wait for a node that sends nothing, while no response time is known.
const WAIT_UNKNOWN: Duration = Duration::from_millis(250);

/// A node that sends nothing for this long is late, whatever the others do.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// Each this many received bytes allow one byte of hedged reads: 3 %.
const BYTES_PER_HEDGE_BYTE: u64 = 32;

/// The budget for hedged reads of a new client, and the most that a client can save.
const HEDGE_BYTES_FIRST: i64 = 1 << 20;
const HEDGE_BYTES_MAX: i64 = 16 << 20;

/// A node counts as in use for this long after its last request.
const IN_USE: Duration = Duration::from_secs(30);

/// The requests of one client in one direction.
#[derive(Debug)]
pub(super) struct FlowControl {
    stores: Arc<dyn ShardStores>,
    window_bytes_min: u64,
    lateness: Lateness,
    next_number: AtomicU64,
    state: SerialMutex<FlowState>,
}

/// What makes a request late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lateness {
    /// It takes longer than requests usually do.
    Latency,
    /// Its node has sent nothing for [`SILENCE_MAX`].
    Silence,
}

#[derive(Debug)]
struct FlowState {
    nodes: BTreeMap<NodeId, NodeFlow>,
    /// Hedged reads are allowed while this is positive.
    hedge_bytes: i64,
}

/// The requests to one node.
#[derive(Debug)]
struct NodeFlow {
    window: NodeWindow,
    latency: NodeLatency,
    queue: BTreeMap<SlotKey, QueuedRequest>,
    /// Bytes of the requests that have left the queue and not ended.
    admitted_bytes: u64,
    /// Requests in the queue or in the window that are not optional.
    needed_requests: usize,
    admissions: u64,
    sent: BTreeMap<SlotKey, SentShardRequest>,
    last_request: Instant,
    last_answer: Option<Instant>,
}

/// The number of a request's [`FlowPosition`], and its own number.
type SlotKey = (u64, u64);

#[derive(Debug)]
struct QueuedRequest {
    bytes: u64,
    priority: ReadPriority,
    /// Until this time, an optional request leaves the queue only if its node is not busy.
    yields_until: Option<Instant>,
    waker: Option<Waker>,
}

#[derive(Clone, Copy, Debug)]
struct SentShardRequest {
    at: Instant,
    bytes: u64,
    /// Bytes in flight when it was sent, its own included.
    load_bytes: u64,
    mark: WindowMark,
    /// Whether hedged reads race with it.
    is_raced: bool,
}

/// Where the requests of one read or write stand in the queues. Earlier ones go first.
#[derive(Clone, Debug)]
pub(super) struct FlowPosition {
    number: u64,
    priority: ReadPriority,
    is_optional: bool,
}

/// One request, from the queue to its answer. Dropping it makes room for the next.
#[derive(Debug)]
pub(super) struct RequestSlot {
    flow: Arc<FlowControl>,
    node: NodeId,
    key: SlotKey,
    bytes: u64,
    is_queued: bool,
    /// Whether it counts in [`NodeFlow::needed_requests`].
    is_needed: bool,
    created: Instant,
}

/// What to do with a read that has left the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadRoute {
    Send,
    /// The node is always late. Send the request to learn whether it has recovered, and hedged reads too.
    Probe,
    /// The node is always late, and is being probed. Send only hedged reads. The slot still limits how many.
    Bypass,
}

impl FlowControl {
    pub(super) fn new(stores: Arc<dyn ShardStores>, window_bytes_min: u64) -> Arc<Self> {
        FlowControl::with_lateness(stores, window_bytes_min, Lateness::Latency)
    }

    pub(super) fn with_lateness(stores: Arc<dyn ShardStores>, window_bytes_min: u64, lateness: Lateness) -> Arc<Self> {
        let state = SerialMutex::new(FlowState { nodes: BTreeMap::new(), hedge_bytes: HEDGE_BYTES_FIRST });
        Arc::new(FlowControl { stores, window_bytes_min, lateness, next_number: AtomicU64::new(0), state })
    }

    /// The end of the queues, with the priority of the caller.
    pub(super) fn position(&self) -> FlowPosition {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        FlowPosition { number, priority: ReadPriority::current(), is_optional: false }
    }

    /// [`FlowControl::position`], or `None` if a request of this size need not queue.
    pub(super) fn position_for(&self, bytes: u64) -> Option<FlowPosition> {
        (bytes > SMALL_REQUEST_BYTES || !ReadPriority::current().is_waited_for()).then(|| self.position())
    }

    /// Adds a request to the queue of a node. Without a position, it is admitted at once and takes no part of the window.
    pub(super) fn slot(self: &Arc<Self>, node: NodeId, bytes: u64, position: Option<&FlowPosition>) -> RequestSlot {
        let (number, created) = (self.next_number.fetch_add(1, Ordering::Relaxed), Instant::now());
        let key = (position.map_or(number, |position| position.number), number);
        let mut state = self.state.lock();
        let flow = state.use_node(node, self.window_bytes_min, created);
        let is_needed = position.is_some_and(|position| !position.is_optional);
        if let Some(position) = position {
            let yields_until = position.is_optional.then(|| created + OPTIONAL_WAIT);
            let priority = position.priority.clone();
            flow.queue.insert(key, QueuedRequest { bytes, priority, yields_until, waker: None });
            flow.needed_requests += usize::from(is_needed);
            flow.admit();
        }
        RequestSlot { flow: self.clone(), node, key, bytes, is_queued: position.is_some(), is_needed, created }
    }

    /// Counts nodes as in use before their first request.
    pub(super) fn note_in_use(&self, nodes: impl Iterator<Item = NodeId>) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        for node in nodes {
            state.use_node(node, self.window_bytes_min, now);
        }
    }

    /// The size into which reads from these nodes are cut: a power of two, up to a whole shard on fast links.
    pub(super) fn request_bytes(&self, nodes: impl Iterator<Item = NodeId>) -> u32 {
        let state = self.state.lock();
        let measured = nodes.filter_map(|node| state.nodes.get(&node)).filter(|flow| flow.last_answer.is_some());
        let mut sizes: Vec<u64> = measured.map(|flow| flow.window.request_bytes()).collect();
        sizes.sort_unstable();
        let median = sizes.get(sizes.len() / 2).copied().unwrap_or_default();
        1 << median.clamp(SMALL_REQUEST_BYTES, SHARD_BYTES_MAX as u64).ilog2()
    }

    /// Bytes that keep all nodes in use busy: two shards for each, or more if its delay needs that.
    pub(super) fn busy_bytes(&self) -> u64 {
        self.sum_in_use(|window| (2 * window.delay_bytes()).max(2 * SHARD_BYTES_MAX as u64))
    }

    /// The same for a caller that takes its answers in order. Shards that have arrived then wait for those of earlier
    /// stripes, so the two shards do not cover the delay too.
    pub(super) fn ordered_busy_bytes(&self) -> u64 {
        self.sum_in_use(|window| 2 * window.delay_bytes() + 2 * SHARD_BYTES_MAX as u64)
    }

    fn sum_in_use(&self, bytes: impl Fn(&NodeWindow) -> u64) -> u64 {
        let (state, now) = (self.state.lock(), Instant::now());
        state.nodes.values().filter(|flow| now < flow.last_request + IN_USE).map(|flow| bytes(&flow.window)).sum()
    }

    pub(super) fn known_nodes(&self) -> usize {
        self.state.lock().nodes.len()
    }

    pub(super) fn nodes_in_use(&self) -> usize {
        let now = Instant::now();
        self.state.lock().nodes.values().filter(|flow| now < flow.last_request + IN_USE).count()
    }

    pub(super) fn is_always_late(&self, node: NodeId) -> bool {
        self.state.lock().nodes.get(&node).is_some_and(|flow| flow.latency.is_always_late())
    }

    /// How long the node would take for another request, as the filled part of its window.
    pub(super) fn backlog_percent(&self, node: NodeId) -> u64 {
        self.state.lock().nodes.get(&node).map_or(0, |flow| flow.bytes_in_flight() * 100 / flow.window.bytes())
    }

    pub(super) fn last_answer(&self, node: NodeId) -> Option<Instant> {
        self.state.lock().nodes.get(&node)?.last_answer
    }

    /// When the node last answered, or bytes last moved on its connections.
    fn last_progress(&self, node: NodeId) -> Option<Instant> {
        self.last_answer(node).max(self.stores.last_progress(node))
    }

    /// Runs a request to a node that began to wait at `since`. Fails with `Timeout` if the node makes no progress.
    pub(super) async fn while_progressing<T>(
        &self,
        node: NodeId,
        mut since: Instant,
        request: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let mut request = pin!(request);
        loop {
            if let Ok(answer) = timeout_at(since + SHARD_DEADLINE, &mut request).await {
                return answer;
            }
            match self.last_progress(node) {
                Some(progress) if progress > since => since = progress,
                _ => return Err(Error::new(ErrorKind::Timeout, format!("no response within {SHARD_DEADLINE:?}"))),
            }
        }
    }
}

impl FlowPosition {
    /// The same position for an optional request: one whose read can do without it, but may end sooner with it.
    pub(super) fn optional(&self) -> FlowPosition {
        FlowPosition { is_optional: true, ..self.clone() }
    }
}

impl FlowState {
    fn use_node(&mut self, node: NodeId, window_bytes_min: u64, now: Instant) -> &mut NodeFlow {
        let flow = self.nodes.entry(node).or_insert_with(|| NodeFlow::new(window_bytes_min, now));
        flow.last_request = now;
        flow
    }

    fn node(&mut self, node: NodeId) -> &mut NodeFlow {
        self.nodes.get_mut(&node).expect("the node of a slot is known")
    }

    fn hedge_delay(&self, node: NodeId, sent: &SentShardRequest) -> Option<Duration> {
        self.nodes[&node].latency.hedge_delay(self.nodes.values().map(|flow| &flow.latency), sent.load_bytes)
    }

    /// Whether most other nodes in use have kept a request for at least half the time since `sent`. Then the network or
    /// this client is slow, and hedged reads would make it slower.
    fn are_slow_together(&self, node: NodeId, sent: Instant, now: Instant) -> bool {
        let (halfway, mut slow, mut fast) = (sent + (now - sent) / 2, 0, 0);
        for (_, other) in self.nodes.iter().filter(|(id, other)| **id != node && !other.latency.is_always_late()) {
            if other.sent.values().any(|request| request.at <= halfway) {
                slow += 1;
            } else if other.last_answer >= Some(sent) {
                fast += 1;
            }
        }
        slow >= 2 && slow > fast
    }
}

impl NodeFlow {
    fn new(window_bytes_min: u64, now: Instant) -> Self {
        NodeFlow {
            window: NodeWindow::new(window_bytes_min),
            latency: NodeLatency::default(),
            queue: BTreeMap::new(),
            admitted_bytes: 0,
            needed_requests: 0,
            admissions: 0,
            sent: BTreeMap::new(),
            last_request: now,
            last_answer: None,
        }
    }

    fn bytes_in_flight(&self) -> u64 {
        self.sent.values().map(|request| request.bytes).sum()
    }

    /// Takes requests from the queue while the window has room.
    fn admit(&mut self) {
        let (now, is_running_dry) = (Instant::now(), self.needed_requests < BUSY_REQUESTS);
        let is_due = |request: &QueuedRequest| is_running_dry || request.yields_until.is_none_or(|until| until <= now);
        while self.admitted_bytes < self.window.bytes() {
            let is_readers_turn = !(self.admissions + 1).is_multiple_of(PREFETCH_TURNS);
            let due = || self.queue.iter().filter(|(_, request)| is_due(request));
            let preferred = due().find(|(_, request)| request.priority.is_waited_for() == is_readers_turn);
            let next = preferred.or_else(|| due().next()).map(|(key, _)| *key);
            let Some(request) = next.and_then(|key| self.queue.remove(&key)) else { return };
            self.admitted_bytes += request.bytes;
            self.admissions += 1;
            request.waker.into_iter().for_each(Waker::wake);
        }
    }

    fn send(&mut self, slot: &RequestSlot, route: ReadRoute) {
        let load_bytes = self.bytes_in_flight() + slot.bytes;
        let (mark, is_raced) = (self.window.mark(load_bytes), route == ReadRoute::Probe);
        self.sent
            .insert(slot.key, SentShardRequest { at: Instant::now(), bytes: slot.bytes, load_bytes, mark, is_raced });
    }
}

impl RequestSlot {
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Ready when the request has left the queue.
    pub(super) fn poll_admitted(&self, cx: &Context<'_>) -> Poll<()> {
        match self.flow.state.lock().node(self.node).queue.get_mut(&self.key) {
            Some(request) => {
                request.waker = Some(cx.waker().clone());
                Poll::Pending
            }
            None => Poll::Ready(()),
        }
    }

    pub(super) async fn admitted(&self) {
        std::future::poll_fn(|cx| self.poll_admitted(cx)).await;
    }

    /// Decides about an admitted read. Unless it is bypassed, it counts as sent.
    pub(super) fn route(&self) -> ReadRoute {
        let mut state = self.flow.state.lock();
        let flow = state.node(self.node);
        let route = match (flow.latency.is_always_late(), flow.sent.is_empty()) {
            (false, _) => ReadRoute::Send,
            (true, true) => ReadRoute::Probe,
            (true, false) => return ReadRoute::Bypass,
        };
        flow.send(self, route);
        route
    }

    /// Counts an admitted request as sent, whatever is known of its node.
    pub(super) fn send(&self) {
        self.flow.state.lock().node(self.node).send(self, ReadRoute::Send);
    }

    /// Runs the request that was sent, and measures the node by it.
    pub(super) async fn run<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let answer = self.flow.while_progressing(self.node, self.created, request).await;
        let (mut state, now) = (self.flow.state.lock(), Instant::now());
        let sent = state.node(self.node).sent.remove(&self.key);
        if !answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::Timeout) {
            state.node(self.node).last_answer = Some(now);
        }
        let (Ok(_), Some(sent)) = (&answer, sent) else { return answer };
        let took = now - sent.at;
        if state.node(self.node).latency.was_late()
            && (sent.is_raced || state.hedge_delay(self.node, &sent).is_none_or(|hedge_delay| took <= hedge_delay))
        {
            state.node(self.node).latency.note_in_time();
        }
        state.hedge_bytes = (state.hedge_bytes + (self.bytes / BYTES_PER_HEDGE_BYTE) as i64).min(HEDGE_BYTES_MAX);
        let flow = state.node(self.node);
        flow.latency.answered(sent.load_bytes, took);
        flow.window.answered(sent.mark, self.bytes, took);
        answer
    }

    /// When to [check](RequestSlot::check_late) a request that is sent now.
    pub(super) fn first_check() -> Instant {
        Instant::now() + WAIT_MIN
    }

    /// Returns `None` if hedged reads of `hedge_bytes` should be sent now. Otherwise returns when to check again.
    pub(super) fn check_late(&self, hedge_bytes: u64) -> Option<Instant> {
        let progress = self.flow.last_progress(self.node);
        let (mut state, now) = (self.flow.state.lock(), Instant::now());
        let Some(&sent) = state.node(self.node).sent.get(&self.key) else { return Some(now + WAIT_MIN) };
        let silent_since = progress.map_or(sent.at, |progress| progress.max(sent.at));
        if !state.node(self.node).latency.is_always_late() {
            if self.flow.lateness == Lateness::Silence && now < silent_since + SILENCE_MAX {
                return Some(silent_since + SILENCE_MAX);
            }
            let (hedge_delay, late_at) = match state.hedge_delay(self.node, &sent) {
                Some(hedge_delay) => (hedge_delay, (sent.at + hedge_delay).min(silent_since + SILENCE_MAX)),
                None => (WAIT_UNKNOWN, silent_since + WAIT_UNKNOWN),
            };
            let again = now + ((now - sent.at) / 2).clamp(WAIT_MIN, hedge_delay);
            if now < late_at {
                return Some(again.min(late_at));
            }
            if !state.are_slow_together(self.node, sent.at, now) {
                state.node(self.node).latency.note_late(hedge_delay, now);
            } else if now < silent_since + SILENCE_MAX {
                return Some(again);
            }
            if !state.node(self.node).latency.is_always_late() {
                if state.hedge_bytes <= 0 {
                    return Some(again);
                }
                state.hedge_bytes -= hedge_bytes as i64;
            }
        }
        state.node(self.node).sent.insert(self.key, SentShardRequest { is_raced: true, ..sent });
        None
    }

    /// Returns when hedged reads of `hedge_bytes` should be sent.
    pub(super) async fn late(&self, hedge_bytes: u64) {
        let mut check = Some(RequestSlot::first_check());
        while let Some(at) = check {
            sleep_until(at).await;
            check = self.check_late(hedge_bytes);
        }
    }
}

impl Drop for RequestSlot {
    fn drop(&mut self) {
        let mut state = self.flow.state.lock();
        let flow = state.node(self.node);
        flow.sent.remove(&self.key);
        if self.is_queued {
            if flow.queue.remove(&self.key).is_none() {
                flow.admitted_bytes -= self.bytes;
            }
            flow.needed_requests -= usize::from(self.is_needed);
            flow.admit();
        }
    }
}
