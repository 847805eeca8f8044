//! [`LeaderTasks`]: periodic work of the leader:
//! - raise the format level, and found the cluster;
//! - count the stripes and directory entries that were stored at a lower level;
//! - mark silent storage nodes as down;
//! - keep stripe ids in reserve;
//! - collect garbage, and give up stripes that were never committed;
//! - drop earlier versions of files when the cluster is full;
//! - expire locks and delegations of silent clients;
//! - let new metadata nodes vote.

use crate::client_activity::ClientActivity;
use crate::kv::KvRead;
use crate::propose::check_migrated;
use crate::service::MetadataServer;
use crate::state;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{DROPPED_AGE, FeatureOp, InternalOp, NodeRecord, NodeState, Timestamp};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::settings::UNLINKED_REPORT_DEADLINE;
use torchfs_protocol::{ClientId, ClusterId, InodeId, Result};
use tracing::{debug, info, warn};

/// Time between two runs. It is short because founding a cluster waits for the next run.
const RUN_INTERVAL: Duration = Duration::from_millis(100);

/// The pause between warnings about a format level that cannot be raised.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two searches for the uncommitted stripes of revoked tokens and silent clients.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of orphaned inodes that one run examines.
const ORPHANS_READ_MAX: usize = 1024;

/// A new leader collects inodes at once that were dropped at most this long before it began to lead.
const DROPPED_RECENTLY: Duration = Duration::from_secs(10);

/// Maximum number of lock holders that one run checks.
const LOCK_HOLDERS_MAX: usize = 4096;

/// A storage node that registered is forgotten if it does not report within this time.
const UNUSED_NODE_EXPIRY: Duration = Duration::from_secs(600);

/// A longer gap between two runs means that the leader was delayed: by other work on the machine, by a queue of
/// changes, or because no quorum answered.
const RUN_GAP_MAX: Duration = RUN_INTERVAL.saturating_mul(3);

/// The periodic tasks of one node. They do nothing while another node leads.
#[derive(Debug)]
pub struct LeaderTasks {
    server: Arc<MetadataServer>,
    /// The erasure code of the root directory if this node founds the cluster.
    profile: Profile,
    term: Option<u64>,
    leading_since: Option<Instant>,
    /// When the last run confirmed that this node still leads.
    last_run: Instant,
    /// When this node last logged that it cannot raise the format level.
    last_warning: Option<Instant>,
    collected: Option<Instant>,
    /// When a search last found no expired allocations.
    allocations_expired: Instant,
    /// How long clients may be silent before the current collection forgets them.
    client_expiry: Option<Duration>,
    /// Orphaned inodes up to this key are in use. The next run continues after it.
    in_use_upto: Vec<u8>,
    /// Dropped inodes up to this key are collected or in use.
    dropped_upto: Vec<u8>,
    /// The next run checks the holders of locks after this one.
    locks_checked_upto: Option<ClientId>,
}

impl LeaderTasks {
    /// Creates the tasks of the node that `server` belongs to.
    pub fn new(server: Arc<MetadataServer>, profile: Profile) -> Self {
        LeaderTasks {
            server,
            profile,
            term: None,
            last_run: Instant::now(),
            leading_since: None,
            last_warning: None,
            collected: None,
            allocations_expired: Instant::now(),
            client_expiry: None,
            in_use_upto: Vec::new(),
            dropped_upto: Vec::new(),
            locks_checked_upto: None,
        }
    }

    /// Runs the tasks until dropped.
    pub async fn run(mut self) {
        let mut ticks = tokio::time::interval(RUN_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(fault) = self.run_once().await {
                // Another leader or a later run repeats the task.
                debug!(?fault, "a task of the metadata leader is postponed");
            }
        }
    }

    async fn run_once(&mut self) -> Result<(), MetaFault> {
        self.server.backup.expire();
        let Some(term) = self.server.consensus.leading() else {
            self.term = None;
            return Ok(());
        };
        if self.term != Some(term) {
            info!(term, "this node leads the metadata cluster");
            // Silence of storage nodes counts from here on.
            self.server.node_tracker.lock().for_term(term);
            self.server.leases.leads(term);
            self.term = Some(term);
            self.leading_since = Some(Instant::now());
            self.collected = self.leading_since;
            self.in_use_upto.clear();
            // This node may have missed the reports for inodes that were dropped long ago.
            let recently = self.server.proposer.cluster_time().minus(DROPPED_AGE + DROPPED_RECENTLY);
            self.dropped_upto = state::orphans_key(recently);
            *self.server.client_activity.lock() = ClientActivity::default();
            *self.server.recalls.lock() = Default::default();
            self.last_run = Instant::now();
        }
        // Every run must read the cluster clock, because it counts from reading to reading.
        let now = self.server.proposer.cluster_time();
        // This fails while clients are not served, also without a quorum. The leader cannot tell then which are silent.
        self.server.raise_format_level().await.inspect_err(|_| self.warn_unless_migrated())?;
        self.discount_own_delay(term);
        self.server.client_activity.lock().listen(Instant::now(), RUN_GAP_MAX);
        if self.server.state.cluster().borrow().is_none() {
            self.found_cluster().await?;
        }
        self.server.skip_numbers().await?;
        self.server.set_up_access().await?;
        self.count_stripes().await?;
        self.count_entries().await?;
        // The process may also have stood still during the tasks above.
        self.discount_own_delay(term);
        self.mark_silent_nodes_down(term).await?;
        self.promote_member().await?;
        self.reserve_stripe_ids(term).await?;
        self.advance_low_watermark(term).await?;
        self.expire_allocations().await?;
        self.server.expire_delegations().await?;
        self.expire_locks().await?;
        self.server.reclaim_versions(term, self.knows_open_files()).await?;
        self.collect_dropped(now).await?;
        self.collect_garbage(now).await
    }

    /// Logs a warning periodically while a low format level keeps this leader from serving clients.
    fn warn_unless_migrated(&mut self) {
        if self.server.state.cluster().borrow().is_some()
            && let Err(error) = check_migrated(&self.server.state)
            && self.last_warning.max(self.leading_since).is_some_and(|last| last.elapsed() >= WARNING_INTERVAL)
        {
            warn!("{error}");
            self.last_warning = Some(Instant::now());
        }
    }

    /// Lets a metadata node vote that was added and has caught up.
    async fn promote_member(&self) -> Result<(), MetaFault> {
        let Ok(_turn) = self.server.changing_members.try_acquire() else { return Ok(()) };
        let promoted = self.server.consensus.promote_learner().await;
        if let Some(id) = promoted.map_err(|refused| self.server.proposer.fault(refused))? {
            info!("metadata node {id} has caught up and votes");
        }
        Ok(())
    }

    /// Counts a part of the stripes that are older than the format level that counts them.
    async fn count_stripes(&self) -> Result<(), MetaFault> {
        if state::are_stripes_counted(&*self.server.state.view()?)?
            && state::are_hashes_counted(&*self.server.state.view()?)?
        {
            return Ok(());
        }
        self.server.proposer.propose_internal(InternalOp::CountStripes).await.map(drop)
    }

    /// Adds a part of the directory entries that are older than the totals to them.
    async fn count_entries(&self) -> Result<(), MetaFault> {
        // The count adds a record for each file, and must not fill the reserve of the disks.
        if self.server.consensus.is_disk_short() || state::are_entries_counted(&*self.server.state.view()?)? {
            return Ok(());
        }
        self.server.proposer.propose_own(FeatureOp::CountEntries(state::COUNTED_ENTRIES_MAX).into()).await.map(drop)
    }

    /// After a delay, the leader may not have read what storage nodes sent in the meantime.
    fn discount_own_delay(&mut self, term: u64) {
        let now = Instant::now();
        let gap = now.duration_since(std::mem::replace(&mut self.last_run, now));
        if gap > RUN_GAP_MAX {
            debug!(?gap, "the metadata leader was delayed");
            self.server.node_tracker.lock().for_term(term).discount_delay(gap, now);
        }
    }

    async fn found_cluster(&self) -> Result<(), MetaFault> {
        let term = self.server.read_barrier().await?;
        if self.server.state.cluster().borrow().is_none() {
            // No cluster existed for an earlier leader either, so it granted no leases.
            self.server.leases.leads_first(term);
        }
        let cluster = self.server.security.authority().map_or_else(ClusterId::random, |authority| authority.cluster());
        let found = InternalOp::Found { cluster, profile: self.profile };
        self.server.proposer.propose_internal(found).await.map(drop)
    }

    /// Releases the locks of clients that were silent for too long.
    async fn expire_locks(&mut self) -> Result<(), MetaFault> {
        let holders =
            state::lock_holders_after(&*self.server.state.view()?, self.locks_checked_upto, LOCK_HOLDERS_MAX)?;
        self.locks_checked_upto = holders.get(LOCK_HOLDERS_MAX - 1).copied();
        let silent = self.server.client_activity.lock().silent(holders, self.server.settings.lock_expiry);
        for client in silent {
            info!(%client, "a client is silent and loses its locks");
            self.server.proposer.propose_internal(InternalOp::ExpireLocks(client)).await?;
        }
        Ok(())
    }

    async fn mark_silent_nodes_down(&self, term: u64) -> Result<(), MetaFault> {
        let nodes = state::nodes(&*self.server.state.view()?)?;
        let silent = self.server.node_tracker.lock().for_term(term).silent(
            &nodes,
            self.server.settings.node_down_after,
            Instant::now(),
        );
        for node in silent {
            info!(%node, "a storage node is silent and is marked as down");
            let down = InternalOp::SetNodeState { node, state: NodeState::Down };
            self.server.proposer.propose_internal(down).await?;
        }
        self.forget_unused(term, &nodes).await
    }

    /// Forgets nodes that registered but never reported. A node that starts later registers again.
    async fn forget_unused(&self, term: u64, nodes: &[NodeRecord]) -> Result<(), MetaFault> {
        let silent =
            self.server.node_tracker.lock().for_term(term).never_reported(nodes, UNUSED_NODE_EXPIRY, Instant::now());
        for node in silent {
            if state::holds_shards(&*self.server.state.view()?, node)? {
                continue;
            }
            info!(%node, "a storage node registered but never reported, and is forgotten");
            self.server.proposer.propose_internal(InternalOp::ForgetNode(node)).await?;
        }
        Ok(())
    }

    async fn reserve_stripe_ids(&self, term: u64) -> Result<(), MetaFault> {
        let low = self.server.node_tracker.lock().for_term(term).stripes.is_low();
        if low { self.server.reserve_stripes(term, crate::stripe_ids::RESERVE).await } else { Ok(()) }
    }

    /// Gives up old stripes that no file names and no live client may still commit.
    async fn advance_low_watermark(&self, term: u64) -> Result<(), MetaFault> {
        let view = self.server.state.view()?;
        let next = state::next_stripe(&*view)?;
        let age = self.server.settings.abandoned_after;
        let aged = self.server.node_tracker.lock().for_term(term).stripes.aged(next, age, Instant::now());
        let Some(aged) = aged.filter(|_| self.knows_open_files()) else { return Ok(()) };
        let stripe = self.server.open_files.lock().oldest_uncommitted().map_or(aged, |oldest| oldest.min(aged));
        if stripe > state::low_watermark(&*view)? {
            self.server.proposer.propose_internal(InternalOp::AdvanceLowWatermark { stripe }).await?;
        }
        Ok(())
    }

    /// Gives up the stripes of tokens with a scope that no client will commit, for the time of one run.
    async fn expire_allocations(&mut self) -> Result<(), MetaFault> {
        let began = Instant::now();
        if began.duration_since(self.allocations_expired) < EXPIRY_INTERVAL {
            return Ok(());
        }
        let ops = self.server.expired_allocations(self.knows_open_files()).await?;
        if ops.is_empty() {
            self.allocations_expired = began;
        }
        for op in ops {
            self.server.propose_allocation_op(op).await?;
            if began.elapsed() >= RUN_INTERVAL {
                break;
            }
        }
        Ok(())
    }

    /// Whether all live clients have reported their open files.
    fn knows_open_files(&self) -> bool {
        let now = Instant::now();
        let mut open_files = self.server.open_files.lock();
        open_files.forget(now);
        self.leading_since.is_some_and(|since| open_files.is_complete(since, now))
    }

    /// Removes dropped inodes for the time of one run. Those that are open are examined again once per collection.
    async fn collect_dropped(&mut self, now: Timestamp) -> Result<(), MetaFault> {
        let (before, began) = (now.minus(DROPPED_AGE + UNLINKED_REPORT_DEADLINE), Instant::now());
        while began.elapsed() < RUN_INTERVAL {
            let after = self.dropped_upto.clone();
            let dropped = move |view: &dyn KvRead| state::orphans(view, &after, before, state::COLLECT_INODES_MAX);
            let dropped = self.server.read(dropped).await?;
            let Some((last, _)) = dropped.last() else { break };
            let unused = self.unused(&dropped);
            if !unused.is_empty() {
                self.server.proposer.propose_internal(InternalOp::CollectInodes(unused.clone())).await?;
            }
            // Inodes with many extents take several steps.
            if state::are_collected(&*self.server.state.view()?, &unused)? {
                self.dropped_upto.clone_from(last);
            }
        }
        Ok(())
    }

    /// The first of these inodes that no client has open, as many as one operation collects.
    fn unused(&self, orphans: &[(Vec<u8>, InodeId)]) -> Vec<InodeId> {
        let open_files = self.server.open_files.lock();
        let unused = orphans.iter().map(|(_, ino)| *ino).filter(|ino| !open_files.may_be_open(*ino));
        unused.take(state::COLLECT_INODES_MAX).collect()
    }

    /// Collects garbage once per interval. Each run does a bounded amount of work until nothing is left.
    async fn collect_garbage(&mut self, now: Timestamp) -> Result<(), MetaFault> {
        let settings = self.server.settings;
        if self.collected.is_some_and(|at| at.elapsed() < settings.collect_interval) {
            return Ok(());
        }
        let before = now.minus(settings.garbage_grace);
        let client_expiry = match self.client_expiry {
            Some(expiry) => expiry,
            None => *self.client_expiry.insert(self.choose_client_expiry().await?),
        };
        let are_clients_done = self.forget_clients(now.minus(client_expiry)).await?;
        let has_forwards = state::has_expired_forwards(&*self.server.state.view()?, now)?;
        if has_forwards {
            self.server.proposer.propose_own(FeatureOp::Maintenance(MaintenanceOp::ExpireForwards).into()).await?;
        }
        if self.collect_orphans(before).await? && are_clients_done && !has_forwards {
            if self.knows_open_files() {
                self.dropped_upto.clear();
            }
            self.collected = Some(Instant::now());
            self.client_expiry = None;
        }
        Ok(())
    }

    /// Chooses how long silent clients are remembered. If the stored answers take too much space, only clients that may
    /// still retry are kept.
    async fn choose_client_expiry(&self) -> Result<Duration, MetaFault> {
        let settings = self.server.settings;
        let is_short = move |view: &dyn KvRead| state::do_answers_exceed(view, settings.kept_answers_bytes_max);
        let is_short = self.server.read(is_short).await?;
        Ok(if is_short { settings.client_expiry_min.min(settings.client_expiry) } else { settings.client_expiry })
    }

    /// Forgets a batch of clients that were last heard of before a time. Returns whether none is left.
    async fn forget_clients(&self, clients_before: Timestamp) -> Result<bool, MetaFault> {
        if state::has_silent_clients(&*self.server.state.view()?, clients_before)? {
            let forget = InternalOp::Collect { before: Timestamp::default(), clients_before };
            self.server.proposer.propose_internal(forget).await?;
        }
        Ok(!state::has_silent_clients(&*self.server.state.view()?, clients_before)?)
    }

    /// Removes a batch of inodes that lost their last name before a time and that no client has open. Returns whether
    /// none is left.
    async fn collect_orphans(&mut self, before: Timestamp) -> Result<bool, MetaFault> {
        if !self.knows_open_files() {
            return Ok(true);
        }
        // Dropped inodes come first. Clients may still be about to report them.
        let after = self.in_use_upto.clone().max(state::orphans_key(before.minus(DROPPED_AGE / 2)));
        let orphans = self.server.read(move |view| state::orphans(view, &after, before, ORPHANS_READ_MAX)).await?;
        let unused = self.unused(&orphans);
        if !unused.is_empty() {
            self.server.proposer.propose_internal(InternalOp::CollectInodes(unused)).await?;
            return Ok(false);
        }
        let is_last = orphans.len() < ORPHANS_READ_MAX;
        self.in_use_upto = orphans.into_iter().next_back().filter(|_| !is_last).map(|(key, _)| key).unwrap_or_default();
        Ok(is_last)
    }
}
