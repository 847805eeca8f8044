//! Backups of the metadata that take many parts and a long time. The oracle is the listing of a restored cluster.

use crate::cluster::{TestCluster, directory, mkdir, name, names};
use crate::seeded::scenario;
use async_trait::async_trait;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_meta::{MetaSettings, backup};
use torchfs_protocol::meta::{
    Allocate, Allocation, Command, Heartbeat, HeartbeatReply, IfExists, MembersReply, MembersRequest, MetaOp,
    MetaQuery, MetaResponse, MetaSession, MetaStore, NewInode, NewKind, QueryReply, Watch, WatchAnswer,
};
use torchfs_protocol::{Error, ErrorKind, InodeId, MetaId, Result};
use tracing::instrument::WithSubscriber;

/// What goes wrong between a client and its cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
enum LinkFault {
    /// The first answer with each part is lost, which takes 15 seconds.
    Slow,
    /// No part after the first one arrives.
    Stalls,
    /// A new leader answers each request after the first one.
    Elections,
}

#[derive(Debug)]
struct FaultyLink {
    store: Arc<dyn MetaStore>,
    fault: LinkFault,
    last_offset: AtomicU64,
}

impl FaultyLink {
    fn new(session: &MetaSession, fault: LinkFault) -> Self {
        FaultyLink { store: session.store().clone(), fault, last_offset: AtomicU64::new(1) }
    }
}

#[async_trait]
impl MetaStore for FaultyLink {
    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.store.apply(command).await
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.store.query(query).await
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.store.allocate(request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.store.heartbeat(beat).await
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        self.store.watch(watch).await
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        let MembersRequest::Backup { offset, .. } = request else { return self.store.change_members(request).await };
        let is_first = offset == u64::MAX;
        match self.fault {
            LinkFault::Elections if !is_first => Err(Error::new(ErrorKind::Stale, "unknown backup")),
            LinkFault::Stalls if !is_first => Err(Error::new(ErrorKind::Timeout, "no answer")),
            LinkFault::Slow if self.last_offset.swap(offset, Relaxed) != offset => {
                let reply = self.store.change_members(request).await?;
                if matches!(&reply, MembersReply::Backup(part) if part.bytes.is_empty()) {
                    return Ok(reply);
                }
                sleep(Duration::from_secs(15)).await;
                Err(Error::new(ErrorKind::Timeout, "no answer"))
            }
            _ => self.store.change_members(request).await,
        }
    }
}

/// One metadata node whose backup has two parts.
async fn large_cluster() -> (TestCluster, MetaSession, PathBuf) {
    let cluster = TestCluster::start(1, MetaSettings::default()).await;
    let session = cluster.session().await;
    for number in 0..300 {
        let inode = NewInode { kind: NewKind::Symlink(vec![b'x'; 4000]), ..directory() };
        let name = name(&number.to_string());
        let create = MetaOp::Create { parent: InodeId::ROOT, name, inode, if_exists: IfExists::Fail, content: None };
        session.apply(create).await.expect("creates");
    }
    let file = cluster.directory.path().join("backup");
    (cluster, session, file)
}

async fn restored_names(mut cluster: TestCluster, file: &Path) -> BTreeSet<String> {
    cluster.stop_all().await;
    std::fs::remove_dir_all(cluster.data(MetaId(1))).expect("loses the disk");
    cluster.start_from_backup(MetaId(1), file).await;
    names(&cluster.session().await).await
}

#[test]
fn a_slow_backup_shows_progress_and_has_the_state_of_its_start() {
    scenario(async {
        let (cluster, session, file) = large_cluster().await;
        let before = names(&session).await;
        let (link, written) = (FaultyLink::new(&session, LinkFault::Slow), AtomicU64::new(0));
        let meanwhile = async {
            sleep(Duration::from_secs(20)).await;
            assert_eq!(written.load(Relaxed), 1 << 20);
            mkdir(&session, "later").await;
            let same = backup::save(&**session.store(), &file).await.expect_err("would replace the unfinished file");
            assert_eq!(same.kind(), ErrorKind::Exists);
            let log = file.with_extension("log");
            let logger = tracing_subscriber::fmt().with_writer(Arc::new(File::create(&log).expect("creates"))).finish();
            let second = file.with_extension("second");
            backup::save(&**session.store(), &second).with_subscriber(logger).await.expect("waits for the first");
            let warnings = std::fs::read_to_string(log).expect("reads");
            assert_eq!(warnings.matches("another backup of the metadata is running").count(), 1, "{warnings}");
        };
        tokio::join!(backup::save_with_progress(&link, &file, &written), meanwhile).0.expect("saves");
        assert_eq!(restored_names(cluster, &file).await, before);
    });
}

#[test]
fn a_backup_without_progress_fails_and_leaves_the_last_one() {
    scenario(async {
        let (cluster, session, file) = large_cluster().await;
        let before = names(&session).await;
        backup::save(&**session.store(), &file).await.expect("saves");
        mkdir(&session, "later").await;

        let began = Instant::now();
        let stalled = backup::save(&FaultyLink::new(&session, LinkFault::Stalls), &file).await.expect_err("stalls");
        assert!(stalled.to_string().contains("no progress"), "{stalled}");
        assert_eq!(began.elapsed().as_secs() / 60, 5);
        let lost = backup::save(&FaultyLink::new(&session, LinkFault::Elections), &file).await.expect_err("restarts");
        assert_eq!(lost.kind(), ErrorKind::Stale);
        assert_eq!(restored_names(cluster, &file).await, before);
    });
}
