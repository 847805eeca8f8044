//! Tests a file that is much larger than the allowed memory.

use super::ClientRig;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId};
use crate::layout::{Profile, widen_to_blocks};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use torchfs_protocol::checksum::verify_blocks;
use torchfs_protocol::integrity::block_hashes;
use torchfs_protocol::rpc::Payload;
use torchfs_protocol::settings::BLOCK_BYTES;
use torchfs_protocol::shard::{ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};

const MIB: u64 = 1024 * 1024;

/// Each word of the file contains its own index, so the first word identifies a data shard.
fn words(first: u64, count: usize) -> Bytes {
    let mut bytes = vec![0; 8 * count];
    for (word, number) in bytes.as_chunks_mut().0.iter_mut().zip(first..) {
        *word = number.to_le_bytes();
    }
    bytes.into()
}

/// First word, length, checksums and block hashes.
type StoredShard = (u64, usize, Vec<u32>, Bytes);

/// Stores no data of the shards, and regenerates data shards from their first word.
#[derive(Debug, Default)]
struct WordStore {
    shards: Mutex<BTreeMap<ShardId, StoredShard>>,
}

#[async_trait]
impl ShardStore for WordStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        verify_blocks(&data, &checksums)?;
        let first = u64::from_le_bytes(data[..8].try_into().expect("a word"));
        self.shards.lock().insert(shard, (first, data.len(), checksums, block_hashes(&data).into()));
        Ok(())
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        let shard = read.shard.proven_shard().unwrap_or(read.shard);
        let known = self.shards.lock().get(&shard).cloned();
        let known = known.filter(|_| shard.index < Profile::DEFAULT.data);
        let (first, len, checksums, hashes) = known.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such shard"))?;
        let range = widen_to_blocks(&read.range, len as u32);
        let bytes = (range.end - range.start) as usize;
        let data = words(first + u64::from(range.start) / 8, bytes / 8);
        let block = range.start as usize / BLOCK_BYTES;
        let checksums = checksums[block..block + bytes.div_ceil(BLOCK_BYTES)].to_vec();
        verify_blocks(&data, &checksums)?;
        let blocks = ShardBlocks { offset: range.start, data: data.into(), checksums };
        if shard == read.shard { Ok(blocks) } else { blocks.into_proven_chunks(&read.range, &hashes) }
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let mut answers = Vec::new();
        for read in reads {
            answers.push(self.get(read).await);
        }
        Ok(answers)
    }

    async fn delete(&self, _: Vec<ShardId>) -> Result<()> {
        Ok(())
    }

    async fn stat(&self, _: ShardId) -> Result<ShardStat> {
        Err(Error::new(ErrorKind::Unsupported, "not needed here"))
    }

    async fn list(&self, _: Option<ShardId>, _: u32) -> Result<Vec<ShardStat>> {
        Ok(Vec::new())
    }
}

#[derive(Debug, Default)]
struct WordStores(Mutex<BTreeMap<NodeId, Arc<WordStore>>>);

#[async_trait]
impl ShardStores for WordStores {
    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        Ok(self.0.lock().entry(node).or_default().clone())
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_file_of_more_than_400_mb_is_stored_whole() {
    const LEN: u64 = 432 * MIB;
    let rig = ClientRig::over(Arc::new(WordStores::default())).await;
    let client = rig.client().await;
    let file = client.create("/large").await.expect("created");
    for start in (0..LEN).step_by(MIB as usize) {
        file.write_at(start, words(start / 8, MIB as usize / 8)).await.expect("written");
    }
    file.commit().await.expect("committed");
    let file = rig.client().await.open("/large").await.expect("opened");
    assert_eq!(file.attr().size, LEN);
    for start in (0..LEN).step_by(MIB as usize) {
        let piece = file.read_at(start, MIB as usize).await.expect("read");
        assert!(piece == words(start / 8, MIB as usize / 8), "at {start}");
    }
}
