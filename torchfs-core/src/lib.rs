//! TorchFS as a library: everything except the servers.
//!
//! # Files
//!
//! [`Client`] accesses the files of a cluster by path, like `std::fs`:
//!
//! ```no_run
//! # async fn example() -> torchfs_core::Result<()> {
//! // The cluster that the commands use. `Client::connect(["meta1:7100", "meta2:7100"])` names one.
//! let client = torchfs_core::Client::connect_default().await?;
//! println!("{} bytes are stored", client.fs_stat().await?.used_bytes);
//! # Ok(())
//! # }
//! ```
//!
//! Tests can use `Client::in_memory` instead, which needs no cluster. The examples below do so. It requires the feature
//! `test-util`.
//!
//! ```
//! # use torchfs_core::{Client, OpenOptions, Result};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<()> {
//! let client = Client::in_memory().await?;
//! client.mkdir_all("/data/train").await?;
//!
//! // A whole file.
//! client.write_file("/data/train/labels", "cat dog cat").await?;
//! assert_eq!(client.read_file("/data/train/labels").await?, "cat dog cat");
//!
//! // Parts of a file.
//! let file = OpenOptions::new().write(true).open(&client, "/data/train/labels").await?;
//! file.write_at(4, "cow".into()).await?;
//! assert_eq!(file.read_at(0, 7).await?, "cat cow");
//! file.close().await?; // Durable, and visible to other clients, only now.
//! # Ok(())
//! # }
//! ```
//!
//! [`File::reader`] and [`File::writer`] have the I/O traits of tokio:
//!
//! ```
//! use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let client = torchfs_core::Client::in_memory().await?;
//! let mut writer = client.create("/log").await?.writer();
//! tokio::io::copy(&mut &b"epoch 1\nepoch 2\n"[..], &mut writer).await?;
//! writer.shutdown().await?; // Commits, like `File::close`.
//!
//! let mut lines = client.open("/log").await?.reader().lines();
//! assert_eq!(lines.next_line().await?.as_deref(), Some("epoch 1"));
//! # Ok(())
//! # }
//! ```
//!
//! # Directories
//!
//! [`Client::list`] returns all entries at once, [`Client::read_dir`] a stream for directories of any size:
//!
//! ```
//! use futures::TryStreamExt;
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> torchfs_core::Result<()> {
//! # let client = torchfs_core::Client::in_memory().await?;
//! client.write_file("/a.png", "pixels").await?;
//! client.write_file("/b.png", "more pixels").await?;
//! let bytes = client.read_dir("/").try_fold(0, async |sum, entry| Ok(sum + entry.attr.size)).await?;
//! assert_eq!(bytes, 17);
//! # Ok(())
//! # }
//! ```
//!
//! # Errors
//!
//! All functions return the same [`Error`]. Its [`ErrorKind`] says what the caller can do, and its text names the path.
//! It converts to [`std::io::Error`].
//!
//! ```
//! # use torchfs_core::{Client, ErrorKind, Result};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<()> {
//! # let client = Client::in_memory().await?;
//! let error = client.open("/missing").await.expect_err("there is no such file");
//! assert_eq!(error.to_string(), "/missing: no such file");
//! match error.kind() {
//!     ErrorKind::NotFound => client.write_file("/missing", "").await.map(drop)?,
//!     kind if kind.is_transient() => println!("try again later: {error}"),
//!     _ => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Parts
//!
//! The parts of the client are useful by themselves:
//!
//! - [`cache`]: whole files on the local disk, over any store.
//! - [`policy`]: which files a cache holds, fetches and evicts.
//! - [`erasure`] codes and [`placement`] policies.
//! - [`meta::MetaStore`] and [`shard::ShardStore`], the interfaces to metadata and storage, with implementations in
//!   memory.
//!
//! # Features
//!
//! | feature | contains |
//! |---|---|
//! | `client` (default) | access to a cluster, and all below |
//! | `cache` | the cache and its policies, over any store |
//! | `erasure` | the erasure codes, without a runtime |
//! | `test-util` | stores in memory, injected faults, and a conformance suite for each trait |
//!
//! # Path of a read
//!
//! A read passes through these modules:
//! 1. [`client`] asks the [`namespace`] once for the extents of the file.
//! 2. [`content`] locates a byte range, and [`layout`] converts it into ranges of shards.
//! 3. [`stripe`] fetches them over [`rpc`] from several [`shard`] stores, and restores missing ones with [`erasure`].
//! 4. [`checksum`] and [`integrity`] verify every byte.
//! 5. [`cache`] stores the result.

#![cfg_attr(
    not(feature = "client"),
    allow(dead_code, unused_imports, reason = "the client uses crate-private parts of the other modules")
)]

#[cfg(feature = "client")]
pub mod admin;
#[cfg(feature = "cache")]
pub mod cache;
#[cfg(feature = "client")]
mod cache_group;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "client")]
pub mod config;
#[cfg(feature = "client")]
pub mod content;
#[cfg(feature = "client")]
pub mod control;
#[cfg(feature = "erasure")]
pub mod erasure;
#[cfg(feature = "client")]
mod memory;
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod messages;
#[cfg(feature = "client")]
pub mod namespace;
#[cfg(feature = "cache")]
pub mod policy;
#[cfg(feature = "client")]
mod progress;
#[cfg(feature = "client")]
mod recent_map;
mod remote_path;
#[cfg(feature = "client")]
#[doc(hidden)]
pub mod snapshot_index;
#[cfg(feature = "client")]
pub mod stripe;
#[cfg(feature = "cache")]
pub mod traffic;

#[cfg(feature = "client")]
pub use cache_group::{CacheGroupOptions, CacheGroupStats};
#[cfg(feature = "client")]
pub use client::{
    AnnouncedOrder, BatchEntry, BatchPart, BatchReader, Client, ClientBuilder, DigestOptions, EpochOrder, ExistingFile,
    File, FileReader, FileSnapshot, FileWriter, LinkHandling, OpenMode, OpenOptions, PathList, PeriodicCommits, Pin,
    PublishCondition, PublishOptions, ReceiptState, RecordOrder, RecordRange, SnapshotDigest, SnapshotOptions,
    StagedDirectory, Upload, UploadOptions, WarmOrder, Warming, WriteBackStats,
};
#[cfg(feature = "client")]
#[doc(hidden)]
pub use memory::MemoryUse;
#[cfg(feature = "client")]
pub use memory::{MemoryBudget, MemoryStats};
#[cfg(feature = "client")]
pub use progress::Progress;
#[cfg(feature = "client")]
pub use remote_path::RemotePath;
#[doc(hidden)]
pub use torchfs_protocol::IfFound;
#[cfg(feature = "cache")]
#[doc(hidden)]
pub use torchfs_protocol::direct_io;
#[cfg(feature = "client")]
#[doc(hidden)]
pub use torchfs_protocol::group;
#[cfg(feature = "cache")]
#[doc(hidden)]
pub use torchfs_protocol::process_limit;
#[doc(hidden)]
pub use torchfs_protocol::serial;
#[doc(hidden)]
pub use torchfs_protocol::text_file;
#[doc(inline)]
pub use torchfs_protocol::{
    ClientId, ClusterId, Context, Error, ErrorKind, FileKey, InodeId, IoContext, MapVersion, MetaId, NodeId, NodeUuid,
    RequestId, Result, ShardId, StripeId, UserCredentials, Version,
};
#[cfg(feature = "client")]
pub use torchfs_protocol::{backoff, meta, observe, patience, rpc, security, shard};
#[cfg(feature = "cache")]
pub use torchfs_protocol::{blocking, descriptors, disk_monitor, latency, lock_file, metrics, private_dir, waits};
pub use torchfs_protocol::{checksum, integrity, layout, placement, settings, text};

// Names of an earlier release.
#[cfg(feature = "cache")]
mod deprecated;
#[cfg(feature = "cache")]
#[doc(hidden)]
pub use deprecated::prefetch;

// Modules whose items are at the top of this crate, or are not part of its interface.
#[cfg(feature = "client")]
use torchfs_protocol::gather;
use torchfs_protocol::{credentials, error, ids};
