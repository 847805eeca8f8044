//! The seeds that a test runs. `.ci/long` asks for many, or for as many as fit into `TORCHFS_SEARCH_SECONDS`.

use std::time::{Duration, Instant};

/// Seeds that run whatever the time limit. The tests expect some events of so many.
const SEEDS_MIN: u64 = 2;

/// The seeds that a variable of the environment asks for, as COUNT or FIRST-LAST. They end early at the time limit.
pub fn chosen_seeds(variable: &str, usual_count: u64) -> impl Iterator<Item = u64> + Send + use<> {
    let seeds = std::env::var(variable).unwrap_or_else(|_| usual_count.to_string());
    let (first, last) = seeds.split_once('-').unwrap_or(("1", seeds.as_str()));
    let number = |text: &str| text.parse::<u64>().unwrap_or_else(|_| panic!("{variable} is not COUNT or FIRST-LAST"));
    let (first, last) = (number(first), number(last));
    assert!(first <= last, "{variable} names no seed");
    let seconds = std::env::var("TORCHFS_SEARCH_SECONDS").ok().map(|text| text.parse().expect("a number of seconds"));
    let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    (first..=last).take_while(move |seed| seed - first < SEEDS_MIN || end.is_none_or(|end| Instant::now() < end))
}
