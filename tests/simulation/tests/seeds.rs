//! Runs simulations with fixed seeds. `TORCHFS_SIMULATION_SEEDS` sets their number or range.
//! `TORCHFS_WRITE_BACK_SEEDS`, `TORCHFS_SNAPSHOT_SEEDS` and `TORCHFS_TEAM_SEEDS` do that for the other scenarios.

mod search;

use search::chosen_seeds;
use std::process::{Command, Output};
use std::sync::Mutex;

/// Number of seeds in the quick tier, and in both tiers together. Each seed has dozens of faults, and each even one also
/// loses disks.
const QUICK_SEEDS: u64 = 2;
const ALL_SEEDS: u64 = 4;

/// Seeds with write-back have these many main faults in turn. The long tier runs whole turns.
const WRITE_BACK_TURN: u64 = 4;
const WRITE_BACK_TURNS_MAX: u64 = 12;

const MANY_WRITE_BACK_SEEDS: usize = 200;

/// What the seeds with write-back must exercise. Two seeds suffice for the first two. One seed of thirty
/// has the last, so it takes [`MANY_WRITE_BACK_SEEDS`].
const WRITE_BACK_TOTALS: [&str; 8] = [
    "queued_changes",
    "recalls",
    "revocations",
    "lossy_crashes",
    "checked_reads",
    "taken_names",
    "checked_prefixes",
    "refusals_for_space",
];

/// Number of seeds with snapshots. Each one exercises all required events, and `.ci/long` runs many.
const SNAPSHOT_SEEDS: u64 = 1;

/// Number of seeds with two teams.
const TEAM_SEEDS: u64 = 1;

/// Seeds within which the planted bug must be found.
const BUG_SEEDS: u64 = 5;

fn simulate(seed: u64, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_torchfs-simulation"));
    command.args(["--seed", &seed.to_string()]).args(arguments).output().expect("runs")
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Runs the seeds on all cores. Returns what each has printed.
fn assert_invariants_hold(seeds: impl Iterator<Item = u64> + Send, arguments: &[&str]) -> Vec<String> {
    let printed = Mutex::new(Vec::new());
    let (seeds, failures) = (Mutex::new(seeds), Mutex::new(Vec::new()));
    let next_seed = || seeds.lock().expect("no thread panics").next();
    let work = || {
        while let Some(seed) = next_seed() {
            let output = simulate(seed, arguments);
            printed.lock().expect("no thread panics").push(String::from_utf8_lossy(&output.stdout).into_owned());
            if !output.status.success() {
                println!("{}", text(&output));
                failures.lock().expect("no thread panics").push(seed);
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let failures = failures.into_inner().expect("no thread panics");
    let command = format!("cargo run -p torchfs-simulation -- --seed N {}", arguments.join(" "));
    assert!(failures.is_empty(), "run again: {}, with N of {failures:?}", command.trim_end());
    let printed = printed.into_inner().expect("no thread panics");
    println!("{} seeds have passed", printed.len());
    printed
}

/// Adds up one of the totals that seeds have printed.
fn total(printed: &str, name: &str) -> u64 {
    let counts = printed.split_whitespace().filter_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    counts.map(|count| count.parse::<u64>().expect("a number")).sum()
}

/// Prints the totals of seeds with write-back. The first `exercised` of them must not be zero.
fn assert_exercised(printed: &str, exercised: usize) {
    for (position, name) in WRITE_BACK_TOTALS.into_iter().enumerate() {
        let total = total(printed, name);
        println!("{name}: {total}");
        assert!(total > 0 || position >= exercised, "no seed has {name}:\n{printed}");
    }
}

#[test]
fn no_seed_violates_an_invariant() {
    assert_invariants_hold(chosen_seeds("TORCHFS_SIMULATION_SEEDS", QUICK_SEEDS), &[]);
}

#[test]
#[ignore = "long tier"]
fn no_further_seed_violates_an_invariant() {
    assert_invariants_hold(QUICK_SEEDS + 1..=ALL_SEEDS, &[]);
}

#[test]
fn no_seed_violates_an_invariant_of_write_back() {
    let printed = assert_invariants_hold(chosen_seeds("TORCHFS_WRITE_BACK_SEEDS", QUICK_SEEDS), &["--write-back"]);
    let are_many = printed.len() >= MANY_WRITE_BACK_SEEDS;
    assert_exercised(&printed.concat(), if are_many { WRITE_BACK_TOTALS.len() } else { 2 });
}

/// Each change of the code changes what a seed does. So the test runs as many seeds as its totals need.
#[test]
#[ignore = "long tier"]
fn no_further_seed_violates_an_invariant_of_write_back() {
    let (mut printed, required) = (String::new(), &WRITE_BACK_TOTALS[..WRITE_BACK_TOTALS.len() - 1]);
    for turn in 0..WRITE_BACK_TURNS_MAX {
        let first = QUICK_SEEDS + 1 + turn * WRITE_BACK_TURN;
        printed += &assert_invariants_hold(first..=first + WRITE_BACK_TURN - 1, &["--write-back"]).concat();
        if required.iter().all(|name| total(&printed, name) > 0) {
            break;
        }
    }
    assert_exercised(&printed, required.len());
}

#[test]
#[ignore = "long tier"]
fn a_planted_bug_is_found_with_write_back() {
    let is_found = |seed| text(&simulate(seed, &["--write-back", "--bug"])).contains("no prefix");
    assert!((1..=BUG_SEEDS).any(is_found), "a state that lacks a synchronised change is not noticed");
}

/// Each seed has crashes of the leader during a build and during a removal, or it fails.
#[test]
fn no_seed_violates_an_invariant_of_snapshots() {
    let printed = assert_invariants_hold(chosen_seeds("TORCHFS_SNAPSHOT_SEEDS", SNAPSHOT_SEEDS), &["--snapshots"]);
    let (seeds, printed) = (printed.len() as u64, printed.concat());
    for name in ["CrashInCopy", "CrashInRemoval"] {
        let total = total(&printed, name);
        println!("{name}: {total}");
        assert!(total >= seeds, "a seed lacks {name}:\n{printed}");
    }
}

#[test]
#[ignore = "long tier"]
fn a_team_has_the_same_results_alone_and_beside_one_that_misbehaves() {
    for seed in chosen_seeds("TORCHFS_TEAM_SEEDS", TEAM_SEEDS) {
        let [alone, beside] = [&["--teams", "--alone"][..], &["--teams"]].map(|arguments| {
            let printed = assert_invariants_hold(seed..=seed, arguments).concat();
            printed.lines().filter(|line| line.starts_with("result ")).map(str::to_owned).collect::<Vec<_>>()
        });
        assert!(alone.len() > 100 && alone.len() == beside.len(), "seed {seed}: {alone:#?}\n{beside:#?}");
        alone.iter().zip(&beside).for_each(|(alone, beside)| assert_eq!(alone, beside, "seed {seed}"));
    }
}

#[test]
#[ignore = "long tier"]
fn a_team_without_quotas_exceeds_the_bound() {
    let text = text(&simulate(1, &["--teams", "--bug"]));
    assert!(text.contains("uncommitted bytes, and its bound is"), "{text}");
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

/// The smallest window of a reader has stripes on only 18 of the nodes.
#[test]
#[ignore = "long tier"]
fn a_short_transfer_uses_the_links_of_24_nodes_from_its_start() {
    let output = simulate(1, &["--bandwidth", "--stores", "24", "--rate", "8"]);
    assert!(output.status.success() && text(&output).contains("bytes per byte"), "{}", text(&output));
}

#[test]
#[ignore = "long tier"]
fn a_planted_bug_is_found() {
    // A simulation that crashes prints no summary.
    let is_found = |seed| {
        let text = text(&simulate(seed, &["--operations", "100", "--bug"]));
        text.contains(" violations, ") && !text.contains(": 0 violations, ")
    };
    // The bug can stall a run until its time limit, which takes long. The last seed finds it without that.
    assert!((1..=BUG_SEEDS).rev().any(is_found), "queries that miss the latest change are not noticed");
}
