//! Objects in buckets, on the Hugging Face Hub and on web servers. An [`ObjectSource`] lists and reads them, and cannot
//! change them. An [`ObjectTarget`] writes and deletes them. `docs/data/providers.md` describes URLs and credentials.
//!
//! ```no_run
//! use futures::TryStreamExt;
//! use torchfs_objects::{Access, ObjectSource, ObjectUrl};
//!
//! # async fn example() -> torchfs_protocol::Result<()> {
//! let source = ObjectSource::open(&ObjectUrl::parse("s3://bucket/train")?, &Access::default())?;
//! let mut objects = source.list();
//! while let Some(object) = objects.try_next().await? {
//!     let bytes = source.read(&object, 0..object.size.min(16)).await?;
//!     println!("{} begins with {bytes:?}", object.key);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Requests are repeated here, so callers do not repeat them. The kind of an error says what has happened:
//!
//! | kind | cause |
//! |---|---|
//! | `Stale` | the object was changed or deleted since it was listed |
//! | `Corrupt` | the bytes do not have the checksum that the source states |
//! | `NotFound` | no such bucket, repository or object |
//! | `PermissionDenied` | credentials are missing or refused |
//! | `Unavailable`, `Timeout` | the server kept throttling, or did not answer |

mod access;
#[doc(hidden)]
pub mod checksum;
mod credentials;
mod digest;
mod download;
mod lazy_source;
mod listing;
mod object_info;
mod object_url;
mod provider;
mod source;
mod target;
mod task;
#[cfg(feature = "test-util")]
pub mod testing;
mod transport;
mod verification;
mod xml;

pub use access::{Access, Environment};
pub use object_info::ObjectInfo;
pub use object_url::ObjectUrl;
pub use source::ObjectSource;
pub use target::ObjectTarget;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    lazy_source::{Delivery, LazySource},
    provider::url_list::PARTIAL_LIST_MARK,
    provider::web::UrlListing,
    torchfs_protocol::text_file::decode_paths,
    verification::{CHECKSUM_ATTEMPTS_MAX, ContentVerifier, PassRead, ReadPasses},
};
