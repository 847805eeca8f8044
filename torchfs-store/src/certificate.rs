//! The node's certificate: obtained at the first start, stored in the data directory, and renewed.

use crate::config::StoreConfig;
use crate::engine::StorageEngine;
use crate::membership::retry_transient;
use crate::revocations::StoredRevocations;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;
use torchfs_core::{ClusterId, MapVersion, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::meta::maintenance::PeerUsage;
use torchfs_protocol::rpc::{
    Endpoint, MetaClient, Security, are_outdated, authority_at, join, join_with_secret, renew,
};
use torchfs_protocol::security::{
    Encryption, JoinSecret, Role, SecurityState, SeenCertificates, TlsConfig, TlsCredentials, TokenId,
};
use tracing::debug;

/// The file in the data directory.
const FILE: &str = "credentials.pem";

/// Time between two requests for revoked certificates. With the time of a request, a revoked client loses access within
/// a minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);

/// The certificate of a running node, and what it accepts from others.
#[derive(Debug)]
pub(crate) struct NodeCertificate {
    role: Role,
    file: PathBuf,
    /// Knows the present metadata nodes. `None` for a node that never uses TLS.
    meta: Option<Arc<MetaClient>>,
    seen: SeenCertificates,
    revocations: StoredRevocations,
    encryption: Encryption,
    security: watch::Sender<Arc<Security>>,
}

impl NodeCertificate {
    /// Loads the certificate from the data directory, or obtains one: with the token in the configuration, with the
    /// secret, or with an administrator's credentials on this machine. Without any, connections are plain, which only
    /// clusters without TLS accept.
    ///
    /// Waits for the metadata cluster. Fails with `PermissionDenied` if the token or the secret is not valid.
    pub(crate) async fn obtain(
        config: &StoreConfig,
        secret: Option<&JoinSecret>,
        store: &dyn StorageEngine,
    ) -> Result<Self> {
        let file = config.data.join(FILE);
        let revocations = StoredRevocations::new(store.identity().uuid, &config.data);
        let certificate =
            NodeCertificate { file, revocations, encryption: config.encryption, ..NodeCertificate::none(store) };
        // A new token replaces credentials that were revoked or have expired.
        let is_current = |credentials: &TlsCredentials| {
            config.token.as_ref().is_none_or(|token| token.id == credentials.subject().token)
        };
        let credentials = match load(&certificate.file).await?.filter(is_current) {
            Some(credentials) => Some(credentials),
            None => retry_transient("get a certificate", || request(config, secret, certificate.role)).await?,
        };
        // With a certificate, plain connections are refused until the metadata permits them.
        let allows_plain = credentials.is_none();
        certificate.security.send_replace(Arc::new(Security { allows_plain, ..Security::default() }));
        if let Some(credentials) = credentials {
            certificate.install(credentials).await?;
        }
        Ok(certificate)
    }

    /// For a node that uses no TLS.
    pub(crate) fn none(store: &dyn StorageEngine) -> Self {
        NodeCertificate {
            role: Role::Store(store.identity().uuid),
            file: store.root().join(FILE),
            meta: None,
            seen: SeenCertificates::default(),
            revocations: StoredRevocations::new(store.identity().uuid, store.root()),
            encryption: Encryption::default(),
            security: watch::Sender::new(Arc::new(Security::default())),
        }
    }

    /// Renews the certificate at the metadata nodes that this client knows.
    pub(crate) fn renewed_at(self, meta: Arc<MetaClient>) -> Self {
        NodeCertificate { meta: Some(meta), ..self }
    }

    /// The endpoint of the node's server, and of its connections to other storage nodes.
    pub(crate) fn endpoint(&self, cluster: ClusterId) -> Endpoint {
        Endpoint::of_cluster(cluster).following_security(self.security()).noting_certificates(self.seen.clone())
    }

    /// Whether the node has a certificate.
    pub(crate) fn uses_tls(&self) -> bool {
        self.security.borrow().tls.is_some()
    }

    /// The current settings for connections.
    pub(crate) fn security(&self) -> watch::Receiver<Arc<Security>> {
        self.security.subscribe()
    }

    async fn install(&self, credentials: TlsCredentials) -> Result<()> {
        let tls = TlsConfig::new(credentials.clone(), self.encryption)?;
        let file = self.file.clone();
        blocking(move || credentials.save(&file)).await?;
        self.security.send_modify(|security| {
            *security = Arc::new(Security { tls: Some(Arc::new(tls)), ..(**security).clone() });
        });
        Ok(())
    }
}

async fn load(file: &Path) -> Result<Option<TlsCredentials>> {
    let file = file.to_owned();
    blocking(move || TlsCredentials::load(&file)).await
}

/// Checks that a metadata node answers. The first one of a new cluster saves credentials on this machine before.
async fn wait_for_authority(metas: &[String]) -> Result<()> {
    let mut failure = Ok(());
    for addr in metas {
        match authority_at(addr).await {
            Err(error) if error.kind().is_transient() => failure = Err(error),
            _ => return Ok(()),
        }
    }
    failure
}

/// Requests a certificate. `None` if the cluster does not use TLS.
async fn request(config: &StoreConfig, secret: Option<&JoinSecret>, role: Role) -> Result<Option<TlsCredentials>> {
    if let Some(token) = &config.token {
        return join(token, role).await.map(|(credentials, _)| Some(credentials));
    }
    if let Some(secret) = secret {
        return join_with_secret(&config.metas, secret, role).await.map(|(credentials, _)| Some(credentials));
    }
    wait_for_authority(&config.metas).await?;
    let endpoint = Endpoint::of_client(&config.metas, &config.keyring, config.encryption).await?;
    if !endpoint.uses_tls() {
        return Ok(None);
    }
    renew(&config.metas, &endpoint, role).await.map(|(credentials, _)| Some(credentials))
}

impl NodeCertificate {
    /// Learns which connections are permitted, before the node serves any. Otherwise a restarted node would refuse
    /// clients without TLS until the first check.
    pub(crate) async fn learn_rules(&mut self, meta: &MetaSession) {
        // Without a certificate, it permits all connections from the beginning.
        if !self.uses_tls() {
            return;
        }
        if let Err(error) = self.update_rules(meta).await {
            debug!(%error, "cannot ask which connections are permitted");
        }
    }

    /// Learns revocations from the metadata, and renews the certificate, until dropped. A revocation changes the version of
    /// the `map`.
    pub(crate) async fn keep_current(mut self, meta: MetaSession, mut map: watch::Receiver<Option<MapVersion>>) {
        let mut ticks = tokio::time::interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                _ = ticks.tick() => {
                    if let Err(error) = self.check(&meta).await {
                        debug!(%error, "cannot update the certificate");
                    }
                }
                Ok(()) = map.changed() => self.learn_rules(&meta).await,
            }
        }
    }

    async fn update_rules(&mut self, meta: &MetaSession) -> Result<SecurityState> {
        if self.uses_tls()
            && let Err(error) = self.revocations.exchange(meta).await
        {
            debug!(%error, "cannot store the revoked tokens");
        }
        // Before the request, so that its answer includes every token that was created for these peers.
        let seen = self.seen.tokens();
        let mut state = meta.security().await?;
        let unlisted = unlisted_tokens(seen, &state, meta).await?;
        state.revoked.extend(unlisted.into_iter().chain(self.revocations.tokens()));
        self.follow(&state);
        Ok(state)
    }

    async fn check(&mut self, meta: &MetaSession) -> Result<()> {
        let Some(client) = self.meta.clone() else { return Ok(()) };
        let state = self.update_rules(meta).await?;
        let metas = client.addrs();
        if !self.is_current(&state, &metas).await {
            let endpoint = Endpoint::default().following_security(self.security());
            self.install(renew(&metas, &endpoint, self.role).await?.0).await?;
        }
        let usage = PeerUsage::of(self.security.borrow().tls.as_ref().and_then(|tls| tls.credentials()));
        meta.report_usage(usage).await.map(drop)
    }

    /// Refuses revoked certificates, and connections without TLS if they are not possible any more.
    fn follow(&self, state: &SecurityState) {
        self.security.send_if_modified(|security| {
            let is_changed = state.allows_plain != security.allows_plain || state.revoked != security.revoked;
            if is_changed {
                let (allows_plain, revoked) = (state.allows_plain, state.revoked.clone());
                *security = Arc::new(Security { tls: security.tls.clone(), allows_plain, revoked });
            }
            is_changed
        });
    }

    /// Whether the node has a certificate that is up to date and can be revoked. The tokens of certificates from an
    /// earlier release, or from the first moments of a cluster, are not listed.
    async fn is_current(&self, state: &SecurityState, metas: &[String]) -> bool {
        let Some(tls) = self.security.borrow().tls.clone() else { return false };
        let Some(credentials) = tls.credentials() else { return false };
        let token = credentials.subject().token;
        state.tokens.iter().any(|listed| listed.id == token) && !are_outdated(credentials, metas).await
    }
}

/// The tokens of peers that have lost their access with a restore: see [`SecurityState::lists_all_access`].
async fn unlisted_tokens(
    mut seen: BTreeMap<TokenId, Role>,
    state: &SecurityState,
    meta: &MetaSession,
) -> Result<BTreeSet<TokenId>> {
    seen.retain(|id, _| state.lists_all_access() && state.tokens.iter().all(|listed| listed.id != *id));
    if !seen.is_empty() {
        let nodes = meta.map().await?.nodes;
        seen.retain(|_, role| nodes.iter().all(|node| *role != Role::Store(node.uuid)));
    }
    Ok(seen.into_keys().collect())
}
