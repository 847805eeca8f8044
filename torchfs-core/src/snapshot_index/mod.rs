//! The index of a snapshot: its files, the members of its tar archives and its lines of text, in one file. No I/O.
//!
//! It is a cache of the frozen tree, and a client has written it. So each decoder checks its input, and bounds its output.
//! docs/internals/index-format.md has the format.

mod attributes;
mod block;
mod head;
mod kinds;
mod lines;
#[cfg(test)]
mod test;
mod view;
mod writer;

pub(crate) use attributes::IndexAttributes;
pub(crate) use block::{IndexRow, RowPlace};
pub(crate) use head::{IndexHead, TRAILER_BYTES, head_range};
pub use kinds::is_of_macos;
pub use lines::TextLine;
pub(crate) use lines::{HashedRecord, LINE_SUFFIXES, LineSplitter, is_indexed_text};
pub(crate) use view::IndexView;
pub use view::{RowGroup, Selection, SelectionKind, TreeSummary};
pub(crate) use writer::IndexWriter;
pub use writer::{ArchiveMember, ArchiveRows};

use crate::error::{Error, ErrorKind};

/// Rows in each block but the last of a table. A sample of a full shuffle costs the decoding of one block.
const BLOCK_ROWS: u32 = 256;

/// The longest path in an index.
const PATH_BYTES_MAX: usize = 1 << 16;

pub(crate) fn damaged(what: &str) -> Error {
    let hint = "`torchfs snapshot index --remove` and `torchfs snapshot index` replace it";
    crate::messages::hinted(
        Error::new(ErrorKind::Corrupt, format!("the index of the snapshot is damaged: {what}")),
        hint,
    )
}
