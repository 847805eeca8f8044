//! Damaged shards, remembered until the leader knows of them.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use torchfs_core::{Error, ShardId};
use torchfs_protocol::metrics::STORE_DAMAGED_SHARDS;
use tracing::warn;

/// Maximum number of damaged shards that are remembered. A disk with more has failed; further ones are found again when
/// they are read.
const DAMAGED_MAX: usize = 10_000;

/// The damaged shards, and whether each is reported to the leader.
#[derive(Debug, Default)]
pub struct DamagedShards(Mutex<BTreeMap<ShardId, ReportState>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReportState {
    Due,
    Done,
}

impl DamagedShards {
    /// Adds a shard and logs it the first time.
    pub fn add(&self, shard: ShardId, error: &Error) {
        let mut shards = self.0.lock();
        if shards.len() < DAMAGED_MAX && !shards.contains_key(&shard) {
            warn!(%shard, %error, "a shard is damaged");
            STORE_DAMAGED_SHARDS.increment(1);
            shards.insert(shard, ReportState::Due);
        }
    }

    /// Removes a shard whose damaged file was deleted or can be read again.
    pub fn remove(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }

    /// Returns at most `limit` shards that are not reported yet.
    pub fn unreported(&self, limit: usize) -> Vec<ShardId> {
        let shards = self.0.lock();
        let due = shards.iter().filter(|(_, report)| **report == ReportState::Due);
        due.map(|(&shard, _)| shard).take(limit).collect()
    }

    /// Marks shards as reported.
    pub fn reported(&self, reported: &[ShardId]) {
        let mut shards = self.0.lock();
        for shard in reported {
            if let Some(report) = shards.get_mut(shard) {
                *report = ReportState::Done;
            }
        }
    }

    /// Marks all shards as not reported, because a leader may have lost the report.
    pub fn report_again(&self) {
        self.0.lock().values_mut().for_each(|report| *report = ReportState::Due);
    }
}
