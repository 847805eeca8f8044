//! [`TrafficStats`]: what a client received from storage nodes, beside what its readers got.

use serde::{Deserialize, Serialize};
use std::ops::AddAssign;

/// The cost of reads on the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TrafficStats {
    /// Bytes that connections to storage nodes delivered: with Merkle proofs and messages, and with answers that came
    /// too late. The headers of TCP, IP and TLS are not included. Without a cluster, the bytes from the bucket.
    pub received_bytes: u64,
    /// Bytes of files that readers got, from the network or from a cache.
    pub used_bytes: u64,
    /// Requests for other shards, sent because a shard was late, missing or damaged.
    pub spare_requests: u64,
    /// Hedged reads whose answer a read used.
    pub spares_won: u64,
}

impl TrafficStats {
    /// What was added since an earlier value of the same counters.
    pub fn since(&self, earlier: &TrafficStats) -> TrafficStats {
        TrafficStats {
            received_bytes: self.received_bytes.saturating_sub(earlier.received_bytes),
            used_bytes: self.used_bytes.saturating_sub(earlier.used_bytes),
            spare_requests: self.spare_requests.saturating_sub(earlier.spare_requests),
            spares_won: self.spares_won.saturating_sub(earlier.spares_won),
        }
    }
}

impl AddAssign for TrafficStats {
    fn add_assign(&mut self, other: TrafficStats) {
        self.received_bytes += other.received_bytes;
        self.used_bytes += other.used_bytes;
        self.spare_requests += other.spare_requests;
        self.spares_won += other.spares_won;
    }
}
