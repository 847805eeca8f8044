//! Copies a snapshot to another site. `export` writes objects and a manifest, and `receive` makes a snapshot of such an
//! export, or of a snapshot in another cluster.
//!
//! Manifests and walks are sorted by the bytes of their paths, so comparisons are merges. All state per file is in
//! temporary files.

mod base;
mod comparison;
mod creation;
mod entry;
pub mod export;
mod large_file;
mod lock;
mod manifest;
mod manifest_line;
#[cfg(test)]
mod manifest_test;
pub mod receive;
#[cfg(test)]
mod receive_test;
pub mod report;
pub mod source;
mod walk;
