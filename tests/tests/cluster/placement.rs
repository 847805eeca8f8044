//! A program that embeds a cluster chooses its placement policy.

use torchfs_core::NodeId;
use torchfs_core::layout::Profile;
use torchfs_core::placement::{Candidate, LeastLoaded, PlacementPolicy, Placing};
use torchfs_local::LocalCluster;

/// Prefers nodes with high numbers, however full they are.
#[derive(Debug)]
struct HighestFirst;

impl PlacementPolicy for HighestFirst {
    fn place(&self, nodes: &[Candidate], placing: &Placing) -> Vec<NodeId> {
        let mut order = LeastLoaded.place(nodes, placing);
        order.sort_by_key(|&node| std::cmp::Reverse(node));
        order
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_go_to_the_nodes_that_the_policy_of_the_program_chooses() {
    let profile = Profile::new(2, 1).expect("a profile");
    let builder = LocalCluster::builder().metas(1).stores(6).profile(profile).placement(HighestFirst);
    let cluster = builder.start().await.expect("starts");
    let client = cluster.client().await.expect("connects");
    // Nodes take turns for large shards only.
    let contents: Vec<Vec<u8>> = [100, 300_000, 4 << 20].repeat(2).into_iter().map(|len| vec![7; len]).collect();
    for (number, content) in contents.iter().enumerate() {
        client.write_file(&format!("/{number}"), content.clone()).await.expect("writes");
    }

    // With the default policy, these three nodes would hold half of the shards.
    for number in 1..=3 {
        cluster.stop_store(number).expect("stops");
    }
    for (number, content) in contents.iter().enumerate() {
        assert!(client.read_file(&format!("/{number}")).await.expect("reads") == *content);
    }
}
