//! Limits and deadlines that several modules share, with their reasons.

use std::time::Duration;

/// Bytes covered by one checksum. Part of the on-disk format.
pub const BLOCK_BYTES: usize = 64 * 1024;

/// The least that a reader can verify by itself: a leaf of the BLAKE3 tree.
pub const HASH_CHUNK_BYTES: usize = blake3::CHUNK_LEN;

/// Maximum data bytes in one shard. Part of the on-disk format.
pub const SHARD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of shards (k+m) in one stripe.
pub const SHARDS_MAX: usize = 64;

/// Maximum size of files that `put -r` packs into shared stripes. Larger files get their own stripes.
pub const PACK_BYTES_MAX: u64 = 1024 * 1024;

/// Maximum length of a directory entry's name in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Maximum depth of directories. Metadata walks up to the root for each new file, and other requests wait for that.
pub const DIRECTORY_DEPTH_MAX: usize = 1000;

/// Maximum length of a path or symbolic link target in bytes.
pub const PATH_BYTES_MAX: usize = 4095;

/// Maximum size of an extended attribute's value in bytes (as on Linux).
pub const XATTR_BYTES_MAX: usize = 64 * 1024;

/// Maximum file size. The kernel counts in signed 64-bit numbers.
pub const FILE_BYTES_MAX: u64 = i64::MAX as u64;

/// Maximum number of names of an inode that is not a directory (as on ext4).
pub const LINKS_MAX: u32 = 65_000;

/// Maximum number of symbolic links followed in one path (as on Linux).
pub const LINKS_FOLLOWED_MAX: usize = 40;

/// Approximate maximum size in bytes of a directory listing with extents. Longer ones are cut short.
pub const LIST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Maximum number of operations in one metadata batch.
pub const BATCH_OPS_MAX: usize = 1024;

/// Maximum number of names in one directory listing.
pub const LIST_ENTRIES_MAX: usize = 4096;

/// Maximum number of shard reads in one `get_many`.
pub const GET_MANY_MAX: usize = 256;

/// Maximum number of requests in flight on one connection. Further ones wait at the sender.
pub const CONNECTION_REQUESTS_MAX: usize = 128;

/// Maximum size of a frame: message and payloads. The largest shard with its checksums fits, and the largest batch of
/// metadata.
pub const FRAME_BYTES_MAX: usize = 80 * 1024 * 1024;

/// Deadline for each step of connecting to a peer. A storage node that is up has [`SHARD_DEADLINE`] instead.
pub const CONNECT_DEADLINE: Duration = Duration::from_secs(2);

/// Time without progress after which a shard request fails. A disk that syncs 4 MiB under load answers well within it. A
/// node that does not answer is replaced for this request.
pub const SHARD_DEADLINE: Duration = Duration::from_secs(10);

/// Time without progress after which an attempt at a metadata request ends. Then another node is asked.
pub const META_ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);

/// Deadline for a metadata operation, including retries, redirects and an election.
pub const META_DEADLINE: Duration = Duration::from_secs(20);

/// How long a watch waits for a change. A lease counts from its request, and the next request follows the next answer.
/// So two waits and some delay fit into a [`LEASE`].
pub const WATCH_WAIT: Duration = Duration::from_millis(200);

/// How long the answer to a watch without a lease waits for further changes after the first, at least. It grows with
/// the number of such watches, up to [`WATCH_WAIT`].
pub const WATCH_GATHER: Duration = Duration::from_millis(5);

/// How long a client that watches may answer from memory. A hung client delays the changes of others by at most this
/// time, once. A change of the metadata leader does the same.
pub const LEASE: Duration = Duration::from_secs(1);

/// After this time without an answer to a watch, a client serves snapshots and open files from memory. Elections are
/// shorter.
pub const LEADER_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Clients treat their lease as this much shorter, because clocks may differ in speed by some percent.
pub const LEASE_MARGIN: Duration = Duration::from_millis(50);

/// A client without queries for this long does not renew its lease, so that others do not wait for it. It then
/// stops watching, unless it has locks, a delegation or a subscriber.
pub const LEASE_IDLE: Duration = Duration::from_secs(30);

/// Approximate maximum number of changes in the answer to one watch.
pub const WATCH_CHANGES_MAX: usize = 4096;

/// Time between two heartbeats of a storage node.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// Silence after which a storage node counts as down.
pub const NODE_DOWN_AFTER: Duration = Duration::from_secs(3);

/// Silence after which the shards of a storage node are restored on other nodes. Most nodes are back sooner, after a
/// restart.
pub const REPAIR_AFTER: Duration = Duration::from_secs(600);

/// Silence after which a client loses its locks. Time without a metadata leader does not count.
pub const LOCK_EXPIRY: Duration = Duration::from_secs(30);

/// Time between two reports of a client's open files.
pub const OPEN_FILES_INTERVAL: Duration = Duration::from_secs(60);

/// Within this time, a client reports an open file after it has learned that the file has no name. Dropped files are
/// deleted after it.
pub const UNLINKED_REPORT_DEADLINE: Duration = Duration::from_secs(2);

/// A file that no client has reported as open for this long counts as closed. A client may be disconnected for this
/// long without losing files without a name and uncommitted content.
pub const OPEN_FILES_EXPIRY: Duration = Duration::from_secs(600);

/// How long the shards of replaced content stay readable for clients with the old version open, and the minimum time
/// that a file without a name is kept. A program can read through a large open file in this time, and a client can
/// report the file several times. It is also short enough for a full disk to have space again soon.
pub const GARBAGE_GRACE: Duration = Duration::from_secs(600);

/// Time between two searches for objects that have passed [`GARBAGE_GRACE`].
pub const COLLECT_INTERVAL: Duration = Duration::from_secs(60);

/// Age after which an uncommitted stripe counts as abandoned, unless a client reports that it may still commit it.
pub const ABANDONED_AFTER: Duration = Duration::from_secs(24 * 3600);

/// How long the answers to a silent client's last requests are kept for its retries.
pub const CLIENT_EXPIRY: Duration = Duration::from_secs(3600);

/// How long a client repeats a change that may have succeeded. Metadata still has the answer then, so the change is not
/// made twice.
pub const CHANGE_REPEATED_MAX: Duration = CLIENT_EXPIRY.saturating_sub(Duration::from_secs(600));

/// The value of [`CLIENT_EXPIRY`] while all kept answers together exceed [`KEPT_ANSWERS_BYTES_MAX`]. Clients retry for
/// [`META_DEADLINE`], and the time of a client's last request is known to a minute.
pub const CLIENT_EXPIRY_MIN: Duration = Duration::from_secs(120);

/// Size of kept answers above which silent clients are forgotten sooner.
pub const KEPT_ANSWERS_BYTES_MAX: u64 = 256 << 20;

/// The extended attribute with which a mount reports the cluster of an inode. It is not listed by listxattr(2).
pub const CLUSTER_ATTRIBUTE: &str = "system.torchfs.cluster";
