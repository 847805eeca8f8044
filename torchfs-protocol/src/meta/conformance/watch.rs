//! Changes reported to clients that watch, and waits for clients with a lease.

use super::{Case, ROOT, inode, lay, name};
use crate::ids::{ClientId, InodeId};
use crate::meta::{
    AttrChange, ChangedObject, IfExists, LeaseRequest, MetaOp, MetaSession, NewKind, RenameMode, Timestamp, Watch,
    WatchAnswer, XattrMode, XattrName,
};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// Maximum time until a change is reported. Only a broken store reaches it.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A client that watches, while another one makes changes.
struct WatchingClient {
    meta: MetaSession,
    seen: Option<u64>,
    by: BTreeSet<ClientId>,
}

impl WatchingClient {
    fn new(case: &Case) -> Self {
        WatchingClient { meta: MetaSession::new(case.store().clone()), seen: None, by: BTreeSet::new() }
    }

    async fn watch(&mut self) -> WatchAnswer {
        let changes = self.meta.watch(self.seen).await.expect("answers");
        assert!(Some(changes.upto) >= self.seen, "it never goes back");
        self.seen = Some(changes.upto);
        changes
    }

    /// Watches during `work` until `last` is reported. Returns the result of the work and the reported changes.
    async fn changes_during<T>(
        &mut self,
        last: &ChangedObject,
        work: impl Future<Output = T>,
    ) -> (T, BTreeSet<ChangedObject>) {
        let (mut work, mut done, mut told) = (pin!(work), None, BTreeSet::new());
        let watching = async {
            while done.is_none() || !told.contains(last) {
                tokio::select! {
                    answer = &mut work, if done.is_none() => done = Some(answer),
                    changes = self.watch() => {
                        for changed in changes.changed.expect("it remembers what has only just happened") {
                            self.by.insert(changed.by.client);
                            told.extend(changed.what);
                        }
                    }
                }
            }
        };
        timeout(TIMEOUT, watching).await.expect("is told");
        (done.expect("is done"), told)
    }
}

fn named(parent: InodeId, text: &str) -> ChangedObject {
    ChangedObject::Name(parent, name(text))
}

pub(super) async fn changes(case: Case) {
    let mut watcher = WatchingClient::new(&case);
    let first = watcher.watch().await;
    assert_eq!(first.changed, None, "who has seen nothing knows nothing");
    let quiet = watcher.watch().await;
    assert_eq!(quiet.changed, Some(vec![]), "nothing happened: {quiet:?}");

    let (directory, mut told) = watcher.changes_during(&named(ROOT, "d"), case.directory(ROOT, "d")).await;
    let (file, more) = watcher.changes_during(&named(directory, "f"), case.file(directory, "f")).await;
    told.extend(more);
    let all =
        [named(ROOT, "d"), named(directory, "f")].into_iter().chain([ROOT, directory, file].map(ChangedObject::Inode));
    assert_changes(&told, all);
    assert!(!watcher.by.contains(&watcher.meta.client()), "it has changed nothing itself");

    content_and_attributes(&case, &mut watcher, file).await;
    moves(&case, &mut watcher, directory, file).await;

    let ops =
        vec![MetaOp::Unlink { parent: ROOT, name: name("none") }, MetaOp::Rmdir { parent: ROOT, name: name("d") }];
    let (done, told) = watcher.changes_during(&named(ROOT, "d"), case.meta.batch(ops)).await;
    done.expect("answers");
    assert_changes(&told, [named(ROOT, "d"), ChangedObject::Inode(ROOT), ChangedObject::Inode(directory)]);

    let unheard = Watch { client: watcher.meta.client(), seen: Some(u64::MAX), wish: LeaseRequest::Lease };
    assert_eq!(case.store().watch(unheard).await.expect("answers").changed, None, "seen what never was");
}

fn assert_changes(told: &BTreeSet<ChangedObject>, expected: impl IntoIterator<Item = ChangedObject>) {
    let missing: Vec<ChangedObject> = expected.into_iter().filter(|change| !told.contains(change)).collect();
    assert!(missing.is_empty(), "missing {missing:?} in {told:?}");
}

async fn content_and_attributes(case: &Case, watcher: &mut WatchingClient, file: InodeId) {
    let changed = ChangedObject::Inode(file);
    let stripe = case.stripe(1000).await;
    watcher.changes_during(&changed, case.meta.commit(file, lay(&stripe, 0, 1000))).await.0.expect("commits");
    let change = AttrChange { mode: Some(0o600), ..AttrChange::default() };
    watcher.changes_during(&changed, case.meta.set_attr(file, change)).await.0.expect("sets");
    let set = case.meta.set_xattr(file, attribute(), b"7".to_vec(), XattrMode::Either);
    watcher.changes_during(&changed, set).await.0.expect("sets");
    let (removed, told) = watcher.changes_during(&changed, case.meta.remove_xattr(file, attribute())).await;
    removed.expect("removes");
    assert_eq!(told, BTreeSet::from([changed]), "nothing else");
}

fn attribute() -> XattrName {
    XattrName::new("user.label").expect("a name")
}

async fn moves(case: &Case, watcher: &mut WatchingClient, directory: InodeId, file: InodeId) {
    let (linked, told) = watcher.changes_during(&named(ROOT, "l"), case.meta.link(file, ROOT, name("l"))).await;
    linked.expect("links");
    assert_changes(&told, [ChangedObject::Inode(file), ChangedObject::Inode(ROOT)]);

    let (replaced, _) = watcher.changes_during(&named(ROOT, "target"), case.file(ROOT, "target")).await;
    let rename = case.meta.rename((directory, name("f")), (ROOT, name("target")), RenameMode::Replace);
    let (renamed, told) = watcher.changes_during(&named(ROOT, "target"), rename).await;
    renamed.expect("renames");
    let all = [file, replaced, directory, ROOT].map(ChangedObject::Inode).into_iter();
    assert_changes(&told, all.chain([named(directory, "f")]));

    let (unlinked, told) = watcher.changes_during(&named(ROOT, "l"), case.meta.unlink(ROOT, name("l"))).await;
    unlinked.expect("unlinks");
    assert_changes(&told, [ChangedObject::Inode(file), ChangedObject::Inode(ROOT)]);

    let new = inode(NewKind::File);
    let new = crate::meta::NewInode { mtime: Some(Timestamp::default()), ..new };
    let create = case.meta.create(ROOT, name("target"), new, IfExists::Replace);
    let (created, told) = watcher.changes_during(&ChangedObject::Inode(file), create).await;
    created.expect("replaces");
    assert_changes(&told, [ChangedObject::Inode(file)]);
}

/// A change waits for a client with a lease that does not watch, until the lease ends. It does not wait for its own
/// client.
pub(super) async fn leases(case: Case) {
    let mut watcher = WatchingClient::new(&case);
    watcher.watch().await;
    let asked = Instant::now();
    let lease = watcher.watch().await.lease;
    case.directory(ROOT, "a").await;
    assert!(asked.elapsed() >= lease, "done after {:?}, in spite of a lease of {lease:?}", asked.elapsed());

    let mut own = WatchingClient { meta: case.meta.clone(), ..watcher };
    own.watch().await;
    let work = async {
        for number in 0..50 {
            case.directory(ROOT, &format!("own-{number}")).await;
        }
    };
    timeout(25 * lease.max(TIMEOUT / 20), work).await.expect("nobody waits for itself");
}
