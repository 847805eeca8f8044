//! Compares system calls on a mount with the same calls on the local disk.
//!
//! A cluster (3 metadata nodes, 6 storage nodes, 4+2) and the mount are real processes on one machine and one disk.
//!
//! Run `cargo build --release`, then `cargo bench -p torchfs-benches --bench mount`. Settings: `TORCHFS_BENCH_DIR` (a
//! directory on the disk to measure, default the temporary directory of the system), `MOUNT_SECONDS` (duration of each
//! row about creating files, default 5) and `MOUNT_ONLY` (`making`, `reading` or `kernels`). Requires root, to empty
//! the page cache, and about 25 GB.

mod making;
mod reading;

use std::path::PathBuf;
use std::time::{Duration, Instant};
use torchfs_tests::{Cluster, ClusterOptions};

/// A cluster on the measured disk.
struct MountBench {
    disk: tempfile::TempDir,
    cluster: Cluster,
}

impl MountBench {
    fn start() -> MountBench {
        let root = std::env::var_os("TORCHFS_BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
        let disk = tempfile::Builder::new().prefix("torchfs-bench-").tempdir_in(root).expect("a folder on the disk");
        let store_root = Some(disk.path().join("stores"));
        let cluster = Cluster::start_with(ClusterOptions { store_root, ..ClusterOptions::default() });
        MountBench { disk, cluster }
    }
}

/// Prints one comparison.
fn row(what: &str, unit: &str, mount: f64, baseline: f64, of: &str) {
    println!("{what:<52}{mount:>10.0} {unit:<7}{baseline:>10.0} {unit:<7}{:>7.2}  {of}", mount / baseline);
}

fn seconds(work: impl FnOnce()) -> f64 {
    let start = Instant::now();
    work();
    start.elapsed().as_secs_f64()
}

fn main() {
    let bench = MountBench::start();
    let length = std::env::var("MOUNT_SECONDS").ok().and_then(|text| text.parse().ok()).unwrap_or(5.0);
    let only = std::env::var("MOUNT_ONLY").unwrap_or_default();
    println!("{:<52}{:>10} {:<7}{:>10} {:<7}{:>7}  baseline", "what", "mount", "", "baseline", "", "ratio");
    if only == "kernels" {
        return reading::epochs_by_kernel(&bench);
    }
    if only != "reading" {
        making::run(&bench, Duration::from_secs_f64(length));
    }
    if only != "making" {
        reading::run(&bench);
    }
}
