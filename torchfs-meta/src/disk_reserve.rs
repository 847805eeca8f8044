//! [`DiskReserve`]: disk space of a metadata node that clients cannot use.
//!
//! When only the reserve is left, the leader accepts only changes that need no space (see `raft/space.rs`). The node
//! itself uses the reserve for deletions in the log, snapshots and compaction.
//!
//! Other programs can still fill the disk. Therefore the file `reserve` holds a part of the space. A node that starts
//! on a full disk deletes this file.

use rustix::fs::FallocateFlags;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::path::{Path, PathBuf};
use torchfs_protocol::{Error, IfFound, IoContext, Result, private_dir};
use tracing::warn;

/// Size of the reserve without the space for snapshots, and its maximum share of a small disk.
const RESERVE_BYTES: u64 = 256 << 20;
const RESERVE_SHARE: u64 = 2;

/// Size of the file `reserve`, and its maximum share of a small disk. It suffices to open the stores and to store many
/// deletions.
const FILE_BYTES: u64 = 32 << 20;
const FILE_SHARE: u64 = 8;

/// How full a file system is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// The total size.
    pub capacity_bytes: u64,
    /// The free space. In a report, only what clients may use.
    pub available_bytes: u64,
}

impl DiskUsage {
    /// Measures the file system that holds `path`.
    pub fn of(path: &Path) -> Result<Self> {
        let stat = rustix::fs::statvfs(path).io(|| format!("statvfs {}", path.display()))?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(DiskUsage { capacity_bytes: bytes(stat.f_blocks), available_bytes: bytes(stat.f_bavail) })
    }
}

/// The reserve in one data directory.
#[derive(Debug)]
pub struct DiskReserve {
    directory: PathBuf,
}

impl DiskReserve {
    /// The reserve in a data directory.
    pub fn new(directory: &Path) -> Self {
        DiskReserve { directory: directory.to_owned() }
    }

    /// Deletes the reserve file if the disk is full.
    pub fn release_if_full(&self) -> Result<()> {
        let held = self.held()?;
        let disk = DiskUsage::of(&self.directory)?;
        if held == 0 || disk.available_bytes >= file_bytes(&disk) {
            return Ok(());
        }
        warn!(
            "the disk of data directory {} is full: the node starts on its reserve of {} MiB. Free space on the disk, \
             or enlarge it",
            self.directory.display(),
            held >> 20
        );
        self.release()?;
        let stat = rustix::fs::statvfs(&self.directory).io(|| format!("statvfs {}", self.directory.display()))?;
        if let Some(advice) = advice_on_root_share(stat.f_bfree * stat.f_frsize, stat.f_bavail * stat.f_frsize, held) {
            warn!("{advice}");
        }
        Ok(())
    }

    /// Deletes the reserve file.
    pub fn release(&self) -> Result<()> {
        private_dir::remove_file(&self.path())
    }

    /// The free space that the node itself may use.
    pub fn free_bytes(&self) -> Result<u64> {
        Ok(DiskUsage::of(&self.directory)?.available_bytes)
    }

    /// How full the disk is. The reserve does not count as available.
    pub fn usage(&self) -> Result<DiskUsage> {
        let disk = DiskUsage::of(&self.directory)?;
        let free = disk.available_bytes + self.held()?;
        let reserve = reserve_bytes(&disk, table_bytes(&self.directory.join("state"))?);
        Ok(DiskUsage { available_bytes: free.saturating_sub(reserve), ..disk })
    }

    /// Creates the reserve file if it is missing and the disk has space.
    pub fn refill(&self) -> Result<()> {
        if self.held()? > 0 || self.usage()?.available_bytes == 0 {
            return Ok(());
        }
        let path = self.path();
        let what = || format!("make {}", path.display());
        let file = File::create(&path).io(what)?;
        let bytes = file_bytes(&DiskUsage::of(&self.directory)?);
        match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
            // On such a file system there is no reserve against other programs.
            Err(rustix::io::Errno::OPNOTSUPP) => Ok(()),
            Err(error) => {
                // An incomplete file would count as a full reserve.
                std::fs::remove_file(&path).io(what)?;
                Err(Error::io(what(), error.into()))
            }
            Ok(()) => Ok(()),
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.join("reserve")
    }

    fn held(&self) -> Result<u64> {
        let file = std::fs::metadata(self.path()).io(|| format!("stat {}", self.path().display())).if_found()?;
        Ok(file.map_or(0, |file| file.len()))
    }
}

/// The size of the files in the subdirectories of a store. Its journals are not among them.
fn table_bytes(store: &Path) -> Result<u64> {
    Ok(private_dir::list(store)?.iter().map(|path| directory_bytes(path)).sum())
}

/// The size of all files below a directory. What is deleted in the meantime does not count.
fn directory_bytes(directory: &Path) -> u64 {
    let bytes = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => directory_bytes(&entry.path()),
        found => found.map_or(0, |file| file.len()),
    };
    std::fs::read_dir(directory).into_iter().flatten().flatten().map(bytes).sum()
}

/// Advice for the case that only root can use the space of the deleted reserve file. File systems such as ext4 reserve
/// a share of the disk for root, and processes of root have used it up.
fn advice_on_root_share(free_bytes: u64, available_bytes: u64, held_bytes: u64) -> Option<String> {
    let root_bytes = free_bytes.saturating_sub(available_bytes);
    (available_bytes < held_bytes / 2 && root_bytes > 0).then(|| {
        format!(
            "the file system of the data directory keeps the last {} MiB for root, so a node that runs as another \
             user cannot use its reserve: free more space, or lower the share of root (ext4: `tune2fs -m 0 DEVICE`)",
            root_bytes.div_ceil(1 << 20)
        )
    })
}

/// Compaction rewrites tables, and a backup or a received snapshot needs space beside them. Compaction in the background
/// cannot use the file `reserve`, so the share of a small disk comes on top of that.
fn reserve_bytes(disk: &DiskUsage, table_bytes: u64) -> u64 {
    (RESERVE_BYTES + 2 * table_bytes).min(disk.capacity_bytes / RESERVE_SHARE + file_bytes(disk))
}

fn file_bytes(disk: &DiskUsage) -> u64 {
    FILE_BYTES.min(disk.capacity_bytes / FILE_SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: on a full disk, a node without root permissions ended at each start, although its log said that it
    /// started on its reserve.
    #[test]
    fn a_disk_whose_last_space_is_for_root_is_explained() {
        let advice = advice_on_root_share(32 << 20, 0, 32 << 20).expect("the node cannot write");
        assert!(advice.contains("last 32 MiB for root") && advice.contains("tune2fs"), "{advice}");
        assert_eq!(advice_on_root_share(32 << 20, 32 << 20, 32 << 20), None);
        assert_eq!(advice_on_root_share(90 << 20, 32 << 20, 32 << 20), None);
    }

    /// Regression: the log and the state were compacted at the same time, filled a disk of 160 MB, and ended the node.
    #[test]
    fn a_full_small_disk_has_room_to_rewrite_all_its_data() {
        for megabytes in [64, 143, 400] {
            let disk = DiskUsage { capacity_bytes: megabytes << 20, available_bytes: 0 };
            let reserve = reserve_bytes(&disk, 0);
            assert!(reserve - file_bytes(&disk) >= disk.capacity_bytes - reserve, "{megabytes}");
        }
    }

    #[test]
    fn the_reserve_is_held_by_a_file_and_counts_as_used() {
        let directory = tempfile::tempdir().expect("directory");
        let reserve = DiskReserve::new(directory.path());
        let before = reserve.usage().expect("measures");
        if before.available_bytes == 0 {
            torchfs_skip::skip("this disk is nearly full");
            return;
        }
        reserve.refill().expect("allocates");
        let held = reserve.held().expect("is there");
        assert!(held > 0 && held <= FILE_BYTES);
        let disk = DiskUsage::of(directory.path()).expect("measures");
        assert!(reserve.usage().expect("measures").available_bytes < disk.available_bytes);
        reserve.release_if_full().expect("looks");
        assert_eq!(reserve.held().expect("is there"), held, "the disk has room");
    }
}
