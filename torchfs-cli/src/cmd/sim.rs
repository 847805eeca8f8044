//! `torchfs sim`: simulates caches of several sizes and policies for an order of opens, without a cluster.

mod machines;
mod trace;

use super::blocking;
use crate::args::{CacheSize, GlobalArgs, ReadOrder, SimArgs};
use crate::exit::CommandResult;
use crate::output::json::{SimulatedJson, SimulatedRunJson};
use crate::output::plot::{Axis, Chart, Marks, Series};
use crate::output::{self, count_text, counted, json, size_text, table};
use crate::progress::ProgressDisplay;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::IoContext;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::Prefetch;
use torchfs_trace::simulation::{AnnouncementPolicy, SimulationSettings, Workload, WorkloadEpoch, simulate_watched};
use torchfs_trace::{MAGIC, TracedOpens};
use torchfs_transfer::Progress;

pub async fn run(global: &GlobalArgs, args: SimArgs) -> CommandResult {
    if let Some(count) = args.machines {
        return machines::run(global, args, count).await;
    }
    let progress = Arc::<Progress>::default();
    let bar = ProgressDisplay::of("epochs", "sim", progress.clone(), global);
    let args = Arc::new(args);
    let simulated = blocking({
        let args = args.clone();
        move || simulated(&args, &workload(&args)?, &progress)
    });
    let simulated = simulated.await;
    drop(bar);
    blocking(move || show(&args, &simulated?)).await
}

fn show(args: &SimArgs, simulated: &SimulatedJson) -> CommandResult {
    if let Some(path) = &args.plot {
        std::fs::write(path, draw(simulated)).io(|| path.display().to_string())?;
    }
    let mut out = output::stdout();
    match (args.json, simulated.runs.as_slice()) {
        (true, _) => json::write(&mut out, simulated)?,
        (false, [run]) => write_epochs(&mut out, simulated, run)?,
        (false, _) => write_runs(&mut out, simulated)?,
    }
    Ok(out.flush()?)
}

fn workload(args: &SimArgs) -> CommandResult<Workload> {
    let (mut readers, ranks) = (Vec::new(), args.ranks as usize);
    for job in 0..args.jobs {
        let job = job_workload(args, args.seed.wrapping_add(job.into()))?;
        for rank in 0..ranks {
            let share = job.of_rank(rank, ranks).map_err(|error| error.context(format!("rank {rank}")))?;
            readers.push(if args.workers > 1 { with_workers(&share, args)? } else { share });
        }
    }
    Ok(if readers.len() == 1 { readers.remove(0) } else { Workload::together(&readers)? })
}

fn job_workload(args: &SimArgs, seed: u64) -> CommandResult<Workload> {
    Ok(match &args.trace {
        Some(path) => {
            let bytes = read(path)?;
            opened(&bytes, args.size.0).map_err(|failure| failure.context(path.display()))?
        }
        None => {
            let sizes = vec![args.size.0; args.files as usize];
            match args.order {
                ReadOrder::Sequential => Workload::sequential(&sizes, args.epochs as usize)?,
                ReadOrder::Shuffled => Workload::shuffled(&sizes, args.epochs as usize, seed)?,
            }
        }
    })
}

/// Reads the opened files from a recording or a text file.
fn opened(bytes: &[u8], size: u64) -> CommandResult<Workload> {
    if bytes.starts_with(&MAGIC) {
        return Ok(TracedOpens::read(bytes)?.workload()?);
    }
    trace::parse(&torchfs_objects::decode_paths(bytes.to_vec()), size)
}

/// Interleaves the files of several workers. The announced order includes the interleaving.
fn with_workers(workload: &Workload, args: &SimArgs) -> CommandResult<Workload> {
    let opened = workload.clone().interleaved(args.workers as usize, args.batch as usize);
    let announced =
        opened.epochs().iter().map(|epoch| WorkloadEpoch { announced: epoch.opened.clone(), ..epoch.clone() });
    Ok(Workload::new(workload.dataset().clone(), announced.collect())?)
}

fn read(path: &Path) -> CommandResult<Vec<u8>> {
    if path == Path::new("-") {
        let mut text = Vec::new();
        io::stdin().lock().read_to_end(&mut text).io(|| "stdin")?;
        return Ok(text);
    }
    Ok(std::fs::read(path).io(|| path.display().to_string())?)
}

/// Describes the order for the first line of the output.
fn order_text(args: &SimArgs) -> String {
    let order = match (&args.trace, args.order) {
        (Some(path), _) => format!("in the order of {}", path.display()),
        (None, ReadOrder::Sequential) => "read in the order of their listing".to_owned(),
        (None, ReadOrder::Shuffled) => format!("reshuffled each epoch (seed {})", args.seed),
    };
    let order = match (args.jobs, args.ranks) {
        (1, 1) => order,
        (jobs, ranks) => {
            format!("{order}, in {} of {}", counted(jobs.into(), "job", "jobs"), counted(ranks.into(), "rank", "ranks"))
        }
    };
    match args.workers {
        1 => order,
        workers => format!("{order}, by {workers} workers in batches of {}", args.batch),
    }
}

fn simulated(args: &SimArgs, workload: &Workload, progress: &Progress) -> CommandResult<SimulatedJson> {
    let bytes = workload.dataset().bytes();
    let all_settings = run_settings(args, &args.cache, bytes);
    progress.files_total.store((all_settings.len() * workload.epochs().len()) as u64, Relaxed);
    let mut runs = Vec::new();
    for (cache, settings) in all_settings {
        let report = simulate_watched(workload, &settings, |_| {
            progress.files.fetch_add(1, Relaxed);
        })?;
        runs.push(SimulatedRunJson::new(cache_text(cache), &settings, &report));
    }
    let files = workload.dataset().files().len() as u64;
    Ok(SimulatedJson { order: order_text(args), files, bytes, epochs: workload.epochs().len() as u64, runs })
}

/// Each combination of policies and cache, for a dataset of `bytes`.
fn run_settings(args: &SimArgs, caches: &[CacheSize], bytes: u64) -> Vec<(CacheSize, SimulationSettings)> {
    let mut runs = Vec::new();
    for (&policy, &prefetch) in args.policy.iter().flat_map(|policy| args.prefetch.iter().map(move |p| (policy, p))) {
        for &cache in caches {
            let announce = announced(args, policy, prefetch);
            let settings = SimulationSettings {
                cache_bytes: cache.of(bytes),
                eviction: policy,
                prefetch,
                announce,
                fetch_ticks: args.fetch_opens,
                fetches_max: args.fetches as usize,
            };
            runs.push((cache, settings));
        }
    }
    runs
}

fn cache_text(cache: CacheSize) -> String {
    match cache {
        CacheSize::Bytes(bytes) => size_text(bytes),
        CacheSize::Percent(percent) => format!("{percent} %"),
    }
}

/// Orders are announced only for policies that use them, so that the others are measured without hints.
fn announced(args: &SimArgs, policy: EvictionKind, prefetch: Prefetch) -> AnnouncementPolicy {
    match (policy, prefetch) {
        (_, Prefetch::Schedule) | (EvictionKind::Schedule, Prefetch::None) => args.announce.into(),
        (_, Prefetch::None | Prefetch::Sequential | Prefetch::History | Prefetch::Auto) => AnnouncementPolicy::Never,
    }
}

fn head_text(files: u64, bytes: u64, epochs: u64, order: &str) -> String {
    let (files, bytes) = (counted(files, "file", "files"), size_text(bytes));
    let times = if epochs == 1 { "once".to_owned() } else { format!("{epochs} times") };
    format!("{files}, {bytes}, {times}, {order}")
}

fn write_head(out: &mut impl Write, simulated: &SimulatedJson) -> io::Result<()> {
    writeln!(out, "{}", head_text(simulated.files, simulated.bytes, simulated.epochs, &simulated.order))?;
    writeln!(out)
}

fn write_runs(out: &mut impl Write, simulated: &SimulatedJson) -> io::Result<()> {
    write_head(out, simulated)?;
    let head =
        ["cache", "policy", "prefetch", "announced", "hits", "late", "wasted", "storage/epoch", "least", "above it"];
    let mut table = table(&head, "><<<>>>>>>");
    for run in &simulated.runs {
        table.add_row([
            run.cache.clone(),
            run.policy.to_owned(),
            run.prefetch.to_owned(),
            run.announced.to_owned(),
            percent(run.hit_rate),
            percent(run.late_rate),
            count_text(run.wasted),
            size_text(run.storage_bytes_per_epoch),
            size_text(run.optimum_bytes_per_epoch),
            above(run.storage_bytes_per_epoch, run.optimum_bytes_per_epoch),
        ]);
    }
    output::write_table(out, &table)
}

/// A single run is shown epoch by epoch.
fn write_epochs(out: &mut impl Write, simulated: &SimulatedJson, run: &SimulatedRunJson) -> io::Result<()> {
    write_head(out, simulated)?;
    let SimulatedRunJson { cache, policy, prefetch, announced, .. } = run;
    writeln!(out, "cache {cache}, policy {policy}, prefetch {prefetch}, announced: {announced}")?;
    writeln!(out)?;
    let head = ["epoch", "opens", "hits", "late", "misses", "wasted", "from storage", "least", "above it", "stall"];
    let mut table = table(&head, ">>>>>>>>>>");
    for (number, epoch) in run.epochs.iter().enumerate() {
        table.add_row([
            (number + 1).to_string(),
            count_text(epoch.opens),
            percent(epoch.hit_rate()),
            count_text(epoch.late),
            count_text(epoch.misses),
            count_text(epoch.wasted),
            size_text(epoch.storage_bytes),
            size_text(epoch.optimum_bytes),
            above(epoch.storage_bytes, epoch.optimum_bytes),
            count_text(epoch.stall_ticks),
        ]);
    }
    output::write_table(out, &table)?;
    writeln!(out, "\nstall: the number of files that the reader could have processed while it waited")
}

/// `99.85 %`, rounded down, so that only a complete part is `100.00 %`.
fn percent(part: f64) -> String {
    let percent = part * 100.0;
    let rounded = if percent < 100.0 { (percent * 100.0).floor() / 100.0 } else { 100.0 };
    format!("{rounded:.2} %")
}

fn above(bytes: u64, least: u64) -> String {
    match (bytes, least) {
        (0, 0) => "0.00 %".to_owned(),
        (_, 0) => "all".to_owned(),
        _ => format!("{:.2} %", (bytes as f64 / least as f64 - 1.0) * 100.0),
    }
}

fn draw(simulated: &SimulatedJson) -> String {
    let mut series: Vec<Series> = Vec::new();
    for run in &simulated.runs {
        let announced = if run.announced == "no" { "" } else { ", announced" };
        let name = format!("{}, prefetch {}{announced}", run.policy, run.prefetch);
        let point = (run.cache_bytes as f64 / simulated.bytes.max(1) as f64, run.hit_rate);
        match series.iter_mut().find(|series| series.name == name) {
            Some(series) => series.points.push(point),
            None => series.push(Series { name, marks: Marks::Line, points: vec![point] }),
        }
    }
    series.iter_mut().for_each(|series| series.points.sort_by(|one, other| one.0.total_cmp(&other.0)));
    let title = format!("{}, {}", counted(simulated.files, "file", "files"), simulated.order);
    let percent = |part: f64| format!("{:.0} %", part * 100.0);
    let label = format!("cache, as part of all files ({})", size_text(simulated.bytes));
    let (x, y) = (Axis::with_ticks(label, percent), Axis::with_ticks("hits", percent));
    Chart { title, x, y, series }.svg()
}
