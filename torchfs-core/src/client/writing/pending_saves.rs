//! [`PendingSaves`]: the writers of a client whose bytes no commit has taken, also after they were dropped.

use crate::error::{Error, ErrorKind};
use crate::ids::{InodeId, Version};
use crate::namespace::shown;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Of further discarded writes, only the number is remembered.
const DISCARDED_MAX: usize = 4096;

/// What a writer was to change. Staged directories store it: see docs/decisions/0135-discarded-writes.md.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::client) struct SaveTarget {
    /// Normalised, without a leading `/`. Empty for a file that was opened by inode.
    pub path: Vec<u8>,
    /// The version that lacks the bytes. `None` if there was no file.
    pub file: Option<(InodeId, Version)>,
    /// Whether the bytes were to be the whole content. Only then does a later version make up for them.
    pub is_whole: bool,
}

#[derive(Clone, Debug)]
pub(in crate::client) struct DiscardedWrite {
    pub target: SaveTarget,
    /// Whether the program knows of it: it has cancelled the writer, or got the error from `sync` or `shutdown`.
    pub is_reported: bool,
    /// Whether other clients can know of it.
    pub is_marked: bool,
}

#[derive(Debug, Default)]
pub(in crate::client) struct PendingSaves {
    last_number: u64,
    /// The paths of the uploads that have bytes. Open files have a table of their own.
    pub uploads: BTreeMap<u64, Vec<u8>>,
    pub discarded: BTreeMap<u64, DiscardedWrite>,
    /// Discarded writes that have left the table unreported.
    pub overflow: usize,
    /// The numbers and paths of forgotten writes, whose marks are still to be removed.
    pub stale_marks: Vec<(u64, Vec<u8>)>,
}

impl PendingSaves {
    pub fn add_upload(&mut self, path: Vec<u8>) -> u64 {
        self.last_number += 1;
        self.uploads.insert(self.last_number, path);
        self.last_number
    }

    /// Returns whether it has forgotten any.
    pub fn forget(&mut self, is_settled: impl Fn(u64, &SaveTarget) -> bool) -> bool {
        let before = self.discarded.len();
        self.discarded.retain(|&number, write| {
            let is_settled = is_settled(number, &write.target);
            if is_settled && self.stale_marks.len() < DISCARDED_MAX {
                self.stale_marks.push((number, write.target.path.clone()));
            }
            !is_settled
        });
        self.discarded.len() < before
    }

    pub fn add_discarded(&mut self, write: DiscardedWrite) {
        if self.discarded.len() == DISCARDED_MAX
            && let Some((_, oldest)) = self.discarded.pop_first()
        {
            self.overflow += usize::from(!oldest.is_reported);
        }
        self.last_number += 1;
        self.discarded.insert(self.last_number, write);
    }
}

impl SaveTarget {
    pub fn discard_error(&self) -> Error {
        let cause = match self.file {
            Some((_, Version::NEW)) => {
                "its writer ended without `close`, so the file is empty. Write it again, or remove it"
            }
            _ => "its writer was dropped without `close`, `commit` or `abort`",
        };
        Error::new(ErrorKind::Io, format!("writes to {} are lost: {cause}", shown_file(&self.path)))
    }
}

/// The [path of a target](SaveTarget::path) in a message.
pub(in crate::client) fn shown_file(path: &[u8]) -> String {
    if path.is_empty() { "a file from `open_inode`".to_owned() } else { shown(path) }
}

/// Whether a path is `top` or below it. Both are normalised.
pub(in crate::client) fn is_within(path: &[u8], top: &[u8]) -> bool {
    top.is_empty() || path.strip_prefix(top).is_some_and(|rest| matches!(rest, [] | [b'/', ..]))
}
