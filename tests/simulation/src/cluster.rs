//! [`Machines`]: the machines of a simulated cluster, and what runs on them.

use crate::committed::CommittedState;
use crate::invariants::one_version::VersionLog;
use crate::invariants::referenced_shards::DeletionCheck;
use crate::model::FileModel;
use crate::network::{Connections, SimulatedListener};
use parking_lot::Mutex;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::sleep;
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::{Client, ClientBuilder, ClusterId, IoContext, MetaId, Result, ShardId};
use torchfs_meta::raft::Compaction;
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::retry_timeout::RetryTimeout;
use torchfs_protocol::rpc::{Endpoint, MetaClient, StoreClient, StorePool};
use torchfs_protocol::security::{CertificateAuthority, Encryption, Keyring, KnownCluster};
use torchfs_protocol::shard::ScrubRequest;
use torchfs_simulation::disk::SimulatedDisk;
use torchfs_simulation::kv::SimulatedKvEngine;
use torchfs_simulation::trace::Trace;
use torchfs_store::{BACKGROUND_BYTES_PER_SECOND, Capacity, StoreConfig, StoreNode};
use tracing::info;

/// Number of machines with a metadata node, with a storage node, and with a client.
pub const METAS: usize = 3;
pub const STORES: usize = 7;
pub const CLIENTS: usize = 3;

/// Number of racks with storage nodes.
const RACKS: usize = 3;

/// The user who administers a cluster with certificates.
pub const ADMINISTRATOR: &str = "administrator";

const META_PORT: u16 = 7100;
const STORE_PORT: u16 = 7200;

/// Pause between attempts to reach a node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Time between two reports of open files.
const REPORT_INTERVAL: Duration = Duration::from_secs(4);

/// Number of empty disks that replace lost ones.
const SPARE_DISKS: usize = 3;

/// The storage node that a machine runs.
#[derive(Clone, Copy, Debug)]
pub struct StoreProcess {
    disk: usize,
    port: u16,
}

impl StoreProcess {
    /// A new node on the machine of a lost one.
    pub fn with_spare_disk(spare: usize, has_same_address: bool) -> Self {
        StoreProcess { disk: STORES + spare, port: STORE_PORT + u16::from(!has_same_address) }
    }
}

/// What outlives the processes on the machines, and what the simulation knows about them.
#[derive(Debug)]
pub struct Machines {
    /// Everything that has happened.
    pub trace: Arc<Trace>,
    /// All connections.
    pub connections: Arc<Connections>,
    /// The key-value stores of the metadata nodes.
    pub kvs: Vec<SimulatedKvEngine>,
    /// The disks of the storage nodes.
    pub disks: Vec<Arc<SimulatedDisk>>,
    /// What each storage machine runs.
    pub store_processes: Mutex<Vec<StoreProcess>>,
    /// Storage machines that stop, or start another node, before the next step.
    pub store_changes: Mutex<Vec<(usize, Option<StoreProcess>)>>,
    /// Makes the storage nodes collect garbage, which they otherwise do once an hour.
    pub collection: Notify,
    /// The newest metadata.
    pub committed: Arc<CommittedState>,
    /// The files of each client.
    pub models: Vec<Mutex<FileModel>>,
    /// The contents of files that all clients write.
    pub versions: VersionLog,
    /// Operations that failed, as faults can cause.
    pub failed_operations: AtomicU64,
    operations_left: AtomicU64,
    metas: Mutex<[Weak<MetaNode>; METAS]>,
    directory: PathBuf,
    /// Only for a cluster with certificates. It is made on a simulated machine, because it reads the clock.
    authority: Option<OnceLock<Arc<CertificateAuthority>>>,
}

impl Machines {
    /// Creates machines with empty disks. `directory` gets the small files of metadata nodes. With `has_bug`, queries
    /// miss the latest change.
    pub fn new(directory: PathBuf, stores: usize, operations: u64, has_bug: bool, has_tls: bool) -> Arc<Self> {
        let (trace, committed) = (Arc::<Trace>::default(), Arc::<CommittedState>::default());
        let check = Arc::new(DeletionCheck { committed: committed.clone(), trace: trace.clone() });
        let disk = || Arc::new(SimulatedDisk::new(&directory).observed_by(check.clone()));
        Arc::new(Machines {
            connections: Arc::new(Connections::new(trace.clone())),
            kvs: (0..METAS).map(|_| SimulatedKvEngine::with_stale_views(has_bug)).collect(),
            disks: (0..stores + SPARE_DISKS).map(|_| disk()).collect(),
            store_processes: Mutex::new((0..stores).map(|disk| StoreProcess { disk, port: STORE_PORT }).collect()),
            store_changes: Mutex::default(),
            collection: Notify::new(),
            trace,
            committed,
            models: (0..CLIENTS).map(|_| Mutex::default()).collect(),
            versions: VersionLog::default(),
            failed_operations: AtomicU64::new(0),
            operations_left: AtomicU64::new(operations),
            metas: Mutex::default(),
            directory,
            authority: has_tls.then(OnceLock::new),
        })
    }

    /// The credentials of a user.
    pub fn keyring(&self, user: &str) -> Keyring {
        Keyring::at(self.directory.join(user))
    }

    /// The authority, if the cluster has certificates. The first call gives the user [`ADMINISTRATOR`] credentials.
    fn authority(&self) -> Option<Arc<CertificateAuthority>> {
        let create = || {
            let authority = CertificateAuthority::create(ClusterId(1)).expect("a key");
            let known = KnownCluster::administered(&authority, meta_addrs()).expect("a certificate");
            self.keyring(ADMINISTRATOR).save(&known).expect("a directory for small files");
            Arc::new(authority)
        };
        Some(self.authority.as_ref()?.get_or_init(create).clone())
    }

    /// Takes one of the remaining operations. Returns false if none is left.
    pub fn begin_operation(&self) -> bool {
        self.operations_left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// The machine of the running metadata node that leads in the latest term.
    pub fn leader(&self) -> Option<usize> {
        let term = |number: usize| Some((self.metas.lock()[number].upgrade()?.consensus().leading()?, number));
        (0..METAS).filter_map(term).max().map(|(_, number)| number)
    }

    /// Records an event.
    pub fn log(&self, time: Duration, event: &str) {
        info!("{:.3} s: {event}", time.as_secs_f64());
        self.trace.add(event.as_bytes());
    }

    /// Records that an invariant does not hold.
    pub fn violation(&self, description: String) {
        self.trace.violation(&description);
    }

    /// The shards of a stripe that are good on their nodes, with the numbers of their disks.
    pub fn good_shards(&self, stripe: &Stripe) -> Vec<(ShardId, usize)> {
        let is_good = |index: &usize| {
            let node = stripe.nodes[*index]?;
            let disk = self.disks.iter().position(|disk| disk.node() == Some(node))?;
            let shard = stripe.shard(*index);
            let hash = self.disks[disk].hash(shard)?;
            (Some(hash) == stripe.hash(*index)).then_some((shard, disk))
        };
        stripe.shape.stored_shards().filter_map(|index| is_good(&index)).collect()
    }

    /// How many shards of a stripe restore the others.
    pub fn shards_needed(&self, stripe: &Stripe) -> usize {
        stripe.shape.stored_shards().count() - usize::from(stripe.shape.profile.parity)
    }

    /// The shards that files need and that are damaged or missing.
    pub fn bad_shards(&self) -> Vec<ShardId> {
        let bad = |stripe: Stripe| {
            let good: Vec<ShardId> = self.good_shards(&stripe).into_iter().map(|(shard, _)| shard).collect();
            let all: Vec<ShardId> = stripe.shape.stored_shards().map(|index| stripe.shard(index)).collect();
            all.into_iter().filter(move |shard| !good.contains(shard))
        };
        self.committed.stripes().into_iter().flat_map(bad).collect()
    }
}

fn ip(kind: u8, number: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, kind, number as u8 + 1).into()
}

/// The address of the machine with a metadata node.
pub fn meta_ip(node: usize) -> IpAddr {
    ip(1, node)
}

/// The address of the machine with a storage node.
pub fn store_ip(node: usize) -> IpAddr {
    ip(2, node)
}

/// The address of the machine with a client. The client `CLIENTS` checks the cluster at the end.
pub fn client_ip(client: usize) -> IpAddr {
    ip(3, client)
}

/// The addresses of all machines that faults may concern.
pub fn all_ips() -> Vec<IpAddr> {
    (0..METAS).map(meta_ip).chain((0..STORES).map(store_ip)).chain((0..CLIENTS).map(client_ip)).collect()
}

fn meta_addrs() -> Vec<String> {
    (0..METAS).map(|node| format!("{}:{META_PORT}", meta_ip(node))).collect()
}

/// Short intervals, so that everything happens within a simulation.
fn settings() -> MetaSettings {
    MetaSettings {
        compaction: Compaction { entries: 300, keep: 50 },
        repair_after: Duration::from_secs(15),
        garbage_grace: Duration::from_secs(10),
        open_files_expiry: Duration::from_secs(20),
        abandoned_after: Duration::from_secs(30),
        collect_interval: Duration::from_secs(2),
        ..MetaSettings::default()
    }
}

/// Runs a metadata node until it ends.
pub async fn run_meta(machines: Arc<Machines>, number: usize) -> Result<()> {
    let config = MetaConfig {
        id: MetaId(number as u64 + 1),
        peers: (1..).map(MetaId).zip(meta_addrs()).collect(),
        data: machines.directory.join(format!("meta-{number}")),
        profile: Profile::new(2, 2)?,
        accept_damage: false,
        authority: machines.authority(),
        is_insecure: machines.authority.is_none(),
        encryption: Encryption::Never,
    };
    let listener = SimulatedListener::bind(META_PORT, machines.connections.clone()).await.io(|| "listen")?;
    let engine = Arc::new(machines.kvs[number].clone());
    // What tokens leave uncommitted must be freed long before its age does that.
    let abandoned_after = if config.is_insecure { settings() } else { MetaSettings::default() }.abandoned_after;
    let settings = MetaSettings { abandoned_after, ..settings() };
    let node = Arc::new(MetaNode::start_on(engine, config, settings, listener).await?);
    machines.metas.lock()[number] = Arc::downgrade(&node);
    machines.committed.follow(number, node.state());
    node.wait().await
}

/// Runs a storage node until it ends.
pub async fn run_store(machines: Arc<Machines>, number: usize) -> Result<()> {
    let StoreProcess { disk, port } = machines.store_processes.lock()[number];
    let config = StoreConfig {
        metas: meta_addrs(),
        data: machines.directory.join(format!("store-{disk}")),
        capacity: Capacity::Bytes(0),
        domain: format!("rack=r{},host=h{number}", number % RACKS).parse()?,
        advertise: Some(format!("{}:{port}", store_ip(number))),
        replaces_node: disk != number,
        token: None,
        keyring: machines.keyring(ADMINISTRATOR),
        encryption: Encryption::Never,
        background_bytes_per_second: BACKGROUND_BYTES_PER_SECOND,
    };
    let listener = SimulatedListener::bind(port, machines.connections.clone()).await.io(|| "listen")?;
    let disk = machines.disks[disk].clone();
    let node = if machines.authority().is_some() {
        std::fs::create_dir_all(&config.data).io(|| "create a data directory")?;
        StoreNode::start_with_disk(disk, config, listener).await?
    } else {
        StoreNode::start_on(disk, Arc::new(connect_meta().await), config, listener).await?
    };
    loop {
        tokio::select! {
            biased;
            ended = node.wait() => return ended,
            () = machines.collection.notified() => {}
        }
        if let Err(error) = Box::pin(node.collect_garbage()).await {
            info!(%error, "storage machine {number} cannot collect garbage");
        }
    }
}

async fn connect_meta() -> MetaClient {
    loop {
        match MetaClient::connect(meta_addrs(), Endpoint::default()).await {
            Ok(meta) => return meta,
            Err(_) => sleep(RETRY_PAUSE).await,
        }
    }
}

/// Connects a client to the cluster.
pub async fn connect() -> Client {
    build_client(connect_meta().await, Client::builder()).await
}

/// Connects a client that waits for a cluster that does not answer, as a mount does.
pub async fn connect_with_retry_timeout(limit: Duration) -> Client {
    build_client(connect_meta().await.with_retry_timeout(RetryTimeout::new(limit)), Client::builder().patience(limit))
        .await
}

/// Connects a client with the credentials in a keyring. It waits for the cluster, as a mount does.
/// Fails if the credentials are revoked.
pub async fn connect_as(keyring: Keyring, retry_timeout: Duration) -> Result<Client> {
    // The events of a seed must not depend on the machine's limits.
    let builder = Client::builder()
        .memory(Default::default())
        .metadata_addrs(meta_addrs())
        .keyring(keyring)
        .encryption(Encryption::Never);
    builder.patience(retry_timeout).owner(0, 0).report_interval(REPORT_INTERVAL).connect().await
}

async fn build_client(meta: MetaClient, builder: ClientBuilder) -> Client {
    let meta = Arc::new(meta);
    let stores = Arc::new(StorePool::new(meta.clone(), meta.endpoint()));
    let builder = builder.owner(0, 0).report_interval(REPORT_INTERVAL);
    builder.build_with(meta, stores).await.expect("a client without a cache needs no disk")
}

/// Lets every storage node verify all its shards. Returns when all have finished.
pub async fn scrub_all(machines: &Machines) {
    for node in 0..STORES {
        let port = machines.store_processes.lock()[node].port;
        let client = StoreClient::new(format!("{}:{port}", store_ip(node)), Endpoint::default());
        let mut request = ScrubRequest::Start;
        while client.scrub(request).await.is_ok_and(|status| status.is_running) {
            request = ScrubRequest::Status;
            sleep(RETRY_PAUSE).await;
        }
    }
}
