//! The fields that the driver uses of CSI 1 and of the kubelet's plugin registration. Decoding skips all others.

use prost::Message;
use std::collections::BTreeMap;

#[derive(Clone, Message)]
pub struct PluginInfo {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub name: String,
    #[prost(string, repeated, tag = "4")]
    pub supported_versions: Vec<String>,
}

#[derive(Clone, Message)]
pub struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Clone, Message)]
pub struct GetPluginInfoResponse {
    #[prost(string, tag = "1")]
    pub name: String,
    #[prost(string, tag = "2")]
    pub vendor_version: String,
}

#[derive(Clone, Message)]
pub struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    pub node_id: String,
    #[prost(int64, tag = "2")]
    pub max_volumes_per_node: i64,
}

#[derive(Clone, Message)]
pub struct NodeGetCapabilitiesResponse {
    #[prost(message, repeated, tag = "1")]
    pub capabilities: Vec<NodeServiceCapability>,
}

#[derive(Clone, Message)]
pub struct NodeServiceCapability {
    #[prost(message, optional, tag = "1")]
    pub rpc: Option<RpcCapability>,
}

#[derive(Clone, Message)]
pub struct RpcCapability {
    #[prost(int32, tag = "1")]
    pub kind: i32,
}

pub const GET_VOLUME_STATS: i32 = 2;
/// With it, the kubelet tells ReadWriteOnce from ReadWriteOncePod.
pub const SINGLE_NODE_MULTI_WRITER: i32 = 5;

#[derive(Clone, Message)]
pub struct NodePublishVolumeRequest {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "4")]
    pub target_path: String,
    #[prost(message, optional, tag = "5")]
    pub volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub readonly: bool,
    /// Never log this message.
    #[prost(btree_map = "string, string", tag = "7")]
    pub secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub volume_context: BTreeMap<String, String>,
}

#[derive(Clone, Message)]
pub struct VolumeCapability {
    /// Absent for a block device.
    #[prost(message, optional, tag = "2")]
    pub mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub access_mode: Option<VolumeAccessMode>,
}

#[derive(Clone, Message)]
pub struct MountVolume {
    #[prost(string, repeated, tag = "2")]
    pub mount_flags: Vec<String>,
}

#[derive(Clone, Message)]
pub struct VolumeAccessMode {
    #[prost(int32, tag = "1")]
    pub mode: i32,
}

pub const SINGLE_NODE_WRITER: i32 = 1;
pub const SINGLE_NODE_READER_ONLY: i32 = 2;
pub const MULTI_NODE_READER_ONLY: i32 = 3;
pub const SINGLE_NODE_SINGLE_WRITER: i32 = 6;

/// The request of NodeUnpublishVolume, and that of NodeGetVolumeStats.
#[derive(Clone, Message)]
pub struct VolumeAtPath {
    #[prost(string, tag = "1")]
    pub volume_id: String,
    #[prost(string, tag = "2")]
    pub path: String,
}

#[derive(Clone, Message)]
pub struct NodeGetVolumeStatsResponse {
    #[prost(message, repeated, tag = "1")]
    pub usage: Vec<VolumeUsage>,
}

#[derive(Clone, Message)]
pub struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub available: i64,
    #[prost(int64, tag = "2")]
    pub total: i64,
    #[prost(int64, tag = "3")]
    pub used: i64,
    #[prost(int32, tag = "4")]
    pub unit: i32,
}

pub const UNIT_BYTES: i32 = 1;
pub const UNIT_INODES: i32 = 2;
