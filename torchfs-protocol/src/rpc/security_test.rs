//! TLS connections and the table of permissions, over real sockets.

use super::authorization::Peer;
use super::connection::Connection;
use super::extended::{ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::group_message::{GroupPoll, GroupsRequest};
use super::peers::Introducing;
use super::store_test::{Running, content, shard, whole};
use super::*;
use crate::checksum::block_checksums;
use crate::group::CacheNodeId;
use crate::ids::{ClientId, ClusterId, InodeId, NodeId, NodeUuid, RequestId, StripeId};
use crate::layout::Profile;
use crate::meta::maintenance::ChangeAuthor;
use crate::meta::{
    AttrChange, Command, ContentChange, DeferredOp, DelegationId, FeatureOp, FeatureQuery, FileLock, IfExists,
    InternalOp, LeaseRequest, LockAction, LockMode, LockOwner, MetaOp, MetaResponse, NewInode, NewKind, NodeLoad,
    OriginId, OriginRecord, Quota, RenameMode, SnapshotOp, SnapshotQuery, XattrMode,
};
use crate::placement::FailureDomain;
use crate::security::{
    CertificateAuthority, ClientAccess, Encryption, JoinSecret, Keyring, KnownCluster, NewToken, PendingKey,
    Permission, Role, ScopeDirectory, SecretJoinReply, SecretJoinRequest, SecurityOp, Subject, TlsConfig,
    TlsCredentials, TokenDescription, TokenGrant, TokenId,
};
use crate::settings::SHARD_DEADLINE;
use crate::shard::memory::MemoryStore;
use crate::shard::{ScrubRequest, ShardStore};
use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tarpc::{ClientMessage, RequestName, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The cluster of [`Running`] servers.
const CLUSTER: ClusterId = ClusterId(7);
const OWN: NodeUuid = NodeUuid(1);
const OTHER: NodeUuid = NodeUuid(2);
const DELEGATION: DelegationId = DelegationId { notice: InodeId(9), number: 1 };
const DAY: Duration = Duration::from_secs(24 * 3600);

const ALL: &[Role] = &[
    Role::Meta(MetaId(1)),
    Role::Store(OWN),
    Role::Store(OTHER),
    Role::Client(ClientAccess::ReadWrite),
    Role::Client(ClientAccess::ReadOnly),
    Role::Admin,
];
const META: &[Role] = &[Role::Meta(MetaId(1))];
const OWN_STORE: &[Role] = &[Role::Store(OWN)];
const STORES: &[Role] = &[Role::Store(OWN), Role::Store(OTHER)];
const READERS: &[Role] = &[Role::Client(ClientAccess::ReadWrite), Role::Client(ClientAccess::ReadOnly), Role::Admin];
const WRITERS: &[Role] = &[Role::Client(ClientAccess::ReadWrite), Role::Admin];
const SHARD_READERS: &[Role] = &[
    Role::Store(OWN),
    Role::Store(OTHER),
    Role::Client(ClientAccess::ReadWrite),
    Role::Client(ClientAccess::ReadOnly),
    Role::Admin,
];
const ADMIN: &[Role] = &[Role::Admin];

fn authority() -> CertificateAuthority {
    CertificateAuthority::create(CLUSTER).expect("an authority")
}

fn tls(authority: &CertificateAuthority, role: Role) -> TlsConfig {
    tls_for_token(authority, role, TokenId(5), Encryption::Remote)
}

fn tls_for_token(authority: &CertificateAuthority, role: Role, token: TokenId, encryption: Encryption) -> TlsConfig {
    let subject = Subject { cluster: authority.cluster(), role, token };
    TlsConfig::new(TlsCredentials::issued_by(authority, &subject).expect("credentials"), encryption).expect("valid")
}

/// Credentials of an administrator that were issued at this time.
fn issued_at(authority: &CertificateAuthority, time: SystemTime) -> TlsCredentials {
    let subject = Subject { cluster: CLUSTER, role: Role::Admin, token: TokenId(5) };
    let key = PendingKey::generate().expect("a key");
    let certificate = authority.issue_from(&subject, &key.public_key(), time).expect("issued");
    key.certified(certificate.to_vec(), authority.certificate()).expect("ours")
}

/// Renews certificates. Answers everything else with an error that no permission causes.
#[derive(Debug)]
struct DeafService(CertificateAuthority);

fn join_secret(letter: u8) -> JoinSecret {
    JoinSecret::parse(&[letter; 32]).expect("a secret")
}

fn deaf<T>() -> Result<T, MetaFault> {
    Err(Error::new(ErrorKind::Unsupported, "deaf").into())
}

#[async_trait]
impl MetaService for DeafService {
    async fn apply(&self, _: ChangeAuthor, _: Command) -> Result<MetaResponse, MetaFault> {
        deaf()
    }
    async fn query(&self, _: MetaQuery) -> Result<QueryReply, MetaFault> {
        deaf()
    }
    async fn allocate(&self, _: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        deaf()
    }
    async fn heartbeat(&self, _: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        deaf()
    }
    async fn watch(&self, _: Watch) -> Result<WatchAnswer, MetaFault> {
        deaf()
    }
    async fn report_open_files(&self, _: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        deaf()
    }
    async fn join(&self, request: JoinRequest, peer: Peer) -> Result<JoinReply, MetaFault> {
        let Peer::Certified(subject, _) = peer else { return deaf() };
        let certificate = self.0.issue(&Subject { role: request.role, ..subject }, &request.key)?.to_vec();
        Ok(JoinReply { certificate, authority: self.0.certificate().to_vec(), authority_pem: None })
    }
    /// Admits every machine, whatever its secret.
    async fn join_with_secret(&self, request: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        let subject = Subject { cluster: CLUSTER, role: request.role, token: TokenId(5) };
        let certificate = self.0.issue(&subject, &request.key)?.to_vec();
        let reply = JoinReply { certificate, authority: self.0.certificate().to_vec(), authority_pem: None };
        Ok(join_secret(b'a').reply(&request, reply))
    }
    fn format_level(&self) -> u32 {
        0
    }
    fn scoped(self: Arc<Self>, _: TokenId, _: Vec<ScopeDirectory>) -> Option<Arc<dyn MetaService>> {
        Some(Arc::new(ScopedService))
    }
    fn node_uuid(&self, node: NodeId) -> Option<NodeUuid> {
        (node == NodeId(1)).then_some(OWN)
    }
}

/// Stands for the service that checks a scope. All its answers show that they are its own.
#[derive(Debug)]
struct ScopedService;

const SCOPED_ANSWER: &str = "the scope was checked";
const SCOPED_LEVEL: u32 = 77;

fn scoped_answer<T>() -> Result<T, MetaFault> {
    Err(Error::new(ErrorKind::Unsupported, SCOPED_ANSWER).into())
}

#[async_trait]
impl MetaService for ScopedService {
    async fn apply(&self, _: ChangeAuthor, _: Command) -> Result<MetaResponse, MetaFault> {
        scoped_answer()
    }
    async fn query(&self, _: MetaQuery) -> Result<QueryReply, MetaFault> {
        scoped_answer()
    }
    async fn allocate(&self, _: Allocate) -> Result<Vec<Allocation>, MetaFault> {
        scoped_answer()
    }
    async fn heartbeat(&self, _: Heartbeat) -> Result<HeartbeatReply, MetaFault> {
        scoped_answer()
    }
    async fn watch(&self, _: Watch) -> Result<WatchAnswer, MetaFault> {
        scoped_answer()
    }
    async fn report_open_files(&self, _: OpenFilesReport) -> Result<Vec<String>, MetaFault> {
        scoped_answer()
    }
    async fn join(&self, _: JoinRequest, _: Peer) -> Result<JoinReply, MetaFault> {
        scoped_answer()
    }
    async fn join_with_secret(&self, _: SecretJoinRequest) -> Result<SecretJoinReply, MetaFault> {
        scoped_answer()
    }
    async fn change_members(&self, _: MembersRequest, _: Peer) -> Result<MembersReply, MetaFault> {
        scoped_answer()
    }
    async fn suspect_stripes(&self) -> Result<Vec<StripeId>, MetaFault> {
        scoped_answer()
    }
    async fn confirm_leadership(&self) -> Result<(), MetaFault> {
        scoped_answer()
    }
    fn format_level(&self) -> u32 {
        SCOPED_LEVEL
    }
    fn node_uuid(&self, node: NodeId) -> Option<NodeUuid> {
        (node == NodeId(1)).then_some(OWN)
    }
}

#[derive(Debug)]
struct EchoService;

#[async_trait]
impl RaftService for EchoService {
    async fn call(&self, request: Payload) -> Result<Payload, Error> {
        Ok(request)
    }
}

/// A server with all services and the certificates of both kinds of nodes, and its authority.
async fn serve(authority: &CertificateAuthority, role: Role) -> Running {
    let security = Security::from(tls(authority, role));
    Running::start_with(Endpoint::of_cluster(CLUSTER).secured(security), |server| {
        let copy = CertificateAuthority::from_pem(&authority.to_pem()).expect("parses");
        let server = server.meta(Arc::new(DeafService(copy))).raft(Arc::new(EchoService));
        server.store(Arc::new(MemoryStore::default()))
    })
    .await
}

async fn is_permitted<Req, Resp>(addr: &str, service: Service, endpoint: Endpoint, request: Req) -> bool
where
    Req: RequestName + Serialize + Introducing + Send + 'static,
    Resp: DeserializeOwned + Send + 'static,
    ClientMessage<Req>: transport::Outgoing,
    Response<Resp>: transport::Incoming,
{
    let connection = Connection::<Req, Resp>::new(addr.to_owned(), service, endpoint);
    // A new connection sends it once.
    let request = parking_lot::Mutex::new(Some(request));
    match connection.call(|| request.lock().take().expect("sent once"), SHARD_DEADLINE).await {
        Ok(_) => true,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => false,
        Err(error) => panic!("neither permitted nor refused: {error}"),
    }
}

fn name(text: &str) -> crate::meta::Name {
    crate::meta::Name::new(text).expect("a name")
}

/// Operations with the roles that may send them, at least one for each [`Permission`].
fn operations() -> Vec<(MetaOp, &'static [Role])> {
    let (ino, parent) = (InodeId(2), InodeId::ROOT);
    let inode = NewInode { kind: NewKind::Directory, mode: 0o755, uid: 0, gid: 0, mtime: None };
    let change = ContentChange::nothing();
    let label = crate::meta::XattrName::new("user.label").expect("a name");
    let owner = LockOwner { client: ClientId(1), number: 1 };
    let lock = FileLock { owner, pid: 1, mode: LockMode::Shared, start: 0, end: 1 };
    let register =
        MetaOp::Register { uuid: OWN, addr: "127.0.0.1:1".into(), domain: FailureDomain::default(), capacity_bytes: 1 };
    vec![
        (MetaOp::Create { parent, name: name("a"), inode, if_exists: IfExists::Fail, content: None }, WRITERS),
        (MetaOp::Link { ino, parent, name: name("a") }, WRITERS),
        (MetaOp::Unlink { parent, name: name("a") }, WRITERS),
        (MetaOp::Rmdir { parent, name: name("a") }, WRITERS),
        (
            MetaOp::Rename {
                parent,
                name: name("a"),
                new_parent: parent,
                new_name: name("b"),
                mode: RenameMode::Replace,
            },
            WRITERS,
        ),
        (MetaOp::SetAttr { ino, change: AttrChange::default() }, WRITERS),
        (MetaOp::Commit { ino, change: change.clone() }, WRITERS),
        (MetaOp::MoveExtents { ino, version: crate::Version(1), change: change.clone() }, WRITERS),
        (MetaOp::CommitIfVersion { ino, version: crate::Version(1), change }, WRITERS),
        (MetaOp::SetXattr { ino, name: label.clone(), value: Vec::new(), mode: XattrMode::Either }, WRITERS),
        (MetaOp::RemoveXattr { ino, name: label }, WRITERS),
        (MetaOp::SetProfile { ino, profile: None }, WRITERS),
        (MetaOp::RestoreVersion { version: ino, parent, name: name("a"), may_replace: false }, WRITERS),
        (MetaOp::DropVersions(vec![ino]), WRITERS),
        (MetaOp::SetRetention { ino, retention: None }, WRITERS),
        (MetaOp::SetLock { ino, action: LockAction::Try, lock }, READERS),
        (MetaOp::ReportShards(vec![shard(1)]), SHARD_READERS),
        (register, OWN_STORE),
        (MetaOp::ReportGoodShards(vec![shard(1)]), STORES),
        (MetaOp::MoveShard { shard: shard(1), from: None, to: NodeId(1) }, OWN_STORE),
        (MetaOp::ReportHashes { node: NodeId(1), hashes: Vec::new() }, OWN_STORE),
        (MetaOp::SetDraining { node: NodeId(1), is_draining: true }, ADMIN),
        (MetaOp::SetRebalancing(true), ADMIN),
        (MetaOp::RemoveNode(NodeId(1)), ADMIN),
        (MetaOp::Internal(InternalOp::CountStripes), ADMIN),
        (MetaOp::Security(SecurityOp::RevokeToken(TokenId(1))), ADMIN),
        (DeferredOp::CreateOrigin(OriginRecord::new("s3://bucket", "")).into(), ADMIN),
        (DeferredOp::ReserveInodes(DELEGATION).into(), WRITERS),
        (DeferredOp::RecallDelegation { delegation: DELEGATION, revokes: true }.into(), ADMIN),
    ]
}

/// Every query, with the roles that may send it.
fn queries() -> Vec<(MetaQuery, &'static [Role])> {
    let (ino, parent) = (InodeId(2), InodeId::ROOT);
    let label = crate::meta::XattrName::new("user.label").expect("a name");
    let owner = LockOwner { client: ClientId(1), number: 1 };
    let lock = FileLock { owner, pid: 1, mode: LockMode::Shared, start: 0, end: 1 };
    vec![
        (MetaQuery::Lookup { parent, name: name("a") }, READERS),
        (MetaQuery::Attr(ino), READERS),
        (MetaQuery::Open(ino), READERS),
        (MetaQuery::List { ino, after: None, limit: 1, extents: false }, READERS),
        (MetaQuery::Resolve { from: parent, path: b"a".to_vec(), follow: true }, READERS),
        (MetaQuery::Parent(ino), READERS),
        (MetaQuery::ReadLink(ino), READERS),
        (MetaQuery::Xattr { ino, name: label }, READERS),
        (MetaQuery::Xattrs(ino), READERS),
        (MetaQuery::Profile(ino), READERS),
        (MetaQuery::Versions { ino, name: None, after: None }, READERS),
        (MetaQuery::Retention(ino), READERS),
        (MetaQuery::Lock { ino, lock }, READERS),
        (MetaQuery::FsStat, ALL),
        (MetaQuery::Map, ALL),
        (MetaQuery::Status, ALL),
        (MetaQuery::Health, ALL),
        (MetaQuery::Repair, ALL),
        (MetaQuery::RetainedTotals, ALL),
        (MetaQuery::StripeRecords(vec![]), ALL),
        (MetaQuery::StripeUsage(vec![]), ALL),
        (MetaQuery::ShardMoves(NodeId(1)), OWN_STORE),
        (MetaQuery::Security, ALL),
        (MetaQuery::Abandoned(vec![StripeId(1)]), ALL),
        (MetaQuery::StripeConditions(vec![StripeId(1)]), ALL),
        (MetaQuery::NodeShards { node: NodeId(1), after: None }, OWN_STORE),
        // A node that does not exist has no shards.
        (MetaQuery::NodeShards { node: NodeId(9), after: None }, ALL),
    ]
}

fn meta_requests() -> Vec<(MetaRpcRequest, &'static [Role])> {
    let mut requests: Vec<_> =
        queries().into_iter().map(|(query, roles)| (MetaRpcRequest::Query { query }, roles)).collect();
    let beat = Heartbeat {
        node: NodeId(1),
        uuid: OWN,
        addr: "127.0.0.1:1".into(),
        load: NodeLoad::default(),
        deleted: Vec::new(),
        damaged: Vec::new(),
    };
    let allocate = Allocate { profile: Profile::DEFAULT, stripes: 1, shard_bytes: 1, avoid: Vec::new() };
    let watch = Watch { client: ClientId(1), seen: None, wish: LeaseRequest::Nothing };
    let report = OpenFilesReport { files: Vec::new(), oldest_uncommitted: None };
    let key = PendingKey::generate().expect("a key").public_key();
    let join = JoinRequest { role: Role::Admin, key, token: None };
    requests.extend([
        (MetaRpcRequest::QueryWithHashes { query: MetaQuery::Open(InodeId(2)) }, READERS),
        (MetaRpcRequest::FormatLevel {}, ALL),
        (MetaRpcRequest::SuspectStripes {}, ALL),
        (MetaRpcRequest::Allocate { request: allocate }, WRITERS),
        (MetaRpcRequest::Heartbeat { beat }, OWN_STORE),
        (MetaRpcRequest::Watch { watch }, READERS),
        (MetaRpcRequest::ReportOpenFiles { report }, READERS),
        (MetaRpcRequest::Join { request: join }, ALL),
        (MetaRpcRequest::ChangeMembers { request: MembersRequest::List }, ALL),
        (MetaRpcRequest::ChangeMembers { request: MembersRequest::Remove(MetaId(1)) }, ADMIN),
        (MetaRpcRequest::ChangeMembers { request: MembersRequest::Backup { transfer: 1, offset: 0 } }, ADMIN),
    ]);
    requests
}

/// Every command, and every query of the extended service.
fn extended_requests() -> Vec<(MetaMessage, &'static [Role])> {
    let request = RequestId { client: ClientId(1), sequence: 1 };
    let command = |op| MetaMessage::New(Command { request, answered_below: 1, op }.into());
    let mut requests: Vec<_> = operations().into_iter().map(|(op, roles)| (command(op.into()), roles)).collect();
    // A batch is permitted if all of it is.
    let ops = vec![MetaOp::ReportShards(vec![shard(1)]), MetaOp::SetProfile { ino: InodeId(2), profile: None }];
    requests.push((command(crate::meta::MetaRequest::Batch(ops)), WRITERS));
    let lookup = MetaQuery::Lookup { parent: InodeId::ROOT, name: name("a") };
    for query in [
        FeatureQuery::Origin(OriginId(1)),
        FeatureQuery::OriginObjects(Vec::new()),
        FeatureQuery::OriginTotals,
        FeatureQuery::WriteBack(InodeId::ROOT),
        FeatureQuery::Holders,
        FeatureQuery::IsDelegated(DELEGATION),
        FeatureQuery::Names { holder: ClientId(1), query: lookup },
        FeatureQuery::TreeTotals(Vec::new()),
        FeatureQuery::QuotaRoom(InodeId::ROOT),
        FeatureQuery::Quotas { after: None },
        FeatureQuery::Snapshots(SnapshotQuery::Totals),
    ] {
        requests.push((MetaMessage::New(ExtendedRpcRequest::Query(query)), READERS));
    }
    let (info, user) = (PeerInfo::new(PeerKind::Program("p".to_owned())), "ada".to_owned());
    let descriptions = ExtendedRpcRequest::Query(FeatureQuery::TokenDescriptions);
    for request in [ExtendedRpcRequest::Introduce { info, user }, ExtendedRpcRequest::Peers, descriptions] {
        requests.push((MetaMessage::New(request), ALL));
    }
    for (request, roles) in [
        (GroupsRequest::Poll(GroupPoll { name: "job".to_owned(), token: None, known: None, node: None }), READERS),
        (GroupsRequest::Leave { name: "job".to_owned(), id: CacheNodeId(1) }, READERS),
        (GroupsRequest::List, ALL),
    ] {
        requests.push((MetaMessage::New(ExtendedRpcRequest::Groups(request)), roles));
    }
    let join = join_secret(b'a').request(&[], Role::Admin, PendingKey::generate().expect("a key").public_key());
    requests.push((MetaMessage::New(ExtendedRpcRequest::Join(join)), ALL));
    let set_quota = FeatureOp::SetQuota { ino: InodeId(2), quota: Quota::default(), path: String::new() };
    let (token, _) = NewToken::generate(TokenGrant::Admin, DAY);
    for (op, roles) in [
        (set_quota, ADMIN),
        (FeatureOp::CountEntries(1), ADMIN),
        (FeatureOp::CreateToken(token, TokenDescription::default()), ADMIN),
        (FeatureOp::Snapshot(SnapshotOp::Remove { parent: InodeId::ROOT, name: name("a@1") }), WRITERS),
        (FeatureOp::Snapshot(SnapshotOp::Clean), ADMIN),
        (FeatureOp::Snapshot(SnapshotOp::SetProtection { root: InodeId(2), is_protected: true }), WRITERS),
        (FeatureOp::Snapshot(SnapshotOp::SetProtection { root: InodeId(2), is_protected: false }), ADMIN),
    ] {
        requests.push((command(MetaOp::from(op).into()), roles));
    }
    requests
}

fn store_requests() -> Vec<(StoreRpcRequest, &'static [Role])> {
    let data = content(10);
    let checksums = block_checksums(&data);
    vec![
        (StoreRpcRequest::Put { shard: shard(1), data: data.into(), checksums }, WRITERS),
        (StoreRpcRequest::Get { read: whole(1, 10) }, SHARD_READERS),
        (StoreRpcRequest::GetMany { reads: vec![whole(1, 10)] }, SHARD_READERS),
        (StoreRpcRequest::Stat { shard: shard(1) }, READERS),
        (StoreRpcRequest::List { after: None, limit: 1 }, READERS),
        (StoreRpcRequest::Scrub { request: ScrubRequest::Status }, ALL),
        (StoreRpcRequest::Scrub { request: ScrubRequest::Start }, ADMIN),
        // No role may delete shards that it has not written.
        (StoreRpcRequest::Delete { shards: vec![shard(9)] }, &[]),
    ]
}

#[tokio::test]
async fn each_role_sends_each_request() {
    let authority = authority();
    let metadata = serve(&authority, Role::Meta(MetaId(1))).await;
    let storage = serve(&authority, Role::Store(OWN)).await;
    for &role in ALL {
        let endpoint = Endpoint::of_cluster(CLUSTER).secured(tls(&authority, role));
        for (request, permitted) in meta_requests() {
            let shown = format!("{role}: {request:?}");
            let found =
                is_permitted::<_, MetaRpcResponse>(&metadata.addr, Service::Meta, endpoint.clone(), request).await;
            assert_eq!(found, permitted.contains(&role), "{shown}");
        }
        for (request, permitted) in extended_requests() {
            let shown = format!("{role}: {request:?}");
            let found = is_permitted::<_, MetaReply>(&metadata.addr, Service::Meta, endpoint.clone(), request).await;
            assert_eq!(found, permitted.contains(&role), "{shown}");
        }
        for (request, permitted) in store_requests() {
            let shown = format!("{role}: {request:?}");
            let found =
                is_permitted::<_, StoreRpcResponse>(&storage.addr, Service::Store, endpoint.clone(), request).await;
            assert_eq!(found, permitted.contains(&role), "{shown}");
        }
        let request = RaftRpcRequest::Exchange { request: vec![1].into() };
        let found = is_permitted::<_, RaftRpcResponse>(&metadata.addr, Service::Raft, endpoint, request).await;
        assert_eq!(found, META.contains(&role), "{role}: Raft");
    }
    metadata.stop().await;
    storage.stop().await;
}

/// The tests of whole clusters check what the service of a scope answers. They cannot choose the message.
#[tokio::test]
async fn no_message_of_a_scoped_client_passes_by_the_service_of_its_scope() {
    let (authority, role) = (authority(), Role::Client(ClientAccess::ReadWrite));
    let server = serve(&authority, META[0]).await;
    let connect = |tls: TlsConfig| {
        let endpoint = Endpoint::of_cluster(CLUSTER).secured(tls);
        Connection::<MetaMessage, MetaReply>::new(server.addr.clone(), Service::Meta, endpoint)
    };
    let (key, token) = (PendingKey::generate().expect("a key"), TokenId(6));
    let certificate = authority.issue_scoped(&Subject { cluster: CLUSTER, role, token }, &[], &key.public_key());
    let credentials = key.certified(certificate.expect("issued").to_vec(), authority.certificate()).expect("ours");
    let scoped = connect(TlsConfig::new(credentials, Encryption::Remote).expect("valid"));
    let (other, info) = (connect(tls(&authority, role)), PeerInfo::new(PeerKind::Program("other".to_owned())));
    let introduce = || MetaMessage::New(ExtendedRpcRequest::Introduce { info: info.clone(), user: "bo".to_owned() });
    other.call(introduce, SHARD_DEADLINE).await.expect("answers");

    let base = meta_requests().into_iter().map(|(request, roles)| (MetaMessage::Base(request), roles));
    for (mut message, permitted) in base.chain(extended_requests()) {
        if let MetaMessage::New(ExtendedRpcRequest::Groups(GroupsRequest::Poll(poll))) = &mut message {
            poll.token = Some(token);
        }
        let (shown, message) = (format!("{message:?}"), parking_lot::Mutex::new(Some(message)));
        let answer = scoped.call(|| message.lock().take().expect("sent once"), SHARD_DEADLINE).await;
        assert_eq!(answer.is_ok(), permitted.contains(&role), "{shown}: {answer:?}");
        match answer {
            Err(error) => assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{shown}"),
            Ok(MetaReply::Base(MetaRpcResponse::FormatLevel(level))) => assert_eq!(level, SCOPED_LEVEL),
            Ok(MetaReply::New(ExtendedRpcResponse::Introduce(listed))) => listed.expect("listed"),
            Ok(MetaReply::New(ExtendedRpcResponse::Peers(report))) => {
                assert_eq!(report.accounts, [ClientAccount { token: Some(token), user: Some("ada".to_owned()) }]);
            }
            Ok(reply) => assert!(format!("{reply:?}").contains(SCOPED_ANSWER), "{shown}: {reply:?}"),
        }
    }

    // A client without a scope sees the clients of all tokens.
    let answer = other.call(|| MetaMessage::New(ExtendedRpcRequest::Peers), SHARD_DEADLINE).await;
    let Ok(MetaReply::New(ExtendedRpcResponse::Peers(report))) = answer else { panic!("{answer:?}") };
    assert_eq!(report.accounts.len(), 2);
    assert!(
        report.accounts.contains(&ClientAccount { token: Some(TokenId(5)), user: Some("bo".to_owned()) }),
        "{report:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_machine_joins_only_a_node_that_proves_its_secret() {
    let server = serve(&authority(), META[0]).await;
    let addrs = [server.addr.clone()];
    let (credentials, _) = join_with_secret(&addrs, &join_secret(b'a'), Role::Admin).await.expect("joins");
    assert_eq!(credentials.subject().role, Role::Admin);
    let error = join_with_secret(&addrs, &join_secret(b'b'), Role::Admin).await.expect_err("the node has another");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    server.stop().await;
}

#[tokio::test]
async fn clients_without_tls_or_of_another_cluster_are_refused() {
    let authority = authority();
    let server = serve(&authority, Role::Store(OWN)).await;
    let plain = StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER));
    let error = plain.get(whole(1, 10)).await.expect_err("no certificate");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(error.to_string().contains("torchfs token create client"), "{error}");

    let stranger = CertificateAuthority::create(CLUSTER).expect("an authority");
    let role = Role::Client(ClientAccess::ReadWrite);
    let other = StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls(&stranger, role)));
    let error = other.get(whole(1, 10)).await.expect_err("another authority");
    assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");

    // A storage node is no metadata node, whatever it says.
    let raft = RaftClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls(&authority, META[0])));
    let error = raft.call(vec![1].into(), SHARD_DEADLINE).await.expect_err("another role");
    assert!(error.to_string().contains("is a storage node, a metadata node is needed"), "{error}");
    server.stop().await;
}

/// Otherwise a stranger at the address could make clients talk to it without TLS.
#[tokio::test]
async fn a_known_address_with_another_authority_gets_no_plain_connection() {
    let home = tempfile::tempdir().expect("a directory");
    let (keyring, server) = (Keyring::at(home.path().join("keys")), serve(&authority(), META[0]).await);
    let addrs = vec![server.addr.clone()];
    keyring.save(&KnownCluster::administered(&authority(), addrs.clone()).expect("credentials")).expect("saved");
    let error = Endpoint::of_client(&addrs, &keyring, Encryption::Remote).await.expect_err("a stranger");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(error.to_string().contains("keys"), "{error}");
    server.stop().await;
}

/// The metadata nodes learn a new authority one after the other.
#[tokio::test]
async fn credentials_are_found_although_one_node_lacks_their_authority() {
    let (home, own) = (tempfile::tempdir().expect("a directory"), authority());
    let servers = [serve(&authority(), META[0]).await, serve(&own, META[0]).await];
    let (keyring, mut addrs) = (Keyring::at(home.path().join("keys")), servers.each_ref().map(|it| it.addr.clone()));
    keyring.save(&KnownCluster::administered(&own, addrs.to_vec()).expect("credentials")).expect("saved");
    for _ in 0..4 {
        assert!(Endpoint::of_client(&addrs, &keyring, Encryption::Remote).await.expect("one has it").uses_tls());
        addrs.reverse();
    }
    for server in servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_client_deletes_only_what_it_has_just_written() {
    let authority = authority();
    let server = serve(&authority, Role::Store(OWN)).await;
    let role = Role::Client(ClientAccess::ReadWrite);
    // Both have the same token.
    let client = |_| StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls(&authority, role)));
    let (writer, other) = (client(1), client(2));
    let data = content(10);
    writer.put(shard(1), data.clone().into(), block_checksums(&data)).await.expect("stored");
    let error = other.delete(vec![shard(1)]).await.expect_err("not its own");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    writer.delete(vec![shard(1)]).await.expect("its own");
    assert_eq!(writer.stat(shard(1)).await.expect_err("deleted").kind(), ErrorKind::NotFound);
    server.stop().await;
}

#[tokio::test]
async fn a_revoked_certificate_ends_open_connections_too() {
    let authority = authority();
    let security = Security::from(tls(&authority, Role::Store(OWN)));
    let current = watch::Sender::new(Arc::new(security.clone()));
    let endpoint = Endpoint::of_cluster(CLUSTER).following_security(current.subscribe());
    let server = Running::start_with(endpoint, |server| server.store(Arc::new(MemoryStore::default()))).await;
    let role = Role::Client(ClientAccess::ReadWrite);
    let client = StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls(&authority, role)));
    let data = content(10);
    client.put(shard(1), data.clone().into(), block_checksums(&data)).await.expect("stored");
    current.send_replace(Arc::new(Security { revoked: [TokenId(5)].into(), ..security }));
    let error = client.get(whole(1, 10)).await.expect_err("revoked");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert!(error.to_string().contains("was revoked"), "{error}");
    server.stop().await;
}

#[tokio::test]
async fn open_connections_end_with_the_trust_in_an_authority() {
    let first = authority();
    let second = first.successor().expect("a new authority");
    let security = |authority: &CertificateAuthority| Arc::new(Security::from(tls(authority, Role::Store(OWN))));
    let current = watch::Sender::new(security(&first));
    let endpoint = Endpoint::of_cluster(CLUSTER).following_security(current.subscribe());
    let server = Running::start_with(endpoint, |server| server.store(Arc::new(MemoryStore::default()))).await;
    let client = StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls(&first, Role::Admin)));
    client.list(None, 1).await.expect("connects");
    current.send_replace(security(&second));
    client.list(None, 1).await.expect("both are trusted");
    current.send_replace(security(&second.without_previous()));
    let error = client.list(None, 1).await.expect_err("no longer trusted");
    assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");
    server.stop().await;
}

#[tokio::test]
async fn large_payloads_pass_in_both_modes() {
    let authority = authority();
    let server = serve(&authority, Role::Store(OWN)).await;
    for (stripe, encryption) in [(1, Encryption::Remote), (2, Encryption::Always)] {
        let tls = tls_for_token(&authority, Role::Admin, TokenId(5), encryption);
        let client = StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls));
        let data = content(4 << 20);
        client.put(shard(stripe), data.clone().into(), block_checksums(&data)).await.expect("stored");
        let reads = (0..8).map(|_| client.get(whole(stripe, data.len())));
        for read in futures::future::join_all(reads).await {
            assert!(read.expect("read").data[..] == data[..], "{encryption:?}");
        }
    }
    server.stop().await;
}

/// Clocks may be a day apart. Certificates outside their time are refused with the reason.
#[tokio::test]
async fn certificates_of_other_times_are_refused() {
    let authority = authority();
    let server = serve(&authority, Role::Store(OWN)).await;
    let at = |time: SystemTime| {
        let tls = TlsConfig::new(issued_at(&authority, time), Encryption::Remote).expect("valid");
        StoreClient::new(&server.addr, Endpoint::of_cluster(CLUSTER).secured(tls))
    };
    let now = SystemTime::now();
    for near in [now - DAY / 24, now + DAY / 24] {
        at(near).list(None, 1).await.expect("an hour does not matter");
    }
    let expired = at(now - DAY * 400).list(None, 1).await.expect_err("expired");
    assert_eq!(expired.kind(), ErrorKind::PermissionDenied, "{expired}");
    assert!(expired.to_string().contains("it has expired"), "{expired}");
    let future = at(now + DAY * 3).list(None, 1).await.expect_err("not yet valid");
    assert!(future.to_string().contains("clock"), "{future}");
    server.stop().await;
}

#[tokio::test]
async fn a_running_client_renews_its_certificate_after_a_third_of_its_lifetime() {
    let (home, authority) = (tempfile::tempdir().expect("a directory"), authority());
    let (keyring, server) = (Keyring::at(home.path()), serve(&authority, META[0]).await);
    let metadata_addrs = vec![server.addr.clone()];
    let save = |age| {
        let credentials = issued_at(&authority, SystemTime::now() - age);
        let known = KnownCluster { credentials, metadata_addrs: metadata_addrs.clone() };
        keyring.save(&known).expect("saved");
        known.credentials
    };
    let first = save(DAY * 121);
    let client = ClientCredentials::new(metadata_addrs.clone(), keyring.clone(), Encryption::Remote);
    let endpoint = client.endpoint().await.expect("has a certificate");
    let current = |security: &Security| security.tls.as_ref().and_then(|tls| tls.credentials().cloned());
    let _renewal = client.keep_current(Duration::from_millis(10)).await;
    assert_eq!(current(&endpoint.security().borrow()).as_ref(), Some(&first), "is not old yet");

    let old = save(DAY * 122);
    let mut security = endpoint.security().clone();
    let renewed = security.wait_for(|security| current(security).as_ref() != Some(&first)).await.expect("runs").clone();
    let renewed = current(&renewed).expect("a certificate");
    assert!(renewed != old && !renewed.needs_renewal());
    assert_eq!(keyring.clusters().expect("reads")[0].credentials, renewed, "other programs use it too");
    let client = Connection::<MetaRpcRequest, MetaRpcResponse>::new(server.addr.clone(), Service::Meta, endpoint);
    client.call(|| MetaRpcRequest::FormatLevel {}, SHARD_DEADLINE).await.expect("new connections work");
    server.stop().await;
}

/// Regression: a mount whose token was revoked did not use a new one before it was mounted again.
#[tokio::test]
#[ignore = "long tier"]
async fn a_running_client_replaces_a_revoked_certificate_by_a_new_one() {
    let (home, authority) = (tempfile::tempdir().expect("a directory"), authority());
    let security = Security { revoked: [TokenId(5)].into(), ..Security::from(tls(&authority, META[0])) };
    let endpoint = Endpoint::of_cluster(CLUSTER).secured(security);
    let copy = CertificateAuthority::from_pem(&authority.to_pem()).expect("parses");
    let server = Running::start_with(endpoint, |server| server.meta(Arc::new(DeafService(copy)))).await;
    let (keyring, metadata_addrs) = (Keyring::at(home.path()), vec![server.addr.clone()]);
    let save = |credentials| {
        keyring.save(&KnownCluster { credentials, metadata_addrs: metadata_addrs.clone() }).expect("saved");
    };
    save(issued_at(&authority, SystemTime::now()));
    let client = ClientCredentials::new(metadata_addrs.clone(), keyring.clone(), Encryption::Remote);
    let endpoint = client.endpoint().await.expect("has a certificate");
    let _renewal = client.keep_current(DAY).await;
    let mut security = endpoint.security().clone();
    let connection = Connection::<MetaRpcRequest, MetaRpcResponse>::new(server.addr.clone(), Service::Meta, endpoint);
    let call = || connection.call(|| MetaRpcRequest::FormatLevel {}, SHARD_DEADLINE);
    assert_eq!(call().await.expect_err("revoked").kind(), ErrorKind::PermissionDenied);
    let subject = Subject { cluster: CLUSTER, role: Role::Admin, token: TokenId(6) };
    save(TlsCredentials::issued_by(&authority, &subject).expect("credentials"));
    security.mark_unchanged();
    security.changed().await.expect("runs");
    call().await.expect("the open connection is replaced");
    server.stop().await;
}

/// Nodes and clients renew their certificates one after the other.
#[tokio::test]
async fn old_and_new_certificates_work_together_while_the_authority_is_replaced() {
    let first = authority();
    let second = first.successor().expect("a new authority");
    let copy = CertificateAuthority::from_pem(&second.to_pem()).expect("parses");
    let last = copy.without_previous();
    let cases = [
        (&first, &second, true),
        (&second, &first, true),
        (&second, &last, true),
        (&last, &second, true),
        (&first, &last, false),
        (&last, &first, false),
    ];
    for (of_server, of_client, is_accepted) in cases {
        let server = serve(of_server, Role::Store(OWN)).await;
        let endpoint = Endpoint::of_cluster(CLUSTER).secured(tls(of_client, Role::Admin));
        let listed = StoreClient::new(&server.addr, endpoint).list(None, 1).await;
        assert_eq!(
            listed.is_ok(),
            is_accepted,
            "{:?}, {:?}: {listed:?}",
            of_server.certificates(),
            of_client.certificates()
        );
        server.stop().await;
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn broken_handshakes_do_not_disturb_others() {
    let authority = authority();
    let server = serve(&authority, Role::Store(OWN)).await;
    let mut broken = Vec::new();
    for opening in [&[22u8][..], &[22, 3, 1, 0xff, 0xff, 1], &[22; 20_000], b"TORCHFS", b"GET / HTTP/1.1\r\n\r\n", &[]]
    {
        let mut stream = TcpStream::connect(&server.addr).await.expect("connects");
        stream.write_all(opening).await.expect("accepted");
        broken.push(stream);
    }
    let endpoint = Endpoint::of_cluster(CLUSTER).secured(tls(&authority, Role::Admin));
    StoreClient::new(&server.addr, endpoint).list(None, 1).await.expect("served");
    for mut stream in broken {
        let mut rest = Vec::new();
        // The server closes each connection after `SHARD_DEADLINE`, which can begin later than this wait.
        drop(tokio::time::timeout(6 * SHARD_DEADLINE, stream.read_to_end(&mut rest)).await.expect("closed"));
    }
    server.stop().await;
}

#[test]
fn a_plain_peer_loses_access_with_the_setting() {
    let (sender, security) = watch::channel(Arc::new(Security::default()));
    let authorizer = authorization::Authorizer::new(Peer::Plain, security);
    authorizer.require(Permission::ChangeFiles).expect("allowed");
    sender.send_replace(Arc::new(Security { allows_plain: false, ..Security::default() }));
    authorizer.require(Permission::ReadFiles).expect_err("no longer");
}
