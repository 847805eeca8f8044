//! Three metadata nodes in one process: elections, restarts, redirects and replicas.

use crate::cluster::{TIMEOUT, TestCluster, directory, keep_no_versions, mkdir, name, names};
use crate::seeded::scenario;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;
use torchfs_meta::MetaSettings;
use torchfs_meta::kv::{END, KeyValue};
use torchfs_meta::raft::Compaction;
use torchfs_protocol::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_protocol::meta::maintenance::ChangeAuthor;
use torchfs_protocol::meta::{
    Allocate, ChangedObject, Command, ContentChange, FileLock, IfExists, InternalOp, LockAction, LockMode, LockOwner,
    MetaOp, MetaQuery, MetaSession, MetaStore, NewInode, NewKind, NodeState, OpReply, RenameMode, SetTime, Timestamp,
};
use torchfs_protocol::rpc::MetaFault;
use torchfs_protocol::{ClientId, ErrorKind, InodeId, MetaId, NodeId, NodeUuid, RequestId};

const ROOT: InodeId = InodeId::ROOT;

/// Compares all replicas and returns their content. The leader sometimes makes changes itself; the comparison is then
/// repeated.
async fn equal_replicas(cluster: &TestCluster) -> Vec<KeyValue> {
    let all =
        |node: &torchfs_meta::MetaNode| node.state().view().expect("view").scan(&[], &END, usize::MAX).expect("scans");
    let begin = Instant::now();
    loop {
        cluster.settle().await;
        let mut dumps: Vec<Vec<KeyValue>> = cluster.nodes.values().map(all).collect();
        if dumps.iter().all(|other| other == &dumps[0]) {
            return dumps.swap_remove(0);
        }
        assert!(begin.elapsed() < TIMEOUT, "replicas differ");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn command(op: MetaOp) -> Command {
    Command { request: RequestId { client: ClientId::random(), sequence: 1 }, answered_below: 1, op: op.into() }
}

fn mkdir_op(text: &str) -> MetaOp {
    MetaOp::Create { parent: ROOT, name: name(text), inode: directory(), if_exists: IfExists::Fail, content: None }
}

#[test]
fn a_new_cluster_elects_a_leader_and_applies() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "a").await;
        assert_eq!(names(&session).await, BTreeSet::from(["a".to_string()]));
        let status = session.status().await.expect("status");
        assert_eq!(status.leader, cluster.leader().await);
        assert_eq!(status.metas.len(), 3);
        let states: Vec<_> = status.metas.iter().map(|meta| meta.state.as_str()).collect();
        assert_eq!(states.iter().filter(|&&state| state == "leader").count(), 1, "{states:?}");
    });
}

/// A leader that continued after a restart would not know which of its last entries are committed.
#[test]
#[ignore = "long tier"]
fn the_last_directory_is_listed_right_after_all_nodes_were_restarted() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        for round in 0..3 {
            mkdir(&cluster.session().await, &round.to_string()).await;
            let ids: Vec<_> = cluster.nodes.keys().copied().collect();
            ids.iter().for_each(|id| cluster.kill(*id));
            for id in ids {
                cluster.restart(id).await;
            }
            assert_eq!(names(&cluster.session().await).await.len(), round + 1);
        }
    });
}

/// Regression: after a clean restart of all nodes, the namespace of the prototype was empty.
#[test]
#[ignore = "long tier"]
fn everything_is_there_after_all_nodes_were_restarted() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let all: Vec<_> = cluster.peers.keys().copied().collect();
        for round in 0..2 {
            let session = cluster.session().await;
            let before = names(&session).await;
            for number in 0..10 {
                mkdir(&session, &format!("{round}-{number}")).await;
            }
            assert_eq!(names(&session).await.len(), before.len() + 10);
            let cluster_id = session.status().await.expect("status").cluster;
            drop(session);
            if round == 0 {
                cluster.stop_all().await;
            } else {
                all.iter().for_each(|&id| cluster.kill(id));
            }
            for &id in &all {
                cluster.restart(id).await;
            }
            let session = cluster.session().await;
            assert_eq!(names(&session).await.len(), before.len() + 10);
            assert_eq!(session.status().await.expect("status").cluster, cluster_id);
            let taken = session.create(ROOT, name("0-0"), directory(), IfExists::Fail).await.expect_err("is there");
            assert_eq!(taken.kind(), ErrorKind::Exists);
        }
    });
}

/// Regression: a follower of the prototype answered remove and rename with success but did nothing.
#[test]
fn followers_name_the_leader_and_do_nothing() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "a").await;
        let leader = cluster.leader().await;
        for (_, follower) in cluster.nodes.iter().filter(|(id, _)| **id != leader) {
            let service = follower.service();
            let rmdir = MetaOp::Rmdir { parent: ROOT, name: name("a") };
            let author = ChangeAuthor { token: None, client: String::new() };
            let refused = [
                service.apply(author, command(rmdir)).await.expect_err("not the leader"),
                service.query(MetaQuery::Attr(ROOT)).await.expect_err("not the leader"),
            ];
            for fault in refused {
                let MetaFault::NotLeader(Some(hint)) = fault else { panic!("{fault:?}") };
                assert_eq!((hint.id, &hint.addr), (leader, &cluster.peers[&leader]));
            }
        }
        assert_eq!(names(&session).await.len(), 1);
    });
}

/// A stolen certificate must not stop others: it could mark a running storage node as down, or release locks.
#[test]
fn addresses_and_locks_of_others_cannot_be_taken() {
    scenario(async {
        let cluster = TestCluster::start(1, MetaSettings::default()).await;
        let session = cluster.session().await;
        let register = |uuid| MetaOp::Register {
            uuid: NodeUuid(uuid),
            addr: "127.0.0.1:7200".to_owned(),
            domain: "host=h1".parse().expect("a domain"),
            capacity_bytes: 1 << 30,
        };
        session.apply(register(1)).await.expect("registers");
        assert_eq!(session.apply(register(2)).await.expect_err("is taken").kind(), ErrorKind::Exists);
        assert_eq!(session.map().await.expect("answers").nodes[0].state, NodeState::Up);

        let inode = NewInode { kind: NewKind::File, ..directory() };
        let file = session.create(ROOT, name("f"), inode, IfExists::Fail).await.expect("creates").ino;
        let owner = LockOwner { client: session.client(), number: 1 };
        let lock = FileLock { owner, pid: 1, mode: LockMode::Exclusive, start: 0, end: 9 };
        session.set_lock(file, LockAction::Try, lock).await.expect("locks");
        let other = cluster.session().await;
        let seen = other.conflicting_lock(file, lock).await.expect("answers");
        assert_eq!(seen, None, "a client does not conflict with itself");
        let released = other.set_lock(file, LockAction::Release, lock).await.expect_err("is not its own");
        assert_eq!(released.kind(), ErrorKind::PermissionDenied);
        let own = FileLock { owner: LockOwner { client: other.client(), number: 1 }, ..lock };
        let seen = other.conflicting_lock(file, own).await.expect("answers").expect("is locked");
        assert_ne!(seen.owner.client, session.client(), "the id of another client is a secret");
    });
}

/// Regression: the prototype logged errors in `apply` and returned success.
#[test]
fn every_outcome_reaches_the_caller() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        mkdir(&session, "a").await;
        let exists = session.create(ROOT, name("a"), directory(), IfExists::Fail).await.expect_err("taken");
        assert_eq!(exists.kind(), ErrorKind::Exists);
        let missing =
            session.rename((ROOT, name("b")), (ROOT, name("c")), RenameMode::Replace).await.expect_err("missing");
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        let replies = session.batch(vec![mkdir_op("a"), mkdir_op("b")]).await.expect("a batch");
        assert_eq!(replies[0].as_ref().expect_err("taken").kind(), ErrorKind::Exists);
        assert!(matches!(replies[1], Ok(OpReply::Named { .. })));
        let too_many = session.batch(vec![mkdir_op("x"); 1025]).await.expect_err("too many");
        assert_eq!(too_many.kind(), ErrorKind::InvalidInput);
        let collect = InternalOp::Collect { before: Timestamp::default(), clients_before: Timestamp::default() };
        let internal = session.apply(MetaOp::Internal(collect)).await.expect_err("not for clients");
        assert_eq!(internal.kind(), ErrorKind::NotPermitted);
    });
}

/// One operation collects at most 256 inodes. At one operation per minute, the space of a large directory would be free
/// only after hours.
#[test]
#[ignore = "long tier"]
fn everything_that_is_old_enough_is_collected_at_once() {
    scenario(collects_everything());
}

async fn collects_everything() {
    let settings = MetaSettings {
        garbage_grace: Duration::from_secs(1),
        collect_interval: Duration::from_secs(6),
        open_files_expiry: Duration::from_secs(1),
        ..MetaSettings::default()
    };
    let cluster = TestCluster::start(1, settings).await;
    let session = cluster.session().await;
    keep_no_versions(&session).await;
    let mut made = Vec::new();
    for batch in 0..5 {
        let ops = (0..500).map(|number| mkdir_op(&format!("{batch}-{number}"))).collect();
        made.extend(session.batch(ops).await.expect("creates"));
    }
    let names = |batch| (0..500).map(move |number| name(&format!("{batch}-{number}")));
    for batch in 0..5 {
        let ops = names(batch).map(|name| MetaOp::Rmdir { parent: ROOT, name }).collect();
        assert!(session.batch(ops).await.expect("removes").iter().all(Result::is_ok));
    }
    let begin = Instant::now();
    for reply in made {
        let OpReply::Named { attr, .. } = reply.expect("made") else { panic!("no attributes") };
        while session.attr(attr.ino).await.is_ok() {
            assert!(begin.elapsed() < Duration::from_secs(36), "inode {} is still there", attr.ino);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Regression: a script that ran the command line more than once a second made the metadata grow without limit, because
/// only 64 clients were forgotten per minute.
#[test]
#[ignore = "long tier"]
fn clients_that_fell_silent_are_forgotten_however_many_there_are() {
    scenario(async {
        const CLIENTS: usize = 1000;
        let (client_expiry, collect_interval) = (Duration::from_secs(1), Duration::from_secs(6));
        let settings = MetaSettings { client_expiry, collect_interval, ..MetaSettings::default() };
        let cluster = TestCluster::start(1, settings).await;
        let client = cluster.client().await;
        let missing = |number: usize| MetaOp::Unlink { parent: ROOT, name: name(&format!("{number}")) };
        for first in (0..CLIENTS).step_by(100) {
            let asked = (first..first + 100).map(|number| client.apply(command(missing(number))));
            assert!(futures::future::join_all(asked).await.iter().all(Result::is_err));
        }
        // `0d` in docs/internals/metadata-state.md.
        let known = || {
            let view = cluster.nodes.values().next().expect("a node").state().view().expect("view");
            view.scan(&[0x0d], &[0x0e], usize::MAX).expect("scans").len()
        };
        let begin = Instant::now();
        while known() > 10 {
            assert!(begin.elapsed() < TIMEOUT, "{} clients are still known", known());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
}

#[test]
#[ignore = "long tier"]
fn a_command_that_comes_again_is_answered_as_before_also_by_another_leader() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let client = cluster.client().await;
        let command = command(mkdir_op("once"));
        let first = client.apply(command.clone()).await.expect("creates");
        assert_eq!(client.apply(command.clone()).await.expect("again"), first);
        let leader = cluster.leader().await;
        cluster.kill(leader);
        assert_eq!(client.apply(command).await.expect("from another leader"), first);
    });
}

/// Followers receive a snapshot if the entries that they lack are purged. In the end, all replicas are equal byte for
/// byte.
#[test]
#[ignore = "long tier"]
fn replicas_are_equal_byte_by_byte_also_one_restored_by_snapshot() {
    scenario(async {
        let compaction = Compaction { entries: 100, keep: 10 };
        let mut cluster = TestCluster::start(3, MetaSettings { compaction, ..MetaSettings::default() }).await;
        let session = cluster.session().await;
        mkdir(&session, "first").await;
        let leader = cluster.leader().await;
        let lagging = *cluster.peers.keys().find(|&&id| id != leader).expect("a follower");
        cluster.stop(lagging).await;
        random_work(&session, 400).await;
        let begin = Instant::now();
        while cluster.nodes[&cluster.leader().await].consensus().purged().is_none_or(|index| index < 200) {
            assert!(begin.elapsed() < TIMEOUT, "the log is never purged");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        cluster.restart(lagging).await;
        random_work(&session, 50).await;
        assert!(equal_replicas(&cluster).await.len() > 100);
        for id in cluster.peers.keys() {
            let snapshots = std::fs::read_dir(cluster.data(*id).join("snapshots")).expect("lists");
            assert_eq!(snapshots.count(), 0, "node {id} has no copy of its state and no leftover");
        }
        // The state is the same after a restart of the restored node.
        cluster.stop(lagging).await;
        cluster.restart(lagging).await;
        mkdir(&session, "last").await;
        equal_replicas(&cluster).await;
    });
}

/// Creates, renames and removes numbered names. Some operations fail on purpose.
async fn random_work(session: &MetaSession, count: u64) {
    let mut random = count;
    let mut next = |bound: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };
    for _ in 0..count {
        let (one, other) = (name(&format!("n{}", next(200))), name(&format!("n{}", next(200))));
        let outcome = match next(6) {
            0 => session.rmdir(ROOT, one).await.err(),
            1 => session.rename((ROOT, one), (ROOT, other), RenameMode::Replace).await.err(),
            _ => session.create(ROOT, one, directory(), IfExists::Fail).await.err(),
        };
        if let Some(error) = outcome {
            assert!(matches!(error.kind(), ErrorKind::Exists | ErrorKind::NotFound), "{error}");
        }
    }
}

/// Eight clients create numbered directories while the leader is stopped repeatedly. No directory is lost or created
/// twice.
#[test]
#[ignore = "long tier"]
fn nothing_is_lost_or_doubled_when_leaders_stop() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let enough = Arc::new(AtomicBool::new(false));
        let mut clients = tokio::task::JoinSet::new();
        for client in 0..8 {
            let (session, enough) = (cluster.session().await, enough.clone());
            clients.spawn(async move {
                let mut number = 0;
                while !enough.load(Ordering::Relaxed) {
                    mkdir(&session, &format!("{client}-{number}")).await;
                    number += 1;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                number
            });
        }
        let watch = cluster.session().await;
        for round in 0..4 {
            let leader = cluster.leader().await;
            if round % 2 == 0 {
                cluster.kill(leader)
            } else {
                cluster.stop(leader).await
            }
            let begin = Instant::now();
            mkdir(&watch, &format!("after-{round}")).await;
            assert!(begin.elapsed() < Duration::from_secs(20), "the others take over");
            cluster.restart(leader).await;
        }
        enough.store(true, Ordering::Relaxed);
        let made: u64 = clients.join_all().await.into_iter().sum();
        let found = names(&watch).await;
        assert_eq!(found.len() as u64, made + 4, "every acknowledged directory once");
        equal_replicas(&cluster).await;
    });
}

/// Collects the names of changes after `seen`, until `last` is among them. Returns the names and the last number.
async fn changes_until(session: &MetaSession, mut seen: u64, last: &str) -> (Vec<String>, u64) {
    let mut told = Vec::new();
    while !told.iter().any(|name| name == last) {
        let changes = session.watch(Some(seen)).await.expect("answers");
        seen = changes.upto;
        let changed = changes.changed.expect("the other nodes remember what their leader told");
        let names = changed.into_iter().flat_map(|changed| changed.what).filter_map(|change| match change {
            ChangedObject::Name(_, name) => Some(name.to_string()),
            ChangedObject::Inode(_) => None,
        });
        told.extend(names);
    }
    (told, seen)
}

#[test]
#[ignore = "long tier"]
fn a_watcher_misses_nothing_when_the_leader_changes() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let (watcher, session) = (cluster.session().await, cluster.session().await);
        let start = watcher.watch(None).await.expect("answers").upto;
        let directories: Vec<String> = (0..20).map(|number| format!("directory-{number:02}")).collect();
        for directory in &directories[..10] {
            mkdir(&session, directory).await;
        }
        let (told, seen) = changes_until(&watcher, start, &directories[9]).await;
        assert_eq!(told, directories[..10]);
        let leader = cluster.leader().await;
        cluster.kill(leader);
        for directory in &directories[10..] {
            mkdir(&session, directory).await;
        }
        let watching = tokio::time::timeout(TIMEOUT, changes_until(&watcher, seen, &directories[19]));
        assert_eq!(watching.await.expect("it goes on").0, directories[10..]);
    });
}

#[test]
#[ignore = "long tier"]
fn three_nodes_conform() {
    scenario(async {
        // The nodes that the suite registers do not run.
        let settings = MetaSettings { node_down_after: Duration::from_secs(3600), ..MetaSettings::default() };
        let running: parking_lot::Mutex<Option<TestCluster>> = parking_lot::Mutex::default();
        let fresh = || async {
            let cluster = TestCluster::start(3, settings).await;
            cluster.wait_for_format_level(settings.format_level).await;
            let client = cluster.client().await;
            *running.lock() = Some(cluster);
            client as Arc<dyn MetaStore>
        };
        torchfs_protocol::meta::conformance::run(fresh).await;
    });
}

#[test]
fn every_node_knows_what_its_peers_report() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        cluster.leader().await;
        let begin = Instant::now();
        for node in cluster.nodes.values() {
            let mut reports = node.consensus().reports().peers();
            while reports.values().filter(|peer| peer.report.is_ok()).count() < 2 {
                assert!(begin.elapsed() < TIMEOUT, "{reports:?}");
                tokio::time::sleep(Duration::from_millis(50)).await;
                reports = node.consensus().reports().peers();
            }
            for peer in reports.into_values() {
                let report = peer.report.expect("a report");
                assert!(report.disk.capacity_bytes >= report.disk.available_bytes && report.disk.available_bytes > 0);
                assert!(Timestamp::from(std::time::SystemTime::now()).since(report.clock) < TIMEOUT);
            }
        }
    });
}

/// Regression: each of any number of clients could have megabytes of answers stored for an hour.
#[test]
#[ignore = "long tier"]
fn silent_clients_are_forgotten_sooner_when_their_answers_take_much_room() {
    scenario(async {
        let (client_expiry_min, collect_interval) = (Duration::from_secs(1), Duration::from_secs(2));
        let settings = MetaSettings { client_expiry_min, collect_interval, ..MetaSettings::default() };
        let (little, much) = tokio::join!(
            TestCluster::start(1, settings),
            TestCluster::start(1, MetaSettings { kept_answers_bytes_max: 1000, ..settings })
        );
        // `0f` in docs/internals/metadata-state.md.
        let answers = |cluster: &TestCluster| {
            let view = cluster.nodes.values().next().expect("a node").state().view().expect("view");
            view.scan(&[0x0f], &[0x10], usize::MAX).expect("scans").len()
        };
        for cluster in [&little, &much] {
            let client = cluster.client().await;
            for number in 0..50 {
                client.apply(command(mkdir_op(&number.to_string()))).await.expect("creates");
            }
        }
        let begin = Instant::now();
        while answers(&much) >= 50 {
            assert!(begin.elapsed() < TIMEOUT, "{} answers are still kept", answers(&much));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(answers(&little) >= 50, "a client may retry for an hour");
    });
}

/// Regression: a metadata node that was downgraded to the previous release voted and led. Its state differed from then
/// on.
#[test]
#[ignore = "long tier"]
fn a_metadata_node_put_back_to_an_older_release_takes_no_part_until_it_is_upgraded_again() {
    scenario(async {
        let latest = MetaSettings::default();
        let mut cluster = TestCluster::start(3, latest).await;
        let session = cluster.session().await;
        mkdir(&session, "before").await;
        cluster.wait_for_format_level(latest.format_level).await;
        let begin = Instant::now();
        // This is the leader, so the other nodes elect a new one.
        let old = cluster.leader().await;
        cluster.stop(old).await;
        cluster.settings = MetaSettings { format_level: 13, ..latest };
        cluster.restart(old).await;
        let state = async || {
            let status = session.status().await.expect("status");
            status.metas.into_iter().find(|meta| meta.id == old).expect("is a member").state
        };
        while state().await != "outdated" {
            assert!(begin.elapsed() < TIMEOUT, "the old release is not noticed: {}", state().await);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let applied = cluster.nodes[&old].consensus().applied();
        for number in 0..5 {
            mkdir(&session, &number.to_string()).await;
        }
        assert_eq!(cluster.nodes[&old].consensus().applied(), applied);
        cluster.stop(old).await;
        cluster.settings = latest;
        cluster.restart(old).await;
        mkdir(&session, "after").await;
        equal_replicas(&cluster).await;
        assert_eq!(names(&session).await.len(), 7);
    });
}

/// Regression: the leader founded the cluster before all nodes had reported, and the first files got no hashes.
#[test]
fn a_new_cluster_has_the_format_level_of_its_oldest_node_from_the_start() {
    scenario(async {
        let latest = MetaSettings::default();
        for (format_level, delay_ms) in [(latest.format_level, 0), (latest.format_level, 1050), (13, 1150), (13, 0)] {
            let mut cluster = TestCluster { is_insecure: true, ..TestCluster::new(3, latest) };
            cluster.restart(MetaId(1)).await;
            cluster.restart(MetaId(2)).await;
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            cluster.settings.format_level = format_level;
            cluster.restart(MetaId(3)).await;
            let level_at_founding = async |node: &torchfs_meta::MetaNode| {
                node.cluster().wait_for(Option::is_some).await.expect("runs");
                node.state().format_level()
            };
            let levels = futures::future::join_all(cluster.nodes.values().map(level_at_founding));
            assert_eq!(tokio::time::timeout(TIMEOUT, levels).await.expect("is founded"), [format_level; 3]);
            mkdir(&cluster.session().await, "first").await;
            cluster.stop_all().await;
        }
    });
}

/// Metadata nodes are upgraded one after the other. Until the last one is upgraded, all of them apply entries as 0.7
/// does.
#[test]
#[ignore = "long tier"]
fn a_rolling_upgrade_changes_the_format_level_when_every_node_has_the_new_release() {
    scenario(async {
        let latest = MetaSettings::default();
        let mut cluster = TestCluster::start(3, MetaSettings { format_level: 13, ..latest }).await;
        cluster.wait_for_format_level(13).await;
        let session = cluster.session().await;
        let ids: Vec<_> = cluster.peers.keys().copied().collect();
        for (upgraded, &id) in ids.iter().enumerate() {
            let levels: Vec<u32> = cluster.nodes.values().map(|node| node.state().format_level()).collect();
            assert_eq!(levels, [13; 3], "{upgraded} nodes are upgraded");
            cluster.stop(id).await;
            cluster.settings = latest;
            cluster.restart(id).await;
            mkdir(&session, &format!("upgraded-{id}")).await;
            let begin = Instant::now();
            let reports = |node: &torchfs_meta::MetaNode| node.consensus().reports().peers().remove(&id);
            let is_known = |node| reports(node).is_none_or(|last| last.report.is_ok_and(|last| last.format_level > 13));
            while !cluster.nodes.values().all(is_known) {
                assert!(begin.elapsed() < TIMEOUT, "the new release is not reported");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            equal_replicas(&cluster).await;
        }
        cluster.wait_for_format_level(latest.format_level).await;
        mkdir(&session, "after").await;
        equal_replicas(&cluster).await;
    });
}

fn registration(number: u128, addr: &str) -> MetaOp {
    let domain = "".parse().expect("domain");
    MetaOp::Register { uuid: NodeUuid(number), addr: addr.to_owned(), domain, capacity_bytes: 1 << 30 }
}

async fn register(session: &MetaSession, number: u128) -> NodeId {
    match session.apply(registration(number, &format!("n{number}:1"))).await.expect("registers") {
        OpReply::Registered { node, .. } => node,
        other => panic!("{other:?}"),
    }
}

async fn wait_until_down(session: &MetaSession, nodes: usize) {
    let begin = Instant::now();
    while session.map().await.expect("map").nodes.iter().filter(|node| node.state == NodeState::Down).count() < nodes {
        assert!(begin.elapsed() < TIMEOUT, "silent nodes are not down");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Regression: 1,024 invented nodes in one batch blocked all clients for 8 s, and `torchfs status` printed their
/// addresses unchecked.
#[test]
fn registrations_are_refused_in_batches_and_with_control_characters() {
    scenario(async {
        let cluster = TestCluster::start(1, MetaSettings::default()).await;
        let session = cluster.session().await;
        let batch = session.batch(vec![registration(1, "a:1"), registration(2, "b:1")]).await.expect_err("a batch");
        assert_eq!(batch.kind(), ErrorKind::InvalidInput);
        let escape = session.apply(registration(1, "a\u{1b}[2J:1")).await.expect_err("an escape sequence");
        assert!(escape.kind() == ErrorKind::InvalidInput && !escape.to_string().contains('\u{1b}'), "{escape}");
        assert!(session.map().await.expect("map").nodes.is_empty());
    });
}

/// Regression: `torchfs node rm` was refused for up to 20 minutes because of files that were already deleted.
#[test]
#[ignore = "long tier"]
fn a_node_can_be_removed_that_only_deleted_files_need() {
    scenario(async {
        let settings = MetaSettings {
            node_down_after: Duration::from_secs(1),
            open_files_expiry: Duration::from_secs(4),
            ..MetaSettings::default()
        };
        let cluster = TestCluster::start(1, settings).await;
        let session = cluster.session().await;
        let profile = Profile::new(1, 1).expect("profile");
        for number in 1..=2 {
            register(&session, number).await;
        }
        let request = Allocate { profile, stripes: 1, shard_bytes: 1000, avoid: Vec::new() };
        let place = session.allocate(request).await.expect("allocates").remove(0);
        let shape = StripeShape::for_content(profile, 1000);
        // The other shard of this stripe was never written.
        let stripe = Stripe { id: place.stripe, shape, nodes: vec![Some(NodeId(1)), None], hashes: Vec::new() };
        let content = ContentChange {
            keep_bytes: None,
            extents: vec![Extent { offset: 0, len: 1000, stripe: stripe.id, stripe_offset: 0 }],
            holes: Vec::new(),
            stripes: vec![stripe],
            size_min: 0,
            mtime: SetTime::Now,
        };
        let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None };
        let (parent, if_exists) = (InodeId::ROOT, IfExists::Fail);
        let create = MetaOp::Create { parent, name: name("a"), inode, if_exists, content: Some(content) };
        session.apply(create).await.expect("creates");
        wait_until_down(&session, 2).await;
        let error = session.remove_node(NodeId(1)).await.expect_err("the file would be lost");
        assert!(error.to_string().contains("1 stripe would be lost"), "{error}");
        session.unlink(parent, name("a")).await.expect("deletes");
        let begin = Instant::now();
        while let Err(error) = session.remove_node(NodeId(1)).await {
            assert!(error.kind() == ErrorKind::Conflict && begin.elapsed() < TIMEOUT, "{error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let nodes = session.map().await.expect("map").nodes;
        assert_eq!(nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [NodeId(2)]);
    });
}
