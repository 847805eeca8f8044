//! [`Site`]: the cluster and the bucket of one seed. They count what they send.

use crate::bucket::CountingBucket;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use torchfs_tests::{Cluster, ClusterOptions, MetricsPage};

const CODE: &str = "4+2";
const PARITY_SHARDS: usize = 2;
const STORAGE_NODES: usize = 6;

pub struct Site {
    pub cluster: Cluster,
    pub bucket: CountingBucket,
    nodes_up: Vec<usize>,
}

impl Site {
    pub fn start() -> Self {
        let options = ClusterOptions {
            metas: 1,
            stores: STORAGE_NODES,
            ec: CODE,
            has_store_metrics: true,
            ..ClusterOptions::default()
        };
        Site {
            cluster: Cluster::start_with(options),
            bucket: CountingBucket::start(),
            nodes_up: (0..STORAGE_NODES).collect(),
        }
    }

    /// Kills as many nodes as the code survives.
    pub fn kill_nodes(&mut self, random: &mut StdRng) {
        for node in (0..STORAGE_NODES).sample(random, PARITY_SHARDS) {
            self.cluster.kill_store(node);
            self.nodes_up.retain(|&other| other != node);
        }
    }

    pub fn sent_bytes(&self) -> u64 {
        let pages = self.nodes_up.iter().map(|&node| MetricsPage::fetch(&self.cluster.store_metrics_addr(node)));
        pages.map(|page| page.value("torchfs_server_read_bytes_total") as u64).sum::<u64>() + self.bucket.sent_bytes()
    }
}
