//! `status --json` and `node ls --json`.

use super::affected_file;
use serde::Serialize;
use torchfs_core::admin::{AffectedFile, HealthFindings, HealthReport, ListedClient, StopCheck, StorageNode, Verdict};
use torchfs_protocol::group::{CacheGroupInfo, CacheNode};
use torchfs_protocol::meta::maintenance::PeerLoad;
use torchfs_protocol::meta::{DelegationHolder, MetaStatus, RepairStatus, StorageMachine};
use torchfs_protocol::rpc::{ConnectedClient, PeerKind};

/// `status --json`.
pub fn status(report: &HealthReport, affected: Option<&[AffectedFile]>) -> impl Serialize {
    let findings @ HealthFindings { status, health, repair, retained, origins, .. } = &report.findings;
    let clients = findings.clients();
    let overview = &findings.overview;
    let leader = status.metas.iter().find(|meta| meta.id == status.leader);
    let affected = affected.map(|files| files.iter().map(|file| affected_file(&file.path, file.condition)));
    object! {
        verdict: match report.verdict {
            Verdict::Healthy => "healthy",
            Verdict::AtRisk => "at_risk",
            _ => "unreadable",
        },
        /// One sentence per problem.
        reasons: &report.reasons,
        /// Future problems.
        warnings: &report.warnings,
        storage_failures_tolerated: health.storage.failures_tolerated,
        metadata_failures_tolerated: health.meta_failures_tolerated(),
        unavailable_stripes: findings.unavailable_stripes(),
        /// Stripes whose content cannot be restored.
        lost_stripes: findings.lost_stripes(),
        /// Stripes with too many damaged shards, which are restored block by block.
        damaged_stripes: findings.damaged_stripes(),
        /// With all files and the metadata still available. Null while the leader counts the stripes.
        machine_failures_tolerated: findings.machine_failures_tolerated(),
        /// Also null if all storage nodes are in one rack.
        rack_failures_tolerated: findings.rack_failures_tolerated(),
        /// Whole stripes with too many shards on one machine or rack.
        crowded_stripes: findings.crowded_stripes(),
        /// What new stripes are spread to survive, and how many older ones await `rebalance`. Null during an upgrade.
        tolerance: findings.tolerance.map(|report| {
            let failures = report.present.failures;
            object! { machines: failures.machines, racks: failures.racks, awaiting_stripes: report.awaiting_stripes }
        }),
        /// The latest backup of the metadata. Null if there is none.
        backup: overview.backup.map(|backup| {
            object! { age_seconds: backup.age_seconds, kept_bytes: backup.kept_bytes, has_lost_data: backup.has_lost_data }
        }),
        /// The first expiry among the certificates of the leader and its peers.
        certificates_valid_until: findings.first_expiry().map(|(time, _)| super::time_text(time)),
        /// The storage nodes whose repair is held.
        holds: overview.holds.iter().map(|(node, seconds)| object! { id: node.0, seconds_left: *seconds }).collect::<Vec<_>>(),
        /// Of `repair --rate`, in bytes per second.
        repair_rate: overview.repair_bytes_per_second,
        /// The clients that are not idle, the busiest first.
        busy_clients: findings.busy_clients().into_iter().map(busy_client).collect::<Vec<_>>(),
        /// The machines of the storage nodes.
        machines: findings.machines().iter().map(machine).collect::<Vec<_>>(),
        leader: object! { id: status.leader.0, addr: leader.map_or("", |meta| &meta.addr) },
        metas: status.metas.iter().map(|meta| metadata_node(meta, findings)).collect::<Vec<_>>(),
        stores: findings.storage_nodes().into_iter().map(storage_node).collect::<Vec<_>>(),
        files: status.files,
        bytes: status.bytes,
        stored_bytes: status.stored_bytes,
        stripes: status.stripes,
        degraded_stripes: status.degraded_stripes,
        /// Stripes that lack hashes. Null while the leader counts them.
        unhashed_stripes: findings.unhashed_stripes,
        deleted_bytes: status.deleted_bytes,
        /// Earlier versions of files, which can be restored.
        retained_versions: retained.versions,
        /// Their size without redundancy.
        retained_bytes: retained.bytes,
        /// Files with bytes that exist only at the origin of a lazy import, and these bytes.
        origin_files: origins.map(|origins| origins.files),
        origin_bytes: origins.map(|origins| u64::try_from(origins.bytes).unwrap_or(u64::MAX)),
        bad_shards: status.bad_shards,
        map_version: status.map.0,
        repair: repair_progress(repair, findings.repair_seconds_left()),
        /// The connected clients, those with unfinished writes first; at most 1,000. Null if the leader does not
        /// answer in time, like the next two fields.
        clients: clients.map(|_| findings.listed_clients().into_iter().map(client).collect::<Vec<_>>()),
        client_count: clients.map(|list| list.client_count),
        /// Files with written data that is not committed yet.
        unfinished_writes: clients.map(|list| list.unfinished_writes),
        /// The clients that hold directories for write-back. Null with the credentials of a node.
        holders: findings.holders.as_ref().map(|holders| holders.iter().map(holder).collect::<Vec<_>>()),
        /// The cache groups that the caller may see.
        cache_groups: findings.cache_groups().iter().map(cache_group).collect::<Vec<_>>(),
        /// With `--files` only.
        #[serde(flatten)]
        affected: affected.map(|files| object! { affected_files: files.collect::<Vec<_>>() }),
    }
}

/// `node check --json`.
pub fn stop_check(found: &StopCheck) -> impl Serialize {
    object! {
        may_stop: found.obstacles.is_empty(),
        ids: found.nodes.iter().map(|node| node.0).collect::<Vec<_>>(),
        obstacles: &found.obstacles,
        warnings: &found.warnings,
    }
}

fn busy_client((load, token_name): (&PeerLoad, Option<String>)) -> impl Serialize {
    object! {
        host: &load.host,
        /// Or the mountpoint.
        program: &load.program,
        user: &load.user,
        token: load.token.map(|id| id.to_string()),
        token_name: token_name,
        requests_per_second: load.requests_per_second,
        /// Null in its first five seconds, like the next field.
        read_bytes_per_second: load.usage.map(|usage| usage.read_bytes_per_second),
        written_bytes_per_second: load.usage.map(|usage| usage.written_bytes_per_second),
    }
}

/// A machine with the numbers of its storage nodes.
fn machine(machine: &StorageMachine) -> impl Serialize {
    object! { name: &machine.name, ids: machine.nodes.iter().map(|node| node.0).collect::<Vec<_>>() }
}

fn cache_group(group: &CacheGroupInfo) -> impl Serialize {
    object! {
        name: &group.name,
        /// The id of the token of its nodes. Null unless that has a scope.
        token: group.token.map(|id| id.to_string()),
        size_bytes: group_size_bytes(group),
        /// In the order of joining.
        nodes: group.nodes.iter().map(cache_node).collect::<Vec<_>>(),
    }
}

fn cache_node(node: &CacheNode) -> impl Serialize {
    object! { id: node.id.to_string(), addr: &node.addr, size_bytes: node.size_bytes }
}

/// The capacity of all nodes of a group. Each node states its own, so the sum may overflow.
pub fn group_size_bytes(group: &CacheGroupInfo) -> u64 {
    group.nodes.iter().map(|node| node.size_bytes).fold(0, u64::saturating_add)
}

fn holder(holder: &DelegationHolder) -> impl Serialize {
    let identity = holder.identity.as_ref();
    object! {
        /// Null if the holder has not introduced itself to the leader, like the next three fields.
        host: identity.map(|identity| &identity.host),
        addr: identity.map(|identity| identity.addr.to_string()),
        mountpoint: identity.and_then(|identity| identity.mountpoint.as_ref()),
        program: identity.and_then(|identity| identity.program.as_ref()),
        /// For how long other clients have waited for it. Null if none does.
        recalled_seconds: holder.recalled_ms.map(|millis| millis / 1000),
    }
}

fn repair_progress(status: &RepairStatus, seconds_left: Option<u64>) -> impl Serialize {
    object! {
        waiting_shards: status.waiting_shards,
        waiting_bytes: status.waiting_bytes,
        /// Shards that no storage node can take.
        homeless_shards: status.homeless_shards,
        unreadable_stripes: status.unreadable_stripes,
        bytes_per_second: status.bytes_per_second,
        /// Null while nothing is being restored.
        seconds_left: seconds_left,
    }
}

fn metadata_node(meta: &MetaStatus, findings: &HealthFindings) -> impl Serialize {
    let health = findings.meta_health(meta.id);
    object! {
        id: meta.id.0,
        addr: &meta.addr,
        state: &meta.state,
        /// The release of its program. Null if the node does not answer.
        version: findings.meta_version(meta.id),
        /// Null if the node did not answer the leader recently, like the next three fields.
        disk_capacity_bytes: health.map(|health| health.disk_capacity_bytes),
        disk_available_bytes: health.map(|health| health.disk_available_bytes),
        clock_ahead_ms: health.map(|health| health.clock_ahead_ms),
        damage: health.and_then(|health| health.damage.as_ref()),
    }
}

/// A storage node of `status --json` and `node ls --json`.
pub fn storage_node(node: StorageNode) -> impl Serialize {
    object! {
        id: node.record.id.0,
        addr: node.record.addr,
        state: node.record.state,
        /// The release of its program. Null if the node is down.
        version: node.version,
        domain: node.record.domain.to_string(),
        capacity_bytes: node.capacity_bytes,
        /// Null until the node has reported to the current leader, like the next field.
        used_bytes: node.load.map(|load| load.used_bytes),
        shards: node.load.map(|load| load.shards),
        /// Shards that are still to be stored on other nodes; null unless the node is lost or being drained.
        shards_left: node.shards_left,
        /// For a silent node: when its shards are restored on other nodes.
        seconds_until_repair: node.seconds_until_repair,
    }
}

/// A mount or program that is connected to the leader.
fn client(listed: ListedClient) -> impl Serialize {
    let ConnectedClient { info, addr } = listed.client;
    let (mountpoint, program) = match info.kind {
        PeerKind::Mount(point) => (Some(point), None),
        PeerKind::Program(name) => (None, Some(name)),
        PeerKind::Store(_) => (None, None),
    };
    object! {
        host: info.host,
        addr: addr.to_string(),
        /// Null for other programs than mounts.
        mountpoint: mountpoint,
        /// Null for mounts.
        program: program,
        version: info.version,
        age_seconds: info.age_seconds,
        unfinished_writes: info.unfinished_writes,
        /// The id of the token in its certificate. Null if it has none.
        token: listed.token.map(|id| id.to_string()),
        token_name: listed.token_name,
        user: listed.user,
    }
}
