//! What a client that caches metadata asks before a file may get new readers. The clock is simulated.

use crate::client::{Client, UploadOptions};
use crate::error::Result;
use crate::ids::StripeId;
use async_trait::async_trait;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use torchfs_meta::state::StandaloneMetaStore;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::maintenance::MaintenanceQuery;
use torchfs_protocol::meta::{FeatureOp, FeatureQuery, MetaQuery, MetaStore, QueryReply};
use torchfs_protocol::security::{ClientAccess, NewToken, ScopeDirectory, TokenDescription, TokenGrant};
use torchfs_protocol::settings::LEASE;
use torchfs_protocol::shard::memory::MemoryStores;

/// Counts the queries about scopes.
#[derive(Debug)]
struct ScopeQueryCounter {
    inner: StandaloneMetaStore,
    count: AtomicUsize,
}

#[async_trait]
impl MetaHooks for ScopeQueryCounter {
    fn inner(&self) -> &dyn MetaStore {
        &self.inner
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        if let Some(FeatureQuery::ScopeDirectories | FeatureQuery::Maintenance(MaintenanceQuery::WidensAccess(_))) =
            query.feature()
        {
            self.count.fetch_add(1, Relaxed);
        }
        self.inner.query(query).await
    }
}

/// A cluster with write-back in `/wb`, a client that allows it, and another one.
async fn start(directories: &[&str]) -> (Arc<ScopeQueryCounter>, Client, Client) {
    let meta = Arc::new(ScopeQueryCounter { inner: StandaloneMetaStore::with_nodes(6), count: AtomicUsize::new(0) });
    meta.inner.set_time(SystemTime::now().into());
    let stores = Arc::new(MemoryStores::with_nodes(6));
    let job = Client::builder().build_with(HookedMeta::new(meta.clone()), stores.clone()).await.expect("builds");
    let other = Client::builder().build_with(HookedMeta::new(meta.clone()), stores).await.expect("builds");

    for directory in directories.iter().chain(&["/wb"]) {
        other.mkdir_all(directory).await.expect("creates");
    }
    other.set_write_back("/wb", Some(true)).await.expect("sets");
    job.allow_write_back().await;
    tokio::time::sleep(LEASE).await;
    (meta, job, other)
}

async fn create_scope(client: &Client, path: &str) {
    let scope = vec![ScopeDirectory::readable(client.stat(path).await.expect("is there").ino, path.to_owned())];
    let (token, _) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadOnly), Duration::ZERO);
    let create = FeatureOp::CreateToken(token, TokenDescription::new(None, scope));
    client.meta().apply_for_done(create.into()).await.expect("creates");
}

async fn write_and_move(client: &Client, from: &str, to: &str, number: usize) {
    client.write_file(format!("{from}/new"), "content").await.expect("writes");
    client.rename(format!("{from}/new"), format!("{to}/{number}")).await.expect("renames");
}

/// Stores two files in one stripe.
async fn write_pair(client: &Client, directory: &str) {
    let files = ["moved", "secret"].map(|name| (format!("{directory}/{name}").into_bytes(), name.into()));
    assert!(client.write_files(files.to_vec(), UploadOptions::default()).await.iter().all(Result::is_ok));
    client.sync().await.expect("commits");
}

/// Moves one file of a pair, and returns whether it has left their stripe.
async fn move_separates(client: &Client, from: &str, to: &str) -> bool {
    let shared = stripe_of(client, format!("{from}/secret")).await;
    assert_eq!(stripe_of(client, format!("{from}/moved")).await, shared);
    client.rename(format!("{from}/moved"), format!("{to}/moved")).await.expect("renames");
    client.sync().await.expect("commits");
    stripe_of(client, format!("{to}/moved")).await != shared
}

async fn stripe_of(client: &Client, path: String) -> StripeId {
    let ino = client.stat(path).await.expect("is there").ino;
    client.meta().open(ino).await.expect("opens").1.extents[0].stripe
}

#[tokio::test(start_paused = true)]
async fn without_scopes_a_client_asks_once_for_all_renames_links_and_copies() {
    let (meta, job, _) = start(&["/a", "/b", "/wb/a", "/wb/b"]).await;
    for number in 0..10 {
        write_and_move(&job, "/wb/a", "/wb/b", number).await;
    }
    assert_eq!(job.write_back_stats().expect("is allowed").commits, 0);

    for number in 0..10 {
        write_and_move(&job, "/a", "/b", number).await;
        job.link(format!("/b/{number}"), format!("/a/link{number}")).await.expect("links");
        job.copy_file(format!("/b/{number}"), format!("/a/copy{number}")).await.expect("copies");
    }
    assert_eq!(meta.count.load(Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn renames_within_a_scope_stay_in_the_queue() {
    let (meta, job, other) = start(&["/wb/a", "/wb/b"]).await;
    create_scope(&other, "/wb").await;
    for number in 0..10 {
        write_and_move(&job, "/wb/a", "/wb/b", number).await;
    }
    assert_eq!(job.write_back_stats().expect("is allowed").commits, 0);
    assert!(meta.count.load(Relaxed) < 10);
}

#[tokio::test(start_paused = true)]
async fn the_first_rename_after_a_new_scope_is_separated() {
    for (from, to) in [("/a", "/b"), ("/wb/a", "/wb/b")] {
        for creator in 0..2 {
            let (_, job, other) = start(&[from, to]).await;
            for number in 0..2 {
                write_and_move(&job, from, to, number).await;
            }
            write_pair(&job, from).await;
            create_scope([&job, &other][creator], to).await;
            assert!(move_separates(&job, from, to).await, "{to}, with the token of client {creator}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rename_out_of_a_delegated_directory_that_has_left_the_scope_is_separated() {
    let (_, job, other) = start(&["/wb/team/job/tmp", "/wb/team/out"]).await;
    create_scope(&other, "/wb/team").await;
    for number in 0..3 {
        write_and_move(&job, "/wb/team/job/tmp", "/wb/team/out", number).await;
    }
    other.rename("/wb/team/job", "/wb/job").await.expect("renames");
    write_pair(&job, "/wb/job/tmp").await;
    assert!(move_separates(&job, "/wb/job/tmp", "/wb/team/out").await);
}
