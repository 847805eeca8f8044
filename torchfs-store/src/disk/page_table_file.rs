//! The files of page tables, in `pages/`. Blocking.
//!
//! A table is derived from its shard, so it is not synced, and its loss is no damage of the shard. Without a valid table,
//! reads take whole blocks until the scrub writes it again.

use super::page_table::{PageEntries, RECORD_BYTES};
use super::pread::{self, DiskAccess};
use blake3::hazmat::ChainingValue;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use torchfs_core::{Error, IoContext, Result};
use torchfs_protocol::IfFound;
use tracing::warn;

/// An open page table.
#[derive(Debug)]
pub struct PageTableFile {
    file: File,
    path: PathBuf,
    /// Set by the first failed read, so that the log names the damage once.
    is_damaged: AtomicBool,
}

impl PageTableFile {
    /// Opens a table. `None` if it is missing or unusable.
    /// Fails only for reasons that say nothing about the file: [`DiskAccess::NoWait`], and a lack of descriptors.
    pub fn open(path: PathBuf, mode: DiskAccess) -> Result<Option<Self>> {
        match pread::open(&path, mode).if_found() {
            Ok(file) => {
                let file = file.inspect(pread::disable_readahead);
                Ok(file.map(|file| PageTableFile { file, path, is_damaged: AtomicBool::new(false) }))
            }
            Err(error) if mode == DiskAccess::NoWait || error.is_out_of_descriptors() => Err(error),
            Err(error) => {
                log_damage(&path, &error);
                Ok(None)
            }
        }
    }

    /// Whether a read has failed.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    /// Makes the kernel begin to read the records of these blocks.
    pub fn prefetch(&self, blocks: Range<usize>) {
        pread::prefetch(&self.file, blocks.start * RECORD_BYTES..blocks.end * RECORD_BYTES);
    }

    /// Reads the entries of the blocks with these hashes, from block `first` on. `None` if the table is damaged.
    pub fn read(&self, first: usize, block_hashes: &[ChainingValue], mode: DiskAccess) -> Result<Option<PageEntries>> {
        let records = pread::read_vec(&self.file, first * RECORD_BYTES, block_hashes.len() * RECORD_BYTES, mode);
        match records.and_then(|records| PageEntries::decode(&records, block_hashes)) {
            Ok(entries) => Ok(Some(entries)),
            Err(error) if mode == DiskAccess::NoWait => Err(error),
            Err(error) => {
                self.is_damaged.store(true, Ordering::Relaxed);
                log_damage(&self.path, &error);
                Ok(None)
            }
        }
    }
}

fn log_damage(path: &Path, error: &Error) {
    warn!(path = %path.display(), %error, "a page table is damaged; small reads of its shard are slower until a scrub");
}

/// Returns whether the file holds exactly this table. Logs a file that holds something else.
pub fn is_stored(path: &Path, table: &[u8]) -> bool {
    let holds_table = |file: File| -> Result<bool> {
        let has_length = file.metadata().io(|| "stat")?.len() == table.len() as u64;
        Ok(has_length && pread::read_vec(&file, 0, table.len(), DiskAccess::Buffered)? == table)
    };
    match pread::open(path, DiskAccess::Buffered).and_then(holds_table).if_found() {
        Ok(Some(true)) => return true,
        Ok(None) => {}
        Ok(Some(false)) => warn!(path = %path.display(), "a page table is damaged"),
        Err(error) => warn!(path = %path.display(), %error, "a page table cannot be read"),
    }
    false
}

/// Writes a table to `temp`, and renames it to `path`. After a failure, `temp` may exist.
pub fn write(temp: &Path, path: &Path, table: &[u8]) -> Result<()> {
    fs::write(temp, table).io(|| format!("write {}", temp.display()))?;
    let renamed = match (fs::rename(temp, path), path.parent()) {
        (Err(error), Some(group)) if error.kind() == std::io::ErrorKind::NotFound => {
            fs::create_dir_all(group).and_then(|()| fs::rename(temp, path))
        }
        (renamed, _) => renamed,
    };
    renamed.io(|| format!("rename {} to {}", temp.display(), path.display()))
}

/// Deletes a table if it exists.
pub fn delete(path: &Path) -> Result<()> {
    fs::remove_file(path).io(|| format!("delete {}", path.display())).if_found().map(drop)
}
