//! The one reader of content. [`FileContent`] locates a range of a file, and [`RangeReader`] fetches it.
//!
//! Each byte has a location, which is an enum that this crate matches exhaustively. A hole is a location too. So bytes
//! without a known location are an error, and never zeros.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> torchfs_core::Result<()> {
//! # let client = torchfs_core::Client::in_memory().await?;
//! let ino = client.write_file("/labels", "cat dog cow").await?.ino;
//! let file = client.content().open(ino).await?;
//! // The ranges may belong to any number of files. Each storage node gets few requests for all of them.
//! let answers = client.content().read_many(vec![file.range(0..3)?, file.range(8..11)?]).await;
//! assert_eq!(answers.into_iter().collect::<Result<Vec<_>, _>>()?, ["cat", "cow"]);
//! # Ok(())
//! # }
//! ```

mod coalescing;
mod damaged_files;
mod file_content;
mod indexed;
mod last_part;
mod location;
#[cfg_attr(not(feature = "client"), path = "no_origins.rs")]
mod origin_objects;
mod origin_parts;
mod origin_runs;
mod reader;
mod sharing;

pub(crate) use coalescing::{RecordSite, STORED_GAP_BYTES_MAX};
pub(crate) use file_content::Provenance;
pub use file_content::{FileContent, ListedStripes};
pub use location::FileRange;
pub(crate) use location::{Location, OriginPart};
#[cfg(feature = "client")]
pub use origin_objects::origin_record;
pub(crate) use origin_objects::{Access, OriginSettings};
pub use origin_parts::OriginStats;
pub(crate) use origin_parts::{CopiedPart, FetchedParts, FillMessage, FillPolicy, OriginParts, UnstoredPart};
pub use reader::RangeReader;

// For the front ends of this workspace.
#[doc(hidden)]
pub use location::ORIGIN_PART_BYTES;

pub(crate) use reader::StoredVersion;
