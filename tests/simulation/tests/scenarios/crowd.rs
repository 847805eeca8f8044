//! More readers of a live directory than there are leases. `TORCHFS_CROWD_CLIENTS` sets their number.

use crate::cluster::{TestCluster, directory, name, until};
use crate::network::{handled_messages, set_message_cost};
use crate::seeded::scenario;
use bytes::Bytes;
use futures::future::{LocalBoxFuture, join_all};
use futures::{FutureExt, StreamExt, stream};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use torchfs_core::admin::{TokenOptions, create_token_with};
use torchfs_core::layout::Profile;
use torchfs_core::{BatchEntry, Client, ErrorKind, InodeId, UploadOptions};
use torchfs_meta::MetaSettings;
use torchfs_protocol::ClusterId;
use torchfs_protocol::meta::{FORMAT_LEVEL, FeatureAnswer, FeatureQuery, IfExists, MetaOp};
use torchfs_protocol::rpc::join;
use torchfs_protocol::security::{CertificateAuthority, ClientAccess, Keyring, KnownCluster, Role, TokenGrant};
use torchfs_protocol::settings::{BATCH_OPS_MAX, LEASE_IDLE};

const PROFILE: Profile = Profile { data: 1, parity: 1, ..Profile::DEFAULT };

const MINUTE: Duration = Duration::from_secs(60);

/// The leases of one token.
const LEASES: usize = 256;

/// The files of a batch.
const BATCH_FILES: usize = 8;

/// Directories with one file each, which a test may remove.
const REMOVABLE: usize = 4;

/// Time that training spends on a batch.
const STEP: Duration = Duration::from_millis(100);

fn client_count() -> usize {
    std::env::var("TORCHFS_CROWD_CLIENTS").map_or(LEASES + 24, |count| count.parse().expect("a number of clients"))
}

/// Clients that have listed `/data`. Its files are empty, so only metadata has work.
struct Crowd {
    readers: Vec<Client>,
    writer: Client,
    imported: InodeId,
    cluster: TestCluster,
}

impl Crowd {
    async fn start(readers: usize) -> Crowd {
        let mut crowd = Crowd::on(TestCluster::with_storage(3, PROFILE, MetaSettings::default()).await).await;
        crowd.add_readers(readers, crowd.cluster.keyring()).await;
        crowd
    }

    async fn on(cluster: TestCluster) -> Crowd {
        let writer = cluster.file_client().await;
        let paths = batch_paths().into_iter().chain((0..REMOVABLE).map(removable_path));
        let files = paths.map(|path| (path.into_bytes(), Bytes::new())).collect();
        let mut options = UploadOptions::default();
        options.makes_parents = true;
        assert!(writer.write_files(files, options).await.iter().all(Result::is_ok));
        writer.mkdir("/imported").await.expect("creates");
        let imported = writer.stat("/imported").await.expect("exists").ino;
        Crowd { readers: Vec::new(), writer, imported, cluster }
    }

    async fn add_readers(&mut self, count: usize, keyring: Keyring) {
        let connect = async |_| {
            let reader = self.cluster.client_builder().keyring(keyring.clone()).connect().await.expect("connects");
            reader.list_files(b"/data").await.expect("lists");
            reader
        };
        let readers: Vec<Client> = stream::iter(0..count).map(connect).buffered(32).collect().await;
        self.readers.extend(readers);
    }

    /// Each reader reads a batch. Returns how many queries each has sent.
    async fn read_all(&self) -> Vec<u64> {
        let read = async |reader| {
            let before = queries(reader);
            read_batch(reader).await.expect("reads");
            queries(reader) - before
        };
        join_all(self.readers.iter().map(read)).await
    }

    async fn leader_addr(&self) -> SocketAddr {
        self.cluster.peers[&self.cluster.leader().await].parse().expect("an address")
    }

    /// Creates names outside of the dataset, in one request.
    async fn import(&self, part: usize, names: usize) {
        let create = |number| MetaOp::Create {
            parent: self.imported,
            name: name(&format!("{part}-{number}")),
            inode: directory(),
            if_exists: IfExists::Fail,
            content: None,
        };
        let replies = self.writer.meta().batch((0..names).map(create).collect()).await.expect("imports");
        assert!(replies.iter().all(Result::is_ok));
    }

    /// Removes a file, and checks that no reader finds it afterwards.
    async fn remove_and_read(&self, number: usize) {
        self.writer.unlink(removable_path(number)).await.expect("removes");
        self.assert_removed(number).await;
    }

    async fn assert_removed(&self, number: usize) {
        let path = removable_path(number);
        let read = async |reader: &Client| reader.read_batch(&[BatchEntry::file(&path)]).await.remove(0);
        for read in join_all(self.readers.iter().map(read)).await {
            assert_eq!(read.map_err(|error| error.kind()), Err(ErrorKind::NotFound));
        }
    }
}

fn batch_paths() -> Vec<String> {
    (0..BATCH_FILES).map(|number| format!("/data/train/{number}")).collect()
}

fn removable_path(number: usize) -> String {
    format!("/data/{number}/file")
}

async fn read_batch(reader: &Client) -> torchfs_core::Result<()> {
    let paths = batch_paths();
    let read = reader.read_batch(&paths.iter().map(BatchEntry::file).collect::<Vec<_>>()).await;
    read.into_iter().try_for_each(|read| read.map(drop))
}

fn queries(client: &Client) -> u64 {
    client.request_stats().metadata_reads.requests
}

#[test]
#[ignore = "long tier"]
fn a_reader_without_a_lease_sends_one_request_for_a_batch_and_sees_each_change() {
    scenario(async {
        let mut crowd = Crowd::start(0).await;
        // It needs one of the leases, which a subscriber keeps.
        let holder = crowd.cluster.file_client().await;
        holder.allow_write_back().await;
        let mut subscription = holder.namespace().subscribe();
        subscription.keep_lease();
        let mut confirming = JoinSet::new();
        confirming.spawn(async move {
            loop {
                subscription.next().await;
            }
        });
        crowd.add_readers(client_count(), crowd.cluster.keyring()).await;
        crowd.read_all().await;
        for part in 0..8 {
            let ((), sent) = tokio::join!(crowd.import(part, 20), crowd.read_all());
            assert_eq!(sent.iter().max(), Some(&1));
            assert!(sent.iter().sum::<u64>() >= (crowd.readers.len() - LEASES) as u64);
        }

        let reader = crowd.readers.iter().find(|reader| !reader.namespace().has_lease()).expect("one has no lease");
        let before = queries(reader);
        assert!(join_all((0..16).map(|_| read_batch(reader))).await.iter().all(Result::is_ok));
        assert!(queries(reader) - before <= 2, "batches that wait share a request");

        crowd.remove_and_read(0).await;

        crowd.writer.set_write_back("/data/1", Some(true)).await.expect("sets");
        let mut made = 0;
        until("the holder queues its changes", async || {
            made += 1;
            holder.mkdir(format!("/data/1/{made}")).await.expect("creates");
            holder.meta().has_queued_changes()
        })
        .await;
        holder.unlink(removable_path(1)).await.expect("removes");
        crowd.assert_removed(1).await;

        let leader = crowd.cluster.leader().await;
        crowd.cluster.kill(leader);
        crowd.remove_and_read(2).await;
    });
}

#[test]
#[ignore = "long tier"]
fn a_reader_with_a_scope_sees_each_change_without_a_lease() {
    scenario(async {
        let authority = Arc::new(CertificateAuthority::create(ClusterId(0xc1)).expect("creates"));
        let settings = MetaSettings { lease: Duration::ZERO, ..MetaSettings::default() };
        let cluster =
            TestCluster { authority: Some(authority.clone()), profile: PROFILE, ..TestCluster::new(1, settings) };
        let mut cluster = cluster.started().await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        let admin = KnownCluster::administered(&authority, cluster.addrs()).expect("issues");
        cluster.keyring().save(&admin).expect("saves");
        cluster.add_stores(2).await;
        let mut crowd = Crowd::on(cluster).await;
        let (access, options) = (ClientAccess::ReadWrite, TokenOptions::default().write("/data"));
        let token = create_token_with(&crowd.writer, TokenGrant::Client(access), 100 * LEASE_IDLE, &options).await;
        let (credentials, _) = join(&token.expect("creates"), Role::Client(access)).await.expect("joins");
        let keyring = Keyring::at(crowd.cluster.directory.path().join("team"));
        keyring.save(&KnownCluster { credentials, metadata_addrs: crowd.cluster.addrs() }).expect("saves");
        crowd.add_readers(1, keyring).await;
        for _ in 0..30 {
            sleep(STEP).await;
            assert_eq!(crowd.read_all().await, [1]);
        }
        crowd.remove_and_read(0).await;

        // The removal is behind more changes than one answer has, and the scope hides them.
        sleep(2 * LEASE_IDLE).await;
        for part in 0..5 {
            crowd.import(part, BATCH_OPS_MAX).await;
        }
        crowd.remove_and_read(1).await;
        let client = crowd.readers[0].meta();
        let query = FeatureQuery::Changes { client: client.client(), seen: client.seen() };
        crowd.import(5, 1).await;
        match client.store().query_feature(query).await {
            Ok(FeatureAnswer::Changes { answer, .. }) => assert_eq!(answer.changed, Some(Vec::new())),
            other => panic!("{other:?}"),
        }
    });
}

#[test]
#[ignore = "long tier"]
fn after_an_overflow_of_the_feed_the_next_batch_lists_again_once() {
    scenario(async {
        let settings = MetaSettings { lease: Duration::ZERO, ..MetaSettings::default() };
        let mut crowd = Crowd::on(TestCluster::with_storage(1, PROFILE, settings).await).await;
        crowd.add_readers(1, crowd.cluster.keyring()).await;
        let (reader, listing) = (&crowd.readers[0], queries(&crowd.readers[0]));
        sleep(2 * LEASE_IDLE).await;
        crowd.writer.unlink(removable_path(0)).await.expect("removes");
        for part in 0..17 {
            crowd.import(part, BATCH_OPS_MAX).await;
        }
        assert!(!crowd.cluster.nodes.values().any(|node| node.state().feed().remembers(reader.meta().seen())));
        let before = queries(reader);
        assert!(join_all((0..8).map(|_| read_batch(reader))).await.iter().all(Result::is_ok));
        let sent = queries(reader) - before;
        assert!(sent < 2 * listing + 3 * 8, "{sent}; a listing takes {listing}");
        for _ in 0..10 {
            sleep(STEP).await;
            assert_eq!(crowd.read_all().await, [1]);
        }
        crowd.assert_removed(0).await;
    });
}

#[test]
fn idle_clients_get_no_changes_and_see_them_when_they_read_again() {
    scenario(async {
        let mut crowd = Crowd::start(0).await;
        let leader = crowd.leader_addr().await;
        let work_of = async |task: LocalBoxFuture<'_, ()>| {
            let before = handled_messages(leader);
            task.await;
            handled_messages(leader) - before
        };
        let changes = async |crowd: &Crowd, first: usize| {
            for part in first..first + 30 {
                crowd.import(part, 1).await;
            }
        };
        let (alone, minute_alone) =
            (work_of(changes(&crowd, 0).boxed_local()).await, work_of(sleep(MINUTE).boxed_local()).await);
        // The gate would spend most of its time on the watches before the clients are idle.
        let count = if client_count() < 2 * LEASES { 16 } else { client_count() };
        crowd.add_readers(count, crowd.cluster.keyring()).await;
        let watched = work_of(changes(&crowd, 100).boxed_local()).await;
        for _ in 0..4 {
            sleep(LEASE_IDLE / 3).await;
            join_all(crowd.readers.iter().map(|reader| reader.stat("/data"))).await;
        }
        let (idle, minute) =
            (work_of(changes(&crowd, 200).boxed_local()).await, work_of(sleep(MINUTE).boxed_local()).await);
        println!("messages for 30 changes: {alone} alone, {watched} beside readers, {idle} beside idle clients");
        println!("messages in a minute: {minute_alone} alone, {minute} with {count} idle clients");
        assert!(idle <= 2 * alone && watched > 4 * alone);
        assert!(minute <= minute_alone + 2 * 3 * count as u64, "at most three requests of each");

        crowd.remove_and_read(0).await;
        let has_lease = |reader: &&Client| reader.namespace().has_lease();
        until("they have leases again", async || crowd.readers.iter().filter(has_lease).count() == count.min(LEASES))
            .await;
    });
}

/// The readers read for a while, and the writer changes something as often as it can. Returns the fewest batches that a
/// reader has read with an answer of the leader, the number of readers that had a failure or an outage, and that of changes.
async fn progress_within(crowd: &Crowd, time: Duration) -> (u32, usize, u32) {
    let (end, mut reading) = (Instant::now() + time, JoinSet::new());
    for reader in &crowd.readers {
        let reader = reader.clone();
        reading.spawn(async move {
            let (mut batches, mut has_failed) = (0, false);
            while Instant::now() < end {
                let is_answered = read_batch(&reader).await.is_ok() && reader.meta().outage().is_none();
                batches += u32::from(is_answered);
                has_failed |= !is_answered;
                sleep(STEP).await;
            }
            (batches, has_failed)
        });
    }
    let mut changes = 0;
    while Instant::now() < end {
        changes += u32::from(crowd.writer.mkdir(format!("/imported/{:?}", end - Instant::now())).await.is_ok());
    }
    let read = reading.join_all().await;
    let fewest = read.iter().map(|(batches, _)| *batches).min().expect("there are readers");
    (fewest, read.iter().filter(|(_, has_failed)| *has_failed).count(), changes)
}

#[test]
#[ignore = "long tier"]
fn a_leader_with_too_little_cpu_time_stays_leader_and_answers_everyone() {
    scenario(async {
        let crowd = Crowd::start(client_count()).await;
        let term = || crowd.cluster.nodes.values().map(|node| node.consensus().term()).max();
        // One request of each reader takes a second. The readers would send ten in that time, and watches too.
        let cost = Duration::from_secs(1) / (2 * crowd.readers.len() as u32);
        let term_before = term();
        set_message_cost(crowd.leader_addr().await, cost);
        let (batches, failed, changes) = progress_within(&crowd, MINUTE / 2).await;
        println!(
            "under overload: at least {batches} batches of each reader, {failed} with an outage, {changes} changes"
        );
        assert_eq!(term(), term_before);
        assert!(batches >= 8 && changes >= 2);
        assert_eq!(failed, 0);

        // With all nodes on that one CPU, clients may see an outage. It ends by itself.
        let addrs = || crowd.cluster.peers.values().map(|addr| addr.parse().expect("an address"));
        addrs().for_each(|addr| set_message_cost(addr, cost));
        progress_within(&crowd, MINUTE / 6).await;
        addrs().for_each(|addr| set_message_cost(addr, Duration::ZERO));
        until("no reader sees an outage", async || crowd.readers.iter().all(|it| it.meta().outage().is_none())).await;
        crowd.remove_and_read(0).await;
    });
}
