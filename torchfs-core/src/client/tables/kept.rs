//! The eviction rule for a client's cached listings, catalogs and snapshot directories.
//!
//! Tables that are in use always stay, and so do the two latest. The others are evicted oldest first, to bound the
//! total number of files and the number of idle tables.

use crate::policy::ENTRIES_MAX;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// So many are kept without a reader: for the training and validation data of the next jobs.
pub(in crate::client) const IDLE_MAX: usize = 16;

/// A reader without an order counts for this long.
const READER_PAUSE_MAX: Duration = Duration::from_secs(600);

/// A table counts with at least so many files.
const TABLE_FILES_MIN: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::client) enum TableUse {
    /// An order or a dataset holds it, so dropping it would free nothing.
    Held,
    Read,
    Idle,
}

/// When a table last had a reader.
#[derive(Debug, Default)]
pub(in crate::client) struct LastRead(Mutex<Option<Instant>>);

impl LastRead {
    pub fn note(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub fn table_use(&self, is_held: bool) -> TableUse {
        match *self.0.lock() {
            _ if is_held => TableUse::Held,
            Some(read) if read.elapsed() < READER_PAUSE_MAX => TableUse::Read,
            _ => TableUse::Idle,
        }
    }
}

/// Keeps the held tables and the two latest, which are the last. The others have [`ENTRIES_MAX`] files together with those.
pub(in crate::client) fn trim<T>(tables: &mut VecDeque<T>, judge: impl Fn(&T) -> (usize, TableUse)) {
    let (mut files, mut idle) = (0, 0);
    for table in std::mem::take(tables).into_iter().rev() {
        let (own, used) = judge(&table);
        let sum = files + own.max(TABLE_FILES_MIN);
        idle += usize::from(used == TableUse::Idle);
        let fits = sum <= ENTRIES_MAX && (used == TableUse::Read || idle <= IDLE_MAX);
        if fits || used == TableUse::Held || tables.len() < 2 {
            files = sum;
            tables.push_front(table);
        }
    }
}
