//! The leader's part of delegations: it recalls those that other clients need, and revokes those that have expired.

use super::MetadataServer;
use super::holders::{DelegationStatus, HolderTracker, is_writable};
use super::read_slots::ReadKind;
use crate::kv::KvRead;
use crate::state::{self, BlockingDelegation};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::holder_waits::blocked_error;
use torchfs_protocol::meta::{
    Command, DeferredOp, DelegationHolder, DelegationId, FeatureOp, MetaOp, MetaQuery, MetaRequest, NodeState,
    QueryReply,
};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, Error, ErrorKind, InodeId, Result};
use tracing::info;

/// For this long after a recall, the directory is not delegated. Machines that share it would take turns otherwise.
const CONTESTED_TIME: Duration = Duration::from_secs(30);
/// Maximum number of contested directories to remember.
const CONTESTED_MAX: usize = 4096;
/// A request waits this long for a delegation to end. Then its client repeats it.
const RETURN_WAIT: Duration = Duration::from_millis(500);
/// Time between two checks whether it has ended.
const RETURN_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// What the leader knows about delegations besides the state.
#[derive(Debug, Default)]
pub(crate) struct RecallTracker {
    /// When another client last needed a delegated inode.
    contested: BTreeMap<InodeId, Instant>,
    pub(super) holders: HolderTracker,
}

/// The directory whose delegation a request asks for.
pub(super) fn delegated_directory(request: &MetaRequest) -> Option<InodeId> {
    let directory = |op: &MetaOp| match op.deferred() {
        Some(DeferredOp::Delegate { directory, .. }) => Some(*directory),
        _ => None,
    };
    request.ops().iter().find_map(directory)
}

/// Whether a request says that its sender holds appends.
pub(super) fn holds_appends(request: &MetaRequest) -> bool {
    request.ops().iter().any(|op| matches!(op.feature(), Some(FeatureOp::HoldAppends { .. })))
}

/// Whether a request is a sequence. With an empty one, a holder reports that it is still storing the next.
pub(super) fn commits_queue(request: &MetaRequest) -> bool {
    matches!(request.ops().first().and_then(MetaOp::deferred), Some(DeferredOp::Sequence { .. }))
}

impl MetadataServer {
    /// Waits for the delegations that a command needs, and refuses new ones that would do harm. The state machine checks
    /// the former again.
    pub(super) async fn check_delegations(&self, token: Option<TokenId>, command: &Command) -> Result<(), MetaFault> {
        let Some(term) = self.consensus.leading() else { return Ok(()) };
        let blocking = state::blocking_delegation(&*self.state.view()?, token, command.request.client, &command.op)?;
        let Some(directory) = delegated_directory(&command.op) else {
            return if let Some(blocking) = blocking { self.recall(blocking).await } else { Ok(()) };
        };
        // A request for a delegation does not wait. Its client returns none meanwhile, so two could wait for each other.
        let is_contested = blocking.is_some() || self.recalls.lock().contested.contains_key(&directory);
        let reason = match is_contested {
            true => "another machine uses the directory",
            false if self.is_nearly_full(term)? => "the cluster is nearly full",
            false => return Ok(()),
        };
        // The refusal of a repeated request must not hide that the first one has succeeded.
        self.read_barrier().await?;
        if state::is_answered(&*self.state.view()?, command.request)? {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, reason).into())
    }

    /// Answers a query for names, after the delegations that it meets have ended. Those of `holder` do not count.
    pub(super) async fn read_names(
        &self,
        token: Option<TokenId>,
        holder: Option<ClientId>,
        query: MetaQuery,
    ) -> Result<QueryReply, MetaFault> {
        let blocking = match self.try_read_names(token, holder, &query).await? {
            Ok(reply) => return Ok(reply),
            Err(blocking) => blocking,
        };
        self.recall(blocking).await?;
        match self.try_read_names(token, holder, &query).await? {
            Ok(reply) => Ok(reply),
            Err(blocking) => Err(self.blocked(blocking)?.into()),
        }
    }

    async fn try_read_names(
        &self,
        token: Option<TokenId>,
        client: Option<ClientId>,
        query: &MetaQuery,
    ) -> Result<Result<QueryReply, BlockingDelegation>> {
        let query = query.clone();
        let kind = match query {
            MetaQuery::Lookup { .. } => return state::query_names(&*self.state.view()?, token, client, &query),
            MetaQuery::List { .. } => ReadKind::Listing,
            _ => ReadKind::Other,
        };
        self.read_as(kind, move |view| state::query_names(view, token, client, &query)).await
    }

    /// Recalls a delegation, and waits a moment for its end.
    pub(super) async fn recall(&self, blocking: BlockingDelegation) -> Result<(), MetaFault> {
        let began = Instant::now();
        self.begin_recall(blocking).await?;
        while self.is_recalled(blocking.id)?.is_some() {
            if began.elapsed() >= RETURN_WAIT {
                return Err(self.blocked(blocking)?.into());
            }
            sleep(RETURN_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Recalls a delegation, unless it is recalled or has ended.
    pub(super) async fn begin_recall(&self, blocking: BlockingDelegation) -> Result<(), MetaFault> {
        {
            let contested = &mut self.recalls.lock().contested;
            if contested.len() < CONTESTED_MAX || contested.contains_key(&blocking.ino) {
                contested.insert(blocking.ino, Instant::now());
            }
        }
        if self.is_recalled(blocking.id)? == Some(false) {
            let recall = DeferredOp::RecallDelegation { delegation: blocking.id, revokes: false };
            self.proposer.propose_own(recall.into()).await?;
        }
        Ok(())
    }

    /// `None` if the delegation has ended.
    fn is_recalled(&self, id: DelegationId) -> Result<Option<bool>> {
        let all = state::delegations(&*self.state.view()?)?;
        Ok(all.into_iter().find(|(_, other, _)| *other == id).map(|(.., is_recalled)| is_recalled))
    }

    /// The error of a request that a delegation blocks, with the name of its holder.
    fn blocked(&self, blocking: BlockingDelegation) -> Result<Error> {
        let all = state::delegations(&*self.state.view()?)?;
        let client = all.into_iter().find(|(_, id, _)| *id == blocking.id).map(|(client, ..)| client);
        let holder = client.map(|client| self.recalls.lock().holders.describe(client)).unwrap_or_default();
        Ok(blocked_error(blocking.ino, &holder.to_string()))
    }

    /// The answer to `FeatureQuery::Holders`.
    pub(super) fn holders(&self) -> Result<Vec<DelegationHolder>> {
        let view = self.state.view()?;
        let (mut all, of_appends) = (state::delegations(&*view)?, state::holders_of_appends(&*view)?);
        all.retain(|(client, ..)| !of_appends.contains(client));
        let tracker = self.recalls.lock();
        Ok(all.into_iter().map(|(client, ..)| tracker.holders.describe(client)).collect())
    }

    /// Revokes the delegations of holders that are silent, or that keep others waiting without progress.
    pub(crate) async fn expire_delegations(&self) -> Result<(), MetaFault> {
        let all = self.delegation_statuses()?;
        let now = self.client_activity.lock().listened();
        self.recalls.lock().contested.retain(|_, at| at.elapsed() < CONTESTED_TIME);
        let expired = self.recalls.lock().holders.check(now, &all);
        for (DelegationStatus { client, id, .. }, fault) in expired {
            let holder = self.recalls.lock().holders.describe(client);
            info!(%client, "{holder} {fault}, and loses its delegation");
            self.proposer.propose_own(DeferredOp::RecallDelegation { delegation: id, revokes: true }.into()).await?;
        }
        Ok(())
    }

    fn delegation_statuses(&self) -> Result<Vec<DelegationStatus>> {
        let view = self.state.view()?;
        let status = |(client, id, is_recalled): (ClientId, DelegationId, bool)| {
            let lacks_storage = is_recalled && lacks_storage(&*view, client)?;
            let heard = self.client_activity.lock().heard(client);
            Ok(DelegationStatus { client, id, is_recalled, heard, lacks_storage })
        };
        state::delegations(&*view)?.into_iter().map(status).collect()
    }
}

/// Whether so many storage nodes are down that no client could store the changes of this holder.
fn lacks_storage(view: &dyn KvRead, client: ClientId) -> Result<bool> {
    let nodes = state::nodes(view)?;
    let up = nodes.iter().filter(|node| node.state != NodeState::Down).count();
    Ok(up < nodes.len()
        && state::delegated_profiles(view, client)?.into_iter().any(|profile| !is_writable(profile, up)))
}
