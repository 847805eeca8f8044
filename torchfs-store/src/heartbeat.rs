//! The heartbeat: reports the state of the node to the leader and carries out the requests in the replies.
//!
//! A heartbeat never waits for the disk. The load is measured in the background, and the last known value is sent.
//! Deletions run in the background, one batch at a time; the leader repeats requests that were not carried out. While
//! the disk does not work, the node sends no heartbeats and counts as down.

use crate::engine::StorageEngine;
use crate::membership::NodeRegistrar;
use futures::StreamExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};
use torchfs_core::{Error, ErrorKind, MapVersion, Result, ShardId, StripeId};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::{Heartbeat, HeartbeatReply, NodeLoad};
use torchfs_protocol::metrics::{STORE_CAPACITY_BYTES, STORE_SHARDS, STORE_USED_BYTES};
use torchfs_protocol::settings::HEARTBEAT_INTERVAL;
use tracing::{error, info, warn};

/// Maximum number of damaged shards in one heartbeat, to keep it small.
const DAMAGED_PER_BEAT_MAX: usize = 256;

/// Maximum number of shards deleted per heartbeat, whatever the leader requests.
const DELETIONS_PER_BEAT_MAX: usize = 1024;

/// Concurrent deletions. Few, because writes share the disk.
const DELETIONS_AT_ONCE: usize = 4;

/// Interval at which all known damage is reported again, in case a leader died between its reply and recording the
/// damage.
const DAMAGE_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// How long a heartbeat waits for the file system's usage before it sends the last known value.
const LOAD_TIMEOUT: Duration = Duration::from_millis(50);

/// Sends heartbeats until the node cannot continue, and returns the reason. Updates `low_watermark` and `map` from the replies.
pub(crate) async fn run(
    membership: NodeRegistrar,
    low_watermark: watch::Sender<Option<StripeId>>,
    map: watch::Sender<Option<MapVersion>>,
) -> Error {
    let mut sender = HeartbeatSender {
        load: LoadProbe::new(membership.store.clone()),
        deletions: Deletions::new(membership.store.clone()),
        next_damage_report: Instant::now() + DAMAGE_REPORT_INTERVAL,
        is_failing: false,
        has_failed_disk: false,
        membership,
    };
    let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !sender.check_disk() {
            continue;
        }
        match sender.beat().await {
            Ok(reply) => {
                low_watermark.send_replace(Some(reply.low_watermark));
                map.send_if_modified(|known| known.replace(reply.map) != Some(reply.map));
            }
            // These two errors do not go away: the metadata belongs to another cluster, or another process has
            // registered as this node, and clients no longer come here. After any other error the node continues to
            // serve reads.
            Err(error) if matches!(error.kind(), ErrorKind::WrongCluster | ErrorKind::Exists) => return error,
            Err(error) => sender.log_failure(&error),
        }
    }
}

#[derive(Debug)]
struct HeartbeatSender {
    membership: NodeRegistrar,
    load: LoadProbe,
    deletions: Deletions,
    next_damage_report: Instant,
    is_failing: bool,
    has_failed_disk: bool,
}

impl HeartbeatSender {
    async fn beat(&mut self) -> Result<HeartbeatReply> {
        if Instant::now() >= self.next_damage_report {
            self.membership.store.report_damage_again();
            self.next_damage_report = Instant::now() + DAMAGE_REPORT_INTERVAL;
        }
        let beat = self.next_beat().await?;
        let (deleted, damaged) = (beat.deleted.clone(), beat.damaged.clone());
        match self.membership.meta.store().heartbeat(beat).await {
            Ok(reply) => {
                self.deletions.confirmed(&deleted);
                self.deletions.start(&reply.delete);
                self.membership.store.damage_reported(&damaged);
                self.log_success();
                Ok(reply)
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let registration = self.membership.register().await?;
                info!(node = %registration.node, "metadata had forgotten this node; it is registered again");
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns whether the disk works. Logs changes.
    fn check_disk(&mut self) -> bool {
        let store = &self.membership.store;
        let failure = store.disk().failure();
        match (&failure, self.has_failed_disk) {
            (Some(error), false) => error!(%error, "the disk does not work: this node counts as down until it does"),
            (None, true) if store.poisoned().is_some() => {
                warn!("the disk works again: restart this node, which accepts no writes until then");
            }
            (None, true) => info!("the disk works again"),
            _ => {}
        }
        self.has_failed_disk = failure.is_some();
        failure.is_none()
    }

    async fn next_beat(&mut self) -> Result<Heartbeat> {
        let store = &self.membership.store;
        let identity = store.identity();
        let Some(registration) = identity.registration else {
            return Err(Error::new(ErrorKind::NotFound, "this node is not registered"));
        };
        let load = self.load.current().await;
        STORE_CAPACITY_BYTES.of(registration.node).set(load.capacity_bytes as f64);
        STORE_USED_BYTES.of(registration.node).set(load.used_bytes as f64);
        STORE_SHARDS.of(registration.node).set(load.shards as f64);
        Ok(Heartbeat {
            node: registration.node,
            uuid: identity.uuid,
            addr: self.membership.addr.clone(),
            load,
            deleted: self.deletions.done(),
            damaged: store.damaged(DAMAGED_PER_BEAT_MAX),
        })
    }

    fn log_failure(&mut self, error: &Error) {
        if !self.is_failing {
            warn!(%error, "the leader does not accept heartbeats");
        }
        self.is_failing = true;
    }

    fn log_success(&mut self) {
        if self.is_failing {
            info!("the leader accepts heartbeats again");
        }
        self.is_failing = false;
    }
}

/// Measures space and load in the background.
#[derive(Debug)]
struct LoadProbe {
    store: Arc<dyn StorageEngine>,
    last: NodeLoad,
    pending: JoinSet<Result<NodeLoad>>,
}

impl LoadProbe {
    fn new(store: Arc<dyn StorageEngine>) -> Self {
        LoadProbe { store, last: NodeLoad::default(), pending: JoinSet::new() }
    }

    async fn current(&mut self) -> NodeLoad {
        if self.pending.is_empty() {
            let store = self.store.clone();
            self.pending.spawn(blocking(move || store.load()));
        }
        match tokio::time::timeout(LOAD_TIMEOUT, self.pending.join_next()).await {
            Ok(Some(Ok(Ok(load)))) => self.last = load,
            Ok(Some(Ok(Err(error)))) => warn!(%error, "cannot measure the space on the disk"),
            // The disk is slow to report its usage: send the last known space with the current load.
            _ => {}
        }
        NodeLoad { requests: self.store.requests(), write_us: self.store.write_us(), ..self.last }
    }
}

/// Deletions requested by the leader.
#[derive(Debug)]
struct Deletions {
    store: Arc<dyn StorageEngine>,
    running: JoinSet<Vec<ShardId>>,
    unconfirmed: Vec<ShardId>,
}

impl Deletions {
    fn new(store: Arc<dyn StorageEngine>) -> Self {
        Deletions { store, running: JoinSet::new(), unconfirmed: Vec::new() }
    }

    /// Starts a batch unless one is running or not yet confirmed.
    fn start(&mut self, shards: &[ShardId]) {
        if shards.is_empty() || !self.running.is_empty() || !self.unconfirmed.is_empty() {
            return;
        }
        let shards = shards.iter().copied().take(DELETIONS_PER_BEAT_MAX).collect();
        self.running.spawn(delete_all(self.store.clone(), shards));
    }

    /// Returns deleted shards that are not yet confirmed to the leader.
    fn done(&mut self) -> Vec<ShardId> {
        if let Some(Ok(deleted)) = self.running.try_join_next() {
            self.unconfirmed = deleted;
        }
        self.unconfirmed.clone()
    }

    fn confirmed(&mut self, shards: &[ShardId]) {
        if !shards.is_empty() {
            self.unconfirmed.clear();
        }
    }
}

/// Deletes the shards and returns those that no longer exist.
pub(crate) async fn delete_all(store: Arc<dyn StorageEngine>, shards: Vec<ShardId>) -> Vec<ShardId> {
    let deletions = futures::stream::iter(shards).map(|shard| {
        let store = &store;
        async move {
            match store.delete(vec![shard]).await {
                Ok(()) => Some(shard),
                Err(error) => {
                    warn!(%shard, %error, "cannot delete a shard; will retry");
                    None
                }
            }
        }
    });
    deletions.buffer_unordered(DELETIONS_AT_ONCE).filter_map(std::future::ready).collect().await
}
