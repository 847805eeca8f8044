//! `torchfs status`: whether all files are safe, then an overview of the cluster.

use super::connect;
use crate::args::{GlobalArgs, StatusArgs};
use crate::exit::{CommandError, CommandResult, Exit, verdict_result};
use crate::output::{
    self, NameStyle, condition_word, count_text, counted, json, printable, short_time_text, size_text, table,
};
use futures::TryStreamExt;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, SystemTime};
use tokio::time::sleep;
use torchfs_core::admin::{self, HealthFindings, HealthReport, ListedClient, MachineSummary, StorageNode};
use torchfs_core::messages::duration_text;
use torchfs_core::{Client, Error};
use torchfs_protocol::group::CacheGroupInfo;
use torchfs_protocol::meta::maintenance::ClusterOverview;
use torchfs_protocol::meta::{self, DelegationHolder, MetaStatus, NodeState, RetainedTotals, Timestamp};
use torchfs_protocol::rpc::{PeerKind, PeerList};
use torchfs_protocol::settings::{COLLECT_INTERVAL, GARBAGE_GRACE};

/// Number of clients, or of cache groups, in a table.
const CLIENTS_SHOWN_MAX: usize = 20;

/// Of more machines or storage nodes, a table has only those that need attention.
const NODES_SHOWN_MAX: usize = 32;

const BUSY_CLIENTS_SHOWN_MAX: usize = 10;

/// The headers and alignments of tables that the status page shows too.
pub const MACHINE_COLUMNS: ([&str; 5], &str) = (["machine", "rack", "nodes up", "used", "capacity"], "<<>>>");
pub const LOAD_COLUMNS: ([&str; 7], &str) =
    (["busiest clients", "token", "user", "mountpoint or program", "requests/s", "read/s", "written/s"], "<<<<>>>");

/// Moves to the first line of a terminal and clears everything below.
const CLEAR_SCREEN: &[u8] = b"\x1b[H\x1b[J";

/// A clock is shown if it differs from most metadata nodes by more than this.
const CLOCK_DIFFERENCE_MS: u64 = 1000;

pub async fn run(global: &GlobalArgs, args: StatusArgs) -> CommandResult {
    let Some(seconds) = args.watch else { return Box::pin(show(global, &args, &mut output::stdout())).await };
    loop {
        // A screen is written at once, so that it does not flicker.
        let mut screen = Vec::new();
        let outcome = Box::pin(show(global, &args, &mut screen)).await;
        let mut out = output::stdout();
        if !args.json && io::stdout().is_terminal() {
            out.write_all(CLEAR_SCREEN)?;
        }
        out.write_all(&screen)?;
        // The cluster may be back the next time.
        let lines = outcome.err().map(|failure| failure.lines("status")).unwrap_or_default();
        lines.iter().try_for_each(|line| writeln!(out, "{line}"))?;
        if !args.json {
            writeln!(out)?;
        }
        out.flush()?;
        sleep(Duration::from_secs(seconds)).await;
    }
}

/// Writes the status once.
async fn show(global: &GlobalArgs, args: &StatusArgs, out: &mut impl Write) -> CommandResult {
    let (client, report) = match Box::pin(find(global)).await {
        Ok(found) => found,
        Err(failure) => {
            if failure.exit == Exit::Unavailable && !args.json {
                writeln!(out, "UNREADABLE: the metadata cluster is down or unreachable")?;
                out.flush()?;
            }
            return Err(failure);
        }
    };
    if args.json {
        let affected: Option<Vec<_>> =
            if args.files { Some(admin::affected_files(&client).try_collect().await?) } else { None };
        let status = json::status(&report, affected.as_deref());
        if args.watch.is_some() { json::write_line(out, &status)? } else { json::write(out, &status)? }
    } else {
        write_text(out, &report)?;
        if args.files {
            write_affected_files(out, &client).await?;
        }
    }
    out.flush()?;
    verdict_result(report.verdict)
}

async fn find(global: &GlobalArgs) -> CommandResult<(Client, HealthReport)> {
    let client = connect(global).await?;
    let report = admin::health(&client).await.map_err(no_status)?;
    Ok((client, report))
}

fn no_status(error: Error) -> CommandError {
    let failure = CommandError::from(error);
    match failure.exit {
        Exit::Unavailable => failure.hint("start all metadata nodes; their logs show what they wait for"),
        _ => failure,
    }
}

async fn write_affected_files(out: &mut impl Write, client: &Client) -> CommandResult {
    writeln!(out)?;
    let (mut files, names, mut count) = (admin::affected_files(client), NameStyle::for_stdout(), 0);
    while let Some(file) = files.try_next().await? {
        count += 1;
        write!(out, "{:<13}", condition_word(file.condition))?;
        out.write_all(&names.bytes(file.path.bytes()))?;
        writeln!(out)?;
    }
    Ok(writeln!(out, "{} affected", counted(count, "file", "files"))?)
}

fn write_text(out: &mut impl Write, report: &HealthReport) -> io::Result<()> {
    let (findings, status) = (&report.findings, &report.findings.status);
    writeln!(out, "{report}")?;
    report.reasons.iter().try_for_each(|reason| writeln!(out, "  {reason}"))?;
    report.warnings.iter().try_for_each(|warning| writeln!(out, "  warning: {warning}"))?;
    report.repairs.iter().try_for_each(|line| writeln!(out, "  repair: {line}"))?;
    writeln!(out)?;
    writeln!(out, "cluster {}", status.cluster)?;
    writeln!(out)?;
    let machines = MachineSummary::all(findings);
    if machines.len() > 1 {
        let rows = machines.iter().map(|machine| (machine_row(machine), machine.running_nodes < machine.nodes));
        write_nodes(out, (&MACHINE_COLUMNS.0, MACHINE_COLUMNS.1), rows.collect(), "machines")?;
    }
    let mut metas = table(&["meta", "address", "state", "version", "disk", "clock"], "><<<><");
    metas.add_rows(status.metas.iter().map(|meta| meta_row(findings, meta)));
    output::write_table(out, &metas)?;
    writeln!(out)?;
    let header = ["store", "address", "state", "version", "machine", "domain", "used", "capacity", "shards", "busy"];
    let row = |node: &StorageNode| (store_row(findings, node), node.record.state != NodeState::Up);
    write_nodes(out, (&header, "><<<<<>>>>"), findings.storage_nodes().iter().map(row).collect(), "storage nodes")?;
    if let Some(list) = findings.clients() {
        write_clients(out, list, &findings.listed_clients())?;
        writeln!(out)?;
    }
    let loads = load_rows(findings);
    if !loads.is_empty() {
        output::write_table(out, table(&LOAD_COLUMNS.0, LOAD_COLUMNS.1).add_rows(loads))?;
        writeln!(out)?;
    }
    if let Some(holders) = findings.holders.as_ref().filter(|holders| !holders.is_empty()) {
        write_holders(out, holders)?;
        writeln!(out)?;
    }
    if !findings.cache_groups().is_empty() {
        write_cache_groups(out, findings.cache_groups())?;
        writeln!(out)?;
    }
    upkeep(findings).iter().try_for_each(|(name, text)| writeln!(out, "{name}: {text}"))?;
    write_totals(out, status, findings.retained, &findings.overview)?;
    let origins = findings.origins.unwrap_or_default();
    let at_origins = output::origin_text(origins.files, origins.bytes.try_into().unwrap_or(u64::MAX));
    at_origins.iter().try_for_each(|line| writeln!(out, "{line}"))
}

/// Writes a table whose rows tell whether they need attention.
fn write_nodes(
    out: &mut impl Write,
    (header, alignments): (&[&str], &str),
    rows: Vec<(Vec<String>, bool)>,
    what: &str,
) -> io::Result<()> {
    let all = rows.len();
    let shown = rows.into_iter().filter(|(_, needs_attention)| all <= NODES_SHOWN_MAX || *needs_attention);
    let shown: Vec<_> = shown.map(|(row, _)| row).take(NODES_SHOWN_MAX).collect();
    let hidden = all - shown.len();
    if hidden == 0 || hidden < all {
        output::write_table(out, table(header, alignments).add_rows(shown))?;
    }
    if hidden > 0 {
        writeln!(out, "{hidden} of {all} {what} are not shown: `torchfs node ls` lists all nodes")?;
    }
    writeln!(out)
}

pub fn machine_row(machine: &MachineSummary) -> Vec<String> {
    let [name, rack] = [&machine.name, &machine.rack].map(|text| printable(text.as_bytes()));
    let up = format!("{} of {}", machine.running_nodes, machine.nodes);
    vec![name, rack, up, size_text(machine.used_bytes), size_text(machine.capacity_bytes)]
}

pub fn load_rows(findings: &HealthFindings) -> Vec<Vec<String>> {
    let rows = findings.busy_clients().into_iter().take(BUSY_CLIENTS_SHOWN_MAX).map(|(load, token_name)| {
        let token = token_name.or_else(|| load.token.map(|id| id.to_string()));
        let texts = [Some(load.host.clone()), token, load.user.clone(), load.program.clone()];
        let bytes =
            load.usage.map(|usage| [usage.read_bytes_per_second, usage.written_bytes_per_second].map(size_text));
        let numbers =
            [count_text(load.requests_per_second)].into_iter().chain(bytes.unwrap_or(["?"; 2].map(str::to_owned)));
        texts.into_iter().map(|text| printable(text.unwrap_or_default().as_bytes())).chain(numbers).collect()
    });
    rows.collect()
}

/// The tolerance, the latest backup, and the first expiry of a certificate.
pub fn upkeep(findings: &HealthFindings) -> Vec<(&'static str, String)> {
    let age = findings.backup_age().map_or("none".to_owned(), |age| format!("{} ago", duration_text(age)));
    let expiry = findings.first_expiry().map(|(time, _)| ("certificates valid until", short_time_text(time)));
    let backup = Some(("latest backup", age));
    let tolerance = findings.tolerance_summary().map(|text| ("tolerance", text));
    [tolerance, backup, expiry].into_iter().flatten().collect()
}

/// The error of a node's clock, if it is large.
fn clock_text(ahead_ms: i64) -> String {
    let seconds = ahead_ms as f64 / 1000.0;
    if ahead_ms.unsigned_abs() > CLOCK_DIFFERENCE_MS { format!("{seconds:+.1} s") } else { String::new() }
}

/// The state of a storage node in a table.
pub fn store_state(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Down => "DOWN",
        NodeState::Draining => "draining",
    }
}

/// The release of a node. Nodes that are down do not report it.
fn version_text(version: Option<&str>) -> String {
    version.map_or("?".to_owned(), |version| printable(version.as_bytes()))
}

/// The cells of a metadata node. The status page shows these rows too.
pub fn meta_row(findings: &HealthFindings, meta: &MetaStatus) -> Vec<String> {
    let disk = findings.disk_used_percent(meta.id).map_or("?".to_owned(), |percent| format!("{percent} %"));
    let clock = findings.meta_health(meta.id).map_or(String::new(), |health| clock_text(health.clock_ahead_ms));
    let version = version_text(findings.meta_version(meta.id));
    vec![meta.id.to_string(), meta.addr.clone(), meta.state.clone(), version, disk, clock]
}

pub fn store_row(findings: &HealthFindings, node: &StorageNode) -> Vec<String> {
    let machine = findings.machines().iter().find(|machine| machine.nodes.contains(&node.record.id));
    let load = |text: fn(meta::NodeLoad) -> String| node.load.map_or("?".to_owned(), text);
    vec![
        node.record.id.to_string(),
        printable(node.record.addr.as_bytes()),
        store_state(node.record.state).to_owned(),
        version_text(node.version.as_deref()),
        machine.map_or("?".to_owned(), |machine| printable(machine.name.as_bytes())),
        printable(node.record.domain.to_string().as_bytes()),
        load(|load| size_text(load.used_bytes)),
        size_text(node.capacity_bytes),
        load(|load| count_text(load.shards)),
        load(|load| load.requests.to_string()),
    ]
}

/// Writes the clients as a table, the first ones and a count.
fn write_clients(out: &mut impl Write, list: &PeerList, clients: &[ListedClient]) -> io::Result<()> {
    if list.client_count == 0 {
        return writeln!(out, "no clients");
    }
    let header = ["client", "token", "user", "mountpoint or program", "since", "version", "unfinished writes"];
    let mut rows = table(&header, "<<<<<<>");
    for client in clients.iter().take(CLIENTS_SHOWN_MAX) {
        rows.add_row(client_row(client));
    }
    output::write_table(out, &rows)?;
    match list.client_count.saturating_sub(CLIENTS_SHOWN_MAX as u64) {
        0 => Ok(()),
        others => {
            let others = counted(others, "more client", "more clients");
            writeln!(
                out,
                "and {others}; all have {}",
                counted(list.unfinished_writes, "unfinished write", "unfinished writes")
            )
        }
    }
}

/// Writes the clients that hold directories for write-back, the first ones and a count.
fn write_holders(out: &mut impl Write, holders: &[DelegationHolder]) -> io::Result<()> {
    for holder in holders.iter().take(CLIENTS_SHOWN_MAX) {
        writeln!(out, "write-back: {holder} holds directories")?;
    }
    match holders.len().saturating_sub(CLIENTS_SHOWN_MAX) {
        0 => Ok(()),
        others => writeln!(out, "and {}", counted(others as u64, "more client", "more clients")),
    }
}

/// Writes the cache groups as a table, the first ones and a count.
fn write_cache_groups(out: &mut impl Write, groups: &[CacheGroupInfo]) -> io::Result<()> {
    let columns = if groups.iter().any(|group| group.token.is_some()) { 4 } else { 3 };
    let mut rows = table(&["cache group", "nodes", "size", "only for token"][..columns], &"<>><"[..columns]);
    for group in groups.iter().take(CLIENTS_SHOWN_MAX) {
        rows.add_row(&group_row(group)[..columns]);
    }
    output::write_table(out, &rows)?;
    match groups.len().saturating_sub(CLIENTS_SHOWN_MAX) {
        0 => Ok(()),
        others => writeln!(out, "and {}", counted(others as u64, "more group", "more groups")),
    }
}

pub fn group_row(group: &CacheGroupInfo) -> Vec<String> {
    let token = group.token.map(|id| id.to_string()).unwrap_or_default();
    let (nodes, size) = (count_text(group.nodes.len() as u64), size_text(json::group_size_bytes(group)));
    vec![printable(group.name.as_bytes()), nodes, size, token]
}

pub fn client_row(listed: &ListedClient) -> Vec<String> {
    let (client, info) = (&listed.client, &listed.client.info);
    let token = listed.token_name.clone().or_else(|| listed.token.map(|id| id.to_string()));
    let [token, user] = [token, listed.user.clone()].map(|text| printable(text.unwrap_or_default().as_bytes()));
    let what = match &info.kind {
        PeerKind::Mount(text) | PeerKind::Program(text) => printable(text.as_bytes()),
        PeerKind::Store(uuid) => uuid.to_string(),
    };
    let since = Timestamp::from(SystemTime::now()).minus(Duration::from_secs(info.age_seconds));
    let unfinished = if info.unfinished_writes > 0 { info.unfinished_writes.to_string() } else { String::new() };
    let host = if info.host.is_empty() { client.addr.to_string() } else { printable(info.host.as_bytes()) };
    vec![host, token, user, what, short_time_text(since), printable(info.version.as_bytes()), unfinished]
}

fn write_totals(
    out: &mut impl Write,
    status: &meta::Status,
    retained: RetainedTotals,
    overview: &ClusterOverview,
) -> io::Result<()> {
    let (bytes, stored) = (size_text(status.bytes), size_text(status.stored_bytes));
    writeln!(out, "files {}, {bytes}, stored as {stored}{}", count_text(status.files), factor_text(status))?;
    write_deleted(out, status.deleted_bytes, retained, Some(overview))?;
    let (stripes, degraded, bad) = (status.stripes, status.degraded_stripes, status.bad_shards);
    if degraded == 0 && bad == 0 {
        return writeln!(out, "stripes {}, all intact", count_text(stripes));
    }
    let (stripes, degraded, bad) = (count_text(stripes), count_text(degraded), count_text(bad));
    writeln!(out, "stripes {stripes}, {degraded} DEGRADED; shards damaged or gone: {bad}")
}

/// Says how much space deleted data still uses, and what `torchfs undelete` can restore, or when the space returns.
pub fn write_deleted(
    out: &mut impl Write,
    deleted_bytes: u64,
    retained: RetainedTotals,
    overview: Option<&ClusterOverview>,
) -> io::Result<()> {
    let kept_bytes = overview.and_then(|overview| overview.backup).map_or(0, |backup| backup.kept_bytes);
    if kept_bytes > 0 {
        writeln!(
            out,
            "backups keep {} of deleted and moved data, until the next `torchfs meta backup`",
            size_text(kept_bytes)
        )?;
    }
    let deleted_bytes = deleted_bytes.saturating_sub(kept_bytes);
    let minutes = (GARBAGE_GRACE + COLLECT_INTERVAL).as_secs() / 60;
    let deleted = size_text(deleted_bytes);
    if retained.versions == 0 {
        return match deleted_bytes {
            0 => Ok(()),
            _ => writeln!(out, "deleted data still uses {deleted}, which usually returns within {minutes} min"),
        };
    }
    let files = counted(retained.versions, "deleted or replaced file", "deleted or replaced files");
    writeln!(out, "deleted data still uses {deleted}, with parity")?;
    writeln!(out, "  undelete can restore {files} with {} of content", size_text(retained.bytes))
}

/// The ratio of stored bytes to file sizes. Omitted for extreme values, which a few small files cause.
fn factor_text(status: &meta::Status) -> String {
    let factor = status.stored_bytes as f64 / status.bytes.max(1) as f64;
    if (0.1..10.0).contains(&factor) { format!(" ({factor:.2} x)") } else { String::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_of_deleted_data_is_explained() {
        let text = |deleted_bytes, versions, bytes| {
            let mut out = Vec::new();
            write_deleted(&mut out, deleted_bytes, RetainedTotals { versions, bytes }, None).expect("writes to memory");
            String::from_utf8(out).expect("text")
        };
        assert_eq!(text(0, 0, 0), "");
        assert_eq!(text(973 << 20, 0, 0), "deleted data still uses 973 MiB, which usually returns within 11 min\n");
        let both = "deleted data still uses 973 MiB, with parity\n  \
                    undelete can restore 17 deleted or replaced files with 251 MiB of content\n";
        assert_eq!(text(973 << 20, 17, 251 << 20), both);
    }
}
