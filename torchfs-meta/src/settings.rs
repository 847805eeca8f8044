//! Settings of a metadata node, with defaults.

use std::time::Duration;
use torchfs_protocol::meta::{FORMAT_LEVEL, FORMAT_LEVEL_MIN};
use torchfs_protocol::settings::{
    ABANDONED_AFTER, CLIENT_EXPIRY, CLIENT_EXPIRY_MIN, COLLECT_INTERVAL, GARBAGE_GRACE, KEPT_ANSWERS_BYTES_MAX, LEASE,
    LOCK_EXPIRY, NODE_DOWN_AFTER, OPEN_FILES_EXPIRY, REPAIR_AFTER,
};
use torchfs_protocol::{Error, ErrorKind, Result};

/// When the log is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    /// Number of entries after which the log is purged.
    pub entries: u64,
    /// Number of entries that a purge keeps for followers that lag a little.
    pub keep: u64,
}

impl Default for Compaction {
    fn default() -> Self {
        Compaction { entries: 20_000, keep: 5_000 }
    }
}

/// Intervals, timeouts and limits, which tests reduce. All nodes of a cluster must use the same values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MetaSettings {
    /// When the log is compacted.
    pub compaction: Compaction,
    /// A storage node that is silent for this long counts as down.
    pub node_down_after: Duration,
    /// The shards of a storage node that is silent for this long are restored on other nodes.
    pub repair_after: Duration,
    /// How long the shards of replaced or deleted content stay readable, and a file without a name stays usable.
    pub garbage_grace: Duration,
    /// How long a file counts as open after a client reported it. A node deletes no file without a name before it has
    /// received reports for this time.
    pub open_files_expiry: Duration,
    /// The age at which a stripe that was never committed is given up.
    pub abandoned_after: Duration,
    /// How long the last answers to a silent client are kept.
    pub client_expiry: Duration,
    /// As `client_expiry`, while all stored answers take more than `kept_answers_bytes_max`.
    pub client_expiry_min: Duration,
    /// The size of all stored answers above which silent clients are forgotten sooner.
    pub kept_answers_bytes_max: u64,
    /// How long a client with a lease may answer from its cache.
    pub lease: Duration,
    /// A client that is silent for this long loses its locks.
    pub lock_expiry: Duration,
    /// How often the leader collects inodes without a name and forgets silent clients.
    pub collect_interval: Duration,
    /// How long a new node listens for clients of an older cluster at its address before it takes part in founding a
    /// new cluster.
    pub founding_delay: Duration,
    /// The highest format level that the node agrees to use: 13 or more. Level 13 allows a rollback to 0.7.
    pub format_level: u32,
}

impl MetaSettings {
    /// Returns `level` if a node can run with it as its [`format_level`](MetaSettings::format_level), and otherwise
    /// `InvalidInput`.
    pub fn checked_format_level(level: u32) -> Result<u32> {
        if (FORMAT_LEVEL_MIN..=FORMAT_LEVEL).contains(&level) {
            return Ok(level);
        }
        let message = format!(
            "this release runs at format levels {FORMAT_LEVEL_MIN} to {FORMAT_LEVEL}, not at {level}: use \
             {FORMAT_LEVEL_MIN} to allow a rollback to 0.7. Data of a lower level is upgraded at the start"
        );
        Err(Error::new(ErrorKind::InvalidInput, message))
    }
}

impl Default for MetaSettings {
    fn default() -> Self {
        MetaSettings {
            compaction: Compaction::default(),
            node_down_after: NODE_DOWN_AFTER,
            repair_after: REPAIR_AFTER,
            garbage_grace: GARBAGE_GRACE,
            open_files_expiry: OPEN_FILES_EXPIRY,
            abandoned_after: ABANDONED_AFTER,
            client_expiry: CLIENT_EXPIRY,
            client_expiry_min: CLIENT_EXPIRY_MIN,
            kept_answers_bytes_max: KEPT_ANSWERS_BYTES_MAX,
            lease: LEASE,
            lock_expiry: LOCK_EXPIRY,
            collect_interval: COLLECT_INTERVAL,
            founding_delay: Duration::ZERO,
            format_level: FORMAT_LEVEL,
        }
    }
}
