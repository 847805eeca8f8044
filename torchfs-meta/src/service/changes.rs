//! The leader tells clients what has changed: in the answer to a watch, or at once. A scope hides what is outside of it.

use super::MetadataServer;
use crate::state;
use torchfs_protocol::meta::{FeatureAnswer, LeaseRequest, Watch, WatchAnswer};
use torchfs_protocol::metrics::{META_REFUSED_LEASES, META_WATCHES};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, Error, ErrorKind, Result};

impl MetadataServer {
    pub(super) async fn watch_as(&self, token: Option<TokenId>, watch: Watch) -> Result<WatchAnswer, MetaFault> {
        let Some(_place) = self.watchers.try_acquire(token) else {
            let message = "too many clients are watching already; this one receives no changes for now";
            return Err(Error::new(ErrorKind::Unavailable, message).into());
        };
        self.leases.leads(self.read_barrier().await?);
        let seen = self.trusted_number(watch.client, watch.seen);
        self.client_activity.lock().note(watch.client);
        let answer =
            self.leases.watch_as(token, self.state.feed(), Watch { seen, ..watch }, self.consensus.confirmed()).await;
        META_WATCHES.increment(1);
        // No client gets a lease with its first request.
        if watch.wish == LeaseRequest::Lease && seen.is_some() && answer.lease.is_zero() {
            META_REFUSED_LEASES.increment(1);
        }
        Ok(self.shown_changes(token, watch.client, answer).await?)
    }

    /// The answer to `FeatureQuery::Changes`. The caller has passed a read barrier.
    pub(super) async fn changes_now(
        &self,
        token: Option<TokenId>,
        client: ClientId,
        seen: Option<u64>,
    ) -> Result<FeatureAnswer> {
        let last = self.state.feed().last_change();
        let answer = self.state.feed().since(self.trusted_number(client, seen));
        Ok(FeatureAnswer::Changes { answer: self.shown_changes(token, client, answer).await?, last })
    }

    /// After a restore from a backup, the numbers of lost changes are used again for other changes. So a number counts
    /// only if the client has watched here.
    fn trusted_number(&self, client: ClientId, seen: Option<u64>) -> Option<u64> {
        seen.filter(|_| !self.consensus.is_restored() || self.client_activity.lock().heard(client).is_some())
    }

    async fn shown_changes(&self, token: Option<TokenId>, client: ClientId, all: WatchAnswer) -> Result<WatchAnswer> {
        let mut answer = all.for_client(client);
        if let Some(token) = token
            && let Some(all) = answer.changed.take_if(|all| !all.is_empty())
        {
            answer.changed = self.read(move |view| state::changes_in_scope(view, token, all)).await?;
        }
        Ok(answer)
    }
}
