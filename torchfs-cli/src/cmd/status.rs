//! `torchfs status`: whether all files are safe, then an overview of the cluster.

pub mod assessment;
mod down;
mod files;
mod loss;
mod peers;
pub mod repair;

pub use assessment::{Assessment, Findings, health_of};
pub use peers::Peers;

use super::meta::members;
use super::{connect, endpoint};
use crate::args::{GlobalArgs, StatusArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, count_text, counted, json, printable, size_text, table};
use assessment::disk_used_percent;
use std::io::{self, IsTerminal, Write};
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_core::meta::{self, Health, NodeState, RetainedTotals, StripeCondition};
use torchfs_core::rpc::Endpoint;
use torchfs_core::settings::{COLLECT_INTERVAL, GARBAGE_GRACE, HEARTBEAT_INTERVAL, NODE_DOWN_AFTER};
use torchfs_core::{Client, Error, Result};

/// Metadata nodes of earlier releases do not answer [`Client::health`]. After this time, [`Client::status`] is sent as
/// well. After the same time again, its answer is used.
const HEALTH_PATIENCE: Duration = Duration::from_secs(3);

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
    let (client, findings) = match Box::pin(find(global)).await {
        Ok(found) => found,
        Err(failure) => {
            if failure.exit == Exit::Unavailable && !args.json {
                writeln!(out, "UNREADABLE: the metadata cluster is down or unreachable")?;
                out.flush()?;
            }
            return Err(failure);
        }
    };
    let assessment = Assessment::new(&findings);
    let lists_files = args.files && findings.health.is_some();
    if args.json {
        let affected = if lists_files { Some(affected_files(&client).await?) } else { None };
        let status = json::StatusJson::new(&findings, &assessment, affected);
        if args.watch.is_some() { json::write_line(out, &status)? } else { json::write(out, &status)? }
    } else {
        write_text(out, &findings, &assessment)?;
        if lists_files {
            write_affected_files(out, &client).await?;
        }
    }
    out.flush()?;
    if args.files && !lists_files {
        let failure =
            CommandError::new(Exit::Failed, "the metadata nodes run an earlier release, which cannot list files");
        return Err(failure.hint("install this release on the metadata nodes"));
    }
    match assessment.exit {
        Exit::Ok => Ok(()),
        exit => Err(CommandError::silent(exit)),
    }
}

async fn find(global: &GlobalArgs) -> CommandResult<(Client, Findings)> {
    let client = connect(global).await?;
    let endpoint = endpoint(global).await?;
    let (status, health, peers) = fetch_settled_health(&client, &endpoint).await.map_err(no_status)?;
    let profile = match &health {
        Some(health) => health.profile,
        None => client.profile("/").await.map_err(no_status)?,
    };
    let reasons_down = down::reasons(&status, &endpoint).await;
    let bad_shards = match status.bad_shards {
        0 => Vec::new(),
        // Earlier releases only know the total.
        _ => timeout(HEALTH_PATIENCE, client.meta().bad_shards()).await.ok().and_then(Result::ok).unwrap_or_default(),
    };
    let security = timeout(HEALTH_PATIENCE, client.meta().security()).await.ok().and_then(Result::ok);
    let repair = repair::find(&client).await;
    let members = timeout(HEALTH_PATIENCE, members::find(&client)).await.ok().and_then(Result::ok);
    let restored = members.and_then(|(_, restored)| restored);
    let loss = match (&health, status.metas.iter().find(|meta| meta.id == status.leader)) {
        (Some(health), Some(leader)) if health.storage.lost_stripes > 0 => {
            loss::check(&client, &endpoint, &leader.addr).await.map_err(no_status)?
        }
        _ => None,
    };
    let retained = timeout(HEALTH_PATIENCE, client.meta().retained_totals()).await.ok().and_then(Result::ok);
    let findings = Findings {
        security,
        status,
        health,
        profile,
        reasons_down,
        bad_shards,
        repair,
        restored,
        loss,
        peers,
        retained,
    };
    Ok((client, findings))
}

/// Waits until each storage node has reported to the leader and is connected, or is marked as down. Until then, a node
/// that has just ended, or did not start, counts as up.
async fn fetch_settled_health(client: &Client, endpoint: &Endpoint) -> Result<(meta::Status, Option<Health>, Peers)> {
    let end = Instant::now() + NODE_DOWN_AFTER + HEARTBEAT_INTERVAL;
    loop {
        let (status, health) = fetch_health(client).await?;
        let peers = Peers::find(&status, endpoint).await;
        let is_doubtful = |store: &meta::StoreStatus| {
            let is_disconnected = peers.clients().is_some() && peers.store_version(store.record.uuid).is_none();
            store.record.state == NodeState::Up && (store.load.is_none() || is_disconnected)
        };
        if !status.stores.iter().any(is_doubtful) || Instant::now() >= end {
            return Ok((status, health, peers));
        }
        sleep(HEARTBEAT_INTERVAL / 2).await;
    }
}

/// Asks for the health of the cluster. Earlier releases only answer the status.
async fn fetch_health(client: &Client) -> Result<(meta::Status, Option<Health>)> {
    let known = |health: Health| (health.status.clone(), Some(health));
    let mut health = pin!(client.health());
    tokio::select! {
        answer = &mut health => return answer.map(known),
        () = sleep(HEALTH_PATIENCE) => {}
    }
    let status = tokio::select! {
        answer = &mut health => return answer.map(known),
        status = client.status() => status?,
    };
    match timeout(HEALTH_PATIENCE, health).await {
        Ok(answer) => answer.map(known),
        Err(_) => Ok((status, None)),
    }
}

fn no_status(error: Error) -> CommandError {
    let failure = CommandError::from(error);
    match failure.exit {
        Exit::Unavailable => failure.hint("start all metadata nodes; their logs tell what they wait for"),
        _ => failure,
    }
}

async fn affected_files(client: &Client) -> CommandResult<Vec<json::AffectedFileJson>> {
    let mut affected = Vec::new();
    files::for_each_affected(client, |path, condition| {
        affected.push(json::AffectedFileJson::new(path.bytes(), condition_word(condition)));
        Ok(())
    })
    .await?;
    Ok(affected)
}

async fn write_affected_files(out: &mut impl Write, client: &Client) -> CommandResult {
    writeln!(out)?;
    let names = NameStyle::for_stdout();
    let mut count = 0u64;
    files::for_each_affected(client, |path, condition| {
        count += 1;
        write!(out, "{:<13}", condition_word(condition))?;
        out.write_all(&names.bytes(path.bytes()))?;
        Ok(writeln!(out)?)
    })
    .await?;
    Ok(writeln!(out, "{} files affected", count_text(count))?)
}

/// The condition of a file that is not whole.
pub fn condition_word(condition: StripeCondition) -> &'static str {
    match condition {
        StripeCondition::Lost => "lost",
        StripeCondition::Unavailable => "unavailable",
        _ => "degraded",
    }
}

fn write_text(out: &mut impl Write, findings: &Findings, assessment: &Assessment) -> io::Result<()> {
    let Findings { status, health, repair, peers, retained, .. } = findings;
    writeln!(out, "{}", assessment.headline)?;
    assessment.reasons.iter().try_for_each(|reason| writeln!(out, "  {reason}"))?;
    assessment.warnings.iter().try_for_each(|warning| writeln!(out, "  warning: {warning}"))?;
    let repairs = repair.iter().flat_map(|repair| repair::lines(repair, &status.stores));
    repairs.into_iter().try_for_each(|line| writeln!(out, "  repair: {line}"))?;
    writeln!(out)?;
    writeln!(out, "cluster {}", status.cluster)?;
    writeln!(out)?;
    let mut metas = table(&["meta", "address", "state", "version", "disk", "clock"], "><<<><");
    for meta in &status.metas {
        let health = health_of(health.as_ref(), meta);
        let disk = health.and_then(disk_used_percent).map_or("?".to_owned(), |percent| format!("{percent} %"));
        let clock = health.map_or(String::new(), |health| clock_text(health.clock_ahead_ms));
        let version = version_text(peers.meta_version(meta.id));
        metas.add_row([meta.id.to_string(), meta.addr.clone(), meta.state.clone(), version, disk, clock]);
    }
    output::write_table(out, &metas)?;
    writeln!(out)?;
    let header = ["store", "address", "state", "version", "domain", "used", "capacity", "shards", "busy"];
    let mut stores = table(&header, "><<<<>>>>");
    status.stores.iter().for_each(|store| {
        stores.add_row(store_row(store, peers.store_version(store.record.uuid)));
    });
    output::write_table(out, &stores)?;
    writeln!(out)?;
    if let Some(list) = peers.clients() {
        peers::write_clients(out, list)?;
        writeln!(out)?;
    }
    write_totals(out, status, retained.unwrap_or_default())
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

/// The release of a node. Nodes that are down and those of earlier releases do not tell.
fn version_text(version: Option<&str>) -> String {
    version.map_or("?".to_owned(), |version| printable(version.as_bytes()))
}

fn store_row(store: &meta::StoreStatus, version: Option<&str>) -> Vec<String> {
    let load = |text: fn(meta::NodeLoad) -> String| store.load.map_or("?".to_owned(), text);
    vec![
        store.record.id.to_string(),
        printable(store.record.addr.as_bytes()),
        store_state(store.record.state).to_owned(),
        version_text(version),
        printable(store.record.domain.to_string().as_bytes()),
        load(|load| size_text(load.used_bytes)),
        size_text(store.load.map_or(store.record.capacity_bytes, |load| load.capacity_bytes)),
        load(|load| count_text(load.shards)),
        load(|load| load.requests.to_string()),
    ]
}

fn write_totals(out: &mut impl Write, status: &meta::Status, retained: RetainedTotals) -> io::Result<()> {
    let (bytes, stored) = (size_text(status.bytes), size_text(status.stored_bytes));
    writeln!(out, "files {}, {bytes}, stored as {stored}{}", count_text(status.files), factor_text(status))?;
    write_deleted(out, status.deleted_bytes, retained)?;
    let (stripes, degraded, bad) = (status.stripes, status.degraded_stripes, status.bad_shards);
    if degraded == 0 && bad == 0 {
        return writeln!(out, "stripes {}, all whole", count_text(stripes));
    }
    let (stripes, degraded, bad) = (count_text(stripes), count_text(degraded), count_text(bad));
    writeln!(out, "stripes {stripes}, {degraded} DEGRADED; shards damaged or gone: {bad}")
}

/// Says how much space deleted data still uses, and what `torchfs undelete` can restore, or when the space returns.
pub fn write_deleted(out: &mut impl Write, deleted_bytes: u64, retained: RetainedTotals) -> io::Result<()> {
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
            write_deleted(&mut out, deleted_bytes, RetainedTotals { versions, bytes }).expect("writes to memory");
            String::from_utf8(out).expect("text")
        };
        assert_eq!(text(0, 0, 0), "");
        assert_eq!(text(973 << 20, 0, 0), "deleted data still uses 973 MiB, which usually returns within 11 min\n");
        let both = "deleted data still uses 973 MiB, with parity\n  \
                    undelete can restore 17 deleted or replaced files with 251 MiB of content\n";
        assert_eq!(text(973 << 20, 17, 251 << 20), both);
    }
}
