//! The options of a [`LocalCluster`].

use crate::LocalCluster;
use crate::cluster::ClusterAccess;
use crate::layout::{ClusterLayout, ClusterOptions};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;
use tempfile::TempDir;
use torchfs_core::layout::Profile;
use torchfs_core::placement::{LeastLoaded, PlacementPolicy};
use torchfs_core::{ClusterId, IoContext, Result};
use torchfs_meta::MetaSettings;
use torchfs_protocol::private_dir;
use torchfs_protocol::security::{CertificateAuthority, Encryption};
use torchfs_store::Capacity;

/// Options of a [`LocalCluster`]. If the data directory already holds a cluster, unset options are taken from it.
#[derive(Clone, Debug, Default)]
pub struct Builder {
    options: ClusterOptions,
    data: Option<PathBuf>,
    capacity: Option<u64>,
    meta_settings: MetaSettings,
    placement: Option<Arc<dyn PlacementPolicy>>,
    is_insecure: bool,
    encryption: Encryption,
}

// A placement policy is pure, so a panic cannot leave it half changed.
impl UnwindSafe for Builder {}
impl RefUnwindSafe for Builder {}

impl LocalCluster {
    /// Returns the default options.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Builder {
    /// Number of metadata nodes. Default: 3.
    #[must_use]
    pub fn metas(mut self, count: usize) -> Self {
        self.options.metas = Some(count);
        self
    }

    /// Number of storage nodes. Default: 6. If the data directory holds fewer, nodes are added.
    #[must_use]
    pub fn stores(mut self, count: usize) -> Self {
        self.options.stores = Some(count);
        self
    }

    /// Erasure code of new files. Default: 4+2.
    #[must_use]
    pub fn profile(mut self, profile: Profile) -> Self {
        self.options.profile = Some(profile);
        self
    }

    /// Data directory, which later clusters can reuse. Default: a temporary directory that is removed with the cluster.
    #[must_use]
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.data = Some(path.into());
        self
    }

    /// First port; the other nodes use the following ports. `None`: any free ports, or those of an
    /// existing data directory.
    #[must_use]
    pub fn port(mut self, port: Option<u16>) -> Self {
        self.options.port = port;
        self
    }

    /// Address on which the first node listens; the others use the following ports. Other machines can use a cluster
    /// only with an address that they reach. Default: that of an existing data directory, or 127.0.0.1.
    #[must_use]
    pub fn listen(mut self, addr: SocketAddr) -> Self {
        (self.options.ip, self.options.port) = (Some(addr.ip()), Some(addr.port()));
        self
    }

    /// Maximum number of bytes per storage node. Default: an equal share of the free disk space.
    #[must_use]
    pub fn store_capacity(mut self, bytes: u64) -> Self {
        self.capacity = Some(bytes);
        self
    }

    /// Creates a new cluster without certificates: all processes on this machine can read and delete its files.
    #[must_use]
    pub fn insecure(mut self, is_insecure: bool) -> Self {
        self.is_insecure = is_insecure;
        self
    }

    /// Which connections to the nodes are encrypted. Default: none, because all are on this machine.
    #[must_use]
    pub fn encryption(mut self, encryption: Encryption) -> Self {
        self.encryption = encryption;
        self
    }

    /// Timeouts and sizes of the metadata nodes. Tests reduce them.
    #[must_use]
    pub fn meta_settings(mut self, settings: MetaSettings) -> Self {
        self.meta_settings = settings;
        self
    }

    /// Chooses the storage nodes of new and restored shards. Default: [`LeastLoaded`]. The data directory does not store
    /// the policy, and rebalancing does not ask it.
    ///
    /// ```no_run
    /// use torchfs_core::NodeId;
    /// use torchfs_core::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};
    /// use torchfs_local::LocalCluster;
    ///
    /// /// Uses node 1 only where the others do not suffice.
    /// #[derive(Debug)]
    /// struct SpareFirstNode;
    ///
    /// impl PlacementPolicy for SpareFirstNode {
    ///     fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
    ///         let mut order = LeastLoaded.place(nodes, placing);
    ///         order.sort_by_key(|&node| node == NodeId(1));
    ///         order
    ///     }
    /// }
    ///
    /// # async fn run() -> torchfs_core::Result<()> {
    /// let cluster = LocalCluster::builder().stores(7).placement(SpareFirstNode).start().await?;
    /// # cluster.shutdown().await
    /// # }
    /// ```
    #[must_use]
    pub fn placement(mut self, policy: impl PlacementPolicy + 'static) -> Self {
        self.placement = Some(Arc::new(policy));
        self
    }

    /// Starts all nodes. When this returns, a leader is elected and every storage node is registered.
    ///
    /// # Errors
    /// The error names the node that does not start. `Exists` if a port is in use; `InvalidInput` if the data directory
    /// holds a cluster that does not match the options.
    pub async fn start(self) -> Result<LocalCluster> {
        let (data, temporary) = match &self.data {
            Some(data) => (data.clone(), None),
            None => temporary()?,
        };
        let is_new = private_dir::make_private(&data)?;
        let is_new_cluster = !ClusterLayout::is_in(&data);
        let bound = ClusterLayout::make(&data, &self.options).await.inspect_err(|_| {
            if is_new {
                // Remove the directory that this call has created, if it is still empty.
                let _ = std::fs::remove_dir(&data);
            }
        })?;
        private_dir::restrict(&data)?;
        let stores = u32::try_from(bound.layout.stores.len()).unwrap_or(u32::MAX);
        // The nodes share one disk, so each gets an equal share.
        let shared = Capacity::Disk { nodes: NonZeroU32::new(stores).unwrap_or(NonZeroU32::MIN) };
        let capacity = self.capacity.map_or(shared, Capacity::Bytes);
        let authority = match is_new_cluster && !self.is_insecure {
            true => Some(Arc::new(CertificateAuthority::create(ClusterId::random())?)),
            // The nodes have it in their directories, if there is one.
            false => None,
        };
        let access = ClusterAccess { authority, is_insecure: self.is_insecure, encryption: self.encryption };
        let placement = self.placement.unwrap_or_else(|| Arc::new(LeastLoaded));
        LocalCluster::start(bound, data, capacity, self.meta_settings, placement, access, temporary).await
    }
}

fn temporary() -> Result<(PathBuf, Option<TempDir>)> {
    let temporary = tempfile::Builder::new().prefix("torchfs-").tempdir().io(|| "create a temporary directory")?;
    Ok((temporary.path().to_owned(), Some(temporary)))
}
