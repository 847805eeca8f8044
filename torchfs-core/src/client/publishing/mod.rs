//! Work is staged where no reader finds it, and is then published by one change of the metadata, or abandoned.
//!
//! A staged file is an [`Upload`](crate::Upload), which takes `options`. A staged `directory` becomes a transaction by its
//! `plan`. `expiry` removes what was abandoned.

pub(super) mod directory;
mod expiry;
pub(super) mod options;
mod plan;
