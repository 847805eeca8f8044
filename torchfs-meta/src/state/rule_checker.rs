//! [`RuleChecker`]: what the rules of [`fsck`](super::fsck()) share. No rule keeps a table in memory that grows with the files.
//!
//! A rule reads tables in pages. To compare two of them, it sorts one by the key of the other, and joins them.

use super::keys::{self, TreeTable};
use super::record::{EntryRecord, InodeRecord};
use super::sorted_sums::{Rows, SortedSums, SumKey, Summand, are_equal, join};
use super::tx::{Tx, TxResult, broken, decode};
use serde::de::DeserializeOwned;
use torchfs_protocol::InodeId;
use torchfs_protocol::external_sort::SpillSettings;
use torchfs_protocol::meta::FileKind;

/// Number of records that one scan reads.
pub(super) const PAGE: usize = 256;

/// Further faults are only counted.
const FAULTS_MAX: usize = 10_000;

/// The directory and the kind of each entry that names an inode, in the order of the directories.
pub(super) type InodeNames = Vec<(InodeId, FileKind)>;

/// A table, by the bytes with which its keys begin.
#[derive(Clone, Copy, Debug)]
pub(super) enum StateTable {
    Top(u8),
    Tree(TreeTable),
}

impl From<u8> for StateTable {
    fn from(table: u8) -> Self {
        StateTable::Top(table)
    }
}

impl From<TreeTable> for StateTable {
    fn from(table: TreeTable) -> Self {
        StateTable::Tree(table)
    }
}

impl StateTable {
    fn prefix(self) -> Vec<u8> {
        match self {
            StateTable::Top(table) => vec![table],
            StateTable::Tree(table) => table.start().to_vec(),
        }
    }
}

pub(super) struct RuleChecker<'a> {
    pub tx: &'a Tx<'a>,
    spill: Option<SpillSettings<'a>>,
    faults: Vec<String>,
    unlisted_faults: u64,
}

impl<'a> RuleChecker<'a> {
    pub(super) fn new(tx: &'a Tx<'a>, spill: Option<SpillSettings<'a>>) -> Self {
        RuleChecker { tx, spill, faults: Vec::new(), unlisted_faults: 0 }
    }

    pub(super) fn expect(&mut self, holds: bool, otherwise: impl FnOnce() -> String) {
        match holds {
            true => {}
            false if self.faults.len() < FAULTS_MAX => self.faults.push(otherwise()),
            false => self.unlisted_faults += 1,
        }
    }

    pub(super) fn report(&mut self, faults: Vec<String>) {
        faults.into_iter().for_each(|fault| self.expect(false, || fault));
    }

    pub(super) fn into_faults(mut self) -> Vec<String> {
        if self.unlisted_faults > 0 {
            self.faults.push(format!("{} more faults are not listed", self.unlisted_faults));
        }
        self.faults
    }

    pub(super) fn sums<K: SumKey, V: Summand>(&self) -> SortedSums<'a, K, V> {
        SortedSums::new(self.spill)
    }

    /// The keys and the encoded records of a table.
    pub(super) fn table(&self, table: impl Into<StateTable>) -> Rows<'a, Vec<u8>, Vec<u8>> {
        let prefix = table.into().prefix();
        Box::new(self.tx.entries(&prefix, &keys::end_of(&prefix), PAGE))
    }

    pub(super) fn count(&self, table: impl Into<StateTable>) -> TxResult<u64> {
        self.table(table).try_fold(0, |count, row| row.map(|_| count + 1))
    }

    /// The records of a table whose keys have one number and nothing else. Another key is an error.
    pub(super) fn numbered<T: DeserializeOwned + 'a>(&self, table: impl Into<StateTable>) -> Rows<'a, u64, T> {
        let table = table.into();
        let key_bytes = table.prefix().len() + size_of::<u64>();
        // That table also counts names, under longer keys.
        let is_shared = matches!(table, StateTable::Tree(TreeTable::Frozen));
        let is_other = move |key: &[u8]| is_shared && key.len() > key_bytes;
        let rows = self.table(table).filter(move |row| !matches!(row, Ok((key, _)) if is_other(key)));
        Box::new(rows.map(move |row| {
            let (key, bytes) = row?;
            if key.len() != key_bytes {
                return broken(format!("the key of metadata record {key:02x?} should have {key_bytes} bytes"));
            }
            Ok((keys::last_number(&key).unwrap_or_default(), decode(&key, &bytes)?))
        }))
    }

    pub(super) fn inodes(&self) -> Rows<'a, u64, InodeRecord> {
        self.numbered(keys::INODES)
    }

    /// Each inode that exists or has a sum.
    pub(super) fn with_inodes<V: Summand>(
        &self,
        sums: SortedSums<'_, u64, V>,
    ) -> Rows<'a, u64, (Option<InodeRecord>, Option<V>)> {
        join(self.inodes(), sums.into_rows())
    }

    /// The entries whose keys `is_included` accepts, by their inodes.
    pub(super) fn names(
        &self,
        mut is_included: impl FnMut(&[u8]) -> TxResult<bool>,
    ) -> TxResult<SortedSums<'a, u64, InodeNames>> {
        let mut names = self.sums();
        for row in self.table(keys::ENTRIES) {
            let (key, bytes) = row?;
            let entry: EntryRecord = decode(&key, &bytes)?;
            if is_included(&key)? {
                names.add(entry.ino.0, vec![(InodeId(first_number(&key)), entry.kind)])?;
            }
        }
        Ok(names)
    }

    /// Whether a table has exactly these keys.
    pub(super) fn has_keys(&self, table: u8, expected: SortedSums<'_, Vec<u8>, ()>) -> TxResult<bool> {
        are_equal(Box::new(self.table(table).map(|row| Ok((row?.0, ())))), expected.into_rows())
    }
}

/// The number after the first byte of a key.
pub(super) fn first_number(key: &[u8]) -> u64 {
    key.get(1..9).and_then(keys::last_number).unwrap_or(0)
}
