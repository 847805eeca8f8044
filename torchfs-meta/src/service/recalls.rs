//! The leader's part of delegations: it recalls those that other clients need, and revokes those of silent holders.

use super::MetadataServer;
use crate::state::{self, BlockingDelegation};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::{AddedOp, Command, DelegationId, MetaOp, MetaQuery, MetaRequest, QueryReply};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{ClientId, Error, ErrorKind, InodeId, Result};
use tracing::info;

/// A recalled delegation is revoked when its holder has been silent for this long: less than the deadline of a request.
const RECALL_EXPIRY: Duration = Duration::from_secs(10);
/// The same without a recall.
const DELEGATION_EXPIRY: Duration = Duration::from_secs(600);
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
    /// When each holder was last heard, on the clock of [`ClientActivity`](crate::client_activity::ClientActivity).
    heard: BTreeMap<ClientId, Duration>,
}

/// The directory whose delegation a request asks for.
pub(super) fn delegated_directory(request: &MetaRequest) -> Option<InodeId> {
    let directory = |op: &MetaOp| match op.added() {
        Some(AddedOp::Delegate { directory, .. }) => Some(*directory),
        _ => None,
    };
    request.ops().iter().find_map(directory)
}

impl MetadataServer {
    /// Waits for the delegations that a command needs, and refuses new ones that would do harm. The state machine checks
    /// the former again.
    pub(super) async fn check_delegations(&self, command: &Command) -> Result<(), MetaFault> {
        let Some(term) = self.consensus.leading() else { return Ok(()) };
        let blocking = state::blocking_delegation(&*self.state.view()?, command.request.client, &command.op)?;
        let Some(directory) = delegated_directory(&command.op) else {
            return if let Some(blocking) = blocking { self.recall(blocking).await } else { Ok(()) };
        };
        // A request for a delegation does not wait. Its client returns none meanwhile, so two could wait for each other.
        let is_contested = blocking.is_some() || self.recalls.lock().contested.contains_key(&directory);
        let reason = match is_contested {
            true => "another machine uses the directory",
            false if self.excess_bytes(term)? > 0 => "the cluster is nearly full",
            false => return Ok(()),
        };
        // The refusal of a repeated request must not hide that the first one has succeeded.
        self.read_barrier().await?;
        if state::is_answered(&*self.state.view()?, command.request)? {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Conflict, reason).into())
    }

    /// Answers a query for names, after the delegations that it meets have ended.
    pub(super) async fn read_names(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        let blocking = match self.try_read_names(&query).await? {
            Ok(reply) => return Ok(reply),
            Err(blocking) => blocking,
        };
        self.recall(blocking).await?;
        Ok(self.try_read_names(&query).await?.map_err(BlockingDelegation::error)?)
    }

    async fn try_read_names(&self, query: &MetaQuery) -> Result<Result<QueryReply, BlockingDelegation>> {
        let (client, query) =
            query.holder().map_or_else(|| (None, query.clone()), |(client, query)| (Some(client), query));
        match query {
            MetaQuery::Lookup { .. } => state::query_names(&*self.state.view()?, client, &query),
            // These read many records.
            _ => self.read(move |view| state::query_names(view, client, &query)).await,
        }
    }

    /// Recalls a delegation, and waits a moment for its end.
    async fn recall(&self, blocking: BlockingDelegation) -> Result<(), MetaFault> {
        let began = Instant::now();
        {
            let contested = &mut self.recalls.lock().contested;
            if contested.len() < CONTESTED_MAX || contested.contains_key(&blocking.ino) {
                contested.insert(blocking.ino, began);
            }
        }
        while let Some(is_recalled) = self.is_recalled(blocking.id)? {
            if began.elapsed() >= RETURN_WAIT {
                return Err(blocking.error().into());
            } else if is_recalled {
                sleep(RETURN_CHECK_INTERVAL).await;
            } else {
                self.proposer
                    .propose_own(AddedOp::RecallDelegation { delegation: blocking.id, revokes: false }.into())
                    .await?;
            }
        }
        Ok(())
    }

    /// `None` if the delegation has ended.
    fn is_recalled(&self, id: DelegationId) -> Result<Option<bool>> {
        let all = state::delegations(&*self.state.view()?)?;
        Ok(all.into_iter().find(|(_, other, _)| *other == id).map(|(.., is_recalled)| is_recalled))
    }

    /// Revokes the delegations of silent holders.
    pub(crate) async fn expire_delegations(&self) -> Result<(), MetaFault> {
        let (all, mut expired) = (state::delegations(&*self.state.view()?)?, Vec::new());
        {
            let (activity, mut tracker) = (self.client_activity.lock(), self.recalls.lock());
            tracker.contested.retain(|_, at| at.elapsed() < CONTESTED_TIME);
            let before = std::mem::take(&mut tracker.heard);
            for (client, delegation, is_recalled) in all {
                // The activity forgets clients sooner than a delegation expires.
                let heard = activity.heard(client).or(before.get(&client).copied()).unwrap_or(activity.listened());
                tracker.heard.insert(client, heard);
                if activity.listened().saturating_sub(heard)
                    > if is_recalled { RECALL_EXPIRY } else { DELEGATION_EXPIRY }
                {
                    expired.push((client, delegation));
                }
            }
        }
        for (client, delegation) in expired {
            info!(%client, "a client is silent and loses its delegation");
            self.proposer.propose_own(AddedOp::RecallDelegation { delegation, revokes: true }.into()).await?;
        }
        Ok(())
    }
}
