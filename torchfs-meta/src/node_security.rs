//! [`NodeSecurity`]: the certificate of a metadata node, and which connections it accepts.
//!
//! Every metadata node has a copy of the certificate authority and issues its own certificate. The access rules are
//! part of the replicated state. Until the state has any, a node with an authority accepts only TLS.

use crate::authority;
use crate::config::MetaConfig;
use crate::raft::StateStore;
use crate::state::AccessRules;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, interval_at, sleep};
use torchfs_protocol::blocking::spawn_blocking;
use torchfs_protocol::rpc::{Endpoint, PlainPeers, Security};
use torchfs_protocol::security::{
    AuthorityPem, CertificateAuthority, Encryption, Role, Subject, TlsConfig, TlsCredentials, TokenId,
};
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::{info, warn};

/// How often the node replaces its own certificate.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Pause after a failure, such as a full disk.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The security settings of one metadata node.
#[derive(Debug)]
pub struct NodeSecurity {
    id: MetaId,
    directory: PathBuf,
    encryption: Encryption,
    /// Whether the cluster must stay without certificates.
    pub(crate) is_insecure: bool,
    state: Arc<StateStore>,
    authority: Mutex<Option<Arc<CertificateAuthority>>>,
    security: watch::Sender<Arc<Security>>,
    plain_peers: PlainPeers,
}

impl NodeSecurity {
    /// Loads the authority, and issues the node's certificate.
    /// Fails with `InvalidInput` if the authority is missing or belongs to another cluster, and `Corrupt` if it is
    /// damaged.
    pub(crate) fn open(config: &MetaConfig, state: Arc<StateStore>) -> Result<Self> {
        let authority = match &config.authority {
            _ if config.is_insecure => None,
            Some(authority) => {
                authority::save(&config.data, authority)?;
                Some(authority.clone())
            }
            None => authority::load(&config.data)?.map(Arc::new),
        };
        let rules = state.access_rules().borrow().clone();
        let this = NodeSecurity {
            id: config.id,
            directory: config.data.clone(),
            encryption: config.encryption,
            is_insecure: config.is_insecure,
            state,
            authority: Mutex::new(authority),
            security: watch::channel(Arc::default()).0,
            plain_peers: PlainPeers::default(),
        };
        this.check_authority(&rules)?;
        this.follow(&rules)?;
        Ok(this)
    }

    fn check_authority(&self, rules: &AccessRules) -> Result<()> {
        let directory = self.directory.display();
        let known = *self.state.cluster().borrow();
        let message = match (self.authority(), known) {
            (Some(authority), Some(cluster)) if authority.cluster() != cluster => {
                format!(
                    "the certificate authority of {directory} belongs to cluster {}, not to {cluster}",
                    authority.cluster()
                )
            }
            (None, _) if rules.allows_plain == Some(false) && self.is_insecure => {
                format!("the cluster of {directory} requires certificates: start this node without --insecure")
            }
            (None, _) if rules.allows_plain == Some(false) => format!(
                "data directory {directory} has no certificate authority: copy {} from another metadata node",
                authority::AUTHORITY_FILE
            ),
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::InvalidInput, message))
    }

    /// The current settings of all connections.
    pub fn watch(&self) -> watch::Receiver<Arc<Security>> {
        self.security.subscribe()
    }

    /// The endpoint for all connections of the node. The authority names the cluster before it is founded.
    pub(crate) fn endpoint(&self) -> Endpoint {
        let endpoint = match self.authority() {
            Some(authority) => Endpoint::of_cluster(authority.cluster()),
            None => Endpoint::following(self.state.cluster()),
        };
        endpoint.following_security(self.watch())
    }

    /// The machines that connect without TLS.
    pub(crate) fn plain_peers(&self) -> &PlainPeers {
        &self.plain_peers
    }

    /// The certificate authority; `None` in a cluster without certificates.
    pub fn authority(&self) -> Option<Arc<CertificateAuthority>> {
        self.authority.lock().clone()
    }

    /// Issues a new certificate to this node.
    fn renew(&self) -> Result<()> {
        let Some(authority) = self.authority() else { return Ok(()) };
        let subject = Subject { cluster: authority.cluster(), role: Role::Meta(self.id), token: TokenId::NONE };
        let credentials = TlsCredentials::issued_by(&authority, &subject)?;
        let tls = Some(Arc::new(TlsConfig::new(credentials, self.encryption)?));
        self.security.send_modify(|security| *security = Arc::new(Security { tls, ..(**security).clone() }));
        Ok(())
    }

    /// Applies the rules of the replicated state.
    fn follow(&self, rules: &AccessRules) -> Result<()> {
        let allows_plain = rules.allows_plain.unwrap_or(self.authority().is_none());
        let revoked = rules.revoked.clone();
        self.security.send_modify(|security| {
            *security = Arc::new(Security { tls: security.tls.clone(), allows_plain, revoked });
        });
        let is_own = |shared: &AuthorityPem| self.authority().is_some_and(|own| own.to_pem() == shared.0);
        if let Some(shared) = &rules.authority
            && !self.is_insecure
            && !is_own(shared)
        {
            self.adopt(shared)?;
            return self.renew();
        }
        let has_certificate = self.security.borrow().tls.is_some();
        if has_certificate { Ok(()) } else { self.renew() }
    }

    /// Stores the authority that the leader created for a cluster without one, or an administrator as a replacement.
    fn adopt(&self, AuthorityPem(text): &AuthorityPem) -> Result<()> {
        let authority = CertificateAuthority::from_pem(text)?;
        authority::save(&self.directory, &authority)?;
        *self.authority.lock() = Some(Arc::new(authority));
        info!("this metadata node uses the new certificate authority of the cluster");
        Ok(())
    }

    /// Follows the replicated state and renews the certificate until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut rules = self.state.access_rules();
        // They may have changed since the node was opened.
        rules.mark_changed();
        let mut renewals = interval_at(Instant::now() + RENEWAL_INTERVAL, RENEWAL_INTERVAL);
        loop {
            let is_renewal = tokio::select! {
                changed = rules.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
                _ = renewals.tick() => true,
            };
            loop {
                let (this, now) = (self.clone(), rules.borrow_and_update().clone());
                let update = move || {
                    if is_renewal {
                        this.renew()?;
                    }
                    this.follow(&now)
                };
                let Ok(updated) = spawn_blocking(update).await else { return };
                let Err(error) = updated else { break };
                warn!(%error, "cannot update the certificate of this metadata node");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}
