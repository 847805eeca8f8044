//! [`Site`]: the servers of one seed: a cluster, a bucket for lazy files, and a node of a cache group.

use std::ffi::OsStr;
use std::process::Command;
use tokio::runtime::Runtime;
use torchfs_core::cache::Cache;
use torchfs_core::{CacheGroupOptions, sync};
use torchfs_objects::testing::TestServer;
use torchfs_tests::{Cluster, ClusterOptions, run};

/// The erasure codes of the files. Both survive the loss of [`PARITY_SHARDS`] nodes.
pub const CODES: [&str; 2] = ["4+2", "3+2"];
pub const DATA_SHARDS_MAX: u64 = 4;
pub const PARITY_SHARDS: usize = 2;
pub const STORAGE_NODES: usize = 6;
pub const GROUP: &str = "bytes";

pub struct Site {
    pub group_node: sync::Client,
    pub cluster: Cluster,
    pub origin: TestServer,
    pub runtime: Runtime,
}

impl Site {
    pub fn start() -> Self {
        let options = ClusterOptions { metas: 1, stores: STORAGE_NODES, ec: CODES[0], ..ClusterOptions::default() };
        let cluster = Cluster::start_with(options);
        let runtime = Runtime::new().expect("a runtime");
        let origin = runtime.block_on(TestServer::minio());
        let cache = Cache::builder(cluster.dir().join("group-cache")).max_bytes(64 << 20);
        let group_node = cluster.client_builder().cache(cache).cache_group(CacheGroupOptions::new(GROUP));
        Site { group_node: group_node.connect_sync().expect("connects"), cluster, origin, runtime }
    }

    /// What a process needs to read the bucket.
    pub fn origin_variables(&self) -> Vec<(String, String)> {
        self.origin.variables(self.origin.address())
    }

    pub fn command<S: AsRef<OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Command {
        let mut command = self.cluster.command(args);
        command.envs(self.origin_variables());
        command
    }

    pub fn torchfs(&self, args: &[&str]) -> String {
        run(&mut self.command(args)).ok()
    }
}
