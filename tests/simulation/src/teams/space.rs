//! [`SpaceCheck`]: what the disks hold of stripes that no file has ever used.

use super::{MIB, TIGHT_QUOTA_BYTES};
use crate::cluster::Machines;
use std::collections::BTreeSet;
use std::time::Duration;
use torchfs_core::StripeId;

/// Time between two checks. A committed stripe stays for longer, as an earlier version.
const INTERVAL: Duration = Duration::from_millis(500);

/// The bound of docs/reference/limits.md for A's tight directory, and a MiB for what other tokens send. The profile 2+2
/// doubles it.
const UNCOMMITTED_BYTES_MAX: u64 = 2 * (2 * TIGHT_QUOTA_BYTES + 32 * MIB + MIB);

/// Follows the uncommitted data.
#[derive(Debug, Default)]
pub struct SpaceCheck {
    /// The most that was seen.
    pub uncommitted_bytes_max: u64,
    ever_committed: BTreeSet<StripeId>,
    next: Duration,
}

impl SpaceCheck {
    /// Whether a file has used the stripe.
    pub fn was_committed(&self, stripe: StripeId) -> bool {
        self.ever_committed.contains(&stripe)
    }

    /// Checks the bound, if that is due.
    pub fn step(&mut self, machines: &Machines, now: Duration) {
        if now < self.next {
            return;
        }
        self.next = now + INTERVAL;
        let mut bytes = 0;
        for disk in &machines.disks {
            for shard in disk.held() {
                if self.ever_committed.contains(&shard.stripe) || machines.committed.stripe(shard.stripe).is_some() {
                    self.ever_committed.insert(shard.stripe);
                } else {
                    bytes += disk.bytes_of(shard);
                }
            }
        }
        if bytes > UNCOMMITTED_BYTES_MAX && self.uncommitted_bytes_max <= UNCOMMITTED_BYTES_MAX {
            machines
                .violation(format!("team A has {bytes} uncommitted bytes, and its bound is {UNCOMMITTED_BYTES_MAX}"));
        }
        self.uncommitted_bytes_max = self.uncommitted_bytes_max.max(bytes);
    }
}
