//! [`MetaNode`]: one running metadata node, with its data directory and its port.

use crate::config::MetaConfig;
use crate::damage_monitor::DamageMonitor;
use crate::disk_reserve::DiskReserve;
use crate::identity::{self, DirectoryLock, Incarnations};
use crate::kv::{ClosedSignal, DamagePolicy, FjallEngine, KvEngine, KvStore};
use crate::leader_tasks::LeaderTasks;
use crate::machine_report::MachineReport;
use crate::node_security::NodeSecurity;
use crate::raft::{Consensus, JoinOptions, LogId, LogStore, NodeReports, OwnDirectory, RaftPeers, StateStore};
use crate::service::MetadataServer;
use crate::settings::MetaSettings;
use crate::space_reclaimer::SpaceReclaimer;
use crate::store_size::store_options;
use crate::{damaged_log, gauges};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use torchfs_protocol::blocking::{blocking, spawn_blocking};
use torchfs_protocol::disk_monitor::DiskMonitor;
use torchfs_protocol::placement::{LeastLoaded, PlacementPolicy};
use torchfs_protocol::rpc::{ExpectedCluster, Listener, MetaService, Security, Server};
use torchfs_protocol::security::JoinSecrets;
use torchfs_protocol::{ClusterId, Error, ErrorKind, IoContext, MetaId, Result};
use tracing::{error, warn};

/// Deadline of each step of a shutdown. After it, the next step begins.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);

/// How long a small write to the disk may take before the node ends. It is long because all nodes may share an
/// overloaded disk.
const PROBE_DEADLINE: Duration = Duration::from_secs(60);

/// A running metadata node. Dropping it has the effect of a crash; [`MetaNode::shutdown`] stops it cleanly.
#[derive(Debug)]
pub struct MetaNode {
    addr: SocketAddr,
    server: Arc<MetadataServer>,
    stop: CancellationToken,
    end: watch::Receiver<Option<Result<()>>>,
    tasks: JoinSet<()>,
    closing: Vec<ClosedSignal>,
    // Declared last, so that the directory is unlocked only after all work in it has ended.
    directory_lock: DirectoryLock,
}

/// The opened stores of a data directory.
struct OpenedDirectory {
    log: LogStore,
    state: Arc<StateStore>,
    closing: Vec<ClosedSignal>,
    damage: DamageMonitor,
    files: [Arc<dyn KvStore>; 2],
    directory_lock: DirectoryLock,
    incarnations: Arc<Incarnations>,
    security: Arc<NodeSecurity>,
    /// The last entry that is readable in damaged stores that were quarantined.
    damaged_log_end: Option<LogId>,
}

impl MetaNode {
    /// Starts a node that serves on `listener`. Returns when it serves, even if there is no leader yet.
    /// Fails if the data directory is in use, belongs to another node or cannot be read. The error names the directory.
    /// It also fails with `NotFound` if neither the configuration nor the directory names the metadata nodes.
    pub async fn start(config: MetaConfig, listener: impl Listener) -> Result<MetaNode> {
        MetaNode::start_with(config, MetaSettings::default(), listener).await
    }

    /// As [`MetaNode::start`], with other settings.
    pub async fn start_with(config: MetaConfig, settings: MetaSettings, listener: impl Listener) -> Result<MetaNode> {
        MetaNode::start_on(Arc::new(FjallEngine), config, settings, listener).await
    }

    /// As [`MetaNode::start_with`], with another policy than [`LeastLoaded`] for the nodes of new and restored shards.
    ///
    /// The policy of the current leader decides, so give all metadata nodes the same one. It is not stored. Rebalancing
    /// does not ask it.
    pub async fn start_with_placement(
        config: MetaConfig,
        settings: MetaSettings,
        placement: Arc<dyn PlacementPolicy>,
        listener: impl Listener,
    ) -> Result<MetaNode> {
        MetaNode::launch(Arc::new(FjallEngine), config, settings, placement, JoinSecrets::default(), Box::new(listener))
            .await
    }

    /// As [`MetaNode::start_with`]. The node also admits machines that know one of these secrets.
    pub async fn start_with_secrets(
        config: MetaConfig,
        settings: MetaSettings,
        secrets: JoinSecrets,
        listener: impl Listener,
    ) -> Result<MetaNode> {
        MetaNode::launch(Arc::new(FjallEngine), config, settings, Arc::new(LeastLoaded), secrets, Box::new(listener))
            .await
    }

    /// As [`MetaNode::start_with`], with the log and the state in another key-value store.
    pub async fn start_on(
        engine: Arc<dyn KvEngine>,
        config: MetaConfig,
        settings: MetaSettings,
        listener: impl Listener,
    ) -> Result<MetaNode> {
        MetaNode::launch(engine, config, settings, Arc::new(LeastLoaded), JoinSecrets::default(), Box::new(listener))
            .await
    }

    fn launch(
        engine: Arc<dyn KvEngine>,
        config: MetaConfig,
        settings: MetaSettings,
        placement: Arc<dyn PlacementPolicy>,
        secrets: JoinSecrets,
        listener: Box<dyn Listener>,
    ) -> BoxFuture<'static, Result<MetaNode>> {
        Box::pin(async move {
            config.profile.checked()?;
            MetaSettings::checked_format_level(settings.format_level)?;
            let addr = listener.local_addr().io(|| "look up the port of a metadata node")?;
            let stores = open(engine, &config).await?;
            let OpenedDirectory { log, state, closing, damage, files, directory_lock, .. } = stores;
            let (incarnations, security, damaged_log_end) =
                (stores.incarnations, stores.security, stores.damaged_log_end);
            let endpoint = security.endpoint();
            let peers =
                RaftPeers::new(config.id, config.peers.clone(), state.clone(), incarnations.clone(), endpoint.clone());
            let (alarm, peers) = (peers.alarm(), Arc::new(peers));
            let (expected_cluster, log_end) = (ExpectedCluster::default(), log.end());
            let own = OwnDirectory {
                incarnations: incarnations.clone(),
                log_end,
                damaged_log_end,
                expected_cluster: expected_cluster.clone(),
            };
            let reports = NodeReports::new(DiskReserve::new(&config.data), own, settings.format_level);
            reports.note_machine(config.id, MachineReport::of_this_process(addr.ip()));
            let started =
                Consensus::start(config.id, peers, log, state.clone(), incarnations, reports, settings.compaction)
                    .await;
            let consensus = match started {
                Ok(consensus) => consensus,
                Err(error) => return Err(damage.explain(error).await),
            };
            let server =
                MetadataServer::new(consensus.clone(), state.clone(), settings, security.clone(), secrets, placement);
            let server = Arc::new(server);

            let stop = CancellationToken::new();
            let (end_sender, end) = watch::channel(None);
            let mut tasks = JoinSet::new();
            let rpc_server = Server::new(endpoint)
                .expected(expected_cluster)
                .plain_peers(security.plain_peers().clone())
                .meta(server.clone())
                .raft(consensus.service());
            tasks.spawn(rpc_server.run(listener, stop.clone()).boxed());
            let disk = Arc::new(DiskMonitor::new(&config.data, PROBE_DEADLINE));
            let (reporting, advising, monitoring) = (consensus.clone(), consensus.clone(), disk.clone());
            let trimming = consensus.clone();
            let leader_tasks = LeaderTasks::new(server.clone(), config.profile);
            let reclaimer = SpaceReclaimer::new(consensus.clone(), files);
            tasks.spawn(until(&stop, async move { security.run().await }));
            tasks.spawn(until(&stop, async move { leader_tasks.run().await }));
            tasks.spawn(until(&stop, server.clone().work_on_snapshots()));
            tasks.spawn(until(&stop, server.clone().keep_counting()));
            tasks.spawn(until(&stop, server.clone().keep_planning()));
            tasks.spawn(until(&stop, async move { reporting.collect_reports().await }));
            tasks.spawn(until(&stop, async move { trimming.trim_log(settings.compaction.keep).await }));
            tasks.spawn(until(&stop, async move { reclaimer.run().await }));
            tasks.spawn(until(&stop, async move { advising.log_advice().await }));
            tasks.spawn(until(&stop, gauges::update(consensus.clone(), state.clone())));
            tasks.spawn(until(&stop, gauges::update_health(server.clone())));
            tasks.spawn(until(&stop, async move { monitoring.run().await }));
            let supervisor = NodeSupervisor {
                consensus,
                disk,
                founders: config.peers,
                join: JoinOptions { is_damage_accepted: config.accept_damage, founding_delay: settings.founding_delay },
                alarm,
                damage,
                directory: config.data,
                stop: stop.clone(),
                end: end_sender,
            };
            tasks.spawn(supervisor.run().boxed());
            Ok(MetaNode { addr, server, stop, end, tasks, closing, directory_lock })
        })
    }

    /// The address that the node listens on.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The node's id.
    pub fn id(&self) -> MetaId {
        self.server.consensus.id()
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<MetaId> {
        self.server.consensus.leader()
    }

    /// What the node waits for; `None` if it votes, has a leader and has caught up. Each call asks the leader.
    pub async fn waiting_for(&self) -> Option<String> {
        self.server.consensus.waiting_for().await
    }

    /// The request handler, for calls without a network.
    pub fn service(&self) -> Arc<dyn MetaService> {
        self.server.clone()
    }

    /// The node's Raft interface, for membership changes.
    pub fn consensus(&self) -> &Consensus {
        &self.server.consensus
    }

    /// The node's replica of the state.
    pub fn state(&self) -> &Arc<StateStore> {
        &self.server.state
    }

    /// The settings of all connections of this node. They change when certificates are renewed or revoked.
    pub fn security(&self) -> watch::Receiver<Arc<Security>> {
        self.server.security.watch()
    }

    /// The cluster that this node belongs to; `None` until the node knows it.
    pub fn cluster(&self) -> watch::Receiver<Option<ClusterId>> {
        self.server.state.cluster()
    }

    /// Waits until the node has ended. Returns `Ok` after a shutdown, otherwise the reason.
    /// The error says why the node ended, such as a full or failed disk, or a directory of another cluster.
    pub async fn wait(&self) -> Result<()> {
        let mut end = self.end.clone();
        end.wait_for(Option::is_some).await.ok().and_then(|end| end.clone()).unwrap_or(Ok(()))
    }

    /// Makes another node the leader if this one leads. Call it before [`MetaNode::shutdown`], unless the whole cluster
    /// stops.
    pub async fn hand_over(&self) {
        self.server.consensus.hand_over().await;
    }

    /// Stops serving, leaves Raft, writes everything to disk and unlocks the data directory.
    pub async fn shutdown(self) {
        self.shutdown_boxed().await;
    }

    fn shutdown_boxed(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            // The future owns the whole node, so that a cancelled one drops the fields in their order.
            let mut node = self;
            node.stop.cancel();
            let ended = async { while node.tasks.join_next().await.is_some() {} };
            if timeout(SHUTDOWN_DEADLINE, ended).await.is_err() {
                warn!("the tasks of a metadata node do not end; they are aborted");
                node.tasks.abort_all();
            }
            if timeout(SHUTDOWN_DEADLINE, node.server.consensus.shutdown()).await.is_err() {
                warn!("Raft does not stop");
            }
            let state = node.server.state.clone();
            let synced = spawn_blocking(move || state.sync());
            if let Ok(Ok(Err(error))) = timeout(SHUTDOWN_DEADLINE, synced).await {
                // Nothing is lost, because the log has all changes.
                warn!(%error, "cannot synchronise the state");
            }
            let MetaNode { server, tasks, closing, directory_lock, .. } = node;
            drop((server, tasks));
            let closed = async {
                while !closing.iter().all(ClosedSignal::is_closed) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            if timeout(SHUTDOWN_DEADLINE, closed).await.is_err() {
                warn!("the stores of a metadata node stay open");
            }
            drop(directory_lock);
        })
    }
}

/// Runs a task of the node until the node stops.
fn until(stop: &CancellationToken, task: impl Future + Send + 'static) -> BoxFuture<'static, ()> {
    stop.clone().run_until_cancelled_owned(task.map(drop).boxed()).map(drop).boxed()
}

async fn open(engine: Arc<dyn KvEngine>, config: &MetaConfig) -> Result<OpenedDirectory> {
    let config = config.clone();
    blocking(move || open_directory(&*engine, &config, config.accept_damage)).await
}

/// Opens the stores. Damaged stores are quarantined. With `uses_damaged`, their readable part is used instead.
fn open_directory(engine: &dyn KvEngine, config: &MetaConfig, uses_damaged: bool) -> Result<OpenedDirectory> {
    let directory = &config.data;
    let peers: BTreeSet<MetaId> = config.peers.keys().copied().collect();
    let (directory_lock, incarnations) = identity::claim(directory, config.id, &peers)?;
    let is_damage_known = incarnations.damage().is_some();
    let uses_damaged = uses_damaged && is_damage_known;
    if uses_damaged {
        incarnations.restore_damaged()?;
    } else {
        incarnations.quarantine_damage()?;
    }
    // A node that does not vote gets missing data from its peers anyway.
    let damage = if incarnations.is_admitted() { DamagePolicy::Refuse } else { DamagePolicy::Truncate };
    let mut closing = Vec::new();
    let knows_members = |(log, ..): &OpenedStores| !config.peers.is_empty() || log.end().get().is_some();
    let opened = open_stores(engine, directory, damage, &mut closing)
        .and_then(|stores| if knows_members(&stores) { Ok(stores) } else { Err(identity::no_members(directory)) })
        .and_then(|stores| if uses_damaged { Ok(stores) } else { stores.1.renew_space().map(|()| stores) });
    let error = match opened {
        Ok((log, state, files)) => {
            let damaged = incarnations.damaged_stores();
            let damaged_log_end =
                damaged.and_then(|stores| damaged_log::readable_end(&stores, files[0].options().memtable_bytes));
            let incarnations = Arc::new(incarnations);
            let security = Arc::new(NodeSecurity::open(config, state.clone())?);
            let damage = DamageMonitor::new(&files, incarnations.clone(), directory.clone());
            return Ok(OpenedDirectory {
                log,
                state,
                closing,
                damage,
                files,
                directory_lock,
                incarnations,
                security,
                damaged_log_end,
            });
        }
        Err(error) => error,
    };
    if uses_damaged {
        error!("cannot use the damaged data directory of metadata node {}: {error}", config.id);
        damaged_log::close(&closing);
        drop((directory_lock, incarnations));
        return open_directory(engine, config, false);
    }
    if error.kind() != ErrorKind::Corrupt {
        damaged_log::close(&closing);
        return Err(error);
    }
    incarnations.renew_damaged(error.to_string())?;
    if is_damage_known {
        return Err(error.context("data that was copied from the peers is damaged again; check the disk"));
    }
    error!(
        "the data directory of metadata node {} is damaged: {error}. The node does not vote until it has copied \
         everything from its peers. Until then its damaged files are kept in {}",
        config.id,
        directory.join("damaged").display()
    );
    damaged_log::close(&closing);
    drop((directory_lock, incarnations));
    open_directory(engine, config, config.accept_damage)
}

/// The log, the state, and the files of both.
type OpenedStores = (LogStore, Arc<StateStore>, [Arc<dyn KvStore>; 2]);

fn open_stores(
    engine: &dyn KvEngine,
    directory: &Path,
    damage: DamagePolicy,
    closing: &mut Vec<ClosedSignal>,
) -> Result<OpenedStores> {
    if damage == DamagePolicy::Refuse && !engine.exists(&directory.join("log"))? {
        // A node votes only after its stores were created.
        let message = format!(
            "the Raft log in {} is missing: if it is on a separate disk, mount that disk",
            directory.join("log").display()
        );
        return Err(Error::new(ErrorKind::Corrupt, message));
    }
    let [log_options, state_options] = store_options(directory, damage)?;
    let log = engine.open(&directory.join("log"), &log_options)?;
    closing.push(log.closing());
    let state = engine.open(&directory.join("state"), &state_options)?;
    closing.push(state.closing());
    let state_store = Arc::new(StateStore::open(state.clone(), &directory.join("snapshots"))?);
    let log_store = LogStore::open(&*log, state.clone())?;
    log_store.check_reaches(&state_store)?;
    Ok((log_store, state_store, [log, state]))
}

/// Lets the node join the cluster, and stops it when it cannot continue.
struct NodeSupervisor {
    consensus: Consensus,
    disk: Arc<DiskMonitor>,
    founders: BTreeMap<MetaId, String>,
    join: JoinOptions,
    alarm: watch::Receiver<Option<Error>>,
    damage: DamageMonitor,
    directory: PathBuf,
    stop: CancellationToken,
    end: watch::Sender<Option<Result<()>>>,
}

impl NodeSupervisor {
    async fn run(mut self) {
        let end = tokio::select! {
            // Damage also stops Raft, but the error of Raft says less about it.
            biased;
            () = self.stop.cancelled() => Ok(()),
            () = self.damage.found() => Err(Error::new(ErrorKind::Corrupt, "a read found damage")),
            error = self.consensus.join(&self.founders, self.join) => {
                let directory = self.directory.display();
                Err(error.context(format!("join the metadata cluster with data directory {directory}")))
            }
            error = self.consensus.stopped() => {
                Err(error.context(format!("metadata node with data directory {}", self.directory.display())))
            }
            error = self.disk.failed() => {
                Err(error.context(format!("the disk of metadata node {} does not work", self.consensus.id())))
            }
            error = Self::wait_for_alarm(&mut self.alarm) => Err(error.context(format!(
                "data directory {} belongs to another cluster than the nodes in --peers; start it with its own peers, \
                 or give it an empty directory",
                self.directory.display()
            ))),
        };
        // A node that cannot continue must not appear alive.
        self.stop.cancel();
        let end = match end {
            Ok(()) => Ok(()),
            Err(error) => Err(self.damage.explain(error).await),
        };
        self.end.send_replace(Some(end));
    }

    async fn wait_for_alarm(alarm: &mut watch::Receiver<Option<Error>>) -> Error {
        match alarm.wait_for(Option::is_some).await.map(|error| error.clone()) {
            Ok(Some(error)) => error,
            // Without peers there is no alarm.
            _ => std::future::pending().await,
        }
    }
}
