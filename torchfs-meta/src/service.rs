//! [`MetadataServer`]: answers requests of clients and storage nodes. Only the leader answers; other nodes name the
//! leader.
//!
//! Reads are answered from a view of the state taken after a read barrier: see [`Consensus::read_barrier`].

mod allocations;
mod census;
mod changes;
mod health;
mod holders;
mod machines;
mod numbers;
mod read_slots;
mod recalls;
mod revocations;
mod room;
mod scoped;
mod snapshots;
mod tolerance;
mod uncommitted;

pub(crate) use census::CountedCluster;
pub(crate) use tolerance::SettledNodes;

use crate::client_activity::ClientActivity;
use crate::kv::KvRead;
use crate::limited_placement::LimitedPlacement;
use crate::node_security::NodeSecurity;
use crate::node_tracker::{self, NodeTracker, Presence};
use crate::open_backup::OpenBackup;
use crate::open_files::OpenFileTracker;
use crate::propose::{Proposer, check_migrated, check_shards};
use crate::raft::{CommandSender, Consensus, StateStore};
use crate::reclaim_progress::ReclaimProgress;
use crate::repair_planner::RepairPlanner;
use crate::settings::MetaSettings;
use crate::state::{self, Totals};
use crate::stripe_ids::RESERVE;
use crate::topology::FailureUnit;
use async_trait::async_trait;
use census::SharedCensus;
use health::SurveyCache;
use numbers::TermNumbers;
use parking_lot::Mutex;
use read_slots::{ReadKind, ReadSlots};
use recalls::RecallTracker;
use revocations::RevocationReports;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::maintenance::{
    ChangeAuthor, FOR_COMPACTION, FOR_RECODING, MaintenanceAnswer, MaintenanceOp, MaintenanceQuery,
};
use torchfs_protocol::meta::{
    Allocate, Allocation, ClusterMap, Command, FeatureAnswer, FeatureOp, FeatureQuery, Heartbeat, HeartbeatReply,
    InternalOp, Leases, MembersReply, MembersRequest, MetaOp, MetaQuery, MetaRequest, MetaResponse, NodeRecord,
    NodeState, OpReply, OpenFilesReport, QueryReply, SnapshotQuery, Status, Watch, WatchAnswer, taken_over,
};
use torchfs_protocol::placement::PlacementPolicy;
use torchfs_protocol::rpc::{ConnectedClient, MetaFault, MetaService, Peer};
use torchfs_protocol::security::{
    AuthorityFingerprint, JoinReply, JoinRequest, JoinSecrets, ScopeDirectory, SecretJoinReply, SecretJoinRequest,
    SecurityOp, SecurityState, Subject, TokenId,
};
use torchfs_protocol::shard::space_is_being_freed;
use torchfs_protocol::share::SharedLimit;
use torchfs_protocol::{ClientId, Error, ErrorKind, NodeId, NodeUuid, Result, ShardId, StripeId};

/// Maximum number of shards that one heartbeat reply names for deletion: of garbage, and as many of stripes that were
/// given up.
const DELETE_MAX: usize = 512;

/// A shard takes up to this much more on a disk: its header, its block hashes, and the rest of its last block.
pub(crate) const SHARD_OVERHEAD_BYTES: u32 = 8 << 10;

/// Maximum number of stripes that `torchfs status` checks for missing shards.
const SUSPECTS_MAX: usize = 256;

/// The limit of clients that wait for changes at the same time, of which tokens have shares.
const WATCHERS_MAX: usize = 4096;

/// The request handler of a metadata node.
#[derive(Debug)]
pub struct MetadataServer {
    pub(crate) consensus: Consensus,
    pub(crate) state: Arc<StateStore>,
    pub(crate) proposer: Proposer,
    pub(crate) settings: MetaSettings,
    pub(crate) security: Arc<NodeSecurity>,
    pub(crate) secrets: JoinSecrets,
    pub(crate) policy: Arc<dyn PlacementPolicy>,
    pub(crate) node_tracker: Mutex<NodeTracker>,
    pub(crate) repairs: Mutex<RepairPlanner>,
    watchers: SharedLimit,
    reads: ReadSlots,
    pub(crate) open_files: Mutex<OpenFileTracker>,
    pub(crate) client_activity: Mutex<ClientActivity>,
    surveys: SurveyCache,
    census: SharedCensus,
    /// When a client last reported uncommitted stripes that need each node, machine or rack.
    needed_by_writers: Mutex<BTreeMap<(FailureUnit, NodeId), Instant>>,
    /// Allows one removal of a storage node at a time.
    pub(crate) removing: Semaphore,
    /// Allows one change of the metadata nodes at a time.
    pub(crate) changing_members: Semaphore,
    pub(crate) backup: OpenBackup,
    pub(crate) leases: Leases,
    numbers: TermNumbers,
    pub(crate) recalls: Mutex<RecallTracker>,
    pub(crate) reclaim: Mutex<ReclaimProgress>,
    revocation_reports: RevocationReports,
}

impl MetadataServer {
    /// Creates the server of a node.
    pub fn new(
        consensus: Consensus,
        state: Arc<StateStore>,
        settings: MetaSettings,
        security: Arc<NodeSecurity>,
        secrets: JoinSecrets,
        policy: Arc<dyn PlacementPolicy>,
    ) -> Self {
        let proposer = Proposer::new(consensus.clone(), state.clone());
        let node_tracker = Mutex::new(NodeTracker::new(0, Instant::now()));
        let watchers = SharedLimit::new(WATCHERS_MAX);
        let leases = Leases::new(settings.lease);
        let open_files = Mutex::new(OpenFileTracker::new(settings.open_files_expiry, Instant::now()));
        MetadataServer {
            consensus,
            state,
            proposer,
            settings,
            security,
            secrets,
            policy,
            node_tracker,
            repairs: Mutex::default(),
            watchers,
            reads: ReadSlots::new(),
            open_files,
            client_activity: Mutex::default(),
            surveys: SurveyCache::default(),
            census: SharedCensus::default(),
            needed_by_writers: Mutex::default(),
            removing: Semaphore::new(1),
            changing_members: Semaphore::new(1),
            backup: OpenBackup::default(),
            leases,
            numbers: TermNumbers::default(),
            recalls: Mutex::default(),
            reclaim: Mutex::default(),
            revocation_reports: RevocationReports::default(),
        }
    }

    /// [`Consensus::read_barrier`] for a request. It also fails until the leader has raised the format level.
    pub(crate) async fn read_barrier(&self) -> Result<u64, MetaFault> {
        let term = self.consensus.read_barrier().await.map_err(|refused| self.proposer.fault(refused))?;
        check_migrated(&self.state)?;
        Ok(term)
    }

    /// Runs `work` on a view of the state, on a blocking thread.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn KvRead) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.read_as(ReadKind::Other, work).await
    }

    async fn read_as<T: Send + 'static>(
        &self,
        kind: ReadKind,
        work: impl FnOnce(&dyn KvRead) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // The thread keeps the slot, because it continues if the client gives up.
        let slot = self.reads.acquire(kind).await?;
        let view = self.state.view()?;
        let read = blocking(move || {
            let _slot = slot;
            work(&*view)
        });
        read.await
    }

    pub(crate) fn status_of(&self, term: u64, map: ClusterMap, totals: Totals) -> Status {
        let metas = self.consensus.member_list().into_iter().map(|member| member.status).collect();
        let leader = self.consensus.id();
        let mut node_tracker = self.node_tracker.lock();
        let node_tracker = node_tracker.for_term(term);
        totals.status(map, leader, metas, |node| node_tracker.load(node))
    }

    /// Returns unused stripe ids. They are reserved through Raft.
    async fn stripe_ids(&self, term: u64, count: u32) -> Result<Vec<StripeId>, MetaFault> {
        loop {
            if let Some(ids) = self.node_tracker.lock().for_term(term).stripes.take(count) {
                return Ok(ids);
            }
            self.reserve_stripes(term, RESERVE.max(count)).await?;
        }
    }

    pub(crate) async fn reserve_stripes(&self, term: u64, count: u32) -> Result<(), MetaFault> {
        match self.proposer.propose_internal(InternalOp::ReserveStripes { count }).await? {
            OpReply::Stripes(first) => {
                self.node_tracker.lock().for_term(term).stripes.add(first, count);
                Ok(())
            }
            other => {
                Err(Error::new(ErrorKind::Protocol, format!("a stripe reservation got the response {other:?}")).into())
            }
        }
    }

    /// Checks and prepares operations that need more than the state:
    /// - A storage node may register at another address only if it no longer runs at the old one. Otherwise its data
    ///   directory is a copy, or the node was not stopped.
    /// - A storage node may take only the shards that the leader has assigned to it. After a restore, it may also claim
    ///   those that have moved to it since the backup.
    /// - A storage node may not take the address of another one that runs.
    /// - A client may change only its own locks.
    /// - Before a node is removed, its stripes must be readable without it.
    /// - Drains: see [`MetadataServer::admit_drain`].
    /// - Changes of the tolerance: see [`MetadataServer::admit_tolerance`].
    /// - Changes of access: see [`MetadataServer::prepare_security_change`].
    async fn check_admissible(&self, command: &Command) -> Result<(), MetaFault> {
        let request = &command.op;
        for op in request.ops() {
            if let MetaOp::RemoveNode(node) = op {
                match self.prepare_removal(*node).await {
                    // An earlier attempt of this request has removed it meanwhile, and the state has the answer.
                    Err(MetaFault::Failed(error)) if error.kind() == ErrorKind::NotFound => {}
                    prepared => prepared?,
                }
            }
            if let MetaOp::MoveShard { shard, to, .. } = op
                && state::restored_backup(&*self.state.view()?)?.is_none()
            {
                self.repairs.lock().check_assigned(*shard, *to)?;
            }
            if let MetaOp::SetDraining { node, is_draining: true } = op {
                let term = self.read_barrier().await?;
                Box::pin(self.admit_drain(term, *node)).await?;
            }
            if let Some(FeatureOp::Maintenance(MaintenanceOp::SetTolerance(change))) = op.feature() {
                Box::pin(self.admit_tolerance(*change)).await?;
            }
            if let MetaOp::Security(op) = op {
                self.prepare_security_change(op).await?;
            }
            if let MetaOp::SetLock { lock, .. } = op
                && lock.owner.client != command.request.client
            {
                let message = "a client can take and release only its own locks";
                return Err(Error::new(ErrorKind::PermissionDenied, message).into());
            }
            if let MetaOp::ReportGoodShards(_) = op {
                let message = "storage nodes report hashes of good shards: install the release of the metadata nodes";
                return Err(Error::new(ErrorKind::Unsupported, message).into());
            }
            let MetaOp::Register { uuid, addr, domain, .. } = op else { continue };
            if matches!(request, MetaRequest::Batch(_)) {
                // Each registration reads all node records while other clients wait.
                let message = "a batch contains a registration; storage nodes must register in a request of their own";
                return Err(Error::new(ErrorKind::InvalidInput, message).into());
            }
            state::check_registration(addr, domain)?;
            let term = self.read_barrier().await?;
            let nodes = state::nodes(&*self.state.view()?)?;
            let after = self.settings.node_down_after;
            let is_held = |node: &&NodeRecord| {
                let presence = self.node_tracker.lock().for_term(term).presence(node, after, Instant::now());
                node.uuid != *uuid && node.addr == *addr && matches!(presence, Presence::Seen(_))
            };
            if let Some(other) = nodes.iter().find(is_held) {
                let message =
                    format!("storage node {} runs at {addr}: stop it first, or use another address", other.id);
                return Err(Error::new(ErrorKind::Exists, message).into());
            }
            if let Some(record) = nodes.iter().find(|node| node.uuid == *uuid && node.addr != *addr) {
                check_is_gone(
                    record,
                    addr,
                    self.node_tracker.lock().for_term(term).presence(record, after, Instant::now()),
                )?;
            }
        }
        Ok(())
    }

    /// Counts a registration as a sign of life, because the first heartbeat comes later.
    fn note_registered(&self, response: &MetaResponse) {
        for reply in response.outcomes().flatten() {
            // A term that has ended needs no record of it.
            if let OpReply::Registered { node, .. } = reply
                && let Some(term) = self.consensus.leading()
            {
                self.node_tracker.lock().for_term(term).note_contact(*node, Instant::now());
            }
        }
    }

    /// Records the heartbeat before the leader waits for anything. The read barrier and proposals can queue behind
    /// those of clients.
    fn note_presence(&self, beat: &Heartbeat) -> Result<()> {
        if let Some(term) = self.consensus.leading()
            && find_node(&*self.state.view()?, beat).is_ok()
        {
            self.node_tracker.lock().for_term(term).note_contact(beat.node, Instant::now());
        }
        Ok(())
    }

    /// Updates the capacity and the state of a node in the cluster map. The address changes only by registration: a
    /// heartbeat from another address may come from a copy.
    async fn update_node_record(&self, beat: &Heartbeat, record: NodeRecord) -> Result<(), MetaFault> {
        if is_capacity_changed(record.capacity_bytes, beat.load.capacity_bytes) {
            self.proposer
                .propose_own(MetaOp::Register {
                    uuid: beat.uuid,
                    addr: record.addr,
                    domain: record.domain,
                    capacity_bytes: beat.load.capacity_bytes,
                })
                .await?;
        }
        if record.state == NodeState::Down {
            let up = InternalOp::SetNodeState { node: beat.node, state: NodeState::Up };
            self.proposer.propose_internal(up).await?;
        }
        Ok(())
    }
}

/// Whether the cluster map needs the new capacity. If other programs write to the disk, the capacity differs at every
/// heartbeat, and each change of the map goes through Raft. The leader uses the reported capacity; the map serves a
/// leader that has no report yet.
fn is_capacity_changed(known_bytes: u64, reported_bytes: u64) -> bool {
    known_bytes.abs_diff(reported_bytes) > known_bytes / 16
}

fn find_node(view: &dyn KvRead, beat: &Heartbeat) -> Result<NodeRecord> {
    let found = state::node_record(view, beat.node)?.filter(|node| node.uuid == beat.uuid);
    match found {
        Some(record) if record.addr == beat.addr => Ok(record),
        Some(record) => Err(taken_over(&record, &beat.addr)),
        None => {
            let message = format!("no storage node {} with this identity is registered: register first", beat.node);
            Err(Error::new(ErrorKind::NotFound, message))
        }
    }
}

fn check_is_gone(record: &NodeRecord, wanted: &str, presence: Presence) -> Result<()> {
    let (id, addr) = (record.id, &record.addr);
    match presence {
        Presence::Gone => Ok(()),
        Presence::Seen(ago) => {
            let message = format!(
                "storage node {id} runs at {addr} (last heard of {:.1} s ago) and cannot also run at {wanted}: stop \
                 it first; if this data directory is a copy, start with an empty one",
                ago.as_secs_f64()
            );
            Err(Error::new(ErrorKind::Exists, message))
        }
        Presence::Unknown(left) => {
            let message = format!(
                "storage node {id} may still run at {addr}, so it cannot start at {wanted} yet: the metadata leader \
                 is new and will know in {:.1} s",
                left.as_secs_f64()
            );
            Err(Error::new(ErrorKind::Unavailable, message))
        }
    }
}

/// The requests for files. If a token is given, they are limited to its scope.
impl MetadataServer {
    async fn apply_in_scope(
        &self,
        (token, author): CommandSender,
        command: Command,
    ) -> Result<MetaResponse, MetaFault> {
        self.skip_numbers().await?;
        self.check_admissible(&command).await?;
        self.check_new_stripes(&command)?;
        self.check_delegations(token, &command).await?;
        let delegates = recalls::delegated_directory(&command.op).is_some();
        let (client, changes_namespace) = (command.request.client, !command.op.touches().is_empty());
        let is_lock = command.op.ops().iter().any(|op| matches!(op, MetaOp::SetLock { .. }));
        if (is_lock || delegates || recalls::holds_appends(&command.op)) && self.consensus.leading().is_some() {
            self.client_activity.lock().note(client);
        }
        let moved = |op: &MetaOp| if let MetaOp::MoveShard { shard, .. } = op { Some(*shard) } else { None };
        let moves: Vec<ShardId> = command.op.ops().iter().filter_map(moved).collect();
        let commits_queue = recalls::commits_queue(&command.op);
        let creates_scope = state::creates_scope(&command.op);
        let revoked = command.op.ops().iter().find_map(|op| match op {
            MetaOp::Security(SecurityOp::RevokeToken(token)) => Some(*token),
            _ => None,
        });
        let author = author.filter(|_| changes_namespace || state::drops_versions(&command.op));
        let (reply, position) = self.proposer.propose((token, author), command).await?;
        if delegates {
            self.recalls.lock().holders.add(client);
        } else if commits_queue {
            self.recalls.lock().holders.note_progress(client);
        }
        self.note_stored_shards(&moves);
        self.note_registered(&reply);
        if let Some(revoked) = revoked.filter(|_| reply.outcomes().any(|outcome| outcome.is_ok())) {
            Box::pin(self.wait_for_stored_revocation(revoked)).await?;
        }
        if changes_namespace {
            self.leases.leads(position.term);
            // A retry changes nothing itself. It stands for the earlier change of the same client.
            let number = self.state.feed().last_change_by(client, position.index);
            self.leases.seen_by_others(client, number).await;
        }
        if delegates {
            // The holder relies on its cache, so it must have seen what others have changed before.
            let number = self.state.feed().last_change_by_others(client, position.index);
            self.leases.seen_by_all(number).await;
        }
        if creates_scope {
            self.leases.leads(position.term);
            self.leases.seen_by_all(self.state.feed().last_change()).await;
        }
        Ok(if is_lock { reply.for_client(client) } else { reply })
    }

    async fn query_feature_in_scope(
        &self,
        token: Option<TokenId>,
        query: FeatureQuery,
    ) -> Result<FeatureAnswer, MetaFault> {
        let term = self.read_barrier().await?;
        match query {
            FeatureQuery::Names { holder, query } => {
                self.read_names(token, Some(holder), query).await.map(FeatureAnswer::Names)
            }
            FeatureQuery::Changes { client, seen } => Ok(self.changes_now(token, client, seen).await?),
            // They are machines of other tokens.
            FeatureQuery::Holders if token.is_some() => Ok(FeatureAnswer::Holders(Vec::new())),
            FeatureQuery::Snapshots(SnapshotQuery::Progress(_)) => {
                let answer = self.read(move |view| state::query_feature(view, token, &query)).await?;
                self.announce_if_ready(term, &answer).await?;
                Ok(answer)
            }
            FeatureQuery::Holders => Ok(FeatureAnswer::Holders(self.holders()?)),
            FeatureQuery::Machines => Ok(FeatureAnswer::Machines(self.machine_health().await?)),
            FeatureQuery::Maintenance(MaintenanceQuery::Revocations { node, stored }) if token.is_none() => {
                let revoked = Box::pin(self.exchange_revocations(node, stored)).await?;
                Ok(FeatureAnswer::Maintenance(MaintenanceAnswer::Revocations(revoked)))
            }
            FeatureQuery::Maintenance(query) => Ok(Box::pin(self.query_maintenance(term, token, query)).await?),
            FeatureQuery::WriteRoom { profile, bytes, .. } => {
                let mut answer = state::query_feature(&*self.state.view()?, token, &query)?;
                if let FeatureAnswer::WriteRoom(room) = &mut answer {
                    room.storage = self.storage_room(term, profile, bytes).await?;
                }
                Ok(answer)
            }
            FeatureQuery::Origin(_)
            | FeatureQuery::OriginObjects(_)
            | FeatureQuery::OriginTotals
            | FeatureQuery::UnhashedStripes
            | FeatureQuery::WriteBack(_)
            | FeatureQuery::TreeTotals(_)
            | FeatureQuery::QuotaRoom(_)
            | FeatureQuery::Quotas { .. }
            | FeatureQuery::Snapshots(_)
            | FeatureQuery::SnapshotSource(_)
            | FeatureQuery::FileDirectory(_)
            | FeatureQuery::FormatLevel
            | FeatureQuery::FailedSave(_)
            | FeatureQuery::Successor(_)
            | FeatureQuery::Xattrs { .. }
            | FeatureQuery::FileHashes(_)
            | FeatureQuery::SnapshotUsage(_)
            | FeatureQuery::ScopeDirectories
            | FeatureQuery::TokenDescriptions
            | FeatureQuery::IsDelegated(_) => {
                Ok(self.read(move |view| state::query_feature(view, token, &query)).await?)
            }
        }
    }

    async fn query_maintenance(
        &self,
        term: u64,
        token: Option<TokenId>,
        query: MaintenanceQuery,
    ) -> Result<FeatureAnswer> {
        Ok(FeatureAnswer::Maintenance(match query {
            MaintenanceQuery::Overview => MaintenanceAnswer::Overview(Box::new(self.overview(term).await?)),
            MaintenanceQuery::WritableBytes(profile) => {
                MaintenanceAnswer::WritableBytes(self.writable_bytes(term, profile)?)
            }
            MaintenanceQuery::Tolerance => MaintenanceAnswer::Tolerance(self.tolerance_report(term).await?),
            MaintenanceQuery::EarlyExpiry => {
                MaintenanceAnswer::EarlyExpiry(state::early_expiry(&*self.state.view()?, self.proposer.cluster_time())?)
            }
            MaintenanceQuery::Stop(name) => MaintenanceAnswer::Stop(self.stop_effects(&name).await?),
            MaintenanceQuery::NodeOrders(uuid) if token.is_none() => {
                MaintenanceAnswer::NodeOrders(self.node_orders(term, uuid)?)
            }
            MaintenanceQuery::Uncommitted(layouts) => {
                self.note_uncommitted(term, layouts).map(|()| MaintenanceAnswer::Uncommitted)?
            }
            MaintenanceQuery::Report(_) => MaintenanceAnswer::Report(
                self.security.authority().map(|it| AuthorityFingerprint::of(it.certificate())),
            ),
            _ => {
                return self
                    .read(move |view| state::query_feature(view, token, &FeatureQuery::Maintenance(query)))
                    .await;
            }
        }))
    }

    async fn query_in_scope(&self, token: Option<TokenId>, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        if let MetaQuery::Feature(query) = query {
            return self.query_feature_in_scope(token, *query).await.map(QueryReply::from);
        }
        if let MetaQuery::Abandoned(stripes) = &query {
            check_shards(stripes.len())?;
        }
        let term = self.read_barrier().await?;
        match query {
            MetaQuery::Status => Ok(QueryReply::Status(Box::new(self.status(term).await?))),
            MetaQuery::Health => Ok(QueryReply::Health(Box::new(self.health(term).await?))),
            // The state refuses it for a token with a scope.
            MetaQuery::ShardMoves(node) if token.is_none() => Ok(QueryReply::ShardMoves(self.next_moves(term, node))),
            MetaQuery::Repair => Ok(QueryReply::Repair(self.repair_status(term)?)),
            MetaQuery::BadShards => {
                let nodes = self.with_census(|_, cluster| Ok(cluster.census.tally.nodes)).await?.into_iter();
                let bad = nodes.map(|(node, shards)| (node, shards.bad.count));
                Ok(QueryReply::BadShards(bad.filter(|(_, count)| *count > 0).collect()))
            }
            MetaQuery::FsStat => {
                let loads = self.node_tracker.lock().for_term(term).loads();
                Ok(QueryReply::FsStat(state::fs_stat(&*self.state.view()?, &loads)?))
            }
            MetaQuery::Security => {
                let state = state::security_state(&*self.state.view()?)?;
                // A new cluster has no record of its rules for a moment.
                let allows_plain = self.security.watch().borrow().allows_plain;
                Ok(QueryReply::Security(SecurityState {
                    allows_plain,
                    plain_peers: self.security.plain_peers().list(),
                    ..state
                }))
            }
            _ if query.reads_names() => self.read_names(token, None, query).await,
            // These read many records; the others one or a few.
            MetaQuery::Abandoned(_)
            | MetaQuery::StripeConditions(_)
            | MetaQuery::NodeShards { .. }
            | MetaQuery::ShardHashes(_)
            | MetaQuery::StripeRecords(_)
            | MetaQuery::StripeUsage(_)
            | MetaQuery::Open(_)
            | MetaQuery::Versions { .. }
            | MetaQuery::Retention(_)
            | MetaQuery::Profile(_) => Ok(self.read(move |view| state::query_in_scope(view, token, &query)).await?),
            MetaQuery::Lock { lock, .. } => match state::query_in_scope(&*self.state.view()?, token, &query)? {
                QueryReply::Lock(conflict) => {
                    Ok(QueryReply::Lock(conflict.map(|conflict| conflict.for_client(lock.owner.client))))
                }
                answer => Ok(answer),
            },
            query => Ok(state::query_in_scope(&*self.state.view()?, token, &query)?),
        }
    }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl MetaService for MetadataServer {
    async fn apply(&self, author: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault> {
        self.apply_in_scope((None, Some(author)), command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        self.query_in_scope(None, query).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        node_tracker::check_request(&request)?;
        self.skip_numbers().await?;
        let term = self.read_barrier().await?;
        // The ids belong to this node even if another node leads by now, because Raft ordered their reservation.
        let ids = self.stripe_ids(term, request.stripes).await?;
        let (records, machines) = self.located_nodes(term)?;
        Box::pin(self.store_tolerances(machines.topology.table_for_allocation(request.profile))).await?;
        if request.avoid.contains(&FOR_COMPACTION) || request.avoid.contains(&FOR_RECODING) {
            return Ok(Box::pin(self.allocate_for_move(term, (&records, &machines.topology), &request, ids)).await?);
        }
        let policy = LimitedPlacement::new(&*self.policy, &machines.topology, request.profile);
        let on_disk = Allocate { shard_bytes: request.shard_bytes + SHARD_OVERHEAD_BYTES, ..request.clone() };
        {
            // One lock for both steps. Otherwise another request could take the space that this one has found.
            let mut tracker = self.node_tracker.lock();
            if !tracker.for_term(term).is_full(&records, &on_disk) {
                return Ok(tracker.allocate(&policy, &records, &request, ids)?);
            }
        }
        if self.note_refused_write(on_disk).await? {
            return Err(space_is_being_freed().into());
        }
        self.blame_backup()?;
        Ok(self.node_tracker.lock().for_term(term).allocate(&policy, &records, &request, ids)?)
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        check_shards(beat.deleted.len().max(beat.damaged.len()))?;
        self.note_presence(&beat)?;
        let term = self.read_barrier().await?;
        let record = find_node(&*self.state.view()?, &beat)?;
        self.node_tracker.lock().for_term(term).report(beat.node, beat.load, Instant::now());
        self.update_node_record(&beat, record).await?;
        if !beat.deleted.is_empty() {
            self.reclaim.lock().last_deletion = Some(Instant::now());
            self.note_deletions(beat.node, beat.deleted.clone()).await?;
            self.proposer.propose_internal(InternalOp::Deleted(beat.deleted)).await?;
        }
        if !beat.damaged.is_empty() {
            self.proposer.propose_internal(InternalOp::Damaged(beat.damaged)).await?;
        }
        let node = beat.node;
        let deletable = self.deletable_garbage(term, node)?;
        let reply = move |view: &dyn KvRead| {
            let map = state::map_version(view)?;
            if state::restored_backup(view)?.is_some() {
                // Shards of files that were stored after the backup look like garbage.
                return Ok(HeartbeatReply { map, delete: Vec::new(), low_watermark: StripeId(0) });
            }
            let mut delete = state::given_up_shards(view, node, DELETE_MAX)?;
            for times in deletable {
                let garbage = state::garbage_within(view, node, times, DELETE_MAX)?;
                if !garbage.is_empty() {
                    delete.extend(garbage);
                    break;
                }
            }
            Ok(HeartbeatReply { map, delete, low_watermark: state::low_watermark(view)? })
        };
        Ok(self.read(reply).await?)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer, MetaFault> {
        self.watch_as(None, watch).await
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        report.check()?;
        self.open_files.lock().add(&report, Instant::now());
        Ok(self.consensus.members().addrs.into_values().collect())
    }

    async fn change_members(&self, request: MembersRequest, peer: Peer) -> Result<MembersReply, MetaFault> {
        self.answer_members_request(request, peer).await
    }

    async fn join(&self, request: JoinRequest, peer: Peer) -> Result<JoinReply, MetaFault> {
        self.issue_certificate(request, peer).await
    }

    async fn join_with_secret(&self, request: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        self.issue_for_secret(request).await
    }

    async fn suspect_stripes(&self) -> Result<Vec<StripeId>, MetaFault> {
        self.read_barrier().await?;
        Ok(self.read(|view| state::suspect_stripes(view, SUSPECTS_MAX)).await?)
    }

    fn identify_client(&self, client: ClientId, peer: &dyn Fn() -> Option<ConnectedClient>) {
        self.recalls.lock().holders.identify(client, peer);
    }

    fn identify_store(&self, beat: &Heartbeat, peer: Option<ConnectedClient>) {
        if let Some(host) = peer.map(|peer| peer.info.host).filter(|host| !host.is_empty())
            && let Some(term) = self.consensus.leading()
            && self.node_uuid(beat.node) == Some(beat.uuid)
        {
            self.node_tracker.lock().for_term(term).note_host_name(beat.node, host);
        }
    }

    fn scoped(self: Arc<Self>, token: TokenId, scope: Vec<ScopeDirectory>) -> Option<Arc<dyn MetaService>> {
        Some(Arc::new(scoped::ScopedService::new(self, token, scope)))
    }

    fn node_uuid(&self, node: NodeId) -> Option<NodeUuid> {
        state::node_uuid(&*self.state.view().ok()?, node).ok()?
    }

    fn is_unlisted(&self, subject: &Subject) -> bool {
        // A node that cannot read its state fails the request anyway.
        self.state.view().and_then(|view| state::is_unlisted(&*view, subject)).unwrap_or(false)
    }

    fn check_restored_token(&self, subject: &Subject) -> Result<()> {
        // A node that cannot read its state fails the request anyway.
        self.state.view().map_or(Ok(()), |view| state::check_restored_token(&*view, subject.token, subject.role))
    }

    fn leads(&self) -> bool {
        self.consensus.leading().is_some()
    }

    async fn confirm_leadership(&self) -> Result<(), MetaFault> {
        self.read_barrier().await.map(drop)
    }

    fn format_level(&self) -> u32 {
        self.state.format_level()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_map_follows_a_size_that_differs_by_more_than_a_sixteenth() {
        let known = 1600;
        let told: Vec<u64> =
            [1499, 1500, 1600, 1700, 1701].into_iter().filter(|now| is_capacity_changed(known, *now)).collect();
        assert_eq!(told, [1499, 1701]);
        assert!(is_capacity_changed(0, 1) && !is_capacity_changed(0, 0));
    }
}
