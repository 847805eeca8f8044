//! Many hostile connections to one server: resources stay bounded, and other clients are served.

use super::store_test::{Running, content, shard, silent_after, whole};
use super::*;
use crate::checksum::block_checksums;
use crate::ids::ClusterId;
use crate::shard::ShardStore;
use crate::shard::fault::FaultyStore;
use crate::shard::memory::MemoryStore;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

const CLUSTER: ClusterId = ClusterId(7);
const TIMEOUT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;

async fn start(connections: usize, arriving_bytes: usize) -> Running {
    let limits = limits::ServerLimits { connections, arriving_bytes, ..limits::ServerLimits::default() };
    Running::start(|server| server.store(Arc::new(MemoryStore::default())).limits(limits)).await
}

fn put_frame(bytes: usize) -> Vec<u8> {
    let checksums = vec![0; bytes / 65_536];
    frame(1, StoreRpcRequest::Put { shard: shard(1), data: content(bytes).into(), checksums })
}

fn frame(id: u64, message: StoreRpcRequest) -> Vec<u8> {
    let mut frame = bytes::BytesMut::new();
    let call = transport::WireRequest::Request { id, deadline_ms: 60_000, message };
    let payloads = codec::encode(&call, &mut frame).expect("encodes");
    frame.extend_from_slice(&payloads.concat());
    frame.to_vec()
}

async fn is_hung_up_on(stream: &mut TcpStream) -> bool {
    let mut byte = [0];
    timeout(Duration::from_millis(1), stream.read(&mut byte))
        .await
        .is_ok_and(|read| read.map_or(true, |bytes| bytes == 0))
}

async fn put(client: &StoreClient, stripe: u64, bytes: usize) -> Result<()> {
    let data = content(bytes);
    let checksums = block_checksums(&data);
    timeout(TIMEOUT, client.put(shard(stripe), data.into(), checksums)).await.expect("in time")
}

#[tokio::test]
async fn half_frames_of_silent_peers_do_not_keep_others_out_for_long() {
    let node = start(100, 4 * MIB).await;
    let half = put_frame(MIB)[..MIB / 2].to_vec();
    let mut silent: Vec<TcpStream> = Vec::new();
    // The last requests fit into the socket buffers, where they wait.
    for _ in 0..10 {
        silent.push(silent_after(&node, &half).await);
    }
    let client = StoreClient::new(&node.addr, Endpoint::of_cluster(CLUSTER));
    put(&client, 7, MIB).await.expect("stored");
    assert_eq!(client.get(whole(7, MIB)).await.expect("read").data.len(), MIB);
    let mut ended = 0;
    for stream in &mut silent {
        ended += usize::from(is_hung_up_on(stream).await);
    }
    assert!(ended > 0, "somebody made room");
}

#[tokio::test]
#[ignore = "long tier"]
async fn frames_beyond_the_limit_arrive_one_by_one_without_disconnects() {
    let node = start(100, MIB).await;
    let clients: Vec<StoreClient> =
        (0..16).map(|_| StoreClient::new(&node.addr, Endpoint::of_cluster(CLUSTER))).collect();
    for round in 0..4 {
        let puts = clients.iter().zip(0..).map(|(client, number)| put(client, round * 16 + number, 4 * MIB));
        for stored in join_all(puts).await {
            stored.expect("stored at the first attempt");
        }
    }
    for stripe in 0..64 {
        let read = clients[0].get(whole(stripe, 4 * MIB)).await.expect("read");
        assert!(read.data[..] == content(4 * MIB)[..]);
    }
}

/// Regression: 24 requests of 3 KB in total made a node hold 1 GiB.
#[tokio::test]
#[ignore = "long tier"]
async fn a_client_that_reads_no_responses_uses_little_memory_and_delays_no_others() {
    let store = Arc::new(FaultyStore::new(Arc::new(MemoryStore::default())));
    // Memory for one response of the largest size.
    let limits = limits::ServerLimits { response_bytes: 0, ..limits::ServerLimits::default() };
    let node = Running::start(|server| server.store(store.clone()).limits(limits)).await;
    let client = StoreClient::new(&node.addr, Endpoint::of_cluster(CLUSTER));
    put(&client, 1, 4 * MIB).await.expect("stored");
    let read = |count| StoreRpcRequest::GetMany { reads: vec![whole(1, 4 * MIB); count] };
    let requests: Vec<u8> = (1..=24).flat_map(|id| frame(id, read(16))).collect();
    let mut silent = silent_after(&node, &requests).await;
    while store.take_requests().get_many == 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let answers = client.get_many(vec![whole(1, 4 * MIB); 8]).await.expect("in time");
    assert!(answers.iter().all(Result::is_ok));
    assert_eq!(store.take_requests().get_many, 1, "no further response was made for the silent one");
    let mut rest = Vec::new();
    timeout(TIMEOUT, silent.read_to_end(&mut rest)).await.expect("is hung up on").ok();
}

#[tokio::test]
async fn silent_connections_make_room_for_a_new_client() {
    let node = start(10, MIB).await;
    let busy = StoreClient::new(&node.addr, Endpoint::of_cluster(CLUSTER));
    put(&busy, 1, 1000).await.expect("stored");
    let mut silent = Vec::new();
    for _ in 0..30 {
        silent.push(silent_after(&node, b"").await);
    }
    let client = StoreClient::new(&node.addr, Endpoint::of_cluster(CLUSTER));
    put(&client, 2, 1000).await.expect("served at once");
    // The first connections are closed, the last ones are open.
    for stream in &mut silent[..20] {
        assert!(timeout(TIMEOUT, stream.read(&mut [0])).await.expect("hung up on").map_or(true, |bytes| bytes == 0));
    }
    assert!(!is_hung_up_on(silent.last_mut().expect("one")).await);
    client.get(whole(1, 1000)).await.expect("read");
    busy.get(whole(2, 1000)).await.expect("it dials again");
}
