//! [`Endpoint`]: the settings that all connections of a process share.

use super::authorization::Peer;
use super::buffered_socket::BufferedSocket;
use super::handshake::{self, PeerIdentity, TlsNotice, Welcomed};
use super::peers::Introduction;
use super::secure_stream::{SecureStream, after_handshake};
use super::security_settings::Security;
use super::transport::ConnectionProgress;
use super::{Socket, WireService, socket};
use crate::error::{Error, ErrorKind, PeerSilence, Result};
use crate::ids::{ClusterId, NodeId, NodeUuid};
use crate::security::{
    self, AuthorityFingerprint, Role, ScopeDirectory, SeenCertificates, TlsConfig, TlsCredentials, TokenId,
    TransportMode,
};
use futures::future::BoxFuture;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;

/// The first byte of a TLS connection. The handshake without TLS begins with `T`.
const TLS_HANDSHAKE: u8 = 22;

/// How long a refused client may take to read the reason.
const REFUSAL_DEADLINE: Duration = Duration::from_secs(1);

/// This process as a member of the network: the cluster to which its peers must belong, and its certificate. Each
/// client and [server] is created with an endpoint, and all connections begin here. TLS versions and ciphers are in
/// `security/tls.rs`.
///
/// [server]: super::Server
#[derive(Clone, Debug)]
pub struct Endpoint {
    cluster: watch::Receiver<Option<ClusterId>>,
    security: watch::Receiver<Arc<Security>>,
    introduction: Option<Introduction>,
    seen: Option<SeenCertificates>,
}

impl Default for Endpoint {
    /// Uses no TLS and accepts peers of any cluster.
    fn default() -> Self {
        Endpoint::following(watch::channel(None).1)
    }
}

/// A connection that a server has accepted.
pub(super) struct Accepted {
    pub(super) stream: SecureStream,
    pub(super) peer: Peer,
    /// The directories that its certificate names.
    pub(super) scope: Vec<ScopeDirectory>,
    pub(super) welcomed: Welcomed,
}

impl Endpoint {
    /// Refuses peers of other clusters.
    pub fn of_cluster(cluster: ClusterId) -> Self {
        Endpoint::following(watch::channel(Some(cluster)).1)
    }

    /// Refuses peers of other clusters as soon as the watched cluster is known.
    pub fn following(cluster: watch::Receiver<Option<ClusterId>>) -> Self {
        Endpoint { cluster, security: watch::channel(Arc::default()).1, introduction: None, seen: None }
    }

    /// Introduces this process to metadata nodes, which list it for `torchfs status`. `None` leaves it out.
    #[must_use]
    pub fn introducing(self, introduction: impl Into<Option<Introduction>>) -> Self {
        Endpoint { introduction: introduction.into(), ..self }
    }

    /// Records in `seen` the certificates of the connections that a server accepts.
    #[must_use]
    pub fn noting_certificates(self, seen: SeenCertificates) -> Self {
        Endpoint { seen: Some(seen), ..self }
    }

    /// What this process says about itself.
    pub(super) fn introduction(&self) -> Option<&Introduction> {
        self.introduction.as_ref()
    }

    /// The same endpoint with these security settings.
    #[must_use]
    pub fn secured(self, security: impl Into<Security>) -> Self {
        self.following_security(watch::channel(Arc::new(security.into())).1)
    }

    /// The same endpoint with security settings that may change.
    #[must_use]
    pub fn following_security(self, security: watch::Receiver<Arc<Security>>) -> Self {
        Endpoint { security, ..self }
    }

    /// The same endpoint with its current certificate and without plain connections.
    #[must_use]
    pub fn tls_only(self) -> Self {
        let security = Security { allows_plain: false, ..Security::clone(&self.security.borrow()) };
        self.secured(security)
    }

    /// The same settings for another cluster.
    pub(super) fn with_cluster(self, cluster: watch::Receiver<Option<ClusterId>>) -> Self {
        Endpoint { cluster, ..self }
    }

    /// The cluster of this process, if it is known.
    pub fn cluster(&self) -> Option<ClusterId> {
        *self.cluster.borrow()
    }

    /// Whether it has a certificate, so that connections use TLS.
    pub fn uses_tls(&self) -> bool {
        self.security.borrow().tls.is_some()
    }

    /// The role in its certificate, if it has one.
    pub fn role(&self) -> Option<Role> {
        Some(self.security.borrow().tls.as_ref()?.credentials()?.subject().role)
    }

    /// Whether its present certificate is that of a client whose token has a scope.
    pub fn is_scoped(&self) -> bool {
        self.security.borrow().tls.as_ref().and_then(|tls| tls.credentials()).is_some_and(TlsCredentials::is_scoped)
    }

    /// The token of its present certificate.
    pub(super) fn token(&self) -> Option<TokenId> {
        self.security.borrow().token()
    }

    /// The token of its present certificate, if that has a scope.
    pub(super) fn scoped_token(&self) -> Option<TokenId> {
        self.security.borrow().tls.as_ref()?.scoped_token()
    }

    /// The authority of its certificate, if it has one.
    pub fn authority(&self) -> Option<AuthorityFingerprint> {
        self.security.borrow().tls.as_ref().map(|tls| AuthorityFingerprint::of(tls.authority().current()))
    }

    /// Whether the authority of its certificate replaces another one, which is still trusted.
    pub fn is_rotating(&self) -> bool {
        self.security.borrow().tls.as_ref().is_some_and(|tls| tls.authority().bridge().is_some())
    }

    /// The current security settings.
    pub(super) fn security(&self) -> &watch::Receiver<Arc<Security>> {
        &self.security
    }

    /// Opens a connection to a service. Returns it with what the peer says about itself. `deadline` is for each step
    /// after the peer has accepted.
    pub(super) fn connect<'a>(
        &'a self,
        addr: &'a str,
        service: WireService,
        node: Option<(NodeId, NodeUuid)>,
        deadline: Duration,
        progress: &'a ConnectionProgress,
    ) -> BoxFuture<'a, Result<(SecureStream, Option<ClusterId>)>> {
        Box::pin(async move {
            let security = Arc::clone(&self.security.borrow());
            let expected = PeerIdentity { cluster: self.cluster(), node: node.map(|(number, _)| number) };
            if let Some(tls) = &security.tls {
                let stream = socket::connect(addr, service.connect_deadline()).await?;
                match connect_tls(
                    stream,
                    addr,
                    (service, deadline),
                    tls,
                    expected,
                    node.map(|(_, uuid)| uuid),
                    progress,
                )
                .await
                {
                    connected if service == WireService::Cache => return connected,
                    // A node without a certificate closes the connection.
                    Err(error) if security.allows_plain && error.kind() == ErrorKind::Unavailable => {}
                    connected => return connected,
                }
            }
            let mut stream = socket::connect(addr, service.connect_deadline()).await?;
            let cluster = handshake::greet(&mut stream, addr, service, expected, deadline).await?;
            Ok((SecureStream::Left(stream), cluster))
        })
    }

    /// Greets a client that has connected to the services `offered` by this server. Returns `None` if the client is
    /// refused.
    pub(super) async fn accept(
        &self,
        mut stream: Box<dyn Socket>,
        offered: &[WireService],
        node: Option<NodeId>,
    ) -> Option<Accepted> {
        let own = PeerIdentity { cluster: self.cluster(), node };
        let mut first = [0];
        let mut peeked = ReadBuf::new(&mut first);
        timeout(handshake::accept_deadline(offered), poll_fn(|cx| stream.poll_peek(cx, &mut peeked)))
            .await
            .ok()?
            .ok()?;
        let security = Arc::clone(&self.security.borrow());
        let accepted = match &security.tls {
            Some(tls) if first[0] == TLS_HANDSHAKE => accept_tls(stream, tls, offered, own).await,
            _ => accept_plain(stream, &security, offered, own).await,
        }?;
        if let (Some(seen), Peer::Certified(subject, _)) = (&self.seen, &accepted.peer) {
            seen.note(subject);
        }
        Some(accepted)
    }
}

async fn connect_tls(
    stream: Box<dyn Socket>,
    addr: &str,
    (service, deadline): (WireService, Duration),
    tls: &TlsConfig,
    expected: PeerIdentity,
    uuid: Option<NodeUuid>,
    progress: &ConnectionProgress,
) -> Result<(SecureStream, Option<ClusterId>)> {
    let late = |_| {
        Error::new(ErrorKind::Unavailable, format!("{addr} did not finish the TLS handshake in time"))
            .with_silence(PeerSilence::InHandshake)
    };
    let connector = if service == WireService::Cache { tls.cache_connector()? } else { tls.connector() };
    let connecting = connector.connect(server_name(tls, service)?, BufferedSocket::new(stream));
    let connected = timeout(deadline, connecting).await.map_err(late)?;
    let mut stream = connected.map_err(|error| match security::explain(error, addr) {
        error if error.kind() == ErrorKind::Protocol => handshake::another_kind(addr, service),
        error => error,
    })?;
    progress.note();
    let (_, session) = stream.get_ref();
    let mode = TransportMode::negotiated(session.alpn_protocol()).ok_or_else(|| {
        Error::new(ErrorKind::Protocol, format!("{addr} does not speak the TorchFS protocol; check the address"))
    })?;
    let peer = TlsConfig::peer(session.peer_certificates())?;
    if let (Some(uuid), Some((peer, _))) = (uuid, peer)
        && peer.role != Role::Store(uuid)
    {
        let message = format!("{addr} belongs to {} now, not to storage node {uuid}", peer.role);
        return Err(Error::new(ErrorKind::Unavailable, message));
    }
    if service == WireService::Cache {
        check_cache_node(peer.map_or(Peer::Unknown, |(subject, id)| Peer::Certified(subject, id)), addr, tls)?;
    }
    let cluster = handshake::greet(&mut stream, addr, service, expected, deadline).await?;
    Ok((after_handshake(stream.into(), mode), cluster))
}

/// Checks that a server may read all that this client may read, because requests tell it the hashes of shards.
fn check_cache_node(node: Peer, addr: &str, own: &TlsConfig) -> Result<()> {
    if !matches!(node, Peer::Certified(subject, _) if matches!(subject.role, Role::Client(_) | Role::Admin)) {
        return Err(Error::new(ErrorKind::Protocol, format!("{addr} is no cache node: it presents {node}")));
    }
    if node.scoped_token() != own.scoped_token() {
        let message = format!("{addr} has another token, and tokens with a scope share no cache with others");
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    Ok(())
}

/// The name that the certificate of a server must have.
fn server_name(tls: &TlsConfig, service: WireService) -> Result<ServerName<'static>> {
    match service {
        WireService::Store => tls.store_name(),
        WireService::Meta | WireService::Raft => tls.meta_name(),
        WireService::Cache => tls.cache_name(),
    }
}

async fn accept_tls(
    stream: Box<dyn Socket>,
    tls: &TlsConfig,
    offered: &[WireService],
    own: PeerIdentity,
) -> Option<Accepted> {
    let is_local = stream.peer_addr().is_ok_and(|addr| addr.ip().to_canonical().is_loopback());
    let accepting = tls.acceptor(is_local)?.accept(BufferedSocket::new(stream)).into_fallible();
    let mut stream = match timeout(handshake::accept_deadline(offered), accepting).await.ok()? {
        Ok(stream) => stream,
        Err((error, stream)) => {
            let mut stream = stream.into_socket();
            let_read_refusal(&mut stream).await;
            // A client of another cluster does not say which one.
            let missed = security::is_other_authority(&error).then_some(ClusterId(0));
            let welcomed = Welcomed { service: None, missed };
            return Some(Accepted {
                stream: SecureStream::Left(stream),
                peer: Peer::Unknown,
                scope: Vec::new(),
                welcomed,
            });
        }
    };
    let (_, session) = stream.get_ref();
    let mode = TransportMode::negotiated(session.alpn_protocol())?;
    let peer = TlsConfig::peer(session.peer_certificates())
        .ok()?
        .map_or(Peer::Unknown, |(subject, id)| Peer::Certified(subject, id));
    let certificate = session.peer_certificates().and_then(<[_]>::first).filter(|_| peer.scoped_token().is_some());
    let scope = certificate.map(ScopeDirectory::in_certificate).unwrap_or_default();
    let welcomed = handshake::welcome(&mut stream, offered, own).await;
    Some(Accepted { stream: after_handshake(stream.into(), mode), peer, scope, welcomed })
}

async fn accept_plain(
    mut stream: Box<dyn Socket>,
    security: &Security,
    offered: &[WireService],
    own: PeerIdentity,
) -> Option<Accepted> {
    let welcomed = match &security.tls {
        None if !security.allows_plain => return None,
        None => handshake::welcome(&mut stream, offered, own).await,
        Some(tls) => {
            let authority = tls.authority().to_der();
            let notice = TlsNotice { authority: &authority, is_required: !security.allows_plain };
            handshake::welcome_plain(&mut stream, offered, own, Some(notice)).await
        }
    };
    if welcomed.service.is_none() {
        let_read_refusal(&mut stream).await;
    }
    Some(Accepted { stream: SecureStream::Left(stream), peer: Peer::Plain, scope: Vec::new(), welcomed })
}

/// Closes a connection after the client has read the last message. Otherwise unread bytes of the client would cause a
/// reset, which discards the message.
async fn let_read_refusal(stream: &mut Box<dyn Socket>) {
    let read_rest = async {
        stream.shutdown().await?;
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        std::io::Result::Ok(())
    };
    drop(timeout(REFUSAL_DEADLINE, read_rest).await);
}
