//! The snapshots of several tokens: turns, shares, cancellation and protection.

use super::*;
use crate::state::levels::FORMAT_LEVEL_0_4;
use crate::state::snapshot::details::count_key;
use crate::state::snapshot::turns::SnapshotWorker;
use crate::state::snapshot::{BUILDS_MAX, SNAPSHOTS_MAX};
use crate::state::tx::Tx;
use crate::state::{frozen, restore};
use std::time::Duration;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{DelegationId, FORMAT_LEVEL, RenameMode, RestoredBackup, SnapshotDetails};
use torchfs_protocol::security::{
    ClientAccess, NewToken, ScopeDirectory, SecurityOp, TokenDescription, TokenGrant, TokenId,
};
use torchfs_protocol::{ClientId, MetaId, RequestId};

const CLIENT: TokenGrant = TokenGrant::Client(ClientAccess::ReadWrite);

/// A leader that works round by round, and clients with tokens.
struct SteppedLeader {
    leader: Leader,
    worker: SnapshotWorker,
}

impl SteppedLeader {
    /// With `/small`, which has one file.
    fn of(mut leader: Leader) -> Self {
        let small = leader.machine().directory(ROOT, "small");
        leader.machine().made(create(small, "f", Some(one_stripe(900, 0, 100))));
        SteppedLeader { leader, worker: SnapshotWorker::default() }
    }

    fn with_data() -> (Self, InodeId) {
        let (leader, data) = with_data();
        (SteppedLeader::of(leader), data)
    }

    fn machine(&mut self) -> &mut Machine {
        self.leader.machine()
    }

    /// Creates a token that may write these directories. Each gets the name "team".
    fn token(&mut self, paths: &[&str]) -> TokenId {
        let directory = |path: &&str| ScopeDirectory::writable(self.machine().find(path).ino, (*path).to_owned());
        let description = TokenDescription::new(Some("team".to_owned()), paths.iter().map(directory).collect());
        let (new, _) = NewToken::generate(CLIENT, Duration::from_secs(3600));
        let id = new.id;
        self.machine().run(FeatureOp::CreateToken(new, description).into()).expect("creates");
        id
    }

    fn send(&mut self, scope: Option<TokenId>, op: SnapshotOp) -> Result<MetaResponse> {
        let machine = self.machine();
        let command = machine.command(FeatureOp::Snapshot(op).into());
        let (batch, answer) =
            apply_from(&machine.kv, time(machine.now).into(), (scope, None), &command).expect("is sound");
        machine.kv.write(batch, Durability::Process).expect("writes");
        answer
    }

    /// Begins the snapshot with this path, as a node passes it on.
    fn try_begin(&mut self, token: TokenId, path: &str, details: SnapshotDetails) -> Result<u64> {
        let (parent_path, last) = path.rsplit_once('/').expect("a path");
        let (source, label) = last.split_once('@').expect("a label");
        let op = SnapshotOp::BeginWith {
            parent: self.machine().find(&format!("{parent_path}/")).ino,
            source: Some(name(source)),
            label: label.to_owned(),
            parent_path: parent_path.to_owned(),
            details: SnapshotDetails { token: Some(token), ..details },
        };
        let scope = crate::state::security::scope_of(&self.machine().kv, token).expect("reads");
        match self.send((!scope.is_empty()).then_some(token), op)? {
            MetaResponse::Single(OpReply::SnapshotBegun(number)) => Ok(number),
            other => panic!("{other:?}"),
        }
    }

    fn begin(&mut self, token: TokenId, path: &str) -> u64 {
        self.try_begin(token, path, SnapshotDetails::default()).expect("begins")
    }

    /// Returns whether there was work.
    fn round(&mut self) -> bool {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("starts");
        runtime.block_on(self.worker.round(&self.leader)).expect("works").is_some()
    }

    fn rounds(&mut self, count: usize) {
        (0..count).for_each(|_| assert!(self.round()));
    }

    fn finish(&mut self) {
        assert!((0..100).any(|_| !self.round()), "the work has no end");
        self.machine().collect();
        self.machine().sound();
    }

    /// Leaves out `fsck` after each step, which takes most of the time.
    fn check_only_at_the_end(&mut self) {
        self.leader.0.get_mut().repeated_steps = usize::MAX;
    }

    fn state(&mut self, number: u64) -> SnapshotState {
        self.leader.progress(number).expect("exists").state
    }

    fn failure(&mut self, number: u64) -> String {
        self.leader.progress(number).expect_err("has failed").to_string()
    }

    fn tree(&mut self, path: &str) -> Tree {
        let machine = self.machine();
        machine.tree(machine.find(path).ino)
    }

    fn ask(&mut self, scope: Option<TokenId>, query: SnapshotQuery) -> SnapshotAnswer {
        match query_feature(&self.machine().kv, scope, &FeatureQuery::Snapshots(query)) {
            Ok(FeatureAnswer::Snapshots(answer)) => answer,
            other => panic!("{other:?}"),
        }
    }

    /// Sends a request of another client, which is silent afterwards.
    fn hold(&mut self, client: u64, op: impl FnOnce(DelegationId) -> MetaOp) {
        let op = op(DelegationId { notice: InodeId((1 << 62) + client), number: 1 }).into();
        let request = RequestId { client: ClientId(client), sequence: 1 };
        self.machine().send(&Command { request, answered_below: 0, op }).expect("holds");
    }
}

fn removal(text: &str) -> SnapshotOp {
    SnapshotOp::Remove { parent: ROOT, name: name(text) }
}

#[test]
fn a_small_snapshot_and_its_removal_pass_the_long_jobs_of_another_token() {
    let (mut cluster, _) = SteppedLeader::with_data();
    cluster.check_only_at_the_end();
    let (a, b) = (cluster.token(&["/data"]), cluster.token(&["/small"]));
    let (old, small) = (cluster.begin(a, "/data@old"), cluster.begin(b, "/small@old"));
    cluster.finish();

    let (first, second) = (cluster.begin(a, "/data@1"), cluster.begin(a, "/data@2"));
    cluster.send(Some(a), removal("data@old")).expect("removes");
    cluster.send(Some(b), removal("small@old")).expect("removes");
    cluster.rounds(1);
    assert!(cluster.failure(small).contains("removed") && cluster.state(old) == SnapshotState::Removing);
    cluster.finish();
    assert_eq!([first, second].map(|number| cluster.state(number)), [SnapshotState::Ready; 2]);

    // These have new files, and so more steps.
    let data = cluster.machine().find("/data/long").ino;
    let change = AttrChange { mode: Some(0o600), ..Default::default() };
    cluster.machine().run(MetaOp::SetAttr { ino: data, change }).expect("sets");
    let (long, next) = (cluster.begin(a, "/data@3"), cluster.begin(a, "/data@4"));
    let small = cluster.begin(b, "/small@new");
    cluster.rounds(4);
    let states = [small, long, next].map(|number| cluster.state(number));
    assert_eq!(states, [SnapshotState::Ready, SnapshotState::Building, SnapshotState::Queued]);
    cluster.finish();
}

#[test]
fn builds_that_wait_for_silent_holders_delay_no_other_token() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let machine = cluster.machine();
    let (appended, held) = (machine.directory(ROOT, "appended"), machine.directory(ROOT, "held"));
    machine.directory(held, "below");
    machine.run(DeferredOp::SetWriteBack { ino: held, write_back: Some(true) }.into()).expect("sets");
    let [a, b, c] = ["/appended", "/held", "/small"].map(|path| cluster.token(&[path]));
    cluster.hold(1, |delegation| FeatureOp::HoldAppends { delegation, directory: appended }.into());
    let waiting = [cluster.begin(a, "/appended@1"), cluster.begin(b, "/held/below@1")];
    let other = cluster.begin(c, "/small@1");
    cluster.rounds(1);
    cluster.hold(2, |delegation| {
        DeferredOp::Delegate { delegation, is_new: true, directory: held, time: time(100) }.into()
    });
    cluster.rounds(10);
    assert_eq!(cluster.state(other), SnapshotState::Ready);
    assert_eq!(waiting.map(|number| cluster.state(number)), [SnapshotState::Building; 2]);
}

#[test]
fn overlapping_builds_of_one_tree_keep_their_own_moments() {
    // The second build starts before, inside and behind the long file of the first.
    for (delay, is_removed) in [(1, false), (2, true), (3, false), (4, true)] {
        let (mut cluster, data) = SteppedLeader::with_data();
        cluster.check_only_at_the_end();
        let (a, b) = (cluster.token(&[]), cluster.token(&[]));
        let machine = cluster.machine();
        let [long, last] = ["/data/long", "/data/a"].map(|path| machine.find(path).ino);
        machine.made(MetaOp::Link { ino: long, parent: last, name: name("long3") });
        let before = cluster.tree("/data");
        cluster.begin(a, "/data@a");
        cluster.rounds(delay);

        // It keeps the directories, and is short enough to overtake the first.
        let machine = cluster.machine();
        let change = ContentChange { keep_bytes: Some(0), ..one_stripe(800, 0, 100) };
        machine.run(MetaOp::Commit { ino: long, change }).expect("commits");
        let [MetaRequest::Batch(mut unlinks)] = <[_; 1]>::try_from(unlink_all(machine, data)).expect("one") else {
            panic!("no batch")
        };
        unlinks.retain(|op| !matches!(op, MetaOp::Unlink { name, .. } if name.as_bytes().starts_with(b"long")));
        machine.batch(unlinks);
        machine.collect();
        let after = cluster.tree("/data");
        let second = cluster.begin(b, "/data@b");
        cluster.rounds(2);
        cluster.machine().sound();
        if is_removed {
            cluster.send(None, SnapshotOp::Cancel(second)).expect("cancels");
        }
        cluster.finish();
        assert_eq!(cluster.tree("/data@a"), before, "after {delay} rounds");
        assert!(is_removed || cluster.tree("/data@b") == after, "after {delay} rounds");
        let names = ["long", "long2", "a/long3"].map(|path| cluster.machine().find(&format!("/data@a/{path}")).ino);
        assert_eq!(names, [names[0]; 3], "after {delay} rounds");
    }
}

#[test]
fn a_stripe_is_held_only_for_the_builds_that_ran_when_it_was_emptied() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let builds = [1, 2].map(|client| {
        let directory = cluster.machine().directory(ROOT, &client.to_string());
        cluster.machine().made(create(ROOT, &format!("f{client}"), Some(one_stripe(client, 0, 100))));
        cluster.hold(client, |delegation| FeatureOp::HoldAppends { delegation, directory }.into());
        let token = cluster.token(&[]);
        let number = cluster.begin(token, &format!("/{client}@1"));
        cluster.rounds(1);
        cluster.machine().made(MetaOp::Unlink { parent: ROOT, name: name(&format!("f{client}")) });
        cluster.machine().collect();
        number
    });
    assert_eq!(cluster.machine().stripes_in_use(), 3);
    for (number, left) in builds.into_iter().zip([2, 1]) {
        cluster.send(None, SnapshotOp::Cancel(number)).expect("cancels");
        cluster.rounds(1);
        assert_eq!(cluster.machine().stripes_in_use(), left);
    }
}

#[test]
fn a_build_ends_in_each_phase_by_a_request_a_revocation_or_a_restore() {
    for (way, rounds) in
        ["number", "name", "revoked", "restored"].into_iter().flat_map(|way| (0..4).map(move |n| (way, n)))
    {
        let mut cluster = SteppedLeader::of(Leader::new());
        cluster.machine().directory(ROOT, "other");
        let (own, other) = (cluster.token(&["/small"]), cluster.token(&["/other"]));
        let (number, foreign) = (cluster.begin(own, "/small@1"), cluster.begin(other, "/other@1"));
        cluster.rounds(rounds.min(2));
        if rounds == 3 {
            // A new leader has given up the first attempt.
            cluster.worker = SnapshotWorker::default();
            cluster.rounds(1);
        }
        for op in [SnapshotOp::Cancel(number), removal("small@1")] {
            assert_eq!(cluster.send(Some(other), op).expect_err("is foreign").kind(), ErrorKind::PermissionDenied);
        }
        match way {
            "number" => drop(cluster.send(Some(own), SnapshotOp::Cancel(number)).expect("cancels")),
            "name" => drop(cluster.send(Some(own), removal("small@1")).expect("cancels")),
            "revoked" => {
                cluster.machine().run(MetaOp::Security(SecurityOp::RevokeToken(own))).expect("revokes");
                cluster.try_begin(own, "/small@2", SnapshotDetails::default()).expect_err("was on its way");
            }
            _ => {
                let (kv, backup) = (&cluster.machine().kv, RestoredBackup { created: time(1), entry: 1 });
                kv.write(restore(kv, backup, MetaId(1)).expect("reads"), Durability::Process).expect("writes");
            }
        }
        cluster.machine().sound();
        cluster.finish();
        let failure = cluster.failure(number);
        assert!(failure.contains(if way.starts_with('n') { "cancelled" } else { way }), "{way}, {rounds}: {failure}");
        if way != "restored" {
            let refusal = cluster.send(Some(other), SnapshotOp::Cancel(foreign)).expect_err("is complete");
            assert_eq!(refusal.kind(), ErrorKind::InvalidInput);
            cluster.leader.remove("other@1");
            cluster.finish();
        }
        assert_eq!(cluster.leader.records_of_snapshots(), 0, "{way}, {rounds}");
    }
}

#[test]
fn a_token_has_a_share_of_the_builds_and_of_the_snapshots() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let (greedy, other) = (cluster.token(&["/small"]), cluster.token(&[]));
    (0..BUILDS_MAX).for_each(|label| _ = cluster.begin(greedy, &format!("/small@{label}")));
    let refusal = |cluster: &mut SteppedLeader, token| {
        cluster.try_begin(token, "/small@more", SnapshotDetails::default()).expect_err("is too much").to_string()
    };
    assert!(refusal(&mut cluster, greedy).contains("share of the queue"));
    cluster.send(Some(greedy), removal("small@7")).expect("cancels");
    cluster.begin(greedy, "/small@7");
    cluster.begin(other, "/small@other");
    cluster.machine().sound();
    cluster.machine().run(MetaOp::Security(SecurityOp::RevokeToken(greedy))).expect("revokes");

    // `fsck` has compared these counts with the snapshots.
    let kv = &cluster.machine().kv;
    let mut tx = Tx::new(kv);
    tx.put(count_key(other), &(SNAPSHOTS_MAX - 1)).expect("encodes");
    frozen::edit_summary(&mut tx, |summary| summary.totals.snapshots = SNAPSHOTS_MAX - 1).expect("encodes");
    kv.write(tx.into_batch(), Durability::Process).expect("writes");
    cluster.begin(other, "/small@last");
    assert!(refusal(&mut cluster, other).contains("share of the cluster"));
    cluster.leader.begin(Some("small"), "without a token").expect("has a share too");
}

#[test]
fn a_build_fails_if_its_source_or_its_place_has_left_the_scope() {
    for (moved, rounds) in [("data", 0), ("project", 0), ("project", 2)] {
        let mut cluster = SteppedLeader::of(Leader::new());
        let machine = cluster.machine();
        let team = machine.directory(ROOT, "team");
        let project = machine.directory(team, "project");
        machine.directory(project, "data");
        let token = cluster.token(&["/team"]);
        let number = cluster.begin(token, "/team/project/data@1");
        cluster.rounds(rounds);
        cluster
            .machine()
            .run(rename((if moved == "data" { project } else { team }, moved), (ROOT, "out")))
            .expect("moves");
        cluster.finish();
        assert!(cluster.failure(number).contains("token 'team' does not permit"), "{moved}, {rounds}");
    }
}

#[test]
fn no_request_takes_a_protected_snapshot_away_until_an_administrator_lifts_that() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let team = cluster.machine().directory(ROOT, "team");
    cluster.machine().directory(team, "empty");
    let token = cluster.token(&["/team"]);
    let with_message = |bytes| SnapshotDetails {
        message: "m".repeat(bytes),
        is_protected: true,
        token: None,
        token_name: Some("another".to_owned()),
    };
    let refusal = cluster.try_begin(token, "/team/empty@1", with_message(1025)).expect_err("is too long");
    assert!(refusal.to_string().contains("at most 1024"), "{refusal}");
    let number = cluster.try_begin(token, "/team/empty@1", with_message(1024)).expect("begins");
    cluster.finish();
    let stored = SnapshotDetails { token: Some(token), token_name: Some("team".to_owned()), ..with_message(1024) };
    assert_eq!(
        cluster.ask(None, SnapshotQuery::Details(vec![number, 1])),
        SnapshotAnswer::Details(vec![Some(stored), None])
    );

    let root = cluster.machine().find("/team/empty@1").ino;
    let (remove, lift) = (
        SnapshotOp::Remove { parent: team, name: name("empty@1") },
        SnapshotOp::SetProtection { root, is_protected: false },
    );
    for (scope, op, kind) in [
        (Some(token), remove.clone(), ErrorKind::NotPermitted),
        (None, remove.clone(), ErrorKind::NotPermitted),
        (Some(token), SnapshotOp::Cancel(number), ErrorKind::InvalidInput),
        (Some(token), lift.clone(), ErrorKind::PermissionDenied),
    ] {
        assert_eq!(cluster.send(scope, op.clone()).expect_err("is refused").kind(), kind, "{op:?}");
    }
    let machine = cluster.machine();
    machine.keep_versions(1000);
    let version = machine.directory(team, "deleted");
    machine.made(MetaOp::Rmdir { parent: team, name: name("deleted") });
    let exchange = |from, to| MetaOp::Rename {
        parent: team,
        name: name(from),
        new_parent: team,
        new_name: name(to),
        mode: RenameMode::Exchange,
    };
    for op in [
        MetaOp::Rmdir { parent: team, name: name("empty@1") },
        MetaOp::Rmdir { parent: ROOT, name: name("team") },
        MetaOp::Unlink { parent: team, name: name("empty@1") },
        rename((team, "empty@1"), (team, "other")),
        rename((team, "empty"), (team, "empty@1")),
        rename((ROOT, "small"), (ROOT, "team")),
        exchange("empty", "empty@1"),
        exchange("empty@1", "empty"),
        MetaOp::RestoreVersion { version, parent: team, name: name("empty@1"), may_replace: true },
    ] {
        assert!(machine.run(op.clone()).is_err(), "{op:?}");
    }
    drop(machine.run(MetaOp::DropVersions(vec![root])));
    machine.run(MetaOp::Security(SecurityOp::RevokeToken(token))).expect("revokes");
    cluster.finish();
    assert_eq!(cluster.machine().find("/team/empty@1").ino, root);
    cluster.send(None, lift).expect("lifts");
    cluster.send(None, remove).expect("removes");
}

#[test]
fn the_digest_of_a_token_with_a_scope_serves_only_that_token() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let (a, b) = (Some(cluster.token(&["/small"])), Some(cluster.token(&["/small"])));
    let (_, root) = cluster.leader.take(Some("small"), "1").expect("builds");
    let digests = |cluster: &mut SteppedLeader| {
        [a, b, None].map(|scope| match cluster.ask(scope, SnapshotQuery::OfRoot(root)) {
            SnapshotAnswer::Snapshots(found) => found[0].digest.map(|digest| digest[0]),
            other => panic!("{other:?}"),
        })
    };
    let set = |byte| SnapshotOp::SetDigest { root, digest: [byte; 32] };
    cluster.send(a, set(1)).expect("stores");
    assert_eq!(digests(&mut cluster), [Some(1), None, None]);
    cluster.send(None, set(2)).expect("stores");
    cluster.send(a, set(2)).expect("is equal");
    assert_eq!(cluster.send(a, set(1)).expect_err("differs").kind(), ErrorKind::Conflict);
    assert_eq!(digests(&mut cluster), [Some(2); 3]);
}

#[test]
fn below_level_10_one_job_runs_at_a_time_and_an_upgrade_repeats_the_running_build() {
    let mut machine = Machine::at_level(FORMAT_LEVEL_0_4 - 1);
    machine.keep_versions(0);
    let (leader, data) = add_data(Leader::of(machine));
    let mut cluster = SteppedLeader::of(leader);
    cluster.leader.take(Some("small"), "old").expect("builds");
    let [first, second] = ["data", "small"].map(|source| cluster.leader.begin(Some(source), "1").expect("begins"));
    cluster.leader.remove("small@old");
    cluster.rounds(2);
    assert_eq!([first, second].map(|number| cluster.state(number)), [SnapshotState::Building, SnapshotState::Queued]);
    assert_eq!(cluster.leader.totals().snapshots, 3);
    // The replay of a log of level 9 must reach the same state.
    let machine = cluster.machine();
    let (from, to) = (keys::TreeTable::SnapshotDetails.start(), keys::TreeTable::RunningBuilds.end());
    assert_eq!(machine.kv.scan(&from, &to, 1).expect("reads"), []);
    machine.made(MetaOp::Unlink { parent: machine.find("/data/a").ino, name: name("1") });
    machine.collect();

    let upgrade = InternalOp::SetFormatLevel { level: FORMAT_LEVEL, release: String::new() };
    machine.run(MetaOp::Internal(upgrade)).expect("upgrades");
    cluster.check_only_at_the_end();
    cluster.finish();
    assert_eq!(cluster.tree("/data@1"), cluster.machine().tree(data));
    assert_eq!((cluster.state(second), cluster.machine().stripes_in_use()), (SnapshotState::Ready, 601));
}

impl SteppedLeader {
    fn add_index(&mut self, scope: Option<TokenId>, path: &str, stripe: u64) -> Result<MetaResponse> {
        let (root, mut content) = (self.machine().find(path).ino, one_stripe(stripe, 0, 1000));
        let stripe = &mut content.stripes[0];
        let shape = stripe.shape;
        shape.stored_shards().for_each(|shard| stripe.set_hash(shard, ShardHash::of(b"shard")));
        let answer = self.send(scope, SnapshotOp::AddIndex { root, content });
        self.machine().sound();
        answer
    }

    /// The stripe of the index that a token gets.
    fn index_for(&mut self, scope: Option<TokenId>, path: &str) -> Option<u64> {
        let directory = self.machine().find(path).ino;
        let SnapshotAnswer::Index(index) = self.ask(scope, SnapshotQuery::Index(directory)) else {
            panic!("another answer")
        };
        index.file.map(|(_, content)| content.stripes[0].id.0)
    }
}

#[test]
fn an_index_is_written_once_for_those_who_can_trust_it_and_ends_with_its_snapshot() {
    let mut cluster = SteppedLeader::of(Leader::new());
    let small = cluster.machine().find("/small").ino;
    cluster.machine().directory(small, "part");
    let (own, other) = (cluster.token(&["/small"]), cluster.token(&["/small"]));
    cluster.begin(own, "/small@1");
    cluster.finish();
    let (inner, stripes) = (cluster.token(&["/small@1/part"]), cluster.machine().stripes_in_use());
    let indexes = |cluster: &mut SteppedLeader| {
        [None, Some(own), Some(other), Some(inner)].map(|scope| cluster.index_for(scope, "/small@1/part"))
    };
    assert_eq!(cluster.add_index(None, "/small@1/part", 901).expect_err("is a part").kind(), ErrorKind::InvalidInput);
    cluster.add_index(Some(own), "/small@1", 901).expect("adds");
    assert_eq!(cluster.add_index(Some(own), "/small@1", 902).expect_err("has one").kind(), ErrorKind::Exists);
    assert_eq!(indexes(&mut cluster), [None, Some(901), None, None]);

    let limit = |bytes| FeatureOp::SetSnapshotQuota { ino: small, bytes, path: "/small".to_owned() }.into();
    cluster.machine().run(limit(Some(100 + 1999))).expect("limits");
    assert!(cluster.add_index(Some(other), "/small@1", 902).expect_err("is over the limit").is_over_quota());
    cluster.machine().run(limit(None)).expect("lifts");
    cluster.add_index(None, "/small@1", 902).expect("adds");
    assert_eq!(indexes(&mut cluster), [Some(902), Some(902), Some(902), None]);

    let root = cluster.machine().find("/small@1").ino;
    cluster.send(Some(own), SnapshotOp::RemoveIndex { root }).expect("removes its own");
    let refused = cluster.send(Some(own), SnapshotOp::RemoveIndex { root }).expect_err("has only the common one");
    assert_eq!(refused.kind(), ErrorKind::NotPermitted);
    cluster.finish();
    assert_eq!((cluster.index_for(None, "/small@1"), cluster.machine().stripes_in_use()), (Some(902), stripes + 1));
    cluster.send(None, removal("small@1")).expect("removes");
    cluster.finish();
    assert_eq!(cluster.machine().stripes_in_use(), stripes);
}
