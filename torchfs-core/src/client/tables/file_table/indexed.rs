//! Builds a [`FileTable`] from the rows of a snapshot's index, instead of from directory listings.
//!
//! The table has either all files of a directory, or only those that one part of an order names. Permissions are not
//! checked here, so the caller must do that.

use super::{FileTable, FileTableBuilder, NO_STRIPE, TablePlace};
use crate::error::Result;
use crate::ids::FileKey;
use crate::snapshot_index::{IndexRow, RowPlace, TreeSummary};
use std::ops::RangeInclusive;
use torchfs_protocol::meta::FROZEN_VERSION;

impl FileTableBuilder {
    /// Appends rows in the order of their paths.
    pub fn add_rows(&mut self, rows: Vec<IndexRow>) -> Result<()> {
        let name_start = |row: &IndexRow| row.path.iter().rposition(|&byte| byte == b'/').map_or(0, |slash| slash + 1);
        for run in rows.chunk_by(|one, next| one.path[..name_start(one)] == next.path[..name_start(next)]) {
            let skipped = name_start(&run[0]);
            // No directory of a snapshot changes, so its inode and its parent do not matter.
            let directory = self.table.directories.len() as u32;
            self.table.directories.push(super::TableDirectory {
                ino: self.table.root_inode(),
                parent: None,
                prefix: run[0].path[..skipped].into(),
            });
            self.add_run(directory, skipped, run)?;
        }
        Ok(())
    }

    fn add_run(&mut self, directory: u32, skipped: usize, rows: &[IndexRow]) -> Result<()> {
        let first = self.count() as u32;
        for row in rows {
            let place = match &row.place {
                RowPlace::Stripe(stripe, at) => self.place_in(stripe.clone(), *at),
                _ => TablePlace { stripe: NO_STRIPE, at: 0 },
            };
            self.push_hash(self.count(), row.hash);
            self.push(directory, &row.path[skipped..], row.file(), place)?;
        }
        self.pages.extend(Some(first..self.count() as u32).filter(|page| !page.is_empty()));
        Ok(())
    }

    /// The table of all files of a directory.
    pub fn finish_rows(self, TreeSummary { links, special_files, .. }: TreeSummary) -> FileTable {
        FileTable { links, special_files, ..self.finish() }
    }

    /// A table of some files of a dataset, with its range of inodes and its length.
    /// Positions are those in `rows`, and no path is found.
    pub fn finish_part(mut self, rows: &[IndexRow], whole: (RangeInclusive<u64>, u64)) -> Result<FileTable> {
        self.add_run(0, 0, rows)?;
        self.pages.clear();
        Ok(FileTable { sorted: (0..rows.len() as u32).collect(), whole: Some(whole), ..self.finish_numbers() })
    }
}

impl FileTable {
    /// Whether it has only some files of its dataset.
    pub fn is_part(&self) -> bool {
        self.whole.is_some()
    }

    /// The length of the dataset of which it is a part.
    pub fn whole_bytes(&self) -> Option<u64> {
        self.whole.as_ref().map(|(_, bytes)| *bytes)
    }

    /// Whether a file that it does not have may be another one of its dataset.
    pub fn may_lack(&self, key: FileKey) -> bool {
        key.version == FROZEN_VERSION && self.whole.as_ref().is_some_and(|(inodes, _)| inodes.contains(&key.ino.0))
    }
}
