//! Tokens with a name and a scope, on clusters with TLS: every request of metadata, scenarios, and commands.

mod commands;
mod requests;
mod scenarios;
mod snapshots;
mod stripes;

use std::sync::Arc;
use std::time::{Duration, SystemTime};
use torchfs_core::admin::{self, TokenOptions};
use torchfs_core::{Client, ClientId, InodeId, Result};
use torchfs_protocol::meta::{
    ContentChange, DeferredOp, DelegationId, FileLock, IfExists, LockMode, LockOwner, MetaOp, MetaSession, Name,
    NewInode, NewKind, Quota, SnapshotQuery, SnapshotState,
};
use torchfs_protocol::rpc::{Endpoint, MetaClient, PeerKind, join};
use torchfs_protocol::security::{
    ClientAccess, Encryption, Keyring, KnownCluster, Role, TlsConfig, TlsCredentials, TokenGrant, TokenId,
};
use torchfs_tests::{Cluster, wait_until_ok};

/// Everything that a client with a scope must not learn has this text in it.
const SECRET: &str = "secret";

const CLIENT: Role = Role::Client(ClientAccess::ReadWrite);
const DELEGATION: DelegationId = DelegationId { notice: InodeId(1 << 62), number: 1 };
const LIFETIME: Duration = Duration::from_secs(3600);

/// Starts a cluster that can store scopes, and connects an administrator.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start_small();
    let admin = administrator(&cluster).await;
    (cluster, admin)
}

async fn administrator(cluster: &Cluster) -> Client {
    let first = cluster.client_builder().unlisted().connect().await.expect("connects");
    wait_until_ok("the entries are counted", async || first.set_quota("/", Quota::default()).await).await;
    // A client that connects from now on stores hashes with its first file.
    let admin = cluster.client_builder().listed_as(PeerKind::Program(format!("{SECRET} program")));
    admin.connect().await.expect("connects")
}

/// A machine that has joined with a token.
struct TokenHolder {
    token: TokenId,
    client: Client,
    endpoint: Endpoint,
    /// Sends requests as they are: it has no cache, and checks nothing itself.
    session: MetaSession,
}

impl TokenHolder {
    async fn join(cluster: &Cluster, admin: &Client, options: TokenOptions) -> Self {
        let grant = TokenGrant::Client(ClientAccess::ReadWrite);
        let token = admin::create_token_with(admin, grant, LIFETIME, &options).await.expect("creates the token");
        let (credentials, _) = join(&token, CLIENT).await.expect("joins");
        Box::pin(TokenHolder::with_credentials(cluster, credentials)).await
    }

    async fn with_credentials(cluster: &Cluster, credentials: TlsCredentials) -> Self {
        let (token, addrs) = (credentials.subject().token, vec![cluster.meta_addr(0)]);
        let keyring = Keyring::at(cluster.dir().join(format!("credentials-{token}")));
        let tls = TlsConfig::new(credentials.clone(), Encryption::default()).expect("valid");
        keyring.save(&KnownCluster { credentials, metadata_addrs: addrs.clone() }).expect("saves");
        let client = cluster.client_builder().keyring(keyring).connect().await.expect("connects");
        let endpoint = Endpoint::default().secured(tls);
        let store = MetaClient::connect(addrs, endpoint.clone()).await.expect("connects");
        TokenHolder { token, client, endpoint, session: MetaSession::new(Arc::new(store)) }
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

async fn ino(client: &Client, path: &str) -> InodeId {
    client.lstat(path).await.expect(path).ino
}

fn new_inode(kind: NewKind) -> NewInode {
    NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None }
}

fn create_file(parent: InodeId, text: &str, content: Option<ContentChange>) -> MetaOp {
    MetaOp::Create { parent, name: name(text), inode: new_inode(NewKind::File), if_exists: IfExists::Fail, content }
}

fn delegate(directory: InodeId) -> DeferredOp {
    DeferredOp::Delegate { delegation: DELEGATION, is_new: true, directory, time: SystemTime::now().into() }
}

fn exclusive_lock(client: ClientId) -> FileLock {
    FileLock { owner: LockOwner { client, number: 1 }, pid: 1, mode: LockMode::Exclusive, start: 0, end: 1 }
}

/// Makes the snapshot `{source}@v1` in a directory, and returns its number.
async fn snapshot(client: &Client, parent: &str, source: &str) -> Result<u64> {
    let parent = (ino(client, parent).await, parent.to_owned());
    let number = client.meta().begin_snapshot(parent, Some(name(source)), "v1".to_owned()).await?;
    let is_ready = async || match client.meta().find_snapshots(SnapshotQuery::Progress(number)).await {
        Ok(found) if found.iter().any(|info| info.state == SnapshotState::Ready) => Ok(()),
        other => Err(other),
    };
    wait_until_ok("the snapshot is ready", is_ready).await;
    Ok(number)
}
