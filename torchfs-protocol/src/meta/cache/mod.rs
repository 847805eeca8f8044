//! [`MetaCache`]: a metadata store that caches answers for as long as the client holds a lease.
//!
//! An answer from the cache is what the store would answer now, or was correct at the time of the last acknowledged
//! change. `docs/decisions/0011-leases.md` explains why.
//!
//! Without a lease, it answers only callers that have just asked for the changes.
//!
//! While no leader answers, it answers only for what cannot change: snapshots, and the listing of a bucket.
//!
//! Answers belong to the token that has got them. With another token, everything has changed.

mod answer_part;
mod answers;
mod catch_up;
mod demand;
mod directory_names;
mod directory_readahead;
mod listed;
mod updates;

use super::{
    Attr, ChangeObserver, ChangedObject, Command, LeaseRequest, MetaQuery, MetaRequest, MetaResponse, MetaStore, Name,
    OpReply, QueryReply, RequestChanges, Watch, WatchAnswer, query_as,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, InodeId};
use crate::metrics::{CLIENT_METADATA_HITS, InstanceCounter};
use crate::security::TokenId;
use crate::serial::{SerialGuard, SerialMutex};
use crate::settings::{LEADER_SILENCE_MAX, LEASE, LEASE_IDLE, LEASE_MARGIN};
use crate::waits::{WaitCause, waiting_for};
use answer_part::Moment;
use answers::AnswerCache;
use demand::CacheDemand;
use directory_readahead::DirectoryReadahead;
use futures::future::BoxFuture;
use std::future::pending;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The silence of the leader is measured in this many steps. A process that was suspended counts one step, and receives
/// the answers that have arrived before it counts the next.
const SILENCE_STEPS: u32 = 10;

/// A store and one client's cache of its answers.
#[derive(Debug)]
pub(super) struct MetaCache {
    store: Arc<dyn MetaStore>,
    state: SerialMutex<CacheState>,
    hits: InstanceCounter,
    /// This client, once it has asked for a delegation.
    holder: OnceLock<ClientId>,
}

/// Maximum size of the answers, and again of the listed files.
#[derive(Clone, Copy, Debug)]
struct CacheLimit {
    bytes: usize,
}

impl Default for CacheLimit {
    /// About 400,000 opened files, and 1.5 million listed ones.
    fn default() -> Self {
        CacheLimit { bytes: 256 << 20 }
    }
}

/// Which acknowledged changes an answer must reflect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Freshness {
    /// All before the query.
    Now,
    /// All before the last [catch-up](MetaCache::catch_up).
    LastCatchUp,
}

#[derive(Debug, Default)]
struct CacheState {
    answers: AnswerCache,
    readahead: DirectoryReadahead,
    /// Tasks that list directories in advance: at most one per directory.
    listing: JoinSet<()>,
    /// The cache contains all changes up to this number. `None` means that the client does not watch, so nothing is
    /// cached.
    seen: Option<u64>,
    /// How often the cache has forgotten everything because the changes were unknown.
    restarts: u64,
    /// The number of answers to catch-ups.
    catch_up_answers: u64,
    demand: CacheDemand,
    lease: Option<Lease>,
    /// When the next answer to a watch is overdue.
    watched_until: Option<Instant>,
    /// No client changes this namespace.
    is_unchanging: bool,
    /// When the silence of the leader began; `None` while a leader answers.
    silent_since: Option<Instant>,
    /// Time of the last query. Without queries the lease is not renewed, because it would only delay others.
    asked: Option<Instant>,
    /// The lease is renewed also without queries.
    keeps_lease: bool,
    /// The client has ended its last lease.
    has_left: bool,
    /// The last request of this client whose outcome is unknown.
    lost: Option<u64>,
    /// The token of the answers.
    token: Option<TokenId>,
    /// Whether the token has changed since the last answer to a watch.
    has_new_token: bool,
}

impl CacheState {
    fn leader_is_silent(&mut self, since: Instant) {
        if self.silent_since.is_none() {
            self.silent_since = Some(since);
            self.answers.find_snapshot_ancestors();
            tracing::warn!("no metadata leader responds: open files and snapshots can be read, other calls wait");
        }
    }

    fn has_lease(&self) -> bool {
        self.silent_since.is_none() && self.lease.as_ref().is_some_and(Lease::holds)
    }

    /// Whether the cache may answer any query.
    fn may_recall(&self) -> bool {
        self.has_lease() || (self.is_unchanging && self.silent_since.is_some())
    }

    /// Returns the cached answer if it is known to be right now.
    fn current_answer(&mut self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        if self.may_recall() {
            self.answers.answer(query)
        } else if self.silent_since.is_some() {
            self.answers.frozen_answer(query)
        } else {
            None
        }
    }

    fn note_use(&mut self) {
        let now = Instant::now();
        self.asked = Some(now);
        self.demand.note_use(now);
    }

    /// Forgets what has changed according to the answer to a request for the changes after `from`.
    fn learn_changes(&mut self, client: ClientId, from: Option<u64>, changes: &WatchAnswer) {
        let continues = self.seen.is_some_and(|seen| from.is_some_and(|from| from <= seen));
        match &changes.changed {
            // A watch and a catch-up have asked for the same changes.
            Some(_) if continues && Some(changes.upto) <= self.seen => return,
            Some(changed) if continues => {
                let lost = self.lost;
                // The answers to its own requests have already updated the cache.
                let is_news =
                    |changed: &&RequestChanges| changed.by.client != client || Some(changed.by.sequence) <= lost;
                self.answers.forget(changed.iter().filter(is_news).flat_map(|changed| &changed.what));
            }
            _ => {
                self.answers.forget_all();
                self.restarts += 1;
            }
        }
        self.seen = Some(changes.upto);
    }

    /// Returns the cached answer if the cache may answer.
    fn recall(&mut self, query: &MetaQuery, freshness: Freshness) -> Option<Result<QueryReply>> {
        let answer = match freshness {
            Freshness::Now => self.current_answer(query)?,
            Freshness::LastCatchUp => self.answers.answer(query)?,
        };
        if let (MetaQuery::Lookup { parent, .. }, Ok(_)) = (query, &answer) {
            self.readahead.used(*parent);
        }
        Some(answer)
    }

    /// Returns the query that lists the next part of a directory, if this lookup makes it worthwhile.
    fn page_ahead(&mut self, directory: InodeId, name: &Name, answer: &Result<QueryReply>) -> Option<MetaQuery> {
        match answer {
            Ok(_) => self.readahead.missed(directory, name, self.answers.names_upto(directory)),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let upto = self.answers.names_upto(directory).map(Option::<&Name>::cloned);
                self.readahead.absent(directory, upto)
            }
            Err(_) => None,
        }
    }

    fn wish(&self) -> LeaseRequest {
        let is_used = self.keeps_lease || self.asked.is_none_or(|asked| asked.elapsed() < LEASE_IDLE);
        if is_used && !self.has_left { LeaseRequest::Lease } else { LeaseRequest::Nothing }
    }
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    until: Instant,
    /// How long the machine had slept when the lease was requested. [`Instant`] does not count sleep.
    slept: Duration,
}

impl Lease {
    fn holds(&self) -> bool {
        Instant::now() < self.until && slept().saturating_sub(self.slept) < LEASE_MARGIN / 2
    }
}

/// How long the machine has slept since it started.
fn slept() -> Duration {
    use rustix::time::{ClockId, clock_gettime};
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    // In this order, the time between the two calls does not look like sleep.
    let boot = read(ClockId::Boottime);
    boot.saturating_sub(read(ClockId::Monotonic))
}

/// A request in flight. If it gets no answer, the cache forgets what it touches. It does so again if the change is
/// reported later.
struct SentRequest<'a> {
    cache: &'a MetaCache,
    op: MetaRequest,
    request: u64,
    at: Moment,
    is_answered: bool,
}

impl SentRequest<'_> {
    fn answered(mut self, answer: &Result<MetaResponse>) {
        self.is_answered = answer.as_ref().map_or_else(Error::is_refusal, |_| true);
        match answer {
            // The operation has changed nothing that is cached.
            Ok(MetaResponse::Single(OpReply::ReservedInodes(_) | OpReply::SnapshotBegun(_))) => {}
            Ok(response) => self.cache.state().answers.done(self.at, &self.op, response),
            // Another client has created or removed the name, and this client does not know it yet.
            Err(error) if matches!(error.kind(), ErrorKind::Exists | ErrorKind::NotFound) => {
                self.cache.state().answers.forget(&self.op.touches());
            }
            Err(_) => {}
        }
    }
}

impl Drop for SentRequest<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            let mut state = self.cache.state();
            state.lost = state.lost.max(Some(self.request));
            state.answers.forget(&self.op.touches());
        }
    }
}

impl MetaCache {
    pub fn new(store: Arc<dyn MetaStore>) -> Self {
        let hits = InstanceCounter::new(&CLIENT_METADATA_HITS);
        let state = SerialMutex::<CacheState>::default();
        state.lock().token = store.token();
        MetaCache { store, state, hits, holder: OnceLock::new() }
    }

    /// Locks the state, which then has no answer of an earlier token.
    fn state(&self) -> SerialGuard<'_, CacheState> {
        let mut state = self.state.lock();
        let token = self.store.token();
        if state.token != token {
            (state.token, state.has_new_token, state.lease) = (token, true, None);
            if state.seen.is_some() {
                state.answers.forget_all();
            }
        }
        state
    }

    pub fn set_limit(&self, bytes: usize) {
        self.state().answers.set_limit(CacheLimit { bytes });
    }

    /// Names the client in later queries.
    pub fn query_as_holder(&self, client: ClientId) {
        self.holder.get_or_init(|| client);
    }

    /// Sends a query to the store.
    fn ask(&self, query: MetaQuery) -> impl Future<Output = Result<QueryReply>> + use<> {
        let (store, holder) = (self.store.clone(), self.holder.get().copied());
        async move { query_as(&*store, holder, query).await }
    }

    /// Whether the lease holds. Asking keeps it from becoming idle.
    pub fn has_lease(&self) -> bool {
        let mut state = self.state();
        state.note_use();
        state.has_lease()
    }

    /// Whether the cache may answer any query now. Asking keeps the lease from becoming idle.
    pub fn may_recall(&self) -> bool {
        let mut state = self.state();
        state.note_use();
        state.seen.is_some() && state.may_recall()
    }

    /// Keeps the client from being idle.
    pub fn note_use(&self) {
        self.state().note_use();
    }

    /// For how long the client has been idle.
    pub fn idle_time(&self) -> Duration {
        self.state().demand.idle_time(Instant::now())
    }

    /// Notified when the client stops being idle.
    pub fn resumed(&self) -> Arc<Notify> {
        self.state().demand.resumed.clone()
    }

    /// The cache contains all changes up to this number.
    pub fn seen(&self) -> Option<u64> {
        self.state().seen
    }

    /// Tells an observer all that the cache forgets from now on.
    pub fn observe(&self, observer: Weak<dyn ChangeObserver>) {
        self.state().answers.observe(observer);
    }

    /// Sends a query to the store, and does not cache the answer.
    pub async fn query_once(&self, query: MetaQuery) -> Result<QueryReply> {
        waiting_for(WaitCause::Metadata, self.ask(query)).await
    }

    /// Returns the cached answer if the lease holds.
    pub fn leased_answer(&self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        let mut state = self.state();
        if state.has_lease() { state.answers.answer(query) } else { None }
    }

    /// Returns the cached answer, which may be outdated.
    pub fn last_answer(&self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        self.state().answers.last_answer(query)
    }

    /// When the client is cut off, unless a watch is answered before. `None` if it can have missed no change.
    pub fn watched_until(&self) -> Option<Instant> {
        let state = self.state();
        state.watched_until.filter(|_| !state.is_unchanging)
    }

    /// Declares that no client changes this namespace.
    pub fn set_unchanging(&self) {
        self.state().is_unchanging = true;
    }

    /// The underlying store.
    pub fn store(&self) -> &Arc<dyn MetaStore> {
        &self.store
    }

    /// Number of queries answered from the cache.
    pub fn hits(&self) -> u64 {
        self.hits.get()
    }

    /// For how long no leader has answered.
    pub fn outage(&self) -> Option<Duration> {
        self.state().silent_since.map(|since| since.elapsed())
    }

    /// Forgets the cached answers about these objects.
    pub fn forget(&self, changes: &[ChangedObject]) {
        self.state().answers.forget(changes);
    }

    /// [`MetaStore::apply`].
    pub async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let (op, request, at) = (command.op.clone(), command.request.sequence, self.state().answers.now());
        let sent = SentRequest { cache: self, op, request, at, is_answered: false };
        let answer = self.store.apply(command).await;
        sent.answered(&answer);
        answer
    }

    /// [`MetaStore::query`].
    pub async fn query(self: &Arc<Self>, query: MetaQuery, freshness: Freshness) -> Result<QueryReply> {
        let asked = {
            let (mut state, now) = (self.state(), Instant::now());
            state.asked = Some(now);
            state.demand.note_query(now);
            if let Some(answer) = state.recall(&query, freshness) {
                self.hits.add(1);
                return answer;
            }
            state.seen.map(|_| state.answers.now())
        };
        self.fetch(query, asked).await
    }

    /// Asks the store. The cache learns the answer if it has followed all changes since `asked`.
    fn fetch(self: &Arc<Self>, query: MetaQuery, asked: Option<Moment>) -> BoxFuture<'_, Result<QueryReply>> {
        Box::pin(async move {
            let Some(asked) = asked else { return waiting_for(WaitCause::Metadata, self.ask(query)).await };
            let answer = waiting_for(WaitCause::Metadata, async {
                tokio::select! {
                    biased;
                    answer = self.ask(query.clone()) => Ok(answer),
                    answer = self.recall_in_silence(&query) => Err(answer),
                }
            });
            let answer = match answer.await {
                Ok(answer) => answer,
                Err(recalled) => return recalled,
            };
            let mut state = self.state();
            if let MetaQuery::Lookup { parent, name } = &query
                && let Some(page) = state.page_ahead(*parent, name, &answer)
            {
                self.list_ahead(&mut state, *parent, page);
            }
            state.answers.learn(asked, query, &answer);
            answer
        })
    }

    /// Waits until the leader is silent and the cache may answer. Never returns for what can change.
    async fn recall_in_silence(&self, query: &MetaQuery) -> Result<QueryReply> {
        loop {
            sleep(LEADER_SILENCE_MAX / SILENCE_STEPS).await;
            let mut state = self.state();
            // Only a client that watches notices an outage.
            state.note_use();
            if state.silent_since.is_some()
                && let Some(answer) = state.recall(query, Freshness::Now)
            {
                self.hits.add(1);
                return answer;
            }
        }
    }

    /// Returns the inode that a name leads to, if it is cached.
    pub fn remembered(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        match self.state().current_answer(&MetaQuery::Lookup { parent, name: name.clone() })? {
            Ok(QueryReply::Attr(attr)) => Some(attr),
            _ => None,
        }
    }

    /// Lists a part of a directory whose names will probably be looked up next.
    fn list_ahead(self: &Arc<Self>, state: &mut CacheState, directory: InodeId, page: MetaQuery) {
        let (asked, answer, cache) = (state.answers.now(), self.ask(page.clone()), Arc::downgrade(self));
        while state.listing.try_join_next().is_some() {}
        state.listing.spawn(async move {
            let answer = answer.await;
            let Some(cache) = cache.upgrade() else { return };
            let entries = match (&page, &answer) {
                (MetaQuery::List { extents: true, .. }, Ok(QueryReply::Listing(listing))) => listing.entries.len(),
                _ => 0,
            };
            let mut state = cache.state();
            state.readahead.listed(directory, entries);
            state.answers.learn(asked, page, &answer);
        });
    }

    /// [`MetaStore::watch`]. Its answers keep the cache correct. After an outage and with a new token, the answer does
    /// not contain the changes, because callers may hold outdated answers from the cache.
    pub async fn watch(&self, Watch { client, seen: from, wish }: Watch) -> Result<WatchAnswer> {
        let (sent, slept, restarts) = (Instant::now(), slept(), self.state().restarts);
        let wish = if wish == LeaseRequest::Lease { self.state().wish() } else { wish };
        let mut changes = tokio::select! {
            biased;
            changes = self.store.watch(Watch { client, seen: from, wish }) => changes?,
            never = self.note_silence() => match never {},
        };
        let mut state = self.state();
        state.watched_until = Some(sent + changes.lease.max(LEASE) - LEASE_MARGIN);
        let silent_since = state.silent_since.take();
        if let Some(since) = silent_since {
            tracing::warn!("metadata responds again, after {} s", since.elapsed().as_secs());
        }
        // The feed of a token leaves out what is not in its scope, and this answer may be of either token.
        let has_new_token = std::mem::take(&mut state.has_new_token);
        if has_new_token {
            changes.changed = None;
        }
        if changes.changed.is_none() && !has_new_token && state.restarts != restarts {
            // A catch-up has forgotten everything meanwhile. The next watch continues from there.
            (state.lease, changes.lease) = (None, Duration::ZERO);
            return Ok(changes);
        }
        state.learn_changes(client, from, &changes);
        let until = sent + changes.lease.saturating_sub(LEASE_MARGIN);
        if !state.has_left && state.lease.is_none_or(|lease| lease.until < until) {
            state.lease = Some(Lease { until, slept });
        }
        if silent_since.is_some() {
            changes.changed = None;
        }
        Ok(changes)
    }

    /// Records that the leader is silent when a watch gets no answer for long, and no catch-up gets one either. An
    /// overloaded leader answers catch-ups sooner than watches.
    async fn note_silence(&self) -> ! {
        let (mut began, mut answers, mut steps) = (Instant::now(), self.state().catch_up_answers, 0);
        while steps < SILENCE_STEPS {
            sleep(LEADER_SILENCE_MAX / SILENCE_STEPS).await;
            steps += 1;
            let latest = self.state().catch_up_answers;
            if latest != answers {
                (began, answers, steps) = (Instant::now(), latest, 0);
            }
        }
        self.state().leader_is_silent(began);
        pending().await
    }

    /// Renews the lease also without queries.
    pub fn keep_lease(&self) {
        self.state().keeps_lease = true;
    }

    /// Ends the lease for good. It expires after a [`LEASE`] in any case.
    pub async fn leave(&self, client: ClientId) {
        let had_lease = {
            let mut state = self.state();
            state.has_left = true;
            state.lease.take().is_some()
        };
        if had_lease {
            let leaving = self.store.watch(Watch { client, seen: None, wish: LeaseRequest::Leave });
            // The result does not matter: the lease expires anyway.
            let _ = timeout(LEASE, leaving).await;
        }
    }
}

#[cfg(test)]
#[path = "cache_test.rs"]
mod cache_test;
