//! Read tables: the byte ranges that each sample of a dataset reads. docs/internals/read-table-format.md describes the
//! format.
//!
//! A table is written in parts, which are tables themselves. A lookup reads only the blocks that it needs.

mod block;
mod header;
mod join;
mod lookup;
#[cfg(test)]
mod test;
mod writer;

pub use block::{RecordedFile, RecordedRange};
pub use header::{ReadTableDefect, ReadTableHeader};
pub use join::join_parts;
pub use lookup::{ReadTable, RecordedSamples};
pub use writer::write_table;
