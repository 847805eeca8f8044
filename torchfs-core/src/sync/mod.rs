//! A [`Client`] for programs without `async`, with the I/O traits of `std` and iterators.
//!
//! It prefetches on threads of its own. Any thread may call and drop it, also one of another runtime, which it then blocks.
//!
//! ```
//! use std::io::{BufRead, Write};
//! use torchfs_core::data::{Sampler, Source};
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = torchfs_core::sync::Client::in_memory()?; // Or `connect_default`.
//! client.mkdir_all("/texts")?;
//! let mut upload = client.upload("/texts/a.txt")?;
//! writeln!(upload, "first line")?;
//! upload.commit()?;
//! assert_eq!(client.open("/texts/a.txt")?.lines().count(), 1);
//!
//! let data = client.dataset(Source::files("/texts"))?;
//! for batch in data.batches(&Sampler::shuffled(&data, 42).epochs(3), 256) {
//!     assert_eq!(batch?[0].bytes(), "first line\n");
//! }
//! # Ok(())
//! # }
//! ```

mod client;
mod data;
mod files;
mod host;
mod ordered;
mod staged;

pub use client::Client;
pub use data::SampleSet;
pub use files::{FileReader, FileWriter, Upload};
pub use host::Iter;
pub use ordered::OrderedSamples;
pub use staged::StagedDirectory;
