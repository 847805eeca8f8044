//! What a client with a scope can do on a storage node, over TLS.

use super::connection::Connection;
use super::store_message::{ExtendedStoreRequest, StoreMessage};
use super::store_test::{Running, content, shard, whole};
use super::*;
use crate::checksum::block_checksums;
use crate::ids::{ClusterId, NodeUuid};
use crate::integrity::pages::PageDigests;
use crate::integrity::{ReadKey, ShardHash};
use crate::layout::Profile;
use crate::meta::memory::MemoryMeta;
use crate::security::{
    CertificateAuthority, ClientAccess, Encryption, PendingKey, Role, Subject, TlsConfig, TlsCredentials, TokenId,
};
use crate::settings::GET_MANY_MAX;
use crate::shard::memory::MemoryStore;
use crate::shard::{KeyedRead, ShardStore, ShardStores};
use std::sync::Arc;
use tokio::sync::watch;

const CLUSTER: ClusterId = ClusterId(7);
/// Length of the shards: several blocks.
const BYTES: usize = 200_000;

/// A storage node with the shards of stripes 1 and 2, which have equal bytes.
struct ScopeRig {
    authority: CertificateAuthority,
    store: Arc<MemoryStore>,
    node: Running,
}

fn subject(role: Role) -> Subject {
    Subject { cluster: CLUSTER, role, token: TokenId(5) }
}

fn unscoped(authority: &CertificateAuthority, role: Role) -> Security {
    let credentials = TlsCredentials::issued_by(authority, &subject(role)).expect("issued");
    TlsConfig::new(credentials, Encryption::Remote).expect("valid").into()
}

impl ScopeRig {
    async fn new() -> ScopeRig {
        let authority = CertificateAuthority::create(CLUSTER).expect("an authority");
        let store = Arc::new(MemoryStore::default());
        for stripe in [1, 2] {
            put(&*store, shard(stripe), content(BYTES)).await.expect("stored");
        }
        let endpoint = Endpoint::of_cluster(CLUSTER).secured(unscoped(&authority, Role::Store(NodeUuid(1))));
        let node = Running::start_with(endpoint, |server| server.store(store.clone())).await;
        ScopeRig { authority, store, node }
    }

    fn scoped(&self, access: ClientAccess) -> Security {
        let key = PendingKey::generate().expect("a key");
        let certificate = self.authority.issue_scoped(&subject(Role::Client(access)), &[], &key.public_key());
        let credentials = key.certified(certificate.expect("issued").to_vec(), self.authority.certificate());
        TlsConfig::new(credentials.expect("ours"), Encryption::Remote).expect("valid").into()
    }

    fn client(&self, security: Security) -> StoreClient {
        StoreClient::new(&self.node.addr, Endpoint::of_cluster(CLUSTER).secured(security))
    }
}

async fn put(store: &dyn ShardStore, shard: ShardId, data: Vec<u8>) -> Result<()> {
    let checksums = block_checksums(&data);
    store.put(shard, data.into(), checksums).await
}

fn key_of(stripe: u64) -> ReadKey {
    ReadKey::of(shard(stripe), &ShardHash::of(&content(BYTES)))
}

fn kind<T>(result: Result<T>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// One of each request. Add a new one here, and to [`permitted_to`].
fn requests() -> Vec<StoreMessage> {
    let data = content(10);
    let checksums = block_checksums(&data);
    vec![
        StoreRpcRequest::Put { shard: shard(3), data: data.into(), checksums }.into(),
        // The shard that it has just written.
        StoreRpcRequest::Delete { shards: vec![shard(3)] }.into(),
        StoreRpcRequest::Stat { shard: shard(3) }.into(),
        StoreRpcRequest::Get { read: whole(1, 10) }.into(),
        StoreRpcRequest::GetMany { reads: vec![whole(1, 10)] }.into(),
        StoreRpcRequest::List { after: None, limit: 1 }.into(),
        StoreRpcRequest::Scrub { request: ScrubRequest::Status }.into(),
        StoreRpcRequest::Scrub { request: ScrubRequest::Start }.into(),
        StoreMessage::New(ExtendedStoreRequest::GetWithKeys(vec![KeyedRead { read: whole(1, 10), key: key_of(1) }])),
        StoreMessage::New(ExtendedStoreRequest::GetFold { shard: shard(1), shard_bytes: BYTES as u32 }),
        StoreMessage::New(ExtendedStoreRequest::PutHashed {
            shard: shard(4),
            data: Vec::new().into(),
            pages: PageDigests::from_entries(Vec::new()),
        }),
    ]
}

/// The clients with a scope that may send a request.
fn permitted_to(message: &StoreMessage) -> &'static [ClientAccess] {
    const ALL: &[ClientAccess] = &[ClientAccess::ReadWrite, ClientAccess::ReadOnly];
    match message {
        StoreMessage::Base(StoreRpcRequest::Put { .. }) => &[ClientAccess::ReadWrite],
        StoreMessage::Base(StoreRpcRequest::Delete { .. }) => &[],
        StoreMessage::Base(StoreRpcRequest::Stat { .. }) => &[],
        StoreMessage::Base(StoreRpcRequest::Get { .. }) => &[],
        StoreMessage::Base(StoreRpcRequest::GetMany { .. }) => &[],
        StoreMessage::Base(StoreRpcRequest::List { .. }) => &[],
        StoreMessage::Base(StoreRpcRequest::Scrub { request: ScrubRequest::Status }) => ALL,
        StoreMessage::Base(StoreRpcRequest::Scrub { request: ScrubRequest::Start }) => &[],
        StoreMessage::New(ExtendedStoreRequest::GetWithKeys(_)) => ALL,
        StoreMessage::New(ExtendedStoreRequest::GetFold { .. }) => &[],
        StoreMessage::New(ExtendedStoreRequest::PutHashed { .. }) => &[ClientAccess::ReadWrite],
    }
}

#[tokio::test]
async fn each_request_is_permitted_or_refused_as_the_table_says() {
    let rig = ScopeRig::new().await;
    for access in [ClientAccess::ReadWrite, ClientAccess::ReadOnly] {
        let endpoint = Endpoint::of_cluster(CLUSTER).secured(rig.scoped(access));
        let connection = Connection::<_, StoreRpcResponse>::new(rig.node.addr.clone(), Service::Store, endpoint);
        for (number, message) in requests().iter().enumerate() {
            let answer = connection.call(|| requests().swap_remove(number), SHARD_DEADLINE).await;
            let expected = (!permitted_to(message).contains(&access)).then_some(ErrorKind::PermissionDenied);
            assert_eq!(kind(answer), expected, "{access:?}: {message:?}");
        }
    }
    assert_eq!(rig.store.held(), [shard(1), shard(2), shard(3)]);
}

#[tokio::test]
async fn each_kind_of_read_needs_the_key_of_its_own_shard() {
    let rig = ScopeRig::new().await;
    let client = rig.client(rig.scoped(ClientAccess::ReadOnly));
    let guessed = ReadKey::of(shard(1), &ShardHash::of(b"other bytes"));
    for id in [shard(1), shard(1).proven_chunks()] {
        let read = ShardRead { shard: id, range: 70_000..70_010 };
        let reads = [guessed, key_of(1), key_of(2)].map(|key| KeyedRead { read: read.clone(), key });
        let mut answers = client.get_with_keys(reads.to_vec()).await.expect("answered");
        assert!(answers.remove(1).expect("the key fits") == rig.store.get(read).await.expect("held"), "{id}");
        assert_eq!(answers.into_iter().map(kind).collect::<Vec<_>>(), [Some(ErrorKind::PermissionDenied); 2], "{id}");
    }
}

#[tokio::test]
async fn too_many_reads_with_keys_are_refused() {
    let rig = ScopeRig::new().await;
    let endpoint = Endpoint::of_cluster(CLUSTER).secured(rig.scoped(ClientAccess::ReadOnly));
    let connection = Connection::<_, StoreRpcResponse>::new(rig.node.addr.clone(), Service::Store, endpoint);
    let reads = vec![KeyedRead { read: whole(1, 1), key: key_of(1) }; GET_MANY_MAX + 1];
    let request = || StoreMessage::New(ExtendedStoreRequest::GetWithKeys(reads.clone()));
    let StoreRpcResponse::GetMany(answer) = connection.call(request, SHARD_DEADLINE).await.expect("answered") else {
        panic!("an answer of another type");
    };
    assert_eq!(kind(answer), Some(ErrorKind::InvalidInput));
}

#[tokio::test]
async fn a_put_neither_changes_a_shard_nor_takes_it_from_its_writer() {
    let rig = ScopeRig::new().await;
    let client = rig.client(rig.scoped(ClientAccess::ReadWrite));
    let writer = rig.client(unscoped(&rig.authority, Role::Client(ClientAccess::ReadWrite)));
    put(&writer, shard(3), content(10)).await.expect("stored");
    put(&client, shard(3), content(10)).await.expect("the same bytes");
    assert_eq!(kind(put(&client, shard(3), content(9)).await), Some(ErrorKind::Exists));
    for id in [ShardId { index: 128, ..shard(3) }, shard(3).proven_chunks()] {
        assert_eq!(kind(put(&client, id, content(9)).await), Some(ErrorKind::InvalidInput));
    }
    assert_eq!(kind(client.delete(vec![shard(3)]).await), Some(ErrorKind::PermissionDenied));
    assert_eq!(writer.get(whole(3, 10)).await.expect("held").data.0, content(10));
    writer.delete(vec![shard(3)]).await.expect("it has written the shard");

    assert!(rig.store.flip_byte(shard(1), 0));
    let error = put(&client, shard(1), content(9)).await.expect_err("is there");
    assert!(error.kind() == ErrorKind::Exists && error.to_string().contains("damaged"), "{error}");
}

#[tokio::test]
async fn a_running_client_follows_new_credentials() {
    let rig = ScopeRig::new().await;
    let (sender, security) = watch::channel(Arc::new(rig.scoped(ClientAccess::ReadOnly)));
    let endpoint = Endpoint::of_cluster(CLUSTER).following_security(security);
    let pool = StorePool::new(Arc::new(MemoryMeta::new(CLUSTER, Profile::DEFAULT)), endpoint.clone());
    let client = StoreClient::new(&rig.node.addr, endpoint);
    assert!(pool.is_scoped());
    assert_eq!(kind(client.get(whole(1, 10)).await), Some(ErrorKind::PermissionDenied));

    sender.send_replace(Arc::new(unscoped(&rig.authority, Role::Admin)));
    assert!(!pool.is_scoped());
    client.get(whole(1, 10)).await.expect("over a new connection");

    sender.send_replace(Arc::new(rig.scoped(ClientAccess::ReadOnly)));
    assert!(pool.is_scoped());
    let reads = vec![KeyedRead { read: whole(1, 10), key: key_of(1) }];
    client.get_with_keys(reads).await.expect("answered").remove(0).expect("over the same connection");
}

#[test]
fn requests_have_the_bytes_in_the_description_of_the_wire_format() {
    let id = ShardId { stripe: StripeId(9), index: 2 };
    let read = ShardRead { shard: id.proven_chunks(), range: 3..5 };
    let keyed = KeyedRead { read: read.clone(), key: ReadKey::of(id, &ShardHash::of(b"bytes")) };
    let message = StoreMessage::New(ExtendedStoreRequest::GetWithKeys(vec![keyed]));
    let key = blake3::keyed_hash(blake3::hash(b"bytes").as_bytes(), b"torchfs read key\x09\0\0\0\0\0\0\0\x02");
    let bytes = postcard::to_vec(&message).expect("encodes");
    assert_eq!(bytes, [&[64, 0, 1, 9, 194, 3, 5][..], &key.as_bytes()[..]].concat());
    assert!((0..bytes.len()).all(|len| postcard::from_bytes::<StoreMessage>(&bytes[..len]).is_err()));

    let plain = StoreRpcRequest::Get { read };
    let released = postcard::to_vec(&plain).expect("encodes");
    assert_eq!(postcard::to_vec(&StoreMessage::Base(plain)).expect("encodes"), released);
}
