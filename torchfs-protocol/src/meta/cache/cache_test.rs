//! Clients with a cache, over a memory store behind a simulated slow network. Time is paused.

#[path = "remote_store_test.rs"]
mod remote_store;

use super::*;
use crate::error::{Error, ErrorKind};
use crate::ids::{ClusterId, InodeId};
use crate::layout::Profile;
use crate::meta::memory::MemoryMeta;
use crate::meta::{
    Attr, AttrChange, IfExists, MetaOp, MetaSession, Name, NewInode, NewKind, RenameMode, SetTime, Timestamp,
    XattrMode, XattrName,
};
use crate::settings::LEASE;
use async_trait::async_trait;
use proptest::prelude::*;
use remote_store::{RemoteStore, WatchTask};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::task::AbortHandle;
use tokio::time::sleep;

const ROOT: InodeId = InodeId::ROOT;

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn file() -> NewInode {
    NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None }
}

async fn make(client: &MetaSession, text: &str) -> Attr {
    client.create(ROOT, name(text), file(), IfExists::Fail).await.expect("creates")
}

fn mode(mode: u32) -> AttrChange {
    AttrChange { mode: Some(mode), ..AttrChange::default() }
}

/// Waits until the client holds a lease.
async fn settle() {
    sleep(Duration::from_millis(50)).await;
}

#[tokio::test(start_paused = true)]
async fn a_question_that_was_asked_before_is_answered_from_memory() {
    let far = RemoteStore::new(1, 1000);
    let client = far.client();
    let made = make(&client, "a").await;
    for _ in 0..2 {
        assert_eq!(client.lookup(ROOT, name("a")).await.expect("is there").ino, made.ino);
    }
    assert_eq!((far.queries(), client.remembered()), (2, 0), "nobody watches");
    let _watching = WatchTask::start(&client);
    settle().await;
    for _ in 0..100 {
        assert_eq!(client.lookup(ROOT, name("a")).await.expect("is there").ino, made.ino);
        sleep(LEASE / 10).await;
    }
    assert_eq!((far.queries(), client.remembered()), (3, 99));
}

#[tokio::test(start_paused = true)]
async fn reading_a_directory_sends_few_requests() {
    const FILES: u64 = 2000;
    let far = RemoteStore::new(3, 0);
    let (reader, writer) = (far.client(), far.client());
    for number in 0..FILES {
        make(&writer, &format!("{number:06}")).await;
    }
    let _watching = WatchTask::start(&reader);
    settle().await;
    for number in 0..FILES {
        let attr = reader.lookup(ROOT, name(&format!("{number:06}"))).await.expect("is there");
        assert_eq!(reader.open(attr.ino).await.expect("opens").0, attr);
        sleep(Duration::from_micros(1)).await;
    }
    assert!(far.queries() < 50, "{} questions for {FILES} files", far.queries());
    // Changes by others are visible nevertheless.
    let last = name(&format!("{:06}", FILES - 1));
    let attr = reader.lookup(ROOT, last.clone()).await.expect("is there");
    writer.set_attr(attr.ino, mode(0o600)).await.expect("sets");
    assert_eq!(reader.lookup(ROOT, last).await.expect("is there").mode, 0o600);
}

#[tokio::test(start_paused = true)]
#[ignore = "long tier"]
async fn creating_files_sends_few_lookups_and_none_for_their_directory() {
    const FILES: u64 = 2000;
    let far = RemoteStore::new(3, 0);
    let (writer, other) = (far.client(), far.client());
    for number in 0..FILES {
        make(&other, &format!("{number:06} was there")).await;
    }
    let _watching = WatchTask::start(&writer);
    settle().await;
    for number in 0..FILES {
        let file = name(&format!("{number:06}"));
        let missing = writer.lookup(ROOT, file.clone()).await.expect_err("is not there yet");
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        let made = make(&writer, &file.to_string()).await;
        assert_eq!(writer.lookup(ROOT, file).await.expect("is there"), made);
        let directory = writer.attr(ROOT).await.expect("is there");
        assert_eq!((directory.size, directory.mtime), (FILES + number + 1, made.mtime));
        sleep(Duration::from_millis(1)).await;
    }
    assert!(far.queries() < 50, "{} questions for {FILES} files", far.queries());
    // New files of others are visible nevertheless.
    make(&other, "another").await;
    writer.lookup(ROOT, name("another")).await.expect("is there");
    assert_eq!(writer.attr(ROOT).await.expect("is there").size, 2 * FILES + 1);
}

#[tokio::test(start_paused = true)]
async fn what_was_given_up_and_is_done_later_is_seen() {
    let far = RemoteStore::new(8, 0);
    let client = far.client();
    let _watching = WatchTask::start(&client);
    settle().await;
    let made = make(&client, "a").await;
    far.delay();
    client.set_attr(made.ino, mode(0o600)).await.expect_err("takes too long");
    client.unlink(ROOT, name("a")).await.expect_err("takes too long");
    // The change completes only after this query.
    assert_eq!(client.attr(made.ino).await.expect("is there").mode, 0o644);
    assert_eq!(client.lookup(ROOT, name("a")).await.expect("is there").ino, made.ino);
    far.deliver().await;
    sleep(LEASE).await;
    assert_eq!(client.attr(made.ino).await.expect("is there").mode, 0o600);
    assert_eq!(client.lookup(ROOT, name("a")).await.expect_err("is gone").kind(), ErrorKind::NotFound);
}

#[tokio::test(start_paused = true)]
async fn changes_wait_for_a_client_that_keeps_its_lease_while_it_asks_nothing() {
    let far = RemoteStore::new(7, 0);
    let (one, two) = (far.client(), far.client());
    let watching = WatchTask::start(&one);
    let made = make(&two, "a").await;
    one.keep_lease();
    one.attr(made.ino).await.expect("is there");
    sleep(LEASE_IDLE + LEASE).await;
    watching.hang(true);
    let start = Instant::now();
    two.set_attr(made.ino, mode(1)).await.expect("sets");
    assert!(start.elapsed() > LEASE / 2, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn changes_do_not_wait_for_clients_that_are_idle_or_have_left() {
    let far = RemoteStore::new(7, 0);
    let (one, two) = (far.client(), far.client());
    let watching = WatchTask::start(&one);
    let made = make(&two, "a").await;
    settle().await;
    one.attr(made.ino).await.expect("is there");
    sleep(LEASE_IDLE + LEASE).await;
    // It hangs while it may still hold a lease, so others wait for it.
    watching.hang(true);
    let start = Instant::now();
    two.set_attr(made.ino, mode(1)).await.expect("sets");
    assert_eq!(start.elapsed(), Duration::ZERO, "it was idle");
    watching.hang(false);

    assert_eq!(one.attr(made.ino).await.expect("is there").mode, 1);
    settle().await;
    sleep(LEASE / 2).await;
    // It has forgotten what others changed meanwhile.
    one.attr(made.ino).await.expect("is there");
    let before = one.remembered();
    one.attr(made.ino).await.expect("is there");
    assert_eq!(one.remembered(), before + 1, "it is not idle any more");
    watching.hang(true);
    one.leave().await;
    let start = Instant::now();
    two.set_attr(made.ino, mode(2)).await.expect("sets");
    assert_eq!(start.elapsed(), Duration::ZERO, "it has left");
    watching.hang(false);
    sleep(LEASE).await;
    assert_eq!(one.attr(made.ino).await.expect("is there").mode, 2);
    assert_eq!(one.remembered(), before + 1, "and trusts nothing any more");
}

#[tokio::test(start_paused = true)]
async fn what_a_client_itself_changes_it_asks_for_anew() {
    let far = RemoteStore::new(2, 1000);
    let client = far.client();
    let _watching = WatchTask::start(&client);
    settle().await;
    let (a, b) = (make(&client, "a").await, make(&client, "b").await);
    client.link(b.ino, ROOT, name("c")).await.expect("links");
    for ino in [a.ino, b.ino] {
        client.attr(ino).await.expect("is there");
    }
    client.rename((ROOT, name("a")), (ROOT, name("b")), RenameMode::Replace).await.expect("renames");
    assert_eq!(client.attr(b.ino).await.expect("is there").nlink, 1, "a name of what was replaced is gone");
    assert_eq!(client.lookup(ROOT, name("a")).await.expect_err("was moved").kind(), ErrorKind::NotFound);
    assert_eq!(client.lookup(ROOT, name("b")).await.expect("is there").ino, a.ino);
    let directory = NewInode { kind: NewKind::Directory, ..file() };
    let directory = client.create(ROOT, name("d"), directory, IfExists::Fail).await.expect("creates");
    client.attr(directory.ino).await.expect("is there");
    client.rmdir(ROOT, name("d")).await.expect("removes");
    assert_eq!(client.attr(directory.ino).await.expect("is remembered by metadata").nlink, 0);
}

#[tokio::test(start_paused = true)]
async fn a_name_that_could_not_be_made_as_it_exists_is_found_at_once() {
    let far = RemoteStore::new(3, 0);
    let (one, two) = (far.client(), far.client());
    let watching = WatchTask::start(&one);
    settle().await;
    assert_eq!(one.lookup(ROOT, name("a")).await.expect_err("is not there").kind(), ErrorKind::NotFound);
    watching.hang(true);
    let making = tokio::spawn(async move { make(&two, "a").await });
    sleep(Duration::from_millis(1)).await;
    assert!(!making.is_finished(), "it waits until the first client is told");
    let exists = one.create(ROOT, name("a"), file(), IfExists::Fail).await.expect_err("is there");
    assert_eq!(exists.kind(), ErrorKind::Exists);
    let found = one.lookup(ROOT, name("a")).await.expect("is there");
    assert_eq!(found.ino, making.await.expect("no panic").ino);
}

#[tokio::test(start_paused = true)]
async fn what_another_client_changes_is_forgotten_before_that_one_knows_that_it_is_done() {
    let far = RemoteStore::new(3, 5000);
    let (one, two) = (far.client(), far.client());
    let _watching = (WatchTask::start(&one), WatchTask::start(&two));
    settle().await;
    let made = make(&one, "a").await;
    for round in 0..200 {
        two.set_attr(made.ino, mode(round)).await.expect("sets");
        assert_eq!(one.attr(made.ino).await.expect("is there").mode, round);
        assert_eq!(one.attr(made.ino).await.expect("is there").mode, round);
    }
    assert!(one.remembered() >= 150, "{} of 400 from memory", one.remembered());
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_was_under_way_when_its_subject_changed_is_not_remembered() {
    let far = RemoteStore::new(4, 20_000);
    let (one, two) = (far.client(), far.client());
    let _watching = WatchTask::start(&one);
    settle().await;
    let made = make(&two, "a").await;
    for round in 0..200 {
        let asked = one.attr(made.ino);
        let (asked, changed) = tokio::join!(asked, two.set_attr(made.ino, mode(round)));
        asked.expect("is there");
        changed.expect("sets");
        assert_eq!(one.attr(made.ino).await.expect("is there").mode, round);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_lease_nothing_is_answered_from_memory_and_with_the_next_it_is_again() {
    let far = RemoteStore::new(5, 1000);
    let (one, two) = (far.client(), far.client());
    let watching = WatchTask::start(&one);
    settle().await;
    let (a, b) = (make(&one, "a").await, make(&one, "b").await);
    for ino in [a.ino, b.ino] {
        one.attr(ino).await.expect("is there");
    }
    watching.hang(true);
    let start = Instant::now();
    two.set_attr(a.ino, mode(0o600)).await.expect("sets");
    assert!(start.elapsed() < LEASE + Duration::from_millis(100), "others wait no longer than the lease");
    let before = (far.queries(), one.remembered());
    assert_eq!(one.attr(a.ino).await.expect("is there").mode, 0o600);
    one.attr(b.ino).await.expect("is there");
    assert_eq!((far.queries(), one.remembered()), (before.0 + 2, before.1));

    watching.hang(false);
    sleep(LEASE / 2).await;
    one.attr(b.ino).await.expect("is there");
    assert_eq!(one.remembered(), before.1 + 1, "nothing of it was lost");
    assert_eq!(one.attr(a.ino).await.expect("is there").mode, 0o600);
}

#[tokio::test(start_paused = true)]
async fn a_late_watch_is_no_outage_while_the_leader_answers_catch_ups() {
    let far = RemoteStore::new(5, 1000);
    let client = far.client();
    let _watching = WatchTask::start(&client);
    settle().await;
    far.watch_us.store((10 * LEADER_SILENCE_MAX).as_micros() as u64, Ordering::Relaxed);
    for _ in 0..4 {
        sleep(LEADER_SILENCE_MAX * 3 / 4).await;
        assert_eq!(client.outage(), None);
        assert!(client.catch_up(&|_| {}).await.expect("answers"));
    }
    sleep(LEADER_SILENCE_MAX * 5 / 4).await;
    assert!(client.outage().is_some_and(|time| time < 2 * LEADER_SILENCE_MAX), "it counts from the last answer");
}

#[tokio::test(start_paused = true)]
async fn in_an_outage_a_live_name_comes_from_memory_only_if_nobody_changes_the_namespace() {
    for is_unchanging in [false, true] {
        let far = RemoteStore::new(5, 1000);
        let client = far.client();
        if is_unchanging {
            client.set_unchanging();
        }
        let _watching = WatchTask::start(&client);
        settle().await;
        make(&client, "a").await;
        far.watch_us.store((10 * LEADER_SILENCE_MAX).as_micros() as u64, Ordering::Relaxed);
        sleep(2 * LEADER_SILENCE_MAX).await;
        assert!(client.outage().is_some());

        let before = far.queries();
        client.lookup(ROOT, name("a")).await.expect("is there");
        assert_eq!(far.queries() == before, is_unchanging);
        assert_eq!(client.may_recall(), is_unchanging);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_begins_with_an_empty_cache() {
    let far = RemoteStore::new(6, 1000);
    let client = far.client();
    let watching = WatchTask::start(&client);
    settle().await;
    let made = make(&client, "a").await;
    client.attr(made.ino).await.expect("is there");
    drop(watching);
    let _watching = WatchTask::start(&client);
    settle().await;
    let before = far.queries();
    client.attr(made.ino).await.expect("is there");
    assert_eq!(far.queries(), before + 1);
    // Moved shards are not reported. A client that notices them asks again.
    client.forget(made.ino);
    client.attr(made.ino).await.expect("is there");
    assert_eq!(far.queries(), before + 2);
}

#[tokio::test(start_paused = true)]
async fn an_operation_that_was_under_way_when_watching_began_is_seen() {
    let far = RemoteStore::new(8, 10_000);
    let made = make(&far.client(), "a").await;
    far.command_us.store(30_000, Ordering::Relaxed);
    for round in 0..100 {
        let client = far.client();
        let watch_and_ask = async {
            let watching = WatchTask::start(&client);
            for _ in 0..10 {
                client.attr(made.ino).await.expect("is there");
            }
            watching
        };
        let (changed, _watching) = tokio::join!(client.set_attr(made.ino, mode(round)), watch_and_ask);
        changed.expect("sets");
        assert_eq!(client.attr(made.ino).await.expect("is there").mode, round);
    }
}

#[tokio::test(start_paused = true)]
async fn an_operation_that_is_given_up_is_forgotten_too() {
    let far = RemoteStore::new(7, 10_000);
    let client = far.client();
    let _watching = WatchTask::start(&client);
    settle().await;
    let made = make(&client, "a").await;
    client.attr(made.ino).await.expect("is there");
    let before = far.queries();
    let given_up = timeout(Duration::from_micros(1), client.set_attr(made.ino, mode(0o600)));
    given_up.await.expect_err("takes longer");
    // The task continues without its caller.
    settle().await;
    assert_eq!(client.attr(made.ino).await.expect("is there").mode, 0o600);
    assert_eq!(far.queries(), before, "the answer came, if to nobody");
}

/// The next action of one of two clients.
#[derive(Clone, Debug)]
enum ClientStep {
    Op(MetaOp),
    Ask(MetaQuery),
    Hang(bool),
    Wait(Duration),
}

fn inode() -> impl Strategy<Value = InodeId> {
    (1u64..8).prop_map(InodeId)
}

fn directory() -> impl Strategy<Value = InodeId> {
    prop_oneof![3 => Just(ROOT), 1 => inode()]
}

fn any_name() -> impl Strategy<Value = Name> {
    proptest::sample::select(vec!["a", "b", "c"]).prop_map(name)
}

fn attribute() -> impl Strategy<Value = XattrName> {
    proptest::sample::select(vec!["user.a", "user.b"]).prop_map(|text| XattrName::new(text).expect("a name"))
}

fn op() -> impl Strategy<Value = MetaOp> {
    let kind = prop_oneof![Just(NewKind::File), Just(NewKind::Directory), Just(NewKind::Symlink(b"a".to_vec()))];
    let if_exists = prop_oneof![Just(IfExists::Fail), Just(IfExists::Keep), Just(IfExists::Replace)];
    let rename = prop_oneof![Just(RenameMode::Replace), Just(RenameMode::Exchange), Just(RenameMode::NoReplace)];
    prop_oneof![
        4 => (directory(), any_name(), kind, if_exists).prop_map(|(parent, name, kind, if_exists)| {
            MetaOp::Create { parent, name, inode: NewInode { kind, ..file() }, if_exists, content: None }
        }),
        2 => (directory(), any_name()).prop_map(|(parent, name)| MetaOp::Unlink { parent, name }),
        2 => (directory(), any_name()).prop_map(|(parent, name)| MetaOp::Rmdir { parent, name }),
        2 => (inode(), directory(), any_name()).prop_map(|(ino, parent, name)| MetaOp::Link { ino, parent, name }),
        4 => (directory(), any_name(), directory(), any_name(), rename).prop_map(|(parent, name, new_parent, new_name, mode)| {
            MetaOp::Rename { parent, name, new_parent, new_name, mode }
        }),
        2 => (inode(), 0u32..0o777).prop_map(|(ino, bits)| MetaOp::SetAttr { ino, change: mode(bits) }),
        1 => (inode(), attribute()).prop_map(|(ino, name)| {
            MetaOp::SetXattr { ino, name, value: b"v".to_vec(), mode: XattrMode::Either }
        }),
        1 => (inode(), attribute()).prop_map(|(ino, name)| MetaOp::RemoveXattr { ino, name }),
    ]
}

fn query() -> impl Strategy<Value = MetaQuery> {
    prop_oneof![
        4 => (directory(), any_name()).prop_map(|(parent, name)| MetaQuery::Lookup { parent, name }),
        4 => inode().prop_map(MetaQuery::Attr),
        2 => inode().prop_map(MetaQuery::Open),
        2 => directory().prop_map(|ino| MetaQuery::List { ino, after: None, limit: 2, extents: false }),
        1 => directory().prop_map(|ino| MetaQuery::List { ino, after: Some(name("a")), limit: 9, extents: false }),
        1 => inode().prop_map(MetaQuery::Parent),
        1 => inode().prop_map(MetaQuery::ReadLink),
        1 => inode().prop_map(MetaQuery::Xattrs),
        1 => (inode(), attribute()).prop_map(|(ino, name)| MetaQuery::Xattr { ino, name }),
    ]
}

fn step() -> impl Strategy<Value = ClientStep> {
    prop_oneof![
        6 => op().prop_map(ClientStep::Op),
        12 => query().prop_map(ClientStep::Ask),
        1 => any::<bool>().prop_map(ClientStep::Hang),
        1 => (0u64..300).prop_map(|ms| ClientStep::Wait(Duration::from_millis(ms))),
    ]
}

fn paused() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().expect("a runtime")
}

async fn walk(seed: u64, steps: Vec<(usize, ClientStep)>) -> u64 {
    let far = RemoteStore::new(seed, 3000);
    let clients = [far.client(), far.client()];
    let watching = [WatchTask::start(&clients[0]), WatchTask::start(&clients[1])];
    for (who, step) in steps {
        match step {
            // Whatever the outcome is, it is the same for both.
            ClientStep::Op(op) => drop(clients[who].apply(op).await),
            ClientStep::Ask(query) => {
                let expected = far.memory.query_now(&query);
                let answer = clients[who].cache().query(query.clone(), Freshness::Now).await;
                let kinds = (answer.as_ref().err().map(Error::kind), expected.as_ref().err().map(Error::kind));
                assert_eq!(kinds.0, kinds.1, "client {who}: {query:?}");
                assert_eq!(answer.ok(), expected.ok(), "client {who}: {query:?}");
            }
            ClientStep::Hang(hangs) => watching[who].hang(hangs),
            ClientStep::Wait(time) => sleep(time).await,
        }
    }
    clients.iter().map(MetaSession::remembered).sum()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// Two clients take turns. Each gets the answers that the store would give.
    #[test]
    #[ignore = "long tier"]
    fn memory_never_differs_from_the_store(
        seed in any::<u64>(),
        steps in prop::collection::vec((0usize..2, step()), 1..120),
    ) {
        paused().block_on(walk(seed, steps));
    }
}

/// Clients run concurrently. After an acknowledged change, no client sees an older state.
#[test]
#[ignore = "long tier"]
fn memory_is_never_older_than_what_was_acknowledged() {
    const FILES: usize = 4;
    let mut remembered = 0;
    for seed in 1..20 {
        remembered += paused().block_on(async {
            let far = RemoteStore::new(seed, 8000);
            let mut files = Vec::new();
            for file in 0..FILES {
                files.push((make(&far.client(), &file.to_string()).await.ino, AtomicU64::new(0)));
            }
            let files = Arc::new(files);
            let clients: Vec<MetaSession> = (0..3).map(|_| far.client()).collect();
            let watching: Vec<WatchTask> = clients.iter().map(WatchTask::start).collect();
            let mut work = JoinSet::new();
            // The tasks write the files in turn. The last clients only read.
            for task in 0..2 * clients.len() {
                let client = clients[task % clients.len()].clone();
                work.spawn(read_and_write(far.clone(), client, files.clone(), task));
            }
            let hanging = async {
                loop {
                    let which = &watching[far.random() as usize % watching.len()];
                    which.hang(true);
                    sleep(Duration::from_millis(far.random() % 2500)).await;
                    which.hang(false);
                    sleep(Duration::from_millis(far.random() % 2500)).await;
                }
            };
            let all = async {
                while let Some(done) = work.join_next().await {
                    done.expect("no answer is too old")
                }
            };
            tokio::select! { () = all => (), () = hanging => () }
            clients.iter().map(MetaSession::remembered).sum::<u64>()
        });
    }
    assert!(remembered > 1000, "{remembered} answers were from memory");
}

/// Reads any file, and writes the one with the client's own number.
async fn read_and_write(far: Arc<RemoteStore>, client: MetaSession, files: Arc<Vec<(InodeId, AtomicU64)>>, own: usize) {
    for _ in 0..300 {
        let at = far.random() as usize % (files.len() + 1);
        let (ino, acknowledged) = files.get(at).or(files.get(own)).unwrap_or(&files[0]);
        let floor = acknowledged.load(Ordering::Relaxed);
        if at == files.len() && own < files.len() {
            let mtime = Some(SetTime::At(Timestamp { seconds: floor as i64 + 1, nanos: 0 }));
            client.set_attr(*ino, AttrChange { mtime, ..AttrChange::default() }).await.expect("sets");
            acknowledged.store(floor + 1, Ordering::Relaxed);
        } else {
            let now = client.attr(*ino).await.expect("is there").mtime.seconds as u64;
            assert!(now >= floor, "{now} after {floor} was acknowledged");
        }
        sleep(Duration::from_micros(far.random() % 20_000)).await;
    }
}
