//! [`CacheNodeAccess`]: which clients a cache node accepts.
//!
//! The node accepts none before it has learned the revoked tokens, and none while metadata refuses the node itself.

use crate::error::{Error, ErrorKind, Result};
use crate::rpc::{Endpoint, MetaClient, Security};
use crate::security::SeenCertificates;
use crate::settings::META_ATTEMPT_DEADLINE;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Time between two requests for revoked tokens. A revoked client loses access within a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 15 });

#[derive(Debug)]
pub(super) struct CacheNodeAccess {
    security: watch::Sender<Arc<Security>>,
    seen: SeenCertificates,
    /// The time of the last update, and the settings of the client then. `None` while the node accepts nobody.
    updated: Mutex<Option<(Instant, Arc<Security>)>>,
}

impl CacheNodeAccess {
    /// Accepts nobody.
    pub(super) fn closed() -> Self {
        let (seen, updated) = Default::default();
        CacheNodeAccess { security: watch::Sender::new(without_access()), seen, updated }
    }

    /// The endpoint of the node's server.
    pub(super) fn endpoint(&self, meta: &MetaClient) -> Endpoint {
        meta.endpoint().following_security(self.security.subscribe()).noting_certificates(self.seen.clone())
    }

    pub(super) fn is_open(&self) -> bool {
        self.updated.lock().is_some()
    }

    /// Ends all connections, and refuses new ones until the next update.
    pub(super) fn close(&self) {
        *self.updated.lock() = None;
        self.security.send_replace(without_access());
    }

    /// Learns revocations when that is due, and follows the credentials of the client.
    /// Fails if the leader does not answer soon, because the next poll waits. The settings stay then.
    pub(super) async fn update(&self, meta: &MetaClient) -> Result<()> {
        let endpoint = meta.endpoint();
        let own = Arc::clone(&endpoint.security().borrow());
        let updated = self.updated.lock().clone();
        if updated.is_some_and(|(at, known)| at.elapsed() < CHECK_INTERVAL && Arc::ptr_eq(&known, &own)) {
            return Ok(());
        }
        // Before the request, so that its answer includes every token that was created for these clients.
        let seen = self.seen.tokens();
        let late = |_| Error::new(ErrorKind::Timeout, "no metadata leader responds");
        let state = timeout(META_ATTEMPT_DEADLINE, meta.security_state()).await.map_err(late)??;
        let mut revoked = state.revoked.clone();
        if state.lists_all_access() {
            revoked.extend(seen.into_keys().filter(|id| state.tokens.iter().all(|listed| listed.id != *id)));
        }
        let tls = own.tls.as_ref().map(|tls| tls.for_cache_node()).transpose()?.map(Arc::new);
        let allows_plain = tls.is_none() && state.allows_plain;
        self.security.send_replace(Arc::new(Security { tls, allows_plain, revoked }));
        *self.updated.lock() = Some((Instant::now(), own));
        Ok(())
    }
}

fn without_access() -> Arc<Security> {
    Arc::new(Security { allows_plain: false, ..Security::default() })
}
