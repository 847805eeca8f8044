//! The handshake at the start of every connection: protocol version, service and cluster.
//!
//! Its layout never changes, so any two versions recognise each other. No request is sent before it ends, and both
//! sides have a deadline.

use super::releases::unsupported_release;
use super::{PROTOCOL_VERSION, WireService};
use crate::error::{Error, ErrorKind, PeerSilence, Result};
use crate::ids::{ClusterId, NodeId};
use crate::security::explain;
use crate::settings::{CONNECT_DEADLINE, META_DEADLINE};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

const MAGIC: [u8; 8] = *b"TORCHFS\0";

/// The version that stands for TLS. A server that requires TLS answers with it to plain clients, and appends the
/// certificate of its authority. New machines ask for that certificate with this version.
const TLS_VERSION: u16 = 2;

/// Bits among the offered services that name no service. Clients require them, and those of 0.7 choose their requests by
/// them: bit 4 for the extended messages, bit 6 for cache groups, and bit 7 for introductions.
const META_FEATURES: u8 = 0b1101_0000;
const STORE_FEATURES: u8 = 0b0001_0000;

/// Maximum length of an authority's certificate.
const AUTHORITY_BYTES_MAX: usize = 4096;

/// Magic, version, service, whether a cluster follows, cluster, an empty line. The empty line makes a server of a text
/// protocol answer at once. So a wrong address is noticed before the deadline.
const HELLO_BYTES: usize = 8 + 2 + 1 + 1 + 16 + 4;

/// Magic, version, offered services as bits, whether a cluster follows, cluster, number of the storage node or 0.
const WELCOME_BYTES: usize = 8 + 2 + 1 + 1 + 16 + 4;

/// The identity of a server, or the one that a client expects. Fields that one side does not know are not compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PeerIdentity {
    pub(super) cluster: Option<ClusterId>,
    /// The storage node's number. Its address may belong to another node by now.
    pub(super) node: Option<NodeId>,
}

/// The client's message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hello {
    version: u16,
    service: u8,
    cluster: Option<ClusterId>,
}

/// The server's message. The client compares it with its expectation. The server does so too, and closes the connection
/// if they differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Welcome {
    version: u16,
    offered: u8,
    peer: PeerIdentity,
}

fn cluster_bytes(cluster: Option<ClusterId>) -> [u8; 17] {
    let mut bytes = [0; 17];
    if let Some(ClusterId(id)) = cluster {
        bytes[0] = 1;
        bytes[1..].copy_from_slice(&id.to_le_bytes());
    }
    bytes
}

fn cluster_of(bytes: &[u8]) -> Option<ClusterId> {
    let (&known, id) = bytes.split_first()?;
    (known == 1).then_some(ClusterId(u128::from_le_bytes(id.get(..16)?.try_into().ok()?)))
}

impl Hello {
    fn to_bytes(self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&self.version.to_le_bytes());
        bytes[10] = self.service;
        bytes[11..28].copy_from_slice(&cluster_bytes(self.cluster));
        bytes[28..].copy_from_slice(b"\r\n\r\n");
        bytes
    }

    /// Parses the bytes after the magic.
    fn parse(bytes: [u8; HELLO_BYTES - 8]) -> Self {
        let version = u16::from_le_bytes([bytes[0], bytes[1]]);
        Hello { version, service: bytes[2], cluster: cluster_of(&bytes[3..]) }
    }
}

impl Welcome {
    fn to_bytes(self) -> [u8; WELCOME_BYTES] {
        let mut bytes = [0; WELCOME_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..10].copy_from_slice(&self.version.to_le_bytes());
        bytes[10] = self.offered;
        bytes[11..28].copy_from_slice(&cluster_bytes(self.peer.cluster));
        bytes[28..].copy_from_slice(&self.peer.node.map_or(0, |node| node.0).to_le_bytes());
        bytes
    }

    /// Parses the bytes after the magic.
    fn parse(bytes: [u8; WELCOME_BYTES - 8]) -> Self {
        let version = u16::from_le_bytes([bytes[0], bytes[1]]);
        let node = u32::from_le_bytes([bytes[20], bytes[21], bytes[22], bytes[23]]);
        let node = (node > 0).then_some(NodeId(node));
        Welcome { version, offered: bytes[2], peer: PeerIdentity { cluster: cluster_of(&bytes[3..20]), node } }
    }
}

fn bit(service: u8) -> u8 {
    1u8.checked_shl(service.into()).unwrap_or(0)
}

fn features(service: WireService) -> u8 {
    match service {
        WireService::Meta => META_FEATURES,
        WireService::Store => STORE_FEATURES,
        WireService::Raft | WireService::Cache => 0,
    }
}

/// Returns the cluster that a client expects at a metadata node without one. The node may be about to found another
/// cluster, in which the client would see an empty file system.
fn missed(service: u8, wanted: Option<ClusterId>, found: Option<ClusterId>) -> Option<ClusterId> {
    wanted.filter(|_| service == WireService::Meta as u8 && found.is_none())
}

fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> Option<(T, T)> {
    one.zip(other).filter(|(one, other)| one != other)
}

/// The client's side. Returns the cluster of the server, if the server knows it.
/// Each error names `addr`. It is `Protocol` if the peer is no TorchFS node, has another version, or is another kind of
/// node. `WrongCluster` names both clusters. It is `Unavailable` if the peer is another storage node or a metadata node
/// without a cluster, if the connection ends, or at the deadline.
pub(super) async fn greet<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    addr: &str,
    service: WireService,
    wanted: PeerIdentity,
    deadline: Duration,
) -> Result<Option<ClusterId>> {
    let hello = Hello { version: PROTOCOL_VERSION, service: service as u8, cluster: wanted.cluster };
    let welcome = timeout(deadline, exchange(stream, addr, hello)).await.map_err(|_| {
        let message = format!(
            "{addr} accepted the connection but sent nothing for {} s; is it a TorchFS node?",
            deadline.as_secs()
        );
        Error::new(ErrorKind::Unavailable, message).with_silence(PeerSilence::InHandshake)
    })??;
    if welcome.version == TLS_VERSION {
        let message = format!(
            "{addr} accepts only clients with a certificate: get a token from 'torchfs token create client' on a \
             machine of an administrator, then run 'torchfs connect TOKEN' here"
        );
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    if welcome.version != PROTOCOL_VERSION {
        let message = format!(
            "{addr} uses version {} of the TorchFS protocol, this program version {PROTOCOL_VERSION}; use the same release",
            welcome.version
        );
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    if welcome.offered & bit(service as u8) == 0 {
        let message = format!("{addr} is {}, {} is needed", node_offering(welcome.offered), node_for(service));
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    if welcome.offered & features(service) != features(service) {
        return Err(unsupported_release(addr));
    }
    if let Some((ours, theirs)) = differ(wanted.cluster, welcome.peer.cluster) {
        let message = format!("{addr} belongs to cluster {theirs}, not to {ours}; check the address");
        return Err(Error::new(ErrorKind::WrongCluster, message));
    }
    if let Some(missed) = missed(service as u8, wanted.cluster, welcome.peer.cluster) {
        let message = format!("{addr} has no metadata yet, but the metadata of cluster {missed} is needed");
        return Err(Error::new(ErrorKind::Unavailable, message));
    }
    if let Some((wanted, found)) = differ(wanted.node, welcome.peer.node) {
        let message = format!("{addr} is now storage node {found}, not {wanted}");
        return Err(Error::new(ErrorKind::Unavailable, message));
    }
    Ok(welcome.peer.cluster)
}

async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S, addr: &str, hello: Hello) -> Result<Welcome> {
    let broken = |error| explain(error, addr);
    stream.write_all(&hello.to_bytes()).await.map_err(broken)?;
    let mut magic = [0; 8];
    for at in 0..magic.len() {
        stream.read_exact(&mut magic[at..=at]).await.map_err(broken)?;
        if magic[at] != MAGIC[at] {
            let message = format!("{addr} does not speak the TorchFS protocol; check the address");
            return Err(Error::new(ErrorKind::Protocol, message));
        }
    }
    let mut rest = [0; WELCOME_BYTES - 8];
    stream.read_exact(&mut rest).await.map_err(broken)?;
    Ok(Welcome::parse(rest))
}

fn node_for(service: WireService) -> &'static str {
    match service {
        WireService::Store => "a storage node",
        WireService::Meta | WireService::Raft => "a metadata node",
        WireService::Cache => "a cache node",
    }
}

/// The error for a server whose certificate is for the other kind of node.
pub(super) fn another_kind(addr: &str, needed: WireService) -> Error {
    let found = if needed == WireService::Store { WireService::Meta } else { WireService::Store };
    let message = format!("{addr} is {}, {} is needed", node_for(found), node_for(needed));
    Error::new(ErrorKind::Protocol, message)
}

fn node_offering(offered: u8) -> &'static str {
    let services = [WireService::Store, WireService::Meta, WireService::Raft, WireService::Cache];
    let service = services.into_iter().find(|&one| offered & bit(one as u8) != 0);
    service.map_or("a TorchFS node without services", node_for)
}

/// The result of a handshake at the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Welcomed {
    /// The service to start; `None` if the connection is to be closed.
    pub(super) service: Option<WireService>,
    /// The cluster that the client expects, if this is a metadata node without one.
    pub(super) missed: Option<ClusterId>,
}

/// How long a server waits for each step of a client. A metadata node waits as long as a client that starts.
pub(super) fn accept_deadline(offered: &[WireService]) -> Duration {
    let least = if offered.contains(&WireService::Meta) { META_DEADLINE } else { CONNECT_DEADLINE };
    offered.iter().map(|service| service.connect_deadline()).fold(least, Duration::max)
}

/// The server's side.
pub(super) async fn welcome<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    offered: &[WireService],
    own: PeerIdentity,
) -> Welcomed {
    welcome_plain(stream, offered, own, None).await
}

/// Returns `None` if the client speaks another protocol.
async fn read_hello<S: AsyncRead + Unpin>(stream: &mut S) -> std::io::Result<Option<Hello>> {
    let mut magic = [0; 8];
    stream.read_exact(&mut magic).await?;
    if magic != MAGIC {
        return Ok(None);
    }
    let mut rest = [0; HELLO_BYTES - 8];
    stream.read_exact(&mut rest).await?;
    Ok(Some(Hello::parse(rest)))
}

async fn answer_hello<S: AsyncWrite + Unpin>(
    stream: &mut S,
    hello: Hello,
    offered: &[WireService],
    own: PeerIdentity,
) -> std::io::Result<Welcomed> {
    let bits = offered.iter().fold(0, |bits, &service| bits | bit(service as u8) | features(service));
    stream.write_all(&Welcome { version: PROTOCOL_VERSION, offered: bits, peer: own }.to_bytes()).await?;
    let missed = missed(hello.service, hello.cluster, own.cluster);
    let agreed = hello.version == PROTOCOL_VERSION && missed.is_none() && differ(hello.cluster, own.cluster).is_none();
    let service = offered.iter().copied().find(|&service| agreed && service as u8 == hello.service);
    Ok(Welcomed { service, missed })
}

/// What a server with TLS tells clients that connect without.
#[derive(Clone, Copy, Debug)]
pub(super) struct TlsNotice<'a> {
    /// The certificate of the cluster's authority.
    pub(super) authority: &'a [u8],
    /// Whether plain connections are refused.
    pub(super) is_required: bool,
}

/// The server's side for a client without TLS. A server with TLS has a `notice` for it.
pub(super) async fn welcome_plain<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    offered: &[WireService],
    own: PeerIdentity,
    notice: Option<TlsNotice<'_>>,
) -> Welcomed {
    let answering = async {
        let Some(hello) = read_hello(stream).await? else { return Ok(Welcomed::default()) };
        let Some(notice) = notice.filter(|notice| notice.is_required || hello.version == TLS_VERSION) else {
            return answer_hello(stream, hello, offered, own).await;
        };
        let welcome = Welcome { version: TLS_VERSION, offered: 0, peer: own };
        let mut answer = welcome.to_bytes().to_vec();
        answer.extend((notice.authority.len() as u16).to_le_bytes());
        answer.extend(notice.authority);
        stream.write_all(&answer).await.map(|()| Welcomed::default())
    };
    timeout(accept_deadline(offered), answering).await.ok().and_then(Result::ok).unwrap_or_default()
}

/// Asks a server for the certificate of its authority. Nothing proves it yet; the caller compares its fingerprint.
/// Fails with `Protocol` if the peer is no TorchFS node with TLS, and `Unavailable` if it does not answer.
pub(super) async fn request_authority<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    addr: &str,
    deadline: Duration,
) -> Result<Vec<u8>> {
    let asking = async {
        let hello = Hello { version: TLS_VERSION, service: WireService::Meta as u8, cluster: None };
        let welcome = exchange(stream, addr, hello).await?;
        let mut length = [0; 2];
        if welcome.version == TLS_VERSION {
            stream.read_exact(&mut length).await.map_err(|error| explain(error, addr))?;
        }
        let mut authority = vec![0; usize::from(u16::from_le_bytes(length))];
        if authority.is_empty() || authority.len() > AUTHORITY_BYTES_MAX {
            return Err(Error::new(ErrorKind::Protocol, format!("{addr} has no certificate authority yet")));
        }
        stream.read_exact(&mut authority).await.map_err(|error| explain(error, addr))?;
        Ok(authority)
    };
    let late = |_| {
        Error::new(ErrorKind::Unavailable, format!("{addr} accepted the connection but sent nothing"))
            .with_silence(PeerSilence::InHandshake)
    };
    timeout(deadline, asking).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: ClusterId = ClusterId(0xaaaa);
    const OTHER: ClusterId = ClusterId(0xbbbb);

    fn of(cluster: Option<ClusterId>) -> PeerIdentity {
        PeerIdentity { cluster, node: None }
    }

    async fn meet(
        service: WireService,
        cluster: Option<ClusterId>,
        offered: &[WireService],
        server_cluster: Option<ClusterId>,
    ) -> (Result<Option<ClusterId>>, Option<WireService>) {
        let (mut near, mut far) = tokio::io::duplex(256);
        let server = welcome(&mut far, offered, of(server_cluster));
        let (greeted, welcomed) =
            tokio::join!(greet(&mut near, "node:1", service, of(cluster), CONNECT_DEADLINE), server);
        (greeted, welcomed.service)
    }

    #[tokio::test]
    async fn a_client_learns_the_cluster() {
        let (greeted, welcomed) =
            meet(WireService::Meta, None, &[WireService::Meta, WireService::Raft], Some(OURS)).await;
        assert_eq!(greeted.expect("agrees"), Some(OURS));
        assert_eq!(welcomed, Some(WireService::Meta));
        let (greeted, welcomed) = meet(WireService::Raft, Some(OURS), &[WireService::Raft], None).await;
        assert_eq!(greeted.expect("agrees"), None);
        assert_eq!(welcomed, Some(WireService::Raft));
    }

    #[tokio::test]
    async fn a_running_mount_does_not_see_an_empty_file_system_when_no_metadata_disk_is_mounted() {
        let (greeted, welcomed) =
            meet(WireService::Meta, Some(OURS), &[WireService::Meta, WireService::Raft], None).await;
        let error = greeted.expect_err("the node may found another cluster");
        assert_eq!((error.kind(), welcomed), (ErrorKind::Unavailable, None));
        assert!(error.to_string().contains(&OURS.to_string()), "{error}");
    }

    #[tokio::test]
    async fn a_wrong_node_is_named() {
        let (greeted, welcomed) = meet(WireService::Meta, None, &[WireService::Store], Some(OURS)).await;
        let error = greeted.expect_err("another service");
        assert_eq!(error.to_string(), "node:1 is a storage node, a metadata node is needed");
        assert_eq!((error.kind(), welcomed), (ErrorKind::Protocol, None));
        let (greeted, welcomed) = meet(WireService::Store, Some(OURS), &[WireService::Store], Some(OTHER)).await;
        let error = greeted.expect_err("another cluster");
        assert_eq!((error.kind(), welcomed), (ErrorKind::WrongCluster, None));
        assert!(error.to_string().contains(&OURS.to_string()) && error.to_string().contains(&OTHER.to_string()));
    }

    #[tokio::test]
    async fn another_storage_node_at_the_address_is_found_out() {
        let meet = async |wanted: Option<u32>, found: Option<u32>| {
            let (mut near, mut far) = tokio::io::duplex(256);
            let peer = |node: Option<u32>| PeerIdentity { cluster: Some(OURS), node: node.map(NodeId) };
            let server = welcome(&mut far, &[WireService::Store], peer(found));
            tokio::join!(greet(&mut near, "node:1", WireService::Store, peer(wanted), CONNECT_DEADLINE), server).0
        };
        for (wanted, found) in [(Some(3), Some(3)), (Some(3), None), (None, Some(5))] {
            meet(wanted, found).await.expect("agrees");
        }
        let error = meet(Some(3), Some(5)).await.expect_err("another node");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(error.to_string(), "node:1 is now storage node 5, not 3");
    }

    #[tokio::test]
    async fn another_version_is_named_on_both_sides() {
        let (mut near, mut far) = tokio::io::duplex(256);
        let server = Welcome { version: 77, offered: 0xff, peer: PeerIdentity::default() }.to_bytes();
        far.write_all(&server).await.expect("room");
        let error = greet(&mut near, "node:1", WireService::Store, PeerIdentity::default(), CONNECT_DEADLINE)
            .await
            .expect_err("another version");
        assert_eq!(error.kind(), ErrorKind::Protocol);
        assert!(error.to_string().contains("version 77"), "{error}");

        let (mut near, mut far) = tokio::io::duplex(256);
        let hello = Hello { version: 77, service: WireService::Store as u8, cluster: None }.to_bytes();
        near.write_all(&hello).await.expect("room");
        assert_eq!(welcome(&mut far, &[WireService::Store], PeerIdentity::default()).await.service, None);
        let mut reply = [0; WELCOME_BYTES];
        near.read_exact(&mut reply).await.expect("answered all the same");
    }

    #[tokio::test]
    async fn nodes_offer_the_bits_of_0_7() {
        for (service, bits) in [(WireService::Meta, 0b1101_0100), (WireService::Store, 0b0001_0010)] {
            let hello = Hello { version: PROTOCOL_VERSION, service: service as u8, cluster: None };
            let mut answer = Vec::new();
            answer_hello(&mut answer, hello, &[service], PeerIdentity::default()).await.expect("room");
            assert_eq!(answer[10], bits, "{service:?}");
        }
    }

    #[tokio::test]
    async fn a_node_without_these_bits_is_refused() {
        for (service, offered) in [(WireService::Meta, 0b1001_0100), (WireService::Store, 0b0000_0010)] {
            let (mut near, mut far) = tokio::io::duplex(256);
            let server = Welcome { version: PROTOCOL_VERSION, offered, peer: PeerIdentity::default() };
            far.write_all(&server.to_bytes()).await.expect("room");
            let greeted = greet(&mut near, "node:1", service, PeerIdentity::default(), CONNECT_DEADLINE).await;
            assert_eq!(greeted, Err(unsupported_release("node:1")));
        }
    }

    #[tokio::test]
    async fn another_protocol_is_recognised_at_the_first_byte() {
        let (mut near, mut far) = tokio::io::duplex(256);
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.expect("room");
        let error = greet(&mut near, "node:1", WireService::Store, PeerIdentity::default(), CONNECT_DEADLINE)
            .await
            .expect_err("HTTP");
        assert_eq!(error.to_string(), "node:1 does not speak the TorchFS protocol; check the address");

        let (mut near, mut far) = tokio::io::duplex(256);
        near.write_all(b"GET / HTTP/1.1\r\n").await.expect("room");
        assert_eq!(welcome(&mut far, &[WireService::Store], PeerIdentity::default()).await.service, None);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_ends_at_the_deadline() {
        let (mut near, mut far) = tokio::io::duplex(256);
        let error = greet(&mut near, "node:1", WireService::Store, PeerIdentity::default(), CONNECT_DEADLINE)
            .await
            .expect_err("silent");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.to_string().contains("sent nothing"), "{error}");
        let (_open, mut silent) = tokio::io::duplex(256);
        assert_eq!(welcome(&mut silent, &[WireService::Store], PeerIdentity::default()).await.service, None);
        drop(far.shutdown().await);
    }

    #[test]
    fn the_layout_is_fixed() {
        let hello = Hello { version: 1, service: WireService::Meta as u8, cluster: Some(ClusterId(2)) };
        let bytes = hello.to_bytes();
        assert_eq!(&bytes[..], b"TORCHFS\0\x01\0\x02\x01\x02\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\r\n\r\n");
        assert_eq!(Hello::parse(bytes[8..].try_into().expect("length")), hello);
        let welcome =
            Welcome { version: 1, offered: 0b1100, peer: PeerIdentity { cluster: None, node: Some(NodeId(7)) } };
        let bytes = welcome.to_bytes();
        assert_eq!(&bytes[..], b"TORCHFS\0\x01\0\x0c\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07\0\0\0");
        assert_eq!(Welcome::parse(bytes[8..].try_into().expect("length")), welcome);
    }
}
