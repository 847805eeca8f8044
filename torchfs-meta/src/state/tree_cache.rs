//! [`TreeCache`]: the totals of the directories that one command has visited, so that it writes each of them once.

use serde::{Deserialize, Serialize};
use std::cell::OnceCell;
use std::collections::BTreeMap;
use torchfs_protocol::InodeId;
use torchfs_protocol::meta::{Quota, TreeTotals};

/// What is below a directory, and its limits. It is not stored if it has neither.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TreeRecord {
    pub totals: TreeTotals,
    pub quota: Quota,
}

/// Which directory entries the totals include.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum CountProgress {
    /// Those with a key below this one.
    Below(Vec<u8>),
    /// All.
    Complete {
        /// A file with this or a higher number needs no record of its only name, because its inode has the directory.
        plain_from: InodeId,
    },
}

impl CountProgress {
    pub(super) fn includes(&self, entry_key: &[u8]) -> bool {
        match self {
            CountProgress::Below(next) => entry_key < next.as_slice(),
            CountProgress::Complete { .. } => true,
        }
    }
}

/// The totals as one command sees them.
#[derive(Debug, Default)]
pub(super) struct TreeCache {
    /// The stored progress, once it is read.
    pub progress: OnceCell<Option<CountProgress>>,
    /// What the present operation adds to directories. Those above them are not included.
    pub charges: Vec<(InodeId, TreeTotals)>,
    /// The stored record of each directory, and the one after the operations that have succeeded.
    pub records: BTreeMap<InodeId, (TreeRecord, TreeRecord)>,
    pub parents: BTreeMap<InodeId, InodeId>,
    /// The work of the walks so far.
    pub steps: usize,
}
