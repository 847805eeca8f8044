//! What a job may receive, and what its statistics must say.

use crate::case::{Access, Event, JobKind, TrafficCase};
use crate::datasets::{KIB, MIB};
use crate::job::JobTraffic;

/// The prefetch depth with the memory of these cases.
const DEPTH_BYTES: u64 = 8 * MIB;

/// The first credit of the back-off.
const CREDIT_BYTES: u64 = 16 * MIB;

/// A read-only mount gets no closes, so it judges a file after so many further ones.
const UNJUDGED_FILES: u64 = 8;

/// With two of six nodes down, up to half of the reads of a stripe need five ranges.
const DEGRADED_FACTOR: u64 = 3;

/// Unread bytes may keep a second order out of the cache until the back-off begins. If the page cache has its files, it uses
/// up a credit of its own.
const SECOND_ORDER_PASSES: u64 = 2;

/// The Merkle proof of a range.
const PROOF_BYTES: u64 = 2 * KIB;

/// Two counts may also differ by this, for handshakes and messages.
const OVERHEAD_BYTES: u64 = 512 * KIB;

/// The verdict has this text if it reports waste.
const WASTE_VERDICT: &str = "Wasted traffic";

/// Returns the broken rules.
pub fn check(case: &TrafficCase, plain: &JobTraffic, announced: &JobTraffic) -> Vec<String> {
    let mut results = vec![never_worse(case, plain, announced), cache_adds_hits(case, announced)];
    results.push(use_is_not_invented(case, plain, announced));
    results.push(prefetching_stays_on(case, announced));
    for (name, traffic) in [("unannounced", plain), ("announced", announced)] {
        let own = [received_is_true(traffic), waste_is_true(case, traffic), waste_is_named(case, traffic)];
        results.extend(own.map(|result| result.map_err(|failure| format!("{failure} ({name})"))));
    }
    results.into_iter().filter_map(Result::err).collect()
}

/// Rule (a): an announced job receives at most 1.3 times the bytes of the same job unannounced.
fn never_worse(case: &TrafficCase, plain: &JobTraffic, announced: &JobTraffic) -> Result<(), String> {
    let starts = if case.has(Event::Restart) { 2 } else { 1 };
    let degraded = if case.has(Event::NodesDown) { DEGRADED_FACTOR } else { 1 };
    let fetched_once = if case.cache_percent >= 100 { case.dataset_bytes() } else { 0 };
    let has_waste = !case.training.kind.reads_all_it_names() || case.has(Event::AmpleMemory);
    let second_bytes = case.second.as_ref().filter(|_| has_waste).map_or(0, |split| split.requested_bytes(case.way, 0));
    let limit = plain.sent_bytes() * 13 / 10
        + degraded * (starts * allowance_bytes(case) + fetched_once + SECOND_ORDER_PASSES * second_bytes)
        + recording_bytes(case, plain);
    at_most("rule (a): the announced job has received", announced.sent_bytes(), limit)
}

/// What each start of a job may waste: the first credit, and one depth on each side of the reader when that is used up.
fn allowance_bytes(case: &TrafficCase) -> u64 {
    let file_bytes = case.training.named[0][0].length;
    let waits_in_cache = waits_in_cache(case);
    let ahead_bytes = if waits_in_cache { DEPTH_BYTES.max(case.cache_bytes() / 4) } else { DEPTH_BYTES };
    let unjudged_bytes = if waits_in_cache && case.way.is_read_only_mount() { UNJUDGED_FILES * file_bytes } else { 0 };
    CREDIT_BYTES + ahead_bytes + DEPTH_BYTES.max(unjudged_bytes)
}

/// Whether the files of an order are too large to wait in memory.
fn waits_in_cache(case: &TrafficCase) -> bool {
    case.training.names_files && case.training.named[0][0].length > MIB / 2
}

/// Rule (b): with a share c of its pages in the cache, a later epoch fetches at most 1.15 - c of them.
fn cache_adds_hits(case: &TrafficCase, announced: &JobTraffic) -> Result<(), String> {
    let is_unbuffered = !matches!(case.training.access, Access::Buffered | Access::Mapped);
    let is_alone = !case.has(Event::NodesDown) && !case.has(Event::SecondJob);
    if !case.training.kind.reads_all_it_names() || !is_unbuffered || !is_alone {
        return Ok(());
    }
    let ranges = case.splits().filter(|split| !split.names_files).map(|split| split.reads.len() as u64).sum::<u64>();
    let limit = (case.dataset_bytes() + ranges * PROOF_BYTES) * (115 - case.cache_percent.min(100)) / 100;
    // Prefetched and open files take space that would keep others.
    let passing_bytes = if waits_in_cache(case) && case.cache_percent < 100 { DEPTH_BYTES } else { 0 };
    at_most(
        "rule (b): the last epoch has received",
        announced.epoch_bytes[case.epochs as usize - 1],
        limit + passing_bytes,
    )
}

/// Rule (a) is easy to keep without prefetching. A job that reads what it announces must not lose that.
fn prefetching_stays_on(case: &TrafficCase, announced: &JobTraffic) -> Result<(), String> {
    // The page cache serves what the kernel has read around the samples of other jobs.
    let needs_all = case.training.names_files || case.training.access == Access::Exact;
    if announced.has_backed_off && case.training.kind.reads_all_it_names() && needs_all && !case.has(Event::AmpleMemory)
    {
        return Err("prefetching has backed off, although the job reads all that it announces".to_owned());
    }
    Ok(())
}

/// Rule (c), for the received bytes: in total, and as the sum of the epochs.
fn received_is_true(traffic: &JobTraffic) -> Result<(), String> {
    agree("rule (c): received bytes", traffic.reported.received_bytes, traffic.sent_bytes(), traffic)?;
    agree("rule (c): received bytes of all epochs", traffic.received_in_epochs, traffic.sent_bytes(), traffic)
}

/// Rule (c), for the wasted bytes. It needs a job whose requests the test knows.
fn waste_is_true(case: &TrafficCase, traffic: &JobTraffic) -> Result<(), String> {
    let Some(requested) = requested_bytes(case) else { return Ok(()) };
    let reported = traffic.reported.received_bytes.saturating_sub(traffic.reported.used_bytes);
    agree("rule (c): wasted bytes", reported, traffic.sent_bytes().saturating_sub(requested), traffic)
}

/// Rule (c), for all other jobs too: an order does not hide its waste as use.
fn use_is_not_invented(case: &TrafficCase, plain: &JobTraffic, announced: &JobTraffic) -> Result<(), String> {
    // Workers are ahead of a loop that ends early, by a distance that depends on time.
    if case.training.kind == JobKind::ShortEpochs && case.workers > 0 {
        return Ok(());
    }
    // Python advises the first batches before it can know that they go unread.
    let advised = if case.way.is_mount() && !case.training.names_files { DEPTH_BYTES } else { 0 };
    let checked = advised + recording_bytes(case, plain);
    let hidden = announced.reported.used_bytes.min(announced.sent_bytes());
    at_most(
        "rule (c): the order has raised the used bytes to",
        hidden,
        plain.reported.used_bytes + checked + tolerance(announced),
    )
}

/// The verdict reports a job that receives well over twice what it requests, and no job that receives well under that.
fn waste_is_named(case: &TrafficCase, traffic: &JobTraffic) -> Result<(), String> {
    let (Some(requested), Some(verdict)) = (requested_bytes(case), &traffic.verdict) else { return Ok(()) };
    // The verdict is about one start and one order.
    if case.has(Event::Restart) || case.second.is_some() || case.model.is_some() {
        return Ok(());
    }
    let sent = traffic.sent_bytes();
    let is_wasteful = sent > requested * 5 / 2 + DEPTH_BYTES;
    // The verdict is about the latest epochs, in which this job requests nothing.
    let is_thrifty = case.training.kind != JobKind::KeptInMemory && sent < requested * 3 / 2;
    match verdict.contains(WASTE_VERDICT) {
        false if is_wasteful => {
            Err(format!("{sent} bytes were received for {requested}, but the verdict is: {verdict}"))
        }
        true if is_thrifty => {
            Err(format!("only {sent} bytes were received for {requested}, but the verdict is: {verdict}"))
        }
        _ => Ok(()),
    }
}

/// What the frontend is asked for, unless buffers, the kernel, a recording or the timing of workers decide that.
fn requested_bytes(case: &TrafficCase) -> Option<u64> {
    let is_ahead = case.training.kind == JobKind::ShortEpochs && case.workers > 0;
    if case.training.access != Access::Exact || case.has(Event::AmpleMemory) || is_ahead || is_recorded(case) {
        return None;
    }
    let samples =
        (0..case.epochs).flat_map(|epoch| case.splits().map(move |split| split.requested_bytes(case.way, epoch)));
    Some(samples.chain(case.model.as_ref().map(|model| model.length)).sum())
}

/// A stale table is recorded again, with a message and a progress bar. That pass costs an epoch, and the checks a part of one.
fn recording_bytes(case: &TrafficCase, plain: &JobTraffic) -> u64 {
    let epoch_bytes = plain.epoch_bytes[0].max(plain.reported.used_bytes / case.epochs);
    if is_recorded(case) { epoch_bytes * 3 / 2 } else { 0 }
}

fn is_recorded(case: &TrafficCase) -> bool {
    case.training.kind == JobKind::ChangedProgram && case.way.is_mount()
}

fn tolerance(traffic: &JobTraffic) -> u64 {
    traffic.sent_bytes() / 10 + OVERHEAD_BYTES
}

fn agree(what: &str, reported: u64, counted: u64, traffic: &JobTraffic) -> Result<(), String> {
    if reported.abs_diff(counted) > tolerance(traffic) {
        return Err(format!("{what} are {reported} in the statistics, and {counted} by the test's count"));
    }
    Ok(())
}

fn at_most(what: &str, bytes: u64, limit: u64) -> Result<(), String> {
    if bytes > limit { Err(format!("{what} {bytes} bytes instead of at most {limit}")) } else { Ok(()) }
}
