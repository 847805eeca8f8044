//! Metadata over the network: [`MetaClient`] finds the leader and follows its changes.
//!
//! Every request may be sent several times and to several nodes. Mutations carry an id that makes them exactly-once.
//! Other requests are safe to repeat.

mod attempt_deadline;
mod attempt_failures;
mod cluster_search;
mod fencing;
mod format_level;
mod groups;
mod handler;
mod introduction;
mod leader_probes;
mod member_addrs;

pub(super) use handler::MetaHandler;
pub use handler::MetaService;

use super::connection::Connection;
use super::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::{Endpoint, MetaFault, MetaRpcRequest, MetaRpcResponse, Service, mismatch, socket};
use crate::backoff::Backoff;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClusterId;
use crate::meta::maintenance::{LEADER_IS_SLOW, NO_WRITABLE_NODE};
use crate::meta::{
    Allocate, Allocation, Command, FeatureAnswer, FeatureQuery, Heartbeat, HeartbeatReply, MembersReply,
    MembersRequest, MetaQuery, MetaResponse, MetaStore, OpenFilesReport, QueryReply, Watch, WatchAnswer,
    quota_exceeded,
};
use crate::retry_timeout::RetryTimeout;
use crate::security::TokenId;
use crate::settings::{CHANGE_REPEATED_MAX, CONNECT_DEADLINE, META_ATTEMPT_DEADLINE, META_DEADLINE};
use crate::shard::space_is_being_freed;
use crate::waits::WaitCause;
use async_trait::async_trait;
use attempt_deadline::AttemptDeadline;
use attempt_failures::AttemptFailures;
use cluster_search::find_cluster;
use format_level::KnownFormatLevel;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Maximum pause after the first attempt.
const PAUSE_MIN: Duration = Duration::from_millis(40);

/// Maximum pause while no leader answers. A new one is found soon after its election.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// Maximum pause while the leader is busy.
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// A node that has not answered for this long may hang. The other nodes are then asked for a new leader.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Deadline for the answer of another node.
const PROBE_DEADLINE: Duration = Duration::from_millis(500);

/// After this many redirects in a row, the nodes disagree about the leader. The client then waits for an election.
const REDIRECTS_MAX: u32 = 2;

/// How long an allocation is retried after the leader has first answered that it lacks storage nodes or space.
const ALLOCATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The deadline of a request once the leader has answered that it is slow. The backlog may be the client's own commits.
/// Metadata [keeps the answers](crate::settings::CLIENT_EXPIRY_MIN) to changes for at least this long.
const SLOW_LEADER_DEADLINE: Duration = Duration::from_secs(60);

/// Maximum number of known addresses, including those from hints.
const NODES_MAX: usize = 64;

/// A client of the metadata cluster.
#[derive(Debug)]
pub struct MetaClient {
    cluster: ClusterId,
    endpoint: Endpoint,
    nodes: Mutex<NodeConnections>,
    retry_timeout: RetryTimeout,
    format_level: KnownFormatLevel,
    member_query: member_addrs::MemberQuery,
    attempt_deadline: AttemptDeadline,
    /// Held by the request that sends probes.
    last_probes: tokio::sync::Mutex<Option<leader_probes::ProbeRound>>,
}

type NodeConnection = Connection<MetaMessage, MetaReply>;

#[derive(Debug)]
struct NodeConnections {
    all: Vec<Arc<NodeConnection>>,
    /// Index of the leader, if known, or of the node to try next.
    next: usize,
}

/// A request that can be sent repeatedly, and a function that extracts its answer from the response.
struct RetriableRequest<'a, T> {
    make: &'a (dyn Fn() -> MetaMessage + Send + Sync),
    take: fn(MetaReply) -> Option<Result<T, MetaFault>>,
    /// How long it is retried while the leader [lacks storage](lacks_storage).
    retry_timeout: Duration,
    history: &'a SendHistory,
}

/// What has become of the attempts of one request.
#[derive(Default)]
struct SendHistory {
    /// How often it was sent, also by a connection that has reconnected.
    sends: AtomicU32,
    /// When it was first sent to a node that may have executed it without answering.
    unclear_since: OnceLock<Instant>,
}

impl<T> RetriableRequest<'_, T> {
    fn may_be_done(&self) {
        self.history.unclear_since.get_or_init(Instant::now);
    }

    fn sends(&self) -> u32 {
        self.history.sends.load(Ordering::Relaxed)
    }
}

/// The result of one attempt.
enum AttemptOutcome<T> {
    Answer(Result<T>),
    /// Another node leads, at this address.
    Leader(String),
    /// The node leads, or may lead, but cannot answer now.
    Busy(Error),
    /// Another node may answer.
    Failed(Error),
}

impl MetaClient {
    /// Connects to the cluster with these addresses (`host:port`, at least one). If `endpoint` knows no cluster, the
    /// first node that answers determines it.
    /// Fails within about five seconds, with `InvalidInput` for an invalid address. Otherwise the error lists all
    /// addresses, and is `Unavailable` unless all have the same kind.
    pub async fn connect(addrs: Vec<String>, endpoint: Endpoint) -> Result<MetaClient> {
        Self::connect_within(addrs, endpoint, CONNECT_DEADLINE).await
    }

    /// [`MetaClient::connect`] with another deadline for each step of the first handshake.
    pub(super) fn connect_within(
        addrs: Vec<String>,
        endpoint: Endpoint,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<MetaClient>> {
        Box::pin(async move {
            if addrs.is_empty() {
                return Err(Error::new(ErrorKind::InvalidInput, "the address of a metadata node is missing"));
            }
            addrs.iter().try_for_each(|addr| socket::check_addr(addr))?;
            let (known, watch) = watch::channel(endpoint.cluster());
            let endpoint = endpoint.with_cluster(watch);
            let node = |addr| Arc::new(Connection::new(addr, Service::Meta, endpoint.clone()));
            let all: Vec<Arc<NodeConnection>> = addrs.into_iter().map(node).collect();
            let (began, attempt_deadline) = (Instant::now(), AttemptDeadline::default());
            let (next, cluster) = find_cluster(&all, deadline).await?;
            if began.elapsed() > CONNECT_DEADLINE {
                attempt_deadline.note_answer(began.elapsed());
            }
            known.send_replace(Some(cluster));
            let client = MetaClient {
                cluster,
                endpoint,
                nodes: Mutex::new(NodeConnections { all, next }),
                retry_timeout: RetryTimeout::default(),
                format_level: KnownFormatLevel::default(),
                member_query: member_addrs::MemberQuery::default(),
                attempt_deadline,
                last_probes: tokio::sync::Mutex::default(),
            };
            client.check_release().await?;
            Ok(client)
        })
    }

    /// Makes changes and queries wait for a leader. The same request is repeated, so a change is made once.
    #[must_use]
    pub fn with_retry_timeout(self, retry_timeout: RetryTimeout) -> Self {
        MetaClient { retry_timeout, ..self }
    }

    /// The connected cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The endpoint for connections to other nodes of this cluster.
    pub fn endpoint(&self) -> Endpoint {
        self.endpoint.clone()
    }

    /// [`MetaClient::ask`] for requests that are safe to repeat.
    async fn ask_once<T: Send>(
        &self,
        make: &(dyn Fn() -> MetaRpcRequest + Send + Sync),
        take: fn(MetaReply) -> Option<Result<T, MetaFault>>,
        retry_timeout: Duration,
    ) -> Result<T> {
        let make = &|| MetaMessage::Base(make());
        self.ask(RetriableRequest { make, take, retry_timeout, history: &SendHistory::default() }).await
    }

    /// Sends the query of a feature, which has a message of its own.
    async fn ask_feature(&self, query: FeatureQuery) -> Result<FeatureAnswer> {
        if let Some(level) = query.format_level() {
            self.require_format_level(level).await?;
        }
        let make = || MetaMessage::New(ExtendedRpcRequest::Query(query.clone()));
        let take: fn(_) -> _ = |reply| match reply {
            MetaReply::New(ExtendedRpcResponse::Query(result)) => Some(result.map_err(ExtendedFault::into_fault)),
            _ => None,
        };
        let history = &SendHistory::default();
        let attempt = || self.ask(RetriableRequest { make: &make, take, retry_timeout: META_DEADLINE, history });
        self.retry_timeout.repeat(WaitCause::Metadata, attempt).await
    }

    async fn ask<T: Send>(&self, ask: RetriableRequest<'_, T>) -> Result<T> {
        let start = Instant::now();
        // Every node gets a turn, also when other nodes keep naming a leader that does not answer.
        let mut turn = self.target();
        let mut target = Arc::clone(&turn);
        let (mut redirects, mut holder) = (0, None::<String>);
        let failures = AttemptFailures::default();
        let mut lacks_storage_since = None;
        let mut total = META_DEADLINE;
        let (mut election, mut overload) =
            (Backoff::new(PAUSE_MIN, PAUSE_MAX), Backoff::new(PAUSE_MIN, BUSY_PAUSE_MAX));
        loop {
            let left = total.saturating_sub(start.elapsed()).max(META_ATTEMPT_DEADLINE);
            let deadline = self.attempt_deadline.get().min(left);
            let failure = match self.attempt_watched(&target, &ask, deadline, &failures).await {
                AttemptOutcome::Answer(answer) => {
                    holder.inspect(|holder| self.retry_timeout.end_wait_for(holder));
                    return answer;
                }
                AttemptOutcome::Leader(leader) => {
                    self.member_query.note_failure();
                    let said = format!("{} says that {leader} leads", target.addr());
                    failures.note(target.addr(), Error::new(ErrorKind::Unavailable, said));
                    target = self.node_at(leader);
                    redirects += 1;
                    if redirects <= REDIRECTS_MAX && !target.is_paused() {
                        continue;
                    }
                    Error::new(
                        ErrorKind::Unavailable,
                        format!("{} should be the leader but does not respond as leader", target.addr()),
                    )
                }
                AttemptOutcome::Busy(error) => {
                    if lacks_storage(&error)
                        && lacks_storage_since.get_or_insert_with(Instant::now).elapsed() >= ask.retry_timeout
                    {
                        return Err(error);
                    }
                    if error.to_string() == LEADER_IS_SLOW {
                        total = SLOW_LEADER_DEADLINE;
                    }
                    holder = self.retry_timeout.note_refusal(&error).or(holder);
                    failures.note(target.addr(), error.clone());
                    error
                }
                AttemptOutcome::Failed(error) => {
                    self.member_query.note_failure();
                    failures.note(target.addr(), error.clone());
                    turn = self.after(&turn);
                    target = Arc::clone(&turn);
                    error
                }
            };
            let pause = if failure.is_busy() { overload.next_pause() } else { election.next_pause() };
            if start.elapsed() + pause >= total {
                let is_for_writer = ask.retry_timeout < META_DEADLINE && lacks_storage(&failure);
                return Err(if is_for_writer { failure } else { failures.no_answer(&failure, total) });
            }
            sleep(pause).await;
            if redirects > REDIRECTS_MAX {
                redirects = 0;
                turn = self.after(&turn);
                target = Arc::clone(&turn);
            }
        }
    }

    /// Makes one attempt at a node. If the node is silent, the other nodes are asked who leads. Later requests begin with
    /// the node that answered.
    async fn attempt_watched<T>(
        &self,
        target: &NodeConnection,
        ask: &RetriableRequest<'_, T>,
        deadline: Duration,
        failures: &AttemptFailures,
    ) -> AttemptOutcome<T> {
        let began = Instant::now();
        let mut attempt = pin!(async {
            let outcome = attempt(target, ask, deadline).await;
            match &outcome {
                AttemptOutcome::Answer(_) => {
                    self.prefer(target);
                    self.attempt_deadline.note_answer(began.elapsed());
                }
                AttemptOutcome::Failed(_) if began.elapsed() >= deadline => {
                    self.attempt_deadline.note_timeout(deadline)
                }
                _ => {}
            }
            outcome
        });
        tokio::select! {
            biased;
            outcome = &mut attempt => return outcome,
            () = target.progress().silent_for(TIMEOUT, began) => {}
        }
        ask.may_be_done();
        tokio::select! {
            biased;
            outcome = &mut attempt => outcome,
            leader = self.ask_others(target, failures) => AttemptOutcome::Leader(leader),
        }
    }

    fn target(&self) -> Arc<NodeConnection> {
        let nodes = self.nodes.lock();
        Arc::clone(&nodes.all[nodes.next])
    }

    fn prefer(&self, node: &NodeConnection) {
        let mut nodes = self.nodes.lock();
        if let Some(at) = nodes.all.iter().position(|other| other.addr() == node.addr()) {
            nodes.next = at;
        }
    }

    fn after(&self, node: &NodeConnection) -> Arc<NodeConnection> {
        let mut nodes = self.nodes.lock();
        let at = nodes.all.iter().position(|other| other.addr() == node.addr()).unwrap_or(0);
        nodes.next = (at + 1) % nodes.all.len();
        Arc::clone(&nodes.all[nodes.next])
    }

    fn node_at(&self, addr: String) -> Arc<NodeConnection> {
        let mut nodes = self.nodes.lock();
        if let Some(known) = nodes.all.iter().find(|node| node.addr() == addr) {
            return Arc::clone(known);
        }
        let node = Arc::new(Connection::new(addr, Service::Meta, self.endpoint.clone()));
        if nodes.all.len() < NODES_MAX {
            nodes.all.push(Arc::clone(&node));
        }
        node
    }
}

async fn attempt<T>(node: &NodeConnection, ask: &RetriableRequest<'_, T>, deadline: Duration) -> AttemptOutcome<T> {
    let earlier_sends = ask.sends();
    let make = || {
        ask.history.sends.fetch_add(1, Ordering::Relaxed);
        (ask.make)()
    };
    let response = match node.call(make, deadline).await {
        Ok(response) => response,
        Err(error) if is_final(error.kind()) => {
            // The refusal of a connection says nothing about earlier attempts.
            return AttemptOutcome::Answer(Err(if ask.sends() > 1 { error.with_detail(None) } else { error }));
        }
        Err(error) if error.is_busy() => return AttemptOutcome::Busy(error),
        Err(error) => {
            if ask.sends() > earlier_sends {
                ask.may_be_done();
            }
            return AttemptOutcome::Failed(error);
        }
    };
    match (ask.take)(response) {
        Some(Ok(answer)) => AttemptOutcome::Answer(Ok(answer)),
        Some(Err(MetaFault::NotLeader(Some(hint)))) => AttemptOutcome::Leader(hint.addr),
        Some(Err(MetaFault::NotLeader(None))) => {
            AttemptOutcome::Failed(Error::new(ErrorKind::Unavailable, format!("{} knows of no leader", node.addr())))
        }
        Some(Err(MetaFault::Failed(error))) if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) => {
            ask.may_be_done();
            AttemptOutcome::Busy(error)
        }
        Some(Err(MetaFault::Failed(error))) if ask.sends() == 1 => AttemptOutcome::Answer(Err(error.into_refusal())),
        // An earlier attempt may take effect, unless the state machine has marked the error as a refusal.
        Some(Err(MetaFault::Failed(error))) => AttemptOutcome::Answer(Err(error)),
        None => AttemptOutcome::Failed(mismatch(node.addr())),
    }
}

/// Whether the leader works, and has found no storage nodes or no space for a stripe.
fn lacks_storage(error: &Error) -> bool {
    let text = error.to_string();
    text.starts_with(NO_WRITABLE_NODE) || text == space_is_being_freed().to_string()
}

/// Whether another attempt is useless.
fn is_final(kind: ErrorKind) -> bool {
    use ErrorKind::{InvalidInput, PermissionDenied, TooLarge, Unsupported};
    matches!(kind, TooLarge | InvalidInput | PermissionDenied | Unsupported)
}

fn apply_reply_in(reply: MetaReply) -> Option<Result<MetaResponse, MetaFault>> {
    match reply {
        MetaReply::New(ExtendedRpcResponse::Apply(result)) => Some(result.map_err(ExtendedFault::into_fault)),
        _ => None,
    }
}

fn query_reply_in(reply: MetaReply) -> Option<Result<QueryReply, MetaFault>> {
    match reply {
        MetaReply::Base(MetaRpcResponse::Query(result) | MetaRpcResponse::QueryWithHashes(result)) => Some(result),
        _ => None,
    }
}

macro_rules! taking {
    ($variant:ident) => {
        |response| match response {
            MetaReply::Base(MetaRpcResponse::$variant(result)) => Some(result),
            _ => None,
        }
    };
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl MetaStore for MetaClient {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        if let Some(level) = command.op.format_level() {
            self.require_format_level(level).await?;
        }
        let make = || MetaMessage::New(command.clone().into());
        let began = Instant::now();
        let history = &SendHistory::default();
        let attempt = || async {
            let ask = RetriableRequest { make: &make, take: apply_reply_in, retry_timeout: META_DEADLINE, history };
            let answer = self.ask(ask).await;
            let is_too_old =
                history.unclear_since.get().is_some_and(|since: &Instant| since.elapsed() >= CHANGE_REPEATED_MAX);
            // Another error kind, so that it is not retried.
            answer.map_err(|error| match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Timeout if is_too_old => {
                    error.with_kind(ErrorKind::Io).context("it is no longer known whether this change was made")
                }
                _ => error,
            })
        };
        match self.retry_timeout.repeat(WaitCause::Metadata, attempt).await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.fence_rejected_commit(&command, began, error).await),
        }
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        if let MetaQuery::Feature(query) = query {
            return self.ask_feature(*query).await.map(QueryReply::from);
        }
        let make = || MetaRpcRequest::QueryWithHashes { query: query.clone() };
        let attempt = || self.ask_once(&make, query_reply_in, META_DEADLINE);
        self.retry_timeout.repeat(WaitCause::Metadata, attempt).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        let make = || MetaRpcRequest::Allocate { request: request.clone() };
        self.ask_once(&make, taking!(Allocate), ALLOCATE_TIMEOUT).await.map_err(|error| {
            // The encoding of an error does not say whether it is busy, for which writers wait longer, or of a quota.
            let (text, busy, quota) = (error.to_string(), space_is_being_freed(), quota_exceeded(""));
            match text.starts_with(&quota.to_string()) {
                true => error.with_detail(quota.detail()),
                false if text == busy.to_string() => busy,
                false => error,
            }
        })
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        let make = || MetaRpcRequest::Heartbeat { beat: beat.clone() };
        let reply = self.ask_once(&make, taking!(Heartbeat), META_DEADLINE).await;
        self.member_query.note_periodic_request();
        self.update_addrs().await;
        reply
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.member_query.note_periodic_request();
        let make = || MetaRpcRequest::Watch { watch };
        self.ask_once(&make, taking!(Watch), META_DEADLINE).await
    }

    fn token(&self) -> Option<TokenId> {
        self.endpoint.token()
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        let make = || MetaRpcRequest::ChangeMembers { request: request.clone() };
        self.ask_once(&make, taking!(ChangeMembers), META_DEADLINE).await
    }

    /// Sends the report to all nodes, because each may become leader.
    async fn report_open_files(&self, report: OpenFilesReport) -> Result<()> {
        let make = || MetaMessage::Base(MetaRpcRequest::ReportOpenFiles { report: report.clone() });
        let history = &SendHistory::default();
        let (take, retry_timeout) = (taking!(ReportOpenFiles), Duration::ZERO);
        let ask = RetriableRequest { make: &make, take, retry_timeout, history };
        let (mut asked, mut outcome) =
            (BTreeSet::new(), Err(Error::new(ErrorKind::Unavailable, "no metadata node is known")));
        loop {
            let mut nodes = self.nodes.lock().all.clone();
            nodes.retain(|node| asked.insert(node.addr().to_owned()));
            if nodes.is_empty() {
                return outcome;
            }
            let attempts = nodes.iter().map(|node| attempt(node, &ask, META_ATTEMPT_DEADLINE));
            for attempt in join_all(attempts).await {
                match attempt {
                    AttemptOutcome::Answer(Ok(addrs)) => {
                        addrs.into_iter().for_each(|addr| drop(self.node_at(addr)));
                        outcome = Ok(());
                    }
                    AttemptOutcome::Answer(Err(error))
                    | AttemptOutcome::Busy(error)
                    | AttemptOutcome::Failed(error) => {
                        outcome = outcome.or(Err(error));
                    }
                    AttemptOutcome::Leader(_) => {}
                }
            }
        }
    }
}
