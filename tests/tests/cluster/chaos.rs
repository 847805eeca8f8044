//! Faults of processes, networks and disks while clients write and read the same files: every acknowledged write is
//! there, and every read returns the latest content.
//!
//! `TORCHFS_CHAOS_SECONDS` sets the duration of the faults, and makes the seed random. `TORCHFS_CHAOS_SEED` repeats the
//! choices of a run.

use std::time::Duration;
use torchfs_tests::chaos;

/// In this time, the clients write much more even on a busy machine.
const WRITES_MIN: usize = 10;

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().expect("a number"))
}

#[test]
#[ignore = "long tier"]
fn files_stay_linearizable_while_nodes_networks_and_disks_fail() {
    let is_search = std::env::var_os("TORCHFS_CHAOS_SECONDS").is_some();
    let seed = setting("TORCHFS_CHAOS_SEED", if is_search { rand::random::<u32>().into() } else { 1 });
    println!("TORCHFS_CHAOS_SEED={seed}");
    let Some(report) = chaos::run(seed, Duration::from_secs(setting("TORCHFS_CHAOS_SECONDS", 18))) else { return };
    println!("{report}");
    assert!(report.violations().is_empty(), "see the violations above");
    assert!(report.acknowledged_writes() > WRITES_MIN, "the clients could do nothing");
}
