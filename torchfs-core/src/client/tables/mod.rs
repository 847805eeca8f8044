//! In-memory tables of files with their versions and locations. They save batches and orders a metadata request per
//! file.
//!
//! A [`file_table`] has many files, and [`mod@file`] describes a single one. A [`file_listing`] keeps a table
//! consistent with later changes, and a [`catalog`] presents one to the disk cache as its dataset.

pub(super) mod catalog;
pub(super) mod file;
pub(super) mod file_listing;
pub(super) mod file_table;
pub(super) mod found;
pub(super) mod kept;
