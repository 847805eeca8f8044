//! What the nodes and the clients of a TorchFS cluster share: identifiers, errors, the interfaces to metadata and storage,
//! and the network protocol.
//!
//! Programs use this crate through `torchfs-core`, which adds the client, the cache and the erasure codes. Only the
//! types that it re-exports are API. The rest may change with any release.
//!
//! # Features
//!
//! | feature | contains |
//! |---|---|
//! | `network` (default) | interfaces to metadata and storage, certificates, the network protocol, and all below |
//! | `runtime` | metrics, private directories, and other parts that need tokio or an operating system |
//! | `test-util` | stores in memory, injected faults, and a conformance suite for each trait |

#[cfg(feature = "network")]
mod address;
#[cfg(feature = "network")]
pub mod backoff;
#[cfg(feature = "runtime")]
pub mod blocking;
#[cfg(feature = "runtime")]
pub mod buffer_pool;
pub mod checksum;
pub mod credentials;
#[cfg(feature = "runtime")]
pub mod descriptors;
#[cfg(feature = "runtime")]
pub mod direct_io;
#[cfg(feature = "runtime")]
pub mod disk_monitor;
pub mod error;
#[cfg(feature = "network")]
pub mod external_sort;
#[cfg(feature = "network")]
pub mod gather;
#[cfg(feature = "network")]
pub mod group;
#[cfg(feature = "network")]
pub mod holder_waits;
#[cfg(feature = "network")]
pub mod home_runtime;
pub mod ids;
pub mod integrity;
#[cfg(feature = "runtime")]
pub mod latency;
pub mod layout;
#[cfg(feature = "runtime")]
pub mod lock_file;
#[cfg(feature = "network")]
pub mod meta;
#[cfg(feature = "runtime")]
pub mod metrics;
#[cfg(feature = "network")]
pub mod observe;
#[cfg(feature = "network")]
mod payload;
pub mod placement;
#[cfg(feature = "runtime")]
pub mod private_dir;
pub mod process_limit;
#[cfg(feature = "network")]
pub mod retry_timeout;
#[cfg(feature = "network")]
pub mod rpc;
#[cfg(feature = "network")]
pub mod security;
#[cfg(feature = "runtime")]
pub mod serial;
pub mod settings;
#[cfg(feature = "network")]
pub mod shard;
#[cfg(feature = "network")]
pub mod share;
#[cfg(feature = "network")]
pub mod spool;
pub mod text;
pub mod text_file;
#[cfg(feature = "runtime")]
pub mod waits;

pub use credentials::UserCredentials;
pub use error::{Context, Error, ErrorKind, IfFound, IoContext, Result};
pub use ids::{
    ClientId, ClusterId, FileKey, InodeId, MapVersion, MetaId, NodeId, NodeUuid, RequestId, ShardId, StripeId, Version,
};
