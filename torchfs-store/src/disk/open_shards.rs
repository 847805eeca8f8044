//! [`OpenShards`]: the shard files that stay open for small reads, with their headers and block hashes.
//!
//! A file is used again only if it is unchanged and has a name. So reads also notice what other programs do to it.

use super::file::ShardFile;
use super::lru::ShardLru;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use torchfs_core::{Result, ShardId};

/// Maximum number of open shards of a process. Each takes up to 3 KiB of memory.
const OPEN_SHARDS_MAX: usize = 8192;

/// The storage nodes of this process. They share its limit on open files.
static NODES: AtomicUsize = AtomicUsize::new(0);

/// The shards that small reads have used last.
#[derive(Debug)]
pub struct OpenShards {
    /// Maximum number for all nodes of the process.
    process_capacity: usize,
    table: Mutex<OpenShardTable>,
}

#[derive(Debug, Default)]
struct OpenShardTable {
    files: ShardLru<Arc<ShardFile>>,
    /// Counts the calls of `close`. A file that was opened during one may be deleted already, and does not stay open.
    closes: u64,
}

impl OpenShards {
    /// Takes an eighth of the limit on open files. A shard has two descriptors: its file and its page table.
    pub fn new(descriptor_limit: usize) -> Self {
        NODES.fetch_add(1, Ordering::Relaxed);
        OpenShards { process_capacity: (descriptor_limit / 8 / 2).min(OPEN_SHARDS_MAX), table: Mutex::default() }
    }

    /// Returns the open file of a shard, or opens it and keeps it open.
    pub fn get_or_open(&self, shard: ShardId, open: impl FnOnce() -> Result<ShardFile>) -> Result<Arc<ShardFile>> {
        let known = self.table.lock().files.get(shard).cloned();
        match known {
            Some(file) if file.is_unchanged() => return Ok(file),
            Some(_) => self.close(shard),
            None => {}
        }
        let closes = self.table.lock().closes;
        let file = Arc::new(open()?);
        let capacity = self.process_capacity / NODES.load(Ordering::Relaxed);
        let mut table = self.table.lock();
        let evicted = (table.closes == closes).then(|| table.files.insert(shard, file.clone(), capacity));
        // Files are closed without the lock.
        drop(table);
        drop(evicted);
        Ok(file)
    }

    /// Closes a shard when its running reads have ended. Call it after its file or page table was deleted or replaced.
    pub fn close(&self, shard: ShardId) {
        let mut table = self.table.lock();
        table.closes += 1;
        let file = table.files.remove(shard);
        drop(table);
        drop(file);
    }

    /// Closes all shards.
    pub fn close_all(&self) {
        let mut table = self.table.lock();
        table.closes += 1;
        table.files = ShardLru::default();
    }
}

impl Drop for OpenShards {
    fn drop(&mut self) {
        NODES.fetch_sub(1, Ordering::Relaxed);
    }
}
