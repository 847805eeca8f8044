//! [`RecordOrder`]: the public type for an epoch of byte ranges: a list of paths, and a file index, offset and length
//! for each sample.

use crate::client::records::entries::{OrderPlace, PathList, check_rank, rank_share};
use crate::error::{Error, ErrorKind, Result};
use crate::policy::OrderName;
use std::ops::Range;

/// A byte range of one of the files of a [`RecordOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRange {
    pub(crate) offset: u64,
    pub(crate) file: u32,
    pub(crate) len: u32,
}

impl RecordRange {
    /// `len` bytes at `offset` of the file with the index `file`.
    pub fn new(file: u32, offset: u64, len: u32) -> RecordRange {
        RecordRange { offset, file, len }
    }

    pub(crate) fn offsets(self) -> Range<u64> {
        self.offset..self.offset.saturating_add(self.len.into())
    }
}

/// The order in which one reader will read samples from large files in an epoch. It takes 16 bytes for each record.
#[derive(Clone, Debug)]
pub struct RecordOrder {
    pub(in crate::client) place: OrderPlace,
    pub(in crate::client) paths: PathList,
    pub(in crate::client) records: Vec<RecordRange>,
}

impl RecordOrder {
    /// Most files of all orders of a client.
    pub const FILES_MAX: u64 = 1 << 20;

    /// An epoch of the reader with this [name](crate::EpochOrder::with_name). The records refer to `paths`.
    pub fn new(name: OrderName, epoch: u64, paths: impl Into<PathList>, records: Vec<RecordRange>) -> RecordOrder {
        let place = OrderPlace { name, epoch, workers: 1, batch_size: 1, continues: false };
        RecordOrder { place, paths: paths.into(), records }
    }

    /// Keeps the records of one rank, as [`EpochOrder::with_rank`](crate::EpochOrder::with_rank).
    ///
    /// # Errors
    /// `InvalidInput` if `rank` is not below `world_size`.
    pub fn with_rank(mut self, rank: u32, world_size: u32) -> Result<RecordOrder> {
        check_rank(rank, world_size)?;
        if world_size > 1 {
            let share = rank_share(self.records.len(), rank, world_size);
            self.records = share.map(|at| self.records[at]).collect();
        }
        Ok(self)
    }

    /// Declares that the workers of a data loader read the order, each a whole batch in turn.
    #[must_use]
    pub fn with_workers(mut self, workers: usize, batch_size: usize) -> RecordOrder {
        self.place.workers = workers;
        self.place.batch_size = batch_size;
        self
    }

    /// Makes this a further part of the epoch that was announced last under its name, which must have the same number.
    /// Parts that are read take no memory, so an epoch can have any length.
    #[must_use]
    pub fn continuing(self, continues: bool) -> RecordOrder {
        RecordOrder { place: OrderPlace { continues, ..self.place }, ..self }
    }

    /// The name of its reader.
    pub fn name(&self) -> &OrderName {
        &self.place.name
    }

    pub(crate) fn continues(&self) -> bool {
        self.place.continues
    }

    pub(in crate::client) fn check(&self) -> Result<()> {
        let files = self.paths.len();
        let message = if self.records.is_empty() {
            format!("epoch {} has no records", self.place.epoch)
        } else if let Some(record) = self.records.iter().find(|record| record.file as usize >= files) {
            format!("a record is in file {}, but the order has {files} files, counted from 0", record.file)
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::InvalidInput, message))
    }
}
