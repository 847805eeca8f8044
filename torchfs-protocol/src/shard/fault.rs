//! [`FaultyStore`]: wraps a [`ShardStore`], injects faults and counts requests.
//!
//! It is deterministic. A request takes the next fault of the script if there is one, else the default fault. Time is
//! `tokio::time`, so tests with paused time do not wait.

use super::memory::MemoryStore;
use super::{ShardBlocks, ShardRead, ShardStat, ShardStore};
use crate::checksum::block_checksums;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ShardId;
use crate::payload::Payload;
use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

/// A fault of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request fails at once with this kind and has no effect.
    Fail(ErrorKind),
    /// The request is executed after this delay.
    Delay(Duration),
    /// The request is never answered and has no effect.
    Hang,
    /// The request is executed, but fails with `Timeout`.
    LoseReply,
    /// The bytes in the answer do not match their checksums.
    CorruptReply,
    /// The node has altered every byte of the shard. Its bytes, checksums, block hashes and proofs match each other.
    AlterReply,
    /// The bytes in the answer are from another range of the shard, with matching checksums.
    MisplaceReply,
    /// The answer is one byte too short, with matching checksums.
    ShortenReply,
    /// The answer to `get_many` has too few entries. Other requests are not affected.
    DropAnswers,
}

/// The number of requests of each kind that a [`FaultyStore`] received, whatever their outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// `put`
    pub put: usize,
    /// `get`
    pub get: usize,
    /// `get_many`
    pub get_many: usize,
    /// `delete`
    pub delete: usize,
    /// `stat` and `list`
    pub other: usize,
}

/// A store that injects faults.
#[derive(Debug)]
pub struct FaultyStore {
    inner: Arc<dyn ShardStore>,
    state: Mutex<FaultState>,
}

#[derive(Debug, Default)]
struct FaultState {
    standing: Option<Fault>,
    script: VecDeque<Option<Fault>>,
    requests: Requests,
}

impl FaultyStore {
    /// Creates a store without faults.
    pub fn new(inner: Arc<dyn ShardStore>) -> Self {
        FaultyStore { inner, state: Mutex::default() }
    }

    /// Sets the default fault, for requests that the script does not cover. `None` means no fault.
    pub fn set(&self, fault: Option<Fault>) {
        self.state.lock().standing = fault;
    }

    /// Sets the faults of the next requests, one each in order. After them, the default fault applies again.
    pub fn script(&self, faults: impl IntoIterator<Item = Option<Fault>>) {
        self.state.lock().script.extend(faults);
    }

    /// Returns the number of requests since the last call.
    pub fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.state.lock().requests)
    }

    /// Reads from an altered copy of the shard.
    async fn get_altered(&self, read: ShardRead) -> Result<ShardBlocks> {
        // It fails where the inner store does.
        self.inner.get(read.clone()).await?;
        let shard = read.shard.stored_shard();
        let whole = self.inner.get(ShardRead { shard, range: 0..u32::MAX }).await?;
        let data: Vec<u8> = whole.data.iter().map(|byte| byte ^ 1).collect();
        let (copy, checksums) = (MemoryStore::default(), block_checksums(&data));
        copy.put(shard, data.into(), checksums).await?;
        copy.get(read).await
    }

    /// Counts the request and applies the part of its fault that comes before the execution. Returns the fault.
    async fn begin(&self, count: impl FnOnce(&mut Requests)) -> Result<Option<Fault>> {
        let fault = {
            let mut state = self.state.lock();
            count(&mut state.requests);
            let standing = state.standing;
            state.script.pop_front().unwrap_or(standing)
        };
        match fault {
            Some(Fault::Fail(kind)) => return Err(Error::new(kind, "fault injected")),
            Some(Fault::Delay(delay)) => tokio::time::sleep(delay).await,
            Some(Fault::Hang) => std::future::pending().await,
            _ => {}
        }
        Ok(fault)
    }
}

fn lose_reply<T>(fault: Option<Fault>, answer: Result<T>) -> Result<T> {
    match fault {
        Some(Fault::LoseReply) => Err(Error::new(ErrorKind::Timeout, "response lost by an injected fault")),
        _ => answer,
    }
}

fn spoil(fault: Option<Fault>, blocks: ShardBlocks) -> ShardBlocks {
    match fault {
        Some(Fault::CorruptReply) => {
            let mut data = blocks.data.to_vec();
            if let Some(byte) = data.last_mut() {
                *byte ^= 0x40;
            }
            ShardBlocks { data: data.into(), ..blocks }
        }
        Some(Fault::MisplaceReply) => {
            let offset = blocks.offset.wrapping_add(crate::settings::BLOCK_BYTES as u32);
            ShardBlocks { offset, ..blocks }
        }
        Some(Fault::ShortenReply) => {
            let data = blocks.data.slice(..blocks.data.len().saturating_sub(1));
            let checksums = block_checksums(&data);
            ShardBlocks { offset: blocks.offset, data: data.into(), checksums }
        }
        _ => blocks,
    }
}

#[async_trait]
impl ShardStore for FaultyStore {
    async fn put(&self, shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<()> {
        let fault = self.begin(|requests| requests.put += 1).await?;
        lose_reply(fault, self.inner.put(shard, data, checksums).await)
    }

    async fn get(&self, read: ShardRead) -> Result<ShardBlocks> {
        let fault = self.begin(|requests| requests.get += 1).await?;
        if fault == Some(Fault::AlterReply) {
            return self.get_altered(read).await;
        }
        let answer = self.inner.get(read).await.map(|blocks| spoil(fault, blocks));
        lose_reply(fault, answer)
    }

    async fn get_many(&self, reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks>>> {
        let fault = self.begin(|requests| requests.get_many += 1).await?;
        if fault == Some(Fault::AlterReply) {
            return Ok(join_all(reads.into_iter().map(|read| self.get_altered(read))).await);
        }
        let mut answers = self.inner.get_many(reads).await?;
        if fault == Some(Fault::DropAnswers) {
            answers.pop();
        }
        let answers = answers.into_iter().map(|answer| answer.map(|blocks| spoil(fault, blocks))).collect();
        lose_reply(fault, Ok(answers))
    }

    async fn delete(&self, shards: Vec<ShardId>) -> Result<()> {
        let fault = self.begin(|requests| requests.delete += 1).await?;
        lose_reply(fault, self.inner.delete(shards).await)
    }

    async fn stat(&self, shard: ShardId) -> Result<ShardStat> {
        let fault = self.begin(|requests| requests.other += 1).await?;
        lose_reply(fault, self.inner.stat(shard).await)
    }

    async fn list(&self, after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>> {
        let fault = self.begin(|requests| requests.other += 1).await?;
        lose_reply(fault, self.inner.list(after, limit).await)
    }
}

#[cfg(test)]
mod tests {
    use super::super::conformance;
    use super::*;

    #[tokio::test]
    async fn without_faults_it_conforms() {
        conformance::suite(Arc::new(FaultyStore::new(Arc::new(MemoryStore::default())))).await;
    }

    #[tokio::test]
    async fn the_script_goes_before_the_standing_fault() {
        let store = FaultyStore::new(Arc::new(MemoryStore::default()));
        store.set(Some(Fault::Fail(ErrorKind::Io)));
        store.script([None, Some(Fault::Fail(ErrorKind::NoSpace))]);
        assert!(store.list(None, 1).await.is_ok());
        assert_eq!(store.list(None, 1).await.expect_err("script").kind(), ErrorKind::NoSpace);
        assert_eq!(store.list(None, 1).await.expect_err("standing").kind(), ErrorKind::Io);
        assert_eq!(store.take_requests(), Requests { other: 3, ..Requests::default() });
        assert_eq!(store.take_requests(), Requests::default());
    }
}
