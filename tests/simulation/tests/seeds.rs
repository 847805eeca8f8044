//! Runs simulations with fixed seeds. `TORCHFS_SIMULATION_SEEDS` sets their number.

use std::ops::RangeInclusive;
use std::process::{Command, Output};
use std::sync::Mutex;

/// Number of seeds in the quick tier, and in both tiers together.
const QUICK_SEEDS: u64 = 2;
const ALL_SEEDS: u64 = 10;

/// Seeds within which the planted bug must be found.
const BUG_SEEDS: u64 = 5;

fn simulate(seed: u64, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_torchfs-simulation"));
    command.args(["--seed", &seed.to_string()]).args(arguments).output().expect("runs")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs the seeds on all cores.
fn assert_invariants_hold(seeds: RangeInclusive<u64>) {
    let (seeds, failures) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let next_seed = || seeds.lock().expect("no thread panics").next();
    let work = || {
        while let Some(seed) = next_seed() {
            let output = simulate(seed, &[]);
            if !output.status.success() {
                println!("{}", text(&output));
                failures.lock().expect("no thread panics").push(seed);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().expect("no thread panics");
    assert!(failures.is_empty(), "run again: cargo run -p torchfs-simulation -- --seed N, with N of {failures:?}");
}

#[test]
fn no_seed_violates_an_invariant() {
    let count = std::env::var("TORCHFS_SIMULATION_SEEDS").map_or(QUICK_SEEDS, |count| count.parse().expect("a number"));
    assert_invariants_hold(1..=count);
}

#[test]
#[ignore = "long tier"]
fn no_further_seed_violates_an_invariant() {
    assert_invariants_hold(QUICK_SEEDS + 1..=ALL_SEEDS);
}

#[test]
fn a_seed_always_gives_the_same_events() {
    let [one, other] = [(); 2].map(|()| text(&simulate(7, &["--operations", "60"])));
    assert!(one.contains("trace"), "{one}");
    assert_eq!(one, other);
}

#[test]
#[ignore = "long tier"]
fn limited_links_are_filled_with_useful_bytes() {
    let output = simulate(1, &["--bandwidth"]);
    assert!(output.status.success() && text(&output).contains("bytes per byte"), "{}", text(&output));
}

#[test]
#[ignore = "long tier"]
fn a_planted_bug_is_found() {
    let is_found = |seed| !simulate(seed, &["--operations", "100", "--bug"]).status.success();
    assert!((1..=BUG_SEEDS).any(is_found), "queries that miss the latest change are not noticed");
}
