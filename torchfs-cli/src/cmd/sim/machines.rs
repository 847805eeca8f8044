//! `torchfs sim --machines`: the bytes that many machines take from storage, without and with a cache group.

use super::{head_text, job_workload, order_text, run_settings};
use crate::args::{CacheSize, GlobalArgs, SimArgs};
use crate::cmd::blocking;
use crate::exit::CommandResult;
use crate::output::{self, counted, json, size_text, table};
use crate::progress::ProgressDisplay;
use serde::Serialize;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_trace::simulation::AnnouncementPolicy;
use torchfs_trace::simulation::machines::{MachineSettings, MachinesEpochReport, simulate_machines};
use torchfs_transfer::Progress;

/// The default of `torchfs mount --cache-size`.
const CACHE_BYTES_DEFAULT: u64 = 10 << 30;

/// Below this capacity of a node, the size of shards decides the result.
const SMALL_ROOM_BYTES: u64 = 4 * SHARD_BYTES_MAX as u64;

/// `sim --machines --json`.
#[derive(Debug, Serialize)]
struct MachinesJson {
    order: String,
    files: u64,
    bytes: u64,
    epochs: u64,
    machines: usize,
    same_data: bool,
    runs: Vec<MachinesRunJson>,
}

/// One size and policy of the caches. Sizes are those of one machine, and the epochs count all machines.
#[derive(Debug, Serialize)]
struct MachinesRunJson {
    cache_bytes: u64,
    group_size_bytes: u64,
    policy: &'static str,
    prefetch: &'static str,
    is_announced: bool,
    per_epoch: Vec<MachinesEpochReport>,
}

pub async fn run(global: &GlobalArgs, args: SimArgs, machines: usize) -> CommandResult {
    let progress = Arc::<Progress>::default();
    let bar = ProgressDisplay::of("machines", "sim", progress.clone(), global);
    let is_json = args.json;
    let simulated = blocking(move || simulated(&args, machines, &progress)).await;
    drop(bar);
    blocking(move || show(&simulated?, is_json)).await
}

fn simulated(args: &SimArgs, machines: usize, progress: &Progress) -> CommandResult<MachinesJson> {
    let workload = job_workload(args, args.seed)?;
    let bytes = workload.dataset().bytes();
    let group_bytes = args.group_size.map(|size| size.of(bytes));
    let default_cache = [CacheSize::Bytes(group_bytes.map_or(CACHE_BYTES_DEFAULT, |group| group.saturating_mul(2)))];
    let caches = if args.cache.is_empty() { &default_cache[..] } else { &args.cache[..] };
    let all_settings = run_settings(args, caches, bytes);
    progress.files_total.store((all_settings.len() * machines) as u64, Relaxed);
    let mut runs = Vec::new();
    for (_, settings) in all_settings {
        let group_bytes = group_bytes.unwrap_or(settings.cache_bytes / 2);
        let group = MachineSettings { machines, reads_same_data: args.same_data, group_bytes };
        let per_epoch = simulate_machines(&workload, &settings, &group, |done| {
            progress.files.fetch_add(done, Relaxed);
        })?;
        runs.push(MachinesRunJson {
            cache_bytes: settings.cache_bytes,
            group_size_bytes: group_bytes,
            policy: settings.eviction.name(),
            prefetch: settings.prefetch.name(),
            is_announced: settings.announce != AnnouncementPolicy::Never,
            per_epoch,
        });
    }
    let (files, epochs) = (args.files.into(), args.epochs.into());
    Ok(MachinesJson { order: order_text(args), files, bytes, epochs, machines, same_data: args.same_data, runs })
}

fn show(simulated: &MachinesJson, is_json: bool) -> CommandResult {
    let mut out = output::stdout();
    if is_json {
        json::write(&mut out, simulated)?;
    } else {
        write_text(&mut out, simulated)?;
    }
    Ok(out.flush()?)
}

fn write_text(out: &mut impl Write, simulated: &MachinesJson) -> io::Result<()> {
    writeln!(out, "{}", head_text(simulated.files, simulated.bytes, simulated.epochs, &simulated.order))?;
    let share = if simulated.same_data { "all files" } else { "its share of an epoch" };
    writeln!(out, "{}, each reading {share}", counted(simulated.machines as u64, "machine", "machines"))?;
    for run in &simulated.runs {
        let (cache, group) = (size_text(run.cache_bytes), size_text(run.group_size_bytes));
        let (policy, prefetch, announced) = (run.policy, run.prefetch, if run.is_announced { "yes" } else { "no" });
        writeln!(
            out,
            "\ncache {cache}, group size {group}, policy {policy}, prefetch {prefetch}, announced: {announced}\n"
        )?;
        let head = ["epoch", "read", "alone: local", "storage", "in a group: local", "group", "storage"];
        let mut table = table(&head, ">>>>>>>");
        for (number, epoch) in run.per_epoch.iter().enumerate() {
            table.add_row([
                (number + 1).to_string(),
                size_text(epoch.read_bytes),
                size_text(epoch.without_group.local_bytes),
                size_text(epoch.without_group.storage_bytes),
                size_text(epoch.with_group.local_bytes),
                size_text(epoch.with_group.group_bytes),
                size_text(epoch.with_group.storage_bytes),
            ]);
        }
        output::write_table(out, &table)?;
        if (1..SMALL_ROOM_BYTES).contains(&run.group_size_bytes) {
            let shard = size_text(SHARD_BYTES_MAX as u64);
            writeln!(out, "\nA node keeps whole shards of up to {shard}, so {group} may hold few or none.")?;
            writeln!(out, "Raise --group-size, or give the real dataset with --files and --size.")?;
        }
    }
    writeln!(out, "\nBytes are those of all machines. What the group fetches for a reader counts for storage, too.")
}
