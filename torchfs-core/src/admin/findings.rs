//! [`HealthFindings`]: the raw results of the queries behind `torchfs status`, and the figures that follow from them.
//!
//! `health.rs` collects them, and `assessment.rs` derives the verdict.

use super::loss::LossCheck;
use super::peers::{ListedClient, PeerVersions, peer_text};
use super::repair_status::{self, StorageNode};
use crate::ids::{MetaId, NodeId};
use crate::layout::Profile;
use torchfs_protocol::group::CacheGroupInfo;
use torchfs_protocol::meta::maintenance::{ClusterOverview, EarlyExpiry, PeerLoad};
use torchfs_protocol::meta::tolerance::ToleranceReport;
use torchfs_protocol::meta::{
    DelegationHolder, Health, MachineHealth, MetaHealth, OriginTotals, RepairStatus, RestoredBackup, RetainedTotals,
    Status, StorageMachine, Timestamp,
};
use torchfs_protocol::rpc::PeerList;
use torchfs_protocol::security::SecurityState;

/// The state of a cluster as its nodes report it.
#[derive(Clone, Debug)]
pub struct HealthFindings {
    /// Nodes, files and bytes.
    pub status: Status,
    /// How many failures are tolerated.
    pub health: Health,
    /// The progress of repair.
    pub repair: RepairStatus,
    /// What can be restored.
    pub retained: RetainedTotals,
    /// What exists only at the origins of lazy imports. `None` with the credentials of a node.
    pub origins: Option<OriginTotals>,
    /// The clients that hold a delegation for write-back. `None` with the credentials of a node.
    pub holders: Option<Vec<DelegationHolder>>,
    /// The stripes that lack hashes. `None` while the leader counts them after an upgrade.
    pub unhashed_stripes: Option<u64>,
    /// The erasure code of the root directory.
    pub(super) profile: Profile,
    /// Reasons reported by storage nodes that are down but still run.
    pub(super) reasons_down: Vec<(NodeId, String)>,
    /// Storage nodes with the number of their shards that are damaged or missing.
    pub(super) bad_shards: Vec<(NodeId, u64)>,
    pub(super) security: SecurityState,
    /// The backup from which the metadata was restored, if that is not confirmed yet.
    pub(super) restored: Option<RestoredBackup>,
    /// Which stripes with too many bad shards are lost. `None` if there are none, or if none was read in time.
    pub(super) loss: Option<LossCheck>,
    pub(super) peers: PeerVersions,
    pub(super) cache_groups: Vec<CacheGroupInfo>,
    pub(super) machines: MachineHealth,
    #[doc(hidden)]
    pub overview: ClusterOverview,
    #[doc(hidden)]
    pub tolerance: Option<ToleranceReport>,
    pub(super) early_expiry: Option<EarlyExpiry>,
    pub(super) loads: Vec<PeerLoad>,
}

impl HealthFindings {
    /// The storage nodes.
    pub fn storage_nodes(&self) -> Vec<StorageNode> {
        self.status.stores.iter().map(|store| StorageNode::new(store, &self.repair, &self.peers)).collect()
    }

    /// How many machines may fail, whichever they are, with all files and the metadata still available. `None` while the
    /// leader counts the stripes of a large cluster.
    pub fn machine_failures_tolerated(&self) -> Option<u32> {
        let machines = &self.machines;
        let most = machines.metadata_failures_tolerated.min(machines.new_file_failures_tolerated);
        let most = most.min(self.health.storage.failures_tolerated);
        match machines.stripes {
            Some(stripes) => Some(stripes.failures_tolerated.map_or(most, |stored| stored.min(most))),
            None => (most == 0).then_some(0),
        }
    }

    /// The same for racks. Also `None` if all storage nodes are in one.
    pub fn rack_failures_tolerated(&self) -> Option<u32> {
        self.overview.rack_failures_tolerated
    }

    /// Whole stripes with too many shards on one machine or rack. The cluster spreads them by itself.
    pub fn crowded_stripes(&self) -> Option<u64> {
        Some(self.machines.stripes?.crowded_stripes)
    }

    /// The age of the latest backup of the metadata.
    pub fn backup_age(&self) -> Option<std::time::Duration> {
        Some(std::time::Duration::from_secs(self.overview.backup?.age_seconds))
    }

    /// When the first certificate of the leader and of its connected peers expires, and whose it is.
    pub fn first_expiry(&self) -> Option<(Timestamp, String)> {
        let leader = self.overview.certificate_expires.map(|time| (time, "the metadata leader".to_owned()));
        self.loads.iter().filter_map(|peer| Some((peer.usage?.certificate?.1, peer_text(peer)))).chain(leader).min()
    }

    /// The clients that are connected to the leader.
    pub fn clients(&self) -> Option<&PeerList> {
        self.peers.clients()
    }

    /// The [clients](HealthFindings::clients) in the same order, with their tokens and users. A client with a scope gets
    /// only those of its own token.
    pub fn listed_clients(&self) -> Vec<ListedClient> {
        self.peers.listed_clients()
    }

    /// The release of a metadata node, if it answered.
    pub fn meta_version(&self, id: MetaId) -> Option<&str> {
        self.peers.meta_version(id)
    }

    /// The disk and clock of a metadata node, if it answered.
    pub fn meta_health(&self, id: MetaId) -> Option<&MetaHealth> {
        self.health.metas.iter().find(|found| found.id == id)
    }

    /// The disk usage of a metadata node, if it answered.
    pub fn disk_used_percent(&self, id: MetaId) -> Option<u64> {
        let meta = self.meta_health(id)?;
        let used = meta.disk_capacity_bytes.saturating_sub(meta.disk_available_bytes);
        (used.saturating_mul(100)).checked_div(meta.disk_capacity_bytes)
    }

    /// Seconds until all shards are restored at the present rate; `None` if nothing is being restored.
    pub fn repair_seconds_left(&self) -> Option<u64> {
        repair_status::seconds_left(&self.repair)
    }

    /// Stripes whose content cannot be restored, because too many of their shards are bad at the same place.
    pub fn lost_stripes(&self) -> u64 {
        let bad = self.health.storage.lost_stripes;
        match &self.loss {
            Some(loss) if loss.lost.is_empty() => 0,
            // Those that were not checked may be lost, too.
            Some(loss) => bad.min(loss.lost.len() as u64 + bad.saturating_sub(loss.checked)),
            None => bad,
        }
    }

    /// Stripes that cannot be read until more storage nodes are up.
    pub fn unavailable_stripes(&self) -> u64 {
        let of_damaged = self.loss.as_ref().map_or(0, |loss| loss.unavailable);
        self.health.storage.unavailable_stripes + of_damaged
    }

    /// Stripes with too many damaged shards that can be read block by block.
    pub fn damaged_stripes(&self) -> u64 {
        let unreadable = self.lost_stripes() + self.loss.as_ref().map_or(0, |loss| loss.unavailable);
        self.health.storage.lost_stripes.saturating_sub(unreadable)
    }
}

#[doc(hidden)]
impl HealthFindings {
    /// The findings of a cluster that has nothing else to report.
    pub fn new(health: Health, machines: MachineHealth) -> Self {
        HealthFindings {
            status: health.status.clone(),
            profile: health.profile,
            health,
            repair: RepairStatus::default(),
            retained: RetainedTotals::default(),
            origins: None,
            holders: None,
            unhashed_stripes: None,
            reasons_down: Vec::new(),
            bad_shards: Vec::new(),
            security: SecurityState::new(false, []),
            restored: None,
            loss: None,
            peers: PeerVersions::default(),
            cache_groups: Vec::new(),
            machines,
            overview: ClusterOverview::default(),
            tolerance: None,
            early_expiry: None,
            loads: Vec::new(),
        }
    }

    /// The clients that move data or send requests, the busiest first, each with the name of its token.
    pub fn busy_clients(&self) -> Vec<(&PeerLoad, Option<String>)> {
        // An idle mount sends a request or two in a second. A request counts as much as a block.
        let load = |peer: &PeerLoad| {
            let usage = peer.usage.unwrap_or_default();
            let requests = peer.requests_per_second.saturating_sub(2).saturating_mul(64 << 10);
            usage.read_bytes_per_second.saturating_add(usage.written_bytes_per_second).saturating_add(requests)
        };
        let mut busy: Vec<&PeerLoad> =
            self.loads.iter().filter(|peer| peer.program.is_some() && load(peer) > 0).collect();
        busy.sort_by_key(|peer| std::cmp::Reverse(load(peer)));
        busy.into_iter().map(|peer| (peer, self.peers.token_name(peer.token))).collect()
    }

    /// The machines of the storage nodes.
    pub fn machines(&self) -> &[StorageMachine] {
        &self.machines.machines
    }

    /// The cache groups that have nodes. A client with a scope gets only those of its own token.
    pub fn cache_groups(&self) -> &[CacheGroupInfo] {
        &self.cache_groups
    }
}
