//! [`HealthReport`]: turns [`HealthFindings`] into the verdict and the text of `torchfs status`, without I/O.
//!
//! The [`Verdict`] says whether all files are readable and fully redundant. *Reasons* name present problems. *Warnings*
//! name future problems and those of single clients, and never change the verdict.

use super::findings::HealthFindings;
use super::{machines, repair_status, upkeep};
use crate::ids::NodeId;
use crate::layout::Profile;
use crate::messages::{count_text, counted, more_nodes_hint, short_time_text, size_text};
use std::fmt;
use torchfs_protocol::meta::{
    DelegationHolder, MetaHealth, NodeRecord, NodeState, RestoredBackup, Status, StoreStatus, VerdictFacts,
    WRITING_NODES_MIN, loads_without_room,
};
use torchfs_protocol::security::SecurityState;
use torchfs_protocol::text::printable;

/// Disk usage of a metadata node from which on there is a warning.
const DISK_FULL_PERCENT: u64 = 80;

/// Maximum number of nodes listed in one reason.
const NODES_NAMED_MAX: usize = 8;

/// Whether files are safe. Worse verdicts compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Verdict {
    /// Every file is readable and fully redundant.
    #[default]
    Healthy,
    /// Every file is readable, but redundancy is missing.
    AtRisk,
    /// Some files are unreadable until more storage nodes are up.
    Unavailable,
    /// Some files cannot be restored.
    DataLoss,
}

/// The verdict on a cluster and its reasons. It is displayed as its headline.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealthReport {
    /// Whether the files are safe.
    pub verdict: Verdict,
    /// The verdict in one line, such as `AT RISK: no file can be written`.
    pub headline: String,
    /// One sentence per problem.
    pub reasons: Vec<String>,
    /// Future problems, and those of single clients. They do not change the verdict.
    pub warnings: Vec<String>,
    /// One sentence for each thing that repair does or waits for.
    pub repairs: Vec<String>,
    /// The numbers behind the verdict.
    pub findings: HealthFindings,
}

impl fmt::Display for HealthReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.headline)
    }
}

impl From<HealthFindings> for HealthReport {
    fn from(findings: HealthFindings) -> Self {
        let status = &findings.status;
        let (mut reasons, mut warnings) = match status.degraded_stripes {
            // No file needs a shard of the nodes that are down.
            0 => (Vec::new(), down_nodes(&findings)),
            _ => (down_nodes(&findings), Vec::new()),
        };
        reasons.extend(damage_reason(findings.damaged_stripes()));
        reasons.extend(other_reasons(&findings));
        let no_room = no_room_reason(status);
        reasons.extend(no_room.clone());
        warnings.extend(findings.holders.iter().flatten().filter_map(holder_warning));
        warnings.extend(disk_warning(&findings));
        warnings.extend(findings.restored.map(restore_warning));
        warnings.extend(plain_access_warning(&findings.security));
        warnings.extend(findings.peers.warning());
        warnings.extend(findings.unhashed_stripes.and_then(unhashed_warning));
        let verdict = verdict_of(&findings);
        reasons.extend(machines::crowded_reason(&findings));
        warnings.extend(upkeep::warnings(&findings));
        if verdict == Verdict::Healthy {
            warnings.extend(machines::layout_warnings(&findings));
            warnings.extend(blocked_writes_warning(&findings));
        }
        let headline = match (verdict, findings.damaged_stripes()) {
            (Verdict::Healthy, _) => format!("HEALTHY: {}", tolerance(&findings, "")),
            (Verdict::AtRisk, 0) if no_room.is_some() && reasons.len() == 1 => {
                "AT RISK: no file can be written".to_owned()
            }
            (Verdict::AtRisk, 0) => format!("AT RISK: {}", tolerance(&findings, "more ")),
            (Verdict::AtRisk, damaged) => {
                format!("AT RISK: {} damaged and under repair", counted(damaged, "stripe is", "stripes are"))
            }
            (Verdict::Unavailable | Verdict::DataLoss, _) => format!("UNREADABLE: {}", unreadable(&findings)),
        };
        let no_spare = no_spare_line(&findings);
        let mut repair = findings.repair.clone();
        if no_spare.is_some() {
            repair.silent_nodes.retain(|(_, seconds)| *seconds == 0);
        }
        let (of_machines, other_stores) = machines::repair_lines(&findings, &repair);
        let repairs = repair_status::lines(&repair, &other_stores).into_iter().chain(of_machines);
        let repairs = repairs.chain(no_spare).chain(machines::maintenance_lines(&findings)).collect();
        HealthReport { verdict, headline, reasons, warnings, repairs, findings }
    }
}

fn verdict_of(findings: &HealthFindings) -> Verdict {
    let facts = VerdictFacts {
        status: &findings.status,
        profile: findings.profile,
        metas: &findings.health.metas,
        has_unavailable_stripes: findings.unavailable_stripes() > 0,
        has_lost_stripes: findings.lost_stripes() > 0,
    };
    match facts.severity_with(findings.crowded_stripes().unwrap_or(0)) {
        0 => Verdict::Healthy,
        1 => Verdict::AtRisk,
        2 => Verdict::Unavailable,
        _ => Verdict::DataLoss,
    }
}

fn unhashed_warning(stripes: u64) -> Option<String> {
    let remedy = "tokens with a scope cannot read such files, and cache groups do not serve them: `torchfs scrub --now` \
                  adds the hashes";
    (stripes > 0).then(|| format!("{} no hashes; {remedy}", counted(stripes, "stripe has", "stripes have")))
}

/// Which files are unreadable.
fn unreadable(findings: &HealthFindings) -> String {
    match (findings.lost_stripes(), findings.unavailable_stripes()) {
        (0, unavailable) => {
            let (some, all) = (count_text(unavailable), counted(findings.status.stripes, "stripe", "stripes"));
            format!("{some} of {all} cannot be read until more storage nodes are up")
        }
        (lost, _) => format!("data loss in {}", counted(lost, "stripe", "stripes")),
    }
}

fn tolerance(findings: &HealthFindings, more: &str) -> String {
    let health = &findings.health;
    let failures = |count: u32, kind: &str| {
        let plural = if count == 1 { "" } else { "s" };
        format!("{count} {more}{kind} node failure{plural}")
    };
    let (storage, meta) = (health.storage.failures_tolerated, health.meta_failures_tolerated());
    if findings.status.degraded_stripes > 0 && findings.overview.is_counting {
        return "the leader is still counting the affected stripes".to_owned();
    }
    if (storage, meta) == (0, 0) && !machines::down(findings).is_empty() {
        return "tolerates no further failure of a node or a machine".to_owned();
    }
    let machines = machines::tolerance_text(findings, more);
    format!("tolerates {} and {}{machines}", failures(storage, "storage"), failures(meta, "metadata"))
}

/// Names a holder that has not returned its delegation within a second of the recall.
fn holder_warning(holder: &DelegationHolder) -> Option<String> {
    let seconds = holder.recalled_ms.map(|millis| millis / 1000).filter(|seconds| *seconds > 0)?;
    Some(format!(
        "other clients have waited {seconds} s for {holder} to store its changes (write-back): check that it runs and \
         reaches all nodes"
    ))
}

fn restore_warning(backup: RestoredBackup) -> String {
    let created = short_time_text(backup.created);
    format!(
        "the metadata was restored from the backup of {created}: storage nodes delete nothing until `torchfs meta \
         confirm-restore`, and earlier tokens wait until each storage node runs or is removed"
    )
}

/// Names the machines that prevent the end of connections without TLS.
fn plain_access_warning(security: &SecurityState) -> Option<String> {
    let peers: Vec<String> = security.plain_peers.iter().map(ToString::to_string).collect();
    security.allows_plain.then(|| match peers.is_empty() {
        true => "connections without TLS are accepted, and none is open: end that with `torchfs tls --require`".into(),
        false => format!("connections without TLS are accepted, and used by {}", peers.join(", ")),
    })
}

/// What damage beyond the parity of stripes means.
fn damage_reason(stripes: u64) -> Option<String> {
    let each = counted(stripes, "stripe has", "stripes have");
    (stripes > 0).then(|| {
        format!(
            "{each} more damaged shards than parity: storage nodes restore them block by block, as clients read them"
        )
    })
}

/// The storage nodes that are down, and why.
fn down_nodes(findings: &HealthFindings) -> Vec<String> {
    let is_down = |store: &&StoreStatus| store.record.state == NodeState::Down;
    let name = |store: &StoreStatus| format!("{} ({})", store.record.id, printable(store.record.addr.as_bytes()));
    // The nodes of a machine that is down need no mention, if there are many.
    let all: Vec<&StoreStatus> = findings.status.stores.iter().filter(is_down).collect();
    let machines = machines::down(findings);
    let is_named =
        |store: &&&StoreStatus| all.len() <= 3 || !machines.iter().any(|it| it.nodes.contains(&store.record.id));
    let down = all.iter().filter(is_named).map(|store| name(store));
    let reasons = findings.reasons_down.iter().map(|(id, reason)| format!("storage node {id}: {reason}"));
    let names = node_reason("machine", machines.iter().map(|it| printable(it.name.as_bytes())).collect(), "down");
    names.into_iter().chain(node_reason("storage node", down.collect(), "down")).chain(reasons).collect()
}

fn other_reasons(findings: &HealthFindings) -> Vec<String> {
    let HealthFindings { status, profile, .. } = findings;
    let mut reasons = bad_shards_reasons(&findings.bad_shards);
    for state in ["down", "joining", "learner"] {
        let metas = status.metas.iter().filter(|meta| meta.state == state);
        reasons.extend(node_reason(
            "metadata node",
            metas.map(|meta| format!("{} ({})", meta.id, meta.addr)).collect(),
            state,
        ));
    }
    let outdated = status.metas.iter().filter(|meta| meta.state == "outdated");
    reasons.extend(outdated.map(|meta| {
        let (id, addr) = (meta.id, &meta.addr);
        format!(
            "metadata node {id} ({addr}) runs an older release: install the release of the other metadata nodes on it"
        )
    }));
    if status.degraded_stripes > 0 {
        let (degraded, all) = (count_text(status.degraded_stripes), counted(status.stripes, "stripe", "stripes"));
        let (have, their) = if status.degraded_stripes == 1 { ("has", "its") } else { ("have", "their") };
        reasons.push(format!("{degraded} of {all} {have} less redundancy than {their} erasure code requires"));
    }
    let metas = findings.health.metas.iter();
    let damaged = metas.filter_map(|meta| Some((meta.id, meta.damage.as_ref()?)));
    reasons.extend(damaged.map(|(id, damage)| format!("metadata node {id}: {damage}")));
    if status.stores.is_empty() {
        reasons.push("no storage node has registered: start one with `torchfs store`".to_owned());
    } else {
        reasons.extend(too_few_nodes(*profile, status.stores.iter().map(|store| &store.record)));
    }
    reasons
}

/// Why not even a small file can be written, although enough storage nodes are up.
fn no_room_reason(status: &Status) -> Option<String> {
    let full = loads_without_room(status);
    let largest = full.iter().map(|load| load.capacity_bytes).max()?;
    let up = nodes_up(status);
    Some(format!(
        "{} of {up} storage nodes are full, with a capacity of at most {}: free space, add nodes, or raise \
         `torchfs store --capacity`",
        full.len(),
        size_text(largest)
    ))
}

fn bad_shards_reasons(nodes: &[(NodeId, u64)]) -> Vec<String> {
    let reason = |(node, shards): &(NodeId, u64)| {
        format!("storage node {node}: {} damaged or missing", counted(*shards, "shard is", "shards are"))
    };
    let mut reasons: Vec<String> = nodes.iter().take(NODES_NAMED_MAX).map(reason).collect();
    if let Some(others) = nodes.len().checked_sub(NODES_NAMED_MAX).filter(|others| *others > 0) {
        reasons.push(format!("{others} more storage nodes have damaged or missing shards"));
    }
    reasons
}

fn node_reason(kind: &str, mut nodes: Vec<String>, state: &str) -> Option<String> {
    let count = nodes.len();
    nodes.truncate(NODES_NAMED_MAX);
    let names = nodes.join(", ");
    match count {
        0 => None,
        1 => Some(format!("{kind} {names} is {state}")),
        2..=NODES_NAMED_MAX => Some(format!("{kind}s {names} are {state}")),
        _ => Some(format!("{count} {kind}s are {state}, among them {names}")),
    }
}

/// One warning for all full disks: several metadata nodes may share one.
fn disk_warning(findings: &HealthFindings) -> Option<String> {
    let is_full =
        |meta: &&MetaHealth| findings.disk_used_percent(meta.id).is_some_and(|percent| percent >= DISK_FULL_PERCENT);
    let mut full: Vec<&MetaHealth> = findings.health.metas.iter().filter(is_full).collect();
    full.sort_by_key(|meta| meta.id);
    let fullest = full.iter().min_by_key(|meta| meta.disk_available_bytes)?;
    let (percent, left) = (findings.disk_used_percent(fullest.id)?, size_text(fullest.disk_available_bytes));
    let ids: Vec<String> = full.iter().map(|meta| meta.id.to_string()).collect();
    let disks = match &ids[..] {
        [id] => format!("the disk of metadata node {id} is"),
        _ => format!("the disks of metadata nodes {} are up to", ids.join(", ")),
    };
    Some(format!("{disks} {percent} % full, {left} are left: add or free space"))
}

/// Replaces the promise of a repair before it begins. From then on, metadata counts the shards that have no place.
fn no_spare_line(findings: &HealthFindings) -> Option<String> {
    let is_due = findings.repair.silent_nodes.iter().any(|(_, seconds)| *seconds > 0);
    let (profile, up) = (findings.profile, nodes_up(&findings.status));
    (is_due && findings.status.degraded_stripes > 0 && up < profile.shards()).then(|| {
        format!(
            "not possible yet: stripes of {profile} need {} running storage nodes, and there are {up}",
            profile.shards()
        )
    })
}

fn nodes_up(status: &Status) -> usize {
    status.stores.iter().filter(|store| store.record.state == NodeState::Up).count()
}

/// Every file survives the loss of one node, so even a small one needs two.
pub(super) fn nodes_for_large_writes(profile: Profile) -> usize {
    WRITING_NODES_MIN.max(usize::from(profile.data) + usize::from(profile.parity < 2))
}

/// The headline counts the failures that stored files survive. Writes may stop earlier.
fn blocked_writes_warning(findings: &HealthFindings) -> Option<String> {
    let profile = findings.profile;
    let tolerated = findings.health.storage.failures_tolerated;
    let up = nodes_up(&findings.status);
    let least = nodes_for_large_writes(profile);
    let failures = up.checked_sub(least)? + 1;
    let (writes, fail) =
        (if least > WRITING_NODES_MIN { "large" } else { "all" }, if failures == 1 { "fails" } else { "fail" });
    (failures <= tolerated as usize).then(|| {
        format!("{writes} writes stop if {failures} of the {up} running storage nodes {fail}, because {profile} needs {least}: add one")
    })
}

/// The warning for an erasure code that needs more storage nodes than are up.
pub(super) fn too_few_nodes<'a>(
    profile: Profile,
    mut all: impl Iterator<Item = &'a NodeRecord> + Clone,
) -> Option<String> {
    let nodes = all.clone().filter(|node| node.state == NodeState::Up).count();
    if nodes >= profile.shards() {
        return None;
    }
    let (least, wanted) = (nodes_for_large_writes(profile), profile.shards());
    let until = if nodes < WRITING_NODES_MIN {
        format!("no file can be written until there are {WRITING_NODES_MIN}")
    } else if nodes < least {
        format!("only small files can be written until there are {least}")
    } else {
        "new files survive fewer failures until there are more".to_owned()
    };
    // A node that is down needs a start, and no other erasure code.
    let is_any_down = all.any(|node| node.state == NodeState::Down);
    let hint = if is_any_down { String::new() } else { format!("; {}", more_nodes_hint(nodes)) };
    Some(format!("{profile} needs {wanted} running storage nodes, but has {nodes}: {until}{hint}"))
}

#[cfg(test)]
mod tests {
    use super::super::loss::LossCheck;
    use super::*;
    use crate::{ClusterId, MapVersion, MetaId, NodeUuid, StripeId};
    use torchfs_protocol::meta::{
        Health, MachineHealth, MetaStatus, NodeLoad, RepairStatus, StorageHealth, StorageMachine, StripeSpread,
        Timestamp,
    };

    fn cluster(stores: &[NodeState], metas: &[&str]) -> Health {
        let record = |(id, state): (u32, &NodeState)| NodeRecord {
            id: NodeId(id),
            uuid: NodeUuid(id.into()),
            addr: format!("s{id}:1"),
            domain: "".parse().expect("domain"),
            capacity_bytes: 1,
            state: *state,
        };
        let meta = |(id, state): (u64, &&str)| MetaStatus {
            id: MetaId(id),
            addr: format!("m{id}:1"),
            state: (*state).to_owned(),
        };
        let status = Status {
            cluster: ClusterId(1),
            leader: MetaId(1),
            metas: (1..).zip(metas).map(meta).collect(),
            stores: (1..).zip(stores).map(record).map(|record| StoreStatus { record, load: None }).collect(),
            files: 0,
            bytes: 0,
            stored_bytes: 0,
            stripes: 40,
            degraded_stripes: 0,
            bad_shards: 0,
            map: MapVersion(1),
            deleted_bytes: 0,
        };
        Health { status, profile: Profile::DEFAULT, storage: StorageHealth::whole(2), metas: Vec::new() }
    }

    fn findings(health: &Health) -> HealthFindings {
        HealthFindings::new(health.clone(), machines(6))
    }

    /// Machines of which one may fail.
    fn machines(count: u32) -> MachineHealth {
        let machine = |number| StorageMachine { name: format!("s{number}"), nodes: vec![NodeId(number)] };
        MachineHealth {
            machines: (1..=count).map(machine).collect(),
            metadata_failures_tolerated: 1,
            new_file_failures_tolerated: 1,
            safer_profile: None,
            stripes: Some(StripeSpread { failures_tolerated: None, crowded_stripes: 0 }),
        }
    }

    #[test]
    fn the_headline_counts_machines_and_a_warning_names_the_remedy() {
        let health = cluster(&[NodeState::Up; 6], &["leader", "follower", "follower"]);
        let stored = |tolerated, crowded_stripes| {
            let stripes = Some(StripeSpread { failures_tolerated: Some(tolerated), crowded_stripes });
            MachineHealth { stripes, ..machines(3) }
        };
        let unsafe_on = |count| MachineHealth { new_file_failures_tolerated: 0, ..machines(count) };
        let two = MachineHealth { safer_profile: Profile::new(2, 2).ok(), ..unsafe_on(2) };
        let crowded = HealthReport::from(HealthFindings { machines: stored(0, 7), ..findings(&health) });
        assert!(crowded.verdict == Verdict::AtRisk && crowded.reasons[0].starts_with("7 stripes have too many shards"));
        let none = ", but no machine failure";
        for (machines, end, warning) in [
            (stored(1, 0), ", or 1 machine failure", None),
            (stored(0, 0), none, Some("some files have an erasure code that needs more machines")),
            (two, none, Some("`torchfs policy set / --ec 2+2`")),
            (MachineHealth { metadata_failures_tolerated: 0, ..machines(3) }, none, Some("`torchfs meta add`")),
            (unsafe_on(1), ", but no machine failure: all storage nodes are on one machine", None),
            (MachineHealth { stripes: None, ..machines(3) }, "still counting how many machines may fail", None),
        ] {
            let HealthReport { verdict, headline, warnings, .. } =
                HealthFindings { machines, ..findings(&health) }.into();
            assert!(verdict == Verdict::Healthy && headline.ends_with(end), "{headline}");
            assert_eq!(warnings.len(), usize::from(warning.is_some()), "{warnings:?}");
            assert!(warnings.concat().contains(warning.unwrap_or_default()), "{warnings:?}");
        }
    }

    fn assess(health: &Health) -> HealthReport {
        HealthReport::from(findings(health))
    }

    #[test]
    fn the_headline_states_verdict_and_tolerated_failures() {
        use NodeState::{Down, Up};
        let three = ["leader", "follower", "follower"];
        let healthy = assess(&cluster(&[Up; 6], &three));
        assert_eq!(
            healthy.headline,
            "HEALTHY: tolerates 2 storage node failures and 1 metadata node failure, or 1 machine failure"
        );
        assert_eq!((healthy.verdict, healthy.reasons), (Verdict::Healthy, vec![]));
        let alone = assess(&cluster(&[Up; 6], &["leader"]));
        assert_eq!(
            (alone.verdict, alone.reasons),
            (Verdict::Healthy, vec![]),
            "one metadata node is what was asked for"
        );

        let mut one_down = cluster(&[Up, Up, Down, Up, Up, Up, Up], &three);
        let empty = assess(&one_down);
        assert_eq!(
            (empty.verdict, empty.warnings),
            (Verdict::Healthy, vec!["storage node 3 (s3:1) is down".to_owned()])
        );
        one_down.status.degraded_stripes = 40;
        one_down.storage.failures_tolerated = 1;
        let at_risk = assess(&one_down);
        assert_eq!(
            at_risk.headline,
            "AT RISK: tolerates 1 more storage node failure and 1 more metadata node failure, or 1 more machine failure"
        );
        assert_eq!((at_risk.verdict, at_risk.reasons[0].as_str()), (Verdict::AtRisk, "storage node 3 (s3:1) is down"));

        let follower_down = assess(&cluster(&[Up; 6], &["leader", "follower", "down"]));
        assert!(follower_down.headline.contains("and 0 more metadata node failures"), "{follower_down:?}");
        assert_eq!(follower_down.verdict, Verdict::AtRisk);

        let few = assess(&cluster(&[Up; 3], &three));
        assert_eq!(few.verdict, Verdict::AtRisk);
        assert!(few.reasons[0].contains("4+2 needs 6 running storage nodes, but has 3"), "{few:?}");
        assert!(few.reasons[0].contains("`torchfs policy set / --ec 2+1`"), "{few:?}");
        let none = assess(&cluster(&[], &three));
        assert!(none.reasons[0].contains("torchfs store"), "{none:?}");
        let all_down = assess(&cluster(&[Down; 6], &three));
        assert!(all_down.reasons[0].ends_with("no file can be written until there are 2"), "{all_down:?}");
    }

    #[test]
    fn a_failure_that_files_survive_and_writes_do_not_gets_a_warning() {
        for (data, parity, nodes, warning) in [
            (2, 1, 3, Some("large writes stop if 1 of the 3 running storage nodes fails, because 2+1 needs 3")),
            (1, 1, 2, Some("all writes stop if 1 of the 2 running storage nodes fails, because 1+1 needs 2")),
            (1, 2, 3, Some("all writes stop if 2 of the 3 running storage nodes fail, because 1+2 needs 2")),
            (2, 1, 4, None),
            (2, 2, 4, None),
            (4, 2, 6, None),
        ] {
            let mut health = cluster(&vec![NodeState::Up; nodes], &["leader"]);
            health.profile = Profile::new(data, parity).expect("is valid");
            health.storage.failures_tolerated = parity.into();
            let HealthReport { verdict, warnings, .. } = assess(&health);
            assert_eq!((verdict, warnings.len()), (Verdict::Healthy, usize::from(warning.is_some())), "{warnings:?}");
            assert!(warnings.concat().starts_with(warning.unwrap_or_default()), "{warnings:?}");
        }
    }

    #[test]
    fn no_repair_is_promised_without_a_spare_node() {
        let text = |nodes: usize| {
            let mut health = cluster(&[vec![NodeState::Down], vec![NodeState::Up; nodes]].concat(), &["leader"]);
            health.status.degraded_stripes = 1;
            let repair = RepairStatus { silent_nodes: vec![(NodeId(1), 540)], ..RepairStatus::default() };
            HealthReport::from(HealthFindings { repair, ..findings(&health) }).repairs.concat()
        };
        assert_eq!(text(5), "not possible yet: stripes of 4+2 need 6 running storage nodes, and there are 5");
        assert!(text(6).ends_with("if it does not return"));
    }

    #[test]
    fn a_cluster_that_can_store_nothing_is_not_healthy() {
        let with_capacities = |capacities: [u64; 6]| {
            let mut health = cluster(&[NodeState::Up; 6], &["leader"]);
            for (store, capacity_bytes) in health.status.stores.iter_mut().zip(capacities) {
                store.load = Some(NodeLoad { capacity_bytes, ..NodeLoad::default() });
            }
            assess(&health)
        };
        let full = with_capacities([500, 500, 500, 500, 500, 1 << 30]);
        assert_eq!((full.verdict, full.headline.as_str()), (Verdict::AtRisk, "AT RISK: no file can be written"));
        assert!(full.reasons[0].starts_with("5 of 6 storage nodes are full, with a capacity of at most 500 B"));
        assert_eq!(with_capacities([500, 1 << 30, 1 << 30, 1 << 30, 1 << 30, 1 << 30]).verdict, Verdict::Healthy);
    }

    #[test]
    fn a_metadata_node_of_an_older_release_is_named() {
        let health = cluster(&[NodeState::Up; 6], &["leader", "follower", "outdated"]);
        let expected =
            "metadata node 3 (m3:1) runs an older release: install the release of the other metadata nodes on it";
        assert_eq!(assess(&health).reasons, [expected]);
        assert!(assess(&health).headline.contains("and 0 more metadata node failures"), "{:?}", assess(&health));
    }

    /// Regression: the address of a storage node could add a line "HEALTHY: all fine" to the status.
    #[test]
    fn addresses_of_storage_nodes_do_not_control_the_terminal() {
        let mut health = cluster(&[NodeState::Down], &["leader"]);
        health.status.stores[0].record.addr = "\u{1b}[2J\nHEALTHY:1".to_owned();
        let warnings = assess(&health).warnings.concat();
        assert!(warnings.contains("HEALTHY:1") && !warnings.contains(char::is_control), "{warnings}");
    }

    #[test]
    fn too_few_nodes_and_data_loss_have_different_verdicts() {
        let mut health = cluster(&[NodeState::Up; 6], &["leader"]);
        health.storage.unavailable_stripes = 3;
        assert_eq!(assess(&health).verdict, Verdict::Unavailable);
        assert!(assess(&health).headline.starts_with("UNREADABLE: 3 of 40 stripes"), "{:?}", assess(&health));
        health.storage.lost_stripes = 1;
        assert_eq!(assess(&health).verdict, Verdict::DataLoss);
    }

    #[test]
    fn a_machine_is_down_if_all_its_nodes_are() {
        for (state, first) in [("down", "machine s1 is down"), ("follower", "storage node 1 (s1:1) is down")] {
            let mut health = cluster(&[NodeState::Down, NodeState::Up], &[state, "leader", "follower"]);
            (health.status.degraded_stripes, health.status.metas[0].addr) = (1, "s1:2".to_owned());
            assert_eq!(assess(&health).reasons[0], first);
        }
    }

    #[test]
    fn running_storage_nodes_report_why_they_are_down() {
        let mut health = cluster(&[NodeState::Down, NodeState::Up], &["leader"]);
        health.status.degraded_stripes = 1;
        let reasons_down = vec![(NodeId(1), "the disk is gone".to_owned())];
        let assessment = HealthReport::from(HealthFindings { reasons_down, ..findings(&health) });
        assert_eq!(assessment.reasons[1], "storage node 1: the disk is gone");
    }

    #[test]
    fn damage_is_no_loss_unless_reading_confirms_it() {
        let mut health = cluster(&[NodeState::Up; 6], &["leader"]);
        health.storage.lost_stripes = 3;
        health.status.degraded_stripes = 3;
        let assess = |lost: &[u64], checked| {
            let lost = lost.iter().map(|stripe| StripeId(*stripe)).collect();
            HealthReport::from(HealthFindings {
                loss: Some(LossCheck { lost, unavailable: 0, checked }),
                ..findings(&health)
            })
        };
        let damaged = assess(&[], 3);
        assert_eq!(damaged.verdict, Verdict::AtRisk);
        assert_eq!(damaged.headline, "AT RISK: 3 stripes are damaged and under repair");
        assert!(damaged.reasons[0].starts_with("3 stripes have more damaged shards than parity"), "{damaged:?}");
        let lost = assess(&[7], 3);
        assert_eq!((lost.verdict, lost.headline.as_str()), (Verdict::DataLoss, "UNREADABLE: data loss in 1 stripe"));
        assert!(lost.reasons[0].starts_with("2 stripes have more"), "{lost:?}");
        let unchecked = assess(&[7], 1);
        assert_eq!(unchecked.headline, "UNREADABLE: data loss in 3 stripes", "the others may be lost, too");
    }

    #[test]
    fn a_restore_is_a_warning_until_it_is_confirmed() {
        let health = cluster(&[NodeState::Up; 6], &["leader"]);
        let restored = Some(RestoredBackup { created: Timestamp { seconds: 0, nanos: 0 }, entry: 7 });
        let assessment = HealthReport::from(HealthFindings { restored, ..findings(&health) });
        assert!(assessment.warnings[0].contains("torchfs meta confirm-restore"), "{assessment:?}");
        assert_eq!(assessment.verdict, Verdict::Healthy);
    }

    #[test]
    fn storage_nodes_with_damaged_shards_are_named() {
        let health = cluster(&[NodeState::Up; 6], &["leader"]);
        let bad = |nodes: u32| (1..=nodes).map(|id| (NodeId(id), u64::from(id))).collect();
        let reasons =
            |nodes| HealthReport::from(HealthFindings { bad_shards: bad(nodes), ..findings(&health) }).reasons;
        let two = ["storage node 1: 1 shard is damaged or missing", "storage node 2: 2 shards are damaged or missing"];
        assert_eq!(reasons(2), two);
        assert_eq!(reasons(8).len(), 8);
        assert_eq!(reasons(10)[8], "2 more storage nodes have damaged or missing shards");
    }

    #[test]
    fn a_damaged_metadata_node_is_a_risk_and_a_full_disk_a_warning() {
        let mut health = cluster(&[NodeState::Up; 6], &["leader"]);
        let node = |available| MetaHealth {
            id: MetaId(1),
            disk_capacity_bytes: 1000,
            disk_available_bytes: available,
            clock_ahead_ms: 0,
            damage: None,
        };
        health.metas = vec![node(201)];
        assert!(assess(&health).warnings.is_empty());
        health.metas = vec![node(200)];
        assert!(assess(&health).warnings[0].contains("80 % full"), "{:?}", assess(&health));
        health.metas = vec![node(200), MetaHealth { id: MetaId(2), ..node(190) }];
        let warnings = assess(&health).warnings;
        assert!(warnings.len() == 1 && warnings[0].contains("nodes 1, 2 are up to 81 % full"), "{warnings:?}");
        assert_eq!(assess(&health).verdict, Verdict::Healthy);
        health.metas = vec![MetaHealth { damage: Some("damaged data directory".to_owned()), ..node(900) }];
        assert_eq!(assess(&health).reasons, ["metadata node 1: damaged data directory"]);
    }

    #[test]
    fn stripes_without_hashes_get_a_warning_with_the_remedy() {
        assert_eq!(unhashed_warning(0), None);
        let warning = unhashed_warning(2).expect("warns");
        assert!(warning.starts_with("2 stripes have no hashes") && warning.contains("scrub --now"), "{warning}");
    }
}
