//! [`MountStats`]: the content of `.torchfs/stats`.

use super::json;
use crate::cache::{CacheDiskStats, CacheStats, EpochRow, EpochStats};
use crate::cache_group::CacheGroupStats;
use crate::client::{Client, Outage, WriteBackStats};
use crate::content::OriginStats;
use crate::memory::MemoryStats;
use crate::traffic::TrafficStats;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use std::collections::BTreeMap;
use torchfs_protocol::latency::LatencyStats;
use torchfs_protocol::observe::RequestStats;
use torchfs_protocol::serial::serial_times;

/// Counters since the mount's server began. The JSON may get new fields, but no field changes its meaning.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountStats {
    /// Seconds since it was mounted.
    pub uptime_seconds: u64,
    /// Files opened.
    pub opens: u64,
    /// Kernel requests in progress.
    pub operations_in_flight: u64,
    /// The eviction policy of the cache.
    #[serde(default)]
    pub eviction: String,
    /// The prefetch policy.
    #[serde(default)]
    pub prefetch: String,
    /// The disk cache, if there is one.
    pub cache: Option<CacheStats>,
    /// The hits and misses of the latest epochs, the latest last.
    #[serde(default)]
    pub epochs: Vec<EpochStats>,
    /// Metadata queries answered from memory.
    #[serde(default)]
    pub metadata_remembered: u64,
    /// Requests to the cluster.
    pub requests: RequestStats,
    /// Small files that programs wrote and closed, and how long close(2) or fsync(2) took. Queued files do not
    /// count.
    #[serde(default)]
    pub small_files_written: LatencyStats,
    /// The outage that operations wait for, if there is one.
    #[serde(default)]
    pub waits: Option<OutageStats>,
}

impl MountStats {
    /// Returns the statistics as text.
    pub fn text(&self) -> String {
        json(self)
    }
}

/// All that `.torchfs/stats` says. In JSON, its fields stand beside those of [`MountStats`], or replace them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountReport {
    /// The counters.
    pub stats: MountStats,
    /// The epochs of `stats`, with the names of their orders.
    pub epochs: Vec<EpochRow>,
    /// The cost of reads on the network.
    pub traffic: TrafficStats,
    /// What was fetched from the origins of lazy imports.
    pub origin: OriginStats,
    /// The write-back queue. `None` from a read-only mount.
    pub write_back: Option<WriteBackStats>,
    /// The client whose write-back queue operations wait for, if there is one.
    pub awaited_holder: Option<OutageStats>,
    /// The memory budget. `None` without one.
    pub memory: Option<MemoryStats>,
    /// The cache group. `None` without one.
    pub cache_group: Option<CacheGroupStats>,
    /// The restarts of the mount's server. `None` if nothing would restart it.
    pub restarts: Option<RestartStats>,
    /// The failures of the cache's disk. `None` without a cache.
    pub cache_disk: Option<CacheDiskStats>,
}

/// How often the server of a mount was replaced. The other counters begin with each server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RestartStats {
    /// All restarts.
    pub count: u64,
    /// Their number by cause: `crash`, `kill`, `memory`, `upgrade` or `container`.
    pub causes: BTreeMap<String, u64>,
    /// The reason for the last one, in words.
    pub last: Option<String>,
}

impl MountReport {
    /// The statistics of a client. The counters that only a mount or an agent has are zero.
    pub fn of(client: &Client) -> MountReport {
        let (eviction, prefetch) = client.policies().unwrap_or_default();
        let epochs = client.epoch_rows().unwrap_or_default();
        let stats = MountStats {
            uptime_seconds: 0,
            opens: 0,
            operations_in_flight: 0,
            eviction: eviction.to_string(),
            prefetch: prefetch.to_string(),
            cache: client.cache_stats(),
            epochs: epochs.iter().map(|row| row.stats).collect(),
            metadata_remembered: client.namespace().remembered(),
            requests: client.request_stats(),
            small_files_written: LatencyStats::default(),
            waits: client.outage().map(OutageStats::from),
        };
        let awaited_holder = client.awaited_holder().map(|(part, time)| OutageStats { part, seconds: time.as_secs() });
        let (write_back, memory) = (client.write_back_stats(), client.memory().stats());
        let (cache_group, cache_disk) = (client.cache_group_stats(), client.cache_disk_stats());
        MountReport {
            stats,
            epochs,
            traffic: client.traffic(),
            origin: client.origin_stats(),
            write_back,
            awaited_holder,
            memory,
            cache_group,
            cache_disk,
            restarts: None,
        }
    }

    /// Returns the report as text.
    pub fn text(&self) -> String {
        json(self)
    }
}

impl Serialize for MountReport {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut fields = serde_json::to_value(&self.stats).map_err(ser::Error::custom)?;
        fields["epochs"] = serde_json::to_value(&self.epochs).map_err(ser::Error::custom)?;
        fields["traffic"] = serde_json::to_value(self.traffic).map_err(ser::Error::custom)?;
        fields["origin"] = serde_json::to_value(self.origin).map_err(ser::Error::custom)?;
        fields["write_back"] = serde_json::to_value(&self.write_back).map_err(ser::Error::custom)?;
        fields["awaited_holder"] = serde_json::to_value(&self.awaited_holder).map_err(ser::Error::custom)?;
        fields["memory"] = serde_json::to_value(&self.memory).map_err(ser::Error::custom)?;
        fields["cache_group"] = serde_json::to_value(&self.cache_group).map_err(ser::Error::custom)?;
        fields["cache_disk"] = serde_json::to_value(&self.cache_disk).map_err(ser::Error::custom)?;
        fields["restarts"] = serde_json::to_value(&self.restarts).map_err(ser::Error::custom)?;
        if let Some(times) = serial_times() {
            fields["serial"] = serde_json::to_value(times).map_err(ser::Error::custom)?;
        }
        fields.serialize(out)
    }
}

impl<'de> Deserialize<'de> for MountReport {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let fields = Value::deserialize(input)?;
        let stats = MountStats::deserialize(&fields).map_err(de::Error::custom)?;
        let epochs = Deserialize::deserialize(&fields["epochs"]).map_err(de::Error::custom)?;
        let traffic = Deserialize::deserialize(&fields["traffic"]).map_err(de::Error::custom)?;
        let origin = Deserialize::deserialize(&fields["origin"]).map_err(de::Error::custom)?;
        let write_back = Deserialize::deserialize(&fields["write_back"]).map_err(de::Error::custom)?;
        let awaited_holder = Deserialize::deserialize(&fields["awaited_holder"]).map_err(de::Error::custom)?;
        let memory = Deserialize::deserialize(&fields["memory"]).map_err(de::Error::custom)?;
        let cache_group = Deserialize::deserialize(&fields["cache_group"]).map_err(de::Error::custom)?;
        let cache_disk = Deserialize::deserialize(&fields["cache_disk"]).map_err(de::Error::custom)?;
        let restarts = Deserialize::deserialize(&fields["restarts"]).map_err(de::Error::custom)?;
        Ok(MountReport {
            stats,
            epochs,
            traffic,
            origin,
            write_back,
            awaited_holder,
            memory,
            cache_group,
            cache_disk,
            restarts,
        })
    }
}

/// The part of the cluster that does not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageStats {
    /// `metadata` or `storage nodes`. In [`MountReport::awaited_holder`], the name of a client.
    #[serde(rename = "for")]
    pub part: String,
    /// For how long.
    pub seconds: u64,
}

impl From<Outage> for OutageStats {
    fn from(outage: Outage) -> Self {
        let (part, time) = match outage {
            Outage::Metadata(time) => ("metadata", time),
            Outage::StorageNodes(time) => ("storage nodes", time),
        };
        OutageStats { part: part.to_owned(), seconds: time.as_secs() }
    }
}
