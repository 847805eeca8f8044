//! Disk space: a put reserves space before it writes, so a put on a full disk is refused early.
//!
//! Two limits apply: the configured capacity and the free space of the file system. Other nodes and programs may use
//! the same file system, so its free space is queried every time and never computed.

use super::format::data_bytes;
use super::page_table::table_bytes;
use parking_lot::Mutex;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::shard::node_is_full;
use torchfs_core::{Error, ErrorKind, IoContext, Result};

/// Upper limit of the space kept free on the file system, which is 1 % of its size.
const MARGIN_BYTES_MAX: u64 = 64 << 20;

/// Maximum disk space for the shards of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Capacity {
    /// A fixed number of bytes.
    Bytes(u64),
    /// The free space of the file system, divided by the number of nodes that share it.
    Disk {
        /// Number of nodes on this file system.
        nodes: NonZeroU32,
    },
}

/// `None` is a file system that no other node uses.
impl From<Option<u64>> for Capacity {
    fn from(bytes: Option<u64>) -> Self {
        bytes.map_or(Capacity::Disk { nodes: NonZeroU32::MIN }, Capacity::Bytes)
    }
}

/// Space used and reserved in one data directory.
#[derive(Debug)]
pub struct DiskSpace {
    root: PathBuf,
    capacity: Capacity,
    block_bytes: u64,
    margin_bytes: u64,
    counts: Mutex<SpaceCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SpaceCounts {
    used: u64,
    shards: u64,
    reserved: u64,
}

/// Space used in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceUsage {
    /// Bytes that the shards may take in total, as of now.
    pub capacity_bytes: u64,
    /// Bytes that the shards take on disk.
    pub used_bytes: u64,
    /// Number of shards.
    pub shards: u64,
}

/// Space reserved for one shard. Released on drop, unless [kept](Reservation::keep).
#[derive(Debug)]
pub struct Reservation {
    space: Arc<DiskSpace>,
    bytes: u64,
}

impl DiskSpace {
    /// Starts with no shards.
    ///
    /// # Errors
    /// I/O errors.
    pub fn new(root: &Path, capacity: Capacity) -> Result<Self> {
        let stat = rustix::fs::statvfs(root).io(|| format!("statvfs {}", root.display()))?;
        Ok(DiskSpace {
            root: root.to_owned(),
            capacity,
            block_bytes: stat.f_frsize.max(512),
            margin_bytes: (stat.f_blocks * stat.f_frsize / 100).min(MARGIN_BYTES_MAX),
            counts: Mutex::default(),
        })
    }

    /// Disk space that a shard file of this size takes with its page table. A missing table counts: the scrub writes it.
    fn allocated(&self, file_bytes: u64) -> u64 {
        let table = data_bytes(file_bytes).map_or(0, |bytes| table_bytes(bytes as usize) as u64);
        file_bytes.next_multiple_of(self.block_bytes) + table.next_multiple_of(self.block_bytes)
    }

    /// Bytes available to ordinary users, beyond the margin.
    ///
    /// # Errors
    /// I/O errors.
    pub fn available(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.root).io(|| format!("statvfs {}", self.root.display()))?;
        Ok((stat.f_bavail * stat.f_frsize).saturating_sub(self.margin_bytes))
    }

    /// Reserves space for a file of this size.
    ///
    /// # Errors
    /// `NoSpace`, naming the limit that is reached.
    pub fn reserve(self: &Arc<Self>, file_bytes: u64) -> Result<Reservation> {
        let available = self.available()?;
        let bytes = self.allocated(file_bytes);
        let mut counts = self.counts.lock();
        let used = counts.used.saturating_add(counts.reserved);
        if let Capacity::Bytes(limit) = self.capacity
            && used.saturating_add(bytes) > limit
        {
            return Err(node_is_full(used, limit));
        }
        // Shares are for planning only: any node may use the free space of a shared disk.
        if counts.reserved.saturating_add(bytes) > available {
            return Err(node_is_full(used, counts.used.saturating_add(available)));
        }
        counts.reserved += bytes;
        Ok(Reservation { space: self.clone(), bytes })
    }

    /// Adds the node's usage to a `NoSpace` error of a write whose space was reserved and then taken by another
    /// program. The message then begins like that of a refused reservation. Other errors are unchanged.
    pub fn explain_full_disk(&self, failure: Error) -> Error {
        match self.usage() {
            Ok(usage) if failure.kind() == ErrorKind::NoSpace => {
                failure.context(node_is_full(usage.used_bytes, usage.capacity_bytes))
            }
            _ => failure,
        }
    }

    /// Adds an existing shard file.
    pub fn add(&self, file_bytes: u64) {
        let mut counts = self.counts.lock();
        counts.used += self.allocated(file_bytes);
        counts.shards += 1;
    }

    /// Subtracts a deleted shard file.
    pub fn remove(&self, file_bytes: u64) {
        let mut counts = self.counts.lock();
        counts.used = counts.used.saturating_sub(self.allocated(file_bytes));
        counts.shards = counts.shards.saturating_sub(1);
    }

    /// Returns capacity and usage. The capacity is at most the used space plus what the file system can still provide,
    /// so capacity minus usage is free. Nodes with [`Capacity::Disk`] count the free space of a shared disk only once
    /// among them.
    ///
    /// # Errors
    /// I/O errors.
    pub fn usage(&self) -> Result<SpaceUsage> {
        let available = self.available()?;
        let counts = *self.counts.lock();
        let possible = |available| counts.used.saturating_add(available);
        Ok(SpaceUsage {
            capacity_bytes: match self.capacity {
                Capacity::Bytes(given) => given.min(possible(available)),
                Capacity::Disk { nodes } => possible(available / u64::from(nodes.get())),
            },
            used_bytes: counts.used,
            shards: counts.shards,
        })
    }
}

impl Reservation {
    /// Counts the reserved space as used, because the shard is stored.
    pub fn keep(mut self) {
        let mut counts = self.space.counts.lock();
        counts.reserved -= self.bytes;
        counts.used += self.bytes;
        counts.shards += 1;
        drop(counts);
        self.bytes = 0;
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.space.counts.lock().reserved -= self.bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_space_counts_until_it_is_released() {
        let root = tempfile::tempdir().expect("temp directory");
        let space = Arc::new(DiskSpace::new(root.path(), Capacity::Bytes(64 << 10)).expect("statvfs"));
        let first = space.reserve(40 << 10).expect("room");
        assert_eq!(space.reserve(40 << 10).expect_err("full").kind(), ErrorKind::NoSpace);
        drop(first);
        space.reserve(40 << 10).expect("room again").keep();
        let usage = space.usage().expect("statvfs");
        assert_eq!((usage.capacity_bytes, usage.used_bytes, usage.shards), (64 << 10, 40 << 10, 1));
        assert!(space.reserve(40 << 10).is_err());
        space.remove(40 << 10);
        assert_eq!(space.usage().expect("statvfs").used_bytes, 0);
    }

    #[test]
    fn a_disk_that_becomes_full_during_a_write_is_reported_as_full() {
        let root = tempfile::tempdir().expect("temp directory");
        let space = DiskSpace::new(root.path(), Capacity::Bytes(64 << 10)).expect("statvfs");
        space.add(32 << 10);
        let full: Result<()> = Err(std::io::Error::from(std::io::ErrorKind::StorageFull)).io(|| "write x");
        let error = space.explain_full_disk(full.expect_err("full"));
        assert_eq!(error.kind(), ErrorKind::NoSpace);
        assert!(error.to_string().starts_with("full, 0.0 of 0.1 MiB used: write x: "), "{error}");
        let other = space.explain_full_disk(Error::new(ErrorKind::Io, "write x: broken"));
        assert_eq!((other.kind(), other.to_string().as_str()), (ErrorKind::Io, "write x: broken"));
    }

    #[test]
    fn nodes_that_share_a_disk_count_its_free_space_once() {
        let root = tempfile::tempdir().expect("temp directory");
        let nodes = NonZeroU32::new(8).expect("not zero");
        let share = DiskSpace::new(root.path(), Capacity::Disk { nodes }).expect("statvfs");
        let alone = DiskSpace::new(root.path(), None.into()).expect("statvfs");
        share.add(40 << 10);
        let (share, alone) = (share.usage().expect("statvfs"), alone.usage().expect("statvfs"));
        let free = share.capacity_bytes - share.used_bytes;
        // Other programs write to the same disk between the two measurements.
        assert!(free > alone.capacity_bytes / 9 && free < alone.capacity_bytes / 7, "{share:?} {alone:?}");
    }
}
