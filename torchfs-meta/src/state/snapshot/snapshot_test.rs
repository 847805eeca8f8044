//! Snapshots beside other changes, with `fsck` after each step.

mod cost_test;
mod fsck_test;
mod teams_test;

use super::{SnapshotHost, run_snapshot_work};
use crate::kv::{Durability, Kv, KvRead};
use crate::state::quota_test::rename;
use crate::state::state_test::{Machine, create, name, one_stripe, stripe, time};
use crate::state::{BlockingDelegation, apply_from, changes, keys, model_test, orphans, query, query_feature};
use async_trait::async_trait;
use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use torchfs_protocol::layout::Extent;
use torchfs_protocol::meta::{
    Attr, AttrChange, BuildStep, Command, ContentChange, DeferredOp, DirEntry, FROZEN_VERSION, FeatureAnswer,
    FeatureOp, FeatureQuery, FileKind, IfExists, InternalOp, MetaOp, MetaQuery, MetaRequest, MetaResponse, Name,
    NewInode, NewKind, OpReply, OriginObject, OriginRecord, QueryReply, Quota, SnapshotAnswer, SnapshotInfo,
    SnapshotOp, SnapshotQuery, SnapshotState, SnapshotTotals, XattrMode, XattrName,
};
use torchfs_protocol::{Error, ErrorKind, InodeId, Result, StripeId};

const ROOT: InodeId = InodeId::ROOT;

/// All that a reader can see of each path, but inode numbers and versions.
type Tree = BTreeMap<Vec<Name>, (DirEntry, Vec<(XattrName, QueryReply)>)>;

/// A leader whose clients send requests before each of its steps.
struct Leader(Mutex<LeaderState>);

struct LeaderState {
    machine: Machine,
    requests: VecDeque<MetaRequest>,
    requests_per_step: usize,
    /// The steps that get no answer, by their number.
    lost_steps: Vec<usize>,
    steps: usize,
    /// So many steps repeat those of an earlier run, which has checked them.
    repeated_steps: usize,
    /// The root when the last build started.
    at_start: Tree,
    /// The size of each step of a build or a removal that clients were told.
    told: Vec<usize>,
}

impl Leader {
    fn new() -> Self {
        Leader::of(Machine::founded())
    }

    fn of(mut machine: Machine) -> Self {
        machine.run(FeatureOp::CountEntries(1).into()).expect("counts");
        let (requests, lost_steps, at_start, told) = Default::default();
        Leader(Mutex::new(LeaderState {
            machine,
            requests,
            requests_per_step: 0,
            lost_steps,
            steps: 0,
            repeated_steps: 0,
            at_start,
            told,
        }))
    }

    fn machine(&mut self) -> &mut Machine {
        &mut self.0.get_mut().machine
    }

    fn work(&self) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("starts");
        while let Err(error) = runtime.block_on(run_snapshot_work(self)) {
            assert_eq!(error.kind(), ErrorKind::Timeout, "{error}");
        }
    }

    fn begin(&mut self, source: Option<&str>, label: &str) -> Result<u64> {
        let (source, label) = (source.map(name), label.to_owned());
        let op = FeatureOp::Snapshot(SnapshotOp::Begin { parent: ROOT, source, label, parent_path: "/".to_owned() });
        let command = self.machine().command(op.into());
        match self.0.get_mut().send(&command).0? {
            MetaResponse::Single(OpReply::SnapshotBegun(number)) => Ok(number),
            other => panic!("{other:?}"),
        }
    }

    fn take(&mut self, source: Option<&str>, label: &str) -> Result<(SnapshotInfo, InodeId)> {
        let number = self.begin(source, label)?;
        self.work();
        let info = self.progress(number)?;
        assert_eq!(info.state, SnapshotState::Ready);
        let root = self.machine().find(&String::from_utf8_lossy(&info.path)).ino;
        Ok((info, root))
    }

    fn ask(&mut self, query: SnapshotQuery) -> Result<SnapshotAnswer> {
        match query_feature(&self.machine().kv, None, &FeatureQuery::Snapshots(query))? {
            FeatureAnswer::Snapshots(answer) => Ok(answer),
            other => panic!("{other:?}"),
        }
    }

    fn progress(&mut self, number: u64) -> Result<SnapshotInfo> {
        let SnapshotAnswer::Snapshots(mut found) = self.ask(SnapshotQuery::Progress(number))? else {
            panic!("no list")
        };
        Ok(found.remove(0))
    }

    fn totals(&mut self) -> SnapshotTotals {
        let Ok(SnapshotAnswer::Totals(totals)) = self.ask(SnapshotQuery::Totals) else { panic!("no totals") };
        totals
    }

    fn remove(&mut self, text: &str) {
        let remove = FeatureOp::Snapshot(SnapshotOp::Remove { parent: ROOT, name: name(text) });
        self.machine().run(remove.into()).expect("removes");
    }

    fn records_of_snapshots(&mut self) -> usize {
        let (from, to) = (keys::TreeTable::Snapshots.start(), keys::TreeTable::FrozenBytes.end());
        let details = (keys::TreeTable::SnapshotDetails.start(), keys::TreeTable::RunningBuilds.end());
        [(from, to), details]
            .iter()
            .map(|(from, to)| self.machine().kv.scan(from, to, usize::MAX).expect("reads").len())
            .sum()
    }
}

impl LeaderState {
    fn send(&mut self, command: &Command) -> (Result<MetaResponse>, usize) {
        let kv = &self.machine.kv;
        let (batch, answer) = apply_from(kv, time(self.machine.now).into(), (None, None), command).expect("is sound");
        let told = changes(&batch).len();
        kv.write(batch, Durability::Process).expect("writes");
        (answer, told)
    }

    fn serve_clients(&mut self, count: usize) {
        for op in self.requests.drain(..count.min(self.requests.len())).collect::<Vec<_>>() {
            let command = Command { op, ..self.machine.command(MetaOp::ReportShards(Vec::new())) };
            drop(self.send(&command));
        }
        self.machine.collect();
    }
}

#[async_trait]
impl SnapshotHost for Leader {
    fn present_view(&self) -> Result<Box<dyn KvRead>> {
        self.0.lock().machine.kv.view()
    }

    async fn propose(&self, op: MetaOp) -> Result<()> {
        let state = &mut *self.0.lock();
        state.serve_clients(state.requests_per_step);
        let command = state.machine.command(op.clone());
        let (answer, told) = state.send(&command);
        match op.feature() {
            Some(FeatureOp::Snapshot(SnapshotOp::Build { step: BuildStep::Start, .. })) => {
                state.at_start = state.machine.tree(ROOT);
            }
            Some(FeatureOp::Snapshot(
                SnapshotOp::Build { step: BuildStep::Copy(_), .. } | SnapshotOp::Clean | SnapshotOp::Clear(_),
            )) => {
                state.told.push(told);
            }
            _ => {}
        }
        state.steps += 1;
        if state.steps > state.repeated_steps {
            state.machine.sound();
        }
        if state.lost_steps.contains(&state.steps) {
            return Err(Error::new(ErrorKind::Timeout, "the leader has failed"));
        }
        answer.map(drop)
    }

    async fn ask_to_return(&self, _blocking: BlockingDelegation) -> Result<()> {
        Ok(())
    }
}

impl Machine {
    pub(in crate::state) fn find(&self, path: &str) -> Attr {
        let answer = query(&self.kv, &MetaQuery::Resolve { from: ROOT, path: path.into(), follow: false });
        let Ok(QueryReply::Resolved(found)) = answer else { panic!("{path}: {answer:?}") };
        found.attr.expect("exists")
    }

    /// Collects all inodes without a name.
    fn collect(&mut self) {
        loop {
            let found = orphans(&self.kv, &[], time(i64::MAX / 2), 256).expect("reads");
            if found.is_empty() {
                return;
            }
            let collect = InternalOp::CollectInodes(found.into_iter().map(|(_, ino)| ino).collect());
            self.run(MetaOp::Internal(collect)).expect("collects");
        }
    }

    /// Reads a tree without the snapshots in it. That needs the stripes of all files.
    fn tree(&self, top: InodeId) -> Tree {
        let ask = |question| query(&self.kv, &question).expect("answers");
        let QueryReply::Attr(top) = ask(MetaQuery::Attr(top)) else { panic!("no attributes") };
        let (mut tree, mut todo) = (Tree::new(), vec![(Vec::new(), top.ino)]);
        while let Some((path, ino)) = todo.pop() {
            let list = MetaQuery::List { ino, after: None, limit: 4096, extents: true };
            let QueryReply::Listing(listing) = ask(list) else { panic!("no listing") };
            assert!(!listing.more);
            for mut entry in listing.entries.into_iter().filter(|entry| entry.attr.is_frozen() == top.is_frozen()) {
                let (ino, path) = (entry.attr.ino, [&path[..], &[entry.name.clone()]].concat());
                let QueryReply::Names(names) = ask(MetaQuery::Xattrs(ino)) else { panic!("no names") };
                let xattrs = names.into_iter().map(|name| (name.clone(), ask(MetaQuery::Xattr { ino, name })));
                (entry.attr.ino, entry.attr.version) = (ROOT, FROZEN_VERSION);
                if entry.attr.kind == FileKind::Directory {
                    todo.push((path.clone(), ino));
                }
                tree.insert(path, (entry, xattrs.collect()));
            }
        }
        tree
    }

    fn stripes_in_use(&self) -> u64 {
        crate::state::inode::counters(&crate::state::Tx::new(&self.kv)).expect("reads").stripes
    }
}

#[test]
fn a_snapshot_is_the_tree_at_one_index_whatever_follows() {
    let (taken, entries) = (Cell::new(0), Cell::new(0));
    let mut runner = TestRunner::new(Config { cases: 48, failure_persistence: None, ..Config::default() });
    let runs = (model_test::requests(), 1usize..6, prop::collection::vec(1usize..25, 0..4));
    let result = runner.run(&runs, |(requests, per_step, lost_steps)| {
        let mut leader = Leader::new();
        // Compaction changes the extents of snapshots too.
        let is_move = |op: &MetaOp| matches!(op, MetaOp::MoveExtents { .. });
        let state = leader.0.get_mut();
        state.requests = requests.into_iter().filter(|request| !request.ops().iter().any(is_move)).collect();
        (state.requests_per_step, state.lost_steps) = (per_step, lost_steps);
        state.serve_clients(30);
        let mut snapshots = Vec::new();
        for label in ["1", "2", "3"] {
            match leader.take(None, label) {
                Ok((_, root)) => snapshots.push((label, root, leader.0.get_mut().at_start.clone())),
                Err(error) => prop_assert!(error.to_string().contains("import --fill"), "{error}"),
            }
        }
        leader.0.get_mut().serve_clients(usize::MAX);
        while !snapshots.is_empty() {
            for (_, root, expected) in &snapshots {
                prop_assert_eq!(&leader.machine().tree(*root), expected);
            }
            let (label, _, tree) = snapshots.remove(per_step % snapshots.len());
            taken.set(taken.get() + 1);
            entries.set(entries.get() + tree.len());
            leader.remove(&format!("@{label}"));
            leader.work();
        }
        leader.machine().collect();
        leader.machine().sound();
        prop_assert_eq!((leader.records_of_snapshots(), leader.totals()), (0, SnapshotTotals::default()));
        Ok(())
    });
    result.unwrap_or_else(|error| panic!("{error}"));
    assert!(taken.get() >= 48 && entries.get() >= 3 * taken.get(), "{taken:?} snapshots with {entries:?} entries");
}

/// `/data` with two directories of 300 files each, a file with two names and 3,000 extents, and a large attribute.
fn with_data() -> (Leader, InodeId) {
    add_data(Leader::new())
}

fn add_data(mut leader: Leader) -> (Leader, InodeId) {
    let machine = leader.machine();
    let data = machine.directory(ROOT, "data");
    for (part, first) in [("a", 1), ("b", 301)] {
        let directory = machine.directory(data, part);
        let ops = (first..first + 300).map(|id| create(directory, &id.to_string(), Some(one_stripe(id, 0, 100))));
        assert!(machine.batch(ops.collect()).iter().all(Result::is_ok));
    }
    let extents = (0..3000).map(|at| Extent { offset: at * 2, len: 1, stripe: StripeId(700), stripe_offset: 0 });
    let content =
        ContentChange { extents: extents.collect(), stripes: vec![stripe(700, 1)], ..ContentChange::nothing() };
    let ino = machine.made(create(data, "long", Some(content)));
    machine.made(MetaOp::Link { ino, parent: data, name: name("long2") });
    let (name, value) = (XattrName::new("user.a").expect("a name"), vec![7; 60_000]);
    machine.run(MetaOp::SetXattr { ino, name, value, mode: XattrMode::Either }).expect("sets");
    (leader, data)
}

fn unlink_all(machine: &Machine, data: InodeId) -> Vec<MetaRequest> {
    let directory =
        |path: &[Name]| if let [part, _] = path { machine.find(&format!("/data/{part}")).ino } else { data };
    let files = machine.tree(data).into_iter().filter(|(_, (entry, _))| entry.attr.kind == FileKind::File);
    vec![MetaRequest::Batch(
        files.map(|(path, (entry, _))| MetaOp::Unlink { parent: directory(&path), name: entry.name }).collect(),
    )]
}

#[test]
fn files_that_are_deleted_during_the_build_are_kept_until_the_removal() {
    let (mut leader, data) = with_data();
    let (expected, deletion) = (leader.machine().tree(data), unlink_all(leader.machine(), data));
    let state = leader.0.get_mut();
    // The first request comes before the start, the second before the first part.
    state.requests = [MetaRequest::Batch(Vec::new())].into_iter().chain(deletion).collect();
    state.requests_per_step = 1;
    let (info, root) = leader.take(Some("data"), "v1").expect("builds");
    assert_eq!(leader.machine().tree(data).len(), 2);
    assert_eq!(leader.machine().tree(root), expected);
    assert_eq!((&info.path[..], info.files, info.added_bytes), (&b"/data@v1"[..], 602, 63_000));
    assert_eq!(leader.machine().find("/data@v1/long").ino, leader.machine().find("/data@v1/long2").ino);
    assert_eq!(leader.machine().stripes_in_use(), 601);
    assert_eq!(leader.totals().kept_bytes, 63_000 * 3 - 2999 * 3);

    leader.remove("data@v1");
    let list = MetaQuery::List { ino: InodeId(root.0 + 1), after: None, limit: 9, extents: false };
    assert_eq!(query(&leader.machine().kv, &list).expect_err("would be incomplete").kind(), ErrorKind::NotFound);
    leader.work();
    leader.machine().collect();
    assert_eq!((leader.machine().stripes_in_use(), leader.records_of_snapshots()), (0, 0));
    let told = &leader.0.get_mut().told;
    assert!(told.len() >= 6 && told.iter().all(|&changes| changes == 0), "{told:?}");
}

#[test]
#[ignore = "long tier"]
fn a_leader_may_fail_at_each_step() {
    let steps = |lost_steps: Vec<usize>| {
        let (mut leader, data) = with_data();
        leader.0.get_mut().repeated_steps = lost_steps.first().copied().unwrap_or(0);
        leader.0.get_mut().lost_steps = lost_steps;
        let (_, root) = leader.take(Some("data"), "v1").expect("builds");
        assert_eq!(leader.machine().tree(root), leader.machine().tree(data));
        leader.remove("data@v1");
        leader.work();
        leader.machine().collect();
        assert_eq!((leader.machine().stripes_in_use(), leader.records_of_snapshots()), (601, 0));
        leader.0.into_inner().steps
    };
    (1..=steps(Vec::new())).for_each(|step| _ = steps(vec![step, step + 2]));
}

#[test]
fn a_limit_counts_each_file_of_a_source_once_and_ends_a_loop_of_snapshots() {
    let mut leader = Leader::new();
    let team = leader.machine().directory(ROOT, "team");
    let limit = FeatureOp::SetSnapshotQuota { ino: team, bytes: Some(1200), path: "/team".to_owned() };
    leader.machine().run(limit.into()).expect("sets");
    leader.machine().limit(team, None, None).expect("leaves the limit on snapshots");
    let ino = leader.machine().made(create(team, "dataset", Some(one_stripe(1, 0, 1000))));
    leader.machine().made(MetaOp::Link { ino, parent: team, name: name("link") });
    let used = |leader: &mut Leader| {
        let answer = query_feature(&leader.machine().kv, None, &FeatureQuery::SnapshotUsage(vec![team, ROOT]));
        let Ok(FeatureAnswer::SnapshotUsage(usage)) = answer else { panic!("{answer:?}") };
        usage.into_iter().map(|usage| usage.expect("is visible").bytes).collect::<Vec<_>>()
    };
    // The team's snapshots share their frozen files with this one, and must not get them for free.
    leader.take(None, "all").expect("builds");
    assert_eq!(used(&mut leader), [0, 1000]);
    let round = |leader: &mut Leader, id: u64| {
        leader.machine().made(create(team, "checkpoint", Some(one_stripe(id, 0, 100))));
        let taken = leader.take(Some("team"), &id.to_string());
        leader.machine().made(MetaOp::Unlink { parent: team, name: name("checkpoint") });
        taken
    };
    for id in [2, 3] {
        round(&mut leader, id).expect("fits");
    }
    let error = round(&mut leader, 4).expect_err("exceeds the limit");
    assert!(error.is_over_quota() && error.to_string().contains("/team may have 1200 bytes"), "{error}");
    assert_eq!(used(&mut leader), [1200, 2200]);

    leader.remove("@all");
    leader.remove("team@2");
    round(&mut leader, 5).expect("gets the room of a snapshot that is still being removed");
    assert_eq!(used(&mut leader), [1200, 1200]);
    leader.remove("team@3");
    leader.work();
    assert_eq!(used(&mut leader), [1100, 1100]);
    leader.remove("team@5");
    leader.work();
    assert_eq!(used(&mut leader), [0, 0]);
}

#[test]
fn a_later_snapshot_shares_unchanged_files() {
    let (mut leader, _) = with_data();
    leader.take(Some("data"), "v1").expect("builds");
    let machine = leader.machine();
    let [rewritten, chmodded] = ["/data/a/1", "/data/a/2"].map(|path| machine.find(path).ino);
    machine.run(MetaOp::Commit { ino: rewritten, change: one_stripe(800, 0, 100) }).expect("commits");
    machine
        .run(MetaOp::SetAttr { ino: chmodded, change: AttrChange { mode: Some(0o600), ..Default::default() } })
        .expect("sets");
    assert_eq!(leader.take(Some("data"), "v2").expect("builds").0.added_bytes, 200);
    let machine = leader.machine();
    let is_shared = |path| machine.find(&format!("/data@v1/{path}")) == machine.find(&format!("/data@v2/{path}"));
    assert_eq!(["a/1", "a/2", "a/3", "long", "a"].map(is_shared), [false, false, true, true, false]);
    assert_eq!(leader.totals().kept_bytes, 300);
}

#[test]
fn no_operation_changes_a_snapshot_and_it_counts_in_no_quota() {
    let mut leader = Leader::new();
    let machine = leader.machine();
    let data = machine.directory(ROOT, "data");
    machine.directory(data, "empty");
    let live = machine.made(create(data, "f", Some(one_stripe(1, 0, 100))));
    machine.limit(ROOT, Some(100), Some(3)).expect("sets");
    let (before, (_, root)) = (machine.below(ROOT), leader.take(Some("data"), "v1").expect("builds"));
    let machine = leader.machine();
    assert_eq!((machine.below(ROOT), machine.below(root)), (before, machine.below(data)));
    machine.limit(ROOT, None, None).expect("sets");
    let (ino, tree, xattr) =
        (machine.find("/data@v1/f").ino, machine.tree(root), XattrName::new("user.a").expect("a name"));
    let inode = NewInode { kind: NewKind::File, mode: 0, uid: 0, gid: 0, mtime: None };
    for op in [
        create(root, "new", None),
        MetaOp::Create { parent: root, name: name("f"), inode, if_exists: IfExists::Replace, content: None },
        MetaOp::Link { ino, parent: data, name: name("g") },
        MetaOp::Link { ino: live, parent: root, name: name("g") },
        MetaOp::Unlink { parent: root, name: name("f") },
        MetaOp::Rmdir { parent: root, name: name("empty") },
        MetaOp::Rmdir { parent: ROOT, name: name("data@v1") },
        rename((root, "f"), (data, "g")),
        rename((data, "f"), (root, "f")),
        rename((ROOT, "data@v1"), (ROOT, "other")),
        rename((ROOT, "data"), (ROOT, "data@v1")),
        MetaOp::SetAttr { ino, change: AttrChange::default() },
        MetaOp::Commit { ino, change: one_stripe(2, 0, 100) },
        MetaOp::CommitIfVersion { ino, version: FROZEN_VERSION, change: one_stripe(2, 0, 100) },
        MetaOp::SetXattr { ino, name: xattr, value: Vec::new(), mode: XattrMode::Either },
        MetaOp::SetProfile { ino: root, profile: None },
        MetaOp::SetRetention { ino: root, retention: None },
        DeferredOp::SetWriteBack { ino: root, write_back: Some(true) }.into(),
        FeatureOp::SetQuota { ino: root, quota: Quota::new(Some(1), None), path: String::new() }.into(),
    ] {
        assert_eq!(machine.run(op.clone()).map_err(|error| error.kind()), Err(ErrorKind::ReadOnly), "{op:?}");
    }
    assert_eq!(machine.tree(root), tree);
    // No live file has bytes that this could subtract from.
    machine.made(MetaOp::Unlink { parent: data, name: name("f") });
    let change = ContentChange { keep_bytes: Some(0), ..ContentChange::nothing() };
    machine.run(MetaOp::MoveExtents { ino, version: FROZEN_VERSION, change }).expect_err("changes the size");
    machine.run(MetaOp::MoveExtents { ino, version: FROZEN_VERSION, change: one_stripe(2, 0, 100) }).expect("compacts");
    machine.sound();
    assert_eq!(leader.totals().kept_bytes, 300);
}

#[test]
fn requests_that_cannot_work_name_the_cause() {
    let mut leader = Leader::new();
    let data = leader.machine().directory(ROOT, "data");
    leader.take(Some("data"), "v1").expect("builds");
    let kind = |result: Result<u64>| result.expect_err("is refused").kind();
    assert_eq!(kind(leader.begin(Some("data"), "v1")), ErrorKind::Exists);
    assert_eq!(kind(leader.begin(Some("data@v1"), "v2")), ErrorKind::InvalidInput);
    assert_eq!(kind(leader.begin(Some("none"), "v2")), ErrorKind::NotFound);
    for label in ["", "a/b", "a@b", "\n"] {
        assert_eq!(kind(leader.begin(Some("data"), label)), ErrorKind::InvalidInput);
    }

    // The name is taken, and a lazy file arrives, after the request.
    let taken = leader.begin(Some("data"), "v2").expect("queues");
    assert_eq!(kind(leader.begin(Some("data"), "v2")), ErrorKind::Exists);
    leader.machine().made(create(ROOT, "data@v2", None));
    leader.work();
    assert_eq!(leader.progress(taken).expect_err("fails").kind(), ErrorKind::Exists);
    let lazy = leader.begin(Some("data"), "v3").expect("queues");
    let origin = OriginRecord::new("s3://bucket", "");
    let (object, inode) = (OriginObject::new(origin.id(), "a", 1), crate::state::state_test::file());
    leader.machine().run(DeferredOp::CreateOrigin(origin).into()).expect("creates");
    let create =
        DeferredOp::CreateLazy { parent: data, name: name("a"), inode, if_exists: IfExists::Fail, object, xattr: None };
    leader.machine().made(create.into());
    leader.work();
    assert!(leader.progress(lazy).expect_err("fails").to_string().contains("import --fill"));
    assert_eq!(leader.totals().snapshots, 1);
}

#[test]
fn a_lazy_file_is_found_also_if_another_directory_is_charged_for_it() {
    let mut leader = Leader::new();
    let machine = leader.machine();
    let (data, origin) = (machine.directory(ROOT, "data"), OriginRecord::new("s3://bucket", ""));
    let (object, inode) = (OriginObject::new(origin.id(), "a", 1), crate::state::state_test::file());
    machine.run(DeferredOp::CreateOrigin(origin).into()).expect("creates");
    let create =
        DeferredOp::CreateLazy { parent: ROOT, name: name("a"), inode, if_exists: IfExists::Fail, object, xattr: None };
    let ino = machine.made(create.into());
    machine.made(MetaOp::Link { ino, parent: data, name: name("a") });
    assert!(leader.take(Some("data"), "v1").expect_err("fails").to_string().contains("import --fill"));
}

#[test]
fn a_build_that_is_always_interrupted_fails() {
    let mut leader = Leader::new();
    leader.0.get_mut().lost_steps = (1..100).collect();
    assert!(leader.take(None, "v1").expect_err("fails").to_string().contains("interrupted 8 times"));
    assert_eq!(leader.records_of_snapshots(), 0);
}
