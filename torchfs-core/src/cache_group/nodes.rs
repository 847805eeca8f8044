//! [`GroupNodes`]: the cache nodes as one client sees them, and its requests to them.
//!
//! Every byte that leaves this module was verified against the hash in the reader's record. A node that fails, is silent
//! or slow, or sends wrong bytes is avoided. That is never reported as damage of a storage node.

use super::shard_files::ShardKey;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Stripe, widen_to_chunks};
use crate::policy::group::{OwnerCandidate, earlier_owners, ranked_owners};
use crate::recent_map::RecentMap;
use crate::stripe::offload;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::group::{
    CacheNode, CacheNodeId, CacheNodeService, GroupAnswer, GroupLink, GroupRead, GroupRequest, ReadPurpose,
};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::metrics::{GROUP_FAILURES, GROUP_NODES, InstanceCounter};
use torchfs_protocol::shard::{ShardBlocks, ShardRead};

/// Most bytes that a client prefetches from one node at a time: four full shards. Waiting readers get as much again.
pub(super) const NODE_WINDOW_BYTES: u32 = 16 << 20;

/// The least and the most time between two requests for a shard that its node is fetching.
const ASK_INTERVAL_MIN: Duration = Duration::from_millis(50);
const ASK_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// A request fails if its node sends nothing for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// A node that makes progress is slow if it takes this many times as long as the slowest other node.
const SLOW_FACTOR: u32 = 8;

/// The least and the most time that such a node gets.
const ANSWER_DEADLINE_MIN: Duration = Duration::from_secs(5);
const ANSWER_DEADLINE_MAX: Duration = Duration::from_secs(60);

/// An answer of this size shows the speed of its node.
const LARGE_ANSWER_BYTES: usize = 1 << 20;

/// How long a node may fetch without delivering any shard, and how long it may fetch one shard. They only stop a node that
/// lies: an owner tells when its fetches stall. Readers that gave up sooner would multiply the load when storage is
/// slowest.
const DELIVERY_DEADLINE: Duration = Duration::from_secs(300);
const FETCH_DEADLINE: Duration = Duration::from_secs(600);

/// How long a node is avoided at first.
const AVOIDANCE: Duration = Duration::from_secs(30);

/// How often that doubles for repeated failures.
const DOUBLINGS_MAX: u32 = 4;

/// The nodes of a group.
#[derive(Debug)]
pub(super) struct GroupNodes {
    link: Arc<dyn GroupLink>,
    /// This client as an owner. Its requests need no network.
    own: OnceLock<(CacheNodeId, Arc<dyn CacheNodeService>)>,
    list: Mutex<Arc<GroupNodeList>>,
    failures: InstanceCounter,
}

/// Shards whose owners a list remembers at least, in under 2 MiB. Ranking visits every node.
const OWNERS_KEPT: usize = 32 * 1024;

/// The nodes at one time. All lists have the same order.
#[derive(Debug, Default)]
pub(super) struct GroupNodeList {
    listed: Arc<[CacheNode]>,
    candidates: Vec<OwnerCandidate>,
    pub nodes: Vec<Arc<GroupNode>>,
    /// The results of [`GroupNodeList::owners`] by the key of the shard.
    owners: Mutex<RecentMap<u64, [Option<u32>; 2], OWNERS_KEPT>>,
}

/// One cache node, until it leaves.
#[derive(Debug)]
pub(super) struct GroupNode {
    listed: CacheNode,
    /// Has [`NODE_WINDOW_BYTES`] permits. The fetches of an owner take none: readers that hold them may wait for it.
    pub window: Arc<Semaphore>,
    /// The same for requests of waiting readers, which must not queue behind prefetches.
    pub waited_window: Arc<Semaphore>,
    health: Mutex<GroupNodeHealth>,
}

#[derive(Debug, Default)]
struct GroupNodeHealth {
    /// The node is avoided while this task runs.
    avoidance: Option<AbortOnDropHandle<()>>,
    /// How often it was avoided since it last delivered.
    avoidances: u32,
    last_answer: Option<Instant>,
    last_delivery: Option<Instant>,
    /// When its last large answer arrived, and how long that took.
    large_answer: Option<(Instant, Duration)>,
}

/// Whole chunks of a shard that has a hash.
#[derive(Clone, Debug)]
pub(super) struct ShardChunks {
    pub stripe: Arc<Stripe>,
    pub index: u8,
    pub hash: ShardHash,
    pub range: Range<u32>,
}

/// What a node has for some chunks.
#[derive(Clone, Debug)]
pub(super) enum ChunksAnswer {
    Verified(Bytes),
    Absent,
    Fetching,
}

impl GroupNodes {
    pub fn new(link: Arc<dyn GroupLink>) -> Self {
        let failures = InstanceCounter::new(&GROUP_FAILURES);
        GroupNodes { link, own: OnceLock::new(), list: Mutex::default(), failures }
    }

    pub fn set_own(&self, id: CacheNodeId, service: Arc<dyn CacheNodeService>) {
        self.own.get_or_init(|| (id, service));
    }

    /// The present nodes. It is the same `Arc` while they are the same.
    pub fn list(&self) -> Arc<GroupNodeList> {
        let mut list = self.list.lock();
        let listed = self.link.nodes();
        if !Arc::ptr_eq(&list.listed, &listed) && list.listed != listed {
            GROUP_NODES.set(listed.len() as f64);
            let next = list.followed_by(listed);
            *list = Arc::new(next);
        }
        Arc::clone(&list)
    }

    pub fn received_bytes(&self) -> u64 {
        self.link.received_bytes()
    }

    pub fn failures(&self) -> u64 {
        self.failures.get()
    }

    /// Asks a node for chunks. With a purpose, it may fetch their shards. `None` if the node has failed, and is avoided.
    pub async fn ask(
        &self,
        node: &GroupNode,
        wanted: Vec<ShardChunks>,
        fetch_for: Option<ReadPurpose>,
    ) -> Option<Vec<ChunksAnswer>> {
        let (count, sent) = (wanted.len(), Instant::now());
        let verified = match self.call(node, request_for(&wanted, fetch_for)).await {
            Ok(answers) => self.verify(node, wanted, answers, sent).await,
            Err(error) if error.is_busy() => Ok(vec![ChunksAnswer::Fetching; count]),
            Err(error) => Err(error),
        };
        verified.inspect_err(|error| self.avoid(node, error)).ok()
    }

    /// Whether a node that was first asked at this time has been fetching for too long. It is avoided if it has
    /// delivered nothing else either.
    pub fn gives_up_on(&self, node: &GroupNode, asked_at: Instant) -> bool {
        let since = node.health.lock().last_delivery.map_or(asked_at, |delivery| delivery.max(asked_at));
        let is_overdue = since.elapsed() >= DELIVERY_DEADLINE;
        if is_overdue && !node.is_avoided() {
            self.avoid(node, &Error::new(ErrorKind::Timeout, "its fetch from storage does not end"));
        }
        is_overdue || asked_at.elapsed() >= FETCH_DEADLINE
    }

    fn service(&self, node: &GroupNode) -> Arc<dyn CacheNodeService> {
        match self.own.get() {
            Some((id, service)) if *id == node.listed.id => service.clone(),
            _ => self.link.node(&node.listed),
        }
    }

    async fn call(&self, node: &GroupNode, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        let (service, sent) = (self.service(node), Instant::now());
        let (mut answers, mut progress) = (service.read(request), sent);
        loop {
            if let Ok(answers) = timeout_at(progress + SILENCE_MAX, &mut answers).await {
                node.health.lock().last_answer = Some(Instant::now());
                return answers;
            }
            let last_answer = node.health.lock().last_answer;
            match self.link.last_progress(node.listed.id).max(last_answer) {
                Some(latest) if latest > progress => progress = latest,
                _ => return Err(Error::new(ErrorKind::Timeout, format!("no response within {SILENCE_MAX:?}"))),
            }
            if sent.elapsed() >= self.answer_deadline(node, sent) {
                return Err(Error::new(ErrorKind::Timeout, "it is too slow"));
            }
        }
    }

    /// The time for a request that makes progress. Only answers that crossed the network meanwhile are a measure for it.
    fn answer_deadline(&self, node: &GroupNode, sent: Instant) -> Duration {
        let (list, own) = (self.list(), self.own.get().map(|(id, _)| *id));
        let others =
            list.nodes.iter().filter(|other| other.listed.id != node.listed.id && Some(other.listed.id) != own);
        let answers = others.filter_map(|other| other.health.lock().large_answer);
        let slowest = answers.filter(|(arrived, _)| *arrived >= sent).map(|(_, took)| took).max();
        slowest.map_or(ANSWER_DEADLINE_MAX, |took| (took * SLOW_FACTOR).clamp(ANSWER_DEADLINE_MIN, ANSWER_DEADLINE_MAX))
    }

    async fn verify(
        &self,
        node: &GroupNode,
        wanted: Vec<ShardChunks>,
        answers: Vec<GroupAnswer>,
        sent: Instant,
    ) -> Result<Vec<ChunksAnswer>> {
        if answers.len() != wanted.len() {
            let message = format!("{} responses to {} reads", answers.len(), wanted.len());
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        let (mut bytes, mut failure, took) = (0, None, sent.elapsed());
        for answer in &answers {
            match answer {
                GroupAnswer::Blocks(blocks) => bytes += blocks.data.len(),
                GroupAnswer::Failed(error) => failure = Some(error),
                GroupAnswer::Absent | GroupAnswer::Fetching => {}
            }
        }
        // The cause is usually in storage, so the node is not avoided. The reader finds it there itself.
        if let Some(error) = failure {
            tracing::debug!(node = %node.listed.addr, %error, "a cache node could not get a shard");
            self.failures.add(1);
        }
        let verify_all = move || wanted.iter().zip(answers).map(|(chunks, answer)| chunks.verify(answer)).collect();
        let verified: Result<Vec<ChunksAnswer>> = offload(bytes, verify_all).await?;
        if verified.is_ok() && bytes > 0 {
            let is_avoided = node.is_avoided();
            let (mut health, now) = (node.health.lock(), Instant::now());
            // An answer that was on its way when the node failed does not show that it has recovered.
            if !is_avoided {
                health.avoidances = 0;
            }
            health.last_delivery = Some(now);
            if bytes >= LARGE_ANSWER_BYTES {
                health.large_answer = Some((now, took));
            }
        }
        verified
    }

    /// A node that is still silent after its time stays avoided. A task finds that out, so no reader pauses again.
    fn avoid(&self, node: &GroupNode, error: &Error) {
        self.failures.add(1);
        if node.is_avoided() {
            return;
        }
        tracing::warn!(node = %node.listed.addr, %error, "a cache node has failed, and is avoided for now");
        let (service, before) = (self.service(node), node.health.lock().avoidances);
        let avoidance = tokio::spawn(async move {
            sleep(pause_after(before)).await;
            while timeout(SILENCE_MAX, service.read(request_for(&[], None))).await.is_err() {
                sleep(AVOIDANCE).await;
            }
        });
        let mut health = node.health.lock();
        health.avoidances = before.saturating_add(1);
        health.avoidance = Some(AbortOnDropHandle::new(avoidance));
    }
}

/// How long to leave alone what has failed, after so many pauses that did not help.
pub(super) fn pause_after(pauses: u32) -> Duration {
    AVOIDANCE * 2u32.pow(pauses.min(DOUBLINGS_MAX))
}

/// When to repeat a request that is sent now, and was first sent at `asked_at`. A long fetch is asked for less often.
pub(super) fn repeat_time(asked_at: Instant) -> Instant {
    Instant::now() + (asked_at.elapsed() / 4).clamp(ASK_INTERVAL_MIN, ASK_INTERVAL_MAX)
}

fn request_for(wanted: &[ShardChunks], fetch_for: Option<ReadPurpose>) -> GroupRequest {
    let (mut stripes, mut reads) = (Vec::<Stripe>::new(), Vec::with_capacity(wanted.len()));
    for ShardChunks { stripe, index, range, .. } in wanted {
        let number = stripes.iter().rposition(|known| *known == **stripe).unwrap_or(stripes.len());
        if number == stripes.len() {
            stripes.push(Stripe::clone(stripe));
        }
        let read = ShardRead { shard: stripe.shard(usize::from(*index)).proven_chunks(), range: range.clone() };
        reads.push(GroupRead { stripe: number as u32, read });
    }
    GroupRequest { purpose: fetch_for.unwrap_or(ReadPurpose::Other), may_fetch: fetch_for.is_some(), stripes, reads }
}

impl GroupNodeList {
    /// The indices of the best two owners of a shard, the best first.
    fn owners(&self, key: ShardKey) -> impl Iterator<Item = usize> + use<> {
        let known = self.owners.lock().get(key.rank_key()).copied();
        let owners = known.unwrap_or_else(|| {
            let ranked = ranked_owners(key.rank_key(), &self.candidates, 2);
            let owners = [0, 1].map(|rank| ranked.get(rank).map(|&index| index as u32));
            self.owners.lock().insert(key.rank_key(), owners);
            owners
        });
        owners.into_iter().flatten().map(|index| index as usize)
    }

    /// The index of the node to ask for a shard: its owner or, if that is avoided, the next in rank.
    pub fn node_for(&self, key: ShardKey) -> Option<usize> {
        self.owners(key).find(|&index| !self.nodes[index].is_avoided())
    }

    /// Whether no other node ranks first for a shard.
    pub fn is_owner(&self, id: CacheNodeId, key: ShardKey) -> bool {
        self.owners(key).next().is_none_or(|index| self.listed[index].id == id)
    }

    /// The nodes that were the owner of a shard before this one, the latest first.
    pub fn earlier_owners(&self, id: CacheNodeId, key: ShardKey) -> Vec<Arc<GroupNode>> {
        let Some(owner) = self.listed.iter().position(|node| node.id == id) else { return Vec::new() };
        let indices = earlier_owners(key.rank_key(), &self.candidates, owner);
        indices.into_iter().map(|index| self.nodes[index].clone()).collect()
    }

    /// The next list. A node that has joined again is a new one, and is not avoided.
    fn followed_by(&self, listed: Arc<[CacheNode]>) -> GroupNodeList {
        let known: BTreeMap<CacheNodeId, &Arc<GroupNode>> =
            self.nodes.iter().map(|node| (node.listed.id, node)).collect();
        let (mut candidates, mut nodes) = (Vec::new(), Vec::new());
        for node in listed.iter() {
            candidates.push(OwnerCandidate { id: node.id.0, size_bytes: node.size_bytes, joined: node.joined });
            nodes.push(match known.get(&node.id).copied() {
                Some(same) if same.listed == *node => Arc::clone(same),
                _ => {
                    let [window, waited_window] = [NODE_WINDOW_BYTES as usize; 2].map(Semaphore::new).map(Arc::new);
                    Arc::new(GroupNode { listed: node.clone(), window, waited_window, health: Mutex::default() })
                }
            });
        }
        GroupNodeList { listed, candidates, nodes, owners: Mutex::default() }
    }
}

impl GroupNode {
    pub fn is_avoided(&self) -> bool {
        self.health.lock().avoidance.as_ref().is_some_and(|task| !task.is_finished())
    }
}

impl ShardChunks {
    /// The chunks that cover a range of a shard. `None` if the shard has no hash. The record must be
    /// [checked](crate::stripe::check_range).
    pub fn new(stripe: &Arc<Stripe>, index: u8, range: &Range<u32>) -> Option<ShardChunks> {
        let hash = stripe.hash(index.into())?;
        let range = widen_to_chunks(range, stripe.shape.shard_len(index.into()) as u32);
        Some(ShardChunks { stripe: stripe.clone(), index, hash, range })
    }

    pub fn key(&self) -> ShardKey {
        ShardKey::new(self.hash, self.stripe.shape.shard_len(self.index.into()) as u32)
    }

    fn verify(&self, answer: GroupAnswer) -> Result<ChunksAnswer> {
        let ShardBlocks { offset, data, .. } = match answer {
            GroupAnswer::Blocks(blocks) => blocks,
            GroupAnswer::Fetching => return Ok(ChunksAnswer::Fetching),
            GroupAnswer::Absent | GroupAnswer::Failed(_) => return Ok(ChunksAnswer::Absent),
        };
        let len = self.range.len();
        if offset != self.range.start || data.len() < len {
            let message = format!("received {} bytes at {offset} instead of bytes {:?}", data.len(), self.range);
            return Err(Error::new(ErrorKind::Corrupt, message));
        }
        let (chunks, proof) = data.split_at(len);
        self.hash.verify_chunks(self.key().len as usize, offset as usize, chunks, proof)?;
        Ok(ChunksAnswer::Verified(data.slice(..len)))
    }
}
