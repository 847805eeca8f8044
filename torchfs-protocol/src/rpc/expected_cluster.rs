//! [`ExpectedCluster`]: the cluster that clients expect at a metadata node without a cluster.
//!
//! Such a node may be new. If clients expect a cluster here, its data directory is more likely not mounted.

use crate::ids::ClusterId;
use parking_lot::Mutex;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Running clients try again at least this often.
const SILENCE_MAX: Duration = Duration::from_secs(10);

/// A client that expects a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterRequest {
    /// The cluster it expects; 0 if its certificate does not say which.
    pub cluster: ClusterId,
    /// Its address.
    pub client: SocketAddr,
}

impl fmt::Display for ClusterRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let client = self.client.ip();
        match self.cluster {
            ClusterId(0) => write!(f, "a mount or storage node at {client} expects another cluster"),
            cluster => write!(f, "a mount or storage node at {client} expects cluster {cluster}"),
        }
    }
}

/// The last client that expected a cluster at a server without one. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ExpectedCluster(Arc<Mutex<Option<(ClusterRequest, Instant)>>>);

impl ExpectedCluster {
    pub(super) fn note(&self, request: ClusterRequest) {
        *self.0.lock() = Some((request, Instant::now()));
    }

    /// The last request, if it is recent.
    pub fn last(&self) -> Option<ClusterRequest> {
        let last = *self.0.lock();
        last.filter(|(_, at)| at.elapsed() < SILENCE_MAX).map(|(request, _)| request)
    }
}
