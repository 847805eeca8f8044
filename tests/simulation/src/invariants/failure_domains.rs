//! Shards of a stripe are on different nodes. In a healthy cluster, new stripes survive the loss of a rack.

use crate::cluster::Machines;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_core::layout::Stripe;
use torchfs_core::{Client, NodeId};
use torchfs_protocol::meta::NodeRecord;

/// Number of files that are written to a healthy cluster.
const FILES: usize = 10;

/// Checks all stripes, and the placement of new ones.
pub async fn check(machines: &Machines, client: &Client) {
    let before: BTreeSet<_> = machines.committed.stripes().iter().map(|stripe| stripe.id).collect();
    for number in 0..FILES {
        if let Err(error) = client.write_file(format!("/healthy-{number}"), vec![number as u8 + 1; 5_000]).await {
            machines.violation(format!("a healthy cluster does not accept a file: {error}"));
        }
    }
    let Ok(map) = client.meta().map().await else {
        return machines.violation("a healthy cluster has no map".to_owned());
    };
    for stripe in machines.committed.stripes() {
        let nodes: Vec<NodeId> = stripe.nodes.iter().copied().flatten().collect();
        if nodes.iter().collect::<BTreeSet<_>>().len() < nodes.len() {
            machines.violation(format!("two shards of stripe {} are on one node: {nodes:?}", stripe.id));
        }
        let most = most_in_a_rack(&map.nodes, &stripe);
        if !before.contains(&stripe.id) && most > stripe.shape.profile.parity.into() {
            machines.violation(format!("{most} shards of stripe {} are in one rack: {nodes:?}", stripe.id));
        }
    }
}

fn most_in_a_rack(nodes: &[NodeRecord], stripe: &Stripe) -> usize {
    let mut racks: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    for node in nodes.iter().filter(|node| stripe.nodes.contains(&Some(node.id))) {
        *racks.entry(node.domain.at("rack")).or_default() += 1;
    }
    racks.into_values().max().unwrap_or(0)
}
