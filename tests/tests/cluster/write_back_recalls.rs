//! Races at the end of a delegation: the holder's metadata delays or loses one chosen message.
//!
//! The tests have one thread. So the tasks of the holder run only while a test waits.

use async_trait::async_trait;
use futures::join;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::timeout;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_local::LocalCluster;
use torchfs_protocol::meta::hooked::{HookedMeta, MetaHooks};
use torchfs_protocol::meta::{
    Attr, AttrChange, Command, DeferredOp, IfExists, MetaOp, MetaResponse, MetaStore, Name, NewInode, NewKind,
};
use torchfs_protocol::shard::memory::MemoryStores;
use torchfs_tests::wait_until_ok;

/// Ends a test that hangs.
const RACE_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug)]
enum DelegationFault {
    HoldLastAnswer,
    HoldDelegate,
    /// The return does not reach metadata, and fails with this error.
    LoseReturn(ErrorKind),
}

/// Real metadata, with a fault that happens once.
#[derive(Debug)]
struct InterceptedMeta {
    inner: Arc<dyn MetaStore>,
    fault: Mutex<Option<DelegationFault>>,
    has_happened: Notify,
    is_released: Notify,
}

impl InterceptedMeta {
    async fn hold(&self) {
        *self.fault.lock() = None;
        self.has_happened.notify_one();
        self.is_released.notified().await;
    }
}

#[async_trait]
impl MetaHooks for InterceptedMeta {
    fn inner(&self) -> &dyn MetaStore {
        &*self.inner
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        let fault = *self.fault.lock();
        match (fault, command.op.ops().first().and_then(MetaOp::deferred)) {
            (Some(DelegationFault::HoldLastAnswer), Some(DeferredOp::Sequence { is_last: true, .. })) => {
                let answer = self.inner.apply(command).await;
                self.hold().await;
                return answer;
            }
            (Some(DelegationFault::HoldDelegate), Some(DeferredOp::Delegate { .. })) => self.hold().await,
            (Some(DelegationFault::LoseReturn(kind)), Some(DeferredOp::ReturnDelegation(_))) => {
                *self.fault.lock() = None;
                self.has_happened.notify_one();
                return Err(Error::new(kind, "the return is lost"));
            }
            _ => {}
        }
        self.inner.apply(command).await
    }
}

/// A holder with one new file in its queue, and another client.
struct RecallRace {
    meta: Arc<InterceptedMeta>,
    holder: Client,
    other: Client,
    directory: InodeId,
    name: Name,
}

async fn create(client: &Client, directory: InodeId, name: Name) -> Attr {
    let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 1, gid: 2, mtime: None };
    Box::pin(client.namespace().create(directory, name, inode, IfExists::Fail)).await.expect("creates")
}

impl RecallRace {
    async fn run(fault: DelegationFault, test: impl AsyncFnOnce(&RecallRace)) {
        let builder = LocalCluster::builder().metas(1).stores(3).profile(Profile::new(2, 1).expect("a profile"));
        let cluster = Box::pin(builder.start()).await.expect("starts");
        let other = Box::pin(cluster.client_builder().without_metadata_cache().connect()).await.expect("connects");
        let directory = other.mkdir("/queued").await.expect("creates").ino;
        other.set_write_back("/queued", Some(true)).await.expect("sets");
        let (inner, has_happened, is_released) = (other.namespace().store().clone(), Notify::new(), Notify::new());
        let meta = Arc::new(InterceptedMeta { inner, fault: Mutex::default(), has_happened, is_released });
        // The files stay empty, so the holder needs no real storage nodes.
        let holder = Client::builder().build_with(HookedMeta::new(meta.clone()), Arc::new(MemoryStores::with_nodes(3)));
        let holder = Box::pin(holder).await.expect("a client");
        holder.allow_write_back().await;
        let whole = async {
            // Nothing is queued until the holder has a lease.
            let mut attempts = 0;
            let name = wait_until_ok("a change is queued", async || {
                attempts += 1;
                let name = Name::new(format!("file-{attempts}")).expect("a name");
                create(&holder, directory, name.clone()).await;
                let stats = holder.write_back_stats().expect("it is allowed");
                if stats.queued_changes > 0 { Ok(name) } else { Err(stats) }
            })
            .await;
            *meta.fault.lock() = Some(fault);
            let race = RecallRace { meta, holder, other, directory, name };
            Box::pin(test(&race)).await;
        };
        timeout(RACE_DEADLINE, Box::pin(whole)).await.expect("the test ends");
    }

    async fn look_up(&self, client: &Client) -> Attr {
        Box::pin(client.namespace().lookup(self.directory, self.name.clone())).await.expect("finds the file")
    }

    /// Commits the queue, and waits until the idle holder has tried to return its delegation.
    async fn lose_idle_return(&self) {
        Box::pin(self.holder.sync()).await.expect("commits");
        self.meta.has_happened.notified().await;
    }
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_holder_does_not_answer_from_its_last_sequence() {
    let test = async |race: &RecallRace| {
        let (meta, holder) = (&race.meta, race.holder.namespace());
        let change_and_ask = async {
            meta.has_happened.notified().await;
            let ino = race.look_up(&race.other).await.ino;
            let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
            Box::pin(race.other.namespace().set_attr(ino, change)).await.expect("changes");
            let remembered = holder.remembered_entry(race.directory, &race.name);
            assert!(remembered.is_none_or(|attr| attr.mode == 0o600), "the holder remembers the old mode");
            // Both queries begin before the answer is released.
            let release = async { meta.is_released.notify_one() };
            let (attr, entry, ()) = join!(Box::pin(holder.attr(ino)), race.look_up(&race.holder), release);
            assert_eq!((attr.expect("exists").mode, entry.mode), (0o600, 0o600));
        };
        // Leaving ends the grant as a recall does, but certainly before the commit begins.
        join!(Box::pin(holder.leave()), Box::pin(change_and_ask));
    };
    Box::pin(RecallRace::run(DelegationFault::HoldLastAnswer, test)).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_return_without_an_answer_is_repeated() {
    let test = async |race: &RecallRace| {
        Box::pin(race.holder.sync()).await.expect("commits");
        // The holder hears of a recall only once.
        join!(race.look_up(&race.other), race.meta.has_happened.notified());
    };
    Box::pin(RecallRace::run(DelegationFault::LoseReturn(ErrorKind::Timeout), test)).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_client_without_a_grant_answers_a_recall() {
    let test = async |race: &RecallRace| {
        race.lose_idle_return().await;
        assert_eq!(race.holder.write_back_stats().expect("it is allowed").directories, 0);
        race.look_up(&race.other).await;
    };
    // After this error, the client does not repeat the return by itself.
    Box::pin(RecallRace::run(DelegationFault::LoseReturn(ErrorKind::Io), test)).await;
}

#[tokio::test]
#[ignore = "long tier"]
async fn a_recall_during_a_refused_request_ends_the_earlier_delegation() {
    let test = async |race: &RecallRace| {
        race.lose_idle_return().await;
        *race.meta.fault.lock() = Some(DelegationFault::HoldDelegate);
        let release = async {
            wait_until_ok("the holder has a recall", async || {
                let stats = race.holder.write_back_stats().expect("it is allowed");
                if stats.recalls > 0 { Ok(()) } else { Err(stats) }
            })
            .await;
            // Metadata refuses the request, because the other client uses the directory.
            race.meta.is_released.notify_one();
        };
        let recall = async {
            race.meta.has_happened.notified().await;
            join!(race.look_up(&race.other), release);
        };
        join!(create(&race.holder, race.directory, Name::new("next").expect("a name")), Box::pin(recall));
    };
    Box::pin(RecallRace::run(DelegationFault::LoseReturn(ErrorKind::Io), test)).await;
}
