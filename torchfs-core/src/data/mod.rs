//! Datasets, samplers and prefetched batches.
//!
//! A [`Source`] says what the samples are, and [`Client::dataset`](crate::Client::dataset) numbers them as a [`SampleSet`].
//! A [`Sampler`] orders them. [`SampleSet::batches`] announces that order, so each batch is local before its turn.
//!
//! ```
//! use torchfs_core::data::{Sampler, Source};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> torchfs_core::Result<()> {
//! # let client = torchfs_core::Client::in_memory().await?;
//! # for class in ["cat", "dog"] {
//! #     client.mkdir_all(format!("/photos/{class}")).await?;
//! #     for number in 0..10 {
//! #         client.write_file(format!("/photos/{class}/{number}.jpg"), class).await?;
//! #     }
//! # }
//! let data = client.dataset(Source::classes("/photos").suffixes([".jpg"])).await?;
//! assert_eq!(data.len(), 20);
//! assert_eq!(data.classes(), ["cat", "dog"]);
//!
//! // The first of two ranks takes one step, and saves its state.
//! let sampler = Sampler::shuffled(&data, 42).rank(0, 2)?;
//! let batch = data.batches(&sampler, 4).try_next().await?.expect("there are samples");
//! let saved = batch.state();
//!
//! // One rank continues with what neither of them has read.
//! let mut sampler = Sampler::shuffled(&data, 42);
//! sampler.resume(saved)?;
//! assert_eq!(sampler.indices().len(), 12);
//! # Ok(())
//! # }
//! ```

mod array_format;
mod arrays;
mod batches;
mod concat;
mod custom_order;
mod files;
mod fingerprint;
mod identity;
mod json_arrays;
mod left_out;
mod links;
mod live_links;
mod mix;
mod open;
mod order;
mod pattern_advice;
mod permutation;
mod ranges;
mod record_files;
mod record_scan;
mod record_search;
mod records;
mod resume;
mod rows;
mod sample;
mod sample_order;
mod sample_reads;
mod sample_set;
mod sampler;
mod source;
mod split_directories;
mod splits;
mod state;
mod token_layout;
mod trees;
mod windows;

#[doc(no_inline)]
pub use crate::client::RecordRange;
pub use batches::{Batch, Batches, SampleFailure};
pub use sample::{Sample, SampleInfo};
pub use sample_order::{BatchOptions, SampleOrder};
pub use sample_set::SampleSet;
pub use sampler::{Remainder, Sampler};
pub use source::Source;
pub use state::SamplerState;
pub use token_layout::TokenLayout;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    crate::client::OrderPlace,
    record_files::{RecordFile, RecordFiles},
    records::RecordRows,
    trees::stays_in_index,
};

use crate::error::{Error, ErrorKind};

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message.into())
}
