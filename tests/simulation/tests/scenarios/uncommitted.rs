//! A client frees the stripes of its refused commits. What clients with a scope store and do not commit is limited, and is
//! freed without their help.

use crate::cluster::{TestCluster, content, directory, name, until};
use crate::seeded::{scenario, seed};
use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::admin::{TokenOptions, create_token_with, revoke_token};
use torchfs_core::client::bulk::{EntryCreation, NameOccupant, create_entries};
use torchfs_core::layout::{Extent, Profile, StripeShape};
use torchfs_core::{Client, ErrorKind, InodeId, NodeId, Result, StripeId, UploadOptions};
use torchfs_meta::MetaSettings;
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::ClusterId;
use torchfs_protocol::meta::{
    Allocate, Allocation, Command, ContentChange, FORMAT_LEVEL, Heartbeat, HeartbeatReply, IfExists, InternalOp,
    MetaOp, MetaQuery, MetaRequest, MetaResponse, MetaStore, NewInode, NewKind, QueryReply, Quota, Watch, WatchAnswer,
};
use torchfs_protocol::rpc::join;
use torchfs_protocol::security::{
    CertificateAuthority, ClientAccess, Keyring, KnownCluster, Role, TokenGrant, TokenId,
};
use torchfs_protocol::settings::BATCH_OPS_MAX;
use torchfs_protocol::shard::memory::{MemoryStore, MemoryStores};
use torchfs_transfer::{CompactOptions, Progress, TreeOptions, compact_tree, copy_tree, recode_tree};

const MIB: usize = 1 << 20;

/// A client counts as gone after this time without a report.
const EXPIRY: Duration = Duration::from_secs(20);

/// A directory with a quota of 5 MB, and its token.
struct Team {
    token: TokenId,
    keyring: Keyring,
}

impl Team {
    async fn new(cluster: &TestCluster, admin: &Client, directory: &str) -> Team {
        admin.mkdir(directory).await.expect("creates");
        let quota = Quota::new(Some(5_000_000), None);
        until("the quota is set", async || admin.set_quota(directory, quota).await.is_ok()).await;
        let (access, options) = (ClientAccess::ReadWrite, TokenOptions::default().write(directory));
        let token =
            create_token_with(admin, TokenGrant::Client(access), EXPIRY * 1000, &options).await.expect("creates");
        let (credentials, _) = join(&token, Role::Client(access)).await.expect("joins");
        let keyring = Keyring::at(cluster.directory.path().join(token.id.to_string()));
        keyring.save(&KnownCluster { credentials, metadata_addrs: cluster.addrs() }).expect("saves");
        Team { token: token.id, keyring }
    }

    async fn client(&self, cluster: &TestCluster) -> Client {
        let builder = cluster.client_builder().keyring(self.keyring.clone()).report_interval(EXPIRY / 10);
        builder.connect().await.expect("connects")
    }

    /// A client stores a stripe, and ends without a word.
    async fn write_and_die(&self, cluster: &TestCluster, bytes: usize) -> Result<()> {
        let shape = StripeShape::for_content(cluster.profile, bytes as u64);
        self.client(cluster).await.stripes().write(shape, content(1, bytes)).await.map(drop)
    }
}

fn shards(cluster: &TestCluster) -> u64 {
    cluster.stores.iter().map(|node| node.store().load().expect("measures").shards).sum()
}

#[test]
fn uncommitted_stripes_of_a_team_are_limited_and_freed() {
    scenario(async {
        let authority = Arc::new(CertificateAuthority::create(ClusterId(0xc1)).expect("creates"));
        let (settings, profile) =
            (MetaSettings { open_files_expiry: EXPIRY, ..MetaSettings::default() }, Profile::new(2, 1));
        let cluster = TestCluster { authority: Some(authority.clone()), ..TestCluster::new(1, settings) };
        let mut cluster = TestCluster { profile: profile.expect("is valid"), ..cluster }.started().await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        cluster
            .keyring()
            .save(&KnownCluster::administered(&authority, cluster.addrs()).expect("issues"))
            .expect("saves");
        cluster.add_stores(3).await;
        let admin = cluster.file_client().await;
        let (a, b) = (Team::new(&cluster, &admin, "/a").await, Team::new(&cluster, &admin, "/b").await);

        // A client that keeps running gives up what was refused or dropped, while another upload is open.
        let client = b.client(&cluster).await;
        let begin_upload = async |path| {
            let mut upload = client.upload(path, UploadOptions::default()).await.expect("begins");
            upload.write(content(2, 2 * MIB)).await.expect("writes");
            upload.flush().await.expect("stores");
            upload
        };
        let (dropped, slow) = (begin_upload("/b/dropped").await, begin_upload("/b/slow").await);
        assert!(client.write_file("/b/refused", content(3, 5 * MIB)).await.expect_err("is too large").is_over_quota());
        let began = Instant::now();
        drop(dropped);
        until("only the open upload has shards", async || shards(&cluster) == 3).await;
        assert!(began.elapsed() < EXPIRY / 4);

        // Killed clients: twice the quota and 32 MiB have room for five stripes. A new leader knows them.
        for _ in 0..5 {
            a.write_and_die(&cluster, 8 * MIB).await.expect("is within the limit");
        }
        let leader = cluster.leader().await;
        cluster.kill(leader);
        cluster.restart(leader).await;
        let refused = a.write_and_die(&cluster, 8 * MIB).await.expect_err("is beyond the limit");
        assert!(refused.is_over_quota() && refused.to_string().contains("uncommitted"), "{refused}");
        assert_eq!(shards(&cluster), 3 + 5 * 3);
        until("the stripes of killed clients expire", async || shards(&cluster) == 3).await;

        // A revocation does not wait for that, and leaves other tokens alone.
        a.write_and_die(&cluster, 2 * MIB).await.expect("has room again");
        let began = Instant::now();
        revoke_token(&admin, a.token).await.expect("revokes");
        until("the stripe of the revoked token is deleted", async || shards(&cluster) == 3).await;
        assert!(began.elapsed() < EXPIRY / 4);

        sleep(EXPIRY).await;
        slow.commit().await.expect("was retained");
        assert!(admin.read_file("/b/slow").await.expect("reads") == content(2, 2 * MIB));
    });
}

/// Metadata in which the target of each move lacks a shard, so that the state machine refuses the move.
#[derive(Debug)]
struct UnsafeMoves(StandaloneMetaStore);

#[async_trait]
impl MetaStore for UnsafeMoves {
    async fn apply(&self, mut command: Command) -> Result<MetaResponse> {
        let ops = match &mut command.op {
            MetaRequest::Single(op) => std::slice::from_mut(op),
            MetaRequest::Batch(ops) => ops,
        };
        for op in ops {
            let MetaOp::MoveExtents { change, .. } = op else { continue };
            for stripe in &mut change.stripes {
                stripe.nodes[0] = None;
                stripe.hashes.clear();
            }
        }
        // Other commits are sent meanwhile.
        sleep(Duration::from_millis(10)).await;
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

/// Regression: a `Conflict` did not count as a refusal, and the first one cancelled the other commits in flight.
#[test]
fn refused_moves_leave_no_stripe() {
    scenario(async {
        let mut random = StdRng::seed_from_u64(seed());
        for (files, is_recode) in [(8, false), (100, false), (2, true), (12, true)] {
            let nodes: Vec<Arc<MemoryStore>> = (0..6).map(|_| Arc::default()).collect();
            let stores = MemoryStores::default();
            for (number, node) in (1..).zip(&nodes) {
                stores.insert(NodeId(number), node.clone());
            }
            let meta = Arc::new(UnsafeMoves(StandaloneMetaStore::with_nodes(6)));
            let client = Client::builder().build_with(meta, Arc::new(stores)).await.expect("builds");
            client.mkdir("/data").await.expect("creates");
            for number in 0..files {
                let bytes = content(number, random.random_range(20_000..60_000));
                client.write_file(format!("/data/{number}"), bytes).await.expect("writes");
            }
            let stripes = || -> BTreeSet<StripeId> {
                nodes.iter().flat_map(|node| node.held()).map(|shard| shard.stripe).collect()
            };
            let before = stripes();

            let options = CompactOptions::default();
            let refusal = if is_recode {
                copy_tree(&client, "/data", "/clone", TreeOptions::default()).await.expect("copies");
                client.set_profile("/", Profile::new(3, 2).expect("a code")).await.expect("sets");
                recode_tree(&client, "/", options, &Progress::default()).await.expect_err("is refused")
            } else {
                compact_tree(&client, "/", options, &Progress::default()).await.expect("ends").failed.remove(0).1
            };
            assert_eq!(refusal.kind(), ErrorKind::Conflict, "{refusal}");
            sleep(Duration::from_secs(1)).await;
            assert_eq!(stripes(), before, "{files} files, recode: {is_recode}");
        }
    });
}

/// Stores a stripe, and returns the creation of a file with it.
async fn creation(client: &Client, file: &str) -> MetaOp {
    let shape = StripeShape::for_content(Profile::DEFAULT, 100);
    let stripe = client.stripes().write(shape, content(1, 100)).await.expect("writes");
    let extents = vec![Extent { offset: 0, len: 100, stripe: stripe.id, stripe_offset: 0 }];
    MetaOp::Create {
        parent: InodeId::ROOT,
        name: name(file),
        inode: NewInode { kind: NewKind::File, ..directory() },
        if_exists: IfExists::Fail,
        content: Some(ContentChange { extents, stripes: vec![stripe], ..ContentChange::nothing() }),
    }
}

/// The leader rejects a batch with this operation before it proposes it.
fn forbidden() -> MetaOp {
    MetaOp::Internal(InternalOp::ReserveStripes { count: 1 })
}

async fn cluster_with_stores(metas: u64) -> TestCluster {
    let mut cluster = TestCluster::start(metas, MetaSettings::default()).await;
    cluster.wait_for_format_level(FORMAT_LEVEL).await;
    cluster.add_stores(Profile::DEFAULT.shards()).await;
    cluster.wait_for_stores().await;
    cluster
}

/// Regression: the leader's rejection said nothing about the attempts at other nodes.
#[test]
fn a_commit_that_a_new_leader_rejects_leaves_no_stripe() {
    scenario(async {
        let mut cluster = cluster_with_stores(3).await;
        let client = cluster.file_client().await;
        let ops = vec![creation(&client, "file").await, forbidden()];
        let leader = cluster.leader().await;
        cluster.kill(leader);
        let rejection = client.meta().batch(ops).await.expect_err("is rejected");
        client.stripes().release_uncommitted(EXPIRY).await;
        assert_eq!(shards(&cluster), 0, "{rejection}");
    });
}

/// Regression: the first batch that failed cancelled the others, so their outcome was unknown.
#[test]
fn concurrent_batches_that_are_refused_leave_no_stripe() {
    scenario(async {
        let cluster = cluster_with_stores(1).await;
        let client = cluster.file_client().await;
        let mut entries = Vec::new();
        for batch in 0..6 {
            let op = creation(&client, &batch.to_string()).await;
            let ops = std::iter::once(op).chain(std::iter::repeat_n(forbidden(), BATCH_OPS_MAX - 1));
            entries.extend(ops.map(|op| EntryCreation { op, occupant: NameOccupant::Nothing }));
        }
        let rejection = create_entries(client.namespace(), &entries).await.expect_err("is rejected");
        client.stripes().release_uncommitted(EXPIRY).await;
        assert_eq!(shards(&cluster), 0, "{rejection}");
    });
}
