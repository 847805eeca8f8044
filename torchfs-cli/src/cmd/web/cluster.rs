//! The parts of the page that show what `torchfs status` prints: verdict, totals, nodes, clients and cache groups.

use super::html::{Html, cells, failure, limit_bar, remark, section, table};
use crate::cmd::status::{
    LOAD_COLUMNS, MACHINE_COLUMNS, client_row, group_row, load_rows, machine_row, meta_row, store_row, upkeep,
};
use crate::exit::{CommandError, Exit};
use crate::output::{count_text, counted, size_text};
use torchfs_core::admin::{HealthFindings, HealthReport, MachineSummary, StorageNode, Verdict};
use torchfs_protocol::meta::{MetaStatus, NodeState};

/// Number of clients, or of cache groups, in a table.
const ROWS_MAX: usize = 100;

/// The verdict, its reasons, and the totals.
pub fn verdict(report: &HealthReport) -> Html {
    let class = match report.verdict {
        Verdict::Healthy => "good",
        Verdict::AtRisk => "warning",
        _ => "bad",
    };
    let lines = [("", &report.reasons), ("warning: ", &report.warnings), ("repair: ", &report.repairs)];
    let lines =
        lines.into_iter().flat_map(|(kind, lines)| lines.iter().map(move |line| html!("<p>{}{}</p>", kind, line)));
    html!(
        "<section class=\"verdict {}\"><h2>{}</h2>{}</section>\n{}",
        class,
        report.headline,
        lines.collect::<Html>(),
        totals(&report.findings),
    )
}

/// What stands in the place of the verdict if the cluster gives none.
pub fn no_verdict(why: &CommandError) -> Html {
    let headline = match why.exit {
        Exit::Unavailable => "UNREADABLE: the metadata cluster is down or unreachable",
        _ => "UNKNOWN: the state of the cluster cannot be read",
    };
    html!("<section class=\"verdict bad\"><h2>{}</h2>{}</section>\n", headline, failure(why))
}

fn totals(findings: &HealthFindings) -> Html {
    let status = &findings.status;
    let up = status.stores.iter().filter(|store| store.record.state != NodeState::Down).count();
    let totals = [
        ("files", count_text(status.files)),
        ("size", size_text(status.bytes)),
        ("size with parity", size_text(status.stored_bytes)),
        ("deleted data", size_text(status.deleted_bytes)),
        ("storage nodes up", format!("{up} of {}", status.stores.len())),
        ("clients", findings.clients().map_or_else(|| "?".to_owned(), |list| count_text(list.client_count))),
    ];
    let totals = totals
        .into_iter()
        .chain(upkeep(findings))
        .map(|(name, value)| html!("<div><dt>{}</dt><dd>{}</dd></div>", name, value));
    html!("<dl class=\"totals\">{}</dl>\n", totals.collect::<Html>())
}

/// The tables of nodes, clients and cache groups.
pub fn details(findings: &HealthFindings) -> Html {
    let machines: Vec<_> = MachineSummary::all(findings).iter().map(|machine| cells(&machine_row(machine))).collect();
    let machines =
        (machines.len() > 1).then(|| section("Machines", &table(&MACHINE_COLUMNS.0, MACHINE_COLUMNS.1, machines)));
    let loads: Vec<_> = load_rows(findings).iter().map(|row| cells(row)).collect();
    let loads = (!loads.is_empty()).then(|| section("Load", &table(&LOAD_COLUMNS.0, LOAD_COLUMNS.1, loads)));
    html!(
        "{}{}<div class=\"columns\">{}{}</div>{}{}",
        machines.unwrap_or_default(),
        section("Storage nodes", &storage_nodes(findings)),
        section("Metadata nodes", &metadata_nodes(findings)),
        section("Cache groups", &cache_groups(findings)),
        section("Clients", &clients(findings)),
        loads.unwrap_or_default(),
    )
}

/// The column of the state in the rows of both kinds of nodes.
const STATE_COLUMN: usize = 2;

fn with_state(texts: &[String], class: &str) -> Vec<Html> {
    let mut row = cells(texts);
    row[STATE_COLUMN] = html!("<span class=\"state {}\">{}</span>", class, texts[STATE_COLUMN]);
    row
}

fn metadata_nodes(findings: &HealthFindings) -> Html {
    let row = |meta: &MetaStatus| {
        let class = match meta.state.as_str() {
            "leader" | "follower" => "good",
            "down" => "bad",
            _ => "warning",
        };
        with_state(&meta_row(findings, meta), class)
    };
    let header = ["node", "address", "state", "version", "disk", "clock"];
    let nodes = table(&header, "><<<><", findings.status.metas.iter().map(row));
    html!("{}{}", nodes, remark(&format!("cluster {}", findings.status.cluster)))
}

fn storage_nodes(findings: &HealthFindings) -> Html {
    let row = |node: &StorageNode| {
        let class = match node.record.state {
            NodeState::Up => "good",
            NodeState::Draining => "warning",
            NodeState::Down => "bad",
        };
        let mut row = with_state(&store_row(findings, node), class);
        row.push(node.load.map(|load| limit_bar(load.used_bytes, node.capacity_bytes)).unwrap_or_default());
        row
    };
    let header =
        ["node", "address", "state", "version", "machine", "domain", "used", "capacity", "shards", "busy", "fill"];
    table(&header, "><<<<<>>>><", findings.storage_nodes().iter().map(row))
}

fn clients(findings: &HealthFindings) -> Html {
    let Some(list) = findings.clients() else { return remark("The leader does not list its clients.") };
    if list.client_count == 0 {
        return remark("No client is connected.");
    }
    let rows: Vec<_> =
        findings.listed_clients().iter().take(ROWS_MAX).map(|client| cells(&client_row(client))).collect();
    let others = more(list.client_count.saturating_sub(rows.len() as u64), "more client", "more clients");
    let header = ["client", "token", "user", "mountpoint or program", "since", "version", "unfinished writes"];
    html!("{}{}", table(&header, "<<<<<<>", rows), others)
}

fn cache_groups(findings: &HealthFindings) -> Html {
    let groups = findings.cache_groups();
    if groups.is_empty() {
        return remark("No clients share their caches. A mount joins a group with --cache-group NAME.");
    }
    let rows = groups.iter().take(ROWS_MAX).map(|group| cells(&group_row(group)));
    let others = more(groups.len().saturating_sub(ROWS_MAX) as u64, "more group", "more groups");
    html!("{}{}", table(&["group", "nodes", "size", "only for token"], "<>><", rows), others)
}

fn more(count: u64, one: &str, several: &str) -> Html {
    if count == 0 { Html::default() } else { remark(&format!("and {}", counted(count, one, several))) }
}
