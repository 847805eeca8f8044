//! The extended service over real sockets.

use super::connection::Connection;
use super::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::store_test::Running;
use super::*;
use crate::ids::{ClientId, InodeId, RequestId};
use crate::meta::maintenance::ChangeAuthor;
use crate::meta::{
    Command, DeferredOp, DelegationId, FORMAT_LEVEL, FeatureAnswer, FeatureQuery, MetaOp, MetaRequest, MetaResponse,
    MetaStore, Name, OpReply, OriginObjectId,
};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use torchfs_corpus::Corpus;

#[path = "released_bytes_test.rs"]
mod released_bytes_test;

const HOLDER: ClientId = ClientId(5);
const DELEGATION: DelegationId = DelegationId { notice: InodeId(1 << 62), number: 1 };
const RESERVED: InodeId = InodeId(4096);

/// A node that leads unless it names another. It reserves inodes, and fails each operation of a batch with a detail.
#[derive(Debug, Default)]
struct TypedNode {
    leader: Mutex<Option<String>>,
}

impl TypedNode {
    fn lead(&self) -> Result<(), MetaFault> {
        let hint = self.leader.lock().clone().map(|addr| LeaderHint { id: MetaId(1), addr });
        hint.map_or(Ok(()), |hint| Err(MetaFault::NotLeader(Some(hint))))
    }
}

fn unused<T>() -> Result<T, MetaFault> {
    Err(Error::new(ErrorKind::Unsupported, "not in this test").into())
}

#[async_trait]
impl MetaService for TypedNode {
    async fn apply(&self, _: ChangeAuthor, command: Command) -> Result<MetaResponse, MetaFault> {
        self.lead()?;
        if command == reserve() {
            return Ok(MetaResponse::Single(OpReply::ReservedInodes(RESERVED)));
        }
        assert_eq!(command, batch());
        Ok(MetaResponse::Batch(vec![Err(Error::busy("later")), Ok(OpReply::Done)]))
    }
    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        self.lead()?;
        match query.feature() {
            Some(FeatureQuery::IsDelegated(id)) => Ok(FeatureAnswer::IsDelegated(*id == DELEGATION).into()),
            Some(query) if *query == lookup() => Ok(found().into()),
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
    fn format_level(&self) -> u32 {
        FORMAT_LEVEL
    }
}

fn command(op: MetaRequest) -> Command {
    Command { request: RequestId { client: HOLDER, sequence: 2 }, answered_below: 1, op }
}

fn reserve() -> Command {
    command(MetaRequest::Single(DeferredOp::ReserveInodes(DELEGATION).into()))
}

fn batch() -> Command {
    command(MetaRequest::Batch(vec![DeferredOp::ReturnDelegation(DELEGATION).into(), MetaOp::SetRebalancing(true)]))
}

fn lookup() -> FeatureQuery {
    let query = MetaQuery::Lookup { parent: InodeId::ROOT, name: Name::new("a").expect("a name") };
    FeatureQuery::Names { holder: HOLDER, query }
}

fn found() -> FeatureAnswer {
    FeatureAnswer::Names(QueryReply::Bytes(b"found".to_vec()))
}

fn introduce() -> ExtendedRpcRequest {
    let (host, version, kind) = ("h".to_owned(), "v".to_owned(), PeerKind::Program("p".to_owned()));
    let info = PeerInfo { host, version, kind, age_seconds: 3, unfinished_writes: 4 };
    ExtendedRpcRequest::Introduce { info, user: "u".to_owned() }
}

async fn start_node() -> (Arc<TypedNode>, Running) {
    let node = Arc::new(TypedNode::default());
    (node.clone(), Running::start(|server| server.meta(node)).await)
}

async fn connect(addr: &str) -> MetaClient {
    MetaClient::connect(vec![addr.to_owned()], Endpoint::default()).await.expect("connects")
}

async fn assert_typed_answers(store: &dyn MetaStore) {
    assert_eq!(store.apply(reserve()).await, Ok(MetaResponse::Single(OpReply::ReservedInodes(RESERVED))));
    assert_eq!(store.query_feature(lookup()).await, Ok(found()));
    let is_delegated = store.query_feature(FeatureQuery::IsDelegated(DELEGATION)).await;
    assert_eq!(is_delegated, Ok(FeatureAnswer::IsDelegated(true)));
    let replies = store.apply(batch()).await.expect("applies").into_batch(2).expect("a batch");
    let [Err(error), Ok(OpReply::Done)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::Unavailable, "later"));
    assert!(error.is_busy(), "the error keeps its detail");
}

#[tokio::test]
async fn a_client_follows_the_leader() {
    let (first, first_server) = start_node().await;
    let (_, second_server) = start_node().await;
    let client = connect(&first_server.addr).await;
    assert_typed_answers(&client).await;
    *first.leader.lock() = Some(second_server.addr.clone());
    assert_typed_answers(&client).await;
}

#[tokio::test]
async fn a_client_is_listed_with_its_user() {
    let (_, server) = start_node().await;
    let introduction = Introduction::new(PeerInfo::new(PeerKind::Program("train".to_owned())));
    let endpoint = Endpoint::default().introducing(introduction.clone());
    let _client = MetaClient::connect(vec![server.addr.clone()], endpoint).await.expect("connects");
    let listed = async {
        loop {
            let report = peer_report_of(&server.addr, &Endpoint::default()).await.expect("answers");
            if report.list.client_count == 1 {
                return report;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let report = tokio::time::timeout(Duration::from_secs(60), listed).await.expect("is listed");
    assert_eq!(report.accounts[0].user.as_deref(), Some(introduction.user()));
}

#[tokio::test]
async fn a_client_of_an_unsupported_release_learns_why_it_is_refused() {
    let (_, server) = start_node().await;
    for (version, is_refused) in [("0.6.0", true), ("0.7.0", false)] {
        let info = PeerInfo { version: version.to_owned(), ..PeerInfo::new(PeerKind::Program("p".to_owned())) };
        let client = Connection::<_, MetaReply>::new(server.addr.clone(), Service::Meta, Endpoint::default());
        let introduce = || MetaMessage::New(ExtendedRpcRequest::Introduce { info: info.clone(), user: "u".to_owned() });
        assert_eq!(client.call(introduce, SHARD_DEADLINE).await.is_err(), is_refused);

        let refusal = client.call(|| MetaMessage::New(reserve().into()), SHARD_DEADLINE).await.err();
        assert_eq!(refusal.is_some(), is_refused, "{refusal:?}");
        assert!(refusal.is_none_or(|error| error.to_string().contains("0.6.0: this machine runs a release that")));
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_vec(value).expect("encodes")
}

#[test]
fn the_layout_is_fixed() {
    let id = [0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x40, 1];
    assert_eq!(encode(&MetaMessage::New(reserve().into())), [&[64, 0, 5, 2, 1, 0, 1, 0, 4], &id[..]].concat());
    assert_eq!(encode(&MetaMessage::New(ExtendedRpcRequest::Query(lookup()))), [64, 1, 6, 5, 0, 1, 1, b'a']);
    assert_eq!(encode(&MetaMessage::New(introduce())), [64, 2, 1, b'h', 1, b'v', 1, 1, b'p', 3, 4, 1, b'u']);
    assert_eq!(encode(&MetaMessage::New(ExtendedRpcRequest::Peers)), [64, 3]);
    let reserved = ExtendedRpcResponse::Apply(Ok(MetaResponse::Single(OpReply::ReservedInodes(RESERVED))));
    assert_eq!(encode(&MetaReply::New(reserved)), [64, 0, 0, 1, 0x80, 0x20]);
    let busy = ExtendedRpcResponse::Query(Err(MetaFault::Failed(Error::busy("x")).into()));
    assert_eq!(encode(&MetaReply::New(busy)), [64, 1, 1, 1, 19, 1, b'x', 1, 0]);
}

#[test]
fn queries_and_answers_cannot_nest() {
    let nested = FeatureQuery::Names { holder: HOLDER, query: lookup().into() };
    assert!(postcard::from_bytes::<FeatureQuery>(&encode(&nested)).is_err());
    assert!(postcard::from_bytes::<FeatureAnswer>(&encode(&FeatureAnswer::Names(found().into()))).is_err());
}

#[test]
fn the_detail_of_a_later_release_is_skipped() {
    let (fault, rest) = postcard::take_from_bytes::<ExtendedFault>(&[1, 16, 1, b'x', 2, 99, 7, 42]).expect("decodes");
    let MetaFault::Failed(error) = fault.into_fault() else { panic!("no error") };
    assert_eq!((error.kind(), error.detail(), rest), (ErrorKind::NoSpace, None, &[42][..]));
}

#[test]
fn no_bytes_of_the_extended_service_crash_a_process() {
    let objects = FeatureQuery::OriginObjects(vec![OriginObjectId(7)]);
    let commands = [reserve(), batch()].map(ExtendedRpcRequest::from);
    let requests = commands.into_iter().chain([lookup(), objects].map(ExtendedRpcRequest::Query));
    Corpus::of("extended_request", requests.map(|request| encode(&MetaMessage::New(request)))).fuzz(|bytes| {
        // Every node must be able to read what the leader writes into the log.
        if let Ok(MetaMessage::New(ExtendedRpcRequest::Apply { op, .. })) = postcard::from_bytes(bytes) {
            assert_eq!(postcard::from_bytes::<MetaRequest>(&encode(&op.0)), Ok(op.0));
        }
    });
    let outcomes = MetaResponse::Batch(vec![Err(Error::busy("later")), Ok(OpReply::Done)]);
    let replies = [
        ExtendedRpcResponse::Apply(Ok(outcomes)),
        ExtendedRpcResponse::Apply(Ok(MetaResponse::Single(OpReply::ReservedInodes(RESERVED)))),
        ExtendedRpcResponse::Query(Ok(found())),
        ExtendedRpcResponse::Query(Err(MetaFault::Failed(Error::busy("later")).into())),
    ];
    Corpus::of("extended_response", replies.map(|reply| encode(&MetaReply::New(reply))))
        .fuzz(|bytes| drop(postcard::from_bytes::<MetaReply>(bytes)));
}
