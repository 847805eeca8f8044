//! A revoked client loses access to storage nodes, which hold the data. Metadata nodes have tests of their own.

use std::sync::Arc;
use std::time::Duration;
use torchfs_core::{Client, ErrorKind, NodeId, ShardId, StripeId};
use torchfs_local::LocalCluster;
use torchfs_protocol::rpc::{Endpoint, MetaClient, StorePool, authority_at, join};
use torchfs_protocol::security::{
    AuthorityFingerprint, ClientAccess, Encryption, JoinToken, NewToken, Role, SecurityOp, TlsConfig, TokenGrant,
};
use torchfs_protocol::shard::{ShardRead, ShardStores};
use torchfs_tests::wait_until_ok;

/// Reads a shard that does not exist from a storage node, and returns the kind of the error.
async fn read(stores: &StorePool) -> ErrorKind {
    let read = ShardRead { shard: ShardId { stripe: StripeId(1 << 40), index: 0 }, range: 0..1 };
    let read = async { stores.store(NodeId(1)).await?.get(read).await };
    read.await.expect_err("there is no such shard").kind()
}

async fn create_token(admin: &Client, addrs: Vec<String>) -> JoinToken {
    let (token, secret) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadOnly), Duration::from_secs(3600));
    let id = token.id;
    let create = async || admin.meta().change_security(SecurityOp::CreateToken(token.clone())).await;
    wait_until_ok("the new cluster can store tokens", create).await;
    let authorities = authority_at(&addrs[0]).await.expect("answers");
    let authority = AuthorityFingerprint::of(&authorities.trusted()[0]);
    JoinToken { id, secret, authority, metadata_addrs: addrs }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long tier"]
async fn a_revoked_client_cannot_read_from_storage_nodes() {
    let cluster = LocalCluster::builder().metas(1).start().await.expect("starts");
    let admin = cluster.client().await.expect("connects");
    let token = create_token(&admin, cluster.meta_addrs()).await;
    let (credentials, _) = join(&token, Role::Client(ClientAccess::ReadOnly)).await.expect("joins");
    let tls = TlsConfig::new(credentials, Encryption::default()).expect("credentials");
    let endpoint = Endpoint::default().secured(tls);
    let meta = MetaClient::connect(cluster.meta_addrs(), endpoint.clone()).await.expect("connects");
    let stores = StorePool::new(Arc::new(meta), endpoint);
    assert_eq!(read(&stores).await, ErrorKind::NotFound);
    admin.meta().change_security(SecurityOp::RevokeToken(token.id)).await.expect("revokes");
    wait_until_ok("the storage node refuses the client", async || match read(&stores).await {
        ErrorKind::NotFound => Err("it still answers"),
        _ => Ok(()),
    })
    .await;
    cluster.shutdown().await.expect("stops");
}
