//! [`ConnectedPeers`]: the clients and storage nodes that are connected to a metadata node, for `torchfs status`.
//!
//! A client introduces itself when it has connected. Its entry is removed when the connection ends, so there are at most
//! as many entries as connections. Peers of earlier releases do not introduce themselves and are not listed.

use super::{MetaRpcRequest, RaftRpcRequest, StoreRpcRequest};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeUuid;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// The release of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Maximum length of a text in an introduction.
const TEXT_BYTES_MAX: usize = 256;

/// Maximum number of clients in an answer. The rest is only counted.
pub const CLIENTS_LISTED_MAX: usize = 1000;

/// What a client or storage node says about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerInfo {
    /// The name of its machine.
    pub host: String,
    /// The release of its program.
    pub version: String,
    /// What it is.
    pub kind: PeerKind,
    /// Seconds since it was started.
    pub age_seconds: u64,
    /// Number of files with written data that is not committed yet.
    pub unfinished_writes: u64,
}

/// The kind of a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerKind {
    /// A mount on this directory of its machine.
    Mount(String),
    /// A program, such as `torchfs put`.
    Program(String),
    /// A storage node.
    Store(NodeUuid),
}

impl PeerInfo {
    /// Describes this process.
    #[must_use]
    pub fn new(kind: PeerKind) -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
        PeerInfo { host, version: VERSION.to_owned(), kind, age_seconds: 0, unfinished_writes: 0 }
    }

    /// Refuses texts that are too long, for bounded memory.
    ///
    /// # Errors
    /// `TooLarge`.
    fn check(&self) -> Result<()> {
        let named = match &self.kind {
            PeerKind::Mount(text) | PeerKind::Program(text) => text.len(),
            PeerKind::Store(_) => 0,
        };
        if self.host.len().max(self.version.len()).max(named) > TEXT_BYTES_MAX {
            let message = format!("a peer introduces itself with more than {TEXT_BYTES_MAX} bytes");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        Ok(())
    }
}

/// The introduction of this process to metadata nodes. Clones share it.
#[derive(Clone, Debug)]
pub struct Introduction {
    info: Arc<Mutex<PeerInfo>>,
    began: Instant,
}

impl Introduction {
    /// Introduces a process that was started now. Texts that are too long lose their beginning.
    #[must_use]
    pub fn new(mut info: PeerInfo) -> Self {
        if let PeerKind::Mount(text) | PeerKind::Program(text) = &mut info.kind {
            let excess = text.len().saturating_sub(TEXT_BYTES_MAX);
            let start = (excess..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(0);
            text.drain(..start);
        }
        Introduction { info: Arc::new(Mutex::new(info)), began: Instant::now() }
    }

    /// Changes the number of unfinished writes. Returns whether it is another one.
    pub fn set_unfinished_writes(&self, files: u64) -> bool {
        std::mem::replace(&mut self.info.lock().unfinished_writes, files) != files
    }

    /// The present content.
    pub(super) fn info(&self) -> PeerInfo {
        PeerInfo { age_seconds: self.began.elapsed().as_secs(), ..self.info.lock().clone() }
    }
}

/// A client that is connected to a metadata node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectedClient {
    /// Its address.
    pub addr: IpAddr,
    /// What it says about itself, with its present age.
    pub info: PeerInfo,
}

/// The peers of a metadata node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerList {
    /// The release of the metadata node.
    pub version: String,
    /// The releases of the connected storage nodes.
    pub stores: Vec<(NodeUuid, String)>,
    /// The connected clients, at most [`CLIENTS_LISTED_MAX`]. Those with unfinished writes come first.
    pub clients: Vec<ConnectedClient>,
    /// The number of all connected clients.
    pub client_count: u64,
    /// The unfinished writes of all connected clients.
    pub unfinished_writes: u64,
}

/// The peers that have introduced themselves. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ConnectedPeers(Arc<Mutex<PeerTable>>);

#[derive(Debug, Default)]
struct PeerTable {
    next: u64,
    peers: BTreeMap<u64, (IpAddr, PeerInfo, Instant)>,
}

/// The entry of one connection. Dropping it removes the entry.
#[derive(Debug)]
pub(super) struct PeerEntry {
    peers: ConnectedPeers,
    number: u64,
    addr: Option<IpAddr>,
}

impl ConnectedPeers {
    /// The entry of a new connection, which is not listed yet.
    pub(super) fn entry(&self, addr: Option<IpAddr>) -> PeerEntry {
        let mut table = self.0.lock();
        table.next += 1;
        PeerEntry { peers: self.clone(), number: table.next, addr }
    }

    /// The peers that are connected now.
    #[must_use]
    pub fn list(&self) -> PeerList {
        let mut list = PeerList { version: VERSION.to_owned(), ..PeerList::default() };
        for (addr, info, at) in self.0.lock().peers.values() {
            if let PeerKind::Store(uuid) = info.kind {
                list.stores.push((uuid, info.version.clone()));
                continue;
            }
            let info = PeerInfo { age_seconds: info.age_seconds + at.elapsed().as_secs(), ..info.clone() };
            list.unfinished_writes += info.unfinished_writes;
            list.clients.push(ConnectedClient { addr: *addr, info });
        }
        list.client_count = list.clients.len() as u64;
        let order = |client: &ConnectedClient| {
            (client.info.unfinished_writes == 0, client.info.host.clone(), std::cmp::Reverse(client.info.age_seconds))
        };
        list.clients.sort_by_cached_key(order);
        list.clients.truncate(CLIENTS_LISTED_MAX);
        list
    }
}

impl PeerEntry {
    /// Lists the peer, or replaces what it said before.
    ///
    /// # Errors
    /// `TooLarge` for long texts.
    pub(super) fn introduce(&self, info: PeerInfo) -> Result<()> {
        info.check()?;
        if let Some(addr) = self.addr {
            self.peers.0.lock().peers.insert(self.number, (addr, info, Instant::now()));
        }
        Ok(())
    }

    /// What the peer has said about itself.
    pub(super) fn client(&self) -> Option<ConnectedClient> {
        let table = self.peers.0.lock();
        table.peers.get(&self.number).map(|(addr, info, _)| ConnectedClient { addr: *addr, info: info.clone() })
    }

    /// All connected peers.
    pub(super) fn list(&self) -> PeerList {
        self.peers.list()
    }
}

impl Drop for PeerEntry {
    fn drop(&mut self) {
        self.peers.0.lock().peers.remove(&self.number);
    }
}

/// A request of a service. Only metadata nodes accept introductions.
pub(super) trait Introducing: Sized {
    /// The request that introduces this process.
    fn introduction(_info: PeerInfo) -> Option<Self> {
        None
    }
}

impl Introducing for StoreRpcRequest {}

impl Introducing for RaftRpcRequest {}

impl Introducing for MetaRpcRequest {
    fn introduction(info: PeerInfo) -> Option<Self> {
        Some(MetaRpcRequest::Introduce { info })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn info(host: &str, kind: PeerKind, unfinished_writes: u64) -> PeerInfo {
        PeerInfo { host: host.to_owned(), unfinished_writes, ..PeerInfo::new(kind) }
    }

    #[tokio::test(start_paused = true)]
    async fn peers_are_listed_while_they_are_connected() {
        let (peers, addr) = (ConnectedPeers::default(), IpAddr::from([10, 0, 0, 1]));
        let [first, second, store, silent] = std::array::from_fn(|_| peers.entry(Some(addr)));
        let mount = |host| info(host, PeerKind::Mount("/mnt".to_owned()), 0);
        first.introduce(mount("a")).expect("listed");
        second.introduce(mount("b")).expect("listed");
        store.introduce(info("c", PeerKind::Store(NodeUuid(7)), 0)).expect("listed");
        tokio::time::advance(Duration::from_secs(90)).await;
        second.introduce(PeerInfo { age_seconds: 90, unfinished_writes: 3, ..mount("b") }).expect("replaced");
        let list = peers.list();
        let hosts: Vec<_> =
            list.clients.iter().map(|client| (client.info.host.as_str(), client.info.age_seconds)).collect();
        assert_eq!(hosts, [("b", 90), ("a", 90)], "unfinished writes come first");
        assert_eq!((list.client_count, list.unfinished_writes), (2, 3));
        assert_eq!(list.stores, [(NodeUuid(7), VERSION.to_owned())]);
        drop((first, second, store, silent));
        assert_eq!(peers.list(), PeerList { version: VERSION.to_owned(), ..PeerList::default() });
    }

    #[test]
    fn long_texts_are_shortened_and_refused() {
        let long = PeerKind::Mount("é".repeat(200));
        let peers = ConnectedPeers::default();
        let entry = peers.entry(Some(IpAddr::from([10, 0, 0, 1])));
        assert_eq!(entry.introduce(PeerInfo::new(long.clone())).expect_err("long").kind(), ErrorKind::TooLarge);
        let shortened = Introduction::new(PeerInfo::new(long)).info();
        assert_eq!(shortened.kind, PeerKind::Mount("é".repeat(128)));
        entry.introduce(shortened).expect("listed");
    }
}
