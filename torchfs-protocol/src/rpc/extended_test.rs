//! The extended service between clients and nodes of this release and of release 0.2, over real sockets.

use super::codec::{self, FrameHeader, HEADER_BYTES};
use super::connection::Connection;
use super::extended::{ExtendedFault, ExtendedRpcRequest, ExtendedRpcResponse, MetaMessage, MetaReply};
use super::store_test::Running;
use super::transport::WireRequest;
use super::*;
use crate::ids::{ClientId, InodeId, RequestId};
use crate::meta::{
    AddedOp, AddedQuery, DelegationId, ExtendedAnswer, ExtendedQuery, ExtendedResponse, FORMAT_LEVEL, MetaOp,
    MetaRequest, MetaStore, Name, OpReply, OriginObjectId,
};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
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
    async fn apply(&self, _: Command) -> Result<MetaResponse, MetaFault> {
        unused()
    }
    async fn apply_extended(&self, command: Command) -> Result<ExtendedResponse, MetaFault> {
        self.lead()?;
        if command == reserve() {
            return Ok(ExtendedResponse::ReservedInodes(RESERVED));
        }
        assert_eq!(command, batch());
        Ok(ExtendedResponse::Base(MetaResponse::Batch(vec![Err(Error::busy("later")), Ok(OpReply::Done)])))
    }
    async fn query(&self, query: MetaQuery) -> Result<QueryReply, MetaFault> {
        let Some(query) = ExtendedQuery::of_base(&query) else { return unused() };
        Ok(self.query_extended(query).await?.into_base()?)
    }
    async fn query_extended(&self, query: ExtendedQuery) -> Result<ExtendedAnswer, MetaFault> {
        self.lead()?;
        match query {
            ExtendedQuery::IsDelegated(id) => Ok(ExtendedAnswer::IsDelegated(id == DELEGATION)),
            query if query == lookup() => Ok(found()),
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
    command(MetaRequest::Single(AddedOp::ReserveInodes(DELEGATION).into()))
}

fn batch() -> Command {
    command(MetaRequest::Batch(vec![AddedOp::ReturnDelegation(DELEGATION).into(), MetaOp::SetRebalancing(true)]))
}

fn lookup() -> ExtendedQuery {
    let query = MetaQuery::Lookup { parent: InodeId::ROOT, name: Name::new("a").expect("a name") };
    ExtendedQuery::Names { holder: HOLDER, query }
}

fn found() -> ExtendedAnswer {
    ExtendedAnswer::Names(QueryReply::Bytes(b"found".to_vec()))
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

/// Returns an address at which a node looks like one of release 0.2. It accepts one connection, which it ends after a
/// request that this release cannot decode.
pub(super) async fn as_release_0_2(node: &Running) -> (String, AbortOnDropHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
    let addr = listener.local_addr().expect("bound").to_string();
    let mut server = TcpStream::connect(&node.addr).await.expect("connects");
    let relay = async move {
        let mut client = listener.accept().await?.0;
        drop(listener);
        let mut greeting = [0; 32];
        client.read_exact(&mut greeting).await?;
        server.write_all(&greeting).await?;
        server.read_exact(&mut greeting).await?;
        assert_eq!(greeting[10], 0b1101_0100, "services 2 and 4, and the bits for groups and peers");
        greeting[10] = 0b1000_0100;
        client.write_all(&greeting).await?;
        let ((mut requests, mut to_client), (mut replies, mut to_server)) = (client.into_split(), server.into_split());
        let mut answering = JoinSet::new();
        answering.spawn(async move { tokio::io::copy(&mut replies, &mut to_client).await });
        let mut header = [0; HEADER_BYTES];
        while requests.read_exact(&mut header).await.is_ok() {
            let mut message = vec![0; FrameHeader::parse(header)?.message_bytes];
            requests.read_exact(&mut message).await?;
            codec::decode::<WireRequest<MetaRpcRequest>>(&message, bytes::Bytes::new())?;
            to_server.write_all(&[&header[..], &message].concat()).await?;
        }
        std::io::Result::Ok(())
    };
    (addr, AbortOnDropHandle::new(tokio::spawn(async { relay.await.expect("the client speaks release 0.2") })))
}

/// Checks the answers that are the same in both encodings. Returns whether the error in a batch has kept its detail.
async fn keeps_details(store: &dyn MetaStore) -> bool {
    assert_eq!(store.apply_extended(reserve()).await, Ok(ExtendedResponse::ReservedInodes(RESERVED)));
    assert_eq!(store.query_extended(lookup()).await, Ok(found()));
    let is_delegated = store.query_extended(ExtendedQuery::IsDelegated(DELEGATION)).await;
    assert_eq!(is_delegated, Ok(ExtendedAnswer::IsDelegated(true)));
    let replies = store.apply(batch()).await.expect("applies").into_batch(2).expect("a batch");
    let [Err(error), Ok(OpReply::Done)] = &replies[..] else { panic!("{replies:?}") };
    assert_eq!((error.kind(), error.to_string().as_str()), (ErrorKind::Unavailable, "later"));
    error.is_busy()
}

#[tokio::test]
async fn a_client_follows_the_leader_between_releases() {
    let ((new, new_server), (old, old_server)) = (start_node().await, start_node().await);
    let client = connect(&new_server.addr).await;
    assert!(keeps_details(&client).await);
    let (old_addr, _relay) = as_release_0_2(&old_server).await;
    *new.leader.lock() = Some(old_addr);
    assert!(!keeps_details(&client).await);
    (*new.leader.lock(), *old.leader.lock()) = (None, Some(new_server.addr.clone()));
    assert!(keeps_details(&client).await);
}

#[tokio::test]
async fn a_query_that_release_0_2_cannot_take_fails_at_once() {
    let (_, server) = start_node().await;
    let (addr, _relay) = as_release_0_2(&server).await;
    let query = ExtendedQuery::OriginObjects(vec![OriginObjectId(u64::MAX); 13]);
    let error = connect(&addr).await.query_extended(query).await.expect_err("has no old encoding");
    assert_eq!(error.kind(), ErrorKind::NameTooLong);
}

#[tokio::test]
async fn users_are_named_only_to_nodes_that_can_decode_them() {
    let (_, server) = start_node().await;
    let introduced = async |addr: &str, program: &str| {
        let introduction = Introduction::new(PeerInfo::new(PeerKind::Program(program.to_owned())));
        let endpoint = Endpoint::default().introducing(introduction);
        let client = MetaClient::connect(vec![addr.to_owned()], endpoint).await.expect("connects");
        client.note_unfinished_writes(1).await;
        client
    };
    let (old_addr, _relay) = as_release_0_2(&server).await;
    let _clients = [introduced(&old_addr, "old").await, introduced(&server.addr, "new").await];
    let report_of = async |addr: &str| peer_report_of(addr, &Endpoint::default()).await.expect("answers");
    let both_listed = async {
        loop {
            match report_of(&server.addr).await {
                Some(report) if report.list.client_count == 2 => return report,
                _ => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    let report = tokio::time::timeout(Duration::from_secs(60), both_listed).await.expect("both are listed");
    for (client, account) in report.list.clients.iter().zip(&report.accounts) {
        assert_eq!(account.user.is_some(), client.info.kind == PeerKind::Program("new".to_owned()), "{report:?}");
    }
    let (old_addr, _relay) = as_release_0_2(&server).await;
    let report = report_of(&old_addr).await.expect("release 0.2 lists its peers");
    assert_eq!(report.accounts, vec![ClientAccount::default(); 2]);
}

#[tokio::test]
async fn a_client_of_release_0_2_gets_the_old_encodings() {
    let (_, server) = start_node().await;
    let client = Connection::<_, MetaRpcResponse>::new(server.addr.clone(), Service::Meta, Endpoint::default());
    let reserved = client.call(|| MetaRpcRequest::Apply { command: reserve() }, SHARD_DEADLINE).await;
    let Ok(MetaRpcResponse::Apply(Ok(reserved))) = reserved else { panic!("{reserved:?}") };
    assert_eq!(reserved, OpReply::Stripes(StripeId(RESERVED.0)).into());
    let query = || MetaRpcRequest::Query { query: AddedQuery::IsDelegated(DELEGATION).to_query().expect("fits") };
    let answer = client.call(query, SHARD_DEADLINE).await;
    let Ok(MetaRpcResponse::Query(Ok(answer))) = answer else { panic!("{answer:?}") };
    assert_eq!(answer, QueryReply::Bytes(vec![1]));
}

#[tokio::test]
async fn a_wrapper_with_the_methods_of_release_0_2_passes_everything_on() {
    #[derive(Debug)]
    struct OldWrapper(MetaClient);

    #[async_trait]
    impl MetaStore for OldWrapper {
        async fn apply(&self, command: Command) -> Result<MetaResponse> {
            self.0.apply(command).await
        }
        async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
            self.0.query(query).await
        }
        async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
            self.0.allocate(request).await
        }
        async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
            self.0.heartbeat(beat).await
        }
        async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
            self.0.watch(watch).await
        }
    }
    let (_, server) = start_node().await;
    assert!(keeps_details(&OldWrapper(connect(&server.addr).await)).await);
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
    let reserved = ExtendedRpcResponse::Apply(Ok(ExtendedResponse::ReservedInodes(RESERVED)));
    assert_eq!(encode(&MetaReply::New(reserved)), [64, 0, 0, 1, 0x80, 0x20]);
    let busy = ExtendedRpcResponse::Query(Err(MetaFault::Failed(Error::busy("x")).into()));
    assert_eq!(encode(&MetaReply::New(busy)), [64, 1, 1, 1, 19, 1, b'x', 1, 0]);
}

#[test]
fn the_detail_of_a_later_release_is_skipped() {
    let (fault, rest) = postcard::take_from_bytes::<ExtendedFault>(&[1, 16, 1, b'x', 2, 99, 7, 42]).expect("decodes");
    let MetaFault::Failed(error) = fault.into_fault() else { panic!("no error") };
    assert_eq!((error.kind(), error.detail(), rest), (ErrorKind::NoSpace, None, &[42][..]));
}

#[test]
fn no_bytes_of_the_extended_service_crash_a_process() {
    let objects = ExtendedQuery::OriginObjects(vec![OriginObjectId(7)]);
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
        ExtendedRpcResponse::Apply(Ok(ExtendedResponse::Base(outcomes))),
        ExtendedRpcResponse::Apply(Ok(ExtendedResponse::ReservedInodes(RESERVED))),
        ExtendedRpcResponse::Query(Ok(found())),
        ExtendedRpcResponse::Query(Err(MetaFault::Failed(Error::busy("later")).into())),
    ];
    Corpus::of("extended_response", replies.map(|reply| encode(&MetaReply::New(reply))))
        .fuzz(|bytes| drop(postcard::from_bytes::<MetaReply>(bytes)));
}
