//! Snapshots of the tree beside the commands of the local disk, and what they cost a client that writes meanwhile.

use crate::files::{CHANGED_FILE_BYTES, changed_paths};
use crate::local::LocalTimes;
use crate::tree::{MeasuredTree, SCRATCH, TOP};
use crate::{print_header, print_row};
use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use torchfs_core::Client;
use torchfs_core::settings::BATCH_OPS_MAX;
use torchfs_transfer::diff_trees;

/// The size of a small write, and the pause after it.
const WRITE_BYTES: usize = 4096;
const WRITE_PAUSE: Duration = Duration::from_millis(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const REMOVAL_DEADLINE: Duration = Duration::from_secs(3600);

pub async fn measure(tree: &MeasuredTree, local: &LocalTimes) {
    let (client, first) = (&tree.client, format!("{TOP}@v1"));
    let writer = Box::pin(tree.cluster.client()).await.expect("connects");
    let snapshot = async |label: &str| {
        let info = Box::pin(client.create_snapshot(TOP, label)).await.expect("makes a snapshot");
        assert_eq!(info.files, tree.files() as u64);
    };
    let create_batches = async {
        for directory in tree.scratch.iter().take(tree.directories) {
            tree.create_batch(*directory, (0..BATCH_OPS_MAX).map(|file| format!("batch-{file}")).collect()).await;
        }
    };
    let (_, during_batches) = Box::pin(write_during(&writer, create_batches)).await;

    let (seconds, during_build) = Box::pin(write_during(&writer, snapshot("v1"))).await;
    print_header(["local disk", "TorchFS"]);
    print_row("cp -al and snapshot, s", [local.link_seconds, seconds]);
    print_header(["during batches", "during build"]);
    print_latencies(&during_batches, &during_build);

    let changed = changed_paths(tree.directories);
    Box::pin(tree.write(changed.clone(), CHANGED_FILE_BYTES)).await;
    let (began, mut differences) = (Instant::now(), 0_usize);
    let mut diff = Box::pin(diff_trees(client, &first, TOP, Arc::default())).await.expect("compares");
    while Box::pin(diff.next_change()).await.expect("compares").is_some() {
        differences += 1;
    }
    print_header(["local disk", "TorchFS"]);
    print_row("1 % changed: rsync -an and diff, s", [local.rsync_seconds, began.elapsed().as_secs_f64()]);
    assert_eq!(differences, changed.len());

    let began = Instant::now();
    snapshot("v2").await;
    print_row("cp -al and second snapshot, s", [local.link_seconds, began.elapsed().as_secs_f64()]);

    let removal = async {
        let began = Instant::now();
        Box::pin(client.remove_snapshot(&first)).await.expect("removes");
        while client.snapshots().await.expect("lists").len() > 1 {
            assert!(began.elapsed() < REMOVAL_DEADLINE, "the removal does not end");
            sleep(POLL_INTERVAL).await;
        }
    };
    let (seconds, during_removal) = Box::pin(write_during(&writer, removal)).await;
    print_row("rm -r of the links and removal of the first, s", [local.removal_seconds, seconds]);
    print_header(["during batches", "during removal"]);
    print_latencies(&during_batches, &during_removal);
}

/// Writes small files one after the other while `work` runs. Returns its seconds, and their sorted latencies in ms.
async fn write_during(writer: &Client, work: impl Future<Output = ()>) -> (f64, Vec<f64>) {
    let (began, is_done) = (Instant::now(), Cell::new(false));
    let work = async {
        work.await;
        is_done.set(true);
        began.elapsed().as_secs_f64()
    };
    let writes = async {
        let mut latencies_ms: Vec<f64> = Vec::new();
        while latencies_ms.is_empty() || !is_done.get() {
            let (path, began) = (format!("{SCRATCH}/small-{}", latencies_ms.len()), Instant::now());
            Box::pin(writer.write_file(path, vec![1_u8; WRITE_BYTES])).await.expect("writes");
            latencies_ms.push(began.elapsed().as_secs_f64() * 1000.0);
            sleep(WRITE_PAUSE).await;
        }
        latencies_ms.sort_by(f64::total_cmp);
        latencies_ms
    };
    tokio::join!(work, writes)
}

fn print_latencies(baseline: &[f64], measured: &[f64]) {
    for (what, percent) in [("median", 50_usize), ("99th percentile", 99), ("maximum", 100)] {
        let percentile = |sorted: &[f64]| sorted[(sorted.len() * percent).div_ceil(100) - 1];
        print_row(&format!("write of 4 KiB, {what}, ms"), [baseline, measured].map(percentile));
    }
    print_row("number of writes", [baseline.len() as f64, measured.len() as f64]);
}
