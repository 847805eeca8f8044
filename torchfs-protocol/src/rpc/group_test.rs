//! Cache groups over real sockets: their lists of nodes, reads, and who may take part.

use super::cache_node::{CacheNodeClient, CacheRpcRequest, CacheRpcResponse};
use super::extended::{ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::group_message::{GroupPoll, GroupsReply, GroupsRequest, NodeAnnouncement};
use super::group_table::CacheGroups;
use super::store_test::{Running, content, until, whole};
use super::{Endpoint, LeaderHint, MetaClient, MetaFault, MetaService, Peer, Security, cache_groups, connect_group};
use crate::error::{Error, ErrorKind, Result};
use crate::group::{CacheNodeId, CacheNodeService, GroupAnswer, GroupLink, GroupRead, GroupRequest, ReadPurpose};
use crate::ids::{ClusterId, MetaId, NodeUuid, StripeId};
use crate::integrity::ShardHash;
use crate::layout::{Profile, Stripe, StripeShape};
use crate::meta::maintenance::ChangeAuthor;
use crate::meta::{
    Allocate, Allocation, Command, FORMAT_LEVEL, FsStat, Heartbeat, HeartbeatReply, MetaQuery, MetaResponse,
    OpenFilesReport, QueryReply, Watch, WatchAnswer,
};
use crate::metrics::{Counter, InstanceCounter};
use crate::security::{
    CertificateAuthority, ClientAccess, Encryption, PendingKey, Role, ScopeDirectory, SecurityState, Subject,
    TlsConfig, TlsCredentials, TokenId,
};
use crate::settings::SHARD_BYTES_MAX;
use crate::shard::ShardBlocks;
use async_trait::async_trait;
use parking_lot::Mutex;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use torchfs_corpus::Corpus;

const CLUSTER: ClusterId = ClusterId(7);
const READER: Role = Role::Client(ClientAccess::ReadOnly);

/// A metadata node that leads unless it names another, and answers what cache groups ask.
#[derive(Debug)]
struct GroupLeader {
    security: watch::Sender<Arc<Security>>,
    successor: Mutex<Option<String>>,
}

fn unused<T>() -> Result<T, MetaFault> {
    Err(Error::new(ErrorKind::Unsupported, "not in this test").into())
}

#[async_trait]
impl MetaService for GroupLeader {
    async fn apply(&self, _: ChangeAuthor, _: Command) -> Result<MetaResponse, MetaFault> {
        unused()
    }
    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        self.confirm_leadership().await?;
        let security = Arc::clone(&self.security.borrow());
        let state =
            SecurityState { revoked: security.revoked.clone(), ..SecurityState::new(security.allows_plain, []) };
        match query {
            MetaQuery::Security => Ok(QueryReply::Security(state)),
            MetaQuery::FsStat => Ok(QueryReply::FsStat(FsStat::default())),
            _ => unused(),
        }
    }
    async fn allocate(&self, _: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        unused()
    }
    async fn heartbeat(&self, _: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        unused()
    }
    async fn watch(&self, _: Watch) -> Result<WatchAnswer, MetaFault> {
        unused()
    }
    async fn report_open_files(&self, _: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        unused()
    }
    async fn confirm_leadership(&self) -> Result<(), MetaFault> {
        let hint = self.successor.lock().clone().map(|addr| LeaderHint { id: MetaId(2), addr });
        hint.map_or(Ok(()), |hint| Err(MetaFault::NotLeader(Some(hint))))
    }
    fn scoped(self: Arc<Self>, _: TokenId, _: Vec<ScopeDirectory>) -> Option<Arc<dyn MetaService>> {
        Some(self)
    }
    fn format_level(&self) -> u32 {
        FORMAT_LEVEL
    }
}

async fn start_leader(security: Security) -> (Arc<GroupLeader>, Running) {
    let (security, following) = watch::channel(Arc::new(security));
    let leader = Arc::new(GroupLeader { security, successor: Mutex::default() });
    let endpoint = Endpoint::of_cluster(CLUSTER).following_security(following);
    (leader.clone(), Running::start_with(endpoint, |server| server.meta(leader)).await)
}

async fn start_with_tls() -> (CertificateAuthority, Arc<GroupLeader>, Running) {
    let authority = CertificateAuthority::create(CLUSTER).expect("an authority");
    let (leader, server) = start_leader(certified(&authority, Role::Meta(MetaId(1)), 0)).await;
    (authority, leader, server)
}

fn certified(authority: &CertificateAuthority, role: Role, token: u32) -> Security {
    let subject = Subject { cluster: CLUSTER, role, token: TokenId(token) };
    let credentials = TlsCredentials::issued_by(authority, &subject).expect("credentials");
    TlsConfig::new(credentials, Encryption::Remote).expect("valid").into()
}

/// Its connections are encrypted, unlike those of [`certified`].
fn scoped(authority: &CertificateAuthority, token: u32) -> Security {
    let subject = Subject { cluster: CLUSTER, role: READER, token: TokenId(token) };
    let key = PendingKey::generate().expect("a key");
    let certificate = authority.issue_scoped(&subject, &[], &key.public_key()).expect("issued");
    let credentials = key.certified(certificate.to_vec(), authority.certificate()).expect("ours");
    TlsConfig::new(credentials, Encryption::Always).expect("valid").into()
}

/// Has every shard. It never answers a request that may not fetch.
#[derive(Debug)]
struct FullCache;

#[async_trait]
impl CacheNodeService for FullCache {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        if !request.may_fetch {
            std::future::pending::<()>().await;
        }
        Ok(request.reads.iter().map(|each| answer(each.read.range.len())).collect())
    }
}

fn answer(bytes: usize) -> GroupAnswer {
    GroupAnswer::Blocks(ShardBlocks { offset: 0, data: content(bytes).into(), checksums: Vec::new() })
}

fn request(sizes: &[usize]) -> GroupRequest {
    let (shape, hashes) = (StripeShape::for_content(Profile::DEFAULT, 100), vec![Some(ShardHash::of(b"shard"))]);
    let stripes = vec![Stripe { id: StripeId(1), shape, nodes: vec![None], hashes }];
    let reads = sizes.iter().map(|&bytes| GroupRead { stripe: 0, read: whole(1, bytes) }).collect();
    GroupRequest { purpose: ReadPurpose::Order(5), may_fetch: true, stripes, reads }
}

/// A client in the group "job".
struct GroupMachine {
    security: watch::Sender<Arc<Security>>,
    meta: Arc<MetaClient>,
    link: Arc<dyn GroupLink>,
}

impl GroupMachine {
    async fn connect(addr: &str, security: Security) -> Self {
        let (security, following) = watch::channel(Arc::new(security));
        let endpoint = Endpoint::default().following_security(following);
        let meta = Arc::new(MetaClient::connect(vec![addr.to_owned()], endpoint).await.expect("connects"));
        let link = connect_group(meta.clone(), "job").await.expect("a valid name");
        GroupMachine { security, meta, link }
    }

    /// Returns a listed node and its address.
    async fn serve(addr: &str, security: Security, id: u64) -> (Self, String) {
        let machine = GroupMachine::connect(addr, security).await;
        machine.link.serve(CacheNodeId(id), 100, None, Arc::new(FullCache)).await.expect("serves");
        until(|| machine.ids().contains(&id)).await;
        let own = machine.link.nodes().iter().find(|node| node.id.0 == id).expect("is listed").addr.clone();
        (machine, own)
    }

    fn ids(&self) -> Vec<u64> {
        self.link.nodes().iter().map(|node| node.id.0).collect()
    }

    /// The tokens of the groups that it sees.
    async fn group_tokens(&self) -> Vec<Option<TokenId>> {
        cache_groups(&self.meta).await.expect("answers").iter().map(|group| group.token).collect()
    }
}

/// Connects to a node whether or not the leader lists it.
fn client(addr: &str, security: Security) -> CacheNodeClient {
    let received_bytes = Arc::new(InstanceCounter::new(&Counter::noop()));
    CacheNodeClient::new(addr.to_owned(), Endpoint::of_cluster(CLUSTER).secured(security), received_bytes)
}

async fn read(node: &dyn CacheNodeService) -> Result<()> {
    node.read(request(&[10])).await.map(|answers| assert_eq!(answers, [answer(10)]))
}

/// Waits until reads fail with an error that has this text.
async fn until_refused(node: &dyn CacheNodeService, reason: &str) {
    let refused = async {
        while !read(node).await.is_err_and(|error| error.to_string().contains(reason)) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(30), refused).await.expect(reason);
}

#[tokio::test]
async fn nodes_join_serve_and_leave() {
    let (_, server) = start_leader(Security::default()).await;
    let (first, first_addr) = GroupMachine::serve(&server.addr, Security::default(), 9).await;
    let (second, _) = GroupMachine::serve(&server.addr, Security::default(), 3).await;
    let reader = GroupMachine::connect(&server.addr, Security::default()).await;
    until(|| reader.ids() == [9, 3]).await;
    assert!(first_addr.starts_with("127.0.0.1:"), "{first_addr}");
    let nodes = reader.link.nodes();
    assert_eq!(cache_groups(&reader.meta).await.expect("answers")[0].nodes, nodes.to_vec());
    assert!(connect_group(reader.meta.clone(), "other").await.expect("connects").nodes().is_empty());
    connect_group(reader.meta.clone(), "a b").await.expect_err("an invalid name");

    let node = reader.link.node(&nodes[0]);
    assert!(node.read(request(&[1 << 20, 7])).await.expect("answers") == [answer(1 << 20), answer(7)]);
    assert!(reader.link.received_bytes() > 1 << 20 && reader.link.last_progress(nodes[0].id).is_some());
    let too_large = node.read(request(&[SHARD_BYTES_MAX; 5])).await.expect_err("too large");
    let no_stripe = node.read(GroupRequest { stripes: Vec::new(), ..request(&[1]) }).await.expect_err("no stripe");
    assert_eq!((too_large.kind(), no_stripe.kind()), (ErrorKind::TooLarge, ErrorKind::InvalidInput));

    let serve_again = second.link.serve(CacheNodeId(4), 1, None, Arc::new(FullCache)).await;
    assert_eq!(serve_again.expect_err("at most once").kind(), ErrorKind::InvalidInput);
    let taken = reader.link.serve(CacheNodeId(4), 1, Some(first_addr.clone()), Arc::new(FullCache)).await;
    assert!(taken.expect_err("the port is in use").to_string().contains(&first_addr));

    let GroupMachine { link, meta: _stays_connected, .. } = first;
    drop(link);
    until(|| reader.ids() == [3]).await;
    read(&*node).await.expect_err("the port is closed");
}

#[tokio::test]
async fn a_node_without_room_for_an_answer_is_asked_again() {
    let (_, server) = start_leader(Security::default()).await;
    let (_node, addr) = GroupMachine::serve(&server.addr, Security::default(), 1).await;
    let node = client(&addr, Security::default());
    let endless = || node.read(GroupRequest { may_fetch: false, ..request(&[SHARD_BYTES_MAX; 4]) });
    let (answers, _waiting) = futures::future::select(endless(), endless()).await.factor_first();
    assert_eq!(answers, Ok(vec![GroupAnswer::Fetching; 4]));
    read(&node).await.expect("small answers need no room");
}

#[tokio::test]
async fn nodes_keep_their_order_through_an_election_and_serve_without_a_leader() {
    let (old, old_server) = start_leader(Security::default()).await;
    let (_, new_server) = start_leader(Security::default()).await;
    let (_first, _) = GroupMachine::serve(&old_server.addr, Security::default(), 9).await;
    let (second, _) = GroupMachine::serve(&old_server.addr, Security::default(), 3).await;
    let nodes = second.link.nodes();
    *old.successor.lock() = Some(new_server.addr.clone());
    let (third, _) = GroupMachine::serve(&old_server.addr, Security::default(), 5).await;
    until(|| third.ids() == [9, 3, 5] && second.ids() == [9, 3, 5]).await;
    assert_eq!(third.link.nodes()[..2], nodes[..]);
    let nodes = second.link.nodes();
    new_server.stop().await;
    read(&*second.link.node(&nodes[0])).await.expect("needs no leader");
    assert!(Arc::ptr_eq(&nodes, &second.link.nodes()));
}

#[tokio::test]
async fn only_clients_of_the_cluster_read_and_serve() {
    let (authority, _, server) = start_with_tls().await;
    let (_node, addr) = GroupMachine::serve(&server.addr, certified(&authority, READER, 1), 1).await;
    read(&client(&addr, certified(&authority, Role::Admin, 2))).await.expect("an administrator");
    let next = authority.successor().expect("creates");
    let (_renewed, renewed_addr) = GroupMachine::serve(&server.addr, certified(&next, READER, 3), 2).await;
    read(&client(&addr, certified(&next, READER, 2))).await.expect("a reader with the next authority");
    read(&client(&renewed_addr, certified(&authority, READER, 2))).await.expect("a node with the next authority");

    let (store, stranger) = (Role::Store(NodeUuid(1)), CertificateAuthority::create(CLUSTER).expect("an authority"));
    for (security, kind) in [
        (Security::default(), ErrorKind::PermissionDenied),
        (TlsConfig::joining(authority.certificate().clone()).expect("valid").into(), ErrorKind::Unavailable),
        (certified(&authority, store, 2), ErrorKind::PermissionDenied),
        (certified(&stranger, READER, 2), ErrorKind::WrongCluster),
    ] {
        let error = read(&client(&addr, security)).await.expect_err("is refused");
        assert_eq!(error.kind(), kind, "{error}");
    }

    let endpoint = Endpoint::of_cluster(CLUSTER).secured(certified(&authority, store, 2));
    let storage = Running::start_with(endpoint, |server| server.cache_node(Arc::new(FullCache))).await;
    let error = read(&client(&storage.addr, certified(&authority, READER, 2))).await.expect_err("no client");
    assert!(error.to_string().contains("is no cache node"), "{error}");
}

#[tokio::test]
async fn a_revoked_token_neither_reads_nor_serves() {
    let (authority, leader, server) = start_with_tls().await;
    let revoke = |token: u32| {
        leader.security.send_modify(|security| {
            Arc::make_mut(security).revoked.insert(TokenId(token));
        });
    };
    revoke(3);
    let (node, addr) = GroupMachine::serve(&server.addr, certified(&authority, READER, 1), 1).await;
    let [own, other, early] = [1, 2, 3].map(|token| client(&addr, certified(&authority, READER, token)));
    assert_eq!(read(&early).await.expect_err("was revoked before").kind(), ErrorKind::PermissionDenied);
    read(&own).await.expect("reads");
    read(&other).await.expect("reads");
    revoke(2);
    until_refused(&other, "was revoked").await;

    let observer = GroupMachine::connect(&server.addr, certified(&authority, READER, 4)).await;
    until(|| observer.ids() == [1]).await;
    revoke(1);
    until(|| observer.ids().is_empty() && node.ids().is_empty()).await;
    until_refused(&own, "").await;
    read(&early).await.expect_err("stays refused");

    node.security.send_replace(Arc::new(certified(&authority, READER, 5)));
    until(|| observer.ids() == [1]).await;
    read(&*observer.link.node(&observer.link.nodes()[0])).await.expect("the node has new credentials");
}

#[tokio::test]
async fn a_token_with_a_scope_shares_only_with_itself() {
    let (authority, _, server) = start_with_tls().await;
    let (all, all_addr) = GroupMachine::serve(&server.addr, certified(&authority, READER, 1), 1).await;
    let (team, team_addr) = GroupMachine::serve(&server.addr, scoped(&authority, 2), 2).await;
    let other = GroupMachine::connect(&server.addr, scoped(&authority, 3)).await;
    assert_eq!((all.ids(), team.ids(), other.ids()), (vec![1], vec![2], vec![]));
    assert_eq!(all.group_tokens().await, [None, Some(TokenId(2))]);
    assert_eq!(team.group_tokens().await, [Some(TokenId(2))]);
    assert!(other.group_tokens().await.is_empty());
    for (addr, security) in [
        (&all_addr, scoped(&authority, 2)),
        (&team_addr, scoped(&authority, 3)),
        (&team_addr, certified(&authority, Role::Admin, 1)),
    ] {
        let error = read(&client(addr, security)).await.expect_err("the client tells no hash");
        assert!(error.to_string().contains("has another token"), "{error}");
    }

    // Both ends check connections that are older than their credentials.
    let reader = GroupMachine::connect(&server.addr, certified(&authority, READER, 4)).await;
    let (unscoped, colleague) = (reader.link.node(&all.link.nodes()[0]), client(&team_addr, scoped(&authority, 2)));
    read(&*unscoped).await.expect("no scope");
    read(&colleague).await.expect("the same token");
    reader.security.send_replace(Arc::new(scoped(&authority, 5)));
    assert!(read(&*unscoped).await.expect_err("a scope").to_string().contains("has another token"));
    team.security.send_replace(Arc::new(scoped(&authority, 3)));
    until_refused(&colleague, "share no cache with other tokens").await;
    until(|| other.ids() == [2]).await;
    read(&*other.link.node(&other.link.nodes()[0])).await.expect("the same token now");
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("encodes")
}

#[test]
fn no_bytes_of_cache_groups_crash_a_process() {
    Corpus::of("cache_request", [encode(&CacheRpcRequest::Read(request(&[1, 1 << 20])))]).fuzz(|bytes| {
        if let Ok(CacheRpcRequest::Read(request)) = postcard::from_bytes(bytes) {
            request.check().ok();
        }
    });
    let answers = vec![answer(3), GroupAnswer::Absent, GroupAnswer::Fetching, GroupAnswer::Failed(Error::busy("x"))];
    Corpus::of("cache_response", [encode(&CacheRpcResponse::Read(Ok(answers)))])
        .fuzz(|bytes| drop(postcard::from_bytes::<CacheRpcResponse>(bytes)));

    let (id, addr) = (CacheNodeId(1), "10.0.0.1:7".parse().expect("an address"));
    let node = Some(NodeAnnouncement { id, addr, size_bytes: 2, joined: Some(3) });
    let poll = GroupsRequest::Poll(GroupPoll { name: "job".to_owned(), token: None, known: None, node });
    let requests = [poll, GroupsRequest::List, GroupsRequest::Leave { name: "job".to_owned(), id }];
    let connect = || CacheGroups::default().of_connection(None, Peer::Plain);
    let connection = connect();
    let replies: Vec<GroupsReply> =
        requests.iter().map(|each| connection.answer(each.clone()).expect("valid")).collect();
    let requests = requests.map(|each| encode(&MetaMessage::New(ExtendedRpcRequest::Groups(each))));
    assert_eq!(requests[1], [64, 4, 2]);
    Corpus::of("groups_request", requests).fuzz(|bytes| {
        if let Ok(MetaMessage::New(ExtendedRpcRequest::Groups(request))) = postcard::from_bytes(bytes) {
            connect().answer(request).ok();
        }
    });
    let replies = replies.into_iter().map(|reply| encode(&MetaReply::New(ExtendedRpcResponse::Groups(Ok(reply)))));
    Corpus::of("groups_response", replies).fuzz(|bytes| drop(postcard::from_bytes::<MetaReply>(bytes)));
}
