//! The sentences on how many machines may fail, and on what would raise that number.

use super::findings::HealthFindings;
use crate::messages::counted;
use crate::meta::{MachineHealth, NodeLoad, NodeState};
use crate::settings::SHARD_BYTES_MAX;
use crate::text::printable;

/// Of several machines, those with several nodes of which none answers. A single one may only have lost its process.
pub(super) fn down(findings: &HealthFindings) -> Vec<String> {
    let (stores, metas) = (&findings.status.stores, &findings.status.metas);
    let is_silent = |node| {
        stores.iter().any(|store| store.record.id == node && store.record.state == NodeState::Down)
            && findings.reasons_down.iter().all(|(other, _)| *other != node)
    };
    let all = findings.machines.iter().filter(|found| found.machines.len() > 1).flat_map(|found| &found.machines);
    let down = all.filter(|it| {
        let mut own = metas.iter().filter(|meta| meta.addr.rsplit_once(':').is_some_and(|(host, _)| host == it.name));
        it.nodes.len() + own.clone().count() > 1
            && own.all(|meta| meta.state == "down")
            && it.nodes.iter().copied().all(is_silent)
    });
    down.map(|it| printable(it.name.as_bytes())).collect()
}

/// The end of the headline. `more` is a word before the noun.
pub(super) fn tolerance_text(findings: &HealthFindings, more: &str) -> String {
    let Some(machines) = &findings.machines else {
        return "; the metadata nodes do not tell how many machines may fail".to_owned();
    };
    match findings.machine_failures_tolerated() {
        None => "; the leader still counts how many machines may fail".to_owned(),
        Some(0) if machines.machines.len() == 1 => {
            ", but no machine failure: all storage nodes are on one machine".to_owned()
        }
        Some(0) => format!(", but no {more}machine failure"),
        Some(1) => format!(", or 1 {more}machine failure"),
        Some(count) => format!(", or {count} {more}machine failures"),
    }
}

/// What keeps a cluster on several machines from surviving the failure of one, although all nodes run.
pub(super) fn layout_warnings(findings: &HealthFindings) -> Vec<String> {
    let Some(machines) = findings.machines.as_ref().filter(|found| found.machines.len() > 1) else {
        return Vec::new();
    };
    let mut warnings = Vec::new();
    if machines.new_file_failures_tolerated == 0 {
        warnings.push(profile_warning(findings, machines));
    } else if machines.stripes.is_some_and(|all| all.failures_tolerated == Some(0) && all.crowded_stripes == 0) {
        let text = "some files have an erasure code that needs more machines to survive the failure of one: add machines and \
                    run `torchfs rebalance`, or write these files again with the erasure code of /";
        warnings.push(text.to_owned());
    }
    if machines.metadata_failures_tolerated == 0 {
        let text = "the metadata is unavailable without one of the machines: run three metadata nodes, each on a \
                    machine of its own (`torchfs meta add`)";
        warnings.push(text.to_owned());
    }
    warnings
}

/// Names the command for stripes that could survive more machine failures.
pub(super) fn crowded_warning(findings: &HealthFindings) -> Option<String> {
    let stripes = Some(findings.machines.as_ref()?.stripes?.crowded_stripes).filter(|stripes| *stripes > 0)?;
    let up = findings.status.stores.iter().filter(|store| store.record.state == NodeState::Up);
    let is_full = |load: &NodeLoad| load.capacity_bytes.saturating_sub(load.used_bytes) < SHARD_BYTES_MAX as u64;
    let condition = match up.filter_map(|store| store.load).filter(is_full).count() as u64 {
        0 => String::new(),
        full => {
            format!(" as far as there is free space; {} full", counted(full, "storage node is", "storage nodes are"))
        }
    };
    let stripes = counted(stripes, "stripe has", "stripes have");
    Some(format!("{stripes} too many shards on one machine: `torchfs rebalance` spreads the shards{condition}"))
}

fn profile_warning(findings: &HealthFindings, machines: &MachineHealth) -> String {
    let (profile, parity) = (findings.profile, findings.profile.parity);
    let other =
        machines.safer_profile.map(|safer| format!(", or run `torchfs policy set / --ec {safer}` for new files"));
    format!(
        "{profile} puts more than {} of a stripe on one machine: add storage nodes on other machines{}",
        counted(parity.into(), "shard", "shards"),
        other.unwrap_or_default()
    )
}
