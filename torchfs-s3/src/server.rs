//! [`serve`]: the connections of a gateway. Their number has a bound, and each wait for a client a deadline.

use crate::access_keys::AccessKeys;
use crate::gateway::Gateway;
use crate::hosts::{HostNames, host_name};
use crate::reload::follow_files;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::fmt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::aws_lc_rs::default_provider;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use torchfs_core::{Client, Error, ErrorKind, IoContext, Result};
use torchfs_protocol::{descriptors, metrics, text_file};

const CONNECTIONS_MAX: usize = 1024;

/// The buffer of a connection, with a tight memory budget and otherwise. The head of a request must fit.
const BUFFER_BYTES_TIGHT: usize = 32 << 10;
const BUFFER_BYTES: usize = 256 << 10;

/// More than fit the stored headers of an object.
const HEADERS_MAX: usize = 768;

const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// Deadline for the head of the next request.
const IDLE_DEADLINE: Duration = Duration::from_secs(60);

/// The kernel ends a connection whose client has taken no byte for so long.
const SEND_DEADLINE: Duration = Duration::from_secs(120);

/// How long a request waits for memory. SDKs wait a minute for an answer.
const MEMORY_DEADLINE: Duration = Duration::from_secs(20);

/// How long requests may continue after the stop.
const STOP_DEADLINE: Duration = Duration::from_secs(20);

/// Pause after a failed accept(2), and between two requests that a connection end.
const PAUSE: Duration = Duration::from_millis(20);

/// The keys of a gateway, its certificate and its names.
#[derive(Clone)]
pub struct GatewaySettings {
    keys: AccessKeys,
    tls: Option<TlsAcceptor>,
    tls_files: Option<[PathBuf; 2]>,
    domains: Vec<String>,
    pub(crate) memory_deadline: Duration,
    pub(crate) connections_max: usize,
}

impl GatewaySettings {
    /// Serves plain HTTP. Others on the network can then read all objects that pass, and repeat requests.
    pub fn new(keys: AccessKeys) -> Self {
        let connections_max = CONNECTIONS_MAX.min(descriptors::limit() / 2);
        GatewaySettings {
            keys,
            tls: None,
            tls_files: None,
            domains: Vec::new(),
            memory_deadline: MEMORY_DEADLINE,
            connections_max,
        }
    }

    /// Adds a host name of the gateway, such as `s3.example.com`. Requests to `BUCKET.s3.example.com` are then about that
    /// bucket. A scheme and a port around the name are ignored. Fails with `InvalidInput` if it is no host name.
    pub fn with_domain(mut self, domain: &str) -> Result<Self> {
        let authority = domain.split_once("://").map_or(domain, |(_, rest)| rest).trim().trim_end_matches('/');
        let name = host_name(authority.trim_start_matches(['*', '.']));
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
            return Err(Error::new(ErrorKind::InvalidInput, format!("'{domain}' is no host name like s3.example.com")));
        }
        self.domains.push(name);
        Ok(self)
    }

    /// Serves HTTPS, with a chain of certificates and its private key from PEM files. New connections follow later
    /// changes of the files. Fails with `InvalidInput` if a file has other content or the two do not match.
    pub fn with_tls(self, certificates: &Path, key: &Path) -> Result<Self> {
        let tls_files = Some([certificates.to_owned(), key.to_owned()]);
        Ok(GatewaySettings { tls: Some(load_tls(certificates, key)?), tls_files, ..self })
    }
}

fn load_tls(certificates: &Path, key: &Path) -> Result<TlsAcceptor> {
    let read = |path: &Path| std::fs::read(path).map(text_file::decode_text).io(|| format!("read {}", path.display()));
    let lacks = |path: &Path, what: &str| {
        Error::new(ErrorKind::InvalidInput, format!("{} has no {what} in the PEM format", path.display()))
    };
    let chain = CertificateDer::pem_slice_iter(&read(certificates)?).collect::<Result<Vec<_>, _>>();
    let chain = chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| lacks(certificates, "certificate"))?;
    let private = PrivateKeyDer::from_pem_slice(&read(key)?).map_err(|_| lacks(key, "private key"))?;
    let builder = ServerConfig::builder_with_provider(default_provider().into()).with_safe_default_protocol_versions();
    let config = builder.and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, private));
    let what = || format!("use the certificate {} with the key {}", certificates.display(), key.display());
    let config = config.map_err(|error| Error::caused(ErrorKind::InvalidInput, what(), error))?;
    Ok(Arc::new(config).into())
}

impl fmt::Debug for GatewaySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewaySettings").field("keys", &self.keys).field("tls", &self.tls.is_some()).finish()
    }
}

/// Serves the subdirectories of the client's root as buckets until `stop` ends. Requests then get 20 seconds to finish.
///
/// The client [caches metadata](torchfs_core::namespace::Namespace::cache_metadata) meanwhile, and should
/// [leave](torchfs_core::namespace::Namespace::leave) afterwards.
pub fn serve<'a>(
    client: Client,
    listener: TcpListener,
    settings: GatewaySettings,
    stop: impl Future<Output = ()> + Send + 'a,
) -> BoxFuture<'a, ()> {
    serve_until(client, listener, settings, Box::pin(stop))
}

/// What all connections share.
struct GatewayServer {
    gateway: Gateway,
    tls: watch::Receiver<Option<TlsAcceptor>>,
    buffer_bytes: usize,
    /// A connection that it wakes ends at once if it is idle, and otherwise after its answer. The oldest comes first.
    closing: Notify,
}

trait ClientStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> ClientStream for S {}

fn serve_until(
    client: Client,
    listener: TcpListener,
    settings: GatewaySettings,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let GatewaySettings { keys, tls, tls_files, domains, memory_deadline, connections_max } = settings;
        let keys_file = keys.file.clone().map(|file| [file]);
        let ((new_keys, keys), (new_tls, tls)) = (watch::channel(keys), watch::channel(tls));
        let follow_keys = follow_files("access keys", keys_file, |[file]| Ok(AccessKeys::reload(file)), new_keys);
        let follow_tls = follow_files("certificate", tls_files, |[chain, key]| load_tls(chain, key).map(Some), new_tls);
        let buffer_bytes = if client.memory().for_gateway().is_tight() { BUFFER_BYTES_TIGHT } else { BUFFER_BYTES };
        client.namespace().cache_metadata().await;
        let scheme = if tls.borrow().is_some() { "https" } else { "http" };
        let gateway = Gateway::new(client, keys, HostNames::new(scheme, domains), memory_deadline);
        let server = Arc::new(GatewayServer { gateway, tls, buffer_bytes, closing: Notify::new() });
        let mut connections = JoinSet::new();
        tokio::select! {
            never = server.accept(&listener, &mut connections, connections_max) => match never {},
            never = server.gateway.expire_uploads_forever() => match never {},
            never = follow_keys => match never {},
            never = follow_tls => match never {},
            () = stop => drop(listener),
        }
        let finish = async {
            while !matches!(timeout(PAUSE, connections.join_next()).await, Ok(None)) {
                server.closing.notify_waiters();
            }
        };
        if timeout(STOP_DEADLINE, finish).await.is_err() {
            tracing::warn!("{} requests were aborted", connections.len());
        }
        connections.shutdown().await;
    })
}

impl GatewayServer {
    async fn accept(self: &Arc<Self>, listener: &TcpListener, connections: &mut JoinSet<()>, max: usize) -> ! {
        loop {
            metrics::S3_CONNECTIONS.set(connections.len() as f64);
            let accepted = tokio::select! {
                Some(_) = connections.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, _)) => {
                    // Silent connections must not keep others out.
                    while connections.len() >= max {
                        self.closing.notify_one();
                        drop(timeout(PAUSE, connections.join_next()).await);
                    }
                    // A request that no connection has taken must not end the new one.
                    self.closing.notified().now_or_never();
                    connections.spawn(self.clone().serve_connection(stream).boxed());
                }
                Err(error) => {
                    tracing::debug!("cannot accept a connection: {error}");
                    sleep(PAUSE).await;
                }
            }
        }
    }

    /// A failure concerns only this client, which notices it.
    async fn serve_connection(self: Arc<Self>, stream: TcpStream) {
        let options = socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(SEND_DEADLINE));
        if let Err(error) = options.and_then(|()| stream.set_nodelay(true)) {
            tracing::debug!("cannot set the options of a connection: {error}");
        }
        let mut closing = pin!(self.closing.notified());
        let tls = self.tls.borrow().clone();
        let stream: Box<dyn ClientStream> = match tls {
            None => Box::new(stream),
            Some(tls) => tokio::select! {
                () = &mut closing => return,
                accepted = timeout(HANDSHAKE_DEADLINE, tls.accept(stream)) => match accepted {
                    Ok(Ok(stream)) => Box::new(stream),
                    Ok(Err(error)) => return tracing::debug!("a TLS handshake has failed: {error}"),
                    Err(_) => return,
                },
            },
        };
        let service = service_fn(|request| self.gateway.answer(request).map(Ok::<_, !>));
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_DEADLINE).max_buf_size(self.buffer_bytes);
        builder.max_headers(HEADERS_MAX);
        let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
        let ended = tokio::select! {
            ended = &mut connection => ended,
            () = closing => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };
        if let Err(error) = ended {
            tracing::debug!("a connection has ended: {error}");
        }
    }
}
