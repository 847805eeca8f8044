//! [`ServerLimits`]: all limits that bound the memory of one server, for any number of clients.
//!
//! Requests and responses take at most the sum of the bytes below, about 1.2 GiB, and what the allocator keeps. In
//! addition, a connection takes about 50 KiB. `docs/reference/limits.md` has the table for operators.
//!
//! The numbers of requests are the limits for one token. Several can reach twice as many: see [`crate::share`].

use crate::descriptors;
use crate::settings::FRAME_BYTES_MAX;

const MIB: usize = 1024 * 1024;

/// Maximum number of connections.
pub(super) const CONNECTIONS_MAX: usize = 4096;

/// Descriptors that a server leaves for the node's files and its own connections, or half of a lower limit. So clients
/// cannot take those that the node needs for its disk.
const SPARE_DESCRIPTORS: usize = 1024;

/// Maximum bytes of partly received large frames. One frame is exempt from the limit and comes on top.
const ARRIVING_BYTES_MAX: usize = 256 * MIB;

/// Maximum number of requests in progress. Further ones are refused as busy. A metadata leader or a disk answers this
/// many small requests within a fraction of the time that clients wait.
const REQUESTS_MAX: usize = 1024;

/// Maximum bytes of large requests in progress. A disk writes this much within the time that clients wait.
const REQUEST_BYTES_MAX: usize = 256 * MIB;

/// Maximum bytes of responses that wait to be sent.
const RESPONSE_BYTES_MAX: usize = 512 * MIB;

/// Maximum number of requests that wait for memory for their response. Further ones are refused as busy.
pub(super) const RESPONSES_WAITING_MAX: usize = 4096;

/// Maximum number of urgent requests in progress, of clients and of nodes. Each client may wait for changes, and each
/// node sends heartbeats.
const URGENT_REQUESTS_MAX: usize = 2 * CONNECTIONS_MAX;

/// Maximum bytes of large urgent requests in progress. The largest message of Raft fits.
pub(super) const URGENT_REQUEST_BYTES_MAX: usize = FRAME_BYTES_MAX;

const _: () = assert!(ARRIVING_BYTES_MAX >= FRAME_BYTES_MAX && REQUEST_BYTES_MAX >= FRAME_BYTES_MAX);

/// The limits of one server. Tests use smaller ones.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServerLimits {
    pub(super) connections: usize,
    pub(super) arriving_bytes: usize,
    pub(super) requests: usize,
    pub(super) request_bytes: usize,
    pub(super) urgent_requests: usize,
    pub(super) response_bytes: usize,
    /// The share of one connection in `response_bytes`.
    pub(super) connection_response_bytes: usize,
}

impl ServerLimits {
    /// The limits of a cache node. It shares memory and descriptors with the cache and the programs of its machine.
    pub(super) fn of_cache_node() -> Self {
        ServerLimits {
            connections: CONNECTIONS_MAX.min(descriptors::limit() / 4),
            arriving_bytes: 4 * MIB,
            requests: 256,
            request_bytes: 4 * MIB,
            urgent_requests: 0,
            response_bytes: 48 * MIB,
            connection_response_bytes: 24 * MIB,
        }
    }
}

impl Default for ServerLimits {
    fn default() -> Self {
        let descriptors = descriptors::limit();
        ServerLimits {
            connections: CONNECTIONS_MAX.min(descriptors - SPARE_DESCRIPTORS.min(descriptors / 2)),
            arriving_bytes: ARRIVING_BYTES_MAX,
            requests: REQUESTS_MAX,
            request_bytes: REQUEST_BYTES_MAX,
            urgent_requests: URGENT_REQUESTS_MAX,
            response_bytes: RESPONSE_BYTES_MAX,
            connection_response_bytes: FRAME_BYTES_MAX,
        }
    }
}
