//! Collections for state that grows with the number of files. They keep a few megabytes in memory, and the rest in
//! unnamed temporary files. Small ones open no file.
//!
//! Nothing is synced, so a call normally only copies from or to the page cache.

mod file;
mod hash_run;
mod list;
mod table;

pub use file::{scratch_error, scratch_file, warn_of_memory};
pub use list::ScratchList;
pub use table::{ScratchTable, TableMark};
