//! Frees stripes that were written and that no commit will name.
//!
//! Each writer has a [`StripeOwner`], which gives up what the writer has not committed, however it ends.

use super::stripe_write::{ShardCopy, copies_of, delete_copies};
use super::{StripeIo, StripeIoState};
use crate::ids::StripeId;
use crate::layout::Stripe;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use torchfs_protocol::meta::ReleaseCause;

/// The stripes that were written through the clones of one [`StripeIo`].
#[derive(Debug)]
pub(super) struct StripeOwner {
    shared: Arc<StripeIoState>,
    stripes: Mutex<Vec<StripeId>>,
}

impl Drop for StripeOwner {
    fn drop(&mut self) {
        let _entered = self.shared.meta.home().enter();
        // Otherwise they stay known until the client ends.
        if Handle::try_current().is_ok() {
            self.shared.free(&self.shared.meta.uncommitted().release_these(self.stripes.get_mut()));
        }
    }
}

impl StripeIoState {
    /// Deletes stripes in the background, or lets metadata do so.
    fn free(&self, stripes: &[Stripe]) {
        let _entered = self.meta.home().enter();
        if stripes.is_empty() || Handle::try_current().is_err() {
            return;
        }
        if self.stores.is_scoped() {
            return self.releases.push(stripes.iter().map(|stripe| stripe.id), ReleaseCause::GivenUp);
        }
        let copies: Vec<ShardCopy> = stripes.iter().flat_map(copies_of).collect();
        self.writes.spawn_chore(delete_copies(self.stores.clone(), copies));
    }
}

impl StripeIo {
    /// A clone for one writer. The cluster retains the stripes that are written through it. When it and its clones are
    /// dropped, those that are certainly not committed are freed. So keep it until the last commit is answered.
    pub(crate) fn with_new_owner(&self) -> StripeIo {
        let owner = StripeOwner { shared: self.shared.clone(), stripes: Mutex::default() };
        StripeIo { owner: Some(Arc::new(owner)), ..self.clone() }
    }

    pub(super) fn note_written(&self, stripe: &Stripe) {
        let Some(owner) = &self.owner else { return self.shared.meta.uncommitted().add(stripe) };
        self.shared.meta.uncommitted().add_owned(stripe);
        owner.stripes.lock().push(stripe.id);
    }

    /// Lets the owner also free stripes that were written for it by another part of the client.
    pub(crate) fn adopt(&self, stripes: &[Stripe]) {
        if let Some(owner) = &self.owner {
            owner.stripes.lock().extend(stripes.iter().map(|stripe| stripe.id));
        }
    }

    /// Deletes the shards of stripes that no commit names, in the background. Garbage collection deletes what remains.
    pub fn discard(&self, stripes: &[Stripe]) {
        self.shared.meta.uncommitted().forget(stripes);
        self.shared.free(stripes);
    }

    /// Leaves uncommitted stripes in the cluster for a day, also when their owner or the client ends.
    pub(crate) fn keep_for_recovery(&self, stripes: &[Stripe]) {
        self.shared.meta.uncommitted().forget(stripes);
        self.shared.releases.push(stripes.iter().map(|stripe| stripe.id), ReleaseCause::Saved);
    }

    /// Deletes the shards of all uncommitted stripes, as far as possible within `deadline`. Call it when a client ends.
    /// A later commit of these stripes is refused as `Stale`.
    pub async fn release_uncommitted(&self, deadline: Duration) {
        let release = async {
            self.shared.writes.settle().await;
            self.shared.writes.forget_allocations();
            self.shared.free(&self.shared.meta.uncommitted().release());
            self.shared.writes.settle().await;
            self.shared.releases.settle().await;
        };
        if tokio::time::timeout(deadline, release).await.is_err() {
            tracing::debug!("unused shards are left to garbage collection");
        }
    }
}
