//! `torchfs stats`: statistics of a mount or agent on this machine, once or continuously.

pub(super) mod epochs;
pub(super) mod waste;

use super::agent::SavedEpochs;
use super::cache_owner::{CacheOwner, connect_agent};
use super::paths::{MountPath, mount_error};
use crate::args::{GlobalArgs, StatsArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, count_text, counted, json, micros_text, printable, short_time_text, size_text, wrapped};
use std::fmt::Display;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use torchfs_core::cache::{CacheDiskStats, CacheStats};
use torchfs_core::config::{mounted_directories, url_path};
use torchfs_core::content::OriginStats;
use torchfs_core::control::OutageStats;
use torchfs_core::traffic::TrafficStats;
use torchfs_core::{CacheGroupStats, Error, ErrorKind, MemoryStats, WriteBackStats};
use torchfs_fuse::control::{MountReport, MountStats, RestartStats};
use torchfs_protocol::latency::LatencyStats;

/// Lines between repeated table headers.
const LINES_PER_HEAD: u64 = 20;

/// The columns of `--watch`.
const WATCH_HEAD: [&str; 9] =
    ["opens/s", "reads", "from cache/s", "storage/s", "meta req/s", "store req/s", "in flight", "received/s", "used/s"];
const WATCH_WIDTHS: [usize; 9] = [9, 14, 13, 13, 11, 11, 9, 11, 11];

/// Number of small files written one by one from which on a faster way is named.
const SMALL_FILES_MIN: u64 = 200;

/// A cached file takes up to this much more than its length on the usual file systems.
const DISK_BLOCK_BYTES: u64 = 4096;

pub(super) const READ_ONLY_NOTE: &str =
    "This read-only mount does not see reads of files in memory, so epochs that the kernel served have no row.";

/// A mount answers from memory; after this time it counts as hanging.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

/// A read of a hanging mount keeps its thread. This limits them for `torchfs web`, which asks again and again.
static MOUNT_READS: Semaphore = Semaphore::const_new(4);

pub async fn run(global: &GlobalArgs, args: StatsArgs) -> CommandResult {
    let means_agent = match &args.path {
        Some(path) => url_path(path.as_os_str()).is_some(),
        None => mounted_directories()?.is_empty(),
    };
    let found = find(global, args.path).await;
    // Scripts get the empty list of an agent that runs.
    let has_none =
        found.as_ref().map_or_else(|it| it.exit != Exit::Unavailable, |(_, it)| it.epochs.is_empty() && !args.json);
    if args.epochs
        && means_agent
        && has_none
        && let Ok(Some(SavedEpochs { saved, epochs, .. })) = SavedEpochs::find(global).await
    {
        remark!(global, "these are the epochs that an agent saved last, at {}", short_time_text(saved));
        let mut out = output::stdout();
        if args.json {
            json::write(&mut out, &epochs)?;
        } else {
            epochs::write(&mut out, &epochs)?;
        }
        return Ok(out.flush()?);
    }
    let (owner, report) = found?;
    match args.watch {
        Some(seconds) => watch(&owner, report, Duration::from_secs(seconds), args.json).await,
        None if args.epochs => show_epochs(&mut output::stdout(), &owner, report, args.json),
        None => show(&mut output::stdout(), &owner, &report, args.json),
    }
}

/// Finds the mount or agent of a path, or the only one, and reads its statistics.
async fn find(global: &GlobalArgs, path: Option<PathBuf>) -> CommandResult<(CacheOwner, MountReport)> {
    let owner = match path {
        None => CacheOwner::only(global).await?,
        Some(url) if url_path(url.as_os_str()).is_some() => CacheOwner::running_agent(global).await?,
        Some(path) => match read_mount(&path).await {
            Err(failure) if failure.exit == Exit::NotFound => {
                CacheOwner::Mount(MountPath::find(&path).await?.mountpoint)
            }
            report => return Ok((CacheOwner::Mount(path), report?)),
        },
    };
    let report = read(&owner).await?;
    Ok((owner, report))
}

pub(super) async fn read(owner: &CacheOwner) -> CommandResult<MountReport> {
    match owner {
        CacheOwner::Mount(mountpoint) => read_mount(mountpoint).await,
        CacheOwner::Agent(socket) => Ok(connect_agent(socket).await?.stats().await?),
    }
}

async fn read_mount(mountpoint: &Path) -> CommandResult<MountReport> {
    let (file, mount) = (mountpoint.join(".torchfs/stats"), mountpoint.display().to_string());
    let reading = async {
        let permit = MOUNT_READS.acquire().await;
        let reading = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            // The file is stale if the server was restarted while it was open.
            let is_stale = |error: &io::Error| error.kind() == io::ErrorKind::StaleNetworkFileHandle;
            std::fs::read_to_string(&file)
                .or_else(|error| if is_stale(&error) { std::fs::read_to_string(&file) } else { Err(error) })
        });
        reading.await
    };
    let Ok(text) = tokio::time::timeout(ANSWER_DEADLINE, reading).await else {
        return Err(CommandError::new(Exit::Unavailable, format!("the mount on {mount} does not respond")));
    };
    let text = text.unwrap_or_else(|_| Err(io::Error::other("reading was cancelled")));
    let text = text.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            CommandError::new(Exit::NotFound, format!("{mount} is not a TorchFS mountpoint"))
        }
        _ => mount_error(mountpoint, "read its stats", error).context(&mount),
    })?;
    let parsed = serde_json::from_str(&text);
    Ok(parsed.map_err(|error| {
        Error::caused(ErrorKind::Protocol, format!("{mount}: the mount runs another version of torchfs"), error)
    })?)
}

fn show(out: &mut impl Write, owner: &CacheOwner, report: &MountReport, as_json: bool) -> CommandResult {
    if as_json {
        json::write(out, report)?;
    } else {
        let (group, holder) = (report.cache_group.as_ref(), report.awaited_holder.as_ref());
        write_text(out, owner, &report.stats, report.traffic, group, holder)?;
        write_waste(out, report)?;
        report.cache_disk.iter().try_for_each(|disk| write_disk(out, disk))?;
        report.restarts.iter().try_for_each(|restarts| write_restarts(out, restarts))?;
        report.memory.iter().try_for_each(|memory| write_memory(out, memory))?;
        write_origin(out, report.origin)?;
        write_queue(out, &report.write_back.clone().unwrap_or_default())?;
    }
    Ok(out.flush()?)
}

fn show_epochs(out: &mut impl Write, owner: &CacheOwner, report: MountReport, as_json: bool) -> CommandResult {
    if as_json {
        json::write(out, &report.epochs)?;
    } else if report.epochs.is_empty() {
        match report.stats.cache {
            Some(_) => epochs::write(out, &[])?,
            None => writeln!(out, "epochs are counted only with a cache")?,
        }
        write_waste(out, &report)?;
    } else if matches!(owner, CacheOwner::Mount(mountpoint) if mountpoint.join(".torchfs").is_symlink()) {
        // Only mounts that began as read-only have this link.
        let waste = waste::of_report(&report);
        epochs::write_with(out, &epochs::without_leftovers(report.epochs), waste)?;
        writeln!(out, "{}", wrapped(READ_ONLY_NOTE, "  "))?;
    } else {
        epochs::write(out, &report.epochs)?;
    }
    Ok(out.flush()?)
}

fn write_waste(out: &mut impl Write, report: &MountReport) -> io::Result<()> {
    waste::of_report(report).map_or(Ok(()), |verdict| writeln!(out, "\n{}", wrapped(&verdict, "  ")))
}

fn write_text(
    out: &mut impl Write,
    owner: &CacheOwner,
    stats: &MountStats,
    traffic: TrafficStats,
    group: Option<&CacheGroupStats>,
    awaited_holder: Option<&OutageStats>,
) -> io::Result<()> {
    let state = match owner {
        CacheOwner::Mount(_) => "mounted",
        CacheOwner::Agent(_) => "the agent has run",
    };
    writeln!(out, "{state} for {} s", count_text(stats.uptime_seconds))?;
    // One operation is the request for these statistics.
    let others = stats.operations_in_flight.saturating_sub(1);
    writeln!(
        out,
        "{}; {} in progress",
        counted(stats.opens, "file was opened", "files were opened"),
        counted(others, "operation", "operations"),
    )?;
    if let Some(waits) = &stats.waits {
        writeln!(out, "WAITING for {}, for {} s: see `torchfs status`", waits.part, count_text(waits.seconds))?;
    }
    if let Some(waits) = awaited_holder {
        let (holder, seconds) = (printable(waits.part.as_bytes()), count_text(waits.seconds));
        writeln!(out, "WAITING for {holder} to store its changes (write-back), for {seconds} s")?;
    }
    match &stats.cache {
        Some(cache) => write_cache(out, owner, stats, cache, &sources_text(cache, traffic, group))?,
        None => writeln!(out, "no cache: every read goes to the cluster")?,
    }
    if let Some(group) = group {
        write_group(out, group)?;
    }
    write_traffic(out, owner, &traffic)?;
    writeln!(out)?;
    let asked = &stats.requests;
    let latencies = [
        ("metadata reads", asked.metadata_reads),
        ("metadata writes", asked.metadata_writes),
        ("storage reads", asked.storage_reads),
        ("storage writes", asked.storage_writes),
    ];
    output::write_latencies(out, "requests", &latencies)?;
    write_advice(out, owner, &stats.small_files_written)
}

/// Where the bytes came from. In a group, those from storage are all that this machine has received, also as an owner.
fn sources_text(cache: &CacheStats, traffic: TrafficStats, group: Option<&CacheGroupStats>) -> String {
    let cached = size_text(cache.cache_bytes);
    match group {
        Some(group) => {
            let (shared, stored) = (size_text(group.read_bytes), size_text(traffic.received_bytes));
            format!(
                "{cached} from the cache, {shared} from the group, {stored} from storage (including fetches as owner node)"
            )
        }
        None => format!("{cached} from the cache, {} from storage", size_text(cache.storage_bytes)),
    }
}

fn write_group(out: &mut impl Write, group: &CacheGroupStats) -> io::Result<()> {
    writeln!(
        out,
        "cache group {}: {}; this one holds {} of {}",
        printable(group.name.as_bytes()),
        counted(group.nodes, "node", "nodes"),
        size_text(group.held_bytes),
        size_text(group.size_bytes),
    )?;
    if group.size_bytes == 0 {
        writeln!(out, "  this one only reads, and serves nothing")?;
    }
    writeln!(
        out,
        "  {} received from other nodes; as owner node, {} fetched from storage and {} served",
        size_text(group.received_bytes),
        size_text(group.fetched_bytes),
        size_text(group.served_bytes),
    )?;
    if group.failures > 0 || group.avoided_nodes > 0 {
        let avoided = counted(group.avoided_nodes, "node is", "nodes are");
        let failures = counted(group.failures, "failure", "failures");
        writeln!(out, "  {failures}; {avoided} avoided now: see docs/operations/cache-groups.md")?;
    }
    Ok(())
}

fn write_traffic(out: &mut impl Write, owner: &CacheOwner, traffic: &TrafficStats) -> io::Result<()> {
    let (received, used) = (traffic.received_bytes, traffic.used_bytes);
    let url = owner.bucket_url();
    let source = url.as_deref().unwrap_or("storage nodes");
    write!(out, "network: {} received from {source} for {} used by readers", size_text(received), size_text(used))?;
    if used > 0 {
        write!(out, " ({:.2} bytes per byte)", received as f64 / used as f64)?;
    }
    if url.is_some() {
        return writeln!(out);
    }
    let hedged = counted(traffic.spare_requests, "hedged read", "hedged reads");
    writeln!(out, "\n{hedged} for late, missing or damaged shards, {} of them won", count_text(traffic.spares_won))
}

fn write_disk(out: &mut impl Write, disk: &CacheDiskStats) -> io::Result<()> {
    let failures = counted(disk.failures, "failure", "failures");
    match &disk.set_aside {
        Some(cause) => {
            writeln!(out, "\nthe cache disk is DISABLED, and has had {failures}: {}", printable(cause.as_bytes()))?;
            writeln!(out, "nothing new is cached, and writes wait in memory: see docs/operations/cache-disk.md")
        }
        None if disk.failures > 0 => {
            writeln!(out, "\nthe cache disk has had {failures}: see docs/operations/cache-disk.md")
        }
        None => Ok(()),
    }
}

fn write_restarts(out: &mut impl Write, restarts: &RestartStats) -> io::Result<()> {
    let Some(last) = &restarts.last else { return Ok(()) };
    let causes: Vec<String> = restarts.causes.iter().map(|(cause, count)| format!("{cause} {count}")).collect();
    let text = format!("{} ({}); last time, {last}", counted(restarts.count, "restart", "restarts"), causes.join(", "));
    writeln!(out, "\n{}\nthe time and all other counters began then", printable(text.as_bytes()))
}

fn write_memory(out: &mut impl Write, memory: &MemoryStats) -> io::Result<()> {
    write!(out, "\nmemory: a budget of {}", size_text(memory.budget_bytes))?;
    match memory.limit_bytes {
        Some(limit) => {
            let (limit, source) = (size_text(limit), printable(memory.source.as_bytes()));
            writeln!(out, ", the default for a {source} with {limit}; --memory or TORCHFS_MEMORY sets another")
        }
        None => writeln!(out, ", set by --memory or TORCHFS_MEMORY"),
    }
}

fn write_origin(out: &mut impl Write, origin: OriginStats) -> io::Result<()> {
    if origin.fetches == 0 {
        return Ok(());
    }
    let (fetched, stored) = (size_text(origin.fetched_bytes), size_text(origin.stored_bytes));
    write!(
        out,
        "\nlazy files: {fetched} fetched from origins in {}, {stored} stored",
        counted(origin.fetches, "request", "requests")
    )?;
    match origin.failed_bytes {
        0 => writeln!(out),
        failed => writeln!(out, "; {} could not be stored, see the log", size_text(failed)),
    }
}

/// Shows the write-back queue, if it was ever used.
fn write_queue(out: &mut impl Write, queue: &WriteBackStats) -> io::Result<()> {
    if *queue == WriteBackStats::default() {
        return Ok(());
    }
    write!(out, "\nwrite-back: {} queued", counted(queue.queued_changes, "change", "changes"))?;
    if queue.queued_changes > 0 {
        write!(out, " with {}, the oldest for {} ms", size_text(queue.queued_bytes), count_text(queue.oldest_ms))?;
    }
    writeln!(out, "; {} delegated", counted(queue.directories, "directory", "directories"))?;
    write!(
        out,
        "{} committed in {}; {}",
        counted(queue.committed_changes, "change", "changes"),
        counted(queue.commits, "request", "requests"),
        counted(queue.recalls, "recall", "recalls"),
    )?;
    match queue.refused_changes {
        0 => writeln!(out)?,
        refused => writeln!(out, "; {} refused", counted(refused, "change", "changes"))?,
    }
    match &queue.refusal {
        Some(refusal) => writeln!(out, "REFUSED: {}", printable(refusal.as_bytes())),
        None => Ok(()),
    }
}

/// Names a faster way if many small files were written one by one, as `cp -r`, `tar` and `rsync` do.
fn write_advice(out: &mut impl Write, owner: &CacheOwner, small: &LatencyStats) -> io::Result<()> {
    if small.requests < SMALL_FILES_MIN {
        return Ok(());
    }
    let batches = match owner {
        CacheOwner::Mount(_) => {
            "To copy a directory, `torchfs sync` and `torchfs put -r` are many times as fast: \
             see docs/mount/mounting.md"
        }
        CacheOwner::Agent(_) => "`pipe` and `put` of fsspec store many files at once: see docs/python/fsspec.md",
    };
    writeln!(out)?;
    writeln!(
        out,
        "{} small files were written one by one, and each waited {} for the cluster (median). {batches}",
        count_text(small.requests),
        micros_text(small.p50_us)
    )?;
    writeln!(
        out,
        "After `torchfs policy set DIR --write-back`, new small files wait only if a program syncs them. A crash then \
         loses the last second of changes there: see docs/mount/write-back.md"
    )
}

fn write_cache(
    out: &mut impl Write,
    owner: &CacheOwner,
    stats: &MountStats,
    cache: &CacheStats,
    sources: &str,
) -> io::Result<()> {
    writeln!(
        out,
        "cache: {} of {} in {}; {} evicted (eviction {})",
        size_text(cache.used_bytes),
        size_text(cache.limit_bytes),
        counted(cache.files, "file", "files"),
        count_text(cache.evictions),
        stats.eviction,
    )?;
    let disk_bytes = cache.used_bytes + cache.files * DISK_BLOCK_BYTES;
    if disk_bytes > cache.used_bytes + cache.used_bytes / 10 {
        writeln!(out, "  (these are file sizes; in disk blocks, small files take up to {})", size_text(disk_bytes))?;
    }
    writeln!(
        out,
        "{} prefetched, {} of them left unread (prefetch {})",
        counted(cache.ahead_files, "file", "files"),
        count_text(cache.ahead_wasted),
        stats.prefetch,
    )?;
    if cache.pinned_files > 0 {
        let files = counted(cache.pinned_files, "file", "files");
        writeln!(out, "pinned: {} in {files}", size_text(cache.pinned_bytes))?;
    }
    let (noun, uncounted) = match owner {
        CacheOwner::Mount(_) => ("mount", "most repeated reads are served from memory and are not counted"),
        CacheOwner::Agent(_) => ("agent", "records and other ranges that bypass the cache are not counted"),
    };
    writeln!(
        out,
        "reads that came to the {noun}: {}, {} ({}); {sources}",
        counted(cache.hits, "hit", "hits"),
        counted(cache.misses, "miss", "misses"),
        rate_text(cache.hits, cache.misses),
    )?;
    writeln!(out, "  ({uncounted}; --epochs has the hit rates)")?;
    if cache.sibling_bytes > 0 {
        writeln!(
            out,
            "{} were copied from other mounts that share the cache directory",
            size_text(cache.sibling_bytes)
        )?;
    }
    Ok(())
}

/// The part of the reads that did not wait for storage, rounded down.
fn rate_text(hits: u64, misses: u64) -> String {
    match hits + misses {
        0 => "no reads".to_owned(),
        all => format!("{:.1} % hits", (hits as f64 * 1000.0 / all as f64).floor() / 10.0),
    }
}

/// Prints a line or a JSON object per interval until Ctrl-C.
async fn watch(owner: &CacheOwner, mut before: MountReport, interval: Duration, as_json: bool) -> CommandResult {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    for line in 0.. {
        ticks.tick().await;
        let now = read(owner).await?;
        let mut out = output::stdout();
        if as_json {
            json::write_line(&mut out, &now)?;
        } else {
            if line % LINES_PER_HEAD == 0 {
                write_cells(&mut out, WATCH_HEAD)?;
            }
            write_change(&mut out, &before, &now, interval.as_secs_f64())?;
        }
        out.flush()?;
        before = now;
    }
    Ok(())
}

/// Writes a line of `--watch`: the rates between two reports.
fn write_change(out: &mut impl Write, before: &MountReport, now: &MountReport, seconds: f64) -> io::Result<()> {
    let traffic = now.traffic.since(&before.traffic);
    let (before, now) = (&before.stats, &now.stats);
    let grown = |of: fn(&MountStats) -> u64| of(now).saturating_sub(of(before));
    let per_second = |count: u64| (count as f64 / seconds).round() as u64;
    let rate = |of| per_second(grown(of));
    let cells = [
        count_text(rate(|stats| stats.opens)),
        rate_text(grown(|stats| cache_of(stats).hits), grown(|stats| cache_of(stats).misses)),
        size_text(rate(|stats| cache_of(stats).cache_bytes)),
        size_text(rate(|stats| cache_of(stats).storage_bytes)),
        count_text(rate(|stats| stats.requests.metadata_reads.requests + stats.requests.metadata_writes.requests)),
        count_text(rate(|stats| stats.requests.storage_reads.requests + stats.requests.storage_writes.requests)),
        now.requests.in_flight.to_string(),
        size_text(per_second(traffic.received_bytes)),
        size_text(per_second(traffic.used_bytes)),
    ];
    write_cells(out, cells)
}

fn write_cells(out: &mut impl Write, cells: [impl Display; 9]) -> io::Result<()> {
    let cells = cells.iter().zip(WATCH_WIDTHS).map(|(cell, width)| format!("{cell:>width$}"));
    writeln!(out, "{}", cells.collect::<Vec<_>>().join(" "))
}

fn cache_of(stats: &MountStats) -> CacheStats {
    stats.cache.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats() -> MountStats {
        let cache = CacheStats { hits: 3009, misses: 1, files: 1, ..CacheStats::default() };
        MountStats {
            uptime_seconds: 60,
            opens: 45_000,
            operations_in_flight: 1,
            eviction: "schedule".to_owned(),
            prefetch: "auto".to_owned(),
            cache: Some(cache),
            epochs: Vec::new(),
            metadata_remembered: 0,
            requests: Default::default(),
            small_files_written: LatencyStats::default(),
            waits: None,
        }
    }

    fn shown(stats: &MountStats) -> String {
        let mut out = Vec::new();
        write_text(&mut out, &CacheOwner::Mount("/mnt".into()), stats, TrafficStats::default(), None, None)
            .expect("writes to memory");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn counts_use_singular_and_exclude_the_request_itself() {
        let text = shown(&stats());
        assert!(text.contains("\n45,000 files were opened; 0 operations in progress\n"), "{text}");
        assert!(text.contains("reads that came to the mount: 3,009 hits, 1 miss (99.9 % hits)"), "{text}");
        assert!(text.contains(" in 1 file; "), "{text}");
        let text = shown(&MountStats { operations_in_flight: 3, ..stats() });
        assert!(text.contains("2 operations in progress\n"), "{text}");
    }

    #[test]
    fn slow_copies_get_advice() {
        let advice = |requests| {
            let small_files_written = LatencyStats { requests, p50_us: 4100, ..LatencyStats::default() };
            shown(&MountStats { small_files_written, ..stats() }).contains("each waited 4.1 ms")
        };
        assert!(advice(5000) && !advice(20));
        let small_files_written = LatencyStats { requests: 5000, ..LatencyStats::default() };
        assert!(shown(&MountStats { small_files_written, ..stats() }).contains("policy set DIR --write-back"));
    }

    #[test]
    fn a_queue_is_shown_once_it_was_used() {
        let shown = |queue: &WriteBackStats| {
            let mut out = Vec::new();
            write_queue(&mut out, queue).expect("writes to memory");
            String::from_utf8(out).expect("text")
        };
        let mut queue = WriteBackStats::default();
        assert_eq!(shown(&queue), "");
        (queue.directories, queue.committed_changes, queue.commits) = (1, 2000, 3);
        let counts = "2,000 changes committed in 3 requests; 0 recalls";
        assert_eq!(shown(&queue), format!("\nwrite-back: 0 changes queued; 1 directory delegated\n{counts}\n"));
        (queue.refused_changes, queue.refusal) = (7, Some("no space".to_owned()));
        assert!(shown(&queue).ends_with("; 7 changes refused\nREFUSED: no space\n"));
    }
}
