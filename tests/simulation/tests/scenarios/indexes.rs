//! Readers of a snapshot with an index leave the metadata leader alone, and get the samples of its listing.

use crate::cluster::{TestCluster, content, keep_no_versions, until};
use crate::network::{handled_messages, new_addr, sent_bytes};
use crate::seeded::{scenario, scenario_with_real_files};
use bytes::Bytes;
use futures::future::join_all;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::cache::Cache;
use torchfs_core::client::bulk::{ContentPart, write_part};
use torchfs_core::client::{DatasetView, IndexOrder};
use torchfs_core::layout::Profile;
use torchfs_core::policy::OrderName;
use torchfs_core::snapshot_index::{Selection, SelectionKind};
use torchfs_core::{
    CacheGroupOptions, Client, EpochOrder, ErrorKind, InodeId, MetaId, RemotePath, Result, UploadOptions,
    UserCredentials,
};
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::meta::{AttrChange, FeatureOp, SnapshotOp};
use torchfs_transfer::{CompactOptions, Progress, compact_tree, index_snapshot, remove_snapshot_index};

const PROFILE: Profile = Profile { data: 2, parity: 1, ..Profile::DEFAULT };

const FILES: u32 = 600;

const ROOT: &[u8] = b"/data@v1";

/// The first file has two extents, and the second no bytes.
fn sample(number: u32) -> Bytes {
    Bytes::from(format!("sample {number} ").repeat(if number == 1 { 0 } else { 20 }))
}

fn path_of(number: u32) -> String {
    format!("/data/{}/{number:03}.bin", number / 100)
}

async fn start(metas: u64, settings: MetaSettings) -> (TestCluster, Client) {
    let cluster = TestCluster::with_storage(metas, PROFILE, settings).await;
    let (client, mut options) = (cluster.file_client().await, UploadOptions::default());
    options.makes_parents = true;
    let files = (0..FILES).map(|number| (path_of(number).into_bytes(), sample(number))).collect();
    assert!(client.write_files(files, options).await.iter().all(Result::is_ok));
    let file = torchfs_core::OpenOptions::new().write(true).open(&client, path_of(0)).await.expect("opens");
    file.write_at(7, sample(0).slice(7..20)).await.expect("writes");
    file.close().await.expect("closes");
    client.create_snapshot("/data", "v1").await.expect("snapshots");
    (cluster, client)
}

/// What a rank does through its agent.
struct BoundReader {
    client: Client,
    ino: InodeId,
}

impl BoundReader {
    async fn open(client: Client) -> BoundReader {
        let ino = client.open_frozen(ROOT, None).await.expect("opens").expect("is frozen").ino();
        BoundReader { client, ino }
    }

    async fn view(&self) -> Result<Arc<DatasetView>> {
        let directory = self.client.open_frozen(ROOT, Some(self.ino)).await?.expect("is frozen");
        Ok(directory.view(Selection { of: SelectionKind::Files, suffixes: None }).await?.expect("has an index"))
    }

    async fn announce(&self, epoch: u64, order: &[u32]) {
        let (listing, indices) =
            self.view().await.expect("opens").part(&self.client, order.to_vec()).await.expect("resolves");
        let name = OrderName::new("train").expect("a name");
        let order = IndexOrder { name, epoch, listing, indices, workers: 1, batch_size: 8, continues: false };
        self.client.announce_indices(order).await.expect("announces");
    }

    async fn read(&self, positions: &[u32]) -> Result<()> {
        let read = self.view().await?.open_batch(&self.client, positions).await?.read_to_end().await;
        for (read, position) in read.into_iter().zip(positions) {
            assert_eq!(read?, sample(position % FILES));
        }
        Ok(())
    }

    /// Reads by paths in the whole listing.
    async fn read_listed(&self) -> Result<()> {
        let directory = self.client.open_frozen(ROOT, Some(self.ino)).await?.expect("is frozen");
        let paths: Vec<String> = (0..FILES).map(|number| path_of(number)["/data/".len()..].to_owned()).collect();
        let batch = directory.open_batch(&self.client, paths.iter().map(String::as_bytes).collect()).await?;
        for (number, read) in (0..).zip(batch.read_to_end().await) {
            assert_eq!(read?, sample(number));
        }
        Ok(())
    }
}

fn queries(client: &Client) -> u64 {
    client.request_stats().metadata_reads.requests
}

/// Gives the snapshot an index that names its files again and again. Returns its size.
async fn generate_index(client: &Client, rows: u32) -> u64 {
    let mut files = Vec::new();
    for number in 0..FILES {
        let ino = client.stat(path_of(number.max(1))).await.expect("exists").ino;
        files.push(client.content().open(ino).await.expect("opens"));
    }
    let mut index = client.begin_index(&RemotePath::new(ROOT)).await.expect("begins").expect("has none");
    for row in 0..rows {
        let (path, ino) = (format!("{row:09}.bin"), InodeId((1 << 50) + u64::from(row)));
        index.add_unlisted(path.as_bytes(), ino, &files[(row % FILES) as usize]).await.expect("adds");
    }
    index.commit().await.expect("commits").expect("is the first")
}

#[test]
fn a_machine_starts_with_few_requests_at_any_size_and_then_sends_none_for_samples() {
    scenario(async {
        let (cluster, admin) = start(1, MetaSettings::default()).await;
        let leader: SocketAddr = cluster.addrs()[0].parse().expect("an address");
        let work = || (handled_messages(leader), sent_bytes(leader));
        let mut starts = Vec::new();
        for rows in [FILES, 100 * FILES] {
            remove_snapshot_index(&admin, ROOT).await.expect("removes");
            generate_index(&admin, rows).await;
            let before = work();
            let reader = BoundReader::open(cluster.file_client().await).await;
            let order: Vec<u32> = (0..rows).step_by(rows as usize / 100 + 1).filter(|row| row % FILES != 0).collect();
            reader.announce(0, &order).await;
            reader.read(&order[..8]).await.expect("reads");
            starts.push(queries(&reader.client));
            assert!(
                starts[0] <= 10 && work().1 - before.1 <= 100_000,
                "{starts:?} queries, {} bytes",
                work().1 - before.1
            );

            let train = async |has_reader| {
                let (before, began) = (work().0, Instant::now());
                for epoch in 1..=12 {
                    if has_reader {
                        reader.announce(epoch, &order).await;
                        assert!(
                            join_all(order.chunks(8).map(|batch| reader.read(batch))).await.iter().all(Result::is_ok)
                        );
                    }
                    admin.mkdir(format!("/other-{rows}-{has_reader}-{epoch}")).await.expect("creates");
                    tokio::time::sleep_until(began + Duration::from_secs(5 * epoch)).await;
                }
                work().0 - before
            };
            let (beside, queried) = (train(true).await, queries(&reader.client) - starts[starts.len() - 1]);
            assert!(queried <= 12 && !reader.client.namespace().has_lease(), "{queried} queries in a minute");
            // A request and its answer are two messages. Those of storage nodes vary a little.
            assert!(beside <= train(false).await + 2 * 12 + 16, "{beside} messages in a minute");
        }
        assert_eq!(starts[0], starts[1]);
    });
}

#[test]
fn an_order_of_paths_and_its_opens_use_the_index_for_a_user_who_may_read_all() {
    scenario_with_real_files(async {
        let (cluster, admin) = start(1, MetaSettings::default()).await;
        let leader: SocketAddr = cluster.addrs()[0].parse().expect("an address");
        let (private, change) =
            (admin.stat(path_of(7)).await.expect("exists"), AttrChange { mode: Some(0o600), ..AttrChange::default() });
        admin.meta().set_attr(private.ino, change).await.expect("changes");
        admin.create_snapshot("/data", "v2").await.expect("snapshots");
        admin.symlink("data@v1", "/current").await.expect("links");
        for root in [ROOT, b"/data@v2"] {
            index_snapshot(&admin, root, Arc::default()).await.expect("indexes");
        }
        let user = UserCredentials { uid: 4711, gid: 4711, groups: Vec::new() };
        for (root, is_open) in [("/data@v2", false), ("/current", true)] {
            let cache = Cache::builder(cluster.directory.path().join(&root[1..]));
            let client = cluster.client_builder().cache(cache).connect().await.expect("connects");
            let paths: Vec<String> = (0..FILES).map(|number| path_of(number).replace("/data", root)).collect();
            let (before, mut attrs) = (sent_bytes(leader), Vec::new());
            let order = EpochOrder::paths(0, paths.clone()).readable_by(user.clone());
            assert_eq!(client.announce(order).await.expect("announces").not_files, u64::from(!is_open));
            for (number, path) in (0..).zip(&paths) {
                assert_eq!(client.read_file(path).await.expect("reads"), sample(number));
                attrs.push(client.stat(path).await.expect("exists"));
            }
            let sent = sent_bytes(leader) - before;
            assert_eq!(sent < 10_000, is_open, "{sent} bytes in {} queries", queries(&client));
            for (path, attr) in paths.iter().zip(attrs) {
                assert_eq!(admin.stat(path).await.expect("exists"), attr);
            }
            admin.remove_snapshot(if is_open { ROOT } else { root.as_bytes() }).await.expect("removes");
            assert_eq!(client.read_file(&paths[5]).await.expect_err("is gone").kind(), ErrorKind::NotFound);
        }
    });
}

#[test]
fn a_reader_continues_without_a_leader_and_learns_of_a_replacement_within_ten_seconds() {
    scenario(async {
        let (mut cluster, admin) = start(3, MetaSettings::default()).await;
        index_snapshot(&admin, ROOT, Arc::default()).await.expect("indexes");
        let reader = BoundReader::open(cluster.file_client().await).await;
        let all: Vec<u32> = (0..FILES).rev().collect();
        let killed = cluster.leader().await;
        cluster.stop_all().await;
        for _ in 0..3 {
            reader.read(&all).await.expect("reads, also the file with two extents");
            reader.read_listed().await.expect("reads");
            sleep(Duration::from_secs(7)).await;
        }
        for id in (1..=3).map(MetaId).filter(|id| *id != killed) {
            cluster.restart(id).await;
        }
        admin.write_file(path_of(2), "changed").await.expect("writes");
        admin.remove_snapshot(ROOT).await.expect("removes");
        admin.create_snapshot("/data", "v1").await.expect("snapshots");
        let replaced = Instant::now();
        while reader.read(&all[FILES as usize - 4..]).await.is_ok() {
            assert!(replaced.elapsed() <= Duration::from_secs(10));
            sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(reader.read_listed().await.expect_err("is replaced").kind(), ErrorKind::Stale);
        assert_eq!(reader.client.read_file("/data@v1/0/002.bin").await.expect("reads"), "changed");
    });
}

#[test]
fn an_index_gives_the_samples_of_the_listing_after_compaction_repair_and_a_restore() {
    scenario(async {
        let (grace, collect_interval) = (Duration::from_secs(1), Duration::from_millis(200));
        let settings = MetaSettings {
            garbage_grace: grace,
            collect_interval,
            repair_after: Duration::from_secs(5),
            ..MetaSettings::default()
        };
        let (mut cluster, admin) = start(1, settings).await;
        keep_no_versions(admin.meta()).await;
        let listed = admin.list_files(ROOT).await.expect("lists");
        // These have no index, and no later snapshot has their files.
        admin.mkdir("/loose").await.expect("creates");
        for number in 0..20 {
            admin.write_file(format!("/loose/{number:02}"), content(number, 50_000)).await.expect("writes");
        }
        for label in ["plain", "indexed"] {
            admin.create_snapshot("/loose", label).await.expect("snapshots");
        }
        for path in [ROOT, b"/loose@indexed"] {
            assert!(index_snapshot(&admin, path, Arc::default()).await.expect("indexes").index_bytes.is_some());
            assert!(index_snapshot(&admin, path, Arc::default()).await.expect("has one").index_bytes.is_none());
        }
        admin.purge("/loose").await.expect("removes");
        let compact = async |path| {
            sleep(10 * grace).await;
            let report =
                compact_tree(&admin, path, CompactOptions::default(), &Progress::default()).await.expect("compacts");
            assert!(report.failed.is_empty());
            report.moved
        };
        assert_eq!((compact("/").await, compact("/loose@indexed").await), (0, 0), "the index names their places");
        assert_eq!(compact("/loose@plain").await, 20, "this does not meet the other snapshot");

        cluster.add_stores(1).await;
        drop(cluster.stores.remove(0));
        sleep(Duration::from_secs(60)).await;
        for store in &cluster.stores {
            store.collect_garbage().await.expect("collects");
        }
        let file = cluster.directory.path().join("backup");
        backup::save(&**admin.meta().store(), &file).await.expect("saves");
        cluster.stop_all().await;
        std::fs::remove_dir_all(cluster.data(MetaId(1))).expect("loses the disk");
        cluster.start_from_backup(MetaId(1), &file).await;
        // The repair has moved shards, and a second node of their old places fails.
        drop(cluster.stores.remove(0));
        let client = cluster.file_client().await;
        until("two storage nodes are up", async || client.read_file(path_of(2)).await.is_ok()).await;

        let reader = BoundReader::open(client.clone()).await;
        reader.read(&Vec::from_iter(0..FILES)).await.expect("reads");
        reader.read_listed().await.expect("reads");
        let indexed = client.list_files(ROOT).await.expect("lists");
        assert!(indexed.digest() == listed.digest() && (0..listed.count()).all(|at| indexed.get(at) == listed.get(at)));
        let loose = client.open_frozen(b"/loose@indexed", None).await.expect("opens").expect("is frozen");
        assert!(loose.summary().is_some_and(|summary| summary.is_ok()));
        let read = loose.open_batch(&client, vec![b"07"]).await.expect("opens").read_to_end().await;
        assert!(*read[0].as_ref().expect("follows the moved file") == content(7, 50_000));
    });
}

#[test]
fn a_damaged_index_gives_the_listing_and_a_builder_that_ends_leaves_nothing() {
    scenario(async {
        let (cluster, admin) = start(1, MetaSettings::default()).await;
        let root = admin.stat(ROOT).await.expect("exists").ino;
        let stored_bytes = async || admin.status().await.expect("answers").stored_bytes;
        let before = stored_bytes().await;
        let mut index = admin.begin_index(&RemotePath::new(ROOT)).await.expect("begins").expect("has none");
        index.add_tree(&|| ()).await.expect("lists");
        drop(index);
        assert!(
            !admin.meta().snapshot_index(root).await.expect("answers").is_indexed && stored_bytes().await == before
        );

        let written = write_part(admin.stripes(), PROFILE, ContentPart::at(0, content(1, 1000))).await.expect("writes");
        let add = SnapshotOp::AddIndex { root, content: written.into_file(1000, None) };
        admin.meta().apply_for_done(FeatureOp::Snapshot(add).into()).await.expect("adds");
        let reader = BoundReader::open(cluster.file_client().await).await;
        let directory = reader.client.open_frozen(ROOT, None).await.expect("opens").expect("is frozen");
        let error = directory.summary().expect("has one").expect_err("is damaged").to_string();
        assert!(error.contains("is damaged") && error.contains("snapshot index --remove"), "{error}");
        reader.read_listed().await.expect("reads");
    });
}

#[test]
fn a_cache_group_fetches_an_index_once() {
    scenario_with_real_files(async {
        let (cluster, admin) = start(1, MetaSettings::default()).await;
        let (rows, mut readers) = (200 * FILES, Vec::new());
        let index_bytes = generate_index(&admin, rows).await;
        for machine in 0..4 {
            let mut options = CacheGroupOptions::new("job");
            (options.size_bytes, options.listen, options.serves) = (Some(32 << 20), Some(new_addr().to_string()), true);
            let cache = Cache::builder(cluster.directory.path().join(format!("cache-{machine}"))).max_bytes(64 << 20);
            readers.push(cluster.client_builder().cache(cache).cache_group(options).connect().await.expect("connects"));
        }
        let has_all = |client: &Client| client.cache_group_stats().is_some_and(|stats| stats.nodes == 4);
        until("they know each other", async || readers.iter().all(has_all)).await;
        let sent = || cluster.stores_sent_bytes();
        let before = sent();
        let start = async |(machine, client): (u32, &Client)| {
            let reader = BoundReader::open(client.clone()).await;
            reader.announce(0, &Vec::from_iter((1 + machine..rows).step_by(FILES as usize))).await;
            reader.read(&[1 + machine]).await.expect("reads");
            let has_index = async || client.cache_stats().is_some_and(|cache| cache.used_bytes >= index_bytes);
            until("the index is in the cache", has_index).await;
        };
        join_all((0..).zip(&readers).map(start)).await;
        let sample_bytes: u64 = (0..FILES).map(|number| sample(number).len() as u64).sum();
        assert!(sent() - before <= (index_bytes + sample_bytes) * 11 / 10, "{} for {index_bytes}", sent() - before);
    });
}

#[test]
fn a_snapshot_keeps_its_digest_and_its_readers_under_a_new_code() {
    scenario(async {
        let short = Duration::from_secs(1);
        let settings = MetaSettings { garbage_grace: short, collect_interval: short, ..MetaSettings::default() };
        let ((cluster, admin), progress) = (start(1, settings).await, Progress::default());
        index_snapshot(&admin, ROOT, Arc::default()).await.expect("indexes");
        let digest = admin.snapshot_digest(ROOT).await.expect("reads").digest;
        let (reader, all) = (BoundReader::open(cluster.file_client().await).await, Vec::from_iter(0..FILES));
        let code = Profile { data: 1, parity: 2, ..PROFILE };
        admin.set_profile("/data", code).await.expect("sets");
        let recode = torchfs_transfer::recode_tree(&admin, "/data", CompactOptions::default(), &progress);
        let (report, read) = tokio::join!(recode, reader.read(&all[..100]));
        assert_eq!(read.and(report).expect("recodes").renewed_indexes, [RemotePath::new(ROOT)]);
        sleep(10 * short).await;
        let codes = admin.meta().overview().await.expect("answers").codes;
        assert!(codes.iter().map(|(profile, _)| *profile).eq([code]), "{codes:?}");
        // The files had two stripes and the index one. Another request checks the path.
        for most in [4, 0] {
            let before = queries(&reader.client);
            reader.read(&all).await.expect("reads");
            assert!(queries(&reader.client) - before <= most, "{} requests", queries(&reader.client) - before);
        }
        let later = BoundReader::open(cluster.file_client().await).await;
        let before = queries(&later.client);
        later.read(&all).await.expect("reads");
        assert_eq!(queries(&later.client), before);
        let again = torchfs_transfer::recode_tree(&admin, "/data", CompactOptions::default(), &progress).await;
        assert_eq!(again.expect("has nothing to do").renewed_indexes, []);
        BoundReader::open(cluster.file_client().await).await.read_listed().await.expect("reads");
        let mut options = torchfs_core::DigestOptions::default();
        options.verifies = true;
        assert_eq!(admin.snapshot_digest_with(ROOT, options, |_, _| {}, |_| {}).await.expect("reads").digest, digest);
    });
}

#[test]
fn a_reader_changes_to_the_new_index_when_its_own_is_deleted() {
    scenario(async {
        let short = Duration::from_secs(1);
        let settings = MetaSettings {
            garbage_grace: short,
            collect_interval: short,
            open_files_expiry: short,
            ..MetaSettings::default()
        };
        let (cluster, admin) = start(1, settings).await;
        index_snapshot(&admin, ROOT, Arc::default()).await.expect("indexes");
        let reader = BoundReader::open(cluster.file_client().await).await;
        let stored_bytes = admin.status().await.expect("answers").stored_bytes;

        remove_snapshot_index(&admin, ROOT).await.expect("removes");
        until("the index is deleted", async || {
            let status = admin.status().await.expect("answers");
            status.stored_bytes < stored_bytes && status.deleted_bytes == 0
        })
        .await;
        index_snapshot(&admin, ROOT, Arc::default()).await.expect("indexes");
        reader.read(&Vec::from_iter(0..FILES)).await.expect("reads");
    });
}
