//! Lets tests kill a server before or after a write to its journal, a commit or a reply.

use rustix::process::{Signal, getpid, kill_process};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// With a number N, each server kills itself at one of its first N points.
const VARIABLE: &str = "TORCHFS_TEST_CRASH_POINTS";

/// 0 if the server never kills itself.
static POINTS_LEFT: AtomicU64 = AtomicU64::new(0);

pub(super) fn start(generation: u64) {
    if let Some(points) = std::env::var(VARIABLE).ok().and_then(|text| text.parse().ok()).filter(|points| *points > 0) {
        let chosen = xxh3_64_with_seed(&generation.to_le_bytes(), points) % points + 1;
        // The first server must get as far as its keeper.
        POINTS_LEFT.store(if generation == 0 { points } else { chosen }, Relaxed);
    }
}

pub fn crash_point() {
    if POINTS_LEFT.load(Relaxed) != 0 && POINTS_LEFT.fetch_sub(1, Relaxed) == 1 {
        let _ = kill_process(getpid(), Signal::KILL);
    }
}
