//! Tables of files with their versions and locations. They spare batches and orders a metadata request per file.
//!
//! A `file_table` has many files, and a `file` one. A `file_listing` follows the changes of a table, and a `catalog` makes
//! it the dataset of the cache.

pub(super) mod catalog;
pub(super) mod file;
pub(super) mod file_listing;
pub(super) mod file_table;
pub(super) mod found;
pub(super) mod kept;
