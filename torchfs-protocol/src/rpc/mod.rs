//! The network protocol: tarpc services over a codec that sends payloads as raw bytes.
//!
//! Every connection starts with a handshake about protocol version, service and cluster. A wrong address, an old binary
//! or another cluster is therefore a clear error, not a hang. Only this module uses tarpc.

mod admission;
mod authorization;
mod buffered_socket;
mod cache_node;
mod client_credentials;
mod coalesced_wakes;
mod codec;
mod connection;
mod connection_limiter;
#[cfg(test)]
mod crowd_test;
mod endpoint;
mod expected_cluster;
mod extended;
#[cfg(test)]
mod extended_test;
mod founding;
mod group_link;
mod group_message;
mod group_table;
#[cfg(test)]
mod group_test;
mod handshake;
mod joining;
mod limits;
mod meta;
#[cfg(test)]
mod meta_test;
mod network;
#[cfg(test)]
mod overload_test;
mod parallel_connections;
#[cfg(test)]
mod parallel_connections_test;
mod peer_report;
mod peers;
mod plain_peers;
mod poll_turns;
mod pool;
mod raft;
mod releases;
mod request_handler;
mod resolver;
mod response_budget;
#[cfg(test)]
mod scoped_store_test;
mod secret_joining;
mod secure_stream;
mod security_settings;
#[cfg(test)]
mod security_test;
mod server;
mod shard_writers;
mod slow_peers;
mod socket;
mod stall_detector;
mod status_queries;
mod store;
mod store_message;
#[cfg(test)]
mod store_test;
mod transport;

pub use crate::buffer_pool::limit_receive_buffers;
pub use crate::payload::Payload;
pub use authorization::Peer;
pub use client_credentials::{CREDENTIALS_CHECK_INTERVAL, ClientCredentials};
pub use endpoint::Endpoint;
pub use expected_cluster::{ClusterRequest, ExpectedCluster};
pub use founding::{confirm_no_authority, require_no_authority};
pub use group_link::{cache_groups, connect_group};
pub use joining::{are_outdated, authority_at, join, renew};
pub use meta::{MetaClient, MetaService};
pub use network::{Dialer, Listener, Socket, set_dialer};
pub use peer_report::peer_report_of;
pub use peers::{
    CLIENTS_LISTED_MAX, ClientAccount, ConnectedClient, Introduction, PeerInfo, PeerKind, PeerList, PeerReport, VERSION,
};
pub use plain_peers::PlainPeers;
pub use pool::StorePool;
pub use raft::{RaftClient, RaftService};
pub use resolver::resolve;
pub use secret_joining::join_with_secret;
pub use security_settings::Security;
pub use server::Server;
pub use socket::is_loopback;
pub use status_queries::suspect_stripes;
pub use store::StoreClient;

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{MetaId, ShardId, StripeId};
use crate::meta::Unused;
use crate::meta::{
    Allocate, Allocation, Heartbeat, HeartbeatReply, MembersReply, MembersRequest, MetaQuery, OpenFilesReport,
    QueryReply, Watch, WatchAnswer,
};
use crate::security::{JoinReply, JoinRequest};
use crate::settings::{CONNECT_DEADLINE, SHARD_DEADLINE};
use crate::shard::{ScrubRequest, ScrubStatus, ShardBlocks, ShardRead, ShardStat};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The protocol version, without the handshake. Nodes with different versions do not communicate.
pub const PROTOCOL_VERSION: u16 = 1;

/// The service that a connection uses, as named in the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Service {
    /// A storage node's shards: [`StoreRpc`].
    Store = 1,
    /// A metadata node's service to clients and storage nodes: [`MetaRpc`].
    Meta = 2,
    /// Raft between metadata nodes.
    Raft = 3,
}

/// A [`Service`], or a later one. Programs match that enum, so it cannot grow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
enum WireService {
    Store = 1,
    Meta = 2,
    Raft = 3,
    /// The shards of a cache node. Number 4 is the extended service.
    Cache = 5,
}

impl From<Service> for WireService {
    fn from(service: Service) -> Self {
        match service {
            Service::Store => WireService::Store,
            Service::Meta => WireService::Meta,
            Service::Raft => WireService::Raft,
        }
    }
}

impl WireService {
    /// How long each step of connecting may take. On a link that carries shards, it waits behind the data of all clients.
    fn connect_deadline(self) -> Duration {
        match self {
            WireService::Store | WireService::Cache => SHARD_DEADLINE,
            WireService::Meta | WireService::Raft => CONNECT_DEADLINE,
        }
    }
}

/// The leader, as far as the answering node knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaderHint {
    /// Its Raft id.
    pub id: MetaId,
    /// `host:port`.
    pub addr: String,
}

/// Why a metadata node did not execute a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MetaFault {
    /// Nothing was done. Ask the leader instead, if one is known.
    NotLeader(Option<LeaderHint>),
    /// The request failed with this error.
    Failed(Error),
}

impl From<Error> for MetaFault {
    fn from(error: Error) -> Self {
        MetaFault::Failed(error)
    }
}

/// Metadata for clients and storage nodes; the methods are those of [`MetaStore`](crate::meta::MetaStore).
#[tarpc::service]
pub trait MetaRpc {
    /// Commands are messages of the extended service.
    async fn apply(unused: Unused);
    /// As `query_with_hashes`, but a node of 0.7 omits the hashes of shards.
    async fn query(query: MetaQuery) -> Result<QueryReply, MetaFault>;
    /// See [`MetaStore::allocate`](crate::meta::MetaStore::allocate).
    async fn allocate(request: Allocate) -> Result<Vec<Allocation>, MetaFault>;
    /// See [`MetaStore::heartbeat`](crate::meta::MetaStore::heartbeat).
    async fn heartbeat(beat: Heartbeat) -> Result<HeartbeatReply, MetaFault>;
    /// See [`MetaStore::watch`](crate::meta::MetaStore::watch).
    async fn watch(watch: Watch) -> Result<WatchAnswer, MetaFault>;
    /// See [`MetaService::report_open_files`].
    async fn report_open_files(report: OpenFilesReport) -> Result<Vec<String>, MetaFault>;
    /// See [`MetaService::join`].
    async fn join(request: JoinRequest) -> Result<JoinReply, MetaFault>;
    /// See [`MetaService::format_level`].
    async fn format_level() -> u32;
    /// See [`MetaStore::query`](crate::meta::MetaStore::query).
    async fn query_with_hashes(query: MetaQuery) -> Result<QueryReply, MetaFault>;
    /// See [`MetaService::change_members`].
    async fn change_members(request: MembersRequest) -> Result<MembersReply, MetaFault>;
    /// Only unsupported releases send this. It is decoded, so that they learn why they are refused.
    async fn introduce(info: PeerInfo) -> Result<(), Error>;
    /// The extended service lists the peers.
    async fn peers(unused: Unused);
    /// See [`MetaService::suspect_stripes`].
    async fn suspect_stripes() -> Result<Vec<StripeId>, MetaFault>;
}

/// A storage node's shards; the methods are those of [`ShardStore`](crate::shard::ShardStore).
#[tarpc::service]
pub trait StoreRpc {
    /// See [`ShardStore::put`](crate::shard::ShardStore::put).
    async fn put(shard: ShardId, data: Payload, checksums: Vec<u32>) -> Result<(), Error>;
    /// See [`ShardStore::get`](crate::shard::ShardStore::get).
    async fn get(read: ShardRead) -> Result<ShardBlocks, Error>;
    /// See [`ShardStore::get_many`](crate::shard::ShardStore::get_many).
    async fn get_many(reads: Vec<ShardRead>) -> Result<Vec<Result<ShardBlocks, Error>>, Error>;
    /// See [`ShardStore::delete`](crate::shard::ShardStore::delete).
    async fn delete(shards: Vec<ShardId>) -> Result<(), Error>;
    /// See [`ShardStore::stat`](crate::shard::ShardStore::stat).
    async fn stat(shard: ShardId) -> Result<ShardStat, Error>;
    /// See [`ShardStore::list`](crate::shard::ShardStore::list).
    async fn list(after: Option<ShardId>, limit: u32) -> Result<Vec<ShardStat>, Error>;
    /// See [`ScrubControl::answer`](crate::shard::ScrubControl::answer).
    async fn scrub(request: ScrubRequest) -> Result<ScrubStatus, Error>;
}

/// Opaque messages between metadata nodes; see [`RaftService`].
#[tarpc::service]
pub trait RaftRpc {
    /// See [`RaftService::call`].
    async fn exchange(request: Payload) -> Result<Payload, Error>;
}

/// The error for an answer of the wrong type.
fn mismatch(addr: &str) -> Error {
    Error::new(ErrorKind::Protocol, format!("{addr} sent a response of the wrong type"))
}
