//! [`ClientCredentials`]: the certificate of a client, which it renews while it runs.

use super::slow_peers::repeat_while_slow;
use super::{Endpoint, Introduction, MetaClient, Security, are_outdated, renew};
use crate::error::{ErrorKind, PeerSilence, Result};
use crate::ids::ClusterId;
use crate::meta::MetaSession;
use crate::meta::maintenance::{PeerUsage, USAGE_INTERVAL};
use crate::security::{Encryption, Keyring, KnownCluster, SavedAddrs, TlsConfig, TlsCredentials};
use crate::settings::{CONNECT_DEADLINE, META_DEADLINE};
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// How often a running client checks whether its certificate has to be renewed.
pub const CREDENTIALS_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// How often a running client looks for new credentials in the keyring. They may replace revoked ones.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The shortest time between two checks out of turn.
const CHECK_PAUSE: Duration = Duration::from_secs(20);

/// Time between two equal reports. Their answers tell an idle client of a new authority.
const IDLE_USAGE_INTERVAL: Duration = Duration::from_secs(60);

/// The credentials with which a client connects to a cluster. They are in a keyring, which several processes share.
#[derive(Clone, Debug)]
pub struct ClientCredentials {
    addrs: Vec<String>,
    keyring: Keyring,
    encryption: Encryption,
    security: watch::Sender<Arc<Security>>,
}

impl ClientCredentials {
    /// For a client of the cluster at these addresses.
    pub fn new(addrs: Vec<String>, keyring: Keyring, encryption: Encryption) -> Self {
        ClientCredentials { addrs, keyring, encryption, security: watch::Sender::default() }
    }

    /// The same settings, without the credentials that were found with them.
    pub fn detached(&self) -> Self {
        ClientCredentials { security: watch::Sender::default(), ..self.clone() }
    }

    /// Finds the credentials. New connections of the endpoint use the latest ones.
    pub async fn endpoint(&self) -> Result<Endpoint> {
        Ok(self.follow(Endpoint::of_client(&self.addrs, &self.keyring, self.encryption).await?))
    }

    fn follow(&self, endpoint: Endpoint) -> Endpoint {
        self.security.send_replace(Arc::clone(&endpoint.security().borrow()));
        endpoint.following_security(self.security.subscribe())
    }

    /// Connects to the cluster. If no metadata node answers at the addresses, and the keyring knows that others have
    /// replaced them, it connects to those. It waits for slow nodes as long as a request does.
    pub async fn connect(&self, introduction: Option<Introduction>) -> Result<MetaClient> {
        self.connect_within(META_DEADLINE, introduction).await
    }

    /// [`ClientCredentials::connect`] with another time for slow nodes.
    pub fn connect_within(
        &self,
        limit: Duration,
        introduction: Option<Introduction>,
    ) -> BoxFuture<'_, Result<MetaClient>> {
        let is_known = || {
            let contexts = self.keyring.contexts().unwrap_or_default();
            contexts.iter().flat_map(|context| &context.metadata_addrs).any(|addr| self.addrs.contains(addr))
        };
        // A handshake that is given up wastes the work of a node. If all clients do so, a slow node admits none.
        let deadline = limit.clamp(CONNECT_DEADLINE, META_DEADLINE);
        Box::pin(repeat_while_slow(limit, is_known, move || self.connect_once(deadline, introduction.clone())))
    }

    fn connect_once(
        &self,
        deadline: Duration,
        introduction: Option<Introduction>,
    ) -> BoxFuture<'_, Result<MetaClient>> {
        Box::pin(async move {
            let (endpoint, slow) = Endpoint::choose(&self.addrs, &self.keyring, self.encryption, deadline).await?;
            let deadline = if slow.is_some() { CONNECT_DEADLINE } else { deadline };
            let endpoint = self.follow(endpoint).introducing(introduction);
            let error = match MetaClient::connect_within(self.addrs.clone(), endpoint.clone(), deadline).await {
                // The nodes answer now, so the next attempt can choose a certificate.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                    return Err(slow.map_or(error, |slow| slow.with_silence(PeerSilence::InHandshake)));
                }
                Err(error) if error.kind().is_transient() => error,
                connected => return connected,
            };
            let Some((cluster, addrs)) = self.keyring.moved_cluster(&self.addrs)? else { return Err(error) };
            let endpoint = endpoint.with_cluster(watch::channel(Some(cluster)).1);
            let (moved, silence) =
                (MetaClient::connect_within(addrs.clone(), endpoint, deadline).await, error.silence());
            let client = moved.map_err(|other| error.with_silence(silence.max(other.silence())))?;
            let (given, used) = (self.addrs.join(","), addrs.join(","));
            tracing::warn!(
                "no metadata node responds at {given}; using {used}, which are those of the same cluster now"
            );
            Ok(client)
        })
    }

    /// Where this client saves the addresses of the metadata nodes.
    pub fn saved_addrs(&self, cluster: ClusterId) -> SavedAddrs {
        SavedAddrs::in_keyring(self.keyring.clone(), cluster, self.addrs.clone())
    }

    /// Renews old credentials now and, until the result is dropped, after each interval. Uses new ones that another
    /// process has saved.
    pub async fn keep_current(self, interval: Duration) -> AbortOnDropHandle<()> {
        self.check().await;
        AbortOnDropHandle::new(tokio::spawn(async move {
            let mut checked = Instant::now();
            loop {
                sleep(interval.min(RELOAD_INTERVAL)).await;
                if checked.elapsed() >= interval {
                    self.check().await;
                    checked = Instant::now();
                } else if let Err(error) = self.reload() {
                    tracing::debug!("cannot read the credentials in {}: {error}", self.keyring.directory().display());
                }
            }
        }))
    }

    /// Reports the traffic and the certificate of a client to the leader, and renews the certificate as soon as the authority
    /// is replaced. `bytes` returns what was read and written so far. Runs until the result is dropped.
    pub fn keep_reporting(
        self,
        meta: MetaSession,
        bytes: impl Fn() -> [u64; 2] + Send + 'static,
    ) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            let (mut last, mut next_check) = (([0; 2], Instant::now()), Instant::now());
            let mut reported: Option<(PeerUsage, Instant)> = None;
            loop {
                sleep(USAGE_INTERVAL).await;
                let (before, since) = std::mem::replace(&mut last, (bytes(), Instant::now()));
                let rate =
                    |at: usize| (last.0[at].saturating_sub(before[at]) as f64 / since.elapsed().as_secs_f64()) as u64;
                let own = PeerUsage::of(self.current().as_ref());
                let usage = PeerUsage { read_bytes_per_second: rate(0), written_bytes_per_second: rate(1), ..own };
                if reported.is_some_and(|(known, at)| known == usage && at.elapsed() < IDLE_USAGE_INTERVAL) {
                    continue;
                }
                reported = Some((usage, Instant::now()));
                let may_be_outdated = match meta.report_usage(usage).await {
                    Ok(present) => present.zip(own.certificate).is_some_and(|(present, (own, _))| present != own),
                    // A client that has missed a whole rotation reaches no node. The check logs why.
                    Err(_) => true,
                };
                if may_be_outdated && Instant::now() >= next_check {
                    self.check().await;
                    next_check = Instant::now() + CHECK_PAUSE;
                }
            }
        }))
    }

    /// A failure is only logged, because the old certificate is valid for some months more.
    fn check(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let updated = timeout(CONNECT_DEADLINE, self.update()).await.unwrap_or(Ok(()));
            if let Err(error) = updated {
                tracing::warn!("cannot renew the credentials in {}: {error}", self.keyring.directory().display());
            }
        })
    }

    /// Uses the credentials in the keyring, and renews them if they are old.
    async fn update(&self) -> Result<()> {
        let Some(mut known) = self.known()? else { return Ok(()) };
        let addrs = self.saved_addrs(known.credentials.subject().cluster).present()?;
        if are_outdated(&known.credentials, &addrs).await {
            let endpoint = Endpoint::default().secured(TlsConfig::new(known.credentials.clone(), self.encryption)?);
            let renewed = renew(&addrs, &endpoint, known.credentials.subject().role).await;
            let why = "the certificate is old, or the cluster has a new authority; if this lasts, `torchfs connect` with a new token";
            (known.credentials, _) = renewed.map_err(|error| error.context(why))?;
            self.keyring.update(&known)?;
        }
        self.install(known.credentials)
    }

    /// Uses the credentials in the keyring, which another process may have replaced.
    pub fn reload(&self) -> Result<()> {
        self.known()?.map_or(Ok(()), |known| self.install(known.credentials))
    }

    /// The cluster in the keyring. `None` if it is not there or uses no TLS.
    fn known(&self) -> Result<Option<KnownCluster>> {
        let Some(current) = self.current() else { return Ok(None) };
        let cluster = current.subject().cluster;
        Ok(self.keyring.clusters()?.into_iter().find(|known| known.credentials.subject().cluster == cluster))
    }

    fn current(&self) -> Option<TlsCredentials> {
        self.security.borrow().tls.as_ref()?.credentials().cloned()
    }

    fn install(&self, credentials: TlsCredentials) -> Result<()> {
        if self.current().as_ref() != Some(&credentials) {
            self.security.send_replace(Arc::new(Security::from(TlsConfig::new(credentials, self.encryption)?)));
        }
        Ok(())
    }
}
