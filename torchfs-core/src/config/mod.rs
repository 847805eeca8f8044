//! The settings of this user and machine, as the commands find them: default cluster, credentials, cache directory and
//! mounts.
//!
//! [`Client::connect_default`](crate::Client::connect_default) is enough for most programs. This one accepts the same
//! paths as `torchfs cat`, and has a cache:
//!
//! ```no_run
//! use torchfs_core::{Client, cache::Cache, config};
//! # async fn example() -> torchfs_core::Result<()> {
//! let file = config::locate("/mnt/torchfs/train/labels.csv".as_ref())?;
//! let client = Client::builder()
//!     .metadata_addrs(file.metadata_addrs()?)
//!     .cache(Cache::builder(config::cache_root()?.join("my-program")))
//!     .connect()
//!     .await?;
//! let labels = client.read_file(&file.path).await?;
//! # Ok(())
//! # }
//! ```

pub(crate) mod addrs;
pub(crate) mod cache_dir;
mod clusters;
#[doc(hidden)]
pub mod job;
#[doc(hidden)]
pub mod local_path;
mod located_path;
#[doc(hidden)]
pub mod mount_table;
#[doc(hidden)]
pub mod units;
mod unsaved_writes;

pub use addrs::{metadata_addrs, named_addrs};
pub use cache_dir::{cache_dir, cache_root};
pub use clusters::{answers, known_cluster, make_default};
pub use located_path::{LocatedPath, locate, url_path};
#[doc(inline)]
pub use mount_table::{MountedDirectory, mount_of, mounted_directories};
pub use torchfs_protocol::security::Keyring;
pub use unsaved_writes::UnsavedWrites;

// For the front ends of this workspace.
#[doc(hidden)]
pub use cache_dir::bucket_dir;
