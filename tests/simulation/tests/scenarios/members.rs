//! Metadata nodes that are added, removed and replaced while clients work, and clusters that start from a backup.

use crate::cluster::{TIMEOUT, TestCluster, mkdir, name, names};
use crate::network::{MemoryListener, new_addr};
use crate::seeded::scenario;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings, backup};
use torchfs_protocol::meta::{
    Heartbeat, HeartbeatReply, MembersReply, MembersRequest, MetaMember, MetaOp, MetaSession, NodeLoad, OpReply,
    RestoredBackup,
};
use torchfs_protocol::{Error, ErrorKind, InodeId, MetaId, NodeId, NodeUuid, Result, StripeId};

async fn request(session: &MetaSession, request: MembersRequest) -> Result<MembersReply> {
    let begin = Instant::now();
    loop {
        match session.store().change_members(request.clone()).await {
            // The nodes have not agreed on the format level yet, or have just lost their leader.
            Err(error)
                if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::Unavailable | ErrorKind::Timeout) =>
            {
                assert!(begin.elapsed() < TIMEOUT, "{error}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            answer => return answer,
        }
    }
}

async fn list(session: &MetaSession) -> (Vec<MetaMember>, Option<RestoredBackup>) {
    match request(session, MembersRequest::List).await {
        Ok(MembersReply::Members { members, restored }) => (members, restored),
        other => panic!("{other:?}"),
    }
}

async fn wait_for(what: &str, session: &MetaSession, is_reached: impl Fn(&[MetaMember]) -> bool) {
    let begin = Instant::now();
    loop {
        let members = list(session).await.0;
        if is_reached(&members) {
            return;
        }
        assert!(begin.elapsed() < TIMEOUT, "{what}: {members:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until the nodes have agreed on the format level, which needs all of them, and answer the leader.
async fn wait_until_ready(session: &MetaSession) {
    let confirmed = request(session, MembersRequest::ConfirmRestore).await;
    assert_eq!(confirmed, Ok(MembersReply::Done), "it changes nothing here, but needs the level");
    let answers = |member: &MetaMember| matches!(member.status.state.as_str(), "leader" | "follower");
    wait_for("all nodes answer", session, |members| members.iter().all(answers)).await;
}

/// Adds a node and starts it with an empty directory. Returns its id when it votes.
async fn add(cluster: &mut TestCluster, session: &MetaSession) -> MetaId {
    let addr = new_addr().to_string();
    let added = request(session, MembersRequest::Add(addr.clone())).await.expect("adds");
    assert_eq!(request(session, MembersRequest::Add(addr.clone())).await, Ok(added.clone()), "it can be repeated");
    let MembersReply::Added(id) = added else { panic!("{added:?}") };
    cluster.peers = list(session).await.0.into_iter().map(|member| (member.status.id, member.status.addr)).collect();
    cluster.restart(id).await;
    wait_for("the new node votes", session, |members| {
        members.iter().any(|member| member.status.id == id && member.is_voter && member.status.state != "down")
    })
    .await;
    // Until the running nodes have the change, they may need a node that is stopped next.
    let begin = Instant::now();
    let change = |node: &MetaNode| node.consensus().members().index;
    let last = || cluster.nodes.values().map(change).max().flatten();
    while !cluster.nodes.values().all(|node| change(node) == last() && node.consensus().applied() >= last()) {
        assert!(begin.elapsed() < TIMEOUT, "the nodes do not agree on the members");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    id
}

/// Creates directories until it is stopped. Returns their number.
fn write(session: MetaSession, is_over: Arc<AtomicBool>) -> tokio::task::JoinHandle<u64> {
    tokio::spawn(async move {
        let mut count = 0;
        while !is_over.load(Ordering::Relaxed) {
            mkdir(&session, &format!("written-{count}")).await;
            count += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        count
    })
}

#[test]
#[ignore = "long tier"]
fn a_dead_node_is_replaced_while_clients_write() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let (session, is_over) = (cluster.session().await, Arc::new(AtomicBool::new(false)));
        wait_until_ready(&session).await;
        let writer = write(cluster.session().await, is_over.clone());
        let leader = cluster.leader().await;
        let others: Vec<MetaId> = cluster.peers.keys().copied().filter(|id| *id != leader).collect();
        let (dead, other) = (others[0], others[1]);
        cluster.kill(dead);
        wait_for("its failure is noticed", &session, |members| members.iter().any(|one| one.status.state == "down"))
            .await;
        for id in [leader, other] {
            let refused = request(&session, MembersRequest::Remove(id)).await.expect_err("no majority would be left");
            assert_eq!(refused.kind(), ErrorKind::Conflict);
            assert!(refused.to_string().contains(&format!("first start metadata node {dead}")), "{refused}");
        }
        assert_eq!(request(&session, MembersRequest::Remove(dead)).await, Ok(MembersReply::Done));
        assert_eq!(request(&session, MembersRequest::Remove(dead)).await, Ok(MembersReply::Done), "it can be repeated");
        let (peers, new) = (cluster.peers.clone(), add(&mut cluster, &session).await);
        assert_eq!(new, MetaId(4), "no id is used again");

        // Each of the old nodes can fail now. The members are in the log, so the flags of the first start still work.
        let (now, then) = (std::mem::replace(&mut cluster.peers, peers), Instant::now());
        for id in [leader, other] {
            cluster.stop(id).await;
            mkdir(&session, &format!("without-{id}")).await;
            cluster.restart(id).await;
            wait_for("it is back", &session, |members| members.iter().all(|one| one.status.state != "down")).await;
        }
        is_over.store(true, Ordering::Relaxed);
        let written = timeout(TIMEOUT, writer).await.expect("in time").expect("writes");
        assert_eq!(names(&session).await.len() as u64, written + 2, "{:?}", then.elapsed());

        cluster.restart(dead).await;
        let ended =
            timeout(TIMEOUT, cluster.nodes[&dead].wait()).await.expect("it notices").expect_err("it is removed");
        assert!(ended.to_string().contains("was removed from its cluster"), "{ended}");
        cluster.nodes.remove(&dead);
        cluster.peers = now;
        cluster.stop_all().await;
    });
}

#[test]
#[ignore = "long tier"]
fn the_leader_can_be_removed_and_stops() {
    scenario(async {
        let cluster = TestCluster::start(3, MetaSettings::default()).await;
        let session = cluster.session().await;
        wait_until_ready(&session).await;
        mkdir(&session, "before").await;
        let leader = cluster.leader().await;
        assert_eq!(request(&session, MembersRequest::Remove(leader)).await, Ok(MembersReply::Done));
        mkdir(&session, "after").await;
        let ended =
            timeout(TIMEOUT, cluster.nodes[&leader].wait()).await.expect("it notices").expect_err("it is removed");
        assert!(ended.to_string().contains("was removed from its cluster"), "{ended}");
        let (members, _) = list(&session).await;
        assert!(members.len() == 2 && members.iter().all(|member| member.status.id != leader), "{members:?}");
    });
}

#[test]
#[ignore = "long tier"]
fn a_leader_that_stops_alone_hands_over_first() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let (session, is_over) = (cluster.session().await, Arc::new(AtomicBool::new(false)));
        let writer = write(cluster.session().await, is_over.clone());
        let leader = cluster.leader().await;
        let term = cluster.nodes[&leader].consensus().term();
        let begin = Instant::now();
        // The leader keeps its role if a peer answers late.
        let next = loop {
            cluster.nodes[&leader].hand_over().await;
            if let Some(next) = cluster.nodes[&leader].leader().filter(|next| *next != leader) {
                break next;
            }
            assert!(begin.elapsed() < TIMEOUT, "the leader does not hand over");
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert!(cluster.nodes[&next].consensus().term() > term);
        cluster.stop(leader).await;
        mkdir(&session, "after").await;
        is_over.store(true, Ordering::Relaxed);
        let written = timeout(TIMEOUT, writer).await.expect("in time").expect("writes");
        assert_eq!(names(&session).await.len() as u64, written + 1);
    });
}

/// The reply to a storage node that has nothing to report.
async fn beat(session: &MetaSession, node: NodeId) -> Result<HeartbeatReply> {
    let beat = Heartbeat {
        node,
        uuid: NodeUuid(7),
        addr: "a:1".into(),
        load: NodeLoad::default(),
        deleted: Vec::new(),
        damaged: Vec::new(),
    };
    session.store().heartbeat(beat).await
}

async fn register(session: &MetaSession) -> NodeId {
    let register = MetaOp::Register {
        uuid: NodeUuid(7),
        addr: "a:1".into(),
        domain: "".parse().expect("domain"),
        capacity_bytes: 0,
    };
    match session.apply(register).await.expect("registers") {
        OpReply::Registered { node, .. } => node,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "long tier"]
fn a_new_cluster_starts_from_a_backup() {
    scenario(async {
        let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
        let (session, file) = (cluster.session().await, cluster.directory.path().join("backup"));
        let node = register(&session).await;
        mkdir(&session, "before").await;
        list(&session).await;
        let saved = backup::save(&**session.store(), &file).await.expect("saves");
        mkdir(&session, "later").await;
        let lost = session.lookup(InodeId::ROOT, name("later")).await.expect("exists");
        let watched = cluster.nodes[&cluster.leader().await].state().feed().last_change();
        cluster.stop_all().await;

        let id = MetaId(1);
        let refused =
            backup::restore_on(&*cluster.engine, &file, &cluster.data(id)).expect_err("the directory is not empty");
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
        cluster.peers.keys().for_each(|id| std::fs::remove_dir_all(cluster.data(*id)).expect("removes"));
        let restored = cluster.start_from_backup(id, &file).await;
        assert_eq!((restored.id, restored.backup), (id, saved));
        let session = cluster.session().await;
        assert_eq!(names(&session).await, ["before".to_owned()].into());
        assert_eq!(list(&session).await.1, Some(saved));
        let feed = cluster.nodes[&id].state().feed();
        assert!(!feed.remembers(Some(watched)), "a client that watched the lost cluster drops its cache");

        mkdir(&session, "new").await;
        let new = session.lookup(InodeId::ROOT, name("new")).await.expect("exists");
        assert!(new.ino > lost.ino, "{} was used for a lost directory", new.ino);
        let reply = beat(&session, node).await.expect("is known");
        assert!(reply.delete.is_empty() && reply.low_watermark == StripeId(0), "nothing may be deleted");
        assert_eq!(request(&session, MembersRequest::ConfirmRestore).await, Ok(MembersReply::Done));
        assert!(beat(&session, node).await.expect("is known").low_watermark > StripeId(0));
        assert_eq!(list(&session).await.1, None);

        assert_eq!(add(&mut cluster, &session).await, MetaId(104), "the lost cluster may have added nodes");
        assert_eq!(names(&session).await.len(), 2);
        cluster.settle().await;
        cluster.stop_all().await;
    });
}

#[test]
#[ignore = "long tier"]
fn damage_of_a_backup_is_noticed_before_anything_is_restored() {
    scenario(async {
        let cluster = TestCluster::start(1, MetaSettings::default()).await;
        let (session, file) = (cluster.session().await, cluster.directory.path().join("backup"));
        list(&session).await;
        backup::save(&**session.store(), &file).await.expect("saves");
        let (bytes, target) = (std::fs::read(&file).expect("reads"), cluster.directory.path().join("restored"));
        for at in (0..bytes.len()).step_by(97).chain([bytes.len() - 1]) {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            std::fs::write(&file, &damaged).expect("writes");
            let error: Error = backup::restore_on(&*cluster.engine, &file, &target).expect_err("is damaged");
            assert!(error.to_string().contains("backup") && !target.exists(), "byte {at}: {error}");
        }
        std::fs::write(&file, &bytes[..bytes.len() / 2]).expect("writes");
        assert_eq!(
            backup::restore_on(&*cluster.engine, &file, &target).expect_err("is cut off").kind(),
            ErrorKind::Corrupt
        );
    });
}

/// Without `--peers`, an empty directory belongs to no cluster.
#[test]
fn a_new_node_must_know_other_nodes() {
    scenario(async {
        let cluster = TestCluster::new(1, MetaSettings::default());
        let config = MetaConfig { peers: Default::default(), ..cluster.config(MetaId(1)) };
        let refused = MetaNode::start(config, MemoryListener::bind(new_addr())).await.expect_err("refused");
        assert!(refused.to_string().contains("--peers"), "{refused}");
    });
}
