//! The parts of `torchfs status` that treat a machine as one failure domain.
//!
//! The leader groups storage nodes into machines, and counts how many of those may fail. This module formats that
//! number, the advice on raising it, and the progress of repair, with one line for a machine instead of one for each
//! node.

use super::findings::HealthFindings;
use super::repair_status::of_node;
use super::tolerance;
use crate::messages::{counted, duration_text, size_text};
use std::time::Duration;
use torchfs_protocol::meta::maintenance::{REPAIR_BYTES_PER_SECOND, is_node_full};
use torchfs_protocol::meta::{MachineHealth, NodeLoad, NodeState, RepairStatus, StorageMachine, StoreStatus};
use torchfs_protocol::text::printable;

/// Of several machines, those with several nodes of which none answers. A single one may only have lost its process.
pub(super) fn down(findings: &HealthFindings) -> Vec<&StorageMachine> {
    let (stores, metas) = (&findings.status.stores, &findings.status.metas);
    let is_silent = |node| {
        stores.iter().any(|store| store.record.id == node && store.record.state == NodeState::Down)
            && findings.reasons_down.iter().all(|(other, _)| *other != node)
    };
    let all = findings.machines();
    if all.len() <= 1 {
        return Vec::new();
    }
    let down = all.iter().filter(|it| {
        let mut own = metas.iter().filter(|meta| meta.addr.rsplit_once(':').is_some_and(|(host, _)| host == it.name));
        it.nodes.len() + own.clone().count() > 1
            && own.all(|meta| meta.state == "down")
            && it.nodes.iter().copied().all(is_silent)
    });
    down.collect()
}

/// The end of the headline. `more` is a word before the noun.
pub(super) fn tolerance_text(findings: &HealthFindings, more: &str) -> String {
    let racks = match findings.rack_failures_tolerated() {
        None => String::new(),
        Some(0) => ", but no whole rack".to_owned(),
        Some(count) => format!(", or {}", counted(count.into(), "whole rack", "whole racks")),
    };
    match findings.machine_failures_tolerated() {
        None => "; the leader is still counting how many machines may fail".to_owned(),
        Some(0) if findings.machines().len() == 1 => {
            ", but no machine failure: all storage nodes are on one machine".to_owned()
        }
        Some(0) => format!(", but no {more}machine failure"),
        Some(1) => format!(", or 1 {more}machine failure{racks}"),
        Some(count) => format!(", or {count} {more}machine failures{racks}"),
    }
}

/// What keeps a cluster on several machines from surviving the failure of one, although all nodes run.
pub(super) fn layout_warnings(findings: &HealthFindings) -> Vec<String> {
    let machines = &findings.machines;
    if machines.machines.len() <= 1 {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    if machines.new_file_failures_tolerated == 0 {
        warnings
            .push(tolerance::first_machine_warning(findings).unwrap_or_else(|| profile_warning(findings, machines)));
    } else if findings.tolerance.is_some_and(|report| report.awaiting_stripes > 0) {
        warnings.extend(tolerance::awaiting_warning(findings));
    } else if machines.stripes.is_some_and(|all| all.failures_tolerated == Some(0) && all.crowded_stripes == 0) {
        let text = "some files have an erasure code that needs more machines to survive the failure of one: add machines, \
                    or give these files the code of / with `torchfs compact --recode`";
        warnings.push(text.to_owned());
    }
    if machines.metadata_failures_tolerated == 0 {
        let text = "the metadata is unavailable without one of the machines: run three metadata nodes, each on a \
                    machine of its own (`torchfs meta add`)";
        warnings.push(text.to_owned());
    }
    warnings
}

/// What happens to stripes that could survive more failures of machines or racks.
pub(super) fn crowded_reason(findings: &HealthFindings) -> Option<String> {
    let stripes = findings.crowded_stripes().filter(|stripes| *stripes > 0)?;
    let up = findings.status.stores.iter().filter(|store| store.record.state == NodeState::Up);
    let is_full = |load: &NodeLoad| is_node_full(load.capacity_bytes, load.used_bytes);
    let condition = match up.filter_map(|store| store.load).filter(is_full).count() as u64 {
        0 => String::new(),
        full => {
            format!(" as far as there is free space; {} full", counted(full, "storage node is", "storage nodes are"))
        }
    };
    let place = if findings.rack_failures_tolerated().is_some() { "machine or rack" } else { "machine" };
    let stripes = counted(stripes, "stripe has", "stripes have");
    Some(format!("{stripes} too many shards on one {place}: the cluster spreads the shards{condition}"))
}

/// One sentence for the repair of each machine with several nodes that is down, and the nodes of all other machines.
pub(super) fn repair_lines(findings: &HealthFindings, repair: &RepairStatus) -> (Vec<String>, Vec<StoreStatus>) {
    let (mut lines, mut others) = (Vec::new(), findings.status.stores.clone());
    for machine in down(findings).into_iter().filter(|machine| machine.nodes.len() > 1) {
        others.retain(|store| !machine.nodes.contains(&store.record.id));
        let of = |numbers| machine.nodes.iter().map(move |node| of_node(numbers, *node));
        let what = match (of(&repair.silent_nodes).max().flatten(), of(&repair.leaving_nodes).sum::<Option<u64>>()) {
            (None, _) => continue,
            (Some(0), Some(0)) => "is lost, and has no shards left: `torchfs node rm` removes its nodes".to_owned(),
            (Some(0), _) => "is lost; its shards are being restored on other nodes".to_owned(),
            (Some(seconds), _) => format!(
                "is unresponsive; its shards are restored on other nodes in {} if it does not return",
                seconds_text(seconds)
            ),
        };
        lines.push(format!("machine {} {what}", printable(machine.name.as_bytes())));
    }
    (lines.into_iter().chain(forecast(findings, repair)).collect(), others)
}

/// How long the repair of the silent nodes would take, if all running nodes took part.
fn forecast(findings: &HealthFindings, repair: &RepairStatus) -> Option<String> {
    let overview = &findings.overview;
    // A repair that has begun shows its measured rate, as soon as it has one.
    let is_unmeasured = repair.bytes_per_second == 0 && repair.homeless_shards == 0 && repair.unreadable_stripes == 0;
    let waiting = repair.silent_nodes.iter().filter(|(_, seconds)| *seconds > 0 || is_unmeasured);
    let bytes = Some(waiting.filter_map(|(node, _)| of_node(&overview.node_bytes, *node)).sum::<u64>())
        .filter(|bytes| *bytes > 0)?;
    let up = findings.status.stores.iter().filter(|store| store.record.state == NodeState::Up).count() as u64;
    let rate = overview.repair_bytes_per_second.unwrap_or(REPAIR_BYTES_PER_SECOND);
    let time = seconds_text(bytes.checked_div(up.saturating_mul(rate))? + 1);
    Some(format!(
        "restoring {} will take at least {time}, at {}/s on each of {up} nodes",
        size_text(bytes),
        size_text(rate)
    ))
}

/// What an administrator has set for repair.
pub(super) fn maintenance_lines(findings: &HealthFindings) -> Vec<String> {
    let overview = &findings.overview;
    let held = |machine: &StorageMachine| {
        let held: Vec<_> = overview.holds.iter().filter(|(node, _)| machine.nodes.contains(node)).collect();
        let left = seconds_text(held.iter().map(|(_, seconds)| *seconds).min()?);
        let what = match held.len() == machine.nodes.len() {
            true => format!("machine {}", printable(machine.name.as_bytes())),
            false => {
                format!("storage node {}", held.iter().map(|(node, _)| node.to_string()).collect::<Vec<_>>().join(", "))
            }
        };
        Some(format!("held for {what}, for another {left}"))
    };
    let rate =
        overview.repair_bytes_per_second.map(|rate| format!("the rate is set to {}/s on each node", size_text(rate)));
    findings.machines().iter().filter_map(held).chain(rate).collect()
}

fn seconds_text(seconds: u64) -> String {
    duration_text(Duration::from_secs(seconds))
}

/// The storage nodes of one machine together.
#[derive(Clone, Debug, Default)]
pub struct MachineSummary {
    /// The name by which reports refer to the machine.
    pub name: String,
    /// The labels above the host.
    pub rack: String,
    /// The number of its storage nodes.
    pub nodes: u64,
    /// How many of them are up.
    pub running_nodes: u64,
    /// The space that their shards use.
    pub used_bytes: u64,
    /// Their capacity.
    pub capacity_bytes: u64,
}

impl MachineSummary {
    /// All machines, by rack.
    pub fn all(findings: &HealthFindings) -> Vec<Self> {
        let nodes = findings.storage_nodes();
        let of = |machine: &StorageMachine| {
            let mut summary = MachineSummary { name: machine.name.clone(), ..MachineSummary::default() };
            for node in nodes.iter().filter(|node| machine.nodes.contains(&node.record.id)) {
                let labels = node.record.domain.levels().filter(|(level, _)| *level != "host").map(|(_, value)| value);
                summary.rack = summary.rack.max(labels.collect::<Vec<_>>().join("/"));
                summary.nodes += 1;
                summary.running_nodes += u64::from(node.record.state != NodeState::Down);
                summary.used_bytes = summary.used_bytes.saturating_add(node.load.map_or(0, |load| load.used_bytes));
                summary.capacity_bytes = summary.capacity_bytes.saturating_add(node.capacity_bytes);
            }
            summary
        };
        let mut all: Vec<Self> = findings.machines().iter().map(of).collect();
        all.sort_by(|a, b| (&a.rack, a.name.len(), &a.name).cmp(&(&b.rack, b.name.len(), &b.name)));
        all
    }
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
