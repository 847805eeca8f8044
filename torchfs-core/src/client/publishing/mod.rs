//! Work is staged where no reader finds it, and is then published by one change of the metadata, or abandoned.
//!
//! A staged file is an [`Upload`](crate::Upload), which takes `options`. A staged `directory` becomes a transaction by its
//! `plan`. `displaced` keeps the old files of large ones, and `expiry` removes what was abandoned.

pub(super) mod directory;
mod displaced;
mod expiry;
pub(super) mod options;
mod plan;
