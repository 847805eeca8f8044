//! [`ShardOwner`]: the shards of one cache node. It fetches a missing shard once and whole, however many readers wait.
//!
//! It returns only bytes that match the hash in the request. Its fetches bypass the readers of its client and have their
//! own memory. They wait only for storage and for nodes that joined earlier, so owners cannot deadlock.
//!
//! # Joining
//! A node knows all nodes that joined before it, but may not know later ones yet. So each reader asks a present or an
//! earlier owner of its shard, and an owner asks all earlier ones before it asks storage:
//! - If one has the shard or is fetching it, the new owner takes it from there.
//! - If one lacks it, that one does not fetch it during [`HANDOVER`]. Its readers learn of the new owner meanwhile.

use super::CacheGroupStats;
use super::nodes::{ChunksAnswer, GroupNode, GroupNodeList, GroupNodes, ShardChunks, pause_after, repeat_time};
use super::shard_files::{ShardFiles, ShardKey};
use crate::cache::Cache;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Stripe, widen_to_blocks};
use crate::memory::{MemoryBudget, MemoryUse};
use crate::policy::group::{OwnedShards, Purpose};
use crate::stripe::{StripeIo, check_range};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use torchfs_protocol::blocking::{blocking, spawn_blocking};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::group::{CacheNodeId, CacheNodeService, GroupAnswer, GroupRequest, ReadPurpose};
use torchfs_protocol::metrics::{GROUP_FETCHED_BYTES, GROUP_HELD_BYTES, GROUP_SERVED_BYTES, InstanceCounter};
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::shard::{ShardBlocks, ShardRead};

/// A request waits this long for fetches, and as long for memory. Together that is less than readers bear silence.
const REQUEST_WAIT: Duration = Duration::from_millis(500);

/// Most bytes of the requests of other clients that wait for fetches. The server has reserved memory for their answers,
/// and must keep some for shards that are here. Further requests get `Fetching` at once.
const WAITING_BYTES_MAX: usize = 24 << 20;

/// How long an owner leaves a shard to a later owner that has asked for it. Lists of nodes are about a second old.
const HANDOVER: Duration = Duration::from_secs(3);

/// Most shards that are remembered for that.
const HANDOVERS_MAX: usize = 16 * 1024;

/// Most fetches that run or wait. The readers of further shards ask again.
const FETCHES_MAX: usize = 4096;

/// A fetch takes at least this much memory, which bounds the requests for tiny shards.
const FETCH_BYTES_MIN: u32 = 256 << 10;

/// How long nothing is fetched after the disk was full or has failed.
const DISK_PAUSE: Duration = Duration::from_secs(30);

/// Readers do not wait for fetches that have made no progress for this long.
const STALL: Duration = Duration::from_secs(10);

/// An owner pauses after this many fetches in a row have not reached storage.
const FAILED_FETCHES_MAX: u32 = 4;

/// Nothing is fetched after records have named this many storage nodes. Each takes memory, and they are invented.
const STORAGE_NODES_MAX: usize = 16 * 1024;

/// One cache node.
#[derive(Debug)]
pub(super) struct ShardOwner {
    size_bytes: u64,
    files: ShardFiles,
    nodes: Arc<GroupNodes>,
    stripes: StripeIo,
    state: Mutex<OwnerState>,
    began: Instant,
    /// Has [`WAITING_BYTES_MAX`] permits.
    waiting: Semaphore,
    fetch_memory: Semaphore,
    answer_memory: Arc<Semaphore>,
    answer_bytes_max: usize,
    /// Ends the fetches. They outlive their requests.
    closing: CancellationToken,
    served_bytes: InstanceCounter,
    fetched_bytes: InstanceCounter,
    last_served: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct OwnerState {
    /// It also has the shards that are being fetched.
    room: OwnedShards<ShardKey>,
    fetches: HashMap<ShardKey, FetchEnd>,
    /// When later owners asked for missing shards: the latest, and those before.
    handovers: [HashMap<ShardKey, Instant>; 2],
    paused_until: Option<Instant>,
    outage: OwnerOutage,
    /// When the fetches were last seen to make progress, and what storage had sent to this client by then.
    progress: (Instant, u64),
    /// The shards of the process before, until an order reads one of them.
    restored: HashSet<ShardKey>,
    /// The latest search for shards that have other owners now, and its list.
    sweep: Option<(Arc<GroupNodeList>, JoinHandle<()>)>,
}

/// What has happened since a fetch from storage last succeeded.
#[derive(Debug, Default)]
struct OwnerOutage {
    failed_fetches: u32,
    pauses: u32,
    paused_until: Option<Instant>,
}

/// Gets a value when a fetch has ended. `Ok` does not say that the disk has taken the shard.
type FetchEnd = watch::Receiver<Option<Result<()>>>;

/// A valid read of a request.
struct OwnerRead {
    chunks: ShardChunks,
    is_proven: bool,
}

/// How far a read has come.
enum OwnerStep {
    Fetch(OwnerRead, FetchEnd),
    Disk(OwnerRead),
    Answer(GroupAnswer),
}

/// Who sends requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Requester {
    OwnReader,
    OtherClient,
}

/// An owner as others call it. Its reference is weak, because the owner holds the link that holds this.
#[derive(Debug)]
struct OwnerService {
    owner: Weak<ShardOwner>,
    requester: Requester,
}

#[async_trait]
impl CacheNodeService for OwnerService {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        let owner =
            self.owner.upgrade().ok_or_else(|| Error::new(ErrorKind::Unavailable, "the cache node has ended"))?;
        let answers = owner.answer(request, self.requester).await?;
        if self.requester == Requester::OtherClient && !answers.is_empty() {
            *owner.last_served.lock() = Some(Instant::now());
            let bytes = |answer: &GroupAnswer| match answer {
                GroupAnswer::Blocks(blocks) => blocks.data.len() as u64,
                _ => 0,
            };
            owner.served_bytes.add(answers.iter().map(bytes).sum());
        }
        Ok(answers)
    }
}

impl ShardOwner {
    /// Opens the owned shards in the directory of a cache. It keeps the shards of the process before, and its id unless told.
    pub async fn open(
        cache: Cache,
        size_bytes: u64,
        needs_new_id: bool,
        nodes: Arc<GroupNodes>,
        stripes: &StripeIo,
        memory: MemoryBudget,
    ) -> Result<Arc<ShardOwner>> {
        let (files, room) = blocking(move || {
            let ((files, found), mut room) = (ShardFiles::open(cache, needs_new_id)?, OwnedShards::new(size_bytes));
            // Their purposes are not stored, so their space counts as free until they are read.
            for key in found {
                let evicted = room.admit(key, key.disk_bytes(), Purpose::Stream, Duration::ZERO);
                files.remove(&evicted.unwrap_or_else(|| vec![key]));
                room.demote(key);
            }
            Ok((files, room))
        })
        .await?;
        GROUP_HELD_BYTES.set(room.held_bytes() as f64);
        let state = OwnerState {
            restored: room.keys().into_iter().collect(),
            room,
            fetches: HashMap::new(),
            handovers: Default::default(),
            paused_until: None,
            outage: OwnerOutage::default(),
            progress: (Instant::now(), 0),
            sweep: None,
        };
        let answer_bytes_max = memory.share_bytes(MemoryUse::GroupAnswers) as usize;
        Ok(Arc::new(ShardOwner {
            size_bytes,
            files,
            nodes,
            stripes: stripes.for_foreign_records(),
            state: Mutex::new(state),
            began: Instant::now(),
            waiting: Semaphore::new(WAITING_BYTES_MAX),
            fetch_memory: Semaphore::new(memory.share_bytes(MemoryUse::GroupFetches) as usize),
            answer_memory: Arc::new(Semaphore::new(answer_bytes_max)),
            answer_bytes_max,
            closing: CancellationToken::new(),
            served_bytes: InstanceCounter::new(&GROUP_SERVED_BYTES),
            fetched_bytes: InstanceCounter::new(&GROUP_FETCHED_BYTES),
            last_served: Mutex::default(),
        }))
    }

    pub fn id(&self) -> CacheNodeId {
        self.files.id
    }

    pub fn service(self: &Arc<Self>, requester: Requester) -> Arc<dyn CacheNodeService> {
        Arc::new(OwnerService { owner: Arc::downgrade(self), requester })
    }

    pub fn last_served(&self) -> Option<Instant> {
        *self.last_served.lock()
    }

    /// The counters that an owner has.
    pub fn stats(&self) -> CacheGroupStats {
        CacheGroupStats {
            size_bytes: self.size_bytes,
            held_bytes: self.state.lock().room.held_bytes(),
            served_bytes: self.served_bytes.get(),
            fetched_bytes: self.fetched_bytes.get(),
            ..CacheGroupStats::default()
        }
    }

    pub fn close(&self) {
        self.closing.cancel();
    }

    async fn answer(self: &Arc<Self>, request: GroupRequest, requester: Requester) -> Result<Vec<GroupAnswer>> {
        request.check()?;
        let reserved_bytes: usize = match requester {
            Requester::OwnReader => 0,
            Requester::OtherClient => request.reads.iter().map(|each| each.read.range.len().min(SHARD_BYTES_MAX)).sum(),
        };
        let waiting = self.waiting.try_acquire_many(reserved_bytes as u32).ok();
        let deadline = Instant::now() + if waiting.is_some() { REQUEST_WAIT } else { Duration::ZERO };
        let (mut steps, mut disk_bytes) = (Vec::with_capacity(request.reads.len()), 0usize);
        for step in self.look_up_all(request) {
            let step = match step {
                OwnerStep::Fetch(read, end) => match timeout_at(deadline, wait_for_end(end)).await {
                    Ok(Ok(())) => OwnerStep::Disk(read),
                    Ok(Err(error)) => OwnerStep::Answer(GroupAnswer::Failed(error)),
                    Err(_) => OwnerStep::Answer(self.answer_while_fetching()),
                },
                step => step,
            };
            if let OwnerStep::Disk(read) = &step {
                disk_bytes += read.chunks.range.len();
            }
            steps.push(step);
        }
        drop(waiting);
        if disk_bytes == 0 {
            return Ok(steps.into_iter().map(OwnerStep::into_answer).collect());
        }
        let memory = self.answer_memory.clone().acquire_many_owned(disk_bytes.min(self.answer_bytes_max) as u32);
        let Ok(Ok(memory)) = timeout(REQUEST_WAIT, memory).await else {
            return Ok(steps.into_iter().map(OwnerStep::into_answer).collect());
        };
        let owner = self.clone();
        self.files
            .health()
            .run(move || {
                let finish = |step: OwnerStep| match step {
                    OwnerStep::Disk(read) => owner.read_from_disk(&read),
                    step => step.into_answer(),
                };
                let answers: Vec<GroupAnswer> = steps.into_iter().map(finish).collect();
                drop(memory);
                Ok(answers)
            })
            .await
    }

    fn answer_while_fetching(&self) -> GroupAnswer {
        if self.is_stalled(&mut self.state.lock()) {
            let message = format!("the cache node has received nothing from storage for {STALL:?}");
            return GroupAnswer::Failed(Error::new(ErrorKind::Timeout, message));
        }
        GroupAnswer::Fetching
    }

    /// Whether fetches run and make no progress. However slow storage is, they are not stalled while it sends.
    fn is_stalled(&self, state: &mut OwnerState) -> bool {
        let received_bytes = self.stripes.traffic().received_bytes;
        if state.fetches.is_empty() || received_bytes != state.progress.1 {
            state.progress = (Instant::now(), received_bytes);
        }
        state.progress.0.elapsed() >= STALL
    }

    fn note_progress(&self) {
        self.state.lock().progress.0 = Instant::now();
    }

    fn look_up_all(self: &Arc<Self>, request: GroupRequest) -> Vec<OwnerStep> {
        let fetch_for = request.may_fetch.then_some(match request.purpose {
            ReadPurpose::Order(dataset) => Purpose::Order(dataset),
            ReadPurpose::Stream => Purpose::Stream,
            ReadPurpose::Other => Purpose::Other,
        });
        let stripes: Vec<Arc<Stripe>> = request.stripes.into_iter().map(Arc::new).collect();
        let (list, mut steps) = (self.nodes.list(), Vec::with_capacity(request.reads.len()));
        for each in &request.reads {
            steps.push(match OwnerRead::checked(&stripes[each.stripe as usize], &each.read) {
                Ok(read) => self.look_up(&list, read, fetch_for),
                Err(error) => OwnerStep::Answer(GroupAnswer::Failed(error)),
            });
        }
        steps
    }

    /// Finds a shard or its fetch. With a purpose, starts a fetch if there is space.
    fn look_up(self: &Arc<Self>, list: &Arc<GroupNodeList>, read: OwnerRead, fetch_for: Option<Purpose>) -> OwnerStep {
        let key = read.chunks.key();
        // A node that stands in for the owner evicts only for streams, whose shards leave by themselves.
        let owned_for = fetch_for.filter(|purpose| *purpose == Purpose::Stream || list.is_owner(self.id(), key));
        let mut state = self.state.lock();
        let now = self.began.elapsed();
        if let Some(purpose) = owned_for {
            state.room.touch(key, purpose, now);
        }
        if let Some(end) = state.fetches.get(&key) {
            return OwnerStep::Fetch(read, end.clone());
        }
        if state.room.contains(key) {
            // The same dataset is read again. Its misses must not evict the shards that it has not reached yet.
            if matches!(owned_for, Some(Purpose::Order(_))) && state.restored.contains(&key) {
                for restored in std::mem::take(&mut state.restored) {
                    state.room.touch(restored, Purpose::Stream, now);
                }
            }
            return OwnerStep::Disk(read);
        }
        if fetch_for.is_none() {
            state.note_handover(key);
            return OwnerStep::Answer(GroupAnswer::Absent);
        }
        if state.is_handed_over(key) || state.fetches.len() >= FETCHES_MAX {
            return OwnerStep::Answer(GroupAnswer::Fetching);
        }
        let is_paused = state.paused_until.is_some_and(|until| Instant::now() < until);
        let is_cut_off = state.outage.is_paused() || self.is_stalled(&mut state);
        // A small read is sooner at storage than behind the queue of fetches.
        let would_queue = fetch_for == Some(Purpose::Other) && self.fetch_memory.available_permits() == 0;
        if is_paused || is_cut_off || would_queue || self.stripes.known_nodes() >= STORAGE_NODES_MAX {
            return OwnerStep::Answer(GroupAnswer::Absent);
        }
        let is_free = key.disk_bytes() <= self.size_bytes - state.room.held_bytes();
        let purpose = owned_for.or(is_free.then_some(Purpose::Stream));
        let Some(evicted) = purpose.and_then(|purpose| state.room.admit(key, key.disk_bytes(), purpose, now)) else {
            self.sweep(&mut state, list);
            return OwnerStep::Answer(GroupAnswer::Absent);
        };
        if owned_for.is_none() {
            state.room.demote(key);
        }
        state.room.pin(key);
        state.restored.remove(&key);
        let (sender, end) = watch::channel(None);
        state.fetches.insert(key, end.clone());
        drop(state);
        let (owner, shard) = (self.clone(), ShardChunks { range: 0..key.len, ..read.chunks.clone() });
        drop(tokio::spawn(async move {
            let ended = owner.closing.run_until_cancelled(Box::pin(owner.fill(shard, evicted))).await;
            sender.send_replace(ended);
        }));
        OwnerStep::Fetch(read, end)
    }

    /// Frees the space of the shards whose owner is now a node that joined later. Their dataset would protect them for
    /// ever.
    fn sweep(self: &Arc<Self>, state: &mut OwnerState, list: &Arc<GroupNodeList>) {
        if state.sweep.as_ref().is_some_and(|(swept, task)| Arc::ptr_eq(swept, list) || !task.is_finished()) {
            return;
        }
        let (owner, nodes) = (self.clone(), list.clone());
        let task = spawn_blocking(move || {
            let keys = owner.state.lock().room.keys();
            for key in keys.into_iter().take_while(|_| !owner.closing.is_cancelled()) {
                if !nodes.is_owner(owner.id(), key) {
                    owner.state.lock().room.demote(key);
                }
            }
        });
        state.sweep = Some((list.clone(), task));
    }

    /// Runs the fetch of a shard that has its space.
    async fn fill(self: &Arc<Self>, shard: ShardChunks, evicted: Vec<ShardKey>) -> Result<()> {
        let key = shard.key();
        let stored = self.fetch_and_store(shard, evicted).await;
        let mut state = self.state.lock();
        state.fetches.remove(&key);
        match &stored {
            Ok(Ok(())) => {
                state.room.unpin(key);
                state.progress.0 = Instant::now();
            }
            Ok(Err(error)) => {
                state.room.remove(key);
                let before = state.paused_until.replace(Instant::now() + DISK_PAUSE);
                if before.is_none_or(|until| until <= Instant::now()) {
                    tracing::warn!(%error, "this cache node accepts no more shards for {DISK_PAUSE:?}");
                }
            }
            Err(_) => state.room.remove(key),
        }
        GROUP_HELD_BYTES.set(state.room.held_bytes() as f64);
        stored.map(drop)
    }

    /// The outer error is that of storage, the inner one that of the disk.
    async fn fetch_and_store(self: &Arc<Self>, shard: ShardChunks, evicted: Vec<ShardKey>) -> Result<Result<()>> {
        let (owner, key) = (self.clone(), shard.key());
        let made_room = self.files.health().run(move || {
            owner.files.remove(&evicted);
            owner.files.check_space(key)
        });
        if let Err(error) = made_room.await {
            return Ok(Err(error));
        }
        // The semaphore is never closed, and has space for any shard. Each holder has deadlines.
        let _memory = self.fetch_memory.acquire_many(key.len.max(FETCH_BYTES_MIN)).await;
        let (owner, bytes) = (self.clone(), self.fetch(&shard).await?);
        Ok(self.files.health().run(move || owner.files.write(key, &bytes)).await)
    }

    /// Returns a whole, verified shard: from an earlier owner, or else from storage.
    async fn fetch(&self, shard: &ShardChunks) -> Result<Bytes> {
        let earlier = self.nodes.list().earlier_owners(self.id(), shard.key());
        for node in earlier {
            if let Some(bytes) = self.take_over(&node, shard).await {
                return Ok(bytes);
            }
        }
        let is_paused = self.state.lock().outage.is_paused();
        if is_paused {
            return Err(Error::new(ErrorKind::Unavailable, "the cache node cannot reach storage"));
        }
        let fetched = Box::pin(self.stripes.read_shard(&shard.stripe, shard.index)).await;
        self.state.lock().outage.note(fetched.as_ref().err());
        let bytes = fetched?;
        self.fetched_bytes.add(bytes.len() as u64);
        Ok(bytes)
    }

    /// Returns a shard that an earlier owner has or is fetching.
    async fn take_over(&self, node: &GroupNode, shard: &ShardChunks) -> Option<Bytes> {
        let asked_at = Instant::now();
        while !node.is_avoided() {
            let again_at = repeat_time(asked_at);
            let mut asking = Box::pin(self.nodes.ask(node, vec![shard.clone()], None));
            // The request has deadlines of its own, and the earlier owner tells when it is stalled.
            let answers = loop {
                if let Ok(answers) = timeout(STALL / 2, &mut asking).await {
                    break answers;
                }
                self.note_progress();
            };
            let answer = answers?.pop()?;
            match answer {
                ChunksAnswer::Verified(bytes) => return Some(bytes),
                ChunksAnswer::Fetching if !self.nodes.gives_up_on(node, asked_at) => {
                    self.note_progress();
                    sleep_until(again_at).await;
                }
                ChunksAnswer::Fetching | ChunksAnswer::Absent => break,
            }
        }
        None
    }

    /// Blocks on the disk. A shard that cannot be read is dropped, so the next request fetches it again.
    fn read_from_disk(&self, OwnerRead { chunks, is_proven }: &OwnerRead) -> GroupAnswer {
        let key = chunks.key();
        let offset = widen_to_blocks(&chunks.range, key.len).start;
        let answer = self.files.read(key, chunks.hash, &chunks.range).and_then(|(blocks, hashes)| {
            let checksums = if *is_proven { Vec::new() } else { block_checksums(&blocks) };
            let blocks = ShardBlocks { offset, data: blocks.into(), checksums };
            if *is_proven { blocks.into_proven_chunks(&chunks.range, &hashes) } else { Ok(blocks) }
        });
        let error = match answer {
            Ok(blocks) => return GroupAnswer::Blocks(blocks),
            Err(error) => error,
        };
        let mut state = self.state.lock();
        // It may have been evicted meanwhile, and even be on its way back.
        if state.room.contains(key) && !state.fetches.contains_key(&key) && !error.is_out_of_descriptors() {
            state.room.remove(key);
            GROUP_HELD_BYTES.set(state.room.held_bytes() as f64);
            drop(state);
            tracing::warn!(%error, "a shard of the cache group cannot be read from the local disk, and is dropped");
            self.files.discard(key, &error);
        }
        GroupAnswer::Absent
    }
}

async fn wait_for_end(mut end: FetchEnd) -> Result<()> {
    let ended = end.wait_for(Option::is_some).await.ok().and_then(|ended| Option::clone(&ended));
    ended.unwrap_or_else(|| Err(Error::new(ErrorKind::Unavailable, "the cache node has ended")))
}

impl OwnerState {
    fn note_handover(&mut self, key: ShardKey) {
        if self.handovers[0].len() >= HANDOVERS_MAX / 2 {
            self.handovers.swap(0, 1);
            self.handovers[0].clear();
        }
        self.handovers[0].insert(key, Instant::now());
    }

    fn is_handed_over(&self, key: ShardKey) -> bool {
        self.handovers.iter().filter_map(|asked| asked.get(&key)).any(|at| at.elapsed() < HANDOVER)
    }
}

impl OwnerOutage {
    fn is_paused(&self) -> bool {
        self.paused_until.is_some_and(|until| Instant::now() < until)
    }

    /// Records the end of a fetch from storage.
    fn note(&mut self, failure: Option<&Error>) {
        let Some(error) = failure else {
            *self = OwnerOutage::default();
            return;
        };
        if self.is_paused() || !matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) {
            return;
        }
        self.failed_fetches = self.failed_fetches.saturating_add(1);
        if self.failed_fetches >= FAILED_FETCHES_MAX {
            let pause = pause_after(self.pauses);
            self.pauses = self.pauses.saturating_add(1);
            self.paused_until = Some(Instant::now() + pause);
            tracing::warn!(%error, "this cache node cannot reach storage, and fetches nothing for {pause:?}");
        }
    }
}

impl OwnerRead {
    /// Checks a record and a read that another client has sent.
    fn checked(stripe: &Arc<Stripe>, read: &ShardRead) -> Result<OwnerRead> {
        check_range(stripe, &(0..0))?;
        let proven = read.shard.proven_shard();
        let shard = proven.unwrap_or(read.shard);
        let len = stripe.shape.shard_len(shard.index.into());
        if read.range.is_empty() || read.range.start as usize >= len {
            let message = format!("range {:?} of shard {shard} of {len} bytes", read.range);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let without_hash = || Error::new(ErrorKind::InvalidInput, format!("the record of shard {shard} has no hash"));
        let chunks = ShardChunks::new(stripe, shard.index, &read.range).ok_or_else(without_hash)?;
        Ok(OwnerRead { chunks, is_proven: proven.is_some() })
    }
}

impl OwnerStep {
    /// The reader asks again for what is not finished.
    fn into_answer(self) -> GroupAnswer {
        match self {
            OwnerStep::Answer(answer) => answer,
            OwnerStep::Fetch(..) | OwnerStep::Disk(_) => GroupAnswer::Fetching,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_owner_pauses_longer_each_time_until_it_reaches_storage() {
        let (mut outage, late) = (OwnerOutage::default(), Error::new(ErrorKind::Timeout, "late"));
        (1..FAILED_FETCHES_MAX).for_each(|_| outage.note(Some(&late)));
        outage.note(Some(&Error::new(ErrorKind::Corrupt, "storage has answered")));
        for seconds in [30, 60] {
            assert!(!outage.is_paused());
            (0..3).for_each(|_| outage.note(Some(&late)));
            tokio::time::sleep(Duration::from_secs(seconds - 1)).await;
            assert!(outage.is_paused());
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        outage.note(None);
        outage.note(Some(&late));
        assert!(!outage.is_paused());
    }
}
