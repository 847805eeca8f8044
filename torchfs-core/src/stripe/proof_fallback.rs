//! [`ProofFallback`]: reads [proven chunks](ShardId::proven_chunks) from nodes of any release.
//!
//! Nodes of earlier releases send no Merkle proofs. The client reads their blocks and block hashes, and computes the
//! proof as a node would. The reader verifies it like any other. Above this wrapper, a missing shard is always `NotFound`.

use super::offload;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{NodeId, ShardId};
use crate::integrity::pages::PageDigests;
use crate::layout::widen_to_blocks;
use crate::rpc::Payload;
use crate::settings::{BLOCK_BYTES, GET_MANY_MAX, SHARD_BYTES_MAX};
use crate::shard::{KeyedRead, ShardBlocks, ShardRead, ShardStat, ShardStore, ShardStores};
use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a node is not asked for a kind of read that it lacks. It may have been upgraded after that.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);

const WHOLE_SHARD_BYTES: u32 = SHARD_BYTES_MAX as u32;

/// The nodes that lack a kind of read, and when each has last said so.
#[derive(Clone, Debug, Default)]
pub(super) struct EarlierNodes(Arc<Mutex<BTreeMap<NodeId, Instant>>>);

impl EarlierNodes {
    pub(super) fn note(&self, node: NodeId) {
        self.0.lock().insert(node, Instant::now());
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|since| since.elapsed() < ASK_AGAIN_AFTER)
    }
}

/// Storage nodes that all answer reads of proven chunks.
#[derive(Debug)]
pub(super) struct ProofFallback {
    stores: Arc<dyn ShardStores>,
    without_proofs: EarlierNodes,
}

impl ProofFallback {
    pub(super) fn around(stores: Arc<dyn ShardStores>) -> Arc<dyn ShardStores> {
        Arc::new(ProofFallback { stores, without_proofs: EarlierNodes::default() })
    }
}

#[async_trait]
impl ShardStores for ProofFallback {
    fn received_bytes(&self) -> u64 {
        self.stores.received_bytes()
    }

    async fn store(&self, node: NodeId) -> Result<Arc<dyn ShardStore>> {
        let inner = self.stores.store(node).await?;
        Ok(Arc::new(ProvingStore { inner, node, without_proofs: self.without_proofs.clone() }))
    }

    fn last_progress(&self, node: NodeId) -> Option<Instant> {
        self.stores.last_progress(node)
    }

    fn is_scoped(&self) -> bool {
        self.stores.is_scoped()
    }
}

/// One node of a [`ProofFallback`].
#[derive(Debug)]
struct ProvingStore {
    inner: Arc<dyn ShardStore>,
    node: NodeId,
    without_proofs: EarlierNodes,
}

impl ProvingStore {
    fn may_prove(&self) -> bool {
        !self.without_proofs.has(self.node)
    }

    /// Whether an answer says that the node knows no proofs. That is remembered.
    fn is_refusal(&self, read: &ShardRead, answer: &Result<ShardBlocks>) -> bool {
        let is_refusal = read.shard.proven_shard().is_some() && is_not_found(answer);
        if is_refusal {
            self.without_proofs.note(self.node);
        }
        is_refusal
    }

    /// Answers reads without asking the node for a proof. What several reads need is requested once.
    async fn get_from_blocks(&self, reads: &[ShardRead]) -> Result<Vec<Result<ShardBlocks>>> {
        let key = |read: &ShardRead| (read.shard, read.range.start, read.range.end);
        let parts = reads.iter().flat_map(|read| match read.shard.proven_shard() {
            Some(shard) => blocks_and_hashes(shard, read).to_vec(),
            None => vec![read.clone()],
        });
        let mut parts: Vec<ShardRead> = parts.collect();
        parts.sort_unstable_by_key(key);
        parts.dedup();
        let mut received = BTreeMap::new();
        for some in parts.chunks(GET_MANY_MAX) {
            let answers = self.inner.get_many(some.to_vec()).await?;
            if answers.len() != some.len() {
                let message = format!("{} responses to {} reads", answers.len(), some.len());
                return Err(Error::new(ErrorKind::Protocol, message));
            }
            received.extend(some.iter().map(key).zip(answers));
        }
        let mut answers = Vec::with_capacity(reads.len());
        for read in reads {
            answers.push(match read.shard.proven_shard() {
                Some(shard) => {
                    let [blocks, hashes] = blocks_and_hashes(shard, read).map(|part| received[&key(&part)].clone());
                    self.prove(shard, read, blocks, hashes).await
                }
                None => received[&key(read)].clone(),
            });
        }
        Ok(answers)
    }

    async fn prove(
        &self,
        shard: ShardId,
        read: &ShardRead,
        blocks: Result<ShardBlocks>,
        hashes: Result<ShardBlocks>,
    ) -> Result<ShardBlocks> {
        let (blocks, range) = (blocks?, read.range.clone());
        if !is_not_found(&hashes) {
            let hashes = hashes?;
            return offload(range.len(), move || blocks.into_proven_chunks(&range, &hashes.data)).await?;
        }
        // The shard has one block, or its node is too old for block hashes.
        let whole = match blocks.offset == 0 && blocks.data.len() < BLOCK_BYTES {
            true => blocks,
            false => self.inner.get(ShardRead { shard, range: 0..WHOLE_SHARD_BYTES }).await?,
        };
        offload(whole.data.len(), move || {
            let hashes = crate::integrity::block_hashes(&whole.data);
            whole.into_proven_chunks(&range, &hashes)
        })
        .await?
    }
}

/// The reads from whose answers the proven chunks of `read` follow.
fn blocks_and_hashes(shard: ShardId, read: &ShardRead) -> [ShardRead; 2] {
    let blocks = ShardRead { shard, range: widen_to_blocks(&read.range, WHOLE_SHARD_BYTES) };
    [blocks, ShardRead { shard: shard.block_hashes(), range: 0..1 }]
}

fn is_not_found(answer: &Result<ShardBlocks>) -> bool {
    answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Undoes [`error_of_proven_read`](crate::shard::error_of_proven_read).
fn missing_as_not_found(answer: Result<ShardBlocks>) -> Result<ShardBlocks> {
    answer.map_err(|error| if error.kind() == ErrorKind::Stale { error.with_kind(ErrorKind::NotFound) } else { error })
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl ShardStore for ProvingStore {
    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        if read.shard.proven_shard().is_none() || self.may_prove() {
            let answer = self.inner.get(read.clone()).await;
            if !self.is_refusal(&read, &answer) {
                return missing_as_not_found(answer);
            }
        }
        self.get_from_blocks(&[read]).await?.swap_remove(0)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        if self.may_prove() {
            let answers = self.inner.get_many(reads.clone()).await?;
            if !reads.iter().zip(&answers).any(|(read, answer)| self.is_refusal(read, answer)) {
                return Ok(answers.into_iter().map(missing_as_not_found).collect());
            }
        }
        self.get_from_blocks(&reads).await
    }

    /// A node that knows keys also knows proofs.
    async fn get_with_keys(&self, reads: Vec<KeyedRead>) -> Result<Vec<Result<ShardBlocks>>> {
        Ok(self.inner.get_with_keys(reads).await?.into_iter().map(missing_as_not_found).collect())
    }

    async fn get_fold(&self, shard: ShardId, shard_bytes: u32) -> Result<Bytes> {
        self.inner.get_fold(shard, shard_bytes).await
    }

    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.inner.put(shard, data, checksums).await
    }

    async fn put_without_replacing(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        self.inner.put_without_replacing(shard, data, checksums).await
    }

    async fn put_hashed(&self, shard: ShardId, data: Payload, pages: PageDigests) -> Result<()> {
        self.inner.put_hashed(shard, data, pages).await
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        self.inner.delete(shards).await
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        self.inner.stat(shard).await
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        self.inner.list(after, limit).await
    }
}
