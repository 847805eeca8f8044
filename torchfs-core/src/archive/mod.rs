//! Reads archives, for datasets, the indexes of snapshots and `torchfs unpack`. All three find the same members.

pub mod archive_file;
pub mod format;
pub mod indexing;
pub mod tar_fields;
pub mod tar_members;
mod tar_records;
pub mod tar_rows;
