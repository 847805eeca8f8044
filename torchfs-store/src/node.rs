//! A storage node: serves the disk engine over the network and registers with the metadata cluster.
//!
//! The node calls the leader, never the reverse: it registers and sends heartbeats, and the replies list shards to
//! delete.

use crate::background::{BackgroundWork, MoveLock};
use crate::background_rate::BackgroundRate;
use crate::certificate::NodeCertificate;
use crate::config::StoreConfig;
use crate::disk::{DiskStore, Registration, wrong_cluster};
use crate::engine::StorageEngine;
use crate::membership::{NodeRegistrar, retry_transient};
use crate::readiness::ReadinessCheck;
use crate::{heartbeat, inventory};
use futures::future::BoxFuture;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use torchfs_core::stripe::StripeIo;
use torchfs_core::{ClusterId, Error, ErrorKind, IoContext, NodeId, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{MetaSession, MetaStore};
use torchfs_protocol::rpc::{
    Endpoint, Introduction, Listener, MetaClient, PeerInfo, PeerKind, Server, StorePool, is_loopback, resolve,
};
use torchfs_protocol::security::{JoinSecret, SavedAddrs};
use torchfs_protocol::shard::ScrubControl;
use tracing::{info, warn};

/// The file in the data directory with the addresses of the metadata nodes.
const METADATA_NODES_FILE: &str = "metadata-nodes";

const COUNT_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// A running storage node. Dropping it stops it without waiting; [`StoreNode::shutdown`] waits.
#[derive(Debug)]
pub struct StoreNode {
    addr: String,
    store: Arc<dyn StorageEngine>,
    background: BackgroundWork,
    readiness: ReadinessCheck,
    tasks: TaskTracker,
    failure: watch::Receiver<Option<Error>>,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

impl StoreNode {
    /// Opens the data directory, joins the cluster and serves. Waits until the metadata cluster is up, because the
    /// nodes of a cluster start in any order. Drop the future to stop waiting.
    ///
    /// Fails with:
    /// - those of [`DiskStore::open`]
    /// - `Exists` if the node already runs elsewhere, or if the data directory is empty and the address is another
    ///   node's
    /// - `NotFound` if the node has lost all its shards
    /// - `WrongCluster` for a data directory of another cluster
    /// - `InvalidInput` if other machines cannot reach the node at its address
    /// - `Protocol` if the metadata addresses are not TorchFS of this version
    pub async fn start(config: StoreConfig, listener: impl Listener) -> Result<Self> {
        Self::connect_and_join(config, None, None, Box::new(listener)).await
    }

    /// Like [`StoreNode::start`]. A node without a certificate and without a token joins with the secret.
    pub async fn start_with_secret(
        config: StoreConfig,
        secret: Option<JoinSecret>,
        listener: impl Listener,
    ) -> Result<Self> {
        Self::connect_and_join(config, secret, None, Box::new(listener)).await
    }

    /// Like [`StoreNode::start`], with another disk. `config.data` has only the certificate and the addresses.
    pub async fn start_with_disk(
        store: Arc<dyn StorageEngine>,
        config: StoreConfig,
        listener: impl Listener,
    ) -> Result<Self> {
        Self::connect_and_join(config, None, Some(store), Box::new(listener)).await
    }

    fn connect_and_join(
        config: StoreConfig,
        secret: Option<JoinSecret>,
        store: Option<Arc<dyn StorageEngine>>,
        listener: Box<dyn Listener>,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let saved = SavedAddrs::in_file(config.data.join(METADATA_NODES_FILE), config.metas.clone());
            let read = saved.clone();
            let config = StoreConfig { metas: blocking(move || read.for_start()).await?, ..config };
            let addr = advertised(&config, &listener).await?;
            let store = match store {
                Some(store) => store,
                None => open(&config).await?,
            };
            let certificate = NodeCertificate::obtain(&config, secret.as_ref(), &*store).await?;
            let known = store.identity().registration.map(|registration| registration.cluster);
            let metas = &config.metas;
            let introduction = Introduction::new(PeerInfo::new(PeerKind::Store(store.identity().uuid)));
            let connect = |endpoint: Endpoint| {
                let endpoint = endpoint.following_security(certificate.security()).introducing(introduction.clone());
                retry_transient("connect to metadata", move || MetaClient::connect(metas.clone(), endpoint.clone()))
            };
            let meta = match connect(known.map_or_else(Endpoint::default, Endpoint::of_cluster)).await {
                // The certificate is of the data directory's cluster, so the other cluster remains unknown.
                Err(error) if error.kind() == ErrorKind::WrongCluster && certificate.uses_tls() => {
                    let directory = store.root().display();
                    return Err(error.context(format!("data directory {directory} is of another cluster")));
                }
                // `check_cluster` below returns an error that names both clusters.
                Err(error) if error.kind() == ErrorKind::WrongCluster => connect(Endpoint::default()).await?,
                Err(error) if error.kind() == ErrorKind::PermissionDenied => return Err(token_needed(&error)),
                connected => connected?,
            };
            check_cluster(&*store, meta.cluster())?;
            let meta = Arc::new(meta);
            let members = meta.follow_members(saved).await;
            let node = Self::join(meta.clone(), store, addr, config, certificate.renewed_at(meta), listener).await?;
            node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(members));
            Ok(node)
        })
    }

    /// Like [`StoreNode::start`], with an existing connection to metadata. `config.metas` is not used.
    pub async fn start_with(meta: Arc<dyn MetaStore>, config: StoreConfig, listener: impl Listener) -> Result<Self> {
        Self::start_on(open(&config).await?, meta, config, listener).await
    }

    /// Like [`StoreNode::start_with`], with another disk. `config.data` and `config.capacity` are not used.
    pub async fn start_on(
        store: Arc<dyn StorageEngine>,
        meta: Arc<dyn MetaStore>,
        config: StoreConfig,
        listener: impl Listener,
    ) -> Result<Self> {
        let addr = advertised(&config, &listener).await?;
        let session = MetaSession::new(meta.clone());
        let map = retry_transient("ask metadata for the cluster map", || session.map()).await?;
        check_cluster(&*store, map.cluster)?;
        let certificate = NodeCertificate::none(&*store);
        Self::join(meta, store, addr, config, certificate, Box::new(listener)).await
    }

    fn join(
        meta: Arc<dyn MetaStore>,
        store: Arc<dyn StorageEngine>,
        addr: String,
        config: StoreConfig,
        mut certificate: NodeCertificate,
        listener: Box<dyn Listener>,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let (meta, domain, number) = (MetaSession::new(meta), config.domain, watch::Sender::new(NodeId(0)));
            let rate = config.background_bytes_per_second;
            let membership = NodeRegistrar { meta, store, addr, domain, number };
            if !config.replaces_node {
                match membership.store.identity().registration {
                    Some(registration) => membership.refuse_lost_shards(registration.node).await?,
                    None => membership.refuse_empty_directory_of_known_node().await?,
                }
            }
            certificate.learn_rules(&membership.meta).await;
            let registration = membership.register_at_start().await?;
            info!(node = %registration.node, cluster = %registration.cluster, addr = membership.addr, "storage node is up");
            Ok(Self::serve(membership, registration, certificate, rate, listener))
        })
    }

    fn serve(
        membership: NodeRegistrar,
        registration: Registration,
        certificate: NodeCertificate,
        background_bytes_per_second: u64,
        listener: Box<dyn Listener>,
    ) -> Self {
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        let (fail, failure) = watch::channel(None);
        let (low_watermark, low_watermark_seen) = watch::channel(None);
        let (map, map_seen) = watch::channel(None);
        let (addr, store) = (membership.addr.clone(), membership.store.clone());

        let endpoint = certificate.endpoint(registration.cluster);
        let meta = membership.meta.clone();
        let background = BackgroundWork {
            store: store.clone(),
            meta: meta.clone(),
            stripes: StripeIo::new(meta.clone(), Arc::new(StorePool::new(meta.store().clone(), endpoint.clone()))),
            number: membership.number.subscribe(),
            low_watermark: low_watermark_seen,
            rate: Arc::new(BackgroundRate::new(store.clone(), background_bytes_per_second)),
            lock: MoveLock::default(),
            control: ScrubControl::default(),
        };
        let server = Server::new(endpoint).node(membership.number.subscribe()).store(store.clone());
        let server = server.scrub(background.control.clone());
        tasks.spawn(server.run(listener, stop.child_token()));

        let spawn = |task: BoxFuture<'static, ()>| drop(tasks.spawn(stop.clone().run_until_cancelled_owned(task)));
        spawn(Box::pin(background.clone().keep_collecting()));
        spawn(Box::pin(background.clone().keep_repairing()));
        spawn(Box::pin(background.clone().follow_orders()));
        spawn(Box::pin(background.clone().keep_claiming()));
        spawn(Box::pin(background.clone().keep_scrubbing()));
        spawn(Box::pin(check_shards(store.clone())));
        spawn(Box::pin(certificate.keep_current(meta.clone(), map_seen)));
        spawn(Box::pin(inventory::run(store.clone(), meta)));
        spawn(Box::pin(store.disk().clone().run()));
        let ended = stop.clone();
        spawn(Box::pin(async move {
            let error = heartbeat::run(membership, low_watermark, map).await;
            fail.send_replace(Some(error));
            // A node that cannot continue must not appear alive.
            ended.cancel();
        }));
        tasks.close();
        let readiness = ReadinessCheck::default();
        StoreNode { addr, store, background, readiness, tasks, failure, _stop_on_drop: stop.clone().drop_guard(), stop }
    }

    /// `host:port` at which other nodes and clients reach this node.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// The node's number in the cluster.
    pub fn id(&self) -> NodeId {
        // A running node is registered. The number 0 is never assigned.
        self.store.identity().registration.map_or(NodeId(0), |registration| registration.node)
    }

    /// What the node waits for; `None` if it is up, and a call since its start has found all files fully redundant. Each
    /// call asks the metadata leader.
    pub async fn waiting_for(&self) -> Option<String> {
        self.readiness.waiting_for(&self.background.meta, self.id()).await
    }

    /// The node's shards.
    pub fn store(&self) -> &Arc<dyn StorageEngine> {
        &self.store
    }

    /// Deletes shards that no file needs from this node, which otherwise happens once an hour. Returns their number.
    pub fn collect_garbage(&self) -> impl Future<Output = Result<usize>> + use<> {
        let background = self.background.clone();
        async move { background.collect().await }
    }

    /// Waits until the node stops or cannot continue.
    /// Fails if the metadata now belongs to another cluster, or if another process has registered as this node.
    pub async fn wait(&self) -> Result<()> {
        let mut failure = self.failure.clone();
        failure.wait_for(Option::is_some).await.ok().and_then(|error| error.clone()).map_or(Ok(()), Err)
    }

    /// Stops serving, waits for running requests and unlocks the data directory.
    pub async fn shutdown(self) {
        self.stop.cancel();
        self.tasks.wait().await;
        self.store.close().await;
    }
}

fn token_needed(error: &Error) -> Error {
    let message = format!(
        "the cluster admits this storage node only with a token: run 'torchfs token create store' on a machine of an \
         administrator, and pass its output to --join; or pass --store-secret FILE, if the metadata nodes have one \
         ({error})"
    );
    Error::new(ErrorKind::PermissionDenied, message)
}

async fn open(config: &StoreConfig) -> Result<Arc<dyn StorageEngine>> {
    let (path, capacity) = (config.data.clone(), config.capacity);
    blocking(move || Ok(Arc::new(DiskStore::open(&path, capacity)?) as Arc<dyn StorageEngine>)).await
}

/// Counts the shards, and then finds damage that only a check of every header reveals.
async fn check_shards(store: Arc<dyn StorageEngine>) {
    while let Err(error) = store.count_shards().await {
        warn!(%error, "cannot count the shards, so the used space is an estimate; retrying in a minute");
        tokio::time::sleep(COUNT_RETRY_PAUSE).await;
    }
    if let Err(error) = store.check_headers().await {
        warn!(%error, "cannot check the headers of all shards");
    }
}

fn check_cluster(store: &dyn StorageEngine, found: ClusterId) -> Result<()> {
    match store.identity().registration {
        Some(own) if own.cluster != found => Err(wrong_cluster(store.root(), own, found)),
        _ => Ok(()),
    }
}

/// The address at which others reach this node.
async fn advertised(config: &StoreConfig, listener: &impl Listener) -> Result<String> {
    let addr = find_address(config, listener).await?;
    match config.metas.iter().find(|meta| !is_loopback(meta)) {
        Some(meta) if is_loopback(&addr) => {
            let message = format!(
                "other machines cannot reach this node at {addr}, and the metadata node {meta} is not on loopback: use \
                 --listen with an address of this machine or 0.0.0.0:PORT, or set --advertise HOST:PORT"
            );
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
        _ => Ok(addr),
    }
}

async fn find_address(config: &StoreConfig, listener: &impl Listener) -> Result<String> {
    if let Some(advertise) = &config.advertise {
        let port = advertise.rsplit_once(':').and_then(|(host, port)| port.parse().ok().filter(|_| !host.is_empty()));
        return match port {
            Some(1u16..) => Ok(advertise.clone()),
            _ => {
                Err(Error::new(ErrorKind::InvalidInput, format!("'{advertise}' is not an address: expected HOST:PORT")))
            }
        };
    }
    let local = listener.local_addr().io(|| "address of the listening socket")?;
    if !local.ip().is_unspecified() {
        return Ok(local.to_string());
    }
    let mut reason = String::new();
    for meta in &config.metas {
        match local_ip_towards(meta, local).await {
            Ok(ip) => return Ok(SocketAddr::new(ip, local.port()).to_string()),
            Err(error) => reason = format!(" ({error})"),
        }
    }
    let message =
        format!("other machines cannot reach this node at {local}{reason}: set its address with --advertise HOST:PORT");
    Err(Error::new(ErrorKind::InvalidInput, message))
}

/// The address of this machine from which it reaches another one, of a family that `listener` accepts. Nothing is sent.
async fn local_ip_towards(addr: &str, listener: SocketAddr) -> Result<IpAddr> {
    let mut candidates = resolve(addr).await?;
    // `[::]` accepts both families. IPv4 comes first, so that a node keeps its address when a name gains an IPv6 one.
    candidates.retain(|candidate| candidate.is_ipv4() || listener.is_ipv6());
    candidates.sort_by_key(SocketAddr::is_ipv6);
    let mut found =
        Err(Error::new(ErrorKind::InvalidInput, format!("{addr} has no IPv4 address; [::] listens on IPv6")));
    for candidate in candidates {
        let any: IpAddr = if candidate.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let local = async {
            let socket = UdpSocket::bind((any, 0)).await?;
            socket.connect(candidate).await?;
            socket.local_addr().map(|local| local.ip())
        };
        found = local.await.io(|| format!("find the route to {addr}"));
        if found.is_ok() {
            break;
        }
    }
    found
}
