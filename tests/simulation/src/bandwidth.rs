//! Large transfers over limited links: none fails, the links are full, and they carry little else.
//!
//! Times are simulated, so the results do not depend on the speed of this machine.

use crate::cluster::{Machines, client_ip, connect, store_ip};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::NodeState;
use torchfs_transfer::{get_stream, put_stream};
use turmoil::Sim;

/// Bytes on the links per useful byte.
const CARRIED_PER_BYTE_MAX: f64 = 1.1;

/// The part of the links that becomes useful bytes. The time of a transfer includes connecting and its commit.
const GET_SHARE_MIN: f64 = 0.88;
const PUT_SHARE_MIN: f64 = 0.8;

/// The file has as many stripes of 4+2 for each node, so that all can have equal parts.
const STRIPE_BYTES: usize = 16 << 20;

/// Each node gets a stripe for this many MB/s. A transfer then takes two seconds or more, and its start matters little.
const RATE_PER_STRIPE: u64 = 8;

/// With the parity of 4+2.
const STORED_PER_BYTE: f64 = 1.5;

/// Time in which answers to abandoned requests still count.
const AFTERMATH: Duration = Duration::from_secs(3);

const PATH: &str = "/large";

#[derive(Clone, Copy, Debug)]
enum LinkWork {
    Put,
    /// Each of this many clients reads the file.
    Get(usize),
}

/// Which links are limited, in MB/s.
#[derive(Clone, Copy, Debug)]
enum LinkLimit {
    Nodes(f64),
    Clients(f64),
}

/// At 0.35 MB/s, one shard takes longer than the deadline of a silent node.
const CASES: [(LinkWork, LinkLimit); 5] = [
    (LinkWork::Put, LinkLimit::Nodes(2.5)),
    (LinkWork::Get(1), LinkLimit::Nodes(2.5)),
    (LinkWork::Get(1), LinkLimit::Clients(10.0)),
    (LinkWork::Get(4), LinkLimit::Nodes(5.0)),
    (LinkWork::Get(1), LinkLimit::Nodes(0.35)),
];

/// The cases for one rate in MB/s.
fn cases_at(rate: u64) -> Vec<(LinkWork, LinkLimit)> {
    let (nodes, client) = (LinkLimit::Nodes(rate as f64), LinkLimit::Clients(rate as f64));
    vec![(LinkWork::Put, nodes), (LinkWork::Get(1), nodes), (LinkWork::Get(1), client)]
}

/// Runs all cases, and prints a line for each. `run` advances the simulation until all clients have finished.
pub fn check(sim: &mut Sim<'_>, machines: &Arc<Machines>, seed: u64, rate: Option<u64>, run: impl Fn(&mut Sim<'_>)) {
    let stores = machines.store_processes.lock().len();
    let stripes_per_node = rate.map_or(1, |rate| rate.div_ceil(RATE_PER_STRIPE)) as usize;
    let mut content = vec![0; stores * stripes_per_node * STRIPE_BYTES];
    let (period, rest) = content.split_at_mut(1_000_003);
    StdRng::seed_from_u64(seed).fill_bytes(period);
    rest.chunks_mut(period.len()).for_each(|part| part.copy_from_slice(&period[..part.len()]));
    let content = Bytes::from(content);

    let mut unused = 0..usize::from(u8::MAX);
    sim.client(next_ip(&mut unused), async move { Ok(prepare(&connect().await, stores).await?) });
    run(sim);
    for (work, limit) in rate.map_or(CASES.to_vec(), cases_at) {
        let (count, useful_bytes, share_min) = match work {
            LinkWork::Put => (1, content.len() as f64 * STORED_PER_BYTE, PUT_SHARE_MIN),
            LinkWork::Get(clients) => (clients, (clients * content.len()) as f64, GET_SHARE_MIN),
        };
        let clients: Vec<IpAddr> = (0..count).map(|_| next_ip(&mut unused)).collect();
        let (limited, megabytes) = match limit {
            LinkLimit::Nodes(megabytes) => ((0..stores).map(store_ip).collect(), megabytes),
            LinkLimit::Clients(megabytes) => (clients.clone(), megabytes),
        };
        let (links, capacity) = (&machines.connections.links, limited.len() as f64 * megabytes * 1e6);
        links.limit(limited, megabytes * 1e6);
        let (name, began) = (format!("{work:?} with {limit:?} MB/s"), sim.elapsed());
        for ip in clients {
            let (machines, name, content) = (machines.clone(), name.clone(), content.clone());
            sim.client(ip, async move {
                if let Err(error) = transfer(work, &connect().await, &content).await {
                    machines.violation(format!("{name}: {error}"));
                }
                Ok(())
            });
        }
        run(sim);
        let share = useful_bytes / (sim.elapsed() - began).as_secs_f64() / capacity;
        sim.client(next_ip(&mut unused), async {
            tokio::time::sleep(AFTERMATH).await;
            Ok(())
        });
        run(sim);
        let carried = links.carried_bytes() as f64 / useful_bytes;
        let result = format!("{name}: {share:.2} of the links, {carried:.2} bytes per byte");
        println!("{result}");
        if !(share_min..=1.0).contains(&share) || !(1.0..=CARRIED_PER_BYTE_MAX).contains(&carried) {
            machines.violation(result);
        }
    }
}

/// Each client of a simulation needs a machine of its own.
fn next_ip(unused: &mut Range<usize>) -> IpAddr {
    client_ip(unused.next().expect("enough addresses"))
}

/// Waits for all storage nodes, and sets the default profile of real clusters.
async fn prepare(client: &Client, stores: usize) -> Result<()> {
    while client.meta().map().await?.nodes.iter().filter(|node| node.state == NodeState::Up).count() < stores {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    client.meta().set_profile(InodeId::ROOT, Some(Profile::DEFAULT)).await
}

async fn transfer(work: LinkWork, client: &Client, content: &[u8]) -> Result<()> {
    if let LinkWork::Put = work {
        return put_stream(client, content, PATH, 0o644).await.map(drop);
    }
    let mut copy = Vec::with_capacity(content.len());
    get_stream(client, PATH, &mut copy).await?;
    if copy == content { Ok(()) } else { Err(Error::new(ErrorKind::Corrupt, "the copy has other bytes")) }
}
