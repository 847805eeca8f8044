//! TorchFS as a library: datasets whose next samples are local before they are asked for, and files.
//!
//! # An epoch
//!
//! ```no_run
//! use torchfs_core::Client;
//! use torchfs_core::data::{Sampler, Source};
//! # fn train(_: &[torchfs_core::data::Sample]) {}
//! # async fn example(rank: usize, world_size: usize, mut saved: Option<torchfs_core::data::SamplerState>) -> torchfs_core::Result<()> {
//!
//! let client = Client::builder().default_cache().connect().await?; // The cluster that the commands use.
//! let data = client.dataset(Source::files("/photos@v3").suffixes([".jpg"])).await?;
//! let mut sampler = Sampler::shuffled(&data, 42).rank(rank, world_size)?;
//! if let Some(state) = saved {
//!     sampler.resume(state)?; // With any number of ranks.
//! }
//! let mut batches = data.batches(&sampler, 256);
//! while let Some(batch) = batches.try_next().await? {
//!     train(&batch);
//!     saved = Some(batch.state()); // serde writes it into a checkpoint.
//! }
//! client.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`data`] has the sources and samplers, and [`sync`] the same without `async`. Prefetching needs a free thread of the
//! runtime, so use a multi-threaded one.
//!
//! # Files
//!
//! [`Client`] accesses files by path, like `std::fs`. [`Client::object_store`] gives them to DataFusion, parquet or Lance.
//! `Client::in_memory` needs no cluster, and requires the feature `test-util`.
//!
//! ```
//! use tokio::io::{AsyncBufReadExt, AsyncWriteExt};
//! # use torchfs_core::{Client, OpenOptions};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::in_memory().await?;
//! client.mkdir_all("/run").await?;
//!
//! // A whole file, and parts of it.
//! client.write_file("/run/labels", "cat dog cat").await?;
//! let file = OpenOptions::new().write(true).open(&client, "/run/labels").await?;
//! file.write_at(4, "cow".into()).await?;
//! file.close().await?; // Durable, and visible to other clients, only now.
//! assert_eq!(client.read_file("/run/labels").await?, "cat cow cat");
//!
//! // Streams. An upload replaces its file in one step, or not at all.
//! let mut writer = client.upload("/run/log", Default::default()).await?.writer();
//! writer.write_all(b"epoch 1\nepoch 2\n").await?;
//! writer.shutdown().await?;
//! let mut lines = client.open("/run/log").await?.reader().lines();
//! assert_eq!(lines.next_line().await?.as_deref(), Some("epoch 1"));
//! assert_eq!(client.list("/run").await?.len(), 2);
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
//! # Policies
//!
//! Four decisions are behind traits. The module of each has `conformance::run`, which tests an implementation.
//!
//! | trait | takes effect with |
//! |---|---|
//! | [`PrefetchPolicy`](policy::prefetch::PrefetchPolicy) | [`CacheBuilder::prefetch_with`](cache::CacheBuilder::prefetch_with) |
//! | [`EvictionPolicy`](policy::eviction::EvictionPolicy) | [`CacheBuilder::eviction_with`](cache::CacheBuilder::eviction_with) |
//! | [`ErasureCode`](erasure::ErasureCode) | [`ClientBuilder::erasure`] |
//! | [`PlacementPolicy`](placement::PlacementPolicy) | `torchfs_local::Builder::placement`, `torchfs_meta::MetaNode::start_with_placement` |
//!
//! # Features
//!
//! | feature | contains |
//! |---|---|
//! | `client` (default) | `object-store`, and the libraries that read lazily imported files from buckets |
//! | `object-store` | `cluster`, and [`ClusterStore`] |
//! | `cluster` | access to a cluster, with `cache` and `erasure` |
//! | `cache` | the cache and its policies, over any store |
//! | `erasure` | the erasure codes, without a runtime |
//! | `test-util` | `Client::in_memory`, and a conformance suite for each policy |

#![cfg_attr(
    not(feature = "client"),
    allow(dead_code, unused_imports, reason = "the client uses crate-private parts of the other modules")
)]

#[cfg(feature = "cluster")]
pub mod admin;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod archive;
#[cfg(feature = "cluster")]
mod as_path;
#[cfg(feature = "cache")]
pub mod cache;
#[cfg(feature = "cluster")]
mod cache_group;
#[cfg(feature = "cluster")]
pub mod client;
#[cfg(feature = "object-store")]
mod cluster_store;
#[cfg(feature = "cluster")]
pub mod config;
#[cfg(feature = "cluster")]
pub mod content;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod control;
#[cfg(feature = "cluster")]
pub mod data;
#[cfg(feature = "erasure")]
pub mod erasure;
#[cfg(feature = "object-store")]
#[doc(hidden)]
pub mod keys;
#[cfg(feature = "cluster")]
mod memory;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod messages;
#[cfg(feature = "cluster")]
pub mod namespace;
#[cfg(feature = "cache")]
pub mod policy;
#[cfg(feature = "cluster")]
mod progress;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod read_table;
#[cfg(feature = "cache")]
mod recent_map;
mod remote_path;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod snapshot_index;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub mod stripe;
#[cfg(feature = "cluster")]
pub mod sync;
#[cfg(feature = "cache")]
pub mod traffic;

#[cfg(feature = "cluster")]
pub use as_path::AsPath;
#[cfg(feature = "cache")]
#[doc(no_inline)]
pub use bytes::Bytes;
#[cfg(feature = "cluster")]
pub use cache_group::{CacheGroupOptions, CacheGroupStats};
#[cfg(feature = "cluster")]
pub use client::{
    AnnouncedOrder, BatchEntry, BatchPart, BatchReader, Client, ClientBuilder, DigestOptions, EpochOrder, ExistingFile,
    File, FileReader, FileSnapshot, FileWriter, LinkHandling, OpenMode, OpenOptions, PathList, PeriodicCommits, Pin,
    PublishCondition, PublishOptions, ReceiptState, RecordOrder, RecordRange, SnapshotDigest, SnapshotOptions,
    StagedDirectory, Upload, UploadOptions, UploadWriter, WarmOrder, Warming, WriteBackStats,
};
#[cfg(feature = "object-store")]
pub use cluster_store::ClusterStore;
#[cfg(feature = "cluster")]
pub use memory::{MemoryBudget, MemoryStats};
#[cfg(feature = "cluster")]
pub use progress::Progress;
#[cfg(feature = "cluster")]
pub use remote_path::RemotePath;
#[cfg(feature = "client")]
#[doc(no_inline)]
pub use torchfs_objects::Access;
#[cfg(feature = "cluster")]
#[doc(no_inline)]
pub use torchfs_protocol::meta::{Attr, FileKind, LockMode};
#[doc(inline)]
pub use torchfs_protocol::{
    ClientId, ClusterId, Context, Error, ErrorKind, FileKey, InodeId, IoContext, MapVersion, MetaId, NodeId, NodeUuid,
    RequestId, Result, ShardId, StripeId, UserCredentials, Version,
};
pub use torchfs_protocol::{layout, placement};

// For the front ends of this workspace.
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub use {client::RangeStreamOptions, memory::MemoryUse};

// Modules whose items are at the top of this crate, or are not part of its interface.
#[cfg(feature = "cluster")]
use torchfs_protocol::gather;
use torchfs_protocol::{credentials, error, ids};

// The types of the wire that the signatures of this crate need.

/// The limit on open file descriptors.
#[cfg(feature = "cache")]
pub mod descriptors {
    pub use torchfs_protocol::descriptors::raise_limit;
}

/// The hashes of stored data.
pub mod integrity {
    pub use torchfs_protocol::integrity::ShardHash;
}

/// Distributions of latencies.
#[cfg(feature = "cache")]
pub mod latency {
    pub use torchfs_protocol::latency::LatencyStats;
}

/// What the metadata service reports: files, versions, snapshots, quotas, nodes and health.
#[cfg(feature = "cluster")]
pub mod meta {
    pub use torchfs_protocol::meta::{
        Attr, AttrChange, ChangedObject, Content, DelegationHolder, DirEntry, FileKind, FileLock, FileVersion, FsStat,
        Health, HolderIdentity, IfExists, Listing, LockAction, LockMode, LockOwner, MetaHealth, MetaMember,
        MetaSession, MetaStatus, Name, NewInode, NewKind, NodeLoad, NodeRecord, NodeState, OriginId, OriginRecord,
        OriginTotals, Quota, QuotaUsage, Redundancy, RenameMode, RepairStatus, RequestChanges, Resolved,
        RestoredBackup, RetainedTotals, SetTime, SnapshotInfo, SnapshotState, SnapshotTotals, SnapshotUsage, Status,
        StorageHealth, StoreStatus, StripeCondition, StripeUsage, Timestamp, VersionEnd, VersionListing, WatchAnswer,
        WriteBackSetting, XattrMode, XattrName,
    };
}

/// Counts and latencies of requests.
#[cfg(feature = "cluster")]
pub mod observe {
    pub use torchfs_protocol::observe::RequestStats;
}

/// Joining a cluster, and the peers that are connected to it.
#[cfg(feature = "cluster")]
pub mod rpc {
    pub use torchfs_protocol::rpc::{ConnectedClient, PeerInfo, PeerKind, PeerList, join};
}

/// Tokens, credentials, and the keyring of a user.
#[cfg(feature = "cluster")]
pub mod security {
    pub use torchfs_protocol::security::{
        AuthorityFingerprint, ClientAccess, ClusterContext, Encryption, JoinToken, Keyring, KnownCluster, Role,
        ScopeDirectory, TlsCredentials, Token, TokenDescription, TokenGrant, TokenId, TokenSecret,
    };
}

/// The scrubs of storage nodes.
#[cfg(feature = "cluster")]
pub mod shard {
    pub use torchfs_protocol::shard::{ScrubRequest, ScrubStatus};
}

/// What a read has waited for.
#[cfg(feature = "cache")]
pub mod waits {
    pub use torchfs_protocol::waits::Waits;
}
