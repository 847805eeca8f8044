//! Runs a scenario once for each seed, each time in a new process, because libraries have global state.
//!
//! `TORCHFS_SCENARIO_SEEDS` chooses the seeds. `TORCHFS_SCENARIO_RUNS` repeats each, and compares the hashes of events.

use crate::network::{self, MemoryDialer};
use crate::search::chosen_seeds;
use crate::system_calls;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use std::io::{BufRead, BufReader};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_protocol::blocking;
use torchfs_protocol::rpc::set_dialer;

const SEEDS: &str = "TORCHFS_SCENARIO_SEEDS";

/// Only the process of a run has this variable.
const OWN_SEED: &str = "TORCHFS_SEED_OF_PROCESS";

/// Begins the line with the hash of events.
const EVENTS_PREFIX: &str = "hash of events: ";

#[derive(Clone, Copy, PartialEq, Eq)]
enum ScenarioKind {
    /// It has one thread, so a seed always gives the same events.
    Repeatable,
    /// Threads work on real files. The seed decides the random numbers, but not the order of events.
    WithThreads,
}

/// How the process of a run has ended.
#[derive(Debug, PartialEq, Eq)]
struct RunOutcome {
    events: Option<String>,
    failure: Option<String>,
}

/// Runs the body of a test that is a function of its seed.
pub fn scenario(body: impl Future<Output = ()>) {
    scenario_with_seeds(&[], body);
}

/// [`scenario`] with seeds that have found a bug. They run after the first one, unless a variable chooses others.
pub fn scenario_with_seeds(regressions: &[u64], body: impl Future<Output = ()>) {
    run(ScenarioKind::Repeatable, regressions, body.boxed_local());
}

/// Runs the body of a test that needs fjall or a cache disk. Their threads make its runs differ.
pub fn scenario_with_real_files(body: impl Future<Output = ()>) {
    run(ScenarioKind::WithThreads, &[], body.boxed_local());
}

/// The seed of this run.
pub fn seed() -> u64 {
    std::env::var(OWN_SEED).expect("a scenario runs").parse().expect("a number")
}

fn run(kind: ScenarioKind, regressions: &[u64], body: LocalBoxFuture<'_, ()>) {
    if std::env::var_os(OWN_SEED).is_some() {
        return run_here(kind, body);
    }

    let thread = std::thread::current();
    let test = thread.name().expect("the thread of a test has its name");
    let runs = std::env::var("TORCHFS_SCENARIO_RUNS").map_or(1, |runs| runs.parse().expect("a number of runs"));
    assert!(runs > 0, "TORCHFS_SCENARIO_RUNS is zero");
    let mut failures = Vec::new();
    let regressions = if std::env::var_os(SEEDS).is_some() { &[] } else { regressions };
    for seed in chosen_seeds(SEEDS, 1).chain(regressions.iter().copied()) {
        let outcomes: Vec<RunOutcome> = (0..runs).map(|_| run_in_process(test, seed)).collect();
        let mut failure = outcomes.iter().find_map(|outcome| outcome.failure.clone());
        if kind == ScenarioKind::Repeatable && outcomes.iter().any(|outcome| outcome.events != outcomes[0].events) {
            failure = Some(format!("the runs differ: {outcomes:?}"));
        }
        failures.extend(failure.map(|failure| format!("with {SEEDS}={seed}-{seed}: {failure}")));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Passes on what the process prints as it comes, so that a test that hangs has shown its seed.
fn run_in_process(test: &str, seed: u64) -> RunOutcome {
    println!("seed {seed}");
    let directory = tempfile::tempdir().expect("a directory");
    let (output, writer) = std::io::pipe().expect("a pipe");
    let mut process = Command::new(std::env::current_exe().expect("this program"))
        .args(["--exact", test, "--include-ignored", "--nocapture", "--quiet"])
        .env(OWN_SEED, seed.to_string())
        .env("TMPDIR", directory.path())
        .stdout(writer.try_clone().expect("a descriptor"))
        .stderr(writer)
        .spawn()
        .expect("starts");

    let lines = BufReader::new(output).lines().map(|line| line.expect("text"));
    let lines: Vec<String> = lines.inspect(|line| println!("{line}")).collect();
    let status = process.wait().expect("ends");
    let events = lines.iter().find_map(|line| line.strip_prefix(EVENTS_PREFIX)).map(str::to_owned);
    let panic = lines.windows(2).find(|pair| pair[0].contains(" panicked at ")).map(|pair| pair.join(" "));
    let has_passed = status.success() && events.is_some();
    RunOutcome { events, failure: (!has_passed).then(|| panic.unwrap_or_else(|| status.to_string())) }
}

fn run_here(kind: ScenarioKind, body: LocalBoxFuture<'_, ()>) {
    static HAS_THREADS: AtomicBool = AtomicBool::new(false);

    system_calls::simulate_random_numbers(seed());
    if kind == ScenarioKind::Repeatable {
        system_calls::simulate_monotonic_clock();
    }
    // The paused clock would not wait for other threads or for the kernel's sockets.
    blocking::use_tasks();
    set_dialer(MemoryDialer);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .on_thread_start(|| HAS_THREADS.store(true, Ordering::Relaxed))
        .build()
        .expect("a runtime");

    let ended = catch_unwind(AssertUnwindSafe(|| {
        runtime.block_on(async {
            system_calls::start_clocks();
            body.await;
        });
    }));
    let (hash, count) = network::TRACE.summary();
    println!("{EVENTS_PREFIX}{hash:08x}, of {count} in {:?}", system_calls::elapsed());
    ended.unwrap_or_else(|panic| resume_unwind(panic));
    let is_racy = kind == ScenarioKind::Repeatable && HAS_THREADS.load(Ordering::Relaxed);
    assert!(!is_racy, "a blocking thread has run: use `torchfs_protocol::blocking`, or `scenario_with_real_files`");
}

#[test]
fn a_seed_always_gives_the_same_events_and_another_seed_gives_others() {
    for test in [
        "elections::a_watcher_misses_nothing_when_the_leader_changes",
        "moves::compaction_waits_for_a_node_that_is_down",
    ] {
        let [first, again, other] = [7, 7, 8].map(|seed| run_in_process(test, seed));
        assert_eq!(first.failure, None, "{test}");
        assert_eq!(first, again, "{test}");
        assert_ne!(first.events, other.events, "{test}");
    }
}
