//! [`StoreConfig`]: the settings of a storage node.

use crate::disk::Capacity;
use std::path::PathBuf;
use torchfs_core::placement::FailureDomain;
use torchfs_protocol::security::{Encryption, JoinToken, Keyring};

/// The default of [`StoreConfig::background_bytes_per_second`].
pub const BACKGROUND_BYTES_PER_SECOND: u64 = torchfs_protocol::meta::maintenance::REPAIR_BYTES_PER_SECOND;

/// Settings of a storage node.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// `host:port` of at least some of the metadata nodes.
    pub metas: Vec<String>,
    /// The data directory of this node, or an empty or new directory.
    pub data: PathBuf,
    /// Maximum number of bytes for shards.
    pub capacity: Capacity,
    /// Failure domain of the node.
    pub domain: FailureDomain,
    /// `host:port` at which other nodes and clients reach this node. Default: the address it listens on.
    pub advertise: Option<String>,
    /// Allows an empty data directory to become a new node at an address that the cluster knows as another node's. Also
    /// allows a node that has lost all its shards to continue without them.
    pub replaces_node: bool,
    /// The token with which a new node joins its cluster. Without it, the node needs an administrator's credentials in
    /// `keyring`, unless the cluster uses no TLS.
    pub token: Option<JoinToken>,
    /// Credentials of users of this machine.
    pub keyring: Keyring,
    /// Which connections are encrypted.
    pub encryption: Encryption,
    /// How much repair and scrub together read or write per second. They slow down while clients use the node.
    pub background_bytes_per_second: u64,
}
