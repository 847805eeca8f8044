//! [`ChangeQueue`]: write-back. It acknowledges small changes at once, and commits them to the cluster later, in order.
//!
//! A *delegation* from the metadata leader makes that safe. It is this client's exclusive right to the names in some
//! directories, and to a range of new inode numbers. Other clients wait until the leader has recalled it.
//!
//! 1. [`predict`] computes the response that metadata will give to an operation. The caller gets that response.
//! 2. [`state`] appends the change to a *sequence*: a batch that one request commits atomically.
//! 3. [`view`] shows the queued changes to this client's queries. The session's cache below has only committed state.
//! 4. [`committer`] writes the content of the oldest sequence to storage nodes, and then commits the sequence.
//!
//! Every other change waits for the queue ([`direct`]), so the cluster always has a prefix of each job's changes. The
//! queue is only in memory. If a commit fails, [`refusal`] saves the changes to disk, and [`replay`] applies them when
//! the user runs `torchfs recover`. docs/decisions/0068-write-back.md has the reasons.

mod admission;
mod change;
mod committer;
mod destinations;
mod direct;
mod files;
mod granter;
mod job;
mod predict;
mod progress;
mod reach;
mod readers;
mod refusal;
mod relocation;
mod replay;
#[cfg(test)]
mod replay_test;
mod saved;
mod state;
mod view;

pub use job::Job;
pub use refusal::QueueMarkGuard;
pub use state::WriteBackStats;

use super::recovery::is_recovering;
use super::recovery::queue_mark::{MarkHold, MarkKey};
use super::recovery::store::RecoveryStore;
use super::writing::staging::Staging;
use super::{Client, Inner, Vfs};
use crate::AsPath;
use crate::error::{Context, Result};
use crate::ids::InodeId;
use crate::namespace::{ChangeAcceptor, shown};
use crate::stripe::StripeIo;
use async_trait::async_trait;
use futures::future::BoxFuture;
use granter::{GrantRequest, PendingGrant};
use parking_lot::Mutex;
use predict::{FirstContent, Obstacle};
use reach::ChangeOrigin;
use state::{QueueState, QueuedSequence};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use torchfs_protocol::meta::{
    Attr, ChangedObject, DeferredOp, MetaOp, MetaQuery, MetaRequest, MetaResponse, MetaSession, Name, OpReply,
    QueryReply, SessionLayer, WRITE_BACK_INODE, WatchAnswer, WriteBackSetting,
};
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::waits::{WaitCause, waiting_for};

/// Obstacles that an operation tries to overcome before it goes to metadata. Waits for room do not count.
const OBSTACLES_MAX: usize = 8;
/// Maximum number of callers in the line for a delegation.
const GRANT_REQUESTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct ChangeQueue {
    /// Below the queue: its requests do not wait for it.
    session: MetaSession,
    stripes: StripeIo,
    retry_timeout: RetryTimeout,
    recovery: Option<Arc<RecoveryStore>>,
    staging: Arc<Staging>,
    root: InodeId,
    /// For its open files. The queue outlives the client until it is empty.
    client: Weak<Inner>,
    state: Mutex<QueueState>,
    /// Whether the state has no sequence and no refusal. Queries read it without the lock.
    is_empty: AtomicBool,
    /// The keys of the state's sequences. It is locked after the state.
    mark: Mutex<BTreeMap<MarkKey, MarkHold>>,
    refusal_added: Notify,
    /// Only one caller at a time saves a queue again.
    save_turn: Semaphore,
    commit_needed: Notify,
    return_needed: Notify,
    direct_ended: watch::Sender<()>,
    grant_requests: mpsc::Sender<PendingGrant>,
    /// The inodes of the latest refusal.
    refused: watch::Sender<Vec<InodeId>>,
}

impl ChangeQueue {
    /// Starts the task of the queue. When the guard is dropped, it commits the queue and ends.
    fn start(client: &Arc<Inner>) -> (Arc<ChangeQueue>, DropGuard) {
        let (grant_requests, requests) = mpsc::channel(GRANT_REQUESTS_MAX);
        let saved_bytes_max = client.recovery.as_ref().map_or(u64::MAX, |recovery| recovery.limit_bytes);
        // Callers wait while this much content is queued.
        let bytes_max = client.memory.share_bytes(crate::memory::MemoryUse::WriteBack).min(saved_bytes_max / 2);
        let refusals = client.recovery.as_deref().map(|it| refusal::inherited(it, client.root)).unwrap_or_default();
        let queue = Arc::new(ChangeQueue {
            session: client.namespace.below_layer(),
            stripes: client.stripes.clone(),
            retry_timeout: client.retry_timeout.clone(),
            recovery: client.recovery.clone(),
            staging: client.writing.staging.clone(),
            root: client.root,
            client: Arc::downgrade(client),
            is_empty: AtomicBool::new(refusals.is_empty()),
            state: Mutex::new(QueueState::new(bytes_max, refusals)),
            mark: Mutex::default(),
            refusal_added: Notify::new(),
            save_turn: Semaphore::new(1),
            commit_needed: Notify::new(),
            return_needed: Notify::new(),
            direct_ended: watch::Sender::default(),
            grant_requests,
            refused: watch::Sender::default(),
        });
        client.namespace.set_queue(Arc::downgrade(&queue));
        let (task, is_dropped) = (queue.clone(), CancellationToken::new());
        let guard = is_dropped.clone().drop_guard();
        let namespace = client.namespace.clone();
        tokio::spawn(async move {
            // It renews the lease and receives recalls until the queue is committed.
            let _watching = namespace;
            let end = async {
                is_dropped.cancelled().await;
                task.close().await;
            };
            tokio::select! {
                biased;
                () = end => {}
                never = Box::pin(task.commit_continually()) => match never {},
                never = Box::pin(task.grant_continually(requests)) => match never {},
                never = Box::pin(task.watch_cache_dir()) => match never {},
            }
        });
        (queue, guard)
    }

    /// Queues an operation, and returns its answer. Returns `None` if it must go to metadata.
    async fn enqueue(&self, op: &MetaOp, content: &FirstContent) -> Option<OpReply> {
        if is_recovering() {
            return None;
        }
        let (mut obstacles, mut holds, mut job, mut checked) = (0, Vec::new(), None, None);
        loop {
            if job.is_none() && self.state.lock().open_grant().is_some() {
                job = Some(Job::current());
            }
            let (obstacle, mut direct_ended) = {
                let mut state = self.state.lock();
                let prepared = predict::predict(&state, &self.session, op, content).and_then(|predicted| {
                    let is_checked = state.refusals.is_empty() || checked == Some(state.refusals_added);
                    let origin = state.origin(job.filter(|_| is_checked).ok_or(Obstacle::Unchecked)?, &predicted.0);
                    self.keep_mark(&origin, &mut holds).map(|()| (predicted, origin))
                });
                match prepared {
                    Ok(((change, effects, reply), origin)) => {
                        if state.add(change, effects, origin) {
                            self.note_length(&state);
                            self.commit_needed.notify_one();
                        }
                        return Some(reply);
                    }
                    Err(obstacle) => (obstacle, self.direct_ended.subscribe()),
                }
            };
            obstacles += usize::from(!matches!(obstacle, Obstacle::Full | Obstacle::Unchecked));
            let may_succeed = match obstacle {
                Obstacle::NotQueued => false,
                _ if obstacles > OBSTACLES_MAX => false,
                Obstacle::Unknown(query) => {
                    let answer = Box::pin(self.session.query(query)).await;
                    !answer.is_err_and(|error| error.kind().is_transient())
                }
                Obstacle::Undelegated(ino) => {
                    waiting_for(WaitCause::Metadata, self.request(GrantRequest::Directory(ino))).await
                }
                Obstacle::NoNumber => waiting_for(WaitCause::Metadata, self.request(GrantRequest::Numbers)).await,
                Obstacle::Unmarked(keys) => {
                    holds = Box::pin(self.recovery.as_ref()?.mark.hold(keys)).await?;
                    true
                }
                Obstacle::Unchecked => {
                    checked = Some(self.state.lock().refusals_added);
                    Box::pin(self.check_changes(*job.get_or_insert_with(Job::current), &[op])).await.is_ok()
                }
                Obstacle::Full => self.wait_for(VecDeque::front_mut).await.is_ok(),
                Obstacle::DirectRequest => waiting_for(WaitCause::Metadata, direct_ended.changed()).await.is_ok(),
            };
            if !may_succeed {
                return None;
            }
        }
    }

    /// Makes sure that the dirty marker names a change that is about to be queued. `holds` are the caller's own, from
    /// the last [`Obstacle::Unmarked`].
    fn keep_mark(&self, origin: &ChangeOrigin, holds: &mut Vec<MarkHold>) -> Result<(), Obstacle> {
        let mut held = self.mark.lock();
        let is_held = |key| held.contains_key(&key) || holds.iter().any(|hold| hold.key == key);
        if self.recovery.is_some() && !origin.mark_keys(self.root).all(is_held) {
            return Err(Obstacle::Unmarked(origin.mark_keys(self.root).collect()));
        }
        held.extend(holds.drain(..).map(|hold| (hold.key, hold)));
        Ok(())
    }

    /// Call this when sequences or refusals have come or gone.
    fn note_length(&self, state: &QueueState) {
        let origins = state.sequences.iter().flat_map(|sequence| &sequence.origins);
        let needed: BTreeSet<MarkKey> = origins.flat_map(|origin| origin.mark_keys(self.root)).collect();
        self.mark.lock().retain(|key, _| needed.contains(key));
        self.is_empty.store(state.sequences.is_empty() && state.refusals.is_empty(), Ordering::Release);
    }

    /// Commits the queue up to one of its sequences. It takes at most the client's retry timeout for each.
    fn wait_for<'a>(
        &'a self,
        choose: impl FnOnce(&mut VecDeque<QueuedSequence>) -> Option<&mut QueuedSequence> + Send + 'a,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let view = {
                let mut state = self.state.lock();
                let Some(sequence) = choose(&mut state.sequences) else { return Ok(()) };
                sequence.is_awaited = true;
                sequence.view.clone()
            };
            self.commit_needed.notify_one();
            waiting_for(WaitCause::Metadata, view.outcome.wait()).await.clone()
        })
    }

    /// Commits all changes that are queued now. An error may concern only the changes of other jobs.
    pub(super) async fn drain(&self) -> Result<()> {
        self.wait_for(VecDeque::back_mut).await
    }

    /// Whether changes of this file can be queued.
    pub(super) fn is_private(&self, ino: InodeId) -> bool {
        self.state.lock().open_grant().is_some_and(|grant| grant.is_private(ino))
    }
}

#[async_trait]
impl SessionLayer for ChangeQueue {
    fn is_empty(&self) -> bool {
        self.is_empty.load(Ordering::Acquire)
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let directory = match &query {
            MetaQuery::Lookup { parent: ino, .. } | MetaQuery::List { ino, .. } => Some(*ino),
            _ => None,
        };
        let reply = self.answer(query).await?;
        self.load_reaches().await;
        match (directory, &reply) {
            (Some(parent), QueryReply::Attr(attr)) => self.note_entries(parent, [attr].into_iter()),
            (Some(ino), QueryReply::Listing(page)) => self.note_entries(ino, page.entries.iter().map(|it| &it.attr)),
            (_, QueryReply::Resolved(found)) => self.note_entries(found.parent, found.attr.iter()),
            _ => {}
        }
        Ok(reply)
    }

    fn remembered_entry(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        self.known_entry(parent, name).inspect(|attr| self.note_entries(parent, [attr].into_iter()))
    }

    async fn admit(&self, ops: &[MetaOp]) -> Result<()> {
        self.admit_direct(ops).await
    }

    async fn send(&self, request: MetaRequest) -> Result<MetaResponse> {
        self.send_in_order(request).await
    }

    fn has_delegation(&self) -> bool {
        self.state.lock().grant.is_some()
    }

    fn watched(&self, changes: &WatchAnswer) {
        let mut state = self.state.lock();
        self.forget_readers(&mut state, changes);
        let others = changes.changed.iter().flatten().filter(|changed| changed.by.client != self.session.client());
        let has = |ino| others.clone().any(|changed| changed.what.contains(&ChangedObject::Inode(ino)));
        let (is_unknown, is_recalled) = (changes.changed.is_none(), has(state.delegation.notice));
        if is_unknown || has(WRITE_BACK_INODE) {
            state.denials.forget();
            // If the line is full, the next change asks.
            let _ = self.grant_requests.try_send((GrantRequest::Probe, oneshot::channel().0));
        }
        if is_recalled || (is_unknown && state.delegation.number > 0) {
            state.totals.recalls += u64::from(is_recalled && state.open_grant().is_some());
            state.end_grant();
            // Without a grant, a request that the client had given up may have got a delegation.
            state.owed_return = state.grant.is_none().then(Instant::now);
            self.return_needed.notify_one();
        }
    }
}

#[async_trait]
impl ChangeAcceptor for ChangeQueue {
    async fn accept(&self, op: &MetaOp) -> Option<OpReply> {
        // Content that is stored already comes with a request of its own.
        if op.content().is_some() { None } else { self.enqueue(op, &FirstContent::default()).await }
    }

    async fn close(&self) {
        let has_grant = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.end_grant();
            state.grant.is_some()
        };
        if has_grant {
            self.request(GrantRequest::Return).await;
        }
        self.settle_mark().await;
        if self.check_refusals(|_| true).await.is_err() {
            Box::pin(self.save_again()).await;
        }
    }
}

impl Client {
    /// Lets this client and its clones queue small changes in directories with [write-back](Client::set_write_back):
    /// new files of at most 1 MiB, directories, links, their attributes and renames, and removals. These calls then
    /// return before the cluster has the change. Other clients see it all the same, because they wait for it.
    ///
    /// The queue is committed within a second, and before every other change. Call [`Client::sync`] where changes must
    /// be durable, and [leave](crate::namespace::Namespace::leave) before the program ends. Mounts and agents do all this. The client
    /// [caches metadata](crate::namespace::Namespace::cache_metadata) from now on.
    pub async fn allow_write_back(&self) {
        self.vfs().start_queue();
        self.namespace().cache_metadata().await;
    }

    /// Makes all [queued](Client::allow_write_back) changes durable.
    ///
    /// # Errors
    /// `NoSpace` or `Io` if queued changes could not be committed. With a cache directory they are
    /// [listed](super::unsaved_writes) there, and the error lasts until they are [recovered](Client::recover) or removed.
    /// Without a cache directory they are lost, and this call reports it once. While the error lasts, all changes fail.
    ///
    /// A queue that an earlier client of the directory has saved or [lost](super::UnsavedWrite::is_lost) fails only the
    /// changes in its directories, and [their syncs](Vfs::sync_inode).
    ///
    /// `Io`, once, if a [`File`](crate::File) or an [`Upload`](crate::Upload) was dropped with uncommitted bytes, unless its
    /// file was replaced or removed since.
    pub async fn sync(&self) -> Result<()> {
        self.sync_boxed().await
    }

    fn sync_boxed(&self) -> BoxFuture<'_, Result<()>> {
        self.home().boxed(async move {
            if let Some(queue) = self.queue() {
                queue.sync_job(None).await?;
            }
            self.mark_open_files().await?;
            self.report_discarded().await
        })
    }

    /// The write-back queue; `None` unless it is [allowed](Client::allow_write_back).
    pub fn write_back_stats(&self) -> Option<WriteBackStats> {
        Some(self.queue()?.state.lock().stats())
    }

    /// Sets whether clients that [allow it](Client::allow_write_back) queue changes in a directory and below it. `None`
    /// inherits the parent's setting. It is off by default, because a crash of such a client loses its queue.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`.
    pub async fn set_write_back<F>(&self, path: impl AsPath<F>, write_back: Option<bool>) -> Result<()> {
        let path = path.path_bytes();
        let op = DeferredOp::SetWriteBack { ino: self.stat(path).await?.ino, write_back };
        self.namespace().apply_for_done(op.into()).await.context(|| shown(path))
    }

    /// The write-back setting of a directory, or of the directory of a file.
    pub async fn write_back<F>(&self, path: impl AsPath<F>) -> Result<WriteBackSetting> {
        let call = async {
            let ino = self.stat(path.path_bytes()).await?.ino;
            drop(self.drain_queue().await);
            self.namespace().write_back_setting(ino).await.context(|| shown(path.path_bytes()))
        };
        self.home().run(call).await
    }

    pub(super) fn queue(&self) -> Option<&ChangeQueue> {
        self.inner.queue.get().map(|(queue, _)| &**queue)
    }

    pub(super) async fn drain_queue(&self) -> Result<()> {
        let call = async {
            let Some(queue) = self.queue() else { return Ok(()) };
            queue.drain().await
        };
        self.home().run(call).await
    }
}

impl Vfs<'_> {
    /// The part of [`Client::allow_write_back`] that must precede the first change: from now on, refused or lost queues of
    /// earlier processes stop the changes that depend on them.
    pub fn start_queue(self) {
        let _entered = self.client.home().enter();
        self.client.inner.queue.get_or_init(|| ChangeQueue::start(&self.client.inner));
    }

    /// fsync(2) of any inode without uncommitted writes: [`Client::sync`]. It also fails if a refused or lost queue of
    /// any job has changes of this inode, or of its directory unless it is one.
    ///
    /// # Errors
    /// See [`Client::sync`].
    pub async fn sync_inode(self, ino: InodeId) -> Result<()> {
        let Some(queue) = self.client.queue() else { return Ok(()) };
        queue.sync_job(Some(ino)).await
    }

    /// Calls `forget` with the inodes of each refused queue, whose changes the caller may have cached. Runs until it is
    /// dropped.
    pub async fn on_refusals(self, forget: impl Fn(&[InodeId])) {
        let mut refused =
            self.client.inner.queue.get_or_init(|| ChangeQueue::start(&self.client.inner)).0.refused.subscribe();
        while refused.changed().await.is_ok() {
            let inodes = refused.borrow_and_update().clone();
            forget(&inodes);
        }
    }
}
