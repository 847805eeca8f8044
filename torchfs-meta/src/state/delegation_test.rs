//! Delegations and sequences: what the holder may do, and what all others must wait for.

use super::state_test::{Machine, create, file, name, one_stripe, time};
use super::*;
use crate::kv::{Durability, Kv};
use torchfs_corpus::Corpus;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::{
    AttrChange, DelegationId, FeatureQuery, FileKind, IfExists, MetaQuery, NewInode, NewKind, ORIGIN_OBJECTS_MAX,
    OriginObjectId, QueryReply, Quota, RESERVED_INODES, RenameMode, RestoredBackup, SequenceStep,
};
use torchfs_protocol::{ClientId, MetaId, RequestId, Version};

const HOLDER: ClientId = ClientId(5);
const FIRST: DelegationId = DelegationId { notice: InodeId(1 << 62), number: 1 };
const SECOND: DelegationId = DelegationId { number: 2, ..FIRST };

/// An operation of a sequence, and the attributes that the holder has shown for it.
type ShownOp = (MetaOp, Option<Attr>);

/// A state in which [`HOLDER`] has the delegation [`FIRST`]. The requests of the machine are those of another client.
struct DelegatedState {
    machine: Machine,
    requests: u64,
    /// The delegated directory.
    held: InodeId,
    /// A directory with write-back that is not delegated.
    free: InodeId,
    /// The first reserved inode number.
    reserved: u64,
}

impl DelegatedState {
    fn new() -> Self {
        let mut machine = Machine::founded();
        let [held, free] = ["held", "free"].map(|text| {
            let (parent, inode) = (InodeId::ROOT, NewInode { kind: NewKind::Directory, ..file() });
            let op = MetaOp::Create { parent, name: name(text), inode, if_exists: IfExists::Fail, content: None };
            let ino = machine.run(op).expect("creates").attr().expect("an inode").ino;
            machine.run(DeferredOp::SetWriteBack { ino, write_back: Some(true) }.into()).expect("sets");
            ino
        });
        let mut state = DelegatedState { machine, requests: 0, held, free, reserved: 0 };
        state.run(delegate(FIRST, true, held)).expect("delegates");
        state.reserved = state.reserve(FIRST).expect("reserves");
        state
    }

    fn command(&mut self, op: MetaRequest) -> Command {
        self.requests += 1;
        Command { request: RequestId { client: HOLDER, sequence: self.requests }, answered_below: 0, op }
    }

    fn send(&mut self, request: MetaRequest) -> Result<MetaResponse> {
        let command = self.command(request);
        let answer = self.machine.send(&command);
        self.machine.sound();
        answer
    }

    fn run(&mut self, op: DeferredOp) -> Result<OpReply> {
        self.send(MetaRequest::Single(op.into()))?.into_single()
    }

    fn reserve(&mut self, id: DelegationId) -> Result<u64> {
        match self.run(DeferredOp::ReserveInodes(id))? {
            OpReply::ReservedInodes(first) => Ok(first.0),
            reply => panic!("{reply:?}"),
        }
    }

    /// Creates an empty file in the delegated directory, with the reserved number at this offset.
    fn new_file(&self, text: &str, offset: u64) -> ShownOp {
        (create(self.held, text, None), Some(shown(self.reserved + offset)))
    }

    /// The kind of error of a sequence that fails.
    fn refusal(&mut self, id: DelegationId, ops: Vec<ShownOp>) -> ErrorKind {
        self.send(sequence_of(id, ops, false)).expect_err("is refused").kind()
    }

    fn attr(&self, ino: InodeId) -> Option<Attr> {
        match query(&self.machine.kv, &MetaQuery::Attr(ino)) {
            Ok(QueryReply::Attr(attr)) => Some(attr),
            _ => None,
        }
    }

    /// The delegations, and whether they are recalled.
    fn table(&self) -> Vec<(DelegationId, bool)> {
        let all = delegations(&self.machine.kv).expect("reads");
        all.into_iter().map(|(_, id, is_recalled)| (id, is_recalled)).collect()
    }

    fn recall(&mut self, delegation: DelegationId, revokes: bool) {
        self.machine.run(DeferredOp::RecallDelegation { delegation, revokes }.into()).expect("recalls");
        self.machine.sound();
    }
}

fn delegate(delegation: DelegationId, is_new: bool, directory: InodeId) -> DeferredOp {
    DeferredOp::Delegate { delegation, is_new, directory, time: time(100) }
}

fn sequence_of(delegation: DelegationId, ops: Vec<ShownOp>, is_last: bool) -> MetaRequest {
    let (mut ops, steps): (Vec<MetaOp>, Vec<SequenceStep>) =
        ops.into_iter().map(|(op, shown)| (op, SequenceStep { time: time(90), shown })).unzip();
    ops.insert(0, DeferredOp::Sequence { delegation, steps, is_last }.into());
    MetaRequest::Batch(ops)
}

/// An empty file whose mode, owner and times differ from those of its creation.
fn shown(number: u64) -> Attr {
    Attr {
        ino: InodeId(number),
        kind: FileKind::File,
        mode: 0o600,
        nlink: 1,
        uid: 7,
        gid: 8,
        size: 0,
        allocated: 0,
        atime: time(1),
        mtime: time(2),
        ctime: time(91),
        version: Version::NEW,
        rdev: 0,
        xattr_bytes: 0,
        profile: Some(Profile::DEFAULT),
    }
}

fn unlink(parent: InodeId, text: &str) -> MetaOp {
    MetaOp::Unlink { parent, name: name(text) }
}

fn move_to(parent: InodeId, text: &str, new_parent: InodeId) -> MetaOp {
    MetaOp::Rename { parent, name: name(text), new_parent, new_name: name("moved"), mode: RenameMode::Replace }
}

fn chmod(ino: InodeId) -> MetaOp {
    MetaOp::SetAttr { ino, change: AttrChange { mode: Some(0o700), ..AttrChange::default() } }
}

#[test]
fn a_sequence_stores_what_its_holder_has_shown_once() {
    let mut state = DelegatedState::new();
    let full = Attr { size: 10, allocated: 10, version: Version(Version::NEW.0 + 1), ..shown(state.reserved + 1) };
    let with_content = (create(state.held, "b", Some(one_stripe(1, 0, 10))), Some(full.clone()));
    let request = sequence_of(FIRST, vec![state.new_file("a", 0), with_content], true);
    let command = state.command(request);
    let answer = state.machine.send(&command).expect("applies");
    assert_eq!(state.table(), [], "the last sequence returns the delegation");
    assert_eq!(state.machine.send(&command).expect("has its answer"), answer);
    assert_eq!(state.attr(InodeId(state.reserved)), Some(shown(state.reserved)));
    assert_eq!(state.attr(full.ino), Some(full));
    let directory = state.attr(state.held).expect("exists");
    assert_eq!((directory.size, directory.mtime), (2, time(90)));
    let later = state.machine.run(create(state.held, "c", None)).expect("creates");
    assert!(later.attr().expect("an inode").ino.0 >= state.reserved + RESERVED_INODES);
    state.machine.sound();
}

#[test]
fn a_sequence_is_applied_whole_or_not_at_all() {
    let mut state = DelegatedState::new();
    let before = state.attr(state.held);
    let failures =
        [(state.new_file("a", 1), ErrorKind::Exists), ((unlink(state.held, "b"), None), ErrorKind::NotFound)];
    for (last, kind) in failures {
        let request = sequence_of(FIRST, vec![state.new_file("a", 0), last], true);
        assert_eq!(state.send(request).expect_err("fails").kind(), kind);
        assert_eq!((state.attr(InodeId(state.reserved)), state.attr(state.held)), (None, before.clone()));
        assert_eq!(state.table(), [(FIRST, false)]);
    }
}

#[test]
fn a_sequence_changes_only_what_is_delegated() {
    let mut state = DelegatedState::new();
    let (held, free, own) = (state.held, state.free, InodeId(state.reserved));
    let public = state.machine.run(create(free, "public", None)).expect("creates").attr().expect("an inode").ino;
    let first = sequence_of(FIRST, vec![state.new_file("own", 0)], false);
    state.send(first).expect("applies");
    let forbidden = [
        (create(free, "a", None), Some(shown(own.0 + 1))),
        (create(held, "without a number", None), None),
        state.new_file("a used number", 0),
        state.new_file("beyond the reservation", RESERVED_INODES),
        (unlink(free, "public"), None),
        (move_to(held, "own", free), None),
        (move_to(free, "public", held), None),
        (chmod(free), None),
        (chmod(public), Some(shown(public.0))),
        (chmod(public), Some(shown(own.0))),
        (chmod(own), Some(Attr { version: Version(Version::NEW.0 + 9), ..shown(own.0) })),
        (MetaOp::Commit { ino: public, change: one_stripe(1, 0, 10) }, None),
        (MetaOp::Link { ino: public, parent: held, name: name("link") }, None),
    ];
    for op in forbidden {
        assert_eq!(state.refusal(FIRST, vec![op.clone()]), ErrorKind::InvalidInput, "{op:?}");
    }
    let no_steps = DeferredOp::Sequence { delegation: FIRST, steps: Vec::new(), is_last: false };
    let uneven = MetaRequest::Batch(vec![no_steps.clone().into(), chmod(held)]);
    assert_eq!(state.send(uneven).expect_err("lacks a step").kind(), ErrorKind::InvalidInput);
    assert_eq!(state.run(no_steps).expect_err("is no batch").kind(), ErrorKind::InvalidInput);
}

#[test]
fn only_directories_with_write_back_are_delegated_to_clients_with_a_right_clock() {
    let mut state = DelegatedState::new();
    let late = DeferredOp::Delegate { delegation: FIRST, is_new: false, directory: state.free, time: time(161) };
    for op in [delegate(FIRST, false, InodeId::ROOT), late] {
        assert_eq!(state.run(op).expect_err("is refused").kind(), ErrorKind::Conflict);
    }
    state.machine.run(create(state.free, "a", None)).expect("is not delegated");
}

#[test]
fn a_recalled_holder_commits_and_a_revoked_one_does_not() {
    let mut state = DelegatedState::new();
    state.recall(FIRST, false);
    assert_eq!(state.table(), [(FIRST, true)]);
    let more = delegate(FIRST, false, state.free);
    assert_eq!(state.run(more.clone()).expect_err("does not grow").kind(), ErrorKind::Conflict);
    assert_eq!(state.reserve(FIRST).expect_err("does not grow").kind(), ErrorKind::Conflict);
    let (first, second) = (state.new_file("a", 0), state.new_file("b", 1));
    state.send(sequence_of(FIRST, vec![first], false)).expect("applies");

    state.recall(FIRST, true);
    assert_eq!(state.table(), []);
    assert_eq!(state.refusal(FIRST, vec![second]), ErrorKind::Stale);
    assert_eq!(state.run(more).expect_err("has ended").kind(), ErrorKind::Stale);
    assert_eq!(state.reserve(FIRST).expect_err("has ended").kind(), ErrorKind::Stale);
    state.machine.run(create(state.held, "b", None)).expect("the name is free");
}

#[test]
fn a_setting_recalls_only_the_delegations_that_inherit_it() {
    let settings: [fn(InodeId) -> MetaOp; 3] = [
        |ino| MetaOp::SetProfile { ino, profile: None },
        |ino| DeferredOp::SetWriteBack { ino, write_back: Some(false) }.into(),
        |ino| FeatureOp::SetQuota { ino, quota: Quota::new(Some(1 << 40), None), path: "/d".into() }.into(),
    ];
    for setting in settings {
        let mut state = DelegatedState::new();
        state.machine.run(setting(state.free)).expect("sets");
        assert_eq!(state.table(), [(FIRST, false)], "beside the delegation");
        state.run(delegate(FIRST, false, state.held)).expect("goes on");
        state.send(setting(state.held).into()).expect("sets");
        assert_eq!(state.table(), [(FIRST, true)], "its own directory");
    }
    let mut state = DelegatedState::new();
    state.machine.run(settings[1](InodeId::ROOT)).expect("sets");
    assert_eq!(state.table(), [(FIRST, true)], "above the delegation");
}

/// Otherwise two holders that remove each other's files would wait for each other.
#[test]
fn a_sequence_waits_for_no_other_delegation() {
    let mut state = DelegatedState::new();
    let (held, free, queued) = (state.held, state.free, state.new_file("a", 0));
    state.send(sequence_of(FIRST, vec![queued], false)).expect("applies");
    let mode = RenameMode::Replace;
    let rename = MetaOp::Rename { parent: held, name: name("a"), new_parent: free, new_name: name("a"), mode };
    state.send(rename.into()).expect("moves a file with a reserved number out of the delegation");

    let other = DelegationId { notice: InodeId(FIRST.notice.0 + 1), number: 1 };
    let send = |sequence, op: MetaRequest| {
        state.machine.send(&Command { request: RequestId { client: ClientId(6), sequence }, answered_below: 0, op })
    };
    send(1, MetaOp::from(delegate(other, true, free)).into()).expect("delegates");
    assert_eq!(send(2, unlink(free, "a").into()).expect_err("waits").kind(), ErrorKind::Unavailable);
    send(3, sequence_of(other, vec![(unlink(free, "a"), None)], false)).expect("does not wait");
    assert_eq!(state.attr(InodeId(state.reserved)).expect("is kept").nlink, 0);
    state.machine.sound();
}

#[test]
fn late_requests_do_not_affect_the_next_delegation() {
    let mut state = DelegatedState::new();
    let (held, queued) = (state.held, state.new_file("a", 0));
    state.run(delegate(SECOND, true, held)).expect("replaces the first");
    state.run(DeferredOp::ReturnDelegation(FIRST)).expect("does nothing");
    state.recall(FIRST, false);
    state.recall(FIRST, true);
    assert_eq!(state.run(delegate(FIRST, true, held)).expect_err("is late").kind(), ErrorKind::Stale);
    assert_eq!(state.refusal(FIRST, vec![queued.clone()]), ErrorKind::Stale);
    assert_eq!(state.refusal(SECOND, vec![queued]), ErrorKind::InvalidInput, "the numbers ended with the first");
    state.machine.run(DeferredOp::ReturnDelegation(SECOND).into()).expect("does nothing for another client");
    assert_eq!(state.table(), [(SECOND, false)]);
    state.run(DeferredOp::ReturnDelegation(SECOND)).expect("returns");
    assert_eq!(state.table(), []);
}

#[test]
fn a_change_of_settings_recalls_every_delegation() {
    let write_back: MetaOp = DeferredOp::SetWriteBack { ino: InodeId::ROOT, write_back: Some(false) }.into();
    for op in [write_back, MetaOp::SetProfile { ino: InodeId::ROOT, profile: Some(Profile::DEFAULT) }] {
        let mut state = DelegatedState::new();
        state.machine.run(op).expect("sets");
        assert_eq!(state.table(), [(FIRST, true)]);
    }
}

#[test]
fn a_restore_voids_delegations() {
    let mut state = DelegatedState::new();
    state.recall(FIRST, false);
    let backup = RestoredBackup { created: time(1), entry: 1 };
    let restored = restore(&state.machine.kv, backup, MetaId(1)).expect("reads");
    state.machine.kv.write(restored, Durability::Process).expect("writes");
    assert_eq!(state.table(), []);
    let queued = state.new_file("a", 0);
    assert_eq!(state.refusal(FIRST, vec![queued]), ErrorKind::Stale);
}

#[test]
fn other_clients_wait_and_can_repeat_their_requests() {
    let mut state = DelegatedState::new();
    let (held, own) = (state.held, InodeId(state.reserved));
    let first = sequence_of(FIRST, vec![state.new_file("own", 0)], false);
    state.send(first).expect("applies");
    let rival = delegate(DelegationId { notice: InodeId(3 << 61), number: 1 }, true, held);
    let blocked = [
        create(held, "a", None),
        chmod(held),
        chmod(own),
        unlink(held, "own"),
        move_to(InodeId::ROOT, "held", state.free),
        rival.into(),
    ];
    let commands = blocked.map(|op| state.machine.command(op));
    for command in &commands {
        assert_eq!(state.machine.send(command).expect_err("waits").kind(), ErrorKind::Unavailable, "{command:?}");
        assert!(!is_answered(&state.machine.kv, command.request).expect("reads"), "{command:?}");
    }
    let reads = [
        MetaQuery::Lookup { parent: held, name: name("own") },
        MetaQuery::List { ino: held, after: None, limit: 10, extents: false },
        MetaQuery::Resolve { from: InodeId::ROOT, path: b"held/own".to_vec(), follow: true },
    ];
    for read in &reads {
        let is_blocked = |client| query_names(&state.machine.kv, None, client, read).expect("reads").is_err();
        assert_eq!([None, Some(ClientId(9)), Some(HOLDER)].map(is_blocked), [true, true, false], "{read:?}");
    }
    assert!(state.attr(held).is_some(), "attributes do not wait");

    state.run(DeferredOp::ReturnDelegation(FIRST)).expect("returns");
    for command in &commands {
        state.machine.send(command).expect("the same request succeeds");
    }
    state.machine.sound();
}

#[test]
fn a_repeated_reservation_gets_the_same_numbers() {
    let mut state = DelegatedState::new();
    let command = state.command(MetaRequest::Single(DeferredOp::ReserveInodes(FIRST).into()));
    for _ in 0..2 {
        let (batch, outcome) =
            apply_from(&state.machine.kv, time(100).into(), (None, None), &command).expect("is sound");
        assert_eq!(
            outcome,
            Ok(MetaResponse::Single(OpReply::ReservedInodes(InodeId(state.reserved + RESERVED_INODES))))
        );
        state.machine.kv.write(batch, Durability::Process).expect("writes");
    }
}

#[test]
fn no_bytes_in_the_query_of_a_feature_crash_a_metadata_node() {
    let state = DelegatedState::new();
    let answer = |query: &FeatureQuery| query_feature(&state.machine.kv, None, query).map_err(|error| error.kind());
    let names = |query| FeatureQuery::Names { holder: HOLDER, query };
    let objects = |count| FeatureQuery::OriginObjects(vec![OriginObjectId(1); count]);
    assert_eq!(answer(&names(MetaQuery::Open(state.held))), Err(ErrorKind::InvalidInput));
    assert_eq!(answer(&objects(ORIGIN_OBJECTS_MAX + 1)), Err(ErrorKind::InvalidInput));
    let queries = [
        names(MetaQuery::List { ino: state.held, after: None, limit: 10, extents: true }),
        names(MetaQuery::Resolve { from: InodeId::ROOT, path: b"held/own".to_vec(), follow: true }),
        objects(ORIGIN_OBJECTS_MAX),
        FeatureQuery::WriteBack(state.held),
        FeatureQuery::IsDelegated(FIRST),
    ];
    assert!(queries.iter().all(|query| answer(query).is_ok()), "the originals are valid");
    let inputs = queries.iter().map(|query| postcard::to_vec(query).expect("encodes"));
    Corpus::of("feature_query", inputs).fuzz(|bytes| drop(postcard::from_bytes(bytes).map(|query| answer(&query))));
}

#[test]
fn fsck_finds_a_recall_without_a_delegation() {
    let state = DelegatedState::new();
    let mut tx = Tx::new(&state.machine.kv);
    assert!(tx.put(keys::recall(InodeId(77)), &()).is_ok());
    state.machine.kv.write(tx.into_batch(), Durability::Process).expect("writes");
    let faults = fsck(&state.machine.kv).expect("reads");
    assert!(faults.iter().any(|fault| fault.contains("has no delegation")), "{faults:?}");
}

#[test]
fn no_bytes_from_a_holder_crash_a_metadata_node() {
    let mut state = DelegatedState::new();
    let (held, own) = (state.held, InodeId(state.reserved));
    let full = Attr { version: Version(Version::NEW.0 + 1), ..shown(own.0) };
    let ops = vec![
        state.new_file("a", 0),
        (MetaOp::Commit { ino: own, change: one_stripe(1, 0, 10) }, Some(full)),
        (move_to(held, "a", held), None),
        (chmod(held), None),
        (unlink(held, "moved"), None),
    ];
    let singles = [
        DeferredOp::SetWriteBack { ino: held, write_back: None },
        delegate(SECOND, true, state.free),
        DeferredOp::ReserveInodes(FIRST),
        DeferredOp::ReturnDelegation(FIRST),
        DeferredOp::RecallDelegation { delegation: FIRST, revokes: true },
    ];
    let requests = singles.map(|op| MetaRequest::Single(op.into())).into_iter().chain([sequence_of(FIRST, ops, true)]);
    let commands: Vec<Command> = requests.map(|request| state.command(request)).collect();
    let outcome = |command: &Command| apply(&state.machine.kv, time(100).into(), command).expect("the node goes on").1;
    assert!(commands.iter().all(|command| outcome(command).is_ok()), "the originals are valid");
    let inputs = commands.iter().map(|command| postcard::to_vec(command).expect("encodes"));
    Corpus::of("delegation", inputs).fuzz(|bytes| match postcard::from_bytes::<Command>(bytes) {
        Ok(command) if command.op.is_public() => drop(outcome(&command)),
        _ => {}
    });
}
