//! [`MetaSession`]: one client's access to a [`MetaStore`]. It numbers requests so that retries are exactly-once,
//! batches concurrent requests, and has a typed method for each operation.

use super::cache::{Freshness, MetaCache};
use super::publish::FailedSave;
use super::receipt::{self, CarriedReceipts};
use super::request_numbers::{ClientIdentity, EarlierOutcome, RequestNumbers, SentOp};
use super::session_layer::SessionLayer;
use super::uncommitted_stripes::UncommittedStripes;
use super::{
    Attr, AttrChange, ChangeObserver, ChangedObject, Content, ContentChange, FeatureAnswer, FeatureQuery, FileLock,
    IfExists, LeaseRequest, Listing, LockAction, MetaOp, MetaQuery, MetaRequest, MetaResponse, MetaStore, Name,
    NewInode, OpReply, QueryReply, RenameMode, Resolved, RetainedTotals, VersionListing, Watch, WatchAnswer, XattrMode,
    XattrName,
};
use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::home_runtime::HomeRuntime;
use crate::ids::{ClientId, InodeId};
use crate::layout::Profile;
use crate::security::{SecurityOp, SecurityState, TokenDescription, TokenId};
use crate::settings::{LEADER_SILENCE_MAX, META_DEADLINE, WATCH_WAIT};
use crate::waits::{WaitCause, waiting_for};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// A client of a metadata store. Cheap to clone; clones share the numbering.
#[derive(Clone, Debug)]
pub struct MetaSession {
    sender: Arc<RequestSender>,
    uncommitted: Arc<UncommittedStripes>,
    gather: Arc<Batcher<(MetaOp, CarriedReceipts), OpReply>>,
    freshness: Freshness,
}

/// Sends the requests of one client to the store.
#[derive(Debug)]
struct RequestSender {
    cache: Arc<MetaCache>,
    client: ClientId,
    numbers: Arc<RequestNumbers>,
    deadline: Duration,
    program_watched: Mutex<Option<Instant>>,
    layer: OnceLock<Weak<dyn SessionLayer>>,
    home: HomeRuntime,
}

pub(super) fn unexpected<T>(answer: impl std::fmt::Debug) -> Result<T> {
    Err(Error::new(ErrorKind::Protocol, format!("metadata sent a response of the wrong kind: {answer:?}")))
}

macro_rules! expect_variant {
    ($value:expr, $pattern:pat => $result:expr) => {
        match $value {
            $pattern => Ok($result),
            other => unexpected(other),
        }
    };
}
pub(super) use expect_variant;

impl RequestSender {
    fn layer(&self) -> Option<Arc<dyn SessionLayer>> {
        self.layer.get()?.upgrade()
    }

    async fn admit(&self, ops: &[MetaOp]) -> Result<()> {
        let Some(layer) = self.layer().filter(|layer| !layer.is_empty()) else { return Ok(()) };
        self.home.bind(layer.admit(ops)).await
    }

    async fn send(&self, op: MetaRequest) -> Result<MetaResponse> {
        match self.layer() {
            Some(layer) => self.home.bind(layer.send(op)).await,
            None => self.send_now(op).await,
        }
    }

    fn send_now(&self, op: MetaRequest) -> BoxFuture<'_, Result<MetaResponse>> {
        self.home.boxed(async move {
            let (command, open) = self.numbers.open(op).await;
            let open = Arc::new(open);
            receipt::issue(&open);
            self.cache.apply(command).await
        })
    }

    async fn send_single(&self, op: MetaOp) -> Result<OpReply> {
        self.send(op.into()).await?.into_single()
    }

    fn send_batch(&self, mut ops: Vec<MetaOp>) -> BoxFuture<'_, Result<Vec<Result<OpReply>>>> {
        Box::pin(async move {
            let count = ops.len();
            remove_repeated_hashes(&mut ops);
            let replies = self.send(MetaRequest::Batch(ops)).await?.into_batch(count)?;
            // Only the state machine responds to the single operations of a batch.
            Ok(replies.into_iter().map(|reply| reply.map_err(Error::into_refusal)).collect())
        })
    }

    async fn send_group(&self, group: Vec<(MetaOp, CarriedReceipts)>) -> Vec<Result<OpReply>> {
        let (mut ops, mut carried) = (Vec::new(), Vec::new());
        for (op, receipts) in group {
            carried.extend(receipts.into_iter().map(|(_, receipt)| (ops.len(), receipt)));
            ops.push(op);
        }
        if ops.len() == 1 {
            return vec![receipt::carrying(carried, self.send_single(ops.remove(0))).await];
        }
        let count = ops.len();
        receipt::carrying(carried, self.send_batch(ops)).await.unwrap_or_else(|error| vec![Err(error); count])
    }
}

/// Sends the hashes of each stripe once. Hundreds of small files may share a stripe, and the hashes are most of its
/// record.
fn remove_repeated_hashes(ops: &mut [MetaOp]) {
    let mut sent = HashSet::new();
    for stripe in ops.iter_mut().filter_map(MetaOp::content_mut).flat_map(|change| &mut change.stripes) {
        if !sent.insert(stripe.id) {
            stripe.hashes.clear();
        }
    }
}

impl MetaSession {
    /// Starts a session with a fresh client id.
    pub fn new(store: Arc<dyn MetaStore>) -> Self {
        MetaSession::with_deadline(store, META_DEADLINE)
    }

    /// [`MetaSession::new`] over a store that may take up to `deadline` for a change.
    pub fn with_deadline(store: Arc<dyn MetaStore>, deadline: Duration) -> Self {
        MetaSession::with_identity(store, deadline, ClientIdentity::random())
    }

    /// [`MetaSession::with_deadline`]. The changes of a later generation wait for [`MetaSession::fence`].
    pub fn with_identity(store: Arc<dyn MetaStore>, deadline: Duration, identity: ClientIdentity) -> Self {
        let (cache, numbers) = (Arc::new(MetaCache::new(store)), Arc::new(RequestNumbers::new(identity)));
        let (client, (program_watched, layer)) = (identity.client, Default::default());
        let home = HomeRuntime::current();
        let sender = RequestSender { cache, client, numbers, deadline, program_watched, layer, home };
        MetaSession::over(sender, Arc::default())
    }

    fn over(sender: RequestSender, uncommitted: Arc<UncommittedStripes>) -> Self {
        let sender = Arc::new(sender);
        let sends = sender.clone();
        let gather = Batcher::new(sender.deadline, move |ops| {
            let sender = sends.clone();
            async move { sender.send_group(ops).await }
        });
        MetaSession { sender, uncommitted, gather: Arc::new(gather), freshness: Freshness::Now }
    }

    /// The stripes that this client has written and not committed.
    pub fn uncommitted(&self) -> &UncommittedStripes {
        &self.uncommitted
    }

    /// The runtime on which the session has begun.
    pub fn home(&self) -> &HomeRuntime {
        &self.sender.home
    }

    /// Sends a query past the cache.
    pub(super) async fn query_store(&self, query: MetaQuery) -> Result<QueryReply> {
        self.home().bind(self.store().query(query)).await
    }

    /// Sends a query past the cache, because watching does not report when its answer changes.
    pub(super) async fn query_feature(&self, query: FeatureQuery) -> Result<FeatureAnswer> {
        self.home().bind(self.store().query_feature(query)).await
    }

    /// The underlying store.
    pub fn store(&self) -> &Arc<dyn MetaStore> {
        self.sender.cache.store()
    }

    /// Applies an operation under a new request id. Small operations that arrive while others are in flight are sent as
    /// a batch. Each of them succeeds or fails by itself.
    pub async fn apply(&self, op: MetaOp) -> Result<OpReply> {
        self.apply_boxed(op).await
    }

    fn apply_boxed(&self, op: MetaOp) -> BoxFuture<'_, Result<OpReply>> {
        self.home().boxed(async move {
            self.sender.admit(std::slice::from_ref(&op)).await?;
            let commit_guard = self.uncommitted.begin_commit(std::slice::from_ref(&op))?;
            let answer = waiting_for(WaitCause::Metadata, async {
                let receipts = receipt::expected(std::slice::from_ref(&op));
                if op.rules().is_batched && !commit_guard.may_wait {
                    self.gather.ask((op, receipts)).await
                } else {
                    receipt::carrying(receipts, self.sender.send_single(op)).await
                }
            });
            let answer = answer.await;
            commit_guard.answered(std::slice::from_ref(&answer));
            answer
        })
    }

    /// As [`MetaSession::apply`], for operations that answer with an inode.
    pub async fn apply_for_attr(&self, op: MetaOp) -> Result<Attr> {
        let reply = self.apply(op).await?;
        expect_variant!(reply, OpReply::Attr(attr) | OpReply::Named { attr, .. } => attr)
    }

    /// As [`MetaSession::apply`], for operations that answer `Done`.
    pub async fn apply_for_done(&self, op: MetaOp) -> Result<()> {
        expect_variant!(self.apply(op).await?, OpReply::Done => ())
    }

    /// [`MetaRequest::Batch`]. Fails only if the whole batch does. The responses contain the errors of the operations.
    pub async fn batch(&self, ops: Vec<MetaOp>) -> Result<Vec<Result<OpReply>>> {
        self.sender.admit(&ops).await?;
        let commit_guard = self.uncommitted.begin_commit(&ops)?;
        let (count, receipts) = (ops.len(), receipt::expected(&ops));
        let answer = waiting_for(WaitCause::Metadata, receipt::carrying(receipts, self.sender.send_batch(ops))).await;
        match &answer {
            Ok(replies) => commit_guard.answered(replies),
            Err(error) => commit_guard.answered(&vec![Err(error.clone()); count]),
        }
        answer
    }

    /// [`MetaOp::Create`] without content.
    pub async fn create(&self, parent: InodeId, name: Name, inode: NewInode, if_exists: IfExists) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Create { parent, name, inode, if_exists, content: None }).await
    }

    /// [`MetaOp::Link`].
    pub async fn link(&self, ino: InodeId, parent: InodeId, name: Name) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Link { ino, parent, name }).await
    }

    /// [`MetaOp::Unlink`].
    pub async fn unlink(&self, parent: InodeId, name: Name) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Unlink { parent, name }).await
    }

    /// [`MetaOp::Rmdir`].
    pub async fn rmdir(&self, parent: InodeId, name: Name) -> Result<()> {
        self.apply_for_attr(MetaOp::Rmdir { parent, name }).await.map(drop)
    }

    /// [`MetaOp::Rename`]: returns the moved inode, and the inode that had the new name before.
    pub async fn rename(
        &self,
        from: (InodeId, Name),
        to: (InodeId, Name),
        mode: RenameMode,
    ) -> Result<(Attr, Option<InodeId>)> {
        let op = MetaOp::Rename { parent: from.0, name: from.1, new_parent: to.0, new_name: to.1, mode };
        expect_variant!(self.apply(op).await?, OpReply::Renamed { moved, other } => (moved, other))
    }

    /// [`MetaOp::SetAttr`].
    pub async fn set_attr(&self, ino: InodeId, change: AttrChange) -> Result<Attr> {
        self.apply_for_attr(MetaOp::SetAttr { ino, change }).await
    }

    /// Answers a query, from memory if possible.
    pub async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        match self.sender.layer().filter(|layer| !layer.is_empty()) {
            Some(layer) => self.home().bind(layer.query(query)).await,
            None => self.home().bind(pin!(self.sender.cache.query(query, self.freshness))).await,
        }
    }

    /// [`MetaOp::Commit`].
    pub async fn commit(&self, ino: InodeId, change: ContentChange) -> Result<Attr> {
        self.apply_for_attr(MetaOp::Commit { ino, change }).await
    }

    /// [`MetaOp::SetXattr`].
    pub async fn set_xattr(&self, ino: InodeId, name: XattrName, value: Vec<u8>, mode: XattrMode) -> Result<()> {
        self.apply_for_done(MetaOp::SetXattr { ino, name, value, mode }).await
    }

    /// [`MetaOp::RemoveXattr`].
    pub async fn remove_xattr(&self, ino: InodeId, name: XattrName) -> Result<()> {
        self.apply_for_done(MetaOp::RemoveXattr { ino, name }).await
    }

    /// [`MetaOp::SetProfile`].
    pub async fn set_profile(&self, ino: InodeId, profile: Option<Profile>) -> Result<()> {
        self.apply_for_done(MetaOp::SetProfile { ino, profile }).await
    }

    /// [`MetaOp::SetLock`]: returns the file's attributes and the conflicting lock. A client loses its locks if it does
    /// not call [`MetaSession::watch`] continually.
    pub async fn set_lock(&self, ino: InodeId, action: LockAction, lock: FileLock) -> Result<(Attr, Option<FileLock>)> {
        let reply = self.apply(MetaOp::SetLock { ino, action, lock }).await?;
        expect_variant!(reply, OpReply::Lock { attr, conflict } => (attr, conflict))
    }

    /// The id of this client.
    pub fn client(&self) -> ClientId {
        self.sender.client
    }

    /// [`MetaStore::watch`] for this client. Call it continually, each time with the `upto` of the previous answer. As
    /// long as that happens, the session answers repeated queries from memory, with the same results as the store.
    pub async fn watch(&self, seen: Option<u64>) -> Result<WatchAnswer> {
        *self.sender.program_watched.lock() = Some(Instant::now());
        self.home().run(self.watch_in_background(seen, LeaseRequest::Lease)).await
    }

    /// [`MetaSession::watch`] for the client's own task. It asks for a lease only if that is the `wish`.
    pub async fn watch_in_background(&self, seen: Option<u64>, wish: LeaseRequest) -> Result<WatchAnswer> {
        let changes = self.sender.cache.watch(Watch { client: self.sender.client, seen, wish }).await?;
        self.sender.layer().inspect(|layer| layer.watched(&changes));
        Ok(changes)
    }

    /// Whether the program calls [`MetaSession::watch`]. It may have to pass changes on before they are confirmed.
    pub fn program_watches(&self) -> bool {
        self.sender.program_watched.lock().is_some_and(|watched| watched.elapsed() < LEADER_SILENCE_MAX)
    }

    /// Keeps the lease also while this client sends no queries. This is for clients that pass answers on to others,
    /// such as a kernel cache. They must pass on what [`MetaSession::watch`] returns before they call it again.
    pub fn keep_lease(&self) {
        self.sender.cache.keep_lease();
    }

    /// Ends the lease. From now on nothing is answered from memory, and other clients do not wait for this one. Call it
    /// before the client ends. Otherwise the client delays others once, for at most a
    /// [`LEASE`](crate::settings::LEASE).
    pub async fn leave(&self) {
        self.home().finish(self.sender.cache.leave(self.sender.client)).await;
    }

    /// The store with its cache.
    #[cfg(test)]
    pub(super) fn cache(&self) -> &Arc<MetaCache> {
        &self.sender.cache
    }

    /// Limits the cached answers to `bytes`, and the listed files to as much again.
    pub fn limit_cache(&self, bytes: usize) {
        self.sender.cache.set_limit(bytes);
    }

    /// Number of queries answered from memory.
    pub fn remembered(&self) -> u64 {
        self.sender.cache.hits()
    }

    /// For how long no metadata leader has answered, if that is longer than an election. Queries about snapshots are
    /// then answered from memory. Only clients that [watch](MetaSession::watch) notice an outage.
    pub fn outage(&self) -> Option<Duration> {
        self.sender.cache.outage()
    }

    /// Forgets what is cached of an inode. Moved shards are no change of the namespace, so watching does not report
    /// them.
    pub fn forget(&self, ino: InodeId) {
        self.sender.cache.forget(&[ChangedObject::Inode(ino)]);
    }

    /// Returns the result of [`MetaSession::lookup`] if it is cached. Sends no request.
    pub fn remembered_entry(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        match self.sender.layer().filter(|layer| !layer.is_empty()) {
            Some(layer) => layer.remembered_entry(parent, name),
            None => self.sender.cache.remembered(parent, name),
        }
    }

    /// [`MetaQuery::Lookup`].
    pub async fn lookup(&self, parent: InodeId, name: Name) -> Result<Attr> {
        expect_variant!(self.query(MetaQuery::Lookup { parent, name }).await?, QueryReply::Attr(attr) => attr)
    }

    /// [`MetaQuery::Attr`].
    pub async fn attr(&self, ino: InodeId) -> Result<Attr> {
        expect_variant!(self.query(MetaQuery::Attr(ino)).await?, QueryReply::Attr(attr) => attr)
    }

    /// [`MetaQuery::Parent`].
    pub async fn parent(&self, ino: InodeId) -> Result<Attr> {
        expect_variant!(self.query(MetaQuery::Parent(ino)).await?, QueryReply::Attr(attr) => attr)
    }

    /// [`MetaQuery::Open`].
    pub async fn open(&self, ino: InodeId) -> Result<(Attr, Content)> {
        let answer = self.query(MetaQuery::Open(ino)).await?;
        expect_variant!(answer, QueryReply::Opened(attr, content) => (attr, content))
    }

    /// [`MetaQuery::List`] without extents.
    pub async fn list(&self, ino: InodeId, after: Option<Name>, limit: u32) -> Result<Listing> {
        let query = MetaQuery::List { ino, after, limit, extents: false };
        expect_variant!(self.query(query).await?, QueryReply::Listing(listing) => listing)
    }

    /// [`MetaQuery::List`] with extents and stripes, which are all that is needed to read the files.
    pub async fn list_with_extents(&self, ino: InodeId, after: Option<Name>, limit: u32) -> Result<Listing> {
        let query = MetaQuery::List { ino, after, limit, extents: true };
        expect_variant!(self.query(query).await?, QueryReply::Listing(listing) => listing)
    }

    /// [`MetaQuery::Resolve`] from the root. Follows a link at the end.
    pub async fn resolve(&self, path: &[u8]) -> Result<Resolved> {
        self.resolve_from(InodeId::ROOT, path, true).await
    }

    /// [`MetaQuery::Resolve`] from the root. Returns a link at the end itself.
    pub async fn resolve_no_follow(&self, path: &[u8]) -> Result<Resolved> {
        self.resolve_from(InodeId::ROOT, path, false).await
    }

    async fn resolve_from(&self, from: InodeId, path: &[u8], follow: bool) -> Result<Resolved> {
        let query = MetaQuery::Resolve { from, path: path.to_vec(), follow };
        expect_variant!(self.query(query).await?, QueryReply::Resolved(resolved) => resolved)
    }

    /// [`MetaQuery::ReadLink`].
    pub async fn read_link(&self, ino: InodeId) -> Result<Vec<u8>> {
        expect_variant!(self.query(MetaQuery::ReadLink(ino)).await?, QueryReply::Bytes(bytes) => bytes)
    }

    /// [`MetaQuery::Xattr`].
    pub async fn xattr(&self, ino: InodeId, name: XattrName) -> Result<Vec<u8>> {
        expect_variant!(self.query(MetaQuery::Xattr { ino, name }).await?, QueryReply::Bytes(bytes) => bytes)
    }

    /// [`MetaQuery::Xattrs`].
    pub async fn xattrs(&self, ino: InodeId) -> Result<Vec<XattrName>> {
        expect_variant!(self.query(MetaQuery::Xattrs(ino)).await?, QueryReply::Names(names) => names)
    }

    /// [`MetaQuery::Profile`].
    pub async fn profile(&self, ino: InodeId) -> Result<(Profile, bool)> {
        let answer = self.query(MetaQuery::Profile(ino)).await?;
        expect_variant!(answer, QueryReply::Profile(profile, own) => (profile, own))
    }

    /// [`MetaQuery::Versions`].
    pub async fn versions(&self, ino: InodeId, name: Option<Name>, after: Option<Name>) -> Result<VersionListing> {
        let answer = self.query(MetaQuery::Versions { ino, name, after }).await?;
        expect_variant!(answer, QueryReply::Versions(listing) => listing)
    }

    /// [`MetaQuery::Retention`].
    pub async fn retention(&self, ino: InodeId) -> Result<(Duration, bool)> {
        let answer = self.query(MetaQuery::Retention(ino)).await?;
        expect_variant!(answer, QueryReply::Retention(retention, own) => (retention, own))
    }

    /// [`MetaQuery::RetainedTotals`].
    pub async fn retained_totals(&self) -> Result<RetainedTotals> {
        let answer = self.query(MetaQuery::RetainedTotals).await?;
        expect_variant!(answer, QueryReply::RetainedTotals(totals) => totals)
    }

    /// [`MetaQuery::Lock`].
    pub async fn conflicting_lock(&self, ino: InodeId, lock: FileLock) -> Result<Option<FileLock>> {
        let answer = self.query(MetaQuery::Lock { ino, lock }).await?;
        expect_variant!(answer, QueryReply::Lock(conflict) => conflict)
    }

    /// [`FeatureQuery::FailedSave`].
    pub async fn failed_save(&self, file: InodeId) -> Result<Option<FailedSave>> {
        let answer = self.query_feature(FeatureQuery::FailedSave(file)).await?;
        expect_variant!(answer, FeatureAnswer::FailedSave(save) => save)
    }

    /// [`FeatureQuery::Successor`].
    pub async fn successor(&self, file: InodeId) -> Result<Option<InodeId>> {
        let answer = self.query_feature(FeatureQuery::Successor(file)).await?;
        expect_variant!(answer, FeatureAnswer::Successor(file) => file)
    }

    /// [`FeatureQuery::ScopeDirectories`].
    pub async fn scope_directories(&self) -> Result<Vec<InodeId>> {
        let answer = self.query_feature(FeatureQuery::ScopeDirectories).await?;
        expect_variant!(answer, FeatureAnswer::ScopeDirectories(directories) => directories)
    }

    /// [`FeatureQuery::TokenDescriptions`].
    pub async fn token_descriptions(&self) -> Result<BTreeMap<TokenId, TokenDescription>> {
        let answer = self.query_feature(FeatureQuery::TokenDescriptions).await?;
        expect_variant!(answer, FeatureAnswer::TokenDescriptions(all) => all.into_iter().collect())
    }

    /// [`MetaOp::Security`].
    pub async fn change_security(&self, op: SecurityOp) -> Result<()> {
        self.apply_for_done(MetaOp::Security(op)).await
    }

    /// [`MetaQuery::Security`].
    pub async fn security(&self) -> Result<SecurityState> {
        let answer = self.query_store(MetaQuery::Security).await?;
        expect_variant!(answer, QueryReply::Security(state) => state)
    }
}

/// For a later [generation](ClientIdentity::generation) of a client. Both fail if metadata does not answer.
impl MetaSession {
    /// The outcome of an operation for which an earlier process had a [receipt](super::Receipt). Ask before the fence.
    pub async fn earlier_outcome(&self, sent: SentOp) -> Result<EarlierOutcome> {
        self.sender.numbers.earlier_outcome(&**self.store(), sent).await
    }

    /// Makes metadata refuse all requests of earlier processes that are still on their way. Call it once.
    pub async fn fence(&self) -> Result<()> {
        self.sender.numbers.fence(&**self.store()).await
    }
}

/// What a [`SessionLayer`] needs.
impl MetaSession {
    /// Installs the layer. Does nothing if the session has one.
    pub fn set_layer(&self, layer: Weak<dyn SessionLayer>) {
        self.sender.layer.get_or_init(|| layer);
    }

    /// A session of the same client, with the same cache, whose requests pass no layer. A layer sends through it.
    pub fn below_layer(&self) -> MetaSession {
        let RequestSender { ref cache, client, ref numbers, deadline, .. } = *self.sender;
        let (cache, numbers, (program_watched, layer)) = (cache.clone(), numbers.clone(), Default::default());
        let home = self.home().clone();
        let sender = RequestSender { cache, client, numbers, deadline, program_watched, layer, home };
        MetaSession::over(sender, self.uncommitted.clone())
    }

    /// Sends a request as it is.
    pub async fn send(&self, request: MetaRequest) -> Result<MetaResponse> {
        self.sender.send(request).await
    }

    /// The cached answer to a query, if a lease guarantees it.
    pub fn leased_answer(&self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        self.sender.cache.leased_answer(query)
    }

    /// Whether the client has a lease now. Asking counts as a query, so the lease is renewed.
    pub fn has_lease(&self) -> bool {
        self.sender.cache.has_lease()
    }

    /// Names this client in its queries from now on, so that they do not wait for its own delegations.
    pub fn query_as_holder(&self) {
        self.sender.cache.query_as_holder(self.sender.client);
        // A holder must watch for recalls.
        self.note_use();
    }
}

/// For callers that remember large answers in a form of their own.
impl MetaSession {
    /// [`MetaStore::token`]. What a caller remembers is valid only for the token that it had before its query.
    pub fn token(&self) -> Option<TokenId> {
        self.store().token()
    }

    /// Tells an observer of all changes from now on, while it exists.
    pub fn observe(&self, observer: Weak<dyn ChangeObserver>) {
        self.sender.cache.observe(observer);
    }

    /// Whether an answer may be used now if no change of its objects was [observed](MetaSession::observe) since its query.
    /// Ask this before looking at the changes.
    pub fn may_recall(&self) -> bool {
        self.sender.cache.may_recall() && !self.has_queued_changes()
    }

    /// As [`MetaSession::list_with_extents`], but the session does not remember the answer.
    pub async fn list_once(&self, ino: InodeId, after: Option<Name>, limit: u32) -> Result<Listing> {
        let query = MetaQuery::List { ino, after, limit, extents: true };
        let answer = match self.sender.layer().filter(|layer| !layer.is_empty()) {
            Some(layer) => self.home().bind(layer.query(query)).await?,
            None => self.home().run(self.sender.cache.query_once(query)).await?,
        };
        expect_variant!(answer, QueryReply::Listing(listing) => listing)
    }
}

/// For what is served during an [outage](MetaSession::outage).
impl MetaSession {
    /// Declares that no client changes this namespace, so that all cached answers hold.
    pub fn set_unchanging(&self) {
        self.sender.cache.set_unchanging();
    }

    /// When the client is cut off, unless a watch is answered before. Changes of others do not wait for it any longer.
    /// `None` before the first answer, and for a namespace that does not change.
    pub fn watched_until(&self) -> Option<Instant> {
        self.sender.cache.watched_until()
    }

    /// The cached answer to a query, which may be outdated. Only for a file that is open already.
    pub fn last_answer(&self, query: &MetaQuery) -> Option<QueryReply> {
        self.sender.cache.last_answer(query)?.ok()
    }

    /// Waits for a request about an open file. During an outage, returns what `remembered` has instead.
    pub async fn or_in_outage<T>(
        &self,
        request: impl Future<Output = Result<T>>,
        remembered: impl Fn() -> Option<T>,
    ) -> Result<T> {
        let mut request = pin!(request);
        loop {
            if let Some(answer) = self.outage().and_then(|_| remembered()) {
                return Ok(answer);
            }
            if let Ok(answer) = timeout(WATCH_WAIT, &mut request).await {
                return answer;
            }
        }
    }
}

/// For the task that watches.
impl MetaSession {
    /// Learns all changes that were acknowledged before the call, also without a lease. `pass_on` gets each answer.
    /// Returns `false` if the session cannot follow the changes now.
    pub async fn catch_up(&self, pass_on: &(dyn Fn(&WatchAnswer) + Sync)) -> Result<bool> {
        let pass_on = |changes: &WatchAnswer| {
            self.sender.layer().inspect(|layer| layer.watched(changes));
            pass_on(changes);
        };
        self.sender.cache.catch_up(self.sender.client, &pass_on).await
    }

    /// A session whose answers may lack the changes since the last [catch-up](MetaSession::catch_up).
    pub fn as_of_catch_up(&self) -> MetaSession {
        MetaSession { freshness: Freshness::LastCatchUp, ..self.clone() }
    }

    /// The number of the last change that the session has learned of.
    pub fn seen(&self) -> Option<u64> {
        self.sender.cache.seen()
    }

    /// Whether the client has accepted changes that metadata lacks. Observers do not know them.
    pub fn has_queued_changes(&self) -> bool {
        self.sender.layer().is_some_and(|layer| !layer.is_empty())
    }

    /// [`SessionLayer::has_delegation`].
    pub fn has_delegation(&self) -> bool {
        self.sender.layer().is_some_and(|layer| layer.has_delegation())
    }

    /// Keeps the client from being idle for a [`LEASE_IDLE`](crate::settings::LEASE_IDLE). So do frequent queries.
    pub fn note_use(&self) {
        self.sender.cache.note_use();
    }

    /// For how long the client has been idle.
    pub fn idle_time(&self) -> Duration {
        self.sender.cache.idle_time()
    }

    /// Notified when the client stops being idle.
    pub fn resumed(&self) -> Arc<Notify> {
        self.sender.cache.resumed()
    }
}
