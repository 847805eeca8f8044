//! Ensures that inode numbers, versions and stripe ids are unique, even after a restore from a backup.
//!
//! Clients, caches and storage nodes may remember numbers that a restored state does not know. Therefore a leader
//! derives the first number of its term from the time. All earlier numbers are lower.

use super::MetadataServer;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;
use tokio::time::timeout;
use torchfs_protocol::meta::{InternalOp, Timestamp};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;
use torchfs_protocol::{Error, ErrorKind};

/// 2026-01-01, in seconds since 1970.
const EPOCH_SECONDS: i64 = 1_767_225_600;

/// Higher than the average rate at which a cluster allocates numbers during a term.
const NUMBERS_PER_SECOND: u64 = 1 << 17;

/// Reached in 2060. The limit keeps a clock that is far ahead from using up all numbers.
const FIRST_NUMBER_MAX: u64 = 1 << 47;

/// The term whose first number is already derived from the time.
#[derive(Debug, Default)]
pub(crate) struct TermNumbers {
    term: AtomicU64,
    changing: Mutex<()>,
}

impl MetadataServer {
    /// Skips numbers that a lost part of the log may have used. Runs once per term, before the first change.
    pub(crate) async fn skip_numbers(&self) -> Result<(), MetaFault> {
        let numbers = &self.numbers;
        let is_done = || self.consensus.leading().is_none_or(|term| term == numbers.term.load(Ordering::Acquire));
        if is_done() {
            return Ok(());
        }
        // Before the barrier, the state of a new leader may lag behind the log.
        let term = self.read_barrier().await?;
        if self.state.cluster().borrow().is_none() {
            return Ok(());
        }
        let Ok(_turn) = timeout(META_ATTEMPT_DEADLINE, numbers.changing.lock()).await else {
            return Err(Error::new(ErrorKind::Timeout, "the new metadata leader is not ready yet").into());
        };
        if is_done() {
            return Ok(());
        }
        let first = first_number(self.consensus.reports().wall_time());
        self.proposer.propose_internal(InternalOp::SkipNumbers { first }).await?;
        numbers.term.store(term, Ordering::Release);
        Ok(())
    }
}

fn first_number(now: Timestamp) -> u64 {
    let seconds = u64::try_from(now.seconds - EPOCH_SECONDS).unwrap_or_default();
    // Two terms may begin in the same second.
    let rest = u64::from(now.nanos) * NUMBERS_PER_SECOND / 1_000_000_000;
    seconds.saturating_mul(NUMBERS_PER_SECOND).saturating_add(rest).min(FIRST_NUMBER_MAX)
}
