//! Behaviour that only the state machine has: limited record sizes, forgotten answers, garbage lists and damage
//! detection.

use super::*;
use crate::kv::memory::MemoryKv;
use crate::kv::{Durability, Kv};
use torchfs_protocol::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_protocol::meta::{
    AttrChange, ContentChange, FORMAT_LEVEL, IfExists, MetaQuery, Name, NewInode, NewKind, QueryReply, RenameMode,
    SetTime,
};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::settings::BATCH_OPS_MAX;
use torchfs_protocol::settings::DIRECTORY_DEPTH_MAX;
use torchfs_protocol::{ClientId, ClusterId, InodeId, NodeId, NodeUuid, RequestId, StripeId};

pub(super) fn time(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

pub(super) fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

pub(super) fn file() -> NewInode {
    NewInode { kind: NewKind::File, mode: 0o644, uid: 1, gid: 2, mtime: None }
}

pub(super) fn create(parent: InodeId, text: &str, content: Option<ContentChange>) -> MetaOp {
    MetaOp::Create { parent, name: name(text), inode: file(), if_exists: IfExists::Fail, content }
}

/// A store that numbers its own requests.
pub(super) struct Machine {
    pub(super) kv: MemoryKv,
    sequence: u64,
    pub(super) now: i64,
}

impl Machine {
    pub(super) fn founded() -> Self {
        let mut machine = Machine::at_level(FORMAT_LEVEL);
        machine.keep_versions(0);
        machine
    }

    pub(super) fn at_level(level: u32) -> Self {
        let mut machine = Machine { kv: MemoryKv::new(), sequence: 0, now: 100 };
        let op = InternalOp::SetFormatLevel { level, release: "0.1.0".to_owned() };
        machine.run(MetaOp::Internal(op)).expect("sets the level");
        let op = InternalOp::Found { cluster: ClusterId(7), profile: Profile::DEFAULT };
        machine.run(MetaOp::Internal(op)).expect("founds");
        machine.run(MetaOp::Internal(InternalOp::CountStripes)).expect("counts");
        for number in 1..=6 {
            let op = MetaOp::Register {
                uuid: NodeUuid(number),
                addr: format!("n{number}:1"),
                domain: FailureDomain::default(),
                capacity_bytes: 1 << 30,
            };
            machine.run(op).expect("registers");
        }
        machine.run(MetaOp::Internal(InternalOp::ReserveStripes { count: 1000 })).expect("reserves");
        machine
    }

    /// Sets how long earlier versions are kept.
    pub(super) fn keep_versions(&mut self, seconds: u64) {
        let retention = Some(std::time::Duration::from_secs(seconds));
        self.run(MetaOp::SetRetention { ino: InodeId::ROOT, retention }).expect("sets the retention");
    }

    pub(super) fn command(&mut self, op: MetaOp) -> Command {
        self.sequence += 1;
        let request = RequestId { client: ClientId(9), sequence: self.sequence };
        Command { request, answered_below: 0, op: op.into() }
    }

    pub(super) fn run(&mut self, op: MetaOp) -> Result<OpReply> {
        let command = self.command(op);
        self.send(&command)?.into_single()
    }

    pub(super) fn send(&self, command: &Command) -> Result<MetaResponse> {
        let (batch, answer) = apply(&self.kv, time(self.now).into(), command).expect("the store is sound");
        self.kv.write(batch, Durability::Process).expect("writes");
        answer
    }

    pub(super) fn batch(&mut self, ops: Vec<MetaOp>) -> Vec<Result<OpReply>> {
        let count = ops.len();
        let command = Command { op: MetaRequest::Batch(ops), ..self.command(MetaOp::ReportShards(Vec::new())) };
        self.send(&command).expect("a batch").into_batch(count).expect("an answer for each")
    }

    pub(super) fn sound(&self) {
        assert_eq!(fsck(&self.kv).expect("reads"), Vec::<String>::new());
    }
}

pub(super) fn stripe(id: u64, bytes: u32) -> Stripe {
    let shape = StripeShape::for_content(Profile::DEFAULT, bytes.into());
    let nodes = (0..6).map(|index| (shape.shard_len(index) > 0).then_some(NodeId(index as u32 + 1))).collect();
    Stripe { id: StripeId(id), shape, nodes, hashes: Vec::new() }
}

pub(super) fn one_stripe(id: u64, offset: u64, len: u32) -> ContentChange {
    ContentChange {
        extents: vec![Extent { offset, len, stripe: StripeId(id), stripe_offset: 0 }],
        stripes: vec![stripe(id, len)],
        mtime: SetTime::Now,
        ..ContentChange::nothing()
    }
}

#[test]
fn a_file_is_made_read_overwritten_and_collected() {
    let mut machine = Machine::founded();
    let reply = machine.run(create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000)))).expect("creates");
    let attr = reply.attr().expect("an inode");
    assert_eq!((attr.size, attr.allocated), (1000, 1000));
    machine.sound();
    let answer = query(&machine.kv, &MetaQuery::Open(attr.ino)).expect("opens");
    let QueryReply::Opened(_, content) = answer else { panic!("{answer:?}") };
    assert_eq!(content.stripes, [stripe(1, 1000)]);
    machine.run(MetaOp::Commit { ino: attr.ino, change: one_stripe(2, 0, 2000) }).expect("commits");
    machine.sound();
    assert_eq!(garbage_shards(&machine.kv, NodeId(1), time(101), 9).expect("reads").len(), 1);
    assert_eq!(garbage_shards(&machine.kv, NodeId(1), time(100), 9).expect("reads").len(), 0);
    machine.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name("a") }).expect("unlinks");
    machine.sound();
    let collect = InternalOp::Collect { before: time(101), clients_before: time(0) };
    machine.run(MetaOp::Internal(collect)).expect("collects");
    machine.sound();
    assert_eq!(query(&machine.kv, &MetaQuery::Attr(attr.ino)).expect_err("gone").kind(), ErrorKind::NotFound);
    // The grace period began with the unlink. The collection begins no second one.
    let unlinked = garbage_shards(&machine.kv, NodeId(1), time(101), 9).expect("reads");
    assert_eq!(unlinked.len(), 2, "{unlinked:?}");
    let op = MetaOp::Rename {
        parent: InodeId::ROOT,
        name: name("a"),
        new_parent: InodeId::ROOT,
        new_name: name("b"),
        mode: RenameMode::Replace,
    };
    assert_eq!(machine.run(op).expect_err("gone").kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn keeps_the_contract_of_every_metadata_store() {
    torchfs_protocol::meta::conformance::run(|| async {
        let kv = Box::new(MemoryKv::new());
        let store = StandaloneMetaStore::open(kv, Durability::Process, ClusterId(1), Profile::DEFAULT).expect("opens");
        std::sync::Arc::new(store) as std::sync::Arc<dyn torchfs_protocol::meta::MetaStore>
    })
    .await;
}

/// Reads `len` bytes at `offset` of a file after many commits, in chunks of limited size.
#[test]
fn a_file_of_many_extents_is_kept_in_small_records() {
    let mut machine = Machine::founded();
    let reply = machine.run(create(InodeId::ROOT, "a", None)).expect("creates");
    let attr = reply.attr().expect("an inode");
    let (one, other) = (stripe(1, 1000), stripe(2, 1000));
    let every_other = |from: u64, count: u64, stripe: &Stripe| ContentChange {
        extents: (from..from + count)
            .map(|at| Extent { offset: at * 2, len: 1, stripe: stripe.id, stripe_offset: at as u32 % 1000 })
            .collect(),
        stripes: vec![stripe.clone()],
        ..ContentChange::nothing()
    };
    for change in [every_other(0, 5000, &one), every_other(5000, 10, &one), every_other(2000, 3, &other)] {
        machine.run(MetaOp::Commit { ino: attr.ino, change }).expect("commits");
        machine.sound();
    }
    let (from, to) = (keys::extents(attr.ino, 0), keys::end_of(&keys::extents_of(attr.ino)));
    let chunks = machine.kv.scan(&from, &to, 99).expect("reads");
    assert!(chunks.len() >= 5 && chunks.iter().all(|(_, bytes)| bytes.len() < 32 << 10), "{}", chunks.len());
    let answer = query(&machine.kv, &MetaQuery::Open(attr.ino)).expect("opens");
    let QueryReply::Opened(attr, content) = answer else { panic!("{answer:?}") };
    assert_eq!((content.extents.len(), attr.allocated, content.stripes.len()), (5010, 5010, 2));
    assert!(content.extents.is_sorted_by_key(|extent| extent.offset));
}

/// Regression: freeing the stripes of a 10 TiB file took seconds, during which the whole cluster waited.
#[test]
fn what_a_large_file_loses_is_freed_in_small_steps() {
    let mut machine = Machine::founded();
    let ino = machine.run(create(InodeId::ROOT, "a", None)).expect("creates").attr().expect("an inode").ino;
    let one = stripe(1, 10_000);
    let bytes = (0..10_000).map(|at| Extent { offset: at * 2, len: 1, stripe: one.id, stripe_offset: at as u32 });
    let change = ContentChange { extents: bytes.collect(), stripes: vec![one], ..ContentChange::nothing() };
    machine.run(MetaOp::Commit { ino, change }).expect("commits");
    let cut =
        |keep| MetaOp::Commit { ino, change: ContentChange { keep_bytes: Some(keep), ..ContentChange::nothing() } };
    let attr = machine.run(cut(1001)).expect("cuts").attr().cloned().expect("an inode");
    assert_eq!((attr.size, attr.allocated), (1001, 501));
    machine.sound();
    let orphans = |machine: &Machine| orphans(&machine.kv, &[], time(999), 9).expect("reads");
    let lost: Vec<InodeId> = orphans(&machine).into_iter().map(|(_, ino)| ino).collect();
    assert_eq!(lost.len(), 1);
    let mut steps = 0;
    while !orphans(&machine).is_empty() {
        machine.run(MetaOp::Internal(InternalOp::CollectInodes(lost.clone()))).expect("collects");
        machine.sound();
        steps += 1;
    }
    assert!((4..=6).contains(&steps), "{steps} steps");
    assert!(garbage_shards(&machine.kv, NodeId(1), time(999), 9).expect("reads").is_empty(), "501 bytes are in use");
    machine.run(cut(0)).expect("cuts");
    assert_eq!(garbage_shards(&machine.kv, NodeId(1), time(999), 9).expect("reads").len(), 1);
    machine.sound();
}

#[test]
fn deleted_garbage_is_forgotten_and_its_stripe_stays_refused() {
    let mut machine = Machine::founded();
    machine.run(create(InodeId::ROOT, "a", Some(one_stripe(5, 0, 10)))).expect("creates");
    let replace = MetaOp::Create {
        parent: InodeId::ROOT,
        name: name("a"),
        inode: file(),
        if_exists: IfExists::Replace,
        content: None,
    };
    machine.run(replace).expect("replaces");
    let mut shards = Vec::new();
    for node in 1..=6 {
        shards.extend(garbage_shards(&machine.kv, NodeId(node), time(999), 9).expect("reads"));
    }
    assert_eq!(shards.iter().map(|shard| shard.index).collect::<Vec<_>>(), [0, 4, 5]);
    for shard in shards {
        assert_eq!(abandoned(&machine.kv, &[StripeId(5)]).expect("reads"), []);
        machine.run(MetaOp::Internal(InternalOp::Deleted(vec![shard]))).expect("notes");
        machine.sound();
    }
    assert_eq!(abandoned(&machine.kv, &[StripeId(5), StripeId(6)]).expect("reads"), [StripeId(5)]);
    let again = machine.run(create(InodeId::ROOT, "b", Some(one_stripe(5, 0, 10))));
    assert_eq!(again.expect_err("is stale").kind(), ErrorKind::Stale);
    machine.run(MetaOp::Internal(InternalOp::AdvanceLowWatermark { stripe: StripeId(8) })).expect("advances");
    assert_eq!(low_watermark(&machine.kv).expect("reads"), StripeId(8));
    for id in 5..8 {
        let late = machine.run(create(InodeId::ROOT, "b", Some(one_stripe(id, 0, 10))));
        assert_eq!(late.expect_err("is stale").kind(), ErrorKind::Stale);
    }
    machine.run(create(InodeId::ROOT, "b", Some(one_stripe(8, 0, 10)))).expect("is not given up");
    machine.sound();
}

#[test]
fn only_a_stored_error_is_a_refusal() {
    let machine = Machine::founded();
    let send = |sequence, answered_below| {
        let request = RequestId { client: ClientId(10), sequence };
        let sent = machine.send(&Command { request, answered_below, op: create(InodeId::ROOT, "a", None).into() });
        sent.map(drop).map_err(|error| (error.kind(), error.is_refusal()))
    };
    assert_eq!(send(1, 1), Ok(()));
    for _ in 0..2 {
        assert_eq!(send(2, 2), Err((ErrorKind::Exists, true)));
    }
    assert_eq!(send(1, 1), Err((ErrorKind::Stale, false)), "it was applied");
}

/// Regression: a client that never confirmed its answers left gigabytes, and all nodes read them at once to delete
/// them.
#[test]
fn long_answers_are_kept_in_smaller_numbers_and_released_in_steps() {
    let machine = Machine::founded();
    let kept = |machine: &Machine| {
        let (from, to) = (keys::answers(ClientId(10)), keys::end_of(&keys::answers(ClientId(10))));
        machine.kv.scan(&from, &to, usize::MAX).expect("reads").len()
    };
    let send = |sequence, answered_below, op| {
        let request = RequestId { client: ClientId(10), sequence };
        machine.send(&Command { request, answered_below, op }).expect("is answered")
    };
    let keep = MetaOp::Create {
        parent: InodeId::ROOT,
        name: name("a"),
        inode: file(),
        if_exists: IfExists::Keep,
        content: None,
    };
    for sequence in 1..=2000 {
        send(sequence, 0, keep.clone().into());
    }
    assert_eq!(kept(&machine), 2000);
    let long = MetaRequest::Batch(vec![keep.clone(); BATCH_OPS_MAX]);
    for sequence in 2001..=2010 {
        let before = kept(&machine);
        send(sequence, 0, long.clone());
        assert!(before < kept(&machine) + 256, "a bounded number is released");
    }
    assert!((100..1500).contains(&kept(&machine)), "{} answers", kept(&machine));
    for sequence in 2011..=2020 {
        send(sequence, sequence, keep.clone().into());
    }
    assert_eq!(kept(&machine), 1);
}

#[test]
fn silent_clients_are_forgotten_with_their_answers_and_others_are_not() {
    let mut machine = Machine::founded();
    let early = machine.command(create(InodeId::ROOT, "a", None));
    let first = machine.send(&early).expect("creates");
    machine.now += 5000;
    let request = RequestId { client: ClientId(10), sequence: 1 };
    let late = Command { request, answered_below: 0, op: create(InodeId::ROOT, "b", None).into() };
    let second = machine.send(&late).expect("creates");
    assert_eq!(machine.send(&early).expect("the same answer"), first);
    let collect = MetaOp::Internal(InternalOp::Collect { before: time(0), clients_before: time(4000) });
    let request = RequestId { client: ClientId(11), sequence: 1 };
    machine.send(&Command { request, answered_below: 0, op: collect.into() }).expect("collects");
    assert_eq!(machine.send(&late).expect("the same answer"), second);
    assert_eq!(machine.send(&early).expect_err("was forgotten").kind(), ErrorKind::Exists);
    machine.sound();
}

#[test]
fn answers_that_a_client_has_are_not_kept() {
    let mut machine = Machine::founded();
    for number in 0..50 {
        let mut command = machine.command(create(InodeId::ROOT, &format!("f{number}"), None));
        command.answered_below = command.request.sequence;
        machine.send(&command).expect("creates");
    }
    let (from, to) = (keys::answers(ClientId(9)), keys::end_of(&keys::answers(ClientId(9))));
    assert_eq!(machine.kv.scan(&from, &to, 99).expect("reads").len(), 1);
}

/// Regression: errors in `apply` were logged, and success was returned.
#[test]
fn a_damaged_record_stops_the_replica_and_is_no_answer() {
    let mut machine = Machine::founded();
    let changes = vec![(keys::inode(InodeId::ROOT).to_vec(), Some(vec![1, 255, 255]))];
    machine.kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
    let command = machine.command(create(InodeId::ROOT, "a", None));
    assert_eq!(apply(&machine.kv, time(1).into(), &command).expect_err("is damaged").kind(), ErrorKind::Corrupt);
}

#[test]
fn a_release_that_does_not_know_a_format_level_stops_and_names_the_one_that_does() {
    let mut machine = Machine::founded();
    assert_eq!(format_level(&machine.kv).expect("reads"), FORMAT_LEVEL);
    let set = |level| MetaOp::Internal(InternalOp::SetFormatLevel { level, release: "7.8.9".to_owned() });
    machine.run(set(1)).expect("changes nothing");
    assert_eq!(format_level(&machine.kv).expect("reads"), FORMAT_LEVEL);
    let command = machine.command(set(FORMAT_LEVEL + 1));
    let error = apply(&machine.kv, time(1).into(), &command).expect_err("stops");
    assert_eq!(error.kind(), ErrorKind::Protocol);
    assert!(error.to_string().contains("install torchfs 7.8.9 or later"), "{error}");
}

/// Regression: git(1) considered the files of a fresh clone modified.
#[test]
fn a_commit_keeps_the_ctime_that_the_writer_saw() {
    let mut machine = Machine::founded();
    let reply = machine.run(create(InodeId::ROOT, "a", None)).expect("creates");
    let ino = reply.attr().expect("an inode").ino;
    let ctime = |machine: &mut Machine, now, mtime| {
        machine.now = now;
        let change = ContentChange { size_min: 1, mtime, ..ContentChange::nothing() };
        machine.run(MetaOp::Commit { ino, change }).expect("commits").attr().expect("an inode").ctime
    };
    let at = |seconds| SetTime::At(time(seconds));
    assert_eq!(ctime(&mut machine, 130, at(120)), time(120));
    assert_eq!(ctime(&mut machine, 130, at(110)), time(120), "it never goes back");
    assert_eq!(ctime(&mut machine, 1000, at(990)), time(990));
    assert_eq!(ctime(&mut machine, 1000, at(500)), time(1000), "a time that a program has set");
    assert_eq!(ctime(&mut machine, 1000, at(9000)), time(1000), "a clock that is wrong");
    machine.now = 1003;
    let change = AttrChange { mtime: Some(at(500)), ..AttrChange::default() };
    machine.run(MetaOp::SetAttr { ino, change }).expect("sets");
    assert_eq!(ctime(&mut machine, 1005, at(500)), time(1003), "a time that was set before the commit");
    let changes = vec![(keys::format_level().to_vec(), None)];
    machine.kv.write(WriteBatch { changes }, Durability::Process).expect("writes");
    assert_eq!(ctime(&mut machine, 1100, at(1090)), time(1100), "level 1 goes by the time of the commit");
}

/// Regression: a leader's clock was a year ahead for three seconds. All later files were dated a year ahead, and the
/// space of deleted files was never freed.
#[test]
fn a_wrong_wall_clock_dates_only_what_is_made_meanwhile_and_keeps_no_garbage() {
    let mut machine = Machine::founded();
    let year = 365 * 24 * 3600;
    let times = |cluster, wall| EntryTimes { cluster: time(cluster), wall: time(wall) };
    let mut run = |times, op| {
        let command = machine.command(op);
        let (batch, answer) = apply(&machine.kv, times, &command).expect("the store is sound");
        machine.kv.write(batch, Durability::Process).expect("writes");
        answer.expect("succeeds").into_single().expect("one answer").attr().cloned()
    };
    let ahead = run(times(100, 100 + year), create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000)))).expect("a file");
    assert_eq!([ahead.mtime, ahead.ctime], [time(100 + year); 2]);
    let later = run(times(103, 103), create(InodeId::ROOT, "b", None)).expect("a file");
    assert_eq!([later.atime, later.mtime, later.ctime], [time(103); 3]);
    run(times(104, 104 + year), MetaOp::Unlink { parent: InodeId::ROOT, name: name("a") });
    run(times(800, 800), MetaOp::Internal(InternalOp::Collect { before: time(200), clients_before: time(0) }));
    assert_eq!(garbage_shards(&machine.kv, NodeId(1), time(200), 9).expect("reads").len(), 1);
    machine.sound();
}

/// Creates a chain of directories below the root in one batch. The batch uses the inode numbers in advance.
fn chain(machine: &mut Machine, top: &str, depth: u64) -> Vec<InodeId> {
    let first = machine.run(mkdir(InodeId::ROOT, top)).expect("creates").attr().expect("an inode").ino;
    let below = (1..depth).map(|number| mkdir(InodeId(first.0 + number - 1), "d")).collect();
    assert!(machine.batch(below).iter().all(Result::is_ok));
    [InodeId::ROOT].into_iter().chain((0..depth).map(|number| InodeId(first.0 + number))).collect()
}

fn mkdir(parent: InodeId, text: &str) -> MetaOp {
    let inode = NewInode { kind: NewKind::Directory, ..file() };
    MetaOp::Create { parent, name: name(text), inode, if_exists: IfExists::Fail, content: None }
}

fn rename(from: (InodeId, &str), to: (InodeId, &str)) -> MetaOp {
    let (name, new_name) = (name(from.1), name(to.1));
    MetaOp::Rename { parent: from.0, name, new_parent: to.0, new_name, mode: RenameMode::Replace }
}

/// Regression: a batch of 1,024 files at depth 12,000 walked to the root 1,024 times and blocked the cluster for 50 s.
#[test]
fn directories_end_at_a_stated_depth_and_a_batch_walks_up_once() {
    let mut machine = Machine::founded();
    let deep = chain(&mut machine, "deep", DIRECTORY_DEPTH_MAX as u64);
    let (last, before_last) = (deep[DIRECTORY_DEPTH_MAX], deep[DIRECTORY_DEPTH_MAX - 1]);
    assert_eq!(machine.run(mkdir(last, "e")).expect_err("too deep").kind(), ErrorKind::NameTooLong);
    machine.run(mkdir(InodeId::ROOT, "top")).expect("creates");
    let down = machine.run(rename((InodeId::ROOT, "top"), (last, "top")));
    assert_eq!(down.expect_err("too deep").kind(), ErrorKind::NameTooLong);
    machine.run(rename((InodeId::ROOT, "top"), (before_last, "top"))).expect("just deep enough");
    let files = (0..BATCH_OPS_MAX).map(|number| create(last, &format!("f{number}"), None)).collect();
    let answers = machine.batch(files);
    assert!(answers.iter().all(Result::is_ok), "files may be there, and one walk is enough for all");
    // After each move of a directory, the next walk starts from the beginning.
    let moves = (0..BATCH_OPS_MAX).map(|number| {
        let (from, to) = if number % 2 == 0 { ("top", "pot") } else { ("pot", "top") };
        rename((deep[DIRECTORY_DEPTH_MAX - 1 - number % 2], from), (deep[DIRECTORY_DEPTH_MAX - 2 + number % 2], to))
    });
    let answers = machine.batch(moves.collect());
    let refused =
        answers.iter().filter(|answer| answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge));
    assert!(refused.count() > BATCH_OPS_MAX / 3, "most walks are refused");
    machine.sound();
}

/// The replay of a stored log has the same limit. Only moves make trees this deep.
#[test]
fn a_retention_reaches_1099_levels_down_whatever_a_batch_has_walked_before() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        let mut machine = Machine::founded();
        let (upper, lower) = (chain(&mut machine, "upper", 999), chain(&mut machine, "lower", 103));
        machine.run(rename((InodeId::ROOT, "lower"), (upper[999], "lower"))).expect("moves");
        let own = std::time::Duration::from_secs(50);
        machine.run(MetaOp::SetRetention { ino: upper[1], retention: Some(own) }).expect("sets");
        let default = torchfs_protocol::meta::RETENTION_DEFAULT;
        let expected = order.map(|number| (lower[101 + number], if number == 0 { own } else { default }));
        machine.batch(expected.map(|(parent, _)| create(parent, "f", Some(one_stripe(parent.0 - 1000, 0, 9)))).into());
        machine.batch(expected.map(|(parent, _)| MetaOp::Unlink { parent, name: name("f") }).into());
        for (ino, retention) in expected {
            let reply = query(&machine.kv, &MetaQuery::Versions { ino, name: Some(name("f")), after: None });
            let Ok(QueryReply::Versions(listing)) = reply else { panic!("{reply:?}") };
            assert_eq!(listing.versions[0].kept_until, time(machine.now).plus(retention), "{order:?}");
        }
    }
}

#[test]
fn a_batch_sees_the_profile_that_it_has_changed() {
    let mut machine = Machine::founded();
    let chain = chain(&mut machine, "a", 3);
    let (one, other) = (Profile::new(2, 1).expect("profile"), Profile::new(3, 2).expect("profile"));
    let set = |ino, profile| MetaOp::SetProfile { ino, profile: Some(profile) };
    let ops = vec![
        create(chain[3], "f0", None),
        set(chain[1], one),
        create(chain[3], "f1", None),
        mkdir(InodeId::ROOT, "b"),
        set(InodeId(chain[3].0 + 3), other),
        rename((chain[2], "d"), (InodeId(chain[3].0 + 3), "d")),
        create(chain[3], "f2", None),
    ];
    let answers = machine.batch(ops);
    let profile = |at: usize| answers[at].as_ref().expect("succeeds").attr().expect("an inode").profile;
    assert_eq!([profile(0), profile(2), profile(6)], [Some(Profile::DEFAULT), Some(one), Some(other)]);
}

#[test]
fn nothing_happens_before_the_cluster_is_founded() {
    let kv = MemoryKv::new();
    let request = RequestId { client: ClientId(1), sequence: 1 };
    let command = Command { request, answered_below: 0, op: create(InodeId::ROOT, "a", None).into() };
    let (batch, answer) = apply(&kv, time(1).into(), &command).expect("the store is sound");
    assert_eq!((batch, answer.expect_err("is not founded").kind()), (WriteBatch::default(), ErrorKind::Unavailable));
    assert_eq!(query(&kv, &MetaQuery::Map).expect_err("is not founded").kind(), ErrorKind::Unavailable);
}

/// Regression: `apply` read the clock, so the times differed between replicas.
#[test]
fn the_only_time_is_the_one_given() {
    let mut machine = Machine::founded();
    machine.now = -7;
    let reply = machine.run(create(InodeId::ROOT, "a", None)).expect("creates");
    let attr = reply.attr().expect("an inode");
    assert_eq!([attr.atime, attr.mtime, attr.ctime], [time(-7); 3]);
}

/// Regression: after a restart the namespace was empty, and after a change of leader every size was 0.
#[test]
fn all_of_the_state_is_in_the_store() {
    let mut machine = Machine::founded();
    machine.run(create(InodeId::ROOT, "a", Some(one_stripe(1, 0, 1000)))).expect("creates");
    let copy = MemoryKv::new();
    let all = machine.kv.scan(keys::FROM, keys::TO, usize::MAX).expect("reads");
    let changes = all.into_iter().map(|(key, value)| (key, Some(value))).collect();
    copy.write(WriteBatch { changes }, Durability::Process).expect("writes");
    let lookup = MetaQuery::Lookup { parent: InodeId::ROOT, name: name("a") };
    let answer = query(&copy, &lookup).expect("is there");
    assert!(matches!(&answer, QueryReply::Attr(attr) if attr.size == 1000), "{answer:?}");
    let mut restarted = Machine { kv: copy, ..machine };
    restarted.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name("a") }).expect("unlinks");
    restarted.sound();
}

/// Regression: such a client filled the disks of all metadata nodes.
#[test]
fn a_client_that_never_says_which_answers_it_has_leaves_a_bounded_number() {
    let mut machine = Machine::founded();
    let level = InternalOp::SetFormatLevel { level: 2, release: String::new() };
    machine.run(MetaOp::Internal(level)).expect("sets");
    let send = |sequence| {
        let request = RequestId { client: ClientId(10), sequence };
        let op = create(InodeId::ROOT, &format!("f{sequence}"), None);
        machine.send(&Command { request, answered_below: 0, op: op.into() }).expect("creates")
    };
    for sequence in (1..50).chain(65_530..65_546) {
        send(sequence);
    }
    let (from, to) = (keys::answers(ClientId(10)), keys::end_of(&keys::answers(ClientId(10))));
    assert_eq!(machine.kv.scan(&from, &to, 99).expect("reads").len(), 49 + 16 - 8);
}
