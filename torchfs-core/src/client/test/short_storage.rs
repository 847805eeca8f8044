//! Writes while the storage nodes are nearly full.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::meta::{
    Allocate, Allocation, Command, ExtendedAnswer, ExtendedQuery, Heartbeat, HeartbeatReply, MetaQuery, MetaResponse,
    MetaStore, QueryReply, StorageRoom, Watch, WatchAnswer, WriteRoom,
};
use crate::shard::memory::MemoryStores;
use async_trait::async_trait;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use torchfs_meta::state::StandaloneMetaStore;

const WRITE_BYTES: u64 = 4096;

/// Metadata that has room for so many bytes, and takes its time to refuse more.
#[derive(Debug)]
struct ShortStorage {
    inner: StandaloneMetaStore,
    room_bytes: u64,
    refusal_time: Duration,
}

#[async_trait]
impl MetaStore for ShortStorage {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.inner.apply(command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.inner.query(query).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.inner.allocate(request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.inner.heartbeat(beat).await
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.inner.watch(watch).await
    }

    async fn query_extended(&self, query: ExtendedQuery) -> Result<ExtendedAnswer> {
        let ExtendedQuery::WriteRoom { bytes, .. } = query else { return self.inner.query_extended(query).await };
        if bytes > self.room_bytes {
            tokio::time::sleep(self.refusal_time).await;
            return Err(Error::new(ErrorKind::NoSpace, "the storage nodes are full"));
        }
        Ok(ExtendedAnswer::WriteRoom(WriteRoom { storage: StorageRoom::Short, ..WriteRoom::default() }))
    }
}

/// Checks that a writer gets most of the room, and no more.
async fn assert_writes_end_at(room_bytes: u64, refusal_time: Duration) {
    let meta = ShortStorage { inner: StandaloneMetaStore::with_nodes(6), room_bytes, refusal_time };
    let client = Client::builder().build_with(Arc::new(meta), Arc::new(MemoryStores::with_nodes(6)));
    let file = client.await.expect("builds").create("/f").await.expect("creates");
    let mut accepted = 0;
    while file.write_at(accepted, Bytes::from(vec![1; WRITE_BYTES as usize])).await.is_ok() {
        accepted += WRITE_BYTES;
        assert!(accepted <= room_bytes, "{accepted} bytes are accepted, and {room_bytes} fit");
    }
    assert!(accepted >= room_bytes / 4 * 3, "only {accepted} bytes are accepted, and {room_bytes} fit");
}

#[tokio::test(start_paused = true)]
async fn no_write_is_accepted_beyond_the_room() {
    for room_bytes in [100_000, 600_000, 900_000] {
        assert_writes_end_at(room_bytes, Duration::ZERO).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_writer_waits_for_the_refusal_of_a_busy_leader() {
    assert_writes_end_at(130_000, Duration::from_secs(10)).await;
}
