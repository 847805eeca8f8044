//! All metrics of TorchFS in one table. `torchfs mount --metrics ADDR` serves them to Prometheus, as do
//! `meta`, `store`, `agent`, `s3` and `up`.
//!
//! A new metric takes a line in the table, its row in `docs/operations/metrics.md`, and a call where the event happens,
//! such as `CACHE_EVICTIONS.increment(1)`. Its name ends with the unit, and with `_total` if it is a counter. Without
//! `--metrics`, an event costs one branch.

pub use ::metrics::{Counter, Gauge, Histogram};

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// A metric with one series for each value of its label.
#[derive(Debug)]
pub struct LabeledMetric<T> {
    register: fn(String) -> T,
}

impl<T> LabeledMetric<T> {
    /// Looks up the series of a value. Keep the result where events are frequent.
    pub fn of(&self, value: impl ToString) -> T {
        (self.register)(value.to_string())
    }
}

macro_rules! table {
    ($($metric:ident: $kind:ident $([$label:literal])? = $name:literal, $description:literal;)*) => {
        $(
            #[doc = $description]
            pub static $metric: table!(@type $kind $($label)?) =
                table!(@series $kind, $name, $description $(, $label)?);
        )*

        /// The rows of the table in `docs/operations/metrics.md`.
        #[cfg(test)]
        const DOCUMENTED_ROWS: &[&str] = &[$(concat!(
            "| `", $name, "` | ", stringify!($kind), " | ", $("`", $label, "`",)? " | ", $description, " |"
        ),)*];
    };
    (@type $kind:ident) => { LazyLock<$kind> };
    (@type $kind:ident $label:literal) => { LabeledMetric<$kind> };
    (@series $kind:ident, $name:literal, $description:literal) => {
        LazyLock::new(|| table!(@register $kind, description: $description, $name))
    };
    (@series $kind:ident, $name:literal, $description:literal, $label:literal) => {
        LabeledMetric { register: |value| table!(@register $kind, description: $description, $name, $label => value) }
    };
    (@register Counter, $($series:tt)*) => { ::metrics::counter!($($series)*) };
    (@register Gauge, $($series:tt)*) => { ::metrics::gauge!($($series)*) };
    (@register Histogram, $($series:tt)*) => { ::metrics::histogram!($($series)*) };
}

table! {
    // Clients: mounts, commands and programs with the library.
    CLIENT_REQUEST_SECONDS: Histogram["request"] = "torchfs_client_request_seconds",
        "time from a request to its response";
    CLIENT_REQUEST_FAILURES: Counter["request"] = "torchfs_client_request_failures_total",
        "requests that failed; \"file not found\" is not a failure";
    CLIENT_READ_BYTES: Counter = "torchfs_client_read_bytes_total", "bytes of shards and Merkle proofs in responses that a read waited for";
    CLIENT_RECEIVED_BYTES: Counter = "torchfs_client_received_bytes_total",
        "all bytes received from storage nodes, with responses that came too late";
    CLIENT_USED_BYTES: Counter = "torchfs_client_used_bytes_total", "bytes of files that readers got, from the network or a cache";
    CLIENT_WRITTEN_BYTES: Counter = "torchfs_client_written_bytes_total", "bytes stored on storage nodes, with parity";
    CLIENT_CHECKSUM_FAILURES: Counter = "torchfs_client_checksum_failures_total",
        "responses of storage nodes with a wrong checksum";
    CLIENT_HEDGED_REQUESTS: Counter = "torchfs_client_spare_requests_total",
        "hedged reads: requests for other shards, sent because a shard was late, missing or damaged";
    CLIENT_HEDGES_WON: Counter = "torchfs_client_spares_won_total", "hedged reads whose response a read used";
    CLIENT_METADATA_HITS: Counter = "torchfs_client_metadata_hits_total", "metadata requests served from memory";

    // The disk cache of a client.
    CACHE_HITS: Counter = "torchfs_cache_hits_total", "reads that did not wait for a fetch";
    CACHE_MISSES: Counter = "torchfs_cache_misses_total", "reads that waited for a fetch";
    CACHE_READ_BYTES: Counter = "torchfs_cache_read_bytes_total", "bytes that readers got from the cache's disk";
    CACHE_FETCHED_BYTES: Counter = "torchfs_cache_fetched_bytes_total", "bytes of files fetched from storage nodes or a cache group";
    CACHE_COPIED_BYTES: Counter = "torchfs_cache_copied_bytes_total", "bytes copied from caches of other mounts";
    CACHE_UNCACHED_BYTES: Counter = "torchfs_cache_uncached_bytes_total", "bytes fetched but not cached";
    CACHE_EVICTIONS: Counter = "torchfs_cache_evictions_total", "files evicted, or replaced by a newer version";
    CACHE_PREFETCHES: Counter = "torchfs_cache_prefetches_total", "files fetched before they were opened";
    CACHE_PREFETCHES_LATE: Counter = "torchfs_cache_prefetches_late_total", "files opened while they were prefetched";
    CACHE_PREFETCHES_WASTED: Counter = "torchfs_cache_prefetches_wasted_total",
        "prefetched files that were evicted before they were opened";
    CACHE_DISK_FAILURES: Counter = "torchfs_cache_disk_failures_total",
        "reads and writes of the cache's disk that failed or returned wrong bytes";
    CACHE_DISK_DISABLED: Gauge = "torchfs_cache_disk_set_aside", "1 while the cache disk is disabled, otherwise 0";

    // The cache group of a client.
    GROUP_READ_BYTES: Counter = "torchfs_group_read_bytes_total",
        "verified bytes that readers got from cache nodes, the client's own included";
    GROUP_RECEIVED_BYTES: Counter = "torchfs_group_received_bytes_total", "all bytes received from other cache nodes";
    GROUP_SERVED_BYTES: Counter = "torchfs_group_served_bytes_total", "bytes of shards and Merkle proofs given to other clients";
    GROUP_FETCHED_BYTES: Counter = "torchfs_group_fetched_bytes_total", "bytes of shards fetched from storage for the group";
    GROUP_FAILURES: Counter = "torchfs_group_failures_total",
        "requests to cache nodes that failed, were late or brought wrong bytes";
    GROUP_HELD_BYTES: Gauge = "torchfs_group_held_bytes", "space that the group's shards use on this client";
    GROUP_NODES: Gauge = "torchfs_group_nodes", "cache nodes at the time of the last read";

    // Mounts.
    MOUNT_OPENS: Counter = "torchfs_mount_opens_total", "opened files";
    MOUNT_OPERATION_SECONDS: Histogram["operation"] = "torchfs_mount_operation_seconds",
        "time from a request of the kernel to its response";
    MOUNT_RESTARTS: Counter["cause"] = "torchfs_mount_restarts_total", "restarts of the mount's server";

    // S3 gateways.
    S3_REQUEST_SECONDS: Histogram["call"] = "torchfs_s3_request_seconds",
        "time from a request to the head of its response";
    S3_REQUEST_FAILURES: Counter["code"] = "torchfs_s3_request_failures_total",
        "requests that got an error, by its code in S3";
    S3_RECEIVED_BYTES: Counter = "torchfs_s3_received_bytes_total", "bytes of objects and parts that clients sent";
    S3_SENT_BYTES: Counter = "torchfs_s3_sent_bytes_total", "bytes of objects sent to clients";
    S3_CONNECTIONS: Gauge = "torchfs_s3_connections", "open connections";

    // Metadata and storage nodes.
    SERVER_REQUEST_SECONDS: Histogram["request"] = "torchfs_server_request_seconds",
        "time that a node took for a request of a client";
    SERVER_REQUEST_FAILURES: Counter["request"] = "torchfs_server_request_failures_total",
        "requests that failed; \"file not found\" is not a failure";
    SERVER_READ_BYTES: Counter = "torchfs_server_read_bytes_total", "bytes of shards sent to clients";
    SERVER_WRITTEN_BYTES: Counter = "torchfs_server_written_bytes_total", "bytes of shards stored for clients";
    SERVER_CONNECTIONS: Gauge = "torchfs_server_connections", "open connections";
    SERVER_REFUSED_CONNECTIONS: Counter = "torchfs_server_refused_connections_total",
        "connections refused because all others were busy";
    SERVER_BUSY_REFUSALS: Counter = "torchfs_server_busy_refusals_total",
        "requests refused because the node had too many; clients repeat them";
    CERTIFICATE_EXPIRY: Gauge["holder"] = "torchfs_certificate_expiry_timestamp_seconds",
        "when the certificate of this node or client expires, as Unix time";

    // Storage nodes.
    STORE_CAPACITY_BYTES: Gauge["node"] = "torchfs_store_capacity_bytes", "space for shards, used and free";
    STORE_USED_BYTES: Gauge["node"] = "torchfs_store_used_bytes", "space that shards use";
    STORE_SHARDS: Gauge["node"] = "torchfs_store_shards", "stored shards";
    STORE_DAMAGED_SHARDS: Counter = "torchfs_store_damaged_shards_total", "shards found damaged";

    // Metadata nodes.
    META_IS_LEADER: Gauge["node"] = "torchfs_meta_is_leader", "1 if the node leads, otherwise 0";
    META_TERM: Gauge["node"] = "torchfs_meta_term", "term of Raft: grows with each election";
    META_APPLIED_INDEX: Gauge["node"] = "torchfs_meta_applied_index", "last applied entry of the Raft log";
    META_FORMAT_LEVEL: Gauge["node"] = "torchfs_meta_format_level", "format level that the cluster uses";
    META_VERDICT: Gauge["node"] = "torchfs_meta_verdict",
        "verdict of `torchfs status`: 0 healthy, 1 at risk, 2 unreadable until more storage nodes are up, 3 data loss";
    META_STORAGE_NODES_DOWN: Gauge["node"] = "torchfs_meta_storage_nodes_down",
        "storage nodes that are down";
    META_METADATA_NODES_DOWN: Gauge["node"] = "torchfs_meta_metadata_nodes_down",
        "metadata nodes that do not respond to the leader";
    META_FULLEST_DISK_RATIO: Gauge["node"] = "torchfs_meta_fullest_disk_ratio",
        "used part of the fullest disk of a metadata node, from 0 to 1";
    META_DEGRADED_STRIPES: Gauge["node"] = "torchfs_meta_degraded_stripes",
        "stripes of files that have less redundancy than their erasure code requires";
    META_UNAVAILABLE_STRIPES: Gauge["node"] = "torchfs_meta_unavailable_stripes",
        "stripes that cannot be read until more storage nodes are up";
    META_DAMAGED_STRIPES: Gauge["node"] = "torchfs_meta_damaged_stripes",
        "stripes with more bad shards than parity that storage nodes try to restore";
    META_LOST_STRIPES: Gauge["node"] = "torchfs_meta_lost_stripes",
        "stripes whose content cannot be restored";
    META_CROWDED_STRIPES: Gauge["node"] = "torchfs_meta_crowded_stripes",
        "whole stripes with too many shards on one machine or rack";
    META_BACKUP_AGE: Gauge["node"] = "torchfs_meta_backup_age_seconds",
        "age of the latest backup of the metadata; -1 if there is none";
    META_BACKUP_LOST_DATA: Gauge["node"] = "torchfs_meta_backup_lost_data",
        "1 if deleted files or old copies of the latest backup have lost shards, else 0";
    META_LEASES: Gauge["node"] = "torchfs_meta_leases", "clients with a lease; each change waits for all of them";
    META_WATCHES: Counter = "torchfs_meta_watches_total", "completed watches: requests of clients that wait for changes";
    META_REFUSED_LEASES: Counter = "torchfs_meta_refused_leases_total", "watches that requested a lease and got none";
    META_PROPOSAL_SECONDS: Histogram = "torchfs_meta_proposal_seconds",
        "time from the proposal of a change until a quorum has stored it and the leader has applied it";
}

/// Counts the events of one client, cache or mount, and adds them to a metric of the process.
#[derive(Debug)]
pub struct InstanceCounter {
    events: AtomicU64,
    metric: Counter,
}

impl InstanceCounter {
    /// A counter that starts at 0.
    pub fn new(metric: &Counter) -> Self {
        InstanceCounter { events: AtomicU64::new(0), metric: metric.clone() }
    }

    /// Counts events, or bytes.
    pub fn add(&self, count: u64) {
        self.events.fetch_add(count, Ordering::Relaxed);
        self.metric.increment(count);
    }

    /// The number of events of this instance.
    pub fn get(&self) -> u64 {
        self.events.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_documentation_lists_every_metric() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/metrics.md");
        let page = std::fs::read_to_string(page).expect("reads");
        let found: Vec<&str> = page.lines().filter(|line| line.starts_with("| `torchfs_")).collect();
        assert!(
            found == DOCUMENTED_ROWS,
            "write these rows into docs/operations/metrics.md:\n{}",
            DOCUMENTED_ROWS.join("\n")
        );
    }

    #[test]
    fn the_alert_rules_use_only_these_metrics() {
        let rules = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart/files/alerts.yaml");
        let rules = std::fs::read_to_string(rules).expect("reads");
        let words = rules.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<&str> = words.filter(|word| word.starts_with("torchfs_")).collect();
        assert!(!names.is_empty());
        for name in names {
            let row_start = format!("| `{name}` |");
            assert!(DOCUMENTED_ROWS.iter().any(|row| row.starts_with(&row_start)), "{name} is no metric");
        }
    }

    #[test]
    fn names_say_the_kind_and_are_unique() {
        let mut names = std::collections::BTreeSet::new();
        for row in DOCUMENTED_ROWS {
            let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
            let (name, kind) = (cells[1], cells[2]);
            assert!(names.insert(name), "{name} is listed twice");
            assert_eq!(name.ends_with("_total"), kind == "Counter", "{name}");
            // The exporter has one set of buckets, which are seconds.
            assert!(name.ends_with("_seconds") || kind != "Histogram", "{name}");
        }
    }
}
