//! [`TlsConfig`]: the settings of TLS connections, made from [`TlsCredentials`].
//!
//! Both ends present certificates of the same authority. After the handshake a connection stays encrypted, or continues
//! with plain bytes ([`TransportMode`]). The mode is an application protocol (ALPN), so the handshake protects the
//! choice. No session tickets are sent: they would arrive among the plain bytes.

use super::authority_certificates::AuthorityCertificates;
use super::cache_node_verifier::CacheNodeVerifier;
use super::credentials::TlsCredentials;
use super::subject::{CertificateId, Subject, TokenId, cluster_of_authority, meta_name, store_name};
use super::verification::subject_of;
use crate::error::{Error, ErrorKind, PeerSilence, Result};
use crate::ids::ClusterId;
use std::str::FromStr;
use std::sync::Arc;
use tokio_rustls::rustls::client::{Resumption, WantsClientCert};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{self, CipherSuite, ClientConfig, ConfigBuilder, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use webpki::EndEntityCert;

/// Which connections are encrypted after both ends have identified each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encryption {
    /// Connections to other machines.
    #[default]
    Remote,
    /// All connections. The other end has to agree.
    Always,
    /// None, because the network is trusted. Clients that require encryption get it.
    Never,
}

impl FromStr for Encryption {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "remote" => Ok(Encryption::Remote),
            "always" => Ok(Encryption::Always),
            "never" => Ok(Encryption::Never),
            _ => Err(Error::new(ErrorKind::InvalidInput, format!("'{text}' is not one of remote, always, never"))),
        }
    }
}

/// What happens after the TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransportMode {
    /// All bytes are encrypted.
    Encrypted,
    /// Plain bytes follow. An attacker inside the network can read and change them.
    Authenticated,
}

impl TransportMode {
    fn alpn(self) -> Vec<u8> {
        match self {
            TransportMode::Encrypted => b"torchfs/encrypted".to_vec(),
            TransportMode::Authenticated => b"torchfs/authenticated".to_vec(),
        }
    }

    /// The mode that both ends agreed on; `None` if the peer speaks another protocol.
    pub(crate) fn negotiated(alpn: Option<&[u8]>) -> Option<Self> {
        [TransportMode::Encrypted, TransportMode::Authenticated].into_iter().find(|mode| alpn == Some(&mode.alpn()))
    }
}

/// The settings of all TLS connections of a process.
#[derive(Clone)]
pub struct TlsConfig {
    cluster: ClusterId,
    authority: AuthorityCertificates,
    credentials: Option<TlsCredentials>,
    scoped_token: Option<TokenId>,
    encryption: Encryption,
    client: Arc<ClientConfig>,
    server: Option<ServerConfigs>,
}

/// The settings of a server for clients on the same machine and elsewhere.
#[derive(Clone)]
struct ServerConfigs {
    local: Arc<ServerConfig>,
    remote: Arc<ServerConfig>,
}

impl std::fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsConfig").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}

impl TlsConfig {
    /// Creates the settings of a holder of credentials. Fails with `Corrupt` if the credentials cannot be used.
    pub fn new(credentials: TlsCredentials, encryption: Encryption) -> Result<Self> {
        let builder = client_builder(credentials.authority())?;
        let client = builder.with_client_auth_cert(credentials.chain(), credentials.private_key()).map_err(invalid)?;
        let Subject { cluster, role, token } = *credentials.subject();
        let server = if role.is_server() { Some(server_configs(&credentials, encryption)?) } else { None };
        let client = Arc::new(with_modes(client, encryption));
        let holder = if role.is_server() { "node" } else { "client" };
        crate::metrics::CERTIFICATE_EXPIRY.of(holder).set(credentials.expiry_seconds() as f64);
        Ok(TlsConfig {
            cluster,
            authority: credentials.authority().clone(),
            scoped_token: credentials.is_scoped().then_some(token),
            credentials: Some(credentials),
            encryption,
            client,
            server,
        })
    }

    /// Creates the settings of a machine without a certificate, which may only ask for one.
    /// Fails with `Protocol` if this is not the certificate of an authority.
    pub fn joining(authority: CertificateDer<'static>) -> Result<Self> {
        let authority = AuthorityCertificates::new(authority);
        let names = EndEntityCert::try_from(authority.current()).ok();
        let cluster = names
            .and_then(|names| cluster_of_authority(names.valid_dns_names()))
            .ok_or_else(|| Error::new(ErrorKind::Protocol, "this is not the certificate of a TorchFS cluster"))?;
        let encryption = Encryption::Always;
        let client = Arc::new(with_modes(client_builder(&authority)?.with_no_client_auth(), encryption));
        Ok(TlsConfig { cluster, authority, credentials: None, scoped_token: None, encryption, client, server: None })
    }

    /// The certificates of the cluster's authority.
    pub fn authority(&self) -> &AuthorityCertificates {
        &self.authority
    }

    /// The credentials of this process; `None` for a machine that is joining.
    pub fn credentials(&self) -> Option<&TlsCredentials> {
        self.credentials.as_ref()
    }

    pub(crate) fn connector(&self) -> TlsConnector {
        Arc::clone(&self.client).into()
    }

    /// The token of the credentials, if it has a scope.
    pub(crate) fn scoped_token(&self) -> Option<TokenId> {
        self.scoped_token
    }

    /// Connects to cache nodes, which present the certificate of a client. The caller checks its holder.
    pub(crate) fn cache_connector(&self) -> Result<TlsConnector> {
        let verifier = WebPkiClientVerifier::builder_with_provider(roots(&self.authority)?, provider());
        let verifier = Arc::new(CacheNodeVerifier(verifier.build().map_err(invalid)?));
        let mut config = ClientConfig::clone(&self.client);
        config.dangerous().set_certificate_verifier(verifier);
        Ok(Arc::new(config).into())
    }

    /// The settings with which a client accepts connections as a cache node.
    pub(crate) fn for_cache_node(&self) -> Result<Self> {
        let server = self.credentials.as_ref().map(|own| server_configs(own, self.encryption)).transpose()?;
        Ok(TlsConfig { server, ..self.clone() })
    }

    /// The name that clients ask cache nodes for. No certificate has it.
    pub(crate) fn cache_name(&self) -> Result<ServerName<'static>> {
        parse_name(format!("cache.{}.torchfs", self.cluster))
    }

    /// The name in the certificate of every storage node.
    pub(crate) fn store_name(&self) -> Result<ServerName<'static>> {
        parse_name(store_name(self.cluster))
    }

    /// The name in the certificate of every metadata node.
    pub(crate) fn meta_name(&self) -> Result<ServerName<'static>> {
        parse_name(meta_name(self.cluster))
    }

    /// `None` for a client that is no cache node.
    pub(crate) fn acceptor(&self, is_local: bool) -> Option<TlsAcceptor> {
        let configs = self.server.as_ref()?;
        Some(Arc::clone(if is_local { &configs.local } else { &configs.remote }).into())
    }

    /// The holder of the certificate that a peer presented. TLS has verified it.
    pub(crate) fn peer(certificates: Option<&[CertificateDer<'_>]>) -> Result<Option<(Subject, CertificateId)>> {
        let Some(certificate) = certificates.and_then(<[_]>::first) else { return Ok(None) };
        subject_of(certificate).map(|subject| Some((subject, CertificateId::of(certificate))))
    }
}

fn parse_name(name: String) -> Result<ServerName<'static>> {
    ServerName::try_from(name).map_err(|_| Error::new(ErrorKind::InvalidInput, "the cluster has no valid name"))
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::caused(ErrorKind::Corrupt, "cannot use the certificate", error)
}

/// AES with 128 bits is the fastest cipher, and secure.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn roots(authority: &AuthorityCertificates) -> Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    authority.trusted().iter().try_for_each(|trusted| roots.add(trusted.clone())).map_err(invalid)?;
    Ok(Arc::new(roots))
}

fn client_builder(authority: &AuthorityCertificates) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]).map_err(invalid)?;
    Ok(builder.with_root_certificates(roots(authority)?))
}

/// The modes that a client offers. The server chooses, because it knows whether its network is trusted.
fn with_modes(mut config: ClientConfig, encryption: Encryption) -> ClientConfig {
    config.alpn_protocols = match encryption {
        Encryption::Always => vec![TransportMode::Encrypted.alpn()],
        Encryption::Remote | Encryption::Never => {
            vec![TransportMode::Encrypted.alpn(), TransportMode::Authenticated.alpn()]
        }
    };
    config.resumption = Resumption::disabled();
    config
}

fn server_configs(credentials: &TlsCredentials, encryption: Encryption) -> Result<ServerConfigs> {
    // New machines have no certificate. The table of permissions lets them join only.
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(credentials.authority())?, provider())
        .allow_unauthenticated()
        .build()
        .map_err(invalid)?;
    let mut encrypted = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(invalid)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(credentials.chain(), credentials.private_key())
        .map_err(invalid)?;
    encrypted.send_tls13_tickets = 0;
    encrypted.alpn_protocols = vec![TransportMode::Encrypted.alpn()];
    let mut authenticated = encrypted.clone();
    authenticated.alpn_protocols = vec![TransportMode::Authenticated.alpn(), TransportMode::Encrypted.alpn()];
    let (encrypted, authenticated) = (Arc::new(encrypted), Arc::new(authenticated));
    Ok(match encryption {
        Encryption::Remote => ServerConfigs { local: authenticated, remote: encrypted },
        Encryption::Always => ServerConfigs { local: Arc::clone(&encrypted), remote: encrypted },
        Encryption::Never => ServerConfigs { local: Arc::clone(&authenticated), remote: authenticated },
    })
}

/// Whether a client ended the handshake because its authority did not issue the server's certificate.
pub(crate) fn is_other_authority(error: &std::io::Error) -> bool {
    let error = error.get_ref().and_then(|source| source.downcast_ref::<rustls::Error>());
    matches!(error, Some(rustls::Error::AlertReceived(rustls::AlertDescription::UnknownCA)))
}

/// Explains a failed handshake.
pub(crate) fn explain(error: std::io::Error, addr: &str) -> Error {
    use rustls::{AlertDescription, CertificateError, Error as Tls};
    let reason = match error.get_ref().and_then(|source| source.downcast_ref::<Tls>()) {
        Some(Tls::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            return Error::new(
                ErrorKind::WrongCluster,
                format!("{addr} belongs to another cluster than your certificate"),
            );
        }
        Some(Tls::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError)) => {
            return Error::new(
                ErrorKind::WrongCluster,
                format!("{addr} belongs to another cluster than your certificate"),
            );
        }
        Some(Tls::InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. })) => {
            "its certificate has expired, or the clock of this machine is wrong"
        }
        Some(Tls::InvalidCertificate(CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. })) => {
            "its certificate is not valid yet: check the clocks of both machines"
        }
        Some(Tls::InvalidCertificate(
            CertificateError::NotValidForNameContext { .. } | CertificateError::NotValidForName,
        )) => {
            return Error::new(ErrorKind::Protocol, format!("{addr} is another kind of node; check the address"));
        }
        Some(Tls::AlertReceived(AlertDescription::CertificateExpired)) => {
            let message = format!(
                "{addr} refuses your certificate, because it has expired: get a new one with 'torchfs token create' \
                 on a machine of an administrator, or check the clocks of both machines"
            );
            return Error::new(ErrorKind::PermissionDenied, message);
        }
        Some(Tls::AlertReceived(AlertDescription::NoApplicationProtocol)) => {
            "it does not agree on whether connections are encrypted"
        }
        answer => {
            let silence = answer.is_none().then_some(PeerSilence::InHandshake);
            let message = format!("{addr} closed the connection during the handshake");
            return Error::caused(ErrorKind::Unavailable, message, error).with_silence(silence);
        }
    };
    Error::new(ErrorKind::Unavailable, format!("cannot connect to {addr}: {reason}"))
}
