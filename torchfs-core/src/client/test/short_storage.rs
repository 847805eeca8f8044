//! Writes while the storage nodes are nearly full.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use async_trait::async_trait;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{FeatureAnswer, FeatureQuery, MetaQuery, MetaStore, QueryReply, StorageRoom, WriteRoom};
use torchfs_protocol::shard::memory::MemoryStores;

const WRITE_BYTES: u64 = 4096;

/// Metadata that has room for so many bytes, and takes its time to refuse more.
#[derive(Debug)]
struct ShortStorage {
    inner: StandaloneMetaStore,
    room_bytes: u64,
    refusal_time: Duration,
}

#[async_trait]
impl MetaHooks for ShortStorage {
    fn inner(&self) -> &dyn MetaStore {
        &self.inner
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        let Some(&FeatureQuery::WriteRoom { bytes, .. }) = query.feature() else {
            return self.inner.query(query).await;
        };
        if bytes > self.room_bytes {
            tokio::time::sleep(self.refusal_time).await;
            return Err(Error::new(ErrorKind::NoSpace, "the storage nodes are full"));
        }
        Ok(FeatureAnswer::WriteRoom(WriteRoom { storage: StorageRoom::Short, ..WriteRoom::default() }).into())
    }
}

/// Checks that a writer gets most of the room, and no more.
async fn assert_writes_end_at(room_bytes: u64, refusal_time: Duration) {
    let meta = ShortStorage { inner: StandaloneMetaStore::with_nodes(6), room_bytes, refusal_time };
    let client = Client::builder().build_with(HookedMeta::new(Arc::new(meta)), Arc::new(MemoryStores::with_nodes(6)));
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
