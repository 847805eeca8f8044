//! [`ReadRequest`]: what a reader is told. It has nothing of the expected bytes.

use serde::Serialize;
use std::ops::Range;

/// The bytes of each read, or the first error.
pub type ReadResults = Result<Vec<Vec<u8>>, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Serialize)]
pub struct ReadRequest {
    pub reader: &'static str,
    /// The directory or file that a dataset is made of.
    pub source: String,
    pub is_announced: bool,
    /// Concurrent readers announce under different names.
    pub order: String,
    pub reads: Vec<PathRange>,
}

#[derive(Serialize)]
pub struct PathRange {
    pub path: String,
    pub offset: u64,
    pub length: u64,
    /// The index in the dataset.
    pub sample: usize,
}

impl PathRange {
    pub fn range(&self) -> Range<u64> {
        self.offset..self.offset + self.length
    }
}
