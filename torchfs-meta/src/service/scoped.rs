//! [`ScopedService`]: the requests of a client whose token has a scope. `state/scope_rules.rs` has the rules for files.

use super::MetadataServer;
use crate::state;
use async_trait::async_trait;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::{
    Allocate, Allocation, Command, FeatureOp, Heartbeat, HeartbeatReply, MembersReply, MembersRequest, MetaQuery,
    MetaResponse, OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use torchfs_protocol::rpc::{ConnectedClient, MetaFault, MetaService, Peer};
use torchfs_protocol::security::{
    JoinReply, JoinRequest, ScopeDirectory, SecretJoinReply, SecretJoinRequest, Subject, TokenId,
};
use torchfs_protocol::{ClientId, NodeId, NodeUuid, StripeId};

/// The role of the certificate is checked before, so requests of nodes and administrators do not arrive here.
#[derive(Debug)]
pub(super) struct ScopedService {
    server: Arc<MetadataServer>,
    token: TokenId,
    /// The directories that the certificate of the connection names.
    certified: Vec<ScopeDirectory>,
    is_recovered: AtomicBool,
}

impl ScopedService {
    pub(super) fn new(server: Arc<MetadataServer>, token: TokenId, certified: Vec<ScopeDirectory>) -> Self {
        ScopedService { server, token, is_recovered: AtomicBool::new(certified.is_empty()), certified }
    }

    /// Gives a token from after a backup its scope back, so that it works until the restore is confirmed, as others do.
    async fn recover_scope(&self) -> Result<(), MetaFault> {
        if self.is_recovered.load(Ordering::Relaxed) {
            return Ok(());
        }
        if state::scope_of(&*self.server.state.view()?, self.token)?.is_empty() {
            self.server.read_barrier().await?;
            if state::restored_backup(&*self.server.state.view()?)?.is_some() {
                let recover = FeatureOp::RecoverScope(self.token, self.certified.clone());
                Box::pin(self.server.proposer.propose_own(recover.into())).await?;
            }
        }
        self.is_recovered.store(true, Ordering::Relaxed);
        Ok(())
    }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl MetaService for ScopedService {
    async fn apply(&self, author: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault> {
        self.recover_scope().await?;
        self.server.apply_in_scope((Some(self.token), Some(author)), command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        self.recover_scope().await?;
        let mut reply = self.server.query_in_scope(Some(self.token), query).await?;
        match &mut reply {
            // The hash of a shard is its key on storage nodes.
            QueryReply::StripeRecords(stripes) => stripes.iter_mut().flatten().for_each(|stripe| stripe.hashes.clear()),
            QueryReply::Security(state) => {
                state.tokens.retain(|token| token.id == self.token);
                state.revoked.clear();
                state.plain_peers.clear();
            }
            _ => {}
        }
        Ok(reply)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer, MetaFault> {
        self.recover_scope().await?;
        self.server.watch_as(Some(self.token), watch).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        self.recover_scope().await?;
        self.server.allocate_for(self.token, request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        self.server.heartbeat(beat).await
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        if let Some(oldest) = report.oldest_uncommitted {
            self.server.open_files.lock().add_oldest_of(self.token, oldest, Instant::now());
        }
        self.server.report_open_files(report).await
    }

    async fn join(&self, request: JoinRequest, peer: Peer) -> Result<JoinReply, MetaFault> {
        self.recover_scope().await?;
        self.server.join(request, peer).await
    }

    async fn join_with_secret(&self, request: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        self.server.join_with_secret(request).await
    }

    async fn change_members(&self, request: MembersRequest, peer: Peer) -> Result<MembersReply, MetaFault> {
        self.server.change_members(request, peer).await
    }

    async fn suspect_stripes(&self) -> Result<Vec<StripeId>, MetaFault> {
        self.server.suspect_stripes().await
    }

    fn identify_client(&self, client: ClientId, peer: &dyn Fn() -> Option<ConnectedClient>) {
        self.server.identify_client(client, peer);
    }

    fn identify_store(&self, beat: &Heartbeat, peer: Option<ConnectedClient>) {
        self.server.identify_store(beat, peer);
    }

    fn scoped(self: Arc<Self>, _token: TokenId, _scope: Vec<ScopeDirectory>) -> Option<Arc<dyn MetaService>> {
        None
    }

    fn node_uuid(&self, node: NodeId) -> Option<NodeUuid> {
        self.server.node_uuid(node)
    }

    fn is_unlisted(&self, subject: &Subject) -> bool {
        self.server.is_unlisted(subject)
    }

    fn check_restored_token(&self, subject: &Subject) -> torchfs_protocol::Result<()> {
        self.server.check_restored_token(subject)
    }

    fn leads(&self) -> bool {
        self.server.leads()
    }

    async fn confirm_leadership(&self) -> Result<(), MetaFault> {
        self.server.confirm_leadership().await
    }

    fn format_level(&self) -> u32 {
        self.server.format_level()
    }
}
