//! An announced job never receives much more than the same job unannounced, and `stats` tells the truth about both.
//!
//! A seed writes datasets to a new cluster, and draws a case for each kind of job and each way to read. A case runs twice, and
//! the storage nodes or the bucket count what they send. `rules.rs` judges these bytes, and never a time.
//! `TORCHFS_TRAFFIC_SEEDS` is COUNT or FIRST-LAST, and `TORCHFS_TRAFFIC_CASE` selects the cases that have this text in their
//! name, without changing them.

mod bucket;
mod case;
mod datasets;
mod frontends;
mod job;
mod library;
mod python;
mod rules;
#[path = "../../simulation/tests/search/mod.rs"]
mod search;
mod site;
#[path = "../bytes/sizes.rs"]
#[expect(dead_code, reason = "this test draws no ranges")]
mod sizes;

use case::{Event, TrafficCase};
use datasets::Datasets;
use python::PythonServer;
use rand::SeedableRng;
use rand::rngs::StdRng;
use site::Site;
use sizes::Sizes;
use std::time::{Duration, Instant};

const SEEDS: &str = "TORCHFS_TRAFFIC_SEEDS";
const CASE: &str = "TORCHFS_TRAFFIC_CASE";

/// Unless seeds are chosen, no case begins after this time.
const GATE_TIME: Duration = Duration::from_secs(100);

/// The cases with nodes down get this last part of it.
const DEGRADED_TIME: Duration = Duration::from_secs(15);

/// A busy machine causes hedged reads, which no rule allows for. A case that fails with some is run so often.
const ATTEMPTS_MAX: usize = 3;

#[test]
#[ignore = "long tier"]
fn announcing_is_never_worse_than_doing_nothing() {
    if !torchfs_tests::fuse_or_skip() {
        return;
    }
    // The times of a build and of an installation do not count.
    torchfs_tests::binary();
    let mut python = PythonServer::start();
    let deadline = std::env::var_os(SEEDS).is_none().then(|| Instant::now() + GATE_TIME);
    let sizes = Sizes::of_source_code();
    let failures: Vec<String> =
        search::chosen_seeds(SEEDS, 1).flat_map(|seed| run_seed(seed, &sizes, &mut python, deadline)).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns the failures.
fn run_seed(seed: u64, sizes: &Sizes, python: &mut PythonServer, deadline: Option<Instant>) -> Vec<String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut site = Site::start();
    let datasets = Datasets::write(&site, python, sizes, &mut random);
    let selected = std::env::var(CASE).unwrap_or_default();
    let mut cases = case::draw_all(&datasets, sizes, &mut random);
    cases.retain(|case| case.name().contains(&selected));
    assert!(!cases.is_empty(), "{CASE} selects no case");
    let (degraded, healthy): (Vec<_>, Vec<_>) = cases.iter().partition(|case| case.has(Event::NodesDown));

    let mut failures = Vec::new();
    let mut run_until = |site: &Site, cases: &[&TrafficCase], end: Option<Instant>| {
        for (number, case) in cases.iter().enumerate() {
            if number > 0 && end.is_some_and(|end| Instant::now() > end) {
                println!("there is no time for {} further cases", cases.len() - number);
                break;
            }
            for failure in check(site, python, case) {
                println!("FAILED: {failure}");
                failures.push(format!("{SEEDS}={seed}-{seed} {CASE}='{}': {failure}: {case}", case.name()));
            }
        }
    };
    run_until(&site, &healthy, deadline.and_then(|deadline| deadline.checked_sub(DEGRADED_TIME)));
    site.kill_nodes(&mut random);
    run_until(&site, &degraded, deadline);
    failures
}

fn check(site: &Site, python: &mut PythonServer, case: &TrafficCase) -> Vec<String> {
    let mut failures = Vec::new();
    for _ in 0..ATTEMPTS_MAX {
        let plain = job::run(site, python, case, job::Prefetching::Unannounced);
        let announced = job::run(site, python, case, job::Prefetching::Announced);
        println!("{case}\n  unannounced: {plain}\n  announced:   {announced}");
        failures = rules::check(case, &plain, &announced);
        let has_hedged = plain.reported.spare_requests + announced.reported.spare_requests > 0;
        if failures.is_empty() || !has_hedged || case.has(Event::NodesDown) {
            break;
        }
    }
    failures
}
