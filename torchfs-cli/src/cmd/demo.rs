//! `torchfs demo`: starts a cluster, copies a dataset, mounts it and reads four epochs: without and with an announced
//! order, from the cache, and with node failures. Each has a baseline and is verified. Always removes its files.

mod access;
mod dataset;
mod epoch;
mod images;
mod page_cache;
mod report;

use crate::args::{DemoArgs, GlobalArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use access::DatasetAccess;
use dataset::DemoDataset;
use epoch::{DemoEpoch, EpochKind};
use page_cache::drop_pages;
use report::DemoReport;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use torchfs_core::IoContext;
use torchfs_local::LocalCluster;
use torchfs_transfer::{TreeOptions, put_tree};

const METAS: usize = 3;
const STORES: usize = 6;

/// The data of all nodes, in the temporary directory.
const CLUSTER_DIRECTORY: &str = "cluster";

/// The storage nodes that are stopped: as many as 4+2 tolerates.
const STORES_STOPPED: [usize; 2] = [2, 5];

/// Path of the dataset in TorchFS.
const DATASET_PATH: &str = "/dataset";

/// Deadline for stopping and cleaning up after a signal.
const CLEAN_UP_DEADLINE: Duration = Duration::from_secs(60);

/// Deadline for restarted nodes to join the cluster.
const RETURN_DEADLINE: Duration = Duration::from_secs(60);

/// Space for logs and databases of the nodes, in addition to the dataset.
const EXTRA_BYTES: u64 = 1 << 30;

pub async fn run(global: &GlobalArgs, args: DemoArgs, signals: &mut StopSignals) -> CommandResult {
    let stop = CancellationToken::default();
    let mut demo = Box::pin(demo(global, &args, &stop));
    if let Some(outcome) = signals.before(&mut demo).await {
        return outcome;
    }
    note!("stopping and cleaning up; press Ctrl-C again to skip that");
    stop.cancel();
    let ended = signals.before(timeout(CLEAN_UP_DEADLINE, demo)).await;
    let failure = match ended {
        Some(Err(_late)) => Some(CommandError::new(Exit::Interrupted, "could not clean up in time")),
        Some(Ok(outcome)) => outcome.err(),
        None => None,
    };
    let failure = failure.unwrap_or_else(|| CommandError::silent(Exit::Interrupted));
    Err(CommandError { exit: Exit::Interrupted, ..failure })
}

async fn demo(global: &GlobalArgs, args: &DemoArgs, stop: &CancellationToken) -> CommandResult {
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix("torchfs-demo-").permissions(private).tempdir();
    let directory = directory.io(|| "create a temporary directory")?;
    let outcome = Box::pin(in_directory(global, args, directory.path(), stop)).await;
    let what = format!("remove {}", directory.path().display());
    let removed = super::blocking(move || Ok(directory.close().io(|| what)?)).await;
    // A failed cleanup matters more than the reason why the work ended.
    removed.and(outcome)
}

async fn in_directory(
    global: &GlobalArgs,
    args: &DemoArgs,
    directory: &Path,
    stop: &CancellationToken,
) -> CommandResult {
    let dataset = DemoDataset::find_or_make(args.dir.as_deref(), directory, stop).await?;
    announce!("dataset   {}", dataset.description());
    check_space(directory, dataset.bytes)?;
    let dataset = dataset.with_hashes(stop).await?;
    let started = Instant::now();
    // Not cancelled: nodes that are dropped while they start could still create files in the directory that is being
    // removed.
    let cluster = LocalCluster::builder().metas(METAS).stores(STORES).data_dir(directory.join(CLUSTER_DIRECTORY));
    let cluster = Box::pin(cluster.start()).await?;
    announce!(
        "cluster   {METAS} metadata and {STORES} storage nodes on 127.0.0.1, started in {:.1} s",
        started.elapsed().as_secs_f64()
    );
    let outcome = Box::pin(on_cluster(global, &cluster, &dataset, directory, stop)).await;
    cluster.shutdown().await?;
    outcome
}

async fn on_cluster(
    global: &GlobalArgs,
    cluster: &LocalCluster,
    dataset: &DemoDataset,
    directory: &Path,
    stop: &CancellationToken,
) -> CommandResult {
    stop.run_until_cancelled(ingest(global, cluster, dataset))
        .await
        .ok_or_else(|| CommandError::silent(Exit::Interrupted))??;
    let run = async |number, access: &Arc<DatasetAccess>, kind| {
        Box::pin(DemoEpoch::new(number, dataset, access.clone(), stop).run(global, cluster, kind)).await
    };
    // Like the first baseline, an epoch with an empty cache finds nothing in memory.
    let cold_access = async |number| {
        drop_pages(directory.join(CLUSTER_DIRECTORY)).await?;
        Box::pin(DatasetAccess::open(cluster, directory, number, dataset.bytes)).await.map(Arc::new)
    };

    let source = Arc::new(DatasetAccess::Source(dataset.root.clone()));
    drop_pages(dataset.root.clone()).await?;
    let local_from_disk = run(1, &source, EpochKind::Unannounced).await?;
    let local_from_memory = run(3, &source, EpochKind::Unannounced).await?;

    let access = cold_access(1).await?;
    announce!("reading   {}", access.description());
    let unannounced = closing(&access, run(1, &access, EpochKind::Unannounced).await).await?;

    let access = cold_access(2).await?;
    let both =
        async { Ok((run(2, &access, EpochKind::Announced).await?, run(3, &access, EpochKind::Unannounced).await?)) };
    let (announced, cached) = closing(&access, both.await).await?;

    let access = cold_access(4).await?;
    let with_failures = closing(&access, run(4, &access, EpochKind::WithFailures).await).await?;
    bring_back(cluster).await?;

    let report = DemoReport { local_from_disk, local_from_memory, unannounced, announced, cached, with_failures };
    let status = cluster.client().await?.status().await?;
    report.print(&status, dataset)?;
    report.verdict()
}

/// Closes the access, whatever the outcome of its epochs is.
async fn closing<T>(access: &DatasetAccess, outcome: CommandResult<T>) -> CommandResult<T> {
    let closed = access.close().await;
    outcome.and_then(|result| closed.map(|()| result))
}

async fn ingest(global: &GlobalArgs, cluster: &LocalCluster, dataset: &DemoDataset) -> CommandResult {
    let client = cluster.client().await?;
    let options = TreeOptions::default();
    let bar = ProgressDisplay::start("ingest", options.progress.clone(), global);
    let started = Instant::now();
    let copied = put_tree(&client, &dataset.root, DATASET_PATH.as_bytes(), options).await?;
    drop(bar);
    let seconds = started.elapsed().as_secs_f64();
    announce!("ingest    {}", report::rates(copied.files, copied.bytes, seconds));
    super::put::report_tree("demo", copied, Path::to_path_buf)
}

/// Restarts the stopped nodes and waits until they have joined the cluster.
async fn bring_back(cluster: &LocalCluster) -> CommandResult {
    for number in cluster.stopped_metas() {
        cluster.start_meta(number).await?;
    }
    for number in cluster.stopped_stores() {
        cluster.start_store(number).await?;
    }
    Ok(cluster.wait_for_stores(STORES, RETURN_DEADLINE).await?)
}

/// Checks that the shards (1.5 times the content) and the cache of one epoch fit on the disk.
fn check_space(directory: &Path, bytes: u64) -> CommandResult {
    let disk = rustix::fs::statvfs(directory).io(|| format!("read the free space of {}", directory.display()))?;
    let free = disk.f_bavail * disk.f_frsize;
    let wanted = bytes / 2 * 5 + EXTRA_BYTES;
    if free >= wanted {
        return Ok(());
    }
    let size = crate::output::size_text;
    let message = format!("{} has {} free, but about {} are needed", directory.display(), size(free), size(wanted));
    let failure = CommandError::new(Exit::NoSpace, message);
    Err(failure.hint("set TMPDIR to a directory on a larger disk"))
}
