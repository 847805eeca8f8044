//! Random steps of clients that use write-back. A step is a draft: the client fills in the numbers that it has got in
//! earlier answers, because a sequence with random numbers would never be accepted.

use super::operations::{content, directory, ino, name, new_inode, simple_op};
use super::stores::{ComparedStores, ModelStep, step};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use std::ops::Range;
use torchfs_protocol::meta::{
    Attr, AttrChange, ContentChange, DeferredOp, DelegationId, FeatureQuery, FileKind, IfExists, MetaOp, MetaQuery,
    MetaRequest, Name, NewInode, NewKind, OpReply, RESERVED_INODES, RenameMode, SequenceStep, Timestamp,
};
use torchfs_protocol::{ClientId, ErrorKind, InodeId, Result, Version};

const HOLDERS: usize = 3;

/// A step of a run with write-back.
#[derive(Clone, Debug)]
pub(super) enum RunStep {
    Plain(ModelStep),
    /// An action of the holder with this number.
    Holder(usize, Box<HolderAction>),
}

#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a case has few actions")]
pub(super) enum HolderAction {
    SetWriteBack(InodeId, Option<bool>),
    Delegate {
        id: IdChoice,
        is_new: bool,
        directory: InodeId,
        clock_error_seconds: i64,
    },
    Reserve(IdChoice),
    Return(IdChoice),
    Recall {
        id: IdChoice,
        revokes: bool,
    },
    /// Sends a sequence. A client without a delegation first asks for `directory`, and for numbers.
    Queue {
        id: IdChoice,
        directory: InodeId,
        changes: Vec<ChangeDraft>,
        is_last: bool,
        shape: SequenceShape,
    },
    /// The holder with this number sends the change as a request of its own.
    Direct(usize, ChangeDraft),
    /// The holder with this number asks for names in one of the directories.
    Ask(usize, Index, Name),
}

/// Which delegation a request names.
#[derive(Clone, Copy, Debug)]
pub(super) enum IdChoice {
    Current,
    Earlier,
    Later,
    /// That of the next holder.
    Foreign,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum SequenceShape {
    Valid,
    LacksStep,
    BeginsLate,
}

#[derive(Clone, Debug)]
pub(super) struct ChangeDraft {
    kind: ChangeKind,
    /// Choose among what the client knows.
    picks: [Index; 2],
    name: Name,
    age_seconds: i64,
    /// Most numbers mean no mistake: see [`slip`].
    mistake: u32,
}

#[derive(Clone, Debug)]
enum ChangeKind {
    Create(NewInode, Option<ContentChange>),
    Commit(ContentChange),
    SetAttr,
    SetDirectoryAttr,
    Remove,
    Rename(RenameMode),
    Any(MetaOp),
}

fn change() -> impl Strategy<Value = ChangeDraft> {
    let mode = select(vec![RenameMode::Replace, RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]);
    let kind = prop_oneof![
        10 => (new_inode(), proptest::option::of(content())).prop_map(|(inode, content)| {
            let content = content.filter(|_| inode.kind == NewKind::File);
            ChangeKind::Create(inode, content)
        }),
        4 => content().prop_map(ChangeKind::Commit),
        2 => Just(ChangeKind::SetAttr),
        1 => Just(ChangeKind::SetDirectoryAttr),
        5 => Just(ChangeKind::Remove),
        3 => mode.prop_map(ChangeKind::Rename),
        1 => simple_op().prop_map(ChangeKind::Any).boxed(),
    ];
    let name =
        prop_oneof![1 => name(), 4 => (0..20).prop_map(|number| Name::new(format!("n{number}")).expect("a name"))];
    (kind, any::<[Index; 2]>(), name, -100i64..100, 0u32..100)
        .prop_map(|(kind, picks, name, age_seconds, mistake)| ChangeDraft { kind, picks, name, age_seconds, mistake })
}

fn action() -> impl Strategy<Value = HolderAction> {
    use IdChoice::{Current, Earlier, Foreign, Later};
    let id = |current: u32| prop_oneof![current => Just(Current), 1 => select(vec![Earlier, Later, Foreign])];
    let clock_error = prop_oneof![8 => Just(0), 1 => select(vec![-61, -60, 60, 61])];
    let shape = prop_oneof![
        20 => Just(SequenceShape::Valid),
        1 => select(vec![SequenceShape::LacksStep, SequenceShape::BeginsLate]),
    ];
    let queue = (id(20), 1u64..5, vec(change().boxed(), 0..4), proptest::bool::weighted(0.05), shape);
    prop_oneof![
        1 => (directory(), select(vec![Some(true), Some(true), Some(false), None]))
            .prop_map(|(ino, write_back)| HolderAction::SetWriteBack(ino, write_back)),
        5 => (id(2), proptest::bool::weighted(0.3), prop_oneof![3 => directory(), 1 => ino()], clock_error).prop_map(
            |(id, is_new, directory, clock_error_seconds)| {
                HolderAction::Delegate { id, is_new, directory, clock_error_seconds }
            }
        ),
        2 => id(3).prop_map(HolderAction::Reserve),
        1 => id(1).prop_map(HolderAction::Return),
        2 => (id(2), proptest::bool::weighted(0.4)).prop_map(|(id, revokes)| HolderAction::Recall { id, revokes }),
        24 => queue.prop_map(|(id, directory, changes, is_last, shape)| {
            HolderAction::Queue { id, directory: InodeId(directory), changes, is_last, shape }
        }),
        3 => (0..HOLDERS, change().boxed()).prop_map(|(sender, change)| HolderAction::Direct(sender, change)),
        2 => (0..HOLDERS, any::<Index>(), name()).prop_map(|(sender, pick, name)| HolderAction::Ask(sender, pick, name)),
    ]
}

/// The strategies are boxed, because their values overflow the stack of a test otherwise.
pub(super) fn run_step() -> impl Strategy<Value = RunStep> {
    prop_oneof![
        1 => step().prop_map(RunStep::Plain).boxed(),
        3 => (0..HOLDERS, action().boxed()).prop_map(|(holder, action)| RunStep::Holder(holder, Box::new(action))),
    ]
}

/// What a client believes that it holds. It does not hear of recalls, nor of changes outside its sequences.
#[derive(Clone, Debug, Default)]
struct HolderView {
    number: u64,
    directories: Vec<InodeId>,
    unused: Range<u64>,
    /// The names that it has created, with their inodes.
    entries: Vec<(InodeId, Name, InodeId, FileKind)>,
}

impl HolderView {
    fn directory(&self, pick: Index) -> InodeId {
        if self.directories.is_empty() { InodeId::ROOT } else { *pick.get(&self.directories) }
    }

    /// Fills a draft in, and assumes that the change succeeds.
    fn fill(&mut self, draft: &ChangeDraft, now: Timestamp) -> (MetaOp, SequenceStep) {
        let (directory, name) = (self.directory(draft.picks[0]), draft.name.clone());
        let time = Timestamp { seconds: now.seconds - draft.age_seconds, nanos: 11 };
        let change = AttrChange { mode: Some(0o2750), ..AttrChange::default() };
        // Without an entry of its own, it tries the same name in the tree that every run starts with.
        let at = (!self.entries.is_empty()).then(|| draft.picks[1].index(self.entries.len()));
        let (parent, old_name, ino, kind) =
            at.map_or((directory, name.clone(), InodeId(5), FileKind::File), |at| self.entries[at].clone());
        let (op, shown) = match draft.kind.clone() {
            ChangeKind::Create(inode, content) => {
                let (ino, kind) = (InodeId(self.unused.next().unwrap_or(30)), inode.kind.kind());
                self.entries.push((directory, name.clone(), ino, kind));
                self.directories.extend((kind == FileKind::Directory).then_some(ino));
                let shown = shown_attr(ino, u64::from(content.is_some()), time);
                (MetaOp::Create { parent: directory, name, inode, if_exists: IfExists::Fail, content }, Some(shown))
            }
            ChangeKind::Commit(change) => (MetaOp::Commit { ino, change }, Some(shown_attr(ino, 1, time))),
            ChangeKind::SetAttr => (MetaOp::SetAttr { ino, change }, Some(shown_attr(ino, 0, time))),
            ChangeKind::SetDirectoryAttr => (MetaOp::SetAttr { ino: directory, change }, None),
            ChangeKind::Remove => {
                self.entries.retain(|(_, _, other, _)| *other != ino);
                self.directories.retain(|other| *other != ino);
                match kind {
                    FileKind::Directory => (MetaOp::Rmdir { parent, name: old_name }, None),
                    _ => (MetaOp::Unlink { parent, name: old_name }, None),
                }
            }
            ChangeKind::Rename(mode) => {
                at.into_iter().for_each(|at| self.entries[at] = (directory, name.clone(), ino, kind));
                (MetaOp::Rename { parent, name: old_name, new_parent: directory, new_name: name, mode }, None)
            }
            ChangeKind::Any(op) => (op, None),
        };
        slip(op, SequenceStep { time, shown }, draft.mistake, ino)
    }
}

/// Attributes that differ from those which an operation gives. A holder cannot change kind, size and links with them.
fn shown_attr(ino: InodeId, version: u64, time: Timestamp) -> Attr {
    let at = |nanos| Timestamp { nanos, ..time };
    Attr {
        ino,
        kind: FileKind::Fifo,
        mode: 0o640,
        nlink: 9,
        uid: 8,
        gid: 7,
        size: 6,
        allocated: 5,
        atime: at(1),
        mtime: at(2),
        ctime: at(3),
        version: Version(version),
        rdev: 4,
        xattr_bytes: 3,
        profile: None,
    }
}

/// A change with at most one mistake. `used` is a number that an inode has already.
fn slip(mut op: MetaOp, mut step: SequenceStep, mistake: u32, used: InodeId) -> (MetaOp, SequenceStep) {
    match (mistake, &mut op, &mut step.shown) {
        (0, ..) => step.time.nanos = u32::MAX,
        (1, _, Some(_)) => step.shown = None,
        (1, _, None) => step.shown = Some(shown_attr(used, 0, step.time)),
        (2, _, Some(shown)) => shown.ino = used,
        (3, _, Some(shown)) => shown.ino.0 += RESERVED_INODES,
        (4, _, Some(shown)) => shown.version.0 += 5,
        (5, _, Some(shown)) => shown.mode = 0o10000,
        (6, _, Some(shown)) => shown.ctime.nanos = u32::MAX,
        (7, MetaOp::Create { if_exists, .. }, _) => *if_exists = IfExists::Replace,
        (8..12, MetaOp::Create { parent, .. } | MetaOp::Rename { new_parent: parent, .. }, _)
        | (8..12, MetaOp::Unlink { parent, .. } | MetaOp::Rmdir { parent, .. }, _)
        | (8..12, MetaOp::SetAttr { ino: parent, .. }, _) => *parent = InodeId(u64::from(mistake) - 7),
        _ => {}
    }
    (op, step)
}

/// Two stores with write-back everywhere, and their clients.
pub(super) struct HolderRun {
    pub stores: ComparedStores,
    views: [HolderView; HOLDERS],
}

impl HolderRun {
    pub fn new() -> Self {
        let mut run = HolderRun { stores: ComparedStores::new(), views: Default::default() };
        run.act(0, &HolderAction::SetWriteBack(InodeId::ROOT, Some(true)));
        run
    }

    pub fn same(&mut self, step: &RunStep) {
        match step {
            RunStep::Plain(step) => self.stores.same(step),
            RunStep::Holder(holder, action) => self.act(*holder, action),
        }
        self.stores.ask_feature(FeatureQuery::Holders);
        (0..HOLDERS)
            .for_each(|holder| self.stores.ask_feature(FeatureQuery::IsDelegated(self.id(holder, IdChoice::Current))));
    }

    fn id(&self, holder: usize, choice: IdChoice) -> DelegationId {
        let (notice, number) = (InodeId((1 << 60) + holder as u64), self.views[holder].number);
        match choice {
            IdChoice::Current => DelegationId { notice, number },
            IdChoice::Earlier => DelegationId { notice, number: number.saturating_sub(1) },
            IdChoice::Later => DelegationId { notice, number: number + 1 },
            IdChoice::Foreign => self.id((holder + 1) % HOLDERS, IdChoice::Current),
        }
    }

    fn send(&mut self, holder: usize, op: impl Into<MetaOp>) -> Result<OpReply> {
        self.stores.send(ClientId(holder as u64), MetaRequest::Single(op.into()))?.into_single()
    }

    fn act(&mut self, holder: usize, action: &HolderAction) {
        match action.clone() {
            HolderAction::SetWriteBack(ino, write_back) => {
                drop(self.send(holder, DeferredOp::SetWriteBack { ino, write_back }))
            }
            HolderAction::Delegate { id, is_new, directory, clock_error_seconds } => {
                self.delegate(holder, (id, is_new), directory, clock_error_seconds);
            }
            HolderAction::Reserve(id) => self.reserve(holder, id),
            HolderAction::Return(id) => drop(self.send(holder, DeferredOp::ReturnDelegation(self.id(holder, id)))),
            HolderAction::Recall { id, revokes } => {
                let delegation = self.id(holder, id);
                drop(self.send(HOLDERS, DeferredOp::RecallDelegation { delegation, revokes }));
            }
            HolderAction::Queue { id, directory, changes, is_last, shape } => {
                if self.views[holder].directories.is_empty() {
                    self.delegate(holder, (IdChoice::Later, true), directory, 0);
                }
                if self.views[holder].unused.is_empty() {
                    self.reserve(holder, IdChoice::Current);
                }
                self.queue(holder, (id, is_last), &changes, shape);
            }
            HolderAction::Direct(sender, change) => {
                let (op, _) = self.views[holder].clone().fill(&change, self.stores.now());
                drop(self.send(sender, op));
            }
            HolderAction::Ask(sender, pick, name) => {
                let (ino, client) = (self.views[holder].directory(pick), ClientId(sender as u64));
                let path = [b"../a/", name.as_bytes()].concat();
                self.stores.ask_as(client, MetaQuery::Resolve { from: ino, path, follow: true });
                self.stores.ask_as(client, MetaQuery::Lookup { parent: ino, name });
                self.stores.ask_as(client, MetaQuery::List { ino, after: None, limit: 9, extents: true });
            }
        }
    }

    fn delegate(
        &mut self,
        holder: usize,
        (id, is_new): (IdChoice, bool),
        directory: InodeId,
        clock_error_seconds: i64,
    ) {
        let (delegation, now) = (self.id(holder, id), self.stores.now());
        let time = Timestamp { seconds: now.seconds + clock_error_seconds, ..now };
        if self.send(holder, DeferredOp::Delegate { delegation, is_new, directory, time }).is_ok() {
            if is_new {
                self.views[holder] = HolderView { number: delegation.number, ..HolderView::default() };
            }
            self.views[holder].directories.push(directory);
        }
    }

    fn reserve(&mut self, holder: usize, id: IdChoice) {
        if let Ok(OpReply::ReservedInodes(first)) = self.send(holder, DeferredOp::ReserveInodes(self.id(holder, id))) {
            self.views[holder].unused = first.0..first.0 + RESERVED_INODES;
        }
    }

    fn queue(&mut self, holder: usize, (id, is_last): (IdChoice, bool), changes: &[ChangeDraft], shape: SequenceShape) {
        let mut after = self.views[holder].clone();
        let (mut ops, mut steps): (Vec<_>, Vec<_>) =
            changes.iter().map(|draft| after.fill(draft, self.stores.now())).unzip();
        if shape == SequenceShape::LacksStep {
            steps.pop();
        }
        let at = if shape == SequenceShape::BeginsLate { ops.len() } else { 0 };
        ops.insert(at, DeferredOp::Sequence { delegation: self.id(holder, id), steps, is_last }.into());
        match self.stores.send(ClientId(holder as u64), MetaRequest::Batch(ops)) {
            Ok(_) if at == 0 => self.views[holder] = after,
            Err(error) if error.kind() == ErrorKind::Stale => self.views[holder].directories.clear(),
            _ => {}
        }
    }
}
