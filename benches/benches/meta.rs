//! Compares metadata operations with fdatasync: `cargo bench -p torchfs-benches --bench meta`.
//!
//! Three metadata nodes run in this process, on loopback and one disk. The baseline appends a few bytes to a file and
//! calls fdatasync, on the same disk. An append that extends a file requires an additional commit of the file system.
//! The metadata log avoids it by writing into a file of fixed length. So one mkdir, with a synchronised write on each
//! of three nodes, can take less time than one synchronised append.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use torchfs_benches::meta_cluster::{MetaCluster, bench_directory, inode, name};
use torchfs_core::InodeId;
use torchfs_protocol::meta::{IfExists, MetaOp, MetaSession, NewKind};

const FOR: Duration = Duration::from_secs(5);
const BATCH: usize = 500;
const CLIENTS: usize = 32;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().expect("a runtime");
    runtime.block_on(Box::pin(measure()));
}

async fn measure() {
    let directory = bench_directory();
    let before = syncs_per_second(directory.path());
    let cluster = MetaCluster::start(directory.path()).await;
    let session = cluster.session().await;

    let sequential = rate(|number| mkdir(session.clone(), format!("one-{number}"))).await;
    let concurrent = many_clients(&session).await;
    let batched = BATCH as f64 * rate(|number| create_batch(session.clone(), number)).await;
    let looked_up = rate(|_| stat(session.clone())).await;

    let after = syncs_per_second(directory.path());
    let disk = before.midpoint(after);
    println!("disk: {before:.0} fdatasync/s before, {after:.0} after");
    println!("{:<44}{:>12}{:>16}", "what", "per second", "of fdatasync/s");
    for (what, rate) in [
        ("mkdir, one after the other", sequential),
        ("mkdir, 32 at a time", concurrent),
        ("creates in batches of 500", batched),
        ("stat, one after the other", looked_up),
    ] {
        println!("{what:<44}{rate:>12.0}{:>16.2}", rate / disk);
    }
    cluster.shutdown().await;
}

/// Synchronised small appends to one file.
fn syncs_per_second(directory: &Path) -> f64 {
    let mut file = File::create(directory.join("baseline")).expect("a file");
    let begin = Instant::now();
    let mut count = 0;
    while begin.elapsed() < FOR / 2 {
        file.write_all(&[0; 256]).expect("writes");
        file.sync_data().expect("syncs");
        count += 1;
    }
    f64::from(count) / begin.elapsed().as_secs_f64()
}

/// Sequential calls of `work` per second.
async fn rate<F: Future<Output = ()>>(work: impl Fn(u64) -> F) -> f64 {
    let begin = Instant::now();
    let mut count = 0;
    while begin.elapsed() < FOR {
        work(count).await;
        count += 1;
    }
    count as f64 / begin.elapsed().as_secs_f64()
}

async fn many_clients(session: &MetaSession) -> f64 {
    let mut clients = JoinSet::new();
    for client in 0..CLIENTS {
        let session = session.clone();
        clients.spawn(async move { rate(|number| mkdir(session.clone(), format!("{client}-{number}"))).await });
    }
    clients.join_all().await.into_iter().sum()
}

async fn mkdir(session: MetaSession, text: String) {
    let directory = inode(NewKind::Directory);
    session.create(InodeId::ROOT, name(text), directory, IfExists::Fail).await.expect("creates");
}

async fn create_batch(session: MetaSession, number: u64) {
    let create = |at: usize| MetaOp::Create {
        parent: InodeId::ROOT,
        name: name(format!("file-{number:06}-{at:03}")),
        inode: inode(NewKind::File),
        if_exists: IfExists::Fail,
        content: None,
    };
    let replies = session.batch((0..BATCH).map(create).collect()).await.expect("a batch");
    assert!(replies.iter().all(Result::is_ok));
}

async fn stat(session: MetaSession) {
    session.attr(InodeId::ROOT).await.expect("stats");
}
