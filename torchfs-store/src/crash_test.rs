//! Crashes of a storage node at every point of repair and garbage collection.
//!
//! A shard moves to the node, away from it and back. The node dies before or after each of its requests, continues with
//! its disk, and everything is repeated. In the end the file must be whole, whichever request was the last one.

use crate::background::{BackgroundWork, MoveLock};
use crate::background_test::{OWN, SmallCluster};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use torchfs_core::layout::Stripe;
use torchfs_core::stripe::StripeIo;
use torchfs_core::{Error, ErrorKind, NodeId, Result, StripeId};
use torchfs_protocol::checksum::block_checksums;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{Command, MetaQuery, MetaResponse, MetaSession, MetaStore, QueryReply, ShardMove};
use torchfs_protocol::shard::{ScrubRequest, ShardRead, ShardStores};

/// More requests than the whole scenario has.
const REQUESTS_MAX: i64 = 200;

/// Metadata as the node sees it: it assigns one shard, and the node dies at a request.
#[derive(Debug)]
struct CrashingMeta {
    meta: Arc<dyn MetaStore>,
    assigned: Mutex<Vec<ShardMove>>,
    /// Half requests until the crash: an even number dies before a request, an odd one after it.
    left: AtomicI64,
    crash: Notify,
    /// Queries until one fails.
    queries_left: AtomicI64,
}

impl CrashingMeta {
    /// Counts one half of a request. Never returns if the node dies there.
    async fn live(&self) {
        if self.left.fetch_sub(1, Ordering::SeqCst) == 0 {
            self.crash.notify_one();
            pending::<()>().await;
        }
    }

    /// Runs a task of the node until it ends or the node dies. Returns whether it died.
    async fn run<T>(&self, task: impl Future<Output = Result<T>>) -> bool {
        tokio::select! {
            biased;
            () = self.crash.notified() => true,
            result = task => {
                result.map(drop).expect("nothing else fails");
                false
            }
        }
    }
}

#[async_trait]
impl MetaHooks for CrashingMeta {
    fn inner(&self) -> &dyn MetaStore {
        &*self.meta
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        self.live().await;
        let answer = self.meta.apply(command).await;
        self.live().await;
        answer
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.live().await;
        if self.queries_left.fetch_sub(1, Ordering::SeqCst) == 0 {
            return Err(Error::new(ErrorKind::Unavailable, "no leader"));
        }
        let answer = match query {
            MetaQuery::ShardMoves(_) => Ok(QueryReply::ShardMoves(std::mem::take(&mut *self.assigned.lock()))),
            query => self.meta.query(query).await,
        };
        self.live().await;
        answer
    }
}

/// The node that dies, with the rest of the cluster.
struct CrashCase {
    cluster: SmallCluster,
    meta: Arc<CrashingMeta>,
    stripe: StripeId,
    index: u8,
}

impl CrashCase {
    /// A file whose shard `index` is on the node. It dies after `left` halves of requests.
    async fn new(left: i64) -> Self {
        let cluster = SmallCluster::new();
        let (stripe, index) = cluster.write("a", true).await;
        let meta = CrashingMeta {
            meta: cluster.meta.store().clone(),
            assigned: Mutex::default(),
            left: AtomicI64::new(left),
            crash: Notify::new(),
            queries_left: AtomicI64::new(i64::MAX),
        };
        CrashCase { cluster, meta: Arc::new(meta), stripe: stripe.id, index }
    }

    async fn record(&self) -> Stripe {
        let records = self.cluster.meta.stripe_records(vec![self.stripe]).await.expect("answers");
        records.into_iter().next().flatten().expect("is in use")
    }

    /// Another node takes the shard.
    async fn move_away(&self) {
        let stripe = self.record().await;
        let shard = stripe.shard(self.index.into());
        if stripe.nodes[usize::from(self.index)] != Some(OWN) {
            return;
        }
        let target = (2..8).map(NodeId).find(|node| !stripe.nodes.contains(&Some(*node))).expect("a spare node");
        let bytes = self.cluster.stripes.read_shard(&Arc::new(stripe), self.index).await.expect("reads");
        let store = self.cluster.stores.store(target).await.expect("is up");
        store.put(shard, bytes.clone().into(), block_checksums(&bytes)).await.expect("puts");
        self.cluster.meta.move_shard(shard, Some(OWN), target).await.expect("moves");
    }

    /// The node takes the shard back. Returns whether it died.
    async fn take_back(&self) -> bool {
        let stripe = self.record().await;
        if stripe.nodes[usize::from(self.index)] == Some(OWN) {
            return false;
        }
        *self.meta.assigned.lock() = vec![ShardMove { stripe, index: self.index }];
        let meta = MetaSession::new(HookedMeta::new(self.meta.clone()));
        let stripes = StripeIo::new(meta.clone(), self.cluster.stores.clone());
        let repairer = BackgroundWork { meta, stripes, ..self.cluster.background() };
        self.meta.run(repairer.repair_next()).await
    }

    /// The node deletes what it does not need. Returns whether it died.
    async fn collect(&self) -> bool {
        let meta = MetaSession::new(HookedMeta::new(self.meta.clone()));
        let stripes = StripeIo::new(meta.clone(), self.cluster.stores.clone());
        let collector = BackgroundWork { meta, stripes, ..self.cluster.background() };
        self.meta.run(collector.collect()).await
    }

    /// Checks that every shard is where metadata says, with the right bytes.
    async fn check(&self, what: &str) {
        let stripe = self.record().await;
        for index in stripe.shape.stored_shards() {
            let checked = self.cluster.stripes.check_shard(&stripe, index as u8, 0).await;
            assert!(checked.is_ok(), "{what}: shard {index}: {checked:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn no_crash_of_a_storage_node_loses_a_shard_that_moves() {
    let mut crashes = 0;
    for left in 0..REQUESTS_MAX {
        let case = CrashCase::new(left).await;
        let mut has_crashed = false;
        for round in 0..3 {
            let what = format!("crash after {left} halves of requests, round {round}");
            case.move_away().await;
            has_crashed |= case.collect().await;
            case.check(&what).await;
            case.move_away().await;
            has_crashed |= case.take_back().await;
            case.check(&what).await;
            has_crashed |= case.collect().await;
            case.check(&what).await;
        }
        crashes += u32::from(has_crashed);
        if !has_crashed {
            assert!(crashes > 10, "the scenario has only {crashes} requests");
            let shards = case.cluster.disk.list(None, 10).await.expect("lists").len();
            assert_eq!(shards, 1, "no copies are left");
            let shard = ShardRead { shard: case.record().await.shard(case.index.into()), range: 0..1 };
            case.cluster.disk.get(shard).await.expect("is here");
            return;
        }
    }
    panic!("the scenario never ends");
}

#[tokio::test(start_paused = true)]
async fn a_node_keeps_its_copy_while_a_move_may_still_succeed() {
    let case = CrashCase::new(i64::MAX).await;
    let lock = MoveLock::default();
    let reading = lock.clone().read_owned().await;
    let collector = BackgroundWork { lock, ..case.cluster.background() };
    case.move_away().await;
    let collection = tokio::time::timeout(Duration::from_secs(5), collector.collect()).await;
    assert!(collection.is_err(), "it waits for the move");
    drop(reading);
    assert_eq!(collector.collect().await.expect("collects"), 1);
}

/// Regression: the pass ended, and `torchfs scrub` showed it as done.
#[tokio::test(start_paused = true)]
async fn a_scrub_continues_whichever_query_fails() {
    let case = CrashCase::new(i64::MAX).await;
    for queries in 0.. {
        case.meta.queries_left.store(queries, Ordering::SeqCst);
        let scrubber =
            BackgroundWork { meta: MetaSession::new(HookedMeta::new(case.meta.clone())), ..case.cluster.background() };
        scrubber.full_pass().await;
        let status = scrubber.control.answer(ScrubRequest::Status);
        assert_eq!((status.read_shards, status.total_shards), (1, 1), "failure after {queries} queries");
        if case.meta.queries_left.load(Ordering::SeqCst) >= 0 {
            break;
        }
    }
}
