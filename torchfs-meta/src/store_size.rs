//! The memory of a node's two stores, by the size of its machine.
//!
//! The shares are small, because other nodes and programs may run on the same machine.

use crate::disk_reserve::DiskUsage;
use crate::kv::{DamagePolicy, Durability, StoreOptions};
use std::path::Path;
use torchfs_protocol::Result;
use torchfs_protocol::process_limit::ProcessLimit;

/// The block cache of the state is this part of the memory, or its minimum. It fills only as the state is read.
const CACHE_MEMORY_SHARE: u64 = 16;
const STATE_CACHE_BYTES_MIN: u64 = 64 << 20;

/// The log is read only for followers that lag far behind.
const LOG_CACHE_BYTES: u64 = 4 << 20;

/// The state has the large memtable from this much memory on. There are only two sizes, because a change of the size
/// makes the node copy its state.
const MEMTABLE_BYTES: u64 = 16 << 20;
const LARGE_MEMTABLE_BYTES: u64 = 64 << 20;
const LARGE_MEMORY_BYTES: u64 = 8 << 30;

/// A memtable's maximum share of a small disk. The table must fit when the disk is nearly full.
const MEMTABLE_DISK_SHARE: u64 = 32;

/// The options of the log and of the state in a data directory.
pub(crate) fn store_options(directory: &Path, damage: DamagePolicy) -> Result<[StoreOptions; 2]> {
    let is_in_pod = std::env::var_os("KUBERNETES_SERVICE_HOST").is_some();
    // A pod without a limit has only its request, which it cannot see.
    let limit = ProcessLimit::read(Path::new("/")).filter(|limit| !is_in_pod || limit.source == "cgroup");
    Ok(options_for(limit.map_or(0, |limit| limit.bytes), DiskUsage::of(directory)?, damage))
}

fn options_for(memory_bytes: u64, disk: DiskUsage, damage: DamagePolicy) -> [StoreOptions; 2] {
    let disk_share = disk.capacity_bytes / MEMTABLE_DISK_SHARE;
    let small = MEMTABLE_BYTES.min(disk_share);
    let is_large = memory_bytes >= LARGE_MEMORY_BYTES && disk_share >= LARGE_MEMTABLE_BYTES;
    let log =
        StoreOptions { cache_bytes: LOG_CACHE_BYTES, memtable_bytes: small, durability: Durability::Disk, damage };
    let state = StoreOptions {
        cache_bytes: (memory_bytes / CACHE_MEMORY_SHARE).max(STATE_CACHE_BYTES_MIN),
        memtable_bytes: if is_large { LARGE_MEMTABLE_BYTES } else { small },
        durability: Durability::Process,
        damage,
    };
    [log, state]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_grows_with_the_memory_unless_the_disk_is_small() {
        // All in MiB.
        let sizes = |memory: u64, disk: u64| {
            let disk = DiskUsage { capacity_bytes: disk << 20, available_bytes: 0 };
            let [log, state] = options_for(memory << 20, disk, DamagePolicy::Refuse);
            [state.cache_bytes, state.memtable_bytes, log.memtable_bytes].map(|bytes| bytes >> 20)
        };
        assert_eq!(sizes(0, 100_000), [64, 16, 16]);
        assert_eq!(sizes(512, 100_000), [64, 16, 16]);
        assert_eq!(sizes(4096, 100_000), [256, 16, 16]);
        assert_eq!(sizes(65_536, 100_000), [4096, 64, 16]);
        assert_eq!(sizes(65_536, 1024), [4096, 16, 16]);
        assert_eq!(sizes(65_536, 128), [4096, 4, 4]);
    }
}
