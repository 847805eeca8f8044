//! The server's side of metadata: `MetaHandler` passes the requests of one connection to a [`MetaService`].

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, NodeId, NodeUuid, StripeId};
#[cfg(doc)]
use crate::meta::MetaStore;
use crate::meta::maintenance::{ChangeAuthor, MaintenanceAnswer, MaintenanceQuery};
use crate::meta::{
    Allocate, Allocation, Command, FeatureAnswer, FeatureQuery, Heartbeat, HeartbeatReply, LockAction, MembersReply,
    MembersRequest, MetaOp, MetaQuery, MetaRequest, MetaResponse, OpenFilesReport, QueryReply, SnapshotQuery, Watch,
    WatchAnswer,
};
use crate::observe::{ANSWERED_REQUESTS, is_metadata_failure};
use crate::rpc::authorization::{self, Authorizer, Peer};
use crate::rpc::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use crate::rpc::group_message::{GroupsReply, GroupsRequest};
use crate::rpc::group_table::GroupConnection;
use crate::rpc::peers::{ConnectedClient, PeerEntry, PeerInfo, PeerReport};
use crate::rpc::releases::unsupported_release;
use crate::rpc::request_handler::RequestHandler;
use crate::rpc::{MetaFault, MetaRpcRequest, MetaRpcResponse};
use crate::security::{JoinReply, JoinRequest, ScopeDirectory, SecretJoinReply, SecretJoinRequest, Subject, TokenId};
use crate::settings::LIST_BYTES_MAX;
use async_trait::async_trait;
use std::fmt::Debug;
use std::sync::Arc;

/// The requests that a metadata node serves for clients and storage nodes: the methods of [`MetaStore`]. The node may
/// also answer that another node leads.
#[async_trait]
pub trait MetaService: Debug + Send + Sync + 'static {
    /// See [`MetaStore::apply`]. The earlier versions that the command makes remember its author.
    async fn apply(&self, author: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault>;
    /// See [`MetaStore::query`].
    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault>;
    /// See [`MetaStore::allocate`].
    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>, MetaFault>;
    /// See [`MetaStore::heartbeat`].
    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply, MetaFault>;
    /// See [`MetaStore::watch`].
    async fn watch(&self, watch: Watch) -> Result<WatchAnswer, MetaFault>;
    /// See [`MetaStore::report_open_files`]. Every node accepts reports, not only the leader. It answers with the
    /// addresses of all metadata nodes, and the client sends the report to each of them.
    async fn report_open_files(&self, report: OpenFilesReport) -> Result<Vec<String>, MetaFault>;
    /// Issues a certificate to a peer that presents a token or the certificate of an administrator, or renews the
    /// peer's own.
    async fn join(&self, request: JoinRequest, peer: Peer) -> Result<JoinReply, MetaFault> {
        let _ = (request, peer);
        Err(Error::new(ErrorKind::Unsupported, "this node issues no certificates").into())
    }
    /// Issues a certificate to a peer that proves that it knows a secret of this node.
    async fn join_with_secret(&self, _request: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        Err(Error::new(ErrorKind::Unsupported, "this node admits no machines with a secret").into())
    }
    /// See [`MetaStore::change_members`].
    async fn change_members(&self, _request: MembersRequest, _peer: Peer) -> Result<MembersReply, MetaFault> {
        Err(Error::new(ErrorKind::Unsupported, "this node does not administer metadata nodes").into())
    }
    /// Some of the stripes with more damaged and missing shards than their parity. Their content is lost if that many
    /// shards are missing. Damaged ones may still be readable in part.
    async fn suspect_stripes(&self) -> Result<Vec<StripeId>, MetaFault> {
        Ok(Vec::new())
    }
    /// Tells which peer a client is, after a change or watch of it. `peer` is costly, so only holders are asked for it.
    fn identify_client(&self, _client: ClientId, _peer: &dyn Fn() -> Option<ConnectedClient>) {}
    /// Tells which peer sends a heartbeat, before it is answered.
    fn identify_store(&self, _beat: &Heartbeat, _peer: Option<ConnectedClient>) {}
    /// The service for a client of a token with a scope, whose certificate names these directories. If there is none, all
    /// its requests are refused.
    fn scoped(self: Arc<Self>, _token: TokenId, _scope: Vec<ScopeDirectory>) -> Option<Arc<dyn MetaService>> {
        None
    }
    /// The id of a storage node by its number.
    fn node_uuid(&self, node: NodeId) -> Option<NodeUuid> {
        let _ = node;
        None
    }
    /// Whether a certificate is refused because its token is not listed: see
    /// [`SecurityState::lists_all_access`](crate::security::SecurityState::lists_all_access).
    fn is_unlisted(&self, _subject: &Subject) -> bool {
        false
    }
    /// Refuses a certificate whose token may have been revoked since the backup that was restored.
    fn check_restored_token(&self, _subject: &Subject) -> Result<()> {
        Ok(())
    }
    /// Whether this node leads, as far as it knows.
    fn leads(&self) -> bool {
        true
    }
    /// Fails unless this node leads. Unlike [`MetaService::leads`], it may ask the other nodes.
    async fn confirm_leadership(&self) -> Result<(), MetaFault> {
        if self.leads() { Ok(()) } else { Err(MetaFault::NotLeader(None)) }
    }
    /// The format level of this node's state. Every metadata node supports it.
    fn format_level(&self) -> u32;
}

/// Serves requests with a metadata node in this process.
#[derive(Clone, Debug)]
pub(in crate::rpc) struct MetaHandler {
    pub(in crate::rpc) meta: Arc<dyn MetaService>,
    pub(in crate::rpc) peer: Peer,
    /// The connection among the connected peers.
    pub(in crate::rpc) entry: Arc<PeerEntry>,
    /// The cache groups, as this connection sees them.
    pub(in crate::rpc) groups: Arc<GroupConnection>,
}

/// Whether the cluster needs the operation to stay whole, or others wait for what it releases.
fn keeps_cluster_running(op: &MetaOp) -> bool {
    match op {
        MetaOp::Register { .. }
        | MetaOp::MoveShard { .. }
        | MetaOp::ReportShards(_)
        | MetaOp::ReportGoodShards(_)
        | MetaOp::ReportHashes { .. } => true,
        MetaOp::SetLock { action, .. } => !matches!(action, LockAction::Try | LockAction::Queue),
        _ => false,
    }
}

fn is_urgent_change(request: &MetaRequest) -> bool {
    !request.ops().is_empty() && request.ops().iter().all(keeps_cluster_running)
}

/// Whether `torchfs status` needs the query. Operators need the status most when the leader is overloaded.
fn is_part_of_status(query: &MetaQuery) -> bool {
    use MetaQuery::{BadShards, Health, Repair, RetainedTotals, Security, Status};
    matches!(query, Status | Health | BadShards | Repair | RetainedTotals | Security)
}

/// As [`is_part_of_status`].
fn is_feature_of_status(query: &FeatureQuery) -> bool {
    use FeatureQuery::{Holders, Machines, Maintenance, OriginTotals, TokenDescriptions, UnhashedStripes};
    use MaintenanceQuery::{EarlyExpiry, Overview, Peers, Tolerance};
    matches!(
        query,
        Holders
            | Machines
            | OriginTotals
            | TokenDescriptions
            | UnhashedStripes
            | Maintenance(Overview | Tolerance | EarlyExpiry | Peers)
    )
}

fn is_failure(fault: &MetaFault) -> bool {
    matches!(fault, MetaFault::Failed(error) if is_metadata_failure(error))
}

/// Approximate maximum size of the answer to a query.
fn answer_bytes(query: &MetaQuery) -> usize {
    match query {
        MetaQuery::List { .. } => LIST_BYTES_MAX,
        // A file of 1 TiB has about this many extents.
        MetaQuery::Open(_) => LIST_BYTES_MAX / 4,
        _ => 0,
    }
}

fn feature_answer_bytes(query: &FeatureQuery) -> usize {
    match query {
        FeatureQuery::Names { query: MetaQuery::List { .. }, .. } => LIST_BYTES_MAX,
        FeatureQuery::Xattrs { .. } | FeatureQuery::FileHashes(_) => LIST_BYTES_MAX / 2,
        FeatureQuery::TreeTotals(directories) => directories.len() * size_of::<u64>() * 4,
        FeatureQuery::SnapshotUsage(directories) => directories.len() * size_of::<u64>() * 2,
        FeatureQuery::Quotas { .. }
        | FeatureQuery::ScopeDirectories
        | FeatureQuery::Machines
        | FeatureQuery::Maintenance(
            MaintenanceQuery::Peers
            | MaintenanceQuery::StripeCopies(_)
            | MaintenanceQuery::StripeFates(_)
            | MaintenanceQuery::Authors(_),
        )
        | FeatureQuery::Snapshots(SnapshotQuery::List { .. } | SnapshotQuery::Details(_) | SnapshotQuery::Index(_))
        | FeatureQuery::TokenDescriptions => LIST_BYTES_MAX / 4,
        FeatureQuery::Origin(_)
        | FeatureQuery::OriginObjects(_)
        | FeatureQuery::OriginTotals
        | FeatureQuery::UnhashedStripes
        | FeatureQuery::WriteBack(_)
        | FeatureQuery::Changes { .. }
        | FeatureQuery::Holders
        | FeatureQuery::IsDelegated(_)
        | FeatureQuery::QuotaRoom(_)
        | FeatureQuery::WriteRoom { .. }
        | FeatureQuery::SnapshotSource(_)
        | FeatureQuery::FileDirectory(_)
        | FeatureQuery::FormatLevel
        | FeatureQuery::FailedSave(_)
        | FeatureQuery::Successor(_)
        | FeatureQuery::Maintenance(_)
        | FeatureQuery::Snapshots(_)
        | FeatureQuery::Names { .. } => 0,
    }
}

/// Whether a node that does not lead may act on the request, or tell something about the cluster.
fn is_served_by_followers(message: &MetaMessage) -> bool {
    use MetaRpcRequest::{Join, ReportOpenFiles};
    matches!(
        message,
        MetaMessage::Base(Join { .. } | ReportOpenFiles { .. })
            | MetaMessage::New(ExtendedRpcRequest::Peers | ExtendedRpcRequest::Join(_))
    )
}

fn introduction_in(message: &MetaMessage) -> Option<&PeerInfo> {
    match message {
        MetaMessage::Base(MetaRpcRequest::Introduce { info })
        | MetaMessage::New(ExtendedRpcRequest::Introduce { info, .. }) => Some(info),
        _ => None,
    }
}

#[async_trait]
impl RequestHandler for MetaHandler {
    type Request = MetaMessage;
    type Response = MetaReply;

    fn authorize(&self, message: &MetaMessage, authorizer: &Authorizer) -> Result<()> {
        self.entry.check_release(introduction_in(message))?;
        if let Peer::Certified(subject, _) = &self.peer {
            self.meta.check_restored_token(subject)?;
        }
        if let Peer::Certified(subject, _) = &self.peer
            && self.meta.is_unlisted(subject)
            // A follower may not know a new token yet. It names the leader.
            && (self.meta.leads() || is_served_by_followers(message))
        {
            let message = format!(
                "the metadata was restored from a backup that is older than token {}: get a new token from an \
                 administrator",
                subject.token
            );
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        }
        if let MetaMessage::New(ExtendedRpcRequest::Groups(GroupsRequest::Poll(poll))) = message
            && poll.token != self.peer.scoped_token()
        {
            // The client then connects with its new credentials.
            return Err(Error::new(ErrorKind::PermissionDenied, "the connection has the certificate of another token"));
        }
        let needed = authorization::of_meta_message(message, |node| self.meta.node_uuid(node));
        needed.into_iter().try_for_each(|permission| authorizer.require(permission))
    }

    fn is_urgent(message: &MetaMessage) -> bool {
        let request = match message {
            MetaMessage::Base(request) => request,
            MetaMessage::New(ExtendedRpcRequest::Apply { op, .. }) => return is_urgent_change(&op.0),
            MetaMessage::New(ExtendedRpcRequest::Introduce { .. } | ExtendedRpcRequest::Peers) => return true,
            MetaMessage::New(ExtendedRpcRequest::Join(_)) => return true,
            // Cache nodes would expire under load, when storage needs them most.
            MetaMessage::New(ExtendedRpcRequest::Groups(_)) => return true,
            MetaMessage::New(ExtendedRpcRequest::Query(query)) => return is_feature_of_status(query),
        };
        match request {
            MetaRpcRequest::Heartbeat { .. }
            | MetaRpcRequest::Watch { .. }
            | MetaRpcRequest::ReportOpenFiles { .. }
            | MetaRpcRequest::FormatLevel {}
            | MetaRpcRequest::Introduce { .. }
            | MetaRpcRequest::SuspectStripes {}
            | MetaRpcRequest::Join { .. }
            | MetaRpcRequest::ChangeMembers { .. } => true,
            MetaRpcRequest::Query { query } | MetaRpcRequest::QueryWithHashes { query } => {
                is_part_of_status(query) || matches!(query, MetaQuery::ShardMoves(_))
            }
            MetaRpcRequest::Apply { unused } | MetaRpcRequest::Peers { unused } => match *unused {},
            MetaRpcRequest::Allocate { .. } => false,
        }
    }

    fn is_change(message: &MetaMessage) -> bool {
        let request = match message {
            MetaMessage::Base(request) => request,
            MetaMessage::New(ExtendedRpcRequest::Apply { .. } | ExtendedRpcRequest::Join(_)) => return true,
            MetaMessage::New(ExtendedRpcRequest::Query(_) | ExtendedRpcRequest::Groups(_)) => return false,
            MetaMessage::New(ExtendedRpcRequest::Introduce { .. } | ExtendedRpcRequest::Peers) => return false,
        };
        !matches!(
            request,
            MetaRpcRequest::Query { .. }
                | MetaRpcRequest::QueryWithHashes { .. }
                | MetaRpcRequest::FormatLevel {}
                | MetaRpcRequest::Watch { .. }
                | MetaRpcRequest::ReportOpenFiles { .. }
                | MetaRpcRequest::Introduce { .. }
                | MetaRpcRequest::SuspectStripes {}
        )
    }

    fn response_bytes(message: &MetaMessage) -> usize {
        match message {
            MetaMessage::Base(MetaRpcRequest::Query { query } | MetaRpcRequest::QueryWithHashes { query }) => {
                answer_bytes(query)
            }
            MetaMessage::New(ExtendedRpcRequest::Query(query)) => feature_answer_bytes(query),
            MetaMessage::Base(_) | MetaMessage::New(ExtendedRpcRequest::Apply { .. } | ExtendedRpcRequest::Join(_)) => {
                0
            }
            MetaMessage::New(ExtendedRpcRequest::Introduce { .. } | ExtendedRpcRequest::Peers) => 0,
            MetaMessage::New(ExtendedRpcRequest::Groups(GroupsRequest::List)) => LIST_BYTES_MAX / 4,
            // All answers share one list of nodes.
            MetaMessage::New(ExtendedRpcRequest::Groups(_)) => 0,
        }
    }

    async fn handle(self, message: MetaMessage) -> MetaReply {
        self.entry.count_request();
        match message {
            MetaMessage::Base(request) => MetaReply::Base(self.handle_base(request).await),
            MetaMessage::New(ExtendedRpcRequest::Apply { request, answered_below, op }) => {
                let answer = self.apply(Command { request, answered_below, op: op.0 }).await;
                MetaReply::New(ExtendedRpcResponse::Apply(answer.map_err(ExtendedFault::from)))
            }
            MetaMessage::New(ExtendedRpcRequest::Query(query)) => {
                let answer = self.query(query).await;
                MetaReply::New(ExtendedRpcResponse::Query(answer.map_err(ExtendedFault::from)))
            }
            MetaMessage::New(ExtendedRpcRequest::Introduce { info, user }) => {
                MetaReply::New(ExtendedRpcResponse::Introduce(self.entry.introduce(info, user)))
            }
            MetaMessage::New(ExtendedRpcRequest::Peers) => MetaReply::New(ExtendedRpcResponse::Peers(self.peers())),
            MetaMessage::New(ExtendedRpcRequest::Groups(request)) => {
                let answer = self.answer_groups(request).await;
                MetaReply::New(ExtendedRpcResponse::Groups(answer.map_err(ExtendedFault::from)))
            }
            MetaMessage::New(ExtendedRpcRequest::Join(request)) => {
                let answer = self.meta.join_with_secret(request).await;
                MetaReply::New(ExtendedRpcResponse::Join(answer.map_err(ExtendedFault::from)))
            }
        }
    }
}

impl MetaHandler {
    /// The connected peers. A client with a scope learns nothing about the clients of other tokens.
    fn peers(&self) -> PeerReport {
        self.entry.report(self.peer.scoped_token())
    }

    async fn answer_groups(&self, request: GroupsRequest) -> Result<GroupsReply, MetaFault> {
        self.meta.confirm_leadership().await?;
        Ok(self.groups.answer(request)?)
    }

    async fn query(&self, query: FeatureQuery) -> Result<FeatureAnswer, MetaFault> {
        let requests = &*ANSWERED_REQUESTS;
        match query {
            FeatureQuery::Maintenance(MaintenanceQuery::Peers) => {
                self.meta.confirm_leadership().await?;
                Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::Peers(self.entry.loads(self.peer.scoped_token()))))
            }
            // Like heartbeats, these are no reads in the metrics.
            FeatureQuery::Maintenance(MaintenanceQuery::Report(usage)) => {
                self.entry.note_usage(usage);
                self.ask_service(query).await
            }
            FeatureQuery::Maintenance(
                MaintenanceQuery::NodeOrders(_)
                | MaintenanceQuery::Uncommitted(_)
                | MaintenanceQuery::Revocations { .. },
            ) => self.ask_service(query).await,
            query => requests.watch(&requests.metadata_reads, self.ask_service(query), is_failure).await,
        }
    }

    async fn ask_service(&self, query: FeatureQuery) -> Result<FeatureAnswer, MetaFault> {
        Ok(self.meta.query(query.into()).await?.into_feature()?)
    }

    async fn apply(&self, mut command: Command) -> Result<MetaResponse, MetaFault> {
        for op in command.op.ops_mut() {
            op.set_snapshot_maker(self.peer.token());
        }
        let (client, requests) = (command.request.client, &*ANSWERED_REQUESTS);
        let answer =
            requests.watch(&requests.metadata_writes, self.meta.apply(self.entry.author(), command), is_failure).await;
        self.meta.identify_client(client, &|| self.entry.client());
        answer
    }

    async fn handle_base(&self, request: MetaRpcRequest) -> MetaRpcResponse {
        let (meta, requests) = (&self.meta, &*ANSWERED_REQUESTS);
        let answer = |query| requests.watch(&requests.metadata_reads, meta.query(query), is_failure);
        match request {
            MetaRpcRequest::Apply { unused } | MetaRpcRequest::Peers { unused } => match unused {},
            MetaRpcRequest::Query { query } => MetaRpcResponse::Query(answer(query).await),
            MetaRpcRequest::QueryWithHashes { query } => MetaRpcResponse::QueryWithHashes(answer(query).await),
            MetaRpcRequest::FormatLevel {} => MetaRpcResponse::FormatLevel(meta.format_level()),
            MetaRpcRequest::Allocate { request } => MetaRpcResponse::Allocate(
                requests.watch(&requests.metadata_writes, meta.allocate(request), is_failure).await,
            ),
            MetaRpcRequest::Heartbeat { beat } => {
                meta.identify_store(&beat, self.entry.client());
                MetaRpcResponse::Heartbeat(meta.heartbeat(beat).await)
            }
            MetaRpcRequest::Watch { watch } => {
                meta.identify_client(watch.client, &|| self.entry.client());
                MetaRpcResponse::Watch(meta.watch(watch).await)
            }
            MetaRpcRequest::ReportOpenFiles { report } => {
                MetaRpcResponse::ReportOpenFiles(meta.report_open_files(report).await)
            }
            MetaRpcRequest::ChangeMembers { request } => {
                MetaRpcResponse::ChangeMembers(meta.change_members(request, self.peer).await)
            }
            MetaRpcRequest::Join { request } => MetaRpcResponse::Join(meta.join(request, self.peer).await),
            MetaRpcRequest::Introduce { .. } => MetaRpcResponse::Introduce(Err(unsupported_release("this machine"))),
            MetaRpcRequest::SuspectStripes {} => MetaRpcResponse::SuspectStripes(meta.suspect_stripes().await),
        }
    }
}
