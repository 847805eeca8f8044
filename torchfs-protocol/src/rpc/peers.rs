//! [`ConnectedPeers`]: the clients and storage nodes that are connected to a metadata node, for `torchfs status`.
//!
//! A client introduces itself when it has connected. Its entry is removed when the connection ends, so there are at most
//! as many entries as connections.

use super::releases::{is_unsupported, unsupported_release};
use super::{MetaRpcRequest, RaftRpcRequest, StoreRpcRequest};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeUuid;
use crate::meta::maintenance::{ChangeAuthor, PeerLoad, PeerUsage};
use crate::security::TokenId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The release of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Maximum length of a text in an introduction.
const TEXT_BYTES_MAX: usize = 256;

/// The time over which the requests of a peer are averaged.
const REQUEST_SECONDS: f64 = 10.0;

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
    pub fn new(kind: PeerKind) -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned();
        PeerInfo { host, version: VERSION.to_owned(), kind, age_seconds: 0, unfinished_writes: 0 }
    }

    /// Refuses texts that are too long, for bounded memory.
    fn check(&self, user: &str) -> Result<()> {
        let named = match &self.kind {
            PeerKind::Mount(text) | PeerKind::Program(text) => text.len(),
            PeerKind::Store(_) => 0,
        };
        if self.host.len().max(self.version.len()).max(named).max(user.len()) > TEXT_BYTES_MAX {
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
    user: String,
    began: Instant,
}

impl Introduction {
    /// Introduces a process that was started now. Texts that are too long lose their beginning.
    pub fn new(mut info: PeerInfo) -> Self {
        if let PeerKind::Mount(text) | PeerKind::Program(text) = &mut info.kind {
            let excess = text.len().saturating_sub(TEXT_BYTES_MAX);
            let start = (excess..text.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(0);
            text.drain(..start);
        }
        let accounts = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let user = user_name(rustix::process::geteuid().as_raw(), &accounts, std::env::var("USER").ok().as_deref());
        Introduction { info: Arc::new(Mutex::new(info)), user, began: Instant::now() }
    }

    /// Changes the number of unfinished writes. Returns whether it is another one.
    pub fn set_unfinished_writes(&self, files: u64) -> bool {
        std::mem::replace(&mut self.info.lock().unfinished_writes, files) != files
    }

    /// The present content.
    pub(super) fn info(&self) -> PeerInfo {
        PeerInfo { age_seconds: self.began.elapsed().as_secs(), ..self.info.lock().clone() }
    }

    /// The name of the user who runs this process, or else the number.
    pub(super) fn user(&self) -> &str {
        &self.user
    }
}

/// The name of a user in the text of /etc/passwd, or else the name of the login, or else the number. A name service such
/// as LDAP is not asked, because it may hang.
fn user_name(uid: u32, accounts: &str, login: Option<&str>) -> String {
    let number = uid.to_string();
    let account = accounts.lines().find(|line| line.split(':').nth(2) == Some(number.as_str()));
    let name = account.and_then(|line| line.split(':').next()).or(login);
    name.filter(|name| (1..=TEXT_BYTES_MAX).contains(&name.len())).map_or(number, str::to_owned)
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

/// For whom a [`ConnectedClient`] acts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientAccount {
    /// The token in its certificate.
    pub token: Option<TokenId>,
    /// The user that it names.
    pub user: Option<String>,
}

/// A [`PeerList`] with what that type has no room for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerReport {
    /// The connected peers.
    pub list: PeerList,
    /// One for each of the listed clients, in their order.
    pub accounts: Vec<ClientAccount>,
}

/// The peers that have introduced themselves. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ConnectedPeers(Arc<Mutex<PeerTable>>);

#[derive(Debug, Default)]
struct PeerTable {
    next: u64,
    peers: BTreeMap<u64, (ConnectedClient, ClientAccount, Instant, SharedActivity)>,
}

type SharedActivity = Arc<Mutex<PeerActivity>>;

#[derive(Debug)]
struct PeerActivity {
    /// The requests up to a time. Each counts less as it ages.
    requests: (f64, Instant),
    usage: Option<PeerUsage>,
}

impl PeerActivity {
    fn recent_requests(&self, now: Instant) -> f64 {
        self.requests.0 * (-now.duration_since(self.requests.1).as_secs_f64() / REQUEST_SECONDS).exp()
    }
}

/// The entry of one connection. Dropping it removes the entry.
#[derive(Debug)]
pub(super) struct PeerEntry {
    peers: ConnectedPeers,
    number: u64,
    addr: Option<IpAddr>,
    token: Option<TokenId>,
    activity: Arc<Mutex<PeerActivity>>,
    /// Set if the peer has named an unsupported release.
    refusal: OnceLock<Error>,
}

impl ConnectedPeers {
    /// The entry of a new connection, which is not listed yet. `token` is the one in the peer's certificate.
    pub(super) fn entry(&self, addr: Option<IpAddr>, token: Option<TokenId>) -> PeerEntry {
        let mut table = self.0.lock();
        table.next += 1;
        let activity = Arc::new(Mutex::new(PeerActivity { requests: (0.0, Instant::now()), usage: None }));
        PeerEntry { peers: self.clone(), number: table.next, addr, token, activity, refusal: OnceLock::new() }
    }

    /// The peers that are connected now. With `only`, the clients of other tokens are neither listed nor counted.
    fn report(&self, only: Option<TokenId>) -> PeerReport {
        let (mut list, mut clients) = (PeerList { version: VERSION.to_owned(), ..PeerList::default() }, Vec::new());
        for (ConnectedClient { addr, info }, account, at, _) in self.0.lock().peers.values() {
            if let PeerKind::Store(uuid) = info.kind {
                list.stores.push((uuid, info.version.clone()));
                continue;
            }
            if only.is_some() && account.token != only {
                continue;
            }
            // A client can name any numbers.
            let info =
                PeerInfo { age_seconds: info.age_seconds.saturating_add(at.elapsed().as_secs()), ..info.clone() };
            list.unfinished_writes = list.unfinished_writes.saturating_add(info.unfinished_writes);
            clients.push((ConnectedClient { addr: *addr, info }, account.clone()));
        }
        list.client_count = clients.len() as u64;
        let order = |(client, _): &(ConnectedClient, ClientAccount)| {
            (client.info.unfinished_writes == 0, client.info.host.clone(), std::cmp::Reverse(client.info.age_seconds))
        };
        clients.sort_by_cached_key(order);
        let (clients, accounts) = clients.into_iter().take(CLIENTS_LISTED_MAX).unzip();
        PeerReport { list: PeerList { clients, ..list }, accounts }
    }
}

impl PeerEntry {
    /// Refuses an introduction with an unsupported release, and all later requests of its connection.
    pub(super) fn check_release(&self, introduction: Option<&PeerInfo>) -> Result<()> {
        if let Some(info) = introduction.filter(|info| is_unsupported(&info.version)) {
            self.refusal
                .get_or_init(|| unsupported_release("this machine").context(format!("TorchFS {}", info.version)));
        }
        self.refusal.get().cloned().map_or(Ok(()), Err)
    }

    /// Lists the peer, or replaces what it said before. Fails with `TooLarge` for long texts.
    pub(super) fn introduce(&self, info: PeerInfo, user: String) -> Result<()> {
        info.check(&user)?;
        if let Some(addr) = self.addr {
            let client = ConnectedClient { addr, info };
            let account = ClientAccount { token: self.token, user: Some(user) };
            self.peers.0.lock().peers.insert(self.number, (client, account, Instant::now(), self.activity.clone()));
        }
        Ok(())
    }

    /// What the peer has said about itself.
    pub(super) fn client(&self) -> Option<ConnectedClient> {
        let table = self.peers.0.lock();
        table.peers.get(&self.number).map(|(client, ..)| client.clone())
    }

    /// The peer as the sender of a change.
    pub(super) fn author(&self) -> ChangeAuthor {
        let client = match self.peers.0.lock().peers.get(&self.number) {
            Some((client, ClientAccount { user: Some(user), .. }, ..)) => format!("{user}@{}", host_of(client)),
            _ => self.addr.map(|addr| addr.to_string()).unwrap_or_default(),
        };
        ChangeAuthor { token: self.token, client }
    }

    pub(super) fn count_request(&self) {
        let (mut activity, now) = (self.activity.lock(), Instant::now());
        activity.requests = (activity.recent_requests(now) + 1.0, now);
    }

    pub(super) fn note_usage(&self, usage: PeerUsage) {
        self.activity.lock().usage = Some(usage);
    }

    /// The other peers, or `only` those of one token.
    pub(super) fn loads(&self, only: Option<TokenId>) -> Vec<PeerLoad> {
        let (table, now, mut loads) = (self.peers.0.lock(), Instant::now(), Vec::new());
        for (number, (client, account, at, activity)) in &table.peers {
            if *number == self.number || only.is_some() && account.token != only {
                continue;
            }
            let activity = activity.lock();
            loads.push(PeerLoad {
                host: host_of(client),
                program: match &client.info.kind {
                    PeerKind::Mount(text) | PeerKind::Program(text) => Some(text.clone()),
                    PeerKind::Store(_) => None,
                },
                user: account.user.clone(),
                token: account.token,
                age_seconds: client.info.age_seconds.saturating_add(at.elapsed().as_secs()),
                requests_per_second: (activity.recent_requests(now) / REQUEST_SECONDS) as u64,
                usage: activity.usage,
            });
        }
        loads
    }

    /// The storage nodes, and all clients or `only` those of one token.
    pub(super) fn report(&self, only: Option<TokenId>) -> PeerReport {
        self.peers.report(only)
    }
}

fn host_of(client: &ConnectedClient) -> String {
    if client.info.host.is_empty() { client.addr.to_string() } else { client.info.host.clone() }
}

impl Drop for PeerEntry {
    fn drop(&mut self) {
        self.peers.0.lock().peers.remove(&self.number);
    }
}

/// A request of a service. Only metadata nodes accept introductions.
pub(super) trait Introducing: Sized {
    /// The request that introduces this process to a node. `None` if the node accepts none.
    fn introduction(_introduction: &Introduction) -> Option<Self> {
        None
    }
}

impl Introducing for StoreRpcRequest {}

impl Introducing for RaftRpcRequest {}

impl Introducing for MetaRpcRequest {}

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
        let [first, second, store, silent] = std::array::from_fn(|_| peers.entry(Some(addr), None));
        let mount = |host| info(host, PeerKind::Mount("/mnt".to_owned()), 0);
        first.introduce(mount("a"), "ada".to_owned()).expect("listed");
        second.introduce(mount("b"), "ada".to_owned()).expect("listed");
        store.introduce(info("c", PeerKind::Store(NodeUuid(7)), 0), "ada".to_owned()).expect("listed");
        tokio::time::advance(Duration::from_secs(90)).await;
        second
            .introduce(PeerInfo { age_seconds: 90, unfinished_writes: 3, ..mount("b") }, "ada".to_owned())
            .expect("replaced");
        let list = peers.report(None).list;
        let hosts: Vec<_> =
            list.clients.iter().map(|client| (client.info.host.as_str(), client.info.age_seconds)).collect();
        assert_eq!(hosts, [("b", 90), ("a", 90)], "unfinished writes come first");
        assert_eq!((list.client_count, list.unfinished_writes), (2, 3));
        assert_eq!(list.stores, [(NodeUuid(7), VERSION.to_owned())]);
        drop((first, second, store, silent));
        assert_eq!(peers.report(None).list, PeerList { version: VERSION.to_owned(), ..PeerList::default() });
    }

    #[test]
    fn accounts_stay_with_their_clients_and_other_tokens_are_left_out() {
        let peers = ConnectedPeers::default();
        let connect = |host: &str, kind: PeerKind, token: u32, writes: u64| {
            let entry = peers.entry(Some(IpAddr::from([10, 0, 0, 1])), Some(TokenId(token)));
            entry.introduce(info(host, kind, writes), format!("user of {host}")).expect("listed");
            entry
        };
        let program = || PeerKind::Program("train".to_owned());
        let _entries = [
            connect("a", program(), 1, 0),
            connect("b", program(), 2, 5),
            connect("c", PeerKind::Store(NodeUuid(7)), 3, 0),
        ];
        let account = |token, user: &str| ClientAccount { token: Some(TokenId(token)), user: Some(user.to_owned()) };
        let all = peers.report(None);
        assert_eq!(all.list.clients[0].info.host, "b");
        assert_eq!(all.accounts, [account(2, "user of b"), account(1, "user of a")]);
        let PeerReport { list, accounts } = peers.report(Some(TokenId(1)));
        assert_eq!(accounts, [account(1, "user of a")]);
        assert_eq!((list.clients.len(), list.client_count, list.unfinished_writes, list.stores.len()), (1, 1, 0, 1));
    }

    #[test]
    fn a_user_has_a_name_or_else_a_number() {
        let accounts = "root:x:0:0::/root:/bin/sh\nada:x:1000:7::/home/ada:/bin/sh\n";
        assert_eq!(user_name(1000, accounts, Some("root")), "ada");
        assert_eq!(user_name(7, accounts, Some("grace")), "grace");
        for login in [None, Some(""), Some("x".repeat(257).as_str())] {
            assert_eq!(user_name(7, accounts, login), "7");
        }
    }

    #[test]
    fn long_texts_are_shortened_and_refused() {
        let long = PeerKind::Mount("é".repeat(200));
        let peers = ConnectedPeers::default();
        let entry = peers.entry(Some(IpAddr::from([10, 0, 0, 1])), None);
        assert_eq!(
            entry.introduce(PeerInfo::new(long.clone()), "ada".to_owned()).expect_err("long").kind(),
            ErrorKind::TooLarge
        );
        let shortened = Introduction::new(PeerInfo::new(long)).info();
        assert_eq!(shortened.kind, PeerKind::Mount("é".repeat(128)));
        entry.introduce(shortened.clone(), "x".repeat(257)).expect_err("a long user");
        entry.introduce(shortened, "ada".to_owned()).expect("listed");
    }
}
