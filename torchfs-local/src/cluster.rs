//! [`LocalCluster`]: the running nodes.
//!
//! Nodes are numbered from 1, like their directories: `meta-1`, `store-1`.

use crate::layout::{BoundLayout, ClusterLayout, listen};
use futures::future::{BoxFuture, join_all, try_join_all};
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, timeout};
use torchfs_core::placement::PlacementPolicy;
use torchfs_core::{Client, ClientBuilder, Context, Error, ErrorKind, MetaId, Result};
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::meta::NodeState;
use torchfs_protocol::security::{CertificateAuthority, Encryption, Keyring, KnownCluster};
use torchfs_store::{BACKGROUND_BYTES_PER_SECOND, Capacity, StoreConfig, StoreNode};

/// How long a node may take to start. This includes an election, and the registration of storage nodes.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// How long a restarted node waits for the stopped one to release its port and the lock on its directory.
const RELEASE_DEADLINE: Duration = Duration::from_secs(10);

/// How long a node may take to shut down before it is dropped.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);

/// Interval between checks for failed nodes. Callers wait for hours, so it need not be short.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Who may connect.
#[derive(Clone, Debug)]
pub(crate) struct ClusterAccess {
    /// The certificate authority of a new cluster.
    pub(crate) authority: Option<Arc<CertificateAuthority>>,
    /// Whether the cluster uses no certificates.
    pub(crate) is_insecure: bool,
    /// Which connections are encrypted.
    pub(crate) encryption: Encryption,
}

/// A cluster in this process. Dropping it stops all nodes at once.
#[derive(Debug)]
pub struct LocalCluster {
    metas: Mutex<Vec<Option<MetaNode>>>,
    stores: Mutex<Vec<Option<StoreNode>>>,
    layout: ClusterLayout,
    data: PathBuf,
    store_capacity: Capacity,
    meta_settings: MetaSettings,
    placement: Arc<dyn PlacementPolicy>,
    access: ClusterAccess,
    keyring: Keyring,
    /// Removed after the nodes have stopped.
    _temporary: Option<TempDir>,
}

impl LocalCluster {
    /// Returns whether a data directory holds a cluster.
    pub fn is_in(data: &std::path::Path) -> bool {
        ClusterLayout::is_in(data)
    }

    pub(crate) fn start(
        bound: BoundLayout,
        data: PathBuf,
        store_capacity: Capacity,
        meta_settings: MetaSettings,
        placement: Arc<dyn PlacementPolicy>,
        access: ClusterAccess,
        temporary: Option<TempDir>,
    ) -> BoxFuture<'static, Result<LocalCluster>> {
        Box::pin(async move {
            let keyring = Keyring::at(data.join("credentials"));
            let cluster = LocalCluster {
                metas: Mutex::new(bound.layout.metas.iter().map(|_| None).collect()),
                stores: Mutex::new(bound.layout.stores.iter().map(|_| None).collect()),
                layout: bound.layout,
                data,
                store_capacity,
                meta_settings,
                placement,
                access,
                keyring,
                _temporary: temporary,
            };
            // All at once: a metadata node may be ready only when it reaches the others.
            let metas = (1..).zip(bound.metas).map(|(number, listener)| cluster.run_meta(number, listener));
            try_join_all(metas).await?;
            // Storage nodes wait for that when they register.
            if bound.stores.is_empty() {
                cluster.wait_until_founded().await?;
            }
            cluster.save_credentials()?;
            // One after the other: each node registers and gets the next node number, which then matches its directory.
            for (number, listener) in (1..).zip(bound.stores) {
                cluster.run_store(number, listener).await?;
            }
            Ok(cluster)
        })
    }

    /// A new cluster gets its root directory from its first leader.
    async fn wait_until_founded(&self) -> Result<()> {
        let first = self.metas.lock().iter().flatten().next().map(MetaNode::cluster);
        let Some(mut cluster) = first else { return Ok(()) };
        let ended = |_| Error::new(ErrorKind::Unavailable, "it has ended");
        in_time(cluster.wait_for(Option::is_some).map_ok(drop).map_err(ended)).await.context(|| "start meta-1")
    }

    /// Saves administrator's credentials, unless the cluster has no certificates yet.
    fn save_credentials(&self) -> Result<()> {
        // Each start renews them.
        if let Some(authority) = self.authority()? {
            self.keyring.save(&KnownCluster::administered(&authority, self.meta_addrs())?)?;
        }
        Ok(())
    }

    pub(crate) fn authority(&self) -> Result<Option<CertificateAuthority>> {
        torchfs_meta::authority::load(&self.data.join("meta-1"))
    }

    /// The credentials of an administrator, for [`ClientBuilder::keyring`].
    pub fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// A builder for clients with access to this cluster.
    #[must_use]
    pub fn client_builder(&self) -> ClientBuilder {
        Client::builder().metadata_addrs(self.meta_addrs()).keyring(self.keyring.clone()).unlisted()
    }

    /// The data directory.
    pub fn data_dir(&self) -> &std::path::Path {
        &self.data
    }

    /// Addresses of the metadata nodes, stopped ones included.
    pub fn meta_addrs(&self) -> Vec<String> {
        self.layout.metas.iter().map(SocketAddr::to_string).collect()
    }

    /// Addresses of the storage nodes, stopped ones included.
    pub fn store_addrs(&self) -> Vec<String> {
        self.layout.stores.iter().map(SocketAddr::to_string).collect()
    }

    /// A new client without a cache.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub async fn client(&self) -> Result<Client> {
        self.client_builder().connect().await
    }

    /// Returns the number of the leading metadata node.
    ///
    /// # Errors
    /// `Unavailable` if there is no leader.
    pub async fn leader(&self) -> Result<usize> {
        Ok(self.client().await?.status().await?.leader.0 as usize)
    }

    /// The numbers of the stopped metadata nodes.
    pub fn stopped_metas(&self) -> Vec<usize> {
        stopped(&self.metas.lock())
    }

    /// The numbers of the stopped storage nodes.
    pub fn stopped_stores(&self) -> Vec<usize> {
        stopped(&self.stores.lock())
    }

    /// Stops a metadata node at once, as if its process were killed. Stopping a stopped node does nothing.
    ///
    /// # Errors
    /// `NotFound` if there is no such node.
    pub fn stop_meta(&self, number: usize) -> Result<()> {
        drop(slot(&mut self.metas.lock(), "meta", number)?.take());
        Ok(())
    }

    /// Restarts a stopped metadata node with its data, at its old address.
    ///
    /// # Errors
    /// `NotFound` if there is no such node, `Exists` if it runs, or the error of its start.
    pub async fn start_meta(&self, number: usize) -> Result<()> {
        must_be_stopped(slot(&mut self.metas.lock(), "meta", number)?.is_some(), "meta", number)?;
        restart(format!("meta-{number}"), self.layout.metas[number - 1], |listener| self.run_meta(number, listener))
            .await
    }

    /// Stops a storage node at once, as if its process were killed. Stopping a stopped node does nothing.
    ///
    /// # Errors
    /// `NotFound` if there is no such node.
    pub fn stop_store(&self, number: usize) -> Result<()> {
        drop(slot(&mut self.stores.lock(), "store", number)?.take());
        Ok(())
    }

    /// Restarts a stopped storage node with its shards, at its old address. When this returns, the node is registered.
    ///
    /// # Errors
    /// `NotFound` if there is no such node, `Exists` if it runs, or the error of its start.
    pub async fn start_store(&self, number: usize) -> Result<()> {
        must_be_stopped(slot(&mut self.stores.lock(), "store", number)?.is_some(), "store", number)?;
        restart(format!("store-{number}"), self.layout.stores[number - 1], |listener| self.run_store(number, listener))
            .await
    }

    /// Makes a storage node delete the shards that no file needs from it. Returns their number.
    ///
    /// # Errors
    /// `NotFound` if there is no such node or it is stopped, or the error of the node.
    pub async fn collect_garbage(&self, number: usize) -> Result<usize> {
        let collection = {
            let mut stores = self.stores.lock();
            let node = slot(&mut stores, "store", number)?.as_ref();
            node.map(StoreNode::collect_garbage)
        };
        match collection {
            Some(collection) => collection.await,
            None => Err(Error::new(ErrorKind::NotFound, format!("store-{number} is stopped"))),
        }
    }

    /// Waits until the cluster map shows exactly `up` available storage nodes.
    ///
    /// # Errors
    /// `Timeout` with the actual number.
    pub async fn wait_for_stores(&self, up: usize, deadline: Duration) -> Result<()> {
        let client = self.client().await?;
        let deadline = Instant::now() + deadline;
        loop {
            let map = client.meta().map().await?;
            let seen = map.nodes.iter().filter(|node| node.state == NodeState::Up).count();
            if seen == up {
                return Ok(());
            }
            if Instant::now() > deadline {
                let message = format!("{seen} storage nodes are up, expected {up}");
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a running node fails. The error names the node and the reason.
    pub async fn wait_for_failure(&self) -> Error {
        loop {
            if let Some(error) = self.failure() {
                return error;
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    fn failure(&self) -> Option<Error> {
        let meta = first_failure("meta", &self.metas.lock(), |node| node.wait().now_or_never());
        meta.or_else(|| first_failure("store", &self.stores.lock(), |node| node.wait().now_or_never()))
    }

    /// Stops all nodes in order: storage nodes first. Nodes that do not stop in time are dropped.
    pub async fn shutdown(self) -> Result<()> {
        let stores = std::mem::take(&mut *self.stores.lock());
        join_all(stores.into_iter().flatten().map(|node| timeout(SHUTDOWN_DEADLINE, node.shutdown()))).await;
        let metas = std::mem::take(&mut *self.metas.lock());
        join_all(metas.into_iter().flatten().map(|node| timeout(SHUTDOWN_DEADLINE, node.shutdown()))).await;
        Ok(())
    }

    fn run_meta(&self, number: usize, listener: TcpListener) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let peers = (1..).map(MetaId).zip(self.meta_addrs()).collect();
            let data = self.data.join(format!("meta-{number}"));
            let config = MetaConfig {
                id: MetaId(number as u64),
                peers,
                data,
                profile: self.layout.profile,
                accept_damage: false,
                authority: self.access.authority.clone(),
                is_insecure: self.access.is_insecure,
                encryption: self.access.encryption,
            };
            let name = format!("start meta-{number}");
            let starting = MetaNode::start_with_placement(config, self.meta_settings, self.placement.clone(), listener);
            let node = in_time(starting).await.context(|| name)?;
            *slot(&mut self.metas.lock(), "meta", number)? = Some(node);
            Ok(())
        })
    }

    fn run_store(&self, number: usize, listener: TcpListener) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let config = StoreConfig {
                metas: self.meta_addrs(),
                data: self.data.join(format!("store-{number}")),
                capacity: self.store_capacity,
                // The label names the directory. The nodes share their address, so they count as one machine.
                domain: format!("host=store-{number}").parse()?,
                advertise: None,
                // All nodes share one directory, so the disk of a single node cannot be missing.
                replaces_node: true,
                token: None,
                keyring: self.keyring.clone(),
                encryption: self.access.encryption,
                background_bytes_per_second: BACKGROUND_BYTES_PER_SECOND,
            };
            let name = format!("start store-{number}");
            let node = in_time(StoreNode::start(config, listener)).await.context(|| name)?;
            *slot(&mut self.stores.lock(), "store", number)? = Some(node);
            Ok(())
        })
    }
}

async fn in_time<T>(start: impl Future<Output = Result<T>>) -> Result<T> {
    let late = || Error::new(ErrorKind::Timeout, format!("not ready after {} s", START_DEADLINE.as_secs()));
    timeout(START_DEADLINE, Box::pin(start)).await.unwrap_or_else(|_| Err(late()))
}

fn slot<'a, T>(nodes: &'a mut [Option<T>], kind: &str, number: usize) -> Result<&'a mut Option<T>> {
    let count = nodes.len();
    let missing = || Error::new(ErrorKind::NotFound, format!("no {kind}-{number}: they are numbered 1 to {count}"));
    number.checked_sub(1).and_then(|at| nodes.get_mut(at)).ok_or_else(missing)
}

/// Returns the error of the first node that has ended by itself.
fn first_failure<T>(kind: &str, nodes: &[Option<T>], ended: impl Fn(&T) -> Option<Result<()>>) -> Option<Error> {
    (1..).zip(nodes).find_map(|(number, node): (usize, _)| {
        let error = match ended(node.as_ref()?)? {
            Ok(()) => Error::new(ErrorKind::Unavailable, "it has ended"),
            Err(error) => error,
        };
        Some(error.context(format!("{kind}-{number}")))
    })
}

fn stopped<T>(nodes: &[Option<T>]) -> Vec<usize> {
    (1..).zip(nodes).filter_map(|(number, node)| node.is_none().then_some(number)).collect()
}

/// Starts a node at its old address, as soon as the stopped one has released the port and the directory.
async fn restart<F>(name: String, addr: SocketAddr, run: impl Fn(TcpListener) -> F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    let released = Instant::now() + RELEASE_DEADLINE;
    loop {
        match listen(&name, addr).and_then(&run).await {
            Err(_) if Instant::now() < released => sleep(POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
}

fn must_be_stopped(runs: bool, kind: &str, number: usize) -> Result<()> {
    if runs { Err(Error::new(ErrorKind::Exists, format!("{kind}-{number} is already running"))) } else { Ok(()) }
}
