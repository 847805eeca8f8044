//! [`StripeWrite`]: sends the shards of one stripe to all nodes at once, and replaces nodes that fail or hang.
//!
//! A written stripe can lose any one node and still be read ([`may_be_acknowledged`]). Its shards are on distinct
//! nodes; `spread` describes what happens with fewer nodes than shards. If there are too few nodes, the write fails and
//! deletes what it has sent, as far as possible.

use super::encode::EncodedShard;
use super::flow::FlowPosition;
use super::spread::{FallbackLevel, StripePlacement, may_be_acknowledged};
use super::{StripeIoState, run_as_task};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId, StripeId};
use crate::layout::{Stripe, StripeShape};
use crate::messages::{hinted, more_nodes_hint};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{NodeState, StoreStatus};
use torchfs_protocol::settings::SHARD_DEADLINE;
use torchfs_protocol::shard::{ShardStores, no_space, node_is_full};

/// Minimum time before a spare node also gets a shard, however fast the others were.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(500);
/// This time is also at least this many times what the fast shards took.
const HEDGE_DELAY_FACTOR: u32 = 4;
/// Minimum time before a shard is left out, or a node gets a second one, because there is no unused spare.
const NO_SPARE_MIN: Duration = Duration::from_secs(3);
/// This time is also at least this many times the time before a spare gets the shard.
const NO_SPARE_FACTOR: u32 = 3;
/// How long a failed write tries to delete what it has sent before it returns.
const UNDO_DEADLINE: Duration = Duration::from_secs(2);
/// How long a failed write asks which nodes are down, for its error message.
const EXPLAIN_DEADLINE: Duration = Duration::from_secs(1);

/// The result of sending a shard to a node.
struct SendOutcome {
    shard: usize,
    node: NodeId,
    result: Result<()>,
}

impl SendOutcome {
    /// Whether the node may have stored the shard. An unanswered request may have succeeded. After `Exists`, the node
    /// holds a shard of another write, which must not be deleted.
    fn may_be_stored(&self) -> bool {
        self.result
            .as_ref()
            .map_or_else(|error| !matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Exists), |()| true)
    }
}

/// The state of one shard of the stripe.
#[derive(Debug)]
struct ShardUpload {
    coded: EncodedShard,
    stored_on: Option<NodeId>,
    /// Nodes that are receiving the shard.
    sending_to: Vec<NodeId>,
    last_sent: Instant,
    /// Which nodes may get the shard when it is late again. `None` after the last attempt.
    next_fallback: Option<FallbackLevel>,
    /// It took too long, and there is no other node for it.
    is_given_up: bool,
}

impl ShardUpload {
    fn is_unsent(&self) -> bool {
        self.stored_on.is_none() && self.sending_to.is_empty()
    }

    fn is_settled(&self) -> bool {
        self.stored_on.is_some() || self.sending_to.is_empty()
    }
}

/// The write of one stripe.
pub(super) struct StripeWrite<'a> {
    shared: &'a StripeIoState,
    id: StripeId,
    shape: StripeShape,
    spread: StripePlacement,
    shards: Vec<ShardUpload>,
    sends: FuturesUnordered<BoxFuture<'static, SendOutcome>>,
    /// `None` if the shards are too small to queue.
    position: Option<FlowPosition>,
    /// Withdraws the shards that are still in a queue.
    ended: CancellationToken,
    /// Copies that may exist and are not in the stripe's record.
    stray: Vec<ShardCopy>,
    began: Instant,
    /// How long the fast shards took: half of them, or all but m if these are fewer.
    fast_latency: Option<Duration>,
    is_recorded: bool,
    /// Whether a shard that finds no space fails the write.
    needs_space_for_all: bool,
}

/// Deletes the shards of a write that failed or was dropped.
impl Drop for StripeWrite<'_> {
    fn drop(&mut self) {
        let _entered = self.shared.meta.home().enter();
        if !self.is_recorded && tokio::runtime::Handle::try_current().is_ok() {
            self.clean_up();
        }
    }
}

impl<'a> StripeWrite<'a> {
    pub(super) fn new(
        shared: &'a StripeIoState,
        id: StripeId,
        shape: StripeShape,
        coded: Vec<EncodedShard>,
        spread: StripePlacement,
    ) -> Self {
        let began = Instant::now();
        let progress = |coded| ShardUpload {
            coded,
            stored_on: None,
            sending_to: Vec::new(),
            last_sent: began,
            next_fallback: Some(FallbackLevel::Unused),
            is_given_up: false,
        };
        let shards = coded.into_iter().map(progress).collect();
        let (sends, stray) = (FuturesUnordered::new(), Vec::new());
        let (position, ended) = (shared.sends.position_for(shape.shard_bytes.into()), CancellationToken::new());
        StripeWrite {
            shared,
            id,
            shape,
            spread,
            shards,
            sends,
            position,
            ended,
            stray,
            began,
            fast_latency: None,
            is_recorded: false,
            needs_space_for_all: false,
        }
    }

    /// Makes it the write of a move, which metadata refuses if a shard is left out. The leader has found space for all
    /// shards, but its loads may be a heartbeat old.
    pub(super) fn for_move(mut self) -> Self {
        self.needs_space_for_all = true;
        self
    }

    /// Sends all shards, and returns the record of the stripe.
    pub(super) async fn run(mut self) -> Result<Stripe> {
        let plan: Vec<Option<NodeId>> =
            (0..self.shards.len()).map(|shard| self.spread.assign(shard, FallbackLevel::Doubtful)).collect();
        let by_index = |index| self.shards.iter().position(|shard| shard.coded.index == index);
        let planned: Vec<Option<NodeId>> =
            (0..self.shape.profile.shards()).map(|index| by_index(index).and_then(|shard| plan[shard])).collect();
        if !may_be_acknowledged(&self.shape, &planned) {
            return Err(self.failure().await);
        }
        for (shard, node) in plan.into_iter().enumerate() {
            if let Some(node) = node {
                self.send(shard, node);
            }
        }
        self.settle().await;
        self.finish().await
    }

    /// Runs until every shard is stored, left out, or too late to wait for. Each send ends when its node makes no progress.
    async fn settle(&mut self) {
        while !self.is_done() {
            let hedge_at = self.next_hedge();
            tokio::select! {
                biased;
                Some(sent) = self.sends.next() => self.note(sent),
                () = sleep_until(hedge_at.unwrap_or_else(Instant::now)), if hedge_at.is_some() => self.hedge(),
            }
        }
    }

    fn is_done(&self) -> bool {
        let is_waited_for = |shard: &ShardUpload| !shard.is_settled() && !shard.is_given_up;
        self.shards.iter().all(ShardUpload::is_settled)
            || !self.shards.iter().any(is_waited_for) && may_be_acknowledged(&self.shape, &self.stored_on())
    }

    /// The node that stores each of the k+m shards so far.
    fn stored_on(&self) -> Vec<Option<NodeId>> {
        let mut nodes = vec![None; self.shape.profile.shards()];
        for shard in &self.shards {
            nodes[shard.coded.index] = shard.stored_on;
        }
        nodes
    }

    fn hashes(&self) -> Vec<Option<ShardHash>> {
        let mut hashes = vec![None; self.shape.profile.shards()];
        self.shards.iter().for_each(|shard| hashes[shard.coded.index] = Some(shard.coded.hash));
        hashes
    }

    fn send(&mut self, shard: usize, node: NodeId) {
        let progress = &mut self.shards[shard];
        progress.sending_to.push(node);
        progress.last_sent = Instant::now();
        let coded = progress.coded.clone();
        let id = ShardId { stripe: self.id, index: coded.index as u8 };
        let (stores, ended) = (self.shared.stores.clone(), self.ended.clone());
        let slot = self.shared.sends.slot(node, coded.data.len() as u64, self.position.as_ref());
        let stored = async move {
            tokio::select! {
                biased;
                () = slot.admitted() => slot.send(),
                () = ended.cancelled() => return Err(Error::new(ErrorKind::Cancelled, "the shard was not sent")),
            }
            slot.run(async { coded.put(&*stores.store(node).await?, id).await }).await
        };
        let stored = match self.position {
            Some(_) => run_as_task(stored).map(|result| result?).left_future(),
            None => stored.right_future(),
        };
        self.sends.push(stored.map(move |result| SendOutcome { shard, node, result }).boxed());
    }

    fn note(&mut self, sent: SendOutcome) {
        let progress = &mut self.shards[sent.shard];
        progress.sending_to.retain(|&node| node != sent.node);
        let copy = (sent.node, ShardId { stripe: self.id, index: progress.coded.index as u8 });
        if sent.result.is_ok() {
            self.spread.trust(sent.node);
        }
        let may_be_stored = sent.may_be_stored();
        match sent.result {
            Ok(()) if progress.stored_on.is_none() => {
                progress.stored_on = Some(sent.node);
                self.note_latency();
            }
            Ok(()) => {
                self.spread.release(sent.shard, sent.node);
                self.stray.push(copy);
            }
            Err(error) => {
                self.shared.writes.note_failure(sent.node);
                if may_be_stored {
                    self.stray.push(copy);
                }
                self.spread.fail(sent.shard, sent.node, error);
                self.send_unsent(FallbackLevel::Doubtful);
            }
        }
    }

    /// Assigns nodes to shards that are neither stored nor being sent. Their nodes have failed, or so many nodes have
    /// failed that the others may now hold two shards.
    fn send_unsent(&mut self, reach: FallbackLevel) {
        for shard in 0..self.shards.len() {
            if self.shards[shard].is_unsent()
                && let Some(node) = self.spread.assign(shard, reach)
            {
                self.send(shard, node);
            }
        }
    }

    fn note_latency(&mut self) {
        let stored = self.shards.iter().filter(|shard| shard.stored_on.is_some()).count();
        // A small file has 1+m shards, so more than half of its nodes may hang.
        let all_but_parity = self.shards.len().saturating_sub(self.shape.profile.parity.into());
        if self.fast_latency.is_none() && stored >= self.shards.len().div_ceil(2).min(all_but_parity) {
            self.fast_latency = Some(self.began.elapsed());
        }
    }

    /// When the next shard is so late that another node should get it too.
    fn next_hedge(&self) -> Option<Instant> {
        (0..self.shards.len()).filter_map(|shard| self.hedge_time(shard)).min()
    }

    fn hedge_time(&self, shard: usize) -> Option<Instant> {
        let hedge_delay = (self.fast_latency? * HEDGE_DELAY_FACTOR).max(HEDGE_DELAY_MIN);
        let progress = &self.shards[shard];
        let delay = match progress.next_fallback? {
            FallbackLevel::Unused => hedge_delay,
            FallbackLevel::Doubled | FallbackLevel::Doubtful => (hedge_delay * NO_SPARE_FACTOR).max(NO_SPARE_MIN),
        };
        // A shard that waits for others of this client is not late while its node stores those.
        let last_answer = |node: &NodeId| self.position.as_ref().and(self.shared.sends.last_answer(*node));
        let since = progress.sending_to.iter().filter_map(last_answer).fold(progress.last_sent, Instant::max);
        (!progress.is_settled()).then(|| since + delay)
    }

    /// Sends late shards to another node too.
    fn hedge(&mut self) {
        let now = Instant::now();
        let is_late = |shard: &usize| self.hedge_time(*shard).is_some_and(|time| time <= now);
        let late: Vec<usize> = (0..self.shards.len()).filter(is_late).collect();
        for node in late.iter().flat_map(|&shard| self.shards[shard].sending_to.clone()) {
            self.spread.suspect(node);
        }
        let is_last = late.iter().any(|&shard| self.shards[shard].next_fallback == Some(FallbackLevel::Doubled));
        late.into_iter().for_each(|shard| self.hedge_shard(shard));
        if is_last {
            self.send_unsent(FallbackLevel::Doubled);
        }
    }

    /// A spare may hang too. So up to m unused nodes get the shard in turn, before the long wait for the last attempt.
    fn hedge_shard(&mut self, shard: usize) {
        let Some(level) = self.shards[shard].next_fallback.take() else { return };
        let node = self.spread.assign(shard, level);
        for &late in &self.shards[shard].sending_to {
            // Without a spare, avoiding a node leaves shards out. That is too high a price for a small share of a full link.
            let is_receiving = self.shared.stores.last_progress(late).is_some_and(|at| at.elapsed() < HEDGE_DELAY_MIN);
            if node.is_some() || level != FallbackLevel::Unused || !is_receiving {
                self.shared.writes.note_failure(late);
            }
        }
        if let Some(node) = node {
            self.send(shard, node);
        }
        let progress = &mut self.shards[shard];
        if level == FallbackLevel::Unused {
            let may_try_spare = node.is_some() && progress.sending_to.len() <= self.shape.profile.parity.into();
            progress.next_fallback = Some(if may_try_spare { FallbackLevel::Unused } else { FallbackLevel::Doubled });
        } else {
            progress.is_given_up = node.is_none();
        }
    }

    async fn finish(mut self) -> Result<Stripe> {
        let (nodes, hashes) = (self.stored_on(), self.hashes());
        let stripe = Stripe { id: self.id, shape: self.shape, nodes, hashes };
        let lacks_space = self.needs_space_for_all
            && self.shards.iter().any(|shard| shard.stored_on.is_none())
            && self.spread.is_blocked_by_space(0);
        if may_be_acknowledged(&self.shape, &stripe.nodes) && !lacks_space {
            self.is_recorded = true;
            self.clean_up();
            return Ok(stripe);
        }
        let undo = delete_copies(self.shared.stores.clone(), copies_of(&stripe).collect());
        // Copies that remain after this time are deleted in the background or by garbage collection.
        if timeout(UNDO_DEADLINE, undo).await.is_ok() {
            self.shards.iter_mut().for_each(|shard| shard.stored_on = None);
        }
        Err(self.failure().await)
    }

    /// Waits in the background for the remaining requests. Then deletes all copies, unless the stripe has a record.
    ///
    /// Surplus copies of a recorded stripe are left to their nodes. Repair may store the same shard there, and a delayed
    /// request of this client would then delete it.
    fn clean_up(&mut self) {
        self.ended.cancel();
        if !self.is_recorded && self.shared.stores.is_scoped() {
            let sends = std::mem::take(&mut self.sends).for_each(|_| std::future::ready(()));
            return self.shared.releases.give_up_after(self.id, sends);
        }
        let (stores, id, is_recorded) = (self.shared.stores.clone(), self.id, self.is_recorded);
        let indices: Vec<usize> = self.shards.iter().map(|shard| shard.coded.index).collect();
        let mut stray = std::mem::take(&mut self.stray);
        if !is_recorded {
            let stored = self.shards.iter().filter_map(|shard| Some((shard.stored_on?, shard.coded.index)));
            stray.extend(stored.map(|(node, index)| (node, ShardId { stripe: id, index: index as u8 })));
        }
        let mut sends = std::mem::take(&mut self.sends);
        if stray.is_empty() && sends.is_empty() {
            return;
        }
        self.shared.writes.spawn_chore(async move {
            while let Some(sent) = sends.next().await {
                if !sent.may_be_stored() {
                    continue;
                }
                stray.push((sent.node, ShardId { stripe: id, index: indices[sent.shard] as u8 }));
            }
            if !is_recorded {
                delete_copies(stores, stray).await;
            }
        });
    }

    async fn failure(&mut self) -> Error {
        let profile = self.shape.profile;
        let message = format!("stripe {} ({profile}) cannot be stored on enough nodes", self.id);
        // Nodes that were not offered: they are down or full.
        let mut others = known_nodes(self.shared).await;
        others.retain(|node| !self.spread.nodes().contains(&node.record.id));
        let (up, down): (Vec<_>, Vec<_>) = others.iter().partition(|node| node.record.state == NodeState::Up);
        if self.spread.is_blocked_by_space(up.len()) {
            let failed = self.spread.failed().iter().map(|(&node, error)| (node, error.clone()));
            let load = |node: &StoreStatus| node.load.unwrap_or_default();
            let full = up.iter().map(|node| {
                let load = load(node);
                (node.record.id, node_is_full(load.used_bytes, load.capacity_bytes))
            });
            return no_space(failed.chain(full)).context(message);
        }
        let failed = self.spread.failed().iter().map(|(node, error)| format!("node {node}: {error}"));
        let pending = self.shards.iter().flat_map(|shard| &shard.sending_to);
        let hanging = pending.map(|node| format!("node {node}: no response yet"));
        let mut reasons: Vec<String> = failed.chain(hanging).collect();
        reasons.extend(down.iter().map(|node| format!("node {}: not up", node.record.id)));
        reasons.dedup();
        if reasons.is_empty() {
            let least = usize::from(profile.data) + usize::from(profile.parity < 2);
            let nodes = self.spread.nodes().len();
            let message = format!("{message}: {nodes} nodes accept writes, at least {least} are needed");
            return hinted(Error::new(ErrorKind::Unavailable, message), more_nodes_hint(nodes));
        }
        let message = format!("{message}: {}; see 'torchfs status'", reasons.join("; "));
        match self.spread.failed().values().any(Error::is_busy) {
            true => Error::busy(message),
            false => Error::new(ErrorKind::Unavailable, message),
        }
    }
}

/// The nodes and their load, if metadata answers in time.
async fn known_nodes(shared: &StripeIoState) -> Vec<StoreStatus> {
    let status = timeout(EXPLAIN_DEADLINE, shared.meta.status()).await;
    status.ok().and_then(Result::ok).map(|status| status.stores).unwrap_or_default()
}

/// A shard on a node.
pub(super) type ShardCopy = (NodeId, ShardId);

pub(super) fn copies_of(stripe: &Stripe) -> impl Iterator<Item = ShardCopy> + '_ {
    let held = stripe.nodes.iter().enumerate();
    held.filter_map(|(index, node)| node.map(|node| (node, stripe.shard(index))))
}

/// Deletes copies as far as possible. A client with a scope may not, and gives up their stripes in metadata.
pub(super) async fn delete_copies(stores: Arc<dyn ShardStores>, copies: Vec<ShardCopy>) {
    if stores.is_scoped() {
        return;
    }
    let mut by_node: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
    for (node, shard) in copies {
        by_node.entry(node).or_default().push(shard);
    }
    let deletes = by_node.into_iter().map(|(node, shards)| {
        let stores = stores.clone();
        async move {
            let count = shards.len();
            let deleted = async { stores.store(node).await?.delete(shards).await };
            let late = |_| Err(Error::new(ErrorKind::Timeout, format!("no response within {SHARD_DEADLINE:?}")));
            if let Err(error) = timeout(SHARD_DEADLINE, deleted).await.unwrap_or_else(late) {
                tracing::debug!(%node, %error, count, "shards left to garbage collection");
            }
        }
    });
    futures::future::join_all(deletes).await;
}
