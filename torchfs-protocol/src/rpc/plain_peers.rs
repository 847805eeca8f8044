//! [`PlainPeers`]: the machines that connect without TLS, so that an administrator can update them before TLS is required.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a machine without connections is listed. Idle clients report to metadata once a minute.
const LISTED_AFTER_LAST: Duration = Duration::from_secs(600);

/// Maximum number of listed machines.
const PEERS_MAX: usize = 1000;

/// The machines that are or were recently connected without TLS. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct PlainPeers(Arc<Mutex<BTreeMap<IpAddr, PlainPeer>>>);

#[derive(Clone, Copy, Debug)]
struct PlainPeer {
    connections: usize,
    last: Instant,
}

/// An open connection without TLS.
#[derive(Debug)]
pub(super) struct PlainConnection {
    peers: PlainPeers,
    addr: IpAddr,
}

impl PlainPeers {
    /// Notes a connection until the result is dropped.
    pub(super) fn connected(&self, addr: IpAddr) -> PlainConnection {
        let mut peers = self.0.lock();
        peers.retain(|_, peer| peer.is_listed());
        if peers.len() < PEERS_MAX || peers.contains_key(&addr) {
            let peer = peers.entry(addr).or_insert(PlainPeer { connections: 0, last: Instant::now() });
            peer.connections += 1;
        }
        PlainConnection { peers: self.clone(), addr }
    }

    /// The addresses of the machines, sorted.
    pub fn list(&self) -> Vec<IpAddr> {
        self.0.lock().iter().filter(|(_, peer)| peer.is_listed()).map(|(addr, _)| *addr).collect()
    }
}

impl PlainPeer {
    fn is_listed(&self) -> bool {
        self.connections > 0 || self.last.elapsed() < LISTED_AFTER_LAST
    }
}

impl Drop for PlainConnection {
    fn drop(&mut self) {
        if let Some(peer) = self.peers.0.lock().get_mut(&self.addr) {
            peer.connections = peer.connections.saturating_sub(1);
            peer.last = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_machine_is_listed_until_some_time_after_its_last_connection() {
        let (peers, addr) = (PlainPeers::default(), IpAddr::from([10, 0, 0, 1]));
        let (first, second) = (peers.connected(addr), peers.connected(addr));
        drop(first);
        tokio::time::advance(2 * LISTED_AFTER_LAST).await;
        assert_eq!(peers.list(), [addr], "a connection is still open");
        drop(second);
        assert_eq!(peers.list(), [addr]);
        tokio::time::advance(LISTED_AFTER_LAST).await;
        assert_eq!(peers.list(), [] as [IpAddr; 0]);
    }
}
