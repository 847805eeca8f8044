//! Disk space: a put reserves space before it writes, so a put on a full disk is refused early.
//!
//! Two limits apply: the configured capacity and the free space of the file system. Other nodes and programs may use
//! the same file system, so its free space is queried every time and never computed.
//!
//! A node with many shards starts with its [`SavedUsage`], and counts them while it serves. The saved bound is raised
//! before the shards exceed it, so the capacity holds after a crash too.

use super::data_dir::StripeGroup;
use super::format::data_bytes;
use super::page_table::table_bytes;
use super::saved_usage::SavedUsage;
use parking_lot::Mutex;
use std::cmp::Ordering;
use std::collections::HashMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::{Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::shard::node_is_full;
use tracing::warn;

/// Upper limit of the space kept free on the file system, which is 1 % of its size.
const MARGIN_BYTES_MAX: u64 = 64 << 20;

/// A node with fewer shards saves no usage. It counts them within seconds on any disk.
pub const SAVED_FROM_SHARDS: u64 = 1000;

/// The saved bound lies this part of the capacity above the usage, within these limits.
const STEP_PARTS: u64 = 256;
const STEP_BYTES_MIN: u64 = 4 << 20;
const STEP_BYTES_MAX: u64 = 1 << 30;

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
    step_bytes: u64,
    counts: Mutex<SpaceCounts>,
    /// What the next start would use. Locked while the file is written, and before `counts`.
    saved: Mutex<Option<SavedUsage>>,
}

#[derive(Debug)]
struct SpaceCounts {
    /// An estimate until the count is complete.
    stored: ShardTotals,
    reserved: u64,
    /// The most by which the estimate is too low.
    uncertain: u64,
    count: Option<PartialCount>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ShardTotals {
    shards: u64,
    bytes: u64,
}

/// What the count has found so far.
#[derive(Debug, Default)]
struct PartialCount {
    /// The groups before the present one.
    earlier: ShardTotals,
    group: Option<StripeGroup>,
    /// The space of each shard in that group which was examined or stored.
    files: HashMap<ShardId, u64>,
}

impl ShardTotals {
    fn add(&mut self, bytes: u64) {
        self.shards += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: u64) {
        self.shards = self.shards.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}

impl SpaceCounts {
    /// The most that the shards take when all reservations are used.
    fn bound(&self) -> u64 {
        self.stored.bytes.saturating_add(self.uncertain).saturating_add(self.reserved)
    }

    fn add(&mut self, shard: ShardId, bytes: u64) {
        self.stored.add(bytes);
        let Some(count) = &mut self.count else { return };
        match Some(StripeGroup::of(shard.stripe)).cmp(&count.group) {
            Ordering::Less => count.earlier.add(bytes),
            Ordering::Equal => _ = count.files.insert(shard, bytes),
            Ordering::Greater => {}
        }
    }

    fn remove(&mut self, shard: ShardId, bytes: u64) {
        self.stored.remove(bytes);
        let Some(count) = &mut self.count else { return };
        match Some(StripeGroup::of(shard.stripe)).cmp(&count.group) {
            Ordering::Less => count.earlier.remove(bytes),
            Ordering::Equal => _ = count.files.remove(&shard),
            Ordering::Greater => {}
        }
    }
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
    /// Starts with the saved usage, or with no shards. A count must follow.
    pub fn new(root: &Path, capacity: Capacity) -> Result<Self> {
        let stat = rustix::fs::statvfs(root).io(|| format!("statvfs {}", root.display()))?;
        let total_bytes = match capacity {
            Capacity::Bytes(given) => given,
            Capacity::Disk { nodes } => stat.f_blocks * stat.f_frsize / u64::from(nodes.get()),
        };
        let saved = SavedUsage::load(root)?.filter(is_usable);
        let SavedUsage { shards, used_bytes, bound_bytes } = saved.unwrap_or_default();
        let counts = SpaceCounts {
            stored: ShardTotals { shards, bytes: used_bytes },
            reserved: 0,
            uncertain: bound_bytes.saturating_sub(used_bytes),
            count: Some(PartialCount::default()),
        };
        Ok(DiskSpace {
            root: root.to_owned(),
            capacity,
            block_bytes: stat.f_frsize.max(512),
            margin_bytes: (stat.f_blocks * stat.f_frsize / 100).min(MARGIN_BYTES_MAX),
            step_bytes: (total_bytes / STEP_PARTS).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX),
            counts: Mutex::new(counts),
            saved: Mutex::new(saved),
        })
    }

    /// Whether the usage is known well enough to serve before the count.
    pub fn has_saved_usage(&self) -> bool {
        self.saved.lock().is_some()
    }

    /// Disk space that a shard file of this size takes with its page table. A missing table counts: the scrub writes it.
    fn allocated(&self, file_bytes: u64) -> u64 {
        let table = data_bytes(file_bytes).map_or(0, |bytes| table_bytes(bytes as usize) as u64);
        file_bytes.next_multiple_of(self.block_bytes) + table.next_multiple_of(self.block_bytes)
    }

    /// Bytes available to ordinary users, beyond the margin.
    pub fn available(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.root).io(|| format!("statvfs {}", self.root.display()))?;
        Ok((stat.f_bavail * stat.f_frsize).saturating_sub(self.margin_bytes))
    }

    /// Reserves space for a file of this size. Fails with `NoSpace`, naming the limit that is reached.
    pub fn reserve(self: &Arc<Self>, file_bytes: u64) -> Result<Reservation> {
        let available = self.available()?;
        let bytes = self.allocated(file_bytes);
        let mut counts = self.counts.lock();
        let used = counts.bound();
        if let Capacity::Bytes(limit) = self.capacity
            && used.saturating_add(bytes) > limit
        {
            return Err(node_is_full(used, limit));
        }
        // Shares are for planning only: any node may use the free space of a shared disk.
        if counts.reserved.saturating_add(bytes) > available {
            return Err(node_is_full(used, (used - counts.reserved).saturating_add(available)));
        }
        counts.reserved += bytes;
        drop(counts);

        let reservation = Reservation { space: self.clone(), bytes };
        self.save_if_due().map_err(|failure| self.explain_full_disk(failure))?;
        Ok(reservation)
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

    /// Subtracts a deleted shard file. The caller holds the lock of its name.
    pub fn remove(&self, shard: ShardId, file_bytes: u64) {
        self.counts.lock().remove(shard, self.allocated(file_bytes));
    }

    /// Notes that the count is about to list a group. `None` ends it, and its result replaces the estimate.
    pub fn count_group(&self, next: Option<StripeGroup>) {
        let mut counts = self.counts.lock();
        let Some(count) = &mut counts.count else { return };
        count.files.drain().for_each(|(_, bytes)| count.earlier.add(bytes));
        count.group = next;
        if next.is_none() {
            counts.stored = count.earlier;
            counts.uncertain = 0;
            counts.count = None;
        }
    }

    /// Notes a file that the count has found in its group. The caller holds the lock of its name.
    pub fn count_file(&self, shard: ShardId, file_bytes: u64) {
        if let Some(count) = &mut self.counts.lock().count {
            count.files.insert(shard, self.allocated(file_bytes));
        }
    }

    /// Saves the usage if it has changed much, for a caller that adds nothing to it. Blocking.
    pub fn save_or_warn(&self) {
        self.warn_if_unsaved(self.save_if_due());
    }

    /// Saves the usage without room for further shards. Later calls do nothing. Blocking.
    pub fn close(&self) {
        let mut saved = self.saved.lock();
        if saved.is_some() {
            self.warn_if_unsaved(self.save(&mut saved, 0));
        }
        *saved = None;
    }

    fn warn_if_unsaved(&self, result: Result<()>) {
        if let Err(error) = result {
            warn!(%error, "the next start in {} may report an older usage until its count", self.root.display());
        }
    }

    fn save_if_due(&self) -> Result<()> {
        let mut saved = self.saved.lock();
        let counts = self.counts.lock();
        let is_due = match *saved {
            None => counts.stored.shards >= SAVED_FROM_SHARDS,
            // A node that looks fuller than it is would make the leader delete earlier versions.
            Some(saved) => {
                counts.bound() > saved.bound_bytes
                    || saved.used_bytes.saturating_sub(counts.stored.bytes) > self.step_bytes
            }
        };
        drop(counts);
        if is_due { self.save(&mut saved, self.step_bytes) } else { Ok(()) }
    }

    fn save(&self, saved: &mut Option<SavedUsage>, room_bytes: u64) -> Result<()> {
        let counts = self.counts.lock();
        let bound_bytes = counts.bound().saturating_add(room_bytes);
        let usage = SavedUsage { shards: counts.stored.shards, used_bytes: counts.stored.bytes, bound_bytes };
        drop(counts);

        // After a failure the file is unknown, so each put must try again.
        *saved = Some(SavedUsage { bound_bytes: 0, ..usage });
        usage.save(&self.root)?;
        *saved = Some(usage).filter(is_usable);
        Ok(())
    }

    /// Returns capacity and usage. The capacity is at most the used space plus what the file system can still provide,
    /// so capacity minus usage is free. Nodes with [`Capacity::Disk`] count the free space of a shared disk only once
    /// among them.
    pub fn usage(&self) -> Result<SpaceUsage> {
        let available = self.available()?;
        let stored = self.counts.lock().stored;
        let possible = |available| stored.bytes.saturating_add(available);
        Ok(SpaceUsage {
            capacity_bytes: match self.capacity {
                Capacity::Bytes(given) => given.min(possible(available)),
                Capacity::Disk { nodes } => possible(available / u64::from(nodes.get())),
            },
            used_bytes: stored.bytes,
            shards: stored.shards,
        })
    }
}

fn is_usable(saved: &SavedUsage) -> bool {
    saved.shards >= SAVED_FROM_SHARDS
}

impl Reservation {
    /// Counts the reserved space as used, because the shard is stored. The caller holds the lock of its name.
    pub fn keep(mut self, shard: ShardId) {
        let mut counts = self.space.counts.lock();
        counts.reserved -= self.bytes;
        counts.add(shard, self.bytes);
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

    const SHARD: ShardId = ShardId { stripe: torchfs_core::StripeId(1), index: 0 };

    #[test]
    fn reserved_space_counts_until_it_is_released() {
        let root = tempfile::tempdir().expect("temp directory");
        let space = Arc::new(DiskSpace::new(root.path(), Capacity::Bytes(64 << 10)).expect("statvfs"));
        let first = space.reserve(40 << 10).expect("room");
        assert_eq!(space.reserve(40 << 10).expect_err("full").kind(), ErrorKind::NoSpace);
        drop(first);
        space.reserve(40 << 10).expect("room again").keep(SHARD);
        let usage = space.usage().expect("statvfs");
        assert_eq!((usage.capacity_bytes, usage.used_bytes, usage.shards), (64 << 10, 40 << 10, 1));
        assert!(space.reserve(40 << 10).is_err());
        space.remove(SHARD, 40 << 10);
        assert_eq!(space.usage().expect("statvfs").used_bytes, 0);
    }

    #[test]
    fn a_disk_that_becomes_full_during_a_write_is_reported_as_full() {
        let root = tempfile::tempdir().expect("temp directory");
        let space = DiskSpace::new(root.path(), Capacity::Bytes(64 << 10)).expect("statvfs");
        space.counts.lock().add(SHARD, 32 << 10);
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
        share.counts.lock().add(SHARD, 40 << 10);
        let (share, alone) = (share.usage().expect("statvfs"), alone.usage().expect("statvfs"));
        let free = share.capacity_bytes - share.used_bytes;
        // Other programs write to the same disk between the two measurements.
        assert!(free > alone.capacity_bytes / 9 && free < alone.capacity_bytes / 7, "{share:?} {alone:?}");
    }
}
