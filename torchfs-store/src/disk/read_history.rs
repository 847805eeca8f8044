//! [`ReadHistory`] decides which large reads bypass the page cache: the first one of their bytes.
//!
//! Most large ranges are read once, and new pages for them would take much of a node's processor time. A second read
//! shows a crowd or a further epoch, which need the page cache. Large shards are written past it, so a first read
//! would not find them there.

use super::direct::DIRECT_BYTES_MIN;
use super::lru::ShardLru;
use super::pread::DiskAccess;
use parking_lot::Mutex;
use std::ops::Range;
use torchfs_core::ShardId;
use torchfs_core::settings::{BLOCK_BYTES, SHARD_BYTES_MAX};

/// Shards that are remembered. They hold up to 256 GiB, as much as a large page cache, and take 7 MB here.
const SHARDS_MAX: usize = 65_536;

const _: () = assert!(SHARD_BYTES_MAX / BLOCK_BYTES <= u64::BITS as usize && DIRECT_BYTES_MIN >= 2 * BLOCK_BYTES);

/// For each shard, a bit for each block that a large read has covered.
#[derive(Debug, Default)]
pub struct ReadHistory(Mutex<ShardLru<u64>>);

impl ReadHistory {
    /// Records a read of a range within the shard, and returns its mode.
    pub fn record(&self, shard: ShardId, range: &Range<usize>) -> DiskAccess {
        if range.len() < DIRECT_BYTES_MIN {
            return DiskAccess::Buffered;
        }
        // Only whole blocks count, because adjacent ranges share the block between them.
        let blocks = range.start.div_ceil(BLOCK_BYTES)..range.end / BLOCK_BYTES;
        let covered = (u64::MAX >> (u64::BITS as usize - blocks.len())) << blocks.start;
        let mut shards = self.0.lock();
        let earlier = shards.get(shard).copied().unwrap_or(0);
        shards.insert(shard, earlier | covered, SHARDS_MAX);
        if earlier & covered == 0 { DiskAccess::Direct } else { DiskAccess::Buffered }
    }
}
