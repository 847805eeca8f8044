//! [`MeasuredTree`]: a cluster with the files. Directories have 1,000 of them, and are five levels deep.

use crate::files::{DIRECTORY_FILES, FILE_BYTES, directory_name, file_paths};
use bytes::Bytes;
use futures::{StreamExt, stream};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use torchfs_benches::meta_cluster::{bench_directory, inode, name};
use torchfs_core::meta::{FORMAT_LEVEL_QUOTAS, IfExists, MetaOp, NewKind, Quota};
use torchfs_core::{Client, InodeId, UploadOptions};
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;

/// The directory with the files.
pub const TOP: &str = "/teams/vision/datasets/images";

/// The directory with the quota.
const TEAM: &str = "/teams/vision";

/// Other files are created as deep as those of the tree, and beside it. So it stays equal to the local one.
pub const SCRATCH: &str = "/teams/vision/datasets/scratch";

const STORES: usize = 6;
const CLIENTS: usize = 32;
const BATCHES_IN_FLIGHT: usize = 4;
const SCRATCH_DIRECTORIES: usize = 100;
const DU_RUNS: usize = 9;
const START_DEADLINE: Duration = Duration::from_secs(60);

pub struct MeasuredTree {
    pub client: Client,
    pub cluster: LocalCluster,
    pub directories: usize,
    /// The directories in [`SCRATCH`].
    pub scratch: Vec<InodeId>,
    data: TempDir,
}

impl MeasuredTree {
    /// Starts a cluster that is held at a format level.
    pub async fn start(format_level: u32) -> Self {
        let (data, settings) = (bench_directory(), MetaSettings { format_level, ..MetaSettings::default() });
        let builder = LocalCluster::builder().stores(STORES).data_dir(data.path().join("cluster"));
        let cluster = Box::pin(builder.meta_settings(settings).start()).await.expect("starts");
        Box::pin(cluster.wait_for_stores(STORES, START_DEADLINE)).await.expect("the storage nodes are up");
        let client = Box::pin(cluster.client()).await.expect("connects");
        client.mkdir_all(TOP).await.expect("creates");
        let began = Instant::now();
        loop {
            // Each call needs the level, and a quota needs the totals too.
            let answer = match format_level {
                FORMAT_LEVEL_QUOTAS.. => client.set_quota(TEAM, Quota::new(Some(u64::MAX), Some(u64::MAX))).await,
                _ => client.set_write_back(TEAM, None).await,
            };
            let Err(error) = answer else { break };
            assert!(began.elapsed() < START_DEADLINE, "the cluster does not reach level {format_level}: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut scratch = Vec::new();
        for number in 0..SCRATCH_DIRECTORIES {
            scratch.push(client.mkdir_all(format!("{SCRATCH}/{}", directory_name(number))).await.expect("creates").ino);
        }
        MeasuredTree { client, cluster, directories: 0, scratch, data }
    }

    pub fn files(&self) -> usize {
        self.directories * DIRECTORY_FILES
    }

    /// Adds directories with their files, which share a stripe. Returns the seconds.
    pub async fn grow(&mut self, count: usize) -> f64 {
        let tree = &*self;
        let fill = |number: usize| async move {
            tree.client.mkdir(format!("{TOP}/{}", directory_name(number))).await.expect("creates");
            Box::pin(tree.write(file_paths(number).collect(), FILE_BYTES)).await;
        };
        let began = Instant::now();
        stream::iter(tree.directories..tree.directories + count).for_each_concurrent(BATCHES_IN_FLIGHT, fill).await;
        self.directories += count;
        began.elapsed().as_secs_f64()
    }

    /// Creates or replaces files below [`TOP`].
    pub async fn write(&self, paths: Vec<String>, bytes: usize) {
        let content = Bytes::from(vec![7_u8; bytes]);
        let files = paths.iter().map(|path| (format!("{TOP}/{path}").into_bytes(), content.clone())).collect();
        for written in Box::pin(self.client.write_files(files, UploadOptions::default())).await {
            written.expect("writes");
        }
    }

    /// Creates empty files in many directories, each with a log entry of its own. Returns the seconds.
    pub async fn create_singly(&self, turn: usize, count: usize) -> f64 {
        let create_one = |number: usize| {
            self.create_batch(self.scratch[number % self.scratch.len()], vec![format!("single-{turn}-{number}")])
        };
        let began = Instant::now();
        stream::iter(0..count).for_each_concurrent(CLIENTS, create_one).await;
        began.elapsed().as_secs_f64()
    }

    /// Creates empty files with one log entry.
    pub async fn create_batch(&self, parent: InodeId, names: Vec<String>) {
        let create = |text: String| MetaOp::Create {
            parent,
            name: name(text),
            inode: inode(NewKind::File),
            if_exists: IfExists::Fail,
            content: None,
        };
        for created in self.client.namespace().batch(names.into_iter().map(create).collect()).await.expect("a batch") {
            created.expect("creates");
        }
    }

    /// The median time of `du -s`.
    pub async fn du_ms(&self) -> f64 {
        let mut times = Vec::new();
        for _ in 0..DU_RUNS {
            let began = Instant::now();
            let usage = self.client.usage(TOP).await.expect("counts");
            times.push(began.elapsed());
            assert_eq!(usage.files, self.files() as u64);
        }
        times.sort_unstable();
        times[DU_RUNS / 2].as_secs_f64() * 1000.0
    }

    pub async fn shutdown(self) {
        drop(self.client);
        Box::pin(self.cluster.shutdown()).await.expect("stops");
        drop(self.data);
    }
}
