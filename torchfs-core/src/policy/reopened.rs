//! [`ReopenedFiles`]: some decoders open a file many times, to probe its format. Its order counts it as read after the first.

use super::DataFile;
use crate::ids::FileKey;
use std::collections::VecDeque;

const FILES_MAX: usize = 32;

/// Single files repeat by chance, as between two epochs.
const SCORE_MIN: usize = 8;

/// The files take at most this part (1/16) of the cache.
const CACHE_PART: u64 = 16;

/// The latest opened files, and whether readers open such files again.
#[derive(Debug, Default)]
pub(super) struct ReopenedFiles {
    files: VecDeque<DataFile>,
    bytes: u64,
    /// Two for each repeated open, less one for each first one.
    score: usize,
}

impl ReopenedFiles {
    pub fn opened(&mut self, file: DataFile, cache_bytes: u64) {
        if self.files.contains(&file) {
            self.score = (self.score + 2).min(4 * SCORE_MIN);
        } else if file.bytes <= cache_bytes / CACHE_PART {
            (self.score, self.bytes) = (self.score.saturating_sub(1), self.bytes + file.bytes);
            self.files.push_front(file);
            while self.files.len() > FILES_MAX || self.bytes > cache_bytes / CACHE_PART {
                self.bytes -= self.files.pop_back().map_or(0, |oldest| oldest.bytes);
            }
        }
    }

    /// Whether no prefetch should evict a file yet.
    pub fn expects(&self, key: FileKey) -> bool {
        self.score >= SCORE_MIN && self.files.iter().any(|file| file.key == key)
    }
}
