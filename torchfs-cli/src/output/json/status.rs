//! `status --json` and `node ls --json`.

use super::AffectedFileJson;
use serde::Serialize;
use torchfs_core::admin::{HealthFindings, HealthReport, StorageNode, Verdict};
use torchfs_core::meta::{self, Health, NodeState, RepairStatus};
use torchfs_core::rpc::{ConnectedClient, PeerKind};

/// `status --json`.
#[derive(Debug, Serialize)]
pub struct StatusJson {
    /// `healthy`, `at_risk` or `unreadable`.
    pub verdict: &'static str,
    /// One sentence per problem.
    pub reasons: Vec<String>,
    /// Future problems.
    pub warnings: Vec<String>,
    /// Null if the metadata nodes run an earlier release, like the next three fields.
    pub storage_failures_tolerated: Option<u32>,
    pub metadata_failures_tolerated: Option<u32>,
    pub unavailable_stripes: Option<u64>,
    /// Stripes whose content cannot be restored.
    pub lost_stripes: Option<u64>,
    /// Stripes with too many damaged shards, which are restored block by block.
    pub damaged_stripes: Option<u64>,
    pub leader: LeaderJson,
    pub metas: Vec<MetaNodeJson>,
    pub stores: Vec<StoreNodeJson>,
    pub files: u64,
    pub bytes: u64,
    pub stored_bytes: u64,
    pub stripes: u64,
    pub degraded_stripes: u64,
    pub deleted_bytes: u64,
    /// Earlier versions of files, which can be restored.
    pub retained_versions: Option<u64>,
    /// Their size without redundancy.
    pub retained_bytes: Option<u64>,
    pub bad_shards: u64,
    pub map_version: u64,
    /// Null if the metadata nodes run an earlier release.
    pub repair: Option<RepairJson>,
    /// The connected clients, those with unfinished writes first; at most 1,000. Null if the leader runs an earlier release,
    /// like the next two fields.
    pub clients: Option<Vec<ClientJson>>,
    pub client_count: Option<u64>,
    /// Files with written data that is not committed yet.
    pub unfinished_writes: Option<u64>,
    /// With `--files` only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub affected_files: Option<Vec<AffectedFileJson>>,
}

/// The progress of repair in `status --json`.
#[derive(Debug, Serialize)]
pub struct RepairJson {
    pub waiting_shards: u64,
    pub waiting_bytes: u64,
    /// Shards that no storage node can take.
    pub homeless_shards: u64,
    pub unreadable_stripes: u64,
    pub bytes_per_second: u64,
    /// Null while nothing is being restored.
    pub seconds_left: Option<u64>,
}

impl RepairJson {
    fn new(status: &RepairStatus, seconds_left: Option<u64>) -> Self {
        RepairJson {
            waiting_shards: status.waiting_shards,
            waiting_bytes: status.waiting_bytes,
            homeless_shards: status.homeless_shards,
            unreadable_stripes: status.unreadable_stripes,
            bytes_per_second: status.bytes_per_second,
            seconds_left,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct LeaderJson {
    pub id: u64,
    pub addr: String,
}

#[derive(Debug, Serialize)]
pub struct MetaNodeJson {
    pub id: u64,
    pub addr: String,
    pub state: String,
    /// The release of its program. Null if the node does not answer or runs an earlier release.
    pub version: Option<String>,
    /// Null if the node did not answer the leader recently, like the next three fields.
    pub disk_capacity_bytes: Option<u64>,
    pub disk_available_bytes: Option<u64>,
    pub clock_ahead_ms: Option<i64>,
    pub damage: Option<String>,
}

/// A storage node of `status --json` and `node ls --json`.
#[derive(Debug, Serialize)]
pub struct StoreNodeJson {
    pub id: u32,
    pub addr: String,
    pub state: NodeState,
    /// The release of its program. Null if the node is down or runs an earlier release.
    pub version: Option<String>,
    pub domain: String,
    pub capacity_bytes: u64,
    /// Null until the node has reported to the current leader, like the next field.
    pub used_bytes: Option<u64>,
    pub shards: Option<u64>,
    /// Shards that are still to be stored on other nodes; null unless the node is lost or being drained.
    pub shards_left: Option<u64>,
    /// For a silent node: when its shards are restored on other nodes.
    pub seconds_until_repair: Option<u64>,
}

impl From<StorageNode> for StoreNodeJson {
    fn from(node: StorageNode) -> Self {
        StoreNodeJson {
            id: node.record.id.0,
            addr: node.record.addr,
            state: node.record.state,
            version: node.version,
            domain: node.record.domain.to_string(),
            capacity_bytes: node.capacity_bytes,
            used_bytes: node.load.map(|load| load.used_bytes),
            shards: node.load.map(|load| load.shards),
            shards_left: node.shards_left,
            seconds_until_repair: node.seconds_until_repair,
        }
    }
}

impl StatusJson {
    pub fn new(report: &HealthReport, affected_files: Option<Vec<AffectedFileJson>>) -> Self {
        let findings @ HealthFindings { status, health, repair, retained, .. } = &report.findings;
        let health = health.as_ref();
        let leader = status.metas.iter().find(|meta| meta.id == status.leader);
        let meta = |meta: &meta::MetaStatus| {
            let health = findings.meta_health(meta.id);
            MetaNodeJson {
                id: meta.id.0,
                addr: meta.addr.clone(),
                state: meta.state.clone(),
                version: findings.meta_version(meta.id).map(str::to_owned),
                disk_capacity_bytes: health.map(|health| health.disk_capacity_bytes),
                disk_available_bytes: health.map(|health| health.disk_available_bytes),
                clock_ahead_ms: health.map(|health| health.clock_ahead_ms),
                damage: health.and_then(|health| health.damage.clone()),
            }
        };
        StatusJson {
            verdict: match report.verdict {
                Verdict::Healthy => "healthy",
                Verdict::AtRisk => "at_risk",
                _ => "unreadable",
            },
            reasons: report.reasons.clone(),
            warnings: report.warnings.clone(),
            storage_failures_tolerated: health.map(|health| health.storage.failures_tolerated),
            metadata_failures_tolerated: health.map(Health::meta_failures_tolerated),
            unavailable_stripes: health.map(|_| findings.unavailable_stripes()),
            lost_stripes: health.map(|_| findings.lost_stripes()),
            damaged_stripes: health.map(|_| findings.damaged_stripes()),
            leader: LeaderJson { id: status.leader.0, addr: leader.map(|meta| meta.addr.clone()).unwrap_or_default() },
            metas: status.metas.iter().map(meta).collect(),
            stores: findings.storage_nodes().into_iter().map(StoreNodeJson::from).collect(),
            files: status.files,
            bytes: status.bytes,
            stored_bytes: status.stored_bytes,
            stripes: status.stripes,
            degraded_stripes: status.degraded_stripes,
            deleted_bytes: status.deleted_bytes,
            retained_versions: retained.map(|retained| retained.versions),
            retained_bytes: retained.map(|retained| retained.bytes),
            bad_shards: status.bad_shards,
            map_version: status.map.0,
            repair: repair.as_ref().map(|repair| RepairJson::new(repair, findings.repair_seconds_left())),
            clients: findings.clients().map(|list| list.clients.iter().map(ClientJson::from).collect()),
            client_count: findings.clients().map(|list| list.client_count),
            unfinished_writes: findings.clients().map(|list| list.unfinished_writes),
            affected_files,
        }
    }
}

/// A mount or program that is connected to the leader.
#[derive(Debug, Serialize)]
pub struct ClientJson {
    pub host: String,
    pub addr: String,
    /// Null for other programs than mounts.
    pub mountpoint: Option<String>,
    /// Null for mounts.
    pub program: Option<String>,
    pub version: String,
    pub age_seconds: u64,
    pub unfinished_writes: u64,
}

impl From<&ConnectedClient> for ClientJson {
    fn from(client: &ConnectedClient) -> Self {
        let info = &client.info;
        let (mountpoint, program) = match &info.kind {
            PeerKind::Mount(point) => (Some(point.clone()), None),
            PeerKind::Program(name) => (None, Some(name.clone())),
            PeerKind::Store(_) => (None, None),
        };
        ClientJson {
            host: info.host.clone(),
            addr: client.addr.to_string(),
            mountpoint,
            program,
            version: info.version.clone(),
            age_seconds: info.age_seconds,
            unfinished_writes: info.unfinished_writes,
        }
    }
}
