//! [`FoundFile`]: what a path or an index of a batch leads to.

use super::file::BatchFile;
use crate::client::tables::file_table::FileTable;
use crate::policy::DataFile;
use std::sync::Arc;

/// The file of an entry of a batch. A prefetched one is only a row of its table.
#[derive(Clone, Debug)]
pub(in crate::client) enum FoundFile {
    Row(Arc<FileTable>, u32),
    Opened(Arc<BatchFile>),
}

impl FoundFile {
    pub fn file(&self) -> DataFile {
        match self {
            FoundFile::Row(table, number) => table.file(*number),
            FoundFile::Opened(file) => file.file,
        }
    }

    /// Each call for a row makes another object.
    pub fn opened(&self) -> Arc<BatchFile> {
        match self {
            FoundFile::Row(table, number) => Arc::new(table.batch_file(*number)),
            FoundFile::Opened(file) => file.clone(),
        }
    }

    /// The path for messages.
    pub fn shown(&self) -> String {
        self.opened().shown()
    }
}

impl From<BatchFile> for FoundFile {
    fn from(file: BatchFile) -> FoundFile {
        FoundFile::Opened(Arc::new(file))
    }
}
